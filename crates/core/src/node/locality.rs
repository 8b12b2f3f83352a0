//! Sends jobs to the workers that already have their large inputs.
//!
//! Priorities and fair share first decide whose turn it is. Locality then picks the worker, and may start a later job of
//! the same batch and priority instead. The *cost* of a placement is the number of bytes that the worker lacks although
//! another one has them. The earliest job with the lowest cost wins.
//!
//! The core cannot read listings, so it asks the event loop for the inputs of the next jobs. It asks nothing until a
//! worker has a large file. Everything here is a bounded hint in memory, and a wrong hint costs one transfer.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_farm::farm::{Demand, Farm, WorkerKey};
use mutirao_queue::queue::Queue;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::{Admission, Filter, Reach};
use mutirao_wire::batch::digest;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{JobId, ServerId};

use super::dispatch::demand_of_job;
use super::prefetch::{Promises, has_own_inputs};

/// How many jobs of a batch are compared, and for how many of them the other free workers are tried too.
const WINDOW: usize = 256;
const SEARCHED: usize = 16;

const MAX_COPIES: usize = 65_536;
const MAX_LOOKUPS: usize = 8192;

/// The longest wait for a lookup, or for the next job of a batch that is still being submitted.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The longest wait while jobs keep arriving.
const MAX_TOTAL_WAIT: Duration = Duration::from_secs(2);

/// Avoiding a shorter transfer is no reason to choose a busier worker.
const WORTH_CROWDING: Duration = Duration::from_secs(1);

/// A large file, or the remaining files of a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    /// A part of its hash.
    pub id: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug)]
struct Lookup {
    asked: Time,
    /// `None` until the event loop has answered.
    inputs: Option<Vec<Content>>,
}

/// The best job that is known now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice<W> {
    pub(super) job: JobNumber,
    pub(super) worker: W,
    /// Until when it is worth waiting for a better one.
    pub(super) wait_until: Option<Time>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Locality {
    holders: SortedMap<u64, SortedSet<ServerId>>,
    /// The entries of `holders`, oldest first.
    copies: VecDeque<(u64, ServerId)>,
    /// By [`key_of`].
    lookups: SortedMap<u64, Lookup>,
    unanswered: VecDeque<(u64, JobId)>,
    is_asking: bool,
    last_asked: Time,
    /// The inputs of the job that was started last. Those that the next job has too are probably needed everywhere.
    last: Vec<Content>,
    /// Decaying sums of the bytes and the duration of fetches.
    fetched: (u64, Duration),
}

/// Jobs with the same key have the same inputs. `None` for a job without any.
fn key_of(queue: &Queue, job: JobNumber) -> Option<u64> {
    let options = queue.options_of(job)?;
    let set = options.files.as_ref()?.as_str();
    let Some(after) = &options.after else { return (!is_optional(set)).then(|| digest([set])) };
    let tag = queue.predecessors_tag(job)?;
    Some(digest([set, tag.as_str()].into_iter().chain(after.take.iter().map(String::as_str))))
}

struct Where<'a>(&'a dyn Fn(&ServerId, bool) -> bool);

impl std::fmt::Debug for Where<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Where")
    }
}

impl Admission for Where<'_> {
    fn admits(&self, _: Reach, worker: &ServerId, is_borrowed: bool) -> bool {
        self.0(worker, is_borrowed)
    }
}

impl Locality {
    /// Reports a finished transfer, from which the time of further fetches is estimated.
    pub(super) fn note_transfer(&mut self, is_delivery: bool, bytes: u64, took: Duration) {
        // Uploads may be much slower, so they only stand in while nothing else is known.
        if !is_delivery || self.fetched.0 == 0 {
            self.fetched = ((self.fetched.0 / 8 * 7).saturating_add(bytes), self.fetched.1 / 8 * 7 + took);
        }
    }

