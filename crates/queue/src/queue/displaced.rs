//! Keeps *displaced* results: successful jobs that `--update` has removed from their batch. A later update can restore
//! them instead of running them again.
//!
//! A displaced job keeps its id and its files. Its `BATCH` moves to `DISPLACED_FROM`, so counts, listings and
//! dependents see a job without a batch. Displaced jobs are evicted first when space is needed.

use mutirao_state_machine::JobNumber;
use mutirao_wire::command::CommandSummary;
use mutirao_wire::files::ATTACHED_FIELD;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, JobId, JobStatus, Json, SetName};

use super::job::{Job, JobState};
use super::state_machine::Queue;

impl Job {
    #[inline]
    pub(super) fn displaced_from(&self) -> Option<&BatchName> {
        self.extras.as_ref()?.stored.displaced_from.as_ref()
    }

    /// The job's result, if it succeeded.
    pub(super) fn ok_result(&self) -> Option<&Json> {
        match &self.state {
            JobState::Ended(end) if end.status == JobStatus::Ok => end.result.as_ref(),
            _ => None,
        }
    }

    /// Whether the job succeeded in a private directory. Any other job cannot be restored, because its replacement may
    /// overwrite its files.
    pub(super) fn is_restorable(&self) -> bool {
        self.ok_result().is_some_and(|result| result.member(ATTACHED_FIELD).is_some())
            && self.options().is_some_and(|options| options.identity.is_some())
            && !CommandSummary::of(&self.params()).specifies_dir
    }
}

impl Queue {
    /// Moves a successful job out of the batch `from` while keeping its result or, with `None`, restores it to its
    /// batch. Does nothing for other jobs.
    pub(super) fn set_displaced(&mut self, number: JobNumber, from: Option<&BatchName>, now: Time) {
        if self.table.get(number).is_none_or(|job| job.ok_result().is_none() || job.displaced_from() == from) {
            return;
        }
        let is_lost = self.batches().has_lost_outputs(number);
        self.remove_from_index(number);
        if from.is_some() {
            self.batches_mut().notify_gates(number, true);
        }
        self.table.change(number, |job| {
            self.batches.remove(number, job);
            let stored = &mut job.extras.get_or_insert_default().stored;
            stored.options.batch = std::mem::replace(&mut stored.displaced_from, from.cloned());
            // The update has deleted or overwritten the client's copy of the outputs, so they no longer count as
            // fetched.
            stored.is_fetched = false;
            stored.saved_attempt = None;
            self.batches.add(number, job);
        });
        self.add_to_index(number);
        if is_lost {
            let id = self.id(number);
            self.batches_mut().mark_outputs_lost(&id);
        }
        if from.is_none() {
            self.batches_mut().invalidate_outputs(number);
            self.batches_mut().notify_gates(number, false);
        }
        self.rewrite(number, now);
    }

    /// Deletes a job that `--update` had removed from its batch but kept for restoring. Returns its file set.
    pub(super) fn discard(&mut self, number: JobNumber, now: Time) -> Option<SetName> {
        let job = self.remove_job(number, "the job was discarded")?;
        self.send_remove(number, now);
        job.options()?.files.clone()
    }

    /// Deletes a job that [`super::QueueReport::evictable`] has just returned.
    pub fn evict(&mut self, job: &JobId, now: Time) {
        if let Some(number) = self.number(job) {
            self.discard(number, now);
        }
    }
}
