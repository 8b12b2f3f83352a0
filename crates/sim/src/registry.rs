//! Registries: masters that send each other heartbeats, and programs of other authors that only answer them.
//!
//! The oracle computes what each registry should show from what was sent and received, and checks these invariants:
//!
//! 1. A peer is ALIVE if its last answer is younger than the timeout, and TIMEOUT otherwise. It changes at last
//!    answer + timeout, within the rounding of the clock.
//! 2. A machine is listed with the id of its last answer.
//! 3. No entry appears twice, and no entry is listed that does not exist.
//! 4. Time in which a process was paused does not count as silence of others.
//! 5. After the faults every node is soon ALIVE to every other, and from then on nobody becomes TIMEOUT.
//!
//! The laws 1, 2 and 4 are about the peers that a node calls, not those that it knows only by gossip. One world in
//! eight has so many masters that gossip replaces the heartbeats. There only the laws 3 and 5 hold.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{FEW_MASTERS, LinkId};
use mutirao_wire::sentences::shown;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, EventKind, Learnt, NodeEntry, Status};

use super::Tally;
use super::context::Check;
use super::dice::Dice;
use super::foreign::Behaviour;
use super::host::{Observation, host_at};
use super::machine::Process;
use super::network::Host;
use super::oracle::{Oracle, View};
use super::plan::{Plan, Program};

/// Draws 2 to 6 masters or sometimes a large cluster, and up to 2 masters of other authors.
pub(super) fn plan(seed: u64) -> Plan {
    let mut dice = Dice::new(seed ^ 0x4e91_4e91_4e91_4e91);
    let plan = Plan::draw(seed);
    // A large cluster takes long to simulate, so it gets few heartbeats.
    let is_large = seed % 4 == 3 && plan.interval >= Duration::from_secs(1);
    let safety = if is_large { plan.safety / 3 } else { plan.safety };
    let masters = if is_large { FEW_MASTERS + 1 + dice.pick(3) } else { 2 + dice.pick(5) };
    let foreign = dice.pick(3);
    let peered = if is_large { 25 } else { dice.one_of(&[30, 60, 100]) };
    let mut peers = |host: Host| (0..masters + foreign).filter(|peer| *peer != host && dice.chance(peered)).collect();
    let mut programs: Vec<Program> = (0..masters).map(|host| Program::Master { peers: peers(host) }).collect();
    programs.extend((0..foreign).map(|_| Program::ForeignMaster(Behaviour::answering(&mut dice))));
    Plan { programs, masters, safety, has_wrong_dates: true, ..plan }
}

/// What a node should know about a machine that it calls.
#[derive(Clone, Debug, Default)]
struct Belief {
    seen: Option<Time>,
    id: Option<String>,
    left: bool,
    /// How long this process has been paused since the last answer.
    paused: Duration,
    /// The part of that pause that the node can detect by missed deadlines.
    provable: Duration,
}

/// What one node should know.
#[derive(Default)]
struct Knowledge {
    timeout: Duration,
    interval: Duration,
    /// How far the simulated clock may miss a deadline because of rounding.
    tick: Duration,
    configured: SortedSet<Host>,
    beliefs: SortedMap<Host, Belief>,
    asked: SortedMap<LinkId, Host>,
    /// Ids that have said goodbye.
    goodbyes: SortedSet<String>,
    /// Machines whose last answer was cut off. A node may take half an answer for a sign of life, so nothing is
    /// expected of their entries until the next whole one.
    garbled: SortedSet<Host>,
}

/// Checks the registries of all nodes.
#[derive(Default)]
pub(super) struct Registry {
    nodes: SortedMap<Host, Knowledge>,
    /// Justified TIMEOUT events.
    timeouts: u64,
    /// Whether the time for recovery after the faults is over.
    settled: bool,
}

