//! The simulated network, with connections like TCP and datagrams like UDP.
//!
//! Bytes of a connection arrive in order or not at all. A cut delays them until it ends and the sender has
//! retransmitted them. A broken connection loses the last bytes in transit, in each direction separately. A crashed
//! machine resets its connections. If a cut swallows the reset, the other side notices only when it sends. A
//! connection may also die silently, as when a router forgets it: nothing arrives any more, and neither side is told.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::time::Time;

use super::dice::Dice;
use super::plan::Plan;

/// The number of a simulated machine.
pub(super) type Host = usize;

/// The id of a simulated connection; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Conn(pub(super) u64);

/// When a SYN is retransmitted, counted from the first one.
const SYN_AGAIN: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];

/// The longest time after the end of a cut until unacknowledged data is retransmitted.
const REPEAT_WITHIN: Duration = Duration::from_secs(2);

/// The UDP ports of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Port {
    Discovery,
    Gossip,
}

/// Something that the network delivers to a machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Arrival {
    /// A connection that the machine requested is open.
    Connected { conn: Conn },
    /// A connection that the machine requested failed.
    Refused { conn: Conn, reason: &'static str },
    /// Another machine has connected.
    Accepted { conn: Conn, from: Host },
    /// Bytes arrived.
    Bytes { conn: Conn, bytes: Vec<u8> },
    /// The other side has closed the connection, in both directions.
    Closed { conn: Conn },
    /// A datagram arrived.
    Datagram { from: Host, port: Port, bytes: Vec<u8> },
}

/// A scheduled step of the network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Transit {
    /// A SYN reaches the server, or is swallowed by a cut.
    Syn { conn: Conn },
    /// The caller's timeout ends.
    GiveUp { conn: Conn },
    /// The server's answer reaches the caller.
    SynAck { conn: Conn },
    /// The next piece of data in one direction arrives. `again`: a cut had held it back.
    Piece { conn: Conn, to_server: bool, again: bool },
    /// A reset arrives, unless a cut swallows it.
    Reset { conn: Conn, to_server: bool },
    /// A datagram arrives.
    Datagram { from: Host, to: Host, port: Port, bytes: Vec<u8> },
}

/// A piece of the data in one direction.
#[derive(Clone, Debug)]
enum Piece {
    Bytes(Vec<u8>),
    End,
}

#[derive(Clone, Debug, Default)]
struct Direction {
    /// What is on its way.
    pieces: VecDeque<Piece>,
    /// How many of them have met a cut and wait for its end.
    held: usize,
    last: Time,
}

#[derive(Clone, Debug)]
struct Connection {
    client: Host,
    server: Host,
    /// The caller knows the result of its attempt.
    settled: bool,
    accepted: bool,
    /// Data in transit was lost. Nothing that is sent later may arrive, because it would follow a gap.
    broken: bool,
    /// The connection has died silently: all data, closes and resets are swallowed.
    dead: bool,
    /// Which side's process still has the socket: [client, server].
    has: [bool; 2],
    ways: [Direction; 2],
}

impl Connection {
    fn ends(&self, to_server: bool) -> (Host, Host) {
        if to_server { (self.client, self.server) } else { (self.server, self.client) }
    }
}

/// The network.
#[derive(Clone, Debug)]
pub(super) struct Network {
    dice: Dice,
    delay: (Duration, Duration),
    loss: u64,
    doubled: u64,
    conns: SortedMap<Conn, Connection>,
    next: u64,
    blocked: SortedSet<(Host, Host)>,
    /// Machines that are running.
    up: SortedSet<Host>,
    /// Scheduled steps, to be collected by the world.
    pub(super) scheduled: Vec<(Time, Transit)>,
}

impl Network {
    pub(super) fn new(plan: &Plan) -> Network {
        Network {
            dice: Dice::new(plan.seed ^ 0x4e74),
            delay: (plan.delay_min, plan.delay_max),
            loss: plan.loss,
            doubled: plan.doubled,
            conns: SortedMap::new(),
            next: 0,
            blocked: SortedSet::new(),
            up: SortedSet::new(),
            scheduled: Vec::new(),
        }
    }

    /// Ends unusual delays, and the loss and duplication of datagrams.
    pub(super) fn calm(&mut self) {
        self.loss = 0;
        self.doubled = 0;
        self.delay.1 = self.delay.1.min(self.delay.0 + Duration::from_millis(20));
    }

    pub(super) fn host_up(&mut self, host: Host) {
        self.up.insert(host);
    }

    /// Handles the crash of a machine: its sockets are reset.
    pub(super) fn host_down(&mut self, host: Host, now: Time) {
        self.up.remove(&host);
        for conn in self.conns_of(host) {
            self.abandon(conn, host, now);
        }
    }

