//! Handles a machine whose disk is a copy of another member's: a cloned worker gets its own membership, and a cloned
//! master refuses to start.

use std::{fs, thread};

use mutirao_lab::admission::Request;
use mutirao_lab::card::Card;
use mutirao_lab::clones::{self, Standing};
use mutirao_lab::home::{Home, POLL};
use mutirao_lab::roster::Role;
use mutirao_lab::{Outcome, renewal};
use mutirao_os::PROGRAM;

use crate::machine::MachineConfig;

/// Asks the lab whether this machine is a clone. This runs before the nodes start, because a node with another node's
/// id would terminate that node's jobs. It can take 20 s. Without an answer, the machine counts as the original. Fails
/// on a cloned master.
pub fn check(home: &Home, machine: &mut MachineConfig) -> Outcome<()> {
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
            return rejoin_if_clone(home, machine);
        }
        thread::sleep(POLL * 5);
    }
    Ok(())
}

/// Obtains and stores a new membership and name, if the last master contacted reported this machine as a clone.
pub(crate) fn rejoin_if_clone(home: &Home, machine: &mut MachineConfig) -> Outcome<()> {
    if home.load::<Card>()?.standing != Standing::Clone {
        return Ok(());
    }
    forget_worker_id(home, machine)?;
    home.remove("seed");
    let name = clones::separate(home)?;
    eprintln!("note: this machine is a clone of {}, so it is now the worker {name}", machine.display_name());
    machine.up_options.remove("name");
    machine.name = name;
    // A running worker still uses the original's id, so it must restart immediately.
    crate::waiting::skip_drain(home)?;
    home.save(machine)
}

/// Deletes the worker's id, so that it generates a new one at its next start.
pub fn forget_worker_id(home: &Home, machine: &MachineConfig) -> Outcome<()> {
    while let Some(state) = machine.state_dir(home, Role::Worker) {
        fs::remove_file(state.join("identity.json"))?;
    }
    Ok(())
}
