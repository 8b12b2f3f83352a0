//! The UDP socket of gossip, at the address and port of a master's TCP listener.
//!
//! With a secret, only sealed packets reach the core, which rejects replays. The source of a datagram may be forged, so
//! it gets nothing but echoes: few of them, and none longer than its request. Nothing is logged for a single datagram.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use mio::net::UdpSocket;
use mio::{Interest, Registry};
use mutirao_auth::SEAL_BYTES;
use mutirao_core::CoreInput;
use mutirao_wire::Role;
use mutirao_wire::doctor::{DoctorAnswer, Echo, MAX_DATAGRAM_BYTES, UdpState};
use mutirao_wire::gossip::{MAX_PACKET_BYTES, Packet};
use socket2::{Domain, Socket, Type};

use super::udp::Window;
use crate::event_loop::clock::wall_clock;
use crate::event_loop::reactor::Reactor;
use crate::event_loop::tokens;
use crate::limits::DATAGRAMS_PER_TURN;
use crate::{Certificates, Discovery, LOG, Security};
use mutirao_wire::DISCOVERY_PORT;

const _: () = assert!(MAX_PACKET_BYTES + SEAL_BYTES <= MAX_DATAGRAM_BYTES);

/// For each IP address. One run of `node doctor` usually needs two.
const ECHOES_PER_SECOND: u32 = 32;

pub(crate) struct GossipSocket {
    socket: UdpSocket,
    is_ipv6: bool,
    echoes: Window,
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
            // Even without --discovery: other programs on this machine may need the port for it.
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
        Ok(GossipSocket { socket, is_ipv6: address.is_ipv6(), echoes: Window::default() })
    }

    /// Returns whether the system has taken the datagram.
    fn send(&self, bytes: &[u8], to: SocketAddr) -> bool {
        let to = match to {
            SocketAddr::V4(to) if self.is_ipv6 => (to.ip().to_ipv6_mapped(), to.port()).into(),
            to => to,
        };
        // No member reads there, but a classroom program might.
        to.port() != DISCOVERY_PORT && self.socket.send_to(bytes, to).is_ok()
    }
}

impl Reactor {
    /// Reads a limited number of datagrams, so that a flood does not starve connections.
    pub(crate) fn receive_packets(&mut self) {
        // A longer datagram is cut, and still too long to be valid.
        let mut buffer = [0; MAX_DATAGRAM_BYTES + 1];
        for _ in 0..DATAGRAMS_PER_TURN {
            let Ok(gossip) = &self.gossip else { return };
            match gossip.socket.recv_from(&mut buffer) {
                Ok((count, from)) => self.receive_packet(&buffer[..count], from),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.packets_more = false;
                    return;
                }
                // Some systems report here that an earlier datagram found no receiver, or that one is too long.
                Err(_) => {}
            }
        }
    }

    fn receive_packet(&mut self, bytes: &[u8], from: SocketAddr) {
        self.worked = true;
        let counts = &mut self.metrics.packets;
        counts.received_bytes += bytes.len() as u64;
        let packet = match &self.access.authority.secret {
            Some(secret) => secret.unseal(bytes).and_then(|plain| Packet::decode(&plain)),
            None => Packet::decode(bytes),
        };
        if let Some(packet) = packet {
            self.pass_core_input(CoreInput::Packet(Box::new(packet)));
        } else if let Some(answer) = Echo::answer(bytes, &self.node.view().identity().server_id) {
            counts.echoes += 1;
            if let Ok(gossip) = &mut self.gossip
                && gossip.echoes.allows(from.ip(), ECHOES_PER_SECOND, self.now)
            {
                gossip.send(&answer, from);
            }
        } else {
            counts.unreadable += 1;
        }
    }

    /// Sends a packet of the core. One that the system does not take is lost, as it could be on its way.
    pub(crate) fn send_packet(&mut self, to: SocketAddr, packet: &Packet) {
        let Ok(gossip) = &self.gossip else { return };
        let mut plain = Vec::with_capacity(MAX_PACKET_BYTES);
        packet.encode(&mut plain);
        let bytes = match &self.access.authority.secret {
            _ if plain.len() > MAX_PACKET_BYTES => None,
            Some(secret) => secret.seal(plain),
            None => Some(plain),
        };
        self.metrics.packets.count_sent(bytes.filter(|bytes| gossip.send(bytes, to)).map(|bytes| bytes.len()));
    }

    /// Adds what the core does not know to its answer to `DOCTOR`.
    pub(crate) fn complete_diagnosis(&self, answer: &mut DoctorAnswer) {
        answer.clock = wall_clock();
        answer.secrets = self.access.authority.secret.iter().flat_map(|secret| secret.fingerprints()).collect();
        if let Err(state) = self.gossip {
            answer.udp = state;
        }
    }
}
