//! After a successful retry, saves the `--output` files that were not saved when their jobs first failed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mutirao_batch::collect::JobSaver;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::Client;
use mutirao_client::engine::saving::{FileLinkPools, save_named};
use mutirao_client::files::merge::{JobToMerge, OutputMerge};
use mutirao_client::files::saved::SavedOutputs;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{JobRecord, JobStatus, Json};

use super::BatchArgs;
use super::printer::print_report;
use crate::cli::exit;
use crate::cli::submit::files::OutputSaver;

impl BatchArgs {
    /// Saves the postponed outputs of jobs that have now succeeded, and returns the exit code.
    pub(super) fn save_retried(&self) -> CliResult {
        let postponed = SavedOutputs::postponed();
        let merges = Vec::from_iter(OutputMerge::load_unfinished().map(Arc::new));
        if postponed.is_empty() && merges.is_empty() {
            return Ok(exit::OK);
        }
        let merge_of = |job: &JobRecord| merges.iter().find(|merge| merge.awaits(&job.view.job_id));
        let unsaved_of = |job: &JobRecord| postponed.get(job.view.job_id.as_str()).map_or(&[][..], Vec::as_slice);
        let mut jobs = self.jobs(|status| status == JobStatus::Ok)?;
        jobs.retain(|(_, job)| merge_of(job).is_some() || !unsaved_of(job).is_empty());
        let mut destinations =
            Vec::from_iter(jobs.iter().flat_map(|(_, job)| unsaved_of(job)).map(|it| PathBuf::from(&it.output_dir)));
        destinations.extend(jobs.iter().any(|(_, job)| merge_of(job).is_some()).then(|| PathBuf::from(".")));
        destinations.dedup();
        let saver = JobSaver::later(&self.name, destinations, merges.clone());
        let mut links = FileLinkPools::default();
        let mut code = exit::OK;
        for (master, job) in &jobs {
            let id = &job.view.job_id;
            let saved = &saver.saved.for_job(id);
            let master = self.request.to.open_at(master);
            let view = Client::from_connection(master.duplicate()).status(id, Duration::ZERO)?;
            let outputs = &links.outputs_of(&master, id, view.result.as_ref());
            let command = job.params.as_ref().map(CommandSpec::parse).unwrap_or_default().command;
            let line = command.last().map_or("", String::as_str);
            let files = &Vec::from_iter(unsaved_of(job).iter().map(|unsaved| PathBuf::from(&unsaved.path)));
            // Only jobs submitted by `node each` have an input row.
            let save = || match job.options.row {
                Some(_) => save_named(outputs, files, saved),
                None => {
                    OutputSaver { files, dir: None, inputs: None, saved, edits: None }.save(outputs, &view).map(drop)
                }
            };
            if let Err(error) = saver.apply(&JobToMerge { id, is_ok: true, line, outputs }, saved, save) {
                code = CommandError::from(format!("job {id}: {error}")).report();
            }
        }
        saver.saved.report();
        Ok(merges.iter().map(|merge| print_report(merge.report(self.name.as_str()))).fold(code, u8::max))
    }
}

/// Prints a note on how to fetch the `--output` files, if any of the retried jobs has them.
pub(crate) fn note_unsaved<'a>(mut jobs: impl Iterator<Item = &'a JobRecord>) {
    let has_outputs = |params: &Json| {
        let spec = CommandSpec::parse(params);
        !spec.outputs.is_empty() || !spec.optional_outputs.is_empty()
    };
    if let Some(job) = jobs.find(|job| job.params.as_ref().is_some_and(has_outputs)) {
        let for_all = job.options.batch.as_ref().map(|batch| {
            format!(
                "`{PROGRAM} batch retry {batch} --wait` (run in the directory of the command that reported the \
                 failures), or by "
            )
        });
        eprintln!(
            "note: your --output files are not updated until they are saved by {}`{PROGRAM} job show {} --wait --output \
             PATH`",
            for_all.unwrap_or_default(),
            job.view.job_id
        );
    }
}
