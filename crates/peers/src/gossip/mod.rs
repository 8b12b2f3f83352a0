//! Gossip: which masters exist, what they offer, and whether they are alive. The protocol is SWIM (Das, Gupta and
//! Motivala, 2002) with anti-entropy over TCP.
//!
//! A *member* is a master known through gossip, whatever its consensus group. Its *profile* is its description of
//! itself. A *rumor* is an update about one member. An *incarnation* is a counter that a member raises to refute a
//! rumor about itself.
//!
//! Members are identified by their [`ServerId`]. The node passes in addresses to join, datagrams, requests, request
//! outcomes and its own [`Profile`], and acts on the [`GossipNotice`]s. Invalid input is dropped without effect.
//!
//! ```text
//!   ALIVE ── a probe fails ──> SUSPECT or REFUSED ── no refutation in time ──> TIMEOUT ──> forgotten
//!     ^                               │                                           │
//!     └───────────────────────────────┴──── the member raises its incarnation ────┘
//! ```
//!
//! Every node runs its own suspicion timers, and never accepts `TIMEOUT` from another node. A slow or partitioned node
//! therefore cannot make the others drop a member.
//!
//! `members` is the table, `merge` changes it, `probes` detects failures, `rumors` spreads changes, `pulls` repairs
//! what rumors have missed, and `packets` sends and admits packets.
//!
//! The crate `foca` also implements SWIM. It is not used because gossip must say who suspected a node, fall back to
//! TCP, send plain JSON, and never declare a node dead only because another one says so.

mod members;
mod merge;
mod packets;
mod probes;
mod pulls;
mod rumors;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub use members::{GossipMember, MemberTable};
use mutirao_state_machine::requests::RequestFailure;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Config, Effect, Outbox, StateMachine};
use mutirao_wire::gossip::{Bits, Packet, Profile, Request, State, ValueNote};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ServerId};
pub(crate) use packets::GossipContact;

/// The shortest time between two probes, however short the heartbeat interval is.
const MIN_PERIOD: Duration = Duration::from_millis(50);

/// Maximum number of nodes remembered after `GossipNotice::UnknownNode` has reported them, so that each is reported
/// only once.
const MAX_UNKNOWN_NODES: usize = 64;

/// Requests and notices from [`Gossip`] to the rest of the node.
#[derive(Debug)]
pub enum GossipNotice {
    /// Send a datagram.
    Send { to: std::net::SocketAddr, packet: Packet },
    /// Send a request over TCP, and pass its outcome to [`Gossip::on_answer`].
    SendRequest { to: Address, request: Request, purpose: GossipPurpose },
    /// Another member is new, or its state or profile has changed.
    Changed { before: Option<Arc<GossipMember>>, after: Arc<GossipMember> },
    /// A member was removed after being down for `--forget`.
    Forgotten(Arc<GossipMember>),
    /// The member at this address has these versions of shared values.
    Values { at: Address, notes: Vec<ValueNote> },
    /// The shared values of the member at this address have this digest.
    ValuesDigest { at: Address, digest: Bits },
    /// An unknown node answers at the address of the named member, which is gone.
    UnknownNode { at: Address, node: ServerId, member: String },
    /// Call [`Gossip::update_profile`].
    RefreshProfile,
}

/// Why a request was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipPurpose {
    /// The probe with this number.
    Probe(u64),
    /// Checks whether this unreachable member is back.
    Reconnect(ServerId),
    Rumors,
    Pull,
}

/// One master's gossip state machine.
#[derive(Debug)]
pub struct Gossip {
    /// This node's own entry in `members`.
    own: Arc<GossipMember>,
    members: MemberTable,
    /// Direct observations of each member that has sent this node a packet.
    contacts: BTreeMap<ServerId, GossipContact>,
    /// The next timer of each member that is not `ALIVE`.
    deadlines: BTreeMap<(Time, ServerId), merge::MemberTimer>,
    /// Some members that were removed from the table after being down too long. They are still probed, so that a
    /// partition of any length heals.
    lost: VecDeque<Arc<GossipMember>>,
    /// The nodes most recently reported by [`GossipNotice::UnknownNode`].
    unknown_nodes: VecDeque<ServerId>,
    probes: probes::FailureDetector,
    rumors: rumors::RumorQueue,
    pulls: pulls::MemberPulls,
    values_digest: Bits,
    /// The `SEQ` of the last packet.
    seq: u64,
    /// When a change of the load may next be announced.
    next_load: Time,
    /// When a profile from another process with this node's id may next be overridden.
    next_override: Time,
    timing: GossipTiming,
    /// The clock for timers. It stands still while this process is stalled and misses a timer, so the process's own
    /// delays never count as a member's silence.
    clock: Time,
    /// How far `clock` is behind the node's real time: the total length of the stalls that it has skipped.
    lag: Duration,
    rng: Rng,
    out: Outbox<GossipNotice>,
}

#[derive(Clone, Copy, Debug)]
struct GossipTiming {
    /// The interval between probes.
    period: Duration,
    /// The time from `SUSPECT` to `TIMEOUT`. It is chosen so that a silent member times out about as soon as it would
    /// if monitored by heartbeats.
    suspect: Duration,
    /// The time from `REFUSED` (the member refused a TCP connection) to `TIMEOUT`. It can be short, because a process
    /// that is merely slow still accepts connections.
    refused: Duration,
    forget: Duration,
}

impl Gossip {
    /// Creates the state of a node that knows only itself. `profile.run` must be unguessable.
    pub fn new(server_id: ServerId, profile: Profile, config: &Config, seed: u64, now: Time) -> Gossip {
        let mut members = MemberTable::default();
        members.put(Arc::new(GossipMember::new(server_id.clone(), Arc::new(profile), now)));
        Gossip::with_members(&server_id, members, config, seed, now)
    }

