//! Identifies this worker process, by its machine and by a session number that changes each time the worker starts.

use std::fs;

use mutirao_group::apps::WorkerIncarnation;
use mutirao_store::{DataDir, sessions};

/// Chooses the session number that identifies this start of the worker. Without a writable state directory, the number
/// is derived from `random` and earlier sessions are unknown. The app instances of a previous start are then restarted
/// only once their leases expire.
pub(crate) fn begin(dir: Option<&DataDir>, random: u64) -> WorkerIncarnation {
    let stored =
        dir.and_then(|dir| sessions::begin(dir).inspect_err(|why| log::debug!("no stored session: {why}")).ok());
    let (number, follows) = stored.unwrap_or_else(|| (sessions::hash48(&random.to_string()), Vec::new()));
    WorkerIncarnation { number, follows, machine: machine_id() }
}

/// Derives a machine id from the boot id, because machines cloned from one image may share a host name. A container
/// with its own network namespace counts as a separate machine, because it has its own ports.
fn machine_id() -> u64 {
    let name = sysinfo::System::host_name().unwrap_or_default();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or(name);
    let network = fs::read_link("/proc/self/ns/net").unwrap_or_default();
    sessions::hash48(&format!("{boot} {}", network.display()))
}
