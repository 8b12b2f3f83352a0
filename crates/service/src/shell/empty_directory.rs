//! Runs a command whose directory this worker lacks in an empty one, and lets the observer decide whether that mattered.
//!
//! It has if the command writes there, lists it while the user's has entries, or looks for a name that the user may have.
//! The job then fails as if it had not started, so that its master tries a worker that has the directory.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{env, fs, io};

use mutirao_os::fingerprints::directory_id;
use mutirao_process::observer::{self, ObserverSpec};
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
    /// Why the running command was stopped.
    stopped_for: OnceLock<String>,
}

impl ShellService {
    /// Runs the command in an empty directory, if it lacks its own and may do so. `None` if it has not started.
    pub(super) fn run_without_directory(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Option<Result<Value, Failure>> {
        let (dir, entries) = spec.dir.as_ref().zip(spec.terminal.as_ref()?.entries.as_ref())?;
        let policy = self.policy_for(method);
        let is_shared = |real: PathBuf| policy.is_none_or(|it| it.shared.iter().any(|top| real.starts_with(top)));
        // These jobs have a worker to go back to, which may have the directory.
        let has_own_workers = matches!(method, GUEST_METHOD | CIRCLE_METHOD | ISOLATED_METHOD);
        if can_enter(dir) && (policy.is_none() || Path::new(dir).canonicalize().is_ok_and(is_shared))
            || has_own_workers
            || spec.plain
            || policy.is_none() && observer::unavailable_reason().is_some()
        {
            return None;
        }
        let empty = Arc::new(EmptyDirectory::new(dir.as_ref(), entries).ok()?);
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
        prepared.set_dir(&empty.standing_for(&empty.wanted));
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
    fn new(wanted: &Path, entries: &NameFilter) -> io::Result<EmptyDirectory> {
        if !wanted.is_absolute() || wanted.iter().any(|part| part == "..") {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let base = mutirao_os::local_directory().unwrap_or_else(env::temp_dir);
        let removal = tempfile::Builder::new().prefix("empty-").tempdir_in(base)?;
        let empty = EmptyDirectory {
            top: removal.path().canonicalize()?,
            _removal: removal,
            wanted: wanted.to_owned(),
            entries: entries.clone(),
            stopped_for: OnceLock::new(),
        };
        fs::create_dir_all(empty.standing_for(wanted)).map(|()| empty)
    }

    fn standing_for(&self, users: &Path) -> PathBuf {
        self.top.iter().chain(users.iter().skip(1)).collect()
    }

    /// The user's path for one that the command has used, and whether the command has reached that here.
    fn users_path(&self, escaped: &str) -> (PathBuf, bool) {
        let seen = unescape_path(escaped);
        seen.strip_prefix(&self.top).map_or_else(|_| (seen.clone(), false), |rest| (Path::new("/").join(rest), true))
    }

    /// What the command has done with a path, if that needs the user's directory.
    fn deed(&self, escaped: &str, used: &PathUse) -> Option<String> {
        let (path, is_here) = self.users_path(escaped);
        let name = path.strip_prefix(&self.wanted).ok();
        let shown = quote(&name.unwrap_or(&path).to_string_lossy(), 100);
        let exists = || used.after.as_ref().map_or_else(|| unescape_path(escaped).exists(), |it| !it.is_missing());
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
        self.first_deed(so_far).is_some_and(|deed| self.stopped_for.set(deed).is_ok())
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
        if let Some(deed) = self.stopped_for.get().cloned().or_else(|| self.first_deed(observation)).or(unseen) {
            let has_changed = |(path, used): (&String, &PathUse)| used.is_output() && !self.users_path(path).1;
            // Another attempt would make those changes twice.
            if !observation.outside.iter().any(has_changed) {
                context.0.set_cause(Cause::NoDirectory);
            }
            let dir = quote(&self.wanted.to_string_lossy(), 200);
            return Err(Failure::refused(format!(
                "the worker cannot find or access the directory {dir}, and the job {deed}; {SEND_DIRECTORY}"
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
