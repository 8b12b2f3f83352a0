//! Observes the messages of lenders to check that each slot serves only one master at a time.
//!
//! 1. **A slot is offered to only one master.** A worker's jobs plus its outstanding offers never exceed its slots.
//! 2. **An offer is used at most once, by the master that received it.** Another master's job never reaches a worker
//!    without an offer, except as a successor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, ServerId};

use crate::context::InvariantResult;
use crate::host::NodeObservation;
use crate::machine::{master_of, worker_of};
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::plan::SimProgram;

/// A lender may silently withdraw its offers to a borrower that has sent nothing for this long.
const OFFER_LIFETIME: Duration = Duration::from_millis(600);

/// The unanswered offers on one link.
#[derive(Default)]
struct OpenOffers {
    /// How many offered slots of each worker the borrower may still try to use, including those that the lender may
    /// have silently withdrawn.
    usable: BTreeMap<ServerId, u32>,
    /// How many offered slots of each worker are still binding, because the offers are too recent for the lender to
    /// have withdrawn them.
    in_force: BTreeMap<ServerId, u32>,
    /// When the lender started waiting for an answer.
    since: Time,
}

impl OpenOffers {
    fn offer(&mut self, worker: &ServerId, count: u32, now: Time) {
        if self.usable.values().all(|count| *count == 0) {
            self.since = now;
        }
        *self.usable.entry(worker.clone()).or_default() += count;
        *self.in_force.entry(worker.clone()).or_default() += count;
    }

    /// Removes slots that the borrower has used or returned. Returns whether that many were on offer.
    fn take(&mut self, worker: &ServerId, count: u32) -> bool {
        let in_force = self.in_force.entry(worker.clone()).or_default();
        *in_force = in_force.saturating_sub(count);
        let usable = self.usable.entry(worker.clone()).or_default();
        let were_offered = *usable >= count;
        *usable = usable.saturating_sub(count);
        were_offered
    }

    fn expire(&mut self, now: Time) {
        if now.since(self.since) > OFFER_LIFETIME {
            self.in_force.clear();
        }
    }
}

/// The offers that a running master has made, and the guests that it has accepted.
#[derive(Default)]
struct ObservedLender {
    links: BTreeMap<LinkId, OpenOffers>,
    /// The guest attempts that were received for an offered slot, each with its worker.
    admitted: BTreeSet<(Attempt, ServerId)>,
}

impl ObservedLender {
    /// Updates the offers. Returns true if the lender has offered a slot or assigned a job, so that its slots need to
    /// be checked for overbooking.
    fn observe(&mut self, observation: &NodeObservation, now: Time) -> bool {
        if let NodeObservation::LinkClosed { link } = observation {
            self.links.remove(link);
        }
        if let Some((link, message)) = observation.slots_received() {
            let open = self.links.entry(link).or_default();
            open.expire(now);
            open.since = now;
            match message {
                SlotMessage::Run { worker, order, series, .. } if series.is_some() || open.take(worker, 1) => {
                    self.admitted.insert((order.attempt.clone(), worker.clone()));
                }
                SlotMessage::Want { unused, .. } => unused.iter().for_each(|it| _ = open.take(&it.worker, it.count)),
                _ => {}
            }
        }
        match observation.slots_sent() {
            Some((link, SlotMessage::Offer { workers, .. })) if !workers.is_empty() => {
                let open = self.links.entry(link).or_default();
                for it in workers.iter() {
                    open.offer(&it.worker, it.count, now);
                }
                true
            }
            Some((link, SlotMessage::Ended(ended))) if !ended.methods.is_empty() => {
                self.links.entry(link).or_default().offer(&ended.worker, 1, now);
                true
            }
            _ => matches!(observation, NodeObservation::Sent { body: Body::Job(_), .. }),
        }
    }
}

/// Checks the invariants of slot offers.
#[derive(Default)]
pub(crate) struct OfferOracle {
    lenders: BTreeMap<HostId, ObservedLender>,
}

impl Oracle for OfferOracle {
    fn on_node_stopped(&mut self, host: HostId, _: Time) {
        self.lenders.remove(&host);
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[host];
        let Some(node) = machine.node().filter(|_| host < world.plan.masters) else { return Ok(()) };
        let now = machine.clock.at(world.now);
        let lender = self.lenders.entry(host).or_default();
        let mut has_taken = false;
        for observation in observations {
            has_taken |= lender.observe(observation, now);
            // Replication worlds are exempt, because a master that holds a replica may run a job whose id belongs to
            // another master.
            if let NodeObservation::Sent { to, body: Body::Job(order), .. } = observation
                && world.plan.kind != crate::Kind::Copies
                && master_of(order.attempt.job_id.as_str()) != Some(host)
                && !lender.admitted.iter().any(|(it, at)| *it == order.attempt && worker_of(at.as_str()) == Some(*to))
            {
                return Err(format!("master {host} gives {:?} to worker {to} without an offer", order.attempt));
            }
        }
        // A successor that has started and its predecessor briefly count as two attempts on one slot.
        if !has_taken || !world.plan.takes_successors.is_empty() {
            return Ok(());
        }
        lender.links.values_mut().for_each(|open| open.expire(now));
        for view in node.workers_after(None, now).0 {
            let Some(worker) = worker_of(view.worker.as_str()) else { continue };
            let SimProgram::Worker { slots, .. } = world.plan.programs[worker] else { continue };
            let offered: u32 = lender.links.values().filter_map(|open| open.in_force.get(&view.worker)).sum();
            let attempts = node.attempt_count(&view.worker);
            if offered > 0 && offered as usize + attempts > slots as usize {
                return Err(format!(
                    "a slot has two masters: master {host} offers {offered} of the {slots} slots of worker {worker}, \
                     which has {attempts} jobs"
                ));
            }
        }
        Ok(())
    }
}
