//! Reads the arguments of an intercepted system call, and resolves the paths among them.
//!
//! The command can change its memory and its symlinks at any time. So each argument is read once, a file is opened
//! before it is checked, and the broker acts only on that descriptor. The caller may also die and its pid be reused, so
//! anything opened by pid is used only if the notification is still valid afterwards.
//!
//! The *caller* is the sandboxed thread that made the call. The *broker* is the watchdog's thread that answers it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};

use nix::sys::uio::{RemoteIoVec, process_vm_readv};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, open, openat2};
use rustix::io::{Errno, Result};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::interruptions::InterruptionTracker;
use super::usage::proc_field;
use super::violation_log::ViolationLog;
use super::{locked, namespaces, paths};
use crate::sandbox::{SandboxSpec, SandboxViolation};

const STREAMS: [&str; 3] = ["/dev/stdin", "/dev/stdout", "/dev/stderr"];

/// One of the command's directories, and a file name in it (without slashes).
pub(super) type DirEntryRef = (OwnedFd, PathBuf);

/// The broker's state for the current command.
#[derive(Default)]
pub(super) struct BrokerState {
    pub(super) sandbox: Arc<SandboxSpec>,
    /// The ids of the mounts that contain only the command's own files, within its private `/tmp` and `/dev/shm`.
    pub(super) own_mounts: Vec<u64>,
    /// Set if the command is observed.
    pub(super) recorder: Option<Arc<Mutex<crate::observer::system::recorder::Recorder>>>,
    pub(super) violations: Mutex<ViolationLog>,
    /// The bytes of disk space that the command has reserved with `fallocate` since its usage was last checked.
    pub(super) reserved: Mutex<u64>,
    pub(super) interruptions: Mutex<InterruptionTracker>,
    /// Duplicates of the command's unconnected sockets. They are kept only if `pidfd_getfd` is unavailable, so that the
    /// broker cannot duplicate a socket when it needs it.
    pub(super) sockets: Mutex<Vec<OwnedFd>>,
}

impl BrokerState {
    pub(super) fn record_violation(&self, violation: SandboxViolation) {
        locked(&self.violations).add(&self.sandbox, violation);
    }
}

/// The thread that made an intercepted system call.
pub(super) struct SyscallCaller<'a> {
    /// The seccomp listener on which the notification arrived.
    pub(super) listener: RawFd,
    pub(super) call: libc::seccomp_notif,
    pub(super) state: &'a BrokerState,
}

/// The canonical path of an open file.
pub(super) fn real_path(file: &OwnedFd) -> Result<PathBuf> {
    fs::read_link(fd_path(file)).map_err(|_| Errno::ACCESS)
}

/// The `/proc/self/fd` path of an open file.
pub(super) fn fd_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// The NUL-terminated path at the start of `bytes`.
pub(super) fn parse_c_path(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(&bytes[..memchr::memchr(0, bytes).unwrap_or(bytes.len())]).as_ref()
}

