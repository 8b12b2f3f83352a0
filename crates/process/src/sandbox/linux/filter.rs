//! The seccomp filter, which selects the system calls of a sandboxed command that must wait for a decision by the
//! *broker*, a thread of the watchdog. All others run at full speed.
//!
//! Calls that need a capability are not listed, because the command has none. A call for another architecture kills the
//! command.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use libc::*;
use seccompiler::SeccompCmpOp::{self, Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCondition, SeccompFilter, SeccompRule,
};
use seccompy::{FilterWithListenerFlags, set_filter_with_listener};

use super::{namespaces, paths, signals};
use crate::observer::system::calls::STATUS_CALLS;

/// The highest system call number of Linux 5.16. Newer calls could do anything, so they return `ENOSYS`, and programs
/// fall back to older ones.
const LAST_KNOWN_SYSCALL: c_long = 449;

/// Calls whose arguments a filter cannot inspect. They return `ENOSYS`, and programs fall back to older calls.
const REPLACEABLE: &[c_long] = &[SYS_clone3, SYS_openat2];

/// Calls that bypass the filter, or access state shared by all of a user's processes. The broker records them and
/// returns `ENOSYS`.
#[rustfmt::skip]
pub(super) const ABSENT: &[c_long] = &[
    SYS_io_uring_setup, SYS_pidfd_send_signal, SYS_inotify_init1, SYS_inotify_add_watch,
    SYS_fanotify_init, SYS_add_key, SYS_request_key, SYS_keyctl, SYS_mq_open, SYS_mq_unlink,
    SYS_shmget, SYS_shmat, SYS_shmctl, SYS_semget, SYS_semop, SYS_semtimedop, SYS_semctl,
    SYS_msgget, SYS_msgsnd, SYS_msgrcv, SYS_msgctl,
];

/// Calls that return `EOPNOTSUPP`. The command's files have no extended attributes to remove.
const UNSUPPORTED: &[c_long] = &[SYS_removexattr, SYS_lremovexattr, SYS_fremovexattr];

/// Calls that the broker records and refuses.
#[rustfmt::skip]
const FORBIDDEN: &[c_long] = &[
    SYS_ptrace, SYS_process_vm_readv, SYS_process_vm_writev, SYS_process_madvise, SYS_pidfd_getfd, SYS_kcmp,
    SYS_perf_event_open, SYS_bpf, SYS_userfaultfd, SYS_syslog, SYS_unshare, SYS_setns, SYS_open_by_handle_at,
];

/// Calls that succeed without effect. A command must not change its priority, but libraries such as ZeroMQ abort on an
/// error.
const IGNORED: &[c_long] = &[SYS_sched_setscheduler, SYS_sched_setattr, SYS_ioprio_set];

/// Calls whose first argument is a pid, or 0 for the caller.
#[rustfmt::skip]
pub(super) const PID_CALLS: &[c_long] = &[
    SYS_kill, SYS_tkill, SYS_tgkill, SYS_rt_sigqueueinfo, SYS_rt_tgsigqueueinfo, SYS_pidfd_open, SYS_prlimit64,
    SYS_sched_setaffinity, SYS_sched_setparam, SYS_migrate_pages, SYS_move_pages, SYS_get_robust_list,
];

#[rustfmt::skip]
const BROKERED: &[c_long] = &[
    SYS_fchmod, SYS_fchmodat, SYS_fchown, SYS_fchownat, SYS_utimensat, SYS_truncate, SYS_linkat,
    SYS_socket, SYS_connect, SYS_listen, SYS_setpgid, SYS_setpriority, SYS_setsid, SYS_fallocate, SYS_kill,
    SYS_setxattr, SYS_lsetxattr, SYS_fsetxattr, SYS_getxattr, SYS_lgetxattr, SYS_listxattr, SYS_llistxattr,
    SYS_unlinkat, RENAMEAT, SYS_renameat2,
];

