//! Stores what the scheduling policies have learned about each workload, such as its memory use and its failures. The
//! table mirrors the queue's table of workloads, and is indexed by any job class of a workload.

use std::ops::{Index, IndexMut};

use mutirao_queue::queue::{JobClassId, WorkloadId};
use mutirao_wire::time::Time;

use crate::datasets::MissingDatasets;
use crate::memory::ResourceFootprint;
use crate::slow_links::UploadStats;
use crate::software::SoftwareInfo;
use crate::time_left::RecentDurations;
use crate::worker_health::WorkerHealth;

/// What the policies have learned about one workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkloadStats {
    pub(crate) health: WorkerHealth,
    pub(crate) uploads: UploadStats,
    pub(crate) missing_datasets: MissingDatasets,
    pub(crate) footprint: ResourceFootprint,
    pub(crate) durations: RecentDurations,
    pub(crate) latest_durations: crate::successors::LatestDurations,
    pub(crate) software: SoftwareInfo,
    /// How many jobs have succeeded as sandboxed guests since the workload was last idle.
    pub(crate) done_by_guests: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Workloads {
    stats: Vec<WorkloadStats>,
    /// Empty statistics, which are returned for a workload that the queue has created since the last `Scheduler::sync`.
    empty: WorkloadStats,
    /// Whether any job has had a memory estimate since the queue was last empty.
    pub(crate) has_estimates: bool,
}

impl Workloads {
    #[inline]
    pub(crate) fn get(&self, workload: WorkloadId) -> &WorkloadStats {
        self.stats.get(workload.index()).unwrap_or(&self.empty)
    }

    #[inline]
    fn get_mut(&mut self, workload: WorkloadId) -> &mut WorkloadStats {
        if self.stats.len() <= workload.index() {
            self.stats.resize_with(workload.index() + 1, WorkloadStats::default);
        }
        &mut self.stats[workload.index()]
    }

    pub(crate) fn create(&mut self, workload: WorkloadId, has_batch: bool, is_command: bool) {
        self.get_mut(workload).health = WorkerHealth::new(has_batch, is_command);
    }

    pub(crate) fn remove(&mut self, workload: WorkloadId, is_last: bool) {
        *self.get_mut(workload) = WorkloadStats::default();
        if is_last {
            self.stats.truncate(1);
            self.stats.shrink_to_fit();
            self.has_estimates = false;
        }
    }

    /// Records a new job. If the workload was idle, forgets the statistics that may be outdated by now. `unfinished`
    /// includes the new job.
    pub(crate) fn on_job_added(&mut self, workload: WorkloadId, unfinished: u64, now: Time) {
        let stats = self.get_mut(workload);
        if stats.health.on_job_added(unfinished, now) {
            *stats = WorkloadStats { health: std::mem::take(&mut stats.health), ..WorkloadStats::default() };
        } else if unfinished == 1 {
            stats.done_by_guests = 0;
            stats.uploads = UploadStats::default();
            stats.software = SoftwareInfo::default();
        }
    }
}

impl Index<JobClassId> for Workloads {
    type Output = WorkloadStats;

    #[inline]
    fn index(&self, class: JobClassId) -> &WorkloadStats {
        self.get(class.workload())
    }
}

impl IndexMut<JobClassId> for Workloads {
    #[inline]
    fn index_mut(&mut self, class: JobClassId) -> &mut WorkloadStats {
        self.get_mut(class.workload())
    }
}
