//! Watches the calls that create or remove a directory entry, and records those that Landlock is about to deny.
//!
//! Nothing here decides a call, so it does no harm if the command changes a path after it was read.

use std::path::Path;

use rustix::io::Errno;

use super::caller::Caller;
use super::{denials, namespaces, opening, paths};

/// The command creates an entry, unless that exists. `mkdir -p` does so for every parent.
pub(super) fn creates(caller: &Caller<'_>, from: u64, path: &Path) {
    watch(caller, from, path, |exists| !exists);
}

/// The command removes an entry, if that exists.
pub(super) fn removes(caller: &Caller<'_>, from: u64, path: &Path) {
    watch(caller, from, path, |exists| exists);
}

/// The command creates an entry or replaces it.
pub(super) fn replaces(caller: &Caller<'_>, from: u64, path: &Path) {
    watch(caller, from, path, |_| true);
}

fn watch(caller: &Caller<'_>, from: u64, path: &Path, would_succeed: fn(bool) -> bool) {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return };
    let denied = match caller.resolve(from, parent, false) {
        Ok((dir, real)) if !paths::allows(&caller.task.cell, &dir, &real, true) => Some(real),
        Err(Errno::NOENT) => opening::hidden(caller, from, parent),
        Err(Errno::ACCESS) if parent.is_absolute() => Some(parent.to_owned()),
        _ => None,
    };
    if let Some(entry) = denied.map(|dir| dir.join(name))
        && would_succeed(namespaces::outside(&entry).symlink_metadata().is_ok())
    {
        denials::doubt(caller, &entry, true);
    }
}
