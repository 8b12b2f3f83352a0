//! Code shared by `mutirao job retry` and `mutirao batch retry`: the options that modify retried jobs, and the notes
//! about files that stay unchanged.

use std::path::PathBuf;

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_client::ask::job_line;
use mutirao_client::batches::jobs_of;
use mutirao_client::command_result::runs_command;
use mutirao_client::files::amend::amend;
use mutirao_client::files::{format_paths, is_dash};
use mutirao_client::project::Project;
use mutirao_client::retry::{RetriedJob, outdated_by_retry, request, retry};
use mutirao_client::user_files::undo::LogSubject;
use mutirao_client::waiting::record_of;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSummary;
use mutirao_wire::{Address, ErrorCode, JobRecord, JobRef, JobStatus, RetryOptions, RetryRequest};

use super::change::{BulkChange, change_at};
use super::show::status_of;
use crate::cli::batch::retried::note_unsaved;
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::CommandOutput;
use crate::cli::submit::files::ExcludeArgs;
use crate::cli::submit::project::{InProject, locate};
use crate::cli::submit::table_args::TableArgs;

/// How jobs are changed before they run again.
#[derive(Args, Debug)]
pub(crate) struct RetryArgs {
    /// Also retry cancelled jobs
    #[arg(long)]
    cancelled: bool,

    #[command(flatten)]
    table: Box<TableArgs<true>>,

    /// Replace this input file or directory; other inputs are unchanged; can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Files", value_parser = crate::cli::path::parser())]
    input: Vec<PathBuf>,

    #[command(flatten)]
    exclude: ExcludeArgs,
}

