//! The *broker*: a thread of the watchdog that answers the system calls which the seccomp filter intercepts. These
//! calls are harmless on a sandboxed command's own files and processes, but harmful on any others.
//!
//! A call continues in the kernel only if its integer arguments are enough to check it, or if Landlock checks it there.
//! Otherwise the broker emulates or refuses it. Without the broker, all these calls fail.
//!
//! Without namespaces, nothing else can limit `kill`, `chmod` and `/dev/shm` to the command's own things. The broker
//! uses the crate `seccompy`, because `seccompiler` has no notifications and `libseccomp` needs a C library. `seccompy`
//! is young, so its version is pinned.
#![allow(non_upper_case_globals, reason = "the names of system calls are those of `libc`")]

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use libc::*;
use rustix::fs::{self, AtFlags, FallocateFlags, Mode, OFlags, Timespec, Timestamps};
use rustix::io::{Errno, Result};
use rustix::process;
use seccompy::{
    AddDescriptorOptions, ReceiveNotificationError, add_descriptor_to_target, continue_syscall, fail_syscall,
    return_syscall,
};

use super::caller::{BrokerState, SyscallCaller, fd_path};
use super::filter::{ABSENT, DISK_IOCTLS, LOOKUPS, LOOKUPS_AT, OBSERVED, PID_CALLS, RENAMEAT, WATCHED};
use super::{
    denials, dir_changes, exec, file_access, harmless, locked, moves, namespaces, paths, sessions, signals, sockets,
};
use crate::observer::system::calls;

/// The pseudo-descriptor for the current working directory.
pub(super) const CWD_FD: u64 = AT_FDCWD as u64;

enum SyscallResponse {
    /// Let the kernel execute the system call.
    Continue,
    Done,
    /// Return a descriptor for this file to the caller. The flags are those that the caller requested.
    Opened(OwnedFd, OFlags),
    /// The response has already been sent.
    AlreadySent,
}

/// The state of the command that this watchdog is running. It is locked while the broker changes a file.
static CURRENT: Mutex<Option<Arc<BrokerState>>> = Mutex::new(None);

/// Set while the command is being killed.
pub(super) static REFUSES_ALL: AtomicBool = AtomicBool::new(false);

/// Switches to the next command, or to none. Once this returns, the broker changes no more files of the previous
/// command.
pub(super) fn set_command(state: Option<Arc<BrokerState>>) {
    *locked(&CURRENT) = state;
    REFUSES_ALL.store(false, Ordering::SeqCst);
}

pub(super) fn current_command() -> Option<Arc<BrokerState>> {
    locked(&CURRENT).clone()
}

/// Handles seccomp notifications until the watchdog exits.
pub(super) fn serve(listener: OwnedFd) {
    let listener = listener.as_raw_fd();
    thread::scope(|threads| {
        loop {
            let call = match seccompy::receive_notification(listener) {
                Ok(call) => call,
                Err(ReceiveNotificationError::Interrupted) => {
                    locked(&CURRENT).iter().for_each(|state| signals::on_withdrawn(state));
                    continue;
                }
                Err(ReceiveNotificationError::Unknown(EINTR)) => continue,
                Err(_) => return,
            };
            let (number, arguments) = normalise_syscall(call.data.nr.into(), call.data.args);
            let current = locked(&CURRENT);
            current.iter().for_each(|state| signals::on_call(state, &call));
            let (Some(state), false) = (current.clone(), REFUSES_ALL.load(Ordering::SeqCst)) else {
                respond(listener, call, Err(Errno::PERM));
                continue;
            };
            if let Some(recorder) = &state.recorder {
                calls::record(&mut locked(recorder), call.pid.cast_signed(), call.data.nr.into(), call.data.args);
            }
            let answer = move || {
                let caller = SyscallCaller { listener, call, state: &state };
                let answer = handle_syscall(&caller, number, arguments);
                signals::before_response(&caller);
                if !respond(listener, call, answer) {
                    signals::on_withdrawn(&state);
                }
            };
            // Only `connect` can block for long, so only it gets a thread.
            if number != SYS_connect {
                answer();
            } else if thread::Builder::new().spawn_scoped(threads, answer).is_err() {
                respond(listener, call, Err(Errno::AGAIN));
            }
        }
    });
}

