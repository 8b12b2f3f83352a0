//! Reads the arguments of a system call that waits for the broker, and finds the files that they name.
//!
//! The command can change its memory and its links at any time. So each argument is read once, a file is opened before
//! it is checked, and the broker acts only on that descriptor.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};
use rustix::io::{Errno, Result};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::usage::field;
use crate::confine::Cell;

/// A directory of the command, and a name in it that has no slash.
pub(super) type Entry = (OwnedFd, PathBuf);

/// The thread that has made a call.
pub(super) struct Caller<'a> {
    pub(super) thread: u32,
    pub(super) cell: &'a Cell,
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
        Path::new(&format!("/proc/{}", self.thread)).join(name)
    }

    /// Bytes of its memory. Those beyond the end of that are 0.
    pub(super) fn bytes<const COUNT: usize>(&self, address: u64) -> Result<[u8; COUNT]> {
        let mut bytes = [0; COUNT];
        let memory = File::open(self.in_proc("mem")).map_err(|_| Errno::PERM)?;
        memory.read_at(&mut bytes, address).map(|_| bytes).map_err(|_| Errno::FAULT)
    }

    /// The path at an address, which is empty for 0.
    pub(super) fn text(&self, address: u64) -> Result<PathBuf> {
        Ok(if address == 0 { PathBuf::new() } else { path_in(&self.bytes::<4096>(address)?).to_owned() })
    }

    /// Opens what `path` names from the caller's descriptor `from`, if that is in the command's own directories.
    /// `flags` may have `AT_SYMLINK_NOFOLLOW`.
    pub(super) fn own_file(&self, from: u64, path: &Path, flags: u64) -> Result<OwnedFd> {
        let mut full =
            self.in_proc(if from as i32 == libc::AT_FDCWD { "cwd".into() } else { format!("fd/{}", from as i32) });
        let mut how = OFlags::PATH | OFlags::CLOEXEC;
        if !path.as_os_str().is_empty() {
            full = path.strip_prefix("/proc/self").map_or_else(|_| full.join(path), |rest| self.in_proc(rest));
            how.set(OFlags::NOFOLLOW, flags as i32 & libc::AT_SYMLINK_NOFOLLOW != 0);
        }
        let file = open(full, how, Mode::empty())?;
        let real = fs::read_link(path_of(&file)).map_err(|_| Errno::ACCESS)?;
        if self.cell.own.iter().any(|dir| real.starts_with(dir)) { Ok(file) } else { Err(Errno::ACCESS) }
    }

    /// The file in the command's home that stands for one in `/dev/shm`, where the owner has files too.
    pub(super) fn shared_memory(&self, path: &Path) -> Option<Entry> {
        let name = path.to_str()?.strip_prefix("/dev/shm/").filter(|name| !name.contains('/'))?;
        Some((self.own_file(0, &self.cell.home, 0).ok()?, format!(".shm.{name}").into()))
    }

    /// The entry that the path at `address` names, if it is the command's own.
    pub(super) fn own_entry(&self, from: u64, address: u64) -> Option<Entry> {
        let path = self.text(address).ok()?;
        self.shared_memory(&path)
            .or_else(|| Some((self.own_file(from, path.parent()?, 0).ok()?, path.file_name()?.into())))
    }

    /// A copy of one of its descriptors.
    pub(super) fn descriptor(&self, number: u64) -> Result<OwnedFd> {
        let process = field(&self.in_proc("status"), "Tgid:").and_then(|id| Pid::from_raw(id.parse().ok()?));
        let process = pidfd_open(process.ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
        pidfd_getfd(process, number as i32, PidfdGetfdFlags::empty())
    }
}
