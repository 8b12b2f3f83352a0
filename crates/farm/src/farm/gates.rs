//! Orders that wait before they go to a native worker: until the queue has stored their attempt numbers, or until the
//! worker runs nothing else. Such an attempt has its slot meanwhile. If its worker is lost, it does not count.

use std::sync::Arc;

use mutirao_state_machine::attempts::{Gate, Loss};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, Needs, ServerId};

use super::state_machine::Farm;
use super::{Notice, WorkerKey};

impl Farm {
    /// Like [`Farm::assign`], but for any needs, and the farm sends the order when its gate is open.
    /// A foreign worker gets it at once,
    /// because it runs one job at a time and never sees the number of the attempt.
    pub fn assign_later(&mut self, key: WorkerKey, order: &Arc<JobOrder>, needs: &Needs, gate: Gate, now: Time) {
        self.assign_for("", key, order, needs, gate, now);
    }

    /// The same for a job of this person, who is named to a desktop.
    pub fn assign_for(
        &mut self,
        person: &str,
        key: WorkerKey,
        order: &Arc<JobOrder>,
        needs: &Needs,
        gate: Gate,
        now: Time,
    ) {
        let attempt = &order.attempt;
        if self.assign(key, order, now).is_none() {
            return self.out.notice(Notice::Ordered { attempt: attempt.clone() });
        }
        self.book(key, attempt, needs);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let person = worker.is_desktop().then(|| person.into());
        if let Some(running) = worker.running.get_mut(attempt) {
            running.person = person;
            running.gate = Some(gate);
        }
        if let Some(native) = worker.native_mut().filter(|_| gate.is_alone) {
            native.alone = Some(attempt.clone());
        }
        self.pass_gate(key, attempt);
        self.settle(key);
    }

    /// Reports that the number of an attempt is stored. Does nothing unless its order waits here.
    pub fn stored(&mut self, worker: &ServerId, attempt: &Attempt, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let running = self.workers.get_mut(&key).and_then(|worker| worker.running.get_mut(attempt));
        if let Some(gate) = running.and_then(|running| running.gate.as_mut()) {
            gate.is_unstored = false;
            self.pass_gate(key, attempt);
            self.settle_later(key);
        }
    }

    /// Sends a waiting order if nothing keeps it any more, or gives it up if its worker has stopped taking jobs.
    pub(super) fn pass_gate(&mut self, key: WorkerKey, attempt: &Attempt) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(gate) = worker.running.get(attempt).and_then(|running| running.gate) else { return };
        // A worker that is to go to another master waits for the disk, which is quick, but not for its other jobs.
        let has_stopped = worker.drained || worker.native().is_some_and(|native| native.slots == 0);
        if has_stopped || gate.is_alone && (worker.goes() || worker.reserved) {
            worker.running.remove(attempt);
            if let Some(native) = worker.native_mut() {
                _ = native.alone.take_if(|alone| alone == attempt);
            }
            let reason = format!("worker {} takes no new jobs any more", worker.id);
            let worker = worker.id.clone();
            return self.out.notice(Notice::Lost { attempt: attempt.clone(), worker, reason, loss: Loss::TakenAway });
        }
        let is_welcomed = worker.native().is_some_and(|native| native.welcome.is_none());
        let Some(link) = worker.link.filter(|_| is_welcomed) else { return };
        if gate.is_unstored || gate.is_alone && worker.running.len() > 1 {
            return;
        }
        let Some(running) = worker.running.get_mut(attempt) else { return };
        running.gate = None;
        running.begun = self.now;
        let order = running.order.clone();
        let to_go = worker.unseen_order().filter(|_| !worker.awaits_disk());
        if let Some(order) = order {
            self.send_job(key, link, order);
        }
        if gate.is_alone {
            self.out.notice(Notice::Ordered { attempt: attempt.clone() });
        }
        if let Some(order) = to_go {
            self.send_order(link, order);
        }
    }

    /// Starts the attempt that needs this worker for itself when the others have ended, and frees the worker after it.
    #[inline]
    pub(super) fn follow_lone_attempt(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(attempt) = worker.native().and_then(|native| native.alone.clone()) else { return };
        if worker.running.get(&attempt).is_some() {
            self.pass_gate(key, &attempt);
        } else if let Some(native) = worker.native_mut() {
            native.alone = None;
        }
    }
}
