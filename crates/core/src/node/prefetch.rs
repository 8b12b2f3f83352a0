//! Tells a worker which job it will probably get next, so that it can fetch the inputs while the last one runs.
//!
//! The worker asks once its own job runs, and is *promised* a waiting job of the same batch. A promise takes no slot and
//! starts nothing. It only changes the order within the batch: the worker gets that job first, and other workers take it
//! only if the batch has nothing else for them.

use std::time::Duration;

use mutirao_farm::farm::Farm;
use mutirao_queue::queue::Queue;
use mutirao_state_machine::JobNumber;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOptions, ServerId};

use super::locality::Locality;

/// How long a promise outlasts the job during which it was made. The slot may go to another batch first.
const OUTLASTS: Duration = Duration::from_secs(2);

/// Each assignment looks at all promises.
const MAX_PROMISES: usize = 256;

#[derive(Clone, Debug)]
struct Promise {
    job: JobNumber,
    worker: ServerId,
    /// The job that the worker ran when it asked.
    during: JobNumber,
    /// Set when that job no longer runs there.
    until: Option<Time>,
}

/// The promises of a master, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Promises(Vec<Promise>);

/// Whether the jobs of a batch with these options may each have other inputs.
pub(super) fn has_own_inputs(options: &JobOptions) -> bool {
    let has_own_set = |set: &str| !is_optional(set) && mutirao_wire::files::parent_of(set).is_some();
    let takes = options.after.as_ref().is_some_and(|after| !after.take.is_empty());
    options.batch.is_some() && (takes || options.files.as_ref().is_some_and(|set| has_own_set(set.as_str())))
}

/// Whether two jobs are of one batch, and differ only in what does not decide where and when they run.
fn are_alike(queue: &Queue, one: JobNumber, other: JobNumber) -> bool {
    let kind = |job| Some((queue.pair_of(job)?.0, queue.options_of(job)?.batch.as_ref()?));
    kind(one).is_some() && kind(one) == kind(other)
}

impl Promises {
    /// The job that is promised to the worker of this one.
    pub(super) fn after(&self, running: JobNumber) -> Option<JobNumber> {
        self.0.iter().find(|promise| promise.during == running && promise.until.is_none()).map(|promise| promise.job)
    }

    /// Promises a job to the worker of a running attempt, if one waits.
    pub(super) fn make(&mut self, queue: &Queue, farm: &Farm, locality: &mut Locality, attempt: &Attempt, now: Time) {
        self.review(queue, now);
        let Some(during) = queue.number(&attempt.job_id).filter(|during| self.after(*during).is_none()) else { return };
        let Some((_, worker)) = queue.running_at(during).filter(|(nth, _)| *nth == attempt.attempt) else { return };
        let job = self.first_free(queue, during).filter(|job| queue.options_of(*job).is_some_and(has_own_inputs));
        if let Some(job) = job.filter(|_| self.0.len() < MAX_PROMISES) {
            let job = match locality.next_for((queue, farm, self), job, worker, now) {
                // The worker asks again.
                Some(choice) if choice.wait_until.is_some() => return,
                Some(choice) => choice.job,
                None => job,
            };
            self.0.push(Promise { job, worker: worker.clone(), during, until: None });
        }
    }

    /// The job to start on a worker when it is the turn of `first`.
    #[inline]
    pub(super) fn choose(&mut self, queue: &Queue, first: JobNumber, worker: &ServerId, now: Time) -> JobNumber {
        if self.0.is_empty() {
            return first;
        }
        self.review(queue, now);
        let own = self.0.iter().find(|promise| promise.worker == *worker && are_alike(queue, promise.job, first));
        match own {
            Some(promise) => promise.job,
            None if self.is_promised(first) => self.first_free(queue, first).unwrap_or(first),
            None => first,
        }
    }

    pub(super) fn is_promised(&self, job: JobNumber) -> bool {
        self.0.iter().any(|promise| promise.job == job)
    }

    /// The most urgent waiting job like this one that is not promised.
    fn first_free(&self, queue: &Queue, like: JobNumber) -> Option<JobNumber> {
        let waiting = queue.waiting_beside(like, self.0.len() + 1);
        waiting.into_iter().find(|job| !self.is_promised(*job)).filter(|job| are_alike(queue, *job, like))
    }

    /// Forgets the promises whose jobs have left the queue, or whose workers have not come back for them.
    fn review(&mut self, queue: &Queue, now: Time) {
        self.0.retain_mut(|promise| {
            if queue.running_at(promise.during).is_none_or(|(_, worker)| *worker != promise.worker) {
                promise.until.get_or_insert(now + OUTLASTS);
            }
            queue.is_queued(promise.job) && promise.until.is_none_or(|until| now < until)
        });
    }
}
