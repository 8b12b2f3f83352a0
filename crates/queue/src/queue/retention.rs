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
//! At a limit, displaced results go first, then fetched ones, then the oldest, and buried jobs last. Each job is kept
//! for at least [`GRACE`] after its end, so that clients that wait for it get the result.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::ring_set::{RingSet, earlier};
use mutirao_state_machine::{JobNumber, QueueConfig};
use mutirao_wire::time::Time;

use super::moment::Moment;
use super::state_machine::TICK_BATCH;

/// How long an ended job is kept even if there are too many.
const GRACE: Duration = Duration::from_millis(100);

/// How much later surplus jobs are removed than they could be, so that several are removed at once.
const SWEEP: Duration = Duration::from_millis(2);

/// How many times longer buried jobs are kept than others.
const BURIED_TIMES: u32 = 10;

/// Fetched results go first only while they are more than one in this many. Otherwise, once forgotten results have
/// filled the limit, each new one would vanish before a repeated request or the next step of a pipeline could use it.
const FETCHED_RESERVE: u64 = 100;

/// How long the notes that jobs were fetched are collected before they are stored together.
const STORED_AFTER: Duration = Duration::from_secs(1);

/// Why a job is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    Age,
    Count,
    Bytes,
}

/// The rule by which an ended job is kept. The jobs of batches are on the shelves from `Batch` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shelf {
    Ended,
    Fetched,
    Displaced,
    Batch,
    FetchedBatch,
    Buried,
}

/// The ended jobs, sorted by the time of their end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Retention {
    shelves: [RingSet<(Moment, JobNumber)>; 6],
    pinned: BTreeSet<JobNumber>,
    /// No job is removed before this time, because the disk must recover first.
    rests: Time,
    /// The fetched jobs of which the disk does not say so yet, and when they are written.
    unstored: Vec<JobNumber>,
    store_at: Option<Time>,
}

impl Retention {
    /// Adds a job that ended at `since`.
    pub(super) fn insert(&mut self, shelf: Shelf, since: Moment, number: JobNumber) {
        self.shelves[shelf as usize].insert((since, number));
    }

    /// Removes a job that was kicked or is forgotten.
    pub(super) fn remove(&mut self, shelf: Shelf, since: Moment, number: JobNumber) {
        // A job without options has no room for a flag, so only its shelf shows that it was fetched.
        if !self.shelves[shelf as usize].remove(&(since, number)) {
            self.shelves[Shelf::Fetched as usize].remove(&(since, number));
        }
        self.pinned.remove(&number);
    }

    /// Moves a job to its shelf for fetched jobs. Returns whether it has moved.
    pub(super) fn fetch(&mut self, shelf: Shelf, since: Moment, number: JobNumber) -> bool {
        let to = match shelf {
            Shelf::Ended => Shelf::Fetched,
            Shelf::Batch => Shelf::FetchedBatch,
            _ => return false,
        };
        self.shelves[shelf as usize].remove(&(since, number)) && self.shelves[to as usize].insert((since, number))
    }

    /// Has [`Retention::take_unstored`] return a job soon.
    pub(super) fn store_later(&mut self, number: JobNumber, now: Time) {
        self.unstored.push(number);
        let at = if self.unstored.len() < TICK_BATCH { now + STORED_AFTER } else { now + SWEEP };
        self.store_at = earlier(self.store_at, Some(at));
    }

    /// The jobs that are to be written now.
    pub(super) fn take_unstored(&mut self, now: Time) -> Vec<JobNumber> {
        if self.store_at.take_if(|at| *at <= now).is_some() { std::mem::take(&mut self.unstored) } else { Vec::new() }
    }

