//! The OK jobs whose outputs are no longer in the store of files. The event loop finds them, also anew after each start.

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{JobId, JobStatus, JobView, SetName};

use super::state_machine::Queue;

impl Queue {
    /// The OK jobs after this number that have a set of files.
    pub fn jobs_with_outputs(
        &self,
        after: Option<JobNumber>,
        now: Time,
    ) -> impl Iterator<Item = (JobNumber, SetName, JobView)> {
        let jobs = self.table.after(after, Some(JobStatus::Ok));
        jobs.filter_map(move |(number, job)| {
            Some((number, job.options()?.files.clone()?, self.view(number, now, true)?))
        })
    }

    /// Notes that the outputs of a job are lost.
    pub fn lose_outputs(&mut self, job: &JobId) {
        let Some(number) = self.number(job) else { return };
        let Some(job) = self.table.get(number) else { return };
        if self.batches.lost.insert(number) {
            if let Some(batch) = job.batch().and_then(|name| self.batches.all.get_mut(name)) {
                batch.gaps.lost += 1;
            }
            self.disturb(number);
        }
    }

    /// How many of the kept jobs have lost their outputs. Nobody misses those of displaced jobs.
    pub fn lost_outputs(&self) -> u64 {
        let jobs = self.batches.lost.iter().filter_map(|number| self.table.get(*number));
        jobs.filter(|job| job.displaced_from().is_none()).count() as u64
    }
}
