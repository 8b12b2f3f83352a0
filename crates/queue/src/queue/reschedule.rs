//! Changes the scheduling options of unfinished jobs in place, without stopping running attempts.
//!
//! A worker may be unable to raise the limits of a running attempt, and does not report whether it did. The original
//! limits are therefore persisted. An attempt that is killed while within the new limits is retried, and does not
//! count. If a worker cannot shorten a time limit, the master's own deadline stops the attempt a little later.

use std::time::Duration;

use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::schedule::{AttemptLimits, Reschedule, SchedulingInfo, SchedulingOptions};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{Attempt, BatchName, ErrorAnswer, ErrorCode, MAX_JOB_TIME, Needs, ServerId, ServiceName};

use super::FinishResult;
use super::job::{Job, JobState, TIMEOUT_MARGIN};
use super::ready_queues::MAX_READY_QUEUES;
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};

/// How long a worker has to stop an attempt that is already past its shortened time limit, and to deliver its output.
const TIME_TO_OBEY: Duration = Duration::from_secs(5);

impl Job {
    pub(super) fn memory(&self) -> Option<u64> {
        self.options()?.needs.memory()
    }

    pub(super) fn schedule(&self) -> SchedulingOptions {
        let timeout = Some(self.timeout());
        SchedulingOptions {
            priority: self.priority.into(),
            timeout,
            memory: self.memory(),
            attempts: Some(self.attempts),
            local: self.options().is_some_and(|options| options.local),
            lab_only: self.options().is_some_and(|options| options.lab_only),
        }
    }

    fn may_be_running(&self) -> bool {
        self.running().is_some() || self.resumable
    }

    /// The original limits of the current attempt, if they have been changed.
    pub(super) fn original_limits(&self) -> Option<&AttemptLimits> {
        let limits = self.extras.as_ref()?.stored.started_with.as_deref()?;
        (limits.attempt.attempt == self.attempt && self.may_be_running()).then_some(limits)
    }
}

impl Queue {
    fn can_reschedule(&self, number: JobNumber, job: &Job) -> bool {
        !matches!(job.state, JobState::Accepting | JobState::Ended(_)) && !self.has_fixed_schedule(number, job)
    }

    pub(super) fn has_fixed_schedule(&self, number: JobNumber, job: &Job) -> bool {
        // A replicated job that was retried with changes cannot be rescheduled: its two masters compare its limits, and
        // would stop the attempt if the limits differed.
        let is_compared = job.is_replicated() && job.first_attempt() > 0;
        is_compared || self.awaits_delay(number, job)
    }

    /// Whether a job is still in its initial delay, which rewriting the job would cut short.
    fn awaits_delay(&self, number: JobNumber, job: &Job) -> bool {
        let is_parked = self.replicas.parked.contains_key(&number);
        job.state == JobState::Delayed && job.attempt == 0 && !is_parked && !self.batches().is_blocked_at_gate(number)
    }

    /// The scheduling options that BATCH lists for a job. `None` if this master cannot change them, for example because
    /// the job is a replica for which another master is responsible.
    pub(super) fn scheduling_info(&self, number: JobNumber, job: &Job) -> Option<SchedulingInfo> {
        let has_capacity = self.ready_queues.remaining_capacity(None) > Some(MAX_READY_QUEUES / 4 * 3);
        (has_capacity && self.can_reschedule(number, job) && !self.replicas.parked.contains_key(&number)).then(|| {
            SchedulingInfo {
                current: job.schedule(),
                submitted: job.extras.as_ref().and_then(|extras| extras.stored.submitted.as_deref().copied()),
                default_timeout: self.config.job_timeout,
            }
        })
    }

    /// Reschedules the listed jobs that are in this batch and unfinished, and returns them.
    ///
    /// # Errors
    /// `QUEUE_FULL` if no ready queue is available for a job's new needs. Earlier jobs in the list stay changed.
    pub fn reschedule(
        &mut self,
        batch: &BatchName,
        change: &Reschedule,
        now: Time,
    ) -> Result<Vec<JobNumber>, ErrorAnswer> {
        let mut changed = Vec::new();
        for named in &change.jobs {
            let Some(number) = self.number(&named.job_id) else { continue };
            if self.table.get(number).is_some_and(|job| job.batch() == Some(batch) && self.can_reschedule(number, job))
            {
                self.set_schedule(number, change.schedule, Some(&named.identity), now)?;
                self.rewrite(number, now);
                changed.push(number);
            }
        }
        Ok(changed)
    }

