//! Records a job's failures that were not clearly its own fault, and implements the state changes that follow from
//! them. The scheduler decides which change applies. The record is not persisted, and ends with the job.
//!
//! A failure is *undecided* until the scheduler has attributed it to the job or to the worker.

use std::time::Duration;

use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{JobStatus, Json, ServerId, abridge};

use super::SchedulingEvent;
use super::job::{FinalState, Job, JobState, truncate_reason};
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// A job's failures and interruptions that were not clearly its own fault. Not persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RetryHistory {
    /// The last failure that is not yet attributed to the job or the worker. Its result is kept as the job's progress.
    pub undecided: Option<UndecidedFailure>,
    /// How many of the job's failures on local workers could not be attributed immediately.
    pub undecided_count: u32,
    pub lost_lenders: u8,
    pub recalls: u8,
    pub(super) outages: super::unreachable_attempts::OutageHistory,
    /// The number of the last attempt that was given permission to start its command, after its input files had
    /// arrived.
    pub(super) confirmed_attempt: u32,
    /// Whether an attempt of a command in a shared directory may have been cut short.
    pub(super) has_lost_attempt: bool,
    /// The number of the last attempt of such a command that is known not to have started.
    pub(super) unstarted_attempt: u32,
    pub was_taken_over: bool,
    pub oom_retry: Option<OomRetry>,
    pub(super) preemptions: super::preemption::PreemptionHistory,
    /// The number of the last attempt that got exactly one GPU, and the index of that GPU.
    pub gpu: Option<(u32, u32)>,
}

/// A failed attempt for which either the job or the worker may be to blame.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UndecidedFailure {
    pub attempt: u32,
    pub worker: ServerId,
    /// The index of the attempt's GPU, if it got exactly one.
    pub gpu: Option<u32>,
    pub took: Duration,
    pub cause: Cause,
    pub detail: String,
    pub retry: bool,
}

/// The resources to reserve for a job's next attempt after an OOM kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OomRetry {
    pub bytes: u64,
    pub is_exclusive: bool,
}

impl Job {
    pub fn retry_history(&self) -> Option<&RetryHistory> {
        self.extras.as_ref()?.retry_history.as_deref()
    }

    pub(super) fn retry_history_mut(&mut self) -> &mut RetryHistory {
        self.extras.get_or_insert_default().retry_history.get_or_insert_default()
    }

    pub fn oom_retry(&self) -> Option<OomRetry> {
        self.retry_history()?.oom_retry
    }

    /// Where and how the job failed, if it has run again because its worker was suspected.
    pub(super) fn moved_after(&self) -> Option<&str> {
        let (attempt, failure) = self.extras.as_ref()?.suspicion.as_deref()?;
        (*attempt < self.attempt).then_some(failure.as_str())
    }

    /// The failure of the job's latest attempt, if it has not been attributed yet.
    pub fn undecided(&self) -> Option<&UndecidedFailure> {
        self.retry_history()?.undecided.as_ref().filter(|failure| failure.attempt == self.attempt)
    }
}

impl Queue {
    /// Changes a job's retry history. `None` if the job is unknown.
    pub fn update_history<T>(&mut self, number: JobNumber, change: impl FnOnce(&mut RetryHistory) -> T) -> Option<T> {
        self.table.change(number, |job| change(job.retry_history_mut()))
    }

    /// Keeps a failed attempt's outcome, so that the job can still finish with it without running again.
    pub fn keep_undecided(&mut self, number: JobNumber, failure: UndecidedFailure, result: Option<Json>) {
        self.table.change(number, |job| {
            job.extras.get_or_insert_default().progress = result.map(|result| (failure.attempt, result));
            job.retry_history_mut().undecided = Some(failure);
        });
    }

    /// Records that attempt `nth` may be repeated because of its worker, so that the job's user can be told.
    pub fn record_suspicion(&mut self, number: JobNumber, nth: u32, failure: &str) {
        self.table.change(number, |job| {
            job.extras.get_or_insert_default().suspicion.get_or_insert_with(|| Box::new((nth, abridge(failure, 300))));
        });
    }

    /// Marks a waiting job's undecided attempt as running again, so that the job can finish with that attempt's
    /// failure. Returns the outcome with which the caller must finish it.
    pub fn resume_undecided(&mut self, number: JobNumber, now: Time) -> Option<Outcome> {
        let UndecidedFailure { attempt, worker, took, detail, retry, cause, .. } =
            self.job(number)?.undecided()?.clone();
        let result = self.table.change(number, |job| {
            // With this flag set, `resume` below makes the attempt count towards the attempt limit again.
            job.is_unconfirmed = true;
            job.failure_reason = None;
            let extras = job.extras.as_mut()?;
            extras.suspicion.take_if(|it| it.0 == attempt);
            extras.progress.take().map(|(_, result)| result)
        })?;
        self.report_gap(number, &worker, now);
        self.resume(number, attempt, &worker, now);
        self.table.change_untracked(number, |job| {
            if let JobState::Running(run) = &mut job.state {
                run.started = SignedTime::at(now).before(took);
            }
        });
        Some(Outcome::Failed { detail, result, retry, cause })
    }

    /// Delays a waiting job until `until`.
    pub fn back_off(&mut self, number: JobNumber, until: Time, why: String) {
        self.remove_from_index(number);
        self.table.change(number, |job| {
            job.state = JobState::Delayed;
            job.since = SignedTime::at(until);
            job.failure_reason = Some(truncate_reason(why));
        });
        self.add_to_index(number);
    }

    /// Buries a job whose running attempt `nth` was lost, however many attempts it has left.
    pub fn bury_lost(&mut self, number: JobNumber, nth: u32, why: String, now: Time) {
        self.record_span(number, AttemptState::Lost, now);
        let end = FinalState::new(JobStatus::Buried, None, None);
        self.end(number, end, nth, Some((Cause::Other, truncate_reason(why))), None, now);
    }

    /// Moves a waiting job to the ready queue with this placement scope. Other jobs are left unchanged.
    pub fn set_scope(&mut self, number: JobNumber, scope: PlacementScope) {
        let Some(job) = self.table.get(number).filter(|job| matches!(job.state, JobState::Queued | JobState::Delayed))
        else {
            return;
        };
        let old = job.class;
        if old.scope() == scope {
            return;
        }
        let position = self.is_queued(number).then_some((job.priority, job.since));
        let new = old.workload().class(scope);
        self.count_open_job(new);
        if let Some((priority, since)) = position {
            self.ready_queues.remove(old, priority, since, number);
            self.ready_queues.insert(new, priority, since, number);
        }
        self.table.change(number, |job| job.class = new);
        self.count_closed_job(old);
        self.events.push(SchedulingEvent::Restricted(new.workload()));
    }
}
