//! Gossip: which masters exist, what they offer, and whether they are alive. The protocol is SWIM (Das, Gupta and
//! Motivala, 2002) with anti-entropy over TCP.
//!
//! Members are known by their [`ServerId`]. The node passes in addresses to join, datagrams, requests, the outcomes of
//! requests, and its own [`Profile`]; it carries out the [`Notice`]s. Invalid input is dropped and changes nothing.
//!
//! ```text
//!   ALIVE ── a probe fails ──> SUSPECT or REFUSED ── no refutation in time ──> TIMEOUT ──> forgotten
//!     ^                               │                                           │
//!     └───────────────────────────────┴──── the member raises its incarnation ────┘
//! ```
//!
//! Every node runs the timer of a suspicion itself, and never takes `TIMEOUT` from another. So a node that was slow or
//! cut off cannot make the others drop a member.
//!
//! `members` is the table, `merge` changes it, `probes` detects failures, `rumors` spreads changes, `pulls` repairs
//! what rumors have missed, and `packets` sends and admits packets.

mod members;
mod merge;
mod packets;
mod probes;
mod pulls;
mod rumors;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

pub use members::{Member, Members};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::requests::Unanswered;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Config, Effect, Outbox, StateMachine};
use mutirao_wire::gossip::{Bits, Packet, Profile, Request, State, ValueNote};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ServerId};
pub(crate) use packets::Contact;

/// The shortest time between two probes, however short the heartbeat interval is.
const MIN_PERIOD: Duration = Duration::from_millis(50);

/// The most strangers that are remembered, so that each is reported once.
const MAX_STRANGERS: usize = 64;

/// What [`Gossip`] asks of the node, or tells it.
#[derive(Debug)]
pub enum Notice {
    /// Send a datagram.
    Send { to: std::net::SocketAddr, packet: Packet },
    /// Send a request over TCP, and pass its outcome to [`Gossip::answered`].
    Ask { to: Address, request: Request, purpose: Purpose },
    /// Another member is new, or its state or profile has changed.
    Changed { before: Option<Arc<Member>>, after: Arc<Member> },
    /// A member that was gone for `--forget` is removed.
    Forgotten(Arc<Member>),
    /// The member at this address has these versions of shared values.
    Values { at: Address, notes: Vec<ValueNote> },
    /// The shared values of the member at this address have this digest.
    ValuesDigest { at: Address, digest: Bits },
    /// A node that is no member answers at the address of the member with this name, which is gone.
    Stranger { at: Address, stranger: ServerId, member: String },
    /// Call [`Gossip::describe`].
    Describe,
}

/// Why a request was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The probe with this number.
    Probe(u64),
    /// To find out whether this member is back.
    Reconnect(ServerId),
    News,
    Pull,
}

/// The gossip of one master.
#[derive(Debug)]
pub struct Gossip {
    /// This node, as it is in `members`.
    own: Arc<Member>,
    members: Members,
    /// The members from which packets have come.
    contacts: SortedMap<ServerId, Contact>,
    /// The next step for each member that is not `ALIVE`.
    agenda: SortedMap<(Time, ServerId), merge::Step>,
    /// Some forgotten members. They are still called, so that a partition of any length heals.
    lost: VecDeque<Arc<Member>>,
    /// The latest nodes that [`Notice::Stranger`] has named.
    strangers: VecDeque<ServerId>,
    probes: probes::Probes,
    rumors: rumors::Rumors,
    pulls: pulls::Pulls,
    values_digest: Bits,
    /// The `SEQ` of the last packet.
    seq: u64,
    /// When a change of the load may next be announced.
    next_load: Time,
    /// When another run with this node's id may next be overridden.
    next_override: Time,
    timing: Timing,
    /// The time of the timers. It stands still while this process is late, so its own delays never count as silence.
    clock: Time,
    /// How far `clock` is behind the time of the node.
    lag: Duration,
    rng: Rng,
    out: Outbox<Notice>,
}

#[derive(Clone, Copy, Debug)]
struct Timing {
    /// Between two probes.
    period: Duration,
    /// From `SUSPECT` to `TIMEOUT`. A member may be silent about as long as between heartbeats.
    suspect: Duration,
    /// From `REFUSED` to `TIMEOUT`. A slow process still accepts connections, so this can be short.
    refused: Duration,
    forget: Duration,
}

impl Gossip {
    /// A node that knows only itself. `profile.run` must be unguessable.
    pub fn new(server_id: ServerId, profile: Profile, config: &Config, seed: u64, now: Time) -> Gossip {
        let mut members = Members::default();
        members.put(Arc::new(Member::new(server_id.clone(), Arc::new(profile), now)));
        Gossip::among(&server_id, members, config, seed, now)
    }

