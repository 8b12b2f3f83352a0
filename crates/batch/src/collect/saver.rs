//! Decides where the files of a finished job go.
//!
//! *Named* outputs are the paths of `--output`. A *merge* applies all of a job's changes to the user's directory, for
//! `--output .`. Both are *postponed* if the job fails or was submitted with `--detach`: a later command in the same
//! directory then finds them in the client's records.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use crossbeam_channel::Receiver;
use mutirao_client::command_result::{command_text, runs_command};
use mutirao_client::engine::saving::{JobDescription, save_folder, save_named};
use mutirao_client::files::edits::EditTracker;
use mutirao_client::files::merge::{JobToMerge, OutputMerge};
use mutirao_client::files::outputs::JobOutputs;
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
    /// Whether earlier commands submitted the jobs. A merge then applies only to those jobs that it still awaits.
    pub is_later: bool,
}

impl JobSaver {
    /// A saver for jobs that earlier commands submitted. `destinations` are the `output_dirs` of [`SavedOutputs::new`].
    pub fn later(batch: &BatchName, destinations: Vec<PathBuf>, merges: Vec<Arc<OutputMerge>>) -> JobSaver {
        let saved = SavedOutputs::new(Some(batch), destinations, false);
        let edits = EditTracker::with_unsaved_jobs().into_iter().map(Arc::new).collect();
        JobSaver { saved, dir: None, merges, edits, expects_files: true, is_later: true }
    }

    /// Plans the collection of jobs that earlier commands submitted, and returns them ready to be awaited. With
    /// `saves_all`, every named output is saved, and not only the postponed ones.
    pub fn for_results(
        batch: &BatchName,
        all: Vec<JobRecord>,
        dir: Option<&Path>,
        saves_all: bool,
    ) -> Result<(JobSaver, Receiver<(JobId, JobDescription)>), NoNamedOutputs> {
        // With `--output-dir`, save the `--output` paths only on request: the user expects no files outside that
        // directory.
        let saves = saves_all || dir.is_none();
        let awaits_any = |merge: &OutputMerge| saves && all.iter().any(|job| merge.awaits(&job.view.job_id));
        let merges = Vec::from_iter(OutputMerge::load_unfinished().filter(awaits_any).map(Arc::new));
        let mut postponed = SavedOutputs::postponed();
        let mut destinations =
            Vec::from_iter(dir.or((!merges.is_empty()).then_some(Path::new("."))).map(Path::to_owned));
        let (add, jobs) = crossbeam_channel::unbounded();
        for job in all {
            let outputs = match postponed.remove(job.view.job_id.as_str()) {
                // Only jobs submitted by `node each` have an input row.
                Some(unsaved) if saves && job.options.row.is_some() => {
                    destinations.extend(unsaved.iter().map(|unsaved| PathBuf::from(&unsaved.output_dir)));
                    unsaved.into_iter().map(|unsaved| unsaved.path.into()).collect()
                }
                _ if saves_all && merges.is_empty() => named_outputs(&job)?,
                _ => Vec::new(),
            };
            let text = command_text(&job);
            let work = JobDescription { text, is_shell: runs_command(&job.view), has_files: true, outputs };
            add.send((job.view.job_id, work)).expect("the receiver is still here");
        }
        destinations.sort();
        destinations.dedup();
        let expects_files = saves_all || !destinations.is_empty();
        let dir = dir.map(Path::to_owned);
        Ok((JobSaver { dir, expects_files, ..JobSaver::later(batch, destinations, merges) }, jobs))
    }

    /// Whether the user has given a destination for files of this job.
    pub(super) fn wants(&self, job: &FinishedJob<'_>) -> bool {
        self.dir.is_some() || !self.merges.is_empty() || !job.info.outputs.is_empty()
    }

    /// Whether this job was skipped because an earlier run already applied its edits.
    pub fn is_skipped(&self, job: &JobId) -> bool {
        self.edits.iter().any(|edits| edits.is_skipped(job))
    }

    /// Saves a job's files at all destinations. Returns false if [`JobSaver::apply`] does.
    pub(super) fn save(&self, job: &FinishedJob<'_>, outputs: &JobOutputs) -> io::Result<bool> {
        let saved = &self.saved.for_job(job.id);
        let is_applied = if self.is_skipped(job.id) {
            job.info.outputs.iter().for_each(|path| saved.protect(path));
            Ok(true)
        } else if job.info.outputs.is_empty() && self.merges.is_empty() {
            Ok(true)
        } else {
            let ended = JobToMerge { id: job.id, is_ok: job.status.is_ok(), line: &job.info.text, outputs };
            self.apply(&ended, saved, || save_named(outputs, &job.info.outputs, saved))
        };
        let in_folder = self.dir.as_ref().map_or(Ok(()), |dir| save_folder(job, outputs, dir, saved));
        is_applied.and_then(|is_applied| in_folder.map(|()| is_applied))
    }

    /// Merges a job's changes, saves its named outputs with `save_named`, and records its in-place edits. `saved` must
    /// be [`SavedOutputs::for_job`]. Returns false if the job has failed or cannot be merged.
    pub fn apply(
        &self,
        job: &JobToMerge<'_>,
        saved: &SavedOutputs,
        save_named: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<bool> {
        let edited = EditTracker::record(self.edits.iter().map(Arc::as_ref), (job.id, job.line), saved, || {
            let merge = self.merges.iter().find(|merge| !self.is_later || merge.awaits(job.id));
            // Without a merge, save the named outputs only if the job succeeded, so that a failed job's outputs cannot
            // replace good files.
            let edited = merge.map_or(Ok(job.is_ok.then(Vec::new)), |merge| merge.apply(job, saved))?;
            edited.map(|edited| save_named().map(|()| edited)).transpose()
        });
        Ok(edited?.is_some())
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