    /// The displaced jobs that are not pinned.
    pub(super) fn displaced(&self) -> impl Iterator<Item = JobNumber> {
        self.shelves[Shelf::Displaced as usize].iter().map(|(_, number)| *number)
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
        [shelf, Shelf::Fetched].iter().any(|shelf| self.shelves[*shelf as usize].contains(&(since, number)))
            || self.pinned.contains(&number)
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

    fn count(&self, shelves: &[Shelf]) -> u64 {
        shelves.iter().map(|shelf| self.shelves[*shelf as usize].len() as u64).sum()
    }

    #[inline]
    fn oldest(&self, shelves: &[Shelf]) -> Option<(Moment, JobNumber)> {
        shelves.iter().filter_map(|shelf| self.shelves[*shelf as usize].first()).min().copied()
    }

    /// The job among `all` that expires first at a limit. `fetched`: those of these shelves that have fetched jobs.
    fn least_valuable(&self, all: &[Shelf], fetched: &[Shelf]) -> Option<(Moment, JobNumber)> {
        if all.contains(&Shelf::Displaced) && self.count(&[Shelf::Displaced]) > 0 {
            self.oldest(&[Shelf::Displaced])
        } else if self.count(fetched) > self.count(all) / FETCHED_RESERVE {
            self.oldest(fetched)
        } else {
            self.oldest(all)
        }
    }

    /// The next job to remove, when, and why. `bytes`: the size of all kept jobs.
    fn next(&self, config: &QueueConfig, bytes: u64) -> Option<(Moment, JobNumber, Why)> {
        use Shelf::{Batch, Buried, Displaced, Ended, Fetched, FetchedBatch};
        if bytes > config.max_bytes / 2 {
            let result =
                self.least_valuable(&[Ended, Fetched, Displaced, Batch, FetchedBatch], &[Fetched, FetchedBatch]);
            // Somebody may still want to run the buried jobs.
            let (since, number) = result.or_else(|| self.oldest(&[Buried]))?;
            return Some((since.after(GRACE), number, Why::Bytes));
        }
        let of = |all: &[Shelf], fetched: &[Shelf], most: u64, times: u32| {
            if self.count(all) > most {
                return self
                    .least_valuable(all, fetched)
                    .map(|(since, number)| (since.after(GRACE), number, Why::Count));
            }
            let (since, number) = self.oldest(all)?;
            Some((since.after(config.keep_for.saturating_mul(times)), number, Why::Age))
        };
        let ended = of(&[Ended, Fetched], &[Fetched], config.keep_results, 1);
        let batch = of(&[Displaced, Batch, FetchedBatch], &[FetchedBatch], most_in_batches(config), BURIED_TIMES);
        let buried = of(&[Buried], &[], most_in_batches(config), BURIED_TIMES);
        [ended, batch, buried].into_iter().flatten().min_by_key(|(due, number, _)| (*due, *number))
    }

    /// These `bytes` and the number of jobs, each in percent of its limit. Fetched single jobs are not counted, because
    /// any busy master has as many as it may keep.
    pub(super) fn usage(&self, config: &QueueConfig, bytes: u64) -> (u64, u64) {
        let percent = |used: u64, limit: u64| used.saturating_mul(100).checked_div(limit).unwrap_or(0);
        let single = percent(self.count(&[Shelf::Ended]), config.keep_results);
        let others = self.count(&[Shelf::Batch, Shelf::FetchedBatch]).max(self.count(&[Shelf::Buried]));
        (percent(bytes, config.max_bytes / 2), single.max(percent(others, most_in_batches(config))))
    }

    /// A job that must be removed now, and why.
    pub(super) fn due(&self, config: &QueueConfig, bytes: u64, now: Time) -> Option<(JobNumber, Why)> {
        let (due, number, why) = self.next(config, bytes)?;
        (now >= self.rests && Moment::at(now) >= due).then_some((number, why))
    }

    /// When [`Retention::due`] will have a job.
    pub(super) fn deadline(&self, config: &QueueConfig, bytes: u64) -> Option<Time> {
        let removal = self.next(config, bytes).map(|(due, _, why)| {
            let at = if why == Why::Age { due.time() } else { due.time() + SWEEP };
            at.max(self.rests)
        });
        earlier(removal, self.store_at)
    }
}

/// The most ended jobs of batches, and the most buried jobs.
fn most_in_batches(config: &QueueConfig) -> u64 {
    config.max_jobs.max(config.keep_results)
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

    /// Puts one job on each of these shelves, and returns their indexes in the order in which they expire.
    fn expired(shelves: &[Shelf], bytes: u64) -> Vec<u64> {
        let mut kept = Retention::default();
        shelves.iter().zip(0..).for_each(|(shelf, n)| kept.insert(*shelf, Moment::at(at(n)), JobNumber(n)));
        Vec::from_iter(std::iter::from_fn(|| {
            let (number, _) = kept.due(&config(), bytes, at(1000))?;
            kept.remove(shelves[number.0 as usize], Moment::at(at(number.0)), number);
            Some(number.0)
        }))
    }

    #[test]
    fn displaced_results_expire_first_then_fetched_ones_then_the_oldest() {
        use Shelf::*;
        assert_eq!(expired(&[Batch, Ended, Batch, FetchedBatch, Fetched, Displaced], u64::MAX), [5, 3, 4, 0, 1, 2]);
        assert_eq!(expired(&[Batch, Batch, Batch, FetchedBatch, Displaced, Fetched], 0), [4, 3, 0]);
    }

    #[test]
    fn forgotten_results_leave_some_room_for_new_fetched_ones() {
        assert_eq!(expired(&[&[Shelf::Ended; 100][..], &[Shelf::Fetched; 2]].concat(), 0)[..2], [100, 0]);
    }
}
