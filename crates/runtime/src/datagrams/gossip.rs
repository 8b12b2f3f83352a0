//! The UDP socket for gossip. It is bound to the same address and port as the master's TCP listener.
//!
//! With a secret, only encrypted packets reach the core, which rejects replays. The source of a datagram may be forged,
//! so the only replies sent to it are *echoes*, with which `mutirao doctor` tests the port. They are rate-limited, and
//! never longer than the request. Nothing is logged for a single datagram.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use mio::net::UdpSocket;
use mio::{Interest, Registry};
use mutirao_auth::{SEAL_OVERHEAD, Secret};
use mutirao_transport::Certificates;
use mutirao_wire::doctor::{Echo, MAX_DATAGRAM_BYTES, UdpState};
use mutirao_wire::gossip::{MAX_PACKET_BYTES, Packet};
use mutirao_wire::{DISCOVERY_PORT, Role, ServerId};
use socket2::{Domain, Socket, Type};

use super::Datagrams;
use super::discovery::SourceRateLimiter;
use crate::event_loop::scheduler::LoopScheduler;
use crate::event_loop::tokens;
use crate::metrics::Metrics;
use crate::{Discovery, LOG, Security};

const _: () = assert!(MAX_PACKET_BYTES + SEAL_OVERHEAD <= MAX_DATAGRAM_BYTES);

/// The echo rate limit per IP address. One run of `mutirao doctor` usually needs two echoes.
const ECHOES_PER_SECOND: u32 = 32;

pub(crate) struct GossipSocket {
    socket: UdpSocket,
    is_ipv6: bool,
    echoes: SourceRateLimiter,
}

impl GossipSocket {
    /// Opens the socket, or logs and returns why this node has none.
    pub(crate) fn open(
        role: Role,
        address: SocketAddr,
        security: &Security,
        no_udp: bool,
        discovery: Option<&Discovery>,
        registry: &Registry,
    ) -> Result<GossipSocket, UdpState> {
        let state = if role == Role::Worker {
            return Err(UdpState::Worker);
        } else if no_udp {
            UdpState::Off
        } else if security.secret.is_none() && security.certificates.as_ref().is_some_and(Certificates::has_authority) {
            UdpState::NoSecret
        } else if address.port() == DISCOVERY_PORT || discovery.is_some_and(|it| it.port() == address.port()) {
            // Leave the discovery port free even without --discovery: other programs on this machine may need it.
            UdpState::Discovery
        } else {
            return GossipSocket::bind(address, registry).map_err(|error| {
                log::warn!(target: LOG, "gossip: TCP only, because UDP {address} cannot be opened: {error}");
                UdpState::Taken
            });
        };
        log::info!(target: LOG, "gossip: {}", state.explanation());
        Err(state)
    }

    fn bind(address: SocketAddr, registry: &Registry) -> io::Result<GossipSocket> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        if address.is_ipv6() && address.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        let mut socket = UdpSocket::from_std(socket.into());
        registry.register(&mut socket, tokens::GOSSIP, Interest::READABLE)?;
        Ok(GossipSocket { socket, is_ipv6: address.is_ipv6(), echoes: SourceRateLimiter::default() })
    }

    /// Sends a datagram, and returns whether the OS accepted it.
    fn send(&self, bytes: &[u8], to: SocketAddr) -> bool {
        let to = match to {
            SocketAddr::V4(to) if self.is_ipv6 => (to.ip().to_ipv6_mapped(), to.port()).into(),
            to => to,
        };
        // Never send to the discovery port. No cluster member expects gossip there, and a student's program might be
        // listening on it.
        to.port() != DISCOVERY_PORT && self.socket.send_to(bytes, to).is_ok()
    }
}

impl Datagrams {
    /// Reads one datagram, and returns it if it is a gossip packet. Echo requests are answered with the id `own`.
    pub(crate) fn receive_packet(
        &mut self,
        secret: Option<&Secret>,
        own: &ServerId,
        metrics: &mut Metrics,
        scheduler: &mut LoopScheduler,
    ) -> Option<Packet> {
        let gossip = self.gossip.as_mut().ok()?;
        // The extra byte ensures that an oversized datagram is still invalid after truncation.
        let mut buffer = [0; MAX_DATAGRAM_BYTES + 1];
        let (bytes, from) = match gossip.socket.recv_from(&mut buffer) {
            Ok((count, from)) => (&buffer[..count], from),
            // Some systems also return an error if an earlier datagram was undeliverable, or if this one is too long.
            Err(error) => {
                self.gossip_is_ready = error.kind() != ErrorKind::WouldBlock;
                return None;
            }
        };
        scheduler.worked = true;
        let counts = &mut metrics.packets;
        counts.received_bytes += bytes.len() as u64;
        let packet = match secret {
            Some(secret) => secret.unseal(bytes).and_then(|plain| Packet::decode(&plain)),
            None => Packet::decode(bytes),
        };
        if packet.is_some() {
            return packet;
        }
        if let Some(answer) = Echo::answer(bytes, own) {
            counts.echoes += 1;
            if gossip.echoes.allows(from.ip(), ECHOES_PER_SECOND, scheduler.now) {
                gossip.send(&answer, from);
            }
        } else {
            counts.unreadable += 1;
        }
        None
    }

    /// Sends a gossip packet. If the OS does not accept it, it is dropped like any other lost datagram.
    pub(crate) fn send_packet(&self, to: SocketAddr, packet: &Packet, secret: Option<&Secret>, metrics: &mut Metrics) {
        let Ok(gossip) = &self.gossip else { return };
        let mut plain = Vec::with_capacity(MAX_PACKET_BYTES);
        packet.encode(&mut plain);
        let bytes = match secret {
            _ if plain.len() > MAX_PACKET_BYTES => None,
            Some(secret) => secret.seal(plain),
            None => Some(plain),
        };
        metrics.packets.count_sent(bytes.filter(|bytes| gossip.send(bytes, to)).map(|bytes| bytes.len()));
    }
}
