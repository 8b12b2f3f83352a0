//! The load generator: a closed loop over many connections that checks every reply. A [`Workload`] encodes the requests
//! and parses the replies.
//!
//! A client starts by sending D requests. Whenever k replies arrive, it sends k more requests in one write. So at most
//! D are in flight, and the server never receives requests faster than it answers. The generator is a single
//! edge-triggered mio thread with little overhead. It drives the node and the baseline servers alike.
//!
//! Latency is measured from a client's oldest unanswered request to the read that completes a reply. It therefore
//! includes the time that the requests of one batch wait for each other. With several workers, it treats jobs as
//! finishing in order.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use super::backends::{Backends, FIRST_TOKEN};
use super::report::{RoundResult, histogram};
use super::server::write_some;
use super::transport::{BenchTls, Transport};
use super::{BenchError, machine};

/// The maximum size of one read.
pub(crate) const READ_BYTES: usize = 256 * 1024;
/// The benchmark fails if no reply arrives for this long, because the server hangs or has lost a request.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The client side of a server's protocol, without I/O. Connections are numbered from 0, and `out` is the connection's
/// output buffer.
pub(crate) trait Workload {
    /// Writes the handshake of a new connection, which precedes the first request.
    fn handshake(&mut self, _conn: usize, _out: &mut Vec<u8>) {}
    /// Whether all handshakes have completed.
    fn is_ready(&self) -> bool {
        true
    }
    /// Appends this many requests to `out`.
    fn write_requests(&mut self, conn: usize, requests: usize, out: &mut Vec<u8>) -> Result<(), BenchError>;
    /// Parses a prefix of the bytes received on a connection. Returns the number of bytes consumed and the number of
    /// correct replies in them.
    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError>;
}

/// Which connections send requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientMode {
    /// Each connection is a client that gets its own replies. It writes immediately after reading.
    All,
    /// The first connection is a broker's client, and its replies may arrive on any connection. Output is flushed after
    /// all connections have been read.
    First,
}

struct GeneratorConn {
    stream: Transport<TcpStream>,
    /// Received bytes that have not been parsed yet.
    partial: Vec<u8>,
    out: Vec<u8>,
    /// The send time of each batch of requests, and how many of them are unanswered.
    sent: VecDeque<(Instant, usize)>,
}

/// A set of connections to one server or cluster.
pub(crate) struct Generator<W: ?Sized> {
    pub(crate) workload: Box<W>,
    /// The backends, if the server is a proxy.
    pub(crate) backends: Option<Backends>,
    clients: ClientMode,
    /// The number of requests in flight per client.
    depth: usize,
    poll: Poll,
    events: Events,
    conns: Vec<GeneratorConn>,
    /// The read buffer. It is allocated once, because zeroing it for each read would cost more than a request.
    buffer: Vec<u8>,
    in_flight: usize,
    latency: Histogram<u64>,
}

impl<W: Workload + ?Sized> Generator<W> {
    pub(crate) fn new(workload: Box<W>, clients: ClientMode, depth: usize) -> Result<Generator<W>, BenchError> {
        Ok(Generator {
            workload,
            backends: None,
            clients,
            depth,
            poll: Poll::new()?,
            events: Events::with_capacity(1024),
            conns: Vec::new(),
            buffer: vec![0; READ_BYTES],
            in_flight: 0,
            latency: histogram(),
        })
    }

    /// Opens a connection, optionally over TLS, and sends the handshake.
    pub(crate) fn connect(&mut self, to: SocketAddr, tls: Option<&BenchTls>) -> Result<(), BenchError> {
        let conn = self.conns.len();
        let mut stream = Transport::connect(to, tls)?.into_nonblocking()?;
        self.poll.registry().register(&mut stream.socket, Token(conn), Interest::READABLE | Interest::WRITABLE)?;
        self.conns.push(GeneratorConn { stream, partial: Vec::new(), out: Vec::new(), sent: VecDeque::new() });
        self.send_handshake(conn)
    }

    /// Sends the workload's handshake on a connection.
    pub(crate) fn send_handshake(&mut self, conn: usize) -> Result<(), BenchError> {
        self.workload.handshake(conn, &mut self.conns[conn].out);
        self.conns[conn].flush()
    }

    /// Makes the generator also serve the proxy's backends, and exchanges one request on each connection.
    pub(crate) fn attach_backends(&mut self, mut backends: Backends) -> Result<&Backends, BenchError> {
        backends.register(self.poll.registry())?;
        self.backends = Some(backends);
        self.send_initial(1)?;
        self.drain()?;
        Ok(self.backends.as_ref().expect("they were set above"))
    }

    /// Warms up, measures for `length`, and then waits for the requests in flight. `server` lists the processes whose
    /// CPU time is measured.
    pub(crate) fn round(
        &mut self,
        server: &[u32],
        warmup: Duration,
        length: Duration,
    ) -> Result<RoundResult, BenchError> {
        self.drain()?;
        self.send_initial(self.depth)?;
        self.run(Instant::now() + warmup)?;
        self.latency.reset();
        let own = std::process::id();
        let before = (machine::total_sched_times(server)?, machine::sched_times(own)?, machine::total_cpu_time()?);
        let start = Instant::now();
        self.run(start + length)?;
        let wall = start.elapsed().as_secs_f64();
        let theirs = machine::total_sched_times(server)?.since(before.0);
        let ours = machine::sched_times(own)?.since(before.1);
        let all = machine::total_cpu_time()?.saturating_sub(before.2);
        let latency = self.latency.clone();
        self.drain()?;
        if latency.is_empty() {
            return Err("not one reply in a whole round".into());
        }
        let done = latency.len() as f64;
        Ok(RoundResult {
            rate: done / wall,
            cpu_ns: theirs.cpu.as_secs_f64() * 1e9 / done,
            share: (theirs.cpu + ours.cpu).as_secs_f64() / wall,
            waited: theirs.waited.max(ours.waited).as_secs_f64() / wall,
            others: all.saturating_sub(theirs.cpu + ours.cpu).as_secs_f64() / wall,
            latency,
        })
    }

