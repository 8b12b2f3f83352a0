//! Delays sending an assignment to a native worker until the job may start. This is called *gating*. The gate opens
//! once the queue has persisted the attempt number and, if the job must run alone, the worker is running nothing else.
//!
//! A gated attempt already holds its slot. If the worker is lost before the gate opens, the attempt does not count
//! against the job.

use std::sync::Arc;

use mutirao_state_machine::attempts::DispatchGate;
use mutirao_state_machine::free_gpus::GpuSet;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, Needs, ServerId};

use super::state_machine::Farm;
use super::{FarmNotice, WorkerKey};

impl Farm {
    /// Like [`Farm::assign`], but also allocates the resources in `needs`, and the farm itself sends the assignment
    /// once the conditions in `gate` are met. A third-party worker gets it immediately, because it runs one job at a
    /// time and never sees the attempt number.
    pub fn assign_gated(
        &mut self,
        key: WorkerKey,
        order: &Arc<JobOrder>,
        needs: &Needs,
        gate: DispatchGate,
        now: Time,
    ) {
        let gpus = self.workers.get(&key).map(|worker| worker.free_resources().gpus.first_fit(needs));
        self.assign_for_user("", key, order, (needs, gpus.unwrap_or_default()), gate, now);
    }

    /// Like `assign_gated`, but with a choice of GPUs. Also passes the submitting `user` on to a desktop worker.
    pub fn assign_for_user(
        &mut self,
        user: &str,
        key: WorkerKey,
        order: &Arc<JobOrder>,
        (needs, gpus): (&Needs, GpuSet),
        gate: DispatchGate,
        now: Time,
    ) {
        let attempt = &order.attempt;
        if self.assign(key, order, now).is_none() {
            return self.out.notice(FarmNotice::AssignmentSent { attempt: attempt.clone() });
        }
        self.allocate(key, attempt, needs);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let user = worker.is_desktop().then(|| user.into());
        if let Some(running) = worker.running.get_mut(attempt) {
            running.user = user;
            running.gpus = gpus;
            running.gate = Some(gate);
        }
        if let Some(native) = worker.native_mut().filter(|_| gate.must_run_alone) {
            native.exclusive = Some(attempt.clone());
        }
        self.try_send_gated(key, attempt);
        self.reindex(key);
    }

    /// Records that the queue has persisted an attempt's number, so that its gated assignment may be sent. Does nothing
    /// if the assignment is not being held back.
    pub fn on_start_stored(&mut self, worker: &ServerId, attempt: &Attempt, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let running = self.workers.get_mut(&key).and_then(|worker| worker.running.get_mut(attempt));
        if let Some(gate) = running.and_then(|running| running.gate.as_mut()) {
            gate.is_unstored = false;
            self.try_send_gated(key, attempt);
            self.mark_dirty(key);
        }
    }

    /// Sends a gated assignment if its conditions are met, or abandons it if the worker has stopped taking jobs.
    pub(super) fn try_send_gated(&mut self, key: WorkerKey, attempt: &Attempt) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(gate) = worker.running.get(attempt).and_then(|running| running.gate) else { return };
        // If the worker is moving to another master, keep an assignment that only waits for a disk write, which is
        // quick. Abandon one that waits for the worker to run nothing else.
        let has_stopped = worker.drained || worker.native().is_some_and(|native| native.slots == 0);
        if has_stopped || gate.must_run_alone && (worker.is_leaving() || worker.reserved) {
            worker.running.remove(attempt);
            if let Some(native) = worker.native_mut() {
                _ = native.exclusive.take_if(|alone| alone == attempt);
            }
            let reason = format!("worker {} no longer accepts jobs", worker.id);
            let worker = worker.id.clone();
            return self.out.notice(FarmNotice::preempted(attempt.clone(), worker, reason));
        }
        let is_welcomed = worker.native().is_some_and(|native| native.welcome.is_none());
        let Some(link) = worker.link.filter(|_| is_welcomed) else { return };
        if gate.is_unstored || gate.must_run_alone && worker.running.len() > 1 {
            return;
        }
        let Some(running) = worker.running.get_mut(attempt) else { return };
        running.gate = None;
        let order = running.send_late(self.now);
        let move_order = worker.undelivered_move().filter(|_| !worker.awaits_disk());
        if let Some(order) = order {
            self.send_job(key, link, order);
        }
        if gate.must_run_alone {
            self.out.notice(FarmNotice::AssignmentSent { attempt: attempt.clone() });
        }
        if let Some(order) = move_order {
            self.send_move(link, order);
        }
    }

    /// Sends an attempt that must run alone once the worker's other attempts have finished. After that attempt has
    /// ended, lets the worker take other jobs again.
    #[inline]
    pub(super) fn update_exclusive_attempt(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(attempt) = worker.native().and_then(|native| native.exclusive.clone()) else { return };
        if worker.running.get(&attempt).is_some() {
            self.try_send_gated(key, &attempt);
        } else if let Some(native) = worker.native_mut() {
            native.exclusive = None;
        }
    }
}
