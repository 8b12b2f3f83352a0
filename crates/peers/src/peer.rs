//! The registry's entry for one peer: what is known about it, and whether it is alive.
//!
//! A *presence* is the description of itself that a native node puts into its heartbeats and their answers.
//!
//! ```text
//!                 answer                     silent for the timeout
//!   UNKNOWN ───────────────> ALIVE ────────────────────────────────> TIMEOUT
//!                            ^  │ goodbye                               │
//!                            │  └────────> LEFT                         │
//!                            └── answer ────┴───────────────────────────┘
//! ```
//!
//! A LEFT peer that the operator has named is *shown* as TIMEOUT once the timeout has passed since its goodbye. Its state
//! stays LEFT, because nothing has failed: there is no further event, and loans and the group have already reacted.

use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::{ExpectedMaster, Implementation, Participation};
use mutirao_wire::third_party::PeerLoad;
use mutirao_wire::time::{Seconds, Time, micros};
use mutirao_wire::{Address, Learnt, LoadField, LoadReport, NodeEntry, Presence, Score, ServerId, Status};

use super::heartbeat::HeartbeatSender;
use super::registry::{CapabilityProbes, LoadError};

/// The inverse weight of a new sample in the smoothed round-trip time (RFC 6298, section 2).
const RTT_WEIGHT: u64 = 8;

/// A peer's liveness and load according to gossip, in a large cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct GossipStatus {
    pub is_live: bool,
    pub load: LoadReport,
}

/// A peer in the registry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RegistryPeer {
    /// The address at which this node connects to the peer.
    pub address: Address,
    pub(crate) learnt: Learnt,
    /// Whether the operator has named the address, with `--peer` or `mutirao member join`.
    pub is_named: bool,
    /// The master expected at this address. `None` accepts any responder.
    pub occupant: Option<ExpectedMaster>,
    /// Whether the heartbeats on the current connection claim that this node is a worker. That stops a master of
    /// another cluster, which may have taken over the address, from connecting back and joining this cluster.
    pub is_masked: bool,
    /// Set if the master that answers at this address was rejected because it belongs to another cluster: its id, and
    /// the explanation for users.
    pub(crate) refusal: Option<(ServerId, String)>,
    /// The id in the peer's last answer.
    pub server_id: Option<ServerId>,
    /// When the peer first gave that id. Among rows with one id, the earliest has it as its key.
    pub(crate) identified_at: Time,
    /// Whether the peer has answered with this node's id as its `SERVER_ID`, and users were warned of that.
    pub(crate) has_used_own_id: bool,
    /// A native peer's description of itself.
    pub presence: Option<Box<Presence>>,
    pub status: Status,
    /// Whether this peer is this node itself. If so, it is neither contacted nor shown.
    pub is_self: bool,
    /// Whether the last connection led to this node's port number at an address of this machine.
    pub(crate) is_own_port: bool,
    /// The time of the peer's last answer.
    pub last_seen: Option<Time>,
    /// The start of the peer's silence, for the timeout: its last answer, or later if this process was suspended.
    pub(crate) silent_since: Time,
    /// When the peer stopped being ALIVE.
    pub(crate) gone_since: Time,
    /// The smoothed round-trip time in microseconds.
    pub(crate) rtt_us: Option<u64>,
    /// The last error with this peer. Cleared when it answers.
    pub last_error: Option<String>,
    /// Whether the peer accepted the last connection but did not answer the heartbeat.
    pub(crate) left_unanswered: bool,
    /// Whether the peer has closed a connection instead of answering the heartbeat.
    pub(crate) has_disconnected: bool,
    /// Whether the peer has ever answered a heartbeat with a proper ALIVE, rather than with an arbitrary line.
    pub(crate) has_answered_alive: bool,
    /// Whether the peer sends unsolicited tasks or other messages.
    pub(crate) pushes: bool,
    /// Observed activity that shows that the peer works, such as "gives this worker tasks".
    pub(crate) activity: Option<&'static str>,
    /// The name given by a peer without a `presence`, and its id at that time. It is only for display.
    pub(crate) label: Option<(ServerId, String)>,
    /// Why loans with this third-party master will fail, although it answers.
    pub remark: Option<String>,
    pub(crate) heartbeat: HeartbeatSender,
    pub(crate) gossip_status: Option<GossipStatus>,
    pub(crate) probes: CapabilityProbes,
    /// When the registry checks the peer next. Always equal to its entry in the registry's deadline queue.
    pub(crate) due_at: Time,
}

