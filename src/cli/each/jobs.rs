//! Makes the job of each input of `node each`. An error is a mistake in the command or in that input, and names it.

use mutirao_batch::inputs::Input;
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::twice::WrittenTwice;
use mutirao_client::engine::{Draft, Plan};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::setup::Setup;
use mutirao_wire::{BatchName, JobOptions, MAX_JSON_BYTES, Submit};
use uuid::Uuid;

use super::EachArgs;
use super::earlier::values_of;
use super::files::{JobFiles, Paths};
use super::outputs::Numbered;
use crate::cli::submit::progress::Failure;

/// What all jobs have in common.
pub(super) struct Template<'a> {
    pub(super) args: &'a EachArgs,
    pub(super) dir: Option<String>,
    pub(super) paths: Paths,
    options: JobOptions,
    twice: WrittenTwice,
}

impl<'a> Template<'a> {
    pub(super) fn new(args: &'a EachArgs, paths: Paths, plan: &Plan) -> Result<Template<'a>, Failure> {
        let dir = args.directory(&paths).map_err(|what| Failure::Other(what.to_owned()))?;
        Ok(Template { args, dir, paths, options: plan.options.clone(), twice: WrittenTwice::default() })
    }

    /// Finds the mistakes that all jobs would have, and notes in the plan what their master must know.
    pub(super) fn check_first(&mut self, input: &Input, plan: &mut Plan) -> Result<Submit, Failure> {
        let wrong = |what: String| Failure::unsent(format!("input {}: {what}", input.number));
        let mut submit = self.submit(input).map_err(wrong)?;
        let mut options = self.options.clone();
        let setup = self.setup().map_err(wrong)?;
        let command = CommandOptions { env: &self.args.job.env, setup: setup.as_ref(), ..CommandOptions::default() };
        command.apply(&mut submit, &mut options).map_err(wrong)?;
        self.twice = WrittenTwice::find(&self.args.request.to.open(), &self.options, &self.args.files.input);
        self.twice.check(&submit.params)?;
        let datasets = self.paths.datasets_of(input).map_err(Failure::unsent)?;
        let command = CommandOptions { datasets: Some(&datasets), ..CommandOptions::default() };
        command.apply(&mut submit, &mut options).map_err(Failure::unsent)?;
        plan.newer_option = options.newer_option(&submit);
        Ok(submit)
    }

    /// Without `--batch`, the batch is named after the run, so that the same command continues it.
    pub(super) fn name_batch(&mut self, plan: &mut Plan) -> Result<BatchName, Failure> {
        let batch = plan.options.batch.take().or(BatchName::new(format!("each-{}", plan.record.short_id())));
        let batch = batch.ok_or_else(|| Failure::Other("the record of this run is damaged; add --again".to_owned()))?;
        plan.batches = vec![batch.clone()];
        plan.options.batch = Some(batch.clone());
        self.options.batch = Some(batch.clone());
        Ok(batch)
    }

    /// The job of an input, its mark, and what is needed to show its result. Call it once for each input.
    pub(super) fn job(&mut self, input: Input) -> Result<(Draft, String, Numbered), String> {
        let wrong = |what: String| format!("input {}: {what}", input.number);
        let submit = self.submit(&input).map_err(wrong)?;
        // An earlier job may have renamed or deleted this input, so an error counts only if it is to run.
        let files = self.paths.files_of(&input);
        let own = files.as_ref().ok().and_then(|files| files.inputs.as_ref());
        let has_dependencies =
            self.options.after.is_some() || self.args.files.dataset.iter().any(|it| it.is_absolute());
        if let Some(job) = self.paths.done_by(&input, own, has_dependencies) {
            let outputs = self.paths.outputs_of(&input);
            let draft = Draft { done_by: Some(job), ..Draft::new(submit, self.options.clone()) };
            return Ok(self.complete(draft, input.number.to_string(), input, outputs));
        }
        let datasets = self.paths.datasets_of(&input).map_err(wrong)?;
        let JobFiles { inputs, outputs, take, is_in_place, incidental } = files.map_err(wrong)?;
        self.twice.check(&submit.params).map_err(|error| wrong(error.to_string()))?;
        let mut draft = Draft { files: inputs, ..Draft::new(submit, self.options.clone()) };
        let setup = self.setup().map_err(wrong)?;
        let command = CommandOptions {
            env: &self.args.job.env,
            inherited: self.args.job.inherited.as_ref(),
            setup: setup.as_ref(),
            checkpoints: &self.paths.checkpoints_of(&input).map_err(wrong)?,
            datasets: Some(&datasets),
            conda: self.args.job.bundle.as_deref(),
            has_files: self.paths.are_sent,
        };
        command.apply(&mut draft.submit, &mut draft.options).map_err(wrong)?;
        let is_update = self.args.job.update;
        // An interrupted run may have replaced the input by its output, which must not be processed a second time.
        let own = if is_update || !is_in_place { draft.files.as_mut() } else { None };
        draft.content = own.as_ref().map(|own| own.digest()).unwrap_or_default();
        let mut mark = input.number.to_string();
        if !is_update {
            // The digest keeps another input in the same place from getting the job of an interrupted run.
            let root = own.map(|own| own.root().to_string()).unwrap_or_default();
            let work = format!("{}{root}{}", draft.submit.params, take.concat());
            mark = format!("{mark}-{:x}", Uuid::new_v5(&Uuid::NAMESPACE_URL, work.as_bytes()).as_u64_pair().1);
        }
        let named = self.paths.named(&input, &draft.submit.params, &incidental);
        if !named.is_empty() {
            let own = draft.files.get_or_insert_default();
            own.add_named(named, &self.paths.saved).map_err(|error| wrong(error.to_string()))?;
            if is_update {
                draft.content = own.digest();
            }
        }
        if !self.args.dry_run {
            self.paths.expect_outputs(&input);
        }
        if let Some(after) = &mut draft.options.after {
            after.take = take;
        }
        Ok(self.complete(draft, mark, input, outputs))
    }

    fn complete(
        &self,
        mut draft: Draft,
        mark: String,
        input: Input,
        outputs: Vec<Vec<u8>>,
    ) -> (Draft, String, Numbered) {
        draft.input = Some(values_of(&input).to_owned());
        let tag = self.args.tag(&input);
        draft.options.row = Some(input.row);
        (draft, mark, (input.number, input.line, outputs, tag))
    }

    fn setup(&self) -> Result<Option<Setup>, String> {
        self.args.job.setup(self.args.shell())
    }

    /// The job of an input, before any [`CommandOptions`].
    fn submit(&self, input: &Input) -> Result<Submit, String> {
        // With `line`, a worker on another system would use a shell that quotes differently.
        let words = self.args.shell().words().iter().copied().chain([input.line.as_str()]);
        let mut spec = CommandSpec::new(words.map(str::to_owned).collect());
        if let (None, Some(shell)) = (self.args.shell, self.args.job.inherited_shell()) {
            shell.clone_into(&mut spec.command[0]);
        }
        spec.dir.clone_from(&self.dir);
        spec.outputs = self.paths.expected(input)?;
        spec.in_place = self.paths.in_place(input);
        let mut submit = self.args.job.defaults(&"shell.run".parse().expect("it is a valid target"));
        submit.params = spec.to_params();
        let length = submit.params.as_str().len();
        if length > MAX_JSON_BYTES {
            return Err(format!("the command takes {length} bytes; expected at most {MAX_JSON_BYTES}"));
        }
        Ok(submit)
    }
}
