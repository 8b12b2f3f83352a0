//! The plan of a run: its settings, and which interrupted run it resumes. Nothing here changes anything on a master.
//!
//! A run resumes an interrupted one if both were addressed to the same master and have the same `work`: bytes with
//! which the caller identifies the jobs, such as the digest of a job file.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_os::state_directory;
use mutirao_wire::{BatchName, Body, ErrorCode, JobOptions, JobRef, JobStatus};

use super::record::SubmissionRecord;
use super::terminal::{InheritMode, InheritedEnv, TerminalSurvey};
use super::{EngineEvent, Error, EventHandler};
use crate::batches::{BatchUses, KeepPolicy};
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::files::inputs::InputFiles;
use crate::waiting::status_query;

/// How a run treats the jobs that are already in its batch.
#[derive(Clone, Copy, PartialEq)]
pub enum BatchMode {
    /// The existing jobs stay alongside the new ones.
    Add,
    /// Resumes an interrupted run. Only that run's jobs are compared with the new ones, and kept if they match.
    Continue(KeepPolicy),
    /// All existing jobs are compared, and those that are not kept are removed.
    Update(KeepPolicy),
}

/// What the caller has decided about a run. The default does not wait for results.
#[derive(Default)]
pub struct PlanSettings {
    /// The number of jobs, if it is known.
    pub total: Option<usize>,
    /// The user's `-j`, where 0 means no limit. It replaces a limit that the batch has at its master.
    pub max_running: Option<u64>,
    /// Whether the master must enforce `max_running`, because the caller does not.
    pub stores_limit: bool,
    /// The original paths of shared inputs that are placed at the top of a job's directory, such as `runs/a.csv` placed
    /// as `a.csv`. A job whose command mentions the original path gets the input there too.
    pub flattened: Vec<PathBuf>,
    /// How long to wait for results: `None` for not at all, and `Some(None)` for no time limit.
    pub wait: Option<Option<Duration>>,
    /// Whether each answer to a submission becomes an [`EngineEvent::Answer`].
    pub shows_answers: bool,
    /// Whether an interrupted run is discarded instead of continued.
    pub again: bool,
    /// Whether some outputs are left out of the merge, so that a run that has ended with conflicts can be continued.
    pub discards_files: bool,
    /// The directory in which the caller saves what the jobs print.
    pub output_dir: Option<PathBuf>,
    /// Whether a user is watching, and can interrupt an update that warns about cancelling work.
    pub is_interactive: bool,
    /// Asks the user a question, and returns whether they agree. `None` if nobody can answer.
    pub confirm: Option<fn(&str) -> bool>,
    /// Whether each job runs in a private directory. If so, and if the user named the batch, an interrupted run stays
    /// resumable for `LONG_RESUME_WINDOW` instead of 20 hours.
    pub is_private: bool,
    /// Which lines of the jobs run in bash only because that is the default.
    pub default_bash: super::DefaultBash,
    /// Whether this process has [piped input](super::piped_input) that it neither reads nor sends.
    pub withholds_input: bool,
    /// Describes the user's shell environment to the workers. `None` for library callers.
    pub survey: Option<TerminalSurvey>,
    /// The terminal's variables, which commands get. Their [options](super::command::CommandOptions) must have them too.
    pub inherited: Option<InheritedEnv>,
}

/// A run that has not started.
pub struct BatchPlan {
    /// The template for connections to the masters. Only duplicates of it are opened.
    pub(super) to: Connection,
    pub(super) show: EventHandler,
    pub(super) mode: BatchMode,
    pub(crate) settings: PlanSettings,
    pub(crate) options: JobOptions,
    /// The batches to which jobs are submitted.
    pub(crate) batches: Vec<BatchName>,
    /// The inputs shared by all jobs. If this is set, each job runs in a private directory.
    pub(crate) shared: Option<InputFiles>,
    /// The digest of the shared inputs.
    pub(crate) content: String,
    pub(crate) record: SubmissionRecord,
    /// Whether the interrupted run had already submitted every job, so that resuming it does not need a reachable
    /// master.
    pub(super) is_submitted: bool,
    pub(super) is_dry_run: bool,
    /// What the batch's jobs have used. Whoever collects their results reports them there.
    pub uses: BatchUses,
}

