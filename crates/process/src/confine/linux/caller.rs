//! Reads the arguments of a system call that waits for the broker, and finds the files that they name.
//!
//! The command can change its memory and its links at any time. So each argument is read once, a file is opened before
//! it is checked, and the broker acts only on that descriptor. The caller may also die, and a process of the owner get
//! its id. So whatever is opened by that id counts only if the call still waits afterwards.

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

use super::interruptions::Interruptions;
use super::missing::Missing;
use super::record::Record;
use super::usage::field;
use super::{locked, namespaces, paths};
use crate::confine::{Cell, Doubt};

const STREAMS: [&str; 3] = ["/dev/stdin", "/dev/stdout", "/dev/stderr"];

/// A directory of the command, and a name in it that has no slash.
pub(super) type Entry = (OwnedFd, PathBuf);

/// The command for which the broker works.
#[derive(Default)]
pub(super) struct Task {
    pub(super) cell: Arc<Cell>,
    /// The mounts in its private directories on which all files are its own.
    pub(super) own_mounts: Vec<u64>,
    pub(super) record: Mutex<Record>,
    pub(super) missing: Mutex<Missing>,
    pub(super) interruptions: Mutex<Interruptions>,
    /// Copies of its unconnected sockets, if the system does not let the broker fetch them when it needs them.
    pub(super) sockets: Mutex<Vec<OwnedFd>>,
}

impl Task {
    pub(super) fn doubt(&self, doubt: Doubt) {
        locked(&self.record).add(&self.cell, doubt);
    }
}

/// The thread that has made a call.
pub(super) struct Caller<'a> {
    /// The descriptor on which the call has come.
    pub(super) calls: RawFd,
    pub(super) call: libc::seccomp_notif,
    pub(super) task: &'a Task,
}

/// Where an open file is, without links.
fn real_path(file: &OwnedFd) -> Result<PathBuf> {
    fs::read_link(path_of(file)).map_err(|_| Errno::ACCESS)
}

