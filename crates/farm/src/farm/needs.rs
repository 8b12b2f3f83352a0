//! Matches jobs with resource needs to workers, accounts for the resources that they use, and reserves capacity for
//! large waiting jobs.
//!
//! A large job that is next but fits nowhere gets a *reservation* on one worker. Other jobs may use only what the
//! reservation leaves free (see [`FreeResources::reserve`]), so the large job starts once the jobs now running there
//! have finished. It respects only earlier reservations, so two reservations never deadlock. It may still start on any
//! other worker.

use std::sync::Arc;

use mutirao_conventions::software::needs_python;
use mutirao_sorted::SortedSet;
use mutirao_state_machine::attempts::{AttemptLoss, MemoryEstimates, WorkerFilter};
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{AttemptNeeds, WorkerResources};
use mutirao_wire::schedule::AttemptLimits;
use mutirao_wire::setup::{PYTHON_PREFIX, PYTHONS_FOUND, describes_python};
use mutirao_wire::{Attempt, Body, JobOrder, Message, Needs, ServerId, ServiceName};

use super::state_machine::Farm;
use super::worker::FarmWorker;
use super::{FarmNotice, WorkerKey};

/// The maximum number of reservations. Other large jobs must wait for one to be released.
const MAX_RESERVATIONS: usize = 16;

/// The maximum number of Python and platform combinations listed in one message.
const MAX_LISTED_PLATFORMS: usize = 8;

/// What the jobs of one class require of a worker.
#[derive(Clone, Copy, Debug)]
pub struct JobRequirements<'a> {
    pub service: &'a ServiceName,
    pub method: &'a ServiceName,
    pub needs: &'a Needs,
    pub time: TimeRequirement,
    /// Whether the jobs may only run on this master's own workers.
    pub is_local: bool,
    /// Excludes the workers on which these jobs have been failing.
    pub filter: Option<WorkerFilter<'a>>,
    /// The user who submitted the jobs. With `None`, the lending policies of desktops are ignored.
    pub user: Option<&'a str>,
    /// The job to be started and the memory estimates, if those may delay it.
    pub estimates: Option<(JobNumber, &'a dyn MemoryEstimates)>,
}

/// The resources reserved on one worker for a waiting job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct JobReservation {
    pub(super) job: JobNumber,
    worker: WorkerKey,
    pub(super) needs: Needs,
}

impl JobReservation {
    /// Subtracts this reservation from `free`. A job that is only waiting for estimated memory reserves no slot, so
    /// that small jobs can overtake it.
    fn apply(&self, free: &mut FreeResources<'_>) {
        if self.needs.is_large() {
            free.reserve(&self.needs);
        }
    }
}

/// How many workers pass each stage of resource matching. Used to explain why a job is waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EligibilityCounts {
    /// Workers whose version supports resource requirements.
    pub new_enough: u64,
    /// Workers on which the job would fit if they were running nothing else.
    pub large_enough: u64,
    /// Large enough workers that currently accept jobs.
    pub available: u64,
}

impl FarmWorker {
    pub(super) fn resources(&self) -> Option<&WorkerResources> {
        self.native()?.resources.as_deref()
    }

    /// The worker's attempts with large needs, and those needs.
    #[inline]
    pub(super) fn allocations(&self) -> impl Iterator<Item = &(Attempt, Needs)> {
        let allocations = self.native().map_or(&[][..], |native| &native.allocations);
        allocations.iter().filter(|(attempt, _)| self.running.get(attempt).is_some())
    }

    /// The worker's total resources, as if it were idle.
    pub(super) fn total_resources(&self) -> FreeResources<'_> {
        FreeResources::new(self.native().map_or(1, |native| native.slots), self.resources())
    }

    /// The resources that are neither in use nor offered to borrowers.
    pub(super) fn free_resources(&self) -> FreeResources<'_> {
        let mut free = self.total_resources();
        let offered = self.native().into_iter().flat_map(|native| &native.offered_needs);
        offered.chain(self.allocations().map(|(_, needs)| needs)).for_each(|needs| free.take(needs));
        if self.native().is_some() {
            free.take_slots(free.slots().saturating_sub(self.free_slots()));
        }
        free
    }

    /// The resources that would be free if all guests were stopped.
    fn free_without_guests(&self) -> FreeResources<'_> {
        let mut free = self.total_resources();
        let own = self.running.iter().filter(|(attempt, running)| !running.is_guest && !self.is_uploading(attempt));
        own.for_each(|(attempt, _)| free.take(&self.needs_of(attempt)));
        free
    }

    pub(super) fn needs_of(&self, attempt: &Attempt) -> Needs {
        self.allocations().find(|(it, _)| it == attempt).map(|(_, needs)| needs.clone()).unwrap_or_default()
    }

    /// Whether the worker would start such a job if it were idle.
    pub(super) fn could_take(&self, demand: &JobRequirements<'_>) -> bool {
        self.link.is_some() && self.is_admitted(demand) && self.suits(demand)
    }

    fn is_admitted(&self, demand: &JobRequirements<'_>) -> bool {
        let is_borrowed = self.owner.is_some();
        !(demand.is_local && is_borrowed) && demand.filter.is_none_or(|filter| filter.admits(&self.id, is_borrowed))
    }

    fn suits(&self, demand: &JobRequirements<'_>) -> bool {
        self.takes_jobs()
            && !self.policy_excludes(demand)
            && self.has_time_for(demand)
            && self.total_resources().fits(demand.needs)
            && self.services.iter().any(|offer| offer.name == *demand.service && offer.has(demand.method))
    }
}