    /// Zero until a transfer was measured.
    fn time_to_fetch(&self, bytes: u64) -> Duration {
        let micros = self.fetched.1.as_micros().saturating_mul(bytes.into()).checked_div(self.fetched.0.into());
        Duration::from_micros(micros.unwrap_or(0).try_into().unwrap_or(u64::MAX))
    }

    pub(super) fn note_cached(&mut self, worker: &ServerId, contents: &[Content]) {
        for content in contents {
            if self.holders.entry(content.id).or_default().insert(worker.clone()) {
                self.copies.push_back((content.id, worker.clone()));
            }
        }
        for (id, worker) in self.copies.drain(..self.copies.len().saturating_sub(MAX_COPIES)) {
            if self.holders.get_mut(&id).is_some_and(|holders| holders.remove(&worker) && holders.is_empty()) {
                self.holders.remove(&id);
            }
        }
    }

    /// Reports the start of a job. Its worker may have prefetched the inputs, in which case no transfer is reported.
    #[inline]
    pub(super) fn note_start(&mut self, queue: &Queue, job: JobNumber, worker: &ServerId) {
        if !self.lookups.is_empty()
            && let Some(inputs) = self.inputs_of(queue, job).map(Vec::from)
        {
            self.note_cached(worker, &inputs);
            self.last = inputs;
        }
    }

    /// The jobs whose inputs the event loop should look up. There is one such request at a time.
    #[inline]
    pub(super) fn take_request(&mut self) -> Option<Vec<JobId>> {
        if self.unanswered.is_empty() || std::mem::replace(&mut self.is_asking, true) {
            return None;
        }
        Some(self.unanswered.iter().take(WINDOW).map(|(_, job)| job.clone()).collect())
    }

    /// Stores the inputs that the event loop has found, in the order in which the jobs were requested.
    pub(super) fn answered(&mut self, found: Vec<Vec<Content>>) {
        self.is_asking = false;
        for inputs in found {
            if let Some(lookup) = self.unanswered.pop_front().and_then(|(key, _)| self.lookups.get_mut(&key)) {
                lookup.inputs = Some(inputs);
            }
        }
    }

    fn ask(&mut self, queue: &Queue, jobs: &[JobNumber], now: Time) {
        if self.lookups.len() >= MAX_LOOKUPS && self.unanswered.is_empty() {
            self.lookups.clear();
        }
        for (key, job) in jobs.iter().filter_map(|job| Some((key_of(queue, *job)?, *job))) {
            if self.lookups.len() < MAX_LOOKUPS && !self.lookups.contains_key(&key) {
                self.lookups.insert(key, Lookup { asked: now, inputs: None });
                self.unanswered.push_back((key, queue.id(job)));
                self.last_asked = now;
            }
        }
    }

    fn inputs_of(&self, queue: &Queue, job: JobNumber) -> Option<&[Content]> {
        self.lookups.get(&key_of(queue, job)?)?.inputs.as_deref()
    }

    fn cost(&self, inputs: &[Content], worker: &ServerId) -> u64 {
        let is_elsewhere = |content: &&Content| self.holders.get(&content.id).is_some_and(|all| !all.contains(worker));
        inputs.iter().filter(is_elsewhere).map(|content| content.bytes).sum()
    }

    /// The jobs that may take the turn of `first`, beginning with it. `None` if locality has nothing to decide.
    fn candidates(
        &mut self,
        (queue, farm, promises): (&Queue, &Farm, &Promises),
        first: JobNumber,
        worker: &ServerId,
        now: Time,
    ) -> Option<Vec<JobNumber>> {
        if self.holders.is_empty() || farm.workers() < 2 {
            return None;
        }
        let mut jobs = vec![first];
        match self.lookups.get(&key_of(queue, first)?).map(|lookup| &lookup.inputs) {
            Some(Some(inputs)) if self.cost(inputs, worker) == 0 => return Some(jobs),
            Some(None) => return Some(jobs),
            _ => {}
        }
        if queue.options_of(first).is_some_and(has_own_inputs) {
            jobs.extend(queue.substitutes_for(first, WINDOW).into_iter().filter(|job| !promises.is_promised(*job)));
        }
        self.ask(queue, &jobs, now);
        Some(jobs)
    }

