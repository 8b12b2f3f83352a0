//! Carries out BATCH and BATCHES requests, which list and change batches, and persists the changes. Even a listing may
//! write to the job log, because it checks whether jobs are outdated and may update the version that they have
//! recorded.
//!
//! A *version* identifies the outputs of its dependencies that a job ran with.

use std::collections::BTreeSet;

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::{BatchAnswer, BatchChange, BatchJob, BatchQuery, NewPosition, UndoOptions};
use mutirao_wire::time::Time;
use mutirao_wire::{
    BatchName, BatchesAnswer, ErrorAnswer, ErrorCode, JobId, JobOptions, NamesQuery, ServiceName, SetName,
};

use super::job::{Job, JobState};
use super::{JobTable, Queue};

/// The maximum number of jobs that one `REMOVE` deletes, so that it does not block other inputs for long.
const MAX_REMOVALS: usize = 50_000;

/// The reason given for stopping the attempt of a job that was removed from its batch.
const REMOVED_REASON: &str = "the job was removed from its batch";

impl Queue {
    /// Lists one page of batches. A batch with no jobs on this master is included only if it is requested by name.
    pub fn list_batches(&mut self, query: &NamesQuery, now: Time) -> BatchesAnswer {
        let mut page = self.batches().summaries(query, now);
        for view in &mut page.batches {
            view.is_outdated = Some(self.outdated_stage(&view.name, now).is_some());
            view.traffic = self.report().batch_transfer_progress(&view.name, now);
            view.gaps = self.batches().gaps_of(&view.name);
            view.throttle = self.shares().throttle(&view.name);
            if view.gaps.is_mixed {
                view.is_complete = Some(false);
            }
        }
        page
    }

    /// Answers a BATCH query (one without `ACTION`). The page is empty if the `AFTER` cursor is not a job id known to
    /// this master.
    pub fn batch(&mut self, query: &BatchQuery) -> BatchAnswer {
        let batches = self.batches();
        if query.wants_check {
            return BatchAnswer { lost: Some(batches.lost_outputs()), ..BatchAnswer::default() };
        }
        if query.wants_size {
            let bytes = Some(batches.kept_jobs(&query.name).map(Job::cost).sum());
            return BatchAnswer { bytes, sets: file_sets_of(batches.kept_jobs(&query.name)), ..BatchAnswer::default() };
        }
        let (jobs, more) = self.batches_mut().page(query);
        let schedule = |number| self.scheduling_info(number, self.table.get(number)?);
        let jobs = jobs.into_iter().map(|(number, job)| BatchJob { schedule: schedule(number), ..job }).collect();
        BatchAnswer { jobs, more, with_displaced: query.with_displaced, ..BatchAnswer::default() }
    }

    /// Applies a batch change to the queue, or changes nothing on error. The caller must delay its answer until
    /// the newest write of [`Queue::disk`] is durable.
    pub fn change_batch(&mut self, change: &BatchChange, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        if self.disk.is_failing() {
            return Err(refusal(ErrorCode::StoreFailed, &self.disk.problem(now).unwrap_or_default()));
        }
        match change {
            BatchChange::Edit { name, remove, moves, forgets_expired, undo, .. } => {
                let removed = self.edit_batch(name, remove, moves, undo, now)?;
                if *forgets_expired {
                    self.batches_mut().snapshot_version(name);
                    self.clear_expired_counts(name, now);
                }
                let discarded = if undo.discards { self.discard_displaced(name, now) } else { BatchAnswer::default() };
                Ok(BatchAnswer { removed, ..discarded })
            }
            BatchChange::Close { name } => {
                let stamps = self.batches_mut().unmix(name);
                self.stamp_versions(stamps, now);
                self.clear_expired_counts(name, now);
                self.allow_fewer_dependencies(name, now);
                Ok(BatchAnswer::default())
            }
            BatchChange::Remove { name } => self.remove_batch(name, now),
            // The node stores the settings first, and then calls `override_jobs`.
            BatchChange::Set { name, .. } if self.batches().exists(name) => Ok(BatchAnswer::default()),
            BatchChange::Set { .. } => Err(refusal(ErrorCode::NotFound, "this master knows no such batch")),
        }
    }

