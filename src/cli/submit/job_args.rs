//! The job options shared by `mutirao submit` and `mutirao each`.
//!
//! A run's *record* is stored under a key made from the options, so that repeating an interrupted command resumes it.

use std::path::{Component, Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::parse_env;
use mutirao_batch::inputs::Shell;
use mutirao_cli_support::CliResult;
use mutirao_client::advisor::AdvisorOptions;
use mutirao_client::ask::RequestChannel;
use mutirao_client::batches::KeepPolicy;
use mutirao_client::engine::naming::name_in_job;
use mutirao_client::engine::terminal::{InheritMode, InheritedEnv, TerminalSurvey, exported};
use mutirao_client::engine::{BatchMode, BatchPlan, PlanSettings, long_output_set};
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_client::project::Project;
use mutirao_client::waiting::record_of;
use mutirao_software::{ProjectCopy, RunLine, SoftwareRequest};
use mutirao_wire::batch::digest;
use mutirao_wire::option_table::{JOB_OPTIONS, appended_identity};
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::stable_text::{StableText, format_stable};
use mutirao_wire::time::exact_duration_text;
use mutirao_wire::{After, JobId, JobOptions, MAX_JOB_TIME, RecordsQuery, ServiceName, Submit};

use super::project::ProjectArgs;
use super::table_args::{TableArgs, is_status, values};
use super::work::ServiceMethod;
use crate::cli::node_args::ToArgs;
use crate::cli::{confirmation, software};

const OTHER_SOFTWARE_HINT: &str =
    "\nTo send other software, name it with --software. To send none, replace --project with --input . --output .";

/// How jobs are scheduled, grouped and stored. The options that a `SUBMIT` has a key for are in `table`.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("predecessors").multiple(true))]
pub(crate) struct JobSettings {
    /// Run only the batch's new, changed and failed jobs; other jobs are kept, or removed if this command no longer
    /// includes them
    #[arg(long, requires = "batch")]
    pub(crate) update: bool,

    #[command(flatten)]
    pub(crate) project: ProjectArgs,

    /// Run without the observer, and without the project's own path; for debuggers, sudo and ssh. A sandbox still applies
    #[arg(long)]
    pub(crate) plain: bool,

    /// Let neighbouring labs run the jobs too; they then get the jobs' commands, variables and files. NODE_NEIGHBOURS=1
    /// makes this the default
    #[arg(long, conflicts_with = "local")]
    neighbours: bool,

    /// Whether a job has lacked something at a neighbour, so that the next ones go to none.
    #[arg(skip)]
    pub(crate) stays_in_lab: bool,

    /// Set an environment variable; without =VALUE, use its current value; can be repeated. Other users are not
    /// shown the value
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = parse_env)]
    pub(crate) env: Vec<(String, String)>,

    /// Pass all your credentials and your choice of shell too; the jobs then run only on their own master's workers.
    /// By default, jobs get your other variables, and the credentials that they name. With =false, they get none
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    inherit_env: Option<bool>,

    /// The variables that [`JobSettings::complete`] has found.
    #[arg(skip)]
    pub(crate) inherited: Option<InheritedEnv>,

    /// Run this setup command once per worker; it runs before the first job, in a directory with the inputs shared by
    /// all jobs, which is cached until they change. Jobs can use the files it creates
    #[arg(long, value_name = "COMMAND")]
    setup: Option<String>,

    /// Limit the setup's inputs to this path; the setup is not rerun while it is unchanged; can be repeated
    #[arg(long, value_name = "PATH", requires = "setup")]
    setup_input: Vec<String>,

    /// Run the commands with exactly this software; a uv or pixi project, a requirements.txt, a script with inline
    /// metadata, an environment.yml, or the directory of a venv or conda environment. Each worker installs it once
    #[arg(long, value_name = "PATH", value_parser = crate::cli::path::parser(), group = "environment")]
    software: Option<PathBuf>,

    /// Run the commands in this conda environment; an environment.yml, or a package list or lock file. It is solved and
    /// downloaded locally with micromamba, and each worker installs it once
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser(), group = "environment")]
    conda: Option<PathBuf>,

    /// Choose the package versions again, even if their file is unchanged
    #[arg(long, requires = "environment")]
    solve_again: bool,

    /// The part of the command that decides the software of `--project`.
    #[arg(skip)]
    run_line: Option<Box<RunLine>>,

    /// What [`JobSettings::prepare_software`] has made.
    #[arg(skip)]
    pub(crate) bundle: Option<Box<SoftwareBundle>>,

    /// The datasets that stay in place. A setup finds them there.
    #[arg(skip)]
    in_place: Vec<PathBuf>,

    /// Use only these outputs of the --after jobs; a path, or a pattern with * and **; can be repeated
    #[arg(long, value_name = "PATTERN", requires = "predecessors")]
    pub(crate) take: Vec<String>,

    #[command(flatten)]
    pub(crate) table: TableArgs<false>,
}

