//! Removes finished jobs that exceed the age, count or size limits. If no results are kept, a job is removed as soon as
//! its result has been delivered.
//!
//! A *displaced* job or result is one that an update removed from its batch, but that is kept so that it can be
//! restored.

use std::time::Duration;

use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::JobStatus;
use mutirao_wire::time::Time;

use super::retention::ExpiryReason;
use super::state_machine::{Queue, TICK_BATCH};

/// How long expiry is paused if the oldest job's final state is not durable yet.
const UNSETTLED_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Queue {
    /// Records that a waiting client has received a job's result. If the queue is configured to keep no results, the
    /// job is removed now, with three exceptions:
    ///
    /// - A job with an idempotency key stays briefly, because a repeated SUBMIT would otherwise rerun it.
    /// - Persisted jobs are removed later, in bulk.
    /// - Jobs of a batch stay.
    pub fn on_result_delivered(&mut self, number: JobNumber) {
        if self.config.keep_results > 0 || self.is_durable() {
            return;
        }
        let delivered = |status| matches!(status, JobStatus::Ok | JobStatus::Nok | JobStatus::Cancelled);
        let job = self.table.get(number).filter(|job| job.key.is_none() && job.batch().is_none());
        if job.and_then(|job| job.status()).is_some_and(delivered) && !self.pin_if_awaited(number) {
            self.remove_from_index(number);
            if let Some(job) = self.drop_job(number) {
                self.classes.release(job.class, &mut self.events);
            }
        }
    }

    /// The percentages of the retention limits on size and on count that are in use. Results that `--update` has
    /// removed from their batch are not counted.
    pub fn retention_usage(&self) -> (u64, u64) {
        self.retention
            .usage(&self.config, self.table.retained_bytes().saturating_sub(self.table.subtotals.displaced_bytes))
    }

    /// Removes finished jobs that exceed the retention limits.
    pub(super) fn expire_finished(&mut self, now: Time) {
        self.store_fetched(now);
        let mut removed = Vec::new();
        while removed.len() < TICK_BATCH {
            let Some((number, why)) = self.retention.due(&self.config, self.table.retained_bytes(), now) else { break };
            if self.pin_if_awaited(number) {
                continue;
            }
            if self.disk.failure().is_some() || !self.is_settled(number) {
                // A job may be removed only after its completion has been reported, which requires its final state to
                // be durable. Try again later.
                self.retention.pause_until(now + UNSETTLED_RETRY_DELAY);
                break;
            }
            self.remove_from_index(number);
            let Some(job) = self.drop_job(number) else { break };
            if job.status() == Some(JobStatus::Buried) {
                let reason = match why {
                    ExpiryReason::Age => "its retention time expired",
                    ExpiryReason::Count => "there are more failed jobs than --max-jobs and --keep-results allow",
                    ExpiryReason::Bytes => "failed jobs use more than half of --max-bytes",
                };
                let id = self.id(number);
                let task = self.classes.task_name(job.class);
                let text = format!("deleted failed job {id} ({task}): {reason}");
                self.out.log(LogLevel::Warn, text);
            }
            self.classes.release(job.class, &mut self.events);
            removed.push((number, job));
        }
        self.expire(&removed, now);
    }
}
