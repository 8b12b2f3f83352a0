//! Runs a command whose directory this worker lacks in an empty one, and lets the observer decide whether that mattered.
//!
//! It has if the command writes there, lists it while the user's has entries, or looks for a name that the user may have.
//! The job then fails as if it had not started, so that its master tries a worker that has the directory.
//!
//! No observer can tell what a command does with the path of its directory, which every shell asks for. So the empty one
//! is at the user's own path if the worker can build a view. Otherwise the command must not print its path.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::{env, fs, io};

use mutirao_os::fingerprints::directory_id;
use mutirao_os::locked;
use mutirao_process::observer::{self, ObserverSpec};
use mutirao_process::view::{self, View};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::name_filter::{ANY_MODULE, NameFilter};
use mutirao_wire::observation::{Observation, PathUse, escape_path, unescape_path};
use mutirao_wire::quote;
use mutirao_wire::slots::{CIRCLE_METHOD, GUEST_METHOD, ISOLATED_METHOD};
use mutirao_wire::terminal::SEND_DIRECTORY;
use serde_json::Value;
use tempfile::TempDir;

use super::start::can_enter;
use super::{ShellService, build_command, run};
use crate::{Context, Failure};

/// An empty directory that stands for the user's.
pub(super) struct EmptyDirectory {
    /// Stands for the root of the user's file system, so that `..` leads nowhere else.
    top: PathBuf,
    _removal: TempDir,
    /// The user's directory, and a summary of its entries.
    wanted: PathBuf,
    entries: NameFilter,
    /// Whether the worker has another directory at that path.
    is_copy: bool,
    /// Whether the command sees the empty directory at `wanted`.
    has_own_path: bool,
    /// The end of the command's standard output so far, in which the name of `top` may begin.
    last_printed: Mutex<Vec<u8>>,
    /// The first thing that the running command has done that needs the user's directory.
    noticed: OnceLock<String>,
}