impl RetryArgs {
    /// The clap ids of the retry options.
    pub(super) fn ids() -> impl Iterator<Item = &'static str> {
        ["cancelled"].into_iter().chain(RetryOptions::rows().map(|option| option.flag)).chain(["input"])
    }

    fn options(&self, cancelled: bool) -> RetryOptions {
        let changes = RetryOptions::towards(&self.table.job).expect("the parser has checked the ranges");
        RetryOptions { cancelled, ..changes }
    }

    /// The paths of `--input`, as they must be written in the root of the jobs' project.
    fn inputs_in(&self, project: Option<&Project>) -> Vec<PathBuf> {
        self.input.iter().map(|path| locate(project, path)).collect()
    }

    /// Retries one job, and prints its new status.
    pub(super) fn retry_one(&self, job: &JobRef, request: &RequestArgs) -> CliResult {
        let mut master = request.to.open();
        let record = match job {
            JobRef::Id(id) if !self.input.is_empty() => record_of(&mut master, id, Default::default()),
            _ => None,
        };
        let root = record.as_ref().and_then(project_of);
        let project = root.as_ref().and_then(InProject::get);
        let exclusions = self.exclude.exclusions(master.duplicate(), None, project)?;
        match retry(&mut master, job, &self.options(self.cancelled), &self.inputs_in(project), &exclusions) {
            Ok(RetriedJob { line, job, before }) => {
                note_unsaved(before.iter(), false);
                self.note_unchanged_files(before.iter());
                self.warn_of_outdated_jobs(&request.to, &Vec::from_iter(&before), project);
                let style = request.style();
                Ok(CommandOutput::answer(Ok((vec![line], &job)), style, |job| job_line(job, style.terminal)).print())
            }
            Err(error) if error.is_code(&ErrorCode::WrongState) && !self.cancelled => {
                let hint = match status_of(&mut master, job).map(|job| job.status) {
                    Ok(JobStatus::Cancelled) => "; to run it anyway, add --cancelled",
                    Ok(status) if !status.is_ended() => {
                        &format!("; `{PROGRAM} batch set BATCH` changes the time limit or priority of unfinished jobs")
                    }
                    _ => "",
                };
                Err(format!("{error}{hint}").into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Retries these ended jobs, each at its master. Jobs that have changed in the meantime are skipped.
    pub(crate) fn retry_many(&self, to: &ToArgs, mut jobs: Vec<(Address, JobRecord)>) -> BulkChange {
        let left_out = jobs.extract_if(.., |(_, job)| is_cancelled(job) && !self.cancelled).count();
        if left_out > 0 {
            eprintln!("note: cancelled jobs were skipped ({left_out}); --cancelled retries them too");
        }
        self.note_unchanged_files(jobs.iter().map(|(_, job)| job));
        let root = jobs.first().and_then(|(_, job)| project_of(job));
        let project = root.as_ref().and_then(InProject::get);
        self.warn_of_outdated_jobs(to, &Vec::from_iter(jobs.iter().map(|(_, job)| job)), project);
        BulkChange::per_master(jobs, |master, jobs, count| self.retry_at(to, master, &jobs, project, count))
    }

    /// Refuses `--input -`, because standard input can be read only once.
    pub(super) fn check_for_several(&self) -> Result<(), &'static str> {
        if self.input.iter().any(|path| is_dash(path)) {
            return Err("--input - is only for a single job; expected a file or a directory");
        }
        Ok(())
    }

    fn retry_at(
        &self,
        to: &ToArgs,
        master: &Address,
        jobs: &[JobRecord],
        project: Option<&Project>,
        count: &mut u64,
    ) -> Result<(), String> {
        self.check_for_several()?;
        let mut retries = Vec::from_iter(jobs.iter().map(|job| RetryRequest {
            job: JobRef::Id(job.view.job_id.clone()),
            options: self.options(is_cancelled(job)),
            files: None,
            lab_only: false,
        }));
        let mut connection = to.open_at(master);
        let exclusions = self.exclude.exclusions(connection.duplicate(), None, project)?;
        let upload = || amend(&mut connection, &self.inputs_in(project), &exclusions, jobs.iter().zip(&mut retries));
        let _hold = (!self.input.is_empty()).then(upload).transpose().map_err(|error| format!("--input: {error}"))?;
        change_at(to, master, &Vec::from_iter(retries.into_iter().map(request)), count)
    }

    /// Warns if successful jobs of the batch have used the inputs that are replaced for these `retried` ones.
    fn warn_of_outdated_jobs(&self, to: &ToArgs, retried: &[&JobRecord], project: Option<&Project>) {
        let Some(batch) = retried.first().and_then(|job| job.options.batch.as_ref()) else { return };
        if self.input.is_empty() {
            return;
        }
        let Ok(all) = jobs_of(&to.open(), batch) else { return };
        let succeeded = all.found.iter().map(|(_, job)| job).filter(|job| job.view.status == JobStatus::Ok);
        if let (count @ 1.., paths) = outdated_by_retry(&self.inputs_in(project), succeeded) {
            eprintln!(
                "warning: {count} successful jobs keep the results that they got from the earlier version of {}. To \
                 redo them too, type `{PROGRAM} batch undo {batch}` and repeat the original command",
                format_paths(paths)
            );
        }
    }

    fn note_unchanged_files<'a>(&self, mut jobs: impl Iterator<Item = &'a JobRecord>) {
        if self.input.is_empty() {
            // Job records do not say whether a job has input files. Assume that it has some, unless it is a command
            // that sets its own working directory (`dir`).
            if jobs.any(|job| {
                !runs_command(&job.view) || job.params.as_ref().is_none_or(|it| !CommandSummary::of(it).specifies_dir)
            }) {
                eprintln!(
                    "note: a retry uses the input files that were sent before, if any; to send an edited one, add --input PATH"
                );
            }
        } else if jobs.any(|job| job.options.checkpoint.is_some()) {
            eprintln!(
                "note: jobs with a checkpoint resume from it, unless they had changed one of the replaced inputs"
            );
        }
    }
}

/// Changes to the root of the job's project, if it has one here.
fn project_of(job: &JobRecord) -> Option<InProject> {
    Some(InProject::of(LogSubject::Batch(job.options.batch.as_ref()?.as_str())))
}

fn is_cancelled(job: &JobRecord) -> bool {
    job.view.status == JobStatus::Cancelled
}
