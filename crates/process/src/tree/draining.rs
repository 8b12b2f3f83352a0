//! Decides how long to wait, after a job's first process has exited, for other processes that still read a pipe, as
//! `xz` does in `tee >(xz > out.xz)`. Shells do not wait for such a reader, and stopping it would truncate its file.
//!
//! A leftover server can look like such a reader. So unless the command contains `>(`, a reader is waited for only
//! while the tree is mostly busy, and for [`IDLE_BUDGET`] otherwise. Only Linux shows the pipes of other processes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use mutirao_primitives::time::Time;

use super::members::TreeMembers;

/// How long any process may outlive the first process. A newly started pipe reader needs a moment to become
/// recognisable.
pub(super) const LINGER: Duration = Duration::from_millis(100);

/// How much longer the tree may be idle than busy before the wait for its pipe readers ends.
const IDLE_BUDGET: Duration = Duration::from_secs(5);

/// Tracks the wait for a process tree's remaining pipe readers.
pub(super) struct PipeDrain {
    /// The inode of the job's standard input, which all its processes may have inherited.
    stdin_inode: u64,
    /// Whether the command uses process substitution, `>(`.
    expects_reader: bool,
    /// When the first process exited.
    pub(super) started_at: Time,
    polled_at: Time,
    idle_budget: Duration,
}

impl PipeDrain {
    pub(super) fn new(stdin_inode: u64, expects_reader: bool, now: Time) -> PipeDrain {
        PipeDrain { stdin_inode, expects_reader, started_at: now, polled_at: now, idle_budget: IDLE_BUDGET }
    }

    /// Whether to keep waiting. Call this every few tens of milliseconds.
    pub(super) fn should_wait(&mut self, members: &TreeMembers, now: Time) -> bool {
        if has_reader(&members.ids(), self.stdin_inode) {
            return self.expects_reader || self.has_budget_left(members.is_busy(), now);
        }
        // No process is reading a pipe yet. Wait a little, because on a busy machine the reader may not have had the
        // CPU time to open its pipe.
        now < self.started_at + LINGER
            || self.expects_reader && now < self.started_at + IDLE_BUDGET && members.is_busy()
    }

    /// Updates the idle budget, and returns whether any is left. `is_busy` means that a process is running, or waiting
    /// for a core or a disk.
    fn has_budget_left(&mut self, is_busy: bool, now: Time) -> bool {
        let elapsed = now.since(std::mem::replace(&mut self.polled_at, now));
        self.idle_budget = if is_busy {
            IDLE_BUDGET.min(self.idle_budget + elapsed)
        } else {
            self.idle_budget.saturating_sub(elapsed)
        };
        !self.idle_budget.is_zero()
    }
}

/// Whether one of these processes has as its stdin a pipe that none of them writes to, so that it will reach EOF.
fn has_reader(ids: &[i32], stdin_inode: u64) -> bool {
    let input_of = |id: &i32| {
        let target = fs::read_link(format!("/proc/{id}/fd/0")).ok()?;
        let inode: u64 = target.to_str()?.strip_prefix("pipe:[")?.strip_suffix(']')?.parse().ok()?;
        (inode != stdin_inode).then_some(target)
    };
    let mut pipes = Vec::from_iter(ids.iter().filter_map(input_of));
    for descriptor in ids.iter().flat_map(|id| fs::read_dir(format!("/proc/{id}/fd")).into_iter().flatten().flatten()) {
        if pipes.is_empty() {
            break;
        }
        // The permissions of the link show how the descriptor was opened.
        if descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0)
            && let Ok(target) = fs::read_link(descriptor.path())
        {
            pipes.retain(|pipe| *pipe != target);
        }
    }
    !pipes.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mostly_idle_reader_runs_out_of_time() {
        let seconds_granted = |is_busy: fn(u64) -> bool| {
            let start = mutirao_os::now();
            let mut draining = PipeDrain::new(0, false, start);
            (1..100).take_while(|at| draining.has_budget_left(is_busy(*at), start + Duration::from_secs(*at))).count()
        };
        assert_eq!([|_| true, |_| false, |at| at % 4 == 0].map(seconds_granted), [99, 4, 6]);
    }
}