/// Calls that the broker only observes, leaving the decision to the kernel.
#[rustfmt::skip]
pub(super) const WATCHED: &[c_long] = &[
    SYS_mkdirat, SYS_mknodat, SYS_symlinkat, SYS_execve, SYS_execveat, SYS_bind, SYS_setitimer, SYS_timer_create,
    #[cfg(target_arch = "x86_64")]
    SYS_alarm,
];

/// The older forms of brokered and watched calls.
#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const LEGACY: &[c_long] = &[
    SYS_chmod, SYS_chown, SYS_lchown, SYS_utime, SYS_utimes, SYS_futimesat, SYS_link, SYS_unlink, SYS_rename,
    SYS_creat, SYS_mkdir, SYS_rmdir, SYS_mknod, SYS_symlink,
];
#[cfg(target_arch = "aarch64")]
const LEGACY: &[c_long] = &[];

/// Calls that test whether a path exists. The path is their first argument; in `LOOKUPS_AT` it follows a directory
/// descriptor.
pub(super) const LOOKUPS: &[c_long] = &[
    SYS_chdir,
    #[cfg(target_arch = "x86_64")]
    SYS_stat,
    #[cfg(target_arch = "x86_64")]
    SYS_lstat,
    #[cfg(target_arch = "x86_64")]
    SYS_access,
];
pub(super) const LOOKUPS_AT: &[c_long] = &[SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_faccessat2];

/// Calls that are intercepted only for the observer.
pub(super) const OBSERVED: &[c_long] = &[
    SYS_getdents64,
    SYS_readlinkat,
    #[cfg(target_arch = "x86_64")]
    SYS_getdents,
    #[cfg(target_arch = "x86_64")]
    SYS_readlink,
];

/// The `ioctl` types that can modify a file even if it is open read-only.
pub(super) const DISK_IOCTLS: [u8; 7] = [b'f', b'v', b'r', b'X', 0x94, 0xbc, 0xf5];

/// These `fcntl` and `ioctl` commands direct signals to a process of the caller's choice.
const F_SETOWN_EX: c_int = 15;
const FIOSETOWN: c_int = 0x8901;
const SIOCSPGRP: c_int = 0x8902;

/// The number of `renameat`, which `libc` does not define for every architecture.
pub(super) const RENAMEAT: c_long = if cfg!(target_arch = "x86_64") { 264 } else { 38 };

/// Installs the filter on this thread and its future children. Returns the listener for the broker.
pub(super) fn install(is_observed: bool) -> io::Result<OwnedFd> {
    let program = &program(is_observed).map_err(io::Error::other)?;
    rustix::thread::set_no_new_privs(true)?;
    // Since Linux 5.19, non-fatal signals can be kept from interrupting a call that the broker is handling.
    let killable_wait =
        FilterWithListenerFlags { ignore_non_fatal_signals: paths::landlock_abi() > 1, ..Default::default() };
    set_filter_with_listener(killable_wait, program)
        .or_else(|_| set_filter_with_listener(FilterWithListenerFlags::default(), program))
        .map_err(|error| io::Error::other(format!("seccomp: {error}")))
}

