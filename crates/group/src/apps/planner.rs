//! Decides who gets or loses a lease of one app. It changes nothing, and leaves [`Decision`]s to the scheduler.
//!
//! ```text
//!   an index without a lease    gets one
//!   an unwanted instance        gets a second one beside it: it is outdated, or its worker leaves or is lost
//!   an outdated instance        retires first if the new one needs its port or its room
//!   two instances of one index  the worse one retires when the better one is steady
//!   retiring                    taken off the ready list, told to stop after a pause, released when it has stopped
//!   nothing else to do          one instance moves to a less crowded machine or worker
//! ```
//!
//! Nobody has asked for such a move, so it makes a second instance of an index only if the app allows that.

use std::time::Duration;

use mutirao_sorted::Order;
use mutirao_wire::apps::{AppRecord, InstanceState};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, Command};

use super::placement::{Offer, Placement, Wish};
use super::scheduler::Scheduler;
use crate::ledger::Instance;

/// After this many failures in a row, an instance moves to a worker on which its revision runs.
const HOPELESS: u32 = 5;

/// How long a worker must have been here before an instance that runs well elsewhere moves to it.
const PROVEN: Duration = Duration::from_secs(3);

/// Instances are known by their fencing numbers. The fields of [`Scheduler`] say what each decision means.
pub(super) enum Decision {
    Propose(Command),
    Retire(u64),
    /// Begin or give up the move of an instance.
    Move(u64, bool),
    /// Keep an index for a worker, or for none.
    Bind((AppName, u32), Option<String>),
    /// The revision of this instance fails on its worker.
    Shun(Instance),
}

pub(super) struct Planner<'a, 'p> {
    known: &'a Scheduler,
    placement: &'p mut Placement<'a>,
    name: &'a AppName,
    record: &'a AppRecord,
    instances: Vec<&'a Instance>,
    now: Time,
    pub(super) decisions: Vec<Decision>,
}

impl<'a, 'p> Planner<'a, 'p> {
    pub(super) fn new(
        known: &'a Scheduler,
        placement: &'p mut Placement<'a>,
        (name, record): (&'a AppName, &'a AppRecord),
        instances: Vec<&'a Instance>,
        now: Time,
    ) -> Planner<'a, 'p> {
        Planner { known, placement, name, record, instances, now, decisions: Vec::new() }
    }

    /// Whether an index has no lease, and no worker could take it.
    pub(super) fn fits_nowhere(&self, index: u32) -> bool {
        self.at(index).is_empty() && self.placement.obstacle(self.wish(None, false)).is_some()
    }

    /// `spreads`: whether to look for an instance that should move.
    pub(super) fn plan(&mut self, spreads: bool) {
        self.end_instances();
        // Ready instances are replaced one at a time, and only while the others are steady.
        let mut is_busy = self.fill() || (0..self.record.copies).any(|index| self.is_changing(index));
        for index in 0..self.record.copies {
            match self.at(index)[..] {
                ref here if here.iter().any(|instance| self.is_retiring(instance)) => {}
                [] => {}
                [instance] => is_busy |= self.replace(instance, is_busy),
                [one, other, ..] => self.keep_one(one, other),
            }
        }
        let is_calm = |instance: &&Instance| {
            self.known.is_steady(instance) && self.is_wanted(instance) && !self.is_retiring(instance)
        };
        if spreads && !is_busy && self.record.fallback.is_none() && self.instances.iter().all(is_calm) {
            self.spread();
        }
    }

