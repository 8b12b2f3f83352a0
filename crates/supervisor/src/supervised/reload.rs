//! How a worker follows `node up` without stopping a job.
//!
//! Terms and limits apply in the running process. All else needs a restart, which waits until the worker holds no job.
//! Until the jobs that ran at the time have ended, it takes others too, so that one long job leaves no machine idle. It
//! takes none if the restart changes what they would get.

use mutirao_builders::setup::add_abilities;
use mutirao_lab::Outcome;
use mutirao_lab::home::Home;
use mutirao_lab::roster::Role;
use mutirao_runtime::inside::{Controls, Reload};
use mutirao_sorted::SortedSet;
use mutirao_wire::Attempt;

use crate::machine::Machine;
use crate::{Cli, WorkerOptions, lists, waiting};

/// The options that apply at once. Those of the second list apply to the commands that start afterwards.
const TERMS_AND_LIMITS: &str =
    "lend-hours lend-when lend-slots desktop owner slots has grace max-cache-bytes max-stop-within";
const CONFINEMENT: &str = "confine share guest-network guest-limit lend-unconfined trust-circle";

/// These apply at once too.
const ENDS: &str = "end-when-idle end-after";

/// No job starts while one of these waits.
const CONCERN_JOBS: &str = "allow-exec services seal-key-file";

pub(super) struct Reloader {
    /// What this process runs with.
    in_use: Machine,
    cli: Cli,
    restart: Option<Restart>,
}

/// A restart that waits for jobs.
struct Restart {
    revision: String,
    /// What needs it, in words for the owner.
    changes: Vec<String>,
    /// The worker takes new jobs while it holds one of these.
    open_during: Vec<Attempt>,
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
        if self.restart.as_ref().is_none_or(|restart| restart.revision != wanted) {
            let machine: Machine = home.load()?;
            let applied = self.apply(home, &machine, controls);
            let applied = applied.inspect_err(|error| log::warn!("lab: the new options need a restart: {error}"));
            let closes = applied.is_err() || concerns_jobs(&self.in_use, &machine);
            let open_during = if closes { Vec::new() } else { controls.held_attempts() };
            let changes = changes(&self.in_use, &machine);
            self.restart = (!changes.is_empty()).then(|| Restart { revision: wanted.to_owned(), changes, open_during });
        }
        let Some(Restart { changes, open_during, .. }) = &mut self.restart else {
            controls.set_closed(false);
            return Ok(Progress::Applied);
        };
        let held = controls.held_attempts();
        open_during.retain(|attempt| held.contains(attempt));
        controls.set_closed(open_during.is_empty());
        let (awaited, meanwhile) = if open_during.is_empty() {
            // A job may have come just before the worker was closed.
            (controls.held_attempts(), "Until then the worker takes no new jobs")
        } else {
            (open_during.clone(), "Until then the worker takes new jobs, and it finishes those too")
        };
        if awaited.is_empty() {
            return Ok(Progress::MayRestart);
        }
        let jobs = waiting::listed(awaited.iter().map(|attempt| attempt.job_id.to_string()).collect());
        let text = format!("The restart of the worker for {} waits for {jobs}. {meanwhile}.", changes.join(", "));
        waiting::tell(home, Role::Worker, wanted, &text).map(|()| Progress::Waits)
    }

    /// Applies the terms and limits of `machine`.
    fn apply(&mut self, home: &Home, machine: &Machine, controls: &Controls) -> Outcome<()> {
        let applies = |name: &str| lists(TERMS_AND_LIMITS, name) || lists(CONFINEMENT, name) || lists(ENDS, name);
        let mut next = self.in_use.clone();
        next.worker.retain(|name, _| !applies(name));
        next.worker.extend(machine.worker.clone().into_iter().filter(|(name, _)| applies(name)));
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
        if ENDS.split(' ').any(|name| next.worker.get(name) != self.in_use.worker.get(name)) {
            (self.cli.apply_ends)(ends.unwrap_or_default(), crate::lifetime::used(home), controls);
        }
        log::info!("lab: now in use: {}", changes(&self.in_use, &next).join(", "));
        self.in_use = next;
        Ok(())
    }
}

fn concerns_jobs(old: &Machine, new: &Machine) -> bool {
    old.environment != new.environment
        || CONCERN_JOBS.split(' ').any(|name| old.worker.get(name) != new.worker.get(name))
}

/// What differs for the worker.
fn changes(old: &Machine, new: &Machine) -> Vec<String> {
    let names = SortedSet::from_iter(old.worker.keys().chain(new.worker.keys()));
    let options = names.into_iter().filter(|name| old.worker.get(*name) != new.worker.get(*name));
    let others = [
        ("the new program", !old.has_program_of(new)),
        ("the new variables", old.environment != new.environment),
        ("its master's new address", old.role != new.role || old.local_address() != new.local_address()),
        ("--name", old.shown_name() != new.shown_name()),
        ("--data-dir", old.own.get("data-dir") != new.own.get("data-dir")),
    ];
    let others = others.into_iter().filter(|(_, differs)| *differs).map(|(what, _)| what.to_owned());
    others.chain(options.map(|name| format!("--{name}"))).collect()
}
