//! Gives a command the variables of the submitter's terminal, and compares its directory with the submitter's.
//!
//! A failure means that the command has not started. No message or result contains the value of a variable, and a
//! sandboxed job learns nothing that its command could not find out.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::{env, io};

use mutirao_conventions::variables::{ACTIVE_ENV_VARIABLES, is_inherited, is_listed};
use mutirao_os::fingerprints::{directory_id, directory_of_program};
use mutirao_process::sandbox::{SandboxPolicy, SandboxSpec};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::unescape_path;
use mutirao_wire::project::ROOT_VARIABLE;
use mutirao_wire::shell::is_name_char;
use mutirao_wire::terminal::{
    ENVIRONMENTS, InheritedVariables, MAX_NAMES, PROGRAMS_PREFIX, ProgramDirectory, TerminalSnapshot,
};
use serde::de::IgnoredAny;

use super::PreparedCommand;
use crate::{Context, Failure, locale};

/// Variables that select software. A job does not inherit them from the worker if the submitter's terminal lacks them.
const INTERPRETER_VARIABLES: &str =
    "VIRTUAL_ENV CONDA_PREFIX PYTHONPATH PYTHONHOME R_LIBS R_LIBS_USER PERL5LIB CLASSPATH";

/// The variables with the paths of a job's files.
const PATH_VARIABLES: [&str; 3] = ["FILES", "INPUT", "OUTPUT"];

/// Longer names are not reported, so that the result has room for the output.
const MAX_NAME_BYTES: usize = 200;

fn environment_failure(context: &Context, detail: String) -> Failure {
    context.0.set_cause(Cause::NoEnvironment);
    Failure::refused(detail)
}

/// Fetches the job's inherited variables, if any, and sets them on the command, except for the locale variables.
/// Values given with `--env` take precedence.
pub(super) fn inherit(
    command: &mut Command,
    spec: &CommandSpec,
    context: &Context,
) -> Result<Option<InheritedVariables>, Failure> {
    if spec.inherited.is_none() && spec.variables_key().is_none() {
        return Ok(None);
    }
    let request = context.0.workspace.as_ref().and_then(|workspace| workspace.variables.get());
    let variables =
        request.map_or_else(|| Err(io::Error::other("the job was submitted without files")), |fetch| (*fetch.0)());
    let mut variables =
        variables.map_err(|error| Failure::broken(format!("cannot fetch the job's environment variables: {error}")))?;
    use_sent_programs(&mut variables, command, spec, context);
    skip_placed_programs(&mut variables, spec);
    let lacked =
        ENVIRONMENTS.iter().find(|(name, _)| variables.0.get(*name).is_some_and(|dir| !is_usable(dir.as_ref())));
    // Without `--inherit-env`, only a job that starts a program of that environment fails.
    if let Some((name, kind)) = lacked
        && spec.inherited.is_some()
    {
        let advice = format!("send it with --software \"${name}\", or deactivate it");
        return Err(environment_failure(context, format!("the worker does not have your active {kind}; {advice}")));
    }
    // A Python call runs in the worker's own interpreter, which these variables may complete.
    let keeps_own_software = spec.resident.is_some() && spec.inherited.is_none();
    for name in INTERPRETER_VARIABLES.split(' ') {
        let is_given = variables.0.contains_key(name) || spec.env.contains_key(name) || locale::is_set_by_owner(name);
        if !is_given && !keeps_own_software {
            command.env_remove(name);
        }
    }
    let given = HashSet::<OsString>::from_iter(command.get_envs().map(|(name, _)| name.to_owned()));
    for (name, value) in &variables.0 {
        let is_unusable = lacked.is_some() && is_listed(ACTIVE_ENV_VARIABLES, name);
        let replaces_ours = PATH_VARIABLES.contains(&name.as_str()) && !spec.env.contains_key(name);
        let is_free = replaces_ours || !given.contains(OsStr::new(name));
        if is_free && !is_unusable && !locale::is_locale_variable(name) && !name.starts_with("MUTIRAO_") {
            command.env(name, value);
        }
    }
    Ok(Some(variables))
}

/// Points the directories of the `PATH` that were sent with the project at the job's copy, whose programs need no check.
fn use_sent_programs(variables: &mut InheritedVariables, command: &Command, spec: &CommandSpec, context: &Context) {
    let seen_root = command.get_envs().find(|(name, _)| *name == ROOT_VARIABLE).and_then(|(_, root)| root);
    let (Some(project), Some(files), Some(seen_root)) = (&spec.project, context.files(), seen_root) else { return };
    let copy_of = |dir: &Path| {
        let within = dir.strip_prefix(&project.root).ok()?;
        let is_inside = within.components().all(|part| matches!(part, Component::Normal(_)));
        (is_inside && files.dir.join(within).is_dir()).then(|| Path::new(seen_root).join(within))
    };
    variables.0.retain(|name, value| {
        let list = || serde_json::from_slice::<ProgramDirectory<IgnoredAny>>(value.as_encoded_bytes());
        !name.starts_with(PROGRAMS_PREFIX) || !list().is_ok_and(|list| copy_of(Path::new(&list.path)).is_some())
    });
    if let Some(path) = variables.0.get_mut("PATH")
        && let Ok(moved) = env::join_paths(env::split_paths(path).map(|dir| copy_of(&dir).unwrap_or(dir)))
    {
        *path = moved;
    }
}

