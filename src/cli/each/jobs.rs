//! Builds a job for each input of `mutirao each`. Errors are user errors in the command or the input, and say which
//! input is affected.

use mutirao_batch::inputs::EachInput;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::written_twice::WrittenTwice;
use mutirao_client::engine::{BatchPlan, JobDraft};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::project::ProjectSpec;
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::{BatchName, JobOptions, MAX_JSON_BYTES, Submit};
use uuid::Uuid;

use super::EachArgs;
use super::files::{BatchPaths, EachJobFiles};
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
    pub(super) fn new(args: &'a EachArgs, paths: BatchPaths, plan: &BatchPlan) -> CliResult<JobTemplate<'a>> {
        let dir = args.directory(&paths)?;
        Ok(JobTemplate { args, dir, paths, options: plan.options.clone(), written_twice: WrittenTwice::default() })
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

    /// Determines the batch name. Without `--batch`, it is derived from the run id, so that resuming the run uses the
    /// same batch.
    pub(super) fn name_batch(&mut self, plan: &mut BatchPlan) -> CliResult<BatchName> {
        let batch = plan.options.batch.take().or(BatchName::new(format!("each-{}", plan.record.short_id())));
        let batch = batch.ok_or_else(|| {
            CommandError::from("the saved progress of this run is damaged").with_hint("add --again to start over")
        })?;
        plan.batches = vec![batch.clone()];
        plan.options.batch = Some(batch.clone());
        self.options.batch = Some(batch.clone());
        Ok(batch)
    }

    /// Builds the job for an input. Also returns the suffix of the job's idempotency key, and the data needed to show
    /// its result. Call it once per input.
    pub(super) fn job(&mut self, input: EachInput) -> Result<(JobDraft, String, InputInfo), String> {
        let input_error = |what: String| format!("input {}: {what}", input.number);
        let submit = self.submit(&input).map_err(input_error)?;
        // An earlier job may have renamed or deleted this input, so an error only matters if the job still has to run.
        let files = self.paths.files_of(&input);
        let own = files.as_ref().ok().and_then(|files| files.inputs.as_ref());
        let kept = self.paths.already_applied_by(&input, own, self.has_dependencies());
        if let Some(job) = kept.map_err(|refusal| input_error(refusal.to_string()))? {
            let outputs = self.paths.outputs_of(&input);
            let draft = JobDraft { done_by: Some(job), ..JobDraft::new(submit, self.options.clone()) };
            return Ok(self.complete(draft, input.number.to_string(), input, outputs));
        }
        let datasets = self.paths.datasets_of(&input).map_err(input_error)?;
        let EachJobFiles { inputs, outputs, take, is_in_place, incidental } = files.map_err(input_error)?;
        self.written_twice.check(&submit.params).map_err(|error| input_error(error.to_string()))?;
        let mut draft = JobDraft { files: inputs, ..JobDraft::new(submit, self.options.clone()) };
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
            has_files: self.paths.transfers_files,
        };
        command.apply(&mut draft.submit, &mut draft.options).map_err(|error| input_error(error.into()))?;
        let is_update = self.args.job.update;
        // Leave files that are edited in place out of the digest. An interrupted run may already have replaced such a
        // file with its output, and a changed digest would make the job process it a second time.
        let own = if is_update || !is_in_place { draft.files.as_mut() } else { None };
        draft.content = own.as_ref().map(|own| own.digest()).unwrap_or_default();
        let mut key_suffix = input.number.to_string();
        if !is_update {
            // The digest prevents a different input at the same position from matching a job of an interrupted run.
            let root = own.map(|own| own.root().to_string()).unwrap_or_default();
            let work = format!("{}{root}{}", draft.submit.params, take.concat());
            key_suffix =
                format!("{key_suffix}-{:x}", Uuid::new_v5(&Uuid::NAMESPACE_URL, work.as_bytes()).as_u64_pair().1);
        }
        let named = self.paths.referenced_files(&input, &draft.submit.params, &incidental);
        if !named.is_empty() {
            let own = draft.files.get_or_insert_default();
            own.add_named(named).map_err(|error| input_error(error.to_string()))?;
            if is_update {
                draft.content = own.digest();
                self.paths.merge.iter().for_each(|merge| merge.add_inputs(own));
            }
        }
        // Add these after the digests, which must not change when a directory has been created since the last run.
        let directories = self.paths.missing_directories(&input);
        if !directories.is_empty() {
            let own = draft.files.get_or_insert_default();
            own.add_directories(directories).map_err(|error| input_error(error.to_string()))?;
        }
        if !self.args.dry_run {
            self.paths.expect_outputs(&input);
        }
        if let Some(after) = &mut draft.options.after {
            after.take = take;
        }
        Ok(self.complete(draft, key_suffix, input, outputs))
    }

    /// Whether the jobs read something whose changes the client cannot see.
    pub(super) fn has_dependencies(&self) -> bool {
        self.options.after.is_some() || self.args.files.dataset.iter().any(|it| it.is_absolute())
    }

    fn complete(
        &self,
        mut draft: JobDraft,
        key_suffix: String,
        input: EachInput,
        outputs: Vec<Vec<u8>>,
    ) -> (JobDraft, String, InputInfo) {
        draft.input = Some(values_of(&input).to_owned());
        let labels = (self.args.tag(&input), input.row.as_str().to_owned());
        draft.options.row = Some(input.row);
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
        spec.in_place = self.paths.in_place_outputs(input);
        let mut submit = self.args.job.defaults(&"shell.run".parse().expect("it is a valid target"));
        submit.params = spec.to_params();
        let length = submit.params.as_str().len();
        if length > MAX_JSON_BYTES {
            return Err(format!("the command is too long ({length} bytes); expected at most {MAX_JSON_BYTES}"));
        }
        Ok(submit)
    }
}
