//! Slots that are lent: which are free, their reservation, and the attempts of other masters that run on them.
//!
//! For the farm such an attempt is like any other. The node knows whose it is.

use std::sync::Arc;
use std::time::Duration;

use mutirao_loans::slots::{Sender, Spare};
use mutirao_state_machine::attempts::Gate;
use mutirao_state_machine::room::Room;
use mutirao_wire::files::FileOrder;
use mutirao_wire::slots::{FEATURES, Want};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, MAX_SERVICES, Needs, ServerId, ServiceName};

use super::state_machine::Farm;
use super::worker::Worker;

/// A job that waits behind one of this length will not start within a moment.
const SLOW: Duration = Duration::from_millis(50);

/// The method that a worker offers if its slots can be lent.
fn mark() -> (ServiceName, ServiceName) {
    let name = |text| ServiceName::new(text).expect("a name of letters");
    (name("system"), name(FEATURES))
}

impl Worker {
    /// Why the terms of its machine allow no guests now.
    pub(super) fn not_lent(&self) -> Option<&str> {
        self.stock()?.not_lent.as_deref()
    }

    fn free_cores(&self) -> Option<u32> {
        self.stock()?.free_cores
    }

    /// The free cores that no job and no offer takes.
    fn spare_cores(&self) -> u32 {
        self.free_cores().map_or(u32::MAX, |free| free.saturating_sub(self.whole().slots() - self.room().slots()))
    }

    /// Whether this attempt is a guest, and the worker wants to know that.
    pub(super) fn wants_mark(&self, attempt: &Attempt) -> bool {
        self.stock().is_some_and(|stock| stock.terms) && self.running.get(attempt).is_some_and(|it| it.is_guest)
    }

    fn as_spare<'a>(&'a self, room: Room<'a>) -> Option<Spare<'a>> {
        (self.owner.is_none() && self.lends_slots() && self.not_lent().is_none()).then(|| Spare {
            worker: &self.id,
            name: &self.name,
            room,
            whole: self.whole(),
            services: &self.services,
            cores: self.spare_cores(),
        })
    }

    fn lends_slots(&self) -> bool {
        let (service, method) = mark();
        self.native().is_some() && self.services.iter().any(|it| it.name == service && it.methods.contains(&method))
    }
}

