//! Tracks which results have been fetched by a client. Fetched results expire before unfetched ones.
//!
//! Only successful jobs are marked, because a failed one may be retried. The mark is persisted slightly later, so that
//! it delays no other write. If a crash loses it, the result is merely kept longer.
//!
//! That mark is a guess from what was sent, which is too weak to allow a deletion. So a job of a batch also records
//! whether a client has reported that it has *saved* all its files. This has no effect on retention.

use mutirao_state_machine::JobNumber;
use mutirao_wire::JobStatus;
use mutirao_wire::files::{ATTACHED_FIELD, RESULT_IN_FILE, is_optional};
use mutirao_wire::setup::ANSWER;
use mutirao_wire::time::Time;

use super::job::Job;
use super::state_machine::Queue;

impl Job {
    /// Whether a client has saved all files of the job's latest attempt.
    fn is_saved(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.stored.saved_attempt == Some(self.attempt))
    }

    /// Whether the job has files that no client has saved. `None` if only the file store knows whether it has any.
    pub(super) fn has_unsaved_files(&self) -> Option<bool> {
        let Some(set) = self.options().and_then(|options| options.files.as_ref()) else { return Some(false) };
        if self.is_saved() || self.attempt == 0 {
            return Some(false);
        }
        if let Some(result) = self.ok_result()
            && let Some(files) = result.member(ATTACHED_FIELD)
        {
            // The long answer of a call is counted as a file, but is a part of the result.
            let has_long_answer = result.member(ANSWER).is_some_and(|answer| answer.as_str() == "null");
            let count = files.member("COUNT").and_then(|count| count.as_str().parse::<u64>().ok());
            return count.map(|count| count > u64::from(has_long_answer));
        }
        let has_directory = !is_optional(set.as_str()) || self.after().is_some();
        let has_delivered = has_directory && self.status().is_some_and(JobStatus::is_ended);
        if has_delivered || self.has_checkpoint() { None } else { Some(false) }
    }

    /// Whether the job has succeeded, and no client has got its result.
    pub(super) fn is_unread(&self) -> bool {
        let is_fetched = self.extras.as_ref().is_some_and(|extras| extras.stored.is_fetched);
        self.ok_result().is_some() && !is_fetched && !self.is_saved()
    }

    /// Whether the job's result contains all its outputs, so that a client has nothing else to download.
    #[inline]
    fn result_has_all_outputs(&self, has_waited: bool) -> bool {
        let Some(result) = self.ok_result() else { return false };
        let Some(set) = self.options().and_then(|options| options.files.as_ref()) else { return true };
        if result.as_str() == RESULT_IN_FILE || result.as_str().contains("_LEFT_OUT\"") {
            return false;
        }
        match result.member(ATTACHED_FIELD) {
            Some(files) if files.member("COUNT").is_some_and(|count| count.as_str() == "0") => true,
            // Tiny files are embedded in the result, but a client that only checks the status does not save them.
            Some(files) => has_waited && files.member("LISTING").is_some(),
            None => is_optional(set.as_str()) && self.after().is_none() && !self.has_checkpoint(),
        }
    }
}

impl Queue {
    /// Records that a job's result was sent to a client. `has_waited` means that the client asked to wait for the job
    /// to finish.
    #[inline]
    pub fn on_result_sent(&mut self, number: JobNumber, has_waited: bool, now: Time) {
        if self.table.get(number).is_some_and(|job| job.result_has_all_outputs(has_waited)) {
            self.mark_fetched(number, now);
        }
    }

    /// Records that a client has fetched a job's outputs.
    pub fn mark_fetched(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number).filter(|job| job.ok_result().is_some()) else { return };
        // Persist the "fetched" flag only for a job with a batch or files. For others, it is not worth an extra disk
        // write.
        let is_stored = job.options().is_some_and(|options| options.batch.is_some() || options.files.is_some());
        if self.retention.mark_fetched(job.retention_class(), job.since, number) && is_stored {
            self.table.change_untracked(number, |job| job.extras.get_or_insert_default().stored.is_fetched = true);
            if self.is_durable() {
                self.retention.store_later(number, now);
            }
        }
    }

    /// Records that a client has saved all files of a job that has ended.
    pub fn mark_saved(&mut self, number: JobNumber, now: Time) {
        let is_news =
            |job: &Job| job.batch().is_some() && job.status().is_some_and(JobStatus::is_ended) && !job.is_saved();
        if self.table.get(number).is_some_and(is_news) {
            self.table.change_untracked(number, |job| {
                job.extras.get_or_insert_default().stored.saved_attempt = Some(job.attempt);
            });
            if self.is_durable() {
                self.retention.store_later(number, now);
            }
        }
    }

    /// Persists the flags that mark results as fetched, if their write is due.
    pub(super) fn store_fetched(&mut self, now: Time) {
        for number in self.retention.take_unstored(now) {
            if self.contains(number) && !self.disk.is_failing() {
                self.rewrite(number, now);
            }
        }
    }
}
