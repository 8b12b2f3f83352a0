//! The event loop of one load generator thread. Each of its clients has `pipeline` request slots, and one connection
//! per origin. A request keeps its slot across redirects, and is counted exactly once, as a success or an error.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mio::{Events, Interest, Poll, Token};

use super::answer::{AnswerClass, LoadAnswerReader, ReceivedRedirect};
use super::report::{LoadTestStats, NO_SOCKET, count};
use super::request::{LoadTestRequest, TargetOrigin};
use super::{LoadTestPlan, LoadTestShared};

/// How often timeouts and Ctrl-C are checked.
const TICK: Duration = Duration::from_millis(20);
const MAX_ORIGINS: usize = 256;
const CLOSED: &str = "closed by the server";
const TIMEOUT: &str = "timeout";

trait LoadStream: Read + Write + Send {}
impl<T: Read + Write + Send> LoadStream for T {}

/// An in-flight request.
struct PendingLoadRequest {
    /// The request and its encoded form.
    message: Arc<(LoadTestRequest, Vec<u8>)>,
    intended: Instant,
    sent: Instant,
    redirects: u8,
}

#[derive(Default)]
struct LoadConnection {
    stream: Option<Box<dyn LoadStream>>,
    connected: bool,
    /// Whether a short read means that the socket is drained, which saves a system call per request.
    trusts_short_read: bool,
    awaits_hello: bool,
    has_answered: bool,
    pending: VecDeque<PendingLoadRequest>,
    /// How many of the `pending` requests have been copied to `output`.
    written: usize,
    output: VecDeque<u8>,
    input: Vec<u8>,
    reader: LoadAnswerReader,
}

pub(super) struct LoadGenerator<'a> {
    plan: &'a LoadTestPlan,
    shared: &'a LoadTestShared,
    index: usize,
    clients: usize,
    poll: Poll,
    origins: Vec<(TargetOrigin, Option<SocketAddr>)>,
    /// The connections, indexed by `origin * clients + client`.
    connections: Vec<LoadConnection>,
    /// The free request slots, each as the index of its client.
    free: VecDeque<usize>,
    /// Request slots that are not reused until the next tick, so that a test without a target rate does not spin on a
    /// dead server.
    backing_off: Vec<usize>,
    to_read: Vec<usize>,
    to_write: VecDeque<usize>,
    buffer: Vec<u8>,
    stats: LoadTestStats,
}

impl<'a> LoadGenerator<'a> {
    pub(super) fn new(
        plan: &'a LoadTestPlan,
        shared: &'a LoadTestShared,
        index: usize,
        address: SocketAddr,
    ) -> io::Result<Self> {
        let clients = (plan.connections - index).div_ceil(plan.threads);
        Ok(Self {
            plan,
            shared,
            index,
            clients,
            poll: Poll::new()?,
            origins: vec![(plan.request.url.origin.clone(), Some(address))],
            connections: (0..clients).map(|_| LoadConnection::default()).collect(),
            free: (0..clients).cycle().take(clients * plan.pipeline).collect(),
            backing_off: Vec::new(),
            to_read: Vec::new(),
            to_write: VecDeque::new(),
            buffer: vec![0; 64 * 1024],
            stats: LoadTestStats::default(),
        })
    }

