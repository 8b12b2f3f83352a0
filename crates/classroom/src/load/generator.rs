//! The event loop of one thread. Each of its clients has `pipeline` slots for requests, and one connection to each
//! origin that it is sent to. A request keeps its slot through redirects, and ends once: as good, or as an error.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mio::{Events, Interest, Poll, Token};

use super::answer::{Answer, Reader, Redirect};
use super::report::{NO_SOCKET, Tally, count};
use super::request::{Origin, Request};
use super::{Plan, Shared};

/// How often timeouts and Ctrl-C are checked.
const TICK: Duration = Duration::from_millis(20);
const MAX_ORIGINS: usize = 256;
const CLOSED: &str = "closed by the server";
const TIMEOUT: &str = "timeout";

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A request that waits for its answer.
struct Pending {
    /// The request and its bytes.
    message: Arc<(Request, Vec<u8>)>,
    intended: Instant,
    sent: Instant,
    redirects: u8,
}

#[derive(Default)]
struct Connection {
    stream: Option<Box<dyn Stream>>,
    connected: bool,
    /// Whether a short read proves that nothing is left, which saves a system call per request.
    trusts_short_read: bool,
    awaits_hello: bool,
    has_answered: bool,
    pending: VecDeque<Pending>,
    /// How many of `pending` have gone into `output`.
    written: usize,
    output: VecDeque<u8>,
    input: Vec<u8>,
    reader: Reader,
}

pub(super) struct Generator<'a> {
    plan: &'a Plan,
    shared: &'a Shared,
    index: usize,
    clients: usize,
    poll: Poll,
    origins: Vec<(Origin, Option<SocketAddr>)>,
    /// At `origin * clients + client`.
    connections: Vec<Connection>,
    /// The client of each free slot.
    free: VecDeque<usize>,
    /// Slots that wait for the next tick, so that a closed loop does not spin on a dead server.
    resting: Vec<usize>,
    to_read: Vec<usize>,
    to_write: VecDeque<usize>,
    buffer: Vec<u8>,
    tally: Tally,
}

impl<'a> Generator<'a> {
    pub(super) fn new(plan: &'a Plan, shared: &'a Shared, index: usize, address: SocketAddr) -> io::Result<Self> {
        let clients = (plan.connections - index).div_ceil(plan.threads);
        let origins = vec![(plan.request.url.origin.clone(), Some(address))];
        let connections = (0..clients).map(|_| Connection::default()).collect();
        let free = (0..clients).cycle().take(clients * plan.pipeline).collect();
        let poll = Poll::new()?;
        let buffer = vec![0; 64 * 1024];
        let tally = Tally::default();
        let (resting, to_read, to_write) = Default::default();
        Ok(Self {
            plan,
            shared,
            index,
            clients,
            poll,
            origins,
            connections,
            free,
            resting,
            to_read,
            to_write,
            buffer,
            tally,
        })
    }

