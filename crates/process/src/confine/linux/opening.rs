//! What the broker does when a command opens a file or looks for one. Most calls go on in the kernel, where Landlock judges them.

use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{self, Mode, OFlags};
use rustix::io::{Errno, Result};

use super::caller::Caller;
use super::{changing, denials, facts, locked, missing, namespaces, packaged, paths};
use crate::confine::{Doubt, PROGRAMS};

/// The file that the command gets for the path at `address`. `None`: the kernel decides.
pub(super) fn open(caller: &Caller<'_>, from: u64, address: u64, flags: OFlags) -> Result<Option<OwnedFd>> {
    let cell = &*caller.task.cell;
    let writes = flags.intersects(OFlags::RWMODE);
    // Landlock takes the first for neither reading nor writing, and the second only for reading.
    if flags.contains(OFlags::RWMODE) || (flags.contains(OFlags::TRUNC) && !writes) {
        return Err(caller.refuse(Errno::ACCESS));
    }
    let path = caller.text(address).unwrap_or_default();
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    if path == Path::new(missing::LIST) {
        return Ok(missing::take(caller));
    }
    if path.ends_with("os-release") {
        locked(&caller.task.record).asker_of_release = caller.call.pid;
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
        return Ok(Some(substitute(caller, &path, table)));
    }
    // A link among the readable files was not put there by the command, so its target need not be data.
    let may_be_data = || {
        let mut readable = PROGRAMS.iter().map(Path::new).chain(cell.shared.iter().map(AsRef::as_ref));
        path.components().any(|part| part == Component::ParentDir) || !readable.any(|dir| path.starts_with(dir))
    };
    let deny = |real: &Path| {
        if may_be_data() {
            denials::note(cell, real);
        }
        denials::doubt(caller, real, writes);
    };
    match caller.resolve(from, &path, flags.contains(OFlags::NOFOLLOW)) {
        Ok((file, real)) => {
            if let Some(fact) = facts::open_for(cell, &real, flags) {
                return Ok(Some(fact));
            } else if paths::allows(cell, &file, &real, writes) {
                if path.extension() == Some("pth".as_ref()) && !may_be_data() {
                    denials::excuse_search_path(cell, &path);
                }
            } else if !writes && let Some(settings) = packaged::open(&real, flags) {
                return Ok(Some(substitute(caller, &real, settings)));
            } else if !locates_itself(caller, &real, flags) {
                deny(&real);
            }
        }
        Err(Errno::ACCESS) if path.is_absolute() && namespaces::covered(&path).is_none() => deny(&path),
        Err(Errno::NOENT) => match hidden(caller, from, &path) {
            hidden if flags.contains(OFlags::CREATE) => {
                hidden.inspect(|path| denials::excuse(cell, path));
                changing::creates(caller, from, &path);
            }
            Some(path) => {
                deny(&path);
                return Err(Errno::ACCESS);
            }
            None => missing::note(caller, from, &path),
        },
        Err(_) => {}
    }
    Ok(None)
}

/// Passes on a copy of a file. Programs that copy files notice the other inode, and skip it.
fn substitute(caller: &Caller<'_>, path: &Path, copy: OwnedFd) -> OwnedFd {
    let is_lookup = path.ends_with("passwd") || path.ends_with("group");
    if !is_lookup && matches!(&*caller.program(), "cp" | "install") {
        caller.task.doubt(Doubt::File(path.display().to_string()));
    }
    copy
}

/// Notes it if the command looks for a path that a private directory hides, as `stat` does.
pub(super) fn look(caller: &Caller<'_>, address: u64) {
    let Ok(path) = caller.text(address) else { return };
    missing::note(caller, libc::AT_FDCWD as u64, &path);
    if let Some(path) = hidden(caller, libc::AT_FDCWD as u64, &path) {
        denials::note_missed(caller, &path);
    }
}

/// The whole path, if the owner has something there and the command has not.
pub(super) fn hidden(caller: &Caller<'_>, from: u64, path: &Path) -> Option<PathBuf> {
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