impl BatchPlan {
    /// Creates a plan with no shared inputs.
    pub fn new(
        to: Connection,
        options: JobOptions,
        mode: BatchMode,
        settings: PlanSettings,
        show: EventHandler,
    ) -> BatchPlan {
        BatchPlan {
            to,
            show,
            mode,
            settings,
            batches: Vec::from_iter(options.batch.clone()),
            options,
            shared: None,
            content: String::new(),
            record: SubmissionRecord::in_memory(),
            is_submitted: false,
            is_dry_run: false,
            uses: BatchUses::default(),
        }
    }

    pub fn settings(&self) -> &PlanSettings {
        &self.settings
    }

    /// The base options for all jobs.
    pub fn options(&self) -> &JobOptions {
        &self.options
    }

    /// The progress of the interrupted run. It is persisted only after a `resume` method was called.
    pub fn record(&self) -> &SubmissionRecord {
        &self.record
    }

    /// Whether the jobs may have files of their own to save.
    pub fn has_files(&self) -> bool {
        self.shared.is_some() || self.options.files.is_some() || self.options.checkpoint.is_some()
    }

    /// Sets the inputs shared by all jobs.
    pub(crate) fn share(&mut self, inputs: InputFiles) {
        self.content = inputs.digest();
        self.shared = Some(inputs);
    }

    /// Returns the run's batch. If the user has named none, it is named after the `command` and the run's id, so that
    /// resuming the run finds it again. `None` if a damaged record gives no valid name.
    pub fn name_batch(&mut self, command: &str) -> Option<BatchName> {
        if self.options.batch.is_none() {
            self.options.batch = BatchName::new(format!("{command}-{}", self.record.short_id()));
            self.batches.extend(self.options.batch.clone());
        }
        self.options.batch.clone()
    }

    /// The batches that the user named, as opposed to those named after this run's id.
    pub(super) fn named_batches(&self) -> impl Iterator<Item = &BatchName> {
        self.batches.iter().filter(|batch| !batch.as_str().ends_with(self.record.short_id()))
    }

    pub(super) fn is_update(&self) -> bool {
        matches!(self.mode, BatchMode::Update(_))
    }

    /// Whether this resumes an interrupted run that had sent jobs.
    pub fn is_resumed(&self) -> bool {
        !self.record.masters.is_empty()
    }

    /// Whether the jobs have `--inherit-env`.
    pub(super) fn inherits_all(&self) -> bool {
        self.settings.inherited.as_ref().is_some_and(|inherited| inherited.mode == InheritMode::All)
    }

    /// Appends the digest of the inherited variables to `work`, so that different variables make a different run. A run
    /// that was started without any, as up to release 0.7.0, is continued.
    fn with_variables(&self, work: &[u8]) -> Vec<u8> {
        let has_plain_record =
            || state_directory().is_ok_and(|base| SubmissionRecord::exists(&base, self.to.address(), work));
        match &self.settings.inherited {
            Some(inherited) if self.inherits_all() || !has_plain_record() => {
                [work, inherited.digest.as_bytes()].concat()
            }
            _ => work.to_vec(),
        }
    }

    /// Whether there is a record of an interrupted run with this `work` description.
    pub(crate) fn has_record(&self, work: &[u8]) -> bool {
        state_directory()
            .is_ok_and(|base| SubmissionRecord::exists(&base, self.to.address(), &self.with_variables(work)))
    }

    /// Plans `total` jobs in these `batches` that get these `inputs`, and resumes a run with the same inputs and `work`,
    /// which determines all its jobs, such as the digest of a job file.
    pub fn resume_same_jobs(&mut self, work: &[u8], total: usize, batches: Vec<BatchName>, mut inputs: InputFiles) {
        self.settings.total = Some(total);
        self.batches = batches;
        // The records of earlier releases have the files' modification times in their key.
        let with_times = [work, inputs.root().to_string().as_bytes()].concat();
        if !inputs.is_empty() {
            self.share(inputs);
        }
        let key = if self.has_record(&with_times) { with_times } else { [work, self.content.as_bytes()].concat() };
        self.resume_by_position(&key);
        self.is_submitted = self.record.count >= total;
    }

