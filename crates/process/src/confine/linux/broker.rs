//! Decides the system calls that are harmless for a command's own files and processes, and harmful for any others.
//!
//! A call goes on in the kernel only if its plain numbers are enough to judge it, or if Landlock judges it there.
//! Otherwise the broker carries it out, or refuses it. Without the broker, all these calls fail.
#![allow(non_upper_case_globals, reason = "the names of system calls are those of `libc`")]

use std::net::{SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use libc::*;
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags, ResolveFlags, Timespec, Timestamps};
use rustix::io::{Errno, Result};
use rustix::net::{self, SocketAddrUnix};
use rustix::process;
use seccompy::{
    AddDescriptorOptions, ReceiveNotificationError, add_descriptor_to_target, continue_syscall, fail_syscall,
    return_syscall,
};

use super::caller::{Caller, path_in, path_of};
use super::filter::{ON_A_PROCESS, RENAMEAT};
use crate::confine::Cell;

/// The descriptor that stands for the working directory.
const HERE: u64 = AT_FDCWD as u64;

enum Answer {
    /// The kernel carries out the call.
    GoOn,
    Done,
    /// The call returns this file.
    Opened(OwnedFd),
}

/// The cell of the command that this guard keeps. It is locked while the broker changes a file.
static CELL: Mutex<Option<Arc<Cell>>> = Mutex::new(None);

/// Set while the command is being killed.
pub(super) static REFUSES_ALL: AtomicBool = AtomicBool::new(false);

/// Turns to the next command, or to none. After that, no file of the last one is changed any more.
pub(super) fn work_for(cell: Option<Arc<Cell>>) {
    *CELL.lock().unwrap_or_else(PoisonError::into_inner) = cell;
    REFUSES_ALL.store(false, Ordering::SeqCst);
}

