//! One event loop of the proxy.
//!
//! Each iteration records all events, reads for every ready client, and only then writes. Batching the writes wakes the
//! peer processes less often. Sockets are registered only once, so a request costs two reads and two writes.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use mutirao_runtime::Listener;
use mutirao_runtime::listener::{AcceptOutcome, Acceptor};
use slab::Slab;
use smol_str::SmolStr;

use super::LoopShared;
use super::client::ClientConn;
use super::pool::BackendPool;
use super::queue::PickResult;
use super::socket::{SpareBuffers, WINDOW};
use crate::RoutingTable;

const EVENTS_PER_TURN: usize = 256;

/// The minimum time between two checks of all clients' deadlines. It is also the pause after a failed `accept`, and the
/// time within which queued requests notice that a backend has become healthy.
const TIMER_RESOLUTION: Duration = Duration::from_millis(20);

/// The source of a poll event. Clients and backends carry their key.
pub(super) enum PollSource {
    Listener,
    Mailbox,
    Client(usize),
    Backend(usize),
}

impl PollSource {
    fn of(Token(token): Token) -> PollSource {
        match token % 4 {
            0 => PollSource::Listener,
            1 => PollSource::Mailbox,
            2 => PollSource::Client(token / 4),
            _ => PollSource::Backend(token / 4),
        }
    }

    fn token(self) -> Token {
        Token(match self {
            PollSource::Listener => 0,
            PollSource::Mailbox => 1,
            PollSource::Client(key) => key * 4 + 2,
            PollSource::Backend(key) => key * 4 + 3,
        })
    }

    pub(super) fn register(self, socket: &mut TcpStream, registry: &Registry) -> io::Result<()> {
        registry.register(socket, self.token(), Interest::READABLE | Interest::WRITABLE)
    }
}

/// A message from another thread to a loop.
pub(super) enum ProxyMail {
    Accepted(TcpStream),
    Granted {
        client: usize,
        ticket: u64,
        grant: PickResult,
    },
    /// Shut down by this deadline. The first event loop, which accepts connections, forwards this message to the others
    /// after it has handed out its last connection.
    Stop(Instant),
}

/// The channel through which other threads send messages to an event loop. It needs no size limit, because each message
/// corresponds to an open socket, and those are limited.
pub(super) struct ProxyMailbox {
    sender: Sender<ProxyMail>,
    receiver: Receiver<ProxyMail>,
    waker: Waker,
}

impl ProxyMailbox {
    pub(super) fn new(poll: &Poll) -> io::Result<ProxyMailbox> {
        let (sender, receiver) = unbounded();
        Ok(ProxyMailbox { sender, receiver, waker: Waker::new(poll.registry(), PollSource::Mailbox.token())? })
    }

    pub(super) fn send(&self, mail: ProxyMail) {
        self.sender.send(mail).expect("the mailbox holds its receiver");
        // This fails only if the loop has ended.
        let _ = self.waker.wake();
    }
}

/// The state that all clients of a loop share.
pub(super) struct LoopContext {
    pub(super) index: usize,
    pub(super) common: Arc<LoopShared>,
    pub(super) table: Arc<RoutingTable>,
    pub(super) poll: Poll,
    pub(super) pool: BackendPool,
    pub(super) buffers: SpareBuffers,
    pub(super) log_lines: Vec<u8>,
    /// The start time of the current loop iteration.
    pub(super) now: Instant,
    pub(super) stop_by: Option<Instant>,
    /// The last request id. Counting starts at a random number.
    last_id: u128,
}

impl LoopContext {
    /// Generates a request id of 20 hexadecimal digits, short enough to be stored without an allocation.
    pub(super) fn request_id(&mut self) -> SmolStr {
        self.last_id = self.last_id.wrapping_add(1);
        let bytes = self.last_id.to_le_bytes();
        let digit = |at: usize| b"0123456789abcdef"[usize::from(bytes[9 - at / 2] >> (4 - at % 2 * 4) & 15)];
        SmolStr::new_inline(str::from_utf8(&std::array::from_fn::<u8, 20, _>(digit)).expect("digits are ASCII"))
    }
}

