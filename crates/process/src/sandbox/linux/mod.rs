//! The Linux sandbox, which the watchdog sets up around a command. It needs Landlock of any version, and no privileges.
//!
//! ```text
//!   watchdog ──> launcher ──> a short-lived thread that applies Landlock ──> command
//!                broker <──── the system calls that `filter` intercepts ───────┘
//! ```
//!
//! Landlock decides which files can be opened (`paths`). System calls that Landlock ABI 1 does not cover go to the
//! `broker`. With `namespaces`, every process that the watchdog sees belongs to the command. Without them, the watchdog
//! leads a session that the command cannot leave.
//!
//! The broker also watches the calls that Landlock decides, because a command may hide an error. It records every
//! denial as a violation, unless the denial is known to be `harmless`. So the broker answers every `open`, also with
//! namespaces, where a mount would not show that a file was denied or hidden. One list then decides about `/proc` and
//! `/sys` in both modes. The price is a round trip for each file.

mod broker;
mod caller;
mod denials;
mod dir_changes;
mod exec;
mod file_access;
mod filter;
mod harmless;
mod interruptions;
mod launcher;
mod moves;
pub(crate) mod namespaces;
mod packaged;
mod paths;
mod sessions;
mod signals;
mod sockets;
mod system_info;
mod usage;
mod violation_log;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;
use std::{fs, io, thread};

use mutirao_os::locked;
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpgid, getpid, getrlimit, getsid, kill_process_group, setrlimit,
};

pub(super) use self::denials::{denied_path, ignore_path, lasting_denied_path};
pub(super) use self::violation_log::violations;
use super::{SandboxFindings, SandboxSpec};
use crate::observer::Observer;
pub(super) use crate::tree::watchdog_main::try_namespaces;

/// `RLIMIT_NPROC` is set to this multiple of the command's process limit. That contains a fork bomb until the
/// watchdog's next poll kills it.
const NPROC_FACTOR: u64 = 16;

/// Whether this watchdog has been prepared, and whether its session already has the lowest scheduling weight.
static IS_PREPARED: AtomicBool = AtomicBool::new(false);
static SESSION_IS_LOWERED: AtomicBool = AtomicBool::new(false);

/// Fails with the reason if this machine cannot sandbox commands.
pub(super) fn check() -> io::Result<()> {
    if paths::landlock_abi() == 0 || !fs::exists("/proc/self/fd")? {
        return Err(io::Error::other("the sandbox needs /proc, and Linux 5.13 or later with Landlock turned on"));
    }
    let trial = thread::Builder::new().spawn(|| filter::install(false).map(drop))?;
    trial.join().unwrap_or_else(|_| Err(io::Error::other("the kernel's system call filter (seccomp) does not work")))
}

/// The sandbox of a running command. Drop it after the command's last process has exited.
pub(crate) struct ActiveSandbox {
    sandbox: Arc<SandboxSpec>,
    state: Weak<caller::BrokerState>,
    next_disk_check: Instant,
}

impl ActiveSandbox {
    /// Calls `spawn` on a thread that has all restrictions of the sandbox. This works only in a watchdog process that
    /// leads its own session. With namespaces, the command's process ids start at `pid_seed / 2^32` of their range.
    pub(crate) fn start<T: Send + 'static>(
        sandbox: SandboxSpec,
        pid_seed: u32,
        observer: Option<&Observer>,
        spawn: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<(T, ActiveSandbox)> {
        if sandbox.has_namespaces != namespaces::is_inside() {
            return Err(io::Error::other(
                "cannot set up the sandbox: the process that monitors the command is in the wrong Linux \
                     namespaces; please report this bug",
            ));
        }
        if !IS_PREPARED.load(Ordering::Relaxed) {
            prepare_watchdog(&sandbox)?;
            IS_PREPARED.store(true, Ordering::Relaxed);
        }
        let mut sandboxed =
            ActiveSandbox { sandbox: Arc::new(sandbox), state: Weak::new(), next_disk_check: Instant::now() };
        sandboxed.lower_session_priority();
        let own_mounts = if namespaces::is_inside() { namespaces::mount_all(&sandboxed.sandbox)? } else { Vec::new() };
        if namespaces::is_inside() {
            namespaces::set_next_pid(pid_seed);
        }
        let recorder = observer.map(|observer| Arc::clone(&observer.recorder));
        let state =
            caller::BrokerState { sandbox: Arc::clone(&sandboxed.sandbox), own_mounts, recorder, ..Default::default() };
        let state = Arc::new(state);
        sandboxed.state = Arc::downgrade(&state);
        broker::set_command(Some(state));
        Ok((launcher::launch(&sandboxed.sandbox, observer.is_some(), spawn)?, sandboxed))
    }

