//! Slot lending: finds and reserves free slots, and runs other masters' attempts (guests) on them.
//!
//! The farm treats a guest like any other attempt. The node tracks which master it belongs to.

use std::sync::Arc;
use std::time::Duration;

use mutirao_loans::slots::{GuestOrigin, SpareWorker};
use mutirao_state_machine::attempts::DispatchGate;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::slots::{FEATURES_METHOD, SlotRequest};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, MAX_SERVICES, Needs, ServerId, ServiceName};

use super::state_machine::Farm;
use super::worker::FarmWorker;

/// A job that runs at least this long counts as slow, because it noticeably delays the jobs queued behind it.
const SLOW_JOB: Duration = Duration::from_millis(50);

/// The service and method that a worker advertises to show that it supports slot lending.
fn lending_marker() -> (ServiceName, ServiceName) {
    let name = |text| ServiceName::new(text).expect("a name of letters");
    (name("system"), name(FEATURES_METHOD))
}

impl FarmWorker {
    /// Why the machine's lending policy currently allows no guests.
    pub fn why_not_lendable(&self) -> Option<&str> {
        self.resources()?.not_lent.as_deref()
    }

    fn free_cores(&self) -> Option<u32> {
        self.resources()?.free_cores
    }

    /// The cores left idle by the machine's owner, minus the slots that are in use or offered to a borrower. `u32::MAX`
    /// if the worker does not report its free cores.
    fn spare_cores(&self) -> u32 {
        self.free_cores().map_or(u32::MAX, |free| free.saturating_sub(self.taken_slots()))
    }

    /// Whether the machine would lend a slot again that a guest has just freed. A worker that ends is left out, because
    /// only an offer tells a borrower how much time it has.
    pub fn may_lend_again(&self) -> bool {
        let guests = self.running.iter().filter(|(attempt, it)| it.is_guest && !self.is_uploading(attempt));
        let lent = || guests.map(|(attempt, _)| self.needs_of(attempt).slots()).sum::<u32>();
        let Some(resources) = self.resources().filter(|it| it.not_lent.is_none() && it.time.is_none()) else {
            return false;
        };
        self.owner.is_none()
            && resources.free_cores.is_none_or(|free| self.busy_slots() <= free)
            && resources.lend_slots.is_none_or(|limit| lent() <= limit)
    }

    /// Whether the worker may run a guest, given where it comes from.
    pub(super) fn admits(&self, origin: &GuestOrigin, order: &JobOrder) -> bool {
        let admits = |spare: SpareWorker<'_>| spare.admits(origin.circle.as_deref(), order.service.as_str());
        origin.circle.is_none() || self.as_spare(self.total_resources()).is_some_and(admits)
    }

    fn as_spare<'a>(&'a self, mut free: FreeResources<'a>) -> Option<SpareWorker<'a>> {
        free.gpus = free.gpus.for_guests();
        (self.owner.is_none() && self.lends_slots() && self.why_not_lendable().is_none()).then(|| SpareWorker {
            worker: &self.id,
            name: &self.name,
            free,
            total: self.total_resources(),
            services: &self.services,
            cores: self.spare_cores(),
        })
    }

    fn lends_slots(&self) -> bool {
        let (service, method) = lending_marker();
        self.native().is_some() && self.services.iter().any(|it| it.name == service && it.methods.contains(&method))
    }
}

impl Farm {
    /// The local workers that have free slots to lend, least busy first. `lendable` returns the resources that a worker
    /// may lend. Call [`Farm::reindex_dirty`] first.
    pub fn spare_workers(&self, lendable: impl Fn(&FarmWorker) -> FreeResources<'_>) -> Vec<SpareWorker<'_>> {
        let (service, method) = lending_marker();
        let workers = self.index.idle(&service, &method).filter_map(|key| self.workers.get(&key));
        workers.filter_map(|worker| worker.as_spare(lendable(worker))).collect()
    }

    /// A lendable worker's free resources, including those reserved for large jobs.
    pub fn spare_worker(&self, key: super::WorkerKey) -> Option<SpareWorker<'_>> {
        self.workers.get(&key).and_then(|worker| worker.as_spare(worker.free_resources()))
    }

    /// Whether `test` holds for any lendable worker that could run the requested job if it were idle.
    pub fn any_lendable_for(
        &self,
        SlotRequest { method, needs, .. }: &SlotRequest,
        test: &dyn Fn(&SpareWorker<'_>) -> bool,
    ) -> bool {
        let offers = |worker: &&FarmWorker| {
            worker.services.iter().any(|offer| offer.name == method.service && offer.has(&method.method))
        };
        let able = self.workers.values().filter(offers).filter(|worker| worker.total_resources().fits(needs));
        able.filter_map(|worker| worker.as_spare(worker.total_resources())).any(|spare| test(&spare))
    }

    /// The maximum number of slots that a worker lends, if its owner has set a limit.
    pub fn lend_slot_limit(&self, worker: &ServerId) -> Option<u32> {
        self.get(worker)?.resources()?.lend_slots
    }

    /// Whether this worker supports lending individual slots. Other workers can only be lent whole.
    pub fn lends_slots(&self, worker: &ServerId) -> bool {
        self.get(worker).is_some_and(FarmWorker::lends_slots)
    }

    /// Why this worker's lending policy currently allows no guests.
    pub fn why_not_lendable(&self, worker: &ServerId) -> Option<&str> {
        self.get(worker)?.why_not_lendable()
    }

    /// If the lending policies of all workers currently exclude guests, the reason given by one of them.
    pub fn why_none_lendable(&self) -> Option<&str> {
        self.workers.values().try_fold("", |_, worker| worker.why_not_lendable()).filter(|why| !why.is_empty())
    }

    /// The reason why a worker has no core for sandboxed guests, or `None` if it has one.
    pub fn why_no_core(&self, worker: &ServerId) -> Option<&'static str> {
        let worker = self.get(worker).filter(|worker| worker.why_not_lendable().is_none())?;
        (worker.free_cores() == Some(0)).then_some("its owner's programs are using all cores")
    }

