//! Removes ended jobs that are too old or too many. If no results are kept, a job is removed as soon as its end was
//! reported.

use std::time::Duration;

use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::JobStatus;
use mutirao_wire::time::Time;

use super::retention::Why;
use super::state_machine::{Queue, TICK_BATCH};

/// How long to wait if the disk has not confirmed the end of the oldest job.
const REST: Duration = Duration::from_secs(1);

impl Queue {
    /// Reports that somebody who waited for this job has got its end. If no results are kept, the job is removed now. A
    /// job with a key stays for a moment, because a repeated SUBMIT would run it again. Jobs on disk stay, too, because
    /// many are removed at once, and so do the jobs of a batch.
    pub fn told(&mut self, number: JobNumber) {
        if self.config.keep_results > 0 || self.is_durable() {
            return;
        }
        let delivered = |status| matches!(status, JobStatus::Ok | JobStatus::Nok | JobStatus::Cancelled);
        let job = self.table.get(number).filter(|job| job.key.is_none() && job.batch().is_none());
        if job.and_then(|job| job.status()).is_some_and(delivered) && !self.keep_if_awaited(number) {
            self.withdraw(number);
            if let Some(job) = self.drop_job(number) {
                self.names.give_back(job.pair);
            }
        }
    }

    /// How close the results are to expiring early, in percent: by size, and by number. Displaced ones do not count.
    pub fn retention_use(&self) -> (u64, u64) {
        self.retention.usage(&self.config, self.kept_bytes().saturating_sub(self.table.subtotals.displaced_bytes))
    }

    /// Removes ended jobs that are too old or too many.
    pub(super) fn forget_old(&mut self, now: Time) {
        self.store_fetched(now);
        let mut removed = Vec::new();
        while removed.len() < TICK_BATCH {
            let Some((number, why)) = self.retention.due(&self.config, self.kept_bytes(), now) else { break };
            if self.keep_if_awaited(number) {
                continue;
            }
            if self.disk.failure().is_some() || !self.is_settled(number) {
                // Its end must be reported before it is removed.
                self.retention.rest(now + REST);
                break;
            }
            self.withdraw(number);
            let Some(job) = self.drop_job(number) else { break };
            if job.status() == Some(JobStatus::Buried) {
                let reason = match why {
                    Why::Age => "it is too old",
                    Why::Count => "more jobs are buried than max-jobs and keep-results allow",
                    Why::Bytes => "buried jobs hold more than half of max-bytes",
                };
                let id = self.id(number);
                let task = self.names.task(job.pair);
                let text = format!("buried job {id} ({task}) is forgotten: {reason}");
                self.out.log(LogLevel::Warn, text);
            }
            self.names.give_back(job.pair);
            removed.push((number, job));
        }
        self.expire(&removed, now);
    }
}
