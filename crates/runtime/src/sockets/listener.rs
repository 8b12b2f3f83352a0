//! The listening socket, and accepting connections from it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};
use mutirao_auth::AccountKey;
use mutirao_transport::account;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::host::open_ports::{self, PortHolder};
use crate::limits::{ACCEPTS_PER_TURN, BACKLOG};
use crate::{BindError, ShutdownHandle, os};

/// A bound listening socket. Incoming connections wait in the backlog until they are accepted.
#[derive(Debug)]
pub struct Listener {
    /// Declared first, so that it is dropped before the socket.
    account_key: Option<AccountKey>,
    pub socket: std::net::TcpListener,
    local: SocketAddr,
    shutdown_handle: ShutdownHandle,
}

impl Listener {
    /// Binds and listens. Port 0 selects any free port; `::` also serves IPv4.
    ///
    /// # Errors
    /// [`BindError::Taken`] if another process listens there, [`BindError::Other`] if the address cannot be used.
    pub fn bind(address: SocketAddr) -> Result<Listener, BindError> {
        Listener::bind_with(address, |_| None)
    }

    /// Like [`Listener::bind`], for a node. Its account key exists before the first connection, which would otherwise
    /// count as another account's for as long as it lasts.
    pub fn bind_for_node(address: SocketAddr) -> Result<Listener, BindError> {
        Listener::bind_with(address, create_key)
    }

    fn bind_with(address: SocketAddr, key_for: fn(SocketAddr) -> Option<AccountKey>) -> Result<Listener, BindError> {
        let (account_key, socket) = bind(address, key_for).map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => in_use_error(address),
            _ => BindError::Other(address, error),
        })?;
        let local = socket.local_addr().map_err(|error| BindError::Other(address, error))?;
        Ok(Listener { account_key, socket, local, shutdown_handle: ShutdownHandle::default() })
    }

    /// Adds the account key of a node, unless the listener has one.
    pub(super) fn with_account_key(mut self) -> Listener {
        self.account_key = self.account_key.or_else(|| create_key(self.local));
        self
    }

    /// The bound address, with the actual port if port 0 was requested.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// The handle that stops the node which will listen here.
    pub fn shutdown_handle(&self) -> &ShutdownHandle {
        &self.shutdown_handle
    }
}

/// Tells a listener from mere connections. Those of a program without `SO_REUSEADDR` hold its port after it has stopped.
fn in_use_error(address: SocketAddr) -> BindError {
    let why = match open_ports::holder(address.port()) {
        Some(PortHolder::Listener) | None => return BindError::Taken(address),
        Some(PortHolder::OpenConnection) => "port taken by an open connection, although nothing listens there",
        Some(PortHolder::ClosedConnection) => {
            "port taken by the closed connections of an earlier program (TIME_WAIT), which SO_REUSEADDR in that program \
             would avoid"
        }
    };
    BindError::Other(address, io::Error::new(ErrorKind::AddrInUse, why))
}

fn create_key(address: SocketAddr) -> Option<AccountKey> {
    account::create_key(address).unwrap_or_else(|error| {
        log::warn!(target: crate::LOG, "cannot store this node's key in the state directory, so without a secret it \
            takes commands from nobody: {error}");
        None
    })
}

fn bind(
    address: SocketAddr,
    key_for: fn(SocketAddr) -> Option<AccountKey>,
) -> io::Result<(Option<AccountKey>, std::net::TcpListener)> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if os::REUSE_ADDRESS {
        socket.set_reuse_address(true)?;
    }
    if address.ip() == IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED) {
        socket.set_only_v6(false)?;
    }
    if os::ACCEPTED_INHERIT {
        set_options(SockRef::from(&socket))?;
    }
    socket.bind(&address.into())?;
    let account_key = socket.local_addr()?.as_socket().and_then(key_for);
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok((account_key, socket.into()))
}

/// Enables `TCP_NODELAY` and keepalive, which every connection needs.
pub fn set_options(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&os::keepalive())
}

/// Accepts connections for the event loop. Readiness is edge-triggered: after an event, call [`Acceptor::accept`] until
/// it returns [`AcceptOutcome::Drained`], in this turn or later ones.
pub struct Acceptor {
    /// Declared first, so that it is dropped before the socket.
    pub(super) account_key: Option<AccountKey>,
    listener: TcpListener,
    /// Whether an accept failure has been logged and accepting has not recovered yet.
    is_failing: bool,
}

/// The result of accepting a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptOutcome {
    /// No connection is waiting.
    Drained,
    /// More connections may be waiting. Continue in the next loop iteration.
    More,
    /// Nothing can be accepted at the moment. Try again after a pause.
    Pause,
}

impl Acceptor {
    /// Registers the listener with the event loop.
    pub fn new(listener: Listener, registry: &Registry, token: Token) -> io::Result<Acceptor> {
        let Listener { account_key, socket, .. } = listener;
        let mut listener = TcpListener::from_std(socket);
        registry.register(&mut listener, token, Interest::READABLE)?;
        Ok(Acceptor { account_key, listener, is_failing: false })
    }

