//! Withholds the jobs of a batch from a worker that would still be delivering outputs when the others have done the rest.
//!
//! Only deliveries count, because a job whose inputs are slow to arrive can still be taken over; see `takeovers`. A
//! worker gets jobs again as soon as the others turn out to be slower than expected, or busy. Nothing is stored.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::Reach;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobStatus, ServerId};

use super::names::Pair;
use super::setbacks::REVIEW_EVERY;
use super::state_machine::Queue;

/// A shorter delivery is no evidence of a slow link.
const SLOW_FROM: Duration = Duration::from_secs(2);

/// A link is slow if another worker's is this many times as fast.
const SLOWER_BY: u128 = 4;
const REMEMBERED_FOR: Duration = Duration::from_secs(1800);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Delivery {
    bytes: u64,
    took: Duration,
    ended: Time,
}

impl Delivery {
    /// In bytes per second, and at least 1.
    fn rate(&self) -> u128 {
        (u128::from(self.bytes) * 1_000_000 / self.took.as_micros().max(1)).max(1)
    }

    fn overlaps(&self, other: &Delivery) -> bool {
        self.ended.since(other.ended) < self.took && other.ended.since(self.ended) < other.took
    }
}

/// What a master knows about the links of its workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SlowLinks {
    last: SortedMap<ServerId, Delivery>,
    /// The last deliveries that were slow, without the time that they may have lost to each other.
    slow: SortedMap<ServerId, Delivery>,
    /// The lanes whose jobs are withheld from some worker.
    lanes: Vec<Pair>,
}

/// What a master knows about the outputs of one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Deliveries {
    bytes: u64,
    successes: u64,
    /// Since when no job has succeeded.
    quiet_since: Option<Time>,
    pub(super) withheld_from: Vec<ServerId>,
}

impl Deliveries {
    pub(super) fn note_success(&mut self) {
        self.successes += 1;
        self.quiet_since = None;
    }
}

impl Queue {
    /// Reports that a running attempt has delivered large outputs.
    pub fn delivered(&mut self, attempt: &Attempt, bytes: u64, took: Duration, now: Time) {
        let Some(job) = self.number(&attempt.job_id).and_then(|number| self.table.get(number)) else { return };
        let Some((_, worker)) = job.running().filter(|(nth, _)| *nth == attempt.attempt) else { return };
        self.names.places_mut(job.pair).deliveries.bytes += bytes;
        let SlowLinks { last, slow, .. } = &mut self.reviews.links;
        last.retain(|_, it| now.since(it.ended) < REMEMBERED_FOR);
        last.insert(worker.clone(), Delivery { bytes, took, ended: now });
        let best = last.values().map(Delivery::rate).max().unwrap_or(0);
        let long = Vec::from_iter(last.iter().filter(|(_, it)| it.took >= SLOW_FROM));
        slow.clear();
        for &(worker, delivery) in &long {
            // Deliveries at the same time may have been slow only because they shared the master's link.
            let took = delivery.took / long.iter().filter(|(_, other)| delivery.overlaps(other)).count() as u32;
            let alone = Delivery { took, ..*delivery };
            if took >= SLOW_FROM && alone.rate() * SLOWER_BY < best {
                slow.insert(worker.clone(), alone);
            }
        }
    }

    /// Decides anew which workers are too slow for which batch. Call it before jobs are assigned. `free_slots` lists
    /// the workers that could run the jobs of a lane, each with its free slots.
    #[inline]
    pub fn review_links(&mut self, free_slots: impl Fn(&Queue, Pair) -> Vec<(ServerId, u32)>, now: Time) {
        while let Some(pair) = self.reviews.links.lanes.pop() {
            if self.names.is_open(pair.work()) {
                self.names.places_mut(pair).deliveries.withheld_from.clear();
            }
        }
        if self.reviews.links.slow.is_empty() {
            return;
        }
        self.reviews.links.slow.retain(|_, it| now.since(it.ended) < REMEMBERED_FOR);
        for (pair, _) in Vec::from_iter(self.heads().filter(|(pair, first)| self.may_deliver_much(*pair, *first))) {
            let since = *self.names.places_mut(pair).deliveries.quiet_since.get_or_insert(now);
            let workers = self.too_slow_for(pair, &free_slots(self, pair), now.since(since));
            if !workers.is_empty() {
                self.reviews.links.lanes.push(pair);
                self.reviews.due.get_or_insert(now + REVIEW_EVERY);
            }
            self.names.places_mut(pair).deliveries.withheld_from = workers;
        }
    }

    fn may_deliver_much(&self, pair: Pair, first: JobNumber) -> bool {
        let places = self.names.places(pair);
        let set = self.options_of(first).and_then(|options| options.files.as_ref());
        let is_unknown = places.deliveries.successes == 0 && set.is_some_and(|set| !is_optional(set.as_str()));
        places.is_batch && pair.reach() == Reach::Anywhere && (is_unknown || places.deliveries.bytes > 0)
    }

    fn too_slow_for(&self, pair: Pair, free: &[(ServerId, u32)], quiet_for: Duration) -> Vec<ServerId> {
        let slow = &self.reviews.links.slow;
        let places = self.names.places(pair);
        let running = self.table.after(None, Some(JobStatus::Running)).filter(|(_, job)| job.pair == pair);
        let busy = running.filter_map(|(_, job)| Some((job.running()?.1, 1)));
        let idle = free.iter().map(|(worker, slots)| (worker, slots / self.needs_of(pair).slots().max(1)));
        let mut at_once = 0;
        let mut job_time = quiet_for;
        for (worker, jobs) in busy.chain(idle).filter(|(worker, _)| !slow.contains_key(*worker)) {
            at_once += u64::from(jobs);
            job_time = job_time.max(places.proof(worker).unwrap_or_default());
        }
        if at_once == 0 {
            return Vec::new();
        }
        // The others start the last job within this many milliseconds.
        let waiting = self.lanes.backlog(pair).map_or(0, |(count, _)| count);
        let rest = u128::from(waiting.div_ceil(at_once)) * job_time.as_millis();
        // Until a job has succeeded, a worker is expected to deliver as much as the last time.
        let bytes = places.deliveries.bytes.checked_div(places.deliveries.successes);
        let late = slow.iter().filter(|(_, last)| u128::from(bytes.unwrap_or(last.bytes)) * 1000 / last.rate() > rest);
        late.map(|(worker, _)| worker.clone()).collect()
    }

    /// The workers whose links are too slow for the waiting jobs of a lane.
    pub fn withheld_from(&self, pair: Pair) -> &[ServerId] {
        &self.names.places(pair).deliveries.withheld_from
    }

    /// How long an attempt at a job may take.
    pub fn time_limit_of(&self, number: JobNumber) -> Option<Duration> {
        Some(self.table.get(number)?.timeout())
    }
}
