//! Gives slots that nobody wants to speculative attempts, and takes them back for jobs that wait. The queue decides
//! which guests are raced, and whose result counts.

use std::sync::Arc;

use mutirao_farm::farm::{Demand, Farm};
use mutirao_queue::queue::Queue;
use mutirao_state_machine::attempts::Gate;
use mutirao_wire::ServerId;
use mutirao_wire::slots::isolated_method;
use mutirao_wire::time::Time;

use super::dispatch::demand_of;
use super::subjects::Jobs;

/// Whether a job waits that this worker could run.
fn is_wanted(queue: &Queue, farm: &Farm, worker: &ServerId) -> bool {
    queue.startable().any(|(pair, ..)| farm.could_take(Some(worker), &demand_of(queue, pair)))
}

impl Jobs<'_> {
    /// Starts speculative attempts. Call it after waiting jobs and borrowers have got their slots.
    #[inline]
    pub(super) fn speculate(&mut self, now: Time) {
        if self.own.stopped {
            return;
        }
        for number in self.queue.guests_to_race(now) {
            self.farm.settle_loose();
            let Some((pair, ..)) = self.queue.pair_of(number) else { continue };
            let ordinary = demand_of(self.queue, pair);
            let estimates = self.queue.estimates_for(number);
            let demand = Demand { method: &isolated_method(), is_local: true, estimates, ..ordinary };
            let Some(key) = self.farm.pick_for(number, &demand, |_| false) else { continue };
            let Some(worker) = self.farm.id_of(key) else { continue };
            // The farm may pick a worker that does not know the method, and would not confine the command.
            if !self.farm.lists_method(worker, demand.service, demand.method)
                || is_wanted(self.queue, self.farm, worker)
            {
                continue;
            }
            let slots = self.farm.suitable(&ordinary).filter_map(|(worker, _)| self.farm.slots_of(worker));
            if self.queue.is_worth_racing(number, worker, slots.map(u64::from).sum(), now)
                && let Some(order) = self.queue.speculate(number, worker, now)
            {
                self.farm.assign_for(
                    self.queue.owner_of(pair),
                    key,
                    &Arc::new(order),
                    self.queue.needs_of(pair),
                    Gate::default(),
                    now,
                );
            }
        }
    }

    /// Stops one speculative attempt whose worker a waiting job could use. Returns whether there was any.
    #[inline]
    pub(super) fn give_way(&mut self, now: Time) -> bool {
        let in_the_way = self.queue.give_way(|queue, worker| is_wanted(queue, self.farm, worker));
        let Some((attempt, worker)) = in_the_way else { return false };
        self.farm.stop_guest(&worker, &attempt, "it is speculative, and another job waits".to_owned(), now);
        true
    }
}
