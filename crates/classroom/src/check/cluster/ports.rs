//! The ports of one run: a block of a hundred, such as 21300 to 21399.
//!
//! Node n2 listens on 21320, and n1 reaches it through the relay on 21321. So all addresses of a node sort alike, and a
//! program may rank its peers by their ports. The block lies below the ports that systems give to outgoing connections,
//! which could otherwise take the port of a killed node.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;

use socket2::{Domain, Socket, Type};

use super::Node;

const BLOCKS: Range<u16> = 120..320;
const BLOCK_SIZE: u16 = 100;

/// Maps between nodes and ports.
#[derive(Clone, Copy, Debug)]
pub(super) struct PortBlock {
    first: u16,
    size: usize,
}

impl PortBlock {
    /// Finds a free block for `size` nodes, at most nine. Other checks skip it for as long as the listener is kept.
    pub(super) fn reserve(size: usize) -> io::Result<(PortBlock, TcpListener)> {
        // A random block is unlikely to meet the files that a program has named after its ports in an earlier run.
        let skipped = uuid::Uuid::new_v4().as_fields().0 as usize % BLOCKS.len();
        let found = BLOCKS.cycle().skip(skipped).take(BLOCKS.len()).find_map(|number| {
            let first = number * BLOCK_SIZE;
            let claim = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
            (first + 1..first + BLOCK_SIZE).all(is_unused).then_some((PortBlock { first, size }, claim))
        });
        found.ok_or_else(|| io::Error::new(io::ErrorKind::AddrInUse, "no block of 100 ports is free on 127.0.0.1"))
    }

    /// Where `node` itself listens.
    pub(super) fn own(self, node: Node) -> u16 {
        self.first + 10 * (node.0 as u16 + 1)
    }

    /// Where `from` reaches `to`.
    pub(super) fn relay(self, from: Node, to: Node) -> u16 {
        self.own(to) + from.0 as u16 + 1
    }

    /// The node that listens on `port`, or behind it.
    pub(super) fn node_at(self, port: u16) -> Option<Node> {
        let is_relay = |to: Node| Node::all(self.size).any(|from| from != to && self.relay(from, to) == port);
        Node::all(self.size).find(|node| self.own(*node) == port || is_relay(*node))
    }
}

/// Whether a program can bind `port` even without `SO_REUSEADDR`.
pub(super) fn is_unused(port: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Socket::new(Domain::IPV4, Type::STREAM, None).and_then(|socket| socket.bind(&address.into())).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_names_its_node_and_sorts_like_it() {
        let (ports, _claim) = PortBlock::reserve(5).unwrap();
        for from in Node::all(5) {
            let seen = |to| if to == from { ports.own(to) } else { ports.relay(from, to) };
            assert!(Node::all(5).map(seen).is_sorted());
            assert!(Node::all(5).all(|to| ports.node_at(seen(to)) == Some(to)));
        }
        assert_eq!([ports.first, ports.own(Node(5)), 9101].map(|port| ports.node_at(port)), [None; 3]);
    }
}
