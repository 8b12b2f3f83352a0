//! Registry worlds: masters that send each other heartbeats, and third-party programs that only answer them.
//!
//! The oracle computes what each registry should show from what was sent and received, and checks these invariants:
//!
//! 1. A peer is ALIVE if its last answer is younger than the timeout, and TIMEOUT otherwise. It changes at last
//!    answer + timeout, within the rounding of the clock.
//! 2. A machine is listed with the id of its last answer.
//! 3. No entry appears twice, and no entry is listed that does not exist.
//! 4. Time during which a node is paused does not count towards its peers' timeouts.
//! 5. Soon after the faults, every node sees every other as ALIVE, and no further TIMEOUT occurs.
//!
//! Invariants 1, 2 and 4 apply to the peers that a node sends heartbeats to, not to those that it knows only by gossip.
//! One world in eight has so many masters that gossip replaces the heartbeats. There only invariants 3 and 5 hold.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::{FULL_MESH_LIMIT, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, EventKind, Learnt, NodeEntry, Status};

use super::Tally;
use super::context::InvariantResult;
use super::host::{NodeObservation, host_at};
use super::machine::MachineProcess;
use super::network::HostId;
use super::oracle::{Oracle, WorldView};
use super::plan::{Plan, SimProgram};
use super::rng::SimRng;
use super::third_party::MasterBehaviour;

/// Generates a world with 2 to 6 masters, or sometimes a large cluster, and up to 2 third-party masters.
pub(super) fn plan(seed: u64) -> Plan {
    let mut rng = SimRng::new(seed ^ 0x4e91_4e91_4e91_4e91);
    let plan = Plan::draw(seed);
    // A large cluster is slow to simulate, so only use one with a long heartbeat interval and a shorter run.
    let is_large = seed % 4 == 3 && plan.interval >= Duration::from_secs(1);
    let safety = if is_large { plan.safety / 3 } else { plan.safety };
    let masters = if is_large { FULL_MESH_LIMIT + 1 + rng.pick(3) } else { 2 + rng.pick(5) };
    let third_party_count = rng.pick(3);
    let peered = if is_large { 25 } else { rng.one_of(&[30, 60, 100]) };
    let mut peers =
        |host: HostId| (0..masters + third_party_count).filter(|peer| *peer != host && rng.chance(peered)).collect();
    let mut programs: Vec<SimProgram> = (0..masters).map(|host| SimProgram::Master { peers: peers(host) }).collect();
    programs.extend(
        (0..third_party_count).map(|_| SimProgram::ThirdPartyMaster(MasterBehaviour::heartbeat_only(&mut rng))),
    );
    Plan { programs, masters, safety, has_wrong_dates: true, ..plan }
}

/// The state that a node should record for a peer that it sends heartbeats to.
#[derive(Clone, Debug, Default)]
struct ExpectedPeerState {
    last_seen: Option<Time>,
    id: Option<String>,
    /// When the peer said goodbye, unless it has answered since.
    left_at: Option<Time>,
    /// How long the observing node has been paused since the peer's last answer.
    paused: Duration,
    /// The part of `paused` that the node can detect through missed deadlines.
    detectable: Duration,
}

/// The expected contents of one node's registry.
#[derive(Default)]
struct ExpectedRegistry {
    timeout: Duration,
    interval: Duration,
    /// How far the simulated clock may miss a deadline because of rounding.
    tick: Duration,
    configured: BTreeSet<HostId>,
    peers: BTreeMap<HostId, ExpectedPeerState>,
    pending_heartbeats: BTreeMap<LinkId, HostId>,
    /// The ids of peers that have announced that they are leaving.
    departed: BTreeSet<String>,
    /// Machines whose last answer was truncated. A node may treat a partial answer as a sign of life, so their entries
    /// are not checked until the next complete one.
    garbled: BTreeSet<HostId>,
}

/// Checks the registries of all nodes.
#[derive(Default)]
pub(super) struct RegistryOracle {
    nodes: BTreeMap<HostId, ExpectedRegistry>,
    /// The number of TIMEOUT events, all verified as correct.
    timeouts: u64,
    /// Whether the recovery time after the faults has elapsed.
    settled: bool,
}

impl Oracle for RegistryOracle {
    fn on_node_started(&mut self, host: HostId, world: &WorldView<'_>) {
        let SimProgram::Master { peers } = &world.plan.programs[host] else { return };
        let timeout = world.plan.timeout;
        let interval = world.plan.interval;
        let tick = world.machines[host].clock.rounding_error();
        let configured = peers.iter().copied().collect();
        self.nodes
            .insert(host, ExpectedRegistry { timeout, interval, tick, configured, ..ExpectedRegistry::default() });
    }