impl Oracle for Registry {
    fn started(&mut self, host: Host, see: &View<'_>) {
        let Program::Master { peers } = &see.plan.programs[host] else { return };
        let timeout = see.plan.timeout;
        let interval = see.plan.interval;
        let tick = see.machines[host].clock.tick();
        let configured = peers.iter().copied().collect();
        self.nodes.insert(host, Knowledge { timeout, interval, tick, configured, ..Knowledge::default() });
    }

    fn resumed(&mut self, host: Host, pause: Duration) {
        let Some(node) = self.nodes.get_mut(&host) else { return };
        // A node detects a pause by its first missed deadline, up to an interval after the pause began. It also
        // ignores delays below an interval, which a busy machine may cause.
        let provable = pause.saturating_sub(node.interval * 2);
        for belief in node.beliefs.values_mut() {
            belief.paused += pause;
            belief.provable += provable;
        }
    }

    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        let machine = &see.machines[host];
        let (Some(node), Process::Node { it, .. }) = (self.nodes.get_mut(&host), &machine.process) else {
            return Ok(());
        };
        let local = machine.clock.at(see.now);
        let is_large = see.plan.masters > FEW_MASTERS;
        let in_node = |what: String| format!("node {host}: {what}");
        for observation in observations {
            let lost = match observation {
                Observation::Event(event)
                    if is_large || (event.kind == EventKind::PeerTimeout && shown::is_from_gossip(event)) =>
                {
                    event.kind == EventKind::PeerTimeout
                }
                _ if is_large => false,
                _ => node.note(observation, local).map_err(in_node)?,
            };
            if lost && self.settled {
                return Err(in_node("a TIMEOUT after all faults had ended".to_owned()));
            }
            self.timeouts += u64::from(lost);
        }
        if it.stopped {
            return Ok(());
        }
        // Each change of the list that includes the members of gossip is an event.
        if observations.iter().any(|observation| matches!(observation, Observation::Event(_))) {
            check_unique(&it.node.view().registry(local)).map_err(in_node)?;
        }
        if is_large { Ok(()) } else { node.check(&it.node.view().called_peers(local), local).map_err(in_node) }
    }

    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let Some(calm) = see.calm else { return Ok(Vec::new()) };
        // Long enough for the longest backoff and the last TCP retransmissions, on the slowest clock.
        let settled = calm + see.plan.timeout * 3 + Duration::from_secs(15);
        if see.now >= settled && !std::mem::replace(&mut self.settled, true) {
            for (host, machine) in see.machines.iter().enumerate() {
                let registry = machine.node().map(|node| node.registry(machine.clock.at(see.now)));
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
        let watched = see.now >= settled + see.plan.interval * 20;
        Ok(if watched { Vec::new() } else { vec!["the registries are still watched".to_owned()] })
    }

    fn count(&self, tally: &mut Tally) {
        tally.timeouts = self.timeouts;
    }
}

/// Checks that no id and no address is listed twice.
fn check_unique(registry: &[NodeEntry]) -> Check {
    let mut ids = SortedSet::new();
    let mut places = SortedSet::new();
    for entry in registry {
        if let Some(id) = &entry.server_id
            && !ids.insert(id)
        {
            return Err(format!("the id {id} is listed twice"));
        }
        if !places.insert(&entry.address) {
            return Err(format!("the address {} is listed twice", entry.address));
        }
    }
    Ok(())
}

