//! Data locality: prefers to run jobs on workers that already have their large inputs cached.
//!
//! Priorities and fair share first select the next job. Locality then picks the worker, and may substitute a later job
//! of the same batch and priority. The *cost* of a placement is the number of input bytes that the worker lacks but
//! another worker has. The earliest job with the lowest cost wins.
//!
//! The scheduler cannot read file listings, so it asks the event loop for the inputs of upcoming jobs, once some
//! worker has cached a large file. All state here is a bounded in-memory hint; a wrong hint only costs a transfer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_farm::farm::WorkerKey;
use mutirao_queue::queue::{Job, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::digest;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{JobId, ServerId};

use crate::matching::Matcher;
use crate::prefetch::{PrefetchPromises, has_own_inputs};

/// When a slot is free, the first `WINDOW` queued jobs of a batch are considered for it. Up to `MAX_SEARCHED_JOBS` of
/// them are also tried on the other free workers.
const WINDOW: usize = 256;
const MAX_SEARCHED_JOBS: usize = 16;

/// A job can only be overtaken by jobs queued at most this much later, so that it cannot starve.
const OVERTAKE_WINDOW: Duration = Duration::from_secs(60);

const MAX_CACHED_ENTRIES: usize = 65_536;
const MAX_LOOKUPS: usize = 8192;

/// How long a free slot may wait for an input lookup, or for the next job of a batch that is still being submitted.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The upper bound on a free slot's total wait while new jobs keep arriving.
const MAX_TOTAL_WAIT: Duration = Duration::from_secs(2);

/// A busier worker is chosen only if that avoids a transfer of at least this duration.
const MIN_SAVING: Duration = Duration::from_secs(1);

/// A cacheable input: either one large file, or all the other files of a directory tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InputContent {
    /// Part of the content's hash.
    pub id: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug)]
struct InputLookup {
    requested_at: Time,
    /// `None` until the event loop has answered.
    inputs: Option<Vec<InputContent>>,
}

/// The best job and worker found so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalityChoice<W> {
    pub(crate) job: JobNumber,
    pub(crate) worker: W,
    /// The time until which it is worth waiting for a better job.
    pub(crate) wait_until: Option<Time>,
}

/// Which workers have cached which inputs, and which inputs the next jobs have.
#[derive(Clone, Debug, Default)]
pub struct Locality {
    holders: BTreeMap<u64, BTreeSet<ServerId>>,
    /// The entries of `holders` in insertion order, for eviction.
    cached: VecDeque<(u64, ServerId)>,
    /// The input lookups, keyed by [`inputs_key`].
    lookups: BTreeMap<u64, InputLookup>,
    pending_lookups: VecDeque<(u64, JobId)>,
    is_lookup_pending: bool,
    last_lookup_at: Time,
    /// The inputs of the most recently started job. Any that the next job shares are probably needed on every worker.
    last_inputs: Vec<InputContent>,
    /// Exponentially decaying totals of bytes fetched and time taken, for estimating bandwidth.
    fetched: (u64, Duration),
}

/// A key that is equal for jobs with the same inputs. `None` for a job without inputs.
fn inputs_key(queue: &Queue, job: JobNumber) -> Option<u64> {
    let options = queue.options_of(job)?;
    let set = options.files.as_ref()?.as_str();
    let Some(after) = &options.after else { return (!is_optional(set)).then(|| digest([set])) };
    let tag = queue.batches().dependencies_tag(job)?;
    Some(digest([set, tag.as_str()].into_iter().chain(after.take.iter().map(String::as_str))))
}

/// Up to `limit` jobs queued behind this one that may start instead of it. They have the same batch, priority and
/// memory estimate, and do not overtake any higher-priority job.
fn substitutes_for(matcher @ Matcher { queue, .. }: Matcher<'_>, number: JobNumber, limit: usize) -> Vec<JobNumber> {
    let Some(first) = queue.job(number) else { return Vec::new() };
    let heads = queue.ready().heads().filter_map(|(_, head)| queue.job(head));
    let higher =
        heads.filter(|head| head.priority() > first.priority()).map(Job::urgency).find(|it| *it >= first.urgency());
    let is_equal = |other: &JobNumber| {
        queue.job(*other).is_some_and(|job| {
            job.priority() == first.priority()
                && job.options().map(|it| &it.batch) == first.options().map(|it| &it.batch)
                && job.urgency() <= first.urgency().after(OVERTAKE_WINDOW)
                && higher.is_none_or(|higher| job.urgency() < higher)
                && matcher.memory_estimate(*other) == matcher.memory_estimate(number)
        })
    };
    let candidates = queue.ready().most_urgent(first.class(), 2 * limit).into_iter();
    candidates.skip_while(|other| *other != number).skip(1).take(limit).take_while(is_equal).collect()
}

