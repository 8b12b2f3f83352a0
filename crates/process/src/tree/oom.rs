//! Decides whether the OOM killer may have killed a process of a command's process tree.
//!
//! The kernel tells unprivileged users how many processes it has killed, but not which, and a shell can hide the exit
//! status. A tree is therefore suspected if one of its processes exited during a sampling interval in which the kill
//! count rose.

/// The state of one process in a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessSample {
    pub(super) id: i32,
    /// The page faults of the process's reaped children. They reveal a child that started and exited between two
    /// samples.
    pub(super) child_faults: u64,
    pub(super) is_dying: bool,
}

/// Watches one tree for OOM kills. Kill counts are `None` on systems that do not provide them.
#[derive(Default)]
pub(super) struct OomWatch {
    /// The OOM kill count just before the last sample.
    kills: Option<u64>,
    processes: Vec<ProcessSample>,
    has_reaped: bool,
    is_suspect: bool,
}

impl OomWatch {
    pub(super) fn new(kills: Option<u64>) -> OomWatch {
        OomWatch { kills, ..OomWatch::default() }
    }

    pub(super) fn has_new_kills(&self, kills: Option<u64>) -> bool {
        kills != self.kills
    }

    /// Notes that the watchdog itself has reaped a process.
    pub(super) fn on_reap(&mut self) {
        self.has_reaped = true;
    }

    /// Records a sample, with the OOM kill counts read before and after it. A kill in between counts for both adjacent
    /// intervals.
    pub(super) fn sample(
        &mut self,
        kills_before: Option<u64>,
        processes: Vec<ProcessSample>,
        kills_after: Option<u64>,
    ) {
        if self.has_new_kills(kills_after) {
            let mut changed = processes.iter().filter(|process| !self.processes.contains(process));
            self.is_suspect |= self.has_reaped
                || changed.any(|process| process.is_dying || process.child_faults > 0)
                || self.processes.iter().any(|process| !processes.contains(process));
        }
        self.kills = kills_before;
        self.processes = processes;
        self.has_reaped = false;
    }

    /// Whether the OOM killer may have hit the tree. Call it after the last process has exited.
    pub(super) fn is_suspect(&self, kills: Option<u64>) -> bool {
        self.is_suspect || self.has_new_kills(kills)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_a_suspect_only_if_it_loses_a_process_at_the_time_of_a_kill() {
        let [shell, child, new] = [1, 2, 3].map(|id| ProcessSample { id, child_faults: 0, is_dying: false });
        for (processes, has_lost_one) in [
            (vec![shell, child], false),
            (vec![shell, child, new], false),
            (vec![shell], true),
            (vec![shell, ProcessSample { is_dying: true, ..child }], true),
            (vec![shell, ProcessSample { child_faults: 9, ..child }], true),
            (vec![shell, child, ProcessSample { child_faults: 9, ..new }], true),
        ] {
            for kills in [0, 1] {
                let mut watch = OomWatch::new(Some(0));
                watch.sample(Some(0), vec![shell, child], Some(0));
                watch.sample(Some(kills), processes.clone(), Some(kills));
                assert_eq!(watch.is_suspect(Some(kills)), has_lost_one && kills > 0, "{processes:?}");
                assert!(watch.is_suspect(Some(kills + 1)));
            }
        }
    }
}
