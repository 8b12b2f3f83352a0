//! Gives each machine its own lab directory when several machines share a network home directory.
//!
//! Each machine has a directory `lab-HOST`, named at setup. The supervisor records the current host name in it, so that
//! it is still found after a rename. The machine id alone is not enough, because cloned disks share it.

use std::net::IpAddr;
use std::path::Path;
use std::{env, fs};

use serde::{Deserialize, Serialize};

use crate::home::{LabFile, LabHome, host_name};

/// The environment variable that selects the `HOST` whose directory this machine uses.
pub const HOST_VARIABLE: &str = "MUTIRAO_HOST";

/// The machine that last ran the nodes of a lab directory. A field is empty if its value could not be determined.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HostIdentity {
    name: String,
    /// A hash of `/etc/machine-id`, which is assigned when the operating system is installed.
    #[serde(rename = "system")]
    machine_id: String,
    /// An id that is unique among all machines and containers running at the same time.
    #[serde(rename = "boot")]
    boot_id: String,
}

impl LabFile for HostIdentity {
    const FILE: &str = "host.json";
}

impl HostIdentity {
    /// The identity of this machine.
    pub fn current() -> HostIdentity {
        let namespace = fs::read_link("/proc/self/ns/uts").unwrap_or_default();
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        HostIdentity {
            name: host_name(),
            machine_id: fs::read("/etc/machine-id").map(|id| mutirao_auth::fingerprint(&id)).unwrap_or_default(),
            boot_id: boot.map(|id| format!("{} {}", id.trim(), namespace.display())).unwrap_or_default(),
        }
    }
}

/// Locates this machine's lab directory under the shared `base`. It need not exist.
pub(crate) fn find(base: &Path) -> LabHome {
    find_with_override(base, env::var(HOST_VARIABLE).ok())
}

fn find_with_override(base: &Path, chosen: Option<String>) -> LabHome {
    // Ignore IP addresses, because app instances receive their address in a variable of the same name.
    let chosen = chosen.filter(|host| host.parse::<IpAddr>().is_err());
    let named = LabHome(base.join(format!("lab-{}", chosen.clone().unwrap_or_else(host_name))));
    if chosen.is_some() || named.path("machine.json").exists() {
        return named;
    }
    let here = HostIdentity::current();
    let is_own = |home: &LabHome| {
        let host: HostIdentity = home.load().unwrap_or_default();
        host.name == here.name
            || !host.boot_id.is_empty() && host.boot_id == here.boot_id && home.is_running("supervisor")
    };
    named.other_host_dirs().into_iter().find(is_own).unwrap_or(named)
}

impl LabHome {
    /// The `HOST` in a directory named `lab-HOST`. `None` for the plain `lab` directory used on a local disk, and for a
    /// directory that was retired by adding a suffix with a dot.
    pub fn host(&self) -> Option<&str> {
        self.0.file_name()?.to_str()?.strip_prefix("lab-").filter(|host| !host.contains('.'))
    }

    /// The directories of the other machines that were set up with this home directory.
    pub fn other_host_dirs(&self) -> Vec<LabHome> {
        let entries = self.0.with_file_name("").read_dir().into_iter().flatten().flatten();
        let homes = entries.map(|entry| LabHome(entry.path()));
        homes.filter(|home| home.0 != self.0 && home.host().is_some() && home.path("machine.json").exists()).collect()
    }

    /// Whether this directory, which is named after another host, may belong to this machine under a previous name.
    pub fn may_be_this_host(&self) -> bool {
        let host: HostIdentity = self.load().unwrap_or_default();
        host.machine_id.is_empty() || host.machine_id == HostIdentity::current().machine_id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_an_instance_is_not_taken_for_a_host_name() {
        let base = tempfile::tempdir().unwrap();
        let found = |chosen: &str| find_with_override(base.path(), Some(chosen.to_owned())).0;
        assert_eq!(found("earlier"), base.path().join("lab-earlier"));
        assert_eq!(found("10.0.0.2"), find(base.path()).0);
    }

    #[test]
    fn a_renamed_machine_finds_its_directory_and_a_clone_does_not_take_it() {
        let base = tempfile::tempdir().unwrap();
        let earlier = LabHome(base.path().join("lab-earlier"));
        earlier.create().unwrap();
        earlier.write("machine.json", "{}").unwrap();
        earlier.save(&HostIdentity { name: "earlier".into(), ..HostIdentity::current() }).unwrap();
        assert_ne!(find(base.path()).0, earlier.0);
        assert!(find(base.path()).other_host_dirs()[0].may_be_this_host());
        earlier.save(&HostIdentity::current()).unwrap();
        assert_eq!(find(base.path()).0, earlier.0);
    }
}
