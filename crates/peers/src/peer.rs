//! One peer: what is known about it, and whether it is alive.
//!
//! ```text
//!                 answer                     silent for the timeout
//!   UNKNOWN ───────────────> ALIVE ────────────────────────────────> TIMEOUT
//!                            ^  │ goodbye                               │
//!                            │  └────────> LEFT                         │
//!                            └── answer ────┴───────────────────────────┘
//! ```

use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::{Implementation, Occupant, Participation};
use mutirao_wire::third_party::PeerLoad;
use mutirao_wire::time::{Seconds, Time, micros};
use mutirao_wire::{Address, Learnt, LoadReport, NodeEntry, Permille, Presence, Score, ServerId, Status};

use super::heartbeat::Heartbeat;
use super::registry::{LoadError, Probes};

/// A new round-trip time has a weight of one part in this many (RFC 6298, section 2).
const RTT_WEIGHT: u64 = 8;

/// The assumed CPU use of a peer that does not report it, in thousandths: like a peer that is half busy.
const UNKNOWN_CPU: u64 = 500;

/// What gossip says about a peer in a large cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Hearsay {
    pub is_live: bool,
    pub load: LoadReport,
}

/// A peer in the registry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Peer {
    /// The address at which this node calls it.
    pub address: Address,
    pub(crate) learnt: Learnt,
    /// Whether the operator has named the address, with `--peer` or `node member join`.
    pub is_named: bool,
    /// The master that belongs at the address. `None`: whoever answers is accepted.
    pub occupant: Option<Occupant>,
    /// Whether the heartbeats on the current connection hide that this node is a master.
    pub is_masked: bool,
    /// The master of another cluster that answers at the address, and the reason for people.
    pub(crate) refusal: Option<(ServerId, String)>,
    /// The id in its last answer.
    pub server_id: Option<ServerId>,
    /// What a native peer says about itself.
    pub presence: Option<Box<Presence>>,
    pub status: Status,
    /// Whether this peer is this node itself. If so, it is neither called nor shown.
    pub is_self: bool,
    /// Whether the last connection led to this node's port number at an address of this machine.
    pub(crate) is_own_port: bool,
    /// The time of its last answer.
    pub seen: Option<Time>,
    /// The start of its silence, for the timeout: the last answer, or later if this process was suspended.
    pub(crate) silent: Time,
    /// Since when it is not ALIVE.
    pub(crate) gone: Time,
    /// The smoothed round-trip time in microseconds.
    pub(crate) rtt_us: Option<u64>,
    /// The last problem with this peer, until it answers.
    pub trouble: Option<String>,
    /// Whether it accepted the last connection but did not answer the heartbeat.
    pub(crate) mute: bool,
    /// Whether it has closed a connection instead of answering the heartbeat.
    pub(crate) has_hung_up: bool,
    /// Whether it has answered a heartbeat with ALIVE, and not only with some line.
    pub(crate) has_said_alive: bool,
    /// Whether it sends tasks or other lines unasked.
    pub(crate) pushes: bool,
    /// What it has done that shows that it works, such as "gives this worker tasks".
    pub(crate) deed: Option<&'static str>,
    /// The name that a peer without a presence has given, and its id at that time. It is only shown.
    pub(crate) label: Option<(ServerId, String)>,
    /// Why loans with such a master will fail, although it answers.
    pub remark: Option<String>,
    pub(crate) beat: Heartbeat,
    pub(crate) hearsay: Option<Hearsay>,
    pub(crate) probes: Probes,
    /// When the registry checks it next. Always equal to its time in the registry's agenda.
    pub(crate) armed: Time,
}

impl Peer {
    pub(crate) fn new(address: Address, learnt: Learnt, beat: Heartbeat, now: Time) -> Peer {
        Peer {
            address,
            learnt,
            is_named: false,
            occupant: None,
            is_masked: false,
            refusal: None,
            server_id: None,
            presence: None,
            status: Status::Unknown,
            is_self: false,
            is_own_port: false,
            seen: None,
            silent: now,
            gone: now,
            rtt_us: None,
            trouble: None,
            mute: false,
            has_hung_up: false,
            has_said_alive: false,
            pushes: false,
            deed: None,
            label: None,
            remark: None,
            beat,
            hearsay: None,
            probes: Probes::default(),
            armed: Time::FAR,
        }
    }

