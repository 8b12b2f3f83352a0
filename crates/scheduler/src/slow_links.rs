//! Keeps a batch's jobs off workers with slow links, which would still be uploading outputs after the other workers had
//! finished the rest.
//!
//! Only uploads count, because a job whose inputs arrive slowly can still be taken over; see `takeovers`. A worker
//! becomes eligible again as soon as the others turn out to be busy or slower than expected. Nothing is persisted.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_farm::farm::Farm;
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOptions, ServerId};

use crate::Scheduler;
use crate::matching::{Matcher, Stage};
use crate::reviews::REVIEW_INTERVAL;
use crate::worker_health::Site;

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
pub(crate) struct SlowLinks {
    last: BTreeMap<ServerId, UploadSample>,
    /// Each slow worker's last upload. Its duration is divided by the number of uploads that were sharing the master's
    /// link.
    slow: BTreeMap<ServerId, UploadSample>,
    /// The job classes from which some worker is excluded.
    restricted_classes: Vec<JobClassId>,
}

/// Statistics on the output uploads of one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct UploadStats {
    bytes: u64,
    successes: u64,
    /// The start of the current period in which no job has succeeded.
    quiet_since: Option<Time>,
    pub(crate) excluded_workers: Vec<ServerId>,
}

impl UploadStats {
    /// Whether the batch's next job, which has these options, may upload large outputs.
    fn may_be_large(&self, options: Option<&JobOptions>) -> bool {
        let set = options.and_then(|options| options.files.as_ref());
        self.bytes > 0 || self.successes == 0 && set.is_some_and(|set| !is_optional(set.as_str()))
    }

    pub(crate) fn record_success(&mut self) {
        self.successes += 1;
        self.quiet_since = None;
    }
}

impl Scheduler {
    /// Records that a running attempt has uploaded large outputs.
    pub fn on_outputs_uploaded(&mut self, queue: &Queue, attempt: &Attempt, bytes: u64, took: Duration, now: Time) {
        let Some((_, job, worker)) = queue.job_running(attempt) else { return };
        self.constraints.workloads[job.class()].uploads.bytes += bytes;
        let SlowLinks { last, slow, .. } = &mut self.slow_links;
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

    /// Recomputes which workers are too slow for each batch. Call it before assigning jobs.
    #[inline]
    pub(crate) fn exclude_slow_links(&mut self, queue: &Queue, farm: &Farm, now: Time) {
        while let Some(class) = self.slow_links.restricted_classes.pop() {
            if queue.classes().unfinished(class.workload()) > 0 {
                self.constraints.workloads[class].uploads.excluded_workers.clear();
            }
        }
        if self.slow_links.slow.is_empty() {
            return;
        }
        self.slow_links.slow.retain(|_, it| now.since(it.ended) < SAMPLE_TTL);
        for (class, first) in queue.ready().heads().filter(|(class, _)| class.scope() == PlacementScope::Anywhere) {
            let stats = &mut self.constraints.workloads[class];
            if !stats.health.is_batch || !stats.uploads.may_be_large(queue.options_of(first)) {
                continue;
            }
            let since = *stats.uploads.quiet_since.get_or_insert(now);
            let workers = self.slow_links.too_slow_for(self.matcher(queue, farm), class, now.since(since));
            if !workers.is_empty() {
                self.slow_links.restricted_classes.push(class);
                self.reviews.due.get_or_insert(now + REVIEW_INTERVAL);
            }
            self.constraints.workloads[class].uploads.excluded_workers = workers;
        }
    }
}

impl SlowLinks {
    fn too_slow_for(&self, matcher: Matcher<'_>, class: JobClassId, quiet_for: Duration) -> Vec<ServerId> {
        let Matcher { queue, farm, workloads, .. } = matcher;
        let slow = &self.slow;
        let stats = &workloads[class];
        let required = matcher.requirements(class);
        let running = queue.running_jobs().filter(|(_, job)| job.class() == class);
        let busy = running.filter_map(|(_, job)| Some((job.running()?.1, 1)));
        let free = |id: &ServerId| farm.slots_of(id).unwrap_or(0).saturating_sub(farm.attempt_count(id) as u32);
        let eligible = farm.workers().filter(|worker| matcher.reaches(Stage::Eligible, worker, &required));
        let idle = eligible.map(|worker| (worker.id(), free(worker.id()) / required.needs.slots().max(1)));
        let mut concurrency = 0;
        let mut job_time = quiet_for;
        for (worker, jobs) in busy.chain(idle).filter(|(worker, _)| !slow.contains_key(*worker)) {
            concurrency += u64::from(jobs);
            job_time = job_time.max(stats.health.proven_duration(&Site::of(worker)).unwrap_or_default());
        }
        if concurrency == 0 {
            return Vec::new();
        }
        // Estimate the milliseconds until the other workers start the last job.
        let waiting = queue.ready().backlog(class).map_or(0, |(count, _)| count);
        let remaining_ms = u128::from(waiting.div_ceil(concurrency)) * job_time.as_millis();
        // Until a job has succeeded, assume that a worker uploads as much as it did last time.
        let bytes = stats.uploads.bytes.checked_div(stats.uploads.successes);
        let late =
            slow.iter().filter(|(_, last)| u128::from(bytes.unwrap_or(last.bytes)) * 1000 / last.rate() > remaining_ms);
        late.map(|(worker, _)| worker.clone()).collect()
    }
}
