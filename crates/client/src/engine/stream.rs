//! Runs any number of jobs as their [`Supply`] gives them, in a limited amount of memory.
//!
//! ```text
//!   Supply ──drafts──> the calling thread submits ──Backlog of accepted jobs──> a second thread collects
//! ```
//!
//! Results are collected while jobs are still submitted, because a master keeps them only for a limited time.

use std::time::{Duration, Instant};
use std::{io, mem, thread};

use mutirao_wire::JobId;
use mutirao_wire::batch::BatchQuery;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::exchange::Exchange;
use super::record::Record;
use super::scripts::Placement;
use super::shelf::Backlog;
use super::submitter::{Job, Progress, Submitter, Verdict};
use super::{Draft, Error, Event, Mode, Run, new_key};
use crate::batches::Census;
use crate::connection::Connection;

/// The remaining jobs are given up if no master serves them for this long.
pub const GIVE_UP: Duration = Duration::from_secs(60);

/// What a [`Supply`] has next.
pub enum Next<T> {
    /// A job, the mark by which a record knows it at its position, and what the supply wants to know of it later.
    Job(Box<Draft>, String, T),
    /// Nothing now, or nothing more although jobs are missing. [`Supply::wait`] tells which.
    Nothing,
    /// Every job has been supplied.
    End,
}

/// The source of the jobs of a run. Only one that reacts to results needs the methods that have a default.
pub trait Supply {
    /// What is known of a job when its verdict and its result arrive.
    type About: Serialize + DeserializeOwned + Send;

    /// It must not wait for a job. An error ends the run.
    fn next(&mut self) -> io::Result<Next<Self::About>>;

    /// The last job cannot be sent, so the batch stays incomplete.
    fn reject(&mut self, error: Error);

    /// Takes what has become of some jobs. `master` has answered last.
    fn settle(&mut self, verdicts: &[(Self::About, Verdict)], master: &Connection);

    /// Waits until it may have another job. Returns false if it never will.
    fn wait(&mut self) -> bool {
        false
    }

    /// Whether not even the jobs that it has supplied are to be sent any more.
    fn is_stopped(&mut self, _record: &mut Record) -> bool {
        false
    }

    /// This earlier job stands for the one that it has just supplied.
    fn keep(&mut self, _job: &JobId) {}

    /// These earlier jobs have left the batch.
    fn forget(&mut self, _jobs: &[JobId]) {}

    /// Called after the last submission. It may go on until all results are collected.
    fn await_results(&mut self, _record: &mut Record) {}
}

/// What a run has submitted.
pub struct Summary<T> {
    /// Why it has ended early. Jobs that a master has refused are no error here.
    pub outcome: Result<(), Error>,
    /// Whether the collected results come from two versions of their predecessors. The user has been told.
    pub is_mixed: bool,
    /// How long the submitting took.
    pub took: Duration,
    /// Has the numbers of jobs, and the record. Finish that unless the same command is to continue the run.
    pub submitter: Submitter<T>,
}

impl Run {
    /// Submits the jobs, while `collect` follows the accepted ones on another thread. It gets none unless the plan waits.
    /// Fails only before the first job; later errors are in the summary.
    pub fn submit_all<S: Supply, R: Send>(
        mut self,
        supply: &mut S,
        progress: &dyn Fn(Progress),
        collect: impl FnOnce(&Backlog<S::About>) -> R + Send,
    ) -> Result<(Summary<S::About>, R), Error> {
        self.fetch_earlier_jobs()?;
        let is_first_run = !self.plan.is_continued();
        let mut submitter = self.submitter();
        let accepted = Backlog::default();
        thread::scope(|scope| {
            let collecting = scope.spawn(|| collect(&accepted));
            let began = Instant::now();
            let sent = self.send(supply, &mut submitter, &accepted, progress);
            let closed = self.close_if_whole(&submitter, is_first_run, sent.is_ok());
            let took = began.elapsed();
            supply.forget(self.update.as_ref().map_or(&[], |update| &update.left));
            progress(Progress { is_waiting: false, ..submitter.progress() });
            accepted.close();
            // From now on, the accepted jobs keep their inputs at the master.
            self.sharing = None;
            self.variables = None;
            supply.await_results(&mut submitter.record);
            let collected = collecting.join().expect("collecting does not panic");
            let has_predecessors = self.plan.options.after.is_some() || self.plan.batches.len() > 1;
            let is_mixed = self.plan.wait.is_some() && has_predecessors && self.tell_if_mixed(&submitter.record.run);
            Ok((Summary { outcome: sent.and(closed), took, is_mixed, submitter }, collected))
        })
    }

    /// Says so if predecessors have changed while the jobs ran. Returns whether that has mixed the results of this `run`.
    fn tell_if_mixed(&self, run: &str) -> bool {
        let mut is_mixed = false;
        for name in &self.plan.batches {
            let Ok(census) = Census::take(&self.master, Some(name)) else { continue };
            let Some((batch, _)) = census.merged().pop() else { continue };
            let mut line = batch.warning();
            if batch.gaps.is_mixed {
                let own =
                    BatchQuery { key_prefix: (!self.plan.is_update()).then(|| run.to_owned()), ..BatchQuery::of(name) };
                let is_current = census.jobs(&own).is_ok_and(|jobs| jobs.iter().all(|(_, job)| !job.is_outdated));
                is_mixed |= !is_current;
                let level = if is_current { "warning" } else { "error" };
                line = Some(format!("{level}: {}", batch.gaps.describe(name.as_str()).join("; ")));
            }
            line.iter().for_each(|line| (self.plan.show)(Event::Explained(line)));
        }
        is_mixed
    }

