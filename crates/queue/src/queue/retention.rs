//! Decides which ended jobs are kept, and for how long.
//!
//! - Ended jobs: at most `keep_results`, for at most `keep_for`.
//! - Buried jobs, which somebody may want to kick: as many as may wait or run, or `keep_results` if that is more, for
//!   ten times `keep_for`.
//! - Ended jobs of batches: likewise, so that a batch is still complete when its last job ends.
//! - The predecessors of a job that may still run are *pinned* when their time has come, and stay until that job is
//!   done.
//! - All together: at most half of `max_bytes`, so that old results never block new jobs.
//!
//! The oldest go first. Each job is kept for at least [`GRACE`] after its end, so that clients that wait for it get the
//! result.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::ring_set::RingSet;
use mutirao_state_machine::{JobNumber, QueueConfig};
use mutirao_wire::time::Time;

use super::moment::Moment;

/// How long an ended job is kept even if there are too many.
const GRACE: Duration = Duration::from_millis(100);

/// How much later surplus jobs are removed than they could be, so that several are removed at once.
const SWEEP: Duration = Duration::from_millis(2);

/// How many times longer buried jobs are kept than others.
const BURIED_TIMES: u32 = 10;

/// Why a job is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    Age,
    Count,
    Bytes,
}

/// The rule by which an ended job is kept. If room is needed, the shelves are emptied in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shelf {
    Ended,
    Batch,
    Buried,
}

/// The ended jobs, sorted by the time of their end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Retention {
    shelves: [RingSet<(Moment, JobNumber)>; 3],
    pinned: BTreeSet<JobNumber>,
    /// No job is removed before this time, because the disk must recover first.
    rests: Time,
}

impl Retention {
    /// Adds a job that ended at `since`.
    pub(super) fn insert(&mut self, shelf: Shelf, since: Moment, number: JobNumber) {
        self.shelves[shelf as usize].insert((since, number));
    }

    /// Removes a job that was kicked or is forgotten.
    pub(super) fn remove(&mut self, shelf: Shelf, since: Moment, number: JobNumber) {
        self.shelves[shelf as usize].remove(&(since, number));
        self.pinned.remove(&number);
    }

    /// Keeps a job that is on no shelf, without a limit.
    pub(super) fn pin(&mut self, number: JobNumber) {
        self.pinned.insert(number);
    }

    /// Returns whether the job was pinned. The caller then puts it on its shelf again.
    pub(super) fn unpin(&mut self, number: JobNumber) -> bool {
        self.pinned.remove(&number)
    }

    /// The number of kept jobs.
    pub(super) fn len(&self) -> u64 {
        self.shelves.iter().map(|shelf| shelf.len() as u64).sum::<u64>() + self.pinned.len() as u64
    }

    /// Whether this job is kept.
    pub(super) fn contains(&self, shelf: Shelf, since: Moment, number: JobNumber) -> bool {
        self.shelves[shelf as usize].contains(&(since, number)) || self.pinned.contains(&number)
    }

    /// The first `most` jobs from this end and number on, in order. Pinned jobs are left out. `of_batches`: so may be
    /// those that belong to no batch.
    pub(super) fn ended_from(
        &self,
        from: (Moment, JobNumber),
        most: usize,
        of_batches: bool,
    ) -> Vec<(Moment, JobNumber)> {
        let first = if of_batches { Shelf::Batch } else { Shelf::Ended };
        let shelves = self.shelves[first as usize..].iter();
        let mut ended: Vec<_> = shelves.flat_map(|shelf| shelf.starting_at(from, most)).copied().collect();
        ended.sort();
        ended.truncate(most);
        ended
    }

    /// The end and number from which on no shelf has much more than `count` jobs. `None` if all have fewer.
    pub(super) fn start_of_last(&self, count: usize) -> Option<(Moment, JobNumber)> {
        self.shelves.iter().filter_map(|shelf| shelf.start_of_last(count)).max().copied()
    }

    /// Stops removals until `until`.
    pub(super) fn rest(&mut self, until: Time) {
        self.rests = until;
    }

