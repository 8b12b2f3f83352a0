//! Chooses a job's GPUs on a worker that describes them, and avoids those on which the job's workload fails.
//!
//! Jobs with `GPU_MEMORY` are packed onto few GPUs, also across workers, which leaves the others for jobs that need
//! whole ones. Each GPU is a [`Site`] of its own for the jobs that take exactly one. The failures of other jobs are
//! blamed on the whole worker.
//!
//! A job whose GPU is free gets a slot before the jobs that need none, because the GPU would otherwise idle.
//!
//! The master chooses the cards because only it sees all reservations on them. A guest gets whole cards: GPU memory is
//! not enforced, so a lender cannot vouch for another master's job.

use mutirao_farm::farm::{FarmWorker, WorkerKey};
use mutirao_queue::queue::{Job, Queue, UndecidedFailure};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::free_gpus::GpuSet;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::gpus::Gpu;
use mutirao_wire::{Needs, ServerId};

use crate::fair_share::FairSharePick;
use crate::matching::{JobRequirements, Matcher, WorkerFilter};
use crate::worker_health::Site;

fn site_of(worker: &FarmWorker, (unit, gpu): (u32, &Gpu)) -> Site {
    Site { worker: worker.id().clone(), gpu: Some(gpu.index.unwrap_or(unit)) }
}

fn is_blamed_per_gpu(worker: &FarmWorker, needs: &Needs) -> bool {
    !worker.gpus().is_empty() && needs.gpu_count() == 1
}

/// The sites on which a worker could run a job with these needs if it were idle.
pub(crate) fn sites_on(worker: &FarmWorker, needs: &Needs) -> Vec<Site> {
    if !is_blamed_per_gpu(worker, needs) {
        return vec![Site::of(worker.id())];
    }
    worker.idle_resources().gpus.fitting(needs).map(|gpu| site_of(worker, gpu)).collect()
}

impl Site {
    pub(crate) fn of_failure(failure: &UndecidedFailure) -> Site {
        Site { worker: failure.worker.clone(), gpu: failure.gpu }
    }

    /// Where a job's attempt `nth` on this worker has run.
    pub(crate) fn of_attempt(job: Option<&Job>, nth: u32, worker: &ServerId) -> Site {
        let chosen = job.and_then(Job::retry_history).and_then(|history| history.gpu);
        Site { worker: worker.clone(), gpu: chosen.filter(|(attempt, _)| *attempt == nth).map(|(_, gpu)| gpu) }
    }
}

/// Remembers the GPU of an attempt that has just started, so that its outcome can be attributed to that GPU.
pub(crate) fn record_choice(queue: &mut Queue, (job, nth): (JobNumber, u32), worker: &FarmWorker, gpus: GpuSet) {
    let mut chosen = (0..).zip(worker.gpus()).filter(|(unit, _)| gpus.contains(*unit));
    if let (Some(only), None) = (chosen.next(), chosen.next()) {
        queue.update_history(job, |history| history.gpu = site_of(worker, only).gpu.map(|gpu| (nth, gpu)));
    }
}

impl JobRequirements<'_> {
    /// The GPUs of a worker that the workload's failures permit. `None` if they are not judged one by one.
    pub(crate) fn admitted_gpus(&self, worker: &FarmWorker) -> Option<GpuSet> {
        let Some(WorkerFilter::Healthy(stats, scope)) = self.filter else { return None };
        let is_admitted = |gpu: &(u32, &Gpu)| stats.admits(scope, &site_of(worker, *gpu), worker.is_borrowed());
        is_blamed_per_gpu(worker, self.needs)
            .then(|| (0..).zip(worker.gpus()).filter(is_admitted).map(|(unit, _)| unit).collect())
    }

    /// What the jobs may use of a worker's `free` resources.
    #[inline]
    pub(crate) fn usable<'w>(&self, worker: &FarmWorker, mut free: FreeResources<'w>) -> FreeResources<'w> {
        if let Some(admitted) = self.admitted_gpus(worker) {
            free.gpus.restrict_to(admitted);
        }
        free
    }
}

/// The sort key for choosing a job's GPU. The lowest rank wins, and the fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct GpuRank {
    /// The job may have been allowed to overtake reservations, so their GPUs are only its last choice.
    is_reserved: bool,
    failures: u32,
    /// The job asks for the GPU's nominal size, and would get a little less.
    is_short: bool,
    /// A sharing job would take a GPU that has no job yet.
    is_unshared: bool,
    is_busy: bool,
    /// The bytes that are free, for a sharing job.
    free: u64,
}

