//! Runs a command in the user's project, of whose root the job's directory is a copy.
//!
//! An unsandboxed command sees that copy at the project's *own path* if a [view] can be built. Any other gets the
//! *plain* layout, in the job's directory itself, unless it needs the own path: then it is refused before it starts.
//!
//! If planning or mounting the view fails, nothing has run, so the command can be prepared again for the plain layout.
//! A resident process keeps its namespace, in which its watchdog mounts each job's directory.

mod account;
mod collect;
mod entries;
pub(super) mod git;
pub(super) mod places;
mod report;
mod scaffold;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex, PoisonError};

use mutirao_conventions::software::OWN_PATH_REMEDY;
use mutirao_os::{FileStamp, locked};
use mutirao_process::view;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::project::{ProjectSpec, ROOT_VARIABLE};
use mutirao_wire::quote;
use serde_json::Value;

use self::places::Role;
use super::{PreparedCommand, ShellService, conda};
use crate::files::JobProject;
use crate::setup::SetupLease;
use crate::{Context, Failure, JobFiles, Workspace, set_unless_given};

const RELATIVE_PATHS: &str = "use relative paths, or $JOB_PROJECT";

/// Where one attempt to start a command shows it its project.
pub(super) struct ProjectLayout<'a> {
    spec: &'a ProjectSpec,
    paths: &'a JobProject,
    workspace: &'a Workspace,
    files: &'a JobFiles,
    pub(super) has_own_path: bool,
    /// The job's directory.
    pub(super) dir: PathBuf,
    /// The job's installed software.
    environment: Option<PathBuf>,
    /// The paths in the project that lead to the worker's real ones: in-place datasets, and interpreters.
    pub(super) kept: Vec<PathBuf>,
}

/// Makes [`ShellService::with_project`] give up the view. The returned failure is never reported.
pub(super) fn view_failure(why: impl std::fmt::Display, context: &Context) -> Failure {
    if let Some(workspace) = &context.0.workspace {
        workspace.view_error.get_or_init(|| why.to_string());
    }
    Failure::broken(why.to_string())
}

