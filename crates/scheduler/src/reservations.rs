//! Reserves capacity for large waiting jobs, so that a stream of small jobs cannot starve them.
//!
//! A large job that is next but fits nowhere gets a *reservation* on one worker. Other jobs may use only what the
//! reservation leaves free (see [`FreeResources::reserve`]), so the large job starts once the jobs now running there
//! have finished. It respects only earlier reservations, so two reservations never deadlock. It may still start on any
//! other worker.

use mutirao_farm::farm::{Farm, FarmWorker, WorkerKey};
use mutirao_queue::queue::{JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::{Attempt, Needs, ServerId};

use crate::Scheduler;
use crate::matching::{Constraints, JobRequirements, Matcher, Stage};

/// The maximum number of reservations. Other large jobs must wait for one to be released.
const MAX_RESERVATIONS: usize = 16;

/// The resources reserved on one worker for a waiting job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Reservation {
    pub(crate) job: JobNumber,
    worker: WorkerKey,
    pub(crate) needs: Needs,
    /// Whether the job has been passed over too often (see `starvation`). No other job may then use the reserved
    /// capacity, even while this job's queue is at its limit.
    pub(crate) is_firm: bool,
}

impl Reservation {
    /// What remains of `free` after this reservation. Nothing is subtracted for a job that is large only by its memory
    /// estimate, unless the reservation is firm, so small jobs can still use the slot.
    pub(crate) fn subtract<'w>(&self, mut free: FreeResources<'w>) -> FreeResources<'w> {
        if self.needs.is_large() || self.is_firm {
            free.reserve(&self.needs);
        }
        free
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Reservations {
    /// In order of precedence.
    all: Vec<Reservation>,
    /// Whether a reservation has ended since the last dispatch began.
    pub(crate) has_released: bool,
}

impl Reservations {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn on(&self, worker: WorkerKey) -> impl Iterator<Item = &Reservation> {
        self.all.iter().filter(move |it| it.worker == worker)
    }

    /// The reservations on `worker` that take precedence over `job`'s own. If `job` has no reservation, returns all
    /// those on the worker.
    pub(crate) fn before(&self, job: JobNumber, worker: WorkerKey) -> impl Iterator<Item = &Reservation> {
        self.all.iter().take_while(move |it| it.job != job).filter(move |it| it.worker == worker)
    }

    pub(crate) fn worker_of(&self, job: JobNumber) -> Option<WorkerKey> {
        self.all.iter().find(|it| it.job == job).map(|it| it.worker)
    }

    /// Replaces any reservation that the job has with one on this worker, which takes precedence over all others.
    pub(crate) fn move_to(&mut self, job: JobNumber, needs: &Needs, worker: WorkerKey) -> &mut Reservation {
        self.all.retain(|reservation| reservation.job != job);
        self.all.truncate(MAX_RESERVATIONS - 1);
        self.all.insert(0, Reservation { job, worker, needs: needs.clone(), is_firm: false });
        &mut self.all[0]
    }
}

impl Constraints {
    /// Reserves capacity for a job on the least busy eligible worker that has a free slot. Returns false if there is
    /// none, or if the job can start or already has a reservation.
    pub(crate) fn reserve(&mut self, queue: &Queue, farm: &Farm, job: JobNumber) -> bool {
        let matcher = self.matcher(queue, farm);
        let Some(required) = matcher.requirements_of_job(job) else { return false };
        let is_full = self.reservations.all.len() >= MAX_RESERVATIONS;
        if is_full || self.reservations.worker_of(job).is_some() || matcher.find_worker(job).is_some() {
            return false;
        }
        let best = matcher
            .workers_with_slot(&required)
            .filter(|worker| matcher.is_worth_reserving(worker, &required))
            .min_by_key(|worker| (self.reservations.on(worker.key()).count(), worker.load()));
        let Some(worker) = best.map(FarmWorker::key) else { return false };
        self.reservations.all.push(Reservation { job, worker, needs: required.needs.clone(), is_firm: false });
        true
    }