impl Matcher<'_> {
    /// Whether the waiting `job` needs a GPU, and so comes before the waiting `other` once that is free, whatever fair
    /// share says.
    pub(crate) fn has_gpu_precedence(&self, job: JobNumber, other: JobNumber) -> bool {
        let needs_gpu = |job: &Job| self.queue.classes().needs(job.class()).gpu_count() > 0;
        self.queue.job(job).zip(self.queue.job(other)).is_some_and(|(one, two)| {
            needs_gpu(one)
                && !needs_gpu(two)
                && one.priority() >= two.priority()
                && !self.starvation.has_yielded_enough(other)
        })
    }

    /// The job that starts instead of `turn`, if one with a GPU has precedence.
    #[inline]
    pub(crate) fn gpu_turn(&self, turn: JobNumber) -> Option<FairSharePick<WorkerKey>> {
        if !self.queue.classes().has_large_needs() {
            return None;
        }
        let heads = self.queue.ready().heads().filter(|(_, job)| self.has_gpu_precedence(*job, turn));
        let startable =
            heads.filter_map(|(_, job)| Some(((self.queue.job(job)?.urgency(), job), (job, self.find_worker(job)?))));
        self.fair_share.pick(self.queue, startable)
    }

    /// The GPUs for a job that is about to start on a worker. Empty if it needs none, or the worker describes none.
    pub(crate) fn choose_gpus(&self, job: JobNumber, worker: WorkerKey) -> GpuSet {
        let worker = self.farm.worker(worker).filter(|worker| !worker.gpus().is_empty());
        let chosen = worker.and_then(|worker| Some(self.best_gpus(job, worker, &self.requirements_of_job(job)?)));
        chosen.into_iter().flatten().map(|(_, unit)| unit).collect()
    }

    /// Of these workers, on all of which a sharing job fits, the one that leaves most GPUs whole. Of equal ones, it is
    /// the first.
    pub(crate) fn tightest<'w>(
        &self,
        job: JobNumber,
        required: &JobRequirements<'_>,
        workers: impl Iterator<Item = &'w FarmWorker>,
    ) -> Option<&'w FarmWorker> {
        workers.min_by_key(|worker| {
            let ranks = self.best_gpus(job, worker, required).into_iter().map(|(rank, _)| rank);
            (worker.is_borrowed(), ranks.max())
        })
    }

    /// As many of a worker's GPUs as the job needs, the best first.
    fn best_gpus(&self, job: JobNumber, worker: &FarmWorker, required: &JobRequirements<'_>) -> Vec<(GpuRank, u32)> {
        let Some(class) = self.queue.job(job).map(Job::class) else { return Vec::new() };
        let needs = required.needs;
        let free = required.usable(worker, worker.free_resources());
        let unreserved = self.reservations.before(job, worker.key()).fold(free, |free, it| it.subtract(free));
        let unreserved: GpuSet = unreserved.gpus.fitting(needs).map(|(unit, _)| unit).collect();
        let health = &self.workloads[class].health;
        let share = needs.gpu_memory();
        let rank = |(unit, gpu): (u32, &Gpu)| GpuRank {
            is_reserved: !unreserved.contains(unit),
            failures: health.failure_on(&site_of(worker, (unit, gpu))).map_or(0, |failure| failure.streak),
            is_short: share.is_some_and(|bytes| bytes > free.gpus.memory(unit)),
            is_unshared: share.is_some() && !free.gpus.taken().contains(unit),
            is_busy: gpu.is_busy,
            free: share.map_or(0, |_| free.gpus.memory(unit)),
        };
        let mut ranked = Vec::from_iter(free.gpus.fitting(needs).map(|gpu| (rank(gpu), gpu.0)));
        ranked.sort();
        ranked.truncate(needs.gpu_count() as usize);
        ranked
    }

    /// A clause that explains why no worker could ever meet these needs, if GPUs are the reason.
    pub(crate) fn why_no_gpu(&self, needs: &Needs) -> Option<String> {
        let gpus = || self.farm.workers().flat_map(|worker| worker.gpus().iter().map(move |gpu| (worker, gpu)));
        if needs.gpu_count() == 0
            || self.farm.workers().any(|it| !it.gpus().is_empty() && it.total_resources().gpus.fits(needs))
        {
            return None;
        }
        let mut listed = gpus().filter(|(_, gpu)| !gpu.is_forgotten);
        if let Some((worker, fault)) = listed.find_map(|(worker, gpu)| Some((worker, gpu.fault.as_ref()?))) {
            return Some(format!("a GPU of worker {} is unusable: {fault}", worker.name()));
        }
        let bytes = needs.gpu_memory()?;
        match gpus().filter_map(|(_, gpu)| gpu.memory).max() {
            None => Some("no worker has measured the memory of a GPU (--needs gpu takes a whole one)".to_owned()),
            Some(largest) if largest < bytes => {
                Some(format!("the largest GPU has {}", mutirao_wire::needs::size_text(largest)))
            }
            Some(_) => None,
        }
    }
}
