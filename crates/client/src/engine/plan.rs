//! What a run is to do, and which interrupted run it continues. Nothing here changes anything at a master.
//!
//! Two runs are the same if they have the same first master and the same `work`, which their supplier describes.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_os::state_directory;
use mutirao_wire::{BatchName, Body, ErrorCode, JobOptions, JobRef, JobStatus};

use super::record::Record;
use super::terminal::{Inherited, Survey};
use super::{Error, Event, Show};
use crate::batches::Keep;
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::files::inputs::Inputs;
use crate::waiting::status_query;

/// How a run treats the jobs that its batch has.
#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    /// They stay beside the new ones.
    Add,
    /// Those of the interrupted run are compared with the new ones.
    Continue(Keep),
    /// All are compared, and those that are not kept leave.
    Update(Keep),
}

/// The settings of a run.
pub struct Plan {
    /// The masters to choose from. Only copies of this connection are opened.
    pub(super) to: Connection,
    pub(super) show: Show,
    pub(super) mode: Mode,
    /// The options that all jobs begin with.
    pub options: JobOptions,
    /// The batches that get jobs.
    pub batches: Vec<BatchName>,
    /// The number of jobs, if it is known.
    pub total: Option<usize>,
    /// The newest option of any job, which the master must know.
    pub newer_option: Option<&'static str>,
    /// The inputs of all jobs. With `Some`, each job runs in a directory of its own.
    pub shared: Option<Inputs>,
    /// The digest of those inputs.
    pub content: String,
    /// The paths of the shared inputs, if they arrive at the top. A job that looks for one finds the input there too.
    pub flattened: Vec<PathBuf>,
    /// `None` if nobody waits for the results, and `Some(None)` for a wait without a time limit.
    pub wait: Option<Option<Duration>>,
    /// Whether each answer to a submission becomes an [`Event::Answer`].
    pub shows_answers: bool,
    /// Whether an interrupted run is discarded instead of continued.
    pub again: bool,
    /// Whether somebody watches the events, and can interrupt an update that warns of what it cancels.
    pub is_attended: bool,
    /// Whether each job runs in a private directory. With a named batch, such a run can be resumed at any age.
    pub is_private: bool,
    /// Whether it is an update that compares no files.
    pub misses_edits: bool,
    /// Looks for files that the jobs name and do not get.
    pub forgotten: super::forgotten::Forgotten,
    /// Describes the user's terminal to the workers. A library has none.
    pub survey: Option<Survey>,
    /// The variables of `--inherit-env`, which the commands must [name](super::command::CommandOptions::inherited).
    pub inherited: Option<Inherited>,
    /// What the interrupted run has done. It is not stored unless a `resume` method was called.
    pub record: Record,
    /// Whether the interrupted run has submitted every job, so that its masters need not be there.
    pub(super) is_submitted: bool,
}

impl Plan {
    /// A run of jobs without shared inputs, for whose results nobody waits.
    pub fn new(to: Connection, options: JobOptions, mode: Mode, show: Show) -> Plan {
        Plan {
            to,
            show,
            mode,
            batches: Vec::from_iter(options.batch.clone()),
            options,
            total: None,
            newer_option: None,
            shared: None,
            content: String::new(),
            flattened: Vec::new(),
            wait: None,
            shows_answers: false,
            again: false,
            is_attended: false,
            is_private: false,
            misses_edits: false,
            forgotten: Default::default(),
            survey: None,
            inherited: None,
            record: Record::unkept(),
            is_submitted: false,
        }
    }

    /// Gives these inputs to all jobs.
    pub fn share(&mut self, inputs: Inputs) {
        self.content = inputs.digest();
        self.shared = Some(inputs);
    }

    /// The batches that are not named after this run.
    pub(super) fn named_batches(&self) -> impl Iterator<Item = &BatchName> {
        self.batches.iter().filter(|batch| !batch.as_str().ends_with(self.record.short_id()))
    }

    pub(super) fn is_update(&self) -> bool {
        matches!(self.mode, Mode::Update(_))
    }

