//! Checks that a slot works for one master at a time, based on the messages of lenders.
//!
//! 1. **A slot is offered to one master.** The jobs of a worker and the offers that are in force never exceed its
//!    slots.
//! 2. **An offer is used once, by the master that got it.** Only then does the job of another master reach a worker.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, ServerId};

use crate::context::Check;
use crate::host::Observation;
use crate::machine::{master_of, worker_of};
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::plan::Program;

/// A lender may withdraw the offers of a borrower that has said nothing for this long, and does not tell it.
const IN_FORCE_FOR: Duration = Duration::from_millis(600);

/// The unanswered offers on one link.
#[derive(Default)]
struct Open {
    /// How many slots of each worker the borrower may still try to use.
    usable: SortedMap<ServerId, u32>,
    /// Those that the lender cannot have withdrawn.
    in_force: SortedMap<ServerId, u32>,
    /// Since when the lender has waited for an answer.
    since: Time,
}

impl Open {
    fn offer(&mut self, worker: &ServerId, count: u32, now: Time) {
        if self.usable.values().all(|count| *count == 0) {
            self.since = now;
        }
        *self.usable.entry(worker.clone()).or_default() += count;
        *self.in_force.entry(worker.clone()).or_default() += count;
    }

    /// Takes slots that the borrower uses or gives back. Returns whether they were offered.
    fn take(&mut self, worker: &ServerId, count: u32) -> bool {
        let in_force = self.in_force.entry(worker.clone()).or_default();
        *in_force = in_force.saturating_sub(count);
        let usable = self.usable.entry(worker.clone()).or_default();
        let were_offered = *usable >= count;
        *usable = usable.saturating_sub(count);
        were_offered
    }

    fn expire(&mut self, now: Time) {
        if now.since(self.since) > IN_FORCE_FOR {
            self.in_force.clear();
        }
    }
}

/// What a running master has offered and accepted.
#[derive(Default)]
struct Lender {
    links: SortedMap<LinkId, Open>,
    /// The attempts that came for an offered slot, each with its worker.
    admitted: SortedSet<(Attempt, ServerId)>,
}

impl Lender {
    /// Returns whether the observation may have taken a slot.
    fn observe(&mut self, observation: &Observation, now: Time) -> bool {
        if let Observation::Gone { link } = observation {
            self.links.remove(link);
        }
        if let Some((link, message)) = observation.slots_received() {
            let open = self.links.entry(link).or_default();
            open.expire(now);
            open.since = now;
            match message {
                SlotMessage::Run { worker, order, .. } if open.take(worker, 1) => {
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
            _ => matches!(observation, Observation::Sent { body: Body::Job(_), .. }),
        }
    }
}

/// Checks the laws.
#[derive(Default)]
pub(crate) struct Offers {
    lenders: SortedMap<Host, Lender>,
}

impl Oracle for Offers {
    fn ended(&mut self, host: Host, _: Time) {
        self.lenders.remove(&host);
    }

    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        let machine = &see.machines[host];
        let Some(node) = machine.node().filter(|_| host < see.plan.masters) else { return Ok(()) };
        let now = machine.clock.at(see.now);
        let lender = self.lenders.entry(host).or_default();
        let mut has_taken = false;
        for observation in observations {
            has_taken |= lender.observe(observation, now);
            // A master that has the copy of a job may run it under the id of another master.
            if let Observation::Sent { to, body: Body::Job(order), .. } = observation
                && see.plan.kind != crate::Kind::Copies
                && master_of(order.attempt.job_id.as_str()) != Some(host)
                && !lender.admitted.iter().any(|(it, at)| *it == order.attempt && worker_of(at.as_str()) == Some(*to))
            {
                return Err(format!("master {host} gives {:?} to worker {to} without an offer", order.attempt));
            }
        }
        if !has_taken {
            return Ok(());
        }
        lender.links.values_mut().for_each(|open| open.expire(now));
        for view in node.workers_after(None, now).0 {
            let Some(worker) = worker_of(view.worker.as_str()) else { continue };
            let Program::Worker { slots, .. } = see.plan.programs[worker] else { continue };
            let offered: u32 = lender.links.values().filter_map(|open| open.in_force.get(&view.worker)).sum();
            let attempts = node.attempts_at(&view.worker);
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