impl Locality {
    /// Updates the bandwidth estimate with a finished transfer.
    pub fn record_transfer(&mut self, is_upload: bool, bytes: u64, took: Duration) {
        // Uploads may be much slower than downloads, so use one only if there is no other sample.
        if !is_upload || self.fetched.0 == 0 {
            self.fetched = ((self.fetched.0 / 8 * 7).saturating_add(bytes), self.fetched.1 / 8 * 7 + took);
        }
    }

    /// The estimated time to fetch this many bytes. Zero until a transfer has been measured.
    fn time_to_fetch(&self, bytes: u64) -> Duration {
        let micros = self.fetched.1.as_micros().saturating_mul(bytes.into()).checked_div(self.fetched.0.into());
        Duration::from_micros(micros.unwrap_or(0).try_into().unwrap_or(u64::MAX))
    }

    pub fn record_cached(&mut self, worker: &ServerId, contents: &[InputContent]) {
        for content in contents {
            if self.holders.entry(content.id).or_default().insert(worker.clone()) {
                self.cached.push_back((content.id, worker.clone()));
            }
        }
        for (id, worker) in self.cached.drain(..self.cached.len().saturating_sub(MAX_CACHED_ENTRIES)) {
            if self.holders.get_mut(&id).is_some_and(|holders| holders.remove(&worker) && holders.is_empty()) {
                self.holders.remove(&id);
            }
        }
    }

    /// Records that a starting job's inputs are now cached on its worker. Transfer reports alone would miss them,
    /// because prefetched inputs cause no report.
    #[inline]
    pub(crate) fn record_start(&mut self, queue: &Queue, job: JobNumber, worker: &ServerId) {
        if !self.lookups.is_empty()
            && let Some(inputs) = self.inputs_of(queue, job).map(Vec::from)
        {
            self.record_cached(worker, &inputs);
            self.last_inputs = inputs;
        }
    }

    /// Takes the next jobs whose inputs the event loop should look up. Only one request is outstanding at a time.
    #[inline]
    pub fn take_request(&mut self) -> Option<Vec<JobId>> {
        if self.pending_lookups.is_empty() || std::mem::replace(&mut self.is_lookup_pending, true) {
            return None;
        }
        Some(self.pending_lookups.iter().take(WINDOW).map(|(_, job)| job.clone()).collect())
    }

    /// Stores the inputs that the event loop has found, in the order in which the jobs were requested.
    pub fn on_inputs_found(&mut self, found: Vec<Vec<InputContent>>) {
        self.is_lookup_pending = false;
        for inputs in found {
            if let Some(lookup) = self.pending_lookups.pop_front().and_then(|(key, _)| self.lookups.get_mut(&key)) {
                lookup.inputs = Some(inputs);
            }
        }
    }

    fn request_lookups(&mut self, queue: &Queue, jobs: &[JobNumber], now: Time) {
        if self.lookups.len() >= MAX_LOOKUPS && self.pending_lookups.is_empty() {
            self.lookups.clear();
        }
        for (key, job) in jobs.iter().filter_map(|job| Some((inputs_key(queue, *job)?, *job))) {
            if self.lookups.len() < MAX_LOOKUPS && !self.lookups.contains_key(&key) {
                self.lookups.insert(key, InputLookup { requested_at: now, inputs: None });
                self.pending_lookups.push_back((key, queue.id(job)));
                self.last_lookup_at = now;
            }
        }
    }

    fn inputs_of(&self, queue: &Queue, job: JobNumber) -> Option<&[InputContent]> {
        self.lookups.get(&inputs_key(queue, job)?)?.inputs.as_deref()
    }

    fn cost(&self, inputs: &[InputContent], worker: &ServerId) -> u64 {
        let is_elsewhere =
            |content: &&InputContent| self.holders.get(&content.id).is_some_and(|all| !all.contains(worker));
        inputs.iter().filter(is_elsewhere).map(|content| content.bytes).sum()
    }

    /// `first`, followed by the jobs that may start in its place. `None` if locality is irrelevant.
    fn candidates(
        &mut self,
        matcher @ Matcher { queue, farm, .. }: Matcher<'_>,
        prefetches: &PrefetchPromises,
        first: JobNumber,
        worker: &ServerId,
        now: Time,
    ) -> Option<Vec<JobNumber>> {
        if self.holders.is_empty() || farm.worker_count() < 2 {
            return None;
        }
        let mut jobs = vec![first];
        match self.lookups.get(&inputs_key(queue, first)?).map(|lookup| &lookup.inputs) {
            Some(Some(inputs)) if self.cost(inputs, worker) == 0 => return Some(jobs),
            Some(None) => return Some(jobs),
            _ => {}
        }
        if queue.options_of(first).is_some_and(has_own_inputs) {
            jobs.extend(
                substitutes_for(matcher, first, WINDOW).into_iter().filter(|job| !prefetches.is_promised(*job)),
            );
        }
        self.request_lookups(queue, &jobs, now);
        Some(jobs)
    }

