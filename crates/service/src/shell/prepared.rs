//! Runs the job of a command that has a setup: first the setup, unless it has run for this run already, then the command.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::setup::{SETUP_FAILED, Setup, time_limit};
use mutirao_wire::time::spoken;
use serde_json::Value;

use super::{Outputs, Shell, Start, execute, process_for, process_of, run, said};
use crate::running::Why;
use crate::setup::{Access, Lease};
use crate::{Context, Failure, pythons, set_unless_given};

/// The variable that names the directory of the setup.
const SETUP_DIR: &str = "SETUP_DIR";

pub(super) fn failed(why: impl std::fmt::Display) -> Failure {
    Failure::refused(format!("{SETUP_FAILED}: {why}"))
}

pub(super) fn unusable(error: io::Error) -> Failure {
    failed(format!("cannot use its directory: {error}"))
}

impl Shell {
    pub(super) fn run_prepared(&self, method: &str, spec: &CommandSpec, context: &Context) -> Result<Value, Failure> {
        let setup = spec.check_preparation().map_err(Failure::refused)?;
        let Some(access) = context.0.workspace.as_ref().and_then(|workspace| workspace.setups.as_ref()) else {
            return Err(Failure::refused("a command with `setup` must be a job with FILES; `_` and any name will do"));
        };
        // A mistake in the command is reported before the setup has taken its time.
        let command = process_for(spec, context)?;
        let blame_setup = |_: &Failure| context.0.fails(Cause::SetupFailed);
        let prepare = || self.prepare(access, setup, method, spec, context);
        let lease = context.0.in_time_of_setup(prepare).inspect_err(blame_setup)?;
        let lease = lease.ok_or_else(|| context.0.stopped(context.0.why().unwrap_or(Why::Stopped)))?;
        if let Some(resident) = &spec.resident {
            context.0.ask_to_start()?;
            let start = || self.start_resident(process_for(spec, context)?, method, spec, &lease, context);
            let mut work = || self.residents.serve(resident, spec, &lease, context, start);
            return super::datasets::shown_to(context, &mut work);
        }
        let dir = crate::real_dir(&lease.dir()).map_err(unusable).inspect_err(blame_setup)?;
        let mut command = self.with_python(command, spec.python.as_deref(), method).inspect_err(blame_setup)?;
        let own_dir = command.get_current_dir().filter(|dir| *dir != Path::new(".")).map(Path::to_owned);
        set_unless_given(&mut command, SETUP_DIR, own_dir.as_ref().unwrap_or(&dir));
        let mut start = self.equip(command, method, spec, context)?;
        start.stay.iter_mut().for_each(|stay| stay.cell.let_read(&dir));
        start.doubts.extend(lease.doubts());
        let (Some(made), None) = (&lease.made, own_dir) else {
            return run(&start, spec.stdin.as_deref(), context);
        };
        let scratch;
        let place = match (context.files(), start.cell()) {
            (Some(files), _) => files.dir.clone(),
            (None, Some(cell)) => cell.home.clone(),
            (None, None) => {
                scratch = tempfile::tempdir_in(dir.with_file_name("")).map_err(unusable).inspect_err(blame_setup)?;
                scratch.path().to_owned()
            }
        };
        start.move_to(&place);
        let _lent = made.lend(&place, access.given()).map_err(unusable).inspect_err(blame_setup)?;
        let outcome = run(&start, spec.stdin.as_deref(), context);
        if lease.is_spoiled(start.stay.is_some()) && lease.stop_sharing() {
            return Err(Failure::broken(format!(
                "a job has changed an environment or a large file of the setup while several jobs used it{}; make that \
                 change in --setup, or on a copy",
                lease.change()
            )));
        }
        outcome
    }

