//! Updates a batch to match a new list of jobs, or resumes one run of it. The caller submits the jobs that are not
//! kept.
//!
//! The batch is marked as open from before the first change until after the last. So after any interruption, the
//! mixture of old and new jobs is not mistaken for a complete batch, and the next update reuses all finished work.
//!
//! The keys of a run's jobs share a prefix. A *holder* is a master that has jobs of the batch.
//!
//! The client compares commands and inputs, so unchanged jobs send no files. The master compares the outputs of
//! dependencies, because only it knows with which outputs a job has started.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::batch::{BatchChange, BatchQuery, UndoOptions};
use mutirao_wire::cause::Cause;
use mutirao_wire::{After, BatchName, ErrorCode, JobId};

use super::{BatchComparison, BatchSummary, KeepPolicy, OpenBatches, UpdateReport, UpdateWarnings};
use crate::Error;
use crate::connection::Connection;
use crate::engine::EventHandler;
use crate::masters::through_outage;

/// The maximum number of jobs in each of a request's lists (remove, restore and move), so that it fits in one protocol
/// line.
const JOBS_PER_REQUEST: usize = 350;

/// An update of one batch in progress.
pub(crate) struct BatchUpdate {
    connection: Connection,
    pub(crate) summary: BatchSummary,
    pub(crate) query: BatchQuery,
    pub(crate) comparison: BatchComparison,
    /// The jobs removed from the batch so far because others replace them.
    pub(crate) removed: Vec<JobId>,
    pub(crate) warnings: UpdateWarnings,
    /// Whether the masters keep removed results, so that a later update can restore them.
    displaces: bool,
}

impl BatchUpdate {
    /// Finds the masters that have the batch, without changing anything. `run` is the key prefix of an interrupted
    /// submission to resume. If it is given, only that submission's jobs are compared, and a job is removed only if a
    /// new one replaces it.
    pub(crate) fn new(
        master: &Connection,
        name: &BatchName,
        run: Option<&str>,
        show: EventHandler,
    ) -> Result<BatchUpdate, Error> {
        let summary = BatchSummary::fetch(master, Some(name))?;
        if run.is_none() {
            summary.check_changeable(name)?;
        }
        let query = BatchQuery { key_prefix: run.map(str::to_owned), ..BatchQuery::first_page(name) };
        Ok(BatchUpdate {
            connection: master.duplicate(),
            summary,
            query,
            comparison: BatchComparison::default(),
            removed: Vec::new(),
            warnings: UpdateWarnings::new(name.clone(), show),
            displaces: false,
        })
    }

    /// Switches to a master that already has the batch, so that its jobs stay together.
    pub(crate) fn switch_to_holder(&self, master: &mut Connection) {
        if let Some(holder) = self.summary.holders().next() {
            master.switch_to(&holder.address);
        }
    }

    /// Makes the masters forget expired jobs, so that they run again as new ones. Call this after marking the batch as
    /// open, and before [`BatchUpdate::compare`].
    pub(crate) fn forget_expired(&self) -> Result<(), Error> {
        let name = self.query.name.clone();
        self.summary.change(BatchChange::Edit {
            name,
            remove: Vec::new(),
            moves: Vec::new(),
            forgets_expired: true,
            undo: UndoOptions::default(),
            reschedule: None,
        })
    }

    /// Fetches the batch's existing jobs, and starts a comparison with them. Returns true if, for some jobs, it cannot
    /// be decided whether to keep them until their dependencies have finished.
    pub(crate) fn compare(&mut self, keep: KeepPolicy) -> Result<bool, Error> {
        self.displaces = keep != KeepPolicy::Nothing && self.query.key_prefix.is_none();
        let jobs = self.summary.jobs(&BatchQuery { with_displaced: self.displaces, ..self.query.clone() })?;
        let is_undecided = keep != KeepPolicy::Nothing && jobs.iter().any(|(_, job)| job.is_undecided);
        self.comparison = BatchComparison::new(jobs.into_iter().map(|(_, job)| job), keep);
        Ok(is_undecided)
    }

