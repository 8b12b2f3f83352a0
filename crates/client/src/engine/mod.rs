//! The engine that runs a batch. `mutirao submit`, `submit --file`, `each`, the library and the bridge supply it with
//! jobs and show its [`EngineEvent`]s. It prints nothing, and fails with an [`Error`].
//!
//! A later invocation may resume an interrupted run. An *update* is a run that makes the batch match its jobs: it keeps
//! the unchanged ones, and replaces or removes the others.
//!
//! ```text
//!   BatchPlan ──start──> BatchRun ──> each JobDraft: keep the old job, or send files and job ──> clean up, close
//!    │ finds an           │ has a master with the shared inputs,      │ accepted jobs
//!    │ interrupted        │ and has marked the batch as open          v
//!    │ run                                                         results ──> saving
//!
//!   plan             configures a run, and finds one to resume;  record: stores a run's progress
//!   resumed          refuses to keep unobserved jobs after an edit
//!   command          builds a job's command and needs from the run's options
//!   run              the steps for every job;  naming: input paths;  written_twice: conflicting outputs
//!   guards           refuses a name or key that stands for other work
//!   earlier_jobs     finds the job that can stand for a new one
//!   changes          remembers the variables and the directory of a batch's last run
//!   changed_outputs  keeps a job if only its `--output` has changed
//!   default_bash     matches a job in bash with the same one in `sh`
//!   scripts          the paths at which a script expects its inputs
//!   terminal         what a command needs from the user's environment
//!   piped_input      whether standard input has data that the jobs do not get
//!   stream           submits many jobs at once;  submitter: sends each exactly once, even on failover
//!   single           submits one job and streams its output
//!   relay            forwards another program's calls, which arrive as lines and can be cancelled
//!   results          waits for accepted jobs;  failing_workers: reports bad workers;  saving: writes outputs
//!   checkpoints      carries checkpoints over in an update, and finds outputs that they do not cover
//!   exchange         pipelined requests;  pipeline: their scheduling;  spill_map: a map that spills to disk
//! ```
//!
//! `tests/it/submit/entrances.rs` runs one table of cases through all five callers:
//!
//! | caller | calls | because |
//! |---|---|---|
//! | `each`, `submit --file` | `BatchPlan::start`, `BatchRun::submit_all` | there may be millions of jobs |
//! | `submit` | `Transaction::prepare_single`, `single::send` | the job's output is passed on from its start |
//! | `Client::update_batch` | `BatchPlan::start`, `BatchRun::submit_sequentially` | its error is the first refusal |
//! | the bridge | `JobRelay` | calls arrive as finished lines, and each can be cancelled |

mod after;
mod changed_outputs;
mod changes;
pub mod checkpoints;
pub mod command;
mod default_bash;
mod earlier_jobs;
pub mod exchange;
mod failing_workers;
mod guards;
pub mod naming;
pub mod piped_input;
pub mod pipeline;
mod plan;
pub mod record;
pub mod relay;
pub mod results;
mod resumed;
mod run;
pub mod saving;
pub mod scripts;
pub mod single;
pub mod spill_map;
mod stream;
pub mod submitter;
pub mod terminal;
mod variables;
pub mod written_twice;

use std::path::PathBuf;
use std::{fmt, io};

pub use default_bash::DefaultBash;
use mutirao_files::TreePath;
use mutirao_files::after::DIRECTORY;
use mutirao_os::PROGRAM;
use mutirao_wire::{Address, BatchName, JobId};
pub use plan::{BatchMode, BatchPlan, PlanSettings};
pub use run::{BatchRun, JobDraft, long_output_set, new_key};
pub use stream::{JobSource, NextJob, SUBMIT_TIMEOUT, SubmitSummary};

use crate::ask::AskError;
use crate::batches::UpdateReport;
use crate::batches::uses::MAX_NAMED;
use crate::connection::ConnectionError;
use crate::files::private::NoWorkerInLab;

