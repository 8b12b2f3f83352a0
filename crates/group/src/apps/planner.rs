//! Decides which leases of one app to grant or revoke. The planner has no side effects: it produces [`PlanDecision`]s
//! for the scheduler to apply.
//!
//! An *index* is the number of an instance within its app. An instance is *steady* once it has been ready for a while.
//!
//! ```text
//!   an index without a lease    gets one
//!   an unwanted instance        (outdated, or its worker is leaving or lost) gets a replacement alongside it
//!   an outdated instance        retires first if the new one needs its port or its resources
//!   two instances of one index  the worse one retires when the better one is steady
//!   retiring                    taken off the ready list, told to stop after a delay, released when it has stopped
//!   nothing else to do          one instance moves to a less crowded machine or worker
//! ```
//!
//! The last rule is *rebalancing*. No user has asked for it, so it starts the new instance beside the old one only if
//! the app allows that.

use std::time::Duration;

use mutirao_wire::apps::{AppRecord, InstanceState};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, Command};

use super::placement::{InstancePlacement, PlacementCandidate, PlacementRequest};
use super::scheduler::AppScheduler;
use crate::ledger::InstanceLease;

/// After this many consecutive failures, an instance moves to a worker on which its revision is running successfully.
const CRASH_LOOP_FAILURES: u32 = 5;

/// How long a worker must have been reporting before healthy instances are rebalanced to it.
const MIN_WORKER_AGE: Duration = Duration::from_secs(3);

/// A change for the scheduler to apply. Instances are identified by fencing token. For details of each decision, see
/// the field of [`AppScheduler`] that it updates.
pub(super) enum PlanDecision {
    Propose(Command),
    Retire(u64),
    /// Start (`true`) or abort (`false`) moving an instance.
    Move(u64, bool),
    /// Reserve an instance index for a worker, or clear the reservation.
    Reserve((AppName, u32), Option<String>),
    /// Record that this instance's revision fails on its worker.
    AvoidWorker(InstanceLease),
}

pub(super) struct AppPlanner<'a, 'p> {
    scheduler: &'a AppScheduler,
    placement: &'p mut InstancePlacement<'a>,
    name: &'a AppName,
    record: &'a AppRecord,
    instances: Vec<&'a InstanceLease>,
    now: Time,
    pub(super) decisions: Vec<PlanDecision>,
}

impl<'a, 'p> AppPlanner<'a, 'p> {
    pub(super) fn new(
        scheduler: &'a AppScheduler,
        placement: &'p mut InstancePlacement<'a>,
        (name, record): (&'a AppName, &'a AppRecord),
        instances: Vec<&'a InstanceLease>,
        now: Time,
    ) -> AppPlanner<'a, 'p> {
        AppPlanner { scheduler, placement, name, record, instances, now, decisions: Vec::new() }
    }

    /// Whether this instance index has no lease, and no worker could run a new instance for it.
    pub(super) fn fits_nowhere(&self, index: u32) -> bool {
        self.instances_at(index).is_empty() && self.placement.obstacle(self.request(None, false)).is_some()
    }

    /// Makes the decisions for this app. If `rebalances` is set, also looks for an instance to move.
    pub(super) fn plan(&mut self, rebalances: bool) {
        self.end_instances();
        // Ready instances are replaced one at a time, and only while the others are steady.
        let mut is_busy = self.fill_empty_indexes() || (0..self.record.copies).any(|index| self.is_changing(index));
        for index in 0..self.record.copies {
            match self.instances_at(index)[..] {
                ref here if here.iter().any(|instance| self.is_retiring(instance)) => {}
                [] => {}
                [instance] => is_busy |= self.replace(instance, is_busy),
                [one, other, ..] => self.retire_duplicate(one, other),
            }
        }
        let is_settled = |instance: &&InstanceLease| {
            self.scheduler.is_steady(instance) && self.is_wanted(instance) && !self.is_retiring(instance)
        };
        if rebalances && !is_busy && self.record.fallback.is_none() && self.instances.iter().all(is_settled) {
            self.rebalance();
        }
    }