    /// Returns a directory in which the setup has succeeded. `None` if the job is stopped before that.
    fn prepare(
        &self,
        access: &Access,
        setup: &Setup,
        method: &str,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<Option<Lease>, Failure> {
        let is_resident = spec.resident.is_some();
        let mut lease = loop {
            match access.take(setup, spec.python.as_deref(), is_resident, || context.is_stopped())? {
                Some(lease) if lease.made.is_none() => break lease,
                Some(lease) if !is_resident && lease.is_spoiled(self.terms(method).is_some()) => {}
                ready => return Ok(ready),
            }
        };
        self.residents.end_those_in(&lease.dir());
        if setup.afresh == Some(true) {
            lease.supersede().map_err(unusable)?;
        }
        let lacked_memory = Cell::new(false);
        let run_line = |is_reused| {
            lease.update(context.files().map(|files| &*files.dir), access.given(), is_reused).map_err(unusable)?;
            let mut work = || self.set_up(setup, method, spec, &lease, &lacked_memory, context).map(|()| Value::Null);
            super::datasets::shown_in(&lease.dir(), &access.given().datasets, &mut work)?;
            let is_confined = self.terms(method).is_some();
            if access.installed().is_some_and(|installed| !installed.made.is_intact(is_confined)) {
                return Err(failed(
                    "it has changed the conda environment, which other runs use too; install into $SETUP_DIR, or add \
                     the package to the file of the environment",
                ));
            }
            self.check_datasets_in_place(method, spec)
        };
        let is_reused = spec.dir.as_deref().is_none_or(|dir| dir == ".") && lease.is_current();
        let mut outcome = if is_reused && setup.once { Ok(()) } else { run_line(is_reused) };
        let lacked_room = outcome.is_err() && lease.setups.is_disk_full() && lease.setups.clear_caches();
        // A line such as `mkdir build` works only once. After an OOM kill, more memory may be free.
        if outcome.is_err() && (is_reused || lacked_memory.get() || lacked_room) && !context.is_stopped() {
            outcome = run_line(false);
        }
        if outcome.is_err() && context.0.why() == Some(Why::Stopped) {
            return Ok(None);
        }
        lease.conclude(outcome, access.given(), unusable).map(|()| Some(lease))
    }

    /// Runs the setup with the variables of the job. If the job names a directory, the setup runs there too.
    /// Sets `lacked_memory` if the OOM killer may have hit it.
    fn set_up(
        &self,
        setup: &Setup,
        method: &str,
        spec: &CommandSpec,
        lease: &Lease,
        lacked_memory: &Cell<bool>,
        context: &Context,
    ) -> Result<(), Failure> {
        let dir = crate::real_dir(&lease.dir()).map_err(unusable)?;
        let own_dir = spec.dir.as_deref().filter(|dir| *dir != ".");
        let command =
            process_of(&spec.for_setup(setup, own_dir)).map_err(|why| failed(format!("in `setup`, {why}")))?;
        let mut command = self.with_python(command, spec.python.as_deref(), method)?;
        set_unless_given(&mut command, SETUP_DIR, own_dir.map_or(&*dir, Path::new));
        let mut start = self.equip(command, method, spec, context).map_err(|failure| failed(failure.detail))?;
        // These belong to one job.
        for name in ["FILES", "INPUT", "OUTPUT"].into_iter().filter(|name| !spec.env.contains_key(*name)) {
            start.command.env_remove(name);
        }
        if own_dir.is_none() {
            start.move_to(&dir);
        }
        start.stay.iter_mut().for_each(|stay| stay.cell.write_only_in(&dir));
        let mut outputs = Outputs::of_setup(context);
        let end = execute(&start.command, None, None, start.cell(), &mut outputs);
        let end =
            end.map_err(|error| failed(format!("{:?} cannot be started: {error}", start.command.get_program())))?;
        let status = end.status.filter(|_| !end.stopped);
        let oom = super::overuse::oom_reason(&end, start.cell());
        lacked_memory.set(oom.is_some());
        let why = match (super::limit_passed(&end, start.cell(), context).or(oom), status) {
            (Some(why), _) => why,
            (None, Some(status)) if status.success() => {
                match super::denial::explain(end.denied.as_deref(), &end.doubts, outputs.refusals.has_found) {
                    Some(why) => why,
                    None => return lease.keep_doubts(&end.doubts).map_err(unusable),
                }
            }
            (None, Some(status)) => said(status),
            (None, None) if context.0.why() == Some(Why::TimedOut) => {
                format!(
                    "it has not ended within {}; raise --job-timeout above that",
                    spoken(time_limit(context.0.run.timeout))
                )
            }
            (None, None) => context.0.stopped(context.0.why().unwrap_or(Why::Stopped)).detail,
        };
        let mut result = outputs.result(status.filter(|status| !status.success()), &end);
        // The cut part of a setup's output is not saved, so clients must not try to download it.
        result.as_object_mut().into_iter().for_each(|members| members.retain(|name, _| !name.ends_with("_LEFT_OUT")));
        Err(failed(why).with(result))
    }

    /// A resident command starts in the directory of its setup, and needs `has_outputs` to write in that of a job.
    fn start_resident(
        &self,
        command: Command,
        method: &str,
        spec: &CommandSpec,
        lease: &Lease,
        context: &Context,
    ) -> Result<Start, Failure> {
        let blame_setup = |_: &Failure| context.0.fails(Cause::SetupFailed);
        let dir = crate::real_dir(&lease.dir()).map_err(unusable).inspect_err(blame_setup)?;
        let command = self.with_python(command, spec.python.as_deref(), method).inspect_err(blame_setup)?;
        let mut start = self.equip(command, method, spec, context)?;
        start.command.env(SETUP_DIR, &dir).env_remove("FILES").env_remove("INPUT").env_remove("OUTPUT");
        start.move_to(&dir);
        if let Some(stay) = &mut start.stay {
            if !spec.resident.as_ref().is_some_and(|resident| resident.has_outputs) {
                stay.cell.write_only_at_home();
            }
            stay.cell.let_read(&dir);
        }
        Ok(start)
    }

    /// Replaces the program by a Python of this `version` that the command can use.
    fn with_python(&self, command: Command, version: Option<&str>, method: &str) -> Result<Command, Failure> {
        let Some(version) = version else { return Ok(command) };
        let all = pythons::of_version(version, command.get_program().as_ref());
        let is_usable = |path: &&PathBuf| self.terms(method).is_none_or(|terms| terms.lets_run(path));
        let python = all.iter().find(is_usable).ok_or_else(|| match all.is_empty() {
            true => failed(format!("the worker has no Python {version}")),
            false => {
                failed(format!("confined commands cannot read the worker's Python {version}; its owner can --share it"))
            }
        })?;
        let mut new = crate::child_command(python);
        new.args(command.get_args()).envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.get_current_dir().into_iter().for_each(|dir| _ = new.current_dir(dir));
        Ok(new)
    }
}