    /// The connections for which a machine has a socket.
    pub(super) fn conns_of(&self, host: Host) -> Vec<Conn> {
        let of = |c: &Connection| (c.client == host && c.has[0]) || (c.server == host && c.has[1]);
        self.conns.iter().filter(|(_, c)| of(c)).map(|(conn, _)| *conn).collect()
    }

    /// Blocks everything from `from` to `to`.
    pub(super) fn cut(&mut self, from: Host, to: Host) {
        self.blocked.insert((from, to));
    }

    /// Ends all cuts, of which the longest has lasted for `length`. TCP doubles its pauses, so it retransmits after at
    /// most the same time again.
    pub(super) fn heal(&mut self, length: Duration, now: Time) {
        self.blocked.clear();
        for (conn, c) in &self.conns {
            for to_server in [true, false] {
                if c.ways[usize::from(to_server)].held > 0 {
                    let at = now + self.dice.duration(Duration::ZERO, length.max(REPEAT_WITHIN));
                    self.scheduled.push((at, Transit::Piece { conn: *conn, to_server, again: true }));
                }
            }
        }
    }

    /// Connects to `server`. The result arrives within `within`.
    pub(super) fn call(&mut self, client: Host, server: Host, within: Duration, now: Time) -> Conn {
        let conn = Conn(self.next);
        self.next += 1;
        let ways = [Direction::default(), Direction::default()];
        let has = [true, false];
        let broken = false;
        let dead = false;
        let c = Connection { client, server, settled: false, accepted: false, broken, dead, has, ways };
        self.conns.insert(conn, c);
        let first = now + self.way();
        self.scheduled.push((first, Transit::Syn { conn }));
        for again in SYN_AGAIN.into_iter().filter(|again| *again < within) {
            self.scheduled.push((first + again, Transit::Syn { conn }));
        }
        self.scheduled.push((now + within, Transit::GiveUp { conn }));
        conn
    }

    /// Sends bytes from `host`, in pieces of random size.
    pub(super) fn send(&mut self, conn: Conn, host: Host, bytes: &[u8], now: Time) {
        let mut rest = bytes;
        while !rest.is_empty() {
            let cut = if self.dice.chance(80) { rest.len() } else { self.dice.pick(rest.len()) + 1 };
            let (piece, tail) = rest.split_at(cut);
            self.push(conn, host, Piece::Bytes(piece.to_vec()), now);
            rest = tail;
        }
    }

    /// Closes the socket of `host`. Data that was sent before still arrives.
    pub(super) fn close(&mut self, conn: Conn, host: Host, now: Time) {
        self.push(conn, host, Piece::End, now);
        self.let_go(conn, host);
    }

    /// The machine at the other end of a connection.
    pub(super) fn peer_of(&self, conn: Conn, host: Host) -> Option<Host> {
        let conn = self.conns.get(&conn)?;
        Some(if conn.client == host { conn.server } else { conn.client })
    }

    /// Breaks a connection: each direction loses its last data in transit, and both sides are told.
    pub(super) fn break_up(&mut self, conn: Conn, now: Time) {
        let Some(c) = self.conns.get_mut(&conn) else { return };
        if !c.accepted {
            return;
        }
        c.broken = true;
        for to_server in [true, false] {
            let way = &mut c.ways[usize::from(to_server)];
            way.pieces.truncate(self.dice.pick(way.pieces.len() + 1));
            way.held = way.held.min(way.pieces.len());
            let at = way.last.max(now) + Duration::from_micros(self.dice.between(1, 50_000));
            way.last = at;
            self.scheduled.push((at, Transit::Reset { conn, to_server }));
        }
    }

    /// Lets a connection die silently.
    pub(super) fn mute(&mut self, conn: Conn) {
        if let Some(c) = self.conns.get_mut(&conn) {
            c.dead = true;
            c.ways = Default::default();
        }
    }

    pub(super) fn datagram(&mut self, from: Host, to: Host, port: Port, bytes: &[u8], now: Time) {
        let copies = 1 + u32::from(self.dice.chance(self.doubled));
        for _ in 0..copies {
            if !self.dice.chance(self.loss) && !self.blocked.contains(&(from, to)) {
                let at = now + self.way();
                self.scheduled.push((at, Transit::Datagram { from, to, port, bytes: bytes.to_vec() }));
            }
        }
    }