    pub(super) fn run(mut self) -> io::Result<LoadTestStats> {
        let plan = self.plan;
        let index = self.index as f64;
        let start = *self.shared.start.wait();
        let message = Arc::new((plan.request.clone(), plan.request.encode()));
        // The threads share one schedule, taking its requests round-robin.
        let due =
            |nth: u64, rate: f64| start + Duration::from_secs_f64((nth as f64 * plan.threads as f64 + index) / rate);
        let end = start + plan.duration;
        // Handle events in small batches, so that the server does not sit idle while answers are being read.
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
            while let Some(intended) = next(self.stats.started).filter(|at| *at <= now)
                && let Some(client) = self.free.pop_front()
            {
                self.stats.started += 1;
                self.enqueue(
                    client,
                    PendingLoadRequest { message: message.clone(), intended, sent: now, redirects: 0 },
                );
            }
            while let Some(id) = self.to_write.pop_front() {
                if let Err(error) = self.write(id) {
                    // Read first, because answers may have arrived before the server closed the connection.
                    let class = self.read(id).err().filter(|it| it != CLOSED).unwrap_or_else(|| error_class(&error));
                    self.close(id, &class);
                }
            }
            let next = next(self.stats.started);
            let before = Instant::now();
            if next.is_none() && self.free.len() == self.clients * plan.pipeline {
                break;
            }
            self.stats.lacked_slots |= next.is_some_and(|at| at + TICK < now);
            let wake = if self.to_read.is_empty() { next.filter(|_| !self.free.is_empty()) } else { Some(now) };
            self.wait(&mut events, wake.map(|at| at.saturating_duration_since(before).min(TICK)))?;
            idle += before.elapsed();
            for id in take(&mut self.to_read) {
                self.read(id).unwrap_or_else(|class| self.close(id, &class));
            }
        }
        let now = Instant::now();
        let busy = (now - start).saturating_sub(idle).max(runnable_time().saturating_sub(runnable));
        self.stats.busy = busy.div_duration_f64(now - start).min(1.0);
        if let Some(rate) = plan.rate.filter(|rate| due(self.stats.started, *rate) < end.min(now)) {
            let first = due(self.stats.started, rate);
            self.stats.add_unsent(now - first, end.min(now) - first, rate / plan.threads as f64);
        }
        Ok(self.stats)
    }

    /// Waits for I/O events, with a precise `timeout` if one is given, and otherwise for about one tick.
    fn wait(&mut self, events: &mut Events, timeout: Option<Duration>) -> io::Result<()> {
        // epoll rounds up to milliseconds, which would count as latency. ppoll does not.
        #[cfg(target_os = "linux")]
        let timeout = timeout.map(|time| {
            use rustix::event::{PollFd, PollFlags, poll};
            if !time.is_zero() {
                let _ = poll(&mut [PollFd::new(self.poll.registry(), PollFlags::IN)], time.try_into().ok().as_ref());
            }
            Duration::ZERO
        });
        match self.poll.poll(events, timeout.or(Some(TICK))) {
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
        self.free.extend(self.backing_off.drain(..));
        let is_late =
            |it: &LoadConnection| it.pending.front().is_some_and(|first| now > first.sent + self.plan.timeout);
        let late: Vec<_> = (0..self.connections.len()).filter(|id| is_late(&self.connections[*id])).collect();
        for id in late {
            self.close(id, TIMEOUT);
        }
    }

    fn enqueue(&mut self, id: usize, request: PendingLoadRequest) {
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
        // Ignore errors: if the connection has already failed, the next read reports the cause.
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
        let LoadConnection { stream, connected, pending, written, output, .. } = &mut self.connections[id];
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

    /// Performs a single read, so that a long answer does not delay scheduled requests. On error, the caller closes the
    /// connection.
    fn read(&mut self, id: usize) -> Result<(), String> {
        let connection = &mut self.connections[id];
        let Some(stream) = connection.stream.as_mut().filter(|_| connection.connected) else { return Ok(()) };
        let bytes = match stream.read(&mut self.buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            // Many servers close a TLS connection without sending close_notify.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => 0,
            read => read.map_err(|error| error_class(&error))?,
        };
        if bytes == 0 {
            connection.reader.on_eof();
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
            count(&mut self.stats.errors, "answer without a request", 1);
            self.reopen(id);
            return Ok(());
        }
        input.drain(..input.len() - left);
        connection.input = input;
        match bytes {
            0 => Err(CLOSED.to_owned()),
            _ if left > 4 << 20 => Err("line or HTTP header longer than 4 MiB".to_owned()),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, client: usize, request: PendingLoadRequest, answer: AnswerClass, now: Instant) {
        let outcome = match answer {
            AnswerClass::Good => Ok(None),
            AnswerClass::Error(class) => Err(class),
            AnswerClass::Redirect(redirect) => self.follow(&request, &redirect).map_err(str::to_owned),
        };
        let first = *self.shared.first_answer.get_or_init(|| now);
        match outcome {
            Ok(Some((origin, next))) => return self.enqueue(origin * self.clients + client, next),
            Ok(None) => {
                self.stats.good += 1;
                self.stats.good_in_window += u64::from(now - first < self.plan.duration);
                self.stats.record(now - request.sent, now - request.intended);
            }
            Err(class) => count(&mut self.stats.errors, &class, 1),
        }
        self.free.push_back(client);
    }

    /// Builds the redirected request, and returns it with the index of its origin. Returns `None` if following
    /// redirects is disabled.
    fn follow(
        &mut self,
        request: &PendingLoadRequest,
        redirect: &ReceivedRedirect,
    ) -> Result<Option<(usize, PendingLoadRequest)>, &'static str> {
        let next = request.message.0.redirected(redirect).ok_or("invalid redirect")?;
        count(&mut self.stats.redirects, &next.url.to_string(), 1);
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
            self.connections.resize_with((at + 1) * self.clients, LoadConnection::default);
        }
        Ok(Some((
            at,
            PendingLoadRequest { message: Arc::new((next, bytes)), redirects: request.redirects + 1, ..*request },
        )))
    }

    /// Drops a connection, and resends its pending requests on a new one.
    fn reopen(&mut self, id: usize) {
        let old = take(&mut self.connections[id]);
        self.stats.resent += old.written as u64;
        for request in old.pending {
            self.enqueue(id, request);
        }
    }

    fn close(&mut self, id: usize, class: &str) {
        let old = &self.connections[id];
        // A server may close the connection between two answers, while the next request is in flight.
        let is_regular = class == CLOSED && old.has_answered && old.input.is_empty() && !old.reader.is_in_body();
        if is_regular && old.pending.range(..old.written).all(|request| request.message.0.is_safe()) {
            return self.reopen(id);
        }
        for request in take(&mut self.connections[id]).pending {
            count(&mut self.stats.errors, class, 1);
            if class == TIMEOUT {
                self.stats.record(request.sent.elapsed(), request.intended.elapsed());
            }
            match self.plan.rate {
                Some(_) => self.free.push_back(id % self.clients),
                None => self.backing_off.push(id % self.clients),
            }
        }
    }
}

