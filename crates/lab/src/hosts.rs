//! Tells apart the machines that share a home directory on the network.
//!
//! Each has a directory `lab-HOST`, named when it was set up. Its supervisor notes there what the machine is called
//! now, so that it is found under a new name. The system's id alone proves nothing, because clones of a disk share it.

use std::net::IpAddr;
use std::path::Path;
use std::{env, fs};

use serde::{Deserialize, Serialize};

use crate::home::{Home, Stored, host_name};

/// Names the `HOST` whose directory this machine uses.
pub const CHOICE: &str = "MUTIRAO_HOST";

/// The machine that has last run the nodes of a directory. What is not known is empty.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Host {
    name: String,
    /// A hash of the id that the system got at its installation.
    system: String,
    /// Differs between all machines and containers that run at one time.
    boot: String,
}

impl Stored for Host {
    const FILE: &str = "host.json";
}

impl Host {
    /// This machine.
    pub fn here() -> Host {
        let namespace = fs::read_link("/proc/self/ns/uts").unwrap_or_default();
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        Host {
            name: host_name(),
            system: fs::read("/etc/machine-id").map(|id| mutirao_auth::fingerprint(&id)).unwrap_or_default(),
            boot: boot.map(|id| format!("{} {}", id.trim(), namespace.display())).unwrap_or_default(),
        }
    }
}

/// The directory of this machine below a shared `base`. It need not exist.
pub(crate) fn find(base: &Path) -> Home {
    find_chosen(base, env::var(CHOICE).ok())
}

fn find_chosen(base: &Path, chosen: Option<String>) -> Home {
    // The instances of apps get their IP address in a variable of the same name.
    let chosen = chosen.filter(|host| host.parse::<IpAddr>().is_err());
    let named = Home(base.join(format!("lab-{}", chosen.clone().unwrap_or_else(host_name))));
    if chosen.is_some() || named.path("machine.json").exists() {
        return named;
    }
    let here = Host::here();
    let is_own = |home: &Home| {
        let host: Host = home.load().unwrap_or_default();
        host.name == here.name || !host.boot.is_empty() && host.boot == here.boot && home.is_running("supervisor")
    };
    named.of_other_hosts().into_iter().find(is_own).unwrap_or(named)
}

impl Home {
    /// The `HOST` in its name. `None` if it is on a local disk, or was set aside.
    pub fn host(&self) -> Option<&str> {
        self.0.file_name()?.to_str()?.strip_prefix("lab-").filter(|host| !host.contains('.'))
    }

    /// The directories of the other machines that were set up with this home directory.
    pub fn of_other_hosts(&self) -> Vec<Home> {
        let entries = self.0.with_file_name("").read_dir().into_iter().flatten().flatten();
        let homes = entries.map(|entry| Home(entry.path()));
        homes.filter(|home| home.0 != self.0 && home.host().is_some() && home.path("machine.json").exists()).collect()
    }

    /// Whether this directory of another host may be that of this machine under an earlier name.
    pub fn may_be_own(&self) -> bool {
        let host: Host = self.load().unwrap_or_default();
        host.system.is_empty() || host.system == Host::here().system
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_an_instance_is_not_taken_for_a_host_name() {
        let base = tempfile::tempdir().unwrap();
        let found = |chosen: &str| find_chosen(base.path(), Some(chosen.to_owned())).0;
        assert_eq!(found("earlier"), base.path().join("lab-earlier"));
        assert_eq!(found("10.0.0.2"), find(base.path()).0);
    }

    #[test]
    fn a_renamed_machine_finds_its_directory_and_a_clone_does_not_take_it() {
        let base = tempfile::tempdir().unwrap();
        let earlier = Home(base.path().join("lab-earlier"));
        earlier.create().unwrap();
        earlier.write("machine.json", "{}").unwrap();
        earlier.save(&Host { name: "earlier".into(), ..Host::here() }).unwrap();
        assert_ne!(find(base.path()).0, earlier.0);
        assert!(find(base.path()).of_other_hosts()[0].may_be_own());
        earlier.save(&Host::here()).unwrap();
        assert_eq!(find(base.path()).0, earlier.0);
    }
}
