//! The load generator: a closed loop over many connections, every reply checked. A [`Workload`] says what is sent and
//! understands what comes back.
//!
//! A client sends D requests at once. Whenever k replies have come, it sends k requests in one write. So never more
//! than D wait, and the server is never asked faster than it answers. It is one thread over mio, edge-triggered, and it
//! spends little. The same generator drives every server, the node and its yardsticks alike.
//!
//! Latency is counted from the oldest request of a client that has no reply to the read that completed a reply. So it
//! holds the time that requests of one batch wait for each other, and with several workers it is that of jobs in order.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use super::backends::{Backends, FIRST_TOKEN};
use super::report::{Round, histogram};
use super::server::write_some;
use super::transport::{Tls, Transport};
use super::{Failure, machine};

/// The most that one read brings.
pub(crate) const READ_BYTES: usize = 256 * 1024;
/// No reply for this long ends the bench: the server hangs, or lost a request.
pub(crate) const STALLED: Duration = Duration::from_secs(10);

/// The language of a server. Pure: bytes in, bytes out. Its connections are its lanes, numbered from 0, and `out` is
/// what is to be written on the lane.
pub(crate) trait Workload {
    /// What is said on a new lane, before the first request.
    fn hello(&mut self, _lane: usize, _out: &mut Vec<u8>) {}
    /// Whether everything that was said before the first request is answered.
    fn is_ready(&self) -> bool {
        true
    }
    /// Adds so many requests.
    fn ask(&mut self, lane: usize, requests: usize, out: &mut Vec<u8>) -> Result<(), Failure>;
    /// Takes the front of what came on a lane. Returns how many bytes were understood, and how many requests have
    /// their right reply with them.
    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure>;
}

/// Which lanes send requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clients {
    /// Each lane is a client that gets its own replies. It writes as soon as it has read.
    All,
    /// The first lane is the client of a broker, and its replies may come on any lane. All write when all have read.
    First,
}

struct Lane {
    stream: Transport<TcpStream>,
    /// What has come and is not understood yet.
    partial: Vec<u8>,
    out: Vec<u8>,
    /// When requests were sent, and how many of them have no reply.
    sent: VecDeque<(Instant, usize)>,
}

/// A set of connections to one server or cluster.
pub(crate) struct Generator<W: ?Sized> {
    pub(crate) workload: Box<W>,
    /// Those of a server that is a proxy.
    pub(crate) backends: Option<Backends>,
    clients: Clients,
    /// Requests that each client has in flight.
    depth: usize,
    poll: Poll,
    events: Events,
    lanes: Vec<Lane>,
    /// What is read into: made once, since clearing it for each read would cost more than a request.
    buffer: Vec<u8>,
    in_flight: usize,
    latency: Histogram<u64>,
}

impl<W: Workload + ?Sized> Generator<W> {
    /// A generator without connections.
    pub(crate) fn new(workload: Box<W>, clients: Clients, depth: usize) -> Result<Generator<W>, Failure> {
        Ok(Generator {
            workload,
            backends: None,
            clients,
            depth,
            poll: Poll::new()?,
            events: Events::with_capacity(1024),
            lanes: Vec::new(),
            buffer: vec![0; READ_BYTES],
            in_flight: 0,
            latency: histogram(),
        })
    }

    /// Adds a lane, over TLS if that is given, and says hello on it.
    pub(crate) fn connect(&mut self, to: SocketAddr, tls: Option<&Tls>) -> Result<(), Failure> {
        let lane = self.lanes.len();
        let mut stream = Transport::connect(to, tls)?.into_nonblocking()?;
        self.poll.registry().register(&mut stream.socket, Token(lane), Interest::READABLE | Interest::WRITABLE)?;
        self.lanes.push(Lane { stream, partial: Vec::new(), out: Vec::new(), sent: VecDeque::new() });
        self.hello(lane)
    }

    /// Says the hello of a lane.
    pub(crate) fn hello(&mut self, lane: usize) -> Result<(), Failure> {
        self.workload.hello(lane, &mut self.lanes[lane].out);
        self.lanes[lane].flush()
    }

    /// From now on it also plays the backends of the server. Exchanges one request on each connection.
    pub(crate) fn play_backends(&mut self, mut backends: Backends) -> Result<&Backends, Failure> {
        backends.register(self.poll.registry())?;
        self.backends = Some(backends);
        self.begin(1)?;
        self.settle()?;
        Ok(self.backends.as_ref().expect("they were set above"))
    }

