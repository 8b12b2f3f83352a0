//! Applies options such as `--env`, `--setup` and `--dataset` to a job's command. The master derives what they require of
//! a worker.
//!
//! If no option applies, the job's `PARAMS` stay exactly as they were typed. An error message names the option; the job
//! may then be partly modified, and must not be sent.

use mutirao_wire::command::CommandSpec;
use mutirao_wire::conda::{BUNDLE, CondaEnvironment};
use mutirao_wire::project::ProjectSpec;
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::{InvalidInput, JobOptions, MAX_JSON_BYTES, Submit, is_shell};

use super::terminal::{InheritMode, InheritedEnv};
use crate::files::bundle::SoftwareBundle;
use crate::files::datasets::JobDatasets;

/// The options that become part of a command. The default adds nothing.
#[derive(Clone, Copy, Default)]
pub struct CommandOptions<'a> {
    /// The variables of `--env`. Those that the command already has are kept; otherwise the last value of a name wins.
    pub env: &'a [(String, String)],
    /// The same as `BatchPlan::inherited`. Only those of `--inherit-env` change the command.
    pub inherited: Option<&'a InheritedEnv>,
    /// The setup from `--setup`, which replaces any in `PARAMS`.
    pub setup: Option<&'a SetupSpec>,
    /// The paths of `--checkpoint`.
    pub checkpoints: &'a [String],
    /// The datasets of `--dataset`.
    pub datasets: Option<&'a JobDatasets>,
    /// The bundle of `--software` or `--conda`. Its files must also be [sent](SoftwareBundle::send_with).
    pub conda: Option<&'a SoftwareBundle>,
    /// The project of `--project`, whose root must be among the job's inputs.
    pub project: Option<&'a ProjectSpec>,
    /// Whether `--plain` was given.
    pub plain: bool,
    /// Whether the user gave the job inputs or outputs, so that it runs in a private directory even without `conda`.
    pub has_files: bool,
}

impl CommandOptions<'_> {
    /// Adds these options to a job. Fails if the job is not a command, or would exceed a size limit.
    pub fn apply(&self, submit: &mut Submit, options: &mut JobOptions) -> Result<(), InvalidInput> {
        if let Some(first) = self.checkpoints.first() {
            options.checkpoint = Some(first.clone());
        }
        let more_checkpoints = self.checkpoints.get(1..).unwrap_or_default();
        let datasets = self.datasets.filter(|datasets| !datasets.is_empty());
        let inherited = self.inherited.filter(|inherited| inherited.mode == InheritMode::All);
        let has_software = self.setup.is_some() || self.conda.is_some() || inherited.is_some();
        let has_files = !more_checkpoints.is_empty() || datasets.is_some() || self.project.is_some();
        if self.env.is_empty() && !has_files && !has_software && !self.plain {
            return Ok(());
        }
        let mut job = CommandBuilder { spec: CommandSpec::parse(&submit.params), submit, options };
        if !self.env.is_empty() {
            job.add_env(self.env)?;
        }
        if let Some(inherited) = inherited {
            job.add_inherited(inherited)?;
        }
        if let Some(setup) = self.setup {
            job.add_setup(setup)?;
        }
        if !more_checkpoints.is_empty() {
            job.add_checkpoints(more_checkpoints)?;
        }
        if let Some(datasets) = datasets {
            job.add_datasets(datasets)?;
        }
        if let Some(bundle) = self.conda {
            job.add_conda(bundle, self.has_files)?;
        }
        if let Some(project) = self.project {
            job.add_project(project)?;
        }
        if self.plain {
            job.make_plain()?;
        }
        Ok(())
    }
}

/// Applies options to a job's command, one at a time.
struct CommandBuilder<'a> {
    spec: CommandSpec,
    submit: &'a mut Submit,
    options: &'a mut JobOptions,
}

