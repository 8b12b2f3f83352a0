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
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags, Timespec, Timestamps};
use rustix::io::{Errno, Result};
use rustix::net::{self, SocketAddrUnix};
use rustix::process;
use seccompy::{
    AddDescriptorOptions, ReceiveNotificationError, add_descriptor_to_target, continue_syscall, fail_syscall,
    return_syscall,
};

use super::caller::{Caller, Task, path_in, path_of};
use super::filter::{LOOKS, LOOKS_AT, ON_A_PROCESS, RENAMEAT};
use super::{namespaces, opening, sessions};

/// The descriptor that stands for the working directory.
const HERE: u64 = AT_FDCWD as u64;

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
    *TASK.lock().unwrap_or_else(PoisonError::into_inner) = task;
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
            let locked = TASK.lock().unwrap_or_else(PoisonError::into_inner);
            let task =
                if REFUSES_ALL.load(Ordering::SeqCst) { Err(Errno::PERM) } else { locked.clone().ok_or(Errno::PERM) };
            let answer = move || {
                respond(
                    calls,
                    call,
                    task.and_then(|task| decide(&Caller { calls, call, task: &task }, number, arguments)),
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
        Ok(Answer::Given) => return,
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
    let cell = &caller.task.cell;
    let allowed = match number {
        // Without namespaces, only its session shows that a process belongs to the command.
        SYS_setsid if !cell.has_namespaces => Err(Errno::PERM),
        SYS_setsid if cell.is_guest => {
            let allow = || respond(caller.calls, caller.call, Ok(Answer::GoOn));
            return sessions::start(caller.call.pid.cast_signed(), allow).map(|()| Answer::Given);
        }
        SYS_setsid => Ok(()),
        SYS_kill if first < -1 && cell.has_namespaces => Ok(()),
        // A group has the id of the process that has begun it.
        SYS_kill if first < -1 => check_member(first.wrapping_neg()),
        SYS_setpgid if second != process::getpid().as_raw_pid() => Ok(()),
        SYS_setpriority if first == 0 && second == 0 => Ok(()),
        SYS_setpriority if first == 0 => check_member(second),
        _ if ON_A_PROCESS.contains(&number) => check_member(first),
        SYS_socket => match (first, second & 0xf, third) {
            (AF_UNIX, SOCK_STREAM | SOCK_SEQPACKET, _) => Ok(()),
            (AF_INET | AF_INET6, ..) | (AF_NETLINK, _, NETLINK_ROUTE) if cell.has_network => Ok(()),
            (AF_INET | AF_INET6, SOCK_STREAM | SOCK_DGRAM, 0 | IPPROTO_TCP | IPPROTO_UDP)
            | (AF_NETLINK, _, NETLINK_ROUTE)
                if cell.has_own_loopback() =>
            {
                Ok(())
            }
            _ => Err(Errno::ACCESS),
        },
        // The broker could not serve a process that forbids inspection, as gpg-agent does.
        SYS_prctl => return Ok(Answer::Done),
        SYS_rt_sigaction => restart_after_handler(caller, arguments[1]).or(Ok(())),
        SYS_ioctl => Err(Errno::NOTTY),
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
    allowed.map(|()| Answer::GoOn)
}

/// Adds `SA_RESTART` to the handler for SIGCHLD that the caller is about to install. A signal interrupts a call that waits
/// for the broker, which programs do not expect: beside a child that ends, `*` would match nothing in dash.
fn restart_after_handler(caller: &Caller<'_>, action: u64) -> Result<()> {
    let bytes = caller.bytes::<16>(action)?;
    let has_handler = usize::from_ne_bytes(part(&bytes, 0)) > SIG_IGN;
    let flags = u64::from_ne_bytes(part(&bytes, 8)) | SA_RESTART as u64;
    if has_handler { caller.write(action.wrapping_add(8), &flags.to_ne_bytes()) } else { Ok(()) }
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
            match connect_to(caller, &caller.descriptor(socket)?, &address, length as u32 as usize) {
                // The network is there, but not for this command.
                Err(Errno::NETUNREACH) if caller.task.cell.has_own_loopback() => return Err(Errno::ACCESS),
                outcome => outcome?,
            }
        }
        (SYS_listen, [socket, backlog, ..]) => {
            let socket = caller.descriptor(socket)?;
            if let Ok(address) = SocketAddrUnix::try_from(net::getsockname(&socket)?)
                && address.path_bytes().is_none()
                && !may_listen_at(caller.task, address.abstract_name().unwrap_or_default())
            {
                return Err(Errno::ACCESS);
            }
            net::listen(socket, backlog as i32)?;
        }
        _ => return Err(Errno::PERM),
    }
    Ok(Answer::Done)
}

/// Whether a command may listen at this abstract name. In the machine's network, it could pose as a service of the desktop.
fn may_listen_at(task: &Task, name: &[u8]) -> bool {
    task.cell.has_own_loopback() || (!task.cell.devices.is_empty() && name.starts_with(b"cuda-uvmfd-"))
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

/// A command without the machine's network has no socket that could reach it.
fn connect_to(caller: &Caller<'_>, socket: &OwnedFd, address: &[u8; 110], length: usize) -> Result<()> {
    let port = u16::from_be_bytes(part(address, 2));
    let path = path_in(&address[2..]);
    match u16::from_ne_bytes(part(address, 0)).into() {
        AF_UNIX if path != Path::new("") => {
            let file = caller.own_file(HERE, path, 0)?;
            net::connect(socket, &SocketAddrUnix::new(path_of(&file))?)
        }
        AF_UNIX if caller.task.cell.has_own_loopback() => {
            net::connect(socket, &SocketAddrUnix::new_abstract_name(address.get(3..length).ok_or(Errno::INVAL)?)?)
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
