//! Changes the scheduling options of unfinished jobs in place. No attempt is stopped for that.
//!
//! A running attempt gets higher limits only if its worker can apply them, and the queue never learns whether it has.
//! So the original limits are stored. An attempt that is stopped below the new ones is repeated, and does not count.

use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::schedule::{Limits, Reschedule, Schedule, Scheduled};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::usage::Usage;
use mutirao_wire::{Attempt, BatchName, ErrorAnswer, ErrorCode, MAX_JOB_TIME, Needs, ServerId, ServiceName};

use super::Finish;
use super::job::{Job, MARGIN, State};
use super::lanes::MAX_LANES;
use super::state_machine::{Failure, Queue};

impl Job {
    fn memory(&self) -> Option<u64> {
        self.options()?.needs.memory()
    }

    pub(super) fn schedule(&self) -> Schedule {
        let timeout = Some(self.timeout());
        Schedule { priority: self.priority.into(), timeout, memory: self.memory(), attempts: Some(self.attempts) }
    }

    fn may_be_running(&self) -> bool {
        self.running().is_some() || self.resumable
    }

    /// The original limits of the current attempt, if they have been raised.
    pub(super) fn started_with(&self) -> Option<&Limits> {
        let limits = self.rare.as_ref()?.stored.started_with.as_deref()?;
        (limits.attempt.attempt == self.attempt && self.may_be_running()).then_some(limits)
    }
}

impl Queue {
    fn can_reschedule(&self, number: JobNumber, job: &Job) -> bool {
        // Two masters compare the limits of a retried job, and stop its attempt while they differ.
        let is_compared = job.has_copies() && job.first_attempt() > 0;
        !matches!(job.state, State::Accepting | State::Ended(_)) && !is_compared && !self.awaits_delay(number, job)
    }

    /// Storing such a job again would end its delay.
    fn awaits_delay(&self, number: JobNumber, job: &Job) -> bool {
        let is_parked = self.copied.parked.contains_key(&number);
        job.state == State::Delayed && job.attempt == 0 && !is_parked && !self.is_held_at_gate(number)
    }

    /// What BATCH lists about the schedule of a job. For a copy, the master that runs the job decides.
    pub(super) fn scheduled(&self, number: JobNumber, job: &Job) -> Option<Scheduled> {
        let has_lanes = self.lanes.free_for(None) > Some(MAX_LANES / 4 * 3);
        (has_lanes && self.can_reschedule(number, job) && !self.copied.parked.contains_key(&number)).then(|| {
            Scheduled {
                current: job.schedule(),
                submitted: job.rare.as_ref().and_then(|rare| rare.stored.submitted.as_deref().copied()),
                default_timeout: self.config.job_timeout,
            }
        })
    }

