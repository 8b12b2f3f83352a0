//! Keeps a batch's jobs off workers with slow links, which would still be uploading outputs after the other workers had
//! finished the rest.
//!
//! Only uploads count, because a job whose inputs arrive slowly can still be taken over; see `takeovers`. A worker
//! becomes eligible again as soon as the others turn out to be busy or slower than expected. Nothing is persisted.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobStatus, ServerId};

use super::failure_attribution::REVIEW_INTERVAL;
use super::job_classes::JobClassId;
use super::state_machine::Queue;

/// An upload shorter than this is no evidence of a slow link.
const MIN_SLOW_UPLOAD: Duration = Duration::from_secs(2);

/// A worker's link is considered slow if the fastest worker's upload rate exceeds its own by this factor.
const SLOWNESS_FACTOR: u128 = 4;
const SAMPLE_TTL: Duration = Duration::from_secs(1800);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct UploadSample {
    bytes: u64,
    took: Duration,
    ended: Time,
}

impl UploadSample {
    /// The upload rate in bytes per second; at least 1.
    fn rate(&self) -> u128 {
        (u128::from(self.bytes) * 1_000_000 / self.took.as_micros().max(1)).max(1)
    }

    fn overlaps(&self, other: &UploadSample) -> bool {
        self.ended.since(other.ended) < self.took && other.ended.since(self.ended) < other.took
    }
}

/// The measured upload speeds of a master's workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SlowLinks {
    last: SortedMap<ServerId, UploadSample>,
    /// Each slow worker's last upload, adjusted for the time lost to concurrent uploads.
    slow: SortedMap<ServerId, UploadSample>,
    /// The job classes from which some worker is excluded.
    restricted_classes: Vec<JobClassId>,
}

/// Statistics on the output uploads of one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct UploadStats {
    bytes: u64,
    successes: u64,
    /// The start of the current period in which no job has succeeded.
    quiet_since: Option<Time>,
    pub(super) excluded_workers: Vec<ServerId>,
}

impl UploadStats {
    pub(super) fn record_success(&mut self) {
        self.successes += 1;
        self.quiet_since = None;
    }
}

impl Queue {
    /// Records that a running attempt has uploaded large outputs.
    pub fn on_outputs_uploaded(&mut self, attempt: &Attempt, bytes: u64, took: Duration, now: Time) {
        let Some(job) = self.number(&attempt.job_id).and_then(|number| self.table.get(number)) else { return };
        let Some((_, worker)) = job.running().filter(|(nth, _)| *nth == attempt.attempt) else { return };
        self.classes.placement_mut(job.class).uploads.bytes += bytes;
        let SlowLinks { last, slow, .. } = &mut self.reviews.links;
        last.retain(|_, it| now.since(it.ended) < SAMPLE_TTL);
        last.insert(worker.clone(), UploadSample { bytes, took, ended: now });
        let best = last.values().map(UploadSample::rate).max().unwrap_or(0);
        let long = Vec::from_iter(last.iter().filter(|(_, it)| it.took >= MIN_SLOW_UPLOAD));
        slow.clear();
        for &(worker, upload) in &long {
            // Concurrent uploads may have been slow only because they shared the master's link.
            let took = upload.took / long.iter().filter(|(_, other)| upload.overlaps(other)).count() as u32;
            let alone = UploadSample { took, ..*upload };
            if took >= MIN_SLOW_UPLOAD && alone.rate() * SLOWNESS_FACTOR < best {
                slow.insert(worker.clone(), alone);
            }
        }
    }

    /// Recomputes which workers are too slow for each batch. Call it before assigning jobs. `free_slots` lists the
    /// workers that could run a job class, with their free slots.
    #[inline]
    pub fn update_slow_link_exclusions(
        &mut self,
        free_slots: impl Fn(&Queue, JobClassId) -> Vec<(ServerId, u32)>,
        now: Time,
    ) {
        while let Some(class) = self.reviews.links.restricted_classes.pop() {
            if self.classes.has_unfinished_jobs(class.workload()) {
                self.classes.placement_mut(class).uploads.excluded_workers.clear();
            }
        }
        if self.reviews.links.slow.is_empty() {
            return;
        }
        self.reviews.links.slow.retain(|_, it| now.since(it.ended) < SAMPLE_TTL);
        for (class, _) in
            Vec::from_iter(self.heads().filter(|(class, first)| self.may_have_large_outputs(*class, *first)))
        {
            let since = *self.classes.placement_mut(class).uploads.quiet_since.get_or_insert(now);
            let workers = self.too_slow_for(class, &free_slots(self, class), now.since(since));
            if !workers.is_empty() {
                self.reviews.links.restricted_classes.push(class);
                self.reviews.due.get_or_insert(now + REVIEW_INTERVAL);
            }
            self.classes.placement_mut(class).uploads.excluded_workers = workers;
        }
    }

    fn may_have_large_outputs(&self, class: JobClassId, first: JobNumber) -> bool {
        let placement = self.classes.placement(class);
        let set = self.options_of(first).and_then(|options| options.files.as_ref());
        let is_unknown = placement.uploads.successes == 0 && set.is_some_and(|set| !is_optional(set.as_str()));
        placement.is_batch && class.scope() == PlacementScope::Anywhere && (is_unknown || placement.uploads.bytes > 0)
    }

    fn too_slow_for(&self, class: JobClassId, free: &[(ServerId, u32)], quiet_for: Duration) -> Vec<ServerId> {
        let slow = &self.reviews.links.slow;
        let placement = self.classes.placement(class);
        let running = self.table.iter_after(None, Some(JobStatus::Running)).filter(|(_, job)| job.class == class);
        let busy = running.filter_map(|(_, job)| Some((job.running()?.1, 1)));
        let idle = free.iter().map(|(worker, slots)| (worker, slots / self.needs_of(class).slots().max(1)));
        let mut concurrency = 0;
        let mut job_time = quiet_for;
        for (worker, jobs) in busy.chain(idle).filter(|(worker, _)| !slow.contains_key(*worker)) {
            concurrency += u64::from(jobs);
            job_time = job_time.max(placement.proven_duration(worker).unwrap_or_default());
        }
        if concurrency == 0 {
            return Vec::new();
        }
        // Estimate the milliseconds until the other workers start the last job.
        let waiting = self.ready_queues.backlog(class).map_or(0, |(count, _)| count);
        let remaining_ms = u128::from(waiting.div_ceil(concurrency)) * job_time.as_millis();
        // Until a job has succeeded, assume that a worker uploads as much as it did last time.
        let bytes = placement.uploads.bytes.checked_div(placement.uploads.successes);
        let late =
            slow.iter().filter(|(_, last)| u128::from(bytes.unwrap_or(last.bytes)) * 1000 / last.rate() > remaining_ms);
        late.map(|(worker, _)| worker.clone()).collect()
    }

    /// The workers whose links are too slow for the waiting jobs of a class.
    pub fn excluded_workers(&self, class: JobClassId) -> &[ServerId] {
        &self.classes.placement(class).uploads.excluded_workers
    }

    /// The timeout of each attempt of a job.
    pub fn time_limit_of(&self, number: JobNumber) -> Option<Duration> {
        Some(self.table.get(number)?.timeout())
    }
}
