//! What the planner knows about one kind of allocation: how many are needed, and whether requests are paused.

use std::time::Duration;

use mutirao_wire::time::{Backoff, Time};

pub(super) const PAUSES: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(30 * 60));

/// After this many allocations have run none of the waiting jobs, no more are requested until new jobs arrive.
pub(super) const MAX_UNUSED: usize = 2;

/// The waiting jobs for which a kind is the first that fits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    pub jobs: u64,
    /// How many allocations the waiting jobs would fill.
    pub wanted: usize,
    /// Whether other jobs are not counted because they fail in such allocations.
    pub has_failing: bool,
}

#[derive(Default)]
pub(super) struct Kind {
    pub(super) demand: Demand,
    /// Since when jobs have been waiting without a break, or since when none has.
    pub(super) demand_since: Time,
    /// When all its pending allocations were last needed.
    pub(super) needed_at: Time,
    pub(super) failures: u32,
    pub(super) paused_until: Time,
    /// How many allocations have run nothing since new jobs last arrived.
    pub(super) unused: usize,
    pub(super) failure: Option<String>,
    /// Whether that failure is a refusal by `sbatch`, which may be due to a temporary limit.
    pub(super) is_refused: bool,
    /// Why Slurm will not start its pending allocations.
    pub(super) obstacle: Option<String>,
}

impl Kind {
    pub(super) fn count(&mut self, demand: Demand, now: Time) {
        // A shrinking backlog is no reason to try again, because other workers may be the ones that drain it.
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
        // Allocations that fail together count once.
        if now >= self.paused_until {
            self.paused_until = now + PAUSES.pause(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
        self.failure = Some(failure);
        self.is_refused = false;
    }

    pub(super) fn count_unused(&mut self, id: super::Id, now: Time) {
        self.unused += 1;
        if self.unused >= MAX_UNUSED {
            self.fail(format!("allocation {id} has stayed idle, although jobs waited that seemed to fit"), now);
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

/// Whether an allocation that `squeue` lists with this reason code stays pending until somebody intervenes.
pub(super) fn is_obstacle(code: &str) -> bool {
    const PARTS: &str =
        "Partition Invalid NotAllowed BadConstraints NeverSatisfied JobHeld PerJob PerNode QOSMin GrpWall Deleted";
    // A budget of minutes does not grow back by waiting, but a limit on the minutes of running jobs does.
    PARTS.split(' ').any(|part| code.contains(part)) || code.contains("Minutes") && !code.contains("RunMinutes")
}
