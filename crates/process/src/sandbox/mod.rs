//! Sandboxes commands, so that they cannot read, change or disturb the machine owner's files and processes.
//!
//! A [`SandboxPolicy`] holds the owner's settings. The worker derives a [`SandboxSpec`] from it for each command, and
//! the command's watchdog enforces that. A sandboxed command either starts with all restrictions or not at all.

mod probe;
mod spec;
#[cfg_attr(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")), path = "linux/mod.rs")]
mod system;
mod violation;

use std::env;
use std::path::{Path, PathBuf};

use mutirao_primitives::InvalidInput;

pub use probe::{NAMESPACES_HINT, SandboxSupport, missing_namespaces};
pub use spec::SandboxSpec;
#[cfg(unix)]
pub(crate) use system::{ActiveSandbox, namespaces};
#[cfg(unix)]
pub(crate) use violation::SandboxFindings;
pub use violation::SandboxViolation;

/// The directories with the system's programs and libraries.
const PROGRAM_DIRS: [&str; 7] = ["/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/nix/store"];

/// The machine owner's settings for sandboxed commands.
#[derive(Clone, Debug, Default)]
pub struct SandboxPolicy {
    /// Whether all commands are sandboxed. If false, only guest jobs that were sent with a request for a sandbox run in
    /// one.
    pub applies_to_all: bool,
    /// Paths that sandboxed commands may read, in addition to the system's files.
    pub shared: Vec<PathBuf>,
    /// Whether sandboxed commands may use the network.
    pub has_network: bool,
    /// Whether guests that should be sandboxed run without a sandbox if this machine does not support one.
    pub lends_unsandboxed: bool,
    pub limits: SandboxLimits,
    /// The limits that would apply if the owner had set none.
    pub default_limits: SandboxLimits,
}

/// The resource limits of a sandboxed command, per slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SandboxLimits {
    /// The maximum memory in bytes, regardless of what the job requests.
    pub memory: u64,
    /// The memory limit in bytes for a job that does not request an amount.
    pub default_memory: u64,
    /// The maximum disk usage in bytes, including inputs and captured output.
    pub disk: u64,
    /// The maximum number of processes and threads.
    pub processes: u64,
}

impl Default for SandboxLimits {
    fn default() -> SandboxLimits {
        SandboxLimits { memory: u64::MAX, default_memory: u64::MAX, disk: 10 << 30, processes: 512 }
    }
}

impl SandboxPolicy {
    /// Validates the policy and resolves symlinks in the shared paths. Returns the reason if this machine cannot
    /// sandbox commands. `private` lists the paths of the worker's state and credentials.
    ///
    /// # Errors
    /// A message that names the option, if a shared path is missing or contains a private one, or if all commands must
    /// be sandboxed and this machine cannot do that.
    pub fn prepare(&mut self, private: &[PathBuf]) -> Result<Option<String>, InvalidInput> {
        let private = private_paths(private);
        let exposed_by = |open: &Path| private.iter().find(|path| path.starts_with(open)).map(|path| path.display());
        for path in &mut self.shared {
            *path = path.canonicalize().map_err(|error| format!("--share {}: {error}", path.display()))?;
            if let Some(exposed) = exposed_by(path) {
                let path = path.display();
                return Err(format!(
                    "--share {path}: sandboxed jobs could read credentials or jobs in {exposed}; share a narrower path"
                )
                .into());
            }
        }
        let support = SandboxSupport::probe(&private);
        if matches!(support, SandboxSupport::Broken(_)) {
            // A temporary fault, which a guest could even cause by filling the disk, must not let guests run
            // unsandboxed.
            self.lends_unsandboxed = false;
        }
        match support.unavailable_reason() {
            Some(why) if self.applies_to_all => {
                Err(format!("--confine: this worker cannot sandbox commands: {why}").into())
            }
            reason => Ok(reason.map(str::to_owned)),
        }
    }

    /// This policy without the extra permissions that the owner has granted. Limits stricter than the defaults are
    /// kept.
    #[must_use]
    pub fn without_grants(&self) -> SandboxPolicy {
        let limits = SandboxLimits {
            memory: self.limits.memory.min(self.default_limits.memory),
            default_memory: self.limits.default_memory.min(self.default_limits.default_memory),
            disk: self.limits.disk.min(self.default_limits.disk),
            processes: self.limits.processes.min(self.default_limits.processes),
        };
        SandboxPolicy { limits, ..SandboxPolicy::default() }
    }

    /// Whether a sandboxed command can read this canonical path.
    pub fn allows_read(&self, real: &Path) -> bool {
        PROGRAM_DIRS
            .iter()
            .map(Path::new)
            .chain(self.shared.iter().map(AsRef::as_ref))
            .any(|open| real.starts_with(open))
    }

    /// Whether a sandboxed command can read this program, and the environment in which it is installed.
    pub fn allows_run(&self, program: &Path) -> bool {
        let is_readable = |path: &Path| path.canonicalize().is_ok_and(|real| self.allows_read(&real));
        is_readable(program) && program.parent().is_some_and(is_readable)
    }
}

/// The canonical paths that guests must not read: the worker's own files, and the home directories of other guests.
fn private_paths(worker_paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(worker_paths.iter().chain([&homes_dir()]).filter_map(|path| resolve_symlinks(path)));
    paths.extend(Vec::from_iter(paths.iter().filter_map(|path| mutirao_os::directory_without_spaces(path))));
    paths
}

/// The parent of the home directories of sandboxed commands. It must be short, because socket paths are limited to 108
/// bytes. `/tmp` is the last choice, because it is often in memory.
pub fn homes_dir() -> PathBuf {
    let chosen = env::var_os("TMPDIR").map(PathBuf::from).into_iter().chain(["/var/tmp".into()]);
    chosen.into_iter().find_map(|path| path.canonicalize().ok()).unwrap_or_else(env::temp_dir)
}

/// Canonicalises a path, even if its last components do not exist yet.
fn resolve_symlinks(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|ancestor| {
        let mut real = ancestor.canonicalize().ok()?;
        real.extend(path.strip_prefix(ancestor).ok()?);
        Some(real)
    })
}
