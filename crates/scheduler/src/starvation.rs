//! Prevents starvation, by limiting how often fair share can pass a job over.
//!
//! A user's turns may all go to younger jobs that fit anywhere, while an older one loses every contest for something
//! scarce: a GPU, a large worker, or a place in a queue with a limit. After [`MAX_BYPASSES`] such starts, the older job
//! is *starved*, unless a similar one is running. It then precedes all other jobs. Only one job is starved at a time.
//!
//! Jobs with a GPU precede those without, but each of those yields to at most [`MAX_BYPASSES`] of them.

use std::collections::BTreeMap;

use mutirao_farm::farm::{Farm, WorkerKey};
use mutirao_queue::queue::Queue;
use mutirao_state_machine::JobNumber;

use crate::fair_share::{FairShare, FairSharePick};
use crate::matching::Constraints;

/// How many of a user's younger jobs may start before an older one is treated as starved. The limit is multiplied by
/// the weight of the younger jobs' queue.
const MAX_BYPASSES: u64 = 32;

#[derive(Clone, Debug, Default)]
pub(crate) struct Starvation {
    /// How often the heads of ready queues have been passed over.
    bypasses: BTreeMap<JobNumber, u64>,
    /// How many jobs with a GPU have started while these heads, which need none, were waiting.
    yields: BTreeMap<JobNumber, u64>,
    pub(crate) starved: Option<JobNumber>,
}

impl Constraints {
    /// Charges a starting job to its user and queue for fair share. Also records that it has overtaken that user's
    /// older waiting jobs.
    #[inline]
    pub(crate) fn charge<W>(&mut self, queue: &Queue, turn: &FairSharePick<W>) {
        self.starvation.starved.take_if(|job| *job == turn.job);
        if queue.classes().has_large_needs() {
            self.starvation.count_yields(queue, turn.job);
        }
        if FairShare::applies(queue) {
            self.fair_share.charge(queue, turn);
            self.starvation.count_bypasses(queue, turn.job);
        }
    }

    /// Picks the job that has been passed over too often, if there is one and it can start now. If it only lacks free
    /// capacity, reserves some for it instead.
    #[inline]
    pub(crate) fn starved_turn(&mut self, queue: &Queue, farm: &Farm) -> Option<FairSharePick<WorkerKey>> {
        let job = self.starvation.starved.take().filter(|job| queue.is_queued(*job))?;
        let matcher = self.matcher(queue, farm);
        let required = matcher.requirements_of_job(job)?;
        let class = queue.job(job)?.class();
        if queue.shares().share(queue.classes().queue(class)).limit == Some(0) {
            return None;
        }
        let eligible = farm.workers().filter(|worker| matcher.is_worth_reserving(worker, &required));
        let target = self.reservations.worker_of(job).or_else(|| Some(eligible.min_by_key(|it| it.load())?.key()))?;
        let free = matcher.pick(job, &required, &|_| true);
        self.starvation.starved = Some(job);
        if !queue.shares().may_start(job) {
            return None;
        }
        if free.is_none() {
            self.reservations.move_to(job, queue.classes().needs(class), target).is_firm = true;
        }
        free.map(|worker| FairSharePick::by_urgency((job, worker)))
    }
}

impl Starvation {
    /// Whether a job without a GPU no longer gives way to jobs with one.
    pub(crate) fn has_yielded_enough(&self, job: JobNumber) -> bool {
        self.yields.get(&job).is_some_and(|count| *count >= MAX_BYPASSES)
    }

    fn count_yields(&mut self, queue: &Queue, started: JobNumber) {
        let needs_gpu = |class| queue.classes().needs(class).gpu_count() > 0;
        if queue.job(started).is_some_and(|job| needs_gpu(job.class())) {
            self.yields.retain(|job, _| queue.is_queued(*job));
            for (_, job) in queue.ready().heads().filter(|(class, _)| !needs_gpu(*class)) {
                *self.yields.entry(job).or_default() += 1;
            }
        }
    }

    fn count_bypasses(&mut self, queue: &Queue, started: JobNumber) {
        let shares = queue.shares();
        let Some((user, started_in)) = queue.job(started).map(|job| shares.key(job.class())) else { return };
        let limit = MAX_BYPASSES * u64::from(shares.share(started_in).weight.max(1));
        self.bypasses.retain(|job, _| queue.is_queued(*job));
        for (class, job) in queue.ready().heads().take_while(|(_, job)| *job != started) {
            let (owner, waits_in) = shares.key(class);
            // Count only the same user's jobs. If the job waits in another queue that also has running jobs, that queue
            // is getting its weighted share, so this is no bypass.
            if owner != user || waits_in != started_in && shares.running_in(user, waits_in) > 0 {
                continue;
            }
            let count = self.bypasses.entry(job).or_default();
            *count += 1;
            if *count >= limit && self.starved.is_none() {
                *count = 0;
                self.starved = queue.running_jobs().all(|(_, other)| other.class() != class).then_some(job);
            }
        }
    }
}
