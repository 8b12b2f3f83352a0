//! A small process that restarts a crashed supervisor. Normally the nodes do that, but a login node without a master
//! runs no node. The process exits when `standby.wanted` is removed.

use std::process::Child;
use std::thread;

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL};

use crate::machine::MachineConfig;
use crate::planner::ManagedProcess::Standby;
use crate::watchdog::SupervisorWatchdog;
use crate::{CliHooks, SUPERVISOR, launch};

pub(crate) fn start(home: &Home, machine: &MachineConfig, cli: CliHooks) -> Outcome<Child> {
    home.write(&Standby.wanted_file(), "\n")?;
    Ok(launch::background_command(home, machine, cli, true)?.args(["up", "--stand-by"]).arg(&home.0).spawn()?)
}

/// The standby process's main loop. Fails if another standby is running or a supervisor cannot be started.
pub fn run(home: &Home, cli: CliHooks) -> Outcome<()> {
    let _instance_lock = home.claim(Standby.name())?;
    let mut watchdog = SupervisorWatchdog::new(Standby);
    while home.path(&Standby.wanted_file()).exists() {
        if watchdog.handle(home.is_running(SUPERVISOR), mutirao_os::now()) {
            launch::detach(home, &home.load()?, cli)?;
        }
        thread::sleep(POLL * 2);
    }
    Ok(())
}