impl RegistryPeer {
    pub(crate) fn new(address: Address, learnt: Learnt, heartbeat: HeartbeatSender, now: Time) -> RegistryPeer {
        RegistryPeer {
            address,
            learnt,
            is_named: false,
            occupant: None,
            is_masked: false,
            refusal: None,
            server_id: None,
            identified_at: now,
            has_used_own_id: false,
            presence: None,
            status: Status::Unknown,
            is_self: false,
            is_own_port: false,
            last_seen: None,
            silent_since: now,
            gone_since: now,
            rtt_us: None,
            last_error: None,
            left_unanswered: false,
            has_disconnected: false,
            has_answered_alive: false,
            pushes: false,
            activity: None,
            label: None,
            remark: None,
            heartbeat,
            gossip_status: None,
            probes: CapabilityProbes::default(),
            due_at: Time::FAR,
        }
    }

    /// Whether the peer advertises a loopback address although it is on another machine, so that the address is
    /// unreachable from here. Unless the peer also answers `HELLO` as a native node, `self.address` is then only its
    /// heartbeat port, to which no client or worker may be sent.
    pub(crate) fn cannot_reach(&self, node: &Presence) -> bool {
        node.address.is_loopback() && !self.address.is_loopback()
    }

    /// Records an answer with round-trip time `rtt`. Returns whether the peer has just become ALIVE.
    pub(crate) fn on_answer(&mut self, rtt: Duration, now: Time) -> bool {
        let sample = micros(rtt);
        // While heartbeats are suppressed, the last sample may be minutes old, so replace the average instead of
        // smoothing it.
        self.rtt_us = Some(match self.rtt_us.filter(|_| !self.heartbeat.is_suppressed()) {
            None => sample,
            Some(old) => (old.saturating_mul(RTT_WEIGHT - 1).saturating_add(sample)) / RTT_WEIGHT,
        });
        if self.has_no_presence() {
            self.heartbeat.delay_next(now);
        }
        self.last_seen = Some(now);
        self.silent_since = now;
        self.last_error = None;
        self.left_unanswered = false;
        self.remark = None;
        std::mem::replace(&mut self.status, Status::Alive) != Status::Alive
    }

    /// Suppresses heartbeats if gossip agrees with this entry on whether the peer is alive. The peer's load then comes
    /// from gossip, because a value from a rare heartbeat would go stale.
    pub(crate) fn apply_gossip_status(&mut self) {
        let agreed = self.gossip_status.filter(|it| !self.is_self && it.is_live == (self.status == Status::Alive));
        self.heartbeat.suppress(agreed.map(|it| it.is_live));
        if let (Some(gossip_status), Some(presence)) = (agreed, &mut self.presence) {
            presence.load = gossip_status.load;
        }
    }

    /// The open connection, unless it may lead to a master of another cluster.
    pub(crate) fn link(&self) -> Option<LinkId> {
        self.heartbeat.open_link().filter(|_| !self.is_masked)
    }

    /// Whether the peer has not identified itself as a native node.
    pub fn has_no_presence(&self) -> bool {
        self.presence.is_none()
    }

    /// Whether the peer does not describe itself, or has shown that it only copies the form of native heartbeats.
    pub fn is_third_party(&self) -> bool {
        self.has_no_presence() || self.probes.implementation == Implementation::ThirdParty
    }