    /// Performs a scheduled step. Returns what arrives, and where.
    pub(super) fn step(&mut self, transit: Transit, now: Time) -> Option<(Host, Arrival)> {
        match transit {
            Transit::Syn { conn } => {
                let c = self.conns.get_mut(&conn).filter(|c| !c.settled && !c.accepted && c.has[0])?;
                let client = c.client;
                let server = c.server;
                if self.blocked.contains(&(client, server)) || self.blocked.contains(&(server, client)) {
                    return None;
                }
                if !self.up.contains(&server) {
                    c.settled = true;
                    return Some((client, Arrival::Refused { conn, reason: "connection refused" }));
                }
                c.accepted = true;
                c.has[1] = true;
                let back = now + self.way();
                let c = self.conns.get_mut(&conn)?;
                c.ways[0].last = back;
                self.scheduled.push((back, Transit::SynAck { conn }));
                Some((server, Arrival::Accepted { conn, from: client }))
            }
            Transit::SynAck { conn } => {
                let c = self.conns.get_mut(&conn).filter(|c| !c.settled && c.has[0])?;
                c.settled = true;
                Some((c.client, Arrival::Connected { conn }))
            }
            Transit::GiveUp { conn } => {
                let c = self.conns.get_mut(&conn).filter(|c| !c.settled && c.has[0])?;
                c.settled = true;
                let client = c.client;
                if c.accepted {
                    self.abandon(conn, client, now);
                }
                Some((client, Arrival::Refused { conn, reason: "no answer to the call" }))
            }
            Transit::Piece { conn, to_server, again } => {
                let c = self.conns.get_mut(&conn)?;
                let cut = self.blocked.contains(&c.ends(to_server));
                let way = &mut c.ways[usize::from(to_server)];
                // Later pieces wait for those that were held back.
                if cut || again != (way.held > 0) {
                    way.held += usize::from(!again);
                    return None;
                }
                let piece = way.pieces.pop_front()?;
                way.held -= usize::from(again);
                if way.held > 0 {
                    // The next piece follows at the same time, before anything that is still in transit.
                    self.scheduled.push((now, Transit::Piece { conn, to_server, again }));
                }
                self.arrive(conn, to_server, piece, now)
            }
            Transit::Reset { conn, to_server } => {
                let c = self.conns.get_mut(&conn)?;
                let (from, to) = c.ends(to_server);
                if c.dead || self.blocked.contains(&(from, to)) || !c.has[usize::from(to_server)] {
                    return None;
                }
                let told = to_server || c.settled;
                c.settled |= !to_server;
                self.let_go(conn, to);
                Some((to, if told { Arrival::Closed { conn } } else { Arrival::Refused { conn, reason: "reset" } }))
            }
            Transit::Datagram { from, to, port, bytes } => {
                self.up.contains(&to).then_some((to, Arrival::Datagram { from, port, bytes }))
            }
        }
    }

    fn arrive(&mut self, conn: Conn, to_server: bool, piece: Piece, now: Time) -> Option<(Host, Arrival)> {
        let c = self.conns.get(&conn)?;
        let to = c.ends(to_server).1;
        if !c.has[usize::from(to_server)] {
            // The process has closed this socket: the system resets the sender.
            let at = now + self.way();
            self.scheduled.push((at, Transit::Reset { conn, to_server: !to_server }));
            return None;
        }
        match piece {
            Piece::Bytes(bytes) => Some((to, Arrival::Bytes { conn, bytes })),
            Piece::End => {
                self.let_go(conn, to);
                Some((to, Arrival::Closed { conn }))
            }
        }
    }

    fn push(&mut self, conn: Conn, host: Host, piece: Piece, now: Time) {
        let delay = self.way();
        let Some(c) = self.conns.get_mut(&conn) else { return };
        let to_server = c.client == host;
        if !c.has[usize::from(!to_server)] || c.dead {
            return;
        }
        if c.broken {
            // A cut may have swallowed the reset, so send it again.
            self.scheduled.push((now + delay, Transit::Reset { conn, to_server: !to_server }));
            return;
        }
        let way = &mut c.ways[usize::from(to_server)];
        way.pieces.push_back(piece);
        way.last = way.last.max(now + delay);
        self.scheduled.push((way.last, Transit::Piece { conn, to_server, again: false }));
    }

    /// Closes the socket of `host` and resets the other side.
    fn abandon(&mut self, conn: Conn, host: Host, now: Time) {
        let at = now + self.way();
        if let Some(c) = self.conns.get(&conn) {
            self.scheduled.push((at, Transit::Reset { conn, to_server: c.client == host }));
        }
        self.let_go(conn, host);
    }

    fn let_go(&mut self, conn: Conn, host: Host) {
        if let Some(c) = self.conns.get_mut(&conn) {
            let side = usize::from(c.server == host);
            c.has[side] = false;
        }
    }

