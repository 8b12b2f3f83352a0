//! The discovery socket: workers ask the local network for masters, and masters answer.
//!
//! Any machine in the network can reach this socket and forge the sender of a datagram. So requests are counted for
//! each sender, and excess requests get no answer. This prevents attackers from flooding others through this node. A
//! node that serves only its own machine ignores datagrams from others.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use mio::net::UdpSocket;
use mio::{Interest, Registry};
use mutirao_wire::time::Time;
use mutirao_wire::{Datagram, Undecodable, decode_datagram, encode_datagram};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use sysinfo::Networks;

use crate::event_loop::tokens;
use crate::limits::{
    DATAGRAM_BYTES, DATAGRAMS_PER_TURN, DISCOVERIES_PER_SECOND, DISCOVERY_INTERFACES, DISCOVERY_SOURCES,
    REJECTS_LOGGED_PER_SECOND,
};
use crate::{BindError, os};

/// The multicast group for discovery, which the classroom protocol also uses.
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);

/// A bound discovery socket, for a master that answers or a worker that asks.
#[derive(Debug)]
pub struct Discovery {
    socket: std::net::UdpSocket,
    /// The port on which masters listen.
    port: u16,
    /// The local interface addresses from which a worker sends its requests.
    interfaces: Vec<Ipv4Addr>,
    /// `true` for a master, `false` for a worker.
    listens: bool,
}

impl Discovery {
    /// For a master: listens on this port of every interface, and shares it with other masters on this machine. Port
    /// 0 selects any free port.
    ///
    /// # Errors
    /// [`BindError::Taken`] if a program that does not share the port uses it, [`BindError::Other`] if it is not
    /// allowed.
    pub fn listen(port: u16) -> Result<Discovery, BindError> {
        let address = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port);
        let interfaces = interfaces();
        let socket = bind(address, os::share_port)?;
        for interface in &interfaces {
            // An interface that is down or does not support multicast does not affect the others.
            if let Err(error) = socket.join_multicast_v4(&GROUP, interface) {
                log::debug!(target: crate::LOG, "discovery: cannot join {GROUP} on {interface}: {error}");
            }
        }
        let port = socket.local_addr().map_err(|error| BindError::Other(address.into(), error))?.port();
        Ok(Discovery { socket, port, interfaces, listens: true })
    }

    /// For a worker: asks the masters that listen on this port. The socket itself uses any free port.
    ///
    /// # Errors
    /// [`BindError::Other`] if the system provides no socket.
    pub fn ask(port: u16) -> Result<Discovery, BindError> {
        let socket = bind(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0), |socket| {
            socket.set_broadcast(true)?;
            socket.set_multicast_loop_v4(true)?;
            socket.set_multicast_ttl_v4(1)
        })?;
        Ok(Discovery { socket, port, interfaces: interfaces(), listens: false })
    }

    /// The port on which masters listen.
    pub fn port(&self) -> u16 {
        self.port
    }
}

fn bind(
    address: SocketAddrV4,
    prepare: impl FnOnce(&Socket) -> io::Result<()>,
) -> Result<std::net::UdpSocket, BindError> {
    let bound = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP)).and_then(|socket| {
        prepare(&socket)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        Ok(socket.into())
    });
    bound.map_err(|error: io::Error| match error.kind() {
        ErrorKind::AddrInUse => BindError::Taken(address.into()),
        _ => BindError::Other(address.into(), error),
    })
}

/// The IPv4 addresses of this machine. The loopback address is always the first.
fn interfaces() -> Vec<Ipv4Addr> {
    let mut found = vec![Ipv4Addr::LOCALHOST];
    let Ok(networks) = Networks::new_with_refreshed_list() else { return found };
    for network in networks.values() {
        for address in network.ip_networks().iter().map(|network| network.addr) {
            if let IpAddr::V4(address) = address
                && !found.contains(&address)
                && found.len() < DISCOVERY_INTERFACES
            {
                found.push(address);
            }
        }
    }
    found
}

/// The discovery socket in the event loop.
pub(crate) struct DiscoverySocket {
    socket: UdpSocket,
    port: u16,
    interfaces: Vec<Ipv4Addr>,
    /// Ignores datagrams from other machines.
    local_only: bool,
    requests: SourceRateLimiter,
    rejects: SourceRateLimiter,
    /// Kinds of send errors that were already logged.
    logged_errors: Vec<ErrorKind>,
    encoded: Vec<u8>,
}

impl DiscoverySocket {
    /// Registers the socket with the event loop. `serves` is the address of the node's TCP listener.
    pub(crate) fn new(discovery: Discovery, serves: SocketAddr, registry: &Registry) -> io::Result<DiscoverySocket> {
        let Discovery { socket, port, interfaces, listens } = discovery;
        let mut socket = UdpSocket::from_std(socket);
        registry.register(&mut socket, tokens::DISCOVERY, Interest::READABLE)?;
        Ok(DiscoverySocket {
            socket,
            port,
            interfaces,
            local_only: listens && serves.ip().to_canonical().is_loopback(),
            requests: SourceRateLimiter::default(),
            rejects: SourceRateLimiter::default(),
            logged_errors: Vec::new(),
            encoded: Vec::new(),
        })
    }

