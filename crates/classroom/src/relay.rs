//! The TCP relay of the cluster check, the recorder and the demo. It forwards every byte unchanged, closes each
//! direction separately, and reports the lines that pass.
//!
//! A line is reported before its last bytes are forwarded, so an answer is never seen before its request. A connection
//! that cannot be relayed is closed, and the relay carries on.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mutirao_wire::Address;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use crate::recording::{MAX_LINE, connect, is_would_block, parse};
use crate::socket::lock;

/// An incomplete line is reported once the connection has been idle for this long.
const FLUSH_DELAY: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const BACKLOG: i32 = 128;

/// Which way bytes pass through a connection.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub enum TrafficDirection {
    #[serde(rename = "c>s")]
    ToServer,
    #[serde(rename = "s>c")]
    ToClient,
}

impl TrafficDirection {
    /// Maps `[client, server]` to `[sender, receiver]`, or vice versa.
    pub fn order<T>(self, [first, second]: [T; 2]) -> [T; 2] {
        if self == TrafficDirection::ToServer { [first, second] } else { [second, first] }
    }
}

/// What has happened on one connection. The first event is `Connected` or `Refused`.
pub enum RelayEvent<'a> {
    /// `local` is the relay's own end of the connection to the server.
    Connected { client: SocketAddr, local: SocketAddr, server: SocketAddr },
    /// The server could not be reached.
    Refused,
    /// A line with its newline, or a part of one that is complete JSON, very long, or followed by silence.
    Line(TrafficDirection, &'a [u8]),
    /// The sender in this direction has closed its side.
    Closed(TrafficDirection),
}

/// Receives the events of one connection, from two threads.
pub type ConnectionObserver = Box<dyn Fn(RelayEvent<'_>) + Send + Sync>;

/// How the established connections of a relay pass their bytes on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Forwarding {
    Immediate,
    /// Bytes arrive between one and two times this late.
    Delayed(Duration),
    /// Nothing arrives and nothing is lost, as while TCP retransmits into a network that is cut.
    Held,
}

/// What all connections of a relay share.
struct RelayLink {
    new_observer: Box<dyn Fn() -> ConnectionObserver + Send + Sync>,
    forwarding: Mutex<Forwarding>,
    forwarding_changed: Condvar,
}

/// Relays each connection of `listener` to `target`, until the process ends.
pub fn serve(
    listener: &TcpListener,
    target: &Address,
    new_observer: impl Fn() -> ConnectionObserver + Send + Sync + 'static,
) {
    RelayLink::new(new_observer).accept(listener, target, &AtomicBool::new(false));
}

/// A relay on a loopback port. While it is closed, the port stays reserved but refuses connections, like that of a dead
/// node.
pub struct Relay {
    address: SocketAddr,
    link: Arc<RelayLink>,
    reserved: Option<Socket>,
    open: Option<OpenRelay>,
}

struct OpenRelay {
    target: SocketAddr,
    is_closing: Arc<AtomicBool>,
    acceptor: JoinHandle<()>,
}

impl Relay {
    /// Reserves `port`, or a free one if it is 0. The relay is closed at first.
    pub fn reserve(
        port: u16,
        new_observer: impl Fn() -> ConnectionObserver + Send + Sync + 'static,
    ) -> io::Result<Relay> {
        let socket = bind((Ipv4Addr::LOCALHOST, port).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Relay { address, link: RelayLink::new(new_observer), reserved: Some(socket), open: None })
    }

    /// Where clients connect.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where the server listens; `None` while the relay is closed.
    pub fn target(&self) -> Option<SocketAddr> {
        self.open.as_ref().map(|open| open.target)
    }

