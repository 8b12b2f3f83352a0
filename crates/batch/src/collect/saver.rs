//! Decides where the files of a finished job go.
//!
//! *Named* outputs are the paths of `--output`. A *merge* applies all of a job's changes to the user's directory, for
//! `--output .`. Both are *pending* until they are saved. If the job fails, or its run is detached or stopped, a later
//! command in the same directory finds them in the client's records.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use crossbeam_channel::Receiver;
use mutirao_client::command_result::{command_text, runs_command};
use mutirao_client::engine::saving::{JobDescription, save_folder, save_named};
use mutirao_client::files::edits::EditTracker;
use mutirao_client::files::merge::{JobToMerge, OutputMerge};
use mutirao_client::files::outputs::JobOutputs;
use mutirao_client::files::pending::PendingJob;
use mutirao_client::files::saved::SavedOutputs;
use mutirao_files::listing::unescape;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{BatchName, JobId, JobRecord};

use super::FinishedJob;

/// All named outputs were to be saved, but this job has none.
#[derive(Debug, thiserror::Error)]
#[error("job {0} names no files with --output, so nothing was saved; --output-dir DIR saves all files")]
pub struct NoNamedOutputs(JobId);

/// The destinations of a batch's files.
#[derive(Default)]
pub struct JobSaver {
    pub saved: SavedOutputs,
    /// The directory that gets a folder for each job, with its output streams and all its files.
    pub dir: Option<PathBuf>,
    /// The merges of the runs that the jobs may belong to.
    pub merges: Vec<Arc<OutputMerge>>,
    /// The records of which input files were edited in place, one for each command that may have submitted the jobs.
    pub edits: Vec<Arc<EditTracker>>,
    /// Whether any job has files to save.
    pub expects_files: bool,
    /// What is left to save of each job, if earlier commands submitted them.
    pub pending: Option<HashMap<JobId, PendingJob>>,
}

impl JobSaver {
    /// A saver for jobs that earlier commands submitted. `dir` is as in [`JobSaver::dir`].
    pub fn later(batch: &BatchName, pending: HashMap<JobId, PendingJob>, dir: Option<&Path>) -> JobSaver {
        let dir = dir.map(Path::to_owned);
        let destinations = BTreeSet::from_iter(pending.values().flat_map(|job| &job.output_dirs).chain(&dir).cloned());
        let expects_files = !destinations.is_empty();
        let saved = SavedOutputs::new(Some(batch), destinations, false);
        let edits = EditTracker::unfinished(batch, (!pending.is_empty()).then_some(&saved));
        let edits = edits.into_iter().map(Arc::new).collect();
        let mut merges = Vec::from_iter(pending.values().filter_map(|job| job.merge.clone()));
        merges.sort_by_key(Arc::as_ptr);
        merges.dedup_by_key(|merge| Arc::as_ptr(merge));
        JobSaver { saved, dir, merges, edits, expects_files, pending: Some(pending) }
    }

    /// Plans the collection of jobs that earlier commands submitted, and returns them ready to be awaited. With
    /// `saves_all`, every named output is saved, and not only the `pending` ones.
    pub fn for_results(
        batch: &BatchName,
        all: &[JobRecord],
        pending: HashMap<JobId, PendingJob>,
        dir: Option<&Path>,
        saves_all: bool,
    ) -> Result<(JobSaver, Receiver<(JobId, JobDescription)>), NoNamedOutputs> {
        let mut saver = JobSaver::later(batch, pending, dir);
        saver.expects_files |= saves_all;
        let (add, jobs) = crossbeam_channel::unbounded();
        for job in all {
            let outputs = match saver.pending_of(&job.view.job_id) {
                Some(pending) if !pending.files.is_empty() => pending.files.clone(),
                _ if saves_all && saver.merges.is_empty() => named_outputs(job)?,
                _ => Vec::new(),
            };
            let text = command_text(job);
            let sees_edits = job.params.as_ref().is_some_and(|params| CommandSpec::parse(params).dir.is_some());
            let row = job.options.row.as_ref().map(|row| row.as_str().to_owned());
            let work =
                JobDescription { text, row, sees_edits, is_shell: runs_command(&job.view), has_files: true, outputs };
            add.send((job.view.job_id.clone(), work)).expect("the receiver is still here");
        }
        Ok((saver, jobs))
    }

