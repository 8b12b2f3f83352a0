//! The variables of jobs, which are the same whether a terminal, systemd or cron has started the lab.
//!
//! Only the listed variables and those that the owner names are stored, because others may hold keys. A worker in the
//! background gets no others, unless release 0.3.0 has set it up. `docs/labs.md` repeats the list.

use std::env;
use std::path::Path;
use std::process::Command;

use mutirao_process::THREAD_VARIABLES;
use mutirao_service::locale::NAMED_VARIABLES;

use crate::machine::Machine;

const LISTED: &str = "PATH HOME USER LOGNAME SHELL TMPDIR TZ LANG LANGUAGE LC_ALL LC_COLLATE LC_CTYPE LC_NUMERIC LC_TIME \
    XDG_STATE_HOME XDG_CACHE_HOME LD_LIBRARY_PATH LIBRARY_PATH CPATH PKG_CONFIG_PATH MODULEPATH SSL_CERT_FILE SSL_CERT_DIR \
    PYTHONPATH PYTHONHOME VIRTUAL_ENV CONDA_PREFIX R_LIBS R_LIBS_USER JULIA_DEPOT_PATH JAVA_HOME CLASSPATH PERL5LIB \
    CUDA_HOME CUDA_VISIBLE_DEVICES CUDA_DEVICE_ORDER ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES";

/// Every system sets these, and release 0.3.0 has not stored them.
const OF_ACCOUNT: &[&str] = &["HOME", "USER", "LOGNAME", "SHELL"];

fn of_terminal() -> impl Iterator<Item = (String, String)> {
    LISTED.split(' ').chain(THREAD_VARIABLES).filter_map(|name| Some((name.to_owned(), env::var(name).ok()?)))
}

/// Takes the variables that say where the lab is. It may have been copied to another account.
pub fn take_place(machine: &mut Machine) {
    let is_place = |name: &str| ["HOME", "USER", "LOGNAME", "XDG_STATE_HOME"].contains(&name);
    machine.environment.retain(|name, _| !is_place(name));
    machine.environment.extend(of_terminal().filter(|(name, _)| is_place(name)));
}

/// Notes the `named` variables, and those of the terminal unless the machine `keeps` what it has.
pub fn take(machine: &mut Machine, named: &[(String, String)], keeps: bool) {
    if !keeps {
        machine.environment.retain(|name, _| machine.named_variables.contains(name));
    }
    // A file without a umask is from release 0.3.0, so it also lacks some of the listed variables.
    if !keeps || machine.umask.is_none() {
        machine.umask = Some(mutirao_os::umask());
        for (name, value) in of_terminal() {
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

/// Forgets the variables that the owner has named. The listed ones among them get the values of the terminal.
pub fn forget_named(machine: &mut Machine) {
    machine.withholds_variables = true;
    let named = std::mem::take(&mut machine.named_variables);
    machine.environment.retain(|name, _| !named.contains(name));
    machine.environment.extend(of_terminal().filter(|(name, _)| named.contains(name)));
    machine.variable_edits += 1;
}

/// The listed variables that jobs do not have as this terminal has them.
pub fn differing(machine: &Machine) -> Vec<String> {
    let others = of_terminal().filter(|(name, value)| machine.environment.get(name) != Some(value));
    others.map(|(name, _)| name).filter(|name| !machine.named_variables.contains(name)).collect()
}

/// Gives a command the stored variables. Unless it `inherits`, it gets only the settings of this program beside them.
pub(crate) fn give(command: &mut Command, machine: &Machine, inherits: bool) {
    // Programs for Windows need many variables of the system.
    if !inherits && machine.withholds_variables && cfg!(unix) {
        // A worker reads its allocation from these.
        let is_of_slurm = |name: &str| name.starts_with("SLURM") && name != "SLURM_JWT";
        let passes = |name: &str| OF_ACCOUNT.contains(&name) || name.starts_with("MUTIRAO_") || is_of_slurm(name);
        command.env_clear().envs(env::vars_os().filter(|(name, _)| name.to_str().is_some_and(passes)));
    }
    command.envs(machine.environment.iter()).env(NAMED_VARIABLES, machine.named_variables.join(" "));
    // Some systems make one for each login.
    if machine.environment.get("TMPDIR").is_some_and(|dir| !Path::new(dir).is_dir()) {
        command.env_remove("TMPDIR");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn a_machine_of_an_earlier_release_passes_on_other_variables_until_the_owner_ends_that() {
        let count = |machine: &Machine| {
            let mut command = Command::new("/usr/bin/env");
            give(&mut command, machine, false);
            let printed = String::from_utf8_lossy(&command.output().unwrap().stdout).into_owned();
            printed.lines().filter(|line| line.starts_with("PATH=")).count()
        };
        let mut machine = Machine::default();
        assert_eq!(count(&machine), 1);
        forget_named(&mut machine);
        assert_eq!(count(&machine), 0);
    }

    #[test]
    fn the_manual_lists_every_stored_variable() {
        let manual = include_str!("../../../docs/labs.md");
        for name in LISTED.split(' ').chain(THREAD_VARIABLES) {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
