//! Delays a job whose estimated memory does not fit on a worker beside that of the other jobs there.
//!
//! Estimates change while jobs run, so they are looked up and not booked. Unlike a declared need, an estimate never makes
//! a job unfit: one job may always run.

use super::needs::{Demand, Hold};
use super::state_machine::Farm;
use super::worker::Worker;

impl Farm {
    /// Whether a job's memory fits beside what runs on a worker, and what these `holds` keep there.
    pub(super) fn has_memory_for<'a>(
        &self,
        worker: &Worker,
        demand: &Demand<'_>,
        holds: impl Iterator<Item = &'a Hold>,
    ) -> bool {
        let Some(((job, estimates), stock)) = demand.estimates.zip(worker.stock()) else { return true };
        let computing = worker.running.iter().filter(|(attempt, _)| !worker.is_delivering(attempt));
        let of_running = computing.map(|(attempt, _)| estimates.of_attempt(attempt));
        let mut estimated = of_running.fold(0, u64::saturating_add);
        let mut declared: u64 = worker.booked().filter_map(|(_, needs)| needs.memory()).sum();
        for hold in holds {
            estimated = estimated.saturating_add(estimates.of_job(hold.job));
            declared += hold.needs.memory().unwrap_or(0);
        }
        let own = match demand.needs.memory() {
            // Among jobs that all declare their memory, the worker's room decides.
            Some(_) if estimated == 0 => return true,
            Some(bytes) => bytes,
            None => estimates.of_job(job),
        };
        // A small job may have been a mere suspect, so its ceiling must not leave most of the memory unused.
        let ceiling = estimates.ceiling(job, &worker.id).unwrap_or(u64::MAX).clamp(stock.memory / 4, stock.memory);
        let taken = estimated.saturating_add(declared);
        (taken == 0 || taken.saturating_add(own) <= ceiling) && !self.awaits_larger(worker, demand)
    }

    /// Whether a job that was killed has outgrown this worker, and one with at least a quarter more could take it.
    pub(super) fn awaits_larger(&self, worker: &Worker, demand: &Demand<'_>) -> bool {
        let Some(((job, estimates), stock)) = demand.estimates.zip(worker.stock()) else { return false };
        let is_larger = |other: &Worker| other.stock().is_some_and(|other| other.memory / 5 * 4 > stock.memory);
        estimates.of_job(job) > stock.memory
            && estimates.is_retry(job)
            && self.workers.values().any(|other| is_larger(other) && other.could_take(demand))
    }

    /// Whether only the estimates keep a job from a worker.
    pub fn lacks_memory(&self, demand: &Demand<'_>) -> bool {
        let mut free =
            self.workers.values().filter(|worker| worker.could_take(demand) && worker.room().fits(demand.needs));
        demand.estimates.is_some() && free.any(|worker| !self.has_memory_for(worker, demand, std::iter::empty()))
    }
}