    /// Starts relaying connections to `target`. Does nothing if the relay is already open, and fails if another program
    /// has taken the port.
    pub fn open(&mut self, target: SocketAddr) -> io::Result<()> {
        if self.open.is_some() {
            return Ok(());
        }
        let socket = self.reserved.take().map_or_else(|| bind(self.address), Ok)?;
        socket.listen(BACKLOG)?;
        let is_closing = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&is_closing);
        let link = Arc::clone(&self.link);
        let acceptor = relay_thread().spawn(move || link.accept(&socket.into(), &Address::of(target), &should_stop))?;
        self.open = Some(OpenRelay { target, is_closing, acceptor });
        Ok(())
    }

    /// Refuses new connections. Existing ones last until either side closes them.
    pub fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        open.is_closing.store(true, Ordering::SeqCst);
        // Connect to wake the acceptor thread, unless another client has just done so.
        let _: io::Result<TcpStream> = TcpStream::connect(self.address);
        // If the acceptor panicked, the panic has been printed and the listener is closed anyway.
        let _ = open.acceptor.join();
        // A child process that is just starting may still hold the listener. Then `open` binds the port.
        self.reserved = bind(self.address).ok();
    }

    /// Applies to existing and future connections.
    pub fn set_forwarding(&self, forwarding: Forwarding) {
        *lock(&self.link.forwarding) = forwarding;
        self.link.forwarding_changed.notify_all();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.close();
        self.set_forwarding(Forwarding::Immediate);
    }
}

/// Binds a port without listening on it.
fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // On Unix, lingering connections would otherwise prevent rebinding the port.
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn relay_thread() -> thread::Builder {
    thread::Builder::new().name("relay".to_owned())
}

impl RelayLink {
    fn new(new_observer: impl Fn() -> ConnectionObserver + Send + Sync + 'static) -> Arc<RelayLink> {
        Arc::new(RelayLink {
            new_observer: Box::new(new_observer),
            forwarding: Mutex::new(Forwarding::Immediate),
            forwarding_changed: Condvar::new(),
        })
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener, target: &Address, is_closing: &AtomicBool) {
        for client in listener.incoming().take_while(|_| !is_closing.load(Ordering::SeqCst)) {
            let link = Arc::clone(self);
            let target = target.clone();
            let observer = (self.new_observer)();
            if client.and_then(|client| relay_thread().spawn(move || link.relay(&client, &target, &observer))).is_err()
            {
                // Out of file descriptors or threads. Wait for other connections to close.
                thread::sleep(FLUSH_DELAY);
            }
        }
    }

