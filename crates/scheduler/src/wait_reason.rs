//! Says why a job is waiting, by finding the first [`Constraint`] that keeps it off a worker.
//!
//! The reason is derived on request instead of being stored, because a million jobs may be waiting.

use mutirao_farm::farm::{Farm, FarmWorker, ServiceWorkerCounts};
use mutirao_loans::slots::SlotLoans;
use mutirao_queue::queue::{JobClassId, PastWait, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_wire::gpus::Gpu;
use mutirao_wire::slots::is_confined;
use mutirao_wire::time::Time;
use mutirao_wire::{JobStatus, Needs, ServiceName, Submit};

use crate::Scheduler;
use crate::matching::{Constraint, JobRequirements, Matcher, Stage};
use crate::software::nominal_resources;

/// Why a job is waiting for a worker. `is_busy` means that other workers could run the job, but are busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason<'a> {
    /// The job's named queue may run only this many jobs.
    QueueLimit(u64),
    /// The job's batch may run only this many jobs. 0 if it is paused.
    BatchLimit(u64),
    /// Workers' time limits have interrupted the job too often, so it now needs a worker without a time limit.
    Outlasted,
    /// Some workers end too soon for the job.
    TooLittleTime { is_busy: bool },
    /// The desktop `name`, and `more` others, currently take only their owners' jobs.
    DesktopInUse { name: &'a str, why: &'a str, more: usize, is_busy: bool },
    /// The job has failed with this message, and must run on another worker to show whether the job or the worker was
    /// at fault.
    AwaitsComparison(&'a str),
    /// Workers with slow links would delay the batch.
    SlowLinks,
    /// Some workers are avoided, because jobs of the same workload fail on them.
    FailingWorkers { is_busy: bool },
    /// Programs that are not jobs leave too little of the GPUs of the worker `name`, and of `more` others.
    GpusInUseByOthers { name: &'a str, more: usize, is_busy: bool },
    /// The free slots lack memory. `estimate` is in bytes, and 0 if the job declares its memory.
    TooLittleMemory { estimate: u64 },
    /// The free slots are reserved for a larger job.
    ReservedForOthers,
    /// Workers do not support the job's options, because they report no resources.
    Unsupported { is_busy: bool },
    /// The job must be sandboxed, which the worker `name`, and `more` others, cannot do.
    NoSandbox { name: &'a str, more: usize, is_busy: bool },
    /// No worker has what the job needs.
    NeedsUnmet,
    /// The workers that have what the job needs take no jobs now.
    NeedsUnavailable,
    /// What the job needs is in use. It may be reserved for the job on the worker with this name.
    NeedsInUse { reserved_on: Option<&'a str> },
    /// The job may not run on borrowed workers, and only those are free.
    OnlyBorrowedFree { is_busy: bool },
    /// No worker offers the job's service.
    NotOffered,
    /// All workers that offer the service are down, quarantined, draining or promised to other masters.
    Unavailable(ServiceWorkerCounts),
    /// The workers that offer the service have no free slot.
    Busy(ServiceWorkerCounts),
    /// Nothing keeps the job from starting.
    Starting,
}

impl WaitReason<'_> {
    /// The wait reason if the job class's named queue or batch is at its limit, in which case no worker can help.
    fn of_queue(queue: &Queue, class: JobClassId) -> Option<Self> {
        let name = queue.classes().queue(class);
        let of_batch = || {
            let batch = queue.classes().batch(class)?;
            let limit = queue.shares().throttle(batch).limit()?;
            (queue.shares().capacity_of_batch(Some(batch)) == 0).then_some(Self::BatchLimit(limit))
        };
        queue
            .shares()
            .share(name)
            .limit
            .filter(|limit| queue.shares().count_in(name, JobStatus::Running) >= *limit)
            .map(Self::QueueLimit)
            .or_else(of_batch)
    }

    /// The wait reason of a job class that requires nothing of a worker except its service.
    fn of_service(farm: &Farm, service: &ServiceName, method: &ServiceName) -> Self {
        match farm.worker_counts(service, method) {
            counts if counts.offering == 0 => Self::NotOffered,
            counts if counts.idle > 0 => Self::Starting,
            counts if counts.quarantined + counts.draining + counts.reserved >= counts.alive => {
                Self::Unavailable(counts)
            }
            counts => Self::Busy(counts),
        }
    }
}

impl Scheduler {
    /// Records in the queue why jobs are still waiting after a dispatch. It uses the coarse `PastWait` categories,
    /// which stay in a job's record after it has finished. `is_elsewhere` says whether workers at other masters offer a
    /// service.
    #[inline]
    pub fn record_waits(queue: &mut Queue, farm: &Farm, is_elsewhere: impl Fn(&ServiceName) -> bool, now: Time) {
        let past_wait = |queue: &Queue, class| match WaitReason::of_service(
            farm,
            queue.classes().service(class),
            queue.classes().method(class),
        ) {
            _ if WaitReason::of_queue(queue, class).is_some() => PastWait::Limit,
            WaitReason::NotOffered if is_elsewhere(queue.classes().service(class)) => PastWait::Elsewhere,
            WaitReason::NotOffered => PastWait::NoWorker,
            WaitReason::Unavailable(_) => PastWait::Unavailable,
            _ => PastWait::Busy,
        };
        queue.record_stalls(past_wait, now);
    }
}

impl<'a> Matcher<'a> {
    /// Why a job is waiting for a worker. `None` if it is not. `slots` has the offers of other masters.
    pub fn wait_reason(&self, number: JobNumber, slots: Option<&SlotLoans>) -> Option<WaitReason<'a>> {
        if !self.queue.is_queued(number) {
            return None;
        }
        let class = self.queue.job(number)?.class();
        let by_constraint = || Constraint::ALL.into_iter().find_map(|it| self.reason_for(it, number, class, slots));
        WaitReason::of_queue(self.queue, class).or_else(by_constraint)
    }

    /// The reason to give if this constraint is what keeps a job waiting.
    fn reason_for(
        &self,
        constraint: Constraint,
        job: JobNumber,
        class: JobClassId,
        slots: Option<&SlotLoans>,
    ) -> Option<WaitReason<'a>> {
        let required = &self.requirements_of_job(job)?;
        let mut excluded = self.excluded_by(constraint, required);
        let is_busy = || self.could_take(None, required);
        let idle = || self.workers_with_slot(required);
        match constraint {
            Constraint::Lifetime if required.time.needs_unlimited => Some(WaitReason::Outlasted),
            Constraint::Lifetime => {
                let is_short_elsewhere =
                    slots.is_some_and(|it| it.workers_without_time(required.time).next().is_some());
                let applies = excluded.next().is_some() || is_short_elsewhere && !required.is_local;
                applies.then(|| WaitReason::TooLittleTime { is_busy: is_busy() })
            }
            Constraint::OwnerPolicy => {
                let desktop = excluded.next()?;
                let why = desktop.why_not_lendable()?;
                Some(WaitReason::DesktopInUse { name: desktop.name(), why, more: excluded.count(), is_busy: is_busy() })
            }
            Constraint::Health if class.scope() == PlacementScope::AfterFailure => {
                self.queue.last_failure(job).map(WaitReason::AwaitsComparison)
            }
            Constraint::Health => {
                required.filter?;
                let slow = &self.workloads[class].uploads.excluded_workers;
                if self.suitable(required).any(|worker| slow.contains(worker.id())) {
                    return Some(WaitReason::SlowLinks);
                }
                let is_avoided = |worker: &FarmWorker| match required.admitted_gpus(worker) {
                    Some(admitted) => admitted.units().count() < worker.gpus().len(),
                    None => !required.admits(worker.id(), worker.is_borrowed()),
                };
                let applies = self.suitable(required).any(is_avoided)
                    || slots.is_some_and(|slots| slots.offered_workers().any(|it| !required.admits(it, true)));
                applies.then(|| WaitReason::FailingWorkers { is_busy: is_busy() })
            }
            Constraint::OutsideUse => {
                // Also name a worker on which only some of the suitable GPUs are used by other programs.
                let is_blocked = |worker: &&FarmWorker| {
                    let is_used_by_others =
                        |(unit, gpu): (u32, &Gpu)| gpu.is_busy && !worker.free_resources().gpus.taken().contains(unit);
                    required.needs.gpu_count() > 0
                        && worker.total_resources().gpus.fitting(required.needs).any(is_used_by_others)
                };
                let worker = excluded.next().or_else(|| self.suitable(required).find(is_blocked))?;
                Some(WaitReason::GpusInUseByOthers { name: worker.name(), more: excluded.count(), is_busy: is_busy() })
            }
            Constraint::Memory => {
                required.estimated?;
                excluded.next().map(|_| WaitReason::TooLittleMemory { estimate: self.memory_estimate(job) })
            }
            Constraint::Capacity => {
                let applies = !required.needs.is_large()
                    && !self.reservations.is_empty()
                    && idle().any(|worker| self.reaches(Stage::Free, worker, required));
                applies.then_some(WaitReason::ReservedForOthers)
            }
            Constraint::Size => self.reason_for_needs(job, required),
            Constraint::Ownership => {
                let applies = required.is_local && idle().next().is_some() && idle().all(FarmWorker::is_borrowed);
                applies.then(|| WaitReason::OnlyBorrowedFree { is_busy: is_busy() })
            }
            Constraint::Sandbox => {
                // With its user's own worker, the job may be about to start although no worker has a sandbox.
                required.sandbox?;
                if idle().any(|worker| self.reaches(Stage::Free, worker, required)) {
                    return Some(WaitReason::Starting);
                }
                let name = excluded.next()?.name();
                Some(WaitReason::NoSandbox { name, more: excluded.count(), is_busy: is_busy() })
            }
            Constraint::Service | Constraint::Connection => {
                let reason = WaitReason::of_service(self.farm, required.service, required.method);
                let is_busy = matches!(reason, WaitReason::Busy(_));
                let may_lack_sandbox = is_busy || matches!(reason, WaitReason::NotOffered);
                may_lack_sandbox.then(|| self.reason_for_sandbox(required, is_busy)).flatten().or(Some(reason))
            }
        }
    }

    /// The reason to give if some workers have what a job needs, except for the sandbox that it demands.
    fn reason_for_sandbox(&self, required: &JobRequirements<'_>, is_busy: bool) -> Option<WaitReason<'a>> {
        let JobRequirements { service, method, needs, .. } = *required;
        if !is_confined(service, method) {
            return None;
        }
        // If no worker has a sandbox, the other needs do not matter.
        let is_offered = self.farm.worker_counts(service, method).offering > 0;
        let fits = |worker: &FarmWorker| !is_offered || nominal_resources(worker).fits(needs);
        let lacks_sandbox = |worker: &FarmWorker| worker.offer(service.as_str()).is_some_and(|it| !it.has(method));
        let mut unable = self.farm.workers().filter(|worker| lacks_sandbox(worker) && fits(worker));
        Some(WaitReason::NoSandbox { name: unable.next()?.name(), more: unable.count(), is_busy })
    }

    /// The name of a worker that has what a sandboxed user's job needs, if all those are others' and lack the sandbox.
    pub fn only_without_sandbox(&self, user: &str, submit: &Submit, needs: &Needs) -> Option<&'a str> {
        let mut unable = None;
        for worker in self.farm.workers() {
            let Some(offer) = worker.offer(submit.service.as_str()) else { continue };
            let may_run = offer.has(&submit.method) || worker.belongs_to(user);
            // A worker that has just connected has not reported its named resources yet.
            let is_unknown = worker.resources().is_some_and(|resources| resources.named.all().is_empty());
            let fits = nominal_resources(worker).fits(needs);
            if may_run && (fits || is_unknown) {
                return None;
            }
            if fits {
                unable.get_or_insert(worker.name());
            }
        }
        unable
    }

    fn reason_for_needs(&self, job: JobNumber, required: &JobRequirements<'_>) -> Option<WaitReason<'a>> {
        let allowed = || self.farm.workers().filter(|worker| !(required.is_local && worker.is_borrowed()));
        let offering = || {
            allowed().filter(|worker| worker.offer(required.service.as_str()).is_some_and(|it| it.has(required.method)))
        };
        if required.needs.is_plain() || offering().next().is_none() {
            return None;
        }
        let reserved_on = self.reservations.worker_of(job).and_then(|key| self.farm.worker(key)).map(FarmWorker::name);
        if offering().all(|worker| worker.resources().is_none()) {
            Some(WaitReason::Unsupported { is_busy: false })
        } else if !offering().any(|worker| nominal_resources(worker).fits(required.needs)) {
            self.reason_for_sandbox(required, false).or(Some(WaitReason::NeedsUnmet))
        } else if !self.could_take(None, required) {
            Some(WaitReason::NeedsUnavailable)
        } else if reserved_on.is_some() || required.needs.is_large() {
            Some(WaitReason::NeedsInUse { reserved_on })
        } else {
            let mut idle = self.workers_with_slot(required);
            idle.any(|worker| worker.resources().is_none()).then_some(WaitReason::Unsupported { is_busy: true })
        }
    }
}