/// Sends the response to a system call. Returns false if a signal has interrupted the call.
fn respond(listener: RawFd, call: seccomp_notif, answer: Result<SyscallResponse>) -> bool {
    let response = match answer {
        Ok(SyscallResponse::Continue) => continue_syscall(call),
        Ok(SyscallResponse::Done) => return_syscall(call, 0),
        Ok(SyscallResponse::AlreadySent) => return true,
        Ok(SyscallResponse::Opened(file, flags)) => {
            let options = AddDescriptorOptions {
                set_descriptor_close_on_exec: flags.contains(OFlags::CLOEXEC),
                ..Default::default()
            };
            let added = add_descriptor_to_target(listener, &call, file.as_raw_fd(), options);
            added.map_or(fail_syscall(call, EMFILE as u16), |number| return_syscall(call, number.into()))
        }
        Err(error) => fail_syscall(call, error.raw_os_error() as u16),
    };
    seccompy::send_response(listener, response).is_ok()
}

/// Maps a system call to its most general equivalent, such as `open` to `openat`.
fn normalise_syscall(number: c_long, [a, b, c, d, e, _]: [u64; 6]) -> (c_long, [u64; 5]) {
    #[cfg(target_arch = "x86_64")]
    match number {
        SYS_open => return (SYS_openat, [CWD_FD, a, b, c, 0]),
        SYS_chmod => return (SYS_fchmodat, [CWD_FD, a, b, 0, 0]),
        SYS_chown | SYS_lchown => return (SYS_fchownat, [CWD_FD, a, b, c, 0]),
        SYS_link => return (SYS_linkat, [CWD_FD, a, CWD_FD, b, 0]),
        SYS_creat => return (SYS_openat, [CWD_FD, a, (O_CREAT | O_WRONLY | O_TRUNC) as u64, b, 0]),
        SYS_mkdir => return (SYS_mkdirat, [CWD_FD, a, b, 0, 0]),
        SYS_mknod => return (SYS_mknodat, [CWD_FD, a, b, c, 0]),
        SYS_symlink => return (SYS_symlinkat, [a, CWD_FD, b, 0, 0]),
        SYS_rmdir => return (SYS_unlinkat, [CWD_FD, a, AT_REMOVEDIR as u64, 0, 0]),
        SYS_unlink => return (SYS_unlinkat, [CWD_FD, a, 0, 0, 0]),
        SYS_rename => return (SYS_renameat2, [CWD_FD, a, CWD_FD, b, 0]),
        _ => {}
    }
    match number {
        SYS_fchmod => (SYS_fchmodat, [a, 0, b, 0, 0]),
        SYS_fchown => (SYS_fchownat, [a, 0, b, c, 0]),
        SYS_execve => (SYS_execveat, [CWD_FD, a, b, c, 0]),
        RENAMEAT => (SYS_renameat2, [a, b, c, d, 0]),
        _ => (number, [a, b, c, d, e]),
    }
}

