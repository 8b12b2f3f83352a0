//! Tells the system's files below `/etc` and `/usr`, in which machines are expected to differ, from the user's own.
//!
//! An entry such as `/etc/NAME` or `/usr/local/share/NAME` is the user's, with all that is in it, unless a package has
//! installed it or it is an installation itself. If no package manager answers, it is the user's.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use mutirao_conventions::outside_paths::system_entry;
use mutirao_os::locked;

/// The commands that succeed if a package owns the path that follows.
const OWNER_QUERIES: [[&str; 2]; 3] = [["dpkg-query", "-S"], ["rpm", "-qf"], ["pacman", "-Qo"]];

/// Whether a path is among the system's directories, and is not the user's own. `root` is the user's directory.
pub(crate) fn is_systems(path: &Path, root: &Path) -> bool {
    system_entry(path).is_some_and(|entry| {
        !root.starts_with(entry) && (!entry.exists() || entry.join("bin").is_dir() || is_packaged(entry))
    })
}

fn is_packaged(entry: &Path) -> bool {
    static KNOWN: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());
    let is_owner = |[program, option]: &[&str; 2]| {
        let mut query = Command::new(program);
        query.arg(option).arg(entry).stdin(Stdio::null()).output().is_ok_and(|answer| answer.status.success())
    };
    *locked(&KNOWN).entry(entry.to_owned()).or_insert_with(|| OWNER_QUERIES.iter().any(is_owner))
}
