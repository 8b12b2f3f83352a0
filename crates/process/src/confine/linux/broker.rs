//! Decides the system calls that are harmless for a command's own files and processes, and harmful for any others.
//!
//! A call goes on in the kernel only if its plain numbers are enough to judge it, or if Landlock judges it there.
//! Otherwise the broker carries it out, or refuses it. Without the broker, all these calls fail.
#![allow(non_upper_case_globals, reason = "the names of system calls are those of `libc`")]

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use libc::*;
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags, Timespec, Timestamps};
use rustix::io::{Errno, Result};
use rustix::process;
use seccompy::{
    AddDescriptorOptions, ReceiveNotificationError, add_descriptor_to_target, continue_syscall, fail_syscall,
    return_syscall,
};

use super::caller::{Caller, Task, path_of};
use super::filter::{ABSENT, DISK_IOCTLS, LOOKS, LOOKS_AT, ON_A_PROCESS, RENAMEAT, WATCHED};
use super::{changing, denials, executing, harmless, locked, namespaces, opening, paths, sessions, signals, sockets};

/// The descriptor that stands for the working directory.
pub(super) const HERE: u64 = AT_FDCWD as u64;

enum Answer {
    /// The kernel carries out the call.
    GoOn,
    Done,
    /// The call returns this file, which it has asked for with these flags.
    Opened(OwnedFd, OFlags),
    /// The call has got its answer.
    Given,
}

/// The command that this guard keeps. It is locked while the broker changes a file.
static TASK: Mutex<Option<Arc<Task>>> = Mutex::new(None);

/// Set while the command is being killed.
pub(super) static REFUSES_ALL: AtomicBool = AtomicBool::new(false);

/// Turns to the next command, or to none. After that, no file of the last one is changed any more.
pub(super) fn work_for(task: Option<Arc<Task>>) {
    *locked(&TASK) = task;
    REFUSES_ALL.store(false, Ordering::SeqCst);
}

pub(super) fn task() -> Option<Arc<Task>> {
    locked(&TASK).clone()
}

/// Answers calls for as long as the guard lives.
pub(super) fn serve(calls: OwnedFd) {
    let calls = calls.as_raw_fd();
    thread::scope(|threads| {
        loop {
            let call = match seccompy::receive_notification(calls) {
                Ok(call) => call,
                Err(ReceiveNotificationError::Interrupted) => {
                    locked(&TASK).iter().for_each(|task| signals::withdrawn(task));
                    continue;
                }
                Err(ReceiveNotificationError::Unknown(EINTR)) => continue,
                Err(_) => return,
            };
            let (number, arguments) = in_newest_form(call.data.nr.into(), call.data.args);
            let current = locked(&TASK);
            current.iter().for_each(|task| signals::received(task, &call));
            let (Some(task), false) = (current.clone(), REFUSES_ALL.load(Ordering::SeqCst)) else {
                respond(calls, call, Err(Errno::PERM));
                continue;
            };
            let answer = move || {
                let caller = Caller { calls, call, task: &task };
                let answer = decide(&caller, number, arguments);
                signals::answering(&caller);
                if !respond(calls, call, answer) {
                    signals::withdrawn(&task);
                }
            };
            // Only connecting can take long.
            if number != SYS_connect {
                answer();
            } else if thread::Builder::new().spawn_scoped(threads, answer).is_err() {
                respond(calls, call, Err(Errno::AGAIN));
            }
        }
    });
}

/// Returns false if a signal has interrupted the call.
fn respond(calls: RawFd, call: seccomp_notif, answer: Result<Answer>) -> bool {
    let response = match answer {
        Ok(Answer::GoOn) => continue_syscall(call),
        Ok(Answer::Done) => return_syscall(call, 0),
        Ok(Answer::Given) => return true,
        Ok(Answer::Opened(file, flags)) => {
            let options = AddDescriptorOptions {
                set_descriptor_close_on_exec: flags.contains(OFlags::CLOEXEC),
                ..Default::default()
            };
            let added = add_descriptor_to_target(calls, &call, file.as_raw_fd(), options);
            added.map_or(fail_syscall(call, EMFILE as u16), |number| return_syscall(call, number.into()))
        }
        Err(error) => fail_syscall(call, error.raw_os_error() as u16),
    };
    seccompy::send_response(calls, response).is_ok()
}