    /// Whether the node says that it listens on the loopback of another machine. Unless it also answers as a native
    /// node, this row reaches only its port for heartbeats, where no client or worker may be sent.
    pub(crate) fn cannot_reach(&self, node: &Presence) -> bool {
        node.address.is_loopback() && !self.address.is_loopback()
    }

    /// Records an answer that came `rtt` after its request. Returns whether the peer was not ALIVE before.
    pub(crate) fn answered(&mut self, rtt: Duration, now: Time) -> bool {
        let sample = micros(rtt);
        // The last sample of a spared peer may be minutes old.
        self.rtt_us = Some(match self.rtt_us.filter(|_| !self.beat.is_spared()) {
            None => sample,
            Some(old) => (old.saturating_mul(RTT_WEIGHT - 1).saturating_add(sample)) / RTT_WEIGHT,
        });
        if self.is_stranger() {
            self.beat.leave_room(now);
        }
        self.seen = Some(now);
        self.silent = now;
        self.trouble = None;
        self.mute = false;
        self.remark = None;
        std::mem::replace(&mut self.status, Status::Alive) != Status::Alive
    }

    /// Spares it the heartbeats if gossip agrees with its status. The load is then that of gossip, because one from a
    /// rare heartbeat would stay long after it has changed.
    pub(crate) fn follow_hearsay(&mut self) {
        let agreed = self.hearsay.filter(|it| !self.is_self && it.is_live == (self.status == Status::Alive));
        self.beat.spare(agreed.map(|it| it.is_live));
        if let (Some(hearsay), Some(presence)) = (agreed, &mut self.presence) {
            presence.load = hearsay.load;
        }
    }

    /// The open connection, unless it may lead to a master of another cluster.
    pub(crate) fn link(&self) -> Option<LinkId> {
        self.beat.open_link().filter(|_| !self.is_masked)
    }

    /// Whether it has not identified itself as a native node.
    pub fn is_stranger(&self) -> bool {
        self.presence.is_none()
    }

    /// Whether it does not describe itself, or has shown that it only copies the form of native heartbeats.
    pub fn is_third_party(&self) -> bool {
        self.is_stranger() || self.probes.implementation == Implementation::ThirdParty
    }

    /// Whether it has answered `HELLO` as a native node.
    pub fn is_native(&self) -> bool {
        self.probes.implementation == Implementation::Native
    }

    /// Whether it may serve calls and the other tasks of native masters. A third-party program must offer a service.
    pub(crate) fn serves_native_tasks(&self) -> bool {
        let Some(presence) = &self.presence else { return false };
        let says_no_group = Participation::of(&presence.server_id, &presence.group_presence) == Participation::None;
        let is_doubtful = says_no_group && self.probes.awaits_hello() && !self.is_native();
        !(self.is_third_party() || is_doubtful) || !presence.services.is_empty()
    }

    /// Whether it is a native master of which this node reaches only the port for heartbeats.
    pub fn serves_only_heartbeats(&self) -> bool {
        self.probes.load == Some(Err(LoadError::Forbidden))
    }

    /// Its load, from its last answer to `LOAD` or else from its heartbeats.
    pub(crate) fn load(&self) -> Option<PeerLoad> {
        let in_heartbeat = self.presence.as_ref().map(|presence| presence.load);
        match &self.probes.load {
            Some(Ok(load)) if self.is_third_party() => Some(*load),
            Some(Err(LoadError::Invalid(_) | LoadError::Unreachable)) if self.is_third_party() => None,
            // Fields that a heartbeat lacks are read as zero.
            _ if self.is_third_party() && in_heartbeat == Some(LoadReport::default()) => None,
            _ => in_heartbeat.map(PeerLoad::from),
        }
    }

    /// Its score as seen from this node.
    pub(crate) fn score(&self) -> Score {
        let cpu = self.load().and_then(|load| load.cpu).unwrap_or(Permille::new(UNKNOWN_CPU));
        Score::of(cpu, Duration::from_micros(self.rtt_us.unwrap_or_default()))
    }

    /// Whether it is a configured peer that accepts connections but has never answered a heartbeat. It may still
    /// understand other messages.
    pub(crate) fn answers_no_heartbeat(&self) -> bool {
        self.mute && self.learnt == Learnt::Configured && self.server_id.is_none() && !self.is_self
    }

