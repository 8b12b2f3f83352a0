//! The record of each batch: its jobs, what it lacks, and the changes that BATCH makes.
//!
//! A record exists while the batch has a job, a displaced result or a mark.
//! Marks are shared values, which the node passes on. The number of
//! expired jobs is in the job log: the first of them stays there as a CANCELLED job whose reason has the counts. It is
//! written before the others are removed, so a crash never hides a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::{JobEnd, JobNumber, StoredState};
use mutirao_wire::batch::{BatchAnswer, BatchChange, BatchJob, BatchQuery, Gaps, NewPlace, Undo};
use mutirao_wire::files::LEFT_BEHIND_FIELD;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, ErrorAnswer, ErrorCode, JobId, JobOptions, JobStatus, ServiceName, SetName};

use super::job::{Job, State};
use super::state_machine::Queue;
use super::versions::Review;

/// The jobs in a page, which is about what fits into a line.
const PAGE: usize = 450;

/// For how many outdated jobs of a page a changed file is named.
const EXPLAINED: usize = 8;

/// The most jobs that one `REMOVE` takes, so that other inputs need not wait long.
const REMOVED_AT_ONCE: usize = 50_000;

/// The beginning of the stored reason that has the counts of expired jobs.
const EXPIRED: &str = "mutirao.expired:";

