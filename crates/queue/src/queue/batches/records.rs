//! Keeps a record of each batch, so that a master can tell whether it is complete: the batch's jobs, and which of them
//! are missing or have lost their outputs.
//!
//! A *displaced* job or result is one that an update removed from its batch, but that is kept so that it can be
//! restored.
//!
//! A record exists while the batch has a job, a displaced result or a mark. Marks are shared values, passed in by the
//! node, which say that a batch is still being submitted or has jobs on other masters. The number of expired jobs is
//! kept in the job log: the first of them stays there as a CANCELLED job whose reason holds the counts. It is written
//! before the others are removed, so a crash never hides a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mutirao_state_machine::{JobEnd, JobNumber, StoredState};
use mutirao_wire::batch::Gaps;
use mutirao_wire::files::LEFT_BEHIND_FIELD;
use mutirao_wire::{BatchName, JobId, JobStatus};

use super::versions::VersionReview;
use super::{BatchEditor, BatchReader, Batches};
use crate::queue::job::{Job, JobState};

/// The prefix of the stored reason that holds the counts of expired jobs.
const EXPIRED_PREFIX: &str = "mutirao.expired:";

/// The suffix of that reason if the batch may have lost jobs in a damaged job log.
const SALVAGED_SUFFIX: &str = ",salvaged";

/// A batch's missing jobs, as the job log stores them in a placeholder job. The fields are those of [`Gaps`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiredCounts {
    all: u64,
    ok: u64,
    is_salvaged: bool,
}

impl ExpiredCounts {
    /// Reads the counts, if this is the state of a placeholder.
    pub fn from_state(state: &StoredState) -> Option<ExpiredCounts> {
        let StoredState::Ended(end) = state else { return None };
        if end.status != JobStatus::Cancelled {
            return None;
        }
        let text = end.reason.as_deref()?.strip_prefix(EXPIRED_PREFIX)?;
        let (all, ok) = text.trim_end_matches(SALVAGED_SUFFIX).split_once(',')?;
        let is_salvaged = text.ends_with(SALVAGED_SUFFIX);
        Some(ExpiredCounts { all: all.parse().unwrap_or(1), ok: ok.parse().unwrap_or(0), is_salvaged })
    }

    /// The state of the placeholder.
    pub fn to_state(self) -> StoredState {
        let suffix = if self.is_salvaged { SALVAGED_SUFFIX } else { "" };
        let reason = Some(format!("{EXPIRED_PREFIX}{},{}{suffix}", self.all, self.ok).into());
        let end = JobEnd { status: JobStatus::Cancelled, attempt: 0, worker: None, result: None, reason };
        StoredState::Ended(Box::new(end))
    }