/// Answers calls for as long as the guard lives.
pub(super) fn serve(calls: OwnedFd) {
    let calls = calls.as_raw_fd();
    thread::scope(|threads| {
        loop {
            let call = match seccompy::receive_notification(calls) {
                Ok(call) => call,
                Err(ReceiveNotificationError::Interrupted | ReceiveNotificationError::Unknown(EINTR)) => continue,
                Err(_) => return,
            };
            let (number, arguments) = in_newest_form(call.data.nr.into(), call.data.args);
            let locked = CELL.lock().unwrap_or_else(PoisonError::into_inner);
            let cell = locked.clone().filter(|_| !REFUSES_ALL.load(Ordering::SeqCst)).ok_or(Errno::PERM);
            let answer = move || {
                respond(
                    calls,
                    call,
                    cell.and_then(|cell| decide(&Caller { thread: call.pid, cell: &cell }, number, arguments)),
                );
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

fn respond(calls: RawFd, call: seccomp_notif, answer: Result<Answer>) {
    let response = match answer {
        Ok(Answer::GoOn) => continue_syscall(call),
        Ok(Answer::Done) => return_syscall(call, 0),
        Ok(Answer::Opened(file)) => {
            let options = AddDescriptorOptions { set_descriptor_close_on_exec: true, ..Default::default() };
            let added = add_descriptor_to_target(calls, &call, file.as_raw_fd(), options);
            added.map_or(fail_syscall(call, EMFILE as u16), |number| return_syscall(call, number.into()))
        }
        Err(error) => fail_syscall(call, error.raw_os_error() as u16),
    };
    // This fails if a signal has interrupted the call.
    let _ = seccompy::send_response(calls, response);
}

/// The most general call that does the same.
fn in_newest_form(number: c_long, [a, b, c, d, e, _]: [u64; 6]) -> (c_long, [u64; 5]) {
    #[cfg(target_arch = "x86_64")]
    match number {
        SYS_open => return (SYS_openat, [HERE, a, b, c, 0]),
        SYS_chmod => return (SYS_fchmodat, [HERE, a, b, 0, 0]),
        SYS_chown | SYS_lchown => return (SYS_fchownat, [HERE, a, b, c, 0]),
        SYS_link => return (SYS_linkat, [HERE, a, HERE, b, 0]),
        SYS_unlink => return (SYS_unlinkat, [HERE, a, 0, 0, 0]),
        SYS_rename => return (SYS_renameat2, [HERE, a, HERE, b, 0]),
        _ => {}
    }
    match number {
        SYS_fchmod => (SYS_fchmodat, [a, 0, b, 0, 0]),
        SYS_fchown => (SYS_fchownat, [a, 0, b, c, 0]),
        RENAMEAT => (SYS_renameat2, [a, b, c, d, 0]),
        _ => (number, [a, b, c, d, e]),
    }
}

fn decide(caller: &Caller<'_>, number: c_long, arguments: [u64; 5]) -> Result<Answer> {
    let [first, second, third, ..] = arguments.map(|argument| argument as c_int);
    let allowed = match number {
        // A group has the id of the process that has begun it.
        SYS_kill if first < -1 => check_member(first.wrapping_neg()),
        SYS_setpgid if second != process::getpid().as_raw_pid() => Ok(()),
        SYS_setpriority if first == 0 && second == 0 => Ok(()),
        SYS_setpriority if first == 0 => check_member(second),
        _ if ON_A_PROCESS.contains(&number) => check_member(first),
        SYS_socket => match (first, second & 0xf, third) {
            (AF_UNIX, SOCK_STREAM, _) => Ok(()),
            (AF_INET | AF_INET6, ..) | (AF_NETLINK, _, NETLINK_ROUTE) if caller.cell.has_network => Ok(()),
            _ => Err(Errno::ACCESS),
        },
        SYS_ioctl => Err(Errno::NOTTY),
        SYS_openat => return open_file(caller, arguments[1], OFlags::from_bits_retain(third as u32)),
        _ => return carry_out(caller, number, arguments),
    };
    allowed.map(|()| Answer::GoOn)
}

/// Fails unless this process or thread belongs to the command.
pub(super) fn check_member(id: i32) -> Result<()> {
    let stat = std::fs::read(format!("/proc/{id}/stat")).map_err(|_| Errno::SRCH)?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
    let group = fields.nth(2);
    let session = fields.next();
    // Only the guard is in the first group of its session.
    if session == Some(&std::process::id().to_string()) && group != session { Ok(()) } else { Err(Errno::PERM) }
}

fn carry_out(caller: &Caller<'_>, number: c_long, arguments: [u64; 5]) -> Result<Answer> {
    let own_file = |from, path, flags| caller.own_file(from, &caller.text(path)?, flags);
    match (number, arguments) {
        (SYS_fchmodat, [from, path, mode, ..]) => {
            fs::chmod(path_of(&own_file(from, path, 0)?), Mode::from_bits_truncate(mode as u32 & 0o777))?;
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
        (SYS_truncate, [path, length, ..]) => {
            let how = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            fs::ftruncate(fs::open(path_of(&own_file(HERE, path, 0)?), how, Mode::empty())?, length)?;
        }
        (SYS_unlinkat, [_, path, ..]) => match caller.text(path).ok().and_then(|path| caller.shared_memory(&path)) {
            Some((dir, name)) => fs::unlinkat(dir, name, AtFlags::empty())?,
            None => return Ok(Answer::GoOn),
        },
        // The first version of Landlock refuses these between any two directories.
        (SYS_linkat | SYS_renameat2, [from, old, to, new, flags]) => {
            match caller.own_entry(from, old).zip(caller.own_entry(to, new)) {
                Some(((from, old), (to, new))) if number == SYS_renameat2 => {
                    fs::renameat_with(from, old, to, new, RenameFlags::from_bits_retain(flags as u32))?;
                }
                Some(((from, old), (to, new))) if flags == 0 => fs::linkat(from, old, to, new, AtFlags::empty())?,
                _ => return Ok(Answer::GoOn),
            }
        }
        (SYS_connect, [socket, address, length, ..]) => {
            let mut address = caller.bytes(address)?;
            address.iter_mut().skip(length as u32 as usize).for_each(|byte| *byte = 0);
            connect_to(caller, &caller.descriptor(socket)?, &address)?;
        }
        (SYS_listen, [socket, backlog, ..]) => {
            let socket = caller.descriptor(socket)?;
            // Under an abstract name, it could pose as a service of the desktop.
            if SocketAddrUnix::try_from(net::getsockname(&socket)?).is_ok_and(|it| it.path_bytes().is_none()) {
                return Err(Errno::ACCESS);
            }
            net::listen(socket, backlog as i32)?;
        }
        _ => return Err(Errno::PERM),
    }
    Ok(Answer::Done)
}

fn open_file(caller: &Caller<'_>, path: u64, flags: OFlags) -> Result<Answer> {
    let writes = flags.intersects(OFlags::RWMODE);
    // Landlock takes the first for neither reading nor writing, and the second only for reading.
    if flags.contains(OFlags::RWMODE) || (flags.contains(OFlags::TRUNC) && !writes) {
        return Err(Errno::ACCESS);
    }
    let path = caller.text(path).unwrap_or_default();
    let safely = (flags & OFlags::RWMODE) | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    if let Some((dir, name)) = caller.shared_memory(&path) {
        let creation = flags & (OFlags::CREATE | OFlags::EXCL | OFlags::TRUNC);
        return fs::openat(dir, name, safely | creation, Mode::RUSR | Mode::WUSR).map(Answer::Opened);
    }
    // Drivers of GPUs read about their process and name their threads. Landlock has no rule for "its own".
    let names: &[&str] = if writes { &["comm"] } else { &["comm", "maps", "stat", "statm", "status", "cmdline"] };
    match path.strip_prefix("/proc/self") {
        Ok(rest) if names.iter().any(|name| rest.ends_with(name)) => {
            let dir = fs::open(caller.in_proc(""), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
            fs::openat2(dir, rest, safely, Mode::empty(), within).map(Answer::Opened)
        }
        _ => Ok(Answer::GoOn),
    }
}

fn part<const COUNT: usize>(bytes: &[u8], start: usize) -> [u8; COUNT] {
    std::array::from_fn(|at| bytes[start + at])
}

fn times_at(caller: &Caller<'_>, address: u64) -> Result<Timestamps> {
    let bytes = (address != 0).then(|| caller.bytes::<32>(address)).transpose()?;
    let number = |at| bytes.map_or(UTIME_NOW, |bytes| i64::from_ne_bytes(part(&bytes, at)));
    let time = |at| Timespec { tv_sec: number(at), tv_nsec: number(at + 8) };
    Ok(Timestamps { last_access: time(0), last_modification: time(16) })
}

/// A command without the network has no socket that takes an IP address.
fn connect_to(caller: &Caller<'_>, socket: &OwnedFd, address: &[u8; 110]) -> Result<()> {
    let port = u16::from_be_bytes(part(address, 2));
    let path = path_in(&address[2..]);
    match u16::from_ne_bytes(part(address, 0)).into() {
        AF_UNIX if path != Path::new("") => {
            let file = caller.own_file(HERE, path, 0)?;
            net::connect(socket, &SocketAddrUnix::new(path_of(&file))?)
        }
        AF_INET => net::connect(socket, &SocketAddrV4::new(part::<4>(address, 4).into(), port)),
        AF_INET6 => {
            let scope = u32::from_ne_bytes(part(address, 24));
            net::connect(socket, &SocketAddrV6::new(part::<16>(address, 8).into(), port, 0, scope))
        }
        AF_UNSPEC => net::connect_unspec(socket),
        _ => Err(Errno::ACCESS),
    }
}
