//! How a worker follows `node up` without stopping a job.
//!
//! Terms and limits apply in the running process. All else needs a [`Restart`].

use mutirao_builders::setup::add_abilities;
use mutirao_lab::Outcome;
use mutirao_lab::home::Home;
use mutirao_lab::roster::Role;
use mutirao_runtime::inside::{Controls, Reload};

use super::restart::{ENDS, Restart, changes, differ_in, reloaded};
use crate::machine::Machine;
use crate::{Cli, WorkerOptions, waiting};

pub(super) struct Reloader {
    /// What this process runs with.
    in_use: Machine,
    cli: Cli,
    /// The revision that waits for a restart.
    restart: Option<(String, Restart)>,
}

/// How far a worker has come with a new revision.
pub(super) enum Progress {
    Applied,
    Waits,
    /// It holds no job and takes none.
    MayRestart,
}

impl Reloader {
    pub(super) fn new(in_use: Machine, cli: Cli) -> Reloader {
        Reloader { in_use, cli, restart: None }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.restart.is_some()
    }

    /// Takes the next step towards the `wanted` revision.
    pub(super) fn follow(&mut self, home: &Home, wanted: &str, controls: &Controls) -> Outcome<Progress> {
        if self.restart.as_ref().is_none_or(|(revision, _)| revision != wanted) {
            let machine: Machine = home.load()?;
            let held = match self.apply(home, &machine, controls) {
                Ok(()) => controls.held_attempts(),
                Err(error) => {
                    log::warn!("lab: the new options need a restart: {error}");
                    // No further job may start under the previous terms.
                    Vec::new()
                }
            };
            self.restart = Restart::new(&self.in_use, &machine, held).map(|restart| (wanted.to_owned(), restart));
        }
        let Some((_, restart)) = &mut self.restart else {
            controls.set_closed(false);
            return Ok(Progress::Applied);
        };
        controls.set_closed(!restart.accepts_jobs(&controls.held_attempts()));
        // A job may have come just before the worker was closed, so the attempts are read again.
        match restart.waits_for(&controls.held_attempts()) {
            Some(text) => waiting::tell(home, Role::Worker, wanted, &text).map(|()| Progress::Waits),
            None => Ok(Progress::MayRestart),
        }
    }

    /// Applies the terms and limits of `machine`.
    fn apply(&mut self, home: &Home, machine: &Machine, controls: &Controls) -> Outcome<()> {
        let next = reloaded(&self.in_use, machine);
        if next == self.in_use {
            return Ok(());
        }
        let WorkerOptions { mut setup, ends } = (self.cli.parse_worker)(next.arguments(home, Role::Worker)?)?;
        if setup.services.allow_exec {
            add_abilities(&mut setup.protocols.stock, &setup.services.services);
        }
        controls.reload(Reload {
            name: setup.name.unwrap_or_default(),
            worker: setup.config.worker.ok_or("these are not the options of a worker")?,
            protocols: setup.protocols,
            max_cache_bytes: setup.security.max_cache_bytes,
            shell: setup.services.services.into_iter().find(|service| service.is_shell()),
            begins_to_confine: next.confines() && !self.in_use.confines(),
        })?;
        if differ_in(ENDS, &self.in_use, &next) {
            (self.cli.apply_ends)(ends.unwrap_or_default(), crate::lifetime::used(home), controls);
        }
        log::info!("lab: now in use: {}", changes(&self.in_use, &next).join(", "));
        self.in_use = next;
        Ok(())
    }
}