    fn way(&mut self) -> Duration {
        let way = self.dice.duration(self.delay.0, self.delay.1);
        if self.loss > 0 && self.dice.chance(1) {
            way * u32::try_from(self.dice.between(2, 10)).expect("at most 10")
        } else {
            way
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Performs all steps and returns what arrived, in order.
    fn drain(network: &mut Network) -> Vec<(Host, Arrival)> {
        let mut agenda: SortedMap<(Time, u64), Transit> = SortedMap::new();
        let mut seq = 0;
        let mut arrivals = Vec::new();
        loop {
            for (at, transit) in network.scheduled.drain(..) {
                agenda.insert((at, seq), transit);
                seq += 1;
            }
            let Some(((now, _), transit)) = agenda.pop_first() else { return arrivals };
            arrivals.extend(network.step(transit, now));
        }
    }

    fn bytes_to(host: Host, arrivals: &[(Host, Arrival)]) -> Vec<u8> {
        let of = |(to, arrival): &(Host, Arrival)| match arrival {
            Arrival::Bytes { bytes, .. } if *to == host => Some(bytes.clone()),
            _ => None,
        };
        arrivals.iter().filter_map(of).flatten().collect()
    }

    fn connected(seed: u64) -> (Network, Conn) {
        let mut network = Network::new(&Plan::draw(seed));
        network.host_up(0);
        network.host_up(1);
        let conn = network.call(0, 1, Duration::from_secs(60), Time::ZERO);
        let arrivals = drain(&mut network);
        assert!(arrivals.contains(&(1, Arrival::Accepted { conn, from: 0 })));
        assert!(arrivals.contains(&(0, Arrival::Connected { conn })));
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
    fn a_cut_holds_bytes_back_and_a_heal_brings_them_in_order() {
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
    fn a_break_loses_a_suffix_only_and_both_sides_learn_it() {
        let mut lost = 0;
        for seed in 0..50 {
            let (mut network, conn) = connected(seed);
            let sent: Vec<u8> = (0..100).collect();
            for piece in sent.chunks(10) {
                network.send(conn, 0, piece, Time::ZERO);
            }
            network.break_up(conn, Time::ZERO);
            let arrivals = drain(&mut network);
            let got = bytes_to(1, &arrivals);
            assert!(sent.starts_with(&got));
            lost += usize::from(got.len() < sent.len());
            for host in [0, 1] {
                assert!(arrivals.contains(&(host, Arrival::Closed { conn })));
            }
        }
        assert!(lost > 25, "a break that never loses anything is none");
    }

    #[test]
    fn a_connection_that_died_silently_brings_nothing_more_and_tells_nobody() {
        let (mut network, conn) = connected(5);
        network.send(conn, 0, b"under way", Time::ZERO);
        network.mute(conn);
        network.send(conn, 1, b"later", Time::ZERO);
        network.close(conn, 0, Time::ZERO);
        network.host_down(0, Time::ZERO);
        assert_eq!(drain(&mut network), []);
        assert_eq!(network.conns_of(1), [conn], "half-open");
    }

    #[test]
    fn datagrams_are_lost_doubled_and_reordered_but_never_changed() {
        let plan = Plan { loss: 20, doubled: 30, ..Plan::draw(3) };
        let mut network = Network::new(&plan);
        network.host_up(1);
        for n in 0..200_u8 {
            network.datagram(0, 1, Port::Discovery, &[n], Time::ZERO);
        }
        let came: Vec<u8> = (drain(&mut network).into_iter())
            .map(|(_, arrival)| match arrival {
                Arrival::Datagram { bytes, .. } => bytes[0],
                other => panic!("{other:?}"),
            })
            .collect();
        let distinct: SortedSet<u8> = came.iter().copied().collect();
        assert!(distinct.len() < 200, "some are lost");
        assert!(came.len() > distinct.len(), "some come twice");
        assert!(!came.is_sorted(), "some overtake");
    }

    #[test]
    fn nobody_at_home_refuses_and_a_cut_lets_the_caller_wait() {
        let mut network = Network::new(&Plan::draw(1));
        let within = Duration::from_secs(5);
        let conn = network.call(0, 1, within, Time::ZERO);
        let refused = (0, Arrival::Refused { conn, reason: "connection refused" });
        assert_eq!(drain(&mut network), [refused]);
        network.host_up(1);
        network.cut(1, 0);
        let conn = network.call(0, 1, within, Time::ZERO);
        let gave_up = (0, Arrival::Refused { conn, reason: "no answer to the call" });
        assert_eq!(drain(&mut network), [gave_up]);
    }
}