    fn on_node_resumed(&mut self, host: HostId, pause: Duration) {
        let Some(node) = self.nodes.get_mut(&host) else { return };
        // A node may fail to notice up to two heartbeat intervals of a pause. Its first missed deadline can come one
        // interval after the pause began, and it ignores delays shorter than an interval, which a busy machine may
        // cause.
        let detectable = pause.saturating_sub(node.interval * 2);
        for peer in node.peers.values_mut() {
            peer.paused += pause;
            peer.detectable += detectable;
        }
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[host];
        let (Some(node), MachineProcess::Node { it, .. }) = (self.nodes.get_mut(&host), &machine.process) else {
            return Ok(());
        };
        let local = machine.clock.at(world.now);
        let is_large = world.plan.masters > FULL_MESH_LIMIT;
        let in_node = |what: String| format!("node {host}: {what}");
        for observation in observations {
            let lost = match observation {
                NodeObservation::Event(event)
                    if is_large || (event.kind == EventKind::PeerTimeout && event.facts.is_from_gossip) =>
                {
                    event.kind == EventKind::PeerTimeout
                }
                _ if is_large => false,
                _ => node.observe(observation, local).map_err(in_node)?,
            };
            if lost && self.settled {
                return Err(in_node("a TIMEOUT after all faults had ended".to_owned()));
            }
            self.timeouts += u64::from(lost);
        }
        if it.stopped {
            return Ok(());
        }
        // The full registry, which includes gossip members, only changes together with an event, so check it only then.
        if observations.iter().any(|observation| matches!(observation, NodeObservation::Event(_))) {
            check_unique(&it.node.view().registry_rows(local)).map_err(in_node)?;
        }
        if is_large { Ok(()) } else { node.check(&it.node.view().heartbeat_peers(local), local).map_err(in_node) }
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let Some(faults_stopped_at) = world.faults_stopped_at else { return Ok(Vec::new()) };
        // Allow time for the longest reconnection backoff and the last TCP retransmissions, even on the slowest clock.
        let settled = faults_stopped_at + world.plan.timeout * 3 + Duration::from_secs(15);
        if world.now >= settled && !std::mem::replace(&mut self.settled, true) {
            for (host, machine) in world.machines.iter().enumerate() {
                let registry = machine.node().map(|node| node.registry(machine.clock.at(world.now)));
                if let Some(entry) = registry.iter().flatten().find(|entry| entry.status != Status::Alive) {
                    let address = &entry.address;
                    let status = entry.status.as_str();
                    let reason = &entry.reason;
                    return Err(format!(
                        "node {host}: {address} is still {status} long after all faults have ended: {reason}"
                    ));
                }
            }
        }
        let watched = world.now >= settled + world.plan.interval * 20;
        Ok(if watched { Vec::new() } else { vec!["the registries are still watched".to_owned()] })
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.timeouts = self.timeouts;
    }
}

/// Checks that no key and no address is listed twice, and that an id is repeated only at a configured address.
fn check_unique(registry: &[NodeEntry]) -> InvariantResult {
    let mut keys = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for entry in registry {
        if !keys.insert(&entry.key) {
            return Err(format!("the key {} is listed twice", entry.key));
        }
        if let Some(id) = &entry.server_id
            && id.as_str() != entry.key
            && entry.learnt != Learnt::Configured
        {
            return Err(format!("the id {id} is listed twice"));
        }
        if !addresses.insert(&entry.address) {
            return Err(format!("the address {} is listed twice", entry.address));
        }
    }
    Ok(())
}