    /// Removes, moves and restores jobs of a batch. Ids that are not in it are ignored, because they may belong to
    /// another master.
    fn edit_batch(
        &mut self,
        name: &BatchName,
        remove: &[JobId],
        moves: &[NewPosition],
        undo: &UndoOptions,
        now: Time,
    ) -> Result<u64, ErrorAnswer> {
        let member = |id| self.number(id).filter(|number| self.table.get(*number).and_then(Job::batch) == Some(name));
        let displaced =
            |id| self.number(id).filter(|number| self.table.get(*number).and_then(Job::displaced_from) == Some(name));
        let to_restore = Vec::from_iter(undo.restore.iter().filter_map(displaced));
        let to_remove = BTreeSet::from_iter(remove.iter().filter_map(member));
        let to_move = Vec::from_iter(
            moves.iter().filter_map(|it| Some((member(&it.job_id).or_else(|| displaced(&it.job_id))?, it.position))),
        );
        check_accepted(&self.table, to_remove.iter().chain(to_move.iter().map(|(number, _)| number)))?;
        for (number, position) in to_move {
            self.move_job(number, position, now);
            self.mark_for_replication(number);
        }
        for number in to_restore {
            self.set_displaced(number, None, now);
            self.mark_for_replication(number);
        }
        for number in &to_remove {
            if undo.displaces && self.table.get(*number).is_some_and(Job::is_restorable) {
                self.set_displaced(*number, Some(name), now);
                self.mark_for_replication(*number);
            } else {
                self.remove_job(*number, REMOVED_REASON);
                self.send_remove(*number, now);
            }
        }
        if !remove.is_empty() {
            self.allow_fewer_dependencies(name, now);
        }
        Ok(to_remove.len() as u64)
    }

    pub(super) fn move_job(&mut self, number: JobNumber, position: u64, now: Time) {
        if self.options_of(number).and_then(JobOptions::position) != Some(position) {
            self.change_options(number, now, |options| options.set_position(position));
            self.batches_mut().invalidate_outputs(number);
        }
    }

    fn remove_batch(&mut self, name: &BatchName, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        let numbers = Vec::from_iter(self.batches().jobs_of(name, None).map(|(number, _)| number).take(MAX_REMOVALS));
        check_accepted(&self.table, numbers.iter())?;
        let names =
            numbers.iter().filter_map(|number| ServiceName::new(self.id(*number).as_str())).chain([name.clone()]);
        let is_unfinished = |job: &Job| !matches!(job.state, JobState::Ended(_)) && job.batch() != Some(name);
        let mut dependents = names.flat_map(|name| self.batches().dependents(&name));
        if let Some(number) = dependents.find(|number| self.table.get(*number).is_some_and(is_unfinished)) {
            let detail =
                format!("job {} needs the outputs of this batch; let that job finish, or cancel it", self.id(number));
            return Err(refusal(ErrorCode::WrongState, &detail));
        }
        let jobs = Vec::from_iter(numbers.iter().filter_map(|it| Some((*it, self.remove_job(*it, REMOVED_REASON)?))));
        // Count the removed jobs as expired, so that a partly removed batch does not look complete.
        self.expire(&jobs, now);
        let more = self.batches().has_jobs_of(name);
        if !more {
            self.clear_expired_counts(name, now);
        }
        let mut answer = self.discard_displaced(name, now);
        answer.sets.extend(file_sets_of(jobs.iter().map(|(_, job)| &**job)));
        Ok(BatchAnswer { removed: jobs.len() as u64, more: more || answer.more, ..answer })
    }

    fn discard_displaced(&mut self, name: &BatchName, now: Time) -> BatchAnswer {
        let numbers =
            Vec::from_iter(self.batches().displaced_jobs(name, None).map(|(number, _)| number).take(MAX_REMOVALS));
        let sets = numbers.iter().filter_map(|number| self.discard(*number, now)).collect();
        BatchAnswer { sets, more: numbers.len() == MAX_REMOVALS, ..BatchAnswer::default() }
    }

    /// Deletes jobs from disk after their removal from the table, and counts them as expired in their batches.
    pub(super) fn expire(&mut self, jobs: &[(JobNumber, Box<Job>)], now: Time) {
        let counters = self.batches.count_expired(jobs);
        for number in &counters {
            self.rewrite(*number, now);
        }
        for (number, _) in jobs.iter().filter(|(number, _)| !counters.contains(number)) {
            self.send_remove(*number, now);
        }
    }

    fn clear_expired_counts(&mut self, name: &BatchName, now: Time) {
        if let Some(placeholder) = self.batches.clear_expired_counts(name) {
            self.send_remove(placeholder, now);
        }
    }

    /// Pops a batch whose jobs on this master may have changed, and drops the batch's record if that is now empty. Call
    /// it after each input until it returns `None`, or empty records would accumulate.
    #[inline]
    pub fn next_changed_batch(&mut self, now: Time) -> Option<BatchName> {
        let (name, placeholder) = self.batches.pop_changed()?;
        if let Some(placeholder) = placeholder {
            self.send_remove(placeholder, now);
        }
        Some(name)
    }
}

fn check_accepted<'n>(table: &JobTable, mut numbers: impl Iterator<Item = &'n JobNumber>) -> Result<(), ErrorAnswer> {
    match numbers.all(|number| table.is_accepted(*number)) {
        true => Ok(()),
        false => Err(refusal(ErrorCode::Busy, "a job of the batch is still being submitted")),
    }
}

fn file_sets_of<'j>(jobs: impl Iterator<Item = &'j Job>) -> Vec<SetName> {
    let mut sets = Vec::from_iter(jobs.filter_map(|job| job.options()?.files.clone()));
    sets.dedup();
    sets
}

fn refusal(code: ErrorCode, why: &str) -> ErrorAnswer {
    ErrorAnswer::new("BATCH", code, format!("{why}; nothing was changed"))
}
