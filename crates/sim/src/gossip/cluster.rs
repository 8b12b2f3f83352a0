//! A cluster of gossip state machines on a simulated network. Nodes are identified by their index.
//!
//! Datagrams may be lost. Over TCP, a lost packet adds a retransmission delay, and each request opens a new connection.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mutirao_peers::gossip::{Gossip, GossipMember, GossipNotice, GossipPurpose, MemberTable};
use mutirao_state_machine::requests::{REQUEST_TIMEOUT, RequestFailure};
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Config, StateMachine};
use mutirao_wire::gossip::{Bits, MAX_PACKET_BYTES, Packet, Profile, Request, State};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Host, LoadReport, Message, ServerId, ServiceName, encode};

const FIRST_IP: u32 = Ipv4Addr::new(10, 0, 0, 1).to_bits();

/// The number of empty segments needed to open and close a TCP connection.
const TCP_OVERHEAD: u64 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GossipNodeState {
    Running,
    /// The node is suspended, and receives its pending input at this time.
    SuspendedUntil(Time),
    /// The process has ended, so its machine refuses connections.
    Killed,
    /// The machine is off the network, so requests time out.
    Unplugged,
}

pub(super) struct GossipNode {
    pub(super) gossip: Gossip,
    pub(super) state: GossipNodeState,
    /// The time of the node's pending tick.
    next_tick: Time,
}

enum GossipEvent {
    Tick,
    Datagram(Box<Packet>),
    Request { from: usize, request: Box<Request>, purpose: GossipPurpose },
    Outcome { from: usize, purpose: GossipPurpose, answer: Result<Box<Body>, RequestFailure> },
}

/// Counters summed over all nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GossipCounts {
    pub(super) packets: u64,
    /// Payload bytes, without IP, UDP and TCP headers.
    pub(super) bytes: u64,
    /// Suspicions raised against a running node on the same side of a partition.
    pub(super) false_suspicions: u64,
    /// How often a running, reachable node was marked `TIMEOUT`.
    pub(super) false_timeouts: u64,
}

#[derive(Default)]
pub(super) struct GossipCluster {
    pub(super) nodes: Vec<GossipNode>,
    pub(super) now: Time,
    pub(super) loss_percent: u64,
    pub(super) has_udp: bool,
    /// The partition boundary: nodes with a smaller index cannot reach the others.
    pub(super) split: usize,
    pub(super) counts: GossipCounts,
    pub(super) rng: Rng,
    /// Pending events, ordered by time. At the same time, inputs come before ticks, and remaining ties are in creation
    /// order.
    events: BTreeMap<(Time, bool, u64), (usize, GossipEvent)>,
    created: u64,
    scratch: Vec<u8>,
}

fn address(index: usize) -> Address {
    Address::of(SocketAddr::from((Ipv4Addr::from_bits(FIRST_IP + index as u32), 9101)))
}

fn index(address: &Address) -> usize {
    let Host::Ip(std::net::IpAddr::V4(ip)) = address.host else { unreachable!("simulated addresses are IPv4") };
    (ip.to_bits() - FIRST_IP) as usize
}

impl GossipCluster {
    /// Creates a converged cluster of `size` nodes with default settings.
    pub(super) fn formed(size: usize, seed: u64) -> GossipCluster {
        let mut cluster = GossipCluster { has_udp: true, rng: Rng::new(seed), ..GossipCluster::default() };
        let ids = Vec::from_iter((0..size).map(|_| cluster.new_id()));
        let mut members = MemberTable::default();
        for (at, id) in ids.iter().enumerate() {
            members.put(Arc::new(GossipMember::new(id.clone(), Arc::new(cluster.profile(at)), Time::ZERO)));
        }
        for (at, id) in ids.iter().enumerate() {
            let gossip = Gossip::with_members(id, members.clone(), &Config::default(), cluster.rng.next(), Time::ZERO);
            cluster.nodes.push(GossipNode { gossip, state: GossipNodeState::Running, next_tick: Time::FAR });
            cluster.drive(at, |_, _| ());
        }
        cluster
    }