impl CommandBuilder<'_> {
    fn add_env(&mut self, variables: &[(String, String)]) -> Result<(), String> {
        self.expect_shell("--env", "; pass the values in PARAMS")?;
        self.expect_object("--env")?;
        if !self.spec.can_add_env() {
            return Err("--env cannot be added, because `env` in PARAMS is not an object".to_owned());
        }
        for (name, value) in variables.iter().rev() {
            self.spec.env.entry(name.clone()).or_insert_with(|| value.clone());
        }
        self.write_params("--env")
    }

    fn add_inherited(&mut self, inherited: &InheritedEnv) -> Result<(), String> {
        self.expect_command("--inherit-env is only for the commands of shell.run")?;
        self.spec.inherited = Some(inherited.digest.clone());
        self.options.local = true;
        self.write_params("--inherit-env")
    }

    fn add_setup(&mut self, setup: &SetupSpec) -> Result<(), String> {
        self.expect_shell("--setup", "")?;
        self.expect_object("--setup")?;
        self.spec.set_setup(setup.clone());
        self.write_params("--setup")
    }

    fn add_checkpoints(&mut self, paths: &[String]) -> Result<(), String> {
        self.expect_object("--checkpoint")?;
        self.spec.checkpoints = paths.to_vec();
        // Bypass the size check in `write_params`. Jobs with a checkpoint have a stricter size limit, which the master
        // enforces and reports itself.
        self.submit.params = self.spec.to_params();
        Ok(())
    }

    fn add_datasets(&mut self, datasets: &JobDatasets) -> Result<(), String> {
        self.expect_command("--dataset is only for the commands of shell.run; other jobs take --input")?;
        datasets.add_to_spec(&mut self.spec);
        self.write_params("--dataset")
    }

    /// Adds the conda environment. Call it last, because it depends on whether other options give the job a private
    /// directory.
    fn add_conda(&mut self, bundle: &SoftwareBundle, has_files: bool) -> Result<(), String> {
        self.expect_command("--software and --conda are only for the commands of shell.run")?;
        let CommandBuilder { spec, options, .. } = self;
        let has_own_directory =
            has_files || options.after.is_some() || options.checkpoint.is_some() || spec.setup.is_some();
        if !has_own_directory && !spec.specifies_dir() {
            // A job with files normally runs in a private directory. The conda bundle is this job's only file, so
            // explicitly keep it in the worker's directory.
            spec.dir = Some(".".to_owned());
        }
        spec.set_conda(CondaEnvironment { id: bundle.id.clone() });
        spec.datasets.push(BUNDLE.to_owned());
        for name in &bundle.needs {
            let needs = options.needs.with_name(name);
            options.needs = needs.ok_or("too many --needs for a job with --software or --conda")?;
        }
        self.write_params("--software or --conda")
    }

    fn add_project(&mut self, project: &ProjectSpec) -> Result<(), String> {
        self.expect_command("--project is only for the commands of shell.run")?;
        self.spec.project = Some(project.clone());
        self.write_params("--project")
    }

    fn make_plain(&mut self) -> Result<(), String> {
        self.expect_command("--plain is only for the commands of shell.run")?;
        self.spec.plain = true;
        self.write_params("--plain")
    }

    fn expect_shell(&self, option: &str, advice: &str) -> Result<(), String> {
        let Submit { service, method, .. } = &self.submit;
        let refusal = || format!("{option} is only for shell.run, not for {service}.{method}{advice}");
        is_shell(service, method).then_some(()).ok_or_else(refusal)
    }

    /// Fails with `refusal` unless the job is a command whose `PARAMS` are an object.
    fn expect_command(&self, refusal: &str) -> Result<(), String> {
        let is_command = is_shell(&self.submit.service, &self.submit.method) && self.spec.is_object();
        if is_command { Ok(()) } else { Err(refusal.to_owned()) }
    }

    fn expect_object(&self, option: &str) -> Result<(), String> {
        if self.spec.is_object() { Ok(()) } else { Err(format!("{option} needs a command, after `--` or in PARAMS")) }
    }

    /// Serialises the spec into the job's parameters. Fails, naming `option`, if they are now too long.
    fn write_params(&mut self, option: &str) -> Result<(), String> {
        self.submit.params = self.spec.to_params();
        match self.submit.params.as_str().len() {
            ..=MAX_JSON_BYTES => Ok(()),
            length => Err(format!("PARAMS with {option} is {length} bytes; expected at most {MAX_JSON_BYTES}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Json, ServiceName};

    use super::*;
    use crate::files::bundle::INSTALLER;

    /// The parameters and the needs of a job of `service.run`.
    fn build(service: &str, params: &str, command: CommandOptions<'_>) -> Result<(String, String), String> {
        let service = ServiceName::new(service).unwrap();
        let mut submit = Submit::new(service, ServiceName::run(), Json::new(params).unwrap());
        let mut options = JobOptions::default();
        command.apply(&mut submit, &mut options)?;
        let needs = Vec::from_iter(options.needs.named().iter().map(|(name, _)| name.as_str())).join(" ");
        Ok((submit.params.to_string(), needs))
    }

    #[test]
    fn options_extend_the_typed_parameters_and_add_no_needs() {
        let typed = r#"{"line": "ls", "future": 1, "env": {"A": "own"}}"#;
        assert_eq!(build("shell", typed, CommandOptions::default()).unwrap(), (typed.to_owned(), String::new()));

        let env = [("A", "1"), ("B", "1"), ("B", "2")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let setup = SetupSpec { command: vec!["make".into()], ..SetupSpec::default() };
        let checkpoints = ["a".to_owned(), "b".to_owned()];
        let all = CommandOptions { env: &env, setup: Some(&setup), checkpoints: &checkpoints, ..Default::default() };
        let (params, needs) = build("shell", typed, all).unwrap();
        let expected = concat!(
            r#"{"checkpoints":["b"],"env":{"A":"own","B":"2"},"future":1,"line":"ls","#,
            r#""setup":{"command":["make"],"name":""}}"#
        );
        assert_eq!((params.as_str(), needs.as_str()), (expected, ""));
    }

    #[test]
    fn conda_adds_the_needs_of_its_bundle_and_keeps_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(BUNDLE);
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join(INSTALLER), "").unwrap();
        let mut bundle = SoftwareBundle::open(&path, vec!["linux-x86_64".into()]).unwrap();
        bundle.id = "i".into();
        let conda = CommandOptions { conda: Some(&bundle), ..Default::default() };
        let (params, _) = build("shell", r#"{"line":"ls"}"#, conda).unwrap();
        assert_eq!(params, r#"{"conda":{"id":"i"},"datasets":[".mutirao-conda"],"dir":".","line":"ls"}"#);

        let setup = SetupSpec::default();
        let (params, needs) = build("shell", "{}", CommandOptions { setup: Some(&setup), ..conda }).unwrap();
        assert!(!params.contains("dir"), "{params}");
        assert_eq!(needs, "linux-x86_64");
    }

    #[test]
    fn an_option_that_does_not_fit_is_named() {
        let env = [("A".to_owned(), "x".repeat(MAX_JSON_BYTES))];
        let error =
            |service, params| build(service, params, CommandOptions { env: &env, ..Default::default() }).unwrap_err();
        assert!(error("sleep", "{}").starts_with("--env is only for shell.run, not for sleep.run"));
        assert!(error("shell", "null").starts_with("--env needs a command"));
        assert!(error("shell", r#"{"env":null}"#).starts_with("--env cannot be added"));
        assert!(error("shell", "{}").starts_with("PARAMS with --env is 61456 bytes"));
    }
}