    /// Whether a worker may put its id and port into its heartbeats to this peer. Some masters need them there. But a
    /// master that neither answers nor hangs up may take that connection for a second worker, and push tasks into it.
    pub fn may_hear_worker(&self) -> bool {
        self.is_stranger() && (self.seen.is_some() || self.has_hung_up)
    }

    /// Whether such a heartbeat must omit `SERVER_UUID`. A port that knows no heartbeats would take it for the owner of a
    /// borrowed worker. A master that needs the key keeps hanging up, and then gets it.
    pub fn may_mistake_sender(&self) -> bool {
        self.seen.is_none() && self.beat.has_untried_forms()
    }

    /// Records that the peer is gone, with this status.
    pub(crate) fn lost(&mut self, status: Status, now: Time) {
        debug_assert_ne!(status, Status::Alive);
        self.gone = now;
        self.status = status;
    }

    /// When its silence makes it TIMEOUT.
    pub(crate) fn timeout_due(&self, timeout: Duration) -> Time {
        let is_asked = !self.beat.is_quiet() && !self.beat.is_spared();
        if self.status == Status::Alive && is_asked { self.silent + timeout } else { Time::FAR }
    }

    /// When to forget it. Only discovered peers that are not ALIVE are forgotten.
    pub(crate) fn forget_due(&self, forget: Duration) -> Time {
        let may = self.learnt != Learnt::Configured && self.status != Status::Alive;
        if may { self.gone + forget } else { Time::FAR }
    }

    /// When the registry must check it next.
    pub(crate) fn due(&self, timeout: Duration, forget: Duration) -> Time {
        self.timeout_due(timeout).min(self.forget_due(forget)).min(self.beat.deadline()).min(self.probes.deadline())
    }

    /// Its key in the registry: its id, or its address if the id is unknown.
    pub(crate) fn key(&self) -> String {
        self.server_id.as_ref().map_or_else(|| self.address.to_string(), |id| id.as_str().to_owned())
    }

    /// Its name, if the node that now answers has given one.
    pub fn name(&self) -> Option<&str> {
        let label = self.label.as_ref().filter(|(id, _)| self.server_id.as_ref() == Some(id));
        self.presence.as_ref().map(|presence| &*presence.name).or(label.map(|(_, name)| &**name))
    }

    pub(crate) fn view(&self, timeout: Duration, now: Time) -> NodeEntry {
        let presence = self.presence.as_deref();
        let load = self.load().map(|load| load.report());
        let rtt = self.rtt_us.map(Duration::from_micros);
        NodeEntry {
            key: self.key(),
            server_id: self.server_id.clone(),
            name: self.name().map(str::to_owned),
            address: self.address.clone(),
            // Clients, the proxy and HTTP send work to the peers that have this role.
            role: if self.serves_native_tasks() { presence.map(|presence| presence.role) } else { None },
            group: presence.map(|presence| presence.group.clone()),
            group_id: presence.and_then(|presence| presence.group_presence.group_id.clone()),
            leads: self.status == Status::Alive
                && presence.is_some_and(|it| it.group_presence.leader.as_ref() == Some(&it.server_id)),
            status: if self.deed_without_answer().is_some() { Status::Alive } else { self.status },
            last_seen: self.seen.map(|seen| now.since(seen)),
            rtt,
            load,
            score: load.and(rtt).map(|_| self.score()),
            learnt: self.learnt,
            reason: self.reason(timeout, now),
        }
    }