pub(super) struct EventLoop {
    cx: LoopContext,
    /// The version of `cx.table`.
    version: u64,
    clients: Slab<ClientConn>,
    /// The keys of the clients that have something to do.
    scheduled: Vec<usize>,
    scratch: Box<[u8]>,
    acceptor: Option<Acceptor>,
    next_accept: Option<Instant>,
    /// The index of the loop that was assigned the most recent connection.
    last_assigned: usize,
    /// When to next check for expired deadlines.
    next_sweep: Option<Instant>,
}

impl EventLoop {
    pub(super) fn new(
        index: usize,
        poll: Poll,
        listener: Option<Listener>,
        common: Arc<LoopShared>,
    ) -> io::Result<EventLoop> {
        let acceptor =
            listener.map(|it| Acceptor::new(it, poll.registry(), PollSource::Listener.token())).transpose()?;
        let version = common.shared.version();
        let cx = LoopContext {
            index,
            table: common.shared.table(),
            common,
            poll,
            pool: BackendPool::default(),
            buffers: SpareBuffers::default(),
            log_lines: Vec::new(),
            now: Instant::now(),
            stop_by: None,
            last_id: uuid::Uuid::new_v4().as_u128(),
        };
        Ok(EventLoop {
            cx,
            version,
            clients: Slab::new(),
            scheduled: Vec::new(),
            scratch: vec![0; WINDOW].into(),
            acceptor,
            next_accept: None,
            last_assigned: 0,
            next_sweep: None,
        })
    }

