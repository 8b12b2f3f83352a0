//! Work stealing: lets an idle worker take over a job whose assigned worker is still fetching its files or installing
//! its environment. The command has not started there, so it does not run twice.

use std::time::Duration;

use mutirao_farm::farm::{FarmWorker, WorkerKey};
use mutirao_state_machine::JobNumber;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use crate::matching::{JobRequirements, Matcher};
use crate::worker_health::Site;

/// A local worker takes over a job once a borrowed worker has been fetching its files for this long, plus a tenth of
/// the time that the job was queued.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

impl Matcher<'_> {
    /// A job that is still fetching its files, and an idle worker that is a better choice for it.
    #[inline]
    pub(crate) fn find_takeover(&self, now: Time) -> Option<(JobNumber, WorkerKey)> {
        self.queue.fetches().find_map(|(number, job, _)| {
            let required = JobRequirements { estimated: self.if_estimated(number), ..self.requirements(job.class()) };
            let accepts = |worker: &ServerId, is_borrowed| self.may_take_over(number, worker, is_borrowed, now);
            Some((number, self.pick_among(number, required, &accepts)?))
        })
    }

    /// Whether this idle worker should take over a job whose files are still being fetched elsewhere.
    pub(crate) fn may_take_over(&self, number: JobNumber, worker: &ServerId, is_borrowed: bool, now: Time) -> bool {
        let Some((job, fetch)) = self.queue.job(number).zip(self.queue.fetch_of(number)) else { return false };
        let Some((_, waited)) = job.assigned(now) else { return false };
        if self.queue.speculation().has_attempt(number) || !self.requirements(job.class()).admits(worker, is_borrowed) {
            return false;
        }
        // Prefer a local worker to a borrowed one: the job then starts no later than it would have without lending.
        if fetch.is_borrowed != is_borrowed {
            return !is_borrowed;
        }
        // Between workers of the same kind, the transfer may be slow for both. Take over only if this worker would have
        // finished the job by now.
        self.workloads[job.class()].health.proven_duration(&Site::of(worker)).is_some_and(|took| took < waited)
            && !job.retry_history().is_some_and(|it| it.was_taken_over)
            && !self.queue.fetches().any(|(_, other, _)| other.running().is_some_and(|(_, holder)| holder == worker))
    }

    /// Finds a job that the local `worker` should take over instead of starting `next`. It was ahead of `next` in the
    /// queue, and a borrowed worker has been fetching its files for too long. Waiting until the queue is empty would be
    /// too late, because a long job would then delay the whole batch.
    #[inline]
    pub(crate) fn overdue_before(&self, next: JobNumber, worker: &FarmWorker, now: Time) -> Option<JobNumber> {
        // Skip jobs whose setup is running: a takeover aborts the setup, so the borrowed worker would never complete
        // it.
        let mut guests = self.queue.fetches().filter(|(.., fetch)| fetch.is_borrowed && !fetch.is_preparing);
        guests.find_map(|(number, job, _)| {
            let next = self.queue.job(next)?;
            let (_, waited) = job.assigned(now)?;
            let is_ahead = job.class().workload() == next.class().workload() && job.priority() >= next.priority();
            let is_overdue = waited > TAKEOVER_DELAY + job.age(now).saturating_sub(waited) / 10;
            (is_ahead && is_overdue && !worker.is_borrowed() && self.may_take_over(number, worker.id(), false, now))
                .then_some(number)
        })
    }
}
