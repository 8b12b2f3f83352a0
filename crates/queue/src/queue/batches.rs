//! Per-batch records: a batch's jobs, which of them are missing, and the changes that BATCH requests make.
//!
//! A record exists while the batch has a job, a displaced result or a mark. Marks are shared values, passed in by the
//! node, which say that a batch is still being submitted or has jobs on other masters. The number of expired jobs is
//! kept in the job log: the first of them stays there as a CANCELLED job whose reason holds the counts. It is written
//! before the others are removed, so a crash never hides a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::{JobEnd, JobNumber, StoredState};
use mutirao_wire::batch::{BatchAnswer, BatchChange, BatchJob, BatchQuery, Gaps, NewPosition, UndoOptions};
use mutirao_wire::files::LEFT_BEHIND_FIELD;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, ErrorAnswer, ErrorCode, JobId, JobOptions, JobStatus, ServiceName, SetName};

use super::job::{Job, JobState};
use super::state_machine::Queue;
use super::versions::VersionReview;

/// The number of jobs per page, roughly as many as fit into one protocol line.
const PAGE_SIZE: usize = 450;

/// The maximum number of outdated jobs per page for which a changed file is reported.
const MAX_EXPLAINED: usize = 8;

/// The maximum number of jobs that one `REMOVE` deletes, so that it does not block other inputs for long.
const MAX_REMOVALS: usize = 50_000;

/// The prefix of the stored reason that holds the counts of expired jobs.
const EXPIRED_PREFIX: &str = "mutirao.expired:";