fn handle_syscall(caller: &SyscallCaller<'_>, number: c_long, arguments: [u64; 5]) -> Result<SyscallResponse> {
    let [first, second, third, ..] = arguments.map(|argument| argument as c_int);
    let sandbox = &caller.state.sandbox;
    let thread = caller.call.pid.cast_signed();
    let allowed = match number {
        // A process group leader may not call `setsid`. Return the same error as the kernel would.
        SYS_setsid if process::getpgid(process::Pid::from_raw(thread))?.as_raw_pid() == thread => {
            return Err(Errno::PERM);
        }
        // Without namespaces, the session id is the only way to tell that a process belongs to the command.
        SYS_setsid if !sandbox.has_namespaces => Err(Errno::PERM),
        SYS_setsid if sandbox.is_guest => {
            let allow = || _ = respond(caller.listener, caller.call, Ok(SyscallResponse::Continue));
            return sessions::start(thread, allow)
                .map(|()| SyscallResponse::AlreadySent)
                .map_err(|error| caller.refuse(error));
        }
        SYS_setsid => Ok(()),
        SYS_kill if first == 0 || (first < -1 && sandbox.has_namespaces) => Ok(()),
        // A process group has the id of its leader.
        SYS_kill if first < -1 => check_member(first.wrapping_neg()),
        SYS_setpgid if second != process::getpid().as_raw_pid() => Ok(()),
        SYS_setpriority if first == 0 && second == 0 => Ok(()),
        SYS_setpriority if first == 0 => check_member(second),
        _ if PID_CALLS.contains(&number) => check_member(first),
        SYS_socket => {
            let flags = OFlags::from_bits_retain((second & SOCK_CLOEXEC) as u32);
            let created = sockets::create(caller, first, second, third)?;
            return Ok(created.map_or(SyscallResponse::Continue, |socket| SyscallResponse::Opened(socket, flags)));
        }
        // Only pretend to set `PR_SET_DUMPABLE`, which gpg-agent clears. If it were really cleared, the broker could no
        // longer inspect the process.
        SYS_prctl => return Ok(SyscallResponse::Done),
        SYS_rt_sigaction => signals::on_sigaction(caller, first, arguments[1]).or(Ok(())),
        SYS_sendto => sockets::on_sendto(caller, arguments[4], caller.call.data.args[5]).or(Ok(())),
        _ if WATCHED.contains(&number) => watch(caller, number, arguments).or(Ok(())),
        // Many file systems lack these ioctls, so programs cope without them.
        SYS_ioctl if DISK_IOCTLS.contains(&((second >> 8) as u8)) => return Err(Errno::NOTTY),
        SYS_ioctl => Err(Errno::NOTTY),
        _ if harmless::has_fallback(caller, number, arguments) => return Err(Errno::NOSYS),
        _ if ABSENT.contains(&number) => Err(Errno::NOSYS),
        _ if LOOKUPS.contains(&number) || LOOKUPS_AT.contains(&number) => {
            let has_dir = LOOKUPS_AT.contains(&number);
            if namespaces::is_inside() && (!has_dir || first == AT_FDCWD) {
                file_access::on_lookup(caller, arguments[usize::from(has_dir)]);
            }
            Ok(())
        }
        _ if OBSERVED.contains(&number) => Ok(()),
        SYS_openat if third & O_PATH != 0 => Ok(()),
        SYS_openat => {
            let flags = OFlags::from_bits_retain(third as u32);
            let opened = file_access::open(caller, arguments[0], arguments[1], flags)?;
            return Ok(opened.map_or(SyscallResponse::Continue, |file| SyscallResponse::Opened(file, flags)));
        }
        _ => return emulate(caller, number, arguments),
    };
    allowed.map_err(|error| if error == Errno::SRCH { error } else { caller.refuse(error) })?;
    // Record the signal, because it may interrupt a system call of its receiver. Skip a thread that signals itself,
    // which cannot be in another system call.
    match number {
        SYS_kill | SYS_tkill | SYS_rt_sigqueueinfo if first != thread => signals::on_kill(caller, first, second),
        SYS_tgkill | SYS_rt_tgsigqueueinfo if second != thread => signals::on_kill(caller, first, third),
        _ => {}
    }
    Ok(SyscallResponse::Continue)
}

fn watch(caller: &SyscallCaller<'_>, number: c_long, arguments: [u64; 5]) -> Result<()> {
    match (number, arguments) {
        (SYS_mkdirat | SYS_mknodat, [dir_fd, path, ..]) => {
            dir_changes::on_create(caller, dir_fd, &caller.read_path(path)?)
        }
        (SYS_symlinkat, [target, dir_fd, path, ..]) => {
            let path = caller.read_path(path)?;
            dir_changes::on_create(caller, dir_fd, &path);
            // Check the new symlink's target now. When the link is followed later, a file in the host's `/tmp` would
            // just seem to be missing, and no violation would be recorded.
            let target = file_access::hidden_host_path(caller, dir_fd, &path.with_file_name(caller.read_path(target)?));
            target.inspect(|target| denials::record_violation(caller, target, false));
        }
        (SYS_execveat, [dir_fd, path, ..]) => exec::watch(caller, dir_fd, caller.read_path(path)?),
        (SYS_bind, [_, address, length, ..]) => sockets::on_bind(caller, address, length)?,
        _ => signals::on_timer(caller, number, arguments)?,
    }
    Ok(())
}

