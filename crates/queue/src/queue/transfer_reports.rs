//! Stores workers' file transfer reports for running attempts. The master does not time out an attempt while reports
//! keep arriving, because the worker itself detects stalls and enforces the command's time limit.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::traffic::TransferProgress;
use mutirao_wire::{Attempt, BatchName};

use super::job::Job;
use super::report::QueueReport;
use super::state_machine::Queue;

/// How long a transfer report stays valid. Reports must expire because the final one may be lost if the connection
/// drops.
const REPORT_TTL: Duration = Duration::from_secs(10);

/// The latest transfer report for each job, with its attempt number and expiry time.
pub(super) type TransferReports = BTreeMap<JobNumber, (u32, Time, TransferProgress)>;

impl Queue {
    /// Records a worker's transfer report. It is ignored unless the attempt is running.
    pub fn on_transfer_report(&mut self, attempt: &Attempt, traffic: TransferProgress, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let is_match = |job: &&Job| job.running().is_some_and(|(nth, _)| nth == attempt.attempt);
        let Some(job) = self.table.get(number).filter(is_match) else { return };
        let still_to_run = if traffic.fetching.jobs > 0 { job.time_allowed() } else { Duration::ZERO };
        self.extend_deadline(attempt, now + still_to_run);
        if !self.traffic.contains_key(&number) {
            self.traffic.retain(|_, (_, expires, _)| now < *expires);
        }
        self.traffic.insert(number, (attempt.attempt, now + REPORT_TTL, traffic));
    }
}

impl QueueReport<'_> {
    /// The current transfers of a job.
    pub fn transfer_progress(&self, number: JobNumber, now: Time) -> TransferProgress {
        let runs = |attempt: u32| self.table.get(number).and_then(Job::running).is_some_and(|(nth, _)| nth == attempt);
        match self.traffic.get(&number) {
            Some((attempt, expires, traffic)) if now < *expires && runs(*attempt) => *traffic,
            _ => TransferProgress::default(),
        }
    }

    pub(super) fn batch_transfer_progress(&self, batch: &BatchName, now: Time) -> TransferProgress {
        let jobs = self.traffic.keys().filter(|number| self.table.get(**number).and_then(Job::batch) == Some(batch));
        jobs.map(|number| self.transfer_progress(*number, now))
            .fold(TransferProgress::default(), TransferProgress::plus)
    }
}
