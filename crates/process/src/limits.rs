//! What the limits of this process on open files, processes and threads allow it to run.
//!
//! Windows has no such limits. The limit on processes is shared with the user's other programs and with whatever a
//! command starts, so it can be reached even with few commands. Callers must handle that too.
//!
//! A worker's slots are capped by these limits. A job that still exceeds them is handed back, so that masters of every
//! release leave the attempt uncounted.

use std::io;

/// The open files that a node needs without any command, and those that each command adds: its pipes, the socket of its
/// watchdog, and the transfer of its files.
const OPEN_FILES: Demand = Demand { base: 64, per_command: 8 };

/// The same for processes and threads. `base` leaves room for a master and a client of the same user.
const PROCESSES: Demand = Demand { base: 48, per_command: 6 };

struct Demand {
    base: u64,
    per_command: u64,
}

/// The number of commands that a limit allows at a time.
#[derive(Debug, PartialEq, Eq)]
pub struct Capacity {
    /// At least 1.
    pub commands: u64,
    /// A sentence that names the limit, and the value that would be enough.
    pub advice: String,
}

impl Demand {
    fn capacity(&self, wanted: u64, limit: Option<u64>, what: &str) -> Option<Capacity> {
        let limit = limit?;
        let commands = (limit.saturating_sub(self.base) / self.per_command).max(1);
        let needed = self.base + self.per_command * wanted;
        let advice = format!("the limit on {what} is {limit}; raise it to {needed}");
        (commands < wanted).then_some(Capacity { commands, advice })
    }
}

/// The tightest limit that does not allow `wanted` commands at a time. `None` if all limits allow them.
pub fn capacity_below(wanted: u64) -> Option<Capacity> {
    let [open_files, processes] = resource_limits();
    let capacities = [
        OPEN_FILES.capacity(wanted, open_files, "open files (`ulimit -Hn`)"),
        PROCESSES.capacity(wanted, processes, "processes (`ulimit -u`)"),
        PROCESSES.capacity(wanted, crate::cgroup::task_limit(), "processes (the cgroup's pids.max)"),
    ];
    capacities.into_iter().flatten().min_by_key(|capacity| capacity.commands)
}

/// The limits on open files and on processes. For files it is the hard limit, because a node raises its own soft limit.
/// Raising the soft limit on processes would not help: commands must inherit the original one, and the node's threads
/// count against that too.
#[cfg(unix)]
fn resource_limits() -> [Option<u64>; 2] {
    use rustix::process::{Resource, getrlimit, getuid};
    let processes = if getuid().is_root() { None } else { getrlimit(Resource::Nproc).current };
    [getrlimit(Resource::Nofile).maximum, processes]
}

#[cfg(not(unix))]
fn resource_limits() -> [Option<u64>; 2] {
    [None; 2]
}

/// Whether a pipe, thread or process could not be created because of a limit. Not for errors of sockets, on which
/// `EAGAIN` means a timeout.
pub fn is_exhaustion(error: &io::Error) -> bool {
    #[cfg(unix)]
    {
        use rustix::io::Errno;
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::AGAIN))
    }
    #[cfg(not(unix))]
    {
        error.kind() == io::ErrorKind::OutOfMemory
    }
}

/// The message for a job that is returned because of this error. The first one is also logged.
pub fn explain_exhaustion(error: &io::Error) -> String {
    let text = format!(
        "the worker has run out of open files or processes: {error}; raise `ulimit -n` and `ulimit -u`, or lower --slots"
    );
    #[cfg(unix)]
    {
        static WARNING: std::sync::Once = std::sync::Once::new();
        WARNING.call_once(|| log::warn!("{text}. Jobs that cannot start are queued again"));
    }
    text
}

/// Checks that the open files and threads for starting a command are available right now. This explains a failure whose
/// error has lost its type.
///
/// # Errors
/// The error of the system, for which [`is_exhaustion`] is true.
pub fn probe() -> io::Result<()> {
    let outcome = std::thread::scope(|scope| {
        let _pipes = (0..OPEN_FILES.per_command).map(|_| crate::tree::pipe()).collect::<io::Result<Vec<_>>>()?;
        // The threads exist together, because each waits until `_alive` is dropped.
        let (_alive, ended) = crossbeam_channel::bounded::<()>(0);
        for _ in 0..PROCESSES.per_command {
            let ended = ended.clone();
            std::thread::Builder::new().spawn_scoped(scope, move || ended.recv())?;
        }
        Ok(())
    });
    outcome.or_else(|error| if is_exhaustion(&error) { Err(error) } else { Ok(()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advised_limit_is_enough_and_one_command_always_runs() {
        let capacity = |limit| OPEN_FILES.capacity(100, limit, "files");
        let advice = "the limit on files is 128; raise it to 864".to_owned();
        assert_eq!(capacity(Some(128)), Some(Capacity { commands: 8, advice }));
        let commands = [Some(0), Some(863), Some(864), None].map(|limit| capacity(limit).map(|it| it.commands));
        assert_eq!(commands, [Some(1), Some(99), None, None]);
    }
}
