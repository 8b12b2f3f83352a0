//! Moves a worker's caches and job directories to a local disk when the home directory is on a network file system.
//!
//! The worker's identity is also stored in the home directory, so the local disk can be wiped while the worker is down.

use std::fs::{self, File};
use std::path::PathBuf;

use mutirao_lab::LabResult;
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_store::files::{DATASETS, FILES, SETUPS, WORK};

use crate::machine::MachineConfig;

const IDENTITY: &str = "identity.json";

/// Whether the worker's state would be on a network disk that its owner has not explicitly chosen.
pub fn is_needed(home: &LabHome, machine: &MachineConfig) -> bool {
    !machine.up_options.contains_key("data-dir") && mutirao_os::is_on_network(&home.0)
}

/// The worker's state directory on a local disk, if it needs one and a local disk is available.
pub fn state_dir(home: &LabHome, machine: &MachineConfig) -> Option<PathBuf> {
    if !is_needed(home, machine) {
        return None;
    }
    Some(mutirao_os::local_directory()?.join(format!("{:08x}", crc32fast::hash(home.0.as_os_str().as_encoded_bytes()))))
}

/// Prepares the local state directory. Call it while no worker is running. Returns a lock that stops systemd from
/// deleting old files there.
pub(crate) fn prepare(home: &LabHome, machine: &MachineConfig) -> LabResult<Option<File>> {
    let Some(local) = state_dir(home, machine).map(LabHome) else { return Ok(None) };
    let shared =
        LabHome(machine.state_dir(home, MemberRole::Worker).unwrap_or_else(|| home.path("worker").join("state")));
    if shared.read(IDENTITY)?.is_empty() {
        shared.create()?;
        shared.write(IDENTITY, &serde_json::json!({"format": 1, "server_id": uuid::Uuid::new_v4()}).to_string())?;
    }
    let identity = shared.read(IDENTITY)?;
    if local.read(IDENTITY)? != identity {
        for cache in [FILES, WORK, SETUPS, DATASETS].map(|name| shared.path(name)).iter().chain([&local.0]) {
            if fs::exists(cache)? {
                mutirao_os::remove_all(cache)?;
            }
        }
        local.create()?;
        local.write(IDENTITY, &identity)?;
    }
    let lock = File::open(local.0.with_file_name(""))?;
    lock.lock_shared()?;
    Ok(Some(lock))
}
