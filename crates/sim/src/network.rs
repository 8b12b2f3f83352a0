//! The simulated network, with TCP-like connections and UDP-like datagrams.
//!
//! A connection delivers bytes in order or not at all. A *cut* (network partition) delays them until it heals and the
//! sender retransmits. A broken connection loses the last bytes in flight, independently in each direction. A crashed
//! machine resets its connections; if the reset is lost in a cut, the peer only notices when it sends. A connection may
//! also die silently, as when a router drops its state: nothing arrives any more, and neither side is notified.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_wire::time::Time;

use super::plan::Plan;
use super::rng::SimRng;

/// The index of a simulated machine.
pub(super) type HostId = usize;

/// The id of a simulated connection; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct SimConnId(pub(super) u64);

/// The times at which a SYN is retransmitted, measured from the first transmission.
const SYN_RETRANSMITS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];

/// The maximum delay between the end of a partition and the retransmission of unacknowledged data.
const MAX_RETRANSMIT_DELAY: Duration = Duration::from_secs(2);

/// The UDP ports of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum UdpPort {
    Discovery,
    Gossip,
}

/// The reason of [`NetworkEvent::Refused`] if the other host is down.
pub(crate) const PORT_CLOSED: &str = "connection refused";

/// An event that the network delivers to a machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum NetworkEvent {
    /// An outgoing connection has been established.
    Connected { conn: SimConnId },
    /// An outgoing connection attempt has failed.
    Refused { conn: SimConnId, reason: &'static str },
    /// Another machine has connected.
    Accepted { conn: SimConnId, from: HostId },
    /// Bytes arrived.
    Bytes { conn: SimConnId, bytes: Vec<u8> },
    /// The other side has closed the connection, in both directions.
    Closed { conn: SimConnId },
    /// A datagram arrived.
    Datagram { from: HostId, port: UdpPort, bytes: Vec<u8> },
}

/// A scheduled step of the network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum NetworkStep {
    /// A SYN reaches the server, unless a partition drops it.
    Syn { conn: SimConnId },
    /// The connection attempt times out.
    ConnectTimeout { conn: SimConnId },
    /// The server's SYN-ACK reaches the client.
    SynAck { conn: SimConnId },
    /// The next segment in one direction arrives. `is_retransmit` means that a cut had held it back.
    Segment { conn: SimConnId, to_server: bool, is_retransmit: bool },
    /// A reset arrives, unless a partition drops it.
    Reset { conn: SimConnId, to_server: bool },
    /// A datagram arrives.
    Datagram { from: HostId, to: HostId, port: UdpPort, bytes: Vec<u8> },
}

/// A TCP segment: either data or the end of the stream.
#[derive(Clone, Debug)]
enum Segment {
    Bytes(Vec<u8>),
    End,
}

#[derive(Clone, Debug, Default)]
struct HalfConnection {
    /// The segments in transit.
    segments: VecDeque<Segment>,
    /// How many segments are held back until a cut is healed.
    held: usize,
    last: Time,
}

#[derive(Clone, Debug, Default)]
struct SimConnection {
    client: HostId,
    server: HostId,
    /// Whether the client has been told the result of its connection attempt.
    settled: bool,
    accepted: bool,
    /// Whether data in flight was lost. Later data must not be delivered, because the stream would have a gap.
    broken: bool,
    /// Whether the connection has died silently, so that all data, closes and resets are dropped.
    dead: bool,
    /// Whether each side still has its socket open: [client, server].
    is_open: [bool; 2],
    directions: [HalfConnection; 2],
}

impl SimConnection {
    fn ends(&self, to_server: bool) -> (HostId, HostId) {
        if to_server { (self.client, self.server) } else { (self.server, self.client) }
    }
}

/// The simulated network that connects all machines of a world.
#[derive(Clone, Debug, Default)]
pub(super) struct SimNetwork {
    rng: SimRng,
    delay: (Duration, Duration),
    loss_percent: u64,
    duplicate_percent: u64,
    conns: BTreeMap<SimConnId, SimConnection>,
    next: u64,
    blocked: BTreeSet<(HostId, HostId)>,
    /// Machines that are running.
    up: BTreeSet<HostId>,
    /// Pending network steps, which the simulation moves to its own schedule.
    pub(super) scheduled: Vec<(Time, NetworkStep)>,
}

