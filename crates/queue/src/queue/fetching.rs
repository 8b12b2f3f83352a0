//! Tracks the attempts whose workers are still fetching files or installing an environment.
//!
//! A worker whose inputs arrive slowly reports this, and then asks for permission before it starts the job. Such an
//! attempt can therefore be revoked immediately, without an answer from its worker, and no command runs twice.

use std::collections::BTreeMap;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServerId};

use super::QueueNotice;
use super::job::Job;
use super::state_machine::{AttemptFailure, Queue};

/// The jobs whose workers are still fetching files or installing an environment.
pub(super) type FetchingJobs = BTreeMap<JobNumber, FetchState>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FetchState {
    attempt: u32,
    pub is_borrowed: bool,
    /// The files have arrived, and the worker is installing an environment or running a setup.
    pub is_preparing: bool,
}

impl FetchState {
    fn is_current(&self, job: Option<&Job>) -> bool {
        job.and_then(Job::running).is_some_and(|(nth, _)| nth == self.attempt)
    }
}

impl Queue {
    /// Records that an attempt's worker is fetching its files or, with `is_preparing`, installing an environment or
    /// running a setup.
    pub fn on_fetching(&mut self, attempt: &Attempt, is_borrowed: bool, is_preparing: bool) {
        let Some((number, job, _)) = self.job_running(attempt) else { return };
        // This report and the worker's request to start the job use different connections, so the report may arrive
        // after the job has started.
        let has_started = job.retry_history().is_some_and(|it| it.confirmed_attempt == attempt.attempt);
        if !has_started {
            self.fetching.insert(number, FetchState { attempt: attempt.attempt, is_borrowed, is_preparing });
        }
    }

    /// Records that a running attempt's files have arrived, so that another worker can no longer take it over.
    pub fn on_fetched(&mut self, attempt: &Attempt) {
        if let Some((number, ..)) = self.job_running(attempt) {
            self.fetching.remove(&number);
            self.table.change(number, |job| job.retry_history_mut().confirmed_attempt = attempt.attempt);
        }
    }

    /// What a job's running attempt is still waiting for. `None` once it may start its command.
    pub fn fetch_of(&self, number: JobNumber) -> Option<FetchState> {
        self.fetching.get(&number).copied().filter(|fetch| fetch.is_current(self.table.get(number)))
    }

    /// The jobs whose files are still being fetched, oldest first.
    #[inline]
    pub fn fetches(&self) -> impl Iterator<Item = (JobNumber, &Job, FetchState)> {
        self.fetching.keys().filter_map(|number| Some((*number, self.table.get(*number)?, self.fetch_of(*number)?)))
    }

    /// Forgets the fetches of attempts that have ended.
    #[inline]
    pub fn prune_fetches(&mut self) {
        if !self.fetching.is_empty() {
            self.fetching.retain(|number, fetch| fetch.is_current(self.table.get(*number)));
        }
    }

    /// Stops an attempt that is still fetching its files, and requeues the job. The attempt does not count. Returns it, with
    /// its worker and the reason.
    pub fn revoke_attempt(&mut self, number: JobNumber, now: Time) -> Option<(Attempt, ServerId, String)> {
        let ((nth, worker), fetch) = self.running_attempt(number).zip(self.fetch_of(number))?;
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let slow = if fetch.is_preparing { "its setup was slow" } else { "its files were slow to arrive" };
        let reason = format!("{slow}, so the job was requeued before it started");
        let worker = worker.clone();
        self.record_unstarted(&attempt);
        self.out.notice(QueueNotice::Unwanted {
            attempt: attempt.clone(),
            worker: worker.clone(),
            reason: reason.clone(),
        });
        self.fetching.remove(&number);
        self.table.change(number, |job| job.retry_history_mut().was_taken_over = true);
        self.fail(number, nth, AttemptFailure::Preempted, reason.clone(), now);
        Some((attempt, worker, reason))
    }
}
