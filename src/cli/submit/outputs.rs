//! Prepares a job for the `--output` and `--output-dir` options of `mutirao submit` before it is sent.

use std::io;

use mutirao_client::engine::naming::name_in_job;
use mutirao_client::files::incidental::named_paths;
use mutirao_client::files::inputs::InputFiles;
use mutirao_client::files::is_dash;
use mutirao_client::files::saved::SavedOutputs;
use mutirao_files::listing::escape;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::shell_word;
use mutirao_wire::{Json, MAX_JSON_BYTES, Submit, is_shell};

use super::files::SubmitFileArgs;
use super::job_args::JobSettings;

impl SubmitFileArgs {
    pub(super) fn has_outputs(&self) -> bool {
        !self.output.is_empty() || self.output_dir.is_some()
    }

    /// The options that make `mutirao job show` save the same outputs, each preceded by a space.
    pub(super) fn output_options(&self) -> String {
        let options = self
            .output
            .iter()
            .map(|path| ("--output", path))
            .chain(self.output_dir.iter().map(|dir| ("--output-dir", dir)));
        options.map(|(option, path)| format!(" {option} {}", shell_word(&path.to_string_lossy()))).collect()
    }

    /// `returns_files` means that the job's changes are merged into the current directory, without a project.
    pub(super) fn saved(&self, job: &JobSettings, returns_files: bool) -> SavedOutputs {
        let root = job.project.get().map(|project| project.root.clone()).or_else(|| returns_files.then(|| ".".into()));
        let destinations = self.output.iter().chain(&self.output_dir).cloned().chain(root);
        SavedOutputs::new(job.options().batch.as_ref(), destinations, job.update)
    }

    /// Removes from the inputs any files that were saved earlier as this batch's outputs, unless the job refers to them
    /// by name.
    pub(super) fn leave_out_saved(
        &self,
        inputs: &mut InputFiles,
        params: &Json,
        saved: &SavedOutputs,
    ) -> io::Result<()> {
        let whole = saved.merging_command.map(|_| Default::default());
        let outputs = Vec::from_iter(self.output.iter().map(|path| name_in_job(path)).chain(whole));
        let named = inputs.exclude_saved_outputs(saved).named(params, &outputs, saved);
        inputs.add_named(named)
    }

    /// Registers the wanted outputs with `saved` and in the job's parameters. Call it after comparing the job with
    /// earlier ones, because `--output` is not part of a job's identity.
    pub(super) fn expect_outputs(&self, submit: &mut Submit, saved: &SavedOutputs) {
        for path in self.output.iter().chain(&self.output_dir) {
            saved.expect_output(path, self.input.iter().any(|input| name_in_job(input) == name_in_job(path)));
        }
        let mut spec = CommandSpec::parse(&submit.params);
        if self.output.is_empty() || !is_shell(&submit.service, &submit.method) || !spec.is_object() {
            return;
        }
        let named = named_paths(&submit.params, true);
        let mut outputs = Vec::new();
        let mut without_directories = Vec::new();
        for path in self.output.iter().filter(|path| !is_dash(path)) {
            let name = name_in_job(path);
            // List the outputs whose parent directory the worker must not create in advance, because a `mkdir out` in
            // the command or its script would then fail. That is a risk if the command names the directory. It is also
            // one if the user created the local directory by hand, since such a script may call `mkdir` too.
            let is_expected = || named.contains(&name) || path.parent().is_some_and(|dir| saved.has_created(dir));
            if name.depth() > 1 && (named.iter().any(|dir| name.is_below(dir)) || !is_expected()) {
                without_directories.push(escape(&name));
            }
            outputs.push(escape(&name));
        }
        if !outputs.is_empty() {
            spec.optional_outputs = outputs;
        }
        if !without_directories.is_empty() {
            spec.without_directories = without_directories;
        }
        let params = spec.to_params();
        if params.as_str().len() <= MAX_JSON_BYTES {
            submit.params = params;
        }
    }
}
