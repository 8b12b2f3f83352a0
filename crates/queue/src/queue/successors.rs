//! Tracks the jobs that were sent ahead, and wait on a worker for a slot. See [`mutirao_wire::series`].
//!
//! ```text
//!   ready ── send_ahead ──> successor ── started ──> RUNNING, as attempt 1
//!     ^ ^────── returned ─────┘   │
//!     └── lost: attempt 1 is used up, but does not count
//! ```
//!
//! A successor is QUEUED in every respect, but is in no ready queue, whatever else happens to it: it cannot start
//! elsewhere until its worker has returned it or is gone. Its first attempt is persisted in advance (see `starts`), so a
//! restart treats it like any job that was about to start.

use std::collections::BTreeMap;

use mutirao_state_machine::JobNumber;
use mutirao_wire::schedule::AttemptLimits;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServerId};

use super::job::{Job, JobState};
use super::{Queue, QueueNotice};

/// The jobs that wait on workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Successors {
    jobs: BTreeMap<JobNumber, Successor>,
    /// Whether one was lost, stopped or changed since [`Queue::take_successors_changed`] was called.
    has_changed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Successor {
    worker: ServerId,
    /// The attempt, and the limits that the worker was given.
    limits: AttemptLimits,
    /// The job has changed since it was sent, or a user wants it back.
    is_outdated: bool,
}

impl Successors {
    #[inline]
    pub(super) fn worker_of(&self, number: JobNumber) -> Option<&ServerId> {
        self.jobs.get(&number).map(|successor| &successor.worker)
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = JobNumber> {
        self.jobs.keys().copied()
    }
}

impl Job {
    /// Whether the job's next attempt is its first, and needs nothing but a slot.
    fn may_wait_on_worker(&self) -> bool {
        let is_first = self.state == JobState::Queued && self.attempt == 0 && !self.started_remotely;
        is_first && !self.is_replica() && self.after().is_none() && !self.has_checkpoint() && !self.is_preemptible()
    }
}

impl Queue {
    /// The worker on which a job waits, if it was sent ahead.
    #[inline]
    pub fn successor_on(&self, number: JobNumber) -> Option<&ServerId> {
        self.successors.worker_of(number)
    }

    /// Whether a job in a ready queue can be sent ahead now. Its first attempt must be persisted; see
    /// [`Queue::reserve_for_successors`].
    pub fn may_send_ahead(&self, number: JobNumber) -> bool {
        let job = self.table.get(number).filter(|job| job.may_wait_on_worker());
        job.is_some_and(|job| {
            (!self.is_durable() || job.is_start_stored()) && self.first_unused_attempt(number, job) == 0
        })
    }

    /// Takes a job that [may be sent ahead](Queue::may_send_ahead) out of its ready queue, and returns its assignment.
    pub fn send_ahead(&mut self, number: JobNumber, worker: &ServerId) -> Option<JobOrder> {
        let job = self.table.get(number)?;
        self.ready_queues.remove(job.class, job.priority, job.since, number);
        let memory = job.memory();
        let order = self.order_for(number, 1)?;
        let limits = AttemptLimits { attempt: order.attempt.clone(), timeout: order.timeout, memory };
        self.successors.jobs.insert(number, Successor { worker: worker.clone(), limits, is_outdated: false });
        Some(order)
    }

    /// Asks for a job to be recalled from its worker. Returns whether it is a successor.
    #[inline]
    pub fn request_recall(&mut self, number: JobNumber) -> bool {
        let Some(successor) = self.successors.jobs.get_mut(&number) else { return false };
        successor.is_outdated = true;
        self.successors.has_changed = true;
        true
    }

    /// Whether a successor has changed since it was sent, or is wanted back.
    pub fn needs_recall(&self, number: JobNumber) -> bool {
        self.successors.jobs.get(&number).is_some_and(|successor| successor.is_outdated)
    }

    /// Whether, since the last call, a successor has come to need a recall or has ended without a report.
    pub fn take_successors_changed(&mut self) -> bool {
        std::mem::take(&mut self.successors.has_changed)
    }

    /// The job of an attempt that waits on a worker.
    pub fn successor_of(&self, attempt: &Attempt) -> Option<JobNumber> {
        let number = self.ids.number_of(&attempt.job_id)?;
        (self.successors.jobs.get(&number)?.limits.attempt == *attempt).then_some(number)
    }

    /// Ends a job's wait on its worker, and leaves it as it was before it was sent.
    pub fn on_successor_returned(&mut self, number: JobNumber) {
        if self.successors.jobs.remove(&number).is_some()
            && let Some(job) = self.table.get(number).filter(|job| job.state == JobState::Queued)
        {
            self.ready_queues.insert(job.class, job.priority, job.since, number);
        }
    }

    /// Records that a successor has started. Its time limit and its usage begin now. If the job may no longer run, the
    /// attempt is stopped.
    pub fn on_successor_started(&mut self, number: JobNumber, now: Time) {
        let is_wanted = |job: &Job| job.state == JobState::Queued && job.attempt == 0 && !job.started_remotely;
        if !self.table.get(number).is_some_and(is_wanted) {
            self.stop_successor(number, "the job was changed while it waited on its worker");
            return self.save(number, now);
        }
        let Some(Successor { worker, limits, .. }) = self.successors.jobs.remove(&number) else { return };
        self.begin_attempt(number, &worker, now);
        if self.table.get(number).is_some_and(Job::is_unsent) {
            self.on_assignment_sent(&limits.attempt, now);
        }
        if self.table.get(number).is_some_and(|job| (job.timeout(), job.memory()) != (limits.timeout, limits.memory)) {
            self.table
                .change(number, |job| job.extras.get_or_insert_default().stored.started_with = Some(limits.into()));
            self.starts.raised_limits.insert(number);
        }
    }

    /// Requeues a successor that may or may not have started. Returns whether the attempt was one.
    pub fn on_successor_lost(&mut self, attempt: &Attempt, now: Time) -> bool {
        let Some(number) = self.successor_of(attempt) else { return false };
        self.give_up_successor(number);
        // The worker may come back with the attempt.
        self.table.change(number, |job| job.resumable = job.attempt == attempt.attempt);
        self.save(number, now);
        true
    }

    /// Stops a job's attempt if it is a successor. The caller saves the job.
    #[inline]
    pub(super) fn stop_successor(&mut self, number: JobNumber, reason: &str) {
        if let Some(Successor { worker, limits, .. }) = self.give_up_successor(number) {
            self.out.notice(QueueNotice::Preempted { attempt: limits.attempt, worker, reason: reason.to_owned() });
        }
    }

    /// Ends a successor's wait without knowing whether it has started, so that its attempt number cannot be used again.
    fn give_up_successor(&mut self, number: JobNumber) -> Option<Successor> {
        let successor = self.successors.jobs.get(&number)?.clone();
        self.on_successor_returned(number);
        self.successors.has_changed = true;
        self.table.change(number, |job| {
            if job.attempt == 0 {
                job.mark_uncounted(1);
                job.mark_lost();
            }
        });
        Some(successor)
    }
}