    /// Resumes an interrupted run with this `work`. A job is not submitted again if that run had one at the same
    /// position and with the same key suffix.
    pub(crate) fn resume_by_position(&mut self, work: &[u8]) {
        self.resume(work, &mut |_| true);
    }

    /// Resumes an interrupted run with this `work` if `accepts` approves its record, and matches its jobs in any order.
    /// With `reruns_failed`, failed jobs are not kept, for example because a kept failure would immediately halt the
    /// run again.
    pub(crate) fn resume_by_input(
        &mut self,
        work: &[u8],
        reruns_failed: bool,
        accepts: &mut dyn FnMut(&SubmissionRecord) -> bool,
    ) {
        self.resume(work, accepts);
        self.record.match_by_input();
        if self.is_resumed() {
            self.mode = BatchMode::Continue(if reruns_failed || self.record.was_halted || self.record.has_conflicts {
                KeepPolicy::UnlessFailed
            } else {
                KeepPolicy::UnlessCancelled
            });
        }
    }

    /// Opens the run's record, except for an update, which learns from the master what is already done.
    fn resume(&mut self, work: &[u8], accepts: &mut dyn FnMut(&SubmissionRecord) -> bool) {
        if !self.is_update() {
            match self.open_record(work, accepts) {
                Ok(record) => self.record = record,
                Err(error) => (self.show)(EngineEvent::RecordFailed(error)),
            }
        }
    }

    /// Opens or creates the run's progress record, and checks the last job that an interrupted run submitted. If the
    /// user cancelled that job, the run starts afresh. If no master knows it any more, all jobs are resent with their
    /// old keys.
    fn open_record(
        &self,
        work: &[u8],
        accepts: &mut dyn FnMut(&SubmissionRecord) -> bool,
    ) -> io::Result<SubmissionRecord> {
        let base = state_directory().map_err(io::Error::other)?;
        let mut record = SubmissionRecord::open(&base, self.to.address(), &self.with_variables(work), accepts)?;
        let is_cancelled = |body| matches!(body, Body::JobAnswer(answer) if answer.job.status == JobStatus::Cancelled);
        if self.settings.again
            || record.is_old() && record.was_halted
            || record.has_conflicts && !self.settings.discards_files
        {
            record.restart()?;
        } else if let Some(last) = record.last.take().map(JobRef::Id) {
            let reply = ask_about(&mut self.to.duplicate_interactive(), &last, &status_query(last.clone(), None));
            match reply.map(|reply| is_cancelled(reply.message.body)) {
                Ok(true) if !record.was_halted => record.restart()?,
                Err(error) if error.is_code(&ErrorCode::NotFound) && !error.retry() => {
                    if record.is_old() {
                        record.restart()?
                    } else {
                        record.forget_jobs()?
                    }
                }
                _ => {}
            }
        }
        if self.is_long_lived() {
            record.make_long_lived();
        }
        Ok(record)
    }

    /// Whether this run, if interrupted, stays resumable for `LONG_RESUME_WINDOW` rather than the usual 20 hours.
    pub fn is_long_lived(&self) -> bool {
        self.settings.is_private && self.options.batch.is_some() && self.named_batches().next().is_some()
    }

    /// Connects to a reachable master. An interrupted run resumes on its last master.
    pub(super) fn choose_master(&self) -> Result<Connection, Error> {
        if self.is_submitted {
            return Ok(self.to.duplicate_interactive());
        }
        let mut master = self.to.duplicate_interactive().join()?;
        for earlier in &self.record.masters {
            master.switch_to(earlier);
            master.connect().map_err(Error::EarlierMasterUnavailable)?;
        }
        Ok(master)
    }
}
