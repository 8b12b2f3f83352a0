//! An event loop's pool of backend connections. Each connection has a key, and is either serving a client or idle.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::Registry;
use mio::event::Event;
use mio::net::TcpStream;
use mutirao_transport::stream::TransportStream;
use slab::Slab;

use super::event_loop::PollSource;
use super::socket::{Buffer, Socket, SocketInput};
use crate::Backend;

/// How long a connection may stay idle.
pub(super) const MAX_IDLE_TIME: Duration = Duration::from_secs(30);

/// The maximum number of idle connections to one backend.
const MAX_IDLE: usize = 512;

/// The interval between sweeps for idle connections to close.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct BackendPool {
    connections: Slab<BackendConn>,
    /// The keys of the idle connections by backend id, most recently used last.
    idle: BTreeMap<u64, Vec<usize>>,
    pub(super) next_sweep: Option<Instant>,
}

struct BackendConn {
    socket: Socket,
    backend: Arc<Backend>,
    address: std::net::SocketAddr,
    usage: ConnUsage,
}

#[derive(Clone, Copy)]
enum ConnUsage {
    Client(usize),
    IdleSince(Instant),
}

impl BackendPool {
    pub(super) fn socket(&mut self, key: usize) -> &mut Socket {
        &mut self.connections[key].socket
    }

    /// Gives `client` a connection that has been idle for less than `max_idle`.
    pub(super) fn reuse(
        &mut self,
        backend: &Backend,
        client: usize,
        max_idle: Duration,
        now: Instant,
    ) -> Option<usize> {
        let idle = self.idle.get_mut(&backend.id)?;
        let key = idle.pop()?;
        if !self.connections[key].is_fresher_than(max_idle, now) {
            // Close the old connection, or the backend may have no capacity for the one that replaces it.
            self.close(key);
            return None;
        }
        self.connections[key].usage = ConnUsage::Client(client);
        Some(key)
    }

    /// Begins a new connection for `client`. [`BackendPool::establish`] continues it.
    pub(super) fn connect(&mut self, backend: &Arc<Backend>, client: usize, registry: &Registry) -> io::Result<usize> {
        let address = backend.address().ok_or(ErrorKind::HostUnreachable)?;
        let mut socket = TcpStream::connect(address)?;
        // Setting options fails on some systems while the socket is connecting. The connection works without them.
        let _ = mutirao_runtime::listener::set_options((&socket).into());
        PollSource::Backend(self.connections.vacant_key()).register(&mut socket, registry)?;
        let socket = Socket::new(match &backend.tls {
            Some(tls) => TransportStream::Layered(tls.connect(socket, &backend.host)?),
            None => TransportStream::Plain(socket),
        });
        Ok(self.connections.insert(BackendConn {
            socket,
            backend: Arc::clone(backend),
            address,
            usage: ConnUsage::Client(client),
        }))
    }

    /// Advances the TCP and TLS handshakes. Returns whether the connection is ready for a request.
    pub(super) fn establish(&mut self, key: usize, scratch: &mut [u8]) -> io::Result<bool> {
        let socket = self.socket(key);
        if socket.failed {
            return Err(socket.stream.socket().take_error()?.unwrap_or(ErrorKind::ConnectionReset.into()));
        }
        if socket.stream.is_handshaking() {
            if let SocketInput::Bytes(early) = socket.receive(scratch)? {
                socket.put_back(&early, false);
            }
            socket.send(&mut Buffer::default())?;
        }
        Ok(socket.writable && !socket.stream.is_handshaking())
    }

    /// Returns a connection to the pool after a complete exchange, or closes it if it cannot be reused.
    pub(super) fn release(&mut self, key: usize, now: Instant) {
        let connection = &mut self.connections[key];
        let idle = self.idle.entry(connection.backend.id).or_default();
        if idle.len() < MAX_IDLE && connection.may_stay_idle(idle.len() + 1, now) && connection.socket.is_quiet() {
            connection.usage = ConnUsage::IdleSince(now);
            idle.push(key);
        } else {
            self.close(key);
        }
        self.next_sweep.get_or_insert_with(|| now + SWEEP_INTERVAL);
    }

    /// Closes a connection that is not idle.
    pub(super) fn close(&mut self, key: usize) {
        self.connections.remove(key);
    }

    /// Records a poll event, and returns the client that is using the connection, if any.
    pub(super) fn on_event(&mut self, key: usize, event: &Event) -> Option<usize> {
        let connection = self.connections.get_mut(key)?;
        connection.socket.on_event(event);
        if let ConnUsage::Client(client) = connection.usage {
            return Some(client);
        }
        // Unsolicited bytes on an idle connection would be mistaken for the response to the next client's request.
        if !connection.socket.is_quiet() {
            self.idle.get_mut(&connection.backend.id)?.retain(|idle| *idle != key);
            self.close(key);
        }
        None
    }

    /// Closes idle connections that are too old or no longer wanted.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.idle.retain(|_, idle| {
            let idle_count = idle.len();
            idle.retain(|key| {
                let connection = &self.connections[*key];
                debug_assert!(matches!(connection.usage, ConnUsage::IdleSince(_)), "a connection in use is not listed");
                let stays = connection.may_stay_idle(idle_count, now) && connection.is_fresher_than(MAX_IDLE_TIME, now);
                if !stays {
                    self.connections.remove(*key);
                }
                stays
            });
            !idle.is_empty()
        });
        self.next_sweep = (!self.idle.is_empty()).then(|| now + SWEEP_INTERVAL);
    }

    /// How many connections serve a client.
    pub(super) fn in_use(&self) -> usize {
        self.connections.len() - self.idle.values().map(Vec::len).sum::<usize>()
    }
}

impl BackendConn {
    fn is_fresher_than(&self, limit: Duration, now: Instant) -> bool {
        matches!(self.usage, ConnUsage::IdleSince(since) if now < since + limit)
    }

    fn may_stay_idle(&self, idle_count: usize, now: Instant) -> bool {
        self.backend.may_keep_idle(self.address, idle_count, now)
    }
}