    fn at(&self, index: u32) -> Vec<&'a Instance> {
        self.instances.iter().copied().filter(|instance| instance.index == index).collect()
    }

    fn wish(&self, old: Option<&Instance>, stops_first: bool) -> Wish<'a> {
        Wish { app: self.name, spec: &self.record.current.spec, replaces: old.map(|it| it.fence), stops_first }
    }

    fn may_place(&self) -> bool {
        self.known.places_from.is_some_and(|from| from <= self.now)
    }

    fn is_current(&self, instance: &Instance) -> bool {
        instance.revision == self.record.current.number
    }

    fn is_retiring(&self, instance: &Instance) -> bool {
        let state = self.known.report_of(instance).map(|report| report.state);
        self.known.retiring.contains_key(&instance.fence)
            || instance.index >= self.record.copies
            || matches!(state, Some(InstanceState::Stopping | InstanceState::Stopped))
    }

    fn is_lost(&self, instance: &Instance) -> bool {
        self.known.lapsed.contains(&instance.fence) && self.known.replaces_from <= self.now
    }

    /// `None` if that is not known.
    fn is_ready(&self, instance: &Instance) -> Option<bool> {
        let report = self.known.report_of(instance).filter(|_| !self.is_lost(instance));
        report.map(|report| report.state == InstanceState::Ready)
    }

    fn is_hopeless(&self, instance: &Instance) -> bool {
        self.known.report_of(instance).is_some_and(|it| it.failures >= HOPELESS && it.state != InstanceState::Ready)
    }

    /// Whether its worker leaves or is lost.
    fn is_homeless(&self, instance: &Instance) -> bool {
        let worker = self.known.workers.get(&instance.holder);
        self.is_lost(instance) || worker.is_some_and(|it| it.reason_to_leave(&self.record.current.spec).is_some())
    }

    /// Whether an instance has the right revision, on a worker that keeps it.
    fn is_wanted(&self, instance: &Instance) -> bool {
        self.is_current(instance) && !self.is_homeless(instance) && !self.is_hopeless(instance)
    }

    /// Whether the instance of an index is being replaced, may be dead, or is new and has yet to prove itself.
    fn is_changing(&self, index: u32) -> bool {
        match self.at(index)[..] {
            [] => false,
            [instance] => {
                let has_failed = self.known.report_of(instance).is_some_and(|report| report.restarts > 0);
                let is_on_trial = self.is_current(instance) && !has_failed && !self.is_lost(instance);
                let is_silent = self.known.workers.get(&instance.holder).is_some_and(|it| it.silent_at <= self.now);
                let is_in_doubt = is_silent && !self.is_lost(instance);
                self.is_retiring(instance) || is_in_doubt || (is_on_trial && !self.known.is_steady(instance))
            }
            _ => true,
        }
    }

    /// Retires the instances that are not needed or are ending, and releases the leases of those that have ended.
    fn end_instances(&mut self) {
        for instance in self.instances.clone() {
            if self.is_retiring(instance) {
                self.decisions.push(Decision::Retire(instance.fence));
            }
            let has_ended = self.known.report_of(instance).is_some_and(|it| it.state == InstanceState::Stopped);
            // A lost worker stops the instance when it comes back and is not told to keep it.
            let is_due = self.known.retiring.get(&instance.fence).is_some_and(|at| *at <= self.now);
            if has_ended || (is_due && self.is_lost(instance)) {
                self.decisions.push(Decision::Propose(instance.release()));
            }
            if self.is_hopeless(instance) {
                self.decisions.push(Decision::Shun(instance.clone()));
            }
        }
    }

    fn grant(&mut self, index: u32, holder: &'a str, beside: Option<&Instance>) {
        self.decisions.push(Decision::Propose(Instance::acquire((self.name, index), self.record, holder, beside)));
        self.decisions.push(Decision::Bind((self.name.clone(), index), None));
        let wish = self.wish(None, false);
        self.placement.add(holder, wish);
    }

    /// Gives a lease to each index that has none. Returns whether any has got one, or soon will.
    fn fill(&mut self) -> bool {
        let bound_for = |index: &u32| self.known.bound_for.get(&(self.name.clone(), *index));
        let empty = (0..self.record.copies).filter(|index| self.at(*index).is_empty());
        let mut empty: Vec<_> = empty.map(|index| (index, bound_for(&index))).collect();
        if !self.may_place() {
            return !empty.is_empty();
        }
        // The indexes that are kept for a worker come first, so that no other takes their place.
        empty.order_by_key(|(_, holder)| holder.is_none());
        let wish = self.wish(None, false);
        let mut has_granted = false;
        for (index, holder) in empty {
            let kept = holder.and_then(|holder| self.placement.best(wish, |offer| offer.holder == holder));
            let Some(offer) = kept.or_else(|| self.placement.best(wish, |_| true)) else { break };
            self.grant(index, offer.holder, None);
            has_granted = true;
        }
        has_granted
    }

    /// Begins to replace the only instance of an index if it is unwanted. Returns whether it has.
    fn replace(&mut self, old: &'a Instance, is_busy: bool) -> bool {
        let worker = self.known.workers.get(&old.holder);
        let must_wait = is_busy && self.is_ready(old) != Some(false) && !self.is_homeless(old);
        if self.known.moving.contains(&old.fence) {
            // The instance beside it is gone, or was never granted.
            self.decisions.push(Decision::Move(old.fence, false));
        }
        if self.is_wanted(old) || must_wait || !self.may_place() || (worker.is_none() && !self.is_lost(old)) {
            return false;
        }
        let needs_proof = self.is_hopeless(old) && self.is_current(old);
        let has_proof = |offer: &Offer<'_>| {
            let is_proof = |it: &&Instance| it.holder == offer.holder && self.known.is_steady(it) && self.is_wanted(it);
            offer.holder != old.holder && self.instances.iter().any(is_proof)
        };
        // With a fixed port, no worker that runs the app has room, so any other worker gets its chance.
        let is_untried = |offer: &Offer<'_>| self.record.current.spec.port.is_some() && !self.has_failed_on(offer);
        let is_allowed = |offer: &Offer<'_>| !needs_proof || has_proof(offer) || is_untried(offer);
        let beside = self.placement.best(self.wish(Some(old), false), is_allowed);
        let instead = self.placement.best(self.wish(Some(old), true), |offer| offer.holder == old.holder);
        // An update keeps the address of an instance with a fixed port.
        let stops_first = !self.is_current(old) && (beside.is_none() || self.record.current.spec.port.is_some());
        match (beside, instead.filter(|_| stops_first)) {
            (_, Some(offer)) => self.stop_first(old, offer.holder),
            (Some(offer), None) => self.grant(old.index, offer.holder, Some(old)),
            (None, None) => {
                // Another worker of the same machine can have the port once this instance has ended.
                let after = self.placement.best(self.wish(Some(old), true), |offer| offer.holder != old.holder);
                match after.filter(|_| !needs_proof) {
                    Some(offer) => self.stop_first(old, offer.holder),
                    None if worker.is_some_and(|it| it.said.stopping) => {
                        self.decisions.push(Decision::Retire(old.fence))
                    }
                    None => return false,
                }
            }
        }
        true
    }

    fn stop_first(&mut self, old: &Instance, next_holder: &str) {
        self.decisions.push(Decision::Retire(old.fence));
        self.decisions.push(Decision::Bind((self.name.clone(), old.index), Some(next_holder.to_owned())));
    }

    fn has_failed_on(&self, offer: &Offer<'_>) -> bool {
        offer.worker.failed.get(self.name) == Some(&self.record.current.number)
    }

    /// Retires the worse of two instances of one index when that is safe.
    fn keep_one(&mut self, one: &Instance, other: &Instance) {
        let is_moving = |instance: &Instance| self.known.moving.contains(&instance.fence);
        let rank = |instance: &Instance| {
            (self.is_wanted(instance), !is_moving(instance), self.is_ready(instance), instance.fence)
        };
        let (better, worse) = if rank(one) > rank(other) { (one, other) } else { (other, one) };
        if is_moving(worse) && self.known.report_of(better).is_some_and(|report| report.restarts > 0) {
            self.decisions.extend([Decision::Move(worse.fence, false), Decision::Shun(better.clone())]);
            return;
        }
        let is_known =
            |instance: &Instance| self.known.workers.contains_key(&instance.holder) || self.is_lost(instance);
        let is_useless = self.is_ready(worse) == Some(false) || (self.is_lost(worse) && self.is_lost(better));
        if is_known(worse) && is_known(better) && (self.known.is_steady(better) || is_useless) {
            self.decisions.push(Decision::Retire(worse.fence));
        }
    }

    /// Moves the most crowded instance, if another worker is less crowded.
    fn spread(&mut self) {
        let machine = |instance: &Instance| self.known.workers.get(&instance.holder).map(|worker| worker.machine());
        let crowding = |instance: &Instance| {
            let others = || self.instances.iter().filter(|other| other.fence != instance.fence);
            let on_machine = others().filter(|other| machine(other) == machine(instance)).count();
            (on_machine, others().filter(|other| other.holder == instance.holder).count())
        };
        let most =
            self.instances.iter().map(|instance| (crowding(instance), *instance)).max_by_key(|(crowding, _)| *crowding);
        let Some((crowding, instance)) = most.filter(|(crowding, _)| *crowding > (0, 0)) else { return };
        let is_better = |offer: &Offer<'_>| {
            offer.crowding < crowding && offer.worker.arrived + PROVEN <= self.now && !self.has_failed_on(offer)
        };
        let Some(offer) = self.placement.best(self.wish(Some(instance), false), is_better) else { return };
        if self.record.current.spec.keep_running {
            self.decisions.push(Decision::Move(instance.fence, true));
            self.grant(instance.index, offer.holder, Some(instance));
        } else {
            self.stop_first(instance, offer.holder);
        }
    }
}
