//! The UDP sockets: discovery of masters, and gossip.

pub(crate) mod discovery;
mod gossip;

use std::io;
use std::net::SocketAddr;

use mio::Registry;
use mutirao_wire::Datagram;
use mutirao_wire::doctor::UdpState;
use mutirao_wire::time::Time;

use self::discovery::DiscoverySocket;
use self::gossip::GossipSocket;
use crate::{Security, Settings};

/// The UDP sockets of a node.
pub(crate) struct Datagrams {
    discovery: Option<DiscoverySocket>,
    /// The gossip socket, or why there is none.
    gossip: Result<GossipSocket, UdpState>,
    /// Whether datagrams may be waiting at the discovery socket.
    pub(crate) discovery_is_ready: bool,
    /// Whether datagrams may be waiting at the gossip socket.
    pub(crate) gossip_is_ready: bool,
}

impl Datagrams {
    /// Opens and registers the sockets. Failure to open the gossip socket is not an error.
    pub(crate) fn open(
        settings: &mut Settings,
        security: &Security,
        no_udp: bool,
        registry: &Registry,
    ) -> io::Result<Datagrams> {
        let address = settings.config.bind;
        let discovery = settings.discovery.take();
        let gossip = GossipSocket::open(settings.config.role, address, security, no_udp, discovery.as_ref(), registry);
        let discovery = discovery.map(|discovery| DiscoverySocket::new(discovery, address, registry)).transpose()?;
        Ok(Datagrams { discovery, gossip, discovery_is_ready: false, gossip_is_ready: false })
    }

    /// Why this node does not gossip over UDP. `None` if it does.
    pub(crate) fn why_no_gossip(&self) -> Option<UdpState> {
        self.gossip.as_ref().err().copied()
    }

    /// Receives a limited number of discovery datagrams, each with its sender.
    pub(crate) fn receive_discovery(&mut self, now: Time) -> Vec<(SocketAddr, Datagram)> {
        let mut datagrams = Vec::new();
        self.discovery_is_ready = self.discovery.as_mut().is_some_and(|udp| udp.receive(now, &mut datagrams));
        datagrams
    }

    /// Sends a discovery datagram to `to`, or to all listeners if it is `None`.
    pub(crate) fn send_discovery(&mut self, to: Option<SocketAddr>, datagram: &Datagram) {
        if let Some(udp) = &mut self.discovery {
            udp.send(to, datagram);
        }
    }
}
