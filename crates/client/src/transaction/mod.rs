//! The owner of a run's local files. `each`, `submit`, a relayed program and the commands that collect a batch later
//! only supply jobs and print the report, so each rule about the user's files is written once.
//!
//! ```text
//!   Transaction::open ──> Transaction<Opened> ──begin──> Transaction ──> decide, on_accepted, apply ──> finish
//!    rolls back what a     scans the inputs, takes        (each job)
//!    killed run left       changes back, finds the run
//!
//!   opened   the steps before the run has an id
//!   jobs     keeps, runs or refuses each job, and records where its files go
//!   apply    saves and merges a finished job;  named: the paths of `submit --output`
//!   single   the one job of `submit`;  calls: the calls of a relayed program;  later: what earlier commands have left
//! ```
//!
//! A transaction works in the current directory, which is the root if there is a project. It uses three records: the
//! [journal](SavedOutputs) of saved outputs, the log of a [merge](OutputMerge), and that of [edits](EditTracker).

mod apply;
mod calls;
mod jobs;
mod later;
mod named;
mod opened;
mod single;
#[cfg(all(test, unix))]
mod tests;

use std::collections::{HashMap, HashSet};
use std::iter;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

pub(crate) use calls::Snapshot;
pub use jobs::{Decision, JobFiles, JobToRun};
pub use later::NoNamedOutputs;
use mutirao_wire::{BatchName, JobId};
pub use named::NamedOutputs;
pub use opened::RunKeys;
pub use single::SingleJob;

use crate::engine::record::SubmissionRecord;
use crate::files::SaveReport;
use crate::files::edits::EditTracker;
pub use crate::files::edits::RepeatRefusal;
use crate::files::incidental::IncidentalFiles;
use crate::files::merge::OutputMerge;
use crate::files::pending::PendingJob;
use crate::files::saved::{OutputKind, SavedOutputs};
use crate::outside::KeptOutput;
use crate::project::Project;
use crate::user_files::undo::{self, UndoError, UndoReport, UndoTarget};

/// What a run does with the user's files.
#[derive(Clone, Default)]
pub struct RunFiles {
    /// The batch that the user has named.
    pub batch: Option<BatchName>,
    pub project: Option<Project>,
    /// The paths of `--output` up to any placeholder, that of `--output-dir`, and the directory of a merge.
    pub destinations: Vec<PathBuf>,
    /// The directory that gets a folder for each job, with its output streams and all its files.
    pub folders_in: Option<PathBuf>,
    /// A digest of what the jobs do, by which a later run finds the records of this one.
    pub command: u64,
    /// The command line of `each`, with its placeholders. It is empty for `submit`, and `None` if jobs have no command
    /// in common.
    pub template: Option<String>,
    /// Whether all changes of the jobs are applied to the current directory.
    pub merges: bool,
    /// Whether repeating the command must not apply an edit twice.
    pub tracks_edits: bool,
    /// Whether the jobs have a setup, whose uses of their inputs no report has.
    pub has_setup: bool,
    /// The valid [patterns](mutirao_files::scan::PathPatterns) of the outputs that are not merged.
    pub discards: Vec<String>,
    pub is_update: bool,
    /// Whether earlier runs are forgotten.
    pub again: bool,
    /// Whether a later command saves the files.
    pub is_detached: bool,
    /// Whether nothing may be changed or recorded.
    pub is_dry_run: bool,
}

/// The stage of a [`Transaction`] whose run has no id yet, so that no job can be prepared.
#[derive(Clone, Default)]
pub struct Opened;

/// The stage of a [`Transaction`] that prepares jobs and applies their results.
#[derive(Clone, Default)]
pub struct Begun;