impl Farm {
    /// The best worker on which a job fits now. `overtakes` says whether the job may use the capacity reserved for
    /// another job. Call [`Farm::reindex_dirty`] first.
    #[inline]
    pub fn pick_for(
        &self,
        job: JobNumber,
        demand: &JobRequirements<'_>,
        overtakes: impl Fn(JobNumber) -> bool,
    ) -> Option<WorkerKey> {
        let best = self.pick(demand.service, demand.method)?;
        if demand.needs.is_plain()
            && !demand.is_local
            && demand.time == TimeRequirement::default()
            && demand.filter.is_none()
            && demand.estimates.is_none()
            && self.reservations.is_empty()
            && !self.is_desktop(best)
        {
            return Some(best);
        }
        let fits = |key: &WorkerKey| {
            let Some(worker) = self.workers.get(key).filter(|worker| !worker.policy_excludes(demand)) else {
                return false;
            };
            let mut free = worker.free_resources();
            let earlier = self.reservations.iter().take_while(|reservation| reservation.job != job);
            let reservations = earlier.filter(|reservation| reservation.worker == *key && !overtakes(reservation.job));
            reservations.clone().for_each(|reservation| reservation.apply(&mut free));
            free.fits(demand.needs)
                && worker.is_admitted(demand)
                && worker.has_time_for(demand)
                && self.has_memory_for(worker, demand, reservations)
        };
        Some(best).filter(fits).or_else(|| self.index.idle(demand.service, demand.method).find(fits))
    }

