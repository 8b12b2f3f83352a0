//! What one confined command may use. Its owner sends this to the guard, which enforces it.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// What one command may use. The paths of directories have no links.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cell {
    /// Its home and its place for temporary files. The guard deletes it.
    pub home: PathBuf,
    /// Holds its `/tmp`, its `/dev/shm` and the notes of its guard, which deletes it.
    pub scratch: PathBuf,
    /// All directories in which it may write.
    pub own: Vec<PathBuf>,
    /// Holds its inputs, its outputs and what it has printed.
    pub workspace: Option<PathBuf>,
    /// What it may read besides the system's files.
    pub shared: Vec<PathBuf>,
    pub devices: Vec<PathBuf>,
    pub has_network: bool,
    pub has_namespaces: bool,
    /// Whether it gets only the time that nobody else wants.
    pub is_guest: bool,
    /// Whether its job goes on unconfined at home if it fails here.
    pub may_run_unconfined: bool,
    /// In bytes.
    pub memory: u64,
    /// In bytes.
    pub disk: u64,
    /// The most processes and threads.
    pub processes: u64,
}

impl Cell {
    /// Whether its processes have a network of their own, which has only a loopback.
    pub fn has_own_loopback(&self) -> bool {
        self.has_namespaces && !self.has_network
    }

    /// A path with data of the owner that the command has asked for so far, and has not got.
    pub fn denied_path(&self) -> Option<String> {
        super::system::denied_path(self).map(|path| path.display().to_string())
    }

    /// The other reasons that have arisen so far to doubt its result.
    pub fn doubts(&self) -> Vec<super::Doubt> {
        super::system::doubts(self)
    }

    /// Whether its job should run again in its own lab if there are doubts. With a network, that could repeat effects.
    pub fn reruns_in_doubt(&self) -> bool {
        self.may_run_unconfined && !self.has_network
    }

    /// Says that the command only tries this directory, so that it is no [`Cell::denied_path`]. What is in it still is.
    pub fn may_try(&self, dir: &Path) {
        super::system::excuse(self, dir);
    }

    /// Lets the command read a further directory.
    pub fn let_read(&mut self, dir: &Path) {
        self.shared.push(dir.to_owned());
    }

    /// Takes the files of its job from the command.
    pub fn write_only_at_home(&mut self) {
        self.own = vec![self.home.clone()];
        self.workspace = None;
    }

    /// Gives the command this directory in place of the files of its job.
    pub fn write_only_in(&mut self, dir: &Path) {
        self.own = vec![self.home.clone(), dir.to_owned()];
        self.workspace = Some(dir.to_owned());
    }

    /// Takes the owner's variables from a new guard, whose commands inherit the rest.
    #[cfg(unix)]
    pub(crate) fn clear_variables(&self, guard: &mut std::process::Command) {
        let names = HARMLESS.into_iter().chain(crate::THREAD_VARIABLES).chain(["USER", "LOGNAME", "PATH"]);
        guard.env_clear().envs(names.filter_map(|name| Some((name, self.variable(name)?))));
    }

    /// The value of a variable for a command that does not set it.
    pub fn variable(&self, name: &str) -> Option<OsString> {
        match name {
            "PATH" => self.search_path(),
            #[cfg(unix)]
            "USER" | "LOGNAME" => Some(USER.as_str().into()),
            _ if HARMLESS.contains(&name) || crate::THREAD_VARIABLES.contains(&name) => env::var_os(name),
            _ => None,
        }
    }

    /// The `PATH` of a command that sets none: those directories of the owner's that it can read.
    pub fn search_path(&self) -> Option<OsString> {
        let open = || super::PROGRAMS.iter().map(Path::new).chain(self.shared.iter().map(AsRef::as_ref));
        let is_open = |dir: &PathBuf| dir.canonicalize().is_ok_and(|dir| open().any(|open| dir.starts_with(open)));
        let path = env::var_os("PATH").unwrap_or_default();
        let dirs = env::split_paths(&path).filter(is_open).chain(["/usr/bin".into(), "/bin".into()]);
        env::join_paths(dirs).ok()
    }
}

/// The owner's variables that a confined command may see.
const HARMLESS: [&str; 5] = ["LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH", "MUTIRAO_LANDLOCK_ABI"];

/// The name of this account. Services often lack the variable, and only the system's own programs ask LDAP.
#[cfg(unix)]
static USER: std::sync::LazyLock<String> = std::sync::LazyLock::new(|| {
    let of_system = || String::from_utf8(std::process::Command::new("id").arg("-un").output().ok()?.stdout).ok();
    let name = std::env::var("USER").ok().or_else(of_system).unwrap_or_default();
    if name.trim().is_empty() { "user".to_owned() } else { name.trim().to_owned() }
});
