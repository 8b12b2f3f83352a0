//! Decides where a job may run. Each [`Constraint`] can rule a worker out.
//!
//! Placement and `wait_reason` apply the same constraints, so the explanation of a waiting job cannot drift from the
//! decision. A new constraint does not compile until it has a stage, a check and a reason.

use mutirao_farm::farm::{Farm, FarmWorker, WorkerKey};
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::slots::{QualifiedMethod, SlotRequest, is_confined};
use mutirao_wire::{Needs, ServerId, ServiceName};

use crate::fair_share::FairShare;
use crate::reservations::{Reservation, Reservations};
use crate::starvation::Starvation;
use crate::worker_health::Site;
use crate::workloads::{WorkloadStats, Workloads};

/// A condition that a worker must meet to start a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Constraint {
    /// The worker has enough time left.
    Lifetime,
    /// The worker is not a desktop that is currently kept for other users.
    OwnerPolicy,
    /// The worker is not avoided because of failures or a slow link.
    Health,
    /// Other programs leave enough of the worker's GPUs.
    OutsideUse,
    /// The job's estimated memory fits beside the worker's other jobs.
    Memory,
    /// The job's needs fit in what is neither used nor reserved.
    Capacity,
    /// The job's needs would fit if the worker were idle.
    Size,
    /// The worker belongs to this master, if the job may not run on borrowed workers.
    Ownership,
    /// The worker can sandbox the job, or belongs to its user. Only for jobs with [`JobRequirements::sandbox`].
    Sandbox,
    /// The worker offers the job's method, and is not draining, quarantined or promised to another master.
    Service,
    Connection,
}

/// How close a worker is to starting a job. Each stage includes the constraints of the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The worker has what the job needs, but may be avoided or briefly disconnected.
    Suitable,
    /// The worker would start the job if it were idle.
    Eligible,
    /// The worker can start the job now.
    Free,
}

impl Constraint {
    /// All constraints. If several keep a job waiting, the first one is reported.
    pub(crate) const ALL: [Constraint; 11] = {
        use Constraint::*;
        [Lifetime, OwnerPolicy, Health, OutsideUse, Memory, Capacity, Size, Ownership, Sandbox, Service, Connection]
    };

    const fn stage(self) -> Stage {
        match self {
            Constraint::Lifetime
            | Constraint::OwnerPolicy
            | Constraint::Size
            | Constraint::Sandbox
            | Constraint::Service => Stage::Suitable,
            Constraint::Health | Constraint::OutsideUse | Constraint::Ownership | Constraint::Connection => {
                Stage::Eligible
            }
            Constraint::Memory | Constraint::Capacity => Stage::Free,
        }
    }
}

/// Restricts a job to some workers.
#[derive(Clone, Copy)]
pub(crate) enum WorkerFilter<'a> {
    /// The workers that the workload's history of failures permits for a job with this placement scope.
    Healthy(&'a WorkloadStats, PlacementScope),
    /// The workers that a policy accepts, given each one's id and whether it is borrowed.
    Only(&'a dyn Fn(&ServerId, bool) -> bool),
}

/// What the jobs of one class require of a worker.
#[derive(Clone, Copy)]
pub struct JobRequirements<'a> {
    pub service: &'a ServiceName,
    pub method: &'a ServiceName,
    /// `shell.confined`, if the jobs demand the sandbox but their user has a worker of their own without one. `method`
    /// is then `run`, which that worker offers too.
    pub(crate) sandbox: Option<&'a ServiceName>,
    pub needs: &'a Needs,
    pub time: TimeRequirement,
    /// Whether the jobs may only run on this master's own workers.
    pub is_local: bool,
    /// Excludes the workers on which these jobs have been failing.
    pub(crate) filter: Option<WorkerFilter<'a>>,
    /// The user who submitted the jobs. With `None`, the lending policies of desktops are ignored.
    pub user: Option<&'a str>,
    /// The job to be started, whose memory must be checked against the estimated use of the worker's other jobs. `None`
    /// skips that check.
    pub(crate) estimated: Option<JobNumber>,
}