    /// How long `worker` may wait instead of starting `job` in the turn of `first`.
    fn wait_until(&self, queue: &Queue, [first, job]: [JobNumber; 2], worker: &ServerId, now: Time) -> Option<Time> {
        let wait = match self.inputs_of(queue, job) {
            // No transfer could begin before the master has read these listings either.
            None => MAX_WAIT,
            Some(inputs) if queue.options_of(job).is_some_and(has_own_inputs) => {
                let own = Vec::from_iter(inputs.iter().copied().filter(|content| !self.last.contains(content)));
                self.time_to_fetch(self.cost(&own, worker)).min(MAX_TOTAL_WAIT)
            }
            Some(_) => return None,
        };
        let until = (self.lookups.get(&key_of(queue, first)?)?.asked + wait).min(self.last_asked + MAX_WAIT);
        (now < until).then_some(until)
    }

    /// The job whose inputs a busy worker should prefetch, if `first` is the next one. `None`: no preference.
    pub(super) fn next_for(
        &mut self,
        state @ (queue, ..): (&Queue, &Farm, &Promises),
        first: JobNumber,
        worker: &ServerId,
        now: Time,
    ) -> Option<Choice<()>> {
        let jobs = self.candidates(state, first, worker, now)?;
        let cost = |job: &JobNumber| self.inputs_of(queue, *job).map_or(u64::MAX, |inputs| self.cost(inputs, worker));
        let job = jobs.into_iter().min_by_key(cost)?;
        Some(Choice { job, worker: (), wait_until: self.wait_until(queue, [first, job], worker, now) })
    }

    /// What to start when it is the turn of `first`, which would go to the worker `usual`. `None`: no preference.
    pub(super) fn place(
        &mut self,
        state @ (queue, farm, _): (&Queue, &Farm, &Promises),
        first: JobNumber,
        usual: WorkerKey,
        now: Time,
    ) -> Option<Choice<WorkerKey>> {
        let id = farm.id_of(usual)?;
        let mut best = (u64::MAX, first, usual);
        for (nth, job) in self.candidates(state, first, id, now)?.into_iter().enumerate() {
            let Some(inputs) = self.inputs_of(queue, job) else { break };
            let mut next = Some(usual);
            while let Some(worker) = next.take() {
                let cost = self.cost(inputs, farm.id_of(worker)?);
                if cost < best.0 {
                    best = (cost, job, worker);
                }
                if best.0 > 0 && nth < SEARCHED {
                    next = self.cheaper_than(best.0, (queue, farm), job, id);
                }
            }
            if best.0 == 0 {
                break;
            }
        }
        let (_, job, worker) = best;
        Some(Choice { job, worker, wait_until: self.wait_until(queue, [first, job], farm.id_of(worker)?, now) })
    }

    /// An own worker with room on which a job costs fewer bytes than `limit`.
    fn cheaper_than(
        &self,
        limit: u64,
        (queue, farm): (&Queue, &Farm),
        job: JobNumber,
        usual: &ServerId,
    ) -> Option<WorkerKey> {
        let inputs = self.inputs_of(queue, job)?;
        let demand = demand_of_job(queue, job)?;
        let may_crowd = self.time_to_fetch(limit) >= WORTH_CROWDING;
        let is_better = |worker: &ServerId, is_borrowed: bool| {
            !is_borrowed
                && self.cost(inputs, worker) < limit
                && (may_crowd || farm.attempts_at(worker) <= farm.attempts_at(usual))
                && demand.filter.is_none_or(|filter| filter.admits(worker, is_borrowed))
        };
        let admission = Where(&is_better);
        let filter = Some(Filter { admission: &admission, reach: queue.pair_of(job)?.0.reach() });
        farm.pick_for(job, &Demand { filter, ..demand }, |_| false)
    }
}