    /// Runs for `warm` uncounted and `length` counted, then waits for what is in flight. `server` has the processes
    /// whose CPU time counts.
    pub(crate) fn round(&mut self, server: &[u32], warm: Duration, length: Duration) -> Result<Round, Failure> {
        self.settle()?;
        self.begin(self.depth)?;
        self.run(Instant::now() + warm)?;
        self.latency.reset();
        let own = std::process::id();
        let before = (machine::spent_by_all(server)?, machine::spent_by(own)?, machine::busy()?);
        let start = Instant::now();
        self.run(start + length)?;
        let wall = start.elapsed().as_secs_f64();
        let theirs = machine::spent_by_all(server)?.since(before.0);
        let ours = machine::spent_by(own)?.since(before.1);
        let all = machine::busy()?.saturating_sub(before.2);
        let latency = self.latency.clone();
        self.settle()?;
        if latency.is_empty() {
            return Err("not one reply in a whole round".into());
        }
        let done = latency.len() as f64;
        Ok(Round {
            rate: done / wall,
            cpu_ns: theirs.cpu.as_secs_f64() * 1e9 / done,
            share: (theirs.cpu + ours.cpu).as_secs_f64() / wall,
            waited: theirs.waited.max(ours.waited).as_secs_f64() / wall,
            others: all.saturating_sub(theirs.cpu + ours.cpu).as_secs_f64() / wall,
            latency,
        })
    }

    /// Sends so many requests for each client.
    fn begin(&mut self, requests: usize) -> Result<(), Failure> {
        let clients = if self.clients == Clients::All { self.lanes.len() } else { 1 };
        for lane in 0..clients {
            self.ask(lane, requests, Instant::now())?;
            self.lanes[lane].flush()?;
        }
        Ok(())
    }

    /// Takes replies until `end`, and sends a request for each.
    fn run(&mut self, end: Instant) -> Result<(), Failure> {
        while Instant::now() < end {
            if !self.turn(STALLED, true)? {
                return Err(self.stalled());
            }
        }
        Ok(())
    }

    /// Takes replies until all that was said is answered.
    fn settle(&mut self) -> Result<(), Failure> {
        let end = Instant::now() + STALLED;
        while self.in_flight > 0 || !self.workload.is_ready() {
            if !self.turn(STALLED, false)? || Instant::now() > end {
                return Err(self.stalled());
            }
        }
        Ok(())
    }

    fn stalled(&self) -> Failure {
        match self.in_flight {
            0 => "the broker did not take its workers".into(),
            count => format!("{count} requests without a reply for {STALLED:?}").into(),
        }
    }

    /// Handles what comes within this time. `refill`: a request for each reply. False if the time passed in silence.
    pub(crate) fn turn(&mut self, within: Duration, refill: bool) -> Result<bool, Failure> {
        match self.poll.poll(&mut self.events, Some(within)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(true),
            other => other?,
        }
        // Moved out while it is read, so that the lanes can be written.
        let events = std::mem::replace(&mut self.events, Events::with_capacity(0));
        for token in events.iter().map(|event| event.token()) {
            match &mut self.backends {
                Some(backends) if token.0 >= FIRST_TOKEN => {
                    backends.turn(token, self.poll.registry(), &mut self.buffer)?
                }
                _ => self.serve(token.0, refill)?,
            }
        }
        self.events = events;
        if self.clients == Clients::First {
            self.lanes.iter_mut().try_for_each(Lane::flush)?;
        }
        Ok(!self.events.is_empty())
    }

    /// Reads a lane that is ready, and counts its replies.
    fn serve(&mut self, lane: usize, refill: bool) -> Result<(), Failure> {
        let replies = self.read(lane)?;
        if replies > 0 {
            let client = if self.clients == Clients::All { lane } else { 0 };
            let now = Instant::now();
            self.lanes[client].record(replies, now, &mut self.latency)?;
            self.in_flight -= replies;
            if refill {
                self.ask(client, replies, now)?;
            }
        }
        if self.clients == Clients::All { self.lanes[lane].flush() } else { Ok(()) }
    }

    /// Passes all that has come on a lane to the workload. Returns the number of replies.
    fn read(&mut self, lane: usize) -> Result<usize, Failure> {
        let Lane { stream, partial, out, .. } = &mut self.lanes[lane];
        let mut replies = 0;
        loop {
            let chunk = match stream.read(&mut self.buffer) {
                Ok(0) => return Err(format!("the server closed connection {lane}").into()),
                Ok(count) => &self.buffer[..count],
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(replies),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            // The usual case needs no copy.
            if partial.is_empty() {
                let (taken, more) = self.workload.take(lane, chunk, out)?;
                partial.extend_from_slice(&chunk[taken..]);
                replies += more;
            } else {
                partial.extend_from_slice(chunk);
                let (taken, more) = self.workload.take(lane, partial, out)?;
                partial.drain(..taken);
                replies += more;
            }
            // A short read has emptied the socket. But TLS stops after a record, which may be a part of a response.
            if chunk.len() < READ_BYTES && (partial.is_empty() || !stream.is_encrypted()) {
                return Ok(replies);
            }
        }
    }

    fn ask(&mut self, lane: usize, requests: usize, now: Instant) -> Result<(), Failure> {
        let Lane { out, sent, .. } = &mut self.lanes[lane];
        sent.push_back((now, requests));
        self.in_flight += requests;
        self.workload.ask(lane, requests, out)
    }
}

impl Lane {
    /// Records the latencies of the oldest requests, whose replies have come now.
    fn record(&mut self, mut replies: usize, now: Instant, latency: &mut Histogram<u64>) -> Result<(), Failure> {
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

    fn flush(&mut self) -> Result<(), Failure> {
        let written = write_some(&mut self.stream, &self.out)?;
        self.out.drain(..written);
        Ok(())
    }
}