    /// Whether it continues a run that has sent jobs.
    pub fn is_continued(&self) -> bool {
        !self.record.masters.is_empty()
    }

    /// A run with other inherited variables is other work.
    fn with_variables(&self, work: &[u8]) -> Vec<u8> {
        [work, self.inherited.as_ref().map_or("", |inherited| &inherited.digest).as_bytes()].concat()
    }

    /// Whether a run of this work was interrupted.
    pub fn has_record(&self, work: &[u8]) -> bool {
        state_directory().is_ok_and(|base| Record::exists(&base, self.to.address(), &self.with_variables(work)))
    }

    /// Continues a run whose `work` stands for all its jobs, as the digest of a file does. Set `total` first.
    pub fn resume_same_jobs(&mut self, work: &[u8]) {
        self.resume_by_position(work);
        self.is_submitted = self.total.is_some_and(|total| self.record.count >= total);
    }

    /// Continues a run of this work, and keeps each of its jobs that has the same position and mark.
    pub fn resume_by_position(&mut self, work: &[u8]) {
        self.resume(work, &mut |_| true);
    }

    /// Continues a run of this work if `fits` accepts its record, and keeps its jobs in any order.
    /// `reruns_failed`: failed jobs are not kept, for example because one would halt the run again at once.
    pub fn resume_by_input(&mut self, work: &[u8], reruns_failed: bool, fits: &mut dyn FnMut(&Record) -> bool) {
        self.resume(work, fits);
        self.record.know_jobs_by_input();
        if self.is_continued() {
            self.mode =
                Mode::Continue(if reruns_failed || self.record.was_halted { Keep::Good } else { Keep::Uncancelled });
        }
    }

    /// An update needs no record, because it finds at the master what is done.
    fn resume(&mut self, work: &[u8], fits: &mut dyn FnMut(&Record) -> bool) {
        if !self.is_update() {
            match self.open_record(work, fits) {
                Ok(record) => self.record = record,
                Err(error) => (self.show)(Event::Unrecorded(error)),
            }
        }
    }

    /// A run whose last job was cancelled is not continued. If no master knows that job any more, all jobs are sent with
    /// their old keys.
    fn open_record(&self, work: &[u8], fits: &mut dyn FnMut(&Record) -> bool) -> io::Result<Record> {
        let base = state_directory().map_err(|variable| io::Error::other(format!("{variable} is not set")))?;
        let mut record = Record::open(&base, self.to.address(), &self.with_variables(work), fits)?;
        let is_cancelled = |body| matches!(body, Body::JobAnswer(answer) if answer.job.status == JobStatus::Cancelled);
        if self.again || record.is_old() && record.was_halted {
            record.begin_anew()?;
        } else if let Some(last) = record.last.take().map(JobRef::Id) {
            let reply = ask_about(&mut self.to.twin(), &last, &status_query(last.clone(), None));
            match reply.map(|reply| is_cancelled(reply.message.body)) {
                Ok(true) if !record.was_halted => record.begin_anew()?,
                Err(error) if error.is_code(&ErrorCode::NotFound) && !error.retry() => {
                    if record.is_old() {
                        record.begin_anew()?
                    } else {
                        record.forget_jobs()?
                    }
                }
                _ => {}
            }
        }
        if self.is_lasting() {
            record.make_lasting();
        }
        Ok(record)
    }

    /// Whether this run can be resumed after more than 20 hours.
    pub fn is_lasting(&self) -> bool {
        self.is_private && self.options.batch.is_some() && self.named_batches().next().is_some()
    }

    /// A master that is there and knows the options of the jobs. An interrupted run goes on at its last one.
    pub(super) fn choose_master(&self) -> Result<Connection, Error> {
        if self.is_submitted {
            return Ok(self.to.twin());
        }
        let mut master = self.to.twin().join(self.newer_option)?;
        for earlier in &self.record.masters {
            master.move_to(earlier);
            master.connect().map_err(Error::EarlierMasterAway)?;
        }
        Ok(master)
    }
}