impl SimNetwork {
    pub(super) fn new(plan: &Plan) -> SimNetwork {
        SimNetwork {
            rng: SimRng::new(plan.seed ^ 0x4e74),
            delay: (plan.delay_min, plan.delay_max),
            loss_percent: plan.loss,
            duplicate_percent: plan.doubled,
            ..SimNetwork::default()
        }
    }

    /// Stops injecting latency spikes, datagram loss and duplication.
    pub(super) fn stop_faults(&mut self) {
        self.loss_percent = 0;
        self.duplicate_percent = 0;
        self.delay.1 = self.delay.1.min(self.delay.0 + Duration::from_millis(20));
    }

    pub(super) fn host_up(&mut self, host: HostId) {
        self.up.insert(host);
    }

    /// Handles the crash of a machine: its sockets are reset.
    pub(super) fn host_down(&mut self, host: HostId, now: Time) {
        self.up.remove(&host);
        for conn in self.conns_of(host) {
            self.reset_socket(conn, host, now);
        }
    }

    /// The connections for which a machine has a socket.
    pub(super) fn conns_of(&self, host: HostId) -> Vec<SimConnId> {
        let of = |c: &SimConnection| (c.client == host && c.is_open[0]) || (c.server == host && c.is_open[1]);
        self.conns.iter().filter(|(_, c)| of(c)).map(|(conn, _)| *conn).collect()
    }

    /// Blocks all traffic from `from` to `to`.
    pub(super) fn cut(&mut self, from: HostId, to: HostId) {
        self.blocked.insert((from, to));
    }

    /// Heals all partitions. `length` is the duration of the longest. TCP backs off exponentially, so blocked data is
    /// retransmitted after a random delay of up to `length` or `MAX_RETRANSMIT_DELAY`, whichever is longer.
    pub(super) fn heal(&mut self, length: Duration, now: Time) {
        self.blocked.clear();
        for (conn, c) in &self.conns {
            for to_server in [true, false] {
                if c.directions[usize::from(to_server)].held > 0 {
                    let at = now + self.rng.duration(Duration::ZERO, length.max(MAX_RETRANSMIT_DELAY));
                    self.scheduled.push((at, NetworkStep::Segment { conn: *conn, to_server, is_retransmit: true }));
                }
            }
        }
    }

    /// Connects to `server`. The result arrives within `timeout`.
    pub(super) fn connect(&mut self, client: HostId, server: HostId, timeout: Duration, now: Time) -> SimConnId {
        let conn = SimConnId(self.next);
        self.next += 1;
        self.conns.insert(conn, SimConnection { client, server, is_open: [true, false], ..SimConnection::default() });
        let first = now + self.latency();
        self.scheduled.push((first, NetworkStep::Syn { conn }));
        for again in SYN_RETRANSMITS.into_iter().filter(|again| *again < timeout) {
            self.scheduled.push((first + again, NetworkStep::Syn { conn }));
        }
        self.scheduled.push((now + timeout, NetworkStep::ConnectTimeout { conn }));
        conn
    }

    /// Sends bytes from `host`, in pieces of random size.
    pub(super) fn send(&mut self, conn: SimConnId, host: HostId, bytes: &[u8], now: Time) {
        let mut rest = bytes;
        while !rest.is_empty() {
            let cut = if self.rng.chance(80) { rest.len() } else { self.rng.pick(rest.len()) + 1 };
            let (segment, tail) = rest.split_at(cut);
            self.push(conn, host, Segment::Bytes(segment.to_vec()), now);
            rest = tail;
        }
    }

    /// Closes the socket of `host`. Data that was sent before still arrives.
    pub(super) fn close(&mut self, conn: SimConnId, host: HostId, now: Time) {
        self.push(conn, host, Segment::End, now);
        self.release_socket(conn, host);
    }

    /// The machine at the other end of a connection.
    pub(super) fn peer_of(&self, conn: SimConnId, host: HostId) -> Option<HostId> {
        let conn = self.conns.get(&conn)?;
        Some(if conn.client == host { conn.server } else { conn.client })
    }

