//! Names of state directories, and which of them may hold the state of a given node.
//!
//! ```text
//!   3fa9c1d2-127.0.0.1-9101                a master: hash of the machine, address, port
//!   3fa9c1d2-worker-crusher-90bd77e1       a worker with a name
//!   3fa9c1d2-worker-2                      the second worker without a name
//! ```
//!
//! A master's directory is matched by port alone, and a worker's by name alone, because the machine and address change
//! with each container and DHCP lease. They are still part of the name to tell apart nodes that have the same port
//! and base directory.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::identity::IDENTITY;
use super::{group, jobs};

/// Identifies the node whose state directory is being searched for.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    /// The master that listens on this address.
    Master(SocketAddr),
    /// The worker of this name.
    Worker(&'a str),
    /// Any worker without a name.
    NamelessWorker,
}

impl Owner<'_> {
    /// The name of the node's directory on `machine`. `number` counts workers without a name, from 1.
    pub(super) fn directory(self, machine: &str, number: u32) -> String {
        let machine = machine_hash(machine);
        match self {
            Owner::Master(bind) => format!("{machine}-{}-{}", bind.ip().to_string().replace(':', "_"), bind.port()),
            Owner::Worker(name) => format!("{machine}-{}", worker_part(name)),
            Owner::NamelessWorker => format!("{machine}-worker-{number}"),
        }
    }

    /// Whether a directory of this name can belong to this node, on any machine and address.
    fn may_own(self, directory: &str) -> bool {
        let Some(rest) = without_machine(directory) else { return false };
        match self {
            Owner::Master(bind) => port_of(rest) == Some(bind.port()),
            Owner::Worker(name) => rest == worker_part(name),
            Owner::NamelessWorker => rest.strip_prefix("worker-").is_some_and(|number| number.parse::<u32>().is_ok()),
        }
    }

    /// Whether `dir` is itself a state directory for this kind of node (master or worker), rather than a parent of
    /// state directories.
    pub(super) fn is_state_dir(self, dir: &Path) -> bool {
        let is_master = [jobs::BOOT, jobs::JOBS, group::GROUP].iter().any(|name| dir.join(name).exists());
        dir.join(IDENTITY).exists() && is_master == matches!(self, Owner::Master(_))
    }
}

/// The directories under `base` that hold state of `owner`, sorted by name. Several symlinks to one directory count
/// once. An unreadable base counts as empty.
pub(super) fn dirs_of_owner(base: &Path, owner: Owner<'_>) -> Vec<PathBuf> {
    find_dirs(base, |name| owner.may_own(name))
}

/// The directories under `base` that hold state of a master on any port.
pub(super) fn master_dirs(base: &Path) -> Vec<PathBuf> {
    find_dirs(base, |name| without_machine(name).and_then(port_of).is_some())
}

fn find_dirs(base: &Path, fits: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(base).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries
        .filter(|entry| entry.file_name().to_str().is_some_and(&fits))
        .map(|entry| entry.path())
        .filter(|path| holds_state(path))
        .collect();
    paths.sort();
    let mut seen = BTreeSet::new();
    paths.retain(|path| seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone())));
    paths
}

/// Whether a directory holds a node's identity or logs, rather than just a lock file. Returns true for an unreadable
/// directory, so that a missing permission never makes a node start with empty state.
pub(super) fn holds_state(dir: &Path) -> bool {
    [IDENTITY, jobs::JOBS, group::GROUP].iter().any(|name| dir.join(name).try_exists().unwrap_or(true))
}

/// Whether the name of the directory says that it was last used on this machine.
pub(super) fn belongs_to_machine(dir: &Path, machine: &str) -> bool {
    let name = dir.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(&machine_hash(machine)))
}

/// An identifier of this machine, for the names of directories.
pub(super) fn machine_name() -> String {
    ["/etc/machine-id", "/var/lib/dbus/machine-id"]
        .into_iter()
        .filter_map(|path| fs::read_to_string(path).ok())
        .map(|id| id.trim().to_owned())
        .find(|id| !id.is_empty())
        .or_else(|| sysinfo::System::host_name().ok())
        .unwrap_or_else(|| "localhost".to_owned())
}

/// The part of the name after the hash of the machine.
fn without_machine(directory: &str) -> Option<&str> {
    let (machine, rest) = directory.split_once('-')?;
    (machine.len() == 8 && machine.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(rest)
}

/// Parses a master's port from the `ADDRESS-PORT` part of a directory name.
fn port_of(rest: &str) -> Option<u16> {
    let (ip, port) = rest.rsplit_once('-')?;
    ip.replace('_', ":").parse::<IpAddr>().ok()?;
    port.parse().ok()
}

fn worker_part(name: &str) -> String {
    // Names may contain slashes, and letters that some file systems treat as equal. A hash keeps them distinct.
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c.to_ascii_lowercase() } else { '_' };
    let readable: String = name.chars().take(24).map(plain).collect();
    format!("worker-{readable}-{}", hash(&format!("mutirao worker {name}")))
}