    /// The resources that are not in use, offered, or reserved for a job of this master.
    pub(super) fn lendable_resources<'a>(&self, worker: &'a FarmWorker) -> FreeResources<'a> {
        self.minus_reservations(worker.key, worker.free_resources())
    }

    fn minus_reservations<'a>(&self, worker: WorkerKey, mut free: FreeResources<'a>) -> FreeResources<'a> {
        self.reservations
            .iter()
            .filter(|reservation| reservation.worker == worker)
            .for_each(|reservation| reservation.apply(&mut free));
        free
    }

    /// Records the resources used by an attempt that a worker has just been assigned or has claimed.
    pub fn allocate(&mut self, key: WorkerKey, attempt: &Attempt, needs: &Needs) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let mut allocations: Vec<_> = worker.allocations().filter(|(it, _)| it != attempt).cloned().collect();
        if needs.is_large() {
            allocations.push((attempt.clone(), needs.clone()));
        }
        if let Some(native) = worker.native_mut() {
            native.allocations = allocations;
        }
        self.mark_dirty(key);
    }

    /// Sends an attempt's raised limits to its worker, and allocates the extra memory if it is free. Returns whether
    /// the limits were applied in full. Idempotent.
    pub fn raise_limits(&mut self, id: &ServerId, limits: &AttemptLimits) -> bool {
        let Some(worker) = self.get(id).filter(|worker| worker.resources().is_some_and(|resources| resources.raises))
        else {
            return false;
        };
        let Some((link, running)) = worker.link.zip(worker.running.get(&limits.attempt)) else { return false };
        let free = if running.is_guest { self.lendable_resources(worker) } else { worker.free_resources() };
        let key = worker.key;
        let mut needs = worker.needs_of(&limits.attempt);
        if let Some((old, new)) = needs.memory().zip(limits.memory)
            && (1..=free.memory()).contains(&new.saturating_sub(old))
        {
            needs = needs.with_memory(new);
            self.allocate(key, &limits.attempt, &needs);
        }
        let has_memory = needs.memory().unwrap_or(u64::MAX) >= limits.memory.unwrap_or(u64::MAX);
        let attempt = limits.attempt.clone();
        let raised =
            AttemptNeeds { attempt, is_guest: false, circle: None, user: None, timeout: Some(limits.timeout), needs };
        self.out.send(link, Message::plain(Body::JobNeeds(Box::new(raised))));
        has_memory
    }

    /// Sends an assignment to a native worker, preceded by the job's needs.
    pub(super) fn send_job(&mut self, key: WorkerKey, link: LinkId, order: Arc<JobOrder>) {
        if let Some(message) = self.workers.get(&key).and_then(|worker| worker.needs_message(&order.attempt)) {
            self.out.send(link, message);
        }
        self.out.send(link, Message::plain(Body::Job(order)));
    }

    /// Revokes a worker's unsent assignments, which may no longer fit because its resources have changed or it was
    /// downgraded.
    pub(super) fn on_resources_changed(&mut self, key: WorkerKey) {
        self.changed = true;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let unsent = worker.running.iter().filter(|(_, running)| running.gate.is_some());
        for attempt in unsent.map(|(attempt, _)| attempt.clone()).collect::<Vec<_>>() {
            worker.running.remove(&attempt);
            let reason = format!("worker {} has changed before it got the job", worker.id);
            self.out.notice(FarmNotice::Lost {
                attempt,
                worker: worker.id.clone(),
                reason,
                loss: AttemptLoss::Preempted,
            });
        }
    }

    /// Whether capacity is reserved for any job.
    #[inline]
    pub fn has_reservations(&self) -> bool {
        !self.reservations.is_empty()
    }

    /// The name of the worker on which capacity is reserved for this job.
    pub fn reserved_worker_for(&self, job: JobNumber) -> Option<&str> {
        let reservation = self.reservations.iter().find(|reservation| reservation.job == job)?;
        Some(&self.workers.get(&reservation.worker)?.name)
    }

    /// Reserves capacity for a job on the least busy suitable worker that has a free slot. Returns false if there is
    /// none, or if the job already has a reservation.
    pub fn reserve_for_job(&mut self, job: JobNumber, demand: &JobRequirements<'_>) -> bool {
        if self.reservations.len() >= MAX_RESERVATIONS || self.reserved_worker_for(job).is_some() {
            return false;
        }
        let idle = self.index.idle(demand.service, demand.method).filter_map(|key| self.workers.get(&key));
        let reservations_on = |key| self.reservations.iter().filter(|reservation| reservation.worker == key).count();
        let best = idle
            .filter(|it| it.could_take(demand) && !self.should_wait_for_larger(it, demand))
            .min_by_key(|it| (reservations_on(it.key), it.running.len()));
        let Some(worker) = best.map(|worker| worker.key) else { return false };
        self.reservations.push(JobReservation { job, worker, needs: demand.needs.clone() });
        true
    }

    /// Moves a job's reservation to the worker on which guests are being preempted for it, ahead of all other
    /// reservations.
    pub fn move_reservation(&mut self, job: JobNumber, needs: &Needs, worker: &ServerId) {
        let Some(worker) = self.key_of(worker) else { return };
        self.reservations.retain(|reservation| reservation.job != job);
        self.reservations.truncate(MAX_RESERVATIONS - 1);
        self.reservations.insert(0, JobReservation { job, worker, needs: needs.clone() });
    }

    /// Drops the reservations of jobs that are no longer waiting, and those on workers that would no longer take their
    /// job.
    #[inline]
    pub fn prune_reservations<'a>(&mut self, waiting: impl Fn(JobNumber) -> Option<JobRequirements<'a>>) {
        let before = self.reservations.len();
        let mut reservations = std::mem::take(&mut self.reservations);
        reservations.retain(|reservation| {
            let both = self.workers.get(&reservation.worker).zip(waiting(reservation.job));
            both.is_some_and(|(worker, demand)| {
                reservation.needs.memory() == demand.needs.memory()
                    && worker.could_take(&demand)
                    && !self.should_wait_for_larger(worker, &demand)
            })
        });
        self.reservations = reservations;
        self.changed |= self.reservations.len() < before;
    }

    /// Whether the given worker, or any worker if `None`, could start such a job when idle.
    pub fn could_take(&self, worker: Option<&ServerId>, demand: &JobRequirements<'_>) -> bool {
        match worker {
            Some(id) => self.get(id).is_some_and(|worker| worker.could_take(demand)),
            None => self.workers.values().any(|worker| worker.could_take(demand)),
        }
    }

    /// The in-service workers that meet these requirements, and whether each is borrowed. Includes workers that are
    /// busy, avoided or briefly disconnected.
    pub fn suitable(&self, demand: &JobRequirements<'_>) -> impl Iterator<Item = (&ServerId, bool)> {
        self.workers.values().filter(|worker| worker.suits(demand)).map(|worker| (&worker.id, worker.owner.is_some()))
    }

    /// Whether borrowing whole workers may help such jobs, judging by the workers already borrowed or, if there are
    /// none, by this master's own.
    pub fn would_borrowing_help(&self, demand: &JobRequirements<'_>) -> bool {
        let mut guests = self.borrowed.iter().filter_map(|key| self.workers.get(key));
        if self.borrowed.is_empty() { self.could_take(None, demand) } else { guests.any(|it| it.could_take(demand)) }
    }

    /// Whether preempting this guest would help a waiting local job to start.
    pub fn is_worth_preempting(&self, worker: &ServerId, guest: &Attempt, demand: &JobRequirements<'_>) -> bool {
        let Some(worker) = self.get(worker).filter(|worker| worker.could_take(demand)) else { return false };
        let needs = demand.needs;
        let frees_memory = worker.needs_of(guest).memory().is_some();
        if !frees_memory && !self.has_memory_for(worker, demand, std::iter::empty()) {
            return false;
        }
        if !needs.is_large() {
            return !self.has_reservations()
                || self.minus_reservations(worker.key, worker.free_without_guests()).fits(needs);
        }
        // Clear only one worker for a large job; otherwise guests would be preempted on one worker after another
        // indefinitely.
        let can_be_cleared = |worker: &FarmWorker| worker.free_without_guests().fits(needs);
        let mut held = self
            .reservations
            .iter()
            .filter(|reservation| reservation.needs == *needs && reservation.worker != worker.key);
        !held.any(|reservation| self.workers.get(&reservation.worker).is_some_and(can_be_cleared))
            && worker.free_resources().is_helped_by(needs, &worker.needs_of(guest))
            && can_be_cleared(worker)
    }

    /// The resources that a worker has reported in addition to its slots.
    pub fn resources_of(&self, worker: &ServerId) -> Option<&mutirao_wire::needs::WorkerResources> {
        self.workers.get(&self.key_of(worker)?)?.resources()
    }

    /// Explains why no worker meets `needs`. If they include a Python version, the text is a message suffix that lists
    /// the workers' versions.
    pub fn why_unmet(&self, needs: &Needs) -> (Cause, String) {
        if !needs_python(needs) {
            return (Cause::NeedsUnmet, String::new());
        }
        let needed = || needs.named().iter().map(|(name, _)| name).filter(|name| describes_python(name.as_str()));
        let mut all_resources = self.workers.values().filter_map(FarmWorker::resources);
        let has_python = all_resources
            .any(|resources| needed().all(|need| resources.named.all().iter().any(|(name, _)| name == need)));
        let cause = if has_python { Cause::NeedsUnmet } else { Cause::NoPython };
        let of_worker = |worker: &FarmWorker| {
            let names = worker.resources()?.named.all().iter().map(|(name, _)| name.as_str());
            let names = Vec::from_iter(names.filter(|name| describes_python(name)));
            names.iter().any(|name| name.starts_with(PYTHON_PREFIX)).then(|| names.join(" "))
        };
        let kinds = SortedSet::from_iter(self.workers.values().filter_map(of_worker));
        let kinds = Vec::from_iter(kinds.into_iter().take(MAX_LISTED_PLATFORMS)).join(", ");
        (cause, format!("{PYTHONS_FOUND}{})", if kinds.is_empty() { "no Python 3.9 or later" } else { &kinds }))
    }

    /// Counts the workers that are eligible for a job with resource requirements.
    pub fn eligibility(&self, demand: &JobRequirements<'_>) -> EligibilityCounts {
        let mut counts = EligibilityCounts::default();
        let offers = |worker: &&FarmWorker| worker.services.iter().any(|offer| offer.name == *demand.service);
        for worker in self.workers.values().filter(offers).filter(|it| !(demand.is_local && it.owner.is_some())) {
            // A draining worker reports zero slots, so assume that it has enough.
            let slots = worker.native().map(|native| native.slots).filter(|slots| *slots > 0).unwrap_or(u32::MAX);
            counts.new_enough += u64::from(worker.resources().is_some());
            counts.large_enough += u64::from(FreeResources::new(slots, worker.resources()).fits(demand.needs));
            counts.available += u64::from(worker.could_take(demand));
        }
        counts
    }
}
