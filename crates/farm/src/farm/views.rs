//! Queries of the node about workers.

use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Permille, ServerId, ServiceName, WorkerState, WorkersReport, quote};

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::Worker;

impl Farm {
    pub fn id_of(&self, worker: WorkerKey) -> Option<&ServerId> {
        self.workers.get(&worker).map(|worker| &worker.id)
    }

    /// The worker that is reached on this link.
    pub fn worker_on(&self, link: LinkId) -> Option<&ServerId> {
        self.id_of(*self.by_link.get(&link)?)
    }

    /// The links of all connected workers.
    pub fn links(&self) -> Vec<LinkId> {
        self.by_link.keys().copied().collect()
    }

    /// How many slots a worker has. `None`: it is not known, or it drains and so reports none.
    pub fn slots_of(&self, id: &ServerId) -> Option<u32> {
        Some(self.get(id)?.native().map_or(1, |native| native.slots)).filter(|slots| *slots > 0)
    }

    /// Whether the native worker on this link has this attempt or call from this master.
    pub fn has_ordered(&self, link: LinkId, order: &Attempt) -> bool {
        let Some(worker) = self.by_link.get(&link).and_then(|key| self.workers.get(key)) else { return false };
        worker.native().is_some_and(|it| it.calls.contains(&order.job_id) || worker.running.get(order).is_some())
    }

    /// How many attempts have a slot of this worker, including those whose orders wait.
    pub fn attempts_at(&self, id: &ServerId) -> usize {
        self.get(id).map_or(0, |worker| worker.running.len() - worker.deliveries())
    }

    /// Whether this worker is kept for a job that must run alone.
    pub fn is_kept_for_one_job(&self, id: &ServerId) -> bool {
        self.get(id).and_then(Worker::native).is_some_and(|native| native.alone.is_some())
    }

    /// Whether this worker is known and native.
    pub fn is_native(&self, id: &ServerId) -> bool {
        self.get(id).is_some_and(|worker| worker.native().is_some())
    }

    /// A worker's name, and whether it is local or borrowed, for display. `None`: it is not known any more.
    pub fn describe(&self, id: &ServerId) -> Option<String> {
        let worker = self.get(id)?;
        Some(match &worker.owner {
            Some(owner) => format!("{}, borrowed from {}", worker.name, quote(owner, 64)),
            None => format!("{}, local", worker.name),
        })
    }

    /// The workers here that belong to others, each with its owner as the worker names it.
    pub fn owners(&self) -> impl Iterator<Item = (&ServerId, &str)> {
        let guests = self.guests.iter().filter_map(|key| self.workers.get(key));
        guests.filter_map(|worker| Some((&worker.id, worker.owner.as_deref()?)))
    }

    /// Counts the workers by their state in `WORKERS`. The caller fills in `home` and `away_from_home`, which depend on
    /// loans.
    pub fn figures(&self, now: Time) -> WorkersReport {
        let mut figures = WorkersReport { registered: self.workers.len() as u64, ..WorkersReport::default() };
        let mut slots = 0;
        let mut running = 0;
        for worker in self.workers.values() {
            let (state, _) = worker.state(self.timeout, now);
            let runs = u64::from(worker.busy_slots());
            // A draining worker reports no slots, but may still run jobs.
            let has = worker.native().map_or(1, |native| u64::from(native.slots)).max(runs);
            figures.alive += u64::from(state != WorkerState::Away);
            figures.idle += u64::from(state == WorkerState::Idle);
            figures.failed += u64::from(matches!(state, WorkerState::Away | WorkerState::Quarantined));
            if matches!(state, WorkerState::Idle | WorkerState::Busy) {
                figures.available += has - runs;
            }
            if state != WorkerState::Away {
                slots += has;
                running += runs;
            }
        }
        figures.utilization = Permille::of(running, slots);
        figures
    }

    /// Whether this worker lists the method by name. One that lists none gets jobs of all methods.
    pub fn lists_method(&self, worker: &ServerId, service: &ServiceName, method: &ServiceName) -> bool {
        let mut offers = self.get(worker).into_iter().flat_map(|worker| &worker.services);
        offers.any(|offer| offer.name == *service && offer.methods.contains(method))
    }

    /// Whether this worker says that the method is idempotent.
    pub fn is_idempotent(&self, worker: WorkerKey, service: &ServiceName, method: &ServiceName) -> bool {
        let offers = self.workers.get(&worker).map(|worker: &Worker| worker.services.as_slice()).unwrap_or_default();
        offers.iter().any(|offer| offer.name == *service && offer.idempotent.contains(method))
    }

    /// The best worker for a job. If no worker has the method, the job goes to any worker with the service, which
    /// refuses it. Otherwise it would hold up the jobs behind it. Call [`Farm::settle_loose`] first.
    pub fn pick(&self, service: &ServiceName, method: &ServiceName) -> Option<WorkerKey> {
        self.index.pick(service, method).or_else(|| self.index.pick_any(service, method))
    }

    /// How many jobs in a row [`Farm::pick`] would give to the worker that it has just picked, if nothing else happens.
    /// At least one.
    pub fn in_a_row(&self, worker: WorkerKey, service: &ServiceName, method: &ServiceName) -> usize {
        let Some(picked) = self.workers.get(&worker) else { return 1 };
        let room = picked.free_slots() as usize;
        let row = self.index.before_next(worker, service, method);
        row.map_or(room, |row| room.min(row as usize)).max(1)
    }

    /// The number of items in [`Farm::services_with_room`].
    pub fn kinds_with_room(&self) -> usize {
        self.index.with_room()
    }

    /// The services with a worker that can take a job. A service with several sets of methods appears once for each.
    pub fn services_with_room(&self) -> impl Iterator<Item = &ServiceName> {
        self.index.services_with_room()
    }
}
