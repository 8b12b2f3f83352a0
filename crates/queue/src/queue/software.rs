//! Caches what the node has learned about the software available for a workload, until its next run. Nothing is
//! persisted.

use mutirao_sorted::SortedSet;
use mutirao_state_machine::JobNumber;

use super::job_classes::JobClassId;
use super::state_machine::Queue;

/// The known software constraints of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SoftwareInfo {
    /// The versions of `python3` last seen on this master's own workers.
    pub local_pythons: SortedSet<String>,
    /// Messages about lenders that cannot run the jobs. Lenders report this only while jobs are waiting, but the user
    /// may ask later.
    pub notes: SortedSet<String>,
}

impl Queue {
    /// The software information of a job class that is in use.
    pub fn software(&self, class: JobClassId) -> &SoftwareInfo {
        &self.classes.placement(class).software
    }

    pub fn software_mut(&mut self, class: JobClassId) -> &mut SoftwareInfo {
        &mut self.classes.placement_mut(class).software
    }

    /// The most urgent waiting job of each job class.
    pub fn heads(&self) -> impl Iterator<Item = (JobClassId, JobNumber)> {
        self.ready_queues.heads()
    }
}
