//! Makes a batch what a client says, or continues one run of it. The caller submits the jobs that are not kept.
//!
//! The batch is marked as open from before its first change until after its last. So whatever interrupts an update,
//! nobody takes the mixture for the whole, and the next update finds all that is done.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::batch::{BatchChange, BatchQuery, Undo};
use mutirao_wire::cause::Cause;
use mutirao_wire::{After, BatchName, Body, ErrorCode, JobId};

use super::{Caution, Census, Comparison, Keep, OpenBatches, UpdateReport};
use crate::Error;
use crate::connection::Connection;
use crate::engine::Show;
use crate::masters::AWAY;

/// How many jobs one request removes, restores and moves, each. All together fit into a line.
const AT_ONCE: usize = 350;

/// One update.
pub(crate) struct Update {
    talk: Connection,
    pub(crate) census: Census,
    query: BatchQuery,
    pub(crate) comparison: Comparison,
    /// The jobs that have left the batch so far.
    pub(crate) left: Vec<JobId>,
    pub(crate) caution: Caution,
    /// Whether the masters keep the results that leave.
    displaces: bool,
}

impl Update {
    /// Finds the masters that have the batch, and changes nothing. `run`: only the jobs whose keys begin with this are
    /// compared, and only replaced ones leave.
    pub(crate) fn new(master: &Connection, name: &BatchName, run: Option<&str>, show: Show) -> Result<Update, Error> {
        let census = Census::take_own(master, name)?;
        if run.is_none() || census.holders().any(|holder| !holder.has_records) {
            census.check_changeable(name)?;
        }
        let query = BatchQuery { key_prefix: run.map(str::to_owned), ..BatchQuery::of(name) };
        Ok(Update {
            talk: master.another(),
            census,
            query,
            comparison: Comparison::default(),
            left: Vec::new(),
            caution: Caution::new(name.clone(), show),
            displaces: false,
        })
    }

    /// Goes on with a master that has the batch, so that its jobs stay together.
    pub(crate) fn go_home(&self, master: &mut Connection) {
        if let Some(holder) = self.census.holders().next() {
            master.move_to(&holder.address);
        }
    }

    /// Lets jobs that have expired run again as new ones. Call it when the batch is marked, before [`Update::compare`].
    pub(crate) fn forget_expired(&self) -> Result<(), Error> {
        let name = self.query.name.clone();
        self.census.change(BatchChange::Edit {
            name,
            remove: Vec::new(),
            moves: Vec::new(),
            forgets_expired: true,
            undo: Undo::default(),
            reschedule: None,
        })
    }

    /// Fetches the jobs of the batch. Returns whether more of them might be kept once their predecessors have ended.
    pub(crate) fn compare(&mut self, keep: Keep) -> Result<bool, Error> {
        self.displaces = keep != Keep::Nothing && self.query.key_prefix.is_none() && self.can_displace()?;
        let jobs = self.census.jobs(&BatchQuery { with_displaced: self.displaces, ..self.query.clone() })?;
        let is_undecided = keep != Keep::Nothing && jobs.iter().any(|(_, job)| job.is_undecided);
        self.comparison = Comparison::new(jobs.into_iter().map(|(_, job)| job), keep);
        Ok(is_undecided)
    }

