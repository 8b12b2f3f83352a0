//! Runs a job that has a setup: first the setup, unless another job of the same run has already done it, and then the
//! command.
//!
//! A *resident* command's process stays alive between jobs.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_conventions::time_limits::max_setup_time;
use mutirao_process::observer::{self, ObserverSpec};
use mutirao_process::sandbox::SandboxPolicy;
use mutirao_process::view::ViewError;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::{PathUse, escape_path};
use mutirao_wire::project::ROOT_VARIABLE;
use mutirao_wire::quote;
use mutirao_wire::setup::{SETUP_FAILED, SetupSpec};
use mutirao_wire::time::human_duration;
use serde_json::Value;

use super::project::places::{Role, unshown};
use super::residents::ResidentJob;
use super::setup_uses::{self, SetupUses};
use super::{
    OutputCollector, PreparedCommand, ProjectLayout, ShellService, build_command, build_run_command, describe_exit,
    execute, run,
};
use crate::active_run::RunStopReason;
use crate::setup::{SetupAccess, SetupLease};
use crate::{Context, Failure, pythons, set_unless_given};

/// The variable that names the directory of the setup.
const SETUP_DIR: &str = "SETUP_DIR";

pub(super) fn setup_failure(why: impl std::fmt::Display) -> Failure {
    Failure::refused(format!("{SETUP_FAILED}: {why}"))
}

pub(super) fn unusable_dir(error: io::Error) -> Failure {
    setup_failure(format!("cannot use the setup directory: {error}"))
}

/// Whether the client wants to know what the setup uses. That of a resident command only installs packages.
fn is_observed(spec: &CommandSpec) -> bool {
    spec.observes() && spec.resident.is_none()
}

/// An interpreter of this `version` that the sandbox `policy` allows. It prefers the path that the job has `named`.
pub(super) fn usable_python(version: &str, named: &Path, policy: Option<&SandboxPolicy>) -> Result<PathBuf, Failure> {
    let all = pythons::interpreters_for(version, named);
    let version = quote(version, 16);
    if all.is_empty() {
        return Err(setup_failure(format!("the worker has no Python {version}")));
    }
    all.into_iter().find(|path| policy.is_none_or(|policy| policy.allows_run(path))).ok_or_else(|| {
        setup_failure(format!(
            "sandboxed commands cannot read the worker's Python {version}; the worker's owner can --share it"
        ))
    })
}

