//! A listening port on a Slurm login node that relays bytes to one master, for clients that cannot reach it directly.
//! It does not decrypt their TLS.
//!
//! One thread serves all connections, because login nodes limit threads per user. A client that is not allowed or
//! exceeds the limit is disconnected immediately. Dropping the [`RelayPort`] closes everything.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

const BUFFER_BYTES: usize = 32 << 10;

/// The idle timeout for a half-closed connection, whose other side may have vanished.
const LINGER: Duration = Duration::from_secs(60);

/// The allowed clients and the relay's target. A change only affects new connections.
#[derive(Clone, Default)]
pub(super) struct RelayConfig {
    /// The addresses of the master, in the order in which they are tried.
    pub(super) master: Vec<SocketAddr>,
    pub(super) clients: Vec<IpAddr>,
    pub(super) max_connections: usize,
}

pub(super) struct RelayPort {
    pub(super) address: SocketAddr,
    config: Arc<Mutex<RelayConfig>>,
}

impl RelayPort {
    /// Opens the port. It rejects all clients until it is configured.
    pub(super) fn open(address: SocketAddr) -> io::Result<RelayPort> {
        let mut listener = TcpListener::bind(address)?;
        let poll = Poll::new()?;
        poll.registry().register(&mut listener, Token(0), Interest::READABLE)?;
        let port = RelayPort { address: listener.local_addr()?, config: Arc::default() };
        let config = Arc::downgrade(&port.config);
        thread::Builder::new().name("relay".into()).spawn(move || serve(poll, &listener, &config))?;
        Ok(port)
    }

    pub(super) fn configure(&self, config: RelayConfig) {
        *self.config.lock().unwrap_or_else(PoisonError::into_inner) = config;
    }
}

fn serve(mut poll: Poll, listener: &TcpListener, config: &Weak<Mutex<RelayConfig>>) {
    let mut events = Events::with_capacity(256);
    let mut connections: BTreeMap<Token, RelayedConnection> = BTreeMap::new();
    let mut last = Token(0);
    loop {
        let has_work = connections.values().any(|connection| connection.is_ready);
        // An interrupted wait only causes an extra iteration.
        let _: io::Result<()> = poll.poll(&mut events, Some(Duration::from_secs(if has_work { 0 } else { 1 })));
        let Some(config) = config.upgrade() else { return };
        while let Ok((client, from)) = listener.accept() {
            let config = config.lock().unwrap_or_else(PoisonError::into_inner);
            last.0 += 1;
            if connections.len() < config.max_connections
                && config.clients.contains(&from.ip().to_canonical())
                && let Ok(connection) = RelayedConnection::open(client, &config.master, &poll, last)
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

struct RelayedConnection {
    client: TcpStream,
    master: TcpStream,
    /// The master addresses that have not been tried yet. `None` once connected.
    untried: Option<Vec<SocketAddr>>,
    /// The buffers for the direction to the master and the direction back.
    buffers: [CopyBuffer; 2],
    /// Whether the connection can make progress without another event.
    is_ready: bool,
    active_at: Instant,
}

impl RelayedConnection {
    fn open(client: TcpStream, addresses: &[SocketAddr], poll: &Poll, token: Token) -> io::Result<RelayedConnection> {
        let mut untried = Vec::from_iter(addresses.iter().rev().copied());
        Ok(RelayedConnection {
            client: register(client, poll, token)?,
            master: register(connect_next(&mut untried)?, poll, token)?,
            untried: Some(untried),
            buffers: [(); 2].map(|()| CopyBuffer { buffer: vec![0; BUFFER_BYTES], unsent: 0..0, is_eof: false }),
            is_ready: true,
            active_at: Instant::now(),
        })
    }

    /// Copies at most one buffer each way, so that a transfer cannot delay heartbeats. Returns whether the connection
    /// stays open.
    fn advance(&mut self, poll: &Poll, token: Token) -> io::Result<bool> {
        if !std::mem::take(&mut self.is_ready) {
            return Ok(self.buffers.iter().all(|flow| !flow.is_eof) || self.active_at.elapsed() < LINGER);
        }
        if let Some(untried) = &mut self.untried {
            if self.master.take_error()?.is_some() {
                self.master = register(connect_next(untried)?, poll, token)?;
            }
            if self.master.peer_addr().is_err() {
                return Ok(true);
            }
            self.untried = None;
            self.client.set_nodelay(true).and(self.master.set_nodelay(true))?;
        }
        self.active_at = Instant::now();
        for (flow, ends) in self.buffers.iter_mut().zip([[&self.client, &self.master], [&self.master, &self.client]]) {
            match flow.copy(ends) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => self.is_ready |= !flow.is_eof,
            }
        }
        Ok(self.buffers.iter().any(|flow| !flow.is_eof))
    }
}

fn connect_next(untried: &mut Vec<SocketAddr>) -> io::Result<TcpStream> {
    let started = std::iter::from_fn(|| untried.pop()).find_map(|address| TcpStream::connect(address).ok());
    started.ok_or(ErrorKind::ConnectionRefused.into())
}

fn register(mut stream: TcpStream, poll: &Poll, token: Token) -> io::Result<TcpStream> {
    poll.registry().register(&mut stream, token, Interest::READABLE | Interest::WRITABLE).map(|()| stream)
}

/// The buffer for one direction of a relayed connection.
struct CopyBuffer {
    buffer: Vec<u8>,
    unsent: Range<usize>,
    is_eof: bool,
}

impl CopyBuffer {
    fn copy(&mut self, [mut from, mut to]: [&TcpStream; 2]) -> io::Result<()> {
        if self.is_eof {
            return Ok(());
        }
        if self.unsent.is_empty() {
            self.unsent = 0..from.read(&mut self.buffer)?;
        }
        if self.unsent.is_empty() {
            self.is_eof = true;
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
    fn only_allowed_clients_within_the_limit_reach_the_master_and_lose_no_byte() {
        let master = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = RelayPort::open(([127, 0, 0, 1], 0).into()).unwrap();
        let is_refused = || TcpStream::connect(port.address).unwrap().read(&mut [0]).unwrap_or(0) == 0;
        let addresses = vec![([127, 0, 0, 1], 0).into(), master.local_addr().unwrap()];
        let config = RelayConfig { master: addresses, clients: vec![[127, 0, 0, 2].into()], max_connections: 1 };
        port.configure(config.clone());
        assert!(is_refused());
        port.configure(RelayConfig { clients: vec![port.address.ip()], ..config });
        let mut client = TcpStream::connect(port.address).unwrap();
        let (mut accepted, _) = master.accept().unwrap();
        assert!(is_refused());
        thread::spawn(move || {
            let request = io::read_to_string(&accepted).unwrap();
            accepted.write_all(request.as_bytes()).unwrap();
        });
        let text = "0123456".repeat(1 << 20);
        client.write_all(text.as_bytes()).and(client.shutdown(Shutdown::Write)).unwrap();
        assert!(io::read_to_string(client).unwrap() == text);
    }
}
