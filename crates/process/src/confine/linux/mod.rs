//! The guard's side of a confined command. It needs Landlock of any version, and no privileges.
//!
//! ```text
//!   guard ──> launcher ──> a thread that takes on Landlock and ends ──> command
//!             broker <──── the system calls that `filter` holds back ─────┘
//! ```
//!
//! Landlock decides which files can be opened (`paths`). What its first version does not cover goes to the `broker`.
//! With `namespaces`, every process that the guard sees belongs to the command. Without them, the guard leads a session
//! that the command cannot leave.
//!
//! The broker also watches the calls that Landlock decides, because a command may hide an error. It writes every denial
//! to the `record`, unless that is known to be `harmless`.

mod broker;
mod caller;
mod changing;
mod denials;
mod executing;
mod facts;
mod filter;
mod harmless;
mod interruptions;
mod launcher;
mod missing;
pub(crate) mod namespaces;
mod opening;
mod packaged;
mod paths;
mod record;
mod sessions;
mod signals;
mod sockets;
mod usage;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use std::{fs, io, thread};

use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpgid, getpid, getrlimit, getsid, kill_process_group, setrlimit,
};

pub(super) use self::denials::{denied_path, excuse};
pub(super) use self::record::doubts;
use super::{Cell, Doubt};
pub(super) use crate::tree::this_process::try_namespaces;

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
    let trial = thread::Builder::new().spawn(|| filter::install().map(drop))?;
    trial.join().unwrap_or_else(|_| Err(io::Error::other("seccomp does not work")))
}

/// A confined command that has started. Drop it after its last process has ended.
pub(crate) struct Confined {
    cell: Arc<Cell>,
    next_look_at_disk: Instant,
}

impl Confined {
    /// Calls `spawn` on a thread that has all restrictions. Only a guard process with its own session can do that.
    pub(crate) fn start<T: Send + 'static>(
        cell: Cell,
        spawn: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<(T, Confined)> {
        if cell.has_namespaces != namespaces::is_inside() {
            return Err(io::Error::other("its guard is of another kind"));
        }
        if !IS_PREPARED.load(Ordering::Relaxed) {
            prepare_guard(&cell)?;
            IS_PREPARED.store(true, Ordering::Relaxed);
        }
        let confined = Confined { cell: Arc::new(cell), next_look_at_disk: Instant::now() };
        confined.let_session_yield();
        let own_mounts = if namespaces::is_inside() { namespaces::mount_all(&confined.cell)? } else { Vec::new() };
        let task = caller::Task { cell: Arc::clone(&confined.cell), own_mounts, ..Default::default() };
        broker::work_for(Some(Arc::new(task)));
        Ok((launcher::launch(&confined.cell, spawn)?, confined))
    }

    /// Lowers the session of the guard. This is tried at each look until it has worked.
    fn let_session_yield(&self) {
        if self.cell.is_guest && !SESSION_YIELDS.load(Ordering::Relaxed) {
            SESSION_YIELDS.store(sessions::lower([getpid().as_raw_pid()]).unwrap_or(true), Ordering::Relaxed);
        }
    }

    /// Cleans up after the last process has ended. Returns a path of the owner that the command was denied, and the
    /// other doubts.
    pub(crate) fn finish(self) -> (Option<String>, Vec<Doubt>) {
        let task = broker::task();
        if task.as_ref().is_some_and(|task| locked(&task.interruptions).expects_signals()) {
            // An interrupted last call shows only in the number of the next one.
            launcher::call_broker();
        }
        detach();
        (self.cell.denied_path(), task.map(|task| locked(&task.record).all()).unwrap_or_default())
    }

    /// Measures the command's processes and disk use. Returns the reason if it exceeds either limit.
    pub(crate) fn breach(&mut self, members: &[i32]) -> Option<String> {
        self.let_session_yield();
        let has_own_session = |id: &i32| getsid(Pid::from_raw(*id)).is_ok_and(|session| session != getpid());
        if self.cell.is_guest && sessions::lower(members.iter().copied().filter(has_own_session)).is_err() {
            return Some("it has a session whose priority cannot be lowered".to_owned());
        }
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
        broker::REFUSES_ALL.store(true, Ordering::SeqCst);
        let members = members.iter().filter(|id| broker::check_member(**id).is_ok());
        for group in members.filter_map(|id| getpgid(Pid::from_raw(*id)).ok()) {
            // This fails if the group has ended.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for Confined {
    fn drop(&mut self) {
        detach();
        self.cell.own.iter().chain([&self.cell.scratch]).for_each(|dir| usage::make_removable(dir));
        for dir in [&self.cell.home, &self.cell.scratch] {
            // The worker tries again, unless it has died.
            let _: io::Result<()> = fs::remove_dir_all(dir);
        }
    }
}

fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Turns the guard away from its command. Paths then mean what they mean to the owner.
fn detach() {
    broker::work_for(None);
    if namespaces::is_inside() {
        namespaces::unmount_all();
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
