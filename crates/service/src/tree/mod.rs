//! Process trees: a started process with all its descendants, which are ended together.
//!
//! Which processes are found depends on the system:
//!
//! - **Linux**: the process group of the first process, all its descendants, and all processes whose environment contains
//!   the tree's mark ([`MARK`]). Children inherit the mark, so this also finds daemons that have left their group, session
//!   and parent. A process that has cleared its environment and lost its parent escapes, unless this process adopts it
//!   ([`Placement::adopts`]).
//! - **Other Unix systems**: the process group. Processes that create their own group escape.
//! - **Other systems**: only the first process.

#[cfg(unix)]
mod children;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(unix))]
mod other;
#[cfg(unix)]
mod unix;

use std::io;
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::Duration;

#[cfg(target_os = "linux")]
pub use children::adopt_orphans;
#[cfg(unix)]
pub use children::raise_descriptor_limit;
#[cfg(target_os = "linux")]
pub use children::reap_orphans;
pub use os::Tree;
#[cfg(not(unix))]
use other as os;
#[cfg(unix)]
use unix as os;

/// Environment variable that marks the processes of a tree. It contains random words separated by colons, starting with
/// the outermost tree.
pub(super) const MARK: &str = "MUTIRAO_RUN";

/// How to end a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGTERM: processes may finish their work. Has no effect on systems without signals.
    Gracefully,
    /// SIGKILL: processes end immediately.
    Kill,
}

/// Process group and adoption of a new tree.
#[cfg(unix)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Placement {
    /// `None`: the first process leads its own group. Otherwise it joins this group. Since the group may contain other
    /// processes, the members of the tree are then signalled one by one, which needs Linux.
    pub group: Option<i32>,
    /// Whether this process adopts orphans of the tree (as a "subreaper") and starts no other trees. All its
    /// descendants then belong to the tree. Needs Linux.
    pub adopts: bool,
}

/// Adds a new mark to the environment of `command`, after the marks of this process. Returns the new word.
fn mark(command: &mut Command) -> String {
    let word = uuid::Uuid::new_v4().simple().to_string();
    let outer = std::env::var(MARK).unwrap_or_default();
    // This limit is only reached by many nested nodes.
    let outer = if outer.len() < 1024 { outer } else { String::new() };
    command.env(MARK, if outer.is_empty() { word.clone() } else { format!("{outer}:{word}") });
    word
}

/// Waits for the end of a killed process. If the system does not release it soon (for example because of a hanging
/// disk), a thread continues to wait. `known` is called when the exit status is known.
fn reap(mut child: Child, known: impl FnOnce() + Send + 'static) -> Option<ExitStatus> {
    for _ in 0..500 {
        match child.try_wait() {
            Ok(Some(status)) => {
                known();
                return Some(status);
            }
            Ok(None) => std::thread::sleep(Duration::from_millis(2)),
            Err(_) => return None,
        }
    }
    let _ = small_thread("reaper", move || {
        let _ = child.wait();
        known();
    });
    None
}

/// Starts a thread with a small stack.
pub(super) fn small_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.to_owned()).stack_size(128 * 1024).spawn(work).map(drop)
}
