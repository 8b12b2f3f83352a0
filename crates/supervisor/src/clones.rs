//! Handles a machine whose disk is a copy of another member's: a cloned worker gets its own membership, and a cloned
//! master refuses to start.

use std::{fs, thread};

use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::clones::{self, CloneStatus};
use mutirao_lab::home::{LabHome, POLL_INTERVAL};
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::MemberRole;
use mutirao_lab::{LabResult, renewal};
use mutirao_os::PROGRAM;

use crate::machine::MachineConfig;

/// Asks the lab whether this machine is a clone of another member, which can take 20 s. Without an answer, the machine
/// counts as the original. Fails if it is a clone of a master.
///
/// This runs before the nodes start, because a node that uses another node's id would terminate that node's jobs.
pub fn check(home: &LabHome, machine: &mut MachineConfig) -> LabResult<()> {
    if machine.role == MemberRole::Master
        && let Some(address) = clones::original_master(home)?
    {
        Err(format!(
            "this machine is a clone of the master {}, which is running at {address}. Type `{PROGRAM} down --leave` \
             here, and then join with an invitation or start another lab",
            machine.name
        ))?;
    }
    if machine.role != MemberRole::Worker || home.is_running("worker") {
        return Ok(());
    }
    let request = AdmissionRequest { machine_id: Some(clones::machine_id(home)), ..AdmissionRequest::default() };
    while renewal::renew(home, MemberRole::Worker, &request).is_ok() {
        if home.load::<MemberProfile>()?.clone_status != CloneStatus::Unsure {
            return rejoin_if_clone(home, machine);
        }
        thread::sleep(POLL_INTERVAL * 5);
    }
    Ok(())
}

/// Obtains and stores a new membership and name, if the last master contacted reported this machine as a clone.
pub(crate) fn rejoin_if_clone(home: &LabHome, machine: &mut MachineConfig) -> LabResult<()> {
    if home.load::<MemberProfile>()?.clone_status != CloneStatus::Clone {
        return Ok(());
    }
    forget_worker_id(home, machine)?;
    home.remove("seed");
    let (name, machine_user) = clones::rejoin_as_clone(home)?;
    eprintln!(
        "note: this machine is a clone of {}, so it has joined the lab as a new worker, {name}",
        machine.display_name()
    );
    machine.up_options.remove("name");
    machine.name = name;
    machine.machine_user = machine_user;
    // A running worker still uses the original's id, so it must restart immediately.
    crate::waiting::skip_drain(home)?;
    home.save(machine)
}

/// Deletes the worker's id, so that it generates a new one at its next start.
pub fn forget_worker_id(home: &LabHome, machine: &MachineConfig) -> LabResult<()> {
    while let Some(state) = machine.state_dir(home, MemberRole::Worker) {
        fs::remove_file(state.join("identity.json"))?;
    }
    Ok(())
}