/// Builds the BPF program. A `seccompiler` filter has only one action for all its rules, and does not support user
/// notifications. So the instructions that return errors are prepended by hand, and the filter is built with the action
/// `Trap`, which is then replaced by a user notification.
fn program(is_observed: bool) -> Result<Vec<sock_filter>, BackendError> {
    let step = |code: u32, k: u32, jf: u8| sock_filter { code: code as u16, jt: 0, jf, k };
    let refuse = |test: u32, call: c_long, error: c_int| {
        [step(BPF_JMP | test, call as u32, 1), step(BPF_RET, SECCOMP_RET_ERRNO | error as u32, 0)]
    };
    let mut program = vec![step(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
    program.extend(refuse(BPF_JGT, LAST_KNOWN_SYSCALL, ENOSYS));
    for (calls, error) in [(REPLACEABLE, ENOSYS), (UNSUPPORTED, EOPNOTSUPP), (IGNORED, 0)] {
        program.extend(calls.iter().flat_map(|call| refuse(BPF_JEQ, *call, error)));
    }
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter =
        SeccompFilter::new(intercepted(is_observed)?, SeccompAction::Allow, SeccompAction::Trap, architecture)?;
    program.extend(BpfProgram::try_from(filter)?.into_iter().map(|it| match (u32::from(it.code), it.k) {
        (BPF_RET, SECCOMP_RET_TRAP) => step(BPF_RET, SECCOMP_RET_USER_NOTIF, 0),
        _ => sock_filter { code: it.code, jt: it.jt, jf: it.jf, k: it.k },
    }));
    Ok(program)
}

/// The system calls that go to the broker. A call with rules is intercepted only if one of them matches.
fn intercepted(is_observed: bool) -> Result<BTreeMap<c_long, Vec<SeccompRule>>, BackendError> {
    let mut rules = BTreeMap::<c_long, Vec<SeccompRule>>::new();
    let mut intercept = |call: c_long, argument: u8, test: SeccompCmpOp, values: &[c_int]| {
        values.iter().try_for_each(|value| {
            let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, test.clone(), *value as u64)?;
            SeccompRule::new(vec![condition]).map(|rule| rules.entry(call).or_default().push(rule))
        })
    };
    let bits = |mask: c_int| MaskedEq(mask as u64);
    PID_CALLS.iter().try_for_each(|call| intercept(*call, 0, Ne, &[0]))?;
    intercept(SYS_clone, 0, bits(CLONE_NEWUSER), &[CLONE_NEWUSER])?;
    // Intercept datagram socket pairs, because even a connected datagram socket can send to any address.
    intercept(SYS_socketpair, 1, bits(0xf), &[SOCK_DGRAM, SOCK_RAW])?;
    intercept(SYS_socketpair, 0, Ne, &[AF_UNIX])?;
    intercept(SYS_prctl, 0, Eq, &[PR_SET_DUMPABLE])?;
    intercept(SYS_fcntl, 1, Eq, &[F_SETOWN, F_SETOWN_EX, F_SETLEASE])?;
    // Setting a line discipline (`TIOCSETD`) would load a rarely used kernel driver.
    intercept(SYS_ioctl, 1, Eq, &[FIOSETOWN, SIOCSPGRP, TIOCSETD as c_int])?;
    intercept(SYS_sendto, 5, Ne, &[0])?;
    intercept(SYS_ioctl, 1, bits(0xff00), &DISK_IOCTLS.map(|kind| c_int::from(kind) << 8))?;
    let opens = [
        (SYS_openat, 2),
        #[cfg(target_arch = "x86_64")]
        (SYS_open, 1),
    ];
    for (call, flags) in opens {
        intercept(call, flags, bits(O_PATH), &[0])?;
    }
    // Without the observer, lookups are intercepted only with namespaces, because only private mounts hide host files.
    if is_observed {
        // glibc's `fstat` is one of these with an empty path.
        STATUS_CALLS.iter().try_for_each(|(call, flags)| intercept(*call, *flags as u8, bits(AT_EMPTY_PATH), &[0]))?;
        let always = [LOOKUPS, OBSERVED, &[SYS_faccessat, SYS_faccessat2], &opens.map(|(call, _)| call)].concat();
        rules.extend(always.into_iter().map(|call| (call, Vec::new())));
    } else if namespaces::is_inside() {
        LOOKUPS_AT.iter().try_for_each(|call| intercept(*call, 0, Eq, &[AT_FDCWD]))?;
        rules.extend(LOOKUPS.iter().map(|call| (*call, Vec::new())));
    }
    for signal in signals::WATCHED {
        let is_watched = SeccompCondition::new(0, SeccompCmpArgLen::Dword, Eq, signal as u64)?;
        let has_action = SeccompCondition::new(1, SeccompCmpArgLen::Qword, Ne, 0)?;
        rules.entry(SYS_rt_sigaction).or_default().push(SeccompRule::new(vec![is_watched, has_action])?);
    }
    rules.extend([BROKERED, WATCHED, LEGACY, ABSENT, FORBIDDEN].concat().into_iter().map(|call| (call, Vec::new())));
    Ok(rules)
}
