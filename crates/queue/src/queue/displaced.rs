//! Keeps the results that an update takes out of a batch, so that a later update can restore them.
//!
//! A displaced job keeps its id and its files. Its `BATCH` moves to `DISPLACED_FROM`, so counts, listings, successors
//! and earlier releases see a job without a batch. It is the first to go when space is needed.

use mutirao_state_machine::JobNumber;
use mutirao_wire::command::Summary;
use mutirao_wire::files::ATTACHED_FIELD;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, JobId, JobStatus, Json, SetName};

use super::job::{Job, State};
use super::state_machine::Queue;

impl Job {
    #[inline]
    pub(super) fn displaced_from(&self) -> Option<&BatchName> {
        self.rare.as_ref()?.stored.displaced_from.as_ref()
    }

    /// Its result, if it is OK.
    pub(super) fn ok_result(&self) -> Option<&Json> {
        match &self.state {
            State::Ended(end) if end.status == JobStatus::Ok => end.result.as_ref(),
            _ => None,
        }
    }

    /// Whether it has succeeded in a private directory. Its replacement may overwrite the files of any other job.
    pub(super) fn is_restorable(&self) -> bool {
        self.ok_result().is_some_and(|result| result.member(ATTACHED_FIELD).is_some())
            && self.options().is_some_and(|options| options.identity.is_some())
            && !Summary::of(&self.params()).states_dir
    }
}

impl Queue {
    /// Displaces an OK job from this batch, or with `None` restores it. Any other job is left alone.
    pub(super) fn set_displaced(&mut self, number: JobNumber, from: Option<&BatchName>, now: Time) {
        if self.table.get(number).is_none_or(|job| job.ok_result().is_none() || job.displaced_from() == from) {
            return;
        }
        let is_lost = self.batches.lost.contains(&number);
        self.withdraw(number);
        if from.is_some() {
            self.tell_gates(number, true);
        }
        self.table.change(number, |job| {
            self.batches.remove(number, job);
            let stored = &mut job.rare.get_or_insert_default().stored;
            stored.options.batch = std::mem::replace(&mut stored.displaced_from, from.cloned());
            // The update has deleted or overwritten the client's files.
            stored.is_fetched = false;
            self.batches.add(number, job);
        });
        self.admit(number);
        if is_lost {
            self.lose_outputs(&self.id(number));
        }
        if from.is_none() {
            self.disturb(number);
            self.tell_gates(number, false);
        }
        self.rewrite(number, now);
    }

    /// The displaced jobs of a batch after a number, in order.
    pub(super) fn displaced_of<'q>(
        &'q self,
        name: &BatchName,
        after: Option<JobNumber>,
    ) -> impl Iterator<Item = (JobNumber, &'q Job)> + use<'q> {
        self.jobs_in(self.batches.all.get(name).map(|batch| &batch.displaced), after)
    }

    /// Deletes a displaced job. Returns its set of files.
    pub(super) fn discard(&mut self, number: JobNumber, now: Time) -> Option<SetName> {
        let job = self.take_out(number, "it is discarded")?;
        self.send_remove(number, now);
        job.options()?.files.clone()
    }

    /// The displaced jobs that no other job waits for, roughly oldest first, with their sets of files.
    pub fn evictable(&self) -> impl Iterator<Item = (SetName, JobId)> {
        let unneeded = self.retention.displaced().filter(|number| !self.is_awaited(*number));
        unneeded.filter_map(|number| Some((self.options_of(number)?.files.clone()?, self.id(number))))
    }

    /// Deletes a job that [`Queue::evictable`] has just returned.
    pub fn evict(&mut self, job: &JobId, now: Time) {
        if let Some(number) = self.number(job) {
            self.discard(number, now);
        }
    }
}
