//! Saves the outputs that earlier commands have left unsaved, without printing the jobs: after a retry, and for the
//! jobs of `mutirao submit`.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

use mutirao_batch::collect::JobSaver;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::Client;
use mutirao_client::engine::saving::{FileLinkPools, save_named};
use mutirao_client::files::merge::JobToMerge;
use mutirao_client::files::pending::{PendingJob, PendingOutputs};
use mutirao_client::user_files::undo::is_running;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{JobId, JobRecord, JobStatus};

use super::BatchArgs;
use super::printer::print_report;
use crate::cli::exit;
use crate::cli::submit::files::OutputSaver;

impl BatchArgs {
    /// Saves the pending outputs of jobs that have now succeeded, and returns the exit code.
    pub(super) fn save_retried(&self, retried: &HashSet<JobId>) -> CliResult {
        let mut pending = PendingOutputs::of(Path::new("."));
        // A command that still waits for its jobs saves their files itself.
        pending.skips_interrupted = is_running(self.name.as_str(), Path::new("."));
        if pending.is_empty() {
            return Ok(exit::OK);
        }
        // Of a run that was undone, only the jobs that were retried are saved.
        self.save_succeeded(|job| {
            pending.includes_undone = retried.contains(&job.view.job_id);
            pending.of_job(job)
        })
    }

    /// Saves what `pending_of` names for each successful job, and returns the exit code.
    pub(super) fn save_succeeded(&self, mut pending_of: impl FnMut(&JobRecord) -> PendingJob) -> CliResult {
        let jobs = self.jobs(|status| status == JobStatus::Ok)?;
        let pending = jobs.iter().map(|(_, job)| (job.view.job_id.clone(), pending_of(job)));
        let pending: HashMap<JobId, PendingJob> = pending.filter(|(_, pending)| !pending.is_empty()).collect();
        let saver = JobSaver::later(&self.name, pending, None);
        let mut links = FileLinkPools::default();
        let mut code = exit::OK;
        for (master, job) in &jobs {
            let id = &job.view.job_id;
            let Some(PendingJob { files, dir, run, .. }) = saver.pending_of(id) else { continue };
            let mut saved = saver.saved.for_job(id);
            saved.earlier_run.clone_from(run);
            let saved = &saved;
            let master = self.request.to.open_at(master);
            let view = Client::from_connection(master.duplicate()).status(id, Duration::ZERO)?;
            let outputs = &links.outputs_of(&master, id, view.result.as_ref());
            let command = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default().command;
            let line = command.last().map_or("", String::as_str);
            // Only jobs submitted by `mutirao each` have an input row.
            let save = || match job.options.row {
                Some(_) => save_named(outputs, files, saved),
                None => OutputSaver::new(files, dir.as_deref(), saved).save(outputs, &view).map(drop),
            };
            if let Err(error) = saver.apply(&JobToMerge { id, is_ok: true, line, outputs }, files, saved, save) {
                code = CommandError::from(format!("job {id}: {error}")).report();
            }
        }
        saver.saved.report();
        Ok(saver.merges.iter().map(|merge| print_report(merge.report(self.name.as_str()))).fold(code, u8::max))
    }
}

/// Whether the job was submitted with `--output`.
pub(super) fn names_outputs(job: &JobRecord) -> bool {
    let spec = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default();
    !spec.outputs.is_empty() || !spec.optional_outputs.is_empty()
}

/// Prints a note on how to save the `--output` files, if any of the retried jobs has them. `saves_here` means that this
/// command saves those that belong in the current directory.
pub(crate) fn note_unsaved<'a>(mut jobs: impl Iterator<Item = &'a JobRecord>, saves_here: bool) {
    let Some(job) = jobs.find(|job| names_outputs(job)) else { return };
    let mut here = PendingOutputs::of(Path::new("."));
    here.includes_undone = true;
    if saves_here && !here.of_job(job).is_empty() {
        return;
    }
    let command = match &job.options.batch {
        Some(batch) => format!("in the directory where the run started: {PROGRAM} batch results {batch} --wait"),
        None => format!("this: {PROGRAM} job show {} --wait --output PATH", job.view.job_id),
    };
    eprintln!("note: to save the output files, run {command}");
}
