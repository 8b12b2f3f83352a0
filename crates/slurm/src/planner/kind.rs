//! The planner's state for one kind of allocation: how many are needed, and whether requests are paused.
//!
//! Each value of `--sbatch` defines one *kind*.

use std::time::Duration;

use mutirao_primitives::time::{Backoff, Time};

pub(super) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(30 * 60));

/// Once this many allocations have stayed idle despite waiting jobs, no more are requested until new jobs arrive.
pub(super) const MAX_UNUSED: usize = 2;

/// The demand for one kind of allocation. Each waiting job counts towards the first kind that it fits.
#[derive(Clone, Copy, Debug, Default)]
pub struct KindDemand {
    pub jobs: u64,
    /// How many allocations the waiting jobs would fill.
    pub wanted: usize,
    /// Whether some waiting jobs are excluded from the count because they fail in this kind of allocation.
    pub has_failing: bool,
}

#[derive(Default)]
pub(super) struct KindState {
    pub(super) demand: KindDemand,
    /// When the number of waiting jobs last changed between zero and non-zero.
    pub(super) demand_since: Time,
    /// The last time at which this kind had no surplus of pending allocations. A surplus is tolerated for a grace
    /// period from then.
    pub(super) needed_at: Time,
    pub(super) failures: u32,
    pub(super) paused_until: Time,
    /// The number of allocations that have run no job since new jobs last arrived.
    pub(super) unused: usize,
    pub(super) failure: Option<String>,
    /// Whether `failure` is a rejection by `sbatch`, which may be due to a temporary limit.
    pub(super) is_refused: bool,
    /// Why Slurm will not start the pending allocations of this kind.
    pub(super) blocked_reason: Option<String>,
}

impl KindState {
    pub(super) fn set_demand(&mut self, demand: KindDemand, now: Time) {
        // Reset `unused`, which holds back requests after allocations have stayed idle, only when the backlog grows. A
        // shrinking backlog does not show that allocations are useful, since other workers may be running the jobs.
        if demand.jobs > self.demand.jobs {
            self.unused = 0;
        }
        if (demand.jobs == 0) != (self.demand.jobs == 0) {
            self.demand_since = now;
        }
        if demand.jobs == 0 && self.is_refused {
            self.failure = None;
        }
        self.demand = demand;
    }

    pub(super) fn fail(&mut self, failure: String, now: Time) {
        // Failures within the same backoff period count as one.
        if now >= self.paused_until {
            self.paused_until = now + RETRY_BACKOFF.delay(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
        self.failure = Some(failure);
        self.is_refused = false;
    }

    pub(super) fn count_unused(&mut self, id: super::AllocationId, now: Time) {
        self.unused += 1;
        if self.unused >= MAX_UNUSED {
            self.fail(
                format!(
                    "allocation {id} stayed idle, although it seemed large enough for the waiting jobs; run \
                     `mutirao why JOB` to see what one of them needs"
                ),
                now,
            );
        }
    }

    pub(super) fn recover(&mut self) {
        self.failures = 0;
        self.unused = 0;
        self.paused_until = Time::ZERO;
        self.failure = None;
        self.is_refused = false;
    }
}

/// Whether this `squeue` reason code means that the allocation stays pending until someone intervenes.
pub(super) fn blocks_permanently(code: &str) -> bool {
    const PARTS: &str =
        "Partition Invalid NotAllowed BadConstraints NeverSatisfied JobHeld PerJob PerNode QOSMin GrpWall Deleted";
    // A `Minutes` limit is a total budget, which waiting does not replenish. A `RunMinutes` limit covers only running
    // jobs, so it frees up when they finish.
    PARTS.split(' ').any(|part| code.contains(part)) || code.contains("Minutes") && !code.contains("RunMinutes")
}
