//! Accounts for the slots, memory and named resources that each worker's attempts use. The scheduler decides where a
//! job fits.
//!
//! A *large* job needs several slots, declared memory, named resources or the built-in `shell` service.

use std::sync::Arc;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::needs::{AttemptNeeds, WorkerResources};
use mutirao_wire::schedule::AttemptLimits;
use mutirao_wire::{Attempt, Body, JobOrder, Message, Needs, ServerId};

use super::state_machine::Farm;
use super::worker::FarmWorker;
use super::{FarmNotice, WorkerKey};

impl FarmWorker {
    pub fn resources(&self) -> Option<&WorkerResources> {
        self.native()?.resources.as_deref()
    }

    /// The worker's attempts with large needs, and those needs.
    #[inline]
    pub fn allocations(&self) -> impl Iterator<Item = &(Attempt, Needs)> {
        let allocations = self.native().map_or(&[][..], |native| &native.allocations);
        allocations.iter().filter(|(attempt, _)| self.running.get(attempt).is_some())
    }

    /// The worker's total resources, as if it were idle.
    pub fn total_resources(&self) -> FreeResources<'_> {
        let slots = self.native().map_or(1, |native| native.slots);
        let total = FreeResources::new(slots, self.resources());
        // A worker that drains reports no slots.
        if slots > 0 { total.with_gpu_slots() } else { total }
    }

    /// The resources that the worker would have if it were idle, beside the other programs on its GPUs.
    pub fn idle_resources(&self) -> FreeResources<'_> {
        let mut free = self.total_resources();
        free.gpus.subtract_outside_use();
        free
    }

    /// The resources that are neither in use nor offered to borrowers.
    pub fn free_resources(&self) -> FreeResources<'_> {
        self.free_without(&[])
    }

    /// The resources that would be free if these attempts were stopped.
    pub fn free_without(&self, stopped: &[Attempt]) -> FreeResources<'_> {
        let mut free = self.idle_resources();
        let Some(native) = self.native() else { return free };
        let gpu_slots = free.gpu_slots();
        for (attempt, needs) in self.allocations().filter(|(attempt, _)| !stopped.contains(attempt)) {
            free.take_on(needs, self.gpus_of(attempt));
        }
        for needs in &native.offered_needs {
            free.take_on(&needs.with_whole_gpus(), free.gpus.for_guests().first_fit(needs));
        }
        let freed: u32 = stopped.iter().map(|attempt| self.needs_of(attempt).slots()).sum();
        let taken = self.taken_slots().saturating_sub(freed).saturating_sub(gpu_slots - free.gpu_slots());
        let slots = native.slots.saturating_sub(taken);
        free.take_slots(free.slots().saturating_sub(slots));
        free
    }

    /// The resources that would be free if all guests were stopped.
    pub fn free_without_guests(&self) -> FreeResources<'_> {
        let mut free = self.idle_resources();
        let own = self.running.iter().filter(|(attempt, running)| !running.is_guest && !self.is_uploading(attempt));
        own.for_each(|(attempt, _)| free.take_on(&self.needs_of(attempt), self.gpus_of(attempt)));
        free
    }

    pub fn needs_of(&self, attempt: &Attempt) -> Needs {
        self.allocations().find(|(it, _)| it == attempt).map(|(_, needs)| needs.clone()).unwrap_or_default()
    }
}

impl Farm {
    /// Records the resources used by an attempt that a worker has just been assigned or has claimed.
    pub fn allocate(&mut self, key: WorkerKey, attempt: &Attempt, needs: &Needs) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let mut allocations: Vec<_> = worker.allocations().filter(|(it, _)| it != attempt).cloned().collect();
        if needs.is_large() {
            allocations.push((attempt.clone(), needs.clone()));
        }
        if let Some(native) = worker.native_mut() {
            native.allocations = allocations;
        }
        self.mark_dirty(key);
    }

    /// Sends an attempt's raised limits to its worker, and allocates the extra memory if it is free. Returns whether
    /// the limits were applied in full. Calling it again is harmless. A guest gets extra memory only from the resources
    /// that `lendable` returns, so that it cannot take what is reserved for a local job.
    pub fn raise_limits(
        &mut self,
        id: &ServerId,
        limits: &AttemptLimits,
        lendable: impl Fn(&FarmWorker) -> FreeResources<'_>,
    ) -> bool {
        let Some(worker) = self.get(id).filter(|worker| worker.resources().is_some_and(|resources| resources.raises))
        else {
            return false;
        };
        let Some((link, running)) = worker.link.zip(worker.running.get(&limits.attempt)) else { return false };
        let free = if running.is_guest { lendable(worker) } else { worker.free_resources() };
        let key = worker.key;
        let mut needs = worker.needs_of(&limits.attempt);
        if let Some((old, new)) = needs.memory().zip(limits.memory)
            && (1..=free.memory()).contains(&new.saturating_sub(old))
        {
            needs = needs.with_memory(new);
            self.allocate(key, &limits.attempt, &needs);
        }
        let has_memory = needs.memory().unwrap_or(u64::MAX) >= limits.memory.unwrap_or(u64::MAX);
        let raised =
            AttemptNeeds { timeout: Some(limits.timeout), needs, ..AttemptNeeds::plain(limits.attempt.clone()) };
        self.out.send(link, Message::plain(Body::JobNeeds(Box::new(raised))));
        has_memory
    }

    /// Sends an assignment to a native worker, preceded by the job's needs.
    pub(super) fn send_job(&mut self, key: WorkerKey, link: LinkId, order: Arc<JobOrder>) {
        if let Some(message) = self.workers.get(&key).and_then(|worker| worker.needs_message(&order.attempt)) {
            self.out.send(link, message);
        }
        self.out.send(link, Message::plain(Body::Job(order)));
    }

    /// Revokes a worker's unsent assignments, which it may no longer be able to run because its resources have changed.
    pub(super) fn on_resources_changed(&mut self, key: WorkerKey) {
        self.changed = true;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let unsent = worker.running.iter().filter(|(_, running)| running.gate.is_some());
        for attempt in unsent.map(|(attempt, _)| attempt.clone()).collect::<Vec<_>>() {
            worker.running.remove(&attempt);
            let reason = format!("the resources or version of worker {} changed before it received the job", worker.id);
            self.out.notice(FarmNotice::preempted(attempt, worker.id.clone(), reason));
        }
    }

    /// The resources that a worker has reported in addition to its slots.
    pub fn resources_of(&self, worker: &ServerId) -> Option<&mutirao_wire::needs::WorkerResources> {
        self.workers.get(&self.key_of(worker)?)?.resources()
    }
}