/// The reason given for stopping the attempt of a job that was removed from its batch.
const REMOVED_REASON: &str = "it has left its batch";

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct BatchRecord {
    pub(super) jobs: BTreeSet<JobNumber>,
    /// The results that updates have removed from the batch but kept for restoring.
    pub(super) displaced: BTreeSet<JobNumber>,
    pub(super) users: super::batch_owners::BatchUsers,
    /// How many of `jobs` are replicas of another master's jobs.
    replicas: usize,
    /// How many of `jobs` are not replicated.
    unreplicated: usize,
    /// The missing parts of the batch, except for `cut` and `is_mixed`, which the subtotals track.
    pub(super) gaps: Gaps,
    /// The placeholder job in the job log that stores the batch's counts of expired jobs.
    expiry_counter: Option<JobNumber>,
    pub(super) review: VersionReview,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct BatchTable {
    pub(super) all: BTreeMap<BatchName, BatchRecord>,
    /// The batches whose [`Queue::local_part_is_replicated`] may have changed.
    changed: SortedSet<BatchName>,
    /// The jobs whose outputs have been lost, including jobs that have no batch.
    pub(super) lost: BTreeSet<JobNumber>,
    /// A one-entry cache: from a hash of an output version and file patterns to the digests of the files that they
    /// select.
    pub(super) digest_cache: Option<(u64, [u64; 2])>,
}

impl BatchRecord {
    /// Whether some of the batch's jobs are not on this master, or more may still be submitted.
    pub(super) fn has_missing_jobs(&self) -> bool {
        let is_split = self.gaps.elsewhere.iter().any(|part| !part.is_copied || self.replicas == 0);
        is_split || self.gaps.needs_update() || !self.gaps.open.is_empty()
    }
}

impl BatchTable {
    fn edit(&mut self, name: &BatchName) -> &mut BatchRecord {
        self.changed.insert(name.clone());
        self.all.entry(name.clone()).or_default()
    }

    /// Updates the batch record for a job that is being inserted into the job table.
    #[inline]
    pub(super) fn add(&mut self, number: JobNumber, job: &Job) {
        if let Some(batch) = job.displaced_from().map(|name| self.edit(name)) {
            batch.displaced.insert(number);
            batch.users.count_displaced(job, 1);
        }
        let Some(batch) = job.batch().map(|name| self.edit(name)) else { return };
        batch.jobs.insert(number);
        batch.users.count(job, 1);
        batch.replicas += usize::from(job.is_replica());
        batch.unreplicated += usize::from(!job.is_replicated());
    }

    /// Updates the batch record for a job that has been removed from the job table.
    #[inline]
    pub(super) fn remove(&mut self, number: JobNumber, job: &Job) {
        let was_lost = self.lost.remove(&number);
        if let Some(batch) = job.displaced_from().map(|name| self.edit(name)) {
            batch.displaced.remove(&number);
            batch.users.count_displaced(job, -1);
        }
        let Some(batch) = job.batch().map(|name| self.edit(name)) else { return };
        batch.jobs.remove(&number);
        batch.gaps.lost -= u64::from(was_lost);
        if batch.jobs.is_empty() {
            batch.review = VersionReview::default();
        }
        batch.users.count(job, -1);
        batch.replicas -= usize::from(job.is_replica());
        batch.unreplicated -= usize::from(!job.is_replicated());
    }

    /// Restores the counts of expired jobs if this stored job is the placeholder that holds them. Returns whether it
    /// is.
    pub(super) fn restore(&mut self, number: JobNumber, name: &BatchName, state: &StoredState) -> bool {
        let StoredState::Ended(end) = state else { return false };
        let reason = end.reason.as_deref().filter(|_| end.status == JobStatus::Cancelled);
        let Some((all, ok)) = reason.and_then(|it| it.strip_prefix(EXPIRED_PREFIX)?.split_once(',')) else {
            return false;
        };
        let batch = self.edit(name);
        batch.gaps.expired = all.parse().unwrap_or(1);
        batch.gaps.expired_ok = ok.parse().unwrap_or(0);
        batch.expiry_counter = Some(number);
        true
    }

    /// The state to persist for `number`, if it is a placeholder that holds the counts of expired jobs.
    pub(super) fn counter_state(&self, number: JobNumber) -> Option<StoredState> {
        let gaps = &self.all.values().find(|batch| batch.expiry_counter == Some(number))?.gaps;
        let reason = Some(format!("{EXPIRED_PREFIX}{},{}", gaps.expired, gaps.expired_ok).into());
        let end = JobEnd { status: JobStatus::Cancelled, attempt: 0, worker: None, result: None, reason };
        Some(StoredState::Ended(Box::new(end)))
    }
}

impl Job {
    /// Whether the job is a successful command whose outputs did not all reach the master.
    pub(super) fn has_truncated_outputs(&self) -> bool {
        let JobState::Ended(end) = &self.state else { return false };
        let Some(result) = end.result.as_ref().filter(|_| end.status == JobStatus::Ok) else { return false };
        let has = |field| result.as_str().contains(field) && result.member(field).is_some();
        has(LEFT_BEHIND_FIELD) || self.options().is_some_and(|it| it.files.is_none()) && has("STDOUT_LEFT_OUT")
    }
}

impl Queue {
    /// Iterates in order over a batch's jobs with numbers above `after`, including those still being accepted.
    pub(super) fn jobs_of<'q>(
        &'q self,
        name: &BatchName,
        after: Option<JobNumber>,
    ) -> impl Iterator<Item = (JobNumber, &'q Job)> + use<'q> {
        self.jobs_in(self.batches.all.get(name).map(|batch| &batch.jobs), after)
    }

    pub(super) fn jobs_in<'q>(
        &'q self,
        numbers: Option<&'q BTreeSet<JobNumber>>,
        after: Option<JobNumber>,
    ) -> impl Iterator<Item = (JobNumber, &'q Job)> + use<'q> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let numbers = numbers.into_iter().flat_map(move |numbers| numbers.range(range));
        numbers.filter_map(|number| Some((*number, self.table.get(*number)?)))
    }

    /// The services and methods that a batch's jobs call. This scans the whole batch.
    pub fn methods_in(&self, name: &BatchName) -> Vec<(&ServiceName, &ServiceName)> {
        let classes = BTreeSet::from_iter(
            self.jobs_of(name, None).chain(self.displaced_jobs(name, None)).map(|(_, job)| job.class),
        );
        classes.into_iter().map(|class| self.method_of(class)).collect()
    }

    /// The parts of a batch that are missing on this master.
    pub(super) fn gaps_of(&self, name: &BatchName) -> Gaps {
        let mut gaps = self.batches.all.get(name).map(|batch| batch.gaps.clone()).unwrap_or_default();
        gaps.cut = self.table.subtotals.batches.get(name).map_or(0, |row| row.truncated);
        gaps.is_mixed = self.is_mixed(name);
        gaps
    }

    /// Records which submissions to a batch are still open, and which of its parts are on other masters.
    pub fn set_marks(&mut self, name: &BatchName, marks: Gaps) {
        let gaps = &mut self.batches.edit(name).gaps;
        gaps.open = marks.open;
        gaps.elsewhere = marks.elsewhere;
        self.gates.mark_changed(name);
    }

    /// Whether all the jobs that this master has accepted for a batch have replicas. `None` if it has accepted none.
    pub fn local_part_is_replicated(&self, name: &BatchName) -> Option<bool> {
        let batch = self.batches.all.get(name).filter(|it| it.jobs.len() > it.replicas || it.gaps.expired > 0)?;
        Some(batch.unreplicated == 0 && batch.gaps.expired == 0)
    }

    /// Marks every batch as changed, so that [`Queue::next_changed_batch`] returns it.
    pub fn mark_all_batches_changed(&mut self) {
        self.batches.changed.extend(self.batches.all.keys().cloned());
    }

    /// Pops a batch whose [`Queue::local_part_is_replicated`] may have changed. Call it after each input until it
    /// returns `None`, because it also drops empty records.
    #[inline]
    pub fn next_changed_batch(&mut self, now: Time) -> Option<BatchName> {
        let name = self.batches.changed.first()?.clone();
        let batch = self.batches.edit(&name);
        // Two masters that only have expired jobs must not keep each other's record alive.
        let is_needed_elsewhere = batch.gaps.elsewhere.iter().any(|part| !part.is_empty);
        if batch.jobs.is_empty() && batch.gaps.open.is_empty() && !is_needed_elsewhere {
            self.clear_expired_counts(&name, now);
        }
        if *self.batches.edit(&name) == BatchRecord::default() {
            self.batches.all.remove(&name);
        }
        self.batches.changed.remove(&name);
        Some(name)
    }

    /// Whether this master holds any jobs of the batch.
    pub fn has_jobs_of(&self, name: &BatchName) -> bool {
        self.table.subtotals.batches.contains_key(name)
    }

    /// Deletes jobs from disk after their removal from the table, and counts them as expired in their batches.
    pub(super) fn expire(&mut self, jobs: &[(JobNumber, Box<Job>)], now: Time) {
        let mut counters = BTreeSet::new();
        for (number, job) in jobs {
            let Some(batch) = job.batch().map(|name| self.batches.edit(name)) else { continue };
            batch.gaps.expired = batch.gaps.expired.saturating_add(1);
            batch.gaps.expired_ok = batch.gaps.expired_ok.saturating_add((job.status() == Some(JobStatus::Ok)).into());
            counters.insert(*batch.expiry_counter.get_or_insert(*number));
        }
        for number in &counters {
            self.rewrite(*number, now);
        }
        for (number, _) in jobs.iter().filter(|(number, _)| !counters.contains(number)) {
            self.send_remove(*number, now);
        }
    }

    fn clear_expired_counts(&mut self, name: &BatchName, now: Time) {
        let batch = self.batches.edit(name);
        batch.gaps.expired = 0;
        batch.gaps.expired_ok = 0;
        if let Some(number) = batch.expiry_counter.take() {
            self.send_remove(number, now);
            self.gates.mark_changed(name);
        }
    }

    /// Answers a BATCH query (one without `ACTION`). The page is empty if the `AFTER` cursor is not a job id known to
    /// this master.
    pub fn batch(&mut self, query: &BatchQuery) -> BatchAnswer {
        if query.wants_check {
            return BatchAnswer { lost: Some(self.lost_outputs()), ..BatchAnswer::default() };
        }
        if query.wants_size {
            let jobs =
                || self.jobs_of(&query.name, None).chain(self.displaced_jobs(&query.name, None)).map(|(_, job)| job);
            return BatchAnswer {
                bytes: Some(jobs().map(Job::cost).sum()),
                sets: file_sets_of(jobs()),
                ..Default::default()
            };
        }
        let after = query.after.as_ref().map(|id| self.ids.number_of(id).unwrap_or(JobNumber(u64::MAX)));
        let prefix = query.key_prefix.as_deref().unwrap_or_default();
        let wanted =
            self.jobs_of(&query.name, after).filter(|(_, job)| job.key.as_deref().unwrap_or("").starts_with(prefix));
        let mut numbers = BTreeSet::from_iter(wanted.map(|(number, _)| number).take(PAGE_SIZE + 1));
        if query.with_displaced {
            numbers.extend(self.displaced_jobs(&query.name, after).map(|(number, _)| number).take(PAGE_SIZE + 1));
        }
        let mut jobs = Vec::from_iter(numbers.iter().take(PAGE_SIZE).filter_map(|number| self.batch_job(*number)));
        for job in jobs.iter_mut().filter(|job| job.is_outdated && !job.is_displaced).take(MAX_EXPLAINED) {
            job.changed = self.number(&job.job_id).and_then(|number| self.changed_file(number));
        }
        BatchAnswer {
            jobs,
            more: numbers.len() > PAGE_SIZE,
            with_displaced: query.with_displaced,
            ..BatchAnswer::default()
        }
    }

    fn batch_job(&mut self, number: JobNumber) -> Option<BatchJob> {
        let is_lost = self.batches.lost.contains(&number);
        let is_current = if is_lost { Some(false) } else { self.has_current_outputs(number) };
        let job = self.table.get(number)?;
        let options = job.options()?;
        Some(BatchJob {
            job_id: self.id(number),
            // Report a failure even before it is durable, so that an update does not keep the job expecting it to
            // succeed.
            status: job.status().filter(|_| job.has_failed()).or(job.shown_status()).unwrap_or(JobStatus::Queued),
            identity: options.identity.clone(),
            position: options.position(),
            is_outdated: is_current != Some(true) || self.has_shadowed_dependency(job),
            is_undecided: is_current.is_none(),
            changed: None,
            is_lost,
            schedule: self.scheduling_info(number, job),
            is_displaced: job.displaced_from().is_some(),
        })
    }

    /// Applies a batch change to the queue, or changes nothing on error. The caller must delay its answer until
    /// [`Queue::has_written`] is true for [`Queue::last_write`].
    pub fn change_batch(&mut self, change: &BatchChange, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        if self.is_disk_failing() {
            return Err(refusal(ErrorCode::StoreFailed, &self.disk_problem(now).unwrap_or_default()));
        }
        match change {
            BatchChange::Edit { name, remove, moves, forgets_expired, undo, .. } => {
                let removed = self.edit_batch(name, remove, moves, undo, now)?;
                if *forgets_expired {
                    self.snapshot_version(name);
                    self.clear_expired_counts(name, now);
                }
                let discarded = if undo.discards { self.discard_displaced(name, now) } else { BatchAnswer::default() };
                Ok(BatchAnswer { removed, ..discarded })
            }
            BatchChange::Close { name } => {
                if self.is_mixed(name) {
                    // Clear the recorded input version of outdated jobs, so that the batch no longer mixes versions and
                    // the next update reruns them.
                    for number in self.versioned_jobs(name) {
                        if self.has_current_outputs(number) != Some(true) {
                            self.set_after_seen(number, None, now);
                        }
                    }
                }
                self.clear_expired_counts(name, now);
                self.allow_fewer_dependencies(name, now);
                Ok(BatchAnswer::default())
            }
            BatchChange::Remove { name } => self.remove_batch(name, now),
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
        self.check_accepted(to_remove.iter().chain(to_move.iter().map(|(number, _)| number)))?;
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
            self.invalidate_outputs(number);
        }
    }

    fn remove_batch(&mut self, name: &BatchName, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        let numbers = Vec::from_iter(self.jobs_of(name, None).map(|(number, _)| number).take(MAX_REMOVALS));
        self.check_accepted(numbers.iter())?;
        let names =
            numbers.iter().filter_map(|number| ServiceName::new(self.id(*number).as_str())).chain([name.clone()]);
        let is_unfinished = |job: &Job| !matches!(job.state, JobState::Ended(_)) && job.batch() != Some(name);
        let mut dependents = names.flat_map(|name| self.gates.dependents(&name));
        if let Some(number) = dependents.find(|number| self.table.get(*number).is_some_and(is_unfinished)) {
            let detail = format!("job {} needs the outputs of this batch; let it end, or cancel it", self.id(number));
            return Err(refusal(ErrorCode::WrongState, &detail));
        }
        let jobs = Vec::from_iter(numbers.iter().filter_map(|it| Some((*it, self.remove_job(*it, REMOVED_REASON)?))));
        // Count the removed jobs as expired, so that a partly removed batch does not look complete.
        self.expire(&jobs, now);
        let more = self.has_jobs_of(name);
        if !more {
            self.clear_expired_counts(name, now);
        }
        let mut answer = self.discard_displaced(name, now);
        answer.sets.extend(file_sets_of(jobs.iter().map(|(_, job)| &**job)));
        Ok(BatchAnswer { removed: jobs.len() as u64, more: more || answer.more, ..answer })
    }

    fn discard_displaced(&mut self, name: &BatchName, now: Time) -> BatchAnswer {
        let numbers = Vec::from_iter(self.displaced_jobs(name, None).map(|(number, _)| number).take(MAX_REMOVALS));
        let sets = numbers.iter().filter_map(|number| self.discard(*number, now)).collect();
        BatchAnswer { sets, more: numbers.len() == MAX_REMOVALS, ..BatchAnswer::default() }
    }

    fn check_accepted<'n>(&self, mut numbers: impl Iterator<Item = &'n JobNumber>) -> Result<(), ErrorAnswer> {
        match numbers.all(|number| self.is_accepted(*number)) {
            true => Ok(()),
            false => Err(refusal(ErrorCode::Busy, "a job of the batch is still being accepted")),
        }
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
