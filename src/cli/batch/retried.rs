//! Saves the outputs that earlier commands have left unsaved, without printing the jobs: after a retry, and for the
//! jobs of `mutirao submit`.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::Client;
use mutirao_client::engine::saving::FileLinkPools;
use mutirao_client::files::pending::{PendingJob, PendingOutputs};
use mutirao_client::outside::ResultCheck;
use mutirao_client::transaction::Transaction;
use mutirao_client::user_files::undo::is_running;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{Address, BatchName, JobId, JobRecord, JobStatus};

use super::BatchArgs;
use super::printer::print_report;
use crate::cli::exit;
use crate::cli::node_args::ToArgs;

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
        self.save_pending(
            |status| status == JobStatus::Ok,
            |job| {
                pending.includes_undone = retried.contains(&job.view.job_id);
                pending.of_job(job)
            },
        )
    }

    /// Saves what `pending_of` names for each job whose status `is_wanted`, and returns the exit code.
    pub(super) fn save_pending(
        &self,
        is_wanted: fn(JobStatus) -> bool,
        pending_of: impl FnMut(&JobRecord) -> PendingJob,
    ) -> CliResult {
        save_jobs(&self.request.to, &self.name, &self.jobs(is_wanted)?, &self.check, pending_of)
    }
}

/// Saves what `pending_of` names for these ended jobs of a batch, each with its master. Returns the exit code.
pub(crate) fn save_jobs(
    to: &ToArgs,
    batch: &BatchName,
    jobs: &[(Address, JobRecord)],
    check: &ResultCheck,
    mut pending_of: impl FnMut(&JobRecord) -> PendingJob,
) -> CliResult {
    let pending = jobs.iter().map(|(_, job)| (job.view.job_id.clone(), pending_of(job)));
    let pending = pending.filter(|(_, pending)| !pending.is_empty()).collect();
    let transaction = Transaction::later(batch, pending, None, false)?;
    let mut links = FileLinkPools::default();
    let mut code = exit::OK;
    for (master, job) in jobs.iter().filter(|(_, job)| transaction.pending_of(&job.view.job_id).is_some()) {
        let id = &job.view.job_id;
        let master = to.open_at(master);
        let mut view = Client::from_connection(master.duplicate()).status(id, Duration::ZERO)?;
        check.add_record(job);
        // The command that shows the job says why.
        if view.status == JobStatus::Ok && check.apply(&master, &mut view) {
            code = exit::FAILURE;
            continue;
        }
        // A job that has never run has no files.
        if view.status != JobStatus::Ok && view.result.is_none() {
            continue;
        }
        let outputs = links.outputs_of(&master, id, view.result.as_ref());
        if let Err(error) = transaction.apply_pending(job, &view, &outputs) {
            code = CommandError::from(format!("job {id}: {error}")).report();
        }
    }
    transaction.close();
    Ok(code.max(print_report(transaction.report_merges(batch))))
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
