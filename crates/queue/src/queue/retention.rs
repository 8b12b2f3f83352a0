//! The retention policy: which finished jobs are kept, and for how long.
//!
//! A *displaced* job or result is one that an update removed from its batch, but that is kept so that it can be
//! restored. A result is *fetched* once a client has received its outputs.
//!
//! - Ordinary finished jobs: at most `keep_results`, for at most `keep_for`.
//! - Buried jobs, which a user may want to retry: at most the larger of `max_jobs` and `keep_results`, for ten times
//!   `keep_for`.
//! - Finished jobs of batches: the same limits as for buried jobs, so that a batch is still complete when its last job
//!   finishes.
//! - The dependencies of a job that may still run are *pinned* instead of expiring, and stay until that job is done.
//! - In total: at most half of `max_bytes`, so that old results never block new jobs.
//!
//! When a limit is reached, displaced results are evicted first, then fetched ones, then the oldest, and buried jobs
//! last. Every job is kept for at least [`MIN_RETENTION`] after it finishes, so that waiting clients get its result.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::ring_set::{RingSet, earlier};
use mutirao_state_machine::{JobNumber, QueueConfig};
use mutirao_wire::time::Time;

use super::signed_time::SignedTime;
use super::state_machine::TICK_BATCH;

/// The minimum time for which a finished job is kept, even when a count or size limit is exceeded.
const MIN_RETENTION: Duration = Duration::from_millis(100);

/// How long the removal of surplus jobs is deferred, so that several are removed together.
const SWEEP_DELAY: Duration = Duration::from_millis(2);

/// How many times longer buried jobs are kept than others.
const BURIED_AGE_FACTOR: u32 = 10;

/// Results that a client has fetched are evicted before unfetched ones, but only while they make up more than
/// 1/`FETCHED_RESERVE` of all retained results. Without this reserve, once unfetched results had filled the limit, each
/// new result would be evicted as soon as it was fetched, before a repeated request or the next pipeline step could use
/// it.
const FETCHED_RESERVE: u64 = 100;

/// How long the flags that mark results as fetched are buffered before they are persisted together.
const FETCHED_FLUSH_DELAY: Duration = Duration::from_secs(1);

/// Why a job is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryReason {
    Age,
    Count,
    Bytes,
}

/// The retention rule that applies to a finished job. Jobs of batches use `Batch` and the variants after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetentionClass {
    Ended,
    Fetched,
    Displaced,
    Batch,
    FetchedBatch,
    Buried,
}

/// The finished jobs of each retention class, ordered by completion time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RetentionIndex {
    classes: [RingSet<(SignedTime, JobNumber)>; 6],
    pinned: BTreeSet<JobNumber>,
    /// No job is removed before this time, because the disk must recover first.
    paused_until: Time,
    /// The jobs whose results have been fetched, but whose flag that says so is not persisted yet. `store_at` is when
    /// to write the flags.
    unstored: Vec<JobNumber>,
    store_at: Option<Time>,
}

impl RetentionIndex {
    /// Adds a job that ended at `since`.
    pub(super) fn insert(&mut self, class: RetentionClass, since: SignedTime, number: JobNumber) {
        self.classes[class as usize].insert((since, number));
    }

    /// Removes a job that is being retried or deleted.
    pub(super) fn remove(&mut self, class: RetentionClass, since: SignedTime, number: JobNumber) {
        // If the job is not in `class`, it is in `Fetched`. A job without options has nowhere to store its "fetched"
        // flag, so the caller cannot know that it was moved there.
        if !self.classes[class as usize].remove(&(since, number)) {
            self.classes[RetentionClass::Fetched as usize].remove(&(since, number));
        }
        self.pinned.remove(&number);
    }