    /// Whether the peer has answered `HELLO` as a native node.
    pub fn is_native(&self) -> bool {
        self.probes.implementation == Implementation::Native
    }

    /// The peer's protocol number, if it has answered `HELLO` with another one than this node's.
    pub fn other_protocol(&self) -> Option<mutirao_wire::Protocol> {
        self.probes.protocol.is_other().then_some(self.probes.protocol)
    }

    /// Whether the peer may be sent calls and the other requests that native masters serve. A third-party program
    /// qualifies only if it advertises a service.
    pub(crate) fn serves_native_tasks(&self) -> bool {
        let Some(presence) = &self.presence else { return false };
        let says_no_group =
            Participation::from_presence(&presence.server_id, &presence.group_presence) == Participation::None;
        let is_doubtful = says_no_group && self.probes.awaits_hello() && !self.is_native();
        !(self.is_third_party() || is_doubtful) || !presence.services.is_empty()
    }

    /// Whether the peer is a native master, but only its heartbeat port is reachable.
    pub fn serves_only_heartbeats(&self) -> bool {
        self.probes.load == Some(Err(LoadError::Forbidden))
    }

    /// The peer's load, from its last answer to `LOAD` or else from its heartbeats.
    pub(crate) fn load(&self) -> Option<PeerLoad> {
        let in_heartbeat = self.presence.as_ref().map(|presence| presence.load);
        match &self.probes.load {
            Some(Ok(load)) if self.is_third_party() => Some(*load),
            Some(Err(LoadError::Invalid(_) | LoadError::Unreachable)) if self.is_third_party() => None,
            // A program that copies the form of native heartbeats often fills it with zeros, which are no report.
            _ if self.is_third_party() && in_heartbeat == Some(LoadReport::default()) => None,
            _ => in_heartbeat.map(|load| PeerLoad::from_report(load, &self.probes.omitted)),
        }
    }

    /// The peer's score as seen from this node, which ranks it among peers by its CPU load and round-trip time.
    pub(crate) fn score(&self) -> Score {
        let cpu = self.load().unwrap_or_default().report().cpu;
        Score::of(cpu, Duration::from_micros(self.rtt_us.unwrap_or_default()))
    }

    /// Whether the peer is a configured peer that accepts connections but has never answered a heartbeat. It may still
    /// understand other messages.
    pub(crate) fn answers_no_heartbeat(&self) -> bool {
        self.left_unanswered && self.learnt == Learnt::Configured && self.server_id.is_none() && !self.is_self
    }

    /// Whether a worker may put its id and port into its heartbeats to this third-party master, as some masters
    /// require. They are sent only once the master has answered a heartbeat or disconnected on one. A master that does
    /// neither may mistake the heartbeat connection for a second worker, and push tasks into it.
    pub fn may_send_worker_id(&self) -> bool {
        self.has_no_presence() && (self.last_seen.is_some() || self.has_disconnected)
    }

    /// Whether a worker's heartbeat must omit `SERVER_UUID`. A master without heartbeat support would read that field
    /// as the owner of a borrowed worker. A master that requires the field keeps disconnecting, and is sent it once all
    /// heartbeat formats have been tried.
    pub fn may_mistake_sender(&self) -> bool {
        self.last_seen.is_none() && self.heartbeat.has_untried_forms()
    }

    /// Records that the peer is gone, with this status.
    pub(crate) fn mark_lost(&mut self, status: Status, now: Time) {
        debug_assert_ne!(status, Status::Alive);
        self.gone_since = now;
        self.status = status;
    }

    /// When the peer becomes TIMEOUT if it stays silent.
    pub(crate) fn timeout_due(&self, timeout: Duration) -> Time {
        let is_asked = !self.heartbeat.is_paused() && !self.heartbeat.is_suppressed();
        if self.status == Status::Alive && is_asked { self.silent_since + timeout } else { Time::FAR }
    }