    fn submitter<T>(&mut self) -> Submitter<T> {
        let mut exchange = Exchange::new(0, &self.master, self.plan.show);
        exchange.shows_answers = self.plan.shows_answers;
        let mut submitter = Submitter::new(exchange, mem::replace(&mut self.plan.record, Record::unkept()), GIVE_UP);
        submitter.is_pinned = self.sharing.is_some()
            || self.plan.inherited.is_some()
            || self.plan.options.after.is_some()
            || self.plan.is_update();
        submitter
    }

    fn send<S: Supply>(
        &mut self,
        supply: &mut S,
        submitter: &mut Submitter<S::About>,
        accepted: &Backlog<S::About>,
        progress: &dyn Fn(Progress),
    ) -> Result<(), Error> {
        let mut keys = submitter.record.run.clone();
        if matches!(self.plan.mode, Mode::Continue(_)) {
            // A job that is replaced still has its key.
            keys = format!("{keys}-{}", &new_key()[..8]);
        }
        while !supply.is_stopped(&mut submitter.record) || submitter.exchange.jobs.is_waiting() {
            self.take_jobs(supply, submitter, &keys)?;
            if submitter.is_idle() {
                if supply.wait() { continue } else { break }
            }
            progress(submitter.progress());
            let verdicts = submitter.turn()?;
            progress(submitter.progress());
            supply.settle(&verdicts, &submitter.exchange.client);
            if self.plan.wait.is_some() && !verdicts.is_empty() {
                accepted.extend(verdicts.into_iter().filter_map(|(about, verdict)| match verdict {
                    Verdict::Accepted(id) => Some((id, about)),
                    Verdict::Refused(_) | Verdict::Unsure(_) => None,
                }));
            }
        }
        Ok(())
    }

    /// Takes as many jobs as there is room for, uploads their files, and stops the jobs that they replace.
    fn take_jobs<S: Supply>(
        &mut self,
        supply: &mut S,
        submitter: &mut Submitter<S::About>,
        keys: &str,
    ) -> Result<(), Error> {
        while submitter.has_room() && !self.sharing.as_ref().is_some_and(|(sharing, _)| sharing.is_due()) {
            let next = supply.next()?;
            if matches!(next, Next::End) {
                self.plan.total.get_or_insert(submitter.added);
                submitter.record.note_end_of_inputs();
            }
            let Next::Job(mut draft, mark, about) = next else { break };
            submitter.record.note_input(draft.input.as_deref().unwrap_or_default());
            if let Some(kept) = self.admit(&mut draft)? {
                supply.keep(&kept);
                submitter.keep(kept, about);
                continue;
            }
            match self.add_files(&mut draft).and_then(|()| Ok(Job::new(keys, mark, *draft, about)?)) {
                Ok(job) => submitter.add(job)?,
                Err(error) => supply.reject(error),
            }
        }
        let is_cut_short = self.sharing.as_ref().is_some_and(|(sharing, _)| sharing.is_due());
        self.sharing.as_mut().map_or(Ok(()), |(sharing, _)| sharing.flush())?;
        // Large inputs are sent job by job. Cancelling waits for the rest, so that a warning comes before any of it.
        if is_cut_short && self.update.as_ref().is_some_and(|update| update.caution.may_pause()) {
            return Ok(());
        }
        Ok(self.update.as_mut().map_or(Ok(()), |update| update.flush())?)
    }

    fn add_files(&mut self, Draft { submit, options, files, estate, .. }: &mut Draft) -> Result<(), Error> {
        let (Some((sharing, _)), None) = (&mut self.sharing, estate) else { return Ok(()) };
        options.files.clone_from(&self.plan.options.files);
        options.tree = self.plan.options.tree;
        let added = match files.take() {
            Some(own) => sharing.add(own, options),
            None => sharing.add_paths(Placement::copies(&self.plan.flattened, &submit.params).0, options),
        };
        added.map_err(Error::OwnInputs)
    }

    /// Closes the batch if it has got all its jobs, or else marks it as stopped.
    fn close_if_whole<T>(&mut self, submitter: &Submitter<T>, is_first_run: bool, is_sent: bool) -> Result<(), Error> {
        let jobs = &submitter.exchange.jobs;
        let accepted = submitter.earlier + jobs.accepted;
        let is_whole = is_sent && self.plan.total == Some(accepted);
        // A run of which nothing was accepted leaves its batch as it was.
        let has_no_job = if is_first_run { accepted == 0 } else { self.plan.total == Some(jobs.refused) };
        let is_void = self.plan.mode == Mode::Add && has_no_job && jobs.unsure().is_empty();
        let closed = if is_whole || is_void { self.close(0).map(drop) } else { Ok(()) };
        self.marks.stop();
        closed
    }
}
