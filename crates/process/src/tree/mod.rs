//! Starts, monitors and stops process trees for jobs, service programs, app instances, `locks` and `demo`.
//!
//! ```text
//!   owner ── start, new lease, signal, stop ──> watchdog ──> first process ──> its descendants
//!         <── started, exited ─────────────────          └─> orphans, which the watchdog adopts
//! ```
//!
//! A tree is stopped at the request of its owner (the process that started it), or when its lease expires, its first
//! process exits or its owner dies. Every process then gets TERM, and those left after the grace period get KILL. Only
//! lease expiry or the owner's death shortens that period. The tree has ended when its last process has exited.
//! A job's background work may [finish first](TreeOptions::awaits_background).
//!
//! The watchdog is a copy of this program that manages one tree at a time. It sleeps until a child exits, a request
//! arrives or a deadline is due. A thread that runs one command after another reuses its watchdog. Which processes it
//! finds depends on the system:
//!
//! - **Linux**: all descendants, because the watchdog adopts orphans. If the watchdog itself is killed, the owner finds
//!   them by their process group and by a marker in their environment.
//! - **Other Unix systems**: the process group. Processes that create their own group escape.
//! - **Windows**: the members of a job object, which replaces the watchdog. A thread of the owner watches the lease.
//!   There is no TERM, so processes are killed when TERM would be due.
//!
//! In a program that has not called [`use_guards`], the watchdog is a thread. It cannot adopt orphans, so it relies on
//! the process group and the marker, and it cannot stop anything after the program is killed.
//!
//! Because the watchdog adopts orphans, its children are exactly the tree, and it need not search `/proc` for them.
//! Cgroups would need privileges that users lack.

#[cfg(unix)]
mod background;
#[cfg(unix)]
pub mod budget;
#[cfg(unix)]
mod children;
#[cfg(any(windows, test))]
mod cmd_directory;
#[cfg(unix)]
mod deadlines;
#[cfg(unix)]
mod idle;
#[cfg(unix)]
mod members;
#[cfg(unix)]
mod meter;
#[cfg(unix)]
mod oom;
#[cfg(unix)]
mod protocol;
#[cfg(unix)]
mod unix;
#[cfg(unix)]
mod watchdog;
#[cfg(unix)]
pub(crate) mod watchdog_main;
#[cfg(windows)]
mod windows;

use std::io;
#[cfg(unix)]
pub use std::os::fd::OwnedFd as Handle;
#[cfg(windows)]
pub use std::os::windows::io::OwnedHandle as Handle;
use std::process::ExitStatus;
use std::thread;
use std::time::Duration;

#[cfg(target_os = "linux")]
pub use children::adopt_orphans;
#[cfg(unix)]
pub use children::raise_descriptor_limit;
#[cfg(unix)]
pub use members::children_of;
use mutirao_primitives::time::Time;
use serde::{Deserialize, Serialize};
#[cfg(unix)]
pub use unix::{ProcessTree, TreeWaiter};
#[cfg(windows)]
pub use windows::{ProcessTree, TreeWaiter};

/// Enables watchdog processes ("guards"), which stop commands and service programs even if this program is killed. Call
/// it first in `main`.
///
/// The executor then starts copies of this program as watchdogs. In such a copy, this function runs the watchdog and
/// never returns. It has no effect on Windows, which needs no watchdogs.
pub fn use_guards() {
    #[cfg(unix)]
    watchdog_main::use_watchdogs();
}

/// Creates a pipe for one of a tree's standard streams. No other tree inherits it, even one that starts concurrently.
pub fn pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    #[cfg(unix)]
    {
        children::open_uninherited(io::pipe)
    }
    #[cfg(not(unix))]
    {
        io::pipe()
    }
}

/// How long a job's background work may continue after its first process has exited.
pub const BACKGROUND_WAIT: Duration = Duration::from_secs(10);

/// Standard input, output and error of a new tree. `None` is the null device.
pub type StdioHandles = [Option<Handle>; 3];