    /// The next job to remove, when, and why. `bytes`: the size of all kept jobs.
    fn next(&self, config: &QueueConfig, bytes: u64) -> Option<(Moment, JobNumber, Why)> {
        let half = bytes > config.max_bytes / 2;
        let of = |jobs: &RingSet<(Moment, JobNumber)>, most: u64, keep: Duration, half: bool| {
            let (since, number) = *jobs.first()?;
            Some(match (jobs.len() as u64 > most, half) {
                (true, _) => (since.after(GRACE), number, Why::Count),
                (_, true) => (since.after(GRACE), number, Why::Bytes),
                _ => (since.after(keep), number, Why::Age),
            })
        };
        let [plain, batches, buried] = &self.shelves;
        let ended = of(plain, config.keep_results, config.keep_for, half);
        if batches.is_empty() && buried.is_empty() {
            return ended;
        }
        let keep = config.keep_for.saturating_mul(BURIED_TIMES);
        // Results are removed before buried jobs, which somebody may still want to run.
        let most = config.max_jobs.max(config.keep_results);
        let half = half && plain.is_empty();
        let batch = of(batches, most, keep, half);
        let buried = of(buried, most, keep, half && batches.is_empty());
        [ended, batch, buried].into_iter().flatten().min_by_key(|(due, number, _)| (*due, *number))
    }

    /// A job that must be removed now, and why.
    pub(super) fn due(&self, config: &QueueConfig, bytes: u64, now: Time) -> Option<(JobNumber, Why)> {
        let (due, number, why) = self.next(config, bytes)?;
        (now >= self.rests && Moment::at(now) >= due).then_some((number, why))
    }

    /// When [`Retention::due`] will have a job.
    pub(super) fn deadline(&self, config: &QueueConfig, bytes: u64) -> Option<Time> {
        let (due, _, why) = self.next(config, bytes)?;
        let at = if why == Why::Age { due.time() } else { due.time() + SWEEP };
        Some(at.max(self.rests))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    fn config() -> QueueConfig {
        QueueConfig { keep_results: 2, keep_for: Duration::from_secs(10), max_jobs: 1, ..QueueConfig::default() }
    }

    #[test]
    fn the_oldest_go_when_there_are_too_many_but_not_at_once() {
        let mut kept = Retention::default();
        (1..=3).for_each(|n| kept.insert(Shelf::Ended, Moment::at(at(n)), JobNumber(n)));
        assert_eq!(kept.deadline(&config(), 0), Some(at(103)), "with those of the two milliseconds after it");
        assert_eq!(kept.due(&config(), 0, at(100)), None);
        assert_eq!(kept.due(&config(), 0, at(101)), Some((JobNumber(1), Why::Count)));
        kept.remove(Shelf::Ended, Moment::at(at(1)), JobNumber(1));
        assert_eq!(kept.deadline(&config(), 0), Some(at(10_002)), "then by age");
        assert_eq!(kept.due(&config(), 0, at(10_002)), Some((JobNumber(2), Why::Age)));
    }

    #[test]
    fn buried_jobs_are_kept_ten_times_as_long() {
        let mut kept = Retention::default();
        kept.insert(Shelf::Buried, Moment::at(at(0)), JobNumber(1));
        assert_eq!(kept.deadline(&config(), 0), Some(at(100_000)));
        kept.insert(Shelf::Buried, Moment::at(at(50)), JobNumber(2));
        assert_eq!(kept.deadline(&config(), 0), Some(at(100_000)));
        kept.insert(Shelf::Buried, Moment::at(at(60)), JobNumber(3));
        assert_eq!(kept.deadline(&config(), 0), Some(at(102)), "one too many");
    }

    #[test]
    fn results_make_room_before_buried_jobs_when_half_of_the_bytes_are_used() {
        let mut kept = Retention::default();
        let config = config();
        kept.insert(Shelf::Buried, Moment::at(at(0)), JobNumber(1));
        kept.insert(Shelf::Ended, Moment::at(at(5)), JobNumber(2));
        let bytes = config.max_bytes / 2 + 1;
        assert_eq!(kept.due(&config, bytes, at(1000)), Some((JobNumber(2), Why::Bytes)));
        kept.remove(Shelf::Ended, Moment::at(at(5)), JobNumber(2));
        assert_eq!(kept.due(&config, bytes, at(1000)), Some((JobNumber(1), Why::Bytes)));
        kept.rest(at(3000));
        assert_eq!(kept.due(&config, bytes, at(1000)), None);
        assert_eq!(kept.deadline(&config, bytes), Some(at(3000)));
    }
}
