//! Confines commands, so that they cannot read, change or disturb what belongs to the owner of the machine.
//!
//! A [`Confinement`] holds the owner's terms. The worker makes a [`Cell`] of them for each command, and the guard of the
//! command starts it in there. A command that is to be confined either starts with all restrictions or not at all.

mod cell;
mod doubt;
mod probe;
#[cfg_attr(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")), path = "linux/mod.rs")]
mod system;

use std::env;
use std::path::{Path, PathBuf};

pub use cell::Cell;
pub use doubt::Doubt;
pub use probe::{ALLOW_NAMESPACES, Sandbox, missing_namespaces};
#[cfg(unix)]
pub(crate) use system::{Confined, namespaces};

/// The directories with the system's programs and libraries.
const PROGRAMS: [&str; 7] = ["/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/nix/store"];

/// The terms on which a worker runs confined commands.
#[derive(Clone, Debug, Default)]
pub struct Confinement {
    /// Whether all commands are confined, and not only those of confined neighbours.
    pub is_for_all: bool,
    /// What confined commands may read besides the system's files.
    pub shared: Vec<PathBuf>,
    /// Whether they may use the network.
    pub has_network: bool,
    /// Whether the commands of confined neighbours run unconfined if this machine cannot confine them.
    pub lends_unconfined: bool,
    pub limits: Limits,
    /// What `limits` would be if the owner had set none.
    pub default_limits: Limits,
}

/// What a confined command may use for each of its slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of memory, whatever the job asks for.
    pub memory: u64,
    /// Bytes of memory for a job that names no amount.
    pub usual_memory: u64,
    /// Bytes in its files, including its inputs and what it has printed.
    pub disk: u64,
    /// Processes and threads.
    pub processes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { memory: u64::MAX, usual_memory: u64::MAX, disk: 10 << 30, processes: 512 }
    }
}

impl Confinement {
    /// Checks these terms, and resolves the links in the shared paths. Returns why this machine cannot confine commands,
    /// if it cannot. `private`: the paths of the worker's state and credentials.
    ///
    /// # Errors
    /// One sentence that names the option, if a shared path is missing or holds a private one, or if all commands are to
    /// be confined and this machine cannot do that.
    pub fn prepare(&mut self, private: &[PathBuf]) -> Result<Option<String>, String> {
        let private = private_paths(private);
        let exposed_by = |open: &Path| private.iter().find(|path| path.starts_with(open)).map(|path| path.display());
        for path in &mut self.shared {
            *path = path.canonicalize().map_err(|error| format!("--share {}: {error}", path.display()))?;
            if let Some(exposed) = exposed_by(path) {
                let path = path.display();
                return Err(format!("--share {path}: guests could read credentials or jobs in {exposed}; share less"));
            }
        }
        let sandbox = Sandbox::probe(&private);
        if matches!(sandbox, Sandbox::Broken(_)) {
            // A temporary fault, which a guest could even cause by filling the disk, must not let guests out.
            self.lends_unconfined = false;
        }
        match sandbox.obstacle() {
            Some(why) if self.is_for_all => Err(format!("--confine: this worker cannot confine commands: {why}")),
            obstacle => Ok(obstacle.map(str::to_owned)),
        }
    }

    /// These terms without all that the owner has loosened. What the owner has tightened stays.
    #[must_use]
    pub fn without_grants(&self) -> Confinement {
        let limits = Limits {
            memory: self.limits.memory.min(self.default_limits.memory),
            usual_memory: self.limits.usual_memory.min(self.default_limits.usual_memory),
            disk: self.limits.disk.min(self.default_limits.disk),
            processes: self.limits.processes.min(self.default_limits.processes),
        };
        Confinement { limits, ..Confinement::default() }
    }

    /// Whether a confined command can read what is at this path, which has no links.
    pub fn lets_read(&self, real: &Path) -> bool {
        PROGRAMS.iter().map(Path::new).chain(self.shared.iter().map(AsRef::as_ref)).any(|open| real.starts_with(open))
    }

    /// Whether a confined command can read this program, and the environment in which it is installed.
    pub fn lets_run(&self, program: &Path) -> bool {
        let is_open = |path: &Path| path.canonicalize().is_ok_and(|real| self.lets_read(&real));
        is_open(program) && program.parent().is_some_and(is_open)
    }
}

/// The real paths of all that guests must not read: the worker's own files, and the homes of other guests.
fn private_paths(of_worker: &[PathBuf]) -> Vec<PathBuf> {
    of_worker.iter().chain([&place_of_homes()]).filter_map(|path| real(path)).collect()
}

/// Where confined commands get their homes. The path is short, because that of a socket in there has at most 108 bytes.
/// `/tmp` is the last choice, because it is often in memory.
pub fn place_of_homes() -> PathBuf {
    let chosen = env::var_os("TMPDIR").map(PathBuf::from).into_iter().chain(["/var/tmp".into()]);
    chosen.into_iter().find_map(|path| path.canonicalize().ok()).unwrap_or_else(env::temp_dir)
}

/// A path without links, also if its end does not exist yet.
fn real(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|above| {
        let mut real = above.canonicalize().ok()?;
        real.extend(path.strip_prefix(above).ok()?);
        Some(real)
    })
}
