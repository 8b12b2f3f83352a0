//! Gives a grace period to attempts whose workers stop responding, so that a short outage does not lose their work. In
//! a lab, such an attempt is *unreachable* instead of lost, and is reinstated if it returns.
//!
//! ```text
//!   the worker times out ──> the job is held (longer for an older attempt) ──────> it is restarted
//!                              └── the attempt returns, and resumes <── the replacement is stopped ──┘
//! ```
//!
//! A job's first [`MAX_OUTAGE_LOSSES`] losses neither count as attempts nor make it a suspect of crashing workers.
//! Unreachable attempts are not persisted; after a restart only the last attempt is known.
//!
//! The farm drops such a worker after the timeout, and only the queue keeps waiting. The wait depends on how long each
//! attempt has run, so short jobs are repeated immediately.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::WorkerProcessHistory;
use mutirao_state_machine::grace_policy::{GracePolicy, MAX_GRACE};
use mutirao_wire::slots::SPECULATIVE_STEP;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{Attempt, ServerId, ServiceName};

use super::QueueNotice;
use super::job::{Job, JobState};
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// How many consecutive losses are attributed to network or power outages. A new checkpoint resets the count.
const MAX_OUTAGE_LOSSES: u8 = 5;

/// Maximum number of unreachable attempts that are tracked per job.
const MAX_UNREACHABLE: usize = 8;

/// An attempt whose worker is unreachable, but which may still be running.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct UnreachableAttempt {
    attempt: u32,
    worker: ServerId,
    started_at: SignedTime,
    /// How long the attempt is known to have run.
    age: Duration,
    /// The job's [`Job::uncounted`] and `AFTER_SEEN` (the digest of its dependencies' outputs) while this attempt was
    /// running. They are saved in case the attempt is reinstated.
    uncounted: u8,
    after_seen: Option<ServiceName>,
}

/// A job's attempts on unreachable workers, and how many of its attempts were lost to network or power outages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OutageHistory {
    attempts: Vec<UnreachableAttempt>,
    pub(super) outage_losses: u8,
    /// The highest number of an attempt that was started to replace an unreachable one, and was stopped when that one
    /// returned.
    highest_replacement: u32,
}

impl Job {
    fn add_unreachable(&mut self, attempt: u32, worker: ServerId, started_at: SignedTime, age: Duration) {
        let after_seen = self.after().and_then(|after| after.seen.clone());
        let unreachable =
            UnreachableAttempt { attempt, worker, started_at, age, uncounted: self.uncounted, after_seen };
        let known = &mut self.retry_history_mut().outages.attempts;
        if known.iter().all(|other| other.attempt != attempt || other.worker != unreachable.worker) {
            known.drain(..known.len().saturating_sub(MAX_UNREACHABLE - 1));
            known.push(unreachable);
        }
    }

    /// Skips the numbers of stopped replacement attempts, so that no number is used twice.
    #[inline]
    pub(super) fn skip_replacements(&mut self) {
        while self.retry_history().is_some_and(|retry_history| self.attempt < retry_history.outages.highest_replacement)
        {
            self.mark_uncounted(self.attempt + 1);
        }
    }
}

impl Queue {
    /// Sets the grace policy for unreachable attempts. Call it before the first [`Queue::restore`].
    pub fn set_grace_policy(&mut self, policy: GracePolicy) {
        self.grace_policy = policy;
    }

    /// Handles an attempt whose worker has been unresponsive for `silence`. Returns whether the job is held for a grace
    /// period. If not, the caller must report the attempt as lost.
    pub fn hold_for_unresponsive_worker(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        silence: Duration,
        now: Time,
    ) -> bool {
        let Some(number) = self.number(&attempt.job_id) else { return false };
        let is_match =
            |(nth, runner)| runner == worker && (nth == attempt.attempt || self.speculative(attempt).is_some());
        if !self.running_attempt(number).is_some_and(is_match) {
            return false;
        }
        let age = self.record_unreachable(number, now).saturating_sub(silence);
        let remaining = self.grace_policy.rerun_after(age).saturating_sub(silence);
        if remaining.is_zero() {
            return false;
        }
        self.end_speculation(number);
        self.hold_running(number, worker, SignedTime::at(now).after(remaining));
        true
    }

    /// Records a job's running attempt as unreachable. Returns its age, or zero if it is not tracked.
    pub fn record_unreachable(&mut self, number: JobNumber, now: Time) -> Duration {
        if self.grace_policy == GracePolicy::Strict || self.fetch_of(number).is_some() {
            return Duration::ZERO;
        }
        let note = |job: &mut Job| {
            let worker = job.running()?.1.clone();
            let (begun, age) = job.last_run(SignedTime::at(now))?;
            job.add_unreachable(job.attempt, worker, begun, age);
            Some(age)
        };
        self.table.change(number, note).flatten().unwrap_or_default()
    }

