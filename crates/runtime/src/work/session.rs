//! Finds out which start of which worker on which machine this process is.

use std::fs;

use mutirao_group::apps::Session;
use mutirao_store::{Dir, sessions};

/// Without a state directory that can be written, the number comes from `random`, and the instances of an earlier start
/// come back only when their leases have run out.
pub(crate) fn begin(dir: Option<&Dir>, random: u64) -> Session {
    let stored =
        dir.and_then(|dir| sessions::begin(dir).inspect_err(|why| log::debug!("no stored session: {why}")).ok());
    let (number, follows) = stored.unwrap_or_else(|| (sessions::number_of(&random.to_string()), Vec::new()));
    Session { number, follows, machine: machine() }
}

/// Machines made from one image may share their name, but not the id of their boot. A container with a network of its
/// own counts as a machine, because it has its own ports.
fn machine() -> u64 {
    let name = sysinfo::System::host_name().unwrap_or_default();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or(name);
    let network = fs::read_link("/proc/self/ns/net").unwrap_or_default();
    sessions::number_of(&format!("{boot} {}", network.display()))
}
