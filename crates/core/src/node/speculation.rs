//! Runs speculative attempts on otherwise idle slots, and preempts them when regular jobs need the slots. The queue
//! decides which guest attempts to duplicate, and which result wins.

use std::sync::Arc;

use mutirao_farm::farm::{Farm, JobRequirements};
use mutirao_queue::queue::Queue;
use mutirao_state_machine::attempts::DispatchGate;
use mutirao_wire::ServerId;
use mutirao_wire::slots::isolated_method;
use mutirao_wire::time::Time;

use super::dispatch::requirements_of;
use super::subjects::JobHandler;

/// Whether any waiting job could run on this worker.
fn has_waiting_job_for(queue: &Queue, farm: &Farm, worker: &ServerId) -> bool {
    queue.startable().any(|(class, ..)| farm.could_take(Some(worker), &requirements_of(queue, class)))
}

impl JobHandler<'_> {
    /// Starts speculative attempts. Call it after waiting jobs and borrowers have got their slots.
    #[inline]
    pub(super) fn speculate(&mut self, now: Time) {
        if self.own.stopped {
            return;
        }
        for number in self.queue.speculation_candidates(now) {
            self.farm.reindex_dirty();
            let Some((class, ..)) = self.queue.class_of(number) else { continue };
            let ordinary = requirements_of(self.queue, class);
            let estimates = self.queue.estimates_for(number);
            let demand = JobRequirements { method: &isolated_method(), is_local: true, estimates, ..ordinary };
            let Some(key) = self.farm.pick_for(number, &demand, |_| false) else { continue };
            let Some(worker) = self.farm.id_of(key) else { continue };
            // The farm may pick a worker that does not know the method, and so would not sandbox the command.
            if !self.farm.lists_method(worker, demand.service, demand.method)
                || has_waiting_job_for(self.queue, self.farm, worker)
            {
                continue;
            }
            let slots = self.farm.suitable(&ordinary).filter_map(|(worker, _)| self.farm.slots_of(worker));
            if self.queue.should_speculate(number, worker, slots.map(u64::from).sum(), now)
                && let Some(order) = self.queue.speculate(number, worker, now)
            {
                self.farm.assign_for_user(
                    self.queue.owner_of(class),
                    key,
                    &Arc::new(order),
                    self.queue.needs_of(class),
                    DispatchGate::default(),
                    now,
                );
            }
        }
    }

    /// Stops one speculative attempt on a worker that a waiting job could use. Returns whether it stopped one.
    #[inline]
    pub(super) fn preempt_speculative(&mut self, now: Time) -> bool {
        let preempted = self.queue.preempt_speculative(|queue, worker| has_waiting_job_for(queue, self.farm, worker));
        let Some((attempt, worker)) = preempted else { return false };
        self.farm.stop_guest(&worker, &attempt, "it is speculative, and another job waits".to_owned(), now);
        true
    }
}