    /// Breaks a connection. Each direction loses a random suffix of its data in flight, and both sides receive a reset.
    pub(super) fn break_connection(&mut self, conn: SimConnId, now: Time) {
        let Some(c) = self.conns.get_mut(&conn) else { return };
        if !c.accepted {
            return;
        }
        c.broken = true;
        for to_server in [true, false] {
            let way = &mut c.directions[usize::from(to_server)];
            way.segments.truncate(self.rng.pick(way.segments.len() + 1));
            way.held = way.held.min(way.segments.len());
            let at = way.last.max(now) + Duration::from_micros(self.rng.between(1, 50_000));
            way.last = at;
            self.scheduled.push((at, NetworkStep::Reset { conn, to_server }));
        }
    }

    /// Makes a connection drop all traffic without notifying either side.
    pub(super) fn black_hole(&mut self, conn: SimConnId) {
        if let Some(c) = self.conns.get_mut(&conn) {
            c.dead = true;
            c.directions = Default::default();
        }
    }

    pub(super) fn send_datagram(&mut self, from: HostId, to: HostId, port: UdpPort, bytes: &[u8], now: Time) {
        let copies = 1 + u32::from(self.rng.chance(self.duplicate_percent));
        for _ in 0..copies {
            if !self.rng.chance(self.loss_percent) && !self.blocked.contains(&(from, to)) {
                let at = now + self.latency();
                self.scheduled.push((at, NetworkStep::Datagram { from, to, port, bytes: bytes.to_vec() }));
            }
        }
    }

    /// Performs a scheduled step. Returns the event to deliver, if any, and the machine that receives it.
    pub(super) fn step(&mut self, transit: NetworkStep, now: Time) -> Option<(HostId, NetworkEvent)> {
        match transit {
            NetworkStep::Syn { conn } => {
                let c = self.conns.get_mut(&conn).filter(|c| !c.settled && !c.accepted && c.is_open[0])?;
                let client = c.client;
                let server = c.server;
                if self.blocked.contains(&(client, server)) || self.blocked.contains(&(server, client)) {
                    return None;
                }
                if !self.up.contains(&server) {
                    c.settled = true;
                    return Some((client, NetworkEvent::Refused { conn, reason: PORT_CLOSED }));
                }
                c.accepted = true;
                c.is_open[1] = true;
                let back = now + self.latency();
                let c = self.conns.get_mut(&conn)?;
                c.directions[0].last = back;
                self.scheduled.push((back, NetworkStep::SynAck { conn }));
                Some((server, NetworkEvent::Accepted { conn, from: client }))
            }
            NetworkStep::SynAck { conn } => {
                let c = self.conns.get_mut(&conn).filter(|c| !c.settled && c.is_open[0])?;
                c.settled = true;
                Some((c.client, NetworkEvent::Connected { conn }))
            }
            NetworkStep::ConnectTimeout { conn } => {
                let c = self.conns.get_mut(&conn).filter(|c| !c.settled && c.is_open[0])?;
                c.settled = true;
                let client = c.client;
                if c.accepted {
                    self.reset_socket(conn, client, now);
                }
                Some((client, NetworkEvent::Refused { conn, reason: "no answer to the call" }))
            }
            NetworkStep::Segment { conn, to_server, is_retransmit } => {
                let c = self.conns.get_mut(&conn)?;
                let cut = self.blocked.contains(&c.ends(to_server));
                let way = &mut c.directions[usize::from(to_server)];
                // To preserve order, later segments queue up behind those delayed by a partition.
                if cut || is_retransmit != (way.held > 0) {
                    way.held += usize::from(!is_retransmit);
                    return None;
                }
                let segment = way.segments.pop_front()?;
                way.held -= usize::from(is_retransmit);
                if way.held > 0 {
                    // Deliver the next delayed segment immediately, ahead of any that are still in flight.
                    self.scheduled.push((now, NetworkStep::Segment { conn, to_server, is_retransmit }));
                }
                self.arrive(conn, to_server, segment, now)
            }
            NetworkStep::Reset { conn, to_server } => {
                let c = self.conns.get_mut(&conn)?;
                let (from, to) = c.ends(to_server);
                if c.dead || self.blocked.contains(&(from, to)) || !c.is_open[usize::from(to_server)] {
                    return None;
                }
                let is_notified = to_server || c.settled;
                c.settled |= !to_server;
                self.release_socket(conn, to);
                Some((
                    to,
                    if is_notified {
                        NetworkEvent::Closed { conn }
                    } else {
                        NetworkEvent::Refused { conn, reason: "reset" }
                    },
                ))
            }
            NetworkStep::Datagram { from, to, port, bytes } => {
                self.up.contains(&to).then_some((to, NetworkEvent::Datagram { from, port, bytes }))
            }
        }
    }