    /// Sends this many requests from each client.
    fn send_initial(&mut self, requests: usize) -> Result<(), BenchError> {
        let clients = if self.clients == ClientMode::All { self.conns.len() } else { 1 };
        for conn in 0..clients {
            self.queue_requests(conn, requests, Instant::now())?;
            self.conns[conn].flush()?;
        }
        Ok(())
    }

    /// Receives replies until `end`, and sends a new request for each.
    fn run(&mut self, end: Instant) -> Result<(), BenchError> {
        while Instant::now() < end {
            if !self.poll_once(STALL_TIMEOUT, true)? {
                return Err(self.stall_error());
            }
        }
        Ok(())
    }

    /// Receives replies until all handshakes and requests have been answered.
    fn drain(&mut self) -> Result<(), BenchError> {
        let end = Instant::now() + STALL_TIMEOUT;
        while self.in_flight > 0 || !self.workload.is_ready() {
            if !self.poll_once(STALL_TIMEOUT, false)? || Instant::now() > end {
                return Err(self.stall_error());
            }
        }
        Ok(())
    }

    fn stall_error(&self) -> BenchError {
        match self.in_flight {
            0 => "the broker did not take its workers".into(),
            count => format!("{count} requests without a reply for {STALL_TIMEOUT:?}").into(),
        }
    }

    /// Polls once and handles the events. With `refill`, sends a new request for each reply. Returns false on timeout.
    pub(crate) fn poll_once(&mut self, timeout: Duration, refill: bool) -> Result<bool, BenchError> {
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(true),
            other => other?,
        }
        // Move the events out of `self` while iterating, so that the connections can be borrowed mutably.
        let events = std::mem::replace(&mut self.events, Events::with_capacity(0));
        for token in events.iter().map(|event| event.token()) {
            match &mut self.backends {
                Some(backends) if token.0 >= FIRST_TOKEN => {
                    backends.on_readable(token, self.poll.registry(), &mut self.buffer)?
                }
                _ => self.serve(token.0, refill)?,
            }
        }
        self.events = events;
        if self.clients == ClientMode::First {
            self.conns.iter_mut().try_for_each(GeneratorConn::flush)?;
        }
        Ok(!self.events.is_empty())
    }

    /// Reads from a ready connection and counts its replies.
    fn serve(&mut self, conn: usize, refill: bool) -> Result<(), BenchError> {
        let replies = self.read(conn)?;
        if replies > 0 {
            let client = if self.clients == ClientMode::All { conn } else { 0 };
            let now = Instant::now();
            self.conns[client].record(replies, now, &mut self.latency)?;
            self.in_flight -= replies;
            if refill {
                self.queue_requests(client, replies, now)?;
            }
        }
        if self.clients == ClientMode::All { self.conns[conn].flush() } else { Ok(()) }
    }

    /// Passes all bytes received on a connection to the workload. Returns the number of replies.
    fn read(&mut self, conn: usize) -> Result<usize, BenchError> {
        let GeneratorConn { stream, partial, out, .. } = &mut self.conns[conn];
        let mut replies = 0;
        loop {
            let chunk = match stream.read(&mut self.buffer) {
                Ok(0) => return Err(format!("the server closed connection {conn}").into()),
                Ok(count) => &self.buffer[..count],
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(replies),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            // The usual case needs no copy.
            if partial.is_empty() {
                let (taken, more) = self.workload.parse_replies(conn, chunk, out)?;
                partial.extend_from_slice(&chunk[taken..]);
                replies += more;
            } else {
                partial.extend_from_slice(chunk);
                let (taken, more) = self.workload.parse_replies(conn, partial, out)?;
                partial.drain(..taken);
                replies += more;
            }
            // A short read means that the socket is drained, except that TLS stops after each record, possibly in
            // mid-response.
            if chunk.len() < READ_BYTES && (partial.is_empty() || !stream.is_encrypted()) {
                return Ok(replies);
            }
        }
    }

    fn queue_requests(&mut self, conn: usize, requests: usize, now: Instant) -> Result<(), BenchError> {
        let GeneratorConn { out, sent, .. } = &mut self.conns[conn];
        sent.push_back((now, requests));
        self.in_flight += requests;
        self.workload.write_requests(conn, requests, out)
    }
}

impl GeneratorConn {
    /// Records the latencies of the oldest requests, whose replies have just arrived.
    fn record(&mut self, mut replies: usize, now: Instant, latency: &mut Histogram<u64>) -> Result<(), BenchError> {
        while replies > 0 {
            let (at, count) = self.sent.front_mut().ok_or("more replies than requests")?;
            let taken = replies.min(*count);
            latency.saturating_record_n(u64::try_from((now - *at).as_nanos()).unwrap_or(u64::MAX), taken as u64);
            *count -= taken;
            replies -= taken;
            if *count == 0 {
                self.sent.pop_front();
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), BenchError> {
        let written = write_some(&mut self.stream, &self.out)?;
        self.out.drain(..written);
        Ok(())
    }
}
