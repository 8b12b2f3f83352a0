//! A port that copies bytes between its callers and one master. It never sees inside their TLS.
//!
//! One thread serves all connections, because login nodes limit the threads of a user. A caller that is not allowed, or
//! exceeds the limit, is closed at once. Dropping the [`Port`] closes everything.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use mutirao_sorted::SortedMap;

const BUFFER_BYTES: usize = 32 << 10;

/// A connection that one side has closed ends after this much silence, because the other side may have vanished.
const LINGER: Duration = Duration::from_secs(60);

/// Who may connect, and where to. A change affects only new connections.
#[derive(Clone, Default)]
pub(super) struct Terms {
    /// The addresses of the master, in the order in which they are tried.
    pub(super) master: Vec<SocketAddr>,
    pub(super) callers: Vec<IpAddr>,
    pub(super) max_connections: usize,
}

pub(super) struct Port {
    pub(super) address: SocketAddr,
    terms: Arc<Mutex<Terms>>,
}

impl Port {
    /// It admits nobody until it has terms.
    pub(super) fn open(address: SocketAddr) -> io::Result<Port> {
        let mut listener = TcpListener::bind(address)?;
        let poll = Poll::new()?;
        poll.registry().register(&mut listener, Token(0), Interest::READABLE)?;
        let port = Port { address: listener.local_addr()?, terms: Arc::default() };
        let terms = Arc::downgrade(&port.terms);
        thread::Builder::new().name("relay".into()).spawn(move || serve(poll, &listener, &terms))?;
        Ok(port)
    }

    pub(super) fn set(&self, terms: Terms) {
        *self.terms.lock().unwrap_or_else(PoisonError::into_inner) = terms;
    }
}

fn serve(mut poll: Poll, listener: &TcpListener, terms: &Weak<Mutex<Terms>>) {
    let mut events = Events::with_capacity(256);
    let mut connections: SortedMap<Token, Connection> = SortedMap::new();
    let mut last = Token(0);
    loop {
        let has_work = connections.values().any(|connection| connection.is_ready);
        // An interrupted wait only causes an extra turn.
        let _: io::Result<()> = poll.poll(&mut events, Some(Duration::from_secs(if has_work { 0 } else { 1 })));
        let Some(terms) = terms.upgrade() else { return };
        while let Ok((caller, from)) = listener.accept() {
            let terms = terms.lock().unwrap_or_else(PoisonError::into_inner);
            last.0 += 1;
            if connections.len() < terms.max_connections
                && terms.callers.contains(&from.ip().to_canonical())
                && let Ok(connection) = Connection::open(caller, &terms.master, &poll, last)
            {
                connections.insert(last, connection);
            }
        }
        for event in &events {
            connections.get_mut(&event.token()).into_iter().for_each(|connection| connection.is_ready = true);
        }
        connections.retain(|token, connection| connection.advance(&poll, *token).unwrap_or(false));
    }
}

struct Connection {
    caller: TcpStream,
    master: TcpStream,
    /// The addresses that are left to try. `None` once the master has accepted.
    untried: Option<Vec<SocketAddr>>,
    /// To the master, and back.
    flows: [Flow; 2],
    /// Whether it may advance without a further event.
    is_ready: bool,
    active_at: Instant,
}

impl Connection {
    fn open(caller: TcpStream, addresses: &[SocketAddr], poll: &Poll, token: Token) -> io::Result<Connection> {
        let mut untried = Vec::from_iter(addresses.iter().rev().copied());
        Ok(Connection {
            caller: watched(caller, poll, token)?,
            master: watched(dial(&mut untried)?, poll, token)?,
            untried: Some(untried),
            flows: [(); 2].map(|()| Flow { buffer: vec![0; BUFFER_BYTES], unsent: 0..0, has_ended: false }),
            is_ready: true,
            active_at: Instant::now(),
        })
    }

    /// Moves at most one buffer each way, so that a transfer holds up no heartbeat. Returns whether it stays open.
    fn advance(&mut self, poll: &Poll, token: Token) -> io::Result<bool> {
        if !std::mem::take(&mut self.is_ready) {
            return Ok(self.flows.iter().all(|flow| !flow.has_ended) || self.active_at.elapsed() < LINGER);
        }
        if let Some(untried) = &mut self.untried {
            if self.master.take_error()?.is_some() {
                self.master = watched(dial(untried)?, poll, token)?;
            }
            if self.master.peer_addr().is_err() {
                return Ok(true);
            }
            self.untried = None;
            self.caller.set_nodelay(true).and(self.master.set_nodelay(true))?;
        }
        self.active_at = Instant::now();
        for (flow, ends) in self.flows.iter_mut().zip([[&self.caller, &self.master], [&self.master, &self.caller]]) {
            match flow.copy(ends) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => self.is_ready |= !flow.has_ended,
            }
        }
        Ok(self.flows.iter().any(|flow| !flow.has_ended))
    }
}

fn dial(untried: &mut Vec<SocketAddr>) -> io::Result<TcpStream> {
    let started = std::iter::from_fn(|| untried.pop()).find_map(|address| TcpStream::connect(address).ok());
    started.ok_or(ErrorKind::ConnectionRefused.into())
}

fn watched(mut stream: TcpStream, poll: &Poll, token: Token) -> io::Result<TcpStream> {
    poll.registry().register(&mut stream, token, Interest::READABLE | Interest::WRITABLE).map(|()| stream)
}

/// One direction of a connection.
struct Flow {
    buffer: Vec<u8>,
    unsent: Range<usize>,
    has_ended: bool,
}

impl Flow {
    fn copy(&mut self, [mut from, mut to]: [&TcpStream; 2]) -> io::Result<()> {
        if self.has_ended {
            return Ok(());
        }
        if self.unsent.is_empty() {
            self.unsent = 0..from.read(&mut self.buffer)?;
        }
        if self.unsent.is_empty() {
            self.has_ended = true;
            return to.shutdown(Shutdown::Write);
        }
        self.unsent.start += to.write(&self.buffer[self.unsent.clone()])?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_allowed_callers_within_the_limit_reach_the_master_and_lose_no_byte() {
        let master = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = Port::open(([127, 0, 0, 1], 0).into()).unwrap();
        let is_refused = || TcpStream::connect(port.address).unwrap().read(&mut [0]).unwrap_or(0) == 0;
        let addresses = vec![([127, 0, 0, 1], 0).into(), master.local_addr().unwrap()];
        let terms = Terms { master: addresses, callers: vec![[127, 0, 0, 2].into()], max_connections: 1 };
        port.set(terms.clone());
        assert!(is_refused());
        port.set(Terms { callers: vec![port.address.ip()], ..terms });
        let mut caller = TcpStream::connect(port.address).unwrap();
        let (mut accepted, _) = master.accept().unwrap();
        assert!(is_refused());
        thread::spawn(move || {
            let request = io::read_to_string(&accepted).unwrap();
            accepted.write_all(request.as_bytes()).unwrap();
        });
        let text = "0123456".repeat(1 << 20);
        caller.write_all(text.as_bytes()).and(caller.shutdown(Shutdown::Write)).unwrap();
        assert!(io::read_to_string(caller).unwrap() == text);
    }
}
