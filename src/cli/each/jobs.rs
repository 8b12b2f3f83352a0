//! Builds a job for each input of `mutirao each`. Errors are user errors in the command or the input, and say which
//! input is affected.

use std::io;
use std::path::PathBuf;

use mutirao_batch::inputs::EachInput;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::naming::name_in_job;
use mutirao_client::engine::written_twice::WrittenTwice;
use mutirao_client::engine::{BatchPlan, JobDraft};
use mutirao_client::transaction::{Decision, Transaction};
use mutirao_files::listing::escape;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::project::ProjectSpec;
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::{BatchName, JobOptions, MAX_JSON_BYTES, Submit};

use super::EachArgs;
use super::files::BatchPaths;
use super::outputs::InputInfo;
use super::resume::values_of;
use crate::cli::submit::progress::unsent;
use crate::cli::submit::project::ProjectJobs;

/// The settings shared by all jobs of the batch.
pub(super) struct JobTemplate<'a> {
    pub(super) args: &'a EachArgs,
    pub(super) dir: Option<String>,
    pub(super) paths: BatchPaths,
    options: JobOptions,
    written_twice: WrittenTwice,
}

impl<'a> JobTemplate<'a> {
    pub(super) fn new(args: &'a EachArgs, dir: Option<String>, paths: BatchPaths, plan: &BatchPlan) -> JobTemplate<'a> {
        JobTemplate { args, dir, paths, options: plan.options().clone(), written_twice: WrittenTwice::default() }
    }

    /// Checks the first input for errors that every job would have.
    pub(super) fn check_first(&mut self, input: &EachInput) -> CliResult<Submit> {
        let input_error = |what: String| unsent(format!("input {}: {what}", input.number));
        let mut submit = self.submit(input).map_err(input_error)?;
        let mut options = self.options.clone();
        self.project_of(&submit).map_err(input_error)?;
        let setup = self.setup();
        let command = CommandOptions { env: &self.args.job.env, setup: setup.as_ref(), ..CommandOptions::default() };
        command.apply(&mut submit, &mut options).map_err(|error| input_error(error.into()))?;
        self.written_twice = WrittenTwice::find(&self.args.request.to.open(), &self.options, &self.args.files.input);
        self.written_twice.check(&submit.params)?;
        let datasets = self.paths.datasets_of(input).map_err(unsent)?;
        let command = CommandOptions { datasets: Some(&datasets), ..CommandOptions::default() };
        command.apply(&mut submit, &mut options).map_err(unsent)?;
        Ok(submit)
    }

    pub(super) fn name_batch(&mut self, plan: &mut BatchPlan) -> CliResult<BatchName> {
        let batch = plan.name_batch("each").ok_or_else(|| {
            CommandError::from("the saved progress of this run is damaged").with_hint("add --again to start over")
        })?;
        self.options.batch = Some(batch.clone());
        Ok(batch)
    }

    /// Builds the job for an input. Also returns the suffix of the job's idempotency key, and the data needed to show
    /// its result. Call it once per input.
    pub(super) fn job(
        &mut self,
        input: EachInput,
        transaction: &Transaction,
    ) -> Result<(JobDraft, String, InputInfo), String> {
        let input_error = |what: String| format!("input {}: {what}", input.number);
        let mut draft = JobDraft::new(self.submit(&input).map_err(input_error)?, self.options.clone());
        let files = self.paths.files_of(&input);
        let own = self.paths.claim_outputs(&input, &files.outputs).and_then(|()| self.paths.own_inputs(&input));
        let job = match transaction
            .decide(&files, own.map_err(io::Error::other))
            .map_err(|error| input_error(error.to_string()))?
        {
            Decision::Run(job) => job,
            Decision::Keep(earlier) => {
                draft.done_by = Some(earlier);
                return Ok(self.complete(draft, input.number.to_string(), input, &files.outputs));
            }
        };
        let datasets = self.paths.datasets_of(&input).map_err(input_error)?;
        let take = self.paths.take_of(&input).map_err(input_error)?;
        self.written_twice.check(&draft.submit.params).map_err(|error| input_error(error.to_string()))?;
        let setup = self.setup();
        let project = self.project_of(&draft.submit).map_err(input_error)?;
        let command = CommandOptions {
            env: &self.args.job.env,
            inherited: self.args.job.inherited.as_ref(),
            setup: setup.as_ref(),
            checkpoints: &self.paths.checkpoints_of(&input).map_err(input_error)?,
            datasets: Some(&datasets),
            conda: self.args.job.bundle.as_deref(),
            project: project.as_ref(),
            plain: self.args.job.plain,
            has_files: self.paths.transfers_files,
        };
        command.apply(&mut draft.submit, &mut draft.options).map_err(|error| input_error(error.into()))?;
        if let Some(after) = &mut draft.options.after {
            after.take = take;
        }
        let key_suffix = job.complete(&mut draft, &self.paths.shared_paths());
        let key_suffix = key_suffix.map_err(|error| input_error(error.to_string()))?;
        Ok(self.complete(draft, key_suffix, input, &files.outputs))
    }

    fn complete(
        &self,
        mut draft: JobDraft,
        key_suffix: String,
        input: EachInput,
        outputs: &[PathBuf],
    ) -> (JobDraft, String, InputInfo) {
        draft.input = Some(values_of(&input).to_owned());
        let labels = (self.args.tag(&input), input.row.as_str().to_owned());
        draft.options.row = Some(input.row);
        let outputs = outputs.iter().map(|path| path.as_os_str().as_encoded_bytes().to_vec()).collect();
        (draft, key_suffix, (input.number, input.line, outputs, labels))
    }

    fn project_of(&mut self, job: &Submit) -> Result<Option<ProjectSpec>, String> {
        let describe = |jobs: &mut ProjectJobs| jobs.spec_for(&CommandSpec::parse(&job.params), &self.args.job.env);
        self.paths.project_jobs.as_mut().map(describe).transpose().map_err(|error| error.to_string())
    }

    fn setup(&self) -> Option<SetupSpec> {
        self.args.job.setup(self.args.shell())
    }

    /// Builds the basic job for an input, before [`CommandOptions`] are applied.
    fn submit(&self, input: &EachInput) -> Result<Submit, String> {
        // Name the shell explicitly. With the spec's `line` field, a worker on another system would use a shell that
        // quotes differently.
        let words = self.args.shell().words().iter().copied().chain([input.line.as_str()]);
        let mut spec = CommandSpec::new(words.map(str::to_owned).collect());
        if let (None, Some(shell)) = (self.args.shell, self.args.job.inherited_shell()) {
            shell.clone_into(&mut spec.command[0]);
        }
        spec.dir.clone_from(&self.dir);
        spec.outputs = self.paths.expected_outputs(input)?;
        spec.in_place = self.paths.in_place_outputs(input).iter().map(|path| escape(&name_in_job(path))).collect();
        let mut submit = self.args.job.defaults(&"shell.run".parse().expect("it is a valid target"));
        submit.params = spec.to_params();
        let length = submit.params.as_str().len();
        if length > MAX_JSON_BYTES {
            return Err(format!("the command is too long ({length} bytes); expected at most {MAX_JSON_BYTES}"));
        }
        Ok(submit)
    }
}
