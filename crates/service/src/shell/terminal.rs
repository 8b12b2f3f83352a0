//! Applies the variables of `--inherit-env` to a command, and compares its environment with the submitter's terminal.
//!
//! A failure means that the command has not started. No message or result contains the value of a variable, and a
//! sandboxed job learns nothing that its command could not find out.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Command;
use std::{env, io};

use mutirao_conventions::variables::{is_inherited, setting_checksum};
use mutirao_os::fingerprints::{boot_id, directory_id, directory_of_program, file_version};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::terminal::{
    ENVIRONMENTS, InheritedVariables, MAX_NAMES, MAX_UNEXPORTED, PROGRAMS_PREFIX, TerminalSnapshot, checksum,
};

use super::PreparedCommand;
use crate::{Context, Failure, locale, set_unless_given};

/// Variables that select software. A job does not inherit them from the worker if the submitter's terminal lacks them.
const INTERPRETER_VARIABLES: &str =
    "VIRTUAL_ENV CONDA_PREFIX PYTHONPATH PYTHONHOME R_LIBS R_LIBS_USER PERL5LIB CLASSPATH";

/// Longer names are not reported, so that the result has room for the output.
const MAX_NAME_BYTES: usize = 200;

fn environment_failure(context: &Context, detail: String) -> Failure {
    context.0.set_cause(Cause::NoEnvironment);
    Failure::refused(detail)
}

/// Fetches the job's `--inherit-env` variables, if any, and sets them on the command, except for the locale variables.
/// Values given with `--env` take precedence.
pub(super) fn inherit(
    command: &mut Command,
    spec: &CommandSpec,
    context: &Context,
) -> Result<Option<InheritedVariables>, Failure> {
    if spec.inherited.is_none() {
        return Ok(None);
    }
    let request = context.0.workspace.as_ref().and_then(|workspace| workspace.variables.get());
    let variables =
        request.map_or_else(|| Err(io::Error::other("the job was submitted without files")), |fetch| (*fetch.0)());
    let variables =
        variables.map_err(|error| Failure::broken(format!("cannot fetch the variables of --inherit-env: {error}")))?;
    for (name, kind) in ENVIRONMENTS {
        if variables.0.get(name).is_some_and(|dir| !is_usable(dir.as_ref())) {
            let advice = format!("send it with --software \"${name}\", or deactivate it");
            return Err(environment_failure(context, format!("the worker does not have your active {kind}; {advice}")));
        }
    }
    for name in INTERPRETER_VARIABLES.split(' ') {
        if !variables.0.contains_key(name) && !spec.env.contains_key(name) && !locale::is_set_by_owner(name) {
            command.env_remove(name);
        }
    }
    for (name, value) in &variables.0 {
        if !locale::is_locale_variable(name) && !name.starts_with(PROGRAMS_PREFIX) {
            set_unless_given(command, name, value);
        }
    }
    Ok(Some(variables))
}

/// Whether an environment is readable and its Python is not a broken or inaccessible symlink. A shell would skip such a
/// link and silently run the next Python on the `PATH`.
pub(super) fn is_usable(environment: &Path) -> bool {
    let python = environment.join("bin/python");
    environment.read_dir().is_ok() && (python.exists() || !python.is_symlink())
}

fn reportable_names<'a>(names: impl Iterator<Item = &'a String>) -> Vec<String> {
    names.filter(|name| name.len() <= MAX_NAME_BYTES).take(MAX_NAMES).cloned().collect()
}

impl PreparedCommand {
    /// The value that an environment variable has for the command.
    pub(super) fn variable(&self, name: &str) -> Option<OsString> {
        match (self.command.get_envs().find(|(given, _)| *given == name), self.sandbox()) {
            (Some((_, value)), _) => value.map(OsStr::to_owned),
            (None, Some(sandbox)) => sandbox.variable(name),
            (None, None) => env::var_os(name),
        }
    }

    /// Records how the command's environment differs from the submitter's terminal. Fails if the command would expand a
    /// missing variable.
    pub(super) fn compare_with(&mut self, terminal: &TerminalSnapshot, context: &Context) -> Result<(), Failure> {
        let is_missing = |name: &&String| self.variable(name).is_none();
        let missing = reportable_names(terminal.required.iter().filter(is_missing));
        if !missing.is_empty() {
            let inherit = if missing.iter().all(|name| is_inherited(name)) { "--inherit-env, or " } else { "" };
            let detail = format!(
                "the worker does not have ${}, which your terminal exports; add {inherit}--env {}",
                missing.join(", $"),
                missing.join(" --env ")
            );
            return Err(environment_failure(context, detail));
        }
        let path = self.variable("PATH").unwrap_or_default();
        // Skip this check for a sandboxed job, which could choose its `PATH` to probe the machine owner's directories.
        if self.sandbox().is_none()
            && let Some(name) = terminal.required_programs.iter().find(|it| directory_of_program(it, &path).is_none())
        {
            return Err(environment_failure(
                context,
                format!("the worker does not have the program {}", mutirao_wire::quote(name, 64)),
            ));
        }
        let is_guest = context.0.workspace.as_ref().is_some_and(|workspace| workspace.is_guest)
            || self.sandbox().is_some_and(|sandbox| sandbox.is_guest);
        let unset = terminal.unexported.iter().filter(is_missing).filter(|name| name.len() <= MAX_NAME_BYTES);
        let unset = if is_guest { unset.take(MAX_UNEXPORTED).cloned().collect() } else { Vec::new() };
        self.differences.optional = reportable_names(terminal.optional.iter().filter(is_missing));
        self.differences.unset_variables = unset;
        let differs = |name: &&String| setting_checksum(name, &|name| self.variable(name)) != terminal.settings[*name];
        self.differences.settings = reportable_names(terminal.settings.keys().filter(differs));
        if terminal.boot == Some(boot_id()) && self.sandbox().is_none() {
            let differs =
                |name: &&String| directory_of_program(name, &path).map(checksum) != Some(terminal.programs[*name]);
            self.differences.programs = reportable_names(terminal.programs.keys().filter(differs));
        }
        self.compare_directory(terminal);
        if terminal.refuses_copy && self.differences.is_copy {
            context.0.set_cause(Cause::NoDirectory);
            return Err(Failure::refused(format!(
                "the job needs its directory on a shared disk, but the worker has only a copy of the directory; {}",
                mutirao_wire::terminal::SEND_DIRECTORY
            )));
        }
        Ok(())
    }

    fn compare_directory(&mut self, terminal: &TerminalSnapshot) {
        let (Some(expected), Some(dir)) = (terminal.directory, self.command.get_current_dir()) else { return };
        let is_same = directory_id(dir).and_then(|own| own.is_same(expected));
        if is_same == Some(true) {
            return;
        }
        let Ok(dir) = dir.canonicalize() else { return };
        let differs = |name: &&String| {
            let path = dir.join(name).canonicalize().ok();
            let readable = path.filter(|path| {
                self.sandbox().is_none_or(|sandbox| sandbox.shared.iter().any(|it| path.starts_with(it)))
            });
            readable.and_then(|path| file_version(&path)) != Some(terminal.files[*name])
        };
        self.differences.files = reportable_names(terminal.files.keys().take(MAX_NAMES).filter(differs));
        self.differences.is_copy = is_same == Some(false);
    }
}