impl JobSettings {
    /// Points a command with `--after` at the master that holds the dependencies.
    pub(crate) fn target_dependency_master(&self, to: &mut ToArgs) -> Result<(), String> {
        if let Some(after) = self.options().after {
            to.to = super::after::master_of(to, &after.names)?;
        }
        Ok(())
    }

    /// Finds the project of `--project`, and its software unless an option names some. `command` is what the jobs run, if
    /// it is known.
    pub(crate) fn find_project(&mut self, command: &[String]) -> CliResult<()> {
        self.project.find()?;
        let Some(project) = self.project.get() else { return Ok(()) };
        for path in self.software.iter_mut().chain(&mut self.conda) {
            *path = project.at_root(path);
        }
        if self.software.is_none() && self.conda.is_none() {
            self.run_line = RunLine::find(command, &project.directory()).map(Box::new);
            self.software = match self.run_line {
                Some(_) => Some(project.directory()),
                None => mutirao_software::of_project(&project.root, &project.directory()),
            };
            if self.software.is_none()
                && let Some(warning) = mutirao_software::why_project_has_none(&project.root, &project.directory())
            {
                eprintln!("{warning}");
            }
        }
        Ok(())
    }

    /// Adds the files of `--setup-input` to `inputs`, captures the terminal's variables, and prints a note
    /// if `--stop-within` exceeds the workers' default limit.
    pub(crate) fn complete(&mut self, inputs: &mut Vec<PathBuf>, datasets: &[PathBuf]) -> Result<(), String> {
        let inherits_all = self.inherit_env == Some(true);
        if inherits_all && self.neighbours {
            return Err("--neighbours cannot be used with --inherit-env, whose credentials stay in the lab".to_owned());
        }
        if self.inherit_env != Some(false) {
            let mut variables = exported();
            variables.0.extend(mutirao_service::locale::local_zone().map(|zone| ("TZ".to_owned(), zone.into())));
            if !inherits_all {
                variables.0.retain(|name, _| self.env.iter().all(|(given, _)| given != name));
            }
            let mode = if inherits_all { InheritMode::All } else { InheritMode::Default };
            let inherited = InheritedEnv::new(variables, mode, self.conda.is_some() || self.software.is_some());
            self.inherited = Some(inherited.map_err(|error| format!("--inherit-env cannot store its key: {error}"))?);
        }
        self.in_place = datasets.iter().filter(|path| path.is_absolute()).cloned().collect();
        if self.table.job.options.stop_within > Some(Duration::from_secs(60)) {
            eprintln!(
                "note: a worker limits --stop-within to 60 s, unless it was started with a longer --max-stop-within"
            );
        }
        // With `--after`, don't send the setup's inputs from this machine. A dependency may produce them, and a local
        // file of the same name may be outdated.
        if self.options().after.is_some() {
            return Ok(());
        }
        for path in self.setup_input.iter().map(Path::new) {
            let absolute = path.metadata().and_then(|_| std::path::absolute(path));
            let absolute = absolute.map_err(|error| format!("--setup-input {}: {error}", path.display()))?;
            let mut known =
                inputs.iter().chain(datasets.iter().filter(|dataset| dataset.is_absolute() == path.is_absolute()));
            if !known.any(|input| std::path::absolute(input).is_ok_and(|input| absolute.starts_with(input))) {
                inputs.push(path.to_owned());
            }
        }
        Ok(())
    }

