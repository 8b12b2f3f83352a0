//! Shared values under churn, crashes, partitions, loss, failing disks and wrong clocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::SECOND;
use super::cluster::{Cluster, Life};
use mutirao_peers::values::{Record, Values};
use mutirao_wire::shared::Entry;

const KEYS: u64 = 8;
const MAX_NODES: usize = 8;
const YEAR: u64 = 365 * 24 * 3600;

/// What a node keeps in a crash.
#[derive(Default)]
struct Host {
    disk: Vec<(Duration, Entry)>,
    /// Its wall clock at the beginning of the simulation.
    epoch: Duration,
}

struct World {
    cluster: Cluster,
    hosts: BTreeMap<usize, Host>,
    /// The acknowledged write with the highest version, by key.
    winners: BTreeMap<Arc<str>, Arc<Record>>,
}

/// After 80 random steps, all nodes must end with the winning write of each key, unless it was a deletion or has expired.
pub fn values(seed: u64) -> Result<(), String> {
    let mut world = World { cluster: Cluster::formed(4, seed), hosts: BTreeMap::new(), winners: BTreeMap::new() };
    (world.cluster.loss_percent, world.cluster.has_udp) = (world.below(31), world.below(5) > 0);
    (0..4).for_each(|at| world.load(at));
    (0..80).try_for_each(|_| world.step())?;
    (world.cluster.split, world.cluster.loss_percent) = (0, 0);
    for at in 0..world.hosts.len() {
        if world.cluster.nodes[at].life != Life::Running {
            world.start(at);
        }
    }
    // Longer than any time to live. A join can fail, so real nodes repeat it with each heartbeat.
    for _ in 0..3 {
        (1..world.hosts.len()).for_each(|at| world.cluster.join(at, 0));
        world.cluster.run(10 * SECOND);
    }
    world.winners.retain(|_, record| record.value.is_some() && record.expires.is_none());
    let digest = world.cluster.act_on_values(0, |values, _| values.table().digest);
    let is_right =
        |it: &mut Values, _| *it.table().live() == world.winners && it.table().digest == digest && it.is_ready();
    let wrong = (0..world.hosts.len()).find(|at| !world.cluster.act_on_values(*at, is_right));
    wrong.map_or(Ok(()), |at| Err(format!("node {at} does not end ready and with the winning values")))
}

impl World {
    fn below(&mut self, limit: u64) -> u64 {
        self.cluster.rng.below(limit)
    }

    fn wall(&self, at: usize) -> Duration {
        self.hosts[&at].epoch + Duration::from_micros(self.cluster.now.as_micros())
    }

    fn step(&mut self) -> Result<(), String> {
        let at = self.below(self.hosts.len() as u64) as usize;
        match self.below(20) {
            _ if self.cluster.nodes[at].life != Life::Running => self.start(at),
            0 => self.cluster.nodes[at].life = Life::Killed,
            1 => self.cluster.nodes[at].life = Life::Unplugged,
            2 if self.hosts.len() < MAX_NODES => self.start(self.hosts.len()),
            3 => self.cluster.split = at,
            4 => self.cluster.split = 0,
            5 => self.cluster.run(8 * SECOND),
            6..=8 => _ = self.store(at),
            _ => self.write(at)?,
        }
        let pause = Duration::from_millis(self.below(2) * self.below(500));
        self.cluster.run(pause);
        Ok(())
    }

    fn start(&mut self, at: usize) {
        let peer = self.below(at.max(1) as u64) as usize;
        self.cluster.start(at, if at == 0 { 1 } else { peer });
        self.load(at);
    }

    /// Reads the disk. At every second start, the clock is wrong by up to a year.
    fn load(&mut self, at: usize) {
        let error = if self.below(2) == 0 { YEAR } else { self.below(2 * YEAR) };
        self.hosts.entry(at).or_default().epoch = Duration::from_secs(50 * YEAR + error);
        let id = self.cluster.nodes[at].gossip.own().server_id.clone();
        let values = Values::new(id, self.hosts[&at].disk.clone(), self.wall(at), self.cluster.now);
        self.cluster.nodes[at].values = Some(Box::new(values));
        self.cluster.act(at, |_, _| ());
    }

    fn write(&mut self, at: usize) -> Result<(), String> {
        let (key, words) =
            (format!("key-{}", self.below(KEYS)), if self.below(40) == 0 { 6000 } else { self.below(4) });
        let value =
            (self.below(5) > 0).then(|| (0..words).flat_map(|_| self.cluster.rng.next().to_be_bytes()).collect());
        let ttl = (self.below(4) == 0).then(|| Duration::from_millis(1 + self.below(20_000)));
        let seen = self.cluster.act_on_values(at, |values, _| values.table().all().map(|it| it.version.clone()).max());
        self.cluster.act_on_values(at, |values, now| values.publish(&key, value, ttl, now)).map_err(|(_, why)| why)?;
        let Some(record) = self.store(at) else { return Ok(()) };
        if seen.is_some_and(|seen| seen >= record.version) {
            return Err(format!("a write of node {at} loses to one that it had seen"));
        }
        if self.winners.get(&record.key).is_none_or(|winner| winner.version < record.version) {
            self.winners.insert(Arc::clone(&record.key), record);
        }
        Ok(())
    }

    /// Stores a batch, and returns the write that this acknowledges. One batch in ten fails.
    fn store(&mut self, at: usize) -> Option<Arc<Record>> {
        let batch = self.cluster.act_on_values(at, |values, _| values.poll_batch())?;
        let (is_durable, wall) = (self.below(10) > 0, self.wall(at));
        if is_durable {
            self.hosts.get_mut(&at)?.disk.extend(batch.iter().map(|record| (wall, record.entry(self.cluster.now))));
        }
        self.cluster.act_on_values(at, |values, now| values.stored(is_durable, now)).pop().filter(|_| is_durable)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_nodes_end_with_the_winning_values() {
        (0..20).for_each(|seed| assert_eq!(super::values(seed), Ok(()), "seed {seed}"));
    }
}
