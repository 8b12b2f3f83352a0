//! Input prefetching: tells a worker which job it will probably get next, so that it can fetch the inputs while its
//! current job runs.
//!
//! A worker asks once its current job is running, and is *promised* a waiting job from the same batch. A promise takes
//! no slot and starts nothing. It only affects the order within the batch: that worker gets the job first, and others
//! take it only if the batch has nothing else for them.

use std::time::Duration;

use mutirao_farm::farm::Farm;
use mutirao_queue::queue::Queue;
use mutirao_state_machine::JobNumber;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOptions, ServerId};

use crate::Scheduler;

/// How long a prefetched job stays reserved for its worker after the worker's current job has ended. The delay allows
/// for the slot going to another batch first.
const PROMISE_GRACE: Duration = Duration::from_secs(2);

/// The maximum number of jobs promised to workers for prefetching. Every assignment scans them all.
const MAX_PROMISES: usize = 256;

#[derive(Clone, Debug)]
struct PrefetchPromise {
    job: JobNumber,
    worker: ServerId,
    /// The job that the worker was running when the promise was made.
    during: JobNumber,
    /// When the promise expires. Set once the job `during` is no longer running on the worker.
    expires_at: Option<Time>,
}

/// The waiting jobs that have been promised to workers for prefetching, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrefetchPromises(Vec<PrefetchPromise>);

/// Whether the jobs of a batch with these options may each have their own input files, in addition to those that the
/// whole batch shares.
pub fn has_own_inputs(options: &JobOptions) -> bool {
    let has_own_set = |set: &str| !is_optional(set) && mutirao_wire::files::parent_of(set).is_some();
    let takes = options.after.as_ref().is_some_and(|after| !after.take.is_empty());
    options.batch.is_some() && (takes || options.files.as_ref().is_some_and(|set| has_own_set(set.as_str())))
}

/// Whether two jobs have the same batch and job class, and so are interchangeable for scheduling.
fn are_interchangeable(queue: &Queue, one: JobNumber, other: JobNumber) -> bool {
    let kind = |job| Some((queue.class_of(job)?.0, queue.options_of(job)?.batch.as_ref()?));
    kind(one).is_some() && kind(one) == kind(other)
}

impl Scheduler {
    /// The waiting job whose inputs are being prefetched by the worker that runs the job `running`.
    pub fn promised_after(&self, running: JobNumber) -> Option<JobNumber> {
        let mut promises = self.prefetches.0.iter();
        promises.find(|promise| promise.during == running && promise.expires_at.is_none()).map(|promise| promise.job)
    }

    /// Chooses a waiting job, if there is one, for this attempt's worker to prefetch, and gives that worker the first
    /// claim to it.
    pub fn promise_next(&mut self, queue: &Queue, farm: &Farm, attempt: &Attempt, now: Time) {
        self.prefetches.expire(queue, now);
        let Some((during, _, worker)) = queue.job_running(attempt) else { return };
        if self.promised_after(during).is_none()
            && self.prefetches.0.len() < MAX_PROMISES
            && let Some(job) = self.prefetches.first_unpromised(queue, during)
            && queue.options_of(job).is_some_and(has_own_inputs)
        {
            let matcher = self.constraints.matcher(queue, farm);
            let job = match self.locality.prefetch_choice(matcher, &self.prefetches, job, worker, now) {
                // A better job may be known soon, so choose none for now. The worker will ask again.
                Some(choice) if choice.wait_until.is_some() => return,
                Some(choice) => choice.job,
                None => job,
            };
            self.prefetches.0.push(PrefetchPromise { job, worker: worker.clone(), during, expires_at: None });
        }
    }
}

impl PrefetchPromises {
    /// Chooses the job to start on `worker`, given that `first` is next in the queue. Prefers a job whose inputs the
    /// worker is prefetching.
    #[inline]
    pub(crate) fn choose(&mut self, queue: &Queue, first: JobNumber, worker: &ServerId, now: Time) -> JobNumber {
        if self.0.is_empty() {
            return first;
        }
        self.expire(queue, now);
        let own =
            self.0.iter().find(|promise| promise.worker == *worker && are_interchangeable(queue, promise.job, first));
        match own {
            Some(promise) => promise.job,
            None if self.is_promised(first) => self.first_unpromised(queue, first).unwrap_or(first),
            None => first,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_promised(&self, job: JobNumber) -> bool {
        self.0.iter().any(|promise| promise.job == job)
    }

    /// The most urgent waiting job that is interchangeable with `like` and not promised to any worker.
    fn first_unpromised(&self, queue: &Queue, like: JobNumber) -> Option<JobNumber> {
        let waiting = queue.ready().most_urgent(queue.job(like)?.class(), self.0.len() + 1);
        waiting.into_iter().find(|job| !self.is_promised(*job)).filter(|job| are_interchangeable(queue, *job, like))
    }

    /// Drops the promises that have timed out, or whose jobs are no longer queued.
    fn expire(&mut self, queue: &Queue, now: Time) {
        self.0.retain_mut(|promise| {
            if queue.running_attempt(promise.during).is_none_or(|(_, worker)| *worker != promise.worker) {
                promise.expires_at.get_or_insert(now + PROMISE_GRACE);
            }
            queue.is_queued(promise.job) && promise.expires_at.is_none_or(|until| now < until)
        });
    }
}
