//! What the broker does when a command opens a file or looks for one. Most calls go on in the kernel, where Landlock judges them.

use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{self, Mode, OFlags};
use rustix::io::{Errno, Result};

use super::caller::{Caller, real_path};
use super::{denials, facts, namespaces};
use crate::confine::PROGRAMS;

/// The file that the command gets for the path at `address`. `None`: the kernel decides.
pub(super) fn open(caller: &Caller<'_>, from: u64, address: u64, flags: OFlags) -> Result<Option<OwnedFd>> {
    let cell = &*caller.task.cell;
    let writes = flags.intersects(OFlags::RWMODE);
    // Landlock takes the first for neither reading nor writing, and the second only for reading.
    if flags.contains(OFlags::RWMODE) || (flags.contains(OFlags::TRUNC) && !writes) {
        return Err(Errno::ACCESS);
    }
    let path = caller.text(address).unwrap_or_default();
    let is_direct = !path.components().any(|part| part == Component::ParentDir);
    let mut readable = PROGRAMS.iter().map(Path::new).chain(cell.shared.iter().map(AsRef::as_ref));
    if path.as_os_str().is_empty() || (is_direct && readable.any(|dir| path.starts_with(dir))) {
        denials::excuse_search_path(cell, &path);
        return Ok(None);
    }
    if let Some((dir, name)) = caller.shared_memory(&path) {
        let asked = flags & (OFlags::RWMODE | OFlags::CREATE | OFlags::EXCL | OFlags::TRUNC | OFlags::APPEND);
        let how = asked | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match fs::openat(dir, name, how, Mode::RUSR | Mode::WUSR) {
            // It may be a file of the owner.
            Err(Errno::NOENT) => {}
            opened => return opened.map(Some),
        }
    }
    if !writes && let Some(table) = facts::completed_table(cell, &path) {
        return Ok(Some(table));
    }
    match caller.find(from, &path, flags.contains(OFlags::NOFOLLOW)) {
        Ok(file) => {
            let Ok(real) = real_path(&file) else { return Ok(None) };
            let may_be_denied = namespaces::covered(&real).is_none() || is_unlisted(&file);
            if may_be_denied && !locates_itself(caller, &real, flags) {
                denials::note(cell, &real);
            }
            return Ok(facts::open_for(cell, &real, flags));
        }
        Err(Errno::ACCESS) if namespaces::covered(&path).is_none() => denials::note(cell, &path),
        Err(Errno::NOENT) => match hidden(caller, from, &path) {
            Some(path) if flags.contains(OFlags::CREATE) => denials::excuse(cell, &path),
            Some(path) => {
                denials::note(cell, &path);
                return Err(Errno::ACCESS);
            }
            None => {}
        },
        Err(_) => {}
    }
    Ok(None)
}

/// Notes it if the command looks for a path that a private directory hides, as `stat` does.
pub(super) fn look(caller: &Caller<'_>, address: u64) {
    if let Some(path) = caller.text(address).ok().and_then(|path| hidden(caller, libc::AT_FDCWD as u64, &path)) {
        denials::note_missed(&caller.task.cell, &path);
    }
}

/// The whole path, if the owner has something there and the command has not.
fn hidden(caller: &Caller<'_>, from: u64, path: &Path) -> Option<PathBuf> {
    let start = if path.is_absolute() { PathBuf::new() } else { std::fs::read_link(caller.directory(from)).ok()? };
    let mut whole = PathBuf::new();
    for part in start.join(path).components() {
        if part == Component::ParentDir { _ = whole.pop() } else { whole.push(part) }
    }
    let real = namespaces::covered(&whole)?;
    (whole.symlink_metadata().is_err() && real.try_exists().unwrap_or(true)).then_some(whole)
}

/// Whether a program opens a parent directory of its executable without asking for a listing, as uv does.
fn locates_itself(caller: &Caller<'_>, path: &Path, flags: OFlags) -> bool {
    !flags.contains(OFlags::DIRECTORY)
        && caller.task.cell.shared.iter().any(|dir| dir.starts_with(path))
        && std::fs::read_link(caller.in_proc("exe")).is_ok_and(|program| program.starts_with(path))
}

/// Whether this stands for a directory of the owner on the way to a shared one.
fn is_unlisted(file: &OwnedFd) -> bool {
    fs::fstat(file).is_ok_and(|found| found.st_mode == libc::S_IFDIR | namespaces::PASSAGE)
}
