//! The sandbox of one command. The worker sends this specification to the watchdog, which enforces it.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The paths and resources that one sandboxed command may use. Directory paths are canonical.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// The command's home directory, also used for temporary files. The watchdog deletes it.
    pub home: PathBuf,
    /// Holds the command's private `/tmp` and `/dev/shm`, and the watchdog's records. The watchdog deletes it.
    pub scratch: PathBuf,
    /// All directories in which the command may write.
    #[serde(rename = "own")]
    pub writable: Vec<PathBuf>,
    /// The directory with the command's inputs, output files and captured output.
    pub workspace: Option<PathBuf>,
    /// Paths that the command may read, in addition to the system's files.
    pub shared: Vec<PathBuf>,
    pub devices: Vec<PathBuf>,
    pub has_network: bool,
    pub has_namespaces: bool,
    /// Whether the command is a guest, and so runs at idle priority.
    pub is_guest: bool,
    /// Whether the job is rerun without a sandbox in its own lab if it fails here.
    #[serde(rename = "may_run_unconfined")]
    pub may_run_unsandboxed: bool,
    /// The memory limit in bytes.
    pub memory: u64,
    /// The disk limit in bytes.
    pub disk: u64,
    /// The maximum number of processes and threads.
    pub processes: u64,
}

impl SandboxSpec {
    /// Whether the command has a private network namespace with only a loopback interface.
    pub fn has_own_loopback(&self) -> bool {
        self.has_namespaces && !self.has_network
    }

    /// A path with the machine owner's data to which the command has been denied access, if there is one so far.
    pub fn denied_path(&self) -> Option<String> {
        super::system::denied_path(self).map(|path| path.display().to_string())
    }

    /// The violations recorded so far, apart from the denied path.
    pub fn violations(&self) -> Vec<super::SandboxViolation> {
        super::system::violations(self).concat()
    }

    /// The denied path and the violations so far, without those that the command can still undo, for example by
    /// starting the server that it has tried to reach.
    pub fn lasting_denials(&self) -> (Option<String>, Vec<super::SandboxViolation>) {
        let [lasting, _] = super::system::violations(self);
        (super::system::lasting_denied_path(self).map(|path| path.display().to_string()), lasting)
    }

    /// Whether a violation should make the job rerun in its own lab. With network access, a rerun could repeat side
    /// effects.
    pub fn reruns_on_violation(&self) -> bool {
        self.may_run_unsandboxed && !self.has_network
    }

    /// Keeps [`SandboxSpec::denied_path`] from reporting this directory, which the command tries to open but does not
    /// need. Denied access to the files in it is still reported.
    pub fn ignore_denial_of(&self, dir: &Path) {
        super::system::ignore_path(self, dir);
    }

    /// Grants the command read access to another directory.
    pub fn allow_read(&mut self, dir: &Path) {
        self.shared.push(dir.to_owned());
    }

    /// Revokes the command's access to its job's files, leaving only its home directory writable.
    pub fn restrict_writes_to_home(&mut self) {
        self.writable = vec![self.home.clone()];
        self.workspace = None;
    }

    /// Makes `dir` the command's workspace, and revokes its access to the job's files.
    pub fn restrict_writes_to(&mut self, dir: &Path) {
        self.writable = vec![self.home.clone(), dir.to_owned()];
        self.workspace = Some(dir.to_owned());
    }

    /// Removes the machine owner's variables from a new watchdog's environment, which its commands inherit.
    #[cfg(unix)]
    pub(crate) fn clear_variables(&self, watchdog: &mut std::process::Command) {
        let names = INHERITED_VARIABLES.into_iter().chain(crate::THREAD_VARIABLES).chain(["USER", "LOGNAME", "PATH"]);
        watchdog.env_clear().envs(names.filter_map(|name| Some((name, self.variable(name)?))));
    }

    /// The default value of an environment variable inside the sandbox.
    pub fn variable(&self, name: &str) -> Option<OsString> {
        match name {
            "PATH" => self.search_path(),
            #[cfg(unix)]
            "USER" | "LOGNAME" => Some(USER.as_str().into()),
            _ if INHERITED_VARIABLES.contains(&name) || crate::THREAD_VARIABLES.contains(&name) => env::var_os(name),
            _ => None,
        }
    }

    /// The default `PATH` of the command: the directories of the worker's `PATH` that are readable in the sandbox.
    pub fn search_path(&self) -> Option<OsString> {
        let readable = || super::PROGRAM_DIRS.iter().map(Path::new).chain(self.shared.iter().map(AsRef::as_ref));
        let is_readable =
            |dir: &PathBuf| dir.canonicalize().is_ok_and(|dir| readable().any(|readable| dir.starts_with(readable)));
        let path = env::var_os("PATH").unwrap_or_default();
        let dirs = env::split_paths(&path).filter(is_readable).chain(["/usr/bin".into(), "/bin".into()]);
        env::join_paths(dirs).ok()
    }
}

/// The worker's environment variables that a sandboxed command may see.
const INHERITED_VARIABLES: [&str; 5] = ["LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH", "MUTIRAO_LANDLOCK_ABI"];

/// The current user name. System services often lack `$USER`, so this falls back to `id`, which can also query LDAP.
#[cfg(unix)]
static USER: std::sync::LazyLock<String> = std::sync::LazyLock::new(|| {
    let query_id = || String::from_utf8(std::process::Command::new("id").arg("-un").output().ok()?.stdout).ok();
    let name = std::env::var("USER").ok().or_else(query_id).unwrap_or_default();
    if name.trim().is_empty() { "user".to_owned() } else { name.trim().to_owned() }
});