impl ExpectedRegistry {
    /// Checks an observation and updates the expected state. `now` is the node's local time. Returns whether a peer was
    /// marked TIMEOUT.
    fn observe(&mut self, observation: &NodeObservation, now: Time) -> Result<bool, String> {
        match observation {
            NodeObservation::Sent { link, to, body: Body::Heartbeat(heartbeat) } if link.is_outbound() => {
                let before = self.pending_heartbeats.insert(*link, *to);
                // Only a bare heartbeat, without `presence`, may be sent while an earlier one is still unanswered.
                if before.is_some() && heartbeat.presence.is_some() {
                    return Err(format!("a second heartbeat was sent to {to} before the first was answered"));
                }
            }
            NodeObservation::LinkClosed { link } => {
                self.pending_heartbeats.remove(link);
            }
            NodeObservation::Garbled { from } => {
                self.garbled.insert(*from);
            }
            NodeObservation::Received { link, from, body: Body::HeartbeatAnswer(answer) } => {
                let asked = self.pending_heartbeats.remove(link);
                if asked.is_some() {
                    self.garbled.remove(from);
                    let id = Some(answer.server_id.as_str().to_owned());
                    self.peers
                        .insert(*from, ExpectedPeerState { last_seen: Some(now), id, ..ExpectedPeerState::default() });
                }
            }
            NodeObservation::Received { body: Body::Leave { server_id }, .. } => {
                let id = server_id.as_str().to_owned();
                for peer in self.peers.values_mut().filter(|peer| peer.id.as_ref() == Some(&id)) {
                    peer.left_at.get_or_insert(now);
                }
                self.departed.insert(id);
            }
            NodeObservation::Event(event) if event.kind == EventKind::PeerTimeout => {
                let server = event.address.as_ref().map(host_at).ok_or("a TIMEOUT event without address")?;
                if self.garbled.contains(&server) {
                    return Ok(true);
                }
                let peer = self.peers.get(&server).ok_or("a TIMEOUT event of a peer that never answered")?;
                let silent = now.since(peer.last_seen.ok_or("a TIMEOUT event of a peer that never answered")?);
                let (early, late) = self.bounds(peer);
                if silent < early || silent > late {
                    return Err(format!("TIMEOUT of {server} after {silent:?}; expected after {early:?} to {late:?}"));
                }
                return Ok(true);
            }
            _ => {}
        }
        Ok(false)
    }

    /// The minimum and maximum time that a peer may be silent before it is marked TIMEOUT.
    fn bounds(&self, peer: &ExpectedPeerState) -> (Duration, Duration) {
        (self.timeout + peer.detectable, self.timeout + peer.paused + self.tick)
    }

    /// Checks the registry entries of the peers that a node sends heartbeats to.
    fn check(&self, registry: &[NodeEntry], now: Time) -> InvariantResult {
        check_unique(registry)?;
        registry.iter().try_for_each(|entry| self.check_entry(entry, now))?;
        for host in &self.configured {
            if !registry.iter().any(|entry| host_at(&entry.address) == *host) {
                return Err(format!("the configured peer {host} is missing"));
            }
        }
        Ok(())
    }

    fn check_entry(&self, entry: &NodeEntry, now: Time) -> InvariantResult {
        let host = host_at(&entry.address);
        if (entry.learnt == Learnt::Configured) != self.configured.contains(&host) {
            return Err(format!("{host} is wrongly listed as {}", entry.learnt.as_str()));
        }
        if self.garbled.contains(&host) {
            return Ok(());
        }
        let Some(peer) = self.peers.get(&host) else {
            let parted = entry.server_id.as_ref().is_some_and(|id| self.departed.contains(id.as_str()));
            return match entry.status {
                Status::Unknown => Ok(()),
                // The peer was learnt from its incoming heartbeat, and left before the node connected back.
                Status::Left if parted => Ok(()),
                Status::Timeout if parted && self.configured.contains(&host) => Ok(()),
                status => Err(format!("{host} never answered, but is {}", status.as_str())),
            };
        };
        // A discovered peer may have expired and been rediscovered, in which case its new entry has no answer yet.
        if entry.status == Status::Unknown && entry.learnt == Learnt::Heartbeat {
            return Ok(());
        }
        let shown = entry.server_id.as_ref().map(|id| id.as_str().to_owned());
        if shown != peer.id {
            return Err(format!("{host} answered as {:?}, but is listed as {shown:?}", peer.id));
        }
        let silent = peer.last_seen.map(|seen| now.since(seen)).unwrap_or_default();
        let (early, late) = self.bounds(peer);
        let expected: &[Status] = match peer.left_at {
            Some(left_at) if self.configured.contains(&host) && left_at + self.timeout <= now => &[Status::Timeout],
            Some(_) => &[Status::Left],
            None if silent < early => &[Status::Alive],
            None if silent > late => &[Status::Timeout],
            None => &[Status::Alive, Status::Timeout],
        };
        if expected.contains(&entry.status) {
            return Ok(());
        }
        Err(format!("{host} is {} after {silent:?} of silence; expected one of {expected:?}", entry.status.as_str()))
    }
}