    /// Adds that an unknown number of jobs may be lost. They count as one expired job, which makes the batch
    /// incomplete.
    #[must_use]
    pub fn after_salvage(self) -> ExpiredCounts {
        ExpiredCounts { all: self.all.saturating_add((!self.is_salvaged).into()), is_salvaged: true, ..self }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct BatchRecord {
    pub(super) jobs: BTreeSet<JobNumber>,
    /// The results that updates have removed from the batch but kept for restoring.
    pub(super) displaced: BTreeSet<JobNumber>,
    pub(super) users: super::owners::BatchUsers,
    /// How many of `jobs` are replicas of another master's jobs.
    replicas: usize,
    /// How many of `jobs` are not replicated.
    unreplicated: usize,
    /// The missing parts of the batch. The fields `cut` (jobs with truncated outputs) and `is_mixed` are not maintained
    /// here, but in the module `subtotals`.
    pub(super) gaps: Gaps,
    /// The placeholder job in the job log that stores the batch's counts of expired jobs.
    expiry_counter: Option<JobNumber>,
    pub(super) review: VersionReview,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct BatchTable {
    pub(super) all: BTreeMap<BatchName, BatchRecord>,
    /// The batches whose [`BatchReader::local_part_is_replicated`] may have changed.
    changed: BTreeSet<BatchName>,
    /// The jobs whose outputs have been lost, including jobs that have no batch.
    pub(super) lost: BTreeSet<JobNumber>,
    /// A one-entry cache: from a hash of an output version and file patterns to the digests of the files that they
    /// select.
    pub(super) digest_cache: Option<(u64, [u64; 2])>,
    /// Likewise, from the ids of two output versions to their difference.
    pub(super) changes_cache: Option<([u64; 2], super::used_outputs::ChangedOutputs)>,
}

impl BatchRecord {
    fn is_in_use(&self) -> bool {
        // Count only masters that still hold jobs of the batch. Otherwise two masters whose jobs have all expired would
        // each keep their record for the other's sake, for ever.
        let is_needed_elsewhere = self.gaps.elsewhere.iter().any(|part| !part.is_empty);
        !self.jobs.is_empty() || !self.gaps.open.is_empty() || is_needed_elsewhere
    }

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
}

impl Batches {
    /// Updates the batch record for a job that is being inserted into the job table.
    #[inline]
    pub(crate) fn add(&mut self, number: JobNumber, job: &Job) {
        if let Some(batch) = job.displaced_from().map(|name| self.records.edit(name)) {
            batch.displaced.insert(number);
            batch.users.count_displaced(job, 1);
        }
        let Some(batch) = job.batch().map(|name| self.records.edit(name)) else { return };
        batch.jobs.insert(number);
        batch.users.count(job, 1);
        batch.replicas += usize::from(job.is_replica());
        batch.unreplicated += usize::from(!job.is_replicated());
    }

    /// Updates the batch record for a job that has been removed from the job table.
    #[inline]
    pub(crate) fn remove(&mut self, number: JobNumber, job: &Job) {
        let was_lost = self.records.lost.remove(&number);
        if let Some(batch) = job.displaced_from().map(|name| self.records.edit(name)) {
            batch.displaced.remove(&number);
            batch.users.count_displaced(job, -1);
        }
        let Some(batch) = job.batch().map(|name| self.records.edit(name)) else { return };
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
    pub(crate) fn restore(&mut self, number: JobNumber, name: &BatchName, state: &StoredState) -> bool {
        let Some(ExpiredCounts { all, ok, is_salvaged }) = ExpiredCounts::from_state(state) else { return false };
        let batch = self.records.edit(name);
        batch.gaps.expired = all;
        batch.gaps.expired_ok = ok;
        batch.gaps.is_salvaged = is_salvaged;
        batch.expiry_counter = Some(number);
        true
    }

    /// The state to persist for `number`, if it is a placeholder that holds the counts of expired jobs.
    pub(crate) fn counter_state(&self, number: JobNumber) -> Option<StoredState> {
        let gaps = &self.records.all.values().find(|batch| batch.expiry_counter == Some(number))?.gaps;
        Some(ExpiredCounts { all: gaps.expired, ok: gaps.expired_ok, is_salvaged: gaps.is_salvaged }.to_state())
    }

    /// Counts removed jobs as expired. Returns the placeholders whose stored counts must be rewritten.
    pub(crate) fn count_expired(&mut self, jobs: &[(JobNumber, Box<Job>)]) -> BTreeSet<JobNumber> {
        let mut counters = BTreeSet::new();
        for (number, job) in jobs {
            let Some(batch) = job.batch().map(|name| self.records.edit(name)) else { continue };
            batch.gaps.expired = batch.gaps.expired.saturating_add(1);
            batch.gaps.expired_ok = batch.gaps.expired_ok.saturating_add((job.status() == Some(JobStatus::Ok)).into());
            counters.insert(*batch.expiry_counter.get_or_insert(*number));
        }
        counters
    }

    /// Forgets a batch's expired jobs. Returns the placeholder that must be removed from the job log.
    pub(crate) fn clear_expired_counts(&mut self, name: &BatchName) -> Option<JobNumber> {
        let batch = self.records.edit(name);
        batch.gaps.expired = 0;
        batch.gaps.expired_ok = 0;
        batch.gaps.is_salvaged = false;
        let placeholder = batch.expiry_counter.take()?;
        self.gates.mark_changed(name);
        Some(placeholder)
    }

    /// Pops a changed batch, and drops its record if that is empty. Also returns the placeholder to remove from the job
    /// log, if the batch no longer needs it.
    #[inline]
    pub(crate) fn pop_changed(&mut self) -> Option<(BatchName, Option<JobNumber>)> {
        let name = self.records.changed.first()?.clone();
        let batch = self.records.edit(&name);
        let placeholder = if batch.is_in_use() { None } else { self.clear_expired_counts(&name) };
        if *self.records.edit(&name) == BatchRecord::default() {
            self.records.all.remove(&name);
        }
        self.records.changed.remove(&name);
        Some((name, placeholder))
    }
}

impl Job {
    /// Whether the job is a successful command whose outputs did not all reach the master.
    pub(crate) fn has_truncated_outputs(&self) -> bool {
        let JobState::Ended(end) = &self.state else { return false };
        let Some(result) = end.result.as_ref().filter(|_| end.status == JobStatus::Ok) else { return false };
        let has = |field| result.as_str().contains(field) && result.member(field).is_some();
        has(LEFT_BEHIND_FIELD) || self.options().is_some_and(|it| it.files.is_none()) && has("STDOUT_LEFT_OUT")
    }
}

impl<'q> BatchReader<'q> {
    /// Iterates in order over a batch's jobs with numbers above `after`, including those still being accepted.
    pub(crate) fn jobs_of(
        &self,
        name: &BatchName,
        after: Option<JobNumber>,
    ) -> impl Iterator<Item = (JobNumber, &'q Job)> + use<'q> {
        self.jobs_in(self.records.all.get(name).map(|batch| &batch.jobs), after)
    }

    /// Iterates in order over the jobs that updates have displaced from a batch, starting after job `after`.
    pub(crate) fn displaced_jobs(
        &self,
        name: &BatchName,
        after: Option<JobNumber>,
    ) -> impl Iterator<Item = (JobNumber, &'q Job)> + use<'q> {
        self.jobs_in(self.records.all.get(name).map(|batch| &batch.displaced), after)
    }

    /// A batch's jobs, followed by those that `--update` has removed from it but kept for restoring.
    pub(crate) fn kept_jobs(&self, name: &BatchName) -> impl Iterator<Item = &'q Job> {
        self.jobs_of(name, None).chain(self.displaced_jobs(name, None)).map(|(_, job)| job)
    }

    fn jobs_in(
        self,
        numbers: Option<&'q BTreeSet<JobNumber>>,
        after: Option<JobNumber>,
    ) -> impl Iterator<Item = (JobNumber, &'q Job)> + use<'q> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let numbers = numbers.into_iter().flat_map(move |numbers| numbers.range(range));
        numbers.filter_map(move |number| Some((*number, self.table.get(*number)?)))
    }

    /// The parts of a batch that are missing on this master.
    pub(crate) fn gaps_of(&self, name: &BatchName) -> Gaps {
        let mut gaps = self.records.all.get(name).map(|batch| batch.gaps.clone()).unwrap_or_default();
        gaps.cut = self.table.subtotals.batches.get(name).map_or(0, |row| row.truncated);
        gaps.is_mixed = self.is_mixed(name);
        gaps
    }

    /// Whether all the jobs that this master has accepted for a batch have replicas. `None` if it has accepted none.
    pub fn local_part_is_replicated(&self, name: &BatchName) -> Option<bool> {
        let batch = self.records.all.get(name).filter(|it| it.jobs.len() > it.replicas || it.gaps.expired > 0)?;
        Some(batch.unreplicated == 0 && batch.gaps.expired == 0)
    }

    /// Whether this master holds any jobs of the batch.
    pub fn has_jobs_of(&self, name: &BatchName) -> bool {
        self.table.subtotals.batches.contains_key(name)
    }

    /// Whether the batch has jobs on any master, or is being submitted.
    pub fn exists(&self, name: &BatchName) -> bool {
        self.records.all.get(name).is_some_and(BatchRecord::is_in_use)
    }

    /// Whether another master has accepted jobs of the batch.
    pub fn has_part_elsewhere(&self, name: &BatchName) -> bool {
        self.records.all.get(name).is_some_and(|batch| batch.gaps.elsewhere.iter().any(|part| !part.is_empty))
    }

    /// The ids of the submissions that may still add jobs to a batch.
    pub(crate) fn open_runs(&self, name: &BatchName) -> impl Iterator<Item = &'q String> + use<'q> {
        self.records.all.get(name).into_iter().flat_map(|batch| &batch.gaps.open).map(|mark| &mark.run)
    }

    pub(crate) fn has_lost_outputs(&self, number: JobNumber) -> bool {
        self.records.lost.contains(&number)
    }

    /// The number of retained jobs whose outputs are lost, not counting those that `--update` has removed from their
    /// batch.
    pub fn lost_outputs(&self) -> u64 {
        let jobs = self.records.lost.iter().filter_map(|number| self.table.get(*number));
        jobs.filter(|job| job.displaced_from().is_none()).count() as u64
    }
}

impl BatchEditor<'_> {
    /// Records whether clients are still submitting to a batch, and which other masters have jobs of it.
    pub fn set_marks(&mut self, name: &BatchName, marks: Gaps) {
        let gaps = &mut self.records.edit(name).gaps;
        gaps.open = marks.open;
        gaps.elsewhere = marks.elsewhere;
        self.gates.mark_changed(name);
    }

    /// Marks every batch as changed, so that `Queue::next_changed_batch` returns it.
    pub fn mark_all_batches_changed(&mut self) {
        self.records.changed.extend(self.records.all.keys().cloned());
    }

    /// Records that a job's outputs are missing from the file store. The event loop detects this, and does so again
    /// after each restart.
    pub fn mark_outputs_lost(&mut self, job: &JobId) {
        let Some(number) = self.ids.number_of(job) else { return };
        let Some(job) = self.table.get(number) else { return };
        if self.records.lost.insert(number) {
            if let Some(batch) = job.batch().and_then(|name| self.records.all.get_mut(name)) {
                batch.gaps.lost += 1;
            }
            self.invalidate_outputs(number);
        }
    }
}