    /// Restores an attempt that, according to the job log, started on `worker` at `begun`. Returns how long to wait for
    /// it.
    pub(super) fn restore_unreachable(
        &self,
        number: JobNumber,
        job: &mut Job,
        worker: &str,
        begun: SignedTime,
        now: SignedTime,
    ) -> Duration {
        let Some(worker) = ServerId::new(worker) else { return Duration::ZERO };
        // If the master's state was restored from a backup, the attempts that it lists as running are long out of date.
        // Do not wait for them.
        if self.grace_policy == GracePolicy::Strict || job.attempt < self.first_unused_attempt(number, job) {
            return Duration::ZERO;
        }
        // The job log records how many attempts did not count towards the limit, but not why. Estimate how many were
        // lost to outages, so that a job that keeps crashing its master still runs out of attempts.
        job.retry_history_mut().outages.outage_losses = if job.has_checkpoint() || job.is_preemptible() {
            job.uncounted / MAX_OUTAGE_LOSSES
        } else {
            job.uncounted
        };
        job.add_unreachable(job.attempt, worker, begun, now.since(begun));
        self.grace_policy.rerun_after(now.since(begun))
    }

    /// Counts a lost attempt of a job. Returns whether the loss is attributed to an outage.
    pub fn attribute_loss_to_outage(&mut self, number: JobNumber) -> bool {
        let count = |job: &mut Job| {
            let outage_losses = &mut job.retry_history_mut().outages.outage_losses;
            *outage_losses = outage_losses.saturating_add(1);
            *outage_losses <= MAX_OUTAGE_LOSSES && !job.has_spent_free_attempts()
        };
        self.grace_policy == GracePolicy::Growing && self.table.change(number, count) == Some(true)
    }

    /// Stops waiting for an attempt that was running on a borrowed worker before this master restarted, because the
    /// lender has abandoned it.
    pub fn stop_waiting(&mut self, attempt: &Attempt, worker: &ServerId, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let is_last = self.table.get(number).is_some_and(|job| job.attempt == attempt.attempt);
        if is_last && self.awaited_worker(number) == Some(worker) {
            self.release(number, Some(WorkerProcessHistory::Same), now);
        }
    }

    /// Reinstates an unreachable attempt that has reappeared, and stops its replacement. Returns false if the attempt
    /// was not tracked, or if the current attempt takes precedence.
    pub(super) fn reinstate(&mut self, number: JobNumber, claimed: u32, worker: &ServerId, now: Time) -> bool {
        let Some(unreachable) = self.take_unreachable(number, claimed, worker) else { return false };
        let Some(job) = self.table.get(number) else { return false };
        if let JobState::Running(run) = &job.state {
            // A machine that was unreachable for a long time may have been suspended, in which case the replacement has
            // made more progress.
            let is_ahead = SignedTime::at(now).since(run.started) > unreachable.age.max(MAX_GRACE);
            if run.started < unreachable.started_at || is_ahead {
                return false;
            }
            // If the numbers are equal, the running attempt is a speculative duplicate of the returning one, and
            // `end_speculation` below stops it.
            if job.attempt != unreachable.attempt {
                let attempt = Attempt { job_id: self.id(number), attempt: job.attempt };
                let reason =
                    "an earlier attempt of the job is reachable again, and continues instead of this one".to_owned();
                self.out.notice(QueueNotice::Unwanted { attempt, worker: run.worker.clone(), reason });
            }
            self.record_span(number, AttemptState::Cancelled, now);
            self.end_speculation(number);
        }
        // If the stored state already names this worker, do not write it again. Its timestamp must stay unchanged,
        // because the attempt's age is derived from it after a restart.
        let is_stored = self.awaited_worker(number) == Some(worker);
        self.table.change(number, |job| {
            let last = job.attempt;
            let outages = &mut job.retry_history_mut().outages;
            outages.highest_replacement = outages.highest_replacement.max(last);
            outages.outage_losses = 0;
            job.reset_start_state();
            job.uncounted = unreachable.uncounted;
            job.worker_losses = 0;
            job.failure_reason = None;
        });
        self.resume(number, unreachable.attempt, worker, now);
        self.table.change(number, |job| {
            job.is_worker_stored = is_stored;
            // While the job was held for its worker, `since` was the end of the grace period. Reset it, so that the job
            // keeps its place if it is queued again.
            job.since = job.since.min(unreachable.started_at);
            if let JobState::Running(run) = &mut job.state {
                run.started = unreachable.started_at;
            }
        });
        if claimed != unreachable.attempt {
            self.speculation.resume_promoted(number, claimed, worker, unreachable.started_at);
        }
        self.set_after_seen(number, unreachable.after_seen, now);
        self.mark_for_replication(number);
        true
    }

    fn take_unreachable(&mut self, number: JobNumber, claimed: u32, worker: &ServerId) -> Option<UnreachableAttempt> {
        let job = self.table.get(number)?;
        let index = job.retry_history()?.outages.attempts.iter().position(|unreachable| {
            let is_same = unreachable.attempt % SPECULATIVE_STEP == claimed % SPECULATIVE_STEP;
            is_same && unreachable.worker == *worker && unreachable.attempt >= job.first_attempt()
        })?;
        self.table.change(number, |job| job.retry_history_mut().outages.attempts.remove(index))
    }
}