impl ShellService {
    pub(super) fn run_with_setup(
        &self,
        layout: Option<&ProjectLayout<'_>>,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<Value, Failure> {
        let setup = spec.check_setup().map_err(Failure::refused)?;
        let Some(access) = context.0.workspace.as_ref().and_then(|workspace| workspace.setups.as_ref()) else {
            return Err(Failure::refused(
                "a command with `setup` needs FILES; without inputs, use any name that starts with `_`",
            ));
        };
        // Report an invalid command before spending time on the setup.
        let command = build_run_command(spec, context)?;
        let blame_setup = |_: &Failure| context.0.set_cause(Cause::SetupFailed);
        // The setup of a resident command installs what its process needs, and is no part of the project.
        let setup_layout = if spec.resident.is_some() { None } else { layout };
        let prepare = || self.prepare(access, setup, setup_layout, method, spec, context);
        let lease = context.0.charge_to_setup(prepare).inspect_err(blame_setup)?;
        let lease = lease.ok_or_else(|| context.0.interruption())?;
        if let Some(resident) = &spec.resident {
            context.0.check_start()?;
            let start = |root: Option<&Path>| {
                let mut command = build_run_command(spec, context)?;
                command.envs(root.map(|root| (ROOT_VARIABLE, root)));
                let mut prepared = self.start_resident(command, method, spec, &lease, context)?;
                layout.zip(root).map(|(it, root)| it.add_view(&mut prepared, root, None, spec, context)).transpose()?;
                Ok(prepared)
            };
            let job = ResidentJob { resident, spec, layout, is_sandboxed: self.policy_for(method).is_some(), context };
            let mut work = || {
                let _added = layout.map(ProjectLayout::complete).transpose()?;
                self.residents.serve(&job, &lease, start)
            };
            return super::datasets::with_job_datasets(context, &mut work);
        }
        let dir = crate::real_dir(&lease.dir()).map_err(unusable_dir).inspect_err(blame_setup)?;
        let mut command = self.with_python(command, spec.python.as_deref(), method).inspect_err(blame_setup)?;
        let explicit_dir = command.get_current_dir().filter(|dir| *dir != Path::new(".")).map(Path::to_owned);
        let setup_dir = layout.map_or_else(|| dir.clone(), |layout| layout.start_in(&dir));
        set_unless_given(&mut command, SETUP_DIR, explicit_dir.as_ref().unwrap_or(&setup_dir));
        let mut start = self.prepare_in_project(command, layout, Some(&lease), method, spec, context)?;
        start.setup_uses = SetupUses::of(&lease).map_err(unusable_dir).inspect_err(blame_setup)?;
        start.sandbox_dirs.iter_mut().for_each(|sandbox_dirs| sandbox_dirs.spec.allow_read(&dir));
        start.violations.extend(lease.violations());
        let (Some(products), None) = (&lease.products, explicit_dir) else {
            return run(&mut start, layout, spec, context);
        };
        let scratch;
        let work_dir = match (context.files(), start.sandbox()) {
            (Some(files), _) => files.dir.clone(),
            (None, Some(sandbox)) => sandbox.home.clone(),
            (None, None) => {
                scratch =
                    tempfile::tempdir_in(dir.with_file_name("")).map_err(unusable_dir).inspect_err(blame_setup)?;
                scratch.path().to_owned()
            }
        };
        if layout.is_none() {
            start.set_dir(&work_dir);
        }
        let _provided =
            products.provide(&work_dir, access.job_files()).map_err(unusable_dir).inspect_err(blame_setup)?;
        let outcome = run(&mut start, layout, spec, context);
        if lease.is_modified(start.sandbox_dirs.is_some()) && lease.stop_sharing() {
            return Err(Failure::broken(format!(
                "a job has changed an environment or a large file of the setup while several jobs used it{}; make that \
                 change in --setup, or on a copy",
                lease.describe_change()
            )));
        }
        outcome
    }

    /// Leases a directory in which the setup has succeeded, running it if needed. Returns `None` if the job is stopped
    /// first.
    fn prepare(
        &self,
        access: &SetupAccess,
        setup: &SetupSpec,
        layout: Option<&ProjectLayout<'_>>,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<Option<SetupLease>, Failure> {
        let is_resident = spec.resident.is_some();
        let mut lease = loop {
            match access.acquire(setup, spec.python.as_deref(), is_resident, || context.is_stopped())? {
                Some(lease) if lease.products.is_none() => break lease,
                Some(lease) if !is_resident && lease.is_modified(self.policy_for(method).is_some()) => {}
                ready => return Ok(ready),
            }
        };
        self.residents.evict_users_of(&lease.dir());
        if setup.afresh == Some(true) {
            lease.supersede().map_err(unusable_dir)?;
        }
        let hit_oom = Cell::new(false);
        let run_line = |is_reused| {
            lease
                .update(context.files().map(|files| &*files.dir), access.job_files(), is_reused)
                .map_err(unusable_dir)?;
            let mut work = || self.run_setup(layout, method, spec, &lease, &hit_oom, context).map(|()| Value::Null);
            super::datasets::with_datasets_in(&lease.dir(), &access.job_files().datasets, &mut work)?;
            let is_sandboxed = self.policy_for(method).is_some();
            if access.installed().is_some_and(|installed| !installed.products.is_intact(is_sandboxed)) {
                return Err(setup_failure(
                    "the setup command changed the installed environment, which other runs use too; install into \
                     $SETUP_DIR, or add the package to the environment before you submit",
                ));
            }
            self.check_datasets_in_place(method, spec)
        };
        let can_observe = || self.policy_for(method).is_some() || observer::unavailable_reason().is_none();
        // Nothing tells what an unobserved setup has lacked.
        let is_unchecked = is_observed(spec) && can_observe() && !lease.report_file().exists();
        let is_reused = spec.dir.as_deref().is_none_or(|dir| dir == ".") && !is_unchecked && lease.is_current();
        let mut outcome = if is_reused && setup.once { Ok(()) } else { run_line(is_reused) };
        let was_disk_full = outcome.is_err() && lease.setups.is_disk_full() && lease.setups.clear_caches();
        // Retry in a clean directory if the failure may not recur: a setup such as `mkdir build` fails in a reused
        // directory, and more memory or disk space may be free now.
        if outcome.is_err() && (is_reused || hit_oom.get() || was_disk_full) && !context.is_stopped() {
            outcome = run_line(false);
        }
        if outcome.is_err() && context.0.stop_reason() == Some(RunStopReason::Stopped) {
            return Ok(None);
        }
        lease.finish(outcome, access.job_files(), unusable_dir).map(|()| Some(lease))
    }