    /// Appends a limited number of valid datagrams to `received`. Returns whether more may be waiting.
    pub(crate) fn receive(&mut self, now: Time, received: &mut Vec<(SocketAddr, Datagram)>) -> bool {
        // One byte more than allowed, to detect longer datagrams.
        let mut buffer = [0; DATAGRAM_BYTES + 1];
        for _ in 0..DATAGRAMS_PER_TURN {
            match self.socket.recv_from(&mut buffer) {
                Ok((count, from)) => received.extend(self.decode(&buffer[..count], from, now).map(|it| (from, it))),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                // Some systems return an error here if an earlier datagram was undeliverable, or if this one is too
                // long.
                Err(error) => log::debug!(target: crate::LOG, "discovery: {error}"),
            }
        }
        true
    }

    fn decode(&mut self, bytes: &[u8], from: SocketAddr, now: Time) -> Option<Datagram> {
        if self.local_only && !from.ip().is_loopback() {
            return None;
        }
        if bytes.len() > DATAGRAM_BYTES {
            log::debug!(target: crate::LOG, "discovery: a datagram from {from} is longer than {DATAGRAM_BYTES} bytes");
            return None;
        }
        let datagram = match decode_datagram(bytes, from) {
            Ok(datagram) => datagram,
            // Warn, because this can prevent a worker from finding its master.
            Err(Undecodable::Bad(what)) if self.rejects.allows(from.ip(), REJECTS_LOGGED_PER_SECOND, now) => {
                log::warn!(target: crate::LOG, "discovery: {what}");
                return None;
            }
            Err(error) => {
                log::debug!(target: crate::LOG, "discovery: dropping a datagram from {from}: {error}");
                return None;
            }
        };
        let is_request = matches!(datagram, Datagram::Discovery { .. } | Datagram::Find { .. });
        if is_request && !self.requests.allows(from.ip(), DISCOVERIES_PER_SECOND, now) {
            log::debug!(target: crate::LOG, "discovery: {from} sends too many requests; ignoring this one");
            return None;
        }
        Some(datagram)
    }

    /// Sends a datagram to `to`, or to all discovery listeners if it is `None`. Errors are only logged, because UDP is
    /// unreliable anyway.
    pub(crate) fn send(&mut self, to: Option<SocketAddr>, datagram: &Datagram) {
        let mut encoded = std::mem::take(&mut self.encoded);
        encoded.clear();
        encode_datagram(datagram, &mut encoded);
        match to {
            Some(to) => self.send_to(&encoded, to),
            None => self.send_to_all(&encoded),
        }
        self.encoded = encoded;
    }