    fn new_id(&mut self) -> ServerId {
        ServerId::new(uuid::Uuid::from_u64_pair(self.rng.next(), self.rng.next()).to_string()).expect("a UUID is an id")
    }

    fn profile(&mut self, at: usize) -> Profile {
        Profile {
            version: 0,
            run: Bits(self.rng.next()),
            name: format!("node-{at}"),
            address: address(at),
            group: "default".to_owned(),
            load: LoadReport::default(),
            services: ["resize", "shell"].into_iter().filter_map(ServiceName::new).collect(),
            servers: Vec::new(),
        }
    }

    /// Restarts the node at index `at`, or adds one if that is the next free index. The node joins through `peer`.
    pub(super) fn start(&mut self, at: usize, peer: usize) {
        let known = self.nodes.get(at).map(|node| node.gossip.own().server_id.clone());
        let id = known.unwrap_or_else(|| self.new_id());
        let gossip = Gossip::new(id, self.profile(at), &Config::default(), self.rng.next(), self.now);
        let node = GossipNode { gossip, state: GossipNodeState::Running, next_tick: Time::FAR };
        match self.nodes.get_mut(at) {
            Some(old) => *old = node,
            None => self.nodes.push(node),
        }
        self.events.retain(|_, (to, event)| *to != at || !matches!(event, GossipEvent::Outcome { .. }));
        self.drive(at, |gossip, now| gossip.join(address(peer), now));
    }

    /// Feeds an input to a node, and carries out the resulting actions.
    pub(super) fn drive<T>(&mut self, at: usize, input: impl FnOnce(&mut Gossip, Time) -> T) -> T {
        let result = input(&mut self.nodes[at].gossip, self.now);
        while let Some(notice) = self.nodes[at].gossip.poll_notice() {
            match notice {
                GossipNotice::Send { to, packet } => self.send(at, index(&Address::of(to)), packet),
                GossipNotice::SendRequest { to, request, purpose } => {
                    self.send_request(at, index(&to), request, purpose)
                }
                GossipNotice::Changed { before: Some(before), after } if before.state != after.state => {
                    self.count_false_alarms(at, &after)
                }
                _ => {}
            }
        }
        let node = &mut self.nodes[at];
        if let Some(due) = node.gossip.deadline().filter(|due| *due < node.next_tick) {
            node.next_tick = due;
            self.schedule(due.since(self.now), at, GossipEvent::Tick);
        }
        result
    }

    fn count_false_alarms(&mut self, at: usize, member: &GossipMember) {
        let about = index(&member.profile.address);
        let is_this_run = self.nodes[about].gossip.own().profile.run == member.profile.run;
        if self.nodes[about].state == GossipNodeState::Running && is_this_run && self.reaches(at, about) {
            let is_raiser =
                member.suspicion.as_ref().is_some_and(|(by, _)| *by == self.nodes[at].gossip.own().server_id);
            self.counts.false_suspicions += u64::from(is_raiser && member.state.is_live());
            self.counts.false_timeouts += u64::from(member.state == State::Timeout);
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        (from < self.split) == (to < self.split) && self.nodes[to].state != GossipNodeState::Unplugged
    }

    fn latency(&mut self) -> Duration {
        Duration::from_micros(200 + self.rng.below(800))
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        self.scratch.clear();
        packet.encode(&mut self.scratch);
        assert!(self.scratch.len() <= MAX_PACKET_BYTES, "a packet has {} bytes", self.scratch.len());
        self.counts.packets += 1;
        self.counts.bytes += self.scratch.len() as u64;
        if self.has_udp && self.reaches(from, to) && self.rng.below(100) >= self.loss_percent {
            let latency = self.latency();
            self.schedule(latency, to, GossipEvent::Datagram(Box::new(packet)));
        }
    }

    fn count_line(&mut self, body: Body) {
        self.scratch.clear();
        encode(&Message::plain(body), &mut self.scratch);
        self.counts.packets += self.scratch.len().div_ceil(MAX_PACKET_BYTES) as u64;
        self.counts.bytes += self.scratch.len() as u64;
    }

    fn send_request(&mut self, from: usize, to: usize, request: Request, purpose: GossipPurpose) {
        self.counts.packets += TCP_OVERHEAD;
        self.count_line(Body::Gossip(Box::new(request.clone())));
        let mut delay = Duration::ZERO;
        // Simulate four TCP segments (SYN, SYN-ACK, request and answer), each with its initial retransmission timeout.
        for mut timeout in [1000, 1000, 200, 200].map(Duration::from_millis) {
            delay += self.latency();
            while delay < REQUEST_TIMEOUT && self.rng.below(100) < self.loss_percent {
                delay += timeout;
                timeout *= 2;
            }
        }
        let sleeps =
            matches!(self.nodes[to].state, GossipNodeState::SuspendedUntil(end) if end > self.now + REQUEST_TIMEOUT);
        if delay < REQUEST_TIMEOUT && self.reaches(from, to) && !sleeps {
            self.schedule(delay, to, GossipEvent::Request { from, request: Box::new(request), purpose });
        } else {
            self.schedule(
                REQUEST_TIMEOUT,
                from,
                GossipEvent::Outcome { from: to, purpose, answer: Err(RequestFailure::Failed) },
            );
        }
    }

    fn schedule(&mut self, delay: Duration, at: usize, event: GossipEvent) {
        self.created += 1;
        self.events.insert((self.now + delay, matches!(event, GossipEvent::Tick), self.created), (at, event));
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            let ((now, ..), (at, event)) = next.remove_entry();
            self.now = now;
            self.deliver(at, event);
        }
        self.now = end;
    }