/// The most general call that does the same.
fn in_newest_form(number: c_long, [a, b, c, d, e, _]: [u64; 6]) -> (c_long, [u64; 5]) {
    #[cfg(target_arch = "x86_64")]
    match number {
        SYS_open => return (SYS_openat, [HERE, a, b, c, 0]),
        SYS_chmod => return (SYS_fchmodat, [HERE, a, b, 0, 0]),
        SYS_chown | SYS_lchown => return (SYS_fchownat, [HERE, a, b, c, 0]),
        SYS_link => return (SYS_linkat, [HERE, a, HERE, b, 0]),
        SYS_creat => return (SYS_openat, [HERE, a, (O_CREAT | O_WRONLY | O_TRUNC) as u64, b, 0]),
        SYS_mkdir => return (SYS_mkdirat, [HERE, a, b, 0, 0]),
        SYS_mknod => return (SYS_mknodat, [HERE, a, b, c, 0]),
        SYS_symlink => return (SYS_symlinkat, [a, HERE, b, 0, 0]),
        SYS_rmdir => return (SYS_unlinkat, [HERE, a, AT_REMOVEDIR as u64, 0, 0]),
        SYS_unlink => return (SYS_unlinkat, [HERE, a, 0, 0, 0]),
        SYS_rename => return (SYS_renameat2, [HERE, a, HERE, b, 0]),
        _ => {}
    }
    match number {
        SYS_fchmod => (SYS_fchmodat, [a, 0, b, 0, 0]),
        SYS_fchown => (SYS_fchownat, [a, 0, b, c, 0]),
        SYS_execve => (SYS_execveat, [HERE, a, b, c, 0]),
        RENAMEAT => (SYS_renameat2, [a, b, c, d, 0]),
        _ => (number, [a, b, c, d, e]),
    }
}

fn decide(caller: &Caller<'_>, number: c_long, arguments: [u64; 5]) -> Result<Answer> {
    let [first, second, third, ..] = arguments.map(|argument| argument as c_int);
    let cell = &caller.task.cell;
    let thread = caller.call.pid.cast_signed();
    let allowed = match number {
        // The kernel would refuse the leader of a group too.
        SYS_setsid if process::getpgid(process::Pid::from_raw(thread))?.as_raw_pid() == thread => {
            return Err(Errno::PERM);
        }
        // Without namespaces, only its session shows that a process belongs to the command.
        SYS_setsid if !cell.has_namespaces => Err(Errno::PERM),
        SYS_setsid if cell.is_guest => {
            let allow = || _ = respond(caller.calls, caller.call, Ok(Answer::GoOn));
            return sessions::start(thread, allow).map(|()| Answer::Given).map_err(|error| caller.refuse(error));
        }
        SYS_setsid => Ok(()),
        SYS_kill if first == 0 || (first < -1 && cell.has_namespaces) => Ok(()),
        // A group has the id of the process that has begun it.
        SYS_kill if first < -1 => check_member(first.wrapping_neg()),
        SYS_setpgid if second != process::getpid().as_raw_pid() => Ok(()),
        SYS_setpriority if first == 0 && second == 0 => Ok(()),
        SYS_setpriority if first == 0 => check_member(second),
        _ if ON_A_PROCESS.contains(&number) => check_member(first),
        SYS_socket => {
            let flags = OFlags::from_bits_retain((second & SOCK_CLOEXEC) as u32);
            let created = sockets::create(caller, first, second, third)?;
            return Ok(created.map_or(Answer::GoOn, |socket| Answer::Opened(socket, flags)));
        }
        // The broker could not serve a process that forbids inspection, as gpg-agent does.
        SYS_prctl => return Ok(Answer::Done),
        SYS_rt_sigaction => signals::handler(caller, first, arguments[1]).or(Ok(())),
        SYS_sendto => sockets::sends(caller, arguments[4], caller.call.data.args[5]).or(Ok(())),
        _ if WATCHED.contains(&number) => watch(caller, number, arguments).or(Ok(())),
        // Many file systems lack these, so programs do without.
        SYS_ioctl if DISK_IOCTLS.contains(&((second >> 8) as u8)) => return Err(Errno::NOTTY),
        SYS_ioctl => Err(Errno::NOTTY),
        _ if harmless::has_fallback(caller, number, arguments) => return Err(Errno::NOSYS),
        _ if ABSENT.contains(&number) => Err(Errno::NOSYS),
        _ if LOOKS.contains(&number) || LOOKS_AT.contains(&number) => {
            opening::look(caller, arguments[usize::from(LOOKS_AT.contains(&number))]);
            Ok(())
        }
        SYS_openat => {
            let flags = OFlags::from_bits_retain(third as u32);
            let opened = opening::open(caller, arguments[0], arguments[1], flags)?;
            return Ok(opened.map_or(Answer::GoOn, |file| Answer::Opened(file, flags)));
        }
        _ => return carry_out(caller, number, arguments),
    };
    allowed.map_err(|error| if error == Errno::SRCH { error } else { caller.refuse(error) })?;
    // A thread that signals itself is in no other call.
    match number {
        SYS_kill | SYS_tkill | SYS_rt_sigqueueinfo if first != thread => signals::sent(caller, first, second),
        SYS_tgkill | SYS_rt_tgsigqueueinfo if second != thread => signals::sent(caller, first, third),
        _ => {}
    }
    Ok(Answer::GoOn)
}