    /// Changes a job in memory. Without a new `identity`, the job remembers the options that its own was computed from.
    pub(super) fn set_schedule(
        &mut self,
        number: JobNumber,
        schedule: SchedulingOptions,
        identity: Option<&ServiceName>,
        now: Time,
    ) -> Result<(), ErrorAnswer> {
        let Some(job) = self.table.get(number) else { return Ok(()) };
        let timeout = schedule.timeout.unwrap_or(self.config.job_timeout);
        let mut stored = job.extras.as_ref().map(|extras| extras.stored.clone()).unwrap_or_default();
        stored.options.needs = stored.options.needs.with_memory_or_none(schedule.memory);
        stored.options.local = schedule.local;
        stored.options.lab_only = schedule.lab_only;
        stored.is_limit_stated = schedule.timeout == Some(self.config.job_timeout) && timeout < MAX_JOB_TIME;
        if identity.is_some() {
            stored.options.identity = identity.cloned();
            stored.submitted = None;
            stored.are_attempts_stated = schedule.attempts > Some(1) && job.has_shared_directory();
        } else {
            stored.submitted.get_or_insert_with(|| Box::new(job.schedule()));
        }
        let concerns_worker =
            timeout != job.timeout() || schedule.memory.unwrap_or(u64::MAX) > job.memory().unwrap_or(u64::MAX);
        if concerns_worker && job.may_be_running() && job.original_limits().is_none() {
            let attempt = Attempt { job_id: self.id(number), attempt: job.attempt };
            stored.started_with =
                Some(Box::new(AttemptLimits { attempt, timeout: job.timeout(), memory: job.memory() }));
            self.starts.raised_limits.insert(number);
        }
        let submit = self.as_submitted(job, timeout);
        let needs = Needs::for_job(&submit, Some(&stored.options));
        let time = self.time_requirement(timeout, &submit.params, Some(&stored));
        let known = self.classes.find(&submit.service, &submit.method, Some(&stored.options), &needs, time);
        // Use only half of `MAX_READY_QUEUES`. Above that, per-user quotas apply, and rescheduling would bypass them,
        // because only submissions check them.
        if self.ready_queues.remaining_capacity(known).is_some_and(|free| free <= MAX_READY_QUEUES / 2) {
            let detail = "cannot update more jobs now: the queue holds too many different resource requirements; \
                 repeat the update when some jobs have finished";
            return Err(ErrorAnswer::new("BATCH", ErrorCode::QueueFull, detail));
        }
        let old = job.class;
        let is_queued = job.state == JobState::Queued;
        let is_open = !matches!(job.state, JobState::Ended(_));
        let new = self
            .acquire_class(submit.service, submit.method, Some(&stored.options), needs, time)
            .workload()
            .class(old.scope());
        if is_queued {
            self.remove_from_index(number);
        }
        if is_open {
            self.count_open_job(new);
        }
        self.table.change(number, |job| {
            let extra = timeout.saturating_sub(job.timeout());
            let cut = job.timeout().saturating_sub(timeout);
            let earliest = SignedTime::at(now).after(TIME_TO_OBEY + job.time_to_stop());
            if let JobState::Running(run) = &mut job.state {
                self.deadlines.remove(&(run.due, number));
                run.due = run.due.after(extra).before(cut).max(earliest.min(run.due));
                self.deadlines.insert((run.due, number));
            }
            job.class = new;
            job.priority = schedule.priority as u8;
            job.timeout = micros(timeout);
            job.attempts = schedule.attempts.unwrap_or(self.config.attempts).max(1);
            job.extras.get_or_insert_default().stored = stored;
        });
        if is_open {
            self.count_closed_job(old);
        }
        self.classes.release(old, &mut self.events);
        if is_queued {
            self.add_to_index(number);
        }
        Ok(())
    }

    /// A cheap check of whether [`Queue::jobs_with_raised_limits`] may be non-empty.
    #[inline]
    pub fn has_raised_limits(&self) -> bool {
        !self.starts.raised_limits.is_empty()
    }

    /// The jobs whose limits were changed during their current attempt.
    pub fn jobs_with_raised_limits(&mut self) -> Vec<JobNumber> {
        self.starts.raised_limits.retain(|number| self.table.get(*number).and_then(Job::original_limits).is_some());
        self.starts.raised_limits.iter().copied().collect()
    }

    /// For a job whose limits were changed during its attempt, the worker and the new limits to apply.
    pub fn raised_limits(&self, number: JobNumber) -> Option<(&ServerId, AttemptLimits)> {
        let job = self.table.get(number).filter(|job| job.original_limits().is_some())?;
        let (nth, worker) = job.running()?;
        let attempt =
            Attempt { job_id: self.id(number), attempt: self.speculation.promoted_attempt(number).unwrap_or(nth) };
        Some((worker, AttemptLimits { attempt, timeout: job.timeout(), memory: job.memory() }))
    }

    /// Requeues a job whose attempt was killed for exceeding a limit that has since been raised. Returns `None` for any
    /// other outcome.
    pub fn retry_if_limits_raised(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        outcome: &Outcome,
        now: Time,
    ) -> Option<FinishResult> {
        let Outcome::Failed { result, retry, .. } = outcome else { return None };
        let number = self.number(&attempt.job_id)?;
        let job = self.table.get(number).filter(|job| job.is_run_by(attempt.attempt, worker))?;
        let old = job.original_limits()?;
        let has_exited = result.as_ref().is_some_and(|it| it.member("EXIT").or(it.member("SIGNAL")).is_some());
        let timed_out = *retry
            && (old.timeout..job.timeout()).contains(&(self.report().attempt_age(attempt, now) + TIMEOUT_MARGIN));
        let peak = result.as_ref().and_then(ResourceUsage::from_result).map_or(0, |usage| usage.peak_memory);
        let exceeded_memory = old.memory.is_some_and(|old| peak > old) && job.memory().is_none_or(|new| peak <= new);
        if has_exited || !(timed_out || exceeded_memory) {
            return None;
        }
        let why = "the worker could not raise the job's limits; the attempt is not counted".to_owned();
        self.fail(number, attempt.attempt, AttemptFailure::Preempted, why, now);
        Some(FinishResult::Recorded(number))
    }
}