    fn deliver(&mut self, at: usize, event: GossipEvent) {
        match (self.nodes[at].state, event) {
            (GossipNodeState::SuspendedUntil(end), event) if self.now < end => {
                self.schedule(end.since(self.now), at, event)
            }
            (
                state @ (GossipNodeState::Killed | GossipNodeState::Unplugged),
                GossipEvent::Request { from, purpose, .. },
            ) => {
                let answer = Err(if state == GossipNodeState::Killed {
                    RequestFailure::Refused
                } else {
                    RequestFailure::Failed
                });
                self.schedule(Duration::ZERO, from, GossipEvent::Outcome { from: at, purpose, answer });
            }
            (GossipNodeState::Killed | GossipNodeState::Unplugged, _) => {}
            (_, GossipEvent::Tick) if self.now < self.nodes[at].next_tick => {}
            (_, GossipEvent::Tick) => {
                self.nodes[at].next_tick = Time::FAR;
                self.drive(at, Gossip::tick);
                assert!(self.nodes[at].next_tick > self.now, "after a tick nothing is due");
            }
            (_, GossipEvent::Datagram(packet)) => _ = self.drive(at, |gossip, now| gossip.on_datagram(*packet, now)),
            (_, GossipEvent::Request { from, request, purpose }) => {
                let answer = self.drive(at, |gossip, now| gossip.on_request(*request, Address::clone, now));
                self.count_line(answer.clone());
                self.schedule(
                    Duration::ZERO,
                    from,
                    GossipEvent::Outcome { from: at, purpose, answer: Ok(Box::new(answer)) },
                );
            }
            (_, GossipEvent::Outcome { from, purpose, answer }) => {
                self.drive(at, |gossip, now| gossip.on_answer(&address(from), purpose, answer.map(|it| *it), now));
            }
        }
    }

    /// Runs until all running nodes agree on the live members and their profiles. Returns the time taken, or `None` if
    /// they still disagree after a minute.
    pub(super) fn converge(&mut self) -> Option<Duration> {
        let started = self.now;
        while self.now.since(started) < Duration::from_secs(60) {
            let running = self
                .nodes
                .iter()
                .filter(|node| !matches!(node.state, GossipNodeState::Killed | GossipNodeState::Unplugged));
            let tables: Vec<&MemberTable> = running.map(|node| node.gossip.members()).collect();
            if tables.iter().all(|table| table.live() == tables.len() && table.digest() == tables[0].digest()) {
                return Some(self.now.since(started));
            }
            self.run((self.now.since(started) / 100).max(Duration::from_millis(1)));
        }
        None
    }
}
