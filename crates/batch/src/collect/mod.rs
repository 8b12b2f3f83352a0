//! Collects the finished jobs of a batch, for `each` and `batch results`: saves their files, and keeps track of what
//! the user must be told. It prints nothing.
//!
//! For each job, the caller calls [`Collector::add`] and [`Collector::save`], prints the job's output, and then calls
//! [`FailureLog::record`].
//!
//! ```text
//!   failures   which failures are news, and what may help
//!   order      holds jobs back, so that they are shown in input order
//! ```

mod failures;
mod order;

use std::io;

pub use failures::{FailureLog, Rerun};
use mutirao_client::command_result::printed_bytes;
use mutirao_client::engine::results::CollectedJob;
use mutirao_client::engine::saving::{JobDescription, left_behind_message, parent_warning};
use mutirao_client::files::outputs::JobOutputs;
use mutirao_client::transaction::Transaction;
use mutirao_files::attached::OutputsSummary;
use mutirao_wire::files::LEFT_BEHIND_FIELD;
pub use order::InputOrder;

/// A job that has ended, with what is needed to save its outputs.
pub type FinishedJob<'a> = CollectedJob<'a, JobDescription>;

/// How much of the jobs' outputs has reached the user, from best to worst.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Delivery {
    #[default]
    Complete,
    /// Something is missing that collecting again would not bring.
    Partial,
    /// An output could not be fetched or saved, so collecting again may help.
    Failed,
}

/// The numbers of collected jobs.
#[derive(Default)]
pub struct Tally {
    pub all: u64,
    pub failed: usize,
    /// Jobs that succeeded, but whose files were not all saved or merged.
    pub unsaved: usize,
    /// Jobs that wrote files for which the user gave no destination.
    pub left_on_master: usize,
}

/// The state of one command's collection.
#[derive(Default)]
pub struct Collector {
    pub transaction: Transaction,
    pub failures: FailureLog,
    pub tally: Tally,
    pub delivery: Delivery,
    has_warned_of_left_behind: bool,
    has_warned_of_parent: bool,
}

impl Collector {
    pub fn new(transaction: Transaction) -> Collector {
        Collector { transaction, ..Collector::default() }
    }

    /// Counts a job, and returns warnings about its files. Each kind is given for one job only, and not at all if
    /// saving reports it as an error. `outputs` is called only if a warning needs them.
    pub fn add(&mut self, job: &FinishedJob<'_>, outputs: impl FnOnce() -> JobOutputs) -> Vec<String> {
        self.tally.all += 1;
        self.tally.failed += usize::from(!job.status.is_ok());
        let mut warnings = Vec::new();
        let Some(result) = job.result else { return warnings };
        if !self.transaction.wants(job) && OutputsSummary::from_result(result).is_some_and(|files| files.count > 0) {
            self.tally.left_on_master += 1;
        }
        let is_merged = self.transaction.merges();
        if !(self.has_warned_of_left_behind || is_merged || self.transaction.folders_in().is_some())
            && result.as_str().contains(LEFT_BEHIND_FIELD)
        {
            warnings.extend(left_behind_message(&outputs()).map(|text| format!("job {}: {text}", job.id)));
            self.has_warned_of_left_behind = !warnings.is_empty();
        }
        if !(self.has_warned_of_parent || is_merged)
            && let Some(warning) = parent_warning(job.id, result)
        {
            warnings.push(warning);
            self.has_warned_of_parent = true;
        }
        warnings
    }

    /// Whether the job is a successful command with nothing to save or print, so that the other steps can be skipped.
    pub fn is_silent(&self, job: &FinishedJob<'_>) -> bool {
        !self.transaction.wants(job)
            && job.status.is_ok()
            && job.info.is_shell
            && job.result.and_then(printed_bytes) == Some(0)
    }

    /// Saves the files of a job that the user has asked for. An error means that some are missing.
    pub fn save(&mut self, job: &FinishedJob<'_>, outputs: &JobOutputs) -> io::Result<()> {
        self.failures.has_postponed |= !job.status.is_ok() && !job.info.outputs.is_empty();
        let saved = self.transaction.apply(job, outputs);
        self.tally.unsaved += usize::from(job.status.is_ok() && !matches!(saved, Ok(true)));
        saved.map(drop)
    }

    /// Records that an output of this job could not be saved or printed.
    pub fn on_error(&mut self, job: &FinishedJob<'_>) {
        let is_on_master = job.result.is_some_and(|result| result.member(LEFT_BEHIND_FIELD).is_none());
        self.delivery = self.delivery.max(if is_on_master { Delivery::Failed } else { Delivery::Partial });
    }

    /// Whether collection stopped before the files of all jobs were saved. `total` is the number of jobs, if known.
    pub fn has_left_unsaved(&self, total: Option<u64>) -> bool {
        self.transaction.expects_files() && total != Some(self.tally.all)
    }
}
