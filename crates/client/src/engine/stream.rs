//! Submits any number of jobs as a [`JobSource`] yields them, in bounded memory.
//!
//! ```text
//!   JobSource ──drafts──> the calling thread submits ──SpillQueue of accepted jobs──> a second thread collects
//! ```
//!
//! Results are collected while jobs are still being submitted, because a master keeps them only for a limited time.

use std::time::{Duration, Instant};
use std::{io, mem, thread};

use mutirao_wire::JobId;
use mutirao_wire::batch::BatchQuery;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::exchange::PipelinedRequests;
use super::record::SubmissionRecord;
use super::scripts::input_copies;
use super::spill_map::SpillQueue;
use super::submitter::{EncodedJob, JobSubmitter, SubmitProgress, SubmitVerdict};
use super::{BatchMode, BatchRun, EngineEvent, Error, JobDraft, new_key};
use crate::batches::BatchSummary;
use crate::connection::Connection;
use crate::files::inputs::InputFiles;

/// The remaining jobs are abandoned if no master makes progress on them for this long.
pub const SUBMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The next item from a [`JobSource`].
pub enum NextJob<T> {
    /// A job, its key suffix (which identifies it in the submission record), and the source's own data about it.
    Job(Box<JobDraft>, String, T),
    /// No job is available, either for now or because the source ended early. [`JobSource::wait`] tells which.
    Nothing,
    /// Every job has been supplied.
    End,
}

/// The source of a run's jobs. Only a source that reacts to results needs to override the default methods.
pub trait JobSource {
    /// The source's data about a job. It is handed back with the outcome of the submission, and with the job's result.
    type JobInfo: Serialize + DeserializeOwned + Send;

    /// Returns the next job without blocking. An error ends the run.
    fn next(&mut self) -> io::Result<NextJob<Self::JobInfo>>;

    /// Lets the source change the shared inputs for the latest job and those after it. Returns whether it has.
    fn update_shared(&mut self, _shared: &mut InputFiles) -> io::Result<bool> {
        Ok(false)
    }

    /// Reports that the latest job cannot be sent, so the batch stays incomplete.
    fn on_rejected(&mut self, error: Error);

    /// Receives the submission outcomes (accepted, refused or in doubt) of some jobs. `master` is the master that
    /// answered last.
    fn on_verdicts(&mut self, verdicts: &[(Self::JobInfo, SubmitVerdict)], master: &Connection);

    /// Waits until another job may be available. Returns false if none ever will be.
    fn wait(&mut self) -> bool {
        false
    }

    /// Whether to stop sending, even the jobs that were already supplied.
    fn is_stopped(&mut self, _record: &mut SubmissionRecord) -> bool {
        false
    }

    /// Reports that this earlier job is kept in place of the one just supplied.
    fn on_kept(&mut self, _job: &JobId) {}

    /// Reports that these earlier jobs have given way to new ones for the same inputs.
    fn on_replaced(&mut self, _jobs: &[JobId]) {}

    /// Called after the last submission. It may block until all results are collected.
    fn await_results(&mut self, _record: &mut SubmissionRecord) {}
}

/// A summary of a run's submissions.
pub struct SubmitSummary<T> {
    /// The error that ended the run early, if any. Jobs that a master refused do not count as errors.
    pub outcome: Result<(), Error>,
    /// Whether the outputs of the dependencies, or files that kept jobs use, changed while the jobs ran, so that not all
    /// results are based on the same version. The user has been told.
    pub is_mixed: bool,
    /// How long submission took.
    pub elapsed: Duration,
    /// Holds the job counts and the on-disk progress record. Call `finish` on the record to delete it, unless repeating
    /// the command should resume this run.
    pub submitter: JobSubmitter<T>,
}

