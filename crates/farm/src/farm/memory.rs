//! Memory-aware placement: delays a job until its estimated memory fits alongside the other jobs on a worker.
//!
//! Estimates change while jobs run, so they are looked up each time rather than allocated. Unlike a declared need, an
//! estimate never rules a worker out: a single job may always run.

use super::needs::{JobRequirements, JobReservation};
use super::state_machine::Farm;
use super::worker::FarmWorker;

impl Farm {
    /// Whether a job's memory fits on a worker alongside its running jobs and these reservations.
    pub(super) fn has_memory_for<'a>(
        &self,
        worker: &FarmWorker,
        demand: &JobRequirements<'_>,
        reservations: impl Iterator<Item = &'a JobReservation>,
    ) -> bool {
        let Some(((job, estimates), resources)) = demand.estimates.zip(worker.resources()) else { return true };
        let computing = worker.running.iter().filter(|(attempt, _)| !worker.is_uploading(attempt));
        let of_running = computing.map(|(attempt, _)| estimates.for_attempt(attempt));
        let mut estimated = of_running.fold(0, u64::saturating_add);
        let mut declared: u64 = worker.allocations().filter_map(|(_, needs)| needs.memory()).sum();
        for reservation in reservations {
            estimated = estimated.saturating_add(estimates.for_job(reservation.job));
            declared += reservation.needs.memory().unwrap_or(0);
        }
        let own = match demand.needs.memory() {
            // If all jobs declare their memory, the ordinary check of free resources is enough.
            Some(_) if estimated == 0 => return true,
            Some(bytes) => bytes,
            None => estimates.for_job(job),
        };
        // A small job may only have been suspected of running out of memory, so its ceiling must not leave most of the
        // memory unused.
        let ceiling =
            estimates.ceiling(job, &worker.id).unwrap_or(u64::MAX).clamp(resources.memory / 4, resources.memory);
        let taken = estimated.saturating_add(declared);
        (taken == 0 || taken.saturating_add(own) <= ceiling) && !self.should_wait_for_larger(worker, demand)
    }

    /// Whether an OOM-killed job needs more memory than this worker has, and a worker with at least a quarter more
    /// could take it.
    pub(super) fn should_wait_for_larger(&self, worker: &FarmWorker, demand: &JobRequirements<'_>) -> bool {
        let Some(((job, estimates), resources)) = demand.estimates.zip(worker.resources()) else { return false };
        let is_larger =
            |other: &FarmWorker| other.resources().is_some_and(|other| other.memory / 5 * 4 > resources.memory);
        estimates.for_job(job) > resources.memory
            && estimates.is_oom_retry(job)
            && self.workers.values().any(|other| is_larger(other) && other.could_take(demand))
    }

    /// Whether some worker could start the job now, were it not for the memory estimates.
    pub fn lacks_memory(&self, demand: &JobRequirements<'_>) -> bool {
        let mut free = self
            .workers
            .values()
            .filter(|worker| worker.could_take(demand) && worker.free_resources().fits(demand.needs));
        demand.estimates.is_some() && free.any(|worker| !self.has_memory_for(worker, demand, std::iter::empty()))
    }
}
