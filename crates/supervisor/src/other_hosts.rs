//! Keeps a user from starting a second lab by accident, when the home directory has the lab of another host name.
//!
//! That happens in two ways. HPC clusters often have several login nodes that share a home directory, and users may
//! land on any of them. Or this machine was renamed.

use std::env;

use mutirao_cli_support::options::OptionError;
use mutirao_lab::home::{LabHome, host_name};
use mutirao_lab::hosts::HOST_VARIABLE;
use mutirao_os::PROGRAM;

use crate::machine::MachineConfig;

/// If this machine has no lab, finds a host that shares its home directory and was set up with `--slurm`. Returns the
/// host's name, and whether it is marked as up.
pub fn other_login_node(home: &LabHome) -> Option<(String, bool)> {
    if env::var_os(HOST_VARIABLE).is_some() || home.load::<MachineConfig>().ok()?.exists() {
        return None;
    }
    let login_node = |other: LabHome| {
        let machine: MachineConfig = other.load().ok()?;
        machine.max_allocations().and(Some((other.host()?.to_owned(), machine.is_up)))
    };
    home.other_host_dirs().into_iter().filter_map(login_node).max_by_key(|(_, is_up)| *is_up)
}

/// Fails if `command` should be run on another login node.
pub fn reject_if_on_other_node(home: &LabHome, command: &str) -> Result<(), OptionError> {
    let Some((host, _)) = other_login_node(home) else { return Ok(()) };
    let own = host_name();
    Err(OptionError(format!(
        "your lab is on the login node {host}; type `{PROGRAM} {command}` there. If that host is gone for good, type \
         `{HOST_VARIABLE}={host} {PROGRAM} {command}` here. `{HOST_VARIABLE}={own} {PROGRAM} up` starts a separate lab"
    )))
}

/// Whether this machine is a login node, on which programs must not fall back to running jobs locally.
pub fn is_login_node() -> bool {
    let has_slurm =
        |home: &LabHome| home.load::<MachineConfig>().is_ok_and(|machine| machine.max_allocations().is_some());
    let is_allowed = ["SLURM_JOB_ID", "MUTIRAO_IGNORE_SLURM"].iter().any(|name| env::var_os(name).is_some());
    !is_allowed && LabHome::find().is_ok_and(|home| has_slurm(&home) || other_login_node(&home).is_some())
}

/// If this machine may have been renamed, returns a hint on how to run `command` with the lab directory of its previous
/// host name.
pub fn renamed_host_hint(home: &LabHome, command: &str) -> Option<String> {
    let others = home.other_host_dirs();
    let hosts = Vec::from_iter(others.iter().filter(|other| other.may_be_this_host()).filter_map(LabHome::host));
    let name = if hosts.len() > 1 { "NAME" } else { hosts.first()? };
    let hosts = hosts.join(", ");
    Some(format!(
        "this home directory has the lab of {hosts}. If this machine was called {name}, type `{HOST_VARIABLE}={name} {PROGRAM} {command}`"
    ))
}

/// Checks a machine that has no lab, before it starts one. Fails if it may have one under a previous host name. Returns
/// another host that has a lab in this home directory, if the user may not know that the new lab is separate.
pub fn check_first_lab(home: &LabHome) -> Result<Option<String>, OptionError> {
    let has_left_a_lab = home.former_labs().next().is_some_and(|former| former.0.exists());
    if has_left_a_lab || env::var_os(HOST_VARIABLE).is_some() {
        return Ok(None);
    }
    if let Some(hint) = renamed_host_hint(home, "up") {
        let own = host_name();
        return Err(OptionError(format!(
            "{hint}. To add this machine to that lab, use `{PROGRAM} invite` there. For a separate lab, type \
             `{HOST_VARIABLE}={own} {PROGRAM} up`"
        )));
    }
    Ok(home.other_host_dirs().iter().find_map(LabHome::host).map(str::to_owned))
}