    fn arrive(
        &mut self,
        conn: SimConnId,
        to_server: bool,
        segment: Segment,
        now: Time,
    ) -> Option<(HostId, NetworkEvent)> {
        let c = self.conns.get(&conn)?;
        let to = c.ends(to_server).1;
        if !c.is_open[usize::from(to_server)] {
            // The receiver has closed its socket, so the sender gets a reset.
            let at = now + self.latency();
            self.scheduled.push((at, NetworkStep::Reset { conn, to_server: !to_server }));
            return None;
        }
        match segment {
            Segment::Bytes(bytes) => Some((to, NetworkEvent::Bytes { conn, bytes })),
            Segment::End => {
                self.release_socket(conn, to);
                Some((to, NetworkEvent::Closed { conn }))
            }
        }
    }

    fn push(&mut self, conn: SimConnId, host: HostId, segment: Segment, now: Time) {
        let delay = self.latency();
        let Some(c) = self.conns.get_mut(&conn) else { return };
        let to_server = c.client == host;
        if !c.is_open[usize::from(!to_server)] || c.dead {
            return;
        }
        if c.broken {
            // Sending on a broken connection triggers another reset, since the first may have been lost in a partition.
            self.scheduled.push((now + delay, NetworkStep::Reset { conn, to_server: !to_server }));
            return;
        }
        let way = &mut c.directions[usize::from(to_server)];
        way.segments.push_back(segment);
        way.last = way.last.max(now + delay);
        self.scheduled.push((way.last, NetworkStep::Segment { conn, to_server, is_retransmit: false }));
    }

    /// Closes the socket of `host` and resets the other side.
    fn reset_socket(&mut self, conn: SimConnId, host: HostId, now: Time) {
        let at = now + self.latency();
        if let Some(c) = self.conns.get(&conn) {
            self.scheduled.push((at, NetworkStep::Reset { conn, to_server: c.client == host }));
        }
        self.release_socket(conn, host);
    }

    fn release_socket(&mut self, conn: SimConnId, host: HostId) {
        if let Some(c) = self.conns.get_mut(&conn) {
            let side = usize::from(c.server == host);
            c.is_open[side] = false;
        }
    }

