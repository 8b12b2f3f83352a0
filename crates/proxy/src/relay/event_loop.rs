//! One event loop of the proxy.
//!
//! A turn notes all events, reads for every client that is ready, and only then writes. Writing in a burst wakes the
//! programs on the other side less often. Sockets are registered once, so a request costs two reads and two writes.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use mutirao_runtime::Listener;
use mutirao_runtime::listener::{Accepted, Acceptor};
use slab::Slab;
use smol_str::SmolStr;

use super::Common;
use super::client::Client;
use super::pool::Pool;
use super::queue::Grant;
use super::socket::{Spare, WINDOW};
use crate::Table;

const EVENTS_PER_TURN: usize = 256;

/// The shortest time between two searches for passed deadlines, which look at every client. It is also the pause after
/// accepting has failed, and how soon the queue notices a backend that has become healthy.
const RESOLUTION: Duration = Duration::from_millis(20);

/// What an event is about. Clients and backends have their key.
pub(super) enum Source {
    Listener,
    Mailbox,
    Client(usize),
    Backend(usize),
}

impl Source {
    fn of(Token(token): Token) -> Source {
        match token % 4 {
            0 => Source::Listener,
            1 => Source::Mailbox,
            2 => Source::Client(token / 4),
            _ => Source::Backend(token / 4),
        }
    }

    fn token(self) -> Token {
        Token(match self {
            Source::Listener => 0,
            Source::Mailbox => 1,
            Source::Client(key) => key * 4 + 2,
            Source::Backend(key) => key * 4 + 3,
        })
    }

    pub(super) fn register(self, socket: &mut TcpStream, registry: &Registry) -> io::Result<()> {
        registry.register(socket, self.token(), Interest::READABLE | Interest::WRITABLE)
    }
}

/// What other threads tell a loop.
pub(super) enum Mail {
    Accepted(TcpStream),
    Granted {
        client: usize,
        ticket: u64,
        grant: Grant,
    },
    /// Finish by this time. The first loop passes it on after its last accepted connection.
    Stop(Instant),
}

/// It needs no limit of its own, because each mail stands for an open socket.
pub(super) struct Mailbox {
    sender: Sender<Mail>,
    receiver: Receiver<Mail>,
    waker: Waker,
}

impl Mailbox {
    pub(super) fn new(poll: &Poll) -> io::Result<Mailbox> {
        let (sender, receiver) = unbounded();
        Ok(Mailbox { sender, receiver, waker: Waker::new(poll.registry(), Source::Mailbox.token())? })
    }

    pub(super) fn send(&self, mail: Mail) {
        self.sender.send(mail).expect("the mailbox holds its receiver");
        // This fails only if the loop has ended.
        let _ = self.waker.wake();
    }
}

/// What the clients of a loop use together.
pub(super) struct Context {
    pub(super) index: usize,
    pub(super) common: Arc<Common>,
    pub(super) table: Arc<Table>,
    pub(super) poll: Poll,
    pub(super) pool: Pool,
    pub(super) spare: Spare,
    pub(super) log_lines: Vec<u8>,
    /// The start of this turn.
    pub(super) now: Instant,
    pub(super) stop_by: Option<Instant>,
    /// It counts from a random number.
    last_id: u128,
}

impl Context {
    /// 20 hexadecimal digits, which fit into the string without an allocation.
    pub(super) fn request_id(&mut self) -> SmolStr {
        self.last_id = self.last_id.wrapping_add(1);
        let bytes = self.last_id.to_le_bytes();
        let digit = |at: usize| b"0123456789abcdef"[usize::from(bytes[9 - at / 2] >> (4 - at % 2 * 4) & 15)];
        SmolStr::new_inline(str::from_utf8(&std::array::from_fn::<u8, 20, _>(digit)).expect("digits are ASCII"))
    }
}

pub(super) struct EventLoop {
    cx: Context,
    /// The version of `cx.table`.
    version: u64,
    clients: Slab<Client>,
    /// The keys of the clients that have something to do.
    scheduled: Vec<usize>,
    scratch: Box<[u8]>,
    acceptor: Option<Acceptor>,
    next_accept: Option<Instant>,
    /// The loop that got the last connection.
    last_dealt: usize,
    /// When to look for passed deadlines.
    next_sweep: Option<Instant>,
}