impl LoadConnection {
    fn next_answer(&mut self, input: &mut &[u8]) -> Result<Option<(PendingLoadRequest, AnswerClass)>, String> {
        let Some(request) = self.pending.range(..self.written).next().map(|it| &it.message.0) else { return Ok(None) };
        let answer = if request.url.origin.http {
            self.reader.response(input, &request.method)?
        } else {
            self.reader.line(input)
        };
        let Some(answer) = answer else { return Ok(None) };
        if take(&mut self.awaits_hello) {
            return if let AnswerClass::Error(class) = answer { Err(class) } else { self.next_answer(input) };
        }
        self.written -= 1;
        self.has_answered = true;
        Ok(self.pending.pop_front().zip(Some(answer)))
    }
}

fn error_class(error: &io::Error) -> String {
    use ErrorKind::*;
    match error.kind() {
        ConnectionReset | ConnectionAborted | BrokenPipe => CLOSED.to_owned(),
        InvalidData => format!("TLS: {error}"),
        // ENFILE and EMFILE have no `ErrorKind`.
        kind if kind == AddrNotAvailable || matches!(error.raw_os_error(), Some(23 | 24)) => NO_SOCKET.to_owned(),
        kind => kind.to_string(),
    }
}

/// The time that this thread has spent running or waiting for a CPU. Zero if the OS does not report it.
fn runnable_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').take(2).flat_map(str::parse::<u64>).sum())
}
