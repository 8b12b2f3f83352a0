//! Finds connections to a node's own port that neither a relay nor the checker has made. A partition does not cut them.
//!
//! Linux lists all TCP connections in `/proc/net`, closed ones for another minute. That list can take seconds to read,
//! so it is read only before and after a partition. Other systems give no evidence.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::Node;
use super::ports::PortBlock;
use crate::socket::{POLL_INTERVAL, lock};

/// How long a thread on a busy machine may take to register the connection that it has made.
const REGISTRATION_DELAY: Duration = Duration::from_secs(3);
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
    known: Arc<Mutex<BTreeSet<Connection>>>,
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
}

impl BypassDetector {
    /// Must be called before any node starts, so that it can ignore what earlier users of the ports have left.
    pub(super) fn new(ports: PortBlock) -> BypassDetector {
        let earlier = list_connections(ports);
        let result = if earlier.is_some() { Bypass::NotSeen } else { Bypass::Unknown };
        let known = Arc::new(Mutex::new(earlier.into_iter().flatten().collect()));
        BypassDetector { own: OwnConnections { ports, known }, result }
    }

    /// Updates the result.
    pub(super) fn scan(&mut self) {
        self.scan_within(REGISTRATION_DELAY);
    }

    fn scan_within(&mut self, registration_delay: Duration) {
        if self.result != Bypass::NotSeen {
            return;
        }
        let found = list_connections(self.own.ports).unwrap_or_default();
        let deadline = Instant::now() + registration_delay;
        for connection in found {
            while !lock(&self.own.known).contains(&connection) {
                if Instant::now() >= deadline {
                    self.result = Bypass::Seen(connection.1);
                    return;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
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
        let mut scan = || {
            detector.scan_within(Duration::ZERO);
            detector.result
        };
        let address = SocketAddr::from(([127, 0, 0, 1], ports.own(Node(1))));
        let _node = TcpListener::bind(address).unwrap();
        let registered = TcpStream::connect(address).unwrap();
        own.add(registered.local_addr().unwrap(), address);
        assert_eq!(scan(), Bypass::NotSeen);
        let _direct = TcpStream::connect(address).unwrap();
        // The kernel may skip rows while other connections come and go.
        assert!((0..100).any(|_| scan() == Bypass::Seen(Node(1))));
    }
}