impl<'a> JobRequirements<'a> {
    /// What the guest job for which another master requests a slot requires.
    pub fn of_guest(SlotRequest { method, needs, .. }: &'a SlotRequest) -> JobRequirements<'a> {
        let QualifiedMethod { service, method } = method;
        let time = TimeRequirement::default();
        JobRequirements {
            service,
            method,
            sandbox: None,
            needs,
            time,
            is_local: true,
            filter: None,
            user: None,
            estimated: None,
        }
    }

    /// Whether a worker passes the job's filter.
    pub fn admits(&self, worker: &ServerId, is_borrowed: bool) -> bool {
        match self.filter {
            None => true,
            Some(WorkerFilter::Only(accepts)) => accepts(worker, is_borrowed),
            Some(WorkerFilter::Healthy(stats, scope)) => stats.admits(scope, &Site::of(worker), is_borrowed),
        }
    }

    /// Whether the jobs have no special requirements. Any free slot then suits them, unless it is reserved or a
    /// desktop's lending policy forbids it.
    #[inline]
    fn is_plain(&self) -> bool {
        let JobRequirements { service: _, method: _, user: _, sandbox, needs, time, is_local, filter, estimated } =
            self;
        sandbox.is_none()
            && needs.is_plain()
            && !is_local
            && *time == TimeRequirement::default()
            && filter.is_none()
            && estimated.is_none()
    }
}

impl WorkloadStats {
    /// Whether a job with this placement scope may start at a site, given the workload's failures and slow links.
    pub(crate) fn admits(&self, scope: PlacementScope, site: &Site, is_borrowed: bool) -> bool {
        let is_slow = scope == PlacementScope::Anywhere && self.uploads.excluded_workers.contains(&site.worker);
        !is_slow && self.health.admits(scope, site, is_borrowed)
    }
}

/// The state of the policies that can keep a job off a worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct Constraints {
    pub(crate) workloads: Workloads,
    pub(crate) reservations: Reservations,
    pub(crate) fair_share: FairShare,
    pub(crate) starvation: Starvation,
}

impl Constraints {
    #[inline]
    pub(crate) fn matcher<'a>(&'a self, queue: &'a Queue, farm: &'a Farm) -> Matcher<'a> {
        let Constraints { workloads, reservations, fair_share, starvation } = self;
        Matcher { queue, farm, workloads, reservations, fair_share, starvation }
    }
}

/// A read-only view that matches a master's jobs with its workers.
#[derive(Clone, Copy, Debug)]
pub struct Matcher<'a> {
    pub(crate) queue: &'a Queue,
    pub(crate) farm: &'a Farm,
    pub(crate) workloads: &'a Workloads,
    pub(crate) reservations: &'a Reservations,
    pub(crate) fair_share: &'a FairShare,
    pub(crate) starvation: &'a Starvation,
}