    /// Prepares the setup in `dir`, with the variables and places of the job. If the job names a directory, the setup runs
    /// there too.
    fn prepare_setup(
        &self,
        layout: Option<&ProjectLayout<'_>>,
        method: &str,
        spec: &CommandSpec,
        dir: &Path,
        role: Role<'_>,
        context: &Context,
    ) -> Result<PreparedCommand, Failure> {
        let setup = spec.check_setup().map_err(Failure::refused)?;
        let start_dir = layout.map_or_else(|| dir.to_owned(), |layout| layout.start_in(dir));
        let explicit_dir = spec.dir.as_deref().filter(|dir| *dir != ".");
        let command = build_command(&spec.for_setup(setup, explicit_dir))
            .map_err(|why| setup_failure(format!("in `setup`, {why}")))?;
        let mut command = self.with_python(command, spec.python.as_deref(), method)?;
        set_unless_given(&mut command, SETUP_DIR, explicit_dir.map_or(&*start_dir, Path::new));
        command.envs(layout.map(|_| (ROOT_VARIABLE, dir)));
        let mut prepared =
            self.prepare_command(command, method, spec, context).map_err(|failure| setup_failure(failure.detail))?;
        // These variables are specific to one job, so the setup does not get them.
        prepared.remove_path_variables(std::iter::empty());
        if explicit_dir.is_none() {
            prepared.set_dir(&start_dir);
        }
        prepared.sandbox_dirs.iter_mut().for_each(|sandbox_dirs| sandbox_dirs.spec.restrict_writes_to(dir));
        if spec.resident.is_none() {
            prepared.add_places(layout.map(|layout| (layout, dir)), role, spec, context)?;
        }
        if is_observed(spec) && prepared.is_observable() {
            let root = explicit_dir.is_none().then(|| dir.to_owned());
            let surroundings = prepared.surroundings(root.as_deref());
            prepared.observer =
                prepared.observer_spec(None, context).map(|it| ObserverSpec { root, surroundings, ..it });
        }
        Ok(prepared)
    }

