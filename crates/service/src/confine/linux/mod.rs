//! The guard's side of a confined command. It needs Landlock of any version, but no namespaces and no privileges.
//!
//! ```text
//!   guard ──> broker thread ──> a thread that restricts itself, starts the command and ends
//!                  ^                                                     │
//!                  └───── the system calls that `filter` holds back ─────┘
//! ```
//!
//! Landlock decides which files can be opened (`paths`). What its first version does not cover goes to the `broker`.
//! The guard leads a session that the command cannot leave, so every other process in it belongs to the command.

mod broker;
mod caller;
mod filter;
mod paths;
mod usage;

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Instant;
use std::{fs, io, thread};

use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpgid, getpid, getrlimit, getsid, kill_process_group, setrlimit,
};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};

use super::Cell;

/// A command that forks without end is held at this many times its limit of processes, until the next look stops it.
const FORK_RESERVE: u64 = 16;

/// Whether this guard has been prepared, and whether its session has the lowest weight.
static IS_PREPARED: AtomicBool = AtomicBool::new(false);
static SESSION_YIELDS: AtomicBool = AtomicBool::new(false);

/// Fails with the reason if this machine cannot confine commands.
pub(super) fn check() -> io::Result<()> {
    if paths::version() == 0 || !fs::exists("/proc/self/fd")? {
        return Err(io::Error::other("that needs /proc, and Linux 5.13 or later with Landlock turned on"));
    }
    let trial = thread::Builder::new().spawn(|| filter::install(false).map(drop))?;
    trial.join().unwrap_or_else(|_| Err(io::Error::other("seccomp does not work")))
}

/// A confined command that has started. Drop it after its last process has ended.
pub(crate) struct Confined {
    cell: Arc<Cell>,
    is_killed: Arc<AtomicBool>,
    next_look_at_disk: Instant,
}

impl Confined {
    /// Calls `spawn` on a thread that has all restrictions. Only a guard process with its own session can do that.
    pub(crate) fn start<T: Send + 'static>(
        cell: Cell,
        spawn: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<(T, Confined)> {
        if !IS_PREPARED.load(Ordering::Relaxed) {
            prepare_guard(&cell)?;
            IS_PREPARED.store(true, Ordering::Relaxed);
        }
        let confined = Confined { cell: Arc::new(cell), is_killed: Arc::default(), next_look_at_disk: Instant::now() };
        confined.let_session_yield();
        let cell = Arc::clone(&confined.cell);
        let is_killed = Arc::clone(&confined.is_killed);
        let (tell_start, started) = mpsc::sync_channel(1);
        thread::Builder::new().name("broker".into()).spawn(move || match launch(&cell, spawn, tell_start.clone()) {
            Ok(calls) => broker::serve(&calls, &cell, &is_killed),
            Err(error) => drop(tell_start.send(Err(io::Error::other(format!("it cannot be confined: {error}"))))),
        })?;
        Ok((started.recv().map_err(io::Error::other)??, confined))
    }

