//! Gives a command the variables of `--inherit-env`, and compares what it gets with the terminal of its user.
//!
//! A failure means that the command has not started. No message or result has the value of a variable, and a confined
//! job learns nothing that its command could not find out.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Command;
use std::{env, io};

use mutirao_os::surroundings::{boot, directory_id, directory_of_program, file_version};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::terminal::{ENVIRONMENTS, MAX_NAMES, Terminal, Variables, checksum, is_inherited, setting};

use super::Start;
use crate::{Context, Failure, locale, set_unless_given};

/// These select software, so a job does not get them from its worker if its terminal has none.
const OF_INTERPRETERS: &str = "VIRTUAL_ENV CONDA_PREFIX PYTHONPATH PYTHONHOME R_LIBS R_LIBS_USER PERL5LIB CLASSPATH";

/// Longer names are not reported, so that the result has room for the output.
const MAX_NAME_BYTES: usize = 200;

fn lacks(context: &Context, detail: String) -> Failure {
    context.0.fails(Cause::NoEnvironment);
    Failure::refused(detail)
}

/// Fetches the inherited variables of a job, if it has any, and adds all but the locale to those of `--env`.
pub(super) fn inherit(
    command: &mut Command,
    spec: &CommandSpec,
    context: &Context,
) -> Result<Option<Variables>, Failure> {
    if spec.inherited.is_none() {
        return Ok(None);
    }
    let request = context.0.workspace.as_ref().and_then(|workspace| workspace.variables.get());
    let variables = request.map_or_else(|| Err(io::Error::other("the job has no FILES")), |fetch| (*fetch.0)());
    let variables =
        variables.map_err(|error| Failure::broken(format!("cannot fetch the variables of --inherit-env: {error}")))?;
    for (name, kind) in ENVIRONMENTS {
        if variables.0.get(name).is_some_and(|dir| !is_usable(dir.as_ref())) {
            let advice = "deactivate it, and install the packages with --setup or --conda";
            return Err(lacks(context, format!("the worker lacks your active {kind}; {advice}")));
        }
    }
    for name in OF_INTERPRETERS.split(' ') {
        if !variables.0.contains_key(name) && !spec.env.contains_key(name) && !locale::is_named(name) {
            command.env_remove(name);
        }
    }
    for (name, value) in variables.0.iter().filter(|(name, _)| !locale::is_sent(name)) {
        set_unless_given(command, name, value);
    }
    Ok(Some(variables))
}

/// A shell skips a Python that is a broken link or out of reach, and silently runs the next one on the `PATH`.
fn is_usable(environment: &Path) -> bool {
    let python = environment.join("bin/python");
    environment.read_dir().is_ok() && (python.exists() || !python.is_symlink())
}

fn listed<'a>(names: impl Iterator<Item = &'a String>) -> Vec<String> {
    names.filter(|name| name.len() <= MAX_NAME_BYTES).take(MAX_NAMES).cloned().collect()
}

impl Start {
    /// The value that the command sees.
    pub(super) fn variable(&self, name: &str) -> Option<OsString> {
        match (self.command.get_envs().find(|(given, _)| *given == name), self.cell()) {
            (Some((_, value)), _) => value.map(OsStr::to_owned),
            (None, Some(cell)) => cell.variable(name),
            (None, None) => env::var_os(name),
        }
    }

    /// Notes the differences. Fails if the command would expand a variable that it lacks.
    pub(super) fn compare_with(&mut self, terminal: &Terminal, context: &Context) -> Result<(), Failure> {
        let is_missing = |name: &&String| self.variable(name).is_none();
        let missing = listed(terminal.required.iter().filter(is_missing));
        if !missing.is_empty() {
            let inherit = if missing.iter().all(|name| is_inherited(name)) { "--inherit-env, or " } else { "" };
            let detail = format!(
                "the worker lacks ${}, which your terminal exports; add {inherit}--env {} if others may see the value",
                missing.join(", $"),
                missing.join(" --env ")
            );
            return Err(lacks(context, detail));
        }
        let path = self.variable("PATH").unwrap_or_default();
        // A confined job chooses its `PATH`, and could otherwise probe the directories of the owner.
        if self.cell().is_none()
            && let Some(name) = terminal.required_programs.iter().find(|it| directory_of_program(it, &path).is_none())
        {
            return Err(lacks(context, format!("the worker lacks the program {}", mutirao_wire::quote(name, 64))));
        }
        self.differences.optional = listed(terminal.optional.iter().filter(is_missing));
        let differs = |name: &&String| setting(name, &|name| self.variable(name)) != terminal.settings[*name];
        self.differences.settings = listed(terminal.settings.keys().filter(differs));
        if terminal.boot == Some(boot()) && self.cell().is_none() {
            let differs =
                |name: &&String| directory_of_program(name, &path).map(checksum) != Some(terminal.programs[*name]);
            self.differences.programs = listed(terminal.programs.keys().filter(differs));
        }
        self.compare_directory(terminal);
        if terminal.refuses_copy && self.differences.is_copy {
            context.0.fails(Cause::NoDirectory);
            return Err(Failure::refused(
                "the worker has only a copy of the directory, which must be on a shared disk",
            ));
        }
        Ok(())
    }

    fn compare_directory(&mut self, terminal: &Terminal) {
        let (Some(expected), Some(dir)) = (terminal.directory, self.command.get_current_dir()) else { return };
        let is_same = directory_id(dir).and_then(|own| own.is_same(expected));
        if is_same == Some(true) {
            return;
        }
        let Ok(dir) = dir.canonicalize() else { return };
        let differs = |name: &&String| {
            let path = dir.join(name).canonicalize().ok();
            let readable =
                path.filter(|path| self.cell().is_none_or(|cell| cell.shared.iter().any(|it| path.starts_with(it))));
            readable.and_then(|path| file_version(&path)) != Some(terminal.files[*name])
        };
        self.differences.files = listed(terminal.files.keys().take(MAX_NAMES).filter(differs));
        self.differences.is_copy = is_same == Some(false);
    }
}