    /// What an earlier command has left to save of this job.
    pub fn pending_of(&self, job: &JobId) -> Option<&PendingJob> {
        self.pending.as_ref()?.get(job)
    }

    /// The directory in which this job gets a folder.
    fn folder_in(&self, job: &JobId) -> Option<&PathBuf> {
        self.dir.as_ref().or_else(|| self.pending_of(job)?.folder_in.as_ref())
    }

    /// Whether the user has given a destination for files of this job.
    pub(super) fn wants(&self, job: &FinishedJob<'_>) -> bool {
        self.folder_in(job.id).is_some() || !self.merges.is_empty() || !job.info.outputs.is_empty()
    }

    /// Whether this job was skipped because an earlier run already applied its edits.
    pub fn is_skipped(&self, job: &JobId) -> bool {
        self.edits.iter().any(|edits| edits.is_skipped(job))
    }

    /// Saves a job's files at all destinations. Returns false if [`JobSaver::apply`] does.
    pub(super) fn save(&self, job: &FinishedJob<'_>, outputs: &JobOutputs) -> io::Result<bool> {
        let saved = &self.saved.for_job(job.id);
        let is_applied = if self.is_skipped(job.id) || job.info.outputs.is_empty() && self.merges.is_empty() {
            Ok(true)
        } else {
            let ended = JobToMerge { id: job.id, is_ok: job.status.is_ok(), line: &job.info.text, outputs };
            self.apply(&ended, &job.info.outputs, saved, || save_named(outputs, &job.info.outputs, saved))
        };
        let in_folder = self.folder_in(job.id).map_or(Ok(()), |dir| save_folder(job, outputs, dir, saved));
        is_applied.and_then(|is_applied| in_folder.map(|()| is_applied))
    }

    /// Merges a job's changes, saves its `named` outputs with `save_named`, and records its in-place edits. `saved`
    /// must be [`SavedOutputs::for_job`]. Returns false if the job has failed or cannot be merged.
    pub fn apply(
        &self,
        job: &JobToMerge<'_>,
        named: &[PathBuf],
        saved: &SavedOutputs,
        save_named: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<bool> {
        let merge = match self.pending {
            Some(_) => self.pending_of(job.id).and_then(|pending| pending.merge.as_ref()),
            None => self.merges.first(),
        };
        let save = || {
            EditTracker::record(self.edits.iter().map(Arc::as_ref), (job.id, job.line), saved, || {
                // Without a merge, save the named outputs only if the job succeeded, so that a failed job's outputs
                // cannot replace good files.
                let edited = merge.map_or(Ok(job.is_ok.then(Vec::new)), |merge| merge.apply(job, saved))?;
                edited.map(|edited| save_named().map(|()| edited)).transpose()
            })
        };
        // The job stays pending until its edits are recorded, because a later command would otherwise roll them back.
        let is_applied = saved.saving(job.id, if job.is_ok { named } else { &[] }, || Ok(save()?.is_some()))?;
        if let (Some(merge), true) = (merge, is_applied) {
            merge.settle(job.id);
        }
        Ok(is_applied)
    }

    /// A warning if `dir` has more folders than this number of jobs, which `DIR/*/stdout` would mix with their results.
    pub fn other_folders_warning(&self, jobs: usize) -> Option<String> {
        let dir = self.dir.as_ref()?;
        let folders = fs::read_dir(dir).ok()?.flatten().filter(|it| it.path().join("exit").exists());
        let visible = folders.filter(|it| !it.file_name().as_encoded_bytes().starts_with(b"."));
        let others = visible.count().checked_sub(jobs).filter(|others| *others > 0)?;
        let dir = dir.display();
        Some(format!("{dir} also has the folders of {others} other jobs, which are not part of these results"))
    }
}

/// The `--output` paths of a job. They are always below the current directory, whatever the master sends.
fn named_outputs(job: &JobRecord) -> Result<Vec<PathBuf>, NoNamedOutputs> {
    let spec = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default();
    let paths: Option<Vec<_>> = spec.outputs.iter().map(|path| unescape(path)?.to_path().ok()).collect();
    paths.filter(|paths| !paths.is_empty()).ok_or_else(|| NoNamedOutputs(job.view.job_id.clone()))
}
