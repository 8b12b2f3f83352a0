//! Notes which results a client has received, because these expire before the others.
//!
//! Only OK jobs count: a failed one may be retried. The note is stored a moment later, so that it delays no other
//! write. If a crash loses it, the result is merely kept longer.

use mutirao_state_machine::JobNumber;
use mutirao_wire::files::{ATTACHED_FIELD, RESULT_IN_FILE, is_optional};
use mutirao_wire::time::Time;

use super::job::Job;
use super::state_machine::Queue;

impl Job {
    /// Whether whoever gets its result has all its outputs.
    #[inline]
    fn is_whole_in_result(&self, has_waited: bool) -> bool {
        let Some(result) = self.ok_result() else { return false };
        let Some(set) = self.options().and_then(|options| options.files.as_ref()) else { return true };
        if result.as_str() == RESULT_IN_FILE || result.as_str().contains("_LEFT_OUT\"") {
            return false;
        }
        match result.member(ATTACHED_FIELD) {
            Some(files) if files.member("COUNT").is_some_and(|count| count.as_str() == "0") => true,
            // Tiny files travel in the result, but a client that only checks the status does not save them.
            Some(files) => has_waited && files.member("LISTING").is_some(),
            None => is_optional(set.as_str()) && self.after().is_none() && !self.has_checkpoint(),
        }
    }
}

impl Queue {
    /// Reports that a client was sent the result of a job. `has_waited`: it has asked to wait for the job's end.
    #[inline]
    pub fn result_sent(&mut self, number: JobNumber, has_waited: bool, now: Time) {
        if self.table.get(number).is_some_and(|job| job.is_whole_in_result(has_waited)) {
            self.fetched(number, now);
        }
    }

    /// Reports that a client has the outputs of a job.
    pub fn fetched(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number).filter(|job| job.ok_result().is_some()) else { return };
        // A plain job is not worth another write.
        let is_stored = job.options().is_some_and(|options| options.batch.is_some() || options.files.is_some());
        if self.retention.fetch(job.shelf(), job.since, number) && is_stored {
            self.table.change_writes(number, |job| job.rare.get_or_insert_default().stored.is_fetched = true);
            if self.is_durable() {
                self.retention.store_later(number, now);
            }
        }
    }

    /// Stores the notes that are due.
    pub(super) fn store_fetched(&mut self, now: Time) {
        for number in self.retention.take_unstored(now) {
            if self.has(number) && !self.is_failing() {
                self.rewrite(number, now);
            }
        }
    }
}
