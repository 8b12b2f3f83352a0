//! The system calls that take a path, and what each of them does with it.
#![allow(non_upper_case_globals, reason = "the names of system calls are those of `libc`")]

use std::ffi::OsStr;
use std::io::IoSliceMut;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libc::*;
use nix::errno::Errno;
use nix::sys::uio::{RemoteIoVec, process_vm_readv};

use super::recorder::{Access, Recorder};

/// Numbers that `libc` does not define for every architecture.
const RENAMEAT: c_long = if cfg!(target_arch = "x86_64") { 264 } else { 38 };
const FCHMODAT2: c_long = 452;
const GETXATTRAT: c_long = 464;
const LISTXATTRAT: c_long = 465;

const CWD: u64 = AT_FDCWD as u64;

/// The calls that [`record`] handles, except for the [`STATUS_CALLS`].
#[rustfmt::skip]
pub(super) const PATH_CALLS: &[c_long] = &[
    SYS_openat, SYS_openat2, SYS_getdents64, SYS_faccessat, SYS_faccessat2, SYS_readlinkat, SYS_chdir, SYS_statfs,
    SYS_execve, SYS_execveat, SYS_truncate, SYS_mkdirat, SYS_mknodat, SYS_symlinkat, SYS_linkat, SYS_unlinkat, RENAMEAT,
    SYS_renameat2, SYS_fchmodat, FCHMODAT2, SYS_fchownat, SYS_utimensat, SYS_getxattr, SYS_lgetxattr, SYS_listxattr,
    SYS_llistxattr, GETXATTRAT, LISTXATTRAT, SYS_mount, SYS_move_mount, SYS_chroot, SYS_pivot_root, SYS_setns,
];

/// The forms without a directory descriptor, which glibc still uses on x86-64 and which ARM64 lacks.
#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
pub(super) const X86_CALLS: &[c_long] = &[
    SYS_open, SYS_creat, SYS_getdents, SYS_stat, SYS_lstat, SYS_access, SYS_readlink, SYS_mkdir, SYS_mknod, SYS_symlink,
    SYS_link, SYS_unlink, SYS_rmdir, SYS_rename, SYS_chmod, SYS_chown, SYS_lchown, SYS_utime, SYS_utimes, SYS_futimesat,
];
#[cfg(target_arch = "aarch64")]
pub(super) const X86_CALLS: &[c_long] = &[];

/// The calls that glibc also uses for `fstat`, each with the position of its flags.
pub(crate) const STATUS_CALLS: [(c_long, u32); 2] = [(SYS_newfstatat, 3), (SYS_statx, 2)];

/// Tells the recorder what a thread is about to do with this call.
pub(crate) fn record(recorder: &mut Recorder, thread: i32, number: c_long, arguments: [u64; 6]) {
    let mut caller = Caller { recorder, thread };
    let [a, b, c, d, e, _] = arguments;
    let follows = |flags: u64| flags as c_int & AT_SYMLINK_NOFOLLOW == 0;
    #[cfg(target_arch = "x86_64")]
    match number {
        SYS_open => return caller.open(CWD, a, b as c_int),
        SYS_creat => return caller.open(CWD, a, O_CREAT | O_WRONLY | O_TRUNC),
        SYS_getdents => return caller.list(a),
        SYS_stat | SYS_access => return caller.access(CWD, a, Access::Test, true),
        SYS_lstat | SYS_readlink => return caller.access(CWD, a, Access::Test, false),
        SYS_mkdir | SYS_mknod => return caller.access(CWD, a, Access::Create, false),
        SYS_symlink => return caller.access(CWD, b, Access::Create, false),
        SYS_link => return caller.link([CWD, a, CWD, b]),
        SYS_unlink | SYS_rmdir => return caller.access(CWD, a, Access::Remove, false),
        SYS_rename => return caller.rename([CWD, a, CWD, b], 0),
        SYS_chmod | SYS_chown | SYS_utime | SYS_utimes => return caller.access(CWD, a, Access::Touch, true),
        SYS_lchown => return caller.access(CWD, a, Access::Touch, false),
        SYS_futimesat => return caller.access(a, b, Access::Touch, true),
        _ => {}
    }
    match number {
        SYS_openat => caller.open(a, b, c as c_int),
        SYS_openat2 => {
            let mut flags = [0; 8];
            if caller.read(c, &mut flags).is_some() {
                caller.open(a, b, u64::from_ne_bytes(flags) as c_int);
            }
        }
        SYS_getdents64 => caller.list(a),
        SYS_newfstatat | SYS_faccessat2 => caller.access(a, b, Access::Test, follows(d)),
        SYS_statx | GETXATTRAT | LISTXATTRAT => caller.access(a, b, Access::Test, follows(c)),
        SYS_faccessat => caller.access(a, b, Access::Test, true),
        SYS_readlinkat => caller.access(a, b, Access::Test, false),
        SYS_chdir | SYS_statfs | SYS_getxattr | SYS_listxattr => caller.access(CWD, a, Access::Test, true),
        SYS_lgetxattr | SYS_llistxattr => caller.access(CWD, a, Access::Test, false),
        SYS_execve => caller.access(CWD, a, Access::Run, true),
        SYS_execveat => caller.access(a, b, Access::Run, follows(e)),
        SYS_truncate => caller.access(CWD, a, if b == 0 { Access::Replace } else { Access::Edit }, true),
        SYS_mkdirat | SYS_mknodat => caller.access(a, b, Access::Create, false),
        SYS_symlinkat => caller.access(b, c, Access::Create, false),
        SYS_linkat => caller.link([a, b, c, d]),
        SYS_unlinkat => caller.access(a, b, Access::Remove, false),
        RENAMEAT => caller.rename([a, b, c, d], 0),
        SYS_renameat2 => caller.rename([a, b, c, d], e as c_uint),
        SYS_fchmodat => caller.access(a, b, Access::Touch, true),
        FCHMODAT2 | SYS_utimensat => caller.access(a, b, Access::Touch, follows(d)),
        SYS_fchownat => caller.access(a, b, Access::Touch, follows(e)),
        // From here on, the tree's paths may not be those of the watchdog.
        SYS_mount | SYS_move_mount | SYS_chroot | SYS_pivot_root | SYS_setns => caller.recorder.give_up(),
        _ => {}
    }
}