    /// Moves a job to the corresponding retention class for fetched jobs. Returns whether it moved.
    pub(super) fn mark_fetched(&mut self, class: RetentionClass, since: SignedTime, number: JobNumber) -> bool {
        let to = match class {
            RetentionClass::Ended => RetentionClass::Fetched,
            RetentionClass::Batch => RetentionClass::FetchedBatch,
            _ => return false,
        };
        self.classes[class as usize].remove(&(since, number)) && self.classes[to as usize].insert((since, number))
    }

    /// Schedules a job to be returned by [`RetentionIndex::take_unstored`] soon.
    pub(super) fn store_later(&mut self, number: JobNumber, now: Time) {
        self.unstored.push(number);
        let at = if self.unstored.len() < TICK_BATCH { now + FETCHED_FLUSH_DELAY } else { now + SWEEP_DELAY };
        self.store_at = earlier(self.store_at, Some(at));
    }

    /// Takes the jobs whose fetched marks are due to be persisted.
    pub(super) fn take_unstored(&mut self, now: Time) -> Vec<JobNumber> {
        if self.store_at.take_if(|at| *at <= now).is_some() { std::mem::take(&mut self.unstored) } else { Vec::new() }
    }

    /// The jobs that `--update` has removed from their batches but kept for restoring, except those that a dependent
    /// job still needs.
    pub(super) fn displaced(&self) -> impl Iterator<Item = JobNumber> {
        self.classes[RetentionClass::Displaced as usize].iter().map(|(_, number)| *number)
    }

    /// Retains a job indefinitely. It must already have been removed from its retention class.
    pub(super) fn pin(&mut self, number: JobNumber) {
        self.pinned.insert(number);
    }

    /// Unpins a job, and returns whether it was pinned. If so, the caller reinserts it.
    pub(super) fn unpin(&mut self, number: JobNumber) -> bool {
        self.pinned.remove(&number)
    }

    /// The number of retained jobs, including pinned ones.
    pub(super) fn len(&self) -> u64 {
        self.classes.iter().map(|class| class.len() as u64).sum::<u64>() + self.pinned.len() as u64
    }

    pub(super) fn contains(&self, class: RetentionClass, since: SignedTime, number: JobNumber) -> bool {
        [class, RetentionClass::Fetched].iter().any(|class| self.classes[*class as usize].contains(&(since, number)))
            || self.pinned.contains(&number)
    }

    /// Up to `limit` unpinned jobs in order of completion, starting at `from`. With `of_batches`, jobs without a batch
    /// may be omitted.
    pub(super) fn ended_from(
        &self,
        from: (SignedTime, JobNumber),
        limit: usize,
        of_batches: bool,
    ) -> Vec<(SignedTime, JobNumber)> {
        let first = if of_batches { RetentionClass::Batch } else { RetentionClass::Ended };
        let classes = self.classes[first as usize..].iter();
        let mut ended: Vec<_> = classes.flat_map(|class| class.starting_at(from, limit)).copied().collect();
        ended.sort();
        ended.truncate(limit);
        ended
    }

    /// A position in completion order from which to list the most recently finished jobs: after it, no retention class
    /// has much more than `count` jobs. `None` if every class has fewer than `count`.
    pub(super) fn start_of_last(&self, count: usize) -> Option<(SignedTime, JobNumber)> {
        self.classes.iter().filter_map(|class| class.start_of_last(count)).max().copied()
    }

    /// Stops removals until `until`.
    pub(super) fn pause_until(&mut self, until: Time) {
        self.paused_until = until;
    }

    fn count(&self, classes: &[RetentionClass]) -> u64 {
        classes.iter().map(|class| self.classes[*class as usize].len() as u64).sum()
    }

    #[inline]
    fn oldest(&self, classes: &[RetentionClass]) -> Option<(SignedTime, JobNumber)> {
        classes.iter().filter_map(|class| self.classes[*class as usize].first()).min().copied()
    }

