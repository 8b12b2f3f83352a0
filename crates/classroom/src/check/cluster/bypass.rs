//! Finds connections to a node's own port that neither a relay nor the checker has made. A partition does not cut them.
//!
//! Linux lists all TCP connections in `/proc/net`, closed ones for another minute. Other systems give no evidence.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mutirao_sorted::SortedSet;

use super::Node;
use super::ports::PortBlock;
use crate::socket::lock;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// ESTABLISHED and TIME_WAIT, as the kernel prints them. Both imply that `connect` has succeeded.
const CONNECTED_STATES: [&str; 2] = ["01", "06"];

/// What is known about TCP connections that avoid the relays.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Bypass {
    NotSeen,
    /// One has reached this node.
    Seen(Node),
    Unknown,
}

/// The port of a client, and the node that it has connected to.
type Connection = (u16, Node);

/// The connections of the checker and its relays. Clones share them.
#[derive(Clone)]
pub(super) struct OwnConnections {
    ports: PortBlock,
    known: Arc<Mutex<SortedSet<Connection>>>,
}

impl OwnConnections {
    pub(super) fn add(&self, local: SocketAddr, server: SocketAddr) {
        if let Some(node) = self.ports.node_at(server.port()) {
            lock(&self.known).insert((local.port(), node));
        }
    }
}

pub(super) struct BypassDetector {
    pub(super) own: OwnConnections,
    pub(super) result: Bypass,
    /// The connections of the last scan. They count at the next one, because their maker registers them a little late.
    suspects: Vec<Connection>,
    scanned_at: Instant,
}

impl BypassDetector {
    /// Must be called before any node starts, so that it can ignore what earlier users of the ports have left.
    pub(super) fn new(ports: PortBlock) -> BypassDetector {
        let earlier = list_connections(ports);
        let result = if earlier.is_some() { Bypass::NotSeen } else { Bypass::Unknown };
        let known = Arc::new(Mutex::new(earlier.into_iter().flatten().collect()));
        BypassDetector {
            own: OwnConnections { ports, known },
            result,
            suspects: Vec::new(),
            scanned_at: Instant::now(),
        }
    }

    /// Updates the result if a scan is due.
    pub(super) fn scan(&mut self) {
        if self.result != Bypass::NotSeen || self.scanned_at.elapsed() < SCAN_INTERVAL {
            return;
        }
        let found = list_connections(self.own.ports).unwrap_or_default();
        let suspects = std::mem::replace(&mut self.suspects, found);
        let known = lock(&self.own.known);
        if let Some((_, node)) = suspects.iter().find(|connection| !known.contains(connection)) {
            self.result = Bypass::Seen(*node);
        }
        self.scanned_at = Instant::now();
    }
}

fn list_connections(ports: PortBlock) -> Option<Vec<Connection>> {
    // Java's sockets are in the table of IPv6, also when they use IPv4.
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let table = table + &std::fs::read_to_string("/proc/net/tcp6").unwrap_or_default();
    Some(table.lines().filter_map(|row| connection_in(row, ports)).collect())
}

fn connection_in(row: &str, ports: PortBlock) -> Option<Connection> {
    let mut columns = row.split_whitespace().skip(1);
    let mut next_port = || u16::from_str_radix(columns.next()?.rsplit(':').next()?, 16).ok();
    let ends = [next_port()?, next_port()?];
    if !CONNECTED_STATES.contains(&columns.next()?) {
        return None;
    }
    let to_node =
        |client: u16, server: u16| Some((client, ports.node_at(server).filter(|node| ports.own(*node) == server)?));
    to_node(ends[0], ends[1]).or_else(|| to_node(ends[1], ends[0]))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_a_connection_that_nobody_has_registered_counts() {
        let (ports, _claim) = PortBlock::reserve(3).unwrap();
        let mut detector = BypassDetector::new(ports);
        let own = detector.own.clone();
        let mut scan_twice = || {
            for _ in 0..2 {
                detector.scanned_at -= SCAN_INTERVAL;
                detector.scan();
            }
            detector.result
        };
        let address = SocketAddr::from(([127, 0, 0, 1], ports.own(Node(1))));
        let _node = TcpListener::bind(address).unwrap();
        let registered = TcpStream::connect(address).unwrap();
        own.add(registered.local_addr().unwrap(), address);
        assert_eq!(scan_twice(), Bypass::NotSeen);
        let _direct = TcpStream::connect(address).unwrap();
        // The kernel may skip rows while other connections come and go.
        assert!((0..100).any(|_| scan_twice() == Bypass::Seen(Node(1))));
    }
}
