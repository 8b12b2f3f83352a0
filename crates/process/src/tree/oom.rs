//! Decides whether the OOM killer may have hit a tree.
//!
//! The kernel tells ordinary users how many processes it has killed, but not which, and a shell can hide the exit status.
//! So a tree is a suspect if one of its processes has ended between two samples between which that number has risen.

/// What a sample records about a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Vitals {
    pub(super) id: i32,
    /// The page faults of the children that it has reaped. They reveal a child that lived only between two samples.
    pub(super) child_faults: u64,
    pub(super) is_dying: bool,
}

/// Follows one tree. A number of kills is `None` where the system does not count them.
#[derive(Default)]
pub(super) struct OomWatch {
    /// The number of kills just before the last sample.
    kills: Option<u64>,
    processes: Vec<Vitals>,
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

    /// Notes that the guard itself has reaped a process.
    pub(super) fn reaped(&mut self) {
        self.has_reaped = true;
    }

    /// Takes a sample, with the numbers of kills before and after it. A kill in between counts for both intervals.
    pub(super) fn sample(&mut self, kills_before: Option<u64>, processes: Vec<Vitals>, kills_after: Option<u64>) {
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

    /// The verdict, once the last process has ended.
    pub(super) fn is_suspect(&self, kills: Option<u64>) -> bool {
        self.is_suspect || self.has_new_kills(kills)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_a_suspect_only_if_it_loses_a_process_at_the_time_of_a_kill() {
        let [shell, child, new] = [1, 2, 3].map(|id| Vitals { id, child_faults: 0, is_dying: false });
        for (processes, has_lost_one) in [
            (vec![shell, child], false),
            (vec![shell, child, new], false),
            (vec![shell], true),
            (vec![shell, Vitals { is_dying: true, ..child }], true),
            (vec![shell, Vitals { child_faults: 9, ..child }], true),
            (vec![shell, child, Vitals { child_faults: 9, ..new }], true),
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