    /// The job in the classes `all` that expires first when a limit is reached. `fetched` is the subset of classes that
    /// hold fetched jobs.
    fn eviction_candidate(
        &self,
        all: &[RetentionClass],
        fetched: &[RetentionClass],
    ) -> Option<(SignedTime, JobNumber)> {
        if all.contains(&RetentionClass::Displaced) && self.count(&[RetentionClass::Displaced]) > 0 {
            self.oldest(&[RetentionClass::Displaced])
        } else if self.count(fetched) > self.count(all) / FETCHED_RESERVE {
            self.oldest(fetched)
        } else {
            self.oldest(all)
        }
    }

    /// The next job to expire, with its expiry time and reason. `bytes` is the total size of the retained jobs.
    fn next_expiry(&self, config: &QueueConfig, bytes: u64) -> Option<(SignedTime, JobNumber, ExpiryReason)> {
        use RetentionClass::{Batch, Buried, Displaced, Ended, Fetched, FetchedBatch};
        if bytes > config.max_bytes / 2 {
            let result =
                self.eviction_candidate(&[Ended, Fetched, Displaced, Batch, FetchedBatch], &[Fetched, FetchedBatch]);
            // Buried jobs are evicted last, because a user may still want to retry them.
            let (since, number) = result.or_else(|| self.oldest(&[Buried]))?;
            return Some((since.after(MIN_RETENTION), number, ExpiryReason::Bytes));
        }
        let next_in = |all: &[RetentionClass], fetched: &[RetentionClass], limit: u64, age_factor: u32| {
            if self.count(all) > limit {
                return self
                    .eviction_candidate(all, fetched)
                    .map(|(since, number)| (since.after(MIN_RETENTION), number, ExpiryReason::Count));
            }
            let (since, number) = self.oldest(all)?;
            Some((since.after(config.keep_for.saturating_mul(age_factor)), number, ExpiryReason::Age))
        };
        let ended = next_in(&[Ended, Fetched], &[Fetched], config.keep_results, 1);
        let batch =
            next_in(&[Displaced, Batch, FetchedBatch], &[FetchedBatch], max_batch_results(config), BURIED_AGE_FACTOR);
        let buried = next_in(&[Buried], &[], max_batch_results(config), BURIED_AGE_FACTOR);
        [ended, batch, buried].into_iter().flatten().min_by_key(|(due, number, _)| (*due, *number))
    }

    /// Returns how full the retention limits are, as two percentages: `bytes` of the size limit, and the job count of
    /// the fullest count limit. Fetched jobs without a batch are not counted, because any busy master is at the limit
    /// for those.
    pub(super) fn usage(&self, config: &QueueConfig, bytes: u64) -> (u64, u64) {
        let percent = |used: u64, limit: u64| used.saturating_mul(100).checked_div(limit).unwrap_or(0);
        let single = percent(self.count(&[RetentionClass::Ended]), config.keep_results);
        let others = self
            .count(&[RetentionClass::Batch, RetentionClass::FetchedBatch])
            .max(self.count(&[RetentionClass::Buried]));
        (percent(bytes, config.max_bytes / 2), single.max(percent(others, max_batch_results(config))))
    }

    /// A job that must be removed now, and why.
    pub(super) fn due(&self, config: &QueueConfig, bytes: u64, now: Time) -> Option<(JobNumber, ExpiryReason)> {
        let (due, number, why) = self.next_expiry(config, bytes)?;
        (now >= self.paused_until && SignedTime::at(now) >= due).then_some((number, why))
    }

    /// When the next job expires (see [`RetentionIndex::due`]) or fetched marks must be persisted, whichever comes
    /// first.
    pub(super) fn deadline(&self, config: &QueueConfig, bytes: u64) -> Option<Time> {
        let removal = self.next_expiry(config, bytes).map(|(due, _, why)| {
            let at = if why == ExpiryReason::Age { due.time() } else { due.time() + SWEEP_DELAY };
            at.max(self.paused_until)
        });
        earlier(removal, self.store_at)
    }
}

