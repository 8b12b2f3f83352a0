//! The seccomp filter: which system calls of a confined command wait for the broker. All others run at full speed.
//!
//! Calls that need a capability are not listed, because the command has none. Those of another architecture kill it.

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

/// The last call of Linux 5.16. Later ones may do anything, so they seem not to exist, and programs use older ones.
const LAST_KNOWN: c_long = 449;

/// These hide their arguments from a filter. They seem not to exist either, and programs fall back to older calls.
const REPLACEABLE: &[c_long] = &[SYS_clone3, SYS_openat2];

/// These bypass the filter, or reach what all processes of a user share. The broker records them, and says that they do
/// not exist.
#[rustfmt::skip]
pub(super) const ABSENT: &[c_long] = &[
    SYS_io_uring_setup, SYS_pidfd_send_signal, SYS_inotify_init1, SYS_inotify_add_watch,
    SYS_fanotify_init, SYS_add_key, SYS_request_key, SYS_keyctl, SYS_mq_open, SYS_mq_unlink,
    SYS_shmget, SYS_shmat, SYS_shmctl, SYS_semget, SYS_semop, SYS_semtimedop, SYS_semctl,
    SYS_msgget, SYS_msgsnd, SYS_msgrcv, SYS_msgctl,
];

/// The disk seems not to support these. The command's files have no extended attributes that they could remove.
const UNSUPPORTED: &[c_long] = &[SYS_removexattr, SYS_lremovexattr, SYS_fremovexattr];

/// The broker records and refuses these.
#[rustfmt::skip]
const FORBIDDEN: &[c_long] = &[
    SYS_ptrace, SYS_process_vm_readv, SYS_process_vm_writev, SYS_process_madvise, SYS_pidfd_getfd, SYS_kcmp,
    SYS_perf_event_open, SYS_bpf, SYS_userfaultfd, SYS_syslog, SYS_unshare, SYS_setns, SYS_open_by_handle_at,
];

/// These succeed without any effect. A command must keep its priority, and libraries such as ZeroMQ abort at a refusal.
const IGNORED: &[c_long] = &[SYS_sched_setscheduler, SYS_sched_setattr, SYS_ioprio_set];

/// The first argument of these is a process, or 0 for the caller.
#[rustfmt::skip]
pub(super) const ON_A_PROCESS: &[c_long] = &[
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

/// The broker only watches these, and lets the kernel decide them.
#[rustfmt::skip]
pub(super) const WATCHED: &[c_long] = &[
    SYS_mkdirat, SYS_mknodat, SYS_symlinkat, SYS_execve, SYS_execveat, SYS_bind, SYS_setitimer, SYS_timer_create,
    #[cfg(target_arch = "x86_64")]
    SYS_alarm,
];

/// The older forms of brokered and watched calls.
#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const OLDER: &[c_long] = &[
    SYS_chmod, SYS_chown, SYS_lchown, SYS_utime, SYS_utimes, SYS_futimesat, SYS_link, SYS_unlink, SYS_rename,
    SYS_creat, SYS_mkdir, SYS_rmdir, SYS_mknod, SYS_symlink,
];
#[cfg(target_arch = "aarch64")]
const OLDER: &[c_long] = &[];

/// These ask whether a path exists. It is the first argument of the former, and follows a directory in the latter.
pub(super) const LOOKS: &[c_long] = &[
    SYS_chdir,
    #[cfg(target_arch = "x86_64")]
    SYS_stat,
    #[cfg(target_arch = "x86_64")]
    SYS_lstat,
    #[cfg(target_arch = "x86_64")]
    SYS_access,
];
pub(super) const LOOKS_AT: &[c_long] = &[SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_faccessat2];

/// The kinds of `ioctl` with which file systems change a file that is open only for reading.
pub(super) const DISK_IOCTLS: [u8; 7] = [b'f', b'v', b'r', b'X', 0x94, 0xbc, 0xf5];

/// These have signals sent to a process of the caller's choice.
const F_SETOWN_EX: c_int = 15;
const FIOSETOWN: c_int = 0x8901;
const SIOCSPGRP: c_int = 0x8902;

/// The crate `libc` does not name it for every architecture.
pub(super) const RENAMEAT: c_long = if cfg!(target_arch = "x86_64") { 264 } else { 38 };

