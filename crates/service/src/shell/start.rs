//! Turns a [`CommandSpec`] into a process that is ready to start: its environment variables, its directory and its
//! confinement. An error refuses the job before anything has run.

use std::env;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use mutirao_process::THREAD_VARIABLES;
use mutirao_process::confine::{Cell, Doubt};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::{CONFINED_VARIABLE, CommandSpec};
use mutirao_wire::quote;
use mutirao_wire::terminal::{Differences, SEND_DIRECTORY};

use super::{Shell, Stay, command_of, conda, slurm, terminal};
use crate::{Allocation, Context, Failure, locale, set_pwd, set_unless_given};

/// A command that is ready to start.
pub(super) struct Start {
    pub(super) command: Command,
    /// `Some` if it is confined.
    pub(super) stay: Option<Stay>,
    /// The worker writes these lines to the standard error of the job before the command starts.
    pub(super) warnings: String,
    pub(super) differences: Differences,
    /// The doubts about its setup, which apply to every job that uses it.
    pub(super) doubts: Vec<Doubt>,
    /// Its own parts of the scratch directories of a Slurm allocation.
    pub(super) scratch: Vec<tempfile::TempDir>,
}

impl Start {
    pub(super) fn new(command: Command, stay: Option<Stay>) -> Start {
        let differences = Differences::default();
        Start { command, stay, warnings: String::new(), differences, doubts: Vec::new(), scratch: Vec::new() }
    }

    pub(super) fn cell(&self) -> Option<&Cell> {
        self.stay.as_ref().map(|stay| &stay.cell)
    }

    /// Lets it start in another directory.
    pub(super) fn move_to(&mut self, dir: &Path) {
        if Allocation::current().is_some() && self.variable(slurm::SUBMIT_DIR) == self.variable("PWD") {
            self.command.env(slurm::SUBMIT_DIR, dir);
            self.export_to_tasks();
        }
        self.command.current_dir(dir).env("PWD", dir);
    }
}

impl Shell {
    /// Gives a command the variables, the directory and the confinement of its job.
    pub(super) fn equip(
        &self,
        mut command: Command,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<Start, Failure> {
        self.residents.make_room_for(context);
        let inherited = terminal::inherit(&mut command, spec, context)?;
        let missing = locale::apply(&mut command, spec, inherited.as_ref());
        if let Some(attempt) = context.attempt() {
            set_unless_given(&mut command, "JOB_ID", attempt.job_id.as_str());
            set_unless_given(&mut command, "ATTEMPT", attempt.attempt.to_string());
            command.envs(crate::allotment::variables(context.0.allotment.as_deref()));
        }
        let stay = self.terms(method).map(|terms| Stay::new(terms, method, &mut command, context)).transpose();
        let mut stay = stay.map_err(|why| Failure::refused(format!("the command cannot run confined: {why}")))?;
        if let Some(files) = context.files() {
            files.named().for_each(|(name, path)| set_unless_given(&mut command, name, path));
            if command.get_current_dir().is_none() {
                command.current_dir(&files.dir);
            }
        }
        if let Some(installed) = conda::installed(context) {
            conda::activation::apply(&installed.dir, &mut command, stay.as_mut().map(|stay| &mut stay.cell))
                .map_err(|error| Failure::broken(format!("cannot activate the conda environment: {error}")))?;
        }
        let slots = context.0.allotment.as_ref().map(|it| u64::from(it.needs.slots())).filter(|slots| *slots > 1);
        if let Some(threads) = slots.or(spec.threads) {
            limit_threads(&mut command, threads);
        }
        if context.0.workspace.as_ref().is_some_and(|workspace| workspace.checkpoint.is_some()) {
            // What Python has in its buffer when it is stopped would be lost unnoticed.
            set_unless_given(&mut command, "PYTHONUNBUFFERED", "1");
        }
        set_pwd(&mut command);
        // This comes last and overrides, so that neither the job nor its conda environment can claim otherwise.
        command.env(CONFINED_VARIABLE, if stay.is_some() { "1" } else { "0" });
        let mut start = Start::new(command, stay);
        if let Some(allocation) = Allocation::current() {
            let entered = start.enter(allocation, spec, context);
            entered.map_err(|error| Failure::broken(format!("cannot create the job's scratch directory: {error}")))?;
        }
        start.doubts.extend(conda::installed(context).into_iter().flat_map(|installed| installed.doubts.clone()));
        // Python and the clients of older neighbours show only standard error.
        if spec.locale.is_some() || spec.resident.is_some() {
            start.warnings = missing.warnings();
        } else {
            start.differences.locales = missing.zone.iter().chain(&missing.locale).map(|it| quote(it, 64)).collect();
        }
        // A conda environment that is still to be installed may set the missing variables.
        if let Some(terminal) = &spec.terminal
            && (spec.conda.is_none() || conda::installed(context).is_some())
        {
            start.compare_with(terminal, context)?;
        }
        Ok(start)
    }
}

/// Like [`process_of`], for the command of a run.
pub(super) fn process_for(spec: &CommandSpec, context: &Context) -> Result<Command, Failure> {
    process_of(spec).map_err(|detail| {
        if spec.dir.as_ref().is_some_and(|dir| !can_enter(dir)) {
            context.0.fails(Cause::NoDirectory);
        }
        Failure::refused(detail)
    })
}

/// The process that a spec describes, without what its job adds. The error names the wrong member of `PARAMS`.
pub(super) fn process_of(spec: &CommandSpec) -> Result<Command, String> {
    spec.check()?;
    let line = spec.line.as_deref().unwrap_or_default();
    let mut command = match spec.command.split_first() {
        Some((program, arguments @ [option, line, ..])) if program == "sh" && option == "-c" => {
            command_of(slurm::shell_for(line), arguments)
        }
        Some((program, arguments)) => command_of(program, arguments),
        None if cfg!(windows) => command_of("cmd", &["/C", line]),
        None => command_of(slurm::shell_for(line), &["-c", line]),
    };
    command.envs(&spec.env);
    match &spec.dir {
        Some(dir) if can_enter(dir) => _ = command.current_dir(dir),
        Some(dir) if !spec.terminal.as_ref().is_some_and(|terminal| terminal.runs_anywhere) => {
            return Err(format!(
                "the worker lacks the directory {}, or access to it; {SEND_DIRECTORY}",
                quote(dir, 200)
            ));
        }
        _ => {}
    }
    Ok(command)
}

/// The home of another account may exist without being accessible.
fn can_enter(dir: &str) -> bool {
    !dir.is_empty() && Path::new(dir).join(".").is_dir()
}

/// Keeps numeric libraries from starting a thread for each core. What the job or the worker has set stays.
fn limit_threads(command: &mut Command, threads: u64) {
    let [general, ..] = THREAD_VARIABLES;
    // Libraries prefer their own variable, which must not overrule what the user has chosen for all.
    let given = command.get_envs().find(|(name, _)| *name == general).and_then(|(_, value)| value.map(OsStr::to_owned));
    let threads =
        given.or_else(|| env::var_os(general)).and_then(|text| text.to_str()?.parse().ok()).unwrap_or(threads);
    for name in THREAD_VARIABLES.into_iter().filter(|name| env::var_os(name).is_none()) {
        set_unless_given(command, name, threads.to_string());
    }
}
