//! Handles jobs that were interrupted because their worker reached its time limit, as at the end of a Slurm allocation.
//! The interrupted attempt does not count towards the job's limit. The job then requires a worker with more time left,
//! and after repeated interruptions one without a time limit.
//!
//! Each [`TimeRequirement`] has its own ready queue, so no job blocks one that needs less time.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Time, human_duration};
use mutirao_wire::time_left::TimeLimitLosses;
use mutirao_wire::{Attempt, JobStatus, Json, StoredOptions};

use super::job::{FinalState, Job, JobState};
use super::state_machine::{AttemptFailure, Queue};

/// The reason shown to the user when no time-limited worker will start a job again.
pub const OUTLASTED_REASON: &str = "the job ran out of time in two allocations, and is not started in a third. Let \
    it save its progress in a --checkpoint, split it, or submit it again when workers have more time";

impl Job {
    fn time_limit_losses(&self) -> Option<TimeLimitLosses> {
        self.extras.as_ref()?.stored.cut_short
    }
}

impl Queue {
    #[inline]
    pub(super) fn time_requirement(
        &self,
        timeout: Duration,
        params: &Json,
        stored: Option<&StoredOptions>,
    ) -> TimeRequirement {
        let is_stated = timeout != self.config.job_timeout || stored.is_some_and(|stored| stored.is_limit_stated);
        TimeRequirement::for_job(is_stated.then_some(timeout), params, stored.map(|stored| &stored.options))
            .after_losses(stored.and_then(|stored| stored.cut_short))
    }

    /// Requeues a running job because its worker has reached its time limit.
    pub(super) fn on_worker_expired(&mut self, number: JobNumber, attempt: &Attempt, has_outlasted: bool, now: Time) {
        let ran = Duration::from_secs(self.report().attempt_age(attempt, now).as_secs());
        let why =
            format!("the worker reached its time limit after {}; the attempt is not counted", human_duration(ran));
        self.fail(number, attempt.attempt, AttemptFailure::Preempted, why, now);
        let Some(job) = self.table.get(number) else { return };
        let mut losses = job.time_limit_losses().unwrap_or_default();
        losses.outlasted = losses.outlasted.saturating_add(has_outlasted.into());
        if !job.has_checkpoint() {
            losses.longest = losses.longest.max(ran);
        }
        self.set_time_limit_losses(number, Some(losses), now);
    }

    /// Records a checkpoint. A new one resets the job's count of interruptions by workers' time limits, so a job that
    /// keeps making progress may be interrupted any number of times.
    pub(super) fn record_checkpoint(&mut self, number: JobNumber, digest: u32, now: Time) {
        if self
            .table
            .get(number)
            .and_then(Job::time_limit_losses)
            .is_some_and(|losses| losses.checkpoint != Some(digest))
        {
            self.set_time_limit_losses(
                number,
                Some(TimeLimitLosses { checkpoint: Some(digest), ..TimeLimitLosses::default() }),
                now,
            );
        }
    }

    /// Buries (gives up on) this attempt's job if it needs a worker without a time limit. Call it only if no such
    /// worker can be expected.
    pub fn bury_if_too_long(&mut self, attempt: &Attempt, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        // A checkpointing job is not buried, because its final checkpoint may still be in transit.
        let is_too_long = |job: &Job| {
            !job.has_checkpoint() && job.state == JobState::Queued && self.classes.time(job.class).needs_unlimited
        };
        if self.table.get(number).is_some_and(is_too_long) {
            // Forget the job's interruptions, because the user may retry it once workers have longer time limits.
            self.set_time_limit_losses(number, None, now);
            let why = Some((Cause::Outlasted, OUTLASTED_REASON.into()));
            self.end(number, FinalState::new(JobStatus::Buried, None, None), attempt.attempt, why, None, now);
        }
    }

    /// Sets and persists the record of how workers' time limits have interrupted a job. A waiting job moves to the
    /// ready queue for its new time requirement, and keeps its scheduling priority.
    fn set_time_limit_losses(&mut self, number: JobNumber, losses: Option<TimeLimitLosses>, now: Time) {
        self.table.change(number, |job| job.extras.get_or_insert_default().stored.cut_short = losses);
        self.rewrite(number, now);
        let Some(job) = self.table.get(number).filter(|job| job.state == JobState::Queued) else { return };
        let old = job.class;
        let options = job.options().cloned();
        let service = self.classes.service(old).clone();
        let method = self.classes.method(old).clone();
        let needs = self.classes.needs(old).clone();
        let time = self.classes.time(old).after_losses(losses);
        let new = self.acquire_class(service, method, options.as_ref(), needs, time).workload().class(old.scope());
        self.remove_from_index(number);
        self.count_open_job(new);
        self.table.change(number, |job| job.class = new);
        self.count_closed_job(old);
        self.classes.release(old, &mut self.events);
        self.add_to_index(number);
    }
}