/// Shows an event to the user. It may be called on any thread.
pub type EventHandler = fn(EngineEvent<'_>);

/// A progress message or warning for the user during a run. It is displayed as one line.
pub enum EngineEvent<'a> {
    /// A raw answer line from a master. Emitted only if the run requested them.
    Answer(&'a str),
    /// The run's progress record cannot be written.
    RecordFailed(io::Error),
    /// The batch already contains jobs from another run.
    AddsToBatch(&'a BatchName),
    /// The batch cannot be marked as open.
    MarkOpenFailed(AskError),
    /// All jobs were submitted, but the batch's open mark cannot be removed.
    CloseFailed(AskError),
    /// The user gave the job a key, but this master is unavailable, so it is unknown whether it already has a job with
    /// that key.
    KeyUnchecked(Address),
    /// The update is waiting for dependencies, whose outputs decide which jobs are kept.
    AwaitsDependencies,
    /// An update has finished comparing its jobs with the batch's existing ones.
    Compared(&'a BatchName, &'a UpdateReport),
    /// These files have changed, which causes jobs to run again.
    Changed(&'a std::collections::BTreeSet<String>),
    /// The master with the accepted jobs is unavailable, for this reason.
    MasterUnavailable(&'a str),
    /// An explanation or warning, such as why a job is waiting or where jobs are failing. The text is safe for a
    /// terminal.
    Explanation(&'a str),
}

impl fmt::Display for EngineEvent<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EngineEvent::Answer(text) | EngineEvent::Explanation(text) => f.write_str(text),
            EngineEvent::RecordFailed(why) => {
                write!(f, "note: cannot record progress, so after an interruption all jobs would be sent again: {why}")
            }
            EngineEvent::AddsToBatch(batch) => write!(
                f,
                "note: batch `{batch}` already has jobs, and this command adds to them; --update would replace them"
            ),
            EngineEvent::MarkOpenFailed(why) => {
                write!(f, "warning: the batch may appear complete before all its jobs are submitted: {why}")
            }
            EngineEvent::CloseFailed(why) => {
                write!(
                    f,
                    "warning: the batch counts as incomplete until you run `{PROGRAM} batch close`, because it \
                     could not be closed: {why}"
                )
            }
            EngineEvent::KeyUnchecked(master) => {
                write!(f, "note: {master} does not answer, so it is not known whether it has a job with this key")
            }
            EngineEvent::AwaitsDependencies => {
                write!(f, "waiting for the --after jobs, to see whether their outputs change")
            }
            EngineEvent::Compared(batch, report) => write!(f, "{batch}: {report}"),
            EngineEvent::Changed(files) => {
                let named = Vec::from_iter(files.iter().take(MAX_NAMED).map(|file| mutirao_wire::quote(file, 200)));
                write!(f, "changed: {}{}", named.join(", "), if files.len() > named.len() { " and more" } else { "" })
            }
            EngineEvent::MasterUnavailable(why) => write!(f, "waiting: {why}; the accepted jobs are kept"),
        }
    }
}

/// The reason why a run or one of its jobs cannot continue. Jobs already accepted stay accepted, and repeating the run
/// submits the rest.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request or a transfer has failed. [`AskError::retry`] says whether to try again.
    #[error(transparent)]
    Ask(#[from] AskError),
    /// No master that supports the jobs' options is reachable.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The jobs, their files or the record cannot be read or sent.
    #[error(transparent)]
    Files(#[from] io::Error),
    /// One job's own inputs conflict with the inputs shared by all jobs.
    #[error("--input: {0}")]
    OwnInputs(io::Error),
    /// A master that may have unrecorded jobs of the interrupted run is unavailable. Continuing would duplicate them.
    #[error(
        "{0}; the interrupted run sent jobs to that master, so try again when it is back, or add --again to resubmit \
         all jobs"
    )]
    EarlierMasterUnavailable(ConnectionError),
    /// An update cannot mark its batch as open.
    #[error("{0}; the batch is unchanged")]
    MarkOpenFailed(Box<AskError>),
    /// The user did not agree to update a batch with other users' jobs.
    #[error("not confirmed, so nothing was changed")]
    Declined,
    /// The user did not agree to add jobs for inputs that the batch already has.
    #[error(
        "not confirmed, so no input was repeated; add --update to replace the batch's jobs, or use another --batch"
    )]
    Repeated,
    /// An update would replace jobs that were submitted from this other directory, and are not collected.
    #[error(
        "batch `{0}` has uncollected jobs from {1:?}, so nothing was changed; use another --batch here, or first \
         collect them there with `{PROGRAM} batch results {0} --wait`, or delete them with `{PROGRAM} batch rm {0}`"
    )]
    OtherProject(BatchName, PathBuf),
    /// This job has the user's key, and does other work.
    #[error(
        "job {0} already has this key, with another command, directory, variable or input file, so nothing was \
         submitted; choose another key, or see that job with `{PROGRAM} job show {0}`"
    )]
    KeyTaken(JobId),
    /// The jobs have a private file, and only neighbours have workers.
    #[error(transparent)]
    NoWorkerInLab(#[from] NoWorkerInLab),
    /// An update cannot reuse this existing job, because the master did not return its record or key.
    #[error("cannot read the existing job {0}; run the command again")]
    KeptJobUnreadable(JobId),
    /// The command reads this file from this dependency batch, but two separate submissions to that batch both write
    /// it.
    #[error(
        "two runs of batch `{0}` both write {1:?}, so the job would find that file only in \
         {DIRECTORY}/{0}/NUMBER/; to keep \
         one run, repeat that batch's command with --update"
    )]
    WrittenTwice(BatchName, TreePath),
    /// The user has edited this input of this dependency batch since its last update.
    #[error(
        "nothing was submitted: batch `{0}` is outdated, because its input {1:?} has changed since it ran; repeat that \
         batch's command with --update"
    )]
    InputEdited(BatchName, std::path::PathBuf),
    /// A resumed run would keep unobserved jobs, and this path has changed since they started.
    #[error(
        "nothing was started: {0:?} has changed, so the results of the interrupted run may be stale; add --again to run \
         all jobs again"
    )]
    EditedSinceInterruption(PathBuf),
    /// The batch has this job in `sh`. Keeping it may give another result than bash, and replacing it may repeat an edit.
    #[error(
        "the batch has this job in sh, but the default shell is bash, in which it may do something else; add --shell sh \
         to keep such jobs, or --shell bash to run them again"
    )]
    RanInSh,
}

impl Error {
    /// Converts this into the library's public error type.
    pub(crate) fn into_public(self) -> AskError {
        match self {
            Error::Ask(error) => error,
            Error::MarkOpenFailed(error) => *error,
            Error::Connection(error) | Error::EarlierMasterUnavailable(error) => error.into(),
            Error::Files(error) | Error::OwnInputs(error) => AskError::Files(error),
            Error::Declined
            | Error::Repeated
            | Error::OtherProject(..)
            | Error::KeyTaken(_)
            | Error::NoWorkerInLab(_)
            | Error::KeptJobUnreadable(_)
            | Error::WrittenTwice(..)
            | Error::InputEdited(..)
            | Error::EditedSinceInterruption(_)
            | Error::RanInSh => AskError::Files(io::Error::other(self)),
        }
    }
}
