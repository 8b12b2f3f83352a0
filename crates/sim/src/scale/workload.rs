//! The jobs of a measurement, and how an ideal pool would do them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use mutirao_sorted::Order;

use super::{Ends, Size};
use crate::dice::Dice;
use crate::network::Host;

const SECOND: Duration = Duration::from_secs(1);

/// For how long jobs arrive steadily, and which share of the slots they need.
const STEADY_FOR: Duration = Duration::from_secs(12);
const STEADY_LOAD: f64 = 0.95;

/// The mean durations of such jobs in milliseconds, all equally likely.
const MIXED: [u64; 10] = [200, 200, 200, 200, 200, 2000, 2000, 2000, 2000, 5000];

/// A job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    pub(super) master: Host,
    /// When it is submitted, since the workload began.
    pub(super) comes: Duration,
    pub(super) takes: Duration,
}

/// Where and when jobs arrive. Their number grows with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// One master gets five jobs for each slot of the cluster, all at once. They take 0.5 to 1.5 s.
    OneMaster,
    /// Three times, 3 s apart, a random tenth of the masters gets two such jobs for each slot of the cluster. Each of
    /// them gets its part at once, at a random time within a second.
    Bursts,
    /// For 12 s, jobs of 0.1 to 7.5 s arrive at random times at all masters, and need 95 % of the slots.
    Steady,
}

impl Workload {
    /// All workloads, in the order of this enum.
    pub const ALL: [Workload; 3] = [Workload::OneMaster, Workload::Bursts, Workload::Steady];

    /// The name for people.
    pub const fn name(self) -> &'static str {
        match self {
            Workload::OneMaster => "one master",
            Workload::Bursts => "bursts",
            Workload::Steady => "steady",
        }
    }

    /// The jobs, in the order in which they come.
    pub(super) fn jobs(self, size: Size, dice: &mut Dice) -> Vec<Job> {
        let mut jobs = match self {
            Workload::OneMaster => burst(size.masters - 1, Duration::ZERO, 5 * size.all_slots(), dice),
            Workload::Bursts => (0..3).flat_map(|wave| bursts(size, SECOND * 3 * wave, dice)).collect(),
            Workload::Steady => steady(size, dice),
        };
        jobs.order_by_key(|job| job.comes);
        jobs
    }
}

/// Half to one and a half of this time.
fn about(mean: Duration, dice: &mut Dice) -> Duration {
    dice.duration(mean / 2, mean * 3 / 2)
}

fn burst(master: Host, comes: Duration, count: usize, dice: &mut Dice) -> Vec<Job> {
    (0..count).map(|_| Job { master, comes, takes: about(SECOND, dice) }).collect()
}

/// Bursts at a tenth of the masters.
fn bursts(size: Size, from: Duration, dice: &mut Dice) -> Vec<Job> {
    let busy = size.masters.div_ceil(10);
    let mut others: Vec<Host> = (0..size.masters).collect();
    let mut jobs = Vec::new();
    for _ in 0..busy {
        let master = others.swap_remove(dice.pick(others.len()));
        let comes = dice.duration(from, from + SECOND);
        jobs.extend(burst(master, comes, 2 * size.all_slots() / busy, dice));
    }
    jobs
}

fn steady(size: Size, dice: &mut Dice) -> Vec<Job> {
    let mut jobs = Vec::new();
    let mut work_left = STEADY_FOR.mul_f64(STEADY_LOAD * size.all_slots() as f64);
    while !work_left.is_zero() {
        let takes = about(Duration::from_millis(dice.one_of(&MIXED)), dice);
        jobs.push(Job { master: dice.pick(size.masters), comes: dice.duration(Duration::ZERO, STEADY_FOR), takes });
        work_left = work_left.saturating_sub(takes);
    }
    jobs
}

/// The ends of these jobs if each in turn gets the first of all slots that is free.
pub(super) fn in_one_pool(jobs: &[Job], slots: usize) -> Ends {
    let mut free_at = BinaryHeap::from(vec![Reverse(Duration::ZERO); slots]);
    let mut ends = Ends::default();
    for job in jobs {
        let Some(mut first) = free_at.peek_mut() else { break };
        first.0 = first.0.max(job.comes) + job.takes;
        ends.add(first.0);
    }
    ends
}