impl SyscallCaller<'_> {
    pub(super) fn proc_path(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new(&format!("/proc/{}", self.call.pid)).join(name)
    }

    /// Returns `opened` if the notification is still valid, which proves that the caller's pid has not been reused.
    fn if_still_valid<T>(&self, opened: T) -> Result<T> {
        if matches!(seccompy::check_validity(self.listener, &self.call), Ok(true)) {
            Ok(opened)
        } else {
            Err(Errno::SRCH)
        }
    }

    /// The file name of the caller's executable.
    pub(super) fn program(&self) -> String {
        fs::read_link(self.proc_path("exe")).unwrap_or_default().file_name().unwrap_or_default().display().to_string()
    }

    /// Records that this call is refused, and returns the error.
    pub(super) fn refuse(&self, error: Errno) -> Errno {
        let name = syscalls::Sysno::new(self.call.data.nr as usize).map_or("unknown", |call| call.name());
        self.state.record_violation(SandboxViolation::Syscall(name.to_owned()));
        error
    }

    pub(super) fn process(&self) -> Result<Pid> {
        proc_field(&self.proc_path("status"), "Tgid:").and_then(|id| Pid::from_raw(id.parse().ok()?)).ok_or(Errno::SRCH)
    }

    /// Reads the caller's memory. Bytes beyond the end of the mapping are 0.
    pub(super) fn read_bytes<const COUNT: usize>(&self, address: u64) -> Result<[u8; COUNT]> {
        let mut bytes = [0; COUNT];
        let thread = nix::unistd::Pid::from_raw(self.call.pid.cast_signed());
        let source = RemoteIoVec { base: address as usize, len: COUNT };
        // Some containers forbid `process_vm_readv`, so fall back to the slower `/proc/PID/mem`.
        if process_vm_readv(thread, &mut [IoSliceMut::new(&mut bytes)], &[source]).is_err() {
            let Ok(memory) = self.if_still_valid(File::open(self.proc_path("mem")))? else {
                self.state.record_violation(SandboxViolation::File(
                    "unknown files (the sandbox cannot inspect the process)".into(),
                ));
                return Err(Errno::PERM);
            };
            memory.read_at(&mut bytes, address).map_err(|_| Errno::FAULT)?;
        }
        self.if_still_valid(bytes)
    }

    /// Writes to the caller's memory.
    pub(super) fn write_bytes(&self, address: u64, bytes: &[u8]) -> Result<()> {
        let memory = File::options().write(true).open(self.proc_path("mem")).map_err(|_| Errno::PERM)?;
        self.if_still_valid(memory)?.write_all_at(bytes, address).map_err(|_| Errno::FAULT)
    }

    /// Reads a path from the caller's memory. A null pointer gives an empty path.
    pub(super) fn read_path(&self, address: u64) -> Result<PathBuf> {
        Ok(if address == 0 { PathBuf::new() } else { parse_c_path(&self.read_bytes::<4096>(address)?).to_owned() })
    }

    /// The `/proc` link for one of the caller's directory descriptors.
    pub(super) fn fd_link(&self, number: u64) -> PathBuf {
        self.proc_path(if number as i32 == libc::AT_FDCWD { "cwd".into() } else { format!("fd/{}", number as i32) })
    }

    /// Opens `path` with `O_PATH`, relative to the caller's descriptor `dir_fd`, resolving it as the caller would.
    pub(super) fn find(&self, dir_fd: u64, path: &Path, no_follow: bool) -> Result<OwnedFd> {
        let start = self.fd_link(dir_fd);
        let mut how = OFlags::PATH | OFlags::CLOEXEC;
        if path.as_os_str().is_empty() {
            return self.if_still_valid(open(start, how, Mode::empty())?);
        }
        how.set(OFlags::NOFOLLOW, no_follow);
        // Translate `/proc/self` and similar links, which would otherwise resolve to the watchdog.
        let full = if let Ok(rest) = path.strip_prefix("/proc/self") {
            Path::new(&format!("/proc/{}", self.process()?.as_raw_pid())).join(rest)
        } else if let Ok(rest) = path.strip_prefix("/proc/thread-self") {
            self.proc_path(format!("task/{}", self.call.pid)).join(rest)
        } else if let Ok(rest) = path.strip_prefix("/dev/fd") {
            self.proc_path("fd").join(rest)
        } else if let Some(number) = STREAMS.iter().position(|stream| path == Path::new(stream)) {
            self.proc_path(format!("fd/{number}"))
        } else {
            start.join(path)
        };
        self.if_still_valid(open(full, how, Mode::empty())?)
    }

    /// Like [`SyscallCaller::find`], but also returns the canonical path, which is used to predict Landlock's decision.
    pub(super) fn resolve(&self, dir_fd: u64, path: &Path, no_follow: bool) -> Result<(OwnedFd, PathBuf)> {
        let mut full_path =
            if path.is_absolute() { PathBuf::new() } else { fs::read_link(self.fd_link(dir_fd)).unwrap_or_default() };
        full_path.extend(path.components().filter(|part| *part != Component::CurDir));
        let locate = |how| openat2(CWD, &full_path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), how);
        // Fast path: most paths contain no symlinks, which saves two lookups through `/proc`.
        if full_path.is_absolute()
            && path.file_name().is_some()
            && !path.components().any(|part| part == Component::ParentDir)
        {
            match locate(ResolveFlags::NO_SYMLINKS) {
                Ok(file) => return Ok((file, full_path)),
                Err(Errno::NOENT) => return Err(Errno::NOENT),
                Err(_) => {}
            }
        }
        let file = self.find(dir_fd, path, no_follow)?;
        let real = real_path(&file).map_err(|_| Errno::NAMETOOLONG)?;
        // The path may have passed through another process's link in `/proc`, which the broker can follow. Fail in that
        // case, so that the command does not learn where the link leads.
        if !self.may_disclose(&file, &real) && locate(ResolveFlags::NO_MAGICLINKS).is_err() {
            self.state.record_violation(SandboxViolation::File(path.display().to_string()));
            return Err(Errno::LOOP);
        }
        Ok((file, real))
    }

    fn may_disclose(&self, file: &OwnedFd, real: &Path) -> bool {
        let sandbox = &self.state.sandbox;
        match namespaces::shadowed(real) {
            Some(_) if sandbox.writable.iter().chain(&sandbox.shared).any(|dir| real.starts_with(dir)) => true,
            Some(_) => namespaces::mount_id(file).is_ok_and(|mount| self.state.own_mounts.contains(&mount)),
            None => real.starts_with("/proc") || paths::allows(sandbox, file, real, false),
        }
    }

    /// Like [`SyscallCaller::find`], but fails unless the file is in the command's own directories. `flags` may include
    /// `AT_SYMLINK_NOFOLLOW`.
    pub(super) fn own_file(&self, dir_fd: u64, path: &Path, flags: u64) -> Result<OwnedFd> {
        let file = self.find(dir_fd, path, flags as i32 & libc::AT_SYMLINK_NOFOLLOW != 0)?;
        let real = real_path(&file)?;
        // In the command's private `/tmp` or `/dev/shm`, a path does not prove that a file is the command's: host files
        // have the same paths, and the command can rename files. So check the file's mount instead.
        let is_own = match namespaces::shadowed(&real) {
            Some(_) => self.state.own_mounts.contains(&namespaces::mount_id(&file)?),
            None => self.state.sandbox.writable.iter().any(|dir| real.starts_with(dir)),
        };
        if is_own { Ok(file) } else { Err(Errno::ACCESS) }
    }

    /// Maps a path in `/dev/shm` to its substitute in the command's home directory. This applies only without
    /// namespaces.
    pub(super) fn shared_memory(&self, path: &Path) -> Option<DirEntryRef> {
        if namespaces::is_inside() {
            return None;
        }
        let name = path.to_str()?.strip_prefix("/dev/shm/").filter(|name| !name.is_empty() && !name.contains('/'))?;
        Some((self.own_file(0, &self.state.sandbox.home, 0).ok()?, format!(".shm.{name}").into()))
    }

    /// Resolves the path at `address` to a directory entry, if it is in one of the command's own directories.
    pub(super) fn own_entry(&self, dir_fd: u64, address: u64) -> Option<DirEntryRef> {
        let path = self.read_path(address).ok()?;
        self.shared_memory(&path)
            .or_else(|| Some((self.own_file(dir_fd, path.parent()?, 0).ok()?, path.file_name()?.into())))
    }

    /// Duplicates one of the caller's file descriptors.
    pub(super) fn duplicate_fd(&self, number: u64) -> Result<OwnedFd> {
        let process = self.if_still_valid(pidfd_open(self.process()?, PidfdFlags::empty())?)?;
        pidfd_getfd(process, number as i32, PidfdGetfdFlags::empty())
    }
}
