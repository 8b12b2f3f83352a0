//! Detects that the user's lab runs on a different login node. HPC clusters often have several login nodes that share a
//! home directory, and users may land on any of them.

use mutirao_lab::LabResult;
use mutirao_lab::home::{LabHome, host_name};
use mutirao_lab::hosts::HOST_VARIABLE;
use mutirao_os::PROGRAM;
use mutirao_supervisor::machine::MachineConfig;

use super::usage;

/// If this machine has no lab, finds a host that shares its home directory and was set up with `--slurm`. Returns the
/// host's name, and whether it is marked as up.
pub(super) fn other_login_node(home: &LabHome) -> Option<(String, bool)> {
    if std::env::var_os(HOST_VARIABLE).is_some() || home.load::<MachineConfig>().ok()?.exists() {
        return None;
    }
    let login_node = |other: LabHome| {
        let machine: MachineConfig = other.load().ok()?;
        machine.max_allocations().and(Some((other.host()?.to_owned(), machine.is_up)))
    };
    home.other_host_dirs().into_iter().filter_map(login_node).max_by_key(|(_, is_up)| *is_up)
}

/// Fails if `command` should be run on another login node.
pub(super) fn reject_if_on_other_node(home: &LabHome, command: &str) -> LabResult<()> {
    let Some((host, _)) = other_login_node(home) else { return Ok(()) };
    let own = host_name();
    Err(usage(format!(
        "your lab is on the login node {host}; type `{PROGRAM} {command}` there. If that host is gone for good, type \
         `{HOST_VARIABLE}={host} {PROGRAM} {command}` here. `{HOST_VARIABLE}={own} {PROGRAM} up` starts a separate lab"
    )))?
}

/// Whether this machine is a login node, on which programs must not fall back to running jobs locally.
pub(crate) fn is_login_node() -> bool {
    let has_slurm =
        |home: &LabHome| home.load::<MachineConfig>().is_ok_and(|machine| machine.max_allocations().is_some());
    let is_allowed = ["SLURM_JOB_ID", "MUTIRAO_IGNORE_SLURM"].iter().any(|name| std::env::var_os(name).is_some());
    !is_allowed && LabHome::find().is_ok_and(|home| has_slurm(&home) || other_login_node(&home).is_some())
}