fn watch(caller: &Caller<'_>, number: c_long, arguments: [u64; 5]) -> Result<()> {
    match (number, arguments) {
        (SYS_mkdirat | SYS_mknodat, [from, path, ..]) => changing::creates(caller, from, &caller.text(path)?),
        (SYS_symlinkat, [target, from, path, ..]) => {
            let path = caller.text(path)?;
            changing::creates(caller, from, &path);
            // Behind a link, a file in the machine's `/tmp` would just seem to be missing.
            let target = opening::hidden(caller, from, &path.with_file_name(caller.text(target)?));
            target.inspect(|target| denials::doubt(caller, target, false));
        }
        (SYS_execveat, [from, path, ..]) => executing::watch(caller, from, caller.text(path)?),
        (SYS_bind, [_, address, length, ..]) => sockets::binds(caller, address, length)?,
        _ => signals::timer(caller, number, arguments)?,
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
    let guard = std::process::id().to_string();
    // Only the guard is in the first group of its session.
    let is_member = group != Some(&guard) && (namespaces::is_inside() || session == Some(&guard));
    if is_member { Ok(()) } else { Err(Errno::PERM) }
}

fn carry_out(caller: &Caller<'_>, number: c_long, arguments: [u64; 5]) -> Result<Answer> {
    let own_file = |from, path, flags| {
        let path = caller.text(path)?;
        caller.own_file(from, &path, flags).inspect_err(|_| {
            // Programs try in vain to change the mode of a pipe or a device to which they write.
            if let Ok((file, real)) = caller.resolve(from, &path, false)
                && !paths::allows(&caller.task.cell, &file, &real, true)
            {
                denials::doubt(caller, &real, true);
            }
        })
    };
    let for_writing =
        |file| fs::open(path_of(&file), OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    match (number, arguments) {
        (SYS_fchmodat, [from, path, mode, ..]) => {
            let file = own_file(from, path, 0)?;
            // A program must not become set-user-ID. On a directory, these bits grant nothing.
            let kept = if fs::FileType::from_raw_mode(fs::fstat(&file)?.st_mode).is_dir() { 0o7777 } else { 0o777 };
            if mode as u32 & 0o7777 & !kept != 0 {
                caller.refuse(Errno::PERM);
            }
            fs::chmod(path_of(&file), Mode::from_bits_truncate(mode as u32 & kept))?;
        }
        // Its files stay those of the worker, as on a disk that knows no owners.
        (SYS_fchownat, [from, path, ..]) => drop(own_file(from, path, AT_SYMLINK_NOFOLLOW as u64)?),
        (SYS_utimensat, [from, path, times, flags, _]) => {
            fs::utimensat(
                fs::CWD,
                path_of(&own_file(from, path, flags)?),
                &times_at(caller, times)?,
                AtFlags::empty(),
            )?;
        }
        (SYS_truncate, [path, length, ..]) => fs::ftruncate(for_writing(own_file(HERE, path, 0)?)?, length)?,
        // Real blocks could fill the disk between two measurements, so the file only gets its size.
        (SYS_fallocate, [file, 0, offset, length, _]) => {
            let file = caller.own_file(file, Path::new(""), 0).and_then(for_writing).map_err(|_| Errno::OPNOTSUPP)?;
            let end = offset.saturating_add(length);
            if end > fs::fstat(&file)?.st_size.unsigned_abs() {
                fs::ftruncate(file, end)?;
            }
        }
        (SYS_fallocate, [_, mode, ..]) if mode as c_int == FALLOC_FL_KEEP_SIZE => {}
        // `cp -p` and `sed -i` first try to set the mode as an ACL with three entries.
        (SYS_setxattr | SYS_lsetxattr | SYS_fsetxattr, [_, name, _, size, _])
            if (caller.text(name)? == Path::new("system.posix_acl_access") && size <= 28)
                || (caller.text(name)? == Path::new("system.posix_acl_default") && size <= 4)
                || caller.text(name)? == Path::new("security.selinux") =>
        {
            return Err(Errno::OPNOTSUPP);
        }
        (SYS_fallocate | SYS_setxattr | SYS_lsetxattr | SYS_fsetxattr, _) => {
            return Err(caller.refuse(Errno::OPNOTSUPP));
        }
        (SYS_getxattr | SYS_lgetxattr | SYS_listxattr | SYS_llistxattr, [path, ..]) => {
            let file = caller.find(HERE, &caller.text(path)?, matches!(number, SYS_lgetxattr | SYS_llistxattr))?;
            let mut names = [0_u8; 1024];
            let is_long = fs::listxattr(path_of(&file), &mut names[..]) == Err(Errno::RANGE);
            if is_long || memchr::memmem::find(&names, b"user.").is_some() {
                return Err(caller.refuse(Errno::OPNOTSUPP));
            } else if matches!(number, SYS_getxattr | SYS_lgetxattr) {
                return Err(Errno::NODATA);
            }
        }
        (SYS_unlinkat, [from, path, ..]) => {
            let path = caller.text(path).unwrap_or_default();
            let Some((dir, name)) = caller.shared_memory(&path) else {
                changing::removes(caller, from, &path);
                return Ok(Answer::GoOn);
            };
            fs::unlinkat(dir, name, AtFlags::empty())?;
        }
        // The first version of Landlock refuses these between any two directories.
        (SYS_linkat | SYS_renameat2, [from, old, to, new, flags]) => {
            let needs_help = number == SYS_linkat || paths::version() == 1;
            match if needs_help { caller.own_entry(from, old).zip(caller.own_entry(to, new)) } else { None } {
                Some(((from, old), (to, new))) if number == SYS_renameat2 => {
                    fs::renameat_with(from, old, to, new, RenameFlags::from_bits_retain(flags as u32))?;
                }
                Some(((from, old), (to, new))) if flags == 0 => fs::linkat(from, old, to, new, AtFlags::empty())?,
                _ => {
                    let old = caller.text(old).unwrap_or_default();
                    // A file without a name gets one through its link in `/proc`.
                    if !old.starts_with("/proc") {
                        changing::removes(caller, from, &old);
                    }
                    changing::replaces(caller, to, &caller.text(new).unwrap_or_default());
                    return Ok(Answer::GoOn);
                }
            }
        }
        (SYS_connect, [socket, address, length, ..]) => sockets::connect(caller, socket, address, length)?,
        (SYS_listen, [socket, backlog, ..]) => sockets::listen(caller, socket, backlog as c_int)?,
        _ => return Err(caller.refuse(Errno::PERM)),
    }
    Ok(Answer::Done)
}

pub(super) fn part<const COUNT: usize>(bytes: &[u8], start: usize) -> [u8; COUNT] {
    std::array::from_fn(|at| bytes[start + at])
}

fn times_at(caller: &Caller<'_>, address: u64) -> Result<Timestamps> {
    let bytes = (address != 0).then(|| caller.bytes::<32>(address)).transpose()?;
    let number = |at| bytes.map_or(UTIME_NOW, |bytes| i64::from_ne_bytes(part(&bytes, at)));
    let time = |at| Timespec { tv_sec: number(at), tv_nsec: number(at + 8) };
    Ok(Timestamps { last_access: time(0), last_modification: time(16) })
}