impl ShellService {
    /// Runs `work` with the job's layout, if it has a project. After a [`view_failure`], it runs `work` again.
    pub(super) fn with_project(
        &self,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
        work: impl Fn(Option<&ProjectLayout<'_>>) -> Result<Value, Failure>,
    ) -> Result<Value, Failure> {
        let has_places = spec.places().is_some_and(|places| !places.named.is_empty());
        if spec.project.is_none() && !has_places {
            return work(None);
        }
        let (why, remedy) = match view::unavailable_reason() {
            _ if self.policy_for(method).is_some() => ("the job runs in a sandbox", RELATIVE_PATHS),
            _ if spec.plain => ("the job has --plain", RELATIVE_PATHS),
            Some(why) => (why, OWN_PATH_REMEDY),
            None => {
                let layout = spec.project.as_ref().map(|it| ProjectLayout::new(it, true, spec, context)).transpose()?;
                let outcome = work(layout.as_ref());
                let Some(why) = context.0.workspace.as_ref().and_then(|it| it.view_error.get()) else { return outcome };
                (why.as_str(), RELATIVE_PATHS)
            }
        };
        view_failure(why, context);
        let Some(project) = &spec.project else { return work(None) };
        if project.needs_own_path {
            context.0.set_cause(Cause::NoEnvironment);
            let root = quote(&project.root, 200);
            return Err(Failure::refused(format!("the worker cannot show the project at {root}: {why}; {remedy}")));
        }
        work(Some(&ProjectLayout::new(project, false, spec, context)?))
    }

    /// Like [`ShellService::prepare_command`], for a command that starts in its project if it has one, after its `setup`.
    pub(super) fn prepare_in_project(
        &self,
        mut command: Command,
        layout: Option<&ProjectLayout<'_>>,
        setup: Option<&SetupLease>,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<PreparedCommand, Failure> {
        let Some(layout) = layout else {
            let mut prepared = self.prepare_command(command, method, spec, context)?;
            return prepared.add_places(None, Role::Job(setup), spec, context).map(|()| prepared);
        };
        command.env(ROOT_VARIABLE, layout.root());
        if layout.has_own_path {
            // A file cannot be renamed from one mount to another, so these paths must be in the view too.
            for (name, path) in layout.files.named() {
                if let Ok(within) = path.strip_prefix(&layout.files.dir) {
                    set_unless_given(&mut command, name, join(layout.root(), within));
                }
            }
        }
        let mut prepared = self.prepare_command(command, method, spec, context)?;
        prepared.set_dir(&layout.start_in(layout.root()));
        prepared.use_terminal_pwd(spec);
        layout.add_view(&mut prepared, layout.root(), setup, spec, context)?;
        Ok(prepared)
    }
}

impl<'a> ProjectLayout<'a> {
    fn new(
        project: &'a ProjectSpec,
        has_own_path: bool,
        spec: &CommandSpec,
        context: &'a Context,
    ) -> Result<ProjectLayout<'a>, Failure> {
        let lacks_inputs = spec.resident.as_ref().is_some_and(|resident| !resident.has_inputs);
        let found = context.0.workspace.as_deref().and_then(|it| Some((it, it.files()?, it.project.get()?)));
        let (Some((workspace, files, paths)), false) = (found, lacks_inputs || spec.specifies_dir()) else {
            return Err(Failure::refused(
                "a command with `project` must be a job with FILES and without `dir`; with `resident` it also needs \
                 `has_inputs`",
            ));
        };
        let real = |dir: &Path| crate::real_dir(dir).map_err(unusable_dir);
        let environment = conda::installed(context).map(|it| real(&it.dir.join(conda::PREFIX))).transpose()?;
        let root = Path::new(&project.root);
        let mut kept = Vec::from_iter(spec.datasets_in_place.keys().filter_map(|it| name_in(root, it.as_ref())));
        if has_own_path {
            // The job's own software replaces the user's, unless it was made from that very interpreter.
            let python = environment.as_ref().and_then(|dir| dir.join("bin/python").canonicalize().ok());
            let is_replaced = |name: &PathBuf| environment.is_some() && paths.environment.as_ref() == Some(name);
            let named = Path::new(spec.command.first().map_or("", String::as_str));
            let mut programs = vec![named.to_owned()];
            programs.extend(spec.python.iter().flat_map(|version| crate::pythons::interpreters_for(version, named)));
            programs.extend(Vec::from_iter(programs.iter().filter_map(|program| program.canonicalize().ok())));
            kept.extend(programs.iter().filter_map(|it| environment_of(root, it)).filter(|name| !is_replaced(name)));
            kept.extend(python.and_then(|python| environment_of(root, &python)));
        }
        kept.sort();
        kept.dedup_by(|inner, outer| inner.starts_with(outer));
        let dir = real(&files.dir)?;
        Ok(ProjectLayout { spec: project, paths, workspace, files, has_own_path, dir, environment, kept })
    }

    /// The path at which the command sees the root, unless the job's directory is moved.
    pub(super) fn root(&self) -> &Path {
        if self.has_own_path { self.spec.root.as_ref() } else { &self.dir }
    }

    /// The directory in which the command starts, if `root` has the project.
    pub(super) fn start_in(&self, root: &Path) -> PathBuf {
        join(root, &self.paths.dir)
    }

    /// Gives the command its view and its [places]. `seen` is where it sees the root.
    pub(super) fn add_view(
        &self,
        prepared: &mut PreparedCommand,
        seen: &Path,
        setup: Option<&SetupLease>,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<(), Failure> {
        prepared.add_places(Some((self, seen)), Role::Job(setup), spec, context)?;
        if !self.has_own_path && prepared.sandbox().is_none() && self.is_real_project_news() {
            prepared.warnings += &format!(
                "mutirao: warning: on this worker, absolute paths into {} lead to the real project, not to the job's \
                 copy, so changes made through them cannot be undone\n",
                quote(&self.spec.root, 200)
            );
        }
        Ok(())
    }

    /// Whether this worker's account has a directory at the project's path, and no job has been told so yet.
    fn is_real_project_news(&self) -> bool {
        static KNOWN: LazyLock<Mutex<HashSet<String>>> = LazyLock::new(Mutex::default);
        let owner = |dir: &Path| FileStamp::at(dir).ok().map(|stamp| stamp.owner.0);
        owner(self.spec.root.as_ref()) == owner(&self.dir)
            && KNOWN.lock().unwrap_or_else(PoisonError::into_inner).insert(self.spec.root.clone())
    }

    /// Treats entries like what the command writes to `..` in the job's directory.
    pub(super) fn collect_beside(&self, entries: impl Iterator<Item = PathBuf>) {
        for entry in entries.filter(|entry| !self.workspace.move_beside(entry)) {
            locked(&self.workspace.lost).push(format!("../{}", entry.file_name().unwrap_or_default().display()));
            // A resident process's next job must not be blamed for it.
            let _: io::Result<()> = mutirao_os::remove_all(&entry);
        }
    }
}

/// The note for a failed command whose last `errors` may be due to the user namespace of its view.
pub(super) fn namespace_note(errors: &str) -> Option<&'static str> {
    const SIGNS: [&str; 7] = ["chgrp", "chown", "changing group", "changing owner", "Bad owner", "sudo:", "setuid"];
    SIGNS.iter().any(|sign| errors.contains(sign)).then_some(
        "mutirao: to show its files at their own paths, the job has run in a user namespace, where it cannot use other \
         groups or setuid programs; if it needs them, add --plain\n",
    )
}

fn unusable_dir(error: io::Error) -> Failure {
    Failure::broken(format!("cannot prepare the job's copy of the project: {error}"))
}

/// Like [`Path::join`], but adds no slash for an empty `name`.
fn join(dir: &Path, name: &Path) -> PathBuf {
    dir.iter().chain(name).collect()
}

/// The name of an absolute path in the project, which it may reach through a symlink.
fn name_in(root: &Path, path: &Path) -> Option<PathBuf> {
    let resolved = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let path = if path.starts_with(root) { path.to_owned() } else { resolved()? };
    let name = path.strip_prefix(root).ok()?;
    (name.file_name().is_some() && name.iter().all(|part| part != "..")).then(|| name.to_owned())
}

/// The name of the package environment in the real project that has this program. Environments are never sent as files.
fn environment_of(root: &Path, program: &Path) -> Option<PathBuf> {
    let is_environment = |dir: &&Path| ["pyvenv.cfg", "conda-meta"].iter().any(|marker| dir.join(marker).exists());
    name_in(root, program.ancestors().take_while(|dir| dir.starts_with(root)).find(is_environment)?)
}

/// CUDA loads a part of its driver on first use, through a setuid program, which does not work in a user namespace.
fn load_gpu_driver(context: &Context) {
    let has_gpu = context.0.grant.as_deref().and_then(crate::resources::gpus).is_some();
    if has_gpu && !Path::new("/dev/nvidia-uvm").exists() {
        // If this fails, it would fail for CUDA too.
        let _: io::Result<_> = crate::child_command("nvidia-modprobe").args(["-u", "-c=0"]).output();
    }
}
