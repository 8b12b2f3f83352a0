//! Learns how much memory and how many cores the commands of a batch use, and gives a job more memory after an OOM
//! kill.
//!
//! Memory estimates can delay the start of a job, but are never enforced as limits, and are not persisted. Jobs that
//! declare their memory get no estimate.
//!
//! Estimates change while jobs run, so they are looked up each time rather than allocated. Unlike a declared need, an
//! estimate never rules a worker out: a single job may always run.

use std::collections::BTreeMap;

use mutirao_farm::farm::FarmWorker;
use mutirao_queue::queue::{Job, JobClassId, OomRetry, Queue};
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::ServerId;
use mutirao_wire::cause::Cause;
use mutirao_wire::usage::ResourceUsage;

use crate::Scheduler;
use crate::matching::{JobRequirements, Matcher, Stage};
use crate::reservations::Reservation;
use crate::workloads::Workloads;

/// Memory peaks up to this size are measured imprecisely. They are ignored until a job is OOM-killed, so small jobs
/// incur no overhead.
const NEGLIGIBLE_BYTES: u64 = 32 << 20;

/// The window size, in results. A memory peak is forgotten after one to two windows, so that an outlier does not slow
/// down the whole batch.
const WINDOW: u64 = 32;

/// Per-worker memory ceilings are cleared this many results after the last OOM kill, because other programs may have
/// freed memory since.
const CEILING_LIFETIME: u64 = 256;

/// The observed resource use of one workload. Memory is in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ResourceFootprint {
    results: u64,
    /// The highest memory peaks in the current and previous windows.
    peaks: [u64; 2],
    /// The highest memory peak among the attempts that were OOM-killed since the last result.
    killed_peak: u64,
    /// For each worker with an OOM kill, the estimated total memory that the workload's jobs were using there at the
    /// time. Placement treats it as an upper limit.
    ceilings: BTreeMap<ServerId, u64>,
    results_at_last_kill: u64,
    /// How many slots the jobs should request, if they currently request far too few.
    pub(crate) suggested_slots: Option<u32>,
}

impl ResourceFootprint {
    fn add_result(&mut self, peak: u64) {
        if self.results.is_multiple_of(WINDOW) {
            self.peaks = [0, self.peaks[0]];
        }
        self.results += 1;
        self.peaks[0] = self.peaks[0].max(peak);
        self.killed_peak = 0;
        if self.results == self.results_at_last_kill + CEILING_LIFETIME {
            self.ceilings.clear();
        }
    }

    /// Records an OOM kill. `jobs` is how many jobs were running on the worker, including the victim.
    fn add_kill(&mut self, worker: &ServerId, peak: u64, jobs: u64) {
        self.killed_peak = self.killed_peak.max(peak);
        self.results_at_last_kill = self.results;
        // Estimate the total as the victim's peak times the number of jobs. The kernel kills the largest process, so no
        // other job was using more.
        self.ceilings.insert(worker.clone(), self.killed_peak.saturating_mul(jobs));
    }

    /// The recent peak memory plus a 12.5% margin, or 0 if it is negligible.
    fn estimate(&self) -> u64 {
        let peak = self.peaks[0].max(self.peaks[1]).max(self.killed_peak);
        if peak <= NEGLIGIBLE_BYTES && self.ceilings.is_empty() { 0 } else { peak + peak / 8 }
    }
}

/// The jobs of this class's workload that are running on `worker`.
fn running_on(queue: &Queue, class: JobClassId, worker: &ServerId) -> impl Iterator<Item = JobNumber> {
    queue.running_jobs().filter_map(move |(number, job)| {
        (job.class().workload() == class.workload() && job.running()?.1 == worker).then_some(number)
    })
}

impl Workloads {
    /// Updates the memory estimates from the outcome of a job's running attempt, before the queue records it.
    #[inline]
    pub(crate) fn record_memory_usage(&mut self, queue: &mut Queue, number: JobNumber, outcome: &Outcome) {
        let (Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. }) = outcome else { return };
        let peak =
            ResourceUsage::from_result(result).map(|usage| usage.peak_memory.min(mutirao_wire::needs::MAX_MEMORY));
        if outcome.cause() == Cause::OutOfMemory {
            return self.record_oom_kill(queue, number, peak.unwrap_or(0));
        }
        if let Some(peak) = peak
            && let Some(class) = queue.job(number).map(Job::class)
            && self.is_estimated(queue, class)
        {
            self[class].footprint.add_result(peak);
            self.has_estimates |= peak > NEGLIGIBLE_BYTES;
        }
    }

    fn is_estimated(&self, queue: &Queue, class: JobClassId) -> bool {
        self[class].health.is_batch && queue.classes().needs(class).memory().is_none()
    }

    fn record_oom_kill(&mut self, queue: &mut Queue, number: JobNumber, peak: u64) {
        let Some((job, (_, worker))) = queue.job(number).zip(queue.running_attempt(number)) else { return };
        let is_estimated = peak > 0 && self.is_estimated(queue, job.class());
        if is_estimated {
            self[job.class()].footprint.add_kill(worker, peak, running_on(queue, job.class(), worker).count() as u64);
        }
        self.has_estimates = true;
        // Decide whether the retry gets a worker to itself. That leaves the other slots idle, so after the first kill
        // only raise the job's memory estimate, provided that it has one and has attempts to spare.
        let is_exclusive = !is_estimated || job.oom_retry().is_some() || job.attempts_left() <= 1;
        let bytes = (peak + peak / 2).max(job.oom_retry().map_or(0, |retry| retry.bytes));
        queue.update_history(number, |history| history.oom_retry = Some(OomRetry { bytes, is_exclusive }));
    }
}

