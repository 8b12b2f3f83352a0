//! Decides which jobs may start on a worker with a time limit, such as one in a Slurm allocation.
//!
//! A *lost run* is an attempt that a worker's time limit interrupted.

use std::time::Duration;

use mutirao_wire::command::{CommandSummary, may_have_setup};
use mutirao_wire::time_left::{TimeLeft, TimeLimitLosses};
use mutirao_wire::{JobOptions, Json, MAX_JOB_TIME, time};

/// A job *outlasts* a worker if it runs for at least half of the worker's time limit and is then interrupted by that
/// limit. After this has happened this many times, the job no longer starts on workers with a time limit.
const MAX_OUTLASTED: u32 = 2;

/// How much time a worker with a time limit must have left to start a job. The default value fits any worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TimeRequirement {
    /// The time limit that the user set, rounded up. 0 if there is none, or if the job has a checkpoint.
    pub limit: Duration,
    /// The longest time that the job has run before a worker's time limit interrupted it: [`TimeLimitLosses::longest`].
    pub lost: Duration,
    /// The typical duration of jobs in the same batch. 0 if unknown, or if the job has a checkpoint.
    pub usual: Duration,
    /// Whether the job can run only on workers without a time limit.
    pub needs_unlimited: bool,
}

impl TimeRequirement {
    /// Derives a job's requirement. `timeout` is the job's time limit, or `None` if that is the master's default.
    #[inline]
    pub fn for_job(timeout: Option<Duration>, params: &Json, options: Option<&JobOptions>) -> TimeRequirement {
        let Some(mut limit) = timeout.filter(|timeout| *timeout < MAX_JOB_TIME) else {
            return TimeRequirement::default();
        };
        if options.is_some_and(|options| options.checkpoint.is_some()) {
            return TimeRequirement::default();
        }
        if may_have_setup(params) {
            limit = CommandSummary::of(params).time_limit.unwrap_or(limit).min(limit);
        }
        // Round the limit up to a coarse step. Each distinct requirement gets its own ready queue, so there should be
        // few.
        let step = match limit.as_secs() {
            0..600 => 1,
            600..172_800 => 60,
            _ => 4 * 3600,
        };
        let seconds = time::micros(limit).div_ceil(1_000_000).next_multiple_of(step);
        TimeRequirement { limit: Duration::from_secs(seconds), ..TimeRequirement::default() }
    }

    /// Updates the requirement from `losses`, the record of the job's attempts that were interrupted by a worker's time
    /// limit.
    #[must_use]
    #[inline]
    pub fn after_losses(self, losses: Option<TimeLimitLosses>) -> TimeRequirement {
        let TimeLimitLosses { outlasted, longest, .. } = losses.unwrap_or_default();
        TimeRequirement { lost: longest, needs_unlimited: outlasted >= MAX_OUTLASTED, ..self }
    }

    /// Whether the job may start on a worker with this remaining time. `None` means no time limit.
    ///
    /// If a worker's time limit has interrupted the job before, it needs 1.5 times as long as its longest interrupted
    /// attempt. A worker that has only just started is exempt from this rule, because no better one is available. It
    /// also need not have time for the batch's typical duration, because this job may be a short one.
    #[inline]
    pub fn fits(&self, time: Option<TimeLeft>) -> bool {
        let Some(TimeLeft { left, whole }) = time else { return true };
        let is_new = whole.saturating_sub(left) <= (whole / 10).max(Duration::from_secs(2));
        !self.needs_unlimited && self.limit <= left && (is_new || self.lost <= left / 3 * 2 && self.usual <= left)
    }
}
