//! Lets an idle worker take over a job that still waits for its files or their installation elsewhere.
//!
//! A worker whose inputs are slow to arrive says so, and from then on does not start the job without asking. So such an
//! attempt can be taken back at once, without an answer from its worker, and no command runs twice.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServerId};

use super::Notice;
use super::job::State;
use super::moment::Moment;
use super::names::Pair;
use super::state_machine::{Failure, Queue};

/// The jobs that wait for files, or for an installation.
pub(super) type Fetching = SortedMap<JobNumber, Wait>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Wait {
    attempt: u32,
    is_borrowed: bool,
    /// The files are there, and the worker installs an environment or runs a setup.
    is_preparing: bool,
}

/// A job keeps its turn at home once a helper has held it for this long, plus a tenth of the job's age.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

impl Queue {
    /// Reports that the worker of an attempt waits for its files, or `is_preparing` with them.
    pub fn fetches(&mut self, attempt: &Attempt, is_borrowed: bool, is_preparing: bool) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let Some(job) = self.table.get(number) else { return };
        // The report travels on another connection than the question, and may come after it.
        let has_started = job.setbacks().is_some_and(|it| it.started == attempt.attempt);
        if job.running().is_some_and(|(nth, _)| nth == attempt.attempt) && !has_started {
            self.fetching.insert(number, Wait { attempt: attempt.attempt, is_borrowed, is_preparing });
        }
    }

    /// Reports that the worker of an attempt has its files. If the attempt still runs, it is not taken back any more.
    pub fn has_fetched(&mut self, attempt: &Attempt) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        if self.running_at(number).is_some_and(|(nth, _)| nth == attempt.attempt) {
            self.fetching.remove(&number);
            self.table.change(number, |job| job.setbacks_mut().started = attempt.attempt);
        }
    }

    pub(super) fn is_fetching(&self, number: JobNumber) -> bool {
        self.fetching
            .get(&number)
            .is_some_and(|wait| self.running_at(number).is_some_and(|(nth, _)| nth == wait.attempt))
    }

    /// Whether a job waits for its files on a borrowed worker.
    pub fn fetches_away(&self, number: JobNumber) -> bool {
        self.is_fetching(number) && self.fetching[&number].is_borrowed
    }

    /// The jobs that wait for their files, the oldest first.
    #[inline]
    pub fn fetching_jobs(&mut self) -> Vec<JobNumber> {
        if self.fetching.is_empty() {
            return Vec::new();
        }
        let (current, over): (Vec<_>, Vec<_>) = self.fetching.keys().copied().partition(|it| self.is_fetching(*it));
        for number in over {
            self.fetching.remove(&number);
        }
        current
    }

    /// The longest wait among the jobs like those of a pair: its worker, its length, and whether the files are there.
    pub fn longest_wait(&self, pair: Pair, now: Time) -> Option<(&ServerId, Duration, bool)> {
        let waits = self.fetching.iter().filter_map(|(number, wait)| {
            let job = self.table.get(*number)?;
            let State::Running(run) = &job.state else { return None };
            let is_meant = job.pair.work() == pair.work() && self.is_fetching(*number);
            is_meant.then(|| (&run.worker, Moment::at(now).since(run.begun), wait.is_preparing))
        });
        waits.max_by_key(|(_, waited, _)| *waited)
    }

    /// Whether a job that waits for its files is better off on this idle worker.
    pub fn may_take_over(&self, number: JobNumber, worker: &ServerId, is_borrowed: bool, now: Time) -> bool {
        let Some(job) = self.table.get(number).filter(|_| self.is_fetching(number)) else { return false };
        let State::Running(run) = &job.state else { return false };
        if self.is_raced(number) || self.filter_of(job.pair).is_some_and(|filter| !filter.admits(worker, is_borrowed)) {
            return false;
        }
        // At home a job starts as soon as it would have without any help.
        if self.fetches_away(number) != is_borrowed {
            return !is_borrowed;
        }
        // Between equals, the transfer may be slow for everybody. This worker would have ended the job by now.
        let is_quicker =
            self.names.places(job.pair).proof(worker).is_some_and(|took| took < Moment::at(now).since(run.begun));
        let fetches = |other: &JobNumber| self.running_at(*other).is_some_and(|(_, holder)| holder == worker);
        is_quicker && !job.setbacks().is_some_and(|it| it.was_taken_over) && !self.fetching.keys().any(fetches)
    }

    /// A job that an own worker should start instead of `next`, because it was ahead and a helper has held it for too
    /// long. If it is a long job, taking it over only at the end of its batch would be too late.
    #[inline]
    pub fn overdue_before(&self, next: JobNumber, worker: &ServerId, now: Time) -> Option<JobNumber> {
        // A setup ends with its job, so the helper would never get through it.
        self.fetching.keys().copied().filter(|held| !self.fetching[held].is_preparing).find(|held| {
            let Some((job, next)) = self.table.get(*held).zip(self.table.get(next)) else { return false };
            let State::Running(run) = &job.state else { return false };
            let is_ahead = job.pair.work() == next.pair.work() && job.priority >= next.priority;
            let is_overdue = Moment::at(now).since(run.begun) > OVERDUE_AFTER + run.begun.since(job.accepted) / 10;
            is_ahead && is_overdue && self.fetches_away(*held) && self.may_take_over(*held, worker, false, now)
        })
    }

    /// Stops the attempt of a job that waits for its files, and queues the job again. The attempt does not count.
    pub fn take_back(&mut self, number: JobNumber, now: Time) {
        let Some((nth, worker)) = self.running_at(number).filter(|_| self.is_fetching(number)) else { return };
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let slow =
            if self.fetching[&number].is_preparing { "its setup was slow" } else { "its files were slow to arrive" };
        let reason = format!("{slow}, so it was taken back before its start");
        self.out.notice(Notice::Unwanted { attempt, worker: worker.clone(), reason: reason.clone() });
        self.fetching.remove(&number);
        self.table.change(number, |job| job.setbacks_mut().was_taken_over = true);
        self.fail(number, nth, Failure::TakenAway, reason, now);
    }
}