    /// An earlier release would not return its copy of a restored job to the batch. On its own, it ignores the request.
    fn can_displace(&self) -> Result<bool, Error> {
        if self.census.holders().count() > 1 {
            let request = Body::Batch(Box::new(BatchQuery { with_displaced: true, ..self.query.clone() }));
            for holder in self.census.holders() {
                if !self.census.ask(&holder.address, &request)?.with_displaced {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Waits while the batches among these predecessors make progress by themselves, at most `until` then.
    pub(crate) fn await_predecessors(&self, after: &After, until: Option<Instant>) {
        let is_busy = |name| match Census::take(&self.talk, Some(name)) {
            Ok(census) => census.answers.iter().flat_map(|answer| &answer.batches).any(|batch| {
                let is_stuck = batch.cause() == Some(Cause::AwaitsRetry);
                batch.gaps.is_growing()
                    || !is_stuck && batch.counts.delayed + batch.counts.queued + batch.counts.running > 0
            }),
            Err(error) => error.is_away(),
        };
        let began = Instant::now();
        while after.names.iter().any(is_busy) && until.is_none_or(|until| Instant::now() < until) {
            sleep((began.elapsed() / 20).clamp(Duration::from_millis(10), Duration::from_secs(1)));
        }
    }

    /// Removes, restores and moves the jobs for which that is decided.
    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        self.comparison.rescheduling.flush(&self.census, &self.query.name)?;
        self.caution.before_removing(&self.comparison.leaving);
        let Comparison { leaving, returning, moves, .. } = &mut self.comparison;
        while !leaving.is_empty() || !returning.is_empty() || !moves.is_empty() {
            // The newest go first: otherwise each freed slot would start a job that is about to leave.
            let remove = leaving.split_off(leaving.len().saturating_sub(AT_ONCE));
            let restore = returning.split_off(returning.len().saturating_sub(AT_ONCE));
            let undo = Undo { displaces: self.displaces, restore, discards: false };
            let moves = moves.split_off(moves.len().saturating_sub(AT_ONCE));
            let name = self.query.name.clone();
            self.census.change(BatchChange::Edit {
                name,
                remove: remove.clone(),
                moves,
                forgets_expired: false,
                undo,
                reschedule: None,
            })?;
            self.left.extend(remove);
        }
        Ok(())
    }

    /// Removes the other jobs, and closes the batch. `unsent`: how many of the new jobs are still to be submitted, which
    /// is safe only if the batch is empty until then.
    pub(crate) fn finish(&mut self, open: &OpenBatches, unsent: usize) -> Result<UpdateReport, Error> {
        let is_whole = self.query.key_prefix.is_none();
        let report = self.comparison.end(is_whole);
        self.flush()?;
        if !is_whole {
            return open.close().map(|()| report);
        }
        let name = &self.query.name;
        let meant = (report.kept + report.restored + report.run.values().sum::<usize>() - unsent) as u64;
        let until = Instant::now() + AWAY;
        let found = loop {
            match self.count() {
                // The master may just be restarting.
                Err(error) if error.is_away() && Instant::now() < until => sleep(Duration::from_millis(100)),
                counted => break counted?,
            }
        };
        if found != meant {
            let detail = format!(
                "batch `{name}` has {found} jobs instead of {meant}, so something else has changed it meanwhile; it \
                 counts as incomplete until it is updated again"
            );
            return Err(self.census.refusal(ErrorCode::WrongState, detail));
        }
        open.close_all(name).map(|()| report)
    }

    /// How many jobs the batch has now, including the expired ones.
    fn count(&self) -> Result<u64, Error> {
        let census = Census::take_own(&self.talk, &self.query.name)?;
        Ok(match census.merged().pop() {
            Some((batch, holders)) if holders.len() > 1 => census.jobs(&self.query)?.len() as u64 + batch.gaps.expired,
            Some((batch, _)) => super::total(&batch.counts) + batch.gaps.expired,
            None => 0,
        })
    }
}

/// Deletes the displaced results of the user's batch at all masters that answer.
pub(crate) fn discard_displaced(master: &Connection, name: &BatchName) -> Result<(), Error> {
    let mut census = Census::take_own(master, name)?;
    census.answers.retain(|answer| answer.has_records);
    let name = name.clone();
    let undo = Undo { discards: true, ..Undo::default() };
    census.change(BatchChange::Edit {
        name,
        remove: Vec::new(),
        moves: Vec::new(),
        forgets_expired: false,
        undo,
        reschedule: None,
    })
}