    fn latency(&mut self) -> Duration {
        let way = self.rng.duration(self.delay.0, self.delay.1);
        if self.loss_percent > 0 && self.rng.chance(1) {
            way * u32::try_from(self.rng.between(2, 10)).expect("at most 10")
        } else {
            way
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the network until it is idle, and returns the delivered events in order.
    fn drain(network: &mut SimNetwork) -> Vec<(HostId, NetworkEvent)> {
        let mut schedule: BTreeMap<(Time, u64), NetworkStep> = BTreeMap::new();
        let mut seq = 0;
        let mut arrivals = Vec::new();
        loop {
            for (at, transit) in network.scheduled.drain(..) {
                schedule.insert((at, seq), transit);
                seq += 1;
            }
            let Some(((now, _), transit)) = schedule.pop_first() else { return arrivals };
            arrivals.extend(network.step(transit, now));
        }
    }

    fn bytes_to(host: HostId, arrivals: &[(HostId, NetworkEvent)]) -> Vec<u8> {
        let of = |(to, arrival): &(HostId, NetworkEvent)| match arrival {
            NetworkEvent::Bytes { bytes, .. } if *to == host => Some(bytes.clone()),
            _ => None,
        };
        arrivals.iter().filter_map(of).flatten().collect()
    }

    fn connected(seed: u64) -> (SimNetwork, SimConnId) {
        let mut network = SimNetwork::new(&Plan::draw(seed));
        network.host_up(0);
        network.host_up(1);
        let conn = network.connect(0, 1, Duration::from_secs(60), Time::ZERO);
        let arrivals = drain(&mut network);
        assert!(arrivals.contains(&(1, NetworkEvent::Accepted { conn, from: 0 })));
        assert!(arrivals.contains(&(0, NetworkEvent::Connected { conn })));
        (network, conn)
    }

    #[test]
    fn bytes_arrive_whole_and_in_order() {
        for seed in 0..50 {
            let (mut network, conn) = connected(seed);
            for n in 0..20_u8 {
                network.send(conn, 0, &[n; 7], Time::ZERO);
            }
            let expected: Vec<u8> = (0..20).flat_map(|n| [n; 7]).collect();
            assert_eq!(bytes_to(1, &drain(&mut network)), expected);
        }
    }

    #[test]
    fn bytes_delayed_by_a_partition_arrive_in_order() {
        for seed in 0..50 {
            let (mut network, conn) = connected(seed);
            network.cut(0, 1);
            network.send(conn, 0, b"first ", Time::ZERO);
            network.send(conn, 1, b"back", Time::ZERO);
            let arrivals = drain(&mut network);
            assert_eq!(bytes_to(1, &arrivals), b"", "the cut way brings nothing");
            assert_eq!(bytes_to(0, &arrivals), b"back", "the other way is open");
            network.heal(Duration::ZERO, Time::ZERO);
            network.send(conn, 0, b"second", Time::ZERO);
            assert_eq!(bytes_to(1, &drain(&mut network)), b"first second");
        }
    }

    #[test]
    fn a_broken_connection_loses_only_a_suffix_and_notifies_both_sides() {
        let mut lost = 0;
        for seed in 0..50 {
            let (mut network, conn) = connected(seed);
            let sent: Vec<u8> = (0..100).collect();
            for segment in sent.chunks(10) {
                network.send(conn, 0, segment, Time::ZERO);
            }
            network.break_connection(conn, Time::ZERO);
            let arrivals = drain(&mut network);
            let got = bytes_to(1, &arrivals);
            assert!(sent.starts_with(&got));
            lost += usize::from(got.len() < sent.len());
            for host in [0, 1] {
                assert!(arrivals.contains(&(host, NetworkEvent::Closed { conn })));
            }
        }
        assert!(lost > 25, "a break that never loses anything is none");
    }

    #[test]
    fn a_black_holed_connection_delivers_nothing_and_notifies_nobody() {
        let (mut network, conn) = connected(5);
        network.send(conn, 0, b"under way", Time::ZERO);
        network.black_hole(conn);
        network.send(conn, 1, b"later", Time::ZERO);
        network.close(conn, 0, Time::ZERO);
        network.host_down(0, Time::ZERO);
        assert_eq!(drain(&mut network), []);
        assert_eq!(network.conns_of(1), [conn], "half-open");
    }

    #[test]
    fn datagrams_are_lost_doubled_and_reordered_but_never_changed() {
        let plan = Plan { loss: 20, doubled: 30, ..Plan::draw(3) };
        let mut network = SimNetwork::new(&plan);
        network.host_up(1);
        for n in 0..200_u8 {
            network.send_datagram(0, 1, UdpPort::Discovery, &[n], Time::ZERO);
        }
        let came: Vec<u8> = (drain(&mut network).into_iter())
            .map(|(_, arrival)| match arrival {
                NetworkEvent::Datagram { bytes, .. } => bytes[0],
                other => panic!("{other:?}"),
            })
            .collect();
        let distinct: BTreeSet<u8> = came.iter().copied().collect();
        assert!(distinct.len() < 200, "some are lost");
        assert!(came.len() > distinct.len(), "some come twice");
        assert!(!came.is_sorted(), "some overtake");
    }

    #[test]
    fn connecting_is_refused_by_a_down_host_and_times_out_across_a_cut() {
        let mut network = SimNetwork::new(&Plan::draw(1));
        let timeout = Duration::from_secs(5);
        let conn = network.connect(0, 1, timeout, Time::ZERO);
        let refused = (0, NetworkEvent::Refused { conn, reason: PORT_CLOSED });
        assert_eq!(drain(&mut network), [refused]);
        network.host_up(1);
        network.cut(1, 0);
        let conn = network.connect(0, 1, timeout, Time::ZERO);
        let gave_up = (0, NetworkEvent::Refused { conn, reason: "no answer to the call" });
        assert_eq!(drain(&mut network), [gave_up]);
    }
}
