//! The faults of a run. Every seed has each kind of fault, and repairs it before the next kind.
//!
//! A majority of the nodes always runs and is connected, so that algorithms with a quorum can make progress too.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;

use super::{Node, Text};

/// A change to the cluster: a fault, or its repair.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fault {
    Start,
    Kill(Node),
    Restart(Vec<Node>),
    Pause(Node),
    Resume(Node),
    /// Cuts these nodes, a minority, off from the others.
    Partition(Vec<Node>),
    Heal,
    /// Delays the messages from and to one node.
    Delay(Node, Duration),
    EndDelay,
}

impl Fault {
    pub(super) fn text(&self) -> Text {
        match self {
            Fault::Start => Text::new("start", &[]),
            Fault::Kill(node) => Text::new("kill", &[node]),
            Fault::Restart(nodes) => Text::new("restart", &[&Node::list(nodes)]),
            Fault::Pause(node) => Text::new("pause", &[node]),
            Fault::Resume(node) => Text::new("resume", &[node]),
            Fault::Partition(nodes) => Text::new("partition", &[&Node::list(nodes)]),
            Fault::Heal => Text::new("heal", &[]),
            Fault::Delay(node, delay) => Text::new("delay", &[node, &delay.as_millis()]),
            Fault::EndDelay => Text::new("end-delay", &[]),
        }
    }
}

/// The faults that are in force.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Conditions {
    pub(super) killed: Vec<Node>,
    pub(super) paused: Option<Node>,
    pub(super) cut_off: Vec<Node>,
    pub(super) delayed: Option<(Node, Duration)>,
}

impl Conditions {
    pub(super) fn apply(&mut self, fault: &Fault) {
        match fault {
            Fault::Kill(node) => self.killed.push(*node),
            Fault::Pause(node) => self.paused = Some(*node),
            Fault::Partition(nodes) => self.cut_off.clone_from(nodes),
            Fault::Delay(node, delay) => self.delayed = Some((*node, *delay)),
            Fault::Start | Fault::Restart(_) | Fault::Resume(_) | Fault::Heal | Fault::EndDelay => {
                *self = Conditions::default();
            }
        }
    }

    /// Whether the node can answer a client.
    pub(super) fn is_live(&self, node: Node) -> bool {
        !self.killed.contains(&node) && self.paused != Some(node)
    }

    pub(super) fn are_connected(&self, one: Node, other: Node) -> bool {
        self.cut_off.contains(&one) == self.cut_off.contains(&other)
    }
}

/// The nodes that the others rely on, whose failure is therefore the best test.
#[derive(Default)]
pub(super) struct Roles {
    pub(super) leader: Option<Node>,
    /// The nodes that another one names in its answer to REDIRECT.
    pub(super) redirect_targets: Vec<Node>,
}

#[derive(Clone, Copy, PartialEq)]
enum PlannedStep {
    Start,
    KillLeader,
    KillFollower,
    PauseLeader,
    IsolateLeader,
    Delay,
    Repair,
}

/// The steps that are left.
pub(super) struct Schedule {
    size: usize,
    timeout: Duration,
    rng: Rng,
    steps: std::vec::IntoIter<PlannedStep>,
}

impl Schedule {
    pub(super) fn new(seed: u64, timeout: Duration) -> Schedule {
        use PlannedStep::{Delay, IsolateLeader, KillFollower, KillLeader, PauseLeader, Repair, Start};
        let mut rng = Rng::new(seed);
        let size = 3 + rng.below(3) as usize;
        let kinds = [KillLeader, KillFollower, PauseLeader, IsolateLeader, Delay];
        let mut steps = vec![Start];
        for kind in shuffled(kinds.into_iter(), &mut rng) {
            steps.extend(vec![kind; if kind == KillLeader { largest_minority(size) } else { 1 }]);
            steps.push(Repair);
        }
        Schedule { size, timeout, rng, steps: steps.into_iter() }
    }

    /// The number of nodes, from 3 to 5.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// The next change to a cluster in these conditions, or `None` at the end.
    pub(super) fn next(&mut self, conditions: &Conditions, roles: Roles) -> Option<Fault> {
        let mut others = shuffled(Node::all(self.size), &mut self.rng);
        others.retain(|node| conditions.is_live(*node));
        let leader = others.remove(others.iter().position(|node| Some(*node) == roles.leader).unwrap_or(0));
        Some(match self.steps.next()? {
            PlannedStep::Start => Fault::Start,
            PlannedStep::KillLeader => Fault::Kill(leader),
            PlannedStep::KillFollower => {
                Fault::Kill(*others.iter().find(|node| roles.redirect_targets.contains(node)).unwrap_or(&others[0]))
            }
            // Windows cannot suspend a process tree.
            PlannedStep::PauseLeader if cfg!(windows) => Fault::Kill(leader),
            PlannedStep::PauseLeader => Fault::Pause(leader),
            PlannedStep::IsolateLeader => {
                others.truncate(self.rng.below(largest_minority(self.size) as u64) as usize);
                others.push(leader);
                others.sort();
                Fault::Partition(others)
            }
            PlannedStep::Delay => {
                let victim = if self.rng.below(2) == 0 { leader } else { others[0] };
                Fault::Delay(victim, self.timeout * (1 + self.rng.below(4) as u32) / 10)
            }
            PlannedStep::Repair => match conditions {
                Conditions { paused: Some(node), .. } => Fault::Resume(*node),
                Conditions { delayed: Some(_), .. } => Fault::EndDelay,
                Conditions { killed, .. } if !killed.is_empty() => Fault::Restart(killed.clone()),
                Conditions { .. } => Fault::Heal,
            },
        })
    }
}

fn largest_minority(size: usize) -> usize {
    (size - 1) / 2
}

fn shuffled<T>(items: impl Iterator<Item = T>, rng: &mut Rng) -> Vec<T> {
    let mut all = Vec::new();
    for item in items {
        all.insert(rng.below(all.len() as u64 + 1) as usize, item);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The faults of a seed, for a cluster in which the highest live node leads.
    fn faults(seed: u64) -> (usize, Vec<Fault>) {
        let mut schedule = Schedule::new(seed, Duration::from_secs(5));
        let size = schedule.size();
        let mut conditions = Conditions::default();
        let mut faults = Vec::new();
        loop {
            let majority =
                Node::all(size).filter(|node| conditions.is_live(*node) && !conditions.cut_off.contains(node));
            let majority = Vec::from_iter(majority);
            assert!(2 * majority.len() > size, "seed {seed}: {faults:?}");
            let roles = Roles { leader: majority.last().copied(), ..Roles::default() };
            let Some(fault) = schedule.next(&conditions, roles) else { break };
            conditions.apply(&fault);
            faults.push(fault);
        }
        assert_eq!(conditions, Conditions::default(), "seed {seed}");
        (size, faults)
    }

    #[test]
    fn every_seed_replays_keeps_a_majority_and_takes_the_leader_away() {
        for seed in 0..200 {
            let (size, all) = faults(seed);
            let leader = Node(size - 1);
            assert_eq!(faults(seed).1, all);
            assert!(all.contains(&Fault::Kill(leader)) && (cfg!(windows) || all.contains(&Fault::Pause(leader))));
            assert!(all.iter().any(|fault| matches!(fault, Fault::Partition(nodes) if nodes.contains(&leader))));
        }
        assert!([3, 4, 5].iter().all(|size| (0..20).any(|seed| faults(seed).0 == *size)));
    }
}