    /// A node of a cluster that has formed already. All `members` are `ALIVE`, and it is one of them.
    pub fn among(server_id: &ServerId, members: Members, config: &Config, seed: u64, now: Time) -> Gossip {
        let period = (config.interval / 4).max(MIN_PERIOD);
        let suspect = (config.timeout - config.interval).max(config.timeout / 2).max(period * 4);
        let mut gossip = Gossip {
            own: Arc::clone(members.get(server_id).expect("a node is a member")),
            members,
            contacts: SortedMap::new(),
            agenda: SortedMap::new(),
            lost: VecDeque::new(),
            strangers: VecDeque::new(),
            probes: probes::Probes::default(),
            rumors: rumors::Rumors::default(),
            pulls: pulls::Pulls::default(),
            values_digest: Bits(0),
            seq: 0,
            next_load: now,
            next_override: now,
            timing: Timing { period, suspect, refused: suspect / 4, forget: config.forget },
            clock: now,
            lag: Duration::ZERO,
            rng: Rng::new(seed),
            out: Outbox::default(),
        };
        gossip.start_probing();
        gossip
    }

    pub fn own(&self) -> &Member {
        &self.own
    }

    /// All members, including this node.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// `None` if no packet of this member has arrived.
    pub fn contact(&self, member: &ServerId) -> Option<&Contact> {
        self.contacts.get(member)
    }

    /// Sets the digest of the shared values that other members are told.
    pub fn set_values_digest(&mut self, digest: Bits) {
        self.values_digest = digest;
    }

    /// Answers a request. `callable` turns the address that the asker names into one that this node may call.
    pub fn asked(&mut self, request: Request, callable: impl Fn(&Address) -> Address, now: Time) -> Body {
        self.advance(now);
        match request {
            Request::Packet(packet) => Body::GossipAck(Box::new(self.answer_packet(packet))),
            Request::Pull(pull) => Body::GossipPage(Box::new(self.answer_pull(&pull, callable(&pull.address)))),
        }
    }

    /// Handles the outcome of a [`Notice::Ask`].
    pub fn answered(&mut self, to: &Address, purpose: Purpose, answer: Result<Body, Unanswered>, now: Time) {
        self.advance(now);
        match (purpose, answer) {
            (Purpose::Pull, Ok(Body::GossipPage(page))) => self.take_page(to, *page),
            (Purpose::Pull, _) => self.end_pull(to),
            (Purpose::Probe(number), Ok(Body::GossipAck(ack))) => self.acked_over_tcp(number, *ack),
            (Purpose::Probe(number), Err(Unanswered::Refused)) => self.fail_probe(number, State::Refused),
            (Purpose::Reconnect(id), Ok(Body::GossipAck(ack))) if ack.from == id => self.pull(to.clone()),
            (Purpose::Reconnect(id), Ok(Body::GossipAck(ack))) => self.report_stranger(to, &id, ack.from),
            _ => {}
        }
    }

    fn report_stranger(&mut self, at: &Address, gone: &ServerId, stranger: ServerId) {
        if self.members.get(&stranger).is_some() || self.strangers.contains(&stranger) {
            return;
        }
        self.strangers.push_front(stranger.clone());
        self.strangers.truncate(MAX_STRANGERS);
        let member = self.members.get(gone).map_or(gone.tag(), |it| it.profile.name.as_str()).to_owned();
        self.out.notice(Notice::Stranger { at: at.clone(), stranger, member });
    }

    /// The next notice, for a driver other than the node.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        let Effect::Notice(notice) = self.poll_effect()? else { unreachable!("gossip has no other effects") };
        Some(notice)
    }

    /// When [`Gossip::run_timers`] is due. `None` until a second member is known.
    pub fn next_timer(&self) -> Option<Time> {
        let steps = self.agenda.first_key_value().map(|((due, _), _)| *due);
        [steps, self.probes.deadline(), self.rumors.deadline()].into_iter().flatten().min().map(|due| due + self.lag)
    }

    pub fn run_timers(&mut self, now: Time) {
        self.advance(now);
        self.run_steps();
        self.run_probes();
        self.send_news();
    }

    fn advance(&mut self, now: Time) {
        let late = self.next_timer().map_or(Duration::ZERO, |due| now.since(due.max(self.now())));
        if late > self.timing.period / 10 {
            self.lag += late;
        }
        self.clock = now - self.lag;
    }

    /// The time of the node.
    fn now(&self) -> Time {
        self.clock + self.lag
    }
}

impl StateMachine for Gossip {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        self.next_timer()
    }

    fn tick(&mut self, now: Time) {
        self.run_timers(now);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Notice>> {
        Some(&mut self.out)
    }

    fn check_invariants(&self) {
        self.members.check_invariants();
        assert!(self.members.get(&self.own.server_id).is_some_and(|own| Arc::ptr_eq(own, &self.own)));
        let watched = self.members.iter().filter(|it| it.state != State::Alive && it.server_id != self.own.server_id);
        let mut steps = 0;
        for member in watched {
            assert!(self.agenda.contains_key(&(member.due, member.server_id.clone())));
            steps += 1;
        }
        assert_eq!(steps, self.agenda.len(), "each member that is not ALIVE has one step");
    }
}