    /// Linux may share the CPU among sessions before it looks at the priority of a process. It lets ordinary users
    /// change the weight of a session only ten times a second, so this is tried at each look until it has worked.
    fn let_session_yield(&self) {
        if self.cell.is_guest && !SESSION_YIELDS.load(Ordering::Relaxed) {
            let is_early =
                fs::write("/proc/self/autogroup", "19").is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock);
            SESSION_YIELDS.store(!is_early, Ordering::Relaxed);
        }
    }

    /// Looks at the command, which has these processes. Returns how it is above its limit of processes or disk.
    pub(crate) fn breach(&mut self, members: &[i32]) -> Option<String> {
        self.let_session_yield();
        if usage::threads(members) > self.cell.processes {
            return Some(format!("it has more than {} processes and threads", self.cell.processes));
        }
        let begun = Some(Instant::now()).filter(|now| *now >= self.next_look_at_disk)?;
        let breach = usage::check_disk(&self.cell, members).err();
        self.next_look_at_disk = begun + (begun.elapsed() * usage::COST_DIVISOR).min(usage::SELDOM);
        breach
    }

    /// Kills the groups of these processes, and allows no new groups. One by one, a process that keeps forking and
    /// ending would get away.
    pub(crate) fn kill(&self, members: &[i32]) {
        self.is_killed.store(true, Ordering::SeqCst);
        let members = members.iter().filter(|id| broker::check_member(**id).is_ok());
        for group in members.filter_map(|id| getpgid(Pid::from_raw(*id)).ok()) {
            // This fails if the group has ended.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for Confined {
    fn drop(&mut self) {
        self.cell.own.iter().for_each(|dir| usage::make_removable(dir));
        // The worker tries again, unless it has died.
        let _: io::Result<()> = fs::remove_dir_all(&self.cell.home);
    }
}

/// Sets what commands inherit from the whole process.
fn prepare_guard(cell: &Cell) -> io::Result<()> {
    if getsid(None)? != getpid() {
        return Err(io::Error::other("its guard has no session of its own"));
    }
    // Whoever has started the worker may have left descriptors open. This program opens all of its own with O_CLOEXEC.
    for entry in fs::read_dir("/proc/self/fdinfo")? {
        let entry = entry?;
        let flags = usage::field(&entry.path(), "flags:").and_then(|flags| i32::from_str_radix(&flags, 8).ok());
        if let Ok(descriptor @ 3..) = entry.file_name().to_string_lossy().parse::<i32>()
            && flags.is_some_and(|flags| flags & libc::O_CLOEXEC == 0)
        {
            nix::unistd::close(descriptor)?;
        }
    }
    // The system counts all processes of the user, and the owner keeps at least half of what it allows.
    let wanted = cell.processes.saturating_mul(FORK_RESERVE).saturating_add(usage::threads_of_machine());
    let processes = wanted.min(getrlimit(Resource::Nproc).current.unwrap_or(u64::MAX) / 2);
    for (resource, limit) in [(Resource::Nproc, processes), (Resource::Core, 0)] {
        setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
    }
    if cell.is_guest {
        // When memory runs out, the system kills guests first. Some containers do not allow this.
        let _: io::Result<()> = fs::write("/proc/self/oom_score_adj", "1000");
    }
    Ok(())
}

/// Has another thread start the command. Returns the descriptor on which its system calls arrive.
fn launch<T: Send + 'static>(
    cell: &Cell,
    spawn: impl FnOnce() -> io::Result<T> + Send + 'static,
    tell_start: mpsc::SyncSender<io::Result<T>>,
) -> io::Result<OwnedFd> {
    let rules = paths::rules(cell).map_err(io::Error::other)?;
    // This thread will act for the command, so it has no more privileges than that.
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    let is_guest = cell.is_guest;
    let has_devices = !cell.devices.is_empty();
    let restrict = move || {
        paths::enforce(rules)?;
        if is_guest {
            become_idle()?;
        }
        filter::install(has_devices)
    };
    let (tell_calls, calls) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || {
        let calls = restrict();
        let is_restricted = calls.is_ok();
        if tell_calls.send(calls).is_ok() && is_restricted {
            drop(tell_start.send(spawn()));
        }
    })?;
    calls.recv().map_err(io::Error::other)?
}

/// Gives this thread SCHED_IDLE, from which Linux also derives the idle class for the disk.
fn become_idle() -> io::Result<()> {
    let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
    let thread = thread_priority::thread_native_id();
    match thread_priority::set_thread_priority_and_policy(thread, ThreadPriority::Min, idle) {
        // After the policy it resets the nice value, which fails for a worker under `nice` and does not matter.
        Err(error) if thread_priority::thread_schedule_policy() != Ok(idle) => Err(io::Error::other(error)),
        _ => Ok(()),
    }
}