impl<'a> Matcher<'a> {
    /// What the jobs of a class that is in use require of a worker.
    #[inline]
    pub fn requirements(&self, class: JobClassId) -> JobRequirements<'a> {
        let classes = self.queue.classes();
        let stats = &self.workloads[class];
        let is_selective = stats.health.has_failures || !stats.uploads.excluded_workers.is_empty();
        let service = classes.service(class);
        let method = classes.method(class);
        let own_method = self.method_on_own_worker(service, method, classes.owner(class));
        JobRequirements {
            service,
            method: own_method.unwrap_or(method),
            sandbox: own_method.and(Some(method)),
            needs: classes.needs(class),
            time: TimeRequirement { usual: stats.durations.median, ..classes.time(class) },
            is_local: classes.is_local(class),
            filter: is_selective.then(|| WorkerFilter::Healthy(stats, class.scope())),
            user: Some(classes.owner(class)),
            estimated: None,
        }
    }

    /// The method `run`, if `method` demands the sandbox and a worker of `user` offers commands only without one.
    #[inline]
    fn method_on_own_worker(&self, service: &ServiceName, method: &ServiceName, user: &str) -> Option<&'a ServiceName> {
        if !is_confined(service, method) || !self.farm.has_worker_without(service, method) {
            return None;
        }
        let own = self.farm.workers().filter(|worker| worker.belongs_to(user));
        let offer = own.filter_map(|worker| worker.offer(service.as_str())).find(|offer| !offer.has(method))?;
        offer.methods.iter().find(|offered| offered.as_str() == "run")
    }

    #[inline]
    pub(crate) fn requirements_of_job(&self, number: JobNumber) -> Option<JobRequirements<'a>> {
        let job = self.queue.job(number)?;
        let mut required = JobRequirements { estimated: self.if_estimated(number), ..self.requirements(job.class()) };
        // A job with a checkpoint loses little if its worker ends early. So apply only its class's time requirement,
        // and ignore the typical duration of such jobs.
        if job.has_checkpoint() {
            required.time = self.queue.classes().time(job.class());
        }
        Some(required)
    }

    /// Whether a worker meets one constraint, given the reservations that the job must respect there.
    #[inline]
    fn meets(
        &self,
        constraint: Constraint,
        worker: &FarmWorker,
        required: &JobRequirements<'_>,
        reserved: &[&Reservation],
    ) -> bool {
        match constraint {
            Constraint::Lifetime => required.time.fits(worker.resources().and_then(|resources| resources.time)),
            Constraint::OwnerPolicy => worker
                .resources()
                .zip(required.user)
                .is_none_or(|(has, user)| has.not_lent.is_none() || !has.covers(user)),
            Constraint::Health if required.admitted_gpus(worker).is_some() => {
                // If no GPU fits anyway, another constraint says why.
                let idle = worker.idle_resources();
                required.usable(worker, idle).gpus.fits(required.needs) || !idle.gpus.fits(required.needs)
            }
            Constraint::Health => required.admits(worker.id(), worker.is_borrowed()),
            Constraint::OutsideUse => {
                worker.gpus().is_empty()
                    || worker.idle_resources().gpus.fits(required.needs)
                    || !worker.total_resources().gpus.fits(required.needs)
            }
            Constraint::Memory => self.has_memory_for(worker, required, reserved),
            Constraint::Capacity => {
                let free = reserved.iter().fold(worker.free_resources(), |free, it| it.subtract(free));
                required.usable(worker, free).fits(required.needs)
            }
            Constraint::Size => worker.total_resources().fits(required.needs),
            Constraint::Ownership => !(required.is_local && worker.is_borrowed()),
            Constraint::Sandbox => required.sandbox.is_none_or(|method| {
                worker.belongs_to(required.user.unwrap_or_default())
                    || worker.offer(required.service.as_str()).is_some_and(|it| it.has(method))
            }),
            Constraint::Service => {
                worker.takes_jobs() && worker.offer(required.service.as_str()).is_some_and(|it| it.has(required.method))
            }
            Constraint::Connection => worker.is_connected(),
        }
    }

    /// The constraints that keep a worker from reaching `stage`, disregarding reservations.
    fn violations(
        &self,
        stage: Stage,
        worker: &FarmWorker,
        required: &JobRequirements<'_>,
    ) -> impl Iterator<Item = Constraint> {
        Constraint::ALL.into_iter().filter(move |it| it.stage() <= stage && !self.meets(*it, worker, required, &[]))
    }

    pub(crate) fn reaches(&self, stage: Stage, worker: &FarmWorker, required: &JobRequirements<'_>) -> bool {
        self.violations(stage, worker, required).next().is_none()
    }

    /// The workers that only this constraint rules out. Busy workers are included, unless the constraint itself
    /// concerns free capacity.
    pub(crate) fn excluded_by(
        &self,
        constraint: Constraint,
        required: &JobRequirements<'_>,
    ) -> impl Iterator<Item = &'a FarmWorker> {
        let stage = constraint.stage().max(Stage::Eligible);
        let excluded = self.farm.workers().filter(move |worker| !self.meets(constraint, worker, required, &[]));
        excluded.filter(move |worker| self.violations(stage, worker, required).count() == 1)
    }

    /// The workers that have a free slot of a kind that the jobs may take.
    pub(crate) fn workers_with_slot(&self, required: &JobRequirements<'a>) -> impl Iterator<Item = &'a FarmWorker> {
        let needs_gpu = required.needs.gpu_count() > 0;
        let idle = self.farm.idle_workers(required.service, required.method);
        idle.filter(move |worker| needs_gpu || worker.gpus().is_empty() || worker.free_resources().slots() > 0)
    }

    pub(crate) fn suitable(&self, required: &JobRequirements<'_>) -> impl Iterator<Item = &'a FarmWorker> {
        self.farm.workers().filter(|worker| self.reaches(Stage::Suitable, worker, required))
    }

    /// Whether the given worker, or any worker if `None`, could start a job with these requirements if it were idle.
    pub fn could_take(&self, worker: Option<&ServerId>, required: &JobRequirements<'_>) -> bool {
        let is_eligible = |worker| self.reaches(Stage::Eligible, worker, required);
        match worker {
            Some(id) => self.farm.get(id).is_some_and(is_eligible),
            None => self.farm.workers().any(is_eligible),
        }
    }

    /// Whether any worker could start the jobs of a class when idle.
    pub fn has_worker_for(&self, class: JobClassId) -> bool {
        self.could_take(None, &self.requirements(class))
    }

    /// Whether borrowing whole workers may help a job class, judging by the workers already borrowed or, if there are
    /// none, by this master's own. Any native worker meets needs that are not large, such as having input files.
    pub fn would_borrowing_help(&self, class: JobClassId) -> bool {
        match self.farm.has_borrowed() {
            true => self.farm.owners().any(|(worker, _)| self.could_take(Some(worker), &self.requirements(class))),
            false => !self.queue.classes().needs(class).is_large() || self.has_worker_for(class),
        }
    }

    /// The best worker on which a waiting job fits now. Call [`Farm::reindex_dirty`] first.
    #[inline]
    pub(crate) fn find_worker(&self, job: JobNumber) -> Option<WorkerKey> {
        let overtakes = |held| self.fair_share.overtakes(self.queue, job, held) && !self.has_gpu_precedence(held, job);
        self.pick(job, &self.requirements_of_job(job)?, &overtakes)
    }

    /// Like [`Matcher::find_worker`], but with `accepts` in place of the job's filter, and using no reserved capacity.
    pub(crate) fn pick_among(
        &self,
        job: JobNumber,
        required: JobRequirements<'_>,
        accepts: &dyn Fn(&ServerId, bool) -> bool,
    ) -> Option<WorkerKey> {
        self.pick(job, &JobRequirements { filter: Some(WorkerFilter::Only(accepts)), ..required }, &|_| false)
    }

    /// The best worker that meets `required` now. `overtakes` says whether the job may use the capacity reserved for
    /// another job.
    #[inline]
    pub(crate) fn pick(
        &self,
        job: JobNumber,
        required: &JobRequirements<'_>,
        overtakes: &dyn Fn(JobNumber) -> bool,
    ) -> Option<WorkerKey> {
        let best = self.farm.pick(required.service, required.method)?;
        let is_ordinary = |worker: &FarmWorker| !worker.is_desktop() && worker.gpus().is_empty();
        if required.is_plain() && self.reservations.is_empty() && self.farm.worker(best).is_some_and(is_ordinary) {
            return Some(best);
        }
        // The farm's index has checked the service and the connection, and free capacity implies a sufficient size.
        let is_implied = |it| matches!(it, Constraint::Service | Constraint::Connection | Constraint::Size);
        let fits = |worker: &&FarmWorker| {
            let reserved = Vec::from_iter(
                self.reservations.before(job, worker.key()).filter(|it| it.is_firm || !overtakes(it.job)),
            );
            Constraint::ALL.into_iter().all(|it| is_implied(it) || self.meets(it, worker, required, &reserved))
        };
        let others = || self.farm.idle_workers(required.service, required.method).filter(fits);
        if required.needs.gpu_memory().is_some() {
            return self.tightest(job, required, others()).map(FarmWorker::key);
        }
        // Workers with GPUs come last only among those with the same services.
        let first = self.farm.worker(best).filter(fits).or_else(|| others().next())?;
        let takes_gpu_worker = required.needs.gpu_count() == 0 && !first.gpus().is_empty();
        let better = if takes_gpu_worker { others().find(|worker| worker.gpus().is_empty()) } else { None };
        Some(better.unwrap_or(first).key())
    }
}
