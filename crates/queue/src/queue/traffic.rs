//! Keeps what workers report about the transfers of running attempts. An attempt is not overdue while such reports
//! arrive: its worker notices a lack of progress, and enforces the time limit of the command.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::traffic::Traffic;
use mutirao_wire::{Attempt, BatchName};

use super::job::Job;
use super::state_machine::Queue;

/// How long a report is shown. The one that ends a transfer may be lost with its connection.
const SHOWN_FOR: Duration = Duration::from_secs(10);

/// The last report about each job, with the number of its attempt and the time at which it expires.
pub(super) type Reports = SortedMap<JobNumber, (u32, Time, Traffic)>;

impl Queue {
    /// Takes the report of a worker. It is ignored unless the attempt is running.
    pub fn note_traffic(&mut self, attempt: &Attempt, traffic: Traffic, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let is_meant = |job: &&Job| job.running().is_some_and(|(nth, _)| nth == attempt.attempt);
        let Some(job) = self.table.get(number).filter(is_meant) else { return };
        let still_to_run = if traffic.fetching.jobs > 0 { job.time_allowed() } else { Duration::ZERO };
        self.prolong(attempt, now + still_to_run);
        if !self.traffic.contains_key(&number) {
            self.traffic.retain(|_, (_, expires, _)| now < *expires);
        }
        self.traffic.insert(number, (attempt.attempt, now + SHOWN_FOR, traffic));
    }

    /// The current transfers of a job.
    pub fn traffic_of(&self, number: JobNumber, now: Time) -> Traffic {
        let runs = |attempt: u32| self.running_at(number).is_some_and(|(nth, _)| nth == attempt);
        match self.traffic.get(&number) {
            Some((attempt, expires, traffic)) if now < *expires && runs(*attempt) => *traffic,
            _ => Traffic::default(),
        }
    }

    pub(super) fn traffic_of_batch(&self, batch: &BatchName, now: Time) -> Traffic {
        let jobs = self.traffic.keys().filter(|number| self.table.get(**number).and_then(Job::batch) == Some(batch));
        jobs.map(|number| self.traffic_of(*number, now)).fold(Traffic::default(), Traffic::plus)
    }
}