/// The reason with which the attempt of a removed job is stopped.
const LEFT: &str = "it has left its batch";

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Batch {
    pub(super) jobs: BTreeSet<JobNumber>,
    /// The results that updates have taken out of it.
    pub(super) displaced: BTreeSet<JobNumber>,
    pub(super) people: super::people::People,
    /// How many of them are copies of another master's jobs.
    copies: usize,
    /// How many of them no other master stores.
    uncopied: usize,
    /// Without `cut` and `is_mixed`, which the subtotals count.
    pub(super) gaps: Gaps,
    /// The entry of the job log that has the counts of expired jobs.
    counter: Option<JobNumber>,
    pub(super) review: Review,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Batches {
    pub(super) all: BTreeMap<BatchName, Batch>,
    /// Those whose [`Queue::own_part`] may have changed.
    changed: SortedSet<BatchName>,
    /// The jobs whose outputs are lost, also those without a batch.
    pub(super) lost: BTreeSet<JobNumber>,
    /// A digest of the last version and patterns that were compared, and what a job sees with them.
    pub(super) last_seen: Option<(u64, [u64; 2])>,
}

impl Batch {
    /// Whether it has jobs that are not here, or may get more.
    pub(super) fn lacks_jobs(&self) -> bool {
        let is_split = self.gaps.elsewhere.iter().any(|part| !part.is_copied || self.copies == 0);
        is_split || self.gaps.needs_update() || !self.gaps.open.is_empty()
    }
}

impl Batches {
    fn edit(&mut self, name: &BatchName) -> &mut Batch {
        self.changed.insert(name.clone());
        self.all.entry(name.clone()).or_default()
    }

    /// Notes a job that enters the table.
    #[inline]
    pub(super) fn add(&mut self, number: JobNumber, job: &Job) {
        if let Some(batch) = job.displaced_from().map(|name| self.edit(name)) {
            batch.displaced.insert(number);
            batch.people.count_displaced(job, 1);
        }
        let Some(batch) = job.batch().map(|name| self.edit(name)) else { return };
        batch.jobs.insert(number);
        batch.people.count(job, 1);
        batch.copies += usize::from(job.is_copy());
        batch.uncopied += usize::from(!job.has_copies());
    }

    /// Notes a job that has left the table.
    #[inline]
    pub(super) fn remove(&mut self, number: JobNumber, job: &Job) {
        let was_lost = self.lost.remove(&number);
        if let Some(batch) = job.displaced_from().map(|name| self.edit(name)) {
            batch.displaced.remove(&number);
            batch.people.count_displaced(job, -1);
        }
        let Some(batch) = job.batch().map(|name| self.edit(name)) else { return };
        batch.jobs.remove(&number);
        batch.gaps.lost -= u64::from(was_lost);
        if batch.jobs.is_empty() {
            batch.review = Review::default();
        }
        batch.people.count(job, -1);
        batch.copies -= usize::from(job.is_copy());
        batch.uncopied -= usize::from(!job.has_copies());
    }

    /// Takes a stored job if it only has the counts of expired ones. Returns whether it does.
    pub(super) fn restore(&mut self, number: JobNumber, name: &BatchName, state: &StoredState) -> bool {
        let StoredState::Ended(end) = state else { return false };
        let reason = end.reason.as_deref().filter(|_| end.status == JobStatus::Cancelled);
        let Some((all, ok)) = reason.and_then(|it| it.strip_prefix(EXPIRED)?.split_once(',')) else { return false };
        let batch = self.edit(name);
        batch.gaps.expired = all.parse().unwrap_or(1);
        batch.gaps.expired_ok = ok.parse().unwrap_or(0);
        batch.counter = Some(number);
        true
    }

    /// What the job log must say under this number, if that counts expired jobs.
    pub(super) fn counter_state(&self, number: JobNumber) -> Option<StoredState> {
        let gaps = &self.all.values().find(|batch| batch.counter == Some(number))?.gaps;
        let reason = Some(format!("{EXPIRED}{},{}", gaps.expired, gaps.expired_ok).into());
        let end = JobEnd { status: JobStatus::Cancelled, attempt: 0, worker: None, result: None, reason };
        Some(StoredState::Ended(Box::new(end)))
    }
}

impl Job {
    /// Whether it is an OK command of which the master has not got all outputs.
    pub(super) fn is_cut(&self) -> bool {
        let State::Ended(end) = &self.state else { return false };
        let Some(result) = end.result.as_ref().filter(|_| end.status == JobStatus::Ok) else { return false };
        let has = |field| result.as_str().contains(field) && result.member(field).is_some();
        has(LEFT_BEHIND_FIELD) || self.options().is_some_and(|it| it.files.is_none()) && has("STDOUT_LEFT_OUT")
    }
}

impl Queue {
    /// The jobs of a batch after a number, in order, including those that are being accepted.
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

    /// The services and methods of the jobs of a batch. Visits all its jobs.
    pub fn methods_in(&self, name: &BatchName) -> Vec<(&ServiceName, &ServiceName)> {
        let pairs =
            BTreeSet::from_iter(self.jobs_of(name, None).chain(self.displaced_of(name, None)).map(|(_, job)| job.pair));
        pairs.into_iter().map(|pair| self.method_of(pair)).collect()
    }

    /// All that this master lacks of a batch.
    pub(super) fn gaps_of(&self, name: &BatchName) -> Gaps {
        let mut gaps = self.batches.all.get(name).map(|batch| batch.gaps.clone()).unwrap_or_default();
        gaps.cut = self.table.subtotals.batches.get(name).map_or(0, |row| row.cut);
        gaps.is_mixed = self.is_mixed(name);
        gaps
    }

    /// Sets the `open` and `elsewhere` of a batch.
    pub fn set_marks(&mut self, name: &BatchName, marks: Gaps) {
        let gaps = &mut self.batches.edit(name).gaps;
        gaps.open = marks.open;
        gaps.elsewhere = marks.elsewhere;
        self.after.review(name);
    }

    /// `None` if this master has accepted no job of a batch, and otherwise whether copies can stand in for all of them.
    pub fn own_part(&self, name: &BatchName) -> Option<bool> {
        let batch = self.batches.all.get(name).filter(|it| it.jobs.len() > it.copies || it.gaps.expired > 0)?;
        Some(batch.uncopied == 0 && batch.gaps.expired == 0)
    }

    /// Lets [`Queue::next_changed_batch`] return every batch.
    pub fn review_all_batches(&mut self) {
        self.batches.changed.extend(self.batches.all.keys().cloned());
    }

    /// A batch whose [`Queue::own_part`] may have changed. Call it after each input until it returns `None`, because it
    /// also drops the records of which nothing is left.
    #[inline]
    pub fn next_changed_batch(&mut self, now: Time) -> Option<BatchName> {
        let name = self.batches.changed.first()?.clone();
        let batch = self.batches.edit(&name);
        // Two masters that only have expired jobs must not keep each other's record alive.
        let is_needed_elsewhere = batch.gaps.elsewhere.iter().any(|part| !part.is_empty);
        if batch.jobs.is_empty() && batch.gaps.open.is_empty() && !is_needed_elsewhere {
            self.forget_expired(&name, now);
        }
        if *self.batches.edit(&name) == Batch::default() {
            self.batches.all.remove(&name);
        }
        self.batches.changed.remove(&name);
        Some(name)
    }

    /// Whether this master keeps any job of a batch.
    pub fn has_jobs_of(&self, name: &BatchName) -> bool {
        self.table.subtotals.batches.contains_key(name)
    }

    /// Takes jobs that have left the table off the disk. Their batches remember that they are missing.
    pub(super) fn expire(&mut self, jobs: &[(JobNumber, Box<Job>)], now: Time) {
        let mut counters = BTreeSet::new();
        for (number, job) in jobs {
            let Some(batch) = job.batch().map(|name| self.batches.edit(name)) else { continue };
            batch.gaps.expired = batch.gaps.expired.saturating_add(1);
            batch.gaps.expired_ok = batch.gaps.expired_ok.saturating_add((job.status() == Some(JobStatus::Ok)).into());
            counters.insert(*batch.counter.get_or_insert(*number));
        }
        for number in &counters {
            self.rewrite(*number, now);
        }
        for (number, _) in jobs.iter().filter(|(number, _)| !counters.contains(number)) {
            self.send_remove(*number, now);
        }
    }

    fn forget_expired(&mut self, name: &BatchName, now: Time) {
        let batch = self.batches.edit(name);
        batch.gaps.expired = 0;
        batch.gaps.expired_ok = 0;
        if let Some(number) = batch.counter.take() {
            self.send_remove(number, now);
            self.after.review(name);
        }
    }

    /// Answers BATCH without `ACTION`. The page is empty if `AFTER` is no id of this master.
    pub fn batch(&mut self, query: &BatchQuery) -> BatchAnswer {
        if query.wants_check {
            return BatchAnswer { lost: Some(self.lost_outputs()), ..BatchAnswer::default() };
        }
        if query.wants_size {
            let jobs =
                || self.jobs_of(&query.name, None).chain(self.displaced_of(&query.name, None)).map(|(_, job)| job);
            return BatchAnswer {
                bytes: Some(jobs().map(Job::cost).sum()),
                sets: sets_of(jobs()),
                ..Default::default()
            };
        }
        let after = query.after.as_ref().map(|id| self.ids.place(id).unwrap_or(JobNumber(u64::MAX)));
        let prefix = query.key_prefix.as_deref().unwrap_or_default();
        let wanted =
            self.jobs_of(&query.name, after).filter(|(_, job)| job.key.as_deref().unwrap_or("").starts_with(prefix));
        let mut numbers = BTreeSet::from_iter(wanted.map(|(number, _)| number).take(PAGE + 1));
        if query.with_displaced {
            numbers.extend(self.displaced_of(&query.name, after).map(|(number, _)| number).take(PAGE + 1));
        }
        let mut jobs = Vec::from_iter(numbers.iter().take(PAGE).filter_map(|number| self.batch_job(*number)));
        for job in jobs.iter_mut().filter(|job| job.is_outdated && !job.is_displaced).take(EXPLAINED) {
            job.changed = self.number(&job.job_id).and_then(|number| self.changed_file(number));
        }
        BatchAnswer { jobs, more: numbers.len() > PAGE, with_displaced: query.with_displaced, ..BatchAnswer::default() }
    }

    fn batch_job(&mut self, number: JobNumber) -> Option<BatchJob> {
        let is_lost = self.batches.lost.contains(&number);
        let is_current = if is_lost { Some(false) } else { self.has_current_outputs(number) };
        let job = self.table.get(number)?;
        let options = job.options()?;
        Some(BatchJob {
            job_id: self.id(number),
            // A failure counts before it is stored, so that nobody keeps the job in the hope that it succeeds.
            status: job.status().filter(|_| job.has_failed()).or(job.shown()).unwrap_or(JobStatus::Queued),
            identity: options.identity.clone(),
            place: options.place(),
            is_outdated: is_current != Some(true) || self.follows_namesake(job),
            is_undecided: is_current.is_none(),
            changed: None,
            is_lost,
            schedule: self.scheduled(number, job),
            is_displaced: job.displaced_from().is_some(),
        })
    }

    /// Carries out the queue's part of a change. After an error, nothing has changed. The answer must wait until
    /// [`Queue::has_written`] holds for [`Queue::last_write`].
    pub fn change_batch(&mut self, change: &BatchChange, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        if self.is_failing() {
            return Err(refusal(ErrorCode::StoreFailed, &self.disk_trouble(now).unwrap_or_default()));
        }
        match change {
            BatchChange::Edit { name, remove, moves, forgets_expired, undo, .. } => {
                let removed = self.edit_batch(name, remove, moves, undo, now)?;
                if *forgets_expired {
                    self.remember_version(name);
                    self.forget_expired(name, now);
                }
                let discarded = if undo.discards { self.discard_displaced(name, now) } else { BatchAnswer::default() };
                Ok(BatchAnswer { removed, ..discarded })
            }
            BatchChange::Close { name } => {
                if self.is_mixed(name) {
                    // They then count for no version, and the next update runs them again.
                    for number in self.versioned_jobs(name) {
                        if self.has_current_outputs(number) != Some(true) {
                            self.set_seen(number, None, now);
                        }
                    }
                }
                self.forget_expired(name, now);
                self.expect_fewer(name, now);
                Ok(BatchAnswer::default())
            }
            BatchChange::Remove { name } => self.remove_batch(name, now),
        }
    }

    /// Ids that are not in this batch are passed over, because they may be another master's.
    fn edit_batch(
        &mut self,
        name: &BatchName,
        remove: &[JobId],
        moves: &[NewPlace],
        undo: &Undo,
        now: Time,
    ) -> Result<u64, ErrorAnswer> {
        let member = |id| self.number(id).filter(|number| self.table.get(*number).and_then(Job::batch) == Some(name));
        let displaced =
            |id| self.number(id).filter(|number| self.table.get(*number).and_then(Job::displaced_from) == Some(name));
        let returning = Vec::from_iter(undo.restore.iter().filter_map(displaced));
        let leaving = BTreeSet::from_iter(remove.iter().filter_map(member));
        let moving = Vec::from_iter(
            moves.iter().filter_map(|it| Some((member(&it.job_id).or_else(|| displaced(&it.job_id))?, it.place))),
        );
        self.check_accepted(leaving.iter().chain(moving.iter().map(|(number, _)| number)))?;
        for (number, place) in moving {
            self.move_job(number, place, now);
            self.note_change(number);
        }
        for number in returning {
            self.set_displaced(number, None, now);
            self.note_change(number);
        }
        for number in &leaving {
            if undo.displaces && self.table.get(*number).is_some_and(Job::is_restorable) {
                self.set_displaced(*number, Some(name), now);
                self.note_change(*number);
            } else {
                self.take_out(*number, LEFT);
                self.send_remove(*number, now);
            }
        }
        if !remove.is_empty() {
            self.expect_fewer(name, now);
        }
        Ok(leaving.len() as u64)
    }

    pub(super) fn move_job(&mut self, number: JobNumber, place: u64, now: Time) {
        if self.options_of(number).and_then(JobOptions::place) != Some(place) {
            self.change_options(number, now, |options| options.set_place(place));
            self.disturb(number);
        }
    }

    fn remove_batch(&mut self, name: &BatchName, now: Time) -> Result<BatchAnswer, ErrorAnswer> {
        let numbers = Vec::from_iter(self.jobs_of(name, None).map(|(number, _)| number).take(REMOVED_AT_ONCE));
        self.check_accepted(numbers.iter())?;
        let names =
            numbers.iter().filter_map(|number| ServiceName::new(self.id(*number).as_str())).chain([name.clone()]);
        let is_open = |job: &Job| !matches!(job.state, State::Ended(_)) && job.batch() != Some(name);
        let mut successors = names.flat_map(|name| self.after.successors(&name));
        if let Some(number) = successors.find(|number| self.table.get(*number).is_some_and(is_open)) {
            let detail = format!("job {} needs the outputs of this batch; let it end, or cancel it", self.id(number));
            return Err(refusal(ErrorCode::WrongState, &detail));
        }
        let jobs = Vec::from_iter(numbers.iter().filter_map(|it| Some((*it, self.take_out(*it, LEFT)?))));
        // Until the last job is gone, the rest must not pass for the whole.
        self.expire(&jobs, now);
        let more = self.has_jobs_of(name);
        if !more {
            self.forget_expired(name, now);
        }
        let mut answer = self.discard_displaced(name, now);
        answer.sets.extend(sets_of(jobs.iter().map(|(_, job)| &**job)));
        Ok(BatchAnswer { removed: jobs.len() as u64, more: more || answer.more, ..answer })
    }

    fn discard_displaced(&mut self, name: &BatchName, now: Time) -> BatchAnswer {
        let numbers = Vec::from_iter(self.displaced_of(name, None).map(|(number, _)| number).take(REMOVED_AT_ONCE));
        let sets = numbers.iter().filter_map(|number| self.discard(*number, now)).collect();
        BatchAnswer { sets, more: numbers.len() == REMOVED_AT_ONCE, ..BatchAnswer::default() }
    }

    fn check_accepted<'n>(&self, mut numbers: impl Iterator<Item = &'n JobNumber>) -> Result<(), ErrorAnswer> {
        match numbers.all(|number| self.is_accepted(*number)) {
            true => Ok(()),
            false => Err(refusal(ErrorCode::Busy, "a job of the batch is still being accepted")),
        }
    }
}

fn sets_of<'j>(jobs: impl Iterator<Item = &'j Job>) -> Vec<SetName> {
    let mut sets = Vec::from_iter(jobs.filter_map(|job| job.options()?.files.clone()));
    sets.dedup();
    sets
}

fn refusal(code: ErrorCode, why: &str) -> ErrorAnswer {
    ErrorAnswer::new("BATCH", code, format!("{why}; nothing was changed"))
}