    pub(super) fn run(mut self) -> io::Result<Tally> {
        let plan = self.plan;
        let index = self.index as f64;
        let start = *self.shared.start.wait();
        let message = Arc::new((plan.request.clone(), plan.request.encode()));
        // The threads take turns in one schedule.
        let due =
            |nth: u64, rate: f64| start + Duration::from_secs_f64((nth as f64 * plan.threads as f64 + index) / rate);
        let end = start + plan.duration;
        // Small batches keep the server at work while answers are read.
        let mut events = Events::with_capacity(32);
        let mut tick = start + TICK;
        let mut idle = Duration::ZERO;
        let runnable = runnable_time();
        while !self.shared.stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            if now >= tick {
                tick = now + TICK;
                self.expire(now);
            }
            let next =
                |nth| Some(plan.rate.map_or(now, |it| due(nth, it))).filter(|at| *at < end && now < end + plan.timeout);
            while let Some(intended) = next(self.tally.started).filter(|at| *at <= now)
                && let Some(client) = self.free.pop_front()
            {
                self.tally.started += 1;
                self.enqueue(client, Pending { message: message.clone(), intended, sent: now, redirects: 0 });
            }
            while let Some(id) = self.to_write.pop_front() {
                if let Err(error) = self.write(id) {
                    // Answers may have arrived before the server closed.
                    let class = self.read(id).err().filter(|it| it != CLOSED).unwrap_or_else(|| class(&error));
                    self.close(id, &class);
                }
            }
            let next = next(self.tally.started);
            let before = Instant::now();
            if next.is_none() && self.free.len() == self.clients * plan.pipeline {
                break;
            }
            self.tally.lacked_slots |= next.is_some_and(|at| at + TICK < now);
            let wake = if self.to_read.is_empty() { next.filter(|_| !self.free.is_empty()) } else { Some(now) };
            self.wait(&mut events, wake.map(|at| at.saturating_duration_since(before).min(TICK)))?;
            idle += before.elapsed();
            for id in take(&mut self.to_read) {
                self.read(id).unwrap_or_else(|class| self.close(id, &class));
            }
        }
        let now = Instant::now();
        let busy = (now - start).saturating_sub(idle).max(runnable_time().saturating_sub(runnable));
        self.tally.busy = busy.div_duration_f64(now - start).min(1.0);
        if let Some(rate) = plan.rate.filter(|rate| due(self.tally.started, *rate) < end.min(now)) {
            let first = due(self.tally.started, rate);
            self.tally.add_unsent(now - first, end.min(now) - first, rate / plan.threads as f64);
        }
        Ok(self.tally)
    }

    /// Waits for events: at most `exactly`, or else about a tick.
    fn wait(&mut self, events: &mut Events, exactly: Option<Duration>) -> io::Result<()> {
        // epoll rounds up to milliseconds, which would count as latency. ppoll does not.
        #[cfg(target_os = "linux")]
        let exactly = exactly.map(|time| {
            use rustix::event::{PollFd, PollFlags, poll};
            if !time.is_zero() {
                let _ = poll(&mut [PollFd::new(self.poll.registry(), PollFlags::IN)], time.try_into().ok().as_ref());
            }
            Duration::ZERO
        });
        match self.poll.poll(events, exactly.or(Some(TICK))) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
        for event in &*events {
            let id = event.token().0;
            let connection = &mut self.connections[event.token().0];
            connection.connected = true;
            connection.trusts_short_read &= !event.is_read_closed();
            self.to_read.push(id);
            self.to_write.push_back(id);
        }
        Ok(())
    }

    fn expire(&mut self, now: Instant) {
        self.free.extend(self.resting.drain(..));
        let is_late = |it: &Connection| it.pending.front().is_some_and(|first| now > first.sent + self.plan.timeout);
        let late: Vec<_> = (0..self.connections.len()).filter(|id| is_late(&self.connections[*id])).collect();
        for id in late {
            self.close(id, TIMEOUT);
        }
    }

    fn enqueue(&mut self, id: usize, request: Pending) {
        let connection = &mut self.connections[id];
        if connection.written == connection.pending.len() {
            self.to_write.push_back(id);
        }
        connection.pending.push_back(request);
    }

    fn connect(&mut self, id: usize) -> io::Result<()> {
        let (origin, address) = &self.origins[id / self.clients];
        let connection = &mut self.connections[id];
        let mut socket = mio::net::TcpStream::connect(address.ok_or(ErrorKind::HostUnreachable)?)?;
        // If the connection has failed already, reading will tell why.
        let _ = socket.set_nodelay(true);
        self.poll.registry().register(&mut socket, Token(id), Interest::READABLE | Interest::WRITABLE)?;
        connection.trusts_short_read = cfg!(unix) && !origin.tls;
        connection.stream = Some(if origin.tls {
            let name = origin.address.host.to_string().try_into().map_err(io::Error::other)?;
            let session = rustls::ClientConnection::new(self.plan.tls.clone(), name).map_err(io::Error::other)?;
            Box::new(rustls::StreamOwned::new(session, socket))
        } else {
            Box::new(socket)
        });
        if let Some(hello) = self.plan.request.hello().filter(|_| id < self.clients) {
            connection.output = hello.into_bytes().into();
            connection.awaits_hello = true;
        }
        Ok(())
    }

    fn write(&mut self, id: usize) -> io::Result<()> {
        let Connection { stream, connected, pending, written, output, .. } = &mut self.connections[id];
        let stream = match stream {
            None if !pending.is_empty() => return self.connect(id),
            Some(stream) if *connected => stream,
            _ => return Ok(()),
        };
        let mut now = None;
        for request in pending.range_mut(*written..) {
            output.extend(&request.message.1);
            if request.redirects == 0 {
                request.sent = *now.get_or_insert_with(Instant::now);
            }
        }
        *written = pending.len();
        let mut flush = || {
            while !output.is_empty() {
                match stream.write(output.make_contiguous())? {
                    0 => break,
                    bytes => drop(output.drain(..bytes)),
                }
            }
            stream.flush()
        };
        flush().or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(()) } else { Err(error) })
    }

    /// Reads once, so that a long answer does not hold up the schedule. An error is the reason to close.
    fn read(&mut self, id: usize) -> Result<(), String> {
        let connection = &mut self.connections[id];
        let Some(stream) = connection.stream.as_mut().filter(|_| connection.connected) else { return Ok(()) };
        let bytes = match stream.read(&mut self.buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            // Many servers end TLS without notice.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => 0,
            read => read.map_err(|error| class(&error))?,
        };
        if bytes == 0 {
            connection.reader.end();
        } else if (bytes == self.buffer.len() || !connection.trusts_short_read) && !self.to_read.contains(&id) {
            self.to_read.push(id);
        }
        let now = Instant::now();
        let mut input = take(&mut connection.input);
        input.extend_from_slice(&self.buffer[..bytes]);
        let mut rest = &input[..];
        while let Some((request, answer)) = self.connections[id].next_answer(&mut rest)? {
            self.finish(id % self.clients, request, answer, now);
            if self.connections[id].reader.closes {
                self.reopen(id);
                return Ok(());
            }
        }
        let connection = &mut self.connections[id];
        let left = rest.len();
        if connection.written == 0 && !connection.awaits_hello && !rest.trim_ascii().is_empty() {
            count(&mut self.tally.errors, "answer without a request", 1);
            self.reopen(id);
            return Ok(());
        }
        input.drain(..input.len() - left);
        connection.input = input;
        match bytes {
            0 => Err(CLOSED.to_owned()),
            _ if left > 4 << 20 => Err("line or head longer than 4 MiB".to_owned()),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, client: usize, request: Pending, answer: Answer, now: Instant) {
        let outcome = match answer {
            Answer::Good => Ok(None),
            Answer::Error(class) => Err(class),
            Answer::Redirect(redirect) => self.follow(&request, &redirect).map_err(str::to_owned),
        };
        let first = *self.shared.first_answer.get_or_init(|| now);
        match outcome {
            Ok(Some((origin, next))) => return self.enqueue(origin * self.clients + client, next),
            Ok(None) => {
                self.tally.good += 1;
                self.tally.good_in_window += u64::from(now - first < self.plan.duration);
                self.tally.record(now - request.sent, now - request.intended);
            }
            Err(class) => count(&mut self.tally.errors, &class, 1),
        }
        self.free.push_back(client);
    }

    /// The next request and the number of its origin. `None` if redirects are not followed.
    fn follow(&mut self, request: &Pending, redirect: &Redirect) -> Result<Option<(usize, Pending)>, &'static str> {
        let next = request.message.0.redirected(redirect).ok_or("invalid redirect")?;
        count(&mut self.tally.redirects, &next.url.to_string(), 1);
        if request.redirects == self.plan.redirects {
            return if request.redirects == 0 { Ok(None) } else { Err("too many redirects") };
        }
        let origin = &next.url.origin;
        let bytes = next.encode();
        let at = self.origins.iter().position(|(known, _)| known == origin).unwrap_or(self.origins.len());
        if at == MAX_ORIGINS {
            return Err("redirects to too many servers");
        } else if at == self.origins.len() {
            self.origins.push((origin.clone(), origin.resolve(self.plan.timeout / 4, false).ok()));
            self.connections.resize_with((at + 1) * self.clients, Connection::default);
        }
        Ok(Some((at, Pending { message: Arc::new((next, bytes)), redirects: request.redirects + 1, ..*request })))
    }

    /// Moves the requests of a connection to a new one.
    fn reopen(&mut self, id: usize) {
        let old = take(&mut self.connections[id]);
        self.tally.resent += old.written as u64;
        for request in old.pending {
            self.enqueue(id, request);
        }
    }

    fn close(&mut self, id: usize, class: &str) {
        let old = &self.connections[id];
        // A server may close between two answers, while the next request is on its way.
        let is_regular = class == CLOSED && old.has_answered && old.input.is_empty() && !old.reader.is_in_body();
        if is_regular && old.pending.range(..old.written).all(|request| request.message.0.is_safe()) {
            return self.reopen(id);
        }
        for request in take(&mut self.connections[id]).pending {
            count(&mut self.tally.errors, class, 1);
            if class == TIMEOUT {
                self.tally.record(request.sent.elapsed(), request.intended.elapsed());
            }
            match self.plan.rate {
                Some(_) => self.free.push_back(id % self.clients),
                None => self.resting.push(id % self.clients),
            }
        }
    }
}

