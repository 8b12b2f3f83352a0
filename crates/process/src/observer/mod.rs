//! The observer, which reports what a process tree reads, lists, misses and writes. It needs Linux on x86-64 or ARM64,
//! and no privileges or namespaces.
//!
//! ```text
//!   tracer     stops the tree at each system call that takes a path;  calls: what each of them does
//!   recorder   resolves the paths, and builds the report;  ignored: the paths that it leaves out
//!   imports    tells Python's listings for an import from a script's own
//! ```
//!
//! A seccomp filter selects the calls, and the watchdog reads their arguments with ptrace. Computing, reading and writing
//! therefore cost nothing. Seccomp notifications would be slightly faster, but a signal can make a notified call fail with
//! `EINTR`, which programs mistake for a missing file. In a sandbox, whose broker gets those notifications anyway, the
//! broker calls the recorder.
//!
//! A call is seen before the kernel runs it, and its outcome is not. The recorder looks at the path itself, once, and
//! looks again at the end if the tree has written to it.

#[cfg(unix)]
#[cfg_attr(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")), path = "linux/mod.rs")]
pub(crate) mod system;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::SystemTime;

use mutirao_primitives::observation::{Observation, Surroundings};
use serde::{Deserialize, Serialize};
#[cfg(unix)]
pub(crate) use system::Observer;

/// What to observe. All paths are UTF-8, and are those that the tree sees, without symlinks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ObserverSpec {
    /// The job's private directory, whose paths are reported as [`Observation::inside`].
    pub root: Option<PathBuf>,
    /// The directories whose paths are left out, besides the system's: the job's software, and the worker's own files.
    pub ignored: Vec<PathBuf>,
    /// The tree is killed before it appends to or edits a file that had changed at or after this time.
    pub guards_since: Option<SystemTime>,
    /// What each report says about its paths. The observer adds the directories.
    pub surroundings: Surroundings,
}

/// What the observer of a tree has found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ObserverFindings {
    pub observation: Observation,
    /// The escaped path for whose edit the tree was killed. See [`ObserverSpec::guards_since`].
    pub repeated_edit: Option<String>,
    /// What the tree has tried that does not work under the observer.
    pub obstacle: Option<Obstacle>,
}

/// Something that a traced process cannot do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// This program has tried to trace a process, as debuggers and LeakSanitizer do.
    Tracing(String),
    /// This setuid program has run without its privileges, and has failed.
    Privileges(String),
}

/// Why this program cannot observe commands outside a sandbox. The first call finds that out by trying.
pub fn unavailable_reason() -> Option<&'static str> {
    static PROBED: LazyLock<Option<String>> = LazyLock::new(|| probe().err().map(|error| error.to_string()));
    PROBED.as_deref()
}

#[cfg(unix)]
fn probe() -> std::io::Result<()> {
    use std::io::{Error, ErrorKind};

    use crate::tree::{ProcessTree, TreeOptions};

    // The observer is attached first, so the program need not exist.
    let command = std::process::Command::new("/proc/self/none");
    let options = TreeOptions::with_grace(std::time::Duration::ZERO);
    let spec = ObserverSpec::default();
    let (_tree, waiter) = ProcessTree::spawn_with(None, None, Some(&spec), &command, [None, None, None], options)?;
    match waiter.wait() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(Error::other("the process that observes it has exited unexpectedly")),
    }
}

#[cfg(not(unix))]
fn probe() -> std::io::Result<()> {
    Err(std::io::Error::other("only Linux has the observer"))
}