    /// Waits until the batches named in `after` have finished or cannot progress without the user's intervention, but
    /// not beyond `until`.
    pub(crate) fn await_dependencies(&self, after: &After, until: Option<Instant>) {
        let is_busy = |name| match BatchSummary::fetch(&self.connection, Some(name)) {
            Ok(summary) => summary.answers.iter().flat_map(|answer| &answer.batches).any(|batch| {
                let is_stuck = batch.cause == Some(Cause::AwaitsRetry);
                batch.gaps.is_growing() || !is_stuck && super::unfinished(&batch.counts) > 0
            }),
            Err(error) => error.is_unavailable(),
        };
        let began = Instant::now();
        while after.names.iter().any(is_busy) && until.is_none_or(|until| Instant::now() < until) {
            sleep((began.elapsed() / 20).clamp(Duration::from_millis(10), Duration::from_secs(1)));
        }
    }

    /// Sends the removals, restorations and moves that have been decided so far.
    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        self.comparison.rescheduling.flush(&self.summary, &self.query.name)?;
        self.warnings.before_removing(&self.comparison.to_remove);
        let BatchComparison { to_remove, to_restore, moves, dropped, .. } = &mut self.comparison;
        while !to_remove.is_empty() || !to_restore.is_empty() || !moves.is_empty() {
            // Remove the newest jobs first. Otherwise each freed slot would start a job that is about to be removed.
            let remove = to_remove.split_off(to_remove.len().saturating_sub(JOBS_PER_REQUEST));
            let restore = to_restore.split_off(to_restore.len().saturating_sub(JOBS_PER_REQUEST));
            let undo = UndoOptions { displaces: self.displaces, restore, discards: false };
            let moves = moves.split_off(moves.len().saturating_sub(JOBS_PER_REQUEST));
            let name = self.query.name.clone();
            self.summary.change(BatchChange::Edit {
                name,
                remove: remove.clone(),
                moves,
                forgets_expired: false,
                undo,
                reschedule: None,
            })?;
            self.removed.extend(remove.into_iter().filter(|job| !dropped.contains(job)));
        }
        Ok(())
    }

    /// Removes the jobs that were not kept, and marks the batch as complete. `unsent` is the number of new jobs that
    /// the caller will submit only afterwards. It may be non-zero only if the batch is empty until they arrive, or else
    /// the batch would look complete without them.
    pub(crate) fn finish(&mut self, open: &OpenBatches, unsent: usize) -> Result<UpdateReport, Error> {
        let is_full_update = self.query.key_prefix.is_none();
        // An update that keeps nothing discards the results that it computes again, but not the only copy of others.
        let unsaved =
            if is_full_update && !self.displaces { self.comparison.take_unsaved_leftovers() } else { Vec::new() };
        let report = self.comparison.finish(is_full_update);
        self.flush()?;
        self.displaces |= !unsaved.is_empty();
        self.comparison.to_remove = unsaved;
        self.flush()?;
        if !is_full_update {
            return open.close().map(|()| report);
        }
        let name = &self.query.name;
        let expected = (report.kept + report.restored + report.run.values().sum::<usize>() - unsent) as u64;
        let found = through_outage(|| self.count())?;
        if found != expected {
            let detail = format!(
                "batch `{name}` has {found} jobs instead of {expected}, so another command changed it \
                     meanwhile; the batch counts as incomplete until you repeat this command"
            );
            return Err(self.summary.refusal(ErrorCode::WrongState, detail));
        }
        open.close_all(name).map(|()| report)
    }

    /// How many jobs the batch has now, including the expired ones.
    fn count(&self) -> Result<u64, Error> {
        let summary = BatchSummary::fetch(&self.connection, Some(&self.query.name))?;
        Ok(match summary.merged().pop() {
            Some((batch, holders)) if holders.len() > 1 => summary.jobs(&self.query)?.len() as u64 + batch.gaps.expired,
            Some((batch, _)) => super::total(&batch.counts) + batch.gaps.expired,
            None => 0,
        })
    }
}

/// Deletes, on all reachable masters, the results that earlier updates removed from the user's batch but retained for
/// restoring.
pub(crate) fn discard_displaced(master: &Connection, name: &BatchName) -> Result<(), Error> {
    let summary = BatchSummary::fetch(master, Some(name))?;
    let name = name.clone();
    let undo = UndoOptions { discards: true, ..UndoOptions::default() };
    summary.change(BatchChange::Edit {
        name,
        remove: Vec::new(),
        moves: Vec::new(),
        forgets_expired: false,
        undo,
        reschedule: None,
    })
}