    /// Until when `worker` should stay idle, in the hope of a job whose inputs it has cached. `first` is the next job
    /// in the queue, and `job` is the best choice so far. `None` if it should not wait.
    fn wait_until(&self, queue: &Queue, [first, job]: [JobNumber; 2], worker: &ServerId, now: Time) -> Option<Time> {
        let wait = match self.inputs_of(queue, job) {
            // The job's inputs are not known yet. Waiting for them costs nothing, because the transfer could not start
            // before the master has read the same file listings.
            None => MAX_WAIT,
            Some(inputs) if queue.options_of(job).is_some_and(has_own_inputs) => {
                let own = Vec::from_iter(inputs.iter().copied().filter(|content| !self.last_inputs.contains(content)));
                self.time_to_fetch(self.cost(&own, worker)).min(MAX_TOTAL_WAIT)
            }
            Some(_) => return None,
        };
        let until =
            (self.lookups.get(&inputs_key(queue, first)?)?.requested_at + wait).min(self.last_lookup_at + MAX_WAIT);
        (now < until).then_some(until)
    }

    /// Chooses the job whose inputs a busy worker should prefetch, given that `first` is next in the queue. `None` if
    /// locality makes no difference.
    pub(crate) fn prefetch_choice(
        &mut self,
        matcher @ Matcher { queue, .. }: Matcher<'_>,
        prefetches: &PrefetchPromises,
        first: JobNumber,
        worker: &ServerId,
        now: Time,
    ) -> Option<LocalityChoice<()>> {
        let jobs = self.candidates(matcher, prefetches, first, worker, now)?;
        let cost = |job: &JobNumber| self.inputs_of(queue, *job).map_or(u64::MAX, |inputs| self.cost(inputs, worker));
        let job = jobs.into_iter().min_by_key(cost)?;
        Some(LocalityChoice { job, worker: (), wait_until: self.wait_until(queue, [first, job], worker, now) })
    }

    /// Chooses a job and worker by locality, given that `next` would otherwise go to `default_worker`.
    /// `None` if locality makes no difference.
    #[inline]
    pub(crate) fn place(
        &mut self,
        matcher @ Matcher { queue, farm, .. }: Matcher<'_>,
        prefetches: &mut PrefetchPromises,
        next: JobNumber,
        default_worker: WorkerKey,
        now: Time,
    ) -> Option<LocalityChoice<WorkerKey>> {
        queue.options_of(next)?.files.as_ref()?;
        let id = farm.id_of(default_worker)?;
        let first = prefetches.choose(queue, next, id, now);
        // If `first` is reserved for a worker that is already prefetching its inputs, do not choose by locality. The
        // same applies if its memory estimate differs from that of `next`.
        if prefetches.is_promised(first) || matcher.memory_estimate(first) != matcher.memory_estimate(next) {
            return None;
        }
        let mut best = (u64::MAX, first, default_worker);
        for (nth, job) in self.candidates(matcher, prefetches, first, id, now)?.into_iter().enumerate() {
            let Some(inputs) = self.inputs_of(queue, job) else { break };
            let mut next = Some(default_worker);
            while let Some(worker) = next.take() {
                let cost = self.cost(inputs, farm.id_of(worker)?);
                if cost < best.0 {
                    best = (cost, job, worker);
                }
                if best.0 > 0 && nth < MAX_SEARCHED_JOBS {
                    next = self.cheaper_than(best.0, matcher, job, id);
                }
            }
            if best.0 == 0 {
                break;
            }
        }
        let (_, job, worker) = best;
        Some(LocalityChoice { job, worker, wait_until: self.wait_until(queue, [first, job], farm.id_of(worker)?, now) })
    }

    /// A local worker with free capacity on which this job would need fewer than `limit` bytes to be transferred. Only
    /// inputs that some worker has cached are counted.
    fn cheaper_than(
        &self,
        limit: u64,
        matcher @ Matcher { queue, farm, .. }: Matcher<'_>,
        job: JobNumber,
        default_worker: &ServerId,
    ) -> Option<WorkerKey> {
        let inputs = self.inputs_of(queue, job)?;
        let required = matcher.requirements_of_job(job)?;
        let allows_busier = self.time_to_fetch(limit) >= MIN_SAVING;
        let is_better = |worker: &ServerId, is_borrowed: bool| {
            !is_borrowed
                && self.cost(inputs, worker) < limit
                && (allows_busier || farm.attempt_count(worker) <= farm.attempt_count(default_worker))
                && required.admits(worker, is_borrowed)
        };
        matcher.pick_among(job, required, &is_better)
    }
}