/// Filters this thread, and all that it starts. Returns the descriptor for the broker.
pub(super) fn install() -> io::Result<OwnedFd> {
    let program = &program().map_err(io::Error::other)?;
    rustix::thread::set_no_new_privs(true)?;
    // From Linux 5.19 on, a signal need not interrupt a call at which the broker is working.
    let patient = FilterWithListenerFlags { ignore_non_fatal_signals: paths::version() > 1, ..Default::default() };
    set_filter_with_listener(patient, program)
        .or_else(|_| set_filter_with_listener(FilterWithListenerFlags::default(), program))
        .map_err(|error| io::Error::other(format!("seccomp: {error}")))
}

/// A filter of `seccompiler` has one answer, and that cannot be the broker. So the refusals are put before it, and its
/// answer is replaced.
fn program() -> Result<Vec<sock_filter>, BackendError> {
    let step = |code: u32, k: u32, jf: u8| sock_filter { code: code as u16, jt: 0, jf, k };
    let refuse = |test: u32, call: c_long, error: c_int| {
        [step(BPF_JMP | test, call as u32, 1), step(BPF_RET, SECCOMP_RET_ERRNO | error as u32, 0)]
    };
    let mut program = vec![step(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
    program.extend(refuse(BPF_JGT, LAST_KNOWN, ENOSYS));
    for (calls, error) in [(REPLACEABLE, ENOSYS), (UNSUPPORTED, EOPNOTSUPP), (IGNORED, 0)] {
        program.extend(calls.iter().flat_map(|call| refuse(BPF_JEQ, *call, error)));
    }
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(held()?, SeccompAction::Allow, SeccompAction::Trap, architecture)?;
    program.extend(BpfProgram::try_from(filter)?.into_iter().map(|it| match (u32::from(it.code), it.k) {
        (BPF_RET, SECCOMP_RET_TRAP) => step(BPF_RET, SECCOMP_RET_USER_NOTIF, 0),
        _ => sock_filter { code: it.code, jt: it.jt, jf: it.jf, k: it.k },
    }));
    Ok(program)
}

/// The calls for the broker. One that has rules goes there only if any of them fits.
fn held() -> Result<BTreeMap<c_long, Vec<SeccompRule>>, BackendError> {
    let mut held = BTreeMap::<c_long, Vec<SeccompRule>>::new();
    let mut hold = |call: c_long, argument: u8, test: SeccompCmpOp, values: &[c_int]| {
        values.iter().try_for_each(|value| {
            let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, test.clone(), *value as u64)?;
            SeccompRule::new(vec![condition]).map(|rule| held.entry(call).or_default().push(rule))
        })
    };
    let bits = |mask: c_int| MaskedEq(mask as u64);
    ON_A_PROCESS.iter().try_for_each(|call| hold(*call, 0, Ne, &[0]))?;
    hold(SYS_clone, 0, bits(CLONE_NEWUSER), &[CLONE_NEWUSER])?;
    // Even a connected socket for datagrams can send to any address.
    hold(SYS_socketpair, 1, bits(0xf), &[SOCK_DGRAM, SOCK_RAW])?;
    hold(SYS_socketpair, 0, Ne, &[AF_UNIX])?;
    hold(SYS_prctl, 0, Eq, &[PR_SET_DUMPABLE])?;
    hold(SYS_fcntl, 1, Eq, &[F_SETOWN, F_SETOWN_EX, F_SETLEASE])?;
    // A line discipline would load a rarely used driver.
    hold(SYS_ioctl, 1, Eq, &[FIOSETOWN, SIOCSPGRP, TIOCSETD as c_int])?;
    hold(SYS_sendto, 5, Ne, &[0])?;
    hold(SYS_ioctl, 1, bits(0xff00), &DISK_IOCTLS.map(|kind| c_int::from(kind) << 8))?;
    let opens = [
        (SYS_openat, 2),
        #[cfg(target_arch = "x86_64")]
        (SYS_open, 1),
    ];
    for (call, flags) in opens {
        hold(call, flags, bits(O_PATH), &[0])?;
    }
    // Without namespaces, nothing is hidden.
    if namespaces::is_inside() {
        LOOKS_AT.iter().try_for_each(|call| hold(*call, 0, Eq, &[AT_FDCWD]))?;
        held.extend(LOOKS.iter().map(|call| (*call, Vec::new())));
    }
    for signal in signals::WATCHED {
        let is_watched = SeccompCondition::new(0, SeccompCmpArgLen::Dword, Eq, signal as u64)?;
        let has_action = SeccompCondition::new(1, SeccompCmpArgLen::Qword, Ne, 0)?;
        held.entry(SYS_rt_sigaction).or_default().push(SeccompRule::new(vec![is_watched, has_action])?);
    }
    held.extend([BROKERED, WATCHED, OLDER, ABSENT, FORBIDDEN].concat().into_iter().map(|call| (call, Vec::new())));
    Ok(held)
}
