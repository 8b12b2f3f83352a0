//! Watches the system calls with which a sandboxed command creates or removes a directory entry, and records those that
//! Landlock is about to deny.
//!
//! This module only observes, so it is harmless if the command changes a path after it has been read.

use std::path::Path;

use rustix::io::Errno;

use super::caller::SyscallCaller;
use super::{denials, file_access, namespaces, paths};

/// Checks a call that creates an entry. Existing entries are ignored, because `mkdir -p` tries every parent.
pub(super) fn on_create(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) {
    watch(caller, dir_fd, path, |exists| !exists);
}

/// Checks a call that removes an entry. Missing entries are ignored.
pub(super) fn on_remove(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) {
    watch(caller, dir_fd, path, |exists| exists);
}

/// Checks a call that creates or replaces an entry.
pub(super) fn on_replace(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) {
    watch(caller, dir_fd, path, |_| true);
}

fn watch(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path, would_succeed: fn(bool) -> bool) {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return };
    let denied = match caller.resolve(dir_fd, parent, false) {
        Ok((dir, real)) if !paths::allows(&caller.state.sandbox, &dir, &real, true) => Some(real),
        Err(Errno::NOENT) => file_access::hidden_host_path(caller, dir_fd, parent),
        Err(Errno::ACCESS) if parent.is_absolute() => Some(parent.to_owned()),
        _ => None,
    };
    if let Some(entry) = denied.map(|dir| dir.join(name))
        && would_succeed(namespaces::host_path(&entry).symlink_metadata().is_ok())
    {
        denials::record_violation(caller, &entry, true);
    }
}