impl EventLoop {
    pub(super) fn new(
        index: usize,
        poll: Poll,
        listener: Option<Listener>,
        common: Arc<Common>,
    ) -> io::Result<EventLoop> {
        let acceptor = listener.map(|it| Acceptor::new(it, poll.registry(), Source::Listener.token())).transpose()?;
        let version = common.shared.version();
        let cx = Context {
            index,
            table: common.shared.table(),
            common,
            poll,
            pool: Pool::default(),
            spare: Spare::default(),
            log_lines: Vec::new(),
            now: Instant::now(),
            stop_by: None,
            last_id: uuid::Uuid::new_v4().as_u128(),
        };
        let clients = Slab::new();
        let scheduled = Vec::new();
        let scratch = vec![0; WINDOW].into();
        Ok(EventLoop {
            cx,
            version,
            clients,
            scheduled,
            scratch,
            acceptor,
            next_accept: None,
            last_dealt: 0,
            next_sweep: None,
        })
    }

    pub(super) fn run(mut self) {
        let mut events = Events::with_capacity(EVENTS_PER_TURN);
        while self.cx.stop_by.is_none_or(|end| self.cx.now < end && !self.clients.is_empty()) {
            match self.cx.poll.poll(&mut events, self.patience()) {
                Ok(()) => self.turn(&events),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Interrupted, "polling fails only by a signal"),
            }
        }
        self.clients.drain().for_each(|client| client.close(&mut self.cx));
        self.write_log();
    }

    /// How long the poll may wait.
    fn patience(&self) -> Option<Duration> {
        if !self.scheduled.is_empty() {
            return Some(Duration::ZERO);
        }
        let queue = (!self.cx.common.queue.is_empty()).then(|| self.cx.now + RESOLUTION);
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
        // No key is given out again before all events are noted, so none reaches the wrong socket.
        for event in events.iter() {
            self.note(event);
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
                self.deliver(index, Mail::Granted { client, ticket, grant });
            }
        }
        let mut scheduled = std::mem::take(&mut self.scheduled);
        scheduled.retain(|key| self.write(*key));
        self.scheduled = scheduled;
        self.write_log();
    }

    fn note(&mut self, event: &mio::event::Event) {
        match Source::of(event.token()) {
            Source::Listener => self.next_accept = Some(self.cx.now),
            Source::Mailbox => {}
            Source::Client(key) => {
                if let Some(client) = self.schedule(key) {
                    client.socket.note(event);
                }
            }
            Source::Backend(key) => {
                if let Some(client) = self.cx.pool.note(key, event) {
                    self.schedule(client);
                }
            }
        }
    }

    fn schedule(&mut self, key: usize) -> Option<&mut Client> {
        let client = self.clients.get_mut(key)?;
        if !std::mem::replace(&mut client.is_scheduled, true) {
            self.scheduled.push(key);
        }
        Some(client)
    }

    fn deliver(&mut self, index: usize, mail: Mail) {
        if index == self.cx.index { self.handle(mail) } else { self.cx.common.mailboxes[index].send(mail) }
    }

    fn handle(&mut self, mail: Mail) {
        match mail {
            Mail::Accepted(mut socket) => {
                let key = self.clients.vacant_key();
                let registered = Source::Client(key).register(&mut socket, self.cx.poll.registry());
                // An error means that the client has left already.
                if let Ok(client) = registered.and_then(|()| Client::new(key, socket, &self.cx)) {
                    self.clients.insert(client);
                    self.cx.common.shared.counters.clients.fetch_add(1, Relaxed);
                }
            }
            Mail::Granted { client, ticket, grant } => {
                if self.schedule(client).is_some() {
                    self.clients[client].granted(ticket, grant, &mut self.cx);
                }
            }
            Mail::Stop(end) => {
                self.cx.stop_by = Some(end);
                self.next_sweep = Some(self.cx.now);
                self.accept();
                if self.acceptor.take().is_some() {
                    for mailbox in self.cx.common.mailboxes[1..].iter() {
                        mailbox.send(Mail::Stop(end));
                    }
                }
            }
        }
    }

    fn accept(&mut self) {
        let mut sockets = Vec::new();
        self.next_accept = match self.acceptor.as_mut().map(|acceptor| acceptor.accept(&mut sockets)) {
            None | Some(Accepted::Drained) => None,
            Some(Accepted::More) => Some(self.cx.now),
            Some(Accepted::Pause) => Some(self.cx.now + RESOLUTION),
        };
        for socket in sockets {
            self.last_dealt = (self.last_dealt + 1) % self.cx.common.mailboxes.len();
            self.deliver(self.last_dealt, Mail::Accepted(socket));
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

    /// Returns whether the client stays scheduled.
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
                self.next_sweep = Some(deadline.max(now + RESOLUTION));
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
