//! Learns how much memory and how many cores the commands of a batch use, and gives more room to a job after an OOM kill.
//!
//! Estimates only delay starts, and are never enforced. Jobs that declare their memory have none. Nothing is stored.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::Estimates;
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::usage::Usage;
use mutirao_wire::{Attempt, JobStatus, ServerId};

use super::job::Job;
use super::names::Pair;
use super::state_machine::Queue;

/// Peaks up to this many bytes are imprecise. They are ignored until a job is killed, so small jobs cost nothing.
const NEGLIGIBLE: u64 = 32 << 20;

/// A peak counts for one to two windows of this many results, so that an outlier does not slow the whole batch.
const WINDOW: u64 = 32;

/// Ceilings are lifted this many results after the last kill, because other programs may have freed their memory.
const CEILINGS_LAST: u64 = 256;

/// What is known about one kind of work. Memory is in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Footprint {
    results: u64,
    /// The highest peak in the current window, and in the previous one.
    peaks: [u64; 2],
    /// The highest peak of the attempts that were killed since the last result.
    killed_peak: u64,
    /// For each worker with an OOM kill, an amount that these jobs could not get there together.
    ceilings: SortedMap<ServerId, u64>,
    results_at_last_kill: u64,
    suggested_slots: Option<u32>,
}

impl Footprint {
    fn add_result(&mut self, peak: u64) {
        if self.results.is_multiple_of(WINDOW) {
            self.peaks = [0, self.peaks[0]];
        }
        self.results += 1;
        self.peaks[0] = self.peaks[0].max(peak);
        self.killed_peak = 0;
        if self.results == self.results_at_last_kill + CEILINGS_LAST {
            self.ceilings.clear();
        }
    }

    /// `jobs`: how many ran on the worker, including the victim.
    fn add_kill(&mut self, worker: &ServerId, peak: u64, jobs: u64) {
        self.killed_peak = self.killed_peak.max(peak);
        self.results_at_last_kill = self.results;
        // The kernel kills the largest process, so the other jobs had no more than the victim.
        self.ceilings.insert(worker.clone(), self.killed_peak.saturating_mul(jobs));
    }

    /// The recent peak with a margin of an eighth, or 0 if it is negligible.
    fn estimate(&self) -> u64 {
        let peak = self.peaks[0].max(self.peaks[1]).max(self.killed_peak);
        if peak <= NEGLIGIBLE && self.ceilings.is_empty() { 0 } else { peak + peak / 8 }
    }
}

/// What the next attempt of a job gets after an OOM kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MoreRoom {
    bytes: u64,
    pub(super) is_alone: bool,
}

impl Job {
    pub(super) fn more_room(&self) -> Option<MoreRoom> {
        self.setbacks()?.more_room
    }
}

impl Estimates for Queue {
    fn of_attempt(&self, attempt: &Attempt) -> u64 {
        self.number(&attempt.job_id).map_or(0, |number| self.memory_estimate(number))
    }

    fn of_job(&self, job: JobNumber) -> u64 {
        self.memory_estimate(job)
    }

    fn ceiling(&self, job: JobNumber, worker: &ServerId) -> Option<u64> {
        self.memory_ceiling(self.table.get(job)?.pair, worker)
    }

    fn is_retry(&self, job: JobNumber) -> bool {
        self.table.get(job).and_then(Job::more_room).is_some()
    }
}