    /// Lowers the scheduling priority of the watchdog's session for a guest. Every poll retries this until it succeeds.
    fn lower_session_priority(&self) {
        if self.sandbox.is_guest && !SESSION_IS_LOWERED.load(Ordering::Relaxed) {
            SESSION_IS_LOWERED
                .store(sessions::lower_priority([getpid().as_raw_pid()]).unwrap_or(true), Ordering::Relaxed);
        }
    }

    /// Cleans up after the last process has exited.
    pub(crate) fn finish(self) -> SandboxFindings {
        let state = broker::current_command();
        if state.as_ref().is_some_and(|state| locked(&state.interruptions).expects_signals()) {
            // An interrupted system call is detected only when the next notification reveals a gap in the ids. Make one
            // more call, in case the command's last one was interrupted.
            launcher::call_broker();
        }
        detach();
        let state = state.unwrap_or_default();
        SandboxFindings { denied: self.sandbox.denied_path(), violations: locked(&state.violations).all() }
    }

    /// Measures the command's processes and disk use. Returns the reason if it exceeds either limit.
    pub(crate) fn exceeded_limit(&mut self, members: &[i32]) -> Option<String> {
        self.lower_session_priority();
        let has_own_session = |id: &i32| getsid(Pid::from_raw(*id)).is_ok_and(|session| session != getpid());
        if self.sandbox.is_guest && sessions::lower_priority(members.iter().copied().filter(has_own_session)).is_err() {
            return Some("the sandbox cannot lower the command's CPU priority".to_owned());
        }
        if usage::threads(members) > self.sandbox.processes {
            return Some(format!("the command has more than {} processes and threads", self.sandbox.processes));
        }
        let started_at = Some(Instant::now()).filter(|now| *now >= self.next_disk_check)?;
        let exceeded = usage::check_disk(&self.sandbox, members).err();
        if exceeded.is_none()
            && let Some(state) = self.state.upgrade()
            // Do not wait for the broker, which may be in a slow `fallocate`.
            && let Ok(mut reserved) = state.reserved.try_lock()
        {
            *reserved = 0;
        }
        self.next_disk_check = started_at + (started_at.elapsed() * usage::COST_DIVISOR).min(usage::MAX_INTERVAL);
        exceeded
    }

    /// Kills the process groups of `members`, and prevents new groups. Killing processes one by one would miss a
    /// process that keeps forking and exiting.
    pub(crate) fn kill(&self, members: &[i32]) {
        broker::REFUSES_ALL.store(true, Ordering::SeqCst);
        let members = members.iter().filter(|id| broker::check_member(**id).is_ok());
        for group in members.filter_map(|id| getpgid(Pid::from_raw(*id)).ok()) {
            // This fails if the process group no longer exists.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for ActiveSandbox {
    fn drop(&mut self) {
        detach();
        self.sandbox.writable.iter().chain([&self.sandbox.scratch]).for_each(|dir| usage::make_removable(dir));
        for dir in [&self.sandbox.home, &self.sandbox.scratch] {
            // If the removal fails, the worker retries it, provided that it is still alive.
            let _: io::Result<()> = fs::remove_dir_all(dir);
        }
    }
}

/// Detaches the broker from the current command and removes its private mounts, so that paths refer to the host's files
/// again.
fn detach() {
    broker::set_command(None);
    if namespaces::is_inside() {
        namespaces::unmount_all();
    }
}

/// Sets the process-wide state that commands inherit from the watchdog: descriptors, resource limits and the OOM score.
fn prepare_watchdog(sandbox: &SandboxSpec) -> io::Result<()> {
    if getsid(None)? != getpid() {
        return Err(io::Error::other(
            "cannot set up the sandbox: the process that monitors the command has no Unix session of its \
                 own; please report this bug",
        ));
    }
    // The worker's parent may have leaked descriptors. This program opens all of its own with O_CLOEXEC.
    for entry in fs::read_dir("/proc/self/fdinfo")? {
        let entry = entry?;
        let flags = usage::proc_field(&entry.path(), "flags:").and_then(|flags| i32::from_str_radix(&flags, 8).ok());
        if let Ok(descriptor @ 3..) = entry.file_name().to_string_lossy().parse::<i32>()
            && flags.is_some_and(|flags| flags & libc::O_CLOEXEC == 0)
        {
            nix::unistd::close(descriptor)?;
        }
    }
    // `RLIMIT_NPROC` counts all processes of the user. Leave at least half of it to the machine owner.
    let wanted = sandbox.processes.saturating_mul(NPROC_FACTOR).saturating_add(usage::total_threads());
    let processes = wanted.min(getrlimit(Resource::Nproc).current.unwrap_or(u64::MAX) / 2);
    for (resource, limit) in [(Resource::Nproc, processes), (Resource::Core, 0)] {
        setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
    }
    if sandbox.is_guest {
        // Make the OOM killer pick guests first. Some containers do not allow this.
        let _: io::Result<()> = fs::write("/proc/self/oom_score_adj", "1000");
    }
    Ok(())
}
