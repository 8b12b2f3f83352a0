//! Finds a worker for a job with needs, books what the job takes, and keeps room for large jobs that wait.
//!
//! A large job that has its turn but fits nowhere gets a *hold* on one worker. Other jobs start there only on what the
//! hold leaves (see [`Room::hold`]), so the job starts when those that run there now have ended. The job itself
//! respects only earlier holds, so two holds never wait for each other. It may still start on any other worker.

use std::sync::Arc;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::attempts::{Estimates, Filter, Loss};
use mutirao_state_machine::room::Room;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{JobNeeds, Stock};
use mutirao_wire::schedule::Limits;
use mutirao_wire::setup::{PYTHON, PYTHONS_FOUND, describes_python, needs_python};
use mutirao_wire::time_left::TimeNeed;
use mutirao_wire::{Attempt, Body, JobOrder, Message, Needs, ServerId, ServiceName};

use super::state_machine::Farm;
use super::worker::Worker;
use super::{Notice, WorkerKey};

/// Maximum number of holds. Further large jobs get theirs when these have started.
const MAX_HOLDS: usize = 16;

/// The most combinations of Pythons and platform that one sentence names.
const MAX_NAMED_KINDS: usize = 8;

/// What the jobs of one lane ask of a worker.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    pub service: &'a ServiceName,
    pub method: &'a ServiceName,
    pub needs: &'a Needs,
    pub time: TimeNeed,
    /// Only workers that belong to this master will do.
    pub is_local: bool,
    /// Keeps the jobs from workers on which they fail.
    pub filter: Option<Filter<'a>>,
    /// Whose jobs they are. With `None`, the terms of desktops are ignored.
    pub person: Option<&'a str>,
    /// The job that is to start, if estimates of memory may delay it.
    pub estimates: Option<(JobNumber, &'a dyn Estimates)>,
}

/// The room that is kept for a job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Hold {
    pub(super) job: JobNumber,
    worker: WorkerKey,
    pub(super) needs: Needs,
}

impl Hold {
    /// A job that only waits for its estimated memory keeps no slot, so that small jobs can pass it.
    fn apply(&self, room: &mut Room<'_>) {
        if self.needs.is_large() {
            room.hold(&self.needs);
        }
    }
}

/// Counts the workers that offer a service, to explain why a job with needs waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// Those that are new enough.
    pub new_enough: u64,
    /// Those on which the job would fit if they ran nothing else.
    pub large_enough: u64,
    /// Those of them that take jobs now.
    pub able: u64,
}

impl Worker {
    pub(super) fn stock(&self) -> Option<&Stock> {
        self.native()?.stock.as_deref()
    }

    /// Its large attempts, each with its needs.
    #[inline]
    pub(super) fn booked(&self) -> impl Iterator<Item = &(Attempt, Needs)> {
        let booked = self.native().map_or(&[][..], |native| &native.booked);
        booked.iter().filter(|(attempt, _)| self.running.get(attempt).is_some())
    }

    /// All of it, as if it ran nothing.
    pub(super) fn whole(&self) -> Room<'_> {
        Room::new(self.native().map_or(1, |native| native.slots), self.stock())
    }

    /// What is neither busy nor offered.
    pub(super) fn room(&self) -> Room<'_> {
        let mut room = self.whole();
        let offered = self.native().into_iter().flat_map(|native| &native.offered_for);
        offered.chain(self.booked().map(|(_, needs)| needs)).for_each(|needs| room.take(needs));
        if self.native().is_some() {
            room.take_slots(room.slots().saturating_sub(self.free_slots()));
        }
        room
    }

    /// What would be free if the attempts of other masters were stopped.
    fn room_without_guests(&self) -> Room<'_> {
        let mut room = self.whole();
        let own = self.running.iter().filter(|(attempt, running)| !running.is_guest && !self.is_delivering(attempt));
        own.for_each(|(attempt, _)| room.take(&self.needs_of(attempt)));
        room
    }

    pub(super) fn needs_of(&self, attempt: &Attempt) -> Needs {
        self.booked().find(|(it, _)| it == attempt).map(|(_, needs)| needs.clone()).unwrap_or_default()
    }

    /// Whether it would start such a job if it ran nothing else.
    pub(super) fn could_take(&self, demand: &Demand<'_>) -> bool {
        self.link.is_some() && self.is_admitted(demand) && self.suits(demand)
    }

    fn is_admitted(&self, demand: &Demand<'_>) -> bool {
        let is_borrowed = self.owner.is_some();
        !(demand.is_local && is_borrowed) && demand.filter.is_none_or(|filter| filter.admits(&self.id, is_borrowed))
    }

    fn suits(&self, demand: &Demand<'_>) -> bool {
        self.takes_jobs()
            && !self.is_closed_to(demand)
            && self.has_time_for(demand)
            && self.whole().fits(demand.needs)
            && self.services.iter().any(|offer| offer.name == *demand.service && offer.has(demand.method))
    }
}

