//! What one confined command may use. Its owner sends this to the guard, which enforces it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// What one command may use. The paths of directories have no links.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cell {
    /// Its home and its place for temporary files. The guard deletes it.
    pub home: PathBuf,
    /// All directories in which it may write.
    pub own: Vec<PathBuf>,
    /// Holds its inputs, its outputs and what it has printed.
    pub workspace: Option<PathBuf>,
    /// What it may read besides the system's files.
    pub shared: Vec<PathBuf>,
    pub devices: Vec<PathBuf>,
    pub has_network: bool,
    /// Whether it gets only the time that nobody else wants.
    pub is_guest: bool,
    /// In bytes.
    pub memory: u64,
    /// In bytes.
    pub disk: u64,
    /// The most processes and threads.
    pub processes: u64,
}

impl Cell {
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
        use std::env;
        let harmless = ["LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH", "MUTIRAO_LANDLOCK_ABI"];
        let kept = harmless.into_iter().chain(crate::THREAD_VARIABLES);
        guard.env_clear().envs(kept.filter_map(|name| Some((name, env::var_os(name)?))));
        let open = || super::PROGRAMS.iter().map(Path::new).chain(self.shared.iter().map(AsRef::as_ref));
        let is_open = |dir: &PathBuf| dir.canonicalize().is_ok_and(|dir| open().any(|open| dir.starts_with(open)));
        let path = env::var_os("PATH").unwrap_or_default();
        let dirs = env::split_paths(&path).filter(is_open).chain(["/usr/bin".into(), "/bin".into()]);
        guard.envs(env::join_paths(dirs).map(|path| ("PATH", path)));
    }
}
