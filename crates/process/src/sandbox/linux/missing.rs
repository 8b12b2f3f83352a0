//! Tells a sandboxed process which paths it and its children failed to find, so that it can ask whether those files
//! exist on the machine that submitted the job.
//!
//! Opening [`LIST`] returns the NUL-terminated paths collected since it was last opened. Collection starts when it is
//! first opened. The process only sees paths that it looked up itself.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::caller::SyscallCaller;
use super::{home_lookups, locked, system_info};
use crate::sandbox::PROGRAM_DIRS;

pub(super) const LIST: &str = "/proc/mutirao/missing";

/// The maximum length of the list. Further paths are replaced by a single `*` entry.
const MAX_PATHS: usize = 10_000;

/// The paths that the command failed to find, or `None` until it first opens the list. Duplicates are kept, so that the
/// process that reads the list can subtract the lookups that it already knows about.
pub(super) type MissingPaths = Option<Vec<PathBuf>>;

/// Records a path, relative to `dir_fd`, if it does not exist, here and in `home_lookups`.
pub(super) fn record(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) {
    home_lookups::record(caller, dir_fd, path);
    let is_wanted = locked(&caller.state.missing).is_some() && !PROGRAM_DIRS.iter().any(|dir| path.starts_with(dir));
    if is_wanted && matches!(caller.resolve(dir_fd, path, false), Err(Errno::NOENT)) {
        let full_path = std::fs::read_link(caller.fd_link(dir_fd)).unwrap_or_default().join(path);
        if let Some(paths) = locked(&caller.state.missing).as_mut()
            && paths.len() <= MAX_PATHS
        {
            paths.push(if paths.len() < MAX_PATHS { full_path } else { "*".into() });
        }
    }
}

/// Drains the list into an in-memory file.
pub(super) fn take(caller: &SyscallCaller<'_>) -> Option<OwnedFd> {
    let paths = locked(&caller.state.missing).replace(Vec::new()).unwrap_or_default();
    let bytes = Vec::from_iter(paths.iter().flat_map(|path| path.as_os_str().as_bytes().iter().copied().chain([0])));
    system_info::memory_file(LIST.as_ref(), &bytes)
}