    /// When a LEFT peer begins to be shown as TIMEOUT. `None` if it never will be.
    pub(crate) fn left_until(&self, timeout: Duration) -> Option<Time> {
        (self.status == Status::Left && self.is_named).then(|| self.gone_since + timeout)
    }

    /// The status that users see.
    pub(crate) fn shown_status(&self, timeout: Duration, now: Time) -> Status {
        if self.activity_without_answer().is_some() {
            Status::Alive
        } else if self.left_until(timeout).is_some_and(|until| until <= now) {
            Status::Timeout
        } else {
            self.status
        }
    }

    /// The values of the load that the peer has not reported.
    fn unreported(&self) -> Vec<LoadField> {
        let is_known = self.last_seen.is_some() || self.presence.is_some();
        if is_known { self.load().unwrap_or_default().unreported() } else { Vec::new() }
    }

    /// When to forget the peer. Only discovered peers that are not ALIVE are forgotten.
    pub(crate) fn forget_due(&self, forget: Duration) -> Time {
        let is_forgettable = self.learnt != Learnt::Configured && self.status != Status::Alive;
        if is_forgettable { self.gone_since + forget } else { Time::FAR }
    }

    /// When the registry must check the peer next.
    pub(crate) fn due(&self, timeout: Duration, forget: Duration) -> Time {
        self.timeout_due(timeout)
            .min(self.forget_due(forget))
            .min(self.heartbeat.deadline())
            .min(self.probes.deadline())
    }

    /// The peer's key in the registry, unless another row has it: its id, or its address if the id is unknown.
    pub(crate) fn key(&self) -> String {
        self.server_id.as_ref().map_or_else(|| self.address.to_string(), |id| id.as_str().to_owned())
    }

