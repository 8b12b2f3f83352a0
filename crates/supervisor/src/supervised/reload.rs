//! Applies new `mutirao up` options to a running worker without stopping any job.
//!
//! The lending policy and limits are applied in the running process. Everything else needs a [`PendingRestart`].
//!
//! A *revision* is a hash of the worker's configuration.

use mutirao_builders::setup::add_software;
use mutirao_lab::LabResult;
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_runtime::in_process::{NodeControls, WorkerReload};

use super::restart::{LIFETIME_OPTIONS, PendingRestart, changes, options_differ, with_reloadable_options};
use crate::machine::MachineConfig;
use crate::{CliHooks, WorkerOptions, waiting};

pub(super) struct Reloader {
    /// The configuration that this process is using.
    in_use: MachineConfig,
    cli: CliHooks,
    /// The pending restart, and the revision that requires it.
    restart: Option<(String, PendingRestart)>,
}

/// A worker's progress in applying a new revision.
pub(super) enum ReloadProgress {
    Applied,
    Waiting,
    /// The worker holds no jobs and accepts none, so it can restart.
    MayRestart,
}

impl Reloader {
    pub(super) fn new(in_use: MachineConfig, cli: CliHooks) -> Reloader {
        Reloader { in_use, cli, restart: None }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.restart.is_some()
    }

    /// Takes the next step towards the `wanted` revision.
    pub(super) fn advance(
        &mut self,
        home: &LabHome,
        wanted: &str,
        controls: &NodeControls,
    ) -> LabResult<ReloadProgress> {
        if self.restart.as_ref().is_none_or(|(revision, _)| revision != wanted) {
            let machine: MachineConfig = home.load()?;
            let held = match self.apply(home, &machine, controls) {
                Ok(()) => controls.held_attempts(),
                Err(error) => {
                    log::warn!(
                        "lab: the worker must restart, because it cannot apply the new options while running: {error}"
                    );
                    // Pass no attempts to `PendingRestart`, so that the worker stops accepting jobs immediately. No
                    // more jobs may start under the previous policy.
                    Vec::new()
                }
            };
            self.restart =
                PendingRestart::new(&self.in_use, &machine, held).map(|restart| (wanted.to_owned(), restart));
        }
        let Some((_, restart)) = &mut self.restart else {
            controls.set_closed(false);
            return Ok(ReloadProgress::Applied);
        };
        controls.set_closed(!restart.accepts_jobs(&controls.held_attempts()));
        // Read the attempts again, because a job may have arrived just before the worker stopped accepting new ones.
        match restart.wait_reason(&controls.held_attempts()) {
            Some(text) => {
                waiting::write_reason(home, MemberRole::Worker, wanted, &text).map(|()| ReloadProgress::Waiting)
            }
            None => Ok(ReloadProgress::MayRestart),
        }
    }

    /// Applies the lending policy and limits of `machine`.
    fn apply(&mut self, home: &LabHome, machine: &MachineConfig, controls: &NodeControls) -> LabResult<()> {
        let next = with_reloadable_options(&self.in_use, machine);
        if next == self.in_use {
            return Ok(());
        }
        let WorkerOptions { mut setup, lifetime } = (self.cli.parse_worker)(next.arguments(home, MemberRole::Worker)?)?;
        if setup.services.allow_exec {
            add_software(&mut setup.protocols.resources, &setup.services.services);
        }
        controls.reload(WorkerReload {
            name: setup.name.unwrap_or_default(),
            worker: setup.config.worker.ok_or("these options are not valid for a worker")?,
            protocols: setup.protocols,
            max_cache_bytes: setup.security.max_cache_bytes,
            shell: setup.services.services.into_iter().find(|service| service.is_shell()),
            begins_sandboxing: next.uses_sandbox() && !self.in_use.uses_sandbox(),
        })?;
        if options_differ(LIFETIME_OPTIONS, &self.in_use, &next) {
            (self.cli.apply_lifetime)(lifetime.unwrap_or_default(), crate::lifetime::elapsed(home), controls);
        }
        log::info!("lab: options now in use: {}", changes(&self.in_use, &next).join(", "));
        self.in_use = next;
        Ok(())
    }
}
