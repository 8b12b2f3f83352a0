//! The workloads for measuring lending, and how an ideal pool would run them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::{ClusterSize, CompletionTimes};
use crate::network::HostId;
use crate::rng::SimRng;

const SECOND: Duration = Duration::from_secs(1);

/// The duration of the steady workload, and the fraction of the slots that it uses.
const STEADY_DURATION: Duration = Duration::from_secs(12);
const STEADY_LOAD: f64 = 0.95;

/// The mean durations of jobs in the steady workload, in milliseconds. All entries are equally likely.
const STEADY_MEANS_MS: [u64; 10] = [200, 200, 200, 200, 200, 2000, 2000, 2000, 2000, 5000];

/// A job of a workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkloadJob {
    pub(crate) master: HostId,
    /// When the job is submitted, measured from the start of the workload.
    pub(crate) submitted_at: Duration,
    pub(crate) duration: Duration,
}

/// Where and when jobs are submitted. The number of jobs scales with the cluster size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArrivalPattern {
    /// One master gets five jobs for each slot of the cluster, all at once. They take 0.5 to 1.5 s.
    OneMaster,
    /// Three waves, 3 s apart. In each, a random tenth of the masters receives a total of two jobs of 0.5 to 1.5 s per
    /// slot in the cluster. Each master gets its share all at once, at a random time within one second.
    Bursts,
    /// For 12 s, jobs of 0.1 to 7.5 s arrive at random times at all masters, and need 95 % of the slots.
    Steady,
}

impl ArrivalPattern {
    /// All workloads, in the order of this enum.
    pub const ALL: [ArrivalPattern; 3] = [ArrivalPattern::OneMaster, ArrivalPattern::Bursts, ArrivalPattern::Steady];

    /// The display name.
    pub const fn name(self) -> &'static str {
        match self {
            ArrivalPattern::OneMaster => "one master",
            ArrivalPattern::Bursts => "bursts",
            ArrivalPattern::Steady => "steady",
        }
    }

    /// Generates the jobs, sorted by submission time.
    pub(super) fn jobs(self, size: ClusterSize, rng: &mut SimRng) -> Vec<WorkloadJob> {
        let mut jobs = match self {
            ArrivalPattern::OneMaster => burst(size.masters - 1, Duration::ZERO, 5 * size.total_slots(), rng),
            ArrivalPattern::Bursts => (0..3).flat_map(|wave| bursts(size, SECOND * 3 * wave, rng)).collect(),
            ArrivalPattern::Steady => steady(size, rng),
        };
        jobs.sort_by_key(|job| job.submitted_at);
        jobs
    }
}

/// A random duration between 0.5 and 1.5 times `mean`.
fn jittered(mean: Duration, rng: &mut SimRng) -> Duration {
    rng.duration(mean / 2, mean * 3 / 2)
}

fn burst(master: HostId, submitted_at: Duration, count: usize, rng: &mut SimRng) -> Vec<WorkloadJob> {
    (0..count).map(|_| WorkloadJob { master, submitted_at, duration: jittered(SECOND, rng) }).collect()
}

/// Generates one wave of bursts, spread over a random tenth of the masters.
fn bursts(size: ClusterSize, from: Duration, rng: &mut SimRng) -> Vec<WorkloadJob> {
    let busy = size.masters.div_ceil(10);
    let mut others: Vec<HostId> = (0..size.masters).collect();
    let mut jobs = Vec::new();
    for _ in 0..busy {
        let master = others.swap_remove(rng.pick(others.len()));
        let submitted_at = rng.duration(from, from + SECOND);
        jobs.extend(burst(master, submitted_at, 2 * size.total_slots() / busy, rng));
    }
    jobs
}

fn steady(size: ClusterSize, rng: &mut SimRng) -> Vec<WorkloadJob> {
    let mut jobs = Vec::new();
    let mut work_left = STEADY_DURATION.mul_f64(STEADY_LOAD * size.total_slots() as f64);
    while !work_left.is_zero() {
        let duration = jittered(Duration::from_millis(rng.one_of(&STEADY_MEANS_MS)), rng);
        jobs.push(WorkloadJob {
            master: rng.pick(size.masters),
            submitted_at: rng.duration(Duration::ZERO, STEADY_DURATION),
            duration,
        });
        work_left = work_left.saturating_sub(duration);
    }
    jobs
}

/// The completion times of these jobs if each in turn gets the first free slot of the whole cluster.
pub(super) fn ideal_completion_times(jobs: &[WorkloadJob], slots: usize) -> CompletionTimes {
    let mut free_at = BinaryHeap::from(vec![Reverse(Duration::ZERO); slots]);
    let mut ends = CompletionTimes::default();
    for job in jobs {
        let Some(mut first) = free_at.peek_mut() else { break };
        first.0 = first.0.max(job.submitted_at) + job.duration;
        ends.add(first.0);
    }
    ends
}