    fn send_to_all(&mut self, encoded: &[u8]) {
        let port = self.port;
        self.send_to(encoded, SocketAddr::from((Ipv4Addr::BROADCAST, port)));
        self.send_to(encoded, SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        // The unspecified address stands for the system's default interface, in case interfaces have changed since
        // the start.
        for index in 0..=self.interfaces.len() {
            let interface = self.interfaces.get(index).copied().unwrap_or(Ipv4Addr::UNSPECIFIED);
            match SockRef::from(&self.socket).set_multicast_if_v4(&interface) {
                Ok(()) => self.send_to(encoded, SocketAddr::from((GROUP, port))),
                Err(error) => self.log_send_error(&error, GROUP.into()),
            }
        }
    }

    fn send_to(&mut self, encoded: &[u8], to: SocketAddr) {
        if let Err(error) = self.socket.send_to(encoded, to) {
            self.log_send_error(&error, to.ip());
        }
    }

    fn log_send_error(&mut self, error: &io::Error, to: IpAddr) {
        if !self.logged_errors.contains(&error.kind()) {
            self.logged_errors.push(error.kind());
            log::debug!(target: crate::LOG, "discovery: cannot send to {to}: {error}; not logged again");
        }
    }
}

/// Limits the number of datagrams per second from each source address.
#[derive(Debug, Default)]
pub(crate) struct SourceRateLimiter {
    since: Time,
    counts: BTreeMap<IpAddr, u32>,
}

impl SourceRateLimiter {
    /// Counts a datagram. Returns `false` if the sender exceeds `limit` per second, or if the table of senders is full.
    pub(crate) fn allows(&mut self, from: IpAddr, limit: u32, now: Time) -> bool {
        if now.since(self.since) >= Duration::from_secs(1) {
            self.since = now;
            self.counts.clear();
        }
        if self.counts.len() >= DISCOVERY_SOURCES && !self.counts.contains_key(&from) {
            return false;
        }
        let count = self.counts.entry(from).or_default();
        *count = count.saturating_add(1);
        *count <= limit
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use mio::Poll;
    use mutirao_wire::{Address, MasterOffer, ServerId};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn udp(discovery: Discovery, serves: &str) -> (Poll, DiscoverySocket) {
        let poll = Poll::new().unwrap();
        let udp = DiscoverySocket::new(discovery, serves.parse().unwrap(), poll.registry()).unwrap();
        (poll, udp)
    }

    fn request() -> Datagram {
        Datagram::Discovery { worker: ServerId::new("W-1").unwrap() }
    }

    /// The first datagram that arrives.
    fn receive_first(udp: &mut DiscoverySocket) -> (SocketAddr, Datagram) {
        let deadline = Instant::now() + TIMEOUT;
        let mut got = Vec::new();
        while got.is_empty() {
            assert!(Instant::now() < deadline, "nothing came");
            udp.receive(Time::ZERO, &mut got);
        }
        got.swap_remove(0)
    }

    #[test]
    fn a_broadcast_request_reaches_a_master_and_is_answered() {
        let (_one, mut master) = udp(Discovery::listen(0).unwrap(), "0.0.0.0:1");
        let (_two, mut worker) = udp(Discovery::ask(master.port).unwrap(), "127.0.0.1:1");
        worker.send(None, &request());
        let (from, asked) = receive_first(&mut master);
        assert_eq!(asked, request());
        let address: Address = "127.0.0.1:9101".parse().unwrap();
        let reply = Datagram::Reply(MasterOffer { name: "MASTER_X".into(), address });
        master.send(Some(from), &reply);
        assert_eq!(receive_first(&mut worker).1, reply);
    }

    #[test]
    fn a_loopback_node_ignores_datagrams_from_other_machines() {
        let (_poll, mut udp) = udp(Discovery::listen(0).unwrap(), "127.0.0.1:9101");
        let mut text = Vec::new();
        encode_datagram(&request(), &mut text);
        assert_eq!(udp.decode(&text, "192.0.2.7:5000".parse().unwrap(), Time::ZERO), None);
        assert_eq!(udp.decode(&text, "127.0.0.1:5000".parse().unwrap(), Time::ZERO), Some(request()));
    }

    #[test]
    fn oversized_and_malformed_datagrams_are_dropped() {
        let (_poll, mut udp) = udp(Discovery::listen(0).unwrap(), "0.0.0.0:1");
        let from = "127.0.0.1:5000".parse().unwrap();
        let mut text = Vec::new();
        encode_datagram(&request(), &mut text);
        text.resize(DATAGRAM_BYTES, b' ');
        assert_eq!(udp.decode(&text, from, Time::ZERO), Some(request()));
        text.push(b' ');
        assert_eq!(udp.decode(&text, from, Time::ZERO), None);
        for nonsense in [&b""[..], b"x", b"{}", b"\xff\xfe", b"[1]"] {
            assert_eq!(udp.decode(nonsense, from, Time::ZERO), None);
        }
    }

    #[test]
    fn a_flood_is_read_in_bounded_rounds() {
        let (_poll, mut master) = udp(Discovery::listen(0).unwrap(), "0.0.0.0:1");
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut text = Vec::new();
        encode_datagram(&request(), &mut text);
        for _ in 0..DATAGRAMS_PER_TURN + 10 {
            sender.send_to(&text, ("127.0.0.1", master.port)).unwrap();
        }
        let mut got = Vec::new();
        assert!(master.receive(Time::ZERO, &mut got), "more wait");
        assert!(!got.is_empty() && got.len() <= DATAGRAMS_PER_TURN);
        assert!(!master.receive(Time::ZERO, &mut got), "and are read in the next turn");
    }

    #[test]
    fn each_sender_has_its_own_rate_limit() {
        let mut window = SourceRateLimiter::default();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        let two: IpAddr = "10.0.0.2".parse().unwrap();
        let begun = Time::from_micros(5_000_000);
        let allowed = (0..100).filter(|_| window.allows(one, 7, begun)).count();
        assert_eq!((allowed, window.allows(two, 7, begun)), (7, true));
        assert!(!window.allows(one, 7, begun + Duration::from_millis(999)));
        assert!(window.allows(one, 7, begun + Duration::from_secs(1)));
        for n in 0..2 * DISCOVERY_SOURCES as u32 {
            window.allows(IpAddr::from(Ipv4Addr::from_bits(n)), 7, begun + Duration::from_secs(1));
        }
        assert_eq!(window.counts.len(), DISCOVERY_SOURCES, "forged senders take no more memory than this");
    }

    #[test]
    fn an_exclusively_bound_port_is_reported_as_taken() {
        let held = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        let error = Discovery::listen(held.local_addr().unwrap().port()).unwrap_err();
        assert!(matches!(error, BindError::Taken(_)), "{error}");
    }
}