impl Scheduler {
    /// Records that jobs of this class could use `slots` slots. Only the first suggestion is kept, so that the user is
    /// notified once.
    pub fn suggest_slots(&mut self, queue: &Queue, class: JobClassId, slots: u32) {
        if slots >= 2 * queue.classes().needs(class).slots() {
            self.constraints.workloads[class].footprint.suggested_slots.get_or_insert(slots);
        }
    }
}

impl Matcher<'_> {
    /// Returns `number` if placing the job needs a check against memory estimates. That is so if any estimates exist,
    /// and the job has an estimate or declares its memory.
    #[inline]
    pub(crate) fn if_estimated(&self, number: JobNumber) -> Option<JobNumber> {
        let is_declared =
            || self.queue.job(number).is_some_and(|job| self.queue.classes().needs(job.class()).memory().is_some());
        (self.workloads.has_estimates && (self.memory_estimate(number) > 0 || is_declared())).then_some(number)
    }

    /// The estimated memory use, in bytes, of a job that declares none. 0 if unknown or negligible.
    #[inline]
    pub(crate) fn memory_estimate(&self, number: JobNumber) -> u64 {
        if !self.workloads.has_estimates {
            return 0;
        }
        let Some(job) = self.queue.job(number).filter(|job| self.queue.classes().needs(job.class()).memory().is_none())
        else {
            return 0;
        };
        self.workloads[job.class()].footprint.estimate().max(job.oom_retry().map_or(0, |retry| retry.bytes))
    }

    /// The total bytes at which jobs of this class ran out of memory on `worker`, if one was killed there recently.
    fn memory_ceiling(&self, class: JobClassId, worker: &ServerId) -> Option<u64> {
        self.workloads[class].footprint.ceilings.get(worker).copied()
    }

    /// Whether starting the next job of a class would exceed the total memory at which such jobs were last OOM-killed
    /// on this worker. For a lender's worker, no other memory information is available.
    pub(crate) fn would_exceed_ceiling(&self, class: JobClassId, worker: &ServerId) -> bool {
        self.memory_ceiling(class, worker).is_some_and(|ceiling| {
            let jobs =
                Vec::from_iter(running_on(self.queue, class, worker).chain(self.queue.ready().most_urgent(class, 1)));
            jobs.len() > 1 && jobs.iter().map(|job| self.memory_estimate(*job)).fold(0, u64::saturating_add) > ceiling
        })
    }

    /// Whether a job's memory fits on a worker alongside its running jobs and these reservations.
    pub(crate) fn has_memory_for(
        &self,
        worker: &FarmWorker,
        required: &JobRequirements<'_>,
        reservations: &[&Reservation],
    ) -> bool {
        let Some((job, resources)) = required.estimated.zip(worker.resources()) else { return true };
        let computing = worker.computing().filter_map(|attempt| self.queue.number(&attempt.job_id));
        let mut estimated = computing.map(|job| self.memory_estimate(job)).fold(0, u64::saturating_add);
        let mut declared: u64 = worker.allocations().filter_map(|(_, needs)| needs.memory()).sum();
        for reservation in reservations {
            estimated = estimated.saturating_add(self.memory_estimate(reservation.job));
            declared += reservation.needs.memory().unwrap_or(0);
        }
        let own = match required.needs.memory() {
            // If all jobs declare their memory, the ordinary check of free resources is enough.
            Some(_) if estimated == 0 => return true,
            Some(bytes) => bytes,
            None => self.memory_estimate(job),
        };
        // The ceiling is the total memory at which jobs were last OOM-killed on this worker. Use at least a quarter of
        // the worker's memory, because a small job's failure may have been mistaken for an OOM kill.
        let ceiling = self.queue.job(job).and_then(|job| self.memory_ceiling(job.class(), worker.id()));
        let ceiling = ceiling.unwrap_or(u64::MAX).clamp(resources.memory / 4, resources.memory);
        let taken = estimated.saturating_add(declared);
        (taken == 0 || taken.saturating_add(own) <= ceiling) && !self.should_wait_for_larger(worker, required)
    }

    /// Whether an OOM-killed job needs more memory than this worker has, and a worker with at least a quarter more
    /// could take it.
    pub(crate) fn should_wait_for_larger(&self, worker: &FarmWorker, required: &JobRequirements<'_>) -> bool {
        let Some((job, resources)) = required.estimated.zip(worker.resources()) else { return false };
        let is_larger =
            |other: &FarmWorker| other.resources().is_some_and(|other| other.memory / 5 * 4 > resources.memory);
        self.memory_estimate(job) > resources.memory
            && self.queue.job(job).and_then(Job::oom_retry).is_some()
            && self.farm.workers().any(|other| is_larger(other) && self.reaches(Stage::Eligible, other, required))
    }
}
