//! Learns how much memory and how many cores the commands of a batch use, and gives a job more memory after an OOM
//! kill.
//!
//! Memory estimates can delay the start of a job, but are never enforced as limits, and are not persisted. Jobs that
//! declare their memory get no estimate.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::MemoryEstimates;
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{Attempt, JobStatus, ServerId};

use super::job::Job;
use super::job_classes::JobClassId;
use super::state_machine::Queue;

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
pub(super) struct ResourceFootprint {
    results: u64,
    /// The highest memory peaks in the current and previous windows.
    peaks: [u64; 2],
    /// The highest memory peak among the attempts that were OOM-killed since the last result.
    killed_peak: u64,
    /// For each worker with an OOM kill, a total amount of memory that the workload's jobs failed to get there.
    ceilings: SortedMap<ServerId, u64>,
    results_at_last_kill: u64,
    suggested_slots: Option<u32>,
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
        // The kernel kills the largest process, so no other job was using more memory than the victim.
        self.ceilings.insert(worker.clone(), self.killed_peak.saturating_mul(jobs));
    }

    /// The recent peak memory plus a 12.5% margin, or 0 if it is negligible.
    fn estimate(&self) -> u64 {
        let peak = self.peaks[0].max(self.peaks[1]).max(self.killed_peak);
        if peak <= NEGLIGIBLE_BYTES && self.ceilings.is_empty() { 0 } else { peak + peak / 8 }
    }
}

/// The resources to reserve for a job's next attempt after an OOM kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct OomRetry {
    bytes: u64,
    pub(super) is_exclusive: bool,
}

impl Job {
    pub(super) fn oom_retry(&self) -> Option<OomRetry> {
        self.retry_history()?.oom_retry
    }
}

impl MemoryEstimates for Queue {
    fn for_attempt(&self, attempt: &Attempt) -> u64 {
        self.number(&attempt.job_id).map_or(0, |number| self.memory_estimate(number))
    }

    fn for_job(&self, job: JobNumber) -> u64 {
        self.memory_estimate(job)
    }

    fn ceiling(&self, job: JobNumber, worker: &ServerId) -> Option<u64> {
        self.memory_ceiling(self.table.get(job)?.class, worker)
    }

    fn is_oom_retry(&self, job: JobNumber) -> bool {
        self.table.get(job).and_then(Job::oom_retry).is_some()
    }
}

impl Queue {
    /// Updates the memory estimates from an attempt's outcome. Call it before the outcome is recorded.
    #[inline]
    pub(super) fn record_memory_usage(
        &mut self,
        number: JobNumber,
        worker: &ServerId,
        outcome: &Outcome,
        cause: Cause,
    ) {
        let (Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. }) = outcome else { return };
        let peak =
            ResourceUsage::from_result(result).map(|usage| usage.peak_memory.min(mutirao_wire::needs::MAX_MEMORY));
        if cause == Cause::OutOfMemory {
            return self.record_oom_kill(number, worker, peak.unwrap_or(0));
        }
        if let Some(peak) = peak
            && let Some(class) = self.table.get(number).map(|job| job.class)
            && self.is_estimated(class)
        {
            self.classes.placement_mut(class).footprint.add_result(peak);
            self.classes.has_estimates |= peak > NEGLIGIBLE_BYTES;
        }
    }

    fn is_estimated(&self, class: JobClassId) -> bool {
        self.classes.placement(class).is_batch && self.needs_of(class).memory().is_none()
    }

    fn record_oom_kill(&mut self, number: JobNumber, worker: &ServerId, peak: u64) {
        let Some(class) = self.table.get(number).map(|job| job.class) else { return };
        let is_estimated = peak > 0 && self.is_estimated(class);
        if is_estimated {
            let jobs = self.running_on(class, worker).count() as u64;
            self.classes.placement_mut(class).footprint.add_kill(worker, peak, jobs);
        }
        self.classes.has_estimates = true;
        self.table.change(number, |job| {
            let earlier = job.oom_retry();
            // Running a job exclusively leaves the worker's other slots idle, so try a larger estimate first if that
            // can help.
            let is_exclusive =
                !is_estimated || earlier.is_some() || job.attempt.saturating_add(1) >= job.attempt_limit();
            let bytes = (peak + peak / 2).max(earlier.map_or(0, |retry| retry.bytes));
            job.retry_history_mut().oom_retry = Some(OomRetry { bytes, is_exclusive });
        });
    }

    /// The jobs of this class's workload that are running on `worker`.
    fn running_on(&self, class: JobClassId, worker: &ServerId) -> impl Iterator<Item = JobNumber> {
        self.table.iter_after(None, Some(JobStatus::Running)).filter_map(move |(number, job)| {
            (job.class.workload() == class.workload() && job.running()?.1 == worker).then_some(number)
        })
    }

    /// The memory estimates that the farm needs to place a job. `None` if estimates cannot delay this job.
    #[inline]
    pub fn estimates_for(&self, number: JobNumber) -> Option<(JobNumber, &dyn MemoryEstimates)> {
        let is_declared = || self.table.get(number).is_some_and(|job| self.needs_of(job.class).memory().is_some());
        (self.classes.has_estimates && (self.memory_estimate(number) > 0 || is_declared())).then_some((number, self))
    }

    /// The memory estimates for the next waiting job of a class.
    pub fn estimates_for_class(&self, class: JobClassId) -> Option<(JobNumber, &dyn MemoryEstimates)> {
        self.estimates_for(*self.ready_queues.most_urgent(class, 1).first()?)
    }

    /// The estimated memory use, in bytes, of a job that declares none. 0 if unknown or negligible.
    #[inline]
    pub fn memory_estimate(&self, number: JobNumber) -> u64 {
        if !self.classes.has_estimates {
            return 0;
        }
        let Some(job) = self.table.get(number).filter(|job| self.needs_of(job.class).memory().is_none()) else {
            return 0;
        };
        self.classes.placement(job.class).footprint.estimate().max(job.oom_retry().map_or(0, |retry| retry.bytes))
    }

    /// The total bytes at which jobs of this class ran out of memory on `worker`, if one was killed there recently.
    fn memory_ceiling(&self, class: JobClassId, worker: &ServerId) -> Option<u64> {
        self.classes.placement(class).footprint.ceilings.get(worker).copied()
    }

    /// Whether the next job of a class would exceed the worker's memory ceiling. For a lender's worker, no other memory
    /// information is available.
    pub fn would_exceed_ceiling(&self, class: JobClassId, worker: &ServerId) -> bool {
        self.memory_ceiling(class, worker).is_some_and(|ceiling| {
            let jobs = Vec::from_iter(self.running_on(class, worker).chain(self.ready_queues.most_urgent(class, 1)));
            jobs.len() > 1 && jobs.iter().map(|job| self.memory_estimate(*job)).fold(0, u64::saturating_add) > ceiling
        })
    }

    /// Records that jobs of this class could use `slots` slots. Only the first suggestion is kept, so that the user is
    /// notified once.
    pub fn suggest_slots(&mut self, class: JobClassId, slots: u32) {
        if slots >= 2 * self.needs_of(class).slots() {
            self.classes.placement_mut(class).footprint.suggested_slots.get_or_insert(slots);
        }
    }

    /// How many slots the jobs of a class should request, if they currently request far too few.
    pub fn suggested_slots(&self, class: JobClassId) -> Option<u32> {
        self.classes.placement(class).footprint.suggested_slots
    }

    /// Whether the jobs of a class are treated as one batch.
    pub fn is_batch(&self, class: JobClassId) -> bool {
        self.classes.placement(class).is_batch
    }
}