impl Farm {
    /// The own workers with free slots that can be lent, the least busy first. Call [`Farm::settle_loose`] first.
    pub fn spares(&self) -> Vec<Spare<'_>> {
        let (service, method) = mark();
        let workers = self.index.idle(&service, &method).filter_map(|key| self.workers.get(&key));
        workers.filter_map(|worker| worker.as_spare(self.spare_room(worker))).collect()
    }

    /// What is free on a worker, including what is kept for large jobs, if it can be lent.
    pub fn spare(&self, key: super::WorkerKey) -> Option<Spare<'_>> {
        self.workers.get(&key).and_then(|worker| worker.as_spare(worker.room()))
    }

    /// Whether a worker that is lent, and could run such a job if it were idle, passes a test.
    pub fn any_lent_for(&self, Want { method, needs, .. }: &Want, test: &dyn Fn(&Spare<'_>) -> bool) -> bool {
        let offers = |worker: &&Worker| {
            worker.services.iter().any(|offer| offer.name == method.service && offer.has(&method.method))
        };
        let able = self.workers.values().filter(offers).filter(|worker| worker.whole().fits(needs));
        able.filter_map(|worker| worker.as_spare(worker.whole())).any(|spare| test(&spare))
    }

    /// The most slots that a worker lends, if its owner limits them.
    pub fn lend_slots(&self, worker: &ServerId) -> Option<u32> {
        self.get(worker)?.stock()?.lend_slots
    }

    /// Whether the slots of this worker can be lent. Any other worker can only be lent whole.
    pub fn lends_slots(&self, worker: &ServerId) -> bool {
        self.get(worker).is_some_and(Worker::lends_slots)
    }

    /// Why the terms of its machine let this worker take no guests now.
    pub fn not_lent(&self, worker: &ServerId) -> Option<&str> {
        self.get(worker)?.not_lent()
    }

    /// The reason of one worker, if the terms of all allow no guests now.
    pub fn none_is_lent(&self) -> Option<&str> {
        self.workers.values().try_fold("", |_, worker| worker.not_lent()).filter(|why| !why.is_empty())
    }

    /// Why confined guests get none of the cores of a worker, if that is so.
    pub fn why_no_core(&self, worker: &ServerId) -> Option<&'static str> {
        let worker = self.get(worker).filter(|worker| worker.not_lent().is_none())?;
        (worker.free_cores() == Some(0)).then_some("its owner's programs leave no core free")
    }

    /// Whether that is so on all workers that are lent.
    pub fn lacks_cores(&self) -> bool {
        let lacks = |worker: &Worker| worker.free_cores() == Some(0) || worker.not_lent().is_some();
        !self.workers.is_empty() && self.workers.values().all(lacks)
    }

    /// Whether there may be own workers that can only be lent whole.
    pub fn has_whole_workers(&self) -> bool {
        let (service, method) = mark();
        self.index.listing(&service, &method) < self.workers()
    }

    /// Counts the workers that belong to this master and accept jobs.
    pub fn healthy(&self) -> usize {
        self.workers.values().filter(|worker| worker.owner.is_none() && worker.takes_jobs()).count()
    }

    #[inline]
    pub(super) fn note_duration(&mut self, service: &ServiceName, took: Duration) {
        if took < SLOW {
            self.slow.remove(service);
        } else if self.slow.len() < MAX_SERVICES {
            self.slow.insert(service.clone());
        }
    }

    /// Whether jobs that wait for this method will not start here within a moment, as far as can be foreseen.
    pub fn is_slow(&self, service: &ServiceName, method: &ServiceName) -> bool {
        self.slow.contains(service) || self.census(service, method).alive == 0
    }

    /// Reserves room on a worker for this many guest jobs, so that jobs of this master do not take it. `needs`: those
    /// of the guests that have any.
    pub fn reserve_slots(&mut self, worker: &ServerId, jobs: u32, needs: Vec<Needs>, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        if let Some(native) = self.workers.get_mut(&key).and_then(Worker::native_mut) {
            native.offered = jobs;
            native.offered_for = needs;
        }
        self.settle(key);
    }

    /// Gives an attempt of another master to an own worker. Returns false if the worker cannot take it.
    pub fn start_guest(
        &mut self,
        worker: &ServerId,
        order: JobOrder,
        needs: &Needs,
        is_alone: bool,
        Sender { person, circle }: Sender,
        now: Time,
    ) -> bool {
        let can_take = |it: &&Worker| {
            it.owner.is_none() && it.has_room(now) && it.room().fits(needs) && it.running.get(&order.attempt).is_none()
        };
        let Some(key) = self.get(worker).filter(can_take).filter(|it| it.not_lent().is_none()).map(|it| it.key) else {
            return false;
        };
        // A borrower can send another job than the one for which it got the slot.
        if circle.is_some()
            && !self.spare(key).is_some_and(|spare| spare.admits(circle.as_deref(), &FileOrder::service_of(&order)))
        {
            return false;
        }
        let order = Arc::new(order);
        // The gate holds the order back until it is marked.
        self.assign_later(key, &order, needs, Gate { is_unstored: true, is_alone }, now);
        if let Some(running) = self.workers.get_mut(&key).and_then(|worker| worker.running.get_mut(&order.attempt)) {
            running.is_guest = true;
            running.person = person.map(Into::into);
            running.circle = circle.map(Into::into);
        }
        self.stored(worker, &order.attempt, now);
        self.settle(key);
        true
    }

    /// Answers a [`Notice::Claim`](super::Notice::Claim) of such an attempt, which goes on after a restart of this master.
    pub fn keep_guest(&mut self, key: super::WorkerKey, attempt: &Attempt, needs: &Needs) {
        self.claimed(key, attempt, true);
        self.book(key, attempt, needs);
        if let Some(running) = self.workers.get_mut(&key).and_then(|worker| worker.running.get_mut(attempt)) {
            running.is_guest = true;
        }
    }

    /// Stops such an attempt. Unlike [`Farm::unwanted`], this is no failure of the worker.
    pub fn stop_guest(&mut self, worker: &ServerId, attempt: &Attempt, reason: String, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        if self.workers.get_mut(&key).and_then(|worker| worker.running.remove(attempt)).is_some() {
            self.native_stop(key, attempt.clone(), reason);
            self.settle(key);
        }
    }
}