    /// What shows that it is alive, if it has never answered a heartbeat.
    fn deed_without_answer(&self) -> Option<&'static str> {
        self.deed.filter(|_| self.status == Status::Unknown && self.is_stranger())
    }

    /// Explains its status in one sentence.
    fn reason(&self, timeout: Duration, now: Time) -> String {
        if let Some((_, reason)) = &self.refusal {
            return reason.clone();
        }
        if let Some(deed) = self.deed_without_answer() {
            return format!("it has answered no heartbeat, but it {deed}");
        }
        let since = self.seen.map(|seen| Seconds(now.since(seen)));
        let trouble = match (&self.trouble, self.beat.link()) {
            (Some(trouble), _) => trouble.as_str(),
            (None, Some(_)) => "connecting",
            (None, None) => "not called yet",
        };
        match (self.status, since) {
            (Status::Alive, Some(_)) if self.beat.is_quiet() => {
                "connected; it gets no heartbeats, because it answers them with tasks".to_owned()
            }
            // Any answer shows that a foreign program is alive. Users see what is wrong with it.
            (Status::Alive, Some(since)) if self.is_stranger() && self.trouble.is_some() => {
                format!("answered {since} s ago; {trouble}")
            }
            (Status::Alive, Some(since)) => match (&self.remark, &self.probes.load) {
                (Some(remark), _) => format!("answered {since} s ago; {remark}"),
                (None, Some(Err(LoadError::Invalid(mistake)))) => {
                    format!("answered {since} s ago; its answer to LOAD is invalid: {mistake}")
                }
                (None, Some(Err(LoadError::Unanswered))) => {
                    format!("answered {since} s ago; it reports no load when LOAD is sent on a second connection")
                }
                (None, _) => format!("answered {since} s ago"),
            },
            (Status::Timeout, Some(since)) => {
                format!("no answer for {since} s, the timeout is {} s; {trouble}", Seconds(timeout))
            }
            (Status::Left, _) => format!("said goodbye {} s ago", Seconds(now.since(self.gone))),
            _ => format!("has never answered; {trouble}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(n: u64) -> Time {
        Time::ZERO + Duration::from_secs(n)
    }

    fn peer() -> Peer {
        let timeout = Duration::from_secs(6);
        let beat = Heartbeat::new(Duration::from_secs(2), timeout, Time::ZERO);
        Peer::new("127.0.0.1:9102".parse().unwrap(), Learnt::Configured, beat, Time::ZERO)
    }

    #[test]
    fn the_round_trip_is_smoothed_by_an_eighth() {
        let mut peer = peer();
        assert!(peer.answered(Duration::from_millis(80), second(1)));
        assert_eq!(peer.rtt_us, Some(80_000), "the first sample stands alone");
        assert!(!peer.answered(Duration::from_millis(160), second(2)));
        assert_eq!(peer.rtt_us, Some(90_000));
        peer.answered(Duration::from_millis(10), second(3));
        assert_eq!(peer.rtt_us, Some(80_000));
    }

    #[test]
    fn each_status_has_its_own_true_reason() {
        let timeout = Duration::from_secs(6);
        let mut peer = peer();
        assert_eq!(peer.reason(timeout, second(0)), "has never answered; not called yet");
        peer.trouble = Some("connection refused".to_owned());
        assert_eq!(peer.reason(timeout, second(0)), "has never answered; connection refused");
        peer.answered(Duration::ZERO, second(1));
        assert_eq!(peer.reason(timeout, second(3)), "answered 2.0 s ago");
        peer.lost(Status::Timeout, second(7));
        peer.trouble = Some("connection refused".to_owned());
        let expected = "no answer for 7.0 s, the timeout is 6.0 s; connection refused";
        assert_eq!(peer.reason(timeout, second(8)), expected);
        peer.lost(Status::Left, second(9));
        assert_eq!(peer.reason(timeout, second(12)), "said goodbye 3.0 s ago");
    }

    #[test]
    fn a_peer_that_is_gone_does_not_lead() {
        let server_id = ServerId::new("leader").unwrap();
        let mut peer = peer();
        peer.presence = Some(Box::new(Presence {
            server_id: server_id.clone(),
            name: "leader".to_owned(),
            address: peer.address.clone(),
            role: mutirao_wire::Role::Master,
            group: "default".to_owned(),
            group_presence: mutirao_wire::GroupPresence { leader: Some(server_id), ..Default::default() },
            load: LoadReport::default(),
            services: Vec::new(),
        }));
        peer.answered(Duration::ZERO, second(1));
        assert!(peer.view(Duration::ZERO, second(1)).leads);
        for status in [Status::Timeout, Status::Left] {
            peer.lost(status, second(7));
            assert!(!peer.view(Duration::ZERO, second(7)).leads);
        }
    }

    #[test]
    fn only_who_was_learnt_and_is_gone_is_forgotten_counted_from_when_it_went() {
        let forget = Duration::from_secs(600);
        let mut peer = peer();
        assert_eq!(peer.forget_due(forget), Time::FAR, "configured");
        peer.learnt = Learnt::Heartbeat;
        assert_eq!(peer.forget_due(forget), second(600));
        peer.answered(Duration::ZERO, second(1));
        assert_eq!(peer.forget_due(forget), Time::FAR, "ALIVE");
        peer.lost(Status::Timeout, second(7));
        assert_eq!(peer.forget_due(forget), second(607));
    }
}
