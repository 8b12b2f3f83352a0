//! Handles a sandboxed command's `open` calls and lookups such as `stat`, after the seccomp filter has intercepted
//! them. Most calls continue in the kernel, where Landlock checks them.
//!
//! A *private directory* is the command's own `/tmp` or `/dev/shm`, which is mounted over the host's.

use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{self, Mode, OFlags};
use rustix::io::{Errno, Result};

use super::caller::SyscallCaller;
use super::{denials, dir_changes, locked, namespaces, packaged, paths, system_info};
use crate::sandbox::{PROGRAM_DIRS, SandboxViolation};

/// Handles an `open` of the path at `address`. Returns the file to give to the command, or `None` to let the kernel
/// decide.
pub(super) fn open(caller: &SyscallCaller<'_>, dir_fd: u64, address: u64, flags: OFlags) -> Result<Option<OwnedFd>> {
    let sandbox = &*caller.state.sandbox;
    let writes = flags.intersects(OFlags::RWMODE);
    // Landlock treats access mode 3 as neither reading nor writing, and `O_RDONLY | O_TRUNC` as only reading.
    if flags.contains(OFlags::RWMODE) || (flags.contains(OFlags::TRUNC) && !writes) {
        return Err(caller.refuse(Errno::ACCESS));
    }
    let path = caller.read_path(address).unwrap_or_default();
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    if path.ends_with("os-release") {
        locked(&caller.state.violations).os_release_reader = caller.call.pid;
    }
    if let Some((dir, name)) = caller.shared_memory(&path) {
        let requested = flags & (OFlags::RWMODE | OFlags::CREATE | OFlags::EXCL | OFlags::TRUNC | OFlags::APPEND);
        let how = requested | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match fs::openat(dir, name, how, Mode::RUSR | Mode::WUSR) {
            // The command's substitute for `/dev/shm` has no such file. The host's may have one, so continue with the
            // checks below.
            Err(Errno::NOENT) => {}
            opened => return opened.map(Some),
        }
    }
    if !writes && let Some(table) = system_info::patched_etc_file(sandbox, &path) {
        return Ok(Some(substitute(caller, &path, table)));
    }
    // A path in a system or shared directory is not treated as the machine owner's data, even if it is a symlink that
    // leads elsewhere. Those directories are read-only, so the command cannot have created the link.
    let may_be_data = || {
        let mut readable = PROGRAM_DIRS.iter().map(Path::new).chain(sandbox.shared.iter().map(AsRef::as_ref));
        path.components().any(|part| part == Component::ParentDir) || !readable.any(|dir| path.starts_with(dir))
    };
    let deny = |real: &Path| {
        if may_be_data() {
            denials::record_denied(sandbox, real);
        }
        denials::record_violation(caller, real, writes);
    };
    match caller.resolve(dir_fd, &path, flags.contains(OFlags::NOFOLLOW)) {
        Ok((file, real)) => {
            if let Some(info) = system_info::open_if_allowed(sandbox, &real, flags) {
                return Ok(Some(info));
            } else if paths::allows(sandbox, &file, &real, writes) {
                locked(&caller.state.violations).on_open(sandbox, &real);
                if real.starts_with("/dev") && real.ends_with("ptmx") && namespaces::lacks_terminals() {
                    caller.state.record_violation(SandboxViolation::File("a further pseudo-terminal".into()));
                }
                if path.extension() == Some("pth".as_ref()) && !may_be_data() {
                    denials::ignore_search_path(sandbox, &path);
                }
            } else if !writes && let Some(settings) = packaged::open(&real, flags) {
                return Ok(Some(substitute(caller, &real, settings)));
            } else if !opens_install_dir(caller, &real, flags) {
                deny(&real);
            }
        }
        Err(Errno::ACCESS) if path.is_absolute() && namespaces::shadowed(&path).is_none() => deny(&path),
        Err(Errno::NOENT) => match hidden_host_path(caller, dir_fd, &path) {
            hidden if flags.contains(OFlags::CREATE) => {
                hidden.inspect(|path| denials::ignore_path(sandbox, path));
                dir_changes::on_create(caller, dir_fd, &path);
            }
            Some(path) => {
                deny(&path);
                return Err(Errno::ACCESS);
            }
            None => {}
        },
        Err(_) => {}
    }
    Ok(None)
}

/// Returns `copy`, which the command gets instead of the file at `path`. Records a violation if the caller is `cp` or
/// `install`, because they notice the different inode and skip the file.
fn substitute(caller: &SyscallCaller<'_>, path: &Path, copy: OwnedFd) -> OwnedFd {
    let is_lookup = path.ends_with("passwd") || path.ends_with("group");
    if !is_lookup && matches!(&*caller.program(), "cp" | "install") {
        caller.state.record_violation(SandboxViolation::File(path.display().to_string()));
    }
    copy
}

/// Handles a lookup such as `stat`, and records it if the path is hidden by a private directory.
pub(super) fn on_lookup(caller: &SyscallCaller<'_>, address: u64) {
    let Ok(path) = caller.read_path(address) else { return };
    if let Some(path) = hidden_host_path(caller, libc::AT_FDCWD as u64, &path) {
        denials::record_missed(caller, &path);
    }
}

/// The absolute form of `path`, if it exists on the host but the command's private `/tmp` or `/dev/shm` hides it.
pub(super) fn hidden_host_path(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) -> Option<PathBuf> {
    let start = if path.is_absolute() { PathBuf::new() } else { std::fs::read_link(caller.fd_link(dir_fd)).ok()? };
    let mut full_path = PathBuf::new();
    for part in start.join(path).components() {
        if part == Component::ParentDir { _ = full_path.pop() } else { full_path.push(part) }
    }
    let real = namespaces::shadowed(&full_path)?;
    (full_path.symlink_metadata().is_err() && real.try_exists().unwrap_or(true)).then_some(full_path)
}

/// Whether a program opens a parent directory of its executable without asking for a listing, as uv does.
fn opens_install_dir(caller: &SyscallCaller<'_>, path: &Path, flags: OFlags) -> bool {
    !flags.contains(OFlags::DIRECTORY)
        && caller.state.sandbox.shared.iter().any(|dir| dir.starts_with(path))
        && std::fs::read_link(caller.proc_path("exe")).is_ok_and(|program| program.starts_with(path))
}