impl Farm {
    /// The best worker on which a job fits now. `overtakes`: whether it may use the room that is kept for that job.
    /// Call [`Farm::settle_loose`] first.
    #[inline]
    pub fn pick_for(
        &self,
        job: JobNumber,
        demand: &Demand<'_>,
        overtakes: impl Fn(JobNumber) -> bool,
    ) -> Option<WorkerKey> {
        let best = self.pick(demand.service, demand.method)?;
        if demand.needs.is_plain()
            && !demand.is_local
            && demand.time == TimeNeed::default()
            && demand.filter.is_none()
            && demand.estimates.is_none()
            && self.holds.is_empty()
            && !self.is_desktop(best)
        {
            return Some(best);
        }
        let fits = |key: &WorkerKey| {
            let Some(worker) = self.workers.get(key).filter(|worker| !worker.is_closed_to(demand)) else {
                return false;
            };
            let mut room = worker.room();
            let earlier = self.holds.iter().take_while(|hold| hold.job != job);
            let holds = earlier.filter(|hold| hold.worker == *key && !overtakes(hold.job));
            holds.clone().for_each(|hold| hold.apply(&mut room));
            room.fits(demand.needs)
                && worker.is_admitted(demand)
                && worker.has_time_for(demand)
                && self.has_memory_for(worker, demand, holds)
        };
        Some(best).filter(fits).or_else(|| self.index.idle(demand.service, demand.method).find(fits))
    }