    fn relay(&self, client: &TcpStream, target: &Address, observer: &ConnectionObserver) -> io::Result<()> {
        let client_address = client.peer_addr()?;
        let server = connect(target, CONNECT_TIMEOUT).inspect_err(|_| observer(RelayEvent::Refused))?;
        observer(RelayEvent::Connected {
            client: client_address,
            local: server.local_addr()?,
            server: server.peer_addr()?,
        });
        for stream in [client, &server] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(FLUSH_DELAY))?;
        }
        thread::scope(|scope| {
            relay_thread().spawn_scoped(scope, || self.copy(&server, client, TrafficDirection::ToClient, observer))?;
            self.copy(client, &server, TrafficDirection::ToServer, observer);
            Ok(())
        })
    }

    /// Waits until what was just read may be forwarded.
    fn await_forwarding(&self) {
        let forwarding = *lock(&self.forwarding);
        if let Forwarding::Delayed(delay) = forwarding {
            thread::sleep(delay);
        }
        drop(self.forwarding_changed.wait_while(lock(&self.forwarding), |now| *now == Forwarding::Held));
    }

    fn copy(&self, mut source: &TcpStream, mut sink: &TcpStream, dir: TrafficDirection, observer: &ConnectionObserver) {
        let flush = |line: &mut Vec<u8>| {
            if !line.is_empty() {
                observer(RelayEvent::Line(dir, line));
                line.clear();
            }
        };
        let mut buffer = [0; 16_384];
        let mut line = Vec::new();
        loop {
            match source.read(&mut buffer) {
                Err(error) if is_would_block(&error) => flush(&mut line),
                Ok(0) | Err(_) => break,
                Ok(count) => {
                    self.await_forwarding();
                    for piece in buffer[..count].split_inclusive(|byte| *byte == b'\n') {
                        line.extend(piece);
                        // Treat a complete JSON object as a line even without a newline, because some programs reply
                        // without waiting for the newline.
                        let whole = || piece.ends_with(b"}") && parse(&String::from_utf8_lossy(&line)).is_some();
                        if piece.ends_with(b"\n") || line.len() >= MAX_LINE || whole() {
                            flush(&mut line);
                        }
                    }
                    if sink.write_all(&buffer[..count]).is_err() {
                        return flush(&mut line);
                    }
                }
            }
        }
        self.await_forwarding();
        flush(&mut line);
        observer(RelayEvent::Closed(dir));
        // The other side may have closed already.
        let _: io::Result<()> = sink.shutdown(Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use crossbeam_channel::{Receiver, unbounded};

    use super::*;

    /// An open relay, its server, and the lines that it reports.
    fn relay() -> (Relay, TcpListener, Receiver<(TrafficDirection, String)>) {
        let (sender, lines) = unbounded();
        let new_observer = move || -> ConnectionObserver {
            let sender = sender.clone();
            Box::new(move |event| {
                if let RelayEvent::Line(dir, line) = event {
                    drop(sender.send((dir, String::from_utf8_lossy(line).into_owned())));
                }
            })
        };
        let mut relay = Relay::reserve(0, new_observer).unwrap();
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        relay.open(server.local_addr().unwrap()).unwrap();
        (relay, server, lines)
    }

    #[test]
    fn bytes_pass_unchanged_and_each_direction_closes_separately() {
        let (relay, server, lines) = relay();
        let mut client = TcpStream::connect(relay.address()).unwrap();
        client.write_all(b"no JSON\n{\"A\": 1.0}").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let (mut link, _) = server.accept().unwrap();
        assert_eq!(io::read_to_string(&link).unwrap(), "no JSON\n{\"A\": 1.0}");
        link.write_all(b"bye").unwrap();
        drop(link);
        assert_eq!(io::read_to_string(&client).unwrap(), "bye");
        let seen = Vec::from_iter(lines.try_iter().map(|(dir, line)| format!("{dir:?} {line}")));
        assert_eq!(seen, ["ToServer no JSON\n", "ToServer {\"A\": 1.0}", "ToClient bye"]);
    }

    #[test]
    fn a_closed_relay_refuses_connections_and_opens_again_on_its_port() {
        let (mut relay, server, _) = relay();
        for _ in 0..2 {
            let _client = TcpStream::connect(relay.address()).unwrap();
            server.accept().unwrap();
            relay.close();
            assert_eq!(TcpStream::connect(relay.address()).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            relay.open(server.local_addr().unwrap()).unwrap();
        }
    }

    #[test]
    fn held_bytes_and_the_close_arrive_after_the_release() {
        let (relay, server, _) = relay();
        relay.set_forwarding(Forwarding::Held);
        TcpStream::connect(relay.address()).unwrap().write_all(b"late\n").unwrap();
        let (mut link, _) = server.accept().unwrap();
        link.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        assert!(is_would_block(&link.read(&mut [0]).unwrap_err()));
        link.set_read_timeout(None).unwrap();
        relay.set_forwarding(Forwarding::Immediate);
        assert_eq!(io::read_to_string(&link).unwrap(), "late\n");
    }

    #[test]
    fn delayed_bytes_are_never_early() {
        let (relay, server, _) = relay();
        let delay = Duration::from_millis(50);
        relay.set_forwarding(Forwarding::Delayed(delay));
        let earliest = Instant::now() + delay;
        TcpStream::connect(relay.address()).unwrap().write_all(b"x").unwrap();
        server.accept().unwrap().0.read_exact(&mut [0]).unwrap();
        assert!(Instant::now() >= earliest);
    }
}