    /// Accepts a limited number of connections and appends them to `streams`.
    pub fn accept(&mut self, streams: &mut Vec<TcpStream>) -> AcceptOutcome {
        for _ in 0..ACCEPTS_PER_TURN {
            match self.listener.accept() {
                Ok((stream, _)) => {
                    if !os::ACCEPTED_INHERIT && set_options(SockRef::from(&stream)).is_err() {
                        // The connection was reset in the meantime.
                        continue;
                    }
                    streams.push(stream);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    // Only report recovery once the backlog is drained, so that intermittent failures are logged once.
                    if std::mem::take(&mut self.is_failing) {
                        log::info!(target: crate::LOG, "accepting connections again");
                    }
                    return AcceptOutcome::Drained;
                }
                // This connection is gone; others may be waiting.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::Interrupted
                    ) => {}
                Err(error) => {
                    if !self.is_failing {
                        self.is_failing = true;
                        let why =
                            if os::out_of_descriptors(&error) { "out of file descriptors or memory" } else { "error" };
                        log::warn!(target: crate::LOG, "cannot accept connections for now, {why}: {error}");
                    }
                    return AcceptOutcome::Pause;
                }
            }
        }
        AcceptOutcome::More
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use mio::Poll;

    use super::*;

    fn any_port(host: &str) -> SocketAddr {
        SocketAddr::new(host.parse().unwrap(), 0)
    }

    /// Accepts until `count` connections have arrived.
    fn accept(acceptor: &mut Acceptor, count: usize) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        let deadline = Instant::now() + Duration::from_secs(20);
        while streams.len() < count {
            assert!(Instant::now() < deadline, "only {} of {count} came", streams.len());
            assert_ne!(acceptor.accept(&mut streams), AcceptOutcome::Pause);
        }
        streams
    }

    #[test]
    fn binding_a_port_in_use_fails() {
        let first = Listener::bind(any_port("127.0.0.1")).unwrap();
        assert_ne!(first.local_addr().port(), 0);
        let second = Listener::bind(first.local_addr()).unwrap_err();
        assert!(matches!(second, BindError::Taken(address) if address == first.local_addr()), "{second}");
        assert!(second.to_string().contains("port taken"));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_port_that_only_connections_hold_is_not_blamed_on_a_listener() {
        // Like Python's `socket.socket()`, and unlike Rust's listeners, this one does not set `SO_REUSEADDR`.
        let student = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        student.bind(&any_port("127.0.0.1").into()).unwrap();
        student.listen(1).unwrap();
        let address = student.local_addr().unwrap().as_socket().unwrap();
        let _client = std::net::TcpStream::connect(address).unwrap();
        let (accepted, _) = student.accept().unwrap();
        // Shut the sockets down, because a process that another test starts may briefly keep a copy of them open.
        student.shutdown(std::net::Shutdown::Both).unwrap();
        let refusal = || {
            let error = Listener::bind(address).unwrap_err();
            assert!(error.is_port_taken() && !matches!(error, BindError::Taken(_)), "{error}");
            error.to_string()
        };
        assert!(refusal().contains("an open connection"));
        accepted.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(refusal().contains("TIME_WAIT"));
    }

    #[test]
    fn an_address_of_another_machine_cannot_be_listened_on() {
        // TEST-NET-1 (RFC 5737) is assigned to nobody.
        let error = Listener::bind(any_port("192.0.2.1")).unwrap_err();
        assert!(matches!(error, BindError::Other(..)), "{error}");
    }

    #[test]
    #[ignore = "needs IPv6: .ci/run runtime"]
    fn the_unspecified_ipv6_address_serves_ipv4_too() {
        let listener = Listener::bind(any_port("::")).unwrap();
        let port = listener.local_addr().port();
        std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    }

    #[test]
    fn accepted_sockets_have_nodelay_and_keepalive() {
        let poll = Poll::new().unwrap();
        let listener = Listener::bind(any_port("127.0.0.1")).unwrap();
        let address = listener.local_addr();
        let mut acceptor = Acceptor::new(listener, poll.registry(), crate::event_loop::tokens::LISTENER).unwrap();
        let _client = std::net::TcpStream::connect(address).unwrap();
        let streams = accept(&mut acceptor, 1);
        assert!(streams[0].nodelay().unwrap());
        let socket = SockRef::from(&streams[0]);
        assert!(socket.keepalive().unwrap());
        #[cfg(target_os = "linux")]
        {
            use crate::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES};
            assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), KEEPALIVE_INTERVAL);
            assert_eq!(socket.tcp_keepalive_retries().unwrap(), KEEPALIVE_PROBES);
        }
    }

    #[test]
    fn a_flood_is_accepted_in_bounded_rounds() {
        let poll = Poll::new().unwrap();
        let listener = Listener::bind(any_port("127.0.0.1")).unwrap();
        let address = listener.local_addr();
        let mut acceptor = Acceptor::new(listener, poll.registry(), crate::event_loop::tokens::LISTENER).unwrap();
        let clients: Vec<_> = (0..300).map(|_| std::net::TcpStream::connect(address).unwrap()).collect();
        let mut streams = Vec::new();
        assert_eq!(acceptor.accept(&mut streams), AcceptOutcome::More);
        assert_eq!(streams.len(), ACCEPTS_PER_TURN);
        streams.extend(accept(&mut acceptor, clients.len() - streams.len()));
        assert_eq!(acceptor.accept(&mut streams), AcceptOutcome::Drained);
    }
}