impl Knowledge {
    /// Checks an observation and learns from it. `now` is the node's own clock. Returns whether a peer became TIMEOUT.
    fn note(&mut self, observation: &Observation, now: Time) -> Result<bool, String> {
        match observation {
            Observation::Sent { link, to, body: Body::Heartbeat(heartbeat) } if link.is_outbound() => {
                let before = self.asked.insert(*link, *to);
                // The plain heartbeat may follow an unanswered one.
                if before.is_some() && heartbeat.presence.is_some() {
                    return Err(format!("a second heartbeat was sent to {to} before the first was answered"));
                }
            }
            Observation::Gone { link } => {
                self.asked.remove(link);
            }
            Observation::Garbled { from } => {
                self.garbled.insert(*from);
            }
            Observation::Received { link, from, body: Body::HeartbeatAnswer(answer) } => {
                let asked = self.asked.remove(link);
                if asked.is_some() {
                    self.garbled.remove(from);
                    let id = Some(answer.server_id.as_str().to_owned());
                    self.beliefs.insert(*from, Belief { seen: Some(now), id, ..Belief::default() });
                }
            }
            Observation::Received { body: Body::Leave { server_id }, .. } => {
                let id = server_id.as_str().to_owned();
                for belief in self.beliefs.values_mut().filter(|belief| belief.id.as_ref() == Some(&id)) {
                    belief.left = true;
                }
                self.goodbyes.insert(id);
            }
            Observation::Event(event) if event.kind == EventKind::PeerTimeout => {
                let server = event.address.as_ref().map(host_at).ok_or("a TIMEOUT event without address")?;
                if self.garbled.contains(&server) {
                    return Ok(true);
                }
                let belief = self.beliefs.get(&server).ok_or("a TIMEOUT event of a peer that never answered")?;
                let silent = now.since(belief.seen.ok_or("a TIMEOUT event of a peer that never answered")?);
                let (early, late) = self.bounds(belief);
                if silent < early || silent > late {
                    return Err(format!("TIMEOUT of {server} after {silent:?}; expected after {early:?} to {late:?}"));
                }
                return Ok(true);
            }
            _ => {}
        }
        Ok(false)
    }

    /// The silence from which TIMEOUT is allowed, and from which it is required.
    fn bounds(&self, belief: &Belief) -> (Duration, Duration) {
        (self.timeout + belief.provable, self.timeout + belief.paused + self.tick)
    }

    /// Checks the peers that a node calls.
    fn check(&self, registry: &[NodeEntry], now: Time) -> Check {
        check_unique(registry)?;
        registry.iter().try_for_each(|entry| self.check_entry(entry, now))?;
        for host in &self.configured {
            if !registry.iter().any(|entry| host_at(&entry.address) == *host) {
                return Err(format!("the configured peer {host} is missing"));
            }
        }
        Ok(())
    }

    fn check_entry(&self, entry: &NodeEntry, now: Time) -> Check {
        let host = host_at(&entry.address);
        if (entry.learnt == Learnt::Configured) != self.configured.contains(&host) {
            return Err(format!("{host} is wrongly listed as {}", entry.learnt.as_str()));
        }
        if self.garbled.contains(&host) {
            return Ok(());
        }
        let Some(belief) = self.beliefs.get(&host) else {
            let parted = entry.server_id.as_ref().is_some_and(|id| self.goodbyes.contains(id.as_str()));
            return match entry.status {
                Status::Unknown => Ok(()),
                // Learnt from its call, and gone before the node called back.
                Status::Left if parted => Ok(()),
                status => Err(format!("{host} never answered, but is {}", status.as_str())),
            };
        };
        // A learnt entry may have been forgotten and learnt again. It is then new and has never answered.
        if entry.status == Status::Unknown && entry.learnt == Learnt::Heartbeat {
            return Ok(());
        }
        let shown = entry.server_id.as_ref().map(|id| id.as_str().to_owned());
        if shown != belief.id {
            return Err(format!("{host} answered as {:?}, but is listed as {shown:?}", belief.id));
        }
        let silent = belief.seen.map(|seen| now.since(seen)).unwrap_or_default();
        let (early, late) = self.bounds(belief);
        let lawful: &[Status] = match belief.left {
            true => &[Status::Left],
            false if silent < early => &[Status::Alive],
            false if silent > late => &[Status::Timeout],
            false => &[Status::Alive, Status::Timeout],
        };
        if lawful.contains(&entry.status) {
            return Ok(());
        }
        Err(format!("{host} is {} after {silent:?} of silence; expected one of {lawful:?}", entry.status.as_str()))
    }
}
