//! What a machine does if its disk is a copy of another member's: a worker becomes a member of its own, and a master
//! does not start.

use std::{fs, thread};

use mutirao_lab::admission::Request;
use mutirao_lab::card::Card;
use mutirao_lab::clones::{self, Standing};
use mutirao_lab::home::{Home, POLL};
use mutirao_lab::roster::Role;
use mutirao_lab::{Outcome, renewal};
use mutirao_os::PROGRAM;

use crate::machine::Machine;

/// Asks the lab before the nodes start, because a node with the id of another one would end that one's jobs. This can
/// take 20 s. Without an answer, the machine counts as the original. Fails on the clone of a master.
pub fn check(home: &Home, machine: &mut Machine) -> Outcome<()> {
    if machine.role == Role::Master
        && let Some(address) = clones::original_master(home)?
    {
        Err(format!(
            "this machine is a clone of the master {}, which is running at {address}. Type `{PROGRAM} down --leave` \
             here, and then join with an invitation or start another lab",
            machine.name
        ))?;
    }
    if machine.role != Role::Worker || home.is_running("worker") {
        return Ok(());
    }
    let request = Request { place: Some(clones::place(home)), ..Request::default() };
    while renewal::renew(home, Role::Worker, &request).is_ok() {
        if home.load::<Card>()?.standing != Standing::Unsure {
            return separate_if_told(home, machine);
        }
        thread::sleep(POLL * 5);
    }
    Ok(())
}

/// Stores a new membership and name, if the last master that was asked has called this machine a clone.
pub(crate) fn separate_if_told(home: &Home, machine: &mut Machine) -> Outcome<()> {
    if home.load::<Card>()?.standing != Standing::Clone {
        return Ok(());
    }
    forget_worker_id(home, machine)?;
    home.remove("seed");
    let name = clones::separate(home)?;
    eprintln!("note: this machine is a clone of {}, so it is now the worker {name}", machine.shown_name());
    machine.own.remove("name");
    machine.name = name;
    // A running worker has the id of the original, so its restart cannot wait.
    crate::waiting::hurry(home)?;
    home.save(machine)
}

/// The worker makes a new id at its next start.
pub fn forget_worker_id(home: &Home, machine: &Machine) -> Outcome<()> {
    while let Some(state) = machine.state(home, Role::Worker) {
        fs::remove_file(state.join("identity.json"))?;
    }
    Ok(())
}