impl BatchRun {
    /// Submits the jobs while `collect` consumes the accepted ones on another thread. `collect` receives no jobs unless
    /// the plan waits for results. Fails only before the first job; later errors are in the summary.
    pub fn submit_all<S: JobSource, R: Send>(
        mut self,
        source: &mut S,
        progress: &dyn Fn(SubmitProgress),
        collect: impl FnOnce(&SpillQueue<S::JobInfo>) -> R + Send,
    ) -> Result<(SubmitSummary<S::JobInfo>, R), Error> {
        self.fetch_earlier_jobs()?;
        let is_first_run = !self.plan.is_resumed();
        let mut submitter = self.submitter();
        let accepted = SpillQueue::default();
        thread::scope(|scope| {
            let collecting = scope.spawn(|| collect(&accepted));
            let began = Instant::now();
            let sent = self.send(source, &mut submitter, &accepted, progress);
            let closed = self.close_if_complete(&submitter, is_first_run, sent.is_ok());
            let elapsed = began.elapsed();
            source.on_replaced(self.update.as_ref().map_or(&[], |update| &update.removed));
            progress(SubmitProgress { is_waiting: false, ..submitter.progress() });
            accepted.close();
            // The inputs and variables no longer need protecting from deletion, because the accepted jobs now refer to
            // them.
            self.sharing = None;
            self.variables = Default::default();
            source.await_results(&mut submitter.record);
            let collected = collecting.join().expect("collecting does not panic");
            let has_dependencies = self.plan.options.after.is_some() || self.plan.batches.len() > 1;
            let waits = self.plan.settings.wait.is_some();
            let is_mixed = waits && has_dependencies && self.report_if_mixed(&submitter.record.run);
            let is_mixed = waits && self.report_if_stale() || is_mixed;
            Ok((SubmitSummary { outcome: sent.and(closed), elapsed, is_mixed, submitter }, collected))
        })
    }

    /// Warns if dependencies changed while the jobs ran. Returns whether the results of this `run` are therefore based
    /// on different versions of the dependencies.
    fn report_if_mixed(&self, run: &str) -> bool {
        let mut is_mixed = false;
        for name in &self.plan.batches {
            let Ok(summary) = BatchSummary::fetch(&self.master, Some(name)) else { continue };
            let Some((batch, _)) = summary.merged().pop() else { continue };
            let mut line = batch.why_outdated().map(|why| format!("warning: {why}"));
            if batch.gaps.is_mixed {
                let own = BatchQuery {
                    key_prefix: (!self.plan.is_update()).then(|| run.to_owned()),
                    ..BatchQuery::first_page(name)
                };
                let is_current = summary.jobs(&own).is_ok_and(|jobs| jobs.iter().all(|(_, job)| !job.is_outdated));
                is_mixed |= !is_current;
                let level = if is_current { "warning" } else { "error" };
                line = Some(format!("{level}: {}", batch.gaps.describe(name.as_str()).join("; ")));
            }
            line.iter().for_each(|line| (self.plan.show)(EngineEvent::Explanation(line)));
        }
        is_mixed
    }

    /// Tells the user if kept jobs have turned out to be outdated when they ended, and returns whether they have.
    fn report_if_stale(&self) -> bool {
        let stale = self.plan.options.batch.as_ref().and_then(|it| self.plan.uses.check_running_jobs(&self.master, it));
        stale.inspect(|why| (self.plan.show)(EngineEvent::Explanation(&format!("error: {why}")))).is_some()
    }

    fn submitter<T>(&mut self) -> JobSubmitter<T> {
        let mut exchange = PipelinedRequests::new(0, &self.master, self.plan.show);
        exchange.shows_answers = self.plan.settings.shows_answers;
        let mut submitter = JobSubmitter::new(
            exchange,
            mem::replace(&mut self.plan.record, SubmissionRecord::in_memory()),
            SUBMIT_TIMEOUT,
        );
        submitter.is_pinned = self.sharing.is_some()
            || self.plan.inherits_all()
            || self.plan.options.after.is_some()
            || self.plan.is_update();
        submitter
    }

    fn send<S: JobSource>(
        &mut self,
        source: &mut S,
        submitter: &mut JobSubmitter<S::JobInfo>,
        accepted: &SpillQueue<S::JobInfo>,
        progress: &dyn Fn(SubmitProgress),
    ) -> Result<(), Error> {
        let mut keys = submitter.record.run.clone();
        if matches!(self.plan.mode, BatchMode::Continue(_)) {
            // Use a new key prefix, because a replaced job still has its old key.
            keys = format!("{keys}-{}", &new_key()[..8]);
        }
        while !source.is_stopped(&mut submitter.record) || submitter.exchange.jobs.is_waiting() {
            self.take_jobs(source, submitter, &keys)?;
            if submitter.is_idle() {
                if source.wait() { continue } else { break }
            }
            progress(submitter.progress());
            if !self.plan.is_submitted {
                self.variables.prepare_master(&submitter.exchange.client, submitter.exchange.is_unavailable)?;
            }
            let verdicts = submitter.poll()?;
            progress(submitter.progress());
            source.on_verdicts(&verdicts, &submitter.exchange.client);
            if self.plan.settings.wait.is_some() && !verdicts.is_empty() {
                accepted.extend(verdicts.into_iter().filter_map(|(info, verdict)| match verdict {
                    SubmitVerdict::Accepted(id) => Some((id, info)),
                    SubmitVerdict::Refused(_) | SubmitVerdict::InDoubt(_) => None,
                }));
            }
        }
        Ok(())
    }

