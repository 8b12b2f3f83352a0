//! Tracks successful jobs whose outputs are missing from the file store. The event loop detects them, and does so again
//! after each restart.

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{JobId, JobStatus, JobView, SetName};

use super::state_machine::Queue;

impl Queue {
    /// Iterates over the successful jobs that have a file set, starting after job `after`.
    pub fn jobs_with_outputs(
        &self,
        after: Option<JobNumber>,
        now: Time,
    ) -> impl Iterator<Item = (JobNumber, SetName, JobView)> {
        let jobs = self.table.iter_after(after, Some(JobStatus::Ok));
        jobs.filter_map(move |(number, job)| {
            Some((number, job.options()?.files.clone()?, self.view(number, now, true)?))
        })
    }

    /// Records that a job's outputs are missing from the file store.
    pub fn mark_outputs_lost(&mut self, job: &JobId) {
        let Some(number) = self.number(job) else { return };
        let Some(job) = self.table.get(number) else { return };
        if self.batches.lost.insert(number) {
            if let Some(batch) = job.batch().and_then(|name| self.batches.all.get_mut(name)) {
                batch.gaps.lost += 1;
            }
            self.invalidate_outputs(number);
        }
    }

    /// The number of retained jobs whose outputs are lost, not counting displaced jobs.
    pub fn lost_outputs(&self) -> u64 {
        let jobs = self.batches.lost.iter().filter_map(|number| self.table.get(*number));
        jobs.filter(|job| job.displaced_from().is_none()).count() as u64
    }
}
