//! A small process that restarts a crashed supervisor. Normally the nodes do that, but a login node without a master
//! runs no node. The process exits when `standby.wanted` is removed.

use std::process::Child;
use std::thread;

use mutirao_lab::LabResult;
use mutirao_lab::home::{LabHome, POLL_INTERVAL};

use crate::machine::MachineConfig;
use crate::planner::ManagedProcess::Standby;
use crate::watchdog::SupervisorWatchdog;
use crate::{CliHooks, SUPERVISOR, launch};

pub(crate) fn start(home: &LabHome, machine: &MachineConfig, cli: CliHooks) -> LabResult<Child> {
    home.write(&Standby.wanted_file(), "\n")?;
    Ok(launch::background_command(home, machine, cli, true)?.args(["up", "--stand-by"]).arg(&home.0).spawn()?)
}

/// The standby process's main loop. Fails if another standby is running or a supervisor cannot be started.
pub fn run(home: &LabHome, cli: CliHooks) -> LabResult<()> {
    let _instance_lock = home.lock_instance(Standby.name())?;
    let mut watchdog = SupervisorWatchdog::new(Standby);
    while home.path(&Standby.wanted_file()).exists() {
        if watchdog.handle(home.is_running(SUPERVISOR), mutirao_os::now()) {
            launch::detach(home, &home.load()?, cli)?;
        }
        thread::sleep(POLL_INTERVAL * 2);
    }
    Ok(())
}
