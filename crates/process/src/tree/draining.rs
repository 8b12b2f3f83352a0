//! Decides how long a job's tree may outlive its first process because it still reads a pipe, as `xz` does in
//! `tee >(xz > out.xz)`. Shells do not wait for such a reader, and stopping it would truncate its file.
//!
//! A server that was left behind can look the same. So unless the command itself has `>(`, a reader is waited for only
//! while the tree mostly computes, and for [`PATIENCE`] otherwise. Only Linux shows the pipes of other processes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use mutirao_wire::time::Time;

use super::members::Members;

/// How long any process may outlive the first one. A reader that was just started needs a moment to show as one.
pub(super) const LINGER: Duration = Duration::from_millis(100);

/// How much longer the tree may sleep than it has computed.
const PATIENCE: Duration = Duration::from_secs(5);

/// The wait for the readers of one tree.
pub(super) struct Draining {
    /// The inode of the job's standard input, which all its processes may have inherited.
    own_input: u64,
    /// Whether the command has `>(`.
    expects_reader: bool,
    /// When the first process ended.
    pub(super) began: Time,
    looked_at: Time,
    left: Duration,
}

impl Draining {
    pub(super) fn new(own_input: u64, expects_reader: bool, now: Time) -> Draining {
        Draining { own_input, expects_reader, began: now, looked_at: now, left: PATIENCE }
    }

    /// Whether to keep waiting. Ask again every few hundredths of a second.
    pub(super) fn goes_on(&mut self, members: &Members, now: Time) -> bool {
        if has_reader(&members.ids(), self.own_input) {
            return self.expects_reader || self.has_patience(members.is_busy(), now);
        }
        // On a busy machine, the reader may still be waiting for a core to open its pipe.
        now < self.began + LINGER || self.expects_reader && now < self.began + PATIENCE && members.is_busy()
    }

    /// `is_busy`: a process of the tree runs, or waits for a core or a disk.
    fn has_patience(&mut self, is_busy: bool, now: Time) -> bool {
        let passed = now.since(std::mem::replace(&mut self.looked_at, now));
        self.left = if is_busy { PATIENCE.min(self.left + passed) } else { self.left.saturating_sub(passed) };
        !self.left.is_zero()
    }
}

/// Whether the standard input of one of these processes is a pipe to which none of them writes, so that it has an end.
fn has_reader(ids: &[i32], own_input: u64) -> bool {
    let input_of = |id: &i32| {
        let target = fs::read_link(format!("/proc/{id}/fd/0")).ok()?;
        let inode: u64 = target.to_str()?.strip_prefix("pipe:[")?.strip_suffix(']')?.parse().ok()?;
        (inode != own_input).then_some(target)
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
    fn a_reader_that_computes_has_no_limit_and_one_that_mostly_sleeps_has() {
        let seconds_granted = |is_busy: fn(u64) -> bool| {
            let start = mutirao_os::now();
            let mut draining = Draining::new(0, false, start);
            (1..100).take_while(|at| draining.has_patience(is_busy(*at), start + Duration::from_secs(*at))).count()
        };
        assert_eq!([|_| true, |_| false, |at| at % 4 == 0].map(seconds_granted), [99, 4, 6]);
    }
}