impl Queue {
    /// Learns from the outcome of a job's running attempt, before that is recorded.
    #[inline]
    pub(super) fn measure(&mut self, number: JobNumber, worker: &ServerId, outcome: &Outcome, cause: Cause) {
        let (Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. }) = outcome else { return };
        let peak = Usage::of(result).map(|usage| usage.peak_memory.min(mutirao_wire::needs::MAX_MEMORY));
        if cause == Cause::OutOfMemory {
            return self.note_oom_kill(number, worker, peak.unwrap_or(0));
        }
        if let Some(peak) = peak
            && let Some(pair) = self.table.get(number).map(|job| job.pair)
            && self.is_estimated(pair)
        {
            self.names.places_mut(pair).footprint.add_result(peak);
            self.names.has_estimates |= peak > NEGLIGIBLE;
        }
    }

    fn is_estimated(&self, pair: Pair) -> bool {
        self.names.places(pair).is_batch && self.needs_of(pair).memory().is_none()
    }

    fn note_oom_kill(&mut self, number: JobNumber, worker: &ServerId, peak: u64) {
        let Some(pair) = self.table.get(number).map(|job| job.pair) else { return };
        let is_estimated = peak > 0 && self.is_estimated(pair);
        if is_estimated {
            let jobs = self.running_on(pair, worker).count() as u64;
            self.names.places_mut(pair).footprint.add_kill(worker, peak, jobs);
        }
        self.names.has_estimates = true;
        self.table.change(number, |job| {
            let earlier = job.more_room();
            // Emptying a worker leaves its slots idle, so a larger estimate is tried first where that can help.
            let is_alone = !is_estimated || earlier.is_some() || job.attempt.saturating_add(1) >= job.limit();
            let bytes = (peak + peak / 2).max(earlier.map_or(0, |room| room.bytes));
            job.setbacks_mut().more_room = Some(MoreRoom { bytes, is_alone });
        });
    }

    /// The jobs of this pair's work that run on a worker.
    fn running_on(&self, pair: Pair, worker: &ServerId) -> impl Iterator<Item = JobNumber> {
        self.table.after(None, Some(JobStatus::Running)).filter_map(move |(number, job)| {
            (job.pair.work() == pair.work() && job.running()?.1 == worker).then_some(number)
        })
    }

    /// What the farm needs to fit a job's memory. `None` if estimates cannot delay this job.
    #[inline]
    pub fn estimates_for(&self, number: JobNumber) -> Option<(JobNumber, &dyn Estimates)> {
        let is_declared = || self.table.get(number).is_some_and(|job| self.needs_of(job.pair).memory().is_some());
        (self.names.has_estimates && (self.memory_estimate(number) > 0 || is_declared())).then_some((number, self))
    }

    /// The same for the next job of a lane.
    pub fn estimates_for_lane(&self, pair: Pair) -> Option<(JobNumber, &dyn Estimates)> {
        self.estimates_for(*self.lanes.firsts(pair, 1).first()?)
    }

    /// How many bytes a job will probably use without having declared them. 0 if that is unknown or negligible.
    #[inline]
    pub fn memory_estimate(&self, number: JobNumber) -> u64 {
        if !self.names.has_estimates {
            return 0;
        }
        let Some(job) = self.table.get(number).filter(|job| self.needs_of(job.pair).memory().is_none()) else {
            return 0;
        };
        self.names.places(job.pair).footprint.estimate().max(job.more_room().map_or(0, |room| room.bytes))
    }

    /// How many bytes were too much for the jobs of this pair on a worker, if one was killed there recently.
    fn memory_ceiling(&self, pair: Pair, worker: &ServerId) -> Option<u64> {
        self.names.places(pair).footprint.ceilings.get(worker).copied()
    }

    /// Whether the next job of a lane would exceed that ceiling. This is all that is known about a lender's worker.
    pub fn is_crowded(&self, pair: Pair, worker: &ServerId) -> bool {
        self.memory_ceiling(pair, worker).is_some_and(|ceiling| {
            let jobs = Vec::from_iter(self.running_on(pair, worker).chain(self.lanes.firsts(pair, 1)));
            jobs.len() > 1 && jobs.iter().map(|job| self.memory_estimate(*job)).fold(0, u64::saturating_add) > ceiling
        })
    }

    /// Notes that a job could use this many slots. The first number stays, so that the user is told only once.
    pub fn suggest_slots(&mut self, pair: Pair, slots: u32) {
        if slots >= 2 * self.needs_of(pair).slots() {
            self.names.places_mut(pair).footprint.suggested_slots.get_or_insert(slots);
        }
    }

    /// How many slots the jobs of a pair should ask for, if they have far too few.
    pub fn suggested_slots(&self, pair: Pair) -> Option<u32> {
        self.names.places(pair).footprint.suggested_slots
    }

    /// Whether the jobs of a pair belong together.
    pub fn is_batch(&self, pair: Pair) -> bool {
        self.names.places(pair).is_batch
    }
}