    pub(super) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_PER_TURN);
        while self.cx.stop_by.is_none_or(|end| self.cx.now < end && !self.clients.is_empty()) {
            match self.cx.poll.poll(&mut events, self.poll_timeout()) {
                Ok(()) => self.turn(&events),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Interrupted, "polling fails only by a signal"),
            }
        }
        self.clients.drain().for_each(|client| client.close(&mut self.cx));
        self.write_log();
    }

    /// How long the poll may wait.
    fn poll_timeout(&self) -> Option<Duration> {
        if !self.scheduled.is_empty() {
            return Some(Duration::ZERO);
        }
        let queue = (!self.cx.common.queue.is_empty()).then(|| self.cx.now + TIMER_RESOLUTION);
        let times = [self.next_sweep, self.next_accept, self.cx.pool.next_sweep, self.cx.stop_by, queue];
        times.into_iter().flatten().min().map(|next| next.saturating_duration_since(self.cx.now))
    }

    fn turn(&mut self, events: &Events) {
        let now = Instant::now();
        self.cx.now = now;
        let version = self.cx.common.shared.version();
        if version != self.version {
            self.version = version;
            self.cx.table = self.cx.common.shared.table();
        }
        // Record all events before any key is reused, so that no event reaches the wrong socket.
        for event in events.iter() {
            self.on_event(event);
        }
        while let Ok(mail) = self.cx.common.mailboxes[self.cx.index].receiver.try_recv() {
            self.handle(mail);
        }
        if self.next_accept.is_some_and(|due| due <= now) {
            self.accept();
        }
        for nth in 0..self.scheduled.len() {
            self.read(self.scheduled[nth]);
        }
        if self.next_sweep.is_some_and(|due| due <= now) {
            self.sweep();
        }
        if self.cx.pool.next_sweep.is_some_and(|due| due <= now) {
            self.cx.pool.sweep(now);
        }
        if !self.cx.common.queue.is_empty() {
            for ((index, client), ticket, grant) in self.cx.common.queue.serve(&self.cx.table, now) {
                self.deliver(index, ProxyMail::Granted { client, ticket, grant });
            }
        }
        let mut scheduled = std::mem::take(&mut self.scheduled);
        scheduled.retain(|key| self.write(*key));
        self.scheduled = scheduled;
        self.write_log();
    }

    fn on_event(&mut self, event: &mio::event::Event) {
        match PollSource::of(event.token()) {
            PollSource::Listener => self.next_accept = Some(self.cx.now),
            PollSource::Mailbox => {}
            PollSource::Client(key) => {
                if let Some(client) = self.schedule(key) {
                    client.socket.on_event(event);
                }
            }
            PollSource::Backend(key) => {
                if let Some(client) = self.cx.pool.on_event(key, event) {
                    self.schedule(client);
                }
            }
        }
    }

    fn schedule(&mut self, key: usize) -> Option<&mut ClientConn> {
        let client = self.clients.get_mut(key)?;
        if !std::mem::replace(&mut client.is_scheduled, true) {
            self.scheduled.push(key);
        }
        Some(client)
    }

    fn deliver(&mut self, index: usize, mail: ProxyMail) {
        if index == self.cx.index { self.handle(mail) } else { self.cx.common.mailboxes[index].send(mail) }
    }

    fn handle(&mut self, mail: ProxyMail) {
        match mail {
            ProxyMail::Accepted(mut socket) => {
                let key = self.clients.vacant_key();
                let registered = PollSource::Client(key).register(&mut socket, self.cx.poll.registry());
                // An error means that the client has already disconnected.
                if let Ok(client) = registered.and_then(|()| ClientConn::new(key, socket, &self.cx)) {
                    self.clients.insert(client);
                    self.cx.common.shared.counters.clients.fetch_add(1, Relaxed);
                }
            }
            ProxyMail::Granted { client, ticket, grant } => {
                if self.schedule(client).is_some() {
                    self.clients[client].on_granted(ticket, grant, &mut self.cx);
                }
            }
            ProxyMail::Stop(end) => {
                self.cx.stop_by = Some(end);
                self.next_sweep = Some(self.cx.now);
                self.accept();
                if self.acceptor.take().is_some() {
                    for mailbox in self.cx.common.mailboxes[1..].iter() {
                        mailbox.send(ProxyMail::Stop(end));
                    }
                }
            }
        }
    }

    fn accept(&mut self) {
        let mut sockets = Vec::new();
        self.next_accept = match self.acceptor.as_mut().map(|acceptor| acceptor.accept(&mut sockets)) {
            None | Some(AcceptOutcome::Drained) => None,
            Some(AcceptOutcome::More) => Some(self.cx.now),
            Some(AcceptOutcome::Pause) => Some(self.cx.now + TIMER_RESOLUTION),
        };
        for socket in sockets {
            self.last_assigned = (self.last_assigned + 1) % self.cx.common.mailboxes.len();
            self.deliver(self.last_assigned, ProxyMail::Accepted(socket));
        }
    }

    fn read(&mut self, key: usize) {
        if self.clients[key].is_opening() {
            let Ok(client) = self.clients.remove(key).open(&mut self.scratch, &mut self.cx) else {
                return self.close(key);
            };
            let same = self.clients.insert(client);
            assert_eq!(same, key, "a slab gives out the key that was freed last");
        }
        if self.clients[key].read(&mut self.scratch, &mut self.cx).is_err() {
            self.close(key);
        }
    }

    /// Writes a client's pending data. Returns whether the client has more work, and so must be processed again in the
    /// next iteration.
    fn write(&mut self, key: usize) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return false };
        if client.write(&mut self.cx).is_err() {
            self.close(key);
            return false;
        }
        let deadline = client.deadline(&self.cx);
        if self.next_sweep.is_none_or(|next| deadline < next) {
            self.next_sweep = Some(deadline);
        }
        client.is_scheduled = client.has_work(&mut self.cx);
        client.is_scheduled
    }

    fn sweep(&mut self) {
        let now = self.cx.now;
        let mut expired = Vec::new();
        self.next_sweep = None;
        for (key, client) in &self.clients {
            let deadline = client.deadline(&self.cx);
            if deadline <= now {
                expired.push(key);
            } else if self.next_sweep.is_none_or(|next| deadline < next) {
                self.next_sweep = Some(deadline.max(now + TIMER_RESOLUTION));
            }
        }
        for key in expired {
            self.schedule(key);
            if self.clients[key].expire(&mut self.cx).is_err() {
                self.close(key);
            }
        }
        let users = self.clients.iter().filter(|(_, client)| client.has_backend());
        debug_assert_eq!(users.count(), self.cx.pool.in_use(), "each connection in use has one client");
    }

    fn close(&mut self, key: usize) {
        if let Some(client) = self.clients.try_remove(key) {
            client.close(&mut self.cx);
        }
        self.cx.common.shared.counters.clients.fetch_sub(1, Relaxed);
    }

    fn write_log(&mut self) {
        if !self.cx.log_lines.is_empty() {
            self.cx.common.access_log.write(std::mem::take(&mut self.cx.log_lines));
        }
    }
}
