//! A cluster has several login nodes with one home directory, and users land on any of them. Only one runs the lab.

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, host_name};
use mutirao_lab::hosts::CHOICE;
use mutirao_os::PROGRAM;
use mutirao_supervisor::machine::Machine;

use super::usage;

/// The host that has `--slurm`, and whether it is up, if this machine shares its home and has no lab of its own.
pub(super) fn elsewhere(home: &Home) -> Option<(String, bool)> {
    if std::env::var_os(CHOICE).is_some() || home.load::<Machine>().ok()?.exists() {
        return None;
    }
    let login_node = |other: Home| {
        let machine: Machine = other.load().ok()?;
        machine.most_allocations().and(Some((other.host()?.to_owned(), machine.is_up)))
    };
    home.of_other_hosts().into_iter().filter_map(login_node).max_by_key(|(_, is_up)| *is_up)
}

/// Fails if this `command` belongs on another login node.
pub(super) fn refuse_elsewhere(home: &Home, command: &str) -> Outcome<()> {
    let Some((host, _)) = elsewhere(home) else { return Ok(()) };
    let own = host_name();
    Err(usage(format!(
        "your lab is on the login node {host}; type `{PROGRAM} {command}` there. If that host is gone for good, type \
         `{CHOICE}={host} {PROGRAM} {command}` here. `{CHOICE}={own} {PROGRAM} up` starts a separate lab"
    )))?
}

/// Whether this is a login node, so that a program must not fall back to running its jobs here.
pub(crate) fn is_here() -> bool {
    let has_slurm = |home: &Home| home.load::<Machine>().is_ok_and(|machine| machine.most_allocations().is_some());
    let is_allowed = ["SLURM_JOB_ID", "MUTIRAO_IGNORE_SLURM"].iter().any(|name| std::env::var_os(name).is_some());
    !is_allowed && Home::find().is_ok_and(|home| has_slurm(&home) || elsewhere(&home).is_some())
}