    /// Creates the state of a node in an existing cluster. All `members` must be `ALIVE`, and include this node.
    pub fn with_members(server_id: &ServerId, members: MemberTable, config: &Config, seed: u64, now: Time) -> Gossip {
        let period = (config.interval / 4).max(MIN_PERIOD);
        let suspect = (config.timeout - config.interval).max(config.timeout / 2).max(period * 4);
        let mut gossip = Gossip {
            own: Arc::clone(members.get(server_id).expect("a node is a member")),
            members,
            contacts: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            lost: VecDeque::new(),
            unknown_nodes: VecDeque::new(),
            probes: probes::FailureDetector::default(),
            rumors: rumors::RumorQueue::default(),
            pulls: pulls::MemberPulls::default(),
            values_digest: Bits(0),
            seq: 0,
            next_load: now,
            next_override: now,
            timing: GossipTiming { period, suspect, refused: suspect / 4, forget: config.forget },
            clock: now,
            lag: Duration::ZERO,
            rng: Rng::new(seed),
            out: Outbox::default(),
        };
        gossip.start_probing();
        gossip
    }

    pub fn own(&self) -> &GossipMember {
        &self.own
    }

    /// All members, including this node.
    pub fn members(&self) -> &MemberTable {
        &self.members
    }

    /// This node's own observations of a member, or `None` if no packet from it has arrived.
    pub fn contact(&self, member: &ServerId) -> Option<&GossipContact> {
        self.contacts.get(member)
    }

    /// Sets the digest of the shared values that is advertised to other members.
    pub fn set_values_digest(&mut self, digest: Bits) {
        self.values_digest = digest;
    }

    /// Answers a request. `resolve` turns the address that the requester names into one that this node may connect to.
    pub fn on_request(&mut self, request: Request, resolve: impl Fn(&Address) -> Address, now: Time) -> Body {
        self.advance(now);
        match request {
            Request::Packet(packet) => Body::GossipAck(Box::new(self.answer_packet(packet))),
            Request::Pull(pull) => Body::GossipPage(Box::new(self.answer_pull(&pull, resolve(&pull.address)))),
        }
    }

    /// Handles the outcome of a [`GossipNotice::SendRequest`].
    pub fn on_answer(&mut self, to: &Address, purpose: GossipPurpose, answer: Result<Body, RequestFailure>, now: Time) {
        self.advance(now);
        match (purpose, answer) {
            (GossipPurpose::Pull, Ok(Body::GossipPage(page))) => self.on_page(to, *page),
            (GossipPurpose::Pull, _) => self.end_pull(to),
            (GossipPurpose::Probe(number), Ok(Body::GossipAck(ack))) => self.on_tcp_ack(number, *ack),
            (GossipPurpose::Probe(number), Err(RequestFailure::Refused)) => self.fail_probe(number, State::Refused),
            (GossipPurpose::Reconnect(id), Ok(Body::GossipAck(ack))) if ack.from == id => self.pull(to.clone()),
            (GossipPurpose::Reconnect(id), Ok(Body::GossipAck(ack))) => self.report_unknown_node(to, &id, ack.from),
            _ => {}
        }
    }

    fn report_unknown_node(&mut self, at: &Address, gone: &ServerId, node: ServerId) {
        if self.members.get(&node).is_some() || self.unknown_nodes.contains(&node) {
            return;
        }
        self.unknown_nodes.push_front(node.clone());
        self.unknown_nodes.truncate(MAX_UNKNOWN_NODES);
        let member = self.members.get(gone).map_or(gone.tag(), |it| it.profile.name.as_str()).to_owned();
        self.out.notice(GossipNotice::UnknownNode { at: at.clone(), node, member });
    }

    /// Takes the next notice, for code that runs this state machine on its own, without a `Node`.
    pub fn poll_notice(&mut self) -> Option<GossipNotice> {
        let Effect::Notice(notice) = self.poll_effect()? else { unreachable!("gossip has no other effects") };
        Some(notice)
    }

    fn advance(&mut self, now: Time) {
        let late = self.deadline().map_or(Duration::ZERO, |due| now.since(due.max(self.now())));
        if late > self.timing.period / 10 {
            self.lag += late;
        }
        self.clock = now - self.lag;
    }

    /// The node's current time, including the lag that `clock` omits.
    fn now(&self) -> Time {
        self.clock + self.lag
    }
}

impl StateMachine for Gossip {
    type Notice = GossipNotice;

    /// `None` until a second member is known.
    fn deadline(&self) -> Option<Time> {
        let steps = self.deadlines.first_key_value().map(|((due, _), _)| *due);
        [steps, self.probes.deadline(), self.rumors.deadline()].into_iter().flatten().min().map(|due| due + self.lag)
    }

    fn tick(&mut self, now: Time) {
        self.advance(now);
        self.run_member_timers();
        self.run_probes();
        self.send_round();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<GossipNotice>> {
        Some(&mut self.out)
    }

    fn check_invariants(&self) {
        self.members.check_invariants();
        assert!(self.members.get(&self.own.server_id).is_some_and(|own| Arc::ptr_eq(own, &self.own)));
        let watched = self.members.iter().filter(|it| it.state != State::Alive && it.server_id != self.own.server_id);
        let mut steps = 0;
        for member in watched {
            assert!(self.deadlines.contains_key(&(member.due, member.server_id.clone())));
            steps += 1;
        }
        assert_eq!(steps, self.deadlines.len(), "each member that is not ALIVE has one step");
    }
}