/// Hashes the machine id, because machine-id(5) says not to expose it.
pub(super) fn machine_hash(machine: &str) -> String {
    hash(&format!("mutirao state {machine}"))
}

/// Hashes a string to eight hexadecimal digits.
fn hash(text: &str) -> String {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes()).simple().to_string()[..8].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn master(bind: &str) -> Owner<'static> {
        Owner::Master(bind.parse().unwrap())
    }

    #[test]
    fn names_are_those_of_release_0_1() {
        assert_eq!(master("127.0.0.1:9101").directory("a", 1), "19d0c2d5-127.0.0.1-9101");
        assert_eq!(master("[::1]:9101").directory("a", 1), "19d0c2d5-__1-9101");
        assert_eq!(Owner::Worker("São Paulo").directory("a", 1), "19d0c2d5-worker-s_o_paulo-424080d3");
        assert_eq!(Owner::NamelessWorker.directory("a", 2), "19d0c2d5-worker-2");
    }

    #[test]
    fn distinct_worker_names_get_distinct_directories() {
        let names = ["w", "W", "../w", "é", "è", "_", "1"];
        for (n, name) in names.iter().enumerate() {
            let directory = Owner::Worker(name).directory("a", 1);
            assert!(!directory.contains(['/', '.']) && directory.is_ascii(), "{directory}");
            let owners = names.iter().filter(|name| Owner::Worker(name).may_own(&directory));
            assert_eq!(owners.collect::<Vec<_>>(), [&names[n]], "{directory}");
            assert!(!Owner::NamelessWorker.may_own(&directory) && !master("127.0.0.1:9101").may_own(&directory));
        }
    }

    #[test]
    fn a_master_is_known_by_its_port_whatever_machine_and_address_it_had() {
        let owner = master("127.0.0.1:9101");
        for (name, owns) in [
            ("3fa9c1d2-127.0.0.1-9101", true),
            ("90bd77e1-10.0.0.7-9101", true),
            ("90bd77e1-fe80__1-9101", true),
            ("3fa9c1d2-127.0.0.1-9102", false),
            ("3fa9c1d2-127.0.0.1-9101.old", false),
            ("3fa9c1d2-worker-9101", false),
            ("3fa9-127.0.0.1-9101", false),
            ("backup-127.0.0.1-9101", false),
            ("9101", false),
        ] {
            assert_eq!(owner.may_own(name), owns, "{name}");
        }
        assert!(Owner::NamelessWorker.may_own("3fa9c1d2-worker-7"));
    }

    #[test]
    fn only_directories_with_state_are_found_and_each_once() {
        let base = tempfile::tempdir().unwrap();
        let owner = master("127.0.0.1:9101");
        for name in ["11111111-127.0.0.1-9101", "22222222-127.0.0.1-9101", "33333333-127.0.0.1-9102"] {
            fs::create_dir(base.path().join(name)).unwrap();
        }
        assert_eq!(dirs_of_owner(base.path(), owner), Vec::<PathBuf>::new(), "they are empty");
        for name in ["22222222-127.0.0.1-9101", "33333333-127.0.0.1-9102"] {
            fs::write(base.path().join(name).join(IDENTITY), "").unwrap();
        }
        let expected = base.path().join("22222222-127.0.0.1-9101");
        #[cfg(unix)]
        std::os::unix::fs::symlink(&expected, base.path().join("44444444-127.0.0.1-9101")).unwrap();
        assert_eq!(dirs_of_owner(base.path(), owner), [expected]);
        assert_eq!(master_dirs(base.path()).len(), 2);
        assert_eq!(dirs_of_owner(&base.path().join("nowhere"), owner), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_state_directory_is_known_by_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let master = master("127.0.0.1:9101");
        let worker = Owner::Worker("w");
        assert!(!master.is_state_dir(dir.path()) && !worker.is_state_dir(dir.path()));
        fs::write(dir.path().join(IDENTITY), "").unwrap();
        assert!(!master.is_state_dir(dir.path()) && worker.is_state_dir(dir.path()));
        fs::write(dir.path().join(jobs::BOOT), "").unwrap();
        assert!(master.is_state_dir(dir.path()) && !worker.is_state_dir(dir.path()));
    }
}