    /// Drops the reservations of jobs that are no longer waiting, and those on workers that would no longer take their
    /// job.
    #[inline]
    pub(crate) fn prune_reservations(&mut self, queue: &Queue, farm: &Farm) {
        for index in (0..self.reservations.all.len()).rev() {
            let matcher = self.matcher(queue, farm);
            let Reservation { job, worker, needs, is_firm } = &self.reservations.all[index];
            let holds =
                farm.worker(*worker).zip(matcher.requirements_of_job(*job)).is_some_and(|(worker, required)| {
                    needs.memory() == required.needs.memory() && matcher.is_worth_reserving(worker, &required)
                });
            let is_starved = self.starvation.starved == Some(*job) && queue.is_queued(*job);
            let is_wanted = if *is_firm { is_starved } else { queue.shares().may_start(*job) };
            if !(holds && is_wanted) {
                self.reservations.all.remove(index);
                self.reservations.has_released = true;
            }
        }
    }
}

impl Scheduler {
    /// A worker's resources that are not in use, offered, or reserved for a job of this master.
    pub fn lendable<'w>(&self, worker: &'w FarmWorker) -> FreeResources<'w> {
        self.constraints.reservations.on(worker.key()).fold(worker.free_resources(), |free, it| it.subtract(free))
    }
}

impl Matcher<'_> {
    pub(crate) fn is_worth_reserving(&self, worker: &FarmWorker, required: &JobRequirements<'_>) -> bool {
        self.reaches(Stage::Eligible, worker, required) && !self.should_wait_for_larger(worker, required)
    }

    /// The first job of each ready queue, if it has large needs or a memory estimate and its queue's limit lets it
    /// start. The most urgent job comes first.
    #[inline]
    pub(crate) fn large_heads(&self) -> Vec<JobNumber> {
        if !self.queue.classes().has_large_needs() && !self.workloads.has_estimates {
            return Vec::new();
        }
        let is_large = |class, number| self.queue.classes().needs(class).is_large() || self.memory_estimate(number) > 0;
        let heads = self
            .queue
            .ready()
            .heads()
            .filter(|(class, number)| is_large(*class, *number) && self.queue.shares().may_start(*number));
        heads.map(|(_, number)| number).collect()
    }

    /// Whether preempting this guest would help the next job of a class to start.
    pub(crate) fn is_worth_preempting(&self, worker: &ServerId, guest: &Attempt, class: JobClassId) -> bool {
        let estimated = self.queue.ready().most_urgent(class, 1).first().and_then(|job| self.if_estimated(*job));
        let required = &JobRequirements { estimated, ..self.requirements(class) };
        let Some(worker) = self.farm.get(worker).filter(|it| self.reaches(Stage::Eligible, it, required)) else {
            return false;
        };
        let needs = required.needs;
        let frees_memory = worker.needs_of(guest).memory().is_some();
        if worker.is_uploading(guest) || !frees_memory && !self.has_memory_for(worker, required, &[]) {
            return false;
        }
        // A guest in a GPU slot frees nothing for a job without a GPU.
        let frees_only_gpu_slot = worker.needs_of(guest).gpu_count() > 0
            && worker.total_resources().gpu_slots() > 0
            && worker.free_without(std::slice::from_ref(guest)).slots() == 0;
        if frees_only_gpu_slot && needs.gpu_count() == 0 && !(frees_memory && needs.memory().is_some()) {
            return false;
        }
        if !needs.is_large() {
            let reserved = self.reservations.on(worker.key());
            return self.reservations.is_empty()
                || reserved.fold(worker.free_without_guests(), |free, it| it.subtract(free)).fits(needs);
        }
        // If a large job has a reservation on another worker and would fit there without guests, preempt guests only
        // there. Otherwise they would be preempted on one worker after another indefinitely.
        let can_be_cleared = |worker: &FarmWorker| worker.free_without_guests().fits(needs);
        let mut held = self.reservations.all.iter().filter(|it| it.needs == *needs && it.worker != worker.key());
        !held.any(|reservation| self.farm.worker(reservation.worker).is_some_and(can_be_cleared))
            && worker.free_resources().is_helped_by(needs, &worker.needs_of(guest))
            && can_be_cleared(worker)
    }
}