    /// Changes those of the jobs that are in this batch and have not ended, and returns them.
    ///
    /// # Errors
    /// `QUEUE_FULL` if there is no lane for a job's new needs. The jobs before it have changed.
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
                self.set_schedule(number, change.schedule, &named.identity)?;
                self.rewrite(number, now);
                changed.push(number);
            }
        }
        Ok(changed)
    }

    fn set_schedule(
        &mut self,
        number: JobNumber,
        schedule: Schedule,
        identity: &ServiceName,
    ) -> Result<(), ErrorAnswer> {
        let Some(job) = self.table.get(number) else { return Ok(()) };
        let timeout = schedule.timeout.unwrap_or(self.config.job_timeout);
        let mut stored = job.rare.as_ref().map(|rare| rare.stored.clone()).unwrap_or_default();
        stored.options.needs = stored.options.needs.with_memory_or_none(schedule.memory);
        stored.options.identity = Some(identity.clone());
        stored.is_limit_stated = schedule.timeout == Some(self.config.job_timeout) && timeout < MAX_JOB_TIME;
        stored.submitted = None;
        let is_higher =
            timeout > job.timeout() || schedule.memory.unwrap_or(u64::MAX) > job.memory().unwrap_or(u64::MAX);
        if is_higher && job.may_be_running() && job.started_with().is_none() {
            let attempt = Attempt { job_id: self.id(number), attempt: job.attempt };
            stored.started_with = Some(Box::new(Limits { attempt, timeout: job.timeout(), memory: job.memory() }));
            self.starts.raised.insert(number);
        }
        let submit = self.as_submitted(job, timeout);
        let needs = Needs::of_job(&submit, Some(&stored.options));
        let time = self.time_need(timeout, &submit.params, Some(&stored));
        let known = self.names.find(&submit.service, &submit.method, Some(&stored.options), &needs, time);
        // The other half is divided among users, which only a submission checks.
        if self.lanes.free_for(known).is_some_and(|free| free <= MAX_LANES / 2) {
            let detail = "too many jobs with different needs wait or run to change more in place; repeat the update";
            return Err(ErrorAnswer::new("BATCH", ErrorCode::QueueFull, detail));
        }
        let old = job.pair;
        let is_queued = job.state == State::Queued;
        let new =
            self.take_pair(submit.service, submit.method, Some(&stored.options), needs, time).work().pair(old.reach());
        if is_queued {
            self.withdraw(number);
        }
        self.open_lane(new);
        self.table.change(number, |job| {
            let extra = timeout.saturating_sub(job.timeout());
            if let State::Running(run) = &mut job.state {
                self.agenda.remove(&(run.due, number));
                run.due = run.due.after(extra);
                self.agenda.insert((run.due, number));
            }
            job.pair = new;
            job.priority = schedule.priority as u8;
            job.timeout = micros(timeout);
            job.attempts = schedule.attempts.unwrap_or(self.config.attempts).max(1);
            job.rare.get_or_insert_default().stored = stored;
        });
        self.close_lane(old);
        self.names.give_back(old);
        if is_queued {
            self.admit(number);
        }
        Ok(())
    }

    /// Whether [`Queue::raised_jobs`] may return any.
    #[inline]
    pub fn has_raised_jobs(&self) -> bool {
        !self.starts.raised.is_empty()
    }

    /// The jobs whose limits were raised during their current attempt.
    pub fn raised_jobs(&mut self) -> Vec<JobNumber> {
        self.starts.raised.retain(|number| self.table.get(*number).and_then(Job::started_with).is_some());
        self.starts.raised.iter().copied().collect()
    }

    /// The worker of such a job, and the limits that it should apply.
    pub fn raised_limits(&self, number: JobNumber) -> Option<(&ServerId, Limits)> {
        let job = self.table.get(number).filter(|job| job.started_with().is_some())?;
        let (nth, worker) = job.running()?;
        let attempt = Attempt { job_id: self.id(number), attempt: self.promoted_attempt(number).unwrap_or(nth) };
        Some((worker, Limits { attempt, timeout: job.timeout(), memory: job.memory() }))
    }

    /// Queues a job again if its attempt was stopped for a limit that has since been raised. `None`: it was not.
    pub fn repeat_if_raised(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        outcome: &Outcome,
        now: Time,
    ) -> Option<Finish> {
        let Outcome::Failed { result, retry, .. } = outcome else { return None };
        let number = self.number(&attempt.job_id)?;
        let job = self.table.get(number).filter(|job| job.is_run_by(attempt.attempt, worker))?;
        let old = job.started_with()?;
        let has_exited = result.as_ref().is_some_and(|it| it.member("EXIT").or(it.member("SIGNAL")).is_some());
        let lacked_time = *retry && (old.timeout..job.timeout()).contains(&(self.age_of(attempt, now) + MARGIN));
        let peak = result.as_ref().and_then(Usage::of).map_or(0, |usage| usage.peak_memory);
        let lacked_memory = old.memory.is_some_and(|old| peak > old) && job.memory().is_none_or(|new| peak <= new);
        if has_exited || !(lacked_time || lacked_memory) {
            return None;
        }
        let why = "its worker could not raise its limits, so the attempt does not count".to_owned();
        self.fail(number, attempt.attempt, Failure::TakenAway, why, now);
        Some(Finish::Recorded(number))
    }
}
