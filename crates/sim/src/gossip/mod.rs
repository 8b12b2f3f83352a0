//! Experiments with gossip in clusters of up to 10,000 nodes: `mutirao tool simulate --gossip`.
//!
//! Each experiment takes a seed and returns its measurements, or the guarantee that was violated. The same seed gives
//! the same result.
//!
//! The measurements run only the gossip state machine (see `cluster`), and all instances start with one shared member
//! table. Complete nodes would each have to fetch and keep their own copy, which is 100 million entries at 10,000
//! nodes, and their heartbeats would be counted as gossip traffic. Only [`values`] runs complete nodes, in an ordinary
//! simulated world.

mod cluster;
mod plot;
#[cfg(test)]
mod tests;

use std::time::Duration;

use cluster::{GossipCluster, GossipCounts, GossipNodeState};
pub use plot::plot;

use super::plan::{Plan, SimProgram};
use super::rng::SimRng;
use super::world::World;
use super::{Kind, ScenarioError};

const SECOND: Duration = Duration::from_secs(1);

/// The gossip measurements for one cluster size.
#[derive(Debug)]
pub struct GossipMeasurement {
    pub(crate) nodes: usize,
    /// The times until all nodes know that a node has joined, stopped, been killed, or lost its network.
    pub join: Duration,
    pub leave: Duration,
    pub kill: Duration,
    pub unplug: Duration,
    /// Traffic sent per node and second while the membership is stable.
    pub idle: GossipTraffic,
    /// Traffic sent per node and second while nodes join, stop, are killed and are unplugged.
    pub busy: GossipTraffic,
}

#[derive(Debug)]
pub struct GossipTraffic {
    pub packets: f64,
    pub bytes: f64,
}

fn converge(cluster: &mut GossipCluster, after: &str) -> Result<Duration, ScenarioError> {
    let time = cluster.converge().ok_or_else(|| format!("the nodes still disagree a minute after {after}"))?;
    match cluster.counts.false_timeouts {
        0 => Ok(time),
        count => Err(format!("running nodes were marked TIMEOUT {count} times after {after}").into()),
    }
}

/// Measures convergence times and gossip traffic in a cluster of at least 5 nodes.
pub fn measure_cluster(nodes: usize, has_udp: bool, seed: u64) -> Result<GossipMeasurement, ScenarioError> {
    let mut cluster = GossipCluster::formed(nodes, seed);
    cluster.has_udp = has_udp;
    let mut since = cluster.now;
    let mut traffic = |cluster: &mut GossipCluster| {
        let GossipCounts { packets, bytes, .. } = std::mem::take(&mut cluster.counts);
        let node_seconds = nodes as f64 * cluster.now.since(std::mem::replace(&mut since, cluster.now)).as_secs_f64();
        GossipTraffic { packets: packets as f64 / node_seconds, bytes: bytes as f64 / node_seconds }
    };
    cluster.run(3 * SECOND);
    let idle = traffic(&mut cluster);
    cluster.start(nodes, 0);
    let join = converge(&mut cluster, "a join")?;
    cluster.run(SECOND);
    cluster.drive(1, |gossip, _| gossip.leave());
    let mut end = |at: usize, state, what| {
        cluster.nodes[at].state = state;
        converge(&mut cluster, what)
    };
    let leave = end(1, GossipNodeState::Killed, "a goodbye")?;
    let kill = end(2, GossipNodeState::Killed, "a kill")?;
    let unplug = end(3, GossipNodeState::Unplugged, "the loss of a machine")?;
    Ok(GossipMeasurement { nodes, join, leave, kill, unplug, idle, busy: traffic(&mut cluster) })
}

/// Runs 100 nodes with `percent` packet loss for `time`. Returns the number of false suspicions and of false timeouts.
pub fn measure_packet_loss(percent: u64, time: Duration, seed: u64) -> (u64, u64) {
    let mut cluster = GossipCluster::formed(100, seed);
    cluster.loss_percent = percent;
    cluster.run(time);
    (cluster.counts.false_suspicions, cluster.counts.false_timeouts)
}

/// Suspends one of 20 nodes for 10 s, at a random time and with up to 5 % packet loss. Fails if any other node is
/// marked `TIMEOUT`.
pub fn check_suspension(seed: u64) -> Result<(), ScenarioError> {
    let mut cluster = GossipCluster::formed(20, seed);
    cluster.loss_percent = cluster.rng.below(6);
    let moment = Duration::from_micros(cluster.rng.below(2_000_000));
    cluster.run(moment);
    cluster.nodes[0].state = GossipNodeState::SuspendedUntil(cluster.now + 10 * SECOND);
    cluster.run(20 * SECOND);
    converge(&mut cluster, "a suspension").map(drop)
}

/// Partitions a cluster into two parts of random size for `time`, and returns how long it takes to converge afterwards.
/// No node has a configured peer.
pub fn measure_partition(nodes: usize, time: Duration, seed: u64) -> Result<Duration, ScenarioError> {
    let mut cluster = GossipCluster::formed(nodes, seed);
    cluster.split = 1 + cluster.rng.below(nodes as u64 - 1) as usize;
    cluster.run(time);
    if cluster.nodes[0].gossip.members().live() != cluster.split {
        return Err("the partition was not noticed".to_owned().into());
    }
    cluster.split = 0;
    converge(&mut cluster, "a partition")
}

/// Runs a short world of 3 or 4 masters with all kinds of faults and wrongly set wall clocks, and checks the invariants
/// of shared values.
pub fn values(seed: u64) -> Result<(), ScenarioError> {
    let masters = 3 + SimRng::new(seed).pick(2);
    // Each master connects to the previous one, and learns of the others by gossip.
    let mut programs = vec![SimProgram::Master { peers: Vec::new() }];
    programs.extend((1..masters).map(|host| SimProgram::Master { peers: vec![host - 1] }));
    programs.extend(vec![SimProgram::ValueClient; 3]);
    let interval = 2 * SECOND;
    let plan = Plan {
        kind: Kind::Farm,
        programs,
        masters,
        interval,
        timeout: 3 * interval,
        delay_min: Duration::ZERO,
        delay_max: SECOND / 10,
        first_fault: 3 * interval,
        fault_every: interval,
        safety: 12 * interval,
        has_wrong_dates: true,
        ..Plan::draw(seed)
    };
    World::new(plan).run().map(drop).map_err(|failure| failure.what.into())
}
