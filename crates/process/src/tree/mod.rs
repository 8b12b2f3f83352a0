//! Starts, watches and stops process trees: those of jobs, service programs, instances, `locks` and `demo`.
//!
//! ```text
//!   owner ── start, new lease, signal, stop ──> guard ──> first process ──> its descendants
//!         <── started, ended ──────────────────       └─> orphans, which the guard adopts
//! ```
//!
//! A tree is stopped when its owner says so, when its lease runs out, when its first process ends, and when its owner
//! dies. Every process then gets TERM, and those that are left after the grace time get KILL. Only the end of a lease
//! or the death of the owner shortens that time. The tree has ended when its last process has.
//!
//! The guard is a copy of this program that keeps one tree at a time. It sleeps until a child ends, an order arrives or
//! a deadline is due. A thread that runs one command after another reuses its guard. Which processes it finds depends
//! on the system:
//!
//! - **Linux**: all, because the guard adopts those that lose their parent. If the guard itself is killed, the owner
//!   finds them by their process group and by a mark in their environment.
//! - **Other Unix systems**: the process group. Processes that create their own group escape.
//! - **Windows**: the members of a job object, which takes the place of the guard. A thread of the owner watches the
//!   lease. There is no TERM, so they end at the time of TERM.
//!
//! In a program that has not called [`use_guards`], the guard is a thread. It cannot adopt orphans, so it relies on the
//! group and the mark, and it cannot stop anything after the program was killed.

#[cfg(unix)]
pub mod budget;
#[cfg(unix)]
mod children;
#[cfg(any(windows, test))]
mod cmd_directory;
#[cfg(unix)]
mod deadlines;
#[cfg(unix)]
mod draining;
#[cfg(unix)]
mod guard;
#[cfg(unix)]
mod link;
#[cfg(unix)]
mod members;
#[cfg(unix)]
mod meter;
#[cfg(unix)]
mod oom;
#[cfg(unix)]
mod rest;
#[cfg(unix)]
pub(crate) mod this_process;
#[cfg(unix)]
mod unix;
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
use mutirao_wire::time::Time;
use mutirao_wire::usage::Usage;
use serde::{Deserialize, Serialize};
#[cfg(unix)]
pub use unix::{Ending, Tree};
#[cfg(windows)]
pub use windows::{Ending, Tree};

/// Lets commands and service programs be ended even if this program is killed. Call it first in `main`.
///
/// The executor then starts copies of this program as guard processes. In such a copy, this function does the work of
/// the guard and never returns. It has no effect on Windows, which needs no guards.
pub fn use_guards() {
    #[cfg(unix)]
    this_process::use_guards();
}

/// A pipe for a stream of a tree. No other tree inherits it, even if it starts at the same moment.
pub fn pipe() -> io::Result<(io::PipeReader, io::PipeWriter)> {
    #[cfg(unix)]
    {
        children::open_privately(io::pipe)
    }
    #[cfg(not(unix))]
    {
        io::pipe()
    }
}

/// Standard input, output and error of a new tree. `None` is the null device.
pub type Streams = [Option<Handle>; 3];

/// How a tree is kept.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Rules {
    /// Time between TERM and KILL for the processes that are left when the first one has ended.
    pub grace: Duration,
    /// Time between TERM and KILL when the owner has died.
    pub grace_without_owner: Duration,
    /// The tree is stopped when this lease runs out.
    pub lease: Option<Lease>,
    /// The process group that the first process joins. With `None`, it starts a new group. This works on Linux and
    /// Windows only. Windows ignores the number, and keeps the process in the group of its owner.
    pub group: Option<i32>,
    /// Whether the tree is kept from the terminal of its owner, so that a question at `/dev/tty` fails instead of
    /// suspending it. Needs Unix, a guard process, and no `group`.
    pub is_detached: bool,
    /// The limit for the address space of each process, in bytes. Needs Linux.
    pub address_space: Option<u64>,
    /// Whether [`End::usage`] is wanted. Needs Unix.
    pub is_measured: bool,
    /// A measured tree is killed when its processes have more memory than this together, in bytes. Needs Linux.
    pub memory: Option<u64>,
    /// Whether the tree gets the lowest priority. On Unix it needs a guard process, and must be measured.
    #[serde(default)]
    pub yields: bool,
}

impl Rules {
    /// The rules for a tree without a lease and without limits. It outlives its owner by a second at most.
    pub fn with_grace(grace: Duration) -> Rules {
        Rules {
            grace,
            grace_without_owner: Duration::from_secs(1),
            lease: None,
            group: None,
            is_detached: false,
            address_space: None,
            is_measured: false,
            memory: None,
            yields: false,
        }
    }
}

/// When a tree gets TERM and KILL, unless it gets later times. They are absolute times of the system's clock that
/// includes suspended time, so a delayed order never extends a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    #[serde(with = "micros")]
    pub term_at: Time,
    #[serde(with = "micros")]
    pub kill_at: Time,
}

/// How a tree has ended.
#[derive(Clone, Debug, Default)]
pub struct End {
    /// The exit status of the first process. `None`: the guard was lost, or the process could not be ended.
    pub status: Option<ExitStatus>,
    /// Whether the tree was told to stop before its first process had ended.
    pub stopped: bool,
    /// Whether KILL was needed.
    pub killed: bool,
    /// The id and name of some processes that had to be stopped after the first one had ended by itself.
    pub left_behind: Vec<String>,
    /// What a measured tree has used. `None` if its guard was a thread.
    pub usage: Option<Usage>,
    /// The memory for which the tree was killed, in bytes.
    pub excess: Option<u64>,
    /// If the OOM killer may have hit a measured tree, this is an upper bound on its largest process, in bytes.
    pub oom_suspect: Option<u64>,
    /// Whether its owner has killed it to keep all trees within their memory. It is an OOM suspect then.
    pub is_over_budget: bool,
    /// How many threads of a measured tree ran or waited for a core, on average. 0 if it was too short to tell.
    pub busy_threads: u32,
    /// How a confined tree has passed its limit of disk or processes, for which it was killed.
    pub breach: Option<String>,
    /// A path with data of the owner that a confined tree has asked for in vain.
    pub denied: Option<String>,
    /// The other reasons to doubt the result of a confined tree.
    pub doubts: Vec<crate::confine::Doubt>,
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
pub fn small_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).stack_size(128 * 1024).spawn(work)
}