    /// The peer's name, if the node that now answers has given one.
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
            // Clients, the proxy and HTTP choose where to send work by a peer's role, so omit it if the peer cannot
            // serve native tasks.
            role: if self.serves_native_tasks() { presence.map(|presence| presence.role) } else { None },
            group: presence.map(|presence| presence.group.clone()),
            group_id: presence.and_then(|presence| presence.group_presence.group_id.clone()),
            leads: self.status == Status::Alive
                && presence.is_some_and(|it| it.group_presence.leader.as_ref() == Some(&it.server_id)),
            status: self.shown_status(timeout, now),
            last_seen: self.last_seen.map(|seen| now.since(seen)),
            rtt,
            load,
            score: load.and(rtt).map(|_| self.score()),
            learnt: self.learnt,
            reason: self.reason(timeout, now),
            stopped_cleanly: self.status == Status::Left,
            unreported: self.unreported(),
            is_drained: false,
        }
    }

    /// The activity that shows that the peer is alive, if it has never answered a heartbeat.
    fn activity_without_answer(&self) -> Option<&'static str> {
        self.activity.filter(|_| self.status == Status::Unknown && self.has_no_presence())
    }

    /// Explains the peer's status in one sentence.
    fn reason(&self, timeout: Duration, now: Time) -> String {
        if let Some((_, reason)) = &self.refusal {
            return reason.clone();
        }
        if let Some(activity) = self.activity_without_answer() {
            return format!("the peer does not answer heartbeats, but it {activity}");
        }
        let since = self.last_seen.map(|seen| Seconds(now.since(seen)));
        let last_error = match (&self.last_error, self.heartbeat.link()) {
            (Some(last_error), _) => last_error.as_str(),
            (None, Some(_)) => "connecting",
            (None, None) => "not contacted yet",
        };
        match (self.status, since) {
            (Status::Alive, Some(_)) if self.heartbeat.is_paused() => {
                "connected; heartbeats are off, because the peer answers them with tasks".to_owned()
            }
            // Any answer shows that a third-party program is alive, but users should also see what was wrong with it.
            (Status::Alive, Some(since)) if self.has_no_presence() && self.last_error.is_some() => {
                format!("answered {since} s ago; {last_error}")
            }
            (Status::Alive, Some(since)) => match (&self.remark, &self.probes.load) {
                (Some(remark), _) => format!("answered {since} s ago; {remark}"),
                (None, Some(Err(LoadError::Invalid(mistake)))) => {
                    format!("answered {since} s ago; its answer to LOAD is invalid: {mistake}")
                }
                (None, Some(Err(LoadError::Unanswered))) => {
                    format!("answered {since} s ago; its load is unknown: LOAD got no answer on a second connection")
                }
                (None, _) => format!("answered {since} s ago"),
            },
            (Status::Timeout, Some(since)) => {
                format!("no answer for {since} s, the timeout is {} s; {last_error}", Seconds(timeout))
            }
            (Status::Left, _) => format!("shut down {} s ago", Seconds(now.since(self.gone_since))),
            _ => format!("has never answered; {last_error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(n: u64) -> Time {
        Time::ZERO + Duration::from_secs(n)
    }

    fn peer() -> RegistryPeer {
        let timeout = Duration::from_secs(6);
        let heartbeat = HeartbeatSender::new(Duration::from_secs(2), timeout, Time::ZERO);
        RegistryPeer::new("127.0.0.1:9102".parse().unwrap(), Learnt::Configured, heartbeat, Time::ZERO)
    }

    #[test]
    fn the_round_trip_is_smoothed_by_an_eighth() {
        let mut peer = peer();
        assert!(peer.on_answer(Duration::from_millis(80), second(1)));
        assert_eq!(peer.rtt_us, Some(80_000), "the first sample stands alone");
        assert!(!peer.on_answer(Duration::from_millis(160), second(2)));
        assert_eq!(peer.rtt_us, Some(90_000));
        peer.on_answer(Duration::from_millis(10), second(3));
        assert_eq!(peer.rtt_us, Some(80_000));
    }

    #[test]
    fn each_status_has_an_accurate_explanation() {
        let timeout = Duration::from_secs(6);
        let mut peer = peer();
        assert_eq!(peer.reason(timeout, second(0)), "has never answered; not contacted yet");
        peer.last_error = Some("connection refused".to_owned());
        assert_eq!(peer.reason(timeout, second(0)), "has never answered; connection refused");
        peer.on_answer(Duration::ZERO, second(1));
        assert_eq!(peer.reason(timeout, second(3)), "answered 2.0 s ago");
        peer.mark_lost(Status::Timeout, second(7));
        peer.last_error = Some("connection refused".to_owned());
        let expected = "no answer for 7.0 s, the timeout is 6.0 s; connection refused";
        assert_eq!(peer.reason(timeout, second(8)), expected);
        peer.mark_lost(Status::Left, second(9));
        assert_eq!(peer.reason(timeout, second(12)), "shut down 3.0 s ago");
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
        peer.on_answer(Duration::ZERO, second(1));
        assert!(peer.view(Duration::ZERO, second(1)).leads);
        for status in [Status::Timeout, Status::Left] {
            peer.mark_lost(status, second(7));
            assert!(!peer.view(Duration::ZERO, second(7)).leads);
        }
    }

    #[test]
    fn only_a_discovered_peer_is_forgotten_counting_from_its_loss() {
        let forget = Duration::from_secs(600);
        let mut peer = peer();
        assert_eq!(peer.forget_due(forget), Time::FAR, "configured");
        peer.learnt = Learnt::Heartbeat;
        assert_eq!(peer.forget_due(forget), second(600));
        peer.on_answer(Duration::ZERO, second(1));
        assert_eq!(peer.forget_due(forget), Time::FAR, "ALIVE");
        peer.mark_lost(Status::Timeout, second(7));
        assert_eq!(peer.forget_due(forget), second(607));
    }
}
