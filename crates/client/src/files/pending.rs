//! Finds the outputs that earlier commands in a directory were to save, and have not saved.
//!
//! A run records the destinations of a job before it submits that job, under the job's key, because the id is not known
//! yet. An undo withdraws what its runs have not saved. Destinations are recorded that early because a client may be
//! killed after the master has accepted a job, and before its id arrives.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::Object;
use mutirao_wire::{JobRecord, JobStatus};
use uuid::fmt::Hyphenated;

use super::inputs::InputFiles;
use super::journal::{JournalState, OutputKind, OutputStage, PostponedOutput, SaveJournal};
use super::merge::OutputMerge;
use super::saved::SavedOutputs;
use crate::engine::saving::folder_of;
use crate::user_files::canonical;

/// The unsaved outputs of one directory.
pub struct PendingOutputs {
    directory: PathBuf,
    /// The outputs by the id of their job, or else by its key.
    outputs: HashMap<String, Vec<PostponedOutput>>,
    /// The directories that get a folder for each job of a run.
    folders: Vec<PostponedOutput>,
    merges: Vec<Arc<OutputMerge>>,
    journal: JournalState,
    /// Whether to leave out the outputs that a command was waiting for when it was stopped.
    pub skips_interrupted: bool,
    /// Whether to include the outputs of runs that were undone.
    pub includes_undone: bool,
}

/// The unsaved outputs of one job. Paths are as the user typed them.
#[derive(Default)]
pub struct PendingJob {
    /// The paths of `--output`.
    pub files: Vec<PathBuf>,
    /// The directory of `submit --output-dir`.
    pub dir: Option<PathBuf>,
    /// The run that has recorded `dir`.
    pub run: Option<String>,
    /// The directory of `each --output-dir`, in which the job gets a folder.
    pub folder_in: Option<PathBuf>,
    /// The merge of `--output .`.
    pub(crate) merge: Option<Arc<OutputMerge>>,
    /// The `output_dirs` of [`SavedOutputs::new`](super::saved::SavedOutputs::new).
    pub output_dirs: Vec<PathBuf>,
}

impl PendingJob {
    pub fn is_empty(&self) -> bool {
        self.output_dirs.is_empty()
    }
}

/// Records that these jobs are retried with `inputs` in place of those named `tops`, so that their outputs are compared
/// with the new versions.
pub(super) fn record_retry(directory: &Path, jobs: &[&JobRecord], tops: &[String], inputs: &InputFiles) {
    let pending = PendingOutputs { includes_undone: true, ..PendingOutputs::of(directory) };
    let ids = Vec::from_iter(jobs.iter().map(|job| &job.view.job_id));
    let awaited = Vec::from_iter(jobs.iter().map(|job| pending.of_job(job)));
    for merge in &pending.merges {
        if awaited.iter().any(|job| job.merge.as_ref().is_some_and(|own| Arc::ptr_eq(own, merge))) {
            merge.amend(&ids, tops, inputs);
        }
    }
    let named = HashSet::<PathBuf>::from_iter(awaited.iter().flat_map(|job| &job.files).map(|path| canonical(path)));
    let files = inputs.scan.tree.files().filter_map(|(name, file)| Some((name.to_path().ok()?, file.content)));
    let files = files.map(|(path, content)| (canonical(&directory.join(path)), content));
    SavedOutputs::default().accept_repaired(files.filter(|(path, _)| path.ancestors().any(|top| named.contains(top))));
}

impl PendingOutputs {
    /// Reads the records of this directory.
    pub fn of(directory: &Path) -> PendingOutputs {
        let directory = canonical(directory);
        let mut journal = SaveJournal::read(&directory);
        let mut outputs = HashMap::<_, Vec<_>>::new();
        let mut folders = Vec::new();
        for output in std::mem::take(&mut journal.unsaved).into_values() {
            if output.kind == OutputKind::Folders {
                folders.push(output);
            } else {
                outputs.entry(output.key.clone().unwrap_or_else(|| output.job.clone())).or_default().push(output);
            }
        }
        let merges = OutputMerge::load_unfinished(&directory).map(Arc::new).collect();
        PendingOutputs {
            directory,
            outputs,
            folders,
            merges,
            journal,
            skips_interrupted: false,
            includes_undone: false,
        }
    }

    /// Whether no job at all has outputs to save.
    pub fn is_empty(&self) -> bool {
        self.outputs.is_empty() && self.folders.is_empty() && self.merges.is_empty()
    }

    /// What is left to save of this job, once it has succeeded.
    pub fn of_job(&self, job: &JobRecord) -> PendingJob {
        let id = job.view.job_id.as_str();
        let key = job.key.as_deref().unwrap_or_default();
        let (run, mark) = key.split_at_checked(Hyphenated::LENGTH).unwrap_or_default();
        let is_undone = |name: &str| !self.includes_undone && self.journal.undone.contains(name);
        // An output is recorded without a run if a later command has postponed it.
        let is_wanted = |own_run: Option<&str>| !is_undone(own_run.unwrap_or(run)) && !is_undone(id);
        let is_due = |output: &&PostponedOutput| {
            is_wanted(output.run.as_deref()) && (output.stage == OutputStage::Postponed || !self.skips_interrupted)
        };
        // A resumed run adds a dash and eight digits to its id.
        let plain_key = format!("{run}{}", mark.get(9..).unwrap_or_default());
        let names = HashSet::from([id, key, &plain_key]);
        let outputs = names.into_iter().filter_map(|name| self.outputs.get(name)).flatten();
        let folder = self.folders.iter().filter(is_due).find(|folders| self.lacks_folder(job, folders));
        let mut pending = PendingJob::default();
        for output in outputs.filter(is_due).chain(folder) {
            let path = PathBuf::from(&output.path);
            match output.kind {
                OutputKind::Named => pending.files.push(path),
                OutputKind::Directory => (pending.dir, pending.run) = (Some(path), output.run.clone()),
                OutputKind::Folders => pending.folder_in = Some(path),
            }
            pending.output_dirs.push(PathBuf::from(&output.output_dir));
        }
        let awaits = |merge: &&Arc<OutputMerge>| {
            let merge_run = merge.run();
            let is_own = !self.skips_interrupted && merge_run.as_deref() == Some(run);
            is_wanted(merge_run.as_deref()) && merge.awaits(&job.view.job_id, is_own)
        };
        pending.merge = self.merges.iter().find(awaits).cloned();
        pending.output_dirs.extend(pending.merge.is_some().then(|| self.directory.clone()));
        pending
    }

    /// Whether the job belongs to the run of `folders`, and its present outcome was not saved there.
    fn lacks_folder(&self, job: &JobRecord, folders: &PostponedOutput) -> bool {
        let has_key = |prefix: &String| job.key.as_ref().is_some_and(|key| key.starts_with(prefix));
        // An update has no key, because it also saves the jobs that it keeps.
        let is_own =
            folders.key.as_ref().map_or(job.options.batch.as_ref().map(ToString::to_string) == folders.batch, has_key);
        // The exit code is the last file of a folder to be written.
        let exit = self.journal.entries.get(&folder_of(folders.output_dir.as_ref(), &job.view.job_id).join("exit"));
        let has_failed = job.view.status.is_ended() && job.view.status != JobStatus::Ok;
        is_own && exit.is_none_or(|exit| !has_failed && exit.content != Some(Object::of(b"0\n")))
    }
}
