//! Handles jobs that were interrupted because their worker's lifetime expired. Such attempts do not count, but the job
//! then requires a worker with more time left, and eventually one without a time limit. Each [`TimeRequirement`] has
//! its own ready queue, so no job blocks one that needs less time.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Time, human_duration};
use mutirao_wire::time_left::TimeLimitLosses;
use mutirao_wire::{Attempt, JobStatus, Json, StoredOptions};

use super::failure_attribution::AlternativeWorkers;
use super::job::{FinalState, Job, JobState};
use super::job_classes::JobClassId;
use super::state_machine::{AttemptFailure, Queue};

/// The reason shown to the user when no time-limited worker will start a job again.
pub const OUTLASTED_REASON: &str = "it has outlasted two allocations, and is not started in a third. Let it save its \
    progress in a --checkpoint, split it, or submit it again when workers have more time";

/// The number of recent successful jobs from which the typical duration is estimated.
const DURATION_SAMPLES: usize = 5;

/// The durations of a workload's most recent successful jobs, in whole seconds. Not persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RecentDurations {
    recent: Vec<u64>,
    /// The typical duration. The median is used so that a single outlier cannot leave workers idle.
    median: Duration,
}

impl RecentDurations {
    #[inline]
    pub(super) fn add(&mut self, took: Duration) {
        if took.as_secs() == 0 && self.recent.is_empty() {
            return;
        }
        self.recent.insert(0, took.as_secs());
        self.recent.truncate(DURATION_SAMPLES);
        let mut sorted = self.recent.clone();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        // Add a second to compensate for rounding down. Sub-second jobs lose so little when interrupted that they are
        // never held back.
        self.median = Duration::from_secs(if median == 0 { 0 } else { median + 1 });
    }
}

impl Job {
    fn time_limit_losses(&self) -> Option<TimeLimitLosses> {
        self.extras.as_ref()?.stored.cut_short
    }
}

impl Queue {
    /// How much time the jobs of a class need.
    #[inline]
    pub fn required_time(&self, class: JobClassId) -> TimeRequirement {
        let placement = self.classes.placement(class);
        let usual = if placement.is_batch { placement.durations.median } else { Duration::ZERO };
        TimeRequirement { usual, ..self.classes.time(class) }
    }

    /// How much time one job of a class needs. A job with a checkpoint can make use of any remaining time.
    #[inline]
    pub fn job_required_time(&self, class: JobClassId, number: JobNumber) -> TimeRequirement {
        let need = self.required_time(class);
        let is_resumable = !need.usual.is_zero() && self.table.get(number).is_some_and(Job::has_checkpoint);
        if is_resumable { self.classes.time(class) } else { need }
    }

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
        let why = format!("the time of its worker was up after {}, which does not count", human_duration(ran));
        self.fail(number, attempt.attempt, AttemptFailure::Preempted, why, now);
        let Some(job) = self.table.get(number) else { return };
        let mut losses = job.time_limit_losses().unwrap_or_default();
        losses.outlasted = losses.outlasted.saturating_add(has_outlasted.into());
        if !job.has_checkpoint() {
            losses.longest = losses.longest.max(ran);
        }
        self.set_time_limit_losses(number, Some(losses), now);
    }

    /// Records a checkpoint. A job that keeps saving new checkpoints may outlast any number of workers.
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

    /// Buries this attempt's job if it needs a worker without a time limit, and there is none to wait for.
    pub fn bury_if_too_long(&mut self, attempt: &Attempt, others: &AlternativeWorkers, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        // A checkpointing job is not buried, because its final checkpoint may still be in transit.
        let is_too_long = |job: &Job| {
            !job.has_checkpoint() && job.state == JobState::Queued && self.required_time(job.class).needs_unlimited
        };
        if self.table.get(number).is_some_and(is_too_long) && others.local.is_empty() && !others.may_borrow {
            // Reset the record, because the user may have longer allocations by the time of a retry.
            self.set_time_limit_losses(number, None, now);
            let why = Some((Cause::Outlasted, OUTLASTED_REASON.into()));
            self.end(number, FinalState::new(JobStatus::Buried, None, None), attempt.attempt, why, None, now);
        }
    }

    /// Sets and persists a job's record of interruptions. A waiting job moves to the ready queue for its new time
    /// requirement, and keeps its urgency.
    fn set_time_limit_losses(&mut self, number: JobNumber, losses: Option<TimeLimitLosses>, now: Time) {
        self.table.change(number, |job| job.extras.get_or_insert_default().stored.cut_short = losses);
        self.rewrite(number, now);
        let Some(job) = self.table.get(number).filter(|job| job.state == JobState::Queued) else { return };
        let old = job.class;
        let options = job.options().cloned();
        let (service, method) = self.method_of(old);
        let needs = self.needs_of(old).clone();
        let time = self.classes.time(old).after_losses(losses);
        let new = self
            .acquire_class(service.clone(), method.clone(), options.as_ref(), needs, time)
            .workload()
            .class(old.scope());
        self.remove_from_index(number);
        self.count_open_job(new);
        self.table.change(number, |job| job.class = new);
        self.count_closed_job(old);
        self.classes.release(old);
        self.add_to_index(number);
    }
}
