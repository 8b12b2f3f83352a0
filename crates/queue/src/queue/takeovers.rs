//! Work stealing: lets an idle worker take over a job whose assigned worker is still fetching its files or installing
//! its environment.
//!
//! A worker whose inputs arrive slowly reports this, and then asks for permission before it starts the job. Such an
//! attempt can therefore be revoked immediately, without an answer from its worker, and no command runs twice.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServerId};

use super::QueueNotice;
use super::job::JobState;
use super::job_classes::JobClassId;
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};

/// The jobs whose workers are still fetching files or installing an environment.
pub(super) type FetchingJobs = SortedMap<JobNumber, FetchState>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FetchState {
    attempt: u32,
    is_borrowed: bool,
    /// The files have arrived, and the worker is installing an environment or running a setup.
    is_preparing: bool,
}

/// A local worker takes over a job once a borrowed worker has been fetching its files for this long, plus a tenth of
/// the time that the job was queued.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

impl Queue {
    /// Records that an attempt's worker is fetching its files or, with `is_preparing`, installing an environment or
    /// running a setup.
    pub fn on_fetching(&mut self, attempt: &Attempt, is_borrowed: bool, is_preparing: bool) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let Some(job) = self.table.get(number) else { return };
        // This report and the request to start use different connections, so the report may arrive later.
        let has_started = job.retry_history().is_some_and(|it| it.confirmed_attempt == attempt.attempt);
        if job.running().is_some_and(|(nth, _)| nth == attempt.attempt) && !has_started {
            self.fetching.insert(number, FetchState { attempt: attempt.attempt, is_borrowed, is_preparing });
        }
    }

    /// Records that a running attempt's files have arrived, so that another worker can no longer take it over.
    pub fn on_fetched(&mut self, attempt: &Attempt) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        if self.running_attempt(number).is_some_and(|(nth, _)| nth == attempt.attempt) {
            self.fetching.remove(&number);
            self.table.change(number, |job| job.retry_history_mut().confirmed_attempt = attempt.attempt);
        }
    }

    pub(super) fn is_fetching(&self, number: JobNumber) -> bool {
        self.fetching
            .get(&number)
            .is_some_and(|wait| self.running_attempt(number).is_some_and(|(nth, _)| nth == wait.attempt))
    }

    /// Whether a borrowed worker is still fetching this job's files.
    pub fn is_fetching_as_guest(&self, number: JobNumber) -> bool {
        self.is_fetching(number) && self.fetching[&number].is_borrowed
    }

    /// The jobs whose files are still being fetched, oldest first.
    #[inline]
    pub fn fetching_jobs(&mut self) -> Vec<JobNumber> {
        if self.fetching.is_empty() {
            return Vec::new();
        }
        let (current, stale): (Vec<_>, Vec<_>) = self.fetching.keys().copied().partition(|it| self.is_fetching(*it));
        for number in stale {
            self.fetching.remove(&number);
        }
        current
    }

    /// The longest-fetching attempt in this class's workload: its worker, how long it has taken, and whether the files
    /// have arrived.
    pub fn longest_fetch(&self, class: JobClassId, now: Time) -> Option<(&ServerId, Duration, bool)> {
        let waits = self.fetching.iter().filter_map(|(number, wait)| {
            let job = self.table.get(*number)?;
            let JobState::Running(run) = &job.state else { return None };
            let is_match = job.class.workload() == class.workload() && self.is_fetching(*number);
            is_match.then(|| (&run.worker, SignedTime::at(now).since(run.started), wait.is_preparing))
        });
        waits.max_by_key(|(_, waited, _)| *waited)
    }

    /// Whether this idle worker should take over a job whose files are still being fetched elsewhere.
    pub fn may_take_over(&self, number: JobNumber, worker: &ServerId, is_borrowed: bool, now: Time) -> bool {
        let Some(job) = self.table.get(number).filter(|_| self.is_fetching(number)) else { return false };
        let JobState::Running(run) = &job.state else { return false };
        if self.has_speculative_attempt(number)
            || self.worker_filter(job.class).is_some_and(|filter| !filter.admits(worker, is_borrowed))
        {
            return false;
        }
        // Prefer a local worker to a borrowed one: the job then starts no later than it would have without lending.
        if self.is_fetching_as_guest(number) != is_borrowed {
            return !is_borrowed;
        }
        // Between workers of the same kind, the transfer may be slow for both. Take over only if this worker would have
        // finished the job by now.
        let is_quicker = self
            .classes
            .placement(job.class)
            .proven_duration(worker)
            .is_some_and(|took| took < SignedTime::at(now).since(run.started));
        let fetches = |other: &JobNumber| self.running_attempt(*other).is_some_and(|(_, holder)| holder == worker);
        is_quicker && !job.retry_history().is_some_and(|it| it.was_taken_over) && !self.fetching.keys().any(fetches)
    }

    /// Finds a job that a local worker should start instead of `next`: one that was ahead in the queue, and that a
    /// borrowed worker has been fetching for too long. For a long job, a takeover at the end of the batch would come
    /// too late.
    #[inline]
    pub fn overdue_before(&self, next: JobNumber, worker: &ServerId, now: Time) -> Option<JobNumber> {
        // Skip jobs in their setup: it is aborted with the job, so the borrowed worker would never complete it.
        self.fetching.keys().copied().filter(|held| !self.fetching[held].is_preparing).find(|held| {
            let Some((job, next)) = self.table.get(*held).zip(self.table.get(next)) else { return false };
            let JobState::Running(run) = &job.state else { return false };
            let is_ahead = job.class.workload() == next.class.workload() && job.priority >= next.priority;
            let is_overdue =
                SignedTime::at(now).since(run.started) > TAKEOVER_DELAY + run.started.since(job.accepted) / 10;
            is_ahead && is_overdue && self.is_fetching_as_guest(*held) && self.may_take_over(*held, worker, false, now)
        })
    }

    /// Stops an attempt that is still fetching its files, and requeues the job. The attempt does not count.
    pub fn revoke_attempt(&mut self, number: JobNumber, now: Time) {
        let Some((nth, worker)) = self.running_attempt(number).filter(|_| self.is_fetching(number)) else { return };
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let slow =
            if self.fetching[&number].is_preparing { "its setup was slow" } else { "its files were slow to arrive" };
        let reason = format!("{slow}, so it was taken back before its start");
        self.out.notice(QueueNotice::Unwanted { attempt, worker: worker.clone(), reason: reason.clone() });
        self.fetching.remove(&number);
        self.table.change(number, |job| job.retry_history_mut().was_taken_over = true);
        self.fail(number, nth, AttemptFailure::Preempted, reason, now);
    }
}