    /// Takes as many jobs as the submitter has capacity for, uploads their files, and stops the jobs that they replace.
    fn take_jobs<S: JobSource>(
        &mut self,
        source: &mut S,
        submitter: &mut JobSubmitter<S::JobInfo>,
        keys: &str,
    ) -> Result<(), Error> {
        while submitter.has_capacity() && !self.sharing.as_ref().is_some_and(|(sharing, _)| sharing.needs_flush()) {
            let next = source.next()?;
            if matches!(next, NextJob::End) {
                self.plan.settings.total.get_or_insert(submitter.added);
                submitter.record.mark_end_of_inputs();
            }
            let NextJob::Job(mut draft, mark, info) = next else { break };
            submitter.record.add_input(draft.input.as_deref().unwrap_or_default());
            if let Some((sharing, _)) = &mut self.sharing
                && source.update_shared(&mut sharing.shared)?
            {
                self.has_changed_inputs = true;
                self.inheritance = None;
            }
            if let Some(kept) = self.admit(&mut draft)? {
                source.on_kept(&kept);
                submitter.keep(kept, info);
                continue;
            }
            if let (true, Some((sharing, hold))) = (mem::take(&mut self.has_changed_inputs), &mut self.sharing)
                && let Some(new) = sharing.refresh(&submitter.record.run, &mut self.plan.options)?
            {
                *hold = new;
            }
            submitter.record.add_named_files(&draft.submit);
            match self.add_files(&mut draft).and_then(|()| Ok(EncodedJob::new(keys, mark, *draft, info)?)) {
                Ok(job) => submitter.add(job)?,
                Err(error) => source.on_rejected(error),
            }
        }
        let is_cut_short = self.sharing.as_ref().is_some_and(|(sharing, _)| sharing.needs_flush());
        self.sharing.as_mut().map_or(Ok(()), |(sharing, _)| sharing.flush())?;
        // With large inputs, each call handles only a few jobs. Do not cancel replaced jobs until the rest have been
        // compared, so that a warning about lost work comes before any cancellation.
        if is_cut_short && self.update.as_ref().is_some_and(|update| update.warnings.may_pause()) {
            return Ok(());
        }
        Ok(self.update.as_mut().map_or(Ok(()), |update| update.flush())?)
    }

    fn add_files(&mut self, JobDraft { submit, options, files, inheritance, .. }: &mut JobDraft) -> Result<(), Error> {
        let (Some((sharing, _)), None) = (&mut self.sharing, inheritance) else { return Ok(()) };
        options.files.clone_from(&self.plan.options.files);
        let added = match files.take() {
            Some(own) => sharing.add(own, options),
            None => sharing.add_paths(input_copies(&self.plan.settings.flattened, &submit.params), options),
        };
        added.map_err(Error::OwnInputs)
    }

    /// Closes the batch if all its jobs were accepted, and otherwise marks it as interrupted.
    fn close_if_complete<T>(
        &mut self,
        submitter: &JobSubmitter<T>,
        is_first_run: bool,
        is_sent: bool,
    ) -> Result<(), Error> {
        let jobs = &submitter.exchange.jobs;
        let accepted = submitter.already_submitted + jobs.accepted;
        let is_complete = is_sent && self.plan.settings.total == Some(accepted);
        // If no job was accepted, leave the batch as it was instead of marking it incomplete.
        let has_no_job = if is_first_run { accepted == 0 } else { self.plan.settings.total == Some(jobs.refused) };
        let is_noop = self.plan.mode == BatchMode::Add && has_no_job && jobs.in_doubt().is_empty();
        let closed = if is_complete || is_noop { self.close(0).map(drop) } else { Ok(()) };
        self.marks.stop();
        closed
    }
}