    /// Passes no variables unless the user has asked for them, because the jobs are not commands.
    pub(crate) fn expect_other_service(&mut self) {
        self.inherit_env.get_or_insert(false);
    }

    /// Builds the bundle if `--software` or `--conda` was given. `inputs` are the paths of `--input`.
    pub(crate) fn prepare_software(&mut self, inputs: &[PathBuf]) -> Result<(), String> {
        let Some(path) = self.software.as_ref().or(self.conda.as_ref()) else { return Ok(()) };
        let option = if self.conda.is_some() { "--conda" } else { "--software" };
        let here = inputs.iter().find(|input| input.components().eq([Component::CurDir]));
        let here = here.and_then(|input| input.canonicalize().ok());
        let project = self.project.get().map(|project| ProjectCopy::Project(&project.root));
        let bundle = software::prepare(SoftwareRequest {
            project: project.or(here.as_deref().map(ProjectCopy::Input)),
            run_line: self.run_line.as_deref(),
            ..software::request(path, self.conda.is_some(), self.solve_again)
        });
        let is_found = path.is_absolute() && self.project.get().is_some();
        let (option, hint) = if is_found { ("the software of", OTHER_SOFTWARE_HINT) } else { (option, "") };
        self.bundle = Some(Box::new(bundle.map_err(|error| format!("{option} {}: {error}{hint}", path.display()))?));
        software::SENDS_BUNDLE.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The text that `--setup-input` and multiple `--checkpoint` paths add to the key under which a submission is
    /// recorded for resuming. It is empty if neither is used, so that keys from earlier releases still match.
    pub(crate) fn run_key_paths(&self) -> StableText {
        let is_newer = self.table.checkpoints.len() > 1 || !self.setup_input.is_empty();
        format_stable(
            if is_newer { ", checkpoints: %, setup_input: %" } else { "" },
            &[&self.table.checkpoints, &self.setup_input],
        )
    }

    /// Whether the user has asked for neighbours. The variable is only a default, so unlike the option it gives way to
    /// `--local` and `--inherit-env`.
    pub(crate) fn wants_neighbours(&self) -> bool {
        let is_local = self.table.job.options.local || self.inherit_env == Some(true);
        let is_default = !is_local && std::env::var_os("NODE_NEIGHBOURS").is_some_and(|value| value == "1");
        !self.stays_in_lab && (self.neighbours || is_default)
    }

    pub(crate) fn advisor_options(&self) -> AdvisorOptions {
        AdvisorOptions { suggests_neighbours: !self.wants_neighbours() && !self.stays_in_lab, delay: None }
    }

    /// The user's shell, if `--inherit-env` was given and the shell quotes like bash.
    pub(crate) fn inherited_shell(&self) -> Option<&'static str> {
        self.inherited.as_ref()?.shell
    }

    /// The settings of a run that `submit` and `each` have in common. `refuses_copy` is as in [`TerminalSurvey`].
    pub(crate) fn settings(&self, again: bool, refuses_copy: bool) -> PlanSettings {
        let here = self.project.get().map_or_else(|| std::env::current_dir().unwrap_or_default(), Project::directory);
        let mut survey = TerminalSurvey::new(here);
        survey.refuses_copy = refuses_copy;
        PlanSettings {
            again,
            is_interactive: std::io::IsTerminal::is_terminal(&std::io::stderr()),
            confirm: confirmation::is_possible().then_some(confirmation::ask),
            survey: Some(survey),
            inherited: self.inherited.clone(),
            ..PlanSettings::default()
        }
    }