impl ShellService {
    /// Runs the command in an empty directory, if it lacks its own and may do so. `None` if it has not started.
    pub(super) fn run_without_directory(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Option<Result<Value, Failure>> {
        let terminal = spec.terminal.as_ref()?;
        let (dir, entries) = spec.dir.as_ref().zip(terminal.entries.as_ref())?;
        let policy = self.policy_for(method);
        let is_shared = |real: PathBuf| policy.is_none_or(|it| it.shared.iter().any(|top| real.starts_with(top)));
        let is_usable = can_enter(dir) && (policy.is_none() || Path::new(dir).canonicalize().is_ok_and(is_shared));
        let is_same = || directory_id(dir.as_ref())?.is_same(terminal.directory?);
        let is_copy = is_usable && is_same() == Some(false);
        // These jobs have a worker to go back to, which may have the directory.
        let has_own_workers = matches!(method, GUEST_METHOD | CIRCLE_METHOD | ISOLATED_METHOD);
        // The observer reports nothing of a command that cannot start.
        let starts_there = spec.command.first().is_some_and(|program| {
            program.contains('/') && (Path::new(program).is_relative() || Path::new(program).starts_with(dir))
        });
        if is_usable && !is_copy
            || has_own_workers
            || starts_there
            || spec.plain
            || policy.is_none() && observer::unavailable_reason().is_some()
        {
            return None;
        }
        let run_at = |has_own_path| {
            let empty = EmptyDirectory::new(dir.as_ref(), entries, is_copy, has_own_path).ok()?;
            self.run_in_empty(Arc::new(empty), method, spec, context)
        };
        if policy.is_none() && view::unavailable_reason().is_none() {
            let outcome = run_at(true);
            if context.0.tree().is_some() {
                return outcome;
            }
        }
        run_at(false)
    }

    fn run_in_empty(
        &self,
        empty: Arc<EmptyDirectory>,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Option<Result<Value, Failure>> {
        let mut moved = spec.clone();
        moved.dir = None;
        if let Some(terminal) = &mut moved.terminal {
            terminal.directory = None;
            terminal.pwd = None;
        }
        let mut prepared = match self.prepare_command(build_command(&moved).ok()?, method, &moved, context) {
            Ok(prepared) => prepared,
            Err(failure) => return Some(Err(failure)),
        };
        let source = empty.standing_for(&empty.wanted);
        if empty.has_own_path {
            prepared.view = Some(View::new(&empty.wanted, &source, &[], empty.top.parent()?).ok()?);
        }
        prepared.set_dir(if empty.has_own_path { &empty.wanted } else { &source });
        prepared.sandbox_dirs.iter_mut().for_each(|dirs| dirs.spec.writable.push(empty.top.clone()));
        let mut watched = prepared.is_observable().then(|| prepared.observer_spec(None, context))??;
        watched.surroundings.root = None;
        prepared.observer = Some(ObserverSpec { root: None, ..watched });
        prepared.is_reported = true;
        prepared.empty_directory = Some(empty);
        Some(run(&mut prepared, None, spec, context))
    }
}

impl EmptyDirectory {
    fn new(wanted: &Path, entries: &NameFilter, is_copy: bool, has_own_path: bool) -> io::Result<EmptyDirectory> {
        // The observer reports paths without links.
        let has_link = || wanted.ancestors().any(Path::is_symlink);
        if !wanted.is_absolute() || wanted.iter().any(|part| part == "..") || has_own_path && has_link() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let base = mutirao_os::local_directory().unwrap_or_else(env::temp_dir);
        let removal = tempfile::Builder::new().prefix("empty-").tempdir_in(base)?;
        let empty = EmptyDirectory {
            top: removal.path().canonicalize()?,
            _removal: removal,
            wanted: wanted.to_owned(),
            entries: entries.clone(),
            is_copy,
            has_own_path,
            last_printed: Mutex::default(),
            noticed: OnceLock::new(),
        };
        fs::create_dir_all(empty.standing_for(wanted)).map(|()| empty)
    }

    fn standing_for(&self, users: &Path) -> PathBuf {
        self.top.iter().chain(users.iter().skip(1)).collect()
    }

    /// The user's path for one that the command has used, and whether the command has reached that here.
    fn users_path(&self, escaped: &str) -> (PathBuf, bool) {
        let seen = unescape_path(escaped);
        match seen.strip_prefix(&self.top) {
            Ok(rest) => (Path::new("/").join(rest), true),
            Err(_) => (seen.clone(), self.has_own_path && seen.starts_with(&self.wanted)),
        }
    }

    /// What the command has done with a path, if that needs the user's directory.
    fn deed(&self, escaped: &str, used: &PathUse) -> Option<String> {
        let (path, is_here) = self.users_path(escaped);
        let name = path.strip_prefix(&self.wanted).ok();
        let shown = quote(&name.unwrap_or(&path).to_string_lossy(), 100);
        let exists = || used.after.as_ref().map_or_else(|| self.standing_for(&path).exists(), |it| !it.is_missing());
        match name.map(|name| name.iter().next()) {
            _ if is_here && used.is_output() && exists() => Some(format!("writes {shown}")),
            Some(Some(first)) if self.entries.may_have(first.as_encoded_bytes()) => Some(format!("looks for {shown}")),
            Some(None) if !is_here => Some("names it".to_owned()),
            Some(None) if used.names.is_some() && !self.entries.is_empty() => Some("lists it".to_owned()),
            Some(None) if used.modules.is_some() && self.entries.may_have(ANY_MODULE) => {
                Some("looks for Python's modules there".to_owned())
            }
            _ if !is_here && name.is_some() && used.destination => Some(format!("writes {shown}")),
            _ => None,
        }
    }

    fn first_deed(&self, observation: &Observation) -> Option<String> {
        observation.outside.iter().find_map(|(path, used)| self.deed(path, used))
    }

    /// Whether a running command that has used these paths must be stopped.
    pub(super) fn must_stop(&self, so_far: &Observation) -> bool {
        self.first_deed(so_far).is_some_and(|deed| self.noticed.set(deed).is_ok())
    }

    /// Searches the next piece of standard output for the directory's path. Returns whether to stop the command.
    pub(super) fn is_printed_in(&self, bytes: &[u8]) -> bool {
        let name = self.top.file_name().unwrap_or_default().as_encoded_bytes();
        let text = &mut *locked(&self.last_printed);
        text.extend_from_slice(bytes);
        let is_found = memchr::memmem::find(text, name).is_some();
        text.drain(..text.len().saturating_sub(name.len()));
        is_found && self.noticed.set("prints its path".to_owned()).is_ok()
    }

    /// Gives the report the user's paths. Fails if the command has needed the user's directory, or has `missed`
    /// programs, which a worker with that directory probably has.
    pub(super) fn translate(
        &self,
        observation: &mut Observation,
        missed: &[PathBuf],
        context: &Context,
    ) -> Result<(), Failure> {
        let program = missed.first().map(|path| format!("starts your {}", quote(&path.to_string_lossy(), 200)));
        let unseen = program.or_else(|| observation.is_incomplete.then(|| "may need it".to_owned()));
        if let Some(deed) = self.noticed.get().cloned().or_else(|| self.first_deed(observation)).or(unseen) {
            let has_changed = |(path, used): (&String, &PathUse)| used.is_output() && !self.users_path(path).1;
            // Another attempt would make those changes twice.
            if !observation.outside.iter().any(has_changed) {
                context.0.set_cause(Cause::NoDirectory);
            }
            let dir = quote(&self.wanted.to_string_lossy(), 200);
            let lack = if self.is_copy { "has only a copy of" } else { "cannot find or access" };
            return Err(Failure::refused(format!(
                "the worker {lack} the directory {dir}, and the job {deed}; {SEND_DIRECTORY}"
            )));
        }
        let id = directory_id(&self.top);
        observation.surroundings.directories.retain(|dir, _| !self.users_path(dir).1);
        for (escaped, used) in std::mem::take(&mut observation.outside) {
            let (path, is_here) = self.users_path(&escaped);
            if let (Some(id), true) = (id, is_here) {
                // The client must not take this path for one on its own disk.
                observation.surroundings.directories.insert(escape_path(&path), id);
            }
            observation.outside.insert(escape_path(&path), used);
        }
        Ok(())
    }
}