/// Fails unless this process or thread belongs to the command.
pub(super) fn check_member(id: i32) -> Result<()> {
    let stat = std::fs::read(format!("/proc/{id}/stat")).map_err(|_| Errno::SRCH)?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
    let group = fields.nth(2);
    let session = fields.next();
    let watchdog = std::process::id().to_string();
    // The watchdog does not belong to the command. Recognise it by its process group, of which it is the only member.
    let is_member = group != Some(&watchdog) && (namespaces::is_inside() || session == Some(&watchdog));
    if is_member { Ok(()) } else { Err(Errno::PERM) }
}

fn emulate(caller: &SyscallCaller<'_>, number: c_long, arguments: [u64; 5]) -> Result<SyscallResponse> {
    let own_file = |dir_fd, path, flags| {
        let path = caller.read_path(path)?;
        caller.own_file(dir_fd, &path, flags).inspect_err(|_| {
            // A failed attempt to change the mode of a writable pipe or device is common, and not a violation.
            if let Ok((file, real)) = caller.resolve(dir_fd, &path, false)
                && !paths::allows(&caller.state.sandbox, &file, &real, true)
            {
                denials::record_violation(caller, &real, true);
            }
        })
    };
    let for_writing =
        |file| fs::open(fd_path(&file), OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    match (number, arguments) {
        (SYS_fchmodat, [dir_fd, path, mode, ..]) => {
            let file = own_file(dir_fd, path, 0)?;
            // Never let a program become setuid. On a directory, these bits grant no privileges.
            let mask = if fs::FileType::from_raw_mode(fs::fstat(&file)?.st_mode).is_dir() { 0o7777 } else { 0o777 };
            if mode as u32 & 0o7777 & !mask != 0 {
                caller.refuse(Errno::PERM);
            }
            fs::chmod(fd_path(&file), Mode::from_bits_truncate(mode as u32 & mask))?;
        }
        // Ignore `chown`, like a file system without ownership: the files continue to belong to the worker's user.
        (SYS_fchownat, [dir_fd, path, ..]) => drop(own_file(dir_fd, path, AT_SYMLINK_NOFOLLOW as u64)?),
        (SYS_utimensat, [dir_fd, path, times, flags, _]) => {
            fs::utimensat(
                fs::CWD,
                fd_path(&own_file(dir_fd, path, flags)?),
                &read_timestamps(caller, times)?,
                AtFlags::empty(),
            )?;
        }
        (SYS_truncate, [path, length, ..]) => fs::ftruncate(for_writing(own_file(CWD_FD, path, 0)?)?, length)?,
        (SYS_fallocate, [file, mode, offset, length, _]) if matches!(mode as c_int, 0 | FALLOC_FL_KEEP_SIZE) => {
            let keeps_size = mode as c_int != 0;
            match caller.own_file(file, Path::new(""), 0).and_then(for_writing) {
                Ok(file) => allocate(caller, &file, keeps_size, offset, length)?,
                Err(_) if keeps_size => {}
                Err(_) => return Err(Errno::OPNOTSUPP),
            }
        }
        // `cp -p` and `sed -i` first try to set a file's mode as a minimal ACL. Report that as unsupported, without
        // recording a violation.
        (SYS_setxattr | SYS_lsetxattr | SYS_fsetxattr, [_, name, _, size, _])
            if (caller.read_path(name)? == Path::new("system.posix_acl_access") && size <= 28)
                || (caller.read_path(name)? == Path::new("system.posix_acl_default") && size <= 4)
                || caller.read_path(name)? == Path::new("security.selinux") =>
        {
            return Err(Errno::OPNOTSUPP);
        }
        (SYS_fallocate | SYS_setxattr | SYS_lsetxattr | SYS_fsetxattr, _) => {
            return Err(caller.refuse(Errno::OPNOTSUPP));
        }
        (SYS_getxattr | SYS_lgetxattr | SYS_listxattr | SYS_llistxattr, [path, ..]) => {
            let file =
                caller.find(CWD_FD, &caller.read_path(path)?, matches!(number, SYS_lgetxattr | SYS_llistxattr))?;
            let mut names = [0_u8; 1024];
            let is_long = fs::listxattr(fd_path(&file), &mut names[..]) == Err(Errno::RANGE);
            if is_long || memchr::memmem::find(&names, b"user.").is_some() {
                return Err(caller.refuse(Errno::OPNOTSUPP));
            } else if matches!(number, SYS_getxattr | SYS_lgetxattr) {
                return Err(Errno::NODATA);
            }
        }
        (SYS_unlinkat, [dir_fd, path, ..]) => {
            let path = caller.read_path(path).unwrap_or_default();
            let Some((dir, name)) = caller.shared_memory(&path) else {
                dir_changes::on_remove(caller, dir_fd, &path);
                return Ok(SyscallResponse::Continue);
            };
            fs::unlinkat(dir, name, AtFlags::empty())?;
        }
        (SYS_linkat | SYS_renameat2, [dir_fd, old, to, new, flags]) => {
            let is_done = match caller.own_entry(dir_fd, old).zip(caller.own_entry(to, new)) {
                Some((old, new)) => moves::emulate(caller, number == SYS_linkat, old, new, flags as u32)?,
                None => false,
            };
            if !is_done {
                let old = caller.read_path(old).unwrap_or_default();
                // An anonymous file is linked through its entry in `/proc`, so do not check that source path.
                if !old.starts_with("/proc") {
                    dir_changes::on_remove(caller, dir_fd, &old);
                }
                // `mv FILE /tmp` first tries to rename the file to `/tmp` itself, which fails everywhere.
                let replaces = number == SYS_renameat2 && flags as u32 & RENAME_NOREPLACE == 0;
                let watch = if replaces { dir_changes::on_replace } else { dir_changes::on_create };
                watch(caller, to, &caller.read_path(new).unwrap_or_default());
                return Ok(SyscallResponse::Continue);
            }
        }
        (SYS_connect, [socket, address, length, ..]) => sockets::connect(caller, socket, address, length)?,
        (SYS_listen, [socket, backlog, ..]) => sockets::listen(caller, socket, backlog as c_int)?,
        _ => return Err(caller.refuse(Errno::PERM)),
    }
    Ok(SyscallResponse::Done)
}

/// Reserves disk space. The reservations between two usage checks stay within the command's disk limit, because they
/// take no time, and could fill the disk. Beyond that, the file is only extended.
fn allocate(caller: &SyscallCaller<'_>, file: &OwnedFd, keeps_size: bool, offset: u64, length: u64) -> Result<()> {
    let before = fs::fstat(file)?;
    let mut reserved = locked(&caller.state.reserved);
    if reserved.saturating_add(length) > caller.state.sandbox.disk {
        if length > caller.state.sandbox.disk {
            caller.refuse(Errno::NOSPC);
        }
        let end = offset.saturating_add(length);
        return if keeps_size || end <= before.st_size.unsigned_abs() { Ok(()) } else { fs::ftruncate(file, end) };
    }
    let mode = if keeps_size { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
    let outcome = fs::fallocate(file, mode, offset, length);
    // Count only new blocks, because programs reserve the same range repeatedly.
    let blocks = fs::fstat(file)?.st_blocks.saturating_sub(before.st_blocks);
    *reserved += u64::try_from(blocks).unwrap_or(0) * 512;
    outcome
}

pub(super) fn array_at<const COUNT: usize>(bytes: &[u8], start: usize) -> [u8; COUNT] {
    std::array::from_fn(|at| bytes[start + at])
}

fn read_timestamps(caller: &SyscallCaller<'_>, address: u64) -> Result<Timestamps> {
    let bytes = (address != 0).then(|| caller.read_bytes::<32>(address)).transpose()?;
    let number = |at| bytes.map_or(UTIME_NOW, |bytes| i64::from_ne_bytes(array_at(&bytes, at)));
    let time = |at| Timespec { tv_sec: number(at), tv_nsec: number(at + 8) };
    Ok(Timestamps { last_access: time(0), last_modification: time(16) })
}
