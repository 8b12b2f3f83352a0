//! Keeps the caches and jobs of a worker out of a home directory on the network.
//!
//! The worker's identity stays in the home directory too, so the local disk may be wiped while the worker is down.

use std::fs::{self, File};
use std::path::PathBuf;

use mutirao_lab::Outcome;
use mutirao_lab::home::Home;
use mutirao_lab::roster::Role;
use mutirao_store::files::{DATASETS, FILES, SETUPS, WORK};

use crate::machine::Machine;

const IDENTITY: &str = "identity.json";

/// Whether the worker would otherwise use the network, without its owner having chosen that.
pub fn is_needed(home: &Home, machine: &Machine) -> bool {
    !machine.own.contains_key("data-dir") && mutirao_os::is_on_network(&home.0)
}

/// The state directory of the worker, if it needs a local one and this machine has a place for it.
pub fn place(home: &Home, machine: &Machine) -> Option<PathBuf> {
    if !is_needed(home, machine) {
        return None;
    }
    Some(mutirao_os::local_directory()?.join(format!("{:08x}", crc32fast::hash(home.0.as_os_str().as_encoded_bytes()))))
}

/// Makes that directory ready while no worker runs. Returns a lock, which keeps systemd from deleting old files there.
pub(crate) fn prepare(home: &Home, machine: &Machine) -> Outcome<Option<File>> {
    let Some(local) = place(home, machine).map(Home) else { return Ok(None) };
    let shared = Home(machine.state(home, Role::Worker).unwrap_or_else(|| home.path("worker").join("state")));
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