/// The limit on finished batch jobs, which also applies separately to buried jobs.
fn max_batch_results(config: &QueueConfig) -> u64 {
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
    fn the_oldest_surplus_jobs_expire_after_the_minimum_retention() {
        let mut kept = RetentionIndex::default();
        (1..=3).for_each(|n| kept.insert(RetentionClass::Ended, SignedTime::at(at(n)), JobNumber(n)));
        assert_eq!(kept.deadline(&config(), 0), Some(at(103)), "with those of the two milliseconds after it");
        assert_eq!(kept.due(&config(), 0, at(100)), None);
        assert_eq!(kept.due(&config(), 0, at(101)), Some((JobNumber(1), ExpiryReason::Count)));
        kept.remove(RetentionClass::Ended, SignedTime::at(at(1)), JobNumber(1));
        assert_eq!(kept.deadline(&config(), 0), Some(at(10_002)), "then by age");
        assert_eq!(kept.due(&config(), 0, at(10_002)), Some((JobNumber(2), ExpiryReason::Age)));
    }

    #[test]
    fn buried_jobs_are_kept_ten_times_as_long() {
        let mut kept = RetentionIndex::default();
        kept.insert(RetentionClass::Buried, SignedTime::at(at(0)), JobNumber(1));
        assert_eq!(kept.deadline(&config(), 0), Some(at(100_000)));
        kept.insert(RetentionClass::Buried, SignedTime::at(at(50)), JobNumber(2));
        assert_eq!(kept.deadline(&config(), 0), Some(at(100_000)));
        kept.insert(RetentionClass::Buried, SignedTime::at(at(60)), JobNumber(3));
        assert_eq!(kept.deadline(&config(), 0), Some(at(102)), "one too many");
    }

    #[test]
    fn results_are_evicted_before_buried_jobs_at_the_size_limit() {
        let mut kept = RetentionIndex::default();
        let config = config();
        kept.insert(RetentionClass::Buried, SignedTime::at(at(0)), JobNumber(1));
        kept.insert(RetentionClass::Ended, SignedTime::at(at(5)), JobNumber(2));
        let bytes = config.max_bytes / 2 + 1;
        assert_eq!(kept.due(&config, bytes, at(1000)), Some((JobNumber(2), ExpiryReason::Bytes)));
        kept.remove(RetentionClass::Ended, SignedTime::at(at(5)), JobNumber(2));
        assert_eq!(kept.due(&config, bytes, at(1000)), Some((JobNumber(1), ExpiryReason::Bytes)));
        kept.pause_until(at(3000));
        assert_eq!(kept.due(&config, bytes, at(1000)), None);
        assert_eq!(kept.deadline(&config, bytes), Some(at(3000)));
    }

    /// Inserts one job per listed retention class, and returns their indexes in order of expiry.
    fn expired(classes: &[RetentionClass], bytes: u64) -> Vec<u64> {
        let mut kept = RetentionIndex::default();
        classes.iter().zip(0..).for_each(|(class, n)| kept.insert(*class, SignedTime::at(at(n)), JobNumber(n)));
        Vec::from_iter(std::iter::from_fn(|| {
            let (number, _) = kept.due(&config(), bytes, at(1000))?;
            kept.remove(classes[number.0 as usize], SignedTime::at(at(number.0)), number);
            Some(number.0)
        }))
    }

    #[test]
    fn displaced_results_expire_first_then_fetched_ones_then_the_oldest() {
        use RetentionClass::*;
        assert_eq!(expired(&[Batch, Ended, Batch, FetchedBatch, Fetched, Displaced], u64::MAX), [5, 3, 4, 0, 1, 2]);
        assert_eq!(expired(&[Batch, Batch, Batch, FetchedBatch, Displaced, Fetched], 0), [4, 3, 0]);
    }

    #[test]
    fn unfetched_results_leave_some_space_for_new_fetched_ones() {
        assert_eq!(
            expired(&[&[RetentionClass::Ended; 100][..], &[RetentionClass::Fetched; 2]].concat(), 0)[..2],
            [100, 0]
        );
    }
}