    /// Builds the batch engine's plan for submitting jobs with these settings.
    pub(crate) fn plan(&self, to: &ToArgs, settings: PlanSettings) -> BatchPlan {
        let keep = if settings.again { KeepPolicy::Nothing } else { KeepPolicy::UnlessFailed };
        let mode = if self.update { BatchMode::Update(keep) } else { BatchMode::Add };
        let mut options = self.options();
        if self.setup.is_some() {
            // Workers use a job's file set to decide whether the setup has already run for it, so give jobs without
            // inputs one shared, empty set.
            options.files = Some(long_output_set());
        }
        BatchPlan::new(to.open(), options, mode, settings, super::progress::show)
    }

    /// These settings as text, for the key under which a submission is recorded for resuming. The text is frozen, so
    /// that existing records still match. A new option may only append to it, and only if it is given.
    ///
    /// `--neighbours` is not part of it, so that an interrupted run can be continued with that option. The records of
    /// release 0.7.0 have it for a project; `as_shared_project` gives their text.
    pub(crate) fn run_key_text(&self, as_shared_project: bool) -> StableText {
        // `setup_input` enters the key through `run_key_paths`. The other fields that are left out are part of each
        // job's identity, which is compared when resuming.
        let JobSettings { update, env, setup, take, table: TableArgs { job, matches, .. }, .. } = self;
        let JobOptions { retry_on_exit, checkpoint, preemptible, batch, queue, copies, local, needs, .. } =
            &job.options;
        let priority = &values::<u32>(matches, "priority").pop();
        let [after, after_any] = &["after", "after-any"].map(|flag| values::<ServiceName>(matches, flag));
        let checkpoint = &format_stable("%%", &[checkpoint, &self.run_key_paths()]);
        let [delay, timeout, stop_within] = &["delay", "job-timeout", "stop-within"]
            .map(|flag| values::<Duration>(matches, flag).pop().map(|time| format_stable("Span(%)", &[&time])));
        let project = self.project.get().map(|it| format!(" project {} {}", it.dir, !as_shared_project));
        let appended = &StableText(appended_identity(JOB_OPTIONS, &job.options) + &project.unwrap_or_default());
        let setup = &format_stable(if setup.is_some() { ", setup: %" } else { "" }, &[setup]);
        let preemptible = &format_stable(if *preemptible { ", preemptible: true" } else { "" }, &[]);
        let limits = &format_stable(
            "priority: %, delay: %, timeout: %, attempts: %, retry_on_exit: %, checkpoint: %, stop_within: %%",
            &[priority, delay, timeout, &job.submit.attempts, retry_on_exit, checkpoint, stop_within, preemptible],
        );
        format_stable(
            "JobSettings { %, batch: %, update: %, env: %%, queue: %, copies: %, local: %, after: %, after_any: %, \
             take: %, needs: JobNeeds(%) }%",
            &[limits, batch, update, env, setup, queue, copies, local, after, after_any, take, needs, appended],
        )
    }

    pub(crate) fn has_setup(&self) -> bool {
        self.setup.is_some()
    }

    /// The setup given by `--setup`. It is named after the current directory, so that different projects do not share
    /// setups.
    pub(crate) fn setup(&self, shell: Shell) -> Option<SetupSpec> {
        let line = self.setup.as_ref()?;
        let once = !self.setup_input.is_empty();
        let paths = Vec::from_iter(
            self.setup_input
                .iter()
                .filter(|path| !self.in_place.iter().any(|dataset| Path::new(path).starts_with(dataset)))
                .map(|path| {
                    String::from_utf8_lossy(&name_in_job(&self.project.locate(path.as_ref())).to_bytes()).into_owned()
                }),
        );
        // The path `.` maps to an empty name. It means that the setup depends on all inputs, so no list is sent.
        let inputs = (once && !paths.iter().any(String::is_empty)).then_some(paths);
        let command = shell.words().iter().copied().chain([line.as_str()]).map(str::to_owned).collect();
        let project = std::env::current_dir().unwrap_or_default();
        let name = format!("{:x}", digest([project.as_os_str().as_encoded_bytes()]));
        Some(SetupSpec { command, name, inputs, once, ..SetupSpec::default() })
    }

