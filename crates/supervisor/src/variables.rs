//! The environment variables of jobs, which are the same whether the lab was started by a terminal, systemd or cron.
//!
//! Only allowlisted variables and those that the owner names are stored, because others may contain secrets. A
//! background worker gets no other variables, unless its stored configuration lets it inherit them. The allowlist is
//! also in `docs/reference/labs.md`.

use std::env;
use std::path::Path;
use std::process::Command;

use mutirao_process::THREAD_VARIABLES;
use mutirao_service::locale::NAMED_VARIABLES;

use crate::machine::MachineConfig;

const ALLOWLIST: &str = "PATH HOME USER LOGNAME SHELL TMPDIR TZ LANG LANGUAGE LC_ALL LC_COLLATE LC_CTYPE LC_NUMERIC LC_TIME \
    XDG_STATE_HOME XDG_CACHE_HOME LD_LIBRARY_PATH LIBRARY_PATH CPATH PKG_CONFIG_PATH MODULEPATH SSL_CERT_FILE SSL_CERT_DIR \
    PYTHONPATH PYTHONHOME VIRTUAL_ENV CONDA_PREFIX R_LIBS R_LIBS_USER JULIA_DEPOT_PATH JAVA_HOME CLASSPATH PERL5LIB \
    CUDA_HOME CUDA_VISIBLE_DEVICES CUDA_DEVICE_ORDER ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES";

/// The variables that describe the user's account. They are always passed on, because every system sets them and
/// a stored configuration may lack them.
const ACCOUNT_VARIABLES: &[&str] = &["HOME", "USER", "LOGNAME", "SHELL"];

fn allowlisted_env() -> impl Iterator<Item = (String, String)> {
    ALLOWLIST.split(' ').chain(THREAD_VARIABLES).filter_map(|name| Some((name.to_owned(), env::var(name).ok()?)))
}

/// Recaptures the variables that locate the lab directory, which may have been copied to another account.
pub(crate) fn capture_account(machine: &mut MachineConfig) {
    let is_account = |name: &str| ["HOME", "USER", "LOGNAME", "XDG_STATE_HOME"].contains(&name);
    machine.environment.retain(|name, _| !is_account(name));
    machine.environment.extend(allowlisted_env().filter(|(name, _)| is_account(name)));
}

/// Stores the `named` variables. Also captures the terminal's variables, unless `keep_stored` is set.
pub(crate) fn capture(machine: &mut MachineConfig, named: &[(String, String)], keep_stored: bool) {
    if !keep_stored {
        machine.environment.retain(|name, _| machine.named_variables.contains(name));
    }
    // A stored configuration without a umask also lacks some of the allowlisted variables.
    if !keep_stored || machine.umask.is_none() {
        machine.umask = Some(mutirao_os::umask());
        for (name, value) in allowlisted_env() {
            machine.environment.entry(name).or_insert(value);
        }
    }
    for (name, value) in named {
        machine.environment.insert(name.clone(), value.clone());
        machine.named_variables.retain(|other| other != name);
        machine.named_variables.push(name.clone());
        machine.variable_edits += 1;
    }
}

/// Removes the variables that the owner set with `--env`. Any that are on the allowlist revert to their values in this
/// terminal.
pub fn forget_named(machine: &mut MachineConfig) {
    machine.only_stored_variables = true;
    let named = std::mem::take(&mut machine.named_variables);
    machine.environment.retain(|name, _| !named.contains(name));
    machine.environment.extend(allowlisted_env().filter(|(name, _)| named.contains(name)));
    machine.variable_edits += 1;
}

/// The allowlisted variables whose value for jobs differs from their value in this terminal.
pub fn differing(machine: &MachineConfig) -> Vec<String> {
    let others = allowlisted_env().filter(|(name, value)| machine.environment.get(name) != Some(value));
    others.map(|(name, _)| name).filter(|name| !machine.named_variables.contains(name)).collect()
}

/// Sets the stored environment variables on a command. If `inherits` is false, the command inherits only
/// `ACCOUNT_VARIABLES`, Slurm's variables and `MUTIRAO_*` from this process.
pub fn apply(command: &mut Command, machine: &MachineConfig, inherits: bool) {
    // Never clear the environment on Windows, where programs depend on many system variables.
    if !inherits && machine.only_stored_variables && cfg!(unix) {
        // A worker reads the details of its allocation from Slurm's variables.
        let is_slurm_variable = |name: &str| name.starts_with("SLURM") && name != "SLURM_JWT";
        let passes =
            |name: &str| ACCOUNT_VARIABLES.contains(&name) || name.starts_with("MUTIRAO_") || is_slurm_variable(name);
        command.env_clear().envs(env::vars_os().filter(|(name, _)| name.to_str().is_some_and(passes)));
    }
    command.envs(machine.environment.iter()).env(NAMED_VARIABLES, machine.named_variables.join(" "));
    // Some systems create a new `TMPDIR` for each login, so the stored one may be gone.
    if machine.environment.get("TMPDIR").is_some_and(|dir| !Path::new(dir).is_dir()) {
        command.env_remove("TMPDIR");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn a_machine_that_inherits_other_variables_does_so_until_the_owner_opts_out() {
        let count = |machine: &MachineConfig| {
            let mut command = Command::new("/usr/bin/env");
            apply(&mut command, machine, false);
            let printed = String::from_utf8_lossy(&command.output().unwrap().stdout).into_owned();
            printed.lines().filter(|line| line.starts_with("PATH=")).count()
        };
        let mut machine = MachineConfig::default();
        assert_eq!(count(&machine), 1);
        forget_named(&mut machine);
        assert_eq!(count(&machine), 0);
    }

    #[test]
    fn the_manual_lists_every_stored_variable() {
        let manual = include_str!("../../../docs/reference/labs.md");
        for name in ALLOWLIST.split(' ').chain(THREAD_VARIABLES) {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
