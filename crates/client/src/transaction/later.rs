//! A [`Transaction`] for jobs that earlier commands have submitted, and whose files they have not saved.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mutirao_files::listing::unescape;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{BatchName, JobId, JobRecord, JobStatus, JobView};

use super::{NamedOutputs, RunFiles, Transaction};
use crate::command_result::{command_text, runs_command};
use crate::engine::saving::{JobDescription, make_dir, save_named};
use crate::files::edits::EditTracker;
use crate::files::merge::JobToMerge;
use crate::files::outputs::JobOutputs;
use crate::files::pending::PendingJob;
use crate::files::saved::SavedOutputs;

/// All named outputs were to be saved, but this job has none.
#[derive(Debug, thiserror::Error)]
#[error("job {0} names no files with --output, so nothing was saved; --output-dir DIR saves all files")]
pub struct NoNamedOutputs(JobId);

impl Transaction {
    /// Continues the runs that have left these outputs `pending`, and rolls back what a killed one was saving. Each job
    /// also gets a folder in `folders_in`. With `saves_all`, every named output is saved, and not only the pending ones.
    pub fn later(
        batch: &BatchName,
        pending: HashMap<JobId, PendingJob>,
        folders_in: Option<&Path>,
        saves_all: bool,
    ) -> io::Result<Transaction> {
        let folders_in = folders_in.map(Path::to_owned);
        let destinations =
            BTreeSet::from_iter(pending.values().flat_map(|job| &job.output_dirs).chain(&folders_in).cloned());
        let expects_files = saves_all || !destinations.is_empty();
        let saved = SavedOutputs::new(Some(batch), destinations, false);
        let edits = if pending.is_empty() { Vec::new() } else { EditTracker::unfinished(&saved) };
        let mut merges = Vec::from_iter(pending.values().filter_map(|job| job.merge.clone()));
        merges.sort_by_key(Arc::as_ptr);
        merges.dedup_by_key(|merge| Arc::as_ptr(merge));
        folders_in.iter().try_for_each(|dir| make_dir(dir, &saved))?;
        Ok(Transaction {
            run: Arc::new(RunFiles { folders_in, ..RunFiles::default() }),
            saved,
            merges,
            edits: edits.into_iter().map(Arc::new).collect(),
            expects_files,
            pending: Some(Arc::new(pending)),
            ..Transaction::default()
        })
    }

    /// What an earlier command has left to save of this job.
    pub fn pending_of(&self, job: &JobId) -> Option<&PendingJob> {
        self.pending.as_ref()?.get(job)
    }

    /// Describes a job for [`Transaction::apply`]. `saves_all` is as in [`Transaction::later`].
    pub fn describe(&self, job: &JobRecord, saves_all: bool) -> Result<JobDescription, NoNamedOutputs> {
        let outputs = match self.pending_of(&job.view.job_id) {
            Some(pending) if !pending.files.is_empty() => pending.files.clone(),
            _ if saves_all && !self.merges() => named_outputs(job)?,
            _ => Vec::new(),
        };
        Ok(JobDescription {
            text: command_text(job),
            row: job.options.row.as_ref().map(|row| row.as_str().to_owned()),
            sees_edits: job.params.as_ref().is_some_and(|params| CommandSpec::parse(params).dir.is_some()),
            is_shell: runs_command(&job.view),
            has_files: true,
            outputs,
        })
    }

    /// Saves what is pending of a job that has ended, by the rules of the command that has submitted it. `view` has its
    /// result.
    pub fn apply_pending(&self, job: &JobRecord, view: &JobView, outputs: &JobOutputs) -> io::Result<()> {
        let id = &view.job_id;
        let Some(PendingJob { files, dir, run, .. }) = self.pending_of(id) else { return Ok(()) };
        let mut saved = self.saved.for_job(id);
        saved.earlier_run.clone_from(run);
        let command = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default().command;
        // Only the jobs of `each` have an input row.
        if job.options.row.is_none() {
            let named = NamedOutputs { files, dir: dir.as_deref() };
            return self.apply_to(&named, view, &command.join(" "), outputs, &saved).map(drop);
        }
        let line = command.last().map_or("", String::as_str);
        let ended = JobToMerge { id, is_ok: view.status == JobStatus::Ok, line, outputs };
        self.apply_with(&ended, files, &saved, || save_named(outputs, files, &saved)).map(drop)
    }
}

/// The `--output` paths of a job. They are always below the current directory, whatever the master sends.
fn named_outputs(job: &JobRecord) -> Result<Vec<PathBuf>, NoNamedOutputs> {
    let spec = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default();
    let paths: Option<Vec<_>> = spec.outputs.iter().map(|path| unescape(path)?.to_path().ok()).collect();
    paths.filter(|paths| !paths.is_empty()).ok_or_else(|| NoNamedOutputs(job.view.job_id.clone()))
}
