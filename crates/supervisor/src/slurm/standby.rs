//! Elsewhere, the nodes start a supervisor that has crashed. A login node without a master has no node, so this small
//! process does that. It ends when its file `standby.wanted` is removed.

use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use mutirao_lab::Outcome;
use mutirao_lab::home::{Home, POLL};

use crate::Cli;
use crate::machine::Machine;
use crate::supervisor::{self, SUPERVISOR};

pub const NAME: &str = "standby";
const WANTED: &str = "standby.wanted";

/// How long there may be no supervisor. Whoever kills all processes at once is done by then.
const UNSUPERVISED: Duration = Duration::from_secs(4);

/// Starts or ends the process, as the machine needs it. `child`: the one that this supervisor has started.
pub fn tend(home: &Home, machine: &Machine, cli: Cli, child: &mut Option<Child>) -> Outcome<()> {
    child.take_if(|child| matches!(child.try_wait(), Ok(Some(_))));
    if machine.slurm.is_none() {
        return Ok(());
    }
    if !machine.nodes().is_empty() {
        home.remove(WANTED);
    } else if child.is_none() && !home.is_running(NAME) {
        home.write(WANTED, "\n")?;
        *child = Some(supervisor::program(home, machine, cli, true)?.args(["up", "--stand-by"]).arg(&home.0).spawn()?);
    }
    Ok(())
}

pub fn run(home: &Home, cli: Cli) -> Outcome<()> {
    let _claim = home.claim(NAME)?;
    let mut supervised_at = Instant::now();
    while home.path(WANTED).exists() {
        if home.is_running(SUPERVISOR) {
            supervised_at = Instant::now();
        } else if supervised_at.elapsed() > UNSUPERVISED {
            supervised_at = Instant::now();
            supervisor::detach(home, &home.load()?, cli)?;
        }
        thread::sleep(POLL * 2);
    }
    Ok(())
}
