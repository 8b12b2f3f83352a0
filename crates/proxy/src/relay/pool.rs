//! The connections of one event loop to backends. Each has a key, and either serves a client or is idle.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::Registry;
use mio::event::Event;
use mio::net::TcpStream;
use mutirao_sorted::SortedMap;
use mutirao_transport::stream::Stream;
use slab::Slab;

use super::event_loop::Source;
use super::socket::{Buffer, Input, Socket};
use crate::Backend;

/// The time that a connection stays idle.
pub(super) const MAX_IDLE_TIME: Duration = Duration::from_secs(30);

/// Idle connections to one backend.
const MAX_IDLE: usize = 512;

/// Time between two searches for idle connections that should be closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Pool {
    connections: Slab<Connection>,
    /// By the id of the backend, the one that was used last at the end.
    idle: SortedMap<u64, Vec<usize>>,
    pub(super) next_sweep: Option<Instant>,
}

struct Connection {
    socket: Socket,
    backend: Arc<Backend>,
    address: std::net::SocketAddr,
    user: User,
}

#[derive(Clone, Copy)]
enum User {
    Client(usize),
    IdleSince(Instant),
}

impl Pool {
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
            // A new connection takes its place, for which the backend may have no room otherwise.
            self.close(key);
            return None;
        }
        self.connections[key].user = User::Client(client);
        Some(key)
    }

    /// Begins a new connection for `client`. [`Pool::establish`] continues it.
    pub(super) fn connect(&mut self, backend: &Arc<Backend>, client: usize, registry: &Registry) -> io::Result<usize> {
        let address = backend.address().ok_or(ErrorKind::HostUnreachable)?;
        let mut socket = TcpStream::connect(address)?;
        // This fails on some systems while the socket is connecting. The connection works without it.
        let _ = mutirao_runtime::listener::set_options((&socket).into());
        Source::Backend(self.connections.vacant_key()).register(&mut socket, registry)?;
        let socket = Socket::new(match &backend.tls {
            Some(tls) => Stream::Layered(tls.connect(socket, &backend.host)?),
            None => Stream::Plain(socket),
        });
        Ok(self.connections.insert(Connection {
            socket,
            backend: Arc::clone(backend),
            address,
            user: User::Client(client),
        }))
    }

    /// Continues to connect. Returns whether the connection can carry a request now.
    pub(super) fn establish(&mut self, key: usize, scratch: &mut [u8]) -> io::Result<bool> {
        let socket = self.socket(key);
        if socket.failed {
            return Err(socket.stream.socket().take_error()?.unwrap_or(ErrorKind::ConnectionReset.into()));
        }
        if socket.stream.is_handshaking() {
            if let Input::Bytes(early) = socket.receive(scratch)? {
                socket.keep(&early, false);
            }
            socket.send(&mut Buffer::default())?;
        }
        Ok(socket.writable && !socket.stream.is_handshaking())
    }

    /// Takes a connection back after a complete exchange.
    pub(super) fn release(&mut self, key: usize, now: Instant) {
        let connection = &mut self.connections[key];
        let idle = self.idle.entry(connection.backend.id).or_default();
        if idle.len() < MAX_IDLE && connection.is_wanted(idle.len() + 1, now) && connection.socket.is_quiet() {
            connection.user = User::IdleSince(now);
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

    /// Notes an event, and returns the client that it concerns.
    pub(super) fn note(&mut self, key: usize, event: &Event) -> Option<usize> {
        let connection = self.connections.get_mut(key)?;
        connection.socket.note(event);
        if let User::Client(client) = connection.user {
            return Some(client);
        }
        // Bytes that nobody asked for would become the response to somebody else's request.
        if !connection.socket.is_quiet() {
            self.idle.get_mut(&connection.backend.id)?.retain(|idle| *idle != key);
            self.close(key);
        }
        None
    }

    /// Closes idle connections that are too old or no longer wanted.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.idle.retain(|_, idle| {
            let unused = idle.len();
            idle.retain(|key| {
                let connection = &self.connections[*key];
                debug_assert!(matches!(connection.user, User::IdleSince(_)), "a connection in use is not listed");
                let stays = connection.is_wanted(unused, now) && connection.is_fresher_than(MAX_IDLE_TIME, now);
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

impl Connection {
    fn is_fresher_than(&self, limit: Duration, now: Instant) -> bool {
        matches!(self.user, User::IdleSince(since) if now < since + limit)
    }

    fn is_wanted(&self, unused: usize, now: Instant) -> bool {
        self.backend.keeps(self.address, unused, now)
    }
}