    /// What neither runs, nor is offered, nor is kept for a job of this master.
    pub(super) fn spare_room<'a>(&self, worker: &'a Worker) -> Room<'a> {
        self.less_holds(worker.key, worker.room())
    }

    fn less_holds<'a>(&self, worker: WorkerKey, mut room: Room<'a>) -> Room<'a> {
        self.holds.iter().filter(|hold| hold.worker == worker).for_each(|hold| hold.apply(&mut room));
        room
    }

    /// Notes what an attempt takes that a worker has just got or claimed.
    pub fn book(&mut self, key: WorkerKey, attempt: &Attempt, needs: &Needs) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let mut booked: Vec<_> = worker.booked().filter(|(it, _)| it != attempt).cloned().collect();
        if needs.is_large() {
            booked.push((attempt.clone(), needs.clone()));
        }
        if let Some(native) = worker.native_mut() {
            native.booked = booked;
        }
        self.settle_later(key);
    }

    /// Tells a worker the higher limits of an attempt, and books the memory if that much is free. Returns whether all
    /// of it was passed on. Repeating it does no harm.
    pub fn raise(&mut self, id: &ServerId, limits: &Limits) -> bool {
        let Some(worker) = self.get(id).filter(|worker| worker.stock().is_some_and(|stock| stock.raises)) else {
            return false;
        };
        let Some((link, running)) = worker.link.zip(worker.running.get(&limits.attempt)) else { return false };
        let room = if running.is_guest { self.spare_room(worker) } else { worker.room() };
        let key = worker.key;
        let mut needs = worker.needs_of(&limits.attempt);
        if let Some((old, new)) = needs.memory().zip(limits.memory)
            && (1..=room.memory()).contains(&new.saturating_sub(old))
        {
            needs = needs.with_memory(new);
            self.book(key, &limits.attempt, &needs);
        }
        let has_memory = needs.memory().unwrap_or(u64::MAX) >= limits.memory.unwrap_or(u64::MAX);
        let attempt = limits.attempt.clone();
        let raised =
            JobNeeds { attempt, is_guest: false, circle: None, user: None, timeout: Some(limits.timeout), needs };
        self.out.send(link, Message::plain(Body::JobNeeds(Box::new(raised))));
        has_memory
    }

    /// Sends an order to a native worker, and before it what the job takes.
    pub(super) fn send_job(&mut self, key: WorkerKey, link: LinkId, order: Arc<JobOrder>) {
        if let Some(message) = self.workers.get(&key).and_then(|worker| worker.announcement(&order.attempt)) {
            self.out.send(link, message);
        }
        self.out.send(link, Message::plain(Body::Job(order)));
    }

    /// A worker has other things than before, or is an older version now. Orders that were not sent yet may not fit.
    pub(super) fn restocked(&mut self, key: WorkerKey) {
        self.changed = true;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let unsent = worker.running.iter().filter(|(_, running)| running.gate.is_some());
        for attempt in unsent.map(|(attempt, _)| attempt.clone()).collect::<Vec<_>>() {
            worker.running.remove(&attempt);
            let reason = format!("worker {} has changed before it got the job", worker.id);
            self.out.notice(Notice::Lost { attempt, worker: worker.id.clone(), reason, loss: Loss::TakenAway });
        }
    }

    /// Whether room is kept for any job.
    #[inline]
    pub fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// The name of the worker on which room is kept for this job.
    pub fn held_for(&self, job: JobNumber) -> Option<&str> {
        let hold = self.holds.iter().find(|hold| hold.job == job)?;
        Some(&self.workers.get(&hold.worker)?.name)
    }

    /// Keeps room for a job on the least busy worker that has a free slot and could take it. Returns false if there is
    /// none, or if the job has its hold already.
    pub fn hold(&mut self, job: JobNumber, demand: &Demand<'_>) -> bool {
        if self.holds.len() >= MAX_HOLDS || self.held_for(job).is_some() {
            return false;
        }
        let idle = self.index.idle(demand.service, demand.method).filter_map(|key| self.workers.get(&key));
        let holds_on = |key| self.holds.iter().filter(|hold| hold.worker == key).count();
        let best = idle
            .filter(|it| it.could_take(demand) && !self.awaits_larger(it, demand))
            .min_by_key(|it| (holds_on(it.key), it.running.len()));
        let Some(worker) = best.map(|worker| worker.key) else { return false };
        self.holds.push(Hold { job, worker, needs: demand.needs.clone() });
        true
    }

    /// Moves the hold of a job to the worker on which guests are stopped for it, before all other holds.
    pub fn hold_on(&mut self, job: JobNumber, needs: &Needs, worker: &ServerId) {
        let Some(worker) = self.key_of(worker) else { return };
        self.holds.retain(|hold| hold.job != job);
        self.holds.truncate(MAX_HOLDS - 1);
        self.holds.insert(0, Hold { job, worker, needs: needs.clone() });
    }

    /// Ends the holds of jobs that do not wait any more, and those on workers that would not take their job.
    #[inline]
    pub fn review_holds<'a>(&mut self, waiting: impl Fn(JobNumber) -> Option<Demand<'a>>) {
        let before = self.holds.len();
        let mut holds = std::mem::take(&mut self.holds);
        holds.retain(|hold| {
            let both = self.workers.get(&hold.worker).zip(waiting(hold.job));
            both.is_some_and(|(worker, demand)| {
                hold.needs.memory() == demand.needs.memory()
                    && worker.could_take(&demand)
                    && !self.awaits_larger(worker, &demand)
            })
        });
        self.holds = holds;
        self.changed |= self.holds.len() < before;
    }

    /// Whether this worker, or else any, would start such a job if it ran nothing else.
    pub fn could_take(&self, worker: Option<&ServerId>, demand: &Demand<'_>) -> bool {
        match worker {
            Some(id) => self.get(id).is_some_and(|worker| worker.could_take(demand)),
            None => self.workers.values().any(|worker| worker.could_take(demand)),
        }
    }

    /// The workers that are in service and have what such jobs need, each with whether it is borrowed. They may be
    /// busy, avoided, or away for a moment.
    pub fn suitable(&self, demand: &Demand<'_>) -> impl Iterator<Item = (&ServerId, bool)> {
        self.workers.values().filter(|worker| worker.suits(demand)).map(|worker| (&worker.id, worker.owner.is_some()))
    }

    /// Whether borrowing whole workers may help such jobs. Those that are borrowed show it, or else the own ones.
    pub fn is_helped_by_loans(&self, demand: &Demand<'_>) -> bool {
        let mut guests = self.guests.iter().filter_map(|key| self.workers.get(key));
        if self.guests.is_empty() { self.could_take(None, demand) } else { guests.any(|it| it.could_take(demand)) }
    }

    /// Whether stopping this attempt of another master brings a waiting job of this master closer to its start.
    pub fn is_in_the_way(&self, worker: &ServerId, guest: &Attempt, demand: &Demand<'_>) -> bool {
        let Some(worker) = self.get(worker).filter(|worker| worker.could_take(demand)) else { return false };
        let needs = demand.needs;
        let frees_memory = worker.needs_of(guest).memory().is_some();
        if !frees_memory && !self.has_memory_for(worker, demand, std::iter::empty()) {
            return false;
        }
        if !needs.is_large() {
            return !self.has_holds() || self.less_holds(worker.key, worker.room_without_guests()).fits(needs);
        }
        // Only one worker is cleared for a large job, or guests would be stopped here and there without an end.
        let can_be_cleared = |worker: &Worker| worker.room_without_guests().fits(needs);
        let mut held = self.holds.iter().filter(|hold| hold.needs == *needs && hold.worker != worker.key);
        !held.any(|hold| self.workers.get(&hold.worker).is_some_and(can_be_cleared))
            && worker.room().is_helped_by(needs, &worker.needs_of(guest))
            && can_be_cleared(worker)
    }

    /// What a worker has reported beside its slots.
    pub fn stock_of(&self, worker: &ServerId) -> Option<&mutirao_wire::needs::Stock> {
        self.workers.get(&self.key_of(worker)?)?.stock()
    }

    /// Explains needs that no worker meets. If a Python is among them, the text lists those of the workers, as the end
    /// of a sentence.
    pub fn why_unmet(&self, needs: &Needs) -> (Cause, String) {
        if !needs_python(needs) {
            return (Cause::NeedsUnmet, String::new());
        }
        let needed = || needs.named().iter().map(|(name, _)| name).filter(|name| describes_python(name.as_str()));
        let mut stocks = self.workers.values().filter_map(Worker::stock);
        let has_python =
            stocks.any(|stock| needed().all(|need| stock.named.all().iter().any(|(name, _)| name == need)));
        let cause = if has_python { Cause::NeedsUnmet } else { Cause::NoPython };
        let of_worker = |worker: &Worker| {
            let names = worker.stock()?.named.all().iter().map(|(name, _)| name.as_str());
            let names = Vec::from_iter(names.filter(|name| describes_python(name)));
            names.iter().any(|name| name.starts_with(PYTHON)).then(|| names.join(" "))
        };
        let kinds = SortedSet::from_iter(self.workers.values().filter_map(of_worker));
        let kinds = Vec::from_iter(kinds.into_iter().take(MAX_NAMED_KINDS)).join(", ");
        (cause, format!("{PYTHONS_FOUND}{})", if kinds.is_empty() { "no Python 3.9 or later" } else { &kinds }))
    }

    /// Counts the workers for a job with needs.
    pub fn outlook(&self, demand: &Demand<'_>) -> Outlook {
        let mut outlook = Outlook::default();
        let offers = |worker: &&Worker| worker.services.iter().any(|offer| offer.name == *demand.service);
        for worker in self.workers.values().filter(offers).filter(|it| !(demand.is_local && it.owner.is_some())) {
            // A draining worker reports no slots, so it may have enough.
            let slots = worker.native().map(|native| native.slots).filter(|slots| *slots > 0).unwrap_or(u32::MAX);
            outlook.new_enough += u64::from(worker.stock().is_some());
            outlook.large_enough += u64::from(Room::new(slots, worker.stock()).fits(demand.needs));
            outlook.able += u64::from(worker.could_take(demand));
        }
        outlook
    }
}