    /// Whether no lendable worker has a free core for sandboxed guests.
    pub fn lacks_cores(&self) -> bool {
        let lacks = |worker: &FarmWorker| worker.free_cores() == Some(0) || worker.why_not_lendable().is_some();
        !self.workers.is_empty() && self.workers.values().all(lacks)
    }

    /// Whether any local worker may lack support for slot lending, so that it can only be lent whole.
    pub fn has_whole_only_workers(&self) -> bool {
        let (service, method) = lending_marker();
        self.index.advertising_count(&service, &method) < self.worker_count()
    }

    /// Counts the workers that belong to this master and accept jobs.
    pub fn healthy_count(&self) -> usize {
        self.workers.values().filter(|worker| worker.owner.is_none() && worker.takes_jobs()).count()
    }

    #[inline]
    pub(super) fn record_duration(&mut self, service: &ServiceName, took: Duration) {
        if took < SLOW_JOB {
            self.slow_services.remove(service);
        } else if self.slow_services.len() < MAX_SERVICES {
            self.slow_services.insert(service.clone());
        }
    }

    /// Whether waiting jobs of this method are unlikely to start soon on this master.
    pub fn is_slow(&self, service: &ServiceName, method: &ServiceName) -> bool {
        self.slow_services.contains(service) || self.worker_counts(service, method).alive == 0
    }

    /// Reserves capacity on a worker for this many guests, so that this master's jobs do not take it. `needs` lists the
    /// needs of the guests that have any.
    pub fn reserve_slots(&mut self, worker: &ServerId, jobs: u32, needs: Vec<Needs>, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        if let Some(native) = self.workers.get_mut(&key).and_then(FarmWorker::native_mut) {
            native.offered = jobs;
            native.offered_needs = needs;
        }
        self.reindex(key);
    }

    /// Starts another master's attempt as a guest on a local worker. Returns false if the worker cannot take it.
    pub fn start_guest(
        &mut self,
        worker: &ServerId,
        mut order: JobOrder,
        needs: &Needs,
        must_run_alone: bool,
        origin: GuestOrigin,
        now: Time,
    ) -> bool {
        let can_take = |it: &&FarmWorker| {
            it.owner.is_none()
                && it.can_take_job(now)
                && it.free_resources().fits(needs)
                && it.free_resources().gpus.for_guests().fits(needs)
                && it.running.get(&order.attempt).is_none()
                // The borrower may send a different job from the one for which it requested the slot.
                && it.admits(&origin, &order)
        };
        let Some(key) = self.get(worker).filter(can_take).filter(|it| it.why_not_lendable().is_none()).map(|it| it.key)
        else {
            return false;
        };
        if let Some((worker, user)) = self.workers.get(&key).zip(origin.user.as_deref()) {
            worker.exempt_from_sandbox(user, &mut order);
        }
        let order = Arc::new(order);
        // Set `is_unstored` to hold the assignment back until the attempt has been marked as a guest. `on_start_stored`
        // below releases it.
        let gate = DispatchGate { is_unstored: true, must_run_alone };
        let gpus = self.workers.get(&key).map(|worker| worker.free_resources().gpus.for_guests().first_fit(needs));
        self.assign_for_user("", key, &order, (&needs.with_whole_gpus(), gpus.unwrap_or_default()), gate, now);
        if let Some(running) = self.workers.get_mut(&key).and_then(|worker| worker.running.get_mut(&order.attempt)) {
            running.mark_as_guest(origin);
        }
        self.on_start_stored(worker, &order.attempt, now);
        self.reindex(key);
        true
    }

    /// Accepts a worker's [`FarmNotice::Claim`](super::FarmNotice::Claim) to be running a guest attempt, so that the
    /// guest survives a restart of this master.
    pub fn resume_guest(&mut self, key: super::WorkerKey, attempt: &Attempt, needs: &Needs) {
        self.resolve_claim(key, attempt, true);
        self.allocate(key, attempt, &needs.with_whole_gpus());
        if let Some(running) = self.workers.get_mut(&key).and_then(|worker| worker.running.get_mut(attempt)) {
            running.is_guest = true;
        }
    }

    /// Stops a guest attempt or a successor. Unlike [`Farm::stop_attempt`], this does not count as a failure of the worker.
    pub fn stop_guest(&mut self, worker: &ServerId, attempt: &Attempt, reason: String, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let remove = |it: &mut FarmWorker| it.running.remove(attempt).is_some() || it.take_successor(attempt).is_some();
        if self.workers.get_mut(&key).is_some_and(remove) {
            self.send_stop(key, attempt.clone(), reason);
            self.reindex(key);
        }
    }
}
