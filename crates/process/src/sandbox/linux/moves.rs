//! Renames and links files between a command's own directories, which may be separate mounts of one file system. The
//! kernel refuses that with `EXDEV`, although it would work outside the sandbox.
//!
//! If the directories really are on different file systems, the error stands. It is a violation unless the command then
//! reads the source, as `mv` does in order to copy it.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, Result};

use super::caller::{DirEntryRef, SyscallCaller, real_path};
use super::{locked, namespaces, paths};

/// Carries out a `linkat` or `renameat2` between two of the command's own entries. Returns false if the kernel should
/// do it instead.
pub(super) fn emulate(
    caller: &SyscallCaller<'_>,
    is_link: bool,
    (from, old): DirEntryRef,
    (to, new): DirEntryRef,
    flags: u32,
) -> Result<bool> {
    let from_path = real_path(&from)?;
    let to_path = real_path(&to)?;
    // `/dev/shm` is a file system of its own on every machine.
    let is_bridged = namespaces::mount_id(&from) != namespaces::mount_id(&to)
        && from_path.starts_with("/dev/shm") == to_path.starts_with("/dev/shm");
    let is_symlink = || {
        fs::statat(&from, &old, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|found| FileType::from_raw_mode(found.st_mode).is_symlink())
    };
    // The broker never follows a symlink, which may lead to a file of the machine's owner.
    if is_link && flags != 0 && (flags != AtFlags::SYMLINK_FOLLOW.bits() || is_symlink()) {
        return if is_bridged { Err(caller.refuse(Errno::XDEV)) } else { Ok(false) };
    }
    let apply = |from: &OwnedFd, to: &OwnedFd| match is_link {
        true => fs::linkat(from, &old, to, &new, AtFlags::empty()),
        false => fs::renameat_with(from, &old, to, &new, RenameFlags::from_bits_retain(flags)),
    };
    if !is_bridged {
        // Landlock ABI 1 refuses all links and renames across directories.
        return if is_link || paths::landlock_abi() == 1 { apply(&from, &to).map(|()| true) } else { Ok(false) };
    }
    let outcome = match reopen_on_host(caller, &from, &from_path).zip(reopen_on_host(caller, &to, &to_path)) {
        Some((from, to)) => apply(&from, &to),
        None => Err(Errno::XDEV),
    };
    if outcome == Err(Errno::XDEV) && !is_symlink() {
        locked(&caller.state.violations).on_failed_move(&caller.state.sandbox, from_path.join(&old));
    }
    outcome.map(|()| true)
}

/// Opens one of the command's directories again, through the host's mount. The command can change what `path` leads to,
/// so the result is used only if it is the same directory.
fn reopen_on_host(caller: &SyscallCaller<'_>, dir: &OwnedFd, path: &Path) -> Option<OwnedFd> {
    let wanted = fs::fstat(dir).ok()?;
    let candidates = [Some(path.to_owned()), namespaces::backing_path(&caller.state.sandbox, path)];
    candidates.into_iter().flatten().find_map(|path| {
        let how = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = fs::open(namespaces::host_path(&path), how, Mode::empty()).ok()?;
        fs::fstat(&opened).is_ok_and(|it| (it.st_dev, it.st_ino) == (wanted.st_dev, wanted.st_ino)).then_some(opened)
    })
}
