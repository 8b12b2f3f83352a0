//! Elsewhere, the nodes start a supervisor that has crashed. A login node without a master has no node, so this small
//! process does that. It ends when its file `standby.wanted` is removed.

use std::process::Child;
use std::thread;

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL};

use crate::machine::Machine;
use crate::planner::Process::Standby;
use crate::watchdog::Watchdog;
use crate::{Cli, SUPERVISOR, launch};

pub(crate) fn start(home: &Home, machine: &Machine, cli: Cli) -> Outcome<Child> {
    home.write(&Standby.wanted_file(), "\n")?;
    Ok(launch::program(home, machine, cli, true)?.args(["up", "--stand-by"]).arg(&home.0).spawn()?)
}

/// The body of the process. Fails if another one is running, or if a supervisor cannot be started.
pub fn run(home: &Home, cli: Cli) -> Outcome<()> {
    let _claim = home.claim(Standby.name())?;
    let mut watchdog = Watchdog::new(Standby);
    while home.path(&Standby.wanted_file()).exists() {
        if watchdog.handle(home.is_running(SUPERVISOR), mutirao_os::now()) {
            launch::detach(home, &home.load()?, cli)?;
        }
        thread::sleep(POLL * 2);
    }
    Ok(())
}
