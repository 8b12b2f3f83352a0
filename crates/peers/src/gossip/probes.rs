//! Detects failures. Each period pings one member: alternately the next in the ring of ids, so that every member is
//! monitored, and a random one. While a large cluster is stable, periods are four times as long.
//!
//! If the member does not answer within half a period, three other members ping it too, and it is pinged over TCP. If
//! there is still no answer a period later, it is suspected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::FULL_MESH_LIMIT;
use mutirao_wire::ServerId;
use mutirao_wire::gossip::{Kind, Packet, Rumor, State};
use mutirao_wire::time::{Time, micros};

use super::{Gossip, GossipMember, GossipNotice, GossipPurpose};

const RELAYS: usize = 3;

/// Once this many probes are running, no extra ones are started, only the regular probe of each period.
const MAX_PROBES: usize = 32;

/// Maximum number of other nodes' `TIMEOUT` rumors that wait for this node to verify them with a probe. Any that are
/// dropped arrive again when the member list is next fetched.
const MAX_UNVERIFIED: usize = 64;
const VERIFIED_PER_PERIOD: usize = 4;

/// The number of probe periods between attempts to reach a timed-out member.
const RECONNECT_PERIODS: u64 = 10;

/// How many members, on average, try to reach each lost member per reconnect interval.
const RECONNECTS_PER_MEMBER: usize = 3;

/// UDP is considered blocked after this many consecutive probes were answered only over TCP.
const UDP_FAILURES: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    /// The running probes by number.
    running: BTreeMap<u64, MemberProbe>,
    last_number: u64,
    next_period: Option<Time>,
    periods: u64,
    unverified: Vec<Rumor>,
    udp_failures: u8,
}

#[derive(Debug)]
struct MemberProbe {
    target: Arc<GossipMember>,
    stage: ProbeStage,
    started_at: Time,
    due: Time,
}

#[derive(Debug)]
enum ProbeStage {
    Direct,
    /// Probing through relays and over TCP.
    Indirect,
    TcpOnly,
    /// Probing on behalf of the given member, which asked with `RELAY`. The number identifies that member's own probe.
    Relayed(Arc<GossipMember>, u64),
}

impl FailureDetector {
    pub(super) fn deadline(&self) -> Option<Time> {
        self.running.values().map(|probe| probe.due).chain(self.next_period).min()
    }
}

impl Gossip {
    /// Whether datagrams seem to get through.
    pub fn has_udp(&self) -> bool {
        self.probes.udp_failures < UDP_FAILURES
    }

    /// Uses TCP for rumors from the start, without first detecting that UDP is blocked.
    pub fn expect_no_udp(&mut self) {
        self.probes.udp_failures = UDP_FAILURES;
    }

    /// Probes a member at once, for example because a connection to it has ended.
    pub fn probe_now(&mut self, member: &ServerId, now: Time) {
        self.advance(now);
        if let Some(member) =
            self.members.get(member).filter(|it| it.state < State::Refused && *member != self.own.server_id)
        {
            self.probe_over_tcp(Arc::clone(member), None);
        }
    }

    pub(super) fn start_probing(&mut self) {
        if self.probes.next_period.is_none() && self.members.live() > 1 {
            let phase = Duration::from_micros(1 + self.rng.below(micros(self.timing.period)));
            self.probes.next_period = Some(self.clock + phase);
            self.probes.periods = self.rng.below(RECONNECT_PERIODS);
        }
    }

    /// Queues a rumor of `TIMEOUT` for verification, because this node still considers the member live.
    pub(super) fn verify_later(&mut self, rumor: Rumor) {
        let unverified = &mut self.probes.unverified;
        unverified.retain(|known| known.server_id != rumor.server_id);
        // Insert at a random position, so that different nodes verify different rumors first.
        let at = self.rng.below(unverified.len() as u64 + 1) as usize;
        unverified.insert(at, Rumor { profile: None, ..rumor });
        unverified.truncate(MAX_UNVERIFIED);
    }

    pub(super) fn run_probes(&mut self) {
        while let Some((&number, probe)) = self.probes.running.iter_mut().find(|(_, probe)| probe.due <= self.clock) {
            if !matches!(probe.stage, ProbeStage::Direct) {
                self.fail_probe(number, State::Suspect);
                continue;
            }
            probe.stage = ProbeStage::Indirect;
            probe.due = self.clock + self.timing.period;
            let target = Arc::clone(&probe.target);
            for relay in self.random_members(RELAYS, Some(&target)) {
                let packet = self.packet(Kind::Relay, relay.profile.run, number);
                self.send(&relay, Packet { target: Some(target.server_id.clone()), ..packet });
            }
            let ping = self.ping(&target, number);
            self.send_over_tcp(&target, ping, GossipPurpose::Probe(number));
        }
        if self.probes.next_period.is_some_and(|due| due <= self.clock) {
            self.begin_period();
        }
    }

    /// Picks up to `count` other `ALIVE` members at random.
    pub(super) fn random_members(&mut self, count: usize, except: Option<&GossipMember>) -> Vec<Arc<GossipMember>> {
        let is_other = |id: &ServerId| *id != self.own.server_id && except.is_none_or(|it| it.server_id != *id);
        self.members.sample(count, &mut self.rng, |it| it.state == State::Alive && is_other(&it.server_id))
    }