impl Connection {
    fn next_answer(&mut self, input: &mut &[u8]) -> Result<Option<(Pending, Answer)>, String> {
        let Some(request) = self.pending.range(..self.written).next().map(|it| &it.message.0) else { return Ok(None) };
        let answer = if request.url.origin.http {
            self.reader.response(input, &request.method)?
        } else {
            self.reader.line(input)
        };
        let Some(answer) = answer else { return Ok(None) };
        if take(&mut self.awaits_hello) {
            return if let Answer::Error(class) = answer { Err(class) } else { self.next_answer(input) };
        }
        self.written -= 1;
        self.has_answered = true;
        Ok(self.pending.pop_front().zip(Some(answer)))
    }
}

fn class(error: &io::Error) -> String {
    use ErrorKind::*;
    match error.kind() {
        ConnectionReset | ConnectionAborted | BrokenPipe => CLOSED.to_owned(),
        InvalidData => format!("TLS: {error}"),
        // ENFILE and EMFILE have no kind.
        kind if kind == AddrNotAvailable || matches!(error.raw_os_error(), Some(23 | 24)) => NO_SOCKET.to_owned(),
        kind => kind.to_string(),
    }
}

/// How long this thread has run or waited for a core. Zero where the system does not tell.
fn runnable_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').take(2).flat_map(str::parse::<u64>).sum())
}
