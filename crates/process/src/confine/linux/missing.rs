//! Tells a confined process which paths it and its children have not found, so that it can ask whether its caller has them.
//!
//! Opening [`LIST`] returns the paths since it was last opened, each followed by a zero byte. Nothing is collected before
//! the first time. The process learns only what it has asked for itself.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::caller::Caller;
use super::{facts, locked};
use crate::confine::PROGRAMS;

pub(super) const LIST: &str = "/proc/mutirao/missing";

/// Beyond this many paths, the list gets the entry `*` instead.
const MAX_PATHS: usize = 10_000;

/// `None` until the process asks. Repetitions stay, so that it can subtract the lookups that it knows about.
pub(super) type Missing = Option<Vec<PathBuf>>;

/// Adds a path, which is relative to the descriptor `from`, if it does not exist.
pub(super) fn note(caller: &Caller<'_>, from: u64, path: &Path) {
    let is_wanted = locked(&caller.task.missing).is_some() && !PROGRAMS.iter().any(|dir| path.starts_with(dir));
    if is_wanted && matches!(caller.resolve(from, path, false), Err(Errno::NOENT)) {
        let whole = std::fs::read_link(caller.directory(from)).unwrap_or_default().join(path);
        if let Some(paths) = locked(&caller.task.missing).as_mut()
            && paths.len() <= MAX_PATHS
        {
            paths.push(if paths.len() < MAX_PATHS { whole } else { "*".into() });
        }
    }
}

/// Empties the list into a file in memory.
pub(super) fn take(caller: &Caller<'_>) -> Option<OwnedFd> {
    let paths = locked(&caller.task.missing).replace(Vec::new()).unwrap_or_default();
    let bytes = Vec::from_iter(paths.iter().flat_map(|path| path.as_os_str().as_bytes().iter().copied().chain([0])));
    facts::copy_of(LIST.as_ref(), &bytes)
}