    fn instances_at(&self, index: u32) -> Vec<&'a InstanceLease> {
        self.instances.iter().copied().filter(|instance| instance.index == index).collect()
    }

    fn request(&self, old: Option<&InstanceLease>, stops_first: bool) -> PlacementRequest<'a> {
        PlacementRequest {
            app: self.name,
            spec: &self.record.current.spec,
            replaces: old.map(|it| it.fence),
            stops_first,
        }
    }

    fn may_place(&self) -> bool {
        self.scheduler.place_after.is_some_and(|from| from <= self.now)
    }

    fn is_current(&self, instance: &InstanceLease) -> bool {
        instance.revision == self.record.current.number
    }

    fn is_retiring(&self, instance: &InstanceLease) -> bool {
        let state = self.scheduler.report_of(instance).map(|report| report.state);
        self.scheduler.retiring.contains_key(&instance.fence)
            || instance.index >= self.record.copies
            || matches!(state, Some(InstanceState::Stopping | InstanceState::Stopped))
    }

    fn is_lost(&self, instance: &InstanceLease) -> bool {
        self.scheduler.lapsed.contains(&instance.fence) && self.scheduler.replace_after <= self.now
    }

    /// Whether an instance is ready, or `None` if that is unknown.
    fn is_ready(&self, instance: &InstanceLease) -> Option<bool> {
        let report = self.scheduler.report_of(instance).filter(|_| !self.is_lost(instance));
        report.map(|report| report.state == InstanceState::Ready)
    }

    fn is_crash_looping(&self, instance: &InstanceLease) -> bool {
        self.scheduler
            .report_of(instance)
            .is_some_and(|it| it.failures >= CRASH_LOOP_FAILURES && it.state != InstanceState::Ready)
    }

    /// Whether the instance's worker is leaving or lost.
    fn is_losing_worker(&self, instance: &InstanceLease) -> bool {
        let worker = self.scheduler.workers.get(&instance.holder);
        self.is_lost(instance) || worker.is_some_and(|it| it.reason_to_leave(&self.record.current.spec).is_some())
    }

    /// Whether an instance should be kept: it has the current revision, is not crash-looping, and its worker is
    /// staying.
    fn is_wanted(&self, instance: &InstanceLease) -> bool {
        self.is_current(instance) && !self.is_losing_worker(instance) && !self.is_crash_looping(instance)
    }

    /// Whether the instance at an index is being replaced, may be dead, or is new and not yet stable.
    fn is_changing(&self, index: u32) -> bool {
        match self.instances_at(index)[..] {
            [] => false,
            [instance] => {
                let has_failed = self.scheduler.report_of(instance).is_some_and(|report| report.restarts > 0);
                let is_on_trial = self.is_current(instance) && !has_failed && !self.is_lost(instance);
                let is_silent = self.scheduler.workers.get(&instance.holder).is_some_and(|it| it.silent_at <= self.now);
                let may_be_dead = is_silent && !self.is_lost(instance);
                self.is_retiring(instance) || may_be_dead || (is_on_trial && !self.scheduler.is_steady(instance))
            }
            _ => true,
        }
    }

    /// Retires the instances that are not needed or are ending, and releases the leases of those that have ended.
    fn end_instances(&mut self) {
        for instance in self.instances.clone() {
            if self.is_retiring(instance) {
                self.decisions.push(PlanDecision::Retire(instance.fence));
            }
            let has_ended = self.scheduler.report_of(instance).is_some_and(|it| it.state == InstanceState::Stopped);
            // A lost worker's lease can be released, because the worker stops the instance if it reconnects and finds
            // it missing from its orders.
            let is_due = self.scheduler.retiring.get(&instance.fence).is_some_and(|at| *at <= self.now);
            if has_ended || (is_due && self.is_lost(instance)) {
                self.decisions.push(PlanDecision::Propose(instance.release()));
            }
            if self.is_crash_looping(instance) {
                self.decisions.push(PlanDecision::AvoidWorker(instance.clone()));
            }
        }
    }

    fn grant(&mut self, index: u32, holder: &'a str, beside: Option<&InstanceLease>) {
        self.decisions.push(PlanDecision::Propose(InstanceLease::acquire(
            (self.name, index),
            self.record,
            holder,
            beside,
        )));
        self.decisions.push(PlanDecision::Reserve((self.name.clone(), index), None));
        let request = self.request(None, false);
        self.placement.add(holder, request);
    }

    /// Grants a lease to each index that has none. Returns whether any was granted, or will be once placement starts.
    fn fill_empty_indexes(&mut self) -> bool {
        let bound_for = |index: &u32| self.scheduler.reserved_for.get(&(self.name.clone(), *index));
        let empty = (0..self.record.copies).filter(|index| self.instances_at(*index).is_empty());
        let mut empty: Vec<_> = empty.map(|index| (index, bound_for(&index))).collect();
        if !self.may_place() {
            return !empty.is_empty();
        }
        // Place the indexes that are reserved for a worker first, so that no other index takes that worker.
        empty.sort_by_key(|(_, holder)| holder.is_none());
        let request = self.request(None, false);
        let mut has_granted = false;
        for (index, holder) in empty {
            let kept = holder.and_then(|holder| self.placement.best(request, |candidate| candidate.holder == holder));
            let Some(candidate) = kept.or_else(|| self.placement.best(request, |_| true)) else { break };
            self.grant(index, candidate.holder, None);
            has_granted = true;
        }
        has_granted
    }

    /// Starts replacing an index's only instance if it is unwanted. Returns whether a replacement was started.
    fn replace(&mut self, old: &'a InstanceLease, is_busy: bool) -> bool {
        let worker = self.scheduler.workers.get(&old.holder);
        let must_wait = is_busy && self.is_ready(old) != Some(false) && !self.is_losing_worker(old);
        if self.scheduler.moving.contains(&old.fence) {
            // The instance was being moved, but its replacement has ended or never got a lease. Abort the move.
            self.decisions.push(PlanDecision::Move(old.fence, false));
        }
        if self.is_wanted(old) || must_wait || !self.may_place() || (worker.is_none() && !self.is_lost(old)) {
            return false;
        }
        let needs_proof = self.is_crash_looping(old) && self.is_current(old);
        let has_proof = |candidate: &PlacementCandidate<'_>| {
            let is_proof = |it: &&InstanceLease| {
                it.holder == candidate.holder && self.scheduler.is_steady(it) && self.is_wanted(it)
            };
            candidate.holder != old.holder && self.instances.iter().any(is_proof)
        };
        // A crash-looping instance normally moves only to a worker on which the app already runs well. With a fixed
        // port that is impossible, so allow any worker on which this revision has not failed.
        let is_untried = |candidate: &PlacementCandidate<'_>| {
            self.record.current.spec.port.is_some() && !self.has_failed_on(candidate)
        };
        let is_allowed =
            |candidate: &PlacementCandidate<'_>| !needs_proof || has_proof(candidate) || is_untried(candidate);
        let beside = self.placement.best(self.request(Some(old), false), is_allowed);
        let instead = self.placement.best(self.request(Some(old), true), |candidate| candidate.holder == old.holder);
        // An instance with a fixed port is updated in place, so that it keeps its address.
        let stops_first = !self.is_current(old) && (beside.is_none() || self.record.current.spec.port.is_some());
        match (beside, instead.filter(|_| stops_first)) {
            (_, Some(candidate)) => self.stop_first(old, candidate.holder),
            (Some(candidate), None) => self.grant(old.index, candidate.holder, Some(old)),
            (None, None) => {
                // No worker can take the replacement while the old instance runs. Another worker on the same machine
                // may be able to, once the old instance has freed its port.
                let after =
                    self.placement.best(self.request(Some(old), true), |candidate| candidate.holder != old.holder);
                match after.filter(|_| !needs_proof) {
                    Some(candidate) => self.stop_first(old, candidate.holder),
                    None if worker.is_some_and(|it| it.sync.stopping) => {
                        self.decisions.push(PlanDecision::Retire(old.fence))
                    }
                    None => return false,
                }
            }
        }
        true
    }

    fn stop_first(&mut self, old: &InstanceLease, next_holder: &str) {
        self.decisions.push(PlanDecision::Retire(old.fence));
        self.decisions.push(PlanDecision::Reserve((self.name.clone(), old.index), Some(next_holder.to_owned())));
    }

    fn has_failed_on(&self, candidate: &PlacementCandidate<'_>) -> bool {
        candidate.worker.failed_revisions.get(self.name) == Some(&self.record.current.number)
    }

    /// Retires the worse of two instances of one index, once that is safe for the app.
    fn retire_duplicate(&mut self, one: &InstanceLease, other: &InstanceLease) {
        let is_moving = |instance: &InstanceLease| self.scheduler.moving.contains(&instance.fence);
        let rank = |instance: &InstanceLease| {
            (self.is_wanted(instance), !is_moving(instance), self.is_ready(instance), instance.fence)
        };
        let (better, worse) = if rank(one) > rank(other) { (one, other) } else { (other, one) };
        if is_moving(worse) && self.scheduler.report_of(better).is_some_and(|report| report.restarts > 0) {
            self.decisions.extend([PlanDecision::Move(worse.fence, false), PlanDecision::AvoidWorker(better.clone())]);
            return;
        }
        let is_known =
            |instance: &InstanceLease| self.scheduler.workers.contains_key(&instance.holder) || self.is_lost(instance);
        let is_useless = self.is_ready(worse) == Some(false) || (self.is_lost(worse) && self.is_lost(better));
        if is_known(worse) && is_known(better) && (self.scheduler.is_steady(better) || is_useless) {
            self.decisions.push(PlanDecision::Retire(worse.fence));
        }
    }

    /// Moves an instance from the most crowded worker to a less crowded one, if there is one.
    fn rebalance(&mut self) {
        let machine =
            |instance: &InstanceLease| self.scheduler.workers.get(&instance.holder).map(|worker| worker.machine());
        let crowding = |instance: &InstanceLease| {
            let others = || self.instances.iter().filter(|other| other.fence != instance.fence);
            let on_machine = others().filter(|other| machine(other) == machine(instance)).count();
            (on_machine, others().filter(|other| other.holder == instance.holder).count())
        };
        let most =
            self.instances.iter().map(|instance| (crowding(instance), *instance)).max_by_key(|(crowding, _)| *crowding);
        let Some((crowding, instance)) = most.filter(|(crowding, _)| *crowding > (0, 0)) else { return };
        let is_better = |candidate: &PlacementCandidate<'_>| {
            candidate.crowding < crowding
                && candidate.worker.first_seen + MIN_WORKER_AGE <= self.now
                && !self.has_failed_on(candidate)
        };
        let Some(candidate) = self.placement.best(self.request(Some(instance), false), is_better) else { return };
        if self.record.current.spec.keep_running {
            self.decisions.push(PlanDecision::Move(instance.fence, true));
            self.grant(instance.index, candidate.holder, Some(instance));
        } else {
            self.stop_first(instance, candidate.holder);
        }
    }
}
