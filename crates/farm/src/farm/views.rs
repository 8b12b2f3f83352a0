//! Read-only queries that the node makes about workers.

use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Permille, ServerId, ServiceName, WorkerState, WorkersReport, quote};

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::FarmWorker;

impl Farm {
    pub fn id_of(&self, worker: WorkerKey) -> Option<&ServerId> {
        self.workers.get(&worker).map(|worker| &worker.id)
    }

    /// The worker connected on this link.
    pub fn worker_on(&self, link: LinkId) -> Option<&ServerId> {
        self.id_of(*self.by_link.get(&link)?)
    }

    /// The links of all connected workers.
    pub fn links(&self) -> Vec<LinkId> {
        self.by_link.keys().copied().collect()
    }

    /// A worker's slot count. `None` if the worker is unknown, or reports zero slots because it is draining.
    pub fn slots_of(&self, id: &ServerId) -> Option<u32> {
        Some(self.get(id)?.native().map_or(1, |native| native.slots)).filter(|slots| *slots > 0)
    }

    /// Whether this attempt or call is assigned to the native worker on this link.
    pub fn has_assigned(&self, link: LinkId, order: &Attempt) -> bool {
        let Some(worker) = self.by_link.get(&link).and_then(|key| self.workers.get(key)) else { return false };
        worker.native().is_some_and(|it| it.calls.contains(&order.job_id) || worker.running.get(order).is_some())
    }

    /// How many attempts hold a slot on this worker, including those whose assignment has not been sent yet.
    pub fn attempt_count(&self, id: &ServerId) -> usize {
        self.get(id).map_or(0, |worker| worker.running.len() - worker.upload_count())
    }

    /// Whether this worker is reserved for a job that needs it exclusively.
    pub fn has_exclusive_attempt(&self, id: &ServerId) -> bool {
        self.get(id).and_then(FarmWorker::native).is_some_and(|native| native.exclusive.is_some())
    }

    /// Whether this worker is known and native.
    pub fn is_native(&self, id: &ServerId) -> bool {
        self.get(id).is_some_and(|worker| worker.native().is_some())
    }

    /// Describes a worker by its name and whether it is local or borrowed. `None` if it is no longer in the farm.
    pub fn describe(&self, id: &ServerId) -> Option<String> {
        let worker = self.get(id)?;
        Some(match &worker.owner {
            Some(owner) => format!("{}, borrowed from {}", worker.name, quote(owner, 64)),
            None => format!("{}, local", worker.name),
        })
    }

    /// The borrowed workers, each with its home master, as named by the worker itself.
    pub fn owners(&self) -> impl Iterator<Item = (&ServerId, &str)> {
        let guests = self.borrowed.iter().filter_map(|key| self.workers.get(key));
        guests.filter_map(|worker| Some((&worker.id, worker.owner.as_deref()?)))
    }

    /// Counts the workers by their state in `WORKERS`. The caller fills in `home` and `away_from_home`, which depend on
    /// loans.
    pub fn workers_report(&self, now: Time) -> WorkersReport {
        let mut report = WorkersReport { registered: self.workers.len() as u64, ..WorkersReport::default() };
        let mut slots = 0;
        let mut running = 0;
        for worker in self.workers.values() {
            let (state, _) = worker.state(self.timeout, now);
            let runs = u64::from(worker.busy_slots());
            // A draining worker reports no slots, but may still run jobs.
            let has = worker.native().map_or(1, |native| u64::from(native.slots)).max(runs);
            report.alive += u64::from(state != WorkerState::Away);
            report.idle += u64::from(state == WorkerState::Idle);
            report.failed += u64::from(matches!(state, WorkerState::Away | WorkerState::Quarantined));
            if matches!(state, WorkerState::Idle | WorkerState::Busy) {
                report.available += has - runs;
            }
            if state != WorkerState::Away {
                slots += has;
                running += runs;
            }
        }
        report.utilization = Permille::of(running, slots);
        report
    }

    /// Whether this worker explicitly advertises the method. A worker that lists no methods accepts all of them.
    pub fn lists_method(&self, worker: &ServerId, service: &ServiceName, method: &ServiceName) -> bool {
        let mut offers = self.get(worker).into_iter().flat_map(|worker| &worker.services);
        offers.any(|offer| offer.name == *service && offer.methods.contains(method))
    }

    /// Whether this worker offers the service.
    pub fn has_service(&self, worker: &ServerId, service: &str) -> bool {
        self.get(worker).is_some_and(|worker| worker.services.iter().any(|offer| offer.name.as_str() == service))
    }

    /// Whether this worker declares the method idempotent.
    pub fn is_idempotent(&self, worker: WorkerKey, service: &ServiceName, method: &ServiceName) -> bool {
        let offers =
            self.workers.get(&worker).map(|worker: &FarmWorker| worker.services.as_slice()).unwrap_or_default();
        offers.iter().any(|offer| offer.name == *service && offer.idempotent.contains(method))
    }

    /// The best worker for a job. If no worker has the method, picks any worker with the service, so that the job is
    /// refused instead of waiting forever and blocking the jobs behind it. Call [`Farm::reindex_dirty`] first.
    pub fn pick(&self, service: &ServiceName, method: &ServiceName) -> Option<WorkerKey> {
        self.index.pick(service, method).or_else(|| self.index.pick_any(service, method))
    }

    /// How many jobs in a row [`Farm::pick`] would give to the worker that it has just picked, if nothing else happens.
    /// At least one.
    pub fn consecutive_picks(&self, worker: WorkerKey, service: &ServiceName, method: &ServiceName) -> usize {
        let Some(picked) = self.workers.get(&worker) else { return 1 };
        let free @ 2.. = picked.free_slots() as usize else { return 1 };
        let row = self.index.consecutive_picks(worker, service, method);
        row.map_or(free, |row| free.min(row as usize)).max(1)
    }

    /// The number of items in [`Farm::available_services`].
    pub fn available_variants(&self) -> usize {
        self.index.available_variants()
    }

    /// The services with a worker that can take a job. A service with several sets of methods appears once for each.
    pub fn available_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.index.available_services()
    }
}
