//! The farm as the scheduler sees it: a read-only view of each worker. The scheduler cannot access any field of the
//! farm or of a worker. `needs` has the methods for a worker's resources.

use mutirao_conventions::own_workers;
use mutirao_wire::slots::is_confined;
use mutirao_wire::{Attempt, JobOrder, ServerId, ServiceName, ServiceOffer};

use super::{Farm, FarmWorker, WorkerKey};

impl FarmWorker {
    pub fn key(&self) -> WorkerKey {
        self.key
    }

    pub fn id(&self) -> &ServerId {
        &self.id
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn is_borrowed(&self) -> bool {
        self.owner.is_some()
    }

    /// Whether the worker runs on the machine of this sandboxed user.
    #[inline]
    pub fn belongs_to(&self, user: &str) -> bool {
        own_workers::belongs_to(self.id.as_str(), user)
    }

    /// Drops the demand for a sandbox from an assignment, if this worker belongs to the job's `user`.
    #[inline]
    pub fn exempt_from_sandbox(&self, user: &str, order: &mut JobOrder) {
        if self.belongs_to(user) && is_confined(&order.service, &order.method) {
            order.method = ServiceName::run();
        }
    }

    pub fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    /// The methods that the worker offers for a service. `None` if it lacks the service.
    pub fn offer(&self, service: &str) -> Option<&ServiceOffer> {
        self.services.iter().find(|offer| offer.name.as_str() == service)
    }

    /// The number of attempts on the worker, including those that are only uploading their outputs.
    pub fn load(&self) -> usize {
        self.running.len()
    }

    /// The attempts that use the worker's memory.
    pub fn computing(&self) -> impl Iterator<Item = &Attempt> {
        self.running.iter().map(|(attempt, _)| attempt).filter(|attempt| !self.is_uploading(attempt))
    }
}

impl Farm {
    #[inline]
    pub fn worker(&self, key: WorkerKey) -> Option<&FarmWorker> {
        self.workers.get(&key)
    }

    pub fn workers(&self) -> impl Iterator<Item = &FarmWorker> {
        self.workers.values()
    }

    /// Whether some worker offers this service, but not this method.
    pub fn has_worker_without(&self, service: &ServiceName, method: &ServiceName) -> bool {
        self.index.has_variant_without(service, method)
    }

    /// The workers that have a free slot for this method, roughly least busy first. Call [`Farm::reindex_dirty`] first.
    pub fn idle_workers<'a>(
        &'a self,
        service: &ServiceName,
        method: &'a ServiceName,
    ) -> impl Iterator<Item = &'a FarmWorker> {
        self.index.idle(service, method).filter_map(|key| self.workers.get(&key))
    }
}