    /// Builds a job for `target` with the settings from these options and no parameters.
    pub(crate) fn defaults(&self, target: &ServiceMethod) -> Submit {
        Submit { service: target.service.clone(), method: target.method.clone(), ..self.table.job.submit.clone() }
    }

    /// The settings that [`Submit`] has no fields for.
    pub(crate) fn options(&self) -> JobOptions {
        let mut options = self.table.job.options.clone();
        let [after, any] = ["after", "after-any"].map(|flag| values::<ServiceName>(&self.table.matches, flag));
        options.after = After::with_any(after.clone(), any.into_iter().filter(|name| !after.contains(name)));
        options.after.iter_mut().for_each(|after| after.take.clone_from(&self.take));
        options.lab_only = !self.wants_neighbours();
        options
    }
}

/// Prints the default time limit that the master applied to a command submitted without one.
pub(crate) fn note_time_limit(master: &mut dyn RequestChannel, job: &JobId) {
    let short = RecordsQuery { newest: Some(1), ..RecordsQuery::default() };
    let limit = match record_of(master, job, short).and_then(|record| record.timeout) {
        Some(limit) if limit >= MAX_JOB_TIME => return,
        Some(limit) => exact_duration_text(limit.as_millis() as u64),
        None => "the master's default, normally 10 min".to_owned(),
    };
    eprintln!("note: the time limit of a command is {limit}; change it with --job-timeout TIME, or --job-timeout none");
}

/// Removes the status words that an unquoted `--after $(node submit ...)` leaves after the job id.
pub(crate) fn without_statuses(mut words: Vec<std::ffi::OsString>) -> Vec<std::ffi::OsString> {
    let mut at = 2;
    while words.get(at).is_some_and(|word| word != "--") {
        let [option, id, status] = [at - 2, at - 1, at].map(|at| words[at].to_string_lossy());
        let is_after = matches!(&*option, "--after" | "--after-any") || id.starts_with("--after");
        if is_after && id.ends_with(|last: char| last.is_ascii_digit()) && is_status(&status) {
            // The status may be followed by an explanation, which is removed too. The common explanations end with one
            // of these words.
            let is_last = |word: &&std::ffi::OsString| ["OK", "ended", "key"].iter().any(|last| *word == last);
            let mut remark = words[at..].iter().take_while(|word| !word.to_string_lossy().starts_with('-'));
            let length = if status.ends_with([':', ',']) { remark.position(|word| is_last(&word)) } else { Some(0) };
            if let Some(length) = length {
                words.drain(at..=at + length);
            }
        }
        at += 1;
    }
    words
}

/// Checks the patterns of `--take` for one job.
pub(crate) fn check_patterns(patterns: &[String]) -> Result<(), String> {
    if patterns.len() > mutirao_wire::MAX_AFTER {
        return Err(format!("--take is given more than {} times; use a pattern with *", mutirao_wire::MAX_AFTER));
    }
    let bytes: usize = patterns.iter().map(String::len).sum();
    if bytes > mutirao_wire::MAX_JSON_BYTES {
        return Err(format!("--take has {bytes} bytes; expected at most {}", mutirao_wire::MAX_JSON_BYTES));
    }
    patterns
        .iter()
        .try_for_each(|it| mutirao_files::after::TakePattern::new(it).map(drop).map_err(|error| error.to_string()))
}