    /// Whether all members of a large cluster are alive, and there is nothing to spread or to repair.
    fn is_stable(&self) -> bool {
        let is_idle =
            self.deadlines.is_empty() && self.probes.unverified.is_empty() && self.rumors.deadline().is_none();
        is_idle && self.members.live() > FULL_MESH_LIMIT && !self.is_repairing()
    }

    fn begin_period(&mut self) {
        self.probes.next_period = Some(self.clock + self.timing.period * if self.is_stable() { 4 } else { 1 });
        self.probes.periods += 1;
        self.out.notice(GossipNotice::RefreshProfile);
        let target = match self.probes.periods % 2 {
            0 => self.members.successor(&self.own.server_id),
            _ => self.random_members(1, None).pop(),
        };
        match target {
            Some(target) if [&target, &self.own].iter().all(|it| it.profile.address.socket().is_some()) => {
                let ping = self.begin_probe(&target, ProbeStage::Direct);
                self.send(&target, ping);
            }
            Some(target) => self.probe_over_tcp(target, None),
            None => {}
        }
        for _ in 0..VERIFIED_PER_PERIOD {
            let Some(rumor) = self.probes.unverified.pop() else { break };
            let is_open = |it: &&Arc<GossipMember>| it.state == State::Alive && it.incarnation <= rumor.incarnation;
            if let Some(member) = self.members.get(&rumor.server_id).filter(is_open) {
                self.probe_over_tcp(Arc::clone(member), Some(rumor));
            }
        }
        if self.probes.periods.is_multiple_of(RECONNECT_PERIODS) {
            self.reconnect();
        }
    }

    fn reconnect(&mut self) {
        let watched = self.deadlines.keys().filter_map(|(_, id)| self.members.get(id));
        let gone: Vec<_> = watched.filter(|it| it.state == State::Timeout).chain(&self.lost).collect();
        let drawn = self.rng.below(gone.len().max(self.members.live() / RECONNECTS_PER_MEMBER) as u64);
        if let Some(member) = gone.get(drawn as usize).copied().cloned() {
            let ping = self.ping(&member, 0);
            self.send_over_tcp(&member, ping, GossipPurpose::Reconnect(member.server_id.clone()));
        }
    }

    /// Starts a probe, and returns the ping to send.
    fn begin_probe(&mut self, target: &Arc<GossipMember>, stage: ProbeStage) -> Packet {
        let time = if let ProbeStage::Direct = stage { self.timing.period / 2 } else { self.timing.period * 3 / 2 };
        self.probes.last_number += 1;
        let probe = MemberProbe { target: Arc::clone(target), stage, started_at: self.clock, due: self.clock + time };
        self.probes.running.insert(self.probes.last_number, probe);
        self.ping(target, self.probes.last_number)
    }

    /// Probes a member over TCP. `claim` is a rumor about it, which is included so that it can be refuted.
    pub(super) fn probe_over_tcp(&mut self, target: Arc<GossipMember>, claim: Option<Rumor>) {
        if self.probes.running.len() < MAX_PROBES {
            let mut ping = self.begin_probe(&target, ProbeStage::TcpOnly);
            ping.rumors.extend(claim);
            self.send_over_tcp(&target, ping, GossipPurpose::Probe(self.probes.last_number));
        }
    }

    /// Handles `RELAY`, in which `requester` asks this node to ping another member on its behalf.
    pub(super) fn on_relay(&mut self, requester: Arc<GossipMember>, relay: &Packet) {
        let target = relay.target.as_ref().and_then(|target| self.members.get(target)).cloned();
        // Half of the probe limit is reserved for this node's own probes.
        if let Some(target) = target.filter(|_| self.probes.running.len() < MAX_PROBES / 2) {
            let ping = self.begin_probe(&target, ProbeStage::Relayed(requester, relay.probe));
            self.send(&target, ping);
        }
    }

    /// Handles a datagram `ACK`, from the target or from a relay.
    pub(super) fn on_ack(&mut self, ack: &Packet) {
        self.probes.udp_failures = 0;
        let Some(probe) = self.probes.running.remove(&ack.probe) else { return };
        if let ProbeStage::Relayed(requester, number) = probe.stage {
            let ack = self.packet(Kind::Ack, requester.profile.run, number);
            self.send(&requester, ack);
        } else if ack.from == probe.target.server_id {
            self.contacts.entry(ack.from.clone()).or_default().rtt = Some(self.clock.since(probe.started_at));
            self.compare_digests(&probe.target.profile.address, ack);
        }
    }

    pub(super) fn on_tcp_ack(&mut self, number: u64, mut ack: Packet) {
        // Even a late answer may refute a suspicion.
        if self.is_from_member(&ack) {
            self.merge_packet(&mut ack);
        }
        if self.probes.running.get(&number).is_some_and(|probe| probe.target.server_id != ack.from) {
            return self.fail_probe(number, State::Refused);
        }
        let Some(probe) = self.probes.running.remove(&number) else { return };
        if let ProbeStage::Indirect = probe.stage {
            self.probes.udp_failures = self.probes.udp_failures.saturating_add(1);
        }
        self.compare_digests(&probe.target.profile.address, &ack);
    }

    pub(super) fn fail_probe(&mut self, number: u64, state: State) {
        if let Some(probe) =
            self.probes.running.remove(&number).filter(|it| !matches!(it.stage, ProbeStage::Relayed(..)))
        {
            self.merge(Rumor { state, by: Some(self.own.server_id.clone()), ..probe.target.rumor(false) }, true);
        }
    }
}
