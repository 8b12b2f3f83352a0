//! The engine that runs a batch. `node submit`, `submit --file`, `each`, the library and the bridge supply it with jobs
//! and show its [`Event`]s. It prints nothing, and fails with an [`Error`].
//!
//! ```text
//!   Plan ──start──> Run ──> for each Draft: keep the earlier job, or send files and job ──> remove the rest, close
//!    │ finds an      │ has a master, the shared inputs              │ accepted jobs
//!    │ interrupted   │ there, and the batch marked as open          v
//!    │ run                                                       results ──> saving
//!
//!   plan       what a run is to do, and which run it continues;  record: what that run has done
//!   command    builds the command of a job, and its needs, from the options of the run
//!   run        the steps that all jobs go through;  naming: where inputs arrive;  twice: files with two writers
//!   changes    names the files that make an update run jobs again
//!   other_outputs  keeps a job of which only `--output` has changed
//!   scripts    the paths at which a script expects its inputs
//!   forgotten  files that a command names and does not get
//!   terminal   what a command takes from the user's terminal
//!   stream     many jobs at once;  submitter: sends each once, also if a master is lost
//!   single     one job, whose output is passed on while it runs
//!   relay      the calls of another program, which arrive as lines and may be cancelled
//!   results    follows accepted jobs to their ends;  failing: names bad workers;  saving: writes their outputs
//!   checkpoints  pass to the jobs of an update, and may not cover all outputs
//!   exchange   many requests over one connection;  pipeline: which are due;  shelf: many values in little memory
//! ```

mod changes;
pub mod checkpoints;
pub mod command;
pub mod exchange;
mod failing;
mod forgotten;
pub mod naming;
mod other_outputs;
pub mod pipeline;
mod plan;
pub mod record;
pub mod relay;
pub mod results;
mod run;
pub mod saving;
pub mod scripts;
pub mod shelf;
pub mod single;
mod stream;
pub mod submitter;
pub mod terminal;
pub mod twice;

use std::{fmt, io};

use mutirao_files::Name;
use mutirao_files::after::DIRECTORY;
use mutirao_os::PROGRAM;
use mutirao_wire::{Address, BatchName, JobId};
pub use plan::{Mode, Plan};
pub use run::{Draft, Run, for_long_output, new_key};
pub use stream::{GIVE_UP, Next, Summary, Supply};

use crate::ask::AskError;
use crate::batches::UpdateReport;
use crate::connection::ConnectionError;

/// Shows an event to the user. It may be called on any thread.
pub type Show = fn(Event<'_>);

/// What the user should know of while the run goes on. As text, it is one line.
pub enum Event<'a> {
    /// A master has sent this line. Only a run that asks for the answers gets them.
    Answer(&'a str),
    /// The record of the run cannot be written.
    Unrecorded(io::Error),
    /// An update has no inputs to compare.
    MissesEdits,
    /// A job names these files of the user, which are neither sent nor a dataset.
    Forgotten(&'a [String]),
    /// The batch has jobs of another run.
    AddsTo(&'a BatchName),
    /// Others have jobs in the batch, or a batch of its name. The text is safe for a terminal.
    People(&'a str),
    /// The batch cannot be marked as open.
    Unmarked(AskError),
    /// The batch has all its jobs, but its mark cannot be removed.
    Unclosed(AskError),
    /// This master is away, and may have a job with the user's key.
    KeyUnchecked(Address),
    /// The outputs of the predecessors decide which jobs are kept.
    AwaitsPredecessors,
    /// All jobs have been compared with those that the batch had.
    Compared(&'a BatchName, &'a UpdateReport),
    /// Changes of these files make jobs run again.
    Changed(&'a std::collections::BTreeSet<String>),
    /// The master of accepted jobs is away, for this reason.
    MasterAway(&'a str),
    /// A master explains why a job waits, or where jobs fail. The text is safe for a terminal.
    Explained(&'a str),
}

impl fmt::Display for Event<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Answer(text) | Event::Explained(text) | Event::People(text) => f.write_str(text),
            Event::Unrecorded(why) => {
                write!(f, "note: cannot record progress, so after an interruption all jobs would be sent again: {why}")
            }
            Event::MissesEdits => f.write_str(
                "warning: --update cannot see changes of files outside --input; name scripts and data with --input, or \
                 add --again to run all jobs",
            ),
            Event::Forgotten(paths) => write!(
                f,
                "note: named in the command, but neither sent nor checked for changes without --input or --dataset: {}",
                mutirao_wire::text::printable(&paths.join(", "))
            ),
            Event::AddsTo(batch) => write!(
                f,
                "note: batch `{batch}` already has jobs, and this command adds to them; --update would replace them"
            ),
            Event::Unmarked(why) => {
                write!(f, "warning: others may take the batch for complete before all its jobs are there: {why}")
            }
            Event::Unclosed(why) => {
                write!(f, "warning: the batch counts as incomplete until `{PROGRAM} batch close`: {why}")
            }
            Event::KeyUnchecked(master) => {
                write!(f, "note: {master} does not answer, so it is not known whether it has a job with this key")
            }
            Event::AwaitsPredecessors => write!(f, "waiting for the predecessors, to see whether their outputs change"),
            Event::Compared(batch, report) => write!(f, "{batch}: {report}"),
            Event::Changed(files) => {
                let named =
                    Vec::from_iter(files.iter().take(changes::MAX_NAMED).map(|file| mutirao_wire::quote(file, 200)));
                write!(f, "changed: {}{}", named.join(", "), if files.len() > named.len() { " and more" } else { "" })
            }
            Event::MasterAway(why) => write!(f, "waiting: {why}; the accepted jobs are kept"),
        }
    }
}

/// Why a run or one of its jobs cannot go on. Jobs that were accepted before stay accepted, and the same run does the rest.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request or a transfer has failed. [`AskError::retry`] says whether to try again.
    #[error(transparent)]
    Ask(#[from] AskError),
    /// No master that knows the options of the jobs can be reached.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The jobs, their files or the record cannot be read or sent.
    #[error(transparent)]
    Files(#[from] io::Error),
    /// The inputs of one job do not fit beside those of all jobs.
    #[error("--input: {0}")]
    OwnInputs(io::Error),
    /// A master is away that may have unrecorded jobs of the interrupted run. Going on would double them.
    #[error("{0}; the interrupted run has sent jobs there, so try again when it is back, or add --again to send all")]
    EarlierMasterAway(ConnectionError),
    /// An update cannot mark its batch as open.
    #[error("{0}; the batch is unchanged")]
    Unmarked(Box<AskError>),
    /// The master does not tell the key of the job that an update keeps.
    #[error("cannot read the kept job {0}; run the command again")]
    KeptJobUnread(JobId),
    /// The command reads a file that two runs of this predecessor write.
    #[error(
        "two runs of batch `{0}` both write {1:?}, so the job would find it only in {DIRECTORY}/{0}/NUMBER/; to keep \
         one run, repeat that batch's command with --update"
    )]
    WrittenTwice(BatchName, Name),
}

impl Error {
    /// The same error for the library.
    pub(crate) fn published(self) -> AskError {
        match self {
            Error::Ask(error) => error,
            Error::Unmarked(error) => *error,
            Error::Connection(error) | Error::EarlierMasterAway(error) => error.into(),
            Error::Files(error) | Error::OwnInputs(error) => AskError::Files(error),
            Error::KeptJobUnread(_) | Error::WrittenTwice(..) => AskError::Files(io::Error::other(self)),
        }
    }
}
