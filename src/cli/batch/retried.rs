//! Saves the files of `--output` that a command has left unsaved because their jobs had failed, once a retry has succeeded.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_client::Client;
use mutirao_client::engine::saving::{Links, save_named};
use mutirao_client::files::merge::{Ended, Merge};
use mutirao_client::files::saved::Saved;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{JobRecord, JobStatus, Json};

use super::collect::print_report;
use super::{Batch, Outcome};
use crate::cli::exit;
use crate::cli::submit::files::Saving;

impl Batch {
    /// Returns the exit code.
    pub(super) fn save_retried(&self) -> Outcome<u8> {
        let postponed = Saved::postponed();
        let mut code = self.merge_retried()?;
        if postponed.is_empty() {
            return Ok(code);
        }
        let mut links = Links::default();
        let jobs = self.jobs(|status| status == JobStatus::Ok)?;
        let of_job = |job: &JobRecord| postponed.get(job.view.job_id.as_str());
        let mut places =
            Vec::from_iter(jobs.iter().filter_map(|(_, job)| of_job(job)).flatten().map(|unsaved| &unsaved.place));
        places.dedup();
        let saved = &Saved::new(Some(&self.name), places.into_iter().map(PathBuf::from), false);
        for (master, job) in &jobs {
            let Some(unsaved) = of_job(job) else { continue };
            let files = &Vec::from_iter(unsaved.iter().map(|unsaved| PathBuf::from(&unsaved.path)));
            let master = self.request.to.open_at(master);
            let view = Client::over(master.another()).status(&job.view.job_id, Duration::ZERO)?;
            let outputs = links.outputs_of(&master, &view.job_id, view.result.as_ref());
            // Only the jobs of `each` have a row.
            let outcome: io::Result<()> = match job.options.row {
                Some(_) => save_named(&outputs, files, saved),
                None => Saving { files, dir: None, inputs: None, saved }.save(&outputs, &view).map(drop),
            };
            if let Err(error) = outcome {
                code = exit::error(exit::FAILURE, format!("job {}: {error}", view.job_id));
            }
        }
        Ok(code)
    }

    /// The same for `--output .`.
    pub(super) fn merge_retried(&self) -> Outcome<u8> {
        let mut code = exit::OK;
        let mut merges = Merge::earlier().peekable();
        if merges.peek().is_none() {
            return Ok(code);
        }
        let mut links = Links::default();
        let jobs = self.jobs(|status| status == JobStatus::Ok)?;
        let saved = Saved::new(Some(&self.name), [PathBuf::from(".")], false);
        for merge in merges {
            for (master, job) in jobs.iter().filter(|(_, job)| merge.awaits(&job.view.job_id)) {
                let id = &job.view.job_id;
                let master = self.request.to.open_at(master);
                let view = Client::over(master.another()).status(id, Duration::ZERO)?;
                let outputs = &links.outputs_of(&master, id, view.result.as_ref());
                let line = &job.params.as_ref().map(CommandSpec::parse).unwrap_or_default().command.join(" ");
                if let Err(error) = merge.apply(&Ended { id, is_ok: true, line, outputs }, &saved) {
                    code = exit::error(exit::FAILURE, format!("job {id}: {error}"));
                }
            }
            code = code.max(print_report(&merge, &self.name));
        }
        Ok(code)
    }
}

/// Says how to get the files of `--output`, if any of these retried jobs has some.
pub(crate) fn note_unsaved<'a>(mut jobs: impl Iterator<Item = &'a JobRecord>) {
    let has_outputs = |params: &Json| {
        let spec = CommandSpec::parse(params);
        !spec.outputs.is_empty() || !spec.optional_outputs.is_empty()
    };
    if let Some(job) = jobs.find(|job| job.params.as_ref().is_some_and(has_outputs)) {
        let for_all = job.options.batch.as_ref().map(|batch| {
            format!("`{PROGRAM} batch retry {batch} --wait` in the directory where you saw the jobs fail, or by ")
        });
        eprintln!(
            "note: the files of --output stay old until they are saved by {}`{PROGRAM} job show {} --wait --output \
             PATH`",
            for_all.unwrap_or_default(),
            job.view.job_id
        );
    }
}