/// A thread that waits in a system call.
struct Caller<'a> {
    recorder: &'a mut Recorder,
    thread: i32,
}

impl Caller<'_> {
    /// Reads the thread's memory, and returns the length. `None` for a bad address, with which the call fails too.
    fn read(&mut self, address: u64, buffer: &mut [u8]) -> Option<usize> {
        let remote = [RemoteIoVec { base: address as usize, len: buffer.len() }];
        let read = process_vm_readv(nix::unistd::Pid::from_raw(self.thread), &mut [IoSliceMut::new(buffer)], &remote);
        if read.is_err_and(|error| error != Errno::EFAULT && error != Errno::ESRCH) {
            // The process has made itself undumpable.
            self.recorder.miss_a_call();
        }
        read.ok()
    }

    /// The absolute path that a directory descriptor and an address name. `None` for an empty path.
    fn path(&mut self, dir: u64, address: u64) -> Option<PathBuf> {
        let mut bytes = [0; PATH_MAX as usize];
        // Most paths are short, and each further page costs time.
        let length = [256, bytes.len()].into_iter().find_map(|size| {
            let count = if address == 0 { None } else { self.read(address, &mut bytes[..size]) }?;
            memchr::memchr(0, &bytes[..count])
        })?;
        let path = Path::new(OsStr::from_bytes(&bytes[..length]));
        match length {
            0 => None,
            _ if path.is_absolute() => Some(path.to_owned()),
            _ => Some(self.directory(dir)?.join(path)),
        }
    }

    fn directory(&self, descriptor: u64) -> Option<PathBuf> {
        let link = match descriptor as c_int {
            AT_FDCWD => format!("/proc/{}/cwd", self.thread),
            number => format!("/proc/{}/fd/{number}", self.thread),
        };
        std::fs::read_link(link).ok().filter(|dir| dir.is_absolute())
    }

    fn access(&mut self, dir: u64, address: u64, access: Access, follows: bool) {
        if let Some(path) = self.path(dir, address) {
            self.recorder.record(self.thread, &path, access, follows);
        }
    }

    fn open(&mut self, dir: u64, address: u64, flags: c_int) {
        let has = |flag: c_int| flags & flag == flag;
        let access = match flags & O_ACCMODE {
            _ if has(O_PATH) || has(O_DIRECTORY) => Access::Enter,
            _ if has(O_CREAT | O_EXCL) && has(O_APPEND) => Access::Append { creates: true, reads: false },
            _ if has(O_CREAT | O_EXCL) => Access::Create,
            _ if has(O_TRUNC) => Access::Replace,
            O_RDONLY if !has(O_CREAT) => Access::Read,
            mode if has(O_APPEND) => Access::Append { creates: has(O_CREAT), reads: mode != O_WRONLY },
            // This is how `touch` creates a file.
            O_WRONLY if has(O_CREAT | O_NONBLOCK | O_NOCTTY) => Access::Mark,
            _ => Access::Edit,
        };
        self.access(dir, address, access, !has(O_NOFOLLOW) && !has(O_CREAT | O_EXCL));
    }

    fn list(&mut self, descriptor: u64) {
        if let Some(dir) = self.directory(descriptor) {
            self.recorder.record_listing(self.thread, &dir);
        }
    }

    fn link(&mut self, [old_dir, old, new_dir, new]: [u64; 4]) {
        self.access(old_dir, old, Access::Read, false);
        self.access(new_dir, new, Access::Create, false);
    }

    fn rename(&mut self, [old_dir, old, new_dir, new]: [u64; 4], flags: c_uint) {
        let Some((old, new)) = self.path(old_dir, old).zip(self.path(new_dir, new)) else { return };
        let onto = if flags & RENAME_NOREPLACE == 0 { Access::Replace } else { Access::Create };
        self.recorder.record_move(self.thread, &old, &new, onto);
        if flags & RENAME_EXCHANGE != 0 {
            self.recorder.record_move(self.thread, &new, &old, onto);
        }
    }
}