    /// Runs the setup. Sets `hit_oom` if the OOM killer may have hit it.
    fn run_setup(
        &self,
        layout: Option<&ProjectLayout<'_>>,
        method: &str,
        spec: &CommandSpec,
        lease: &SetupLease,
        hit_oom: &Cell<bool>,
        context: &Context,
    ) -> Result<(), Failure> {
        let dir = crate::real_dir(&lease.dir()).map_err(unusable_dir)?;
        // Many jobs share a setup's products, so it never sees its copy of a project at the project's own path.
        let _added = layout.map(|layout| layout.add_entries(&dir, false)).transpose().map_err(unusable_dir)?;
        let prepare =
            |may_have_view| self.prepare_setup(layout, method, spec, &dir, Role::Setup(lease, may_have_view), context);
        let mut prepared = prepare(true)?;
        let mut outputs = OutputCollector::for_setup(context);
        let mut end = execute(&prepared, None, None, &mut outputs);
        if end.as_ref().is_err_and(|error| ViewError::of(error).is_some()) {
            prepared = prepare(false)?;
            end = execute(&prepared, None, None, &mut outputs);
        }
        let end = end.map_err(|error| {
            let program = prepared.command.get_program();
            setup_failure(format!(
                "{program:?} cannot be started: {error}{}",
                super::advice_without_bash(program, &error)
            ))
        })?;
        let status = end.status.filter(|_| !end.stopped);
        let oom = super::overuse::oom_reason(&end, prepared.sandbox());
        hit_oom.set(oom.is_some());
        let missing = prepared.stubs.as_ref().and_then(|stubs| stubs.started().missing);
        let missing = missing.or_else(|| super::observed::obstruction(end.observed.as_ref()?));
        let mut report = end.observed.as_ref().map(|findings| findings.observation.clone());
        if let Some(report) = &mut report {
            let missed = prepared.stubs.iter().flat_map(|stubs| stubs.started().missed);
            report
                .outside
                .extend(missed.map(|path| (escape_path(&path), PathUse { read: true, ..PathUse::default() })));
            if let Some(place) = prepared.places.translate(report) {
                return Err(unshown(&place, context));
            }
            setup_uses::keep_inputs(report, context.files().map(|files| &*files.dir));
        }
        let unfinished = if status.is_some_and(|it| it.success()) { super::unfinished_work(&end) } else { None };
        let exceeded = super::exceeded_limit(&end, prepared.sandbox(), context);
        let why = match (exceeded.or(oom).or(missing).or(unfinished), status) {
            (Some(why), _) => why,
            (None, Some(status)) if status.success() => {
                match super::denial::explain(end.denied.as_deref(), &end.violations, outputs.is_strict()) {
                    Some(why) => outputs.with_remedy(&why),
                    None => {
                        report.map(|report| setup_uses::store(report, lease)).transpose().map_err(unusable_dir)?;
                        return lease.store_violations(&end.violations).map_err(unusable_dir);
                    }
                }
            }
            (None, Some(status)) => describe_exit(status),
            (None, None) if context.0.stop_reason() == Some(RunStopReason::TimedOut) => {
                format!(
                    "timed out after {}; raise --job-timeout",
                    human_duration(max_setup_time(context.0.run.timeout))
                )
            }
            (None, None) => context.0.interruption().detail,
        };
        let mut result = outputs.result(status.filter(|status| !status.success()), &end);
        // The truncated part of a setup's output is not saved, so clients must not try to download it.
        result.as_object_mut().into_iter().for_each(|members| members.retain(|name, _| !name.ends_with("_LEFT_OUT")));
        if let Some(report) = report {
            // The other jobs of the run fail with the same result, so the report cannot be among the outputs of this one.
            crate::observation::submit(report, &mut result, None);
        }
        Err(setup_failure(why).with(result))
    }

    /// Prepares a resident command. It starts in its setup's directory, and may write to a job's directory only with
    /// `has_outputs`.
    fn start_resident(
        &self,
        command: Command,
        method: &str,
        spec: &CommandSpec,
        lease: &SetupLease,
        context: &Context,
    ) -> Result<PreparedCommand, Failure> {
        let blame_setup = |_: &Failure| context.0.set_cause(Cause::SetupFailed);
        let dir = crate::real_dir(&lease.dir()).map_err(unusable_dir).inspect_err(blame_setup)?;
        let command = self.with_python(command, spec.python.as_deref(), method).inspect_err(blame_setup)?;
        let mut prepared = self.prepare_command(command, method, spec, context)?;
        prepared.command.env(SETUP_DIR, &dir);
        prepared.remove_path_variables(std::iter::empty());
        prepared.set_dir(&dir);
        if let Some(sandbox_dirs) = &mut prepared.sandbox_dirs {
            if !spec.resident.as_ref().is_some_and(|resident| resident.has_outputs) {
                sandbox_dirs.spec.restrict_writes_to_home();
            }
            sandbox_dirs.spec.allow_read(&dir);
        }
        Ok(prepared)
    }

    /// Replaces the command's program with an accessible Python interpreter of this `version`.
    fn with_python(&self, command: Command, version: Option<&str>, method: &str) -> Result<Command, Failure> {
        let Some(version) = version else { return Ok(command) };
        let python = usable_python(version, command.get_program().as_ref(), self.policy_for(method))?;
        let mut new = crate::child_command(python);
        new.args(command.get_args()).envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.get_current_dir().into_iter().for_each(|dir| _ = new.current_dir(dir));
        Ok(new)
    }
}