/// The grace periods, lease and limits of a process tree.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TreeOptions {
    /// The time between TERM and KILL for processes that outlive the first process.
    pub grace: Duration,
    /// The time between TERM and KILL if the process that started the tree dies.
    pub grace_without_owner: Duration,
    /// The tree is stopped when this lease expires.
    pub lease: Option<KillSchedule>,
    /// The process group that the first process joins. With `None`, it starts a new group. This works on Linux and
    /// Windows only. Windows ignores the number, and keeps the process in the group of its owner.
    pub group: Option<i32>,
    /// Whether the tree is detached from its owner's terminal, so that a prompt on `/dev/tty` fails instead of
    /// suspending it. Needs Unix, a watchdog process, and no `group`.
    pub is_detached: bool,
    /// The limit for the address space of each process, in bytes. Needs Linux.
    pub address_space: Option<u64>,
    /// Whether to collect [`TreeExit::usage`]. Unix only.
    pub is_measured: bool,
    /// The limit on the total memory of a measured tree, in bytes. The tree is killed if it exceeds this. Linux only.
    pub memory: Option<u64>,
    /// Whether the tree runs at the lowest priority. On Unix this needs a watchdog process and `is_measured`.
    #[serde(rename = "yields", default)]
    pub is_low_priority: bool,
    /// The umask of the first process, if it is not that of its owner. Unix only.
    pub umask: Option<u16>,
    /// Whether processes that outlive the first one and still work get [`BACKGROUND_WAIT`] to finish. On Windows, only
    /// [`TreeWaiter::communicate`] waits, and only for those that hold the output.
    #[serde(default)]
    pub awaits_background: bool,
}

impl TreeOptions {
    /// Options for a tree with no lease and no limits, which outlives the process that started it by at most a second.
    pub fn with_grace(grace: Duration) -> TreeOptions {
        TreeOptions {
            grace,
            grace_without_owner: Duration::from_secs(1),
            lease: None,
            group: None,
            is_detached: false,
            address_space: None,
            is_measured: false,
            memory: None,
            is_low_priority: false,
            umask: None,
            awaits_background: false,
        }
    }
}

/// The times at which a tree gets TERM and KILL, unless they are extended. They are absolute times on the system clock
/// that includes suspend, so a delayed message never extends a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KillSchedule {
    #[serde(with = "micros")]
    pub term_at: Time,
    #[serde(with = "micros")]
    pub kill_at: Time,
}

/// The resources that the processes of a tree have used together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct TreeUsage {
    /// User plus system CPU time, on all cores.
    pub cpu: Duration,
    /// The peak memory, in bytes.
    pub peak_memory: u64,
}

/// The exit status, resource usage and sandbox violations of a finished process tree.
#[derive(Clone, Debug, Default)]
pub struct TreeExit {
    /// The exit status of the first process. `None` if the watchdog was lost, or the process could not be killed.
    pub status: Option<ExitStatus>,
    /// Whether a stop was requested before the first process exited.
    pub stopped: bool,
    /// Whether KILL was needed.
    pub killed: bool,
    /// The pids and names of some of the processes that had to be stopped after the first process exited on its own.
    pub left_behind: Vec<String>,
    /// The pids and names of some of the processes that were stopped while still at work, after [`BACKGROUND_WAIT`].
    pub unfinished: Vec<String>,
    /// The resource usage of a measured tree. `None` if its watchdog was a thread.
    pub usage: Option<TreeUsage>,
    /// The tree's memory use in bytes, if it was killed for exceeding its limit.
    pub excess_memory: Option<u64>,
    /// If the OOM killer may have hit a measured tree, this is an upper bound on its largest process, in bytes.
    pub oom_suspect: Option<u64>,
    /// Whether the tree was killed to keep all trees within the memory budget. It then also counts as an OOM suspect.
    pub is_over_budget: bool,
    /// The average number of runnable threads in a measured tree, or 0 if it did not run long enough to measure.
    pub busy_threads: u32,
    /// The reason, if a sandboxed tree was killed for exceeding its disk or process limit.
    pub exceeded_limit: Option<String>,
    /// A path with the machine owner's data to which the sandbox denied access.
    pub denied: Option<String>,
    /// The tree's other sandbox violations.
    pub violations: Vec<crate::sandbox::SandboxViolation>,
    /// What an observed tree has used.
    pub observed: Option<crate::observer::ObserverFindings>,
}

mod micros {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, Time};

    pub(super) fn serialize<S: Serializer>(time: &Time, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(time.as_micros())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Time, D::Error> {
        u64::deserialize(deserializer).map(Time::from_micros)
    }
}

/// Starts a thread with a small stack.
pub fn spawn_small_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).stack_size(128 * 1024).spawn(work)
}