/// A path that leads to exactly this open file.
pub(super) fn path_of(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// The path at the start of these bytes.
pub(super) fn path_in(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(&bytes[..memchr::memchr(0, bytes).unwrap_or(bytes.len())]).as_ref()
}

impl Caller<'_> {
    pub(super) fn in_proc(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new(&format!("/proc/{}", self.call.pid)).join(name)
    }

    /// Returns what was opened by the caller's id, if that id is still the caller's.
    fn confirmed<T>(&self, opened: T) -> Result<T> {
        if matches!(seccompy::check_validity(self.calls, &self.call), Ok(true)) { Ok(opened) } else { Err(Errno::SRCH) }
    }

    /// The name of its program.
    pub(super) fn program(&self) -> String {
        fs::read_link(self.in_proc("exe")).unwrap_or_default().file_name().unwrap_or_default().display().to_string()
    }

    /// Records that this call is refused, and returns the error.
    pub(super) fn refuse(&self, error: Errno) -> Errno {
        let name = syscalls::Sysno::new(self.call.data.nr as usize).map_or("unknown", |call| call.name());
        self.task.doubt(Doubt::Call(name.to_owned()));
        error
    }

    pub(super) fn process(&self) -> Result<Pid> {
        field(&self.in_proc("status"), "Tgid:").and_then(|id| Pid::from_raw(id.parse().ok()?)).ok_or(Errno::SRCH)
    }

    /// Bytes of its memory. Those beyond the end of that are 0.
    pub(super) fn bytes<const COUNT: usize>(&self, address: u64) -> Result<[u8; COUNT]> {
        let mut bytes = [0; COUNT];
        let thread = nix::unistd::Pid::from_raw(self.call.pid.cast_signed());
        let source = RemoteIoVec { base: address as usize, len: COUNT };
        // Some containers forbid the faster way.
        if process_vm_readv(thread, &mut [IoSliceMut::new(&mut bytes)], &[source]).is_err() {
            let Ok(memory) = self.confirmed(File::open(self.in_proc("mem")))? else {
                self.task.doubt(Doubt::File("unknown files, because it cannot inspect a process".into()));
                return Err(Errno::PERM);
            };
            memory.read_at(&mut bytes, address).map_err(|_| Errno::FAULT)?;
        }
        self.confirmed(bytes)
    }

    /// Changes its memory.
    pub(super) fn write(&self, address: u64, bytes: &[u8]) -> Result<()> {
        let memory = File::options().write(true).open(self.in_proc("mem")).map_err(|_| Errno::PERM)?;
        self.confirmed(memory)?.write_all_at(bytes, address).map_err(|_| Errno::FAULT)
    }

    /// The path at an address, which is empty for 0.
    pub(super) fn text(&self, address: u64) -> Result<PathBuf> {
        Ok(if address == 0 { PathBuf::new() } else { path_in(&self.bytes::<4096>(address)?).to_owned() })
    }

    /// A link to the directory that this descriptor of the caller stands for.
    pub(super) fn directory(&self, number: u64) -> PathBuf {
        self.in_proc(if number as i32 == libc::AT_FDCWD { "cwd".into() } else { format!("fd/{}", number as i32) })
    }

    /// Finds what `path` names from the caller's descriptor `from`, as the caller would.
    pub(super) fn find(&self, from: u64, path: &Path, stops_at_link: bool) -> Result<OwnedFd> {
        let start = self.directory(from);
        let mut how = OFlags::PATH | OFlags::CLOEXEC;
        if path.as_os_str().is_empty() {
            return self.confirmed(open(start, how, Mode::empty())?);
        }
        how.set(OFlags::NOFOLLOW, stops_at_link);
        // These links would lead to the guard.
        let full = if let Ok(rest) = path.strip_prefix("/proc/self") {
            Path::new(&format!("/proc/{}", self.process()?.as_raw_pid())).join(rest)
        } else if let Ok(rest) = path.strip_prefix("/proc/thread-self") {
            self.in_proc(format!("task/{}", self.call.pid)).join(rest)
        } else if let Ok(rest) = path.strip_prefix("/dev/fd") {
            self.in_proc("fd").join(rest)
        } else if let Some(number) = STREAMS.iter().position(|stream| path == Path::new(stream)) {
            self.in_proc(format!("fd/{number}"))
        } else {
            start.join(path)
        };
        self.confirmed(open(full, how, Mode::empty())?)
    }

    /// Like [`Caller::find`], but also returns the path without links. It serves to predict what Landlock will decide.
    pub(super) fn resolve(&self, from: u64, path: &Path, stops_at_link: bool) -> Result<(OwnedFd, PathBuf)> {
        let mut whole =
            if path.is_absolute() { PathBuf::new() } else { fs::read_link(self.directory(from)).unwrap_or_default() };
        whole.extend(path.components().filter(|part| *part != Component::CurDir));
        let locate = |how| openat2(CWD, &whole, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), how);
        // Most paths have no links, which saves two walks through `/proc`.
        if whole.is_absolute()
            && path.file_name().is_some()
            && !path.components().any(|part| part == Component::ParentDir)
        {
            match locate(ResolveFlags::NO_SYMLINKS) {
                Ok(file) => return Ok((file, whole)),
                Err(Errno::NOENT) => return Err(Errno::NOENT),
                Err(_) => {}
            }
        }
        let file = self.find(from, path, stops_at_link)?;
        let real = real_path(&file).map_err(|_| Errno::NAMETOOLONG)?;
        // Through `/proc`, the broker can follow links of other processes. The command must not learn where they lead.
        if !self.may_know(&file, &real) && locate(ResolveFlags::NO_MAGICLINKS).is_err() {
            self.task.doubt(Doubt::File(path.display().to_string()));
            return Err(Errno::LOOP);
        }
        Ok((file, real))
    }

    fn may_know(&self, file: &OwnedFd, real: &Path) -> bool {
        let cell = &self.task.cell;
        match namespaces::covered(real) {
            Some(_) if cell.own.iter().chain(&cell.shared).any(|dir| real.starts_with(dir)) => true,
            Some(_) => namespaces::mount_of(file).is_ok_and(|mount| self.task.own_mounts.contains(&mount)),
            None => real.starts_with("/proc") || paths::allows(cell, file, real, false),
        }
    }

    /// Like [`Caller::find`], if the file is in the command's own directories. `flags` may have
    /// `AT_SYMLINK_NOFOLLOW`.
    pub(super) fn own_file(&self, from: u64, path: &Path, flags: u64) -> Result<OwnedFd> {
        let file = self.find(from, path, flags as i32 & libc::AT_SYMLINK_NOFOLLOW != 0)?;
        let real = real_path(&file)?;
        // A path says nothing in a private directory: the owner's files have the same, and the command can rename.
        let is_own = match namespaces::covered(&real) {
            Some(_) => self.task.own_mounts.contains(&namespaces::mount_of(&file)?),
            None => self.task.cell.own.iter().any(|dir| real.starts_with(dir)),
        };
        if is_own { Ok(file) } else { Err(Errno::ACCESS) }
    }

    /// Without namespaces: the file in the command's home that stands for one in `/dev/shm`.
    pub(super) fn shared_memory(&self, path: &Path) -> Option<Entry> {
        if namespaces::is_inside() {
            return None;
        }
        let name = path.to_str()?.strip_prefix("/dev/shm/").filter(|name| !name.is_empty() && !name.contains('/'))?;
        Some((self.own_file(0, &self.task.cell.home, 0).ok()?, format!(".shm.{name}").into()))
    }

    /// The entry that the path at `address` names, if it is the command's own.
    pub(super) fn own_entry(&self, from: u64, address: u64) -> Option<Entry> {
        let path = self.text(address).ok()?;
        self.shared_memory(&path)
            .or_else(|| Some((self.own_file(from, path.parent()?, 0).ok()?, path.file_name()?.into())))
    }

    /// A copy of one of its descriptors.
    pub(super) fn descriptor(&self, number: u64) -> Result<OwnedFd> {
        let process = self.confirmed(pidfd_open(self.process()?, PidfdFlags::empty())?)?;
        pidfd_getfd(process, number as i32, PidfdGetfdFlags::empty())
    }
}