/// Spares the programs that were sent to their own places from the comparison with the worker's.
fn skip_placed_programs(variables: &mut InheritedVariables, spec: &CommandSpec) {
    let inputs = spec.places().into_iter().flat_map(|places| &places.named).filter(|place| place.input.is_some());
    let inputs = Vec::from_iter(inputs.map(|place| unescape_path(&place.path)));
    if inputs.is_empty() {
        return;
    }
    for (_, value) in variables.0.iter_mut().filter(|(name, _)| name.starts_with(PROGRAMS_PREFIX)) {
        let Ok(mut list) = serde_json::from_slice::<ProgramDirectory>(value.as_encoded_bytes()) else { continue };
        let dir = Path::new(&list.path);
        list.programs.retain(|name, _| !inputs.iter().any(|input| dir.join(name).starts_with(input)));
        *value = serde_json::json!(list).to_string().into();
    }
}

/// Adds the worker's directories after those of the terminal's `PATH`, so that programs that only it has are found.
/// Removes those that the sandbox denies.
pub(super) fn append_own_path(command: &mut Command, sandbox: Option<&SandboxSpec>) {
    let Some((_, Some(path))) = command.get_envs().find(|(name, _)| *name == "PATH") else { return };
    let mut dirs = Vec::from_iter(env::split_paths(path));
    if let Some(sandbox) = sandbox {
        let policy = SandboxPolicy { shared: sandbox.shared.clone(), ..SandboxPolicy::default() };
        let is_allowed =
            |dir: PathBuf| policy.allows_read(&dir) || sandbox.writable.iter().any(|own| dir.starts_with(own));
        dirs.retain(|dir| dir.is_relative() || policy.allows_read(dir) || dir.canonicalize().is_ok_and(is_allowed));
    }
    let own = sandbox.map_or_else(|| env::var_os("PATH"), |sandbox| sandbox.variable("PATH")).unwrap_or_default();
    if sandbox.is_none() && own == path {
        return;
    }
    for dir in env::split_paths(&own).filter(|dir| dir.is_absolute()) {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    command.envs(env::join_paths(dirs).ok().map(|path| ("PATH", path)));
}

/// Those of `FILES`, `INPUT` and `OUTPUT` that are not the user's own variables.
pub(super) fn own_path_variables(spec: &CommandSpec, inherited: Option<&InheritedVariables>) -> Vec<&'static str> {
    let is_users = |name: &str| spec.env.contains_key(name) || inherited.is_some_and(|it| it.0.contains_key(name));
    PATH_VARIABLES.into_iter().filter(|name| !is_users(name)).collect()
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

    /// Removes the variables with the paths of the job's files, except those that are words in `texts`.
    pub(super) fn remove_path_variables<'a>(&mut self, texts: impl Iterator<Item = &'a String> + Clone) {
        for name in &self.path_variables {
            if !texts.clone().any(|text| text.split(|letter| !is_name_char(letter)).any(|word| word == *name)) {
                self.command.env_remove(name);
            }
        }
    }

    /// Sets `PWD` to the terminal's, if that link leads to the command's directory on this machine too. A shell resolves
    /// `cd ..` against it. A sandboxed command could not follow the link.
    pub(super) fn use_terminal_pwd(&mut self, spec: &CommandSpec) {
        if let Some(pwd) = spec.terminal.as_ref().and_then(|terminal| terminal.pwd.as_ref())
            && self.sandbox().is_none()
            && !spec.env.contains_key("PWD")
            && Path::new(pwd).canonicalize().is_ok_and(|dir| self.command.get_current_dir() == Some(&dir))
        {
            self.command.env("PWD", pwd);
        }
    }

    /// Records how the command's directory differs from the submitter's. Fails if the worker lacks a variable or a
    /// program that the job requires.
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
        if !terminal.runs_anywhere
            && let Some((expected, dir)) = terminal.directory.zip(self.command.get_current_dir())
        {
            let is_same = directory_id(dir).and_then(|own| own.is_same(expected));
            self.differences.is_copy = is_same == Some(false);
            self.may_be_in_copy = is_same.is_none() && terminal.refuses_copy;
        }
        if terminal.refuses_copy && self.differences.is_copy {
            context.0.set_cause(Cause::NoDirectory);
            return Err(Failure::refused(format!(
                "the job needs its directory on a shared disk, but the worker has only a copy of the directory; {}",
                mutirao_wire::terminal::SEND_DIRECTORY
            )));
        }
        Ok(())
    }
}
