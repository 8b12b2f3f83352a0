//! Experiments with gossip in clusters of up to 10,000 nodes: `node tool simulate --gossip`.
//!
//! Each takes a seed and returns what it has measured, or the promise that was broken. The same seed gives the same
//! result.
//!
//! The measurements run the machine of gossip without a node, in `cluster`. There all nodes begin with one shared table
//! of members. Whole nodes would each have to fetch and keep a copy of their own, which are 100 million entries at
//! 10,000 nodes, and their heartbeats would be counted as traffic of gossip. [`values`] is an ordinary world.

mod cluster;
mod plot;
#[cfg(test)]
mod tests;

use std::time::Duration;

use cluster::{Cluster, Counts, Life};
pub use plot::plot;

use super::Kind;
use super::dice::Dice;
use super::plan::{Plan, Program};
use super::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// How a cluster of one size behaves.
#[derive(Debug)]
pub struct Scale {
    pub(crate) nodes: usize,
    /// The times until all know of a node that has joined, stopped, been killed, or lost its network.
    pub join: Duration,
    pub leave: Duration,
    pub kill: Duration,
    pub unplug: Duration,
    /// Sent by each node in a second while nothing happens.
    pub idle: Traffic,
    /// The same during these four changes.
    pub busy: Traffic,
}

#[derive(Debug)]
pub struct Traffic {
    pub packets: f64,
    pub bytes: f64,
}

fn converge(cluster: &mut Cluster, after: &str) -> Result<Duration, String> {
    let time = cluster.converge().ok_or_else(|| format!("the nodes still disagree a minute after {after}"))?;
    match cluster.counts.false_timeouts {
        0 => Ok(time),
        count => Err(format!("running nodes were marked TIMEOUT {count} times after {after}")),
    }
}

/// Measures a cluster of at least 5 nodes.
pub fn scale(nodes: usize, has_udp: bool, seed: u64) -> Result<Scale, String> {
    let mut cluster = Cluster::formed(nodes, seed);
    cluster.has_udp = has_udp;
    let mut since = cluster.now;
    let mut traffic = |cluster: &mut Cluster| {
        let Counts { packets, bytes, .. } = std::mem::take(&mut cluster.counts);
        let node_seconds = nodes as f64 * cluster.now.since(std::mem::replace(&mut since, cluster.now)).as_secs_f64();
        Traffic { packets: packets as f64 / node_seconds, bytes: bytes as f64 / node_seconds }
    };
    cluster.run(3 * SECOND);
    let idle = traffic(&mut cluster);
    cluster.start(nodes, 0);
    let join = converge(&mut cluster, "a join")?;
    cluster.run(SECOND);
    cluster.act(1, |gossip, _| gossip.leave());
    let mut end = |at: usize, life, what| {
        cluster.nodes[at].life = life;
        converge(&mut cluster, what)
    };
    let leave = end(1, Life::Killed, "a goodbye")?;
    let kill = end(2, Life::Killed, "a kill")?;
    let unplug = end(3, Life::Unplugged, "the loss of a machine")?;
    Ok(Scale { nodes, join, leave, kill, unplug, idle, busy: traffic(&mut cluster) })
}

/// The false suspicions and the false timeouts among 100 nodes that lose this share of their packets for `time`.
pub fn loss(percent: u64, time: Duration, seed: u64) -> (u64, u64) {
    let mut cluster = Cluster::formed(100, seed);
    cluster.loss_percent = percent;
    cluster.run(time);
    (cluster.counts.false_suspicions, cluster.counts.false_timeouts)
}

/// Suspends one of 20 nodes for 10 s, at a random moment and with up to 5 % loss. No other may be marked `TIMEOUT`.
pub fn suspension(seed: u64) -> Result<(), String> {
    let mut cluster = Cluster::formed(20, seed);
    cluster.loss_percent = cluster.rng.below(6);
    let moment = Duration::from_micros(cluster.rng.below(2_000_000));
    cluster.run(moment);
    cluster.nodes[0].life = Life::SuspendedUntil(cluster.now + 10 * SECOND);
    cluster.run(20 * SECOND);
    converge(&mut cluster, "a suspension").map(drop)
}

/// Splits a cluster at a random place for `time`, and returns how long it takes to heal. No node has a configured peer.
pub fn partition(nodes: usize, time: Duration, seed: u64) -> Result<Duration, String> {
    let mut cluster = Cluster::formed(nodes, seed);
    cluster.split = 1 + cluster.rng.below(nodes as u64 - 1) as usize;
    cluster.run(time);
    if cluster.nodes[0].gossip.members().live() != cluster.split {
        return Err("the partition was not noticed".to_owned());
    }
    cluster.split = 0;
    converge(&mut cluster, "a partition")
}

/// Runs a short world of 3 or 4 masters with all kinds of faults and wrong dates, and checks the laws of shared values.
pub fn values(seed: u64) -> Result<(), String> {
    let masters = 3 + Dice::new(seed).pick(2);
    // Each calls the one before it, and knows the others by gossip.
    let mut programs = vec![Program::Master { peers: Vec::new() }];
    programs.extend((1..masters).map(|host| Program::Master { peers: vec![host - 1] }));
    programs.extend(vec![Program::ValueClient; 3]);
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
    World::new(plan).run().map(drop).map_err(|failure| failure.what)
}