/// The changes that one command makes to the user's files. Clones share their state, so that one thread can submit
/// while another collects. The default one belongs to no run, and only saves what it is asked to.
#[derive(Clone, Default)]
pub struct Transaction<Stage = Begun> {
    run: Arc<RunFiles>,
    saved: SavedOutputs,
    /// The merges of the runs that the jobs may belong to. A run has at most one.
    merges: Vec<Arc<OutputMerge>>,
    /// Likewise, the records of the edits of each command.
    edits: Vec<Arc<EditTracker>>,
    /// The files among the shared inputs that count only for a job that names them.
    incidental: Arc<IncidentalFiles>,
    /// Whether the run resumes an interrupted one. Its jobs may then have got older versions of files that the user has
    /// edited since.
    is_resumed: bool,
    expects_files: bool,
    /// What is left to save of each job, if earlier commands have submitted them.
    pending: Option<Arc<HashMap<JobId, PendingJob>>>,
    /// The jobs of which nothing is merged, unlike of other failed ones.
    withheld: Arc<Mutex<HashSet<JobId>>>,
    /// The outputs of each job that the user has agreed to after it had ended.
    agreed: Arc<Mutex<HashMap<JobId, Vec<KeptOutput>>>>,
    stage: PhantomData<Stage>,
}

/// How far a run has got, for [`Transaction::finish`].
#[derive(Clone, Copy)]
pub struct RunEnd {
    /// Whether repeating the command starts a new run instead of resuming this one.
    pub is_finished: bool,
    /// Whether every input has got its job, and the outputs of all have arrived.
    pub is_complete: bool,
    /// Whether `--discard` would deliver a result that was refused.
    pub has_refusals: bool,
}

impl<Stage> Transaction<Stage> {
    pub fn project(&self) -> Option<&Project> {
        self.run.project.as_ref()
    }

    /// Whether all changes of some jobs are applied to the current directory.
    pub fn merges(&self) -> bool {
        !self.merges.is_empty()
    }

    /// Whether any job has files to save.
    pub fn expects_files(&self) -> bool {
        self.expects_files
    }

    /// The directory that gets a folder for each job.
    pub fn folders_in(&self) -> Option<&Path> {
        self.run.folders_in.as_deref()
    }
}

impl Transaction {
    /// How the files differ from what a shell loop would have left. Call it after the last job.
    pub fn report_merges(&self, batch: &BatchName) -> SaveReport {
        self.merges.iter().map(|merge| merge.report(batch.as_str())).collect()
    }

    /// Like [`Transaction::report_merges`], and also what has become of the edits of earlier runs.
    pub fn report(&self, batch: &BatchName) -> SaveReport {
        let edited = self.edits.iter().map(|edits| edits.report(batch.as_str()));
        iter::once(self.report_merges(batch)).chain(edited).collect()
    }

    /// Records that every job has succeeded, and has its folder.
    pub fn settle_folders(&self) {
        self.folders_in().iter().for_each(|dir| self.saved.settle(dir, OutputKind::Folders));
    }

    /// Ends a run whose jobs were all accepted. `record` is its progress, which stays if a later command may resume it.
    pub fn finish(&self, record: SubmissionRecord, end: RunEnd) {
        let has_conflicts = end.has_refusals || self.merges.iter().any(|merge| merge.has_conflicts());
        if end.is_finished && !self.run.is_update && has_conflicts {
            // The next command may discard the conflicting files, and then merges the same jobs again.
            record.finish_with_conflicts();
            self.edits.iter().for_each(|edits| edits.finish());
        } else if end.is_finished {
            record.finish();
            self.close_records();
        }
        if end.is_complete {
            self.saved.report_leftovers();
        }
    }

    fn close_records(&self) {
        self.merges.iter().for_each(|merge| merge.finish());
        self.edits.iter().for_each(|edits| edits.finish());
    }

    /// Tells the user what else the command has done to their files, and how large the trash has grown. Call it last.
    pub fn close(&self) {
        self.saved.report();
    }
}

/// Takes back what `target` has changed in the current directory, or with `redo` applies it again. No later command
/// saves the remaining outputs of what is undone.
pub fn undo(target: UndoTarget<'_>, redo: bool) -> Result<UndoReport, UndoError> {
    let report = undo::undo(Path::new("."), target, redo)?;
    let saved = SavedOutputs::default();
    saved.record_restored(&report);
    report.targets.iter().for_each(|id| saved.set_undone(id, !redo));
    Ok(report)
}
