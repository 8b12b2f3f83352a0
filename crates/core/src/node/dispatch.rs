//! Runs the scheduler after each input, and gives it what it needs from the rest of the node: which jobs have clients
//! watching their output, and which slots other masters offer.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use mutirao_queue::queue::Queue;
use mutirao_scheduler::{OtherMasters, Scheduler};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::links::Reply;
use mutirao_wire::series::SlotReport;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, Message, ServiceName, Watch};
use mutirao_wire::{JobRef, JobTask, ServerId};

use super::readers::OutputReaders;
use super::slots::{has_lender_for, masters_offering};
use super::subjects::JobHandler;
use super::waiters::Waiters;

/// Tracks whether jobs need assigning, and which results still have to be acknowledged to workers.
#[derive(Debug, Default)]
pub(super) struct DispatchState {
    /// Whether a job may have become ready since jobs were last assigned.
    pub(super) may_assign: bool,
    /// Attempts whose results are not on disk yet. Each is acknowledged to its worker after the write.
    pub(super) unacknowledged: BTreeMap<JobNumber, Vec<Attempt>>,
    /// The BURY requests for successors. Each is handled once it is known whether its job has started.
    pub(super) deferred_buries: Vec<(JobNumber, Reply)>,
}

/// Returns a function that tells whether any client wants a job's output streamed while the job runs.
fn watch(waiters: &Waiters, readers: &OutputReaders) -> impl Fn(JobNumber) -> Watch {
    |job| if waiters.is_watched(job) || readers.buffers.contains(job) { Watch::Bytes } else { Watch::No }
}

impl JobHandler<'_> {
    /// Assigns waiting jobs, first to this master's workers and then to borrowed slots.
    #[inline]
    pub(super) fn schedule(&mut self, now: Time) {
        let is_due = |(job, _): &mut (JobNumber, _)| self.own.stopped || self.queue.successor_on(*job).is_none();
        for (job, reply) in Vec::from_iter(self.assignments.deferred_buries.extract_if(.., is_due)) {
            self.change_job(reply, JobTask::Bury, &JobRef::Id(self.queue.id(job)), now);
        }
        self.fill_slots(now);
        // Review failures only once the free slots are filled, so that a worker between jobs does not appear idle.
        if self.scheduler.needs_review() && !self.own.stopped {
            let has_lender = |queue: &Queue, class| has_lender_for(queue, class, self.slots.as_deref(), self.registry);
            self.scheduler.review_failures(self.queue, self.farm, &has_lender, now);
            self.assignments.may_assign = true;
            self.fill_slots(now);
        }
    }

    fn fill_slots(&mut self, now: Time) {
        let has_capacity = self.scheduler.refresh(self.queue, self.farm, now);
        if self.own.stopped {
            return;
        }
        let may_preempt = self.scheduler.may_preempt(self.queue, self.slots.as_deref());
        if std::mem::take(&mut self.assignments.may_assign) || has_capacity || may_preempt {
            self.dispatch(now);
        }
        if let Some(slots) = self.slots.as_deref_mut() {
            self.scheduler.fill_borrowed_slots((self.queue, self.farm), slots, &watch(self.waiters, self.readers), now);
        }
        self.scheduler.sync(self.queue);
        let others = OtherMasters { is_retiring: self.is_retiring(), slots: self.slots.as_deref_mut(), rank: None };
        self.scheduler.send_ahead((self.queue, self.farm), others, &watch(self.waiters, self.readers), now);
    }

    fn is_retiring(&self) -> bool {
        self.maintenance.is_stopping() || self.drains.has_master(&self.own.identity.server_id)
    }

    /// Handles a report from one of this master's workers, which the farm has accepted.
    pub(super) fn on_slot_report(&mut self, worker: &ServerId, attempt: &Attempt, report: SlotReport, now: Time) {
        if !self.slots.as_deref_mut().is_some_and(|slots| slots.on_guest_report(worker, attempt, report, now)) {
            self.scheduler.on_slot_report(self.queue, worker, attempt, report, now);
        }
        self.assignments.may_assign = true;
    }

    fn dispatch(&mut self, now: Time) {
        let is_retiring = self.is_retiring();
        let masters = if self.queue.runs_preemptible_jobs() { self.registry.masters() } else { Vec::new() };
        let earlier = masters.iter().filter(|master| master.presence.server_id < self.own.identity.server_id);
        let rank = (!masters.is_empty()).then(|| earlier.count());
        let others = OtherMasters { slots: self.slots.as_deref_mut(), is_retiring, rank };
        let watch = watch(self.waiters, self.readers);
        let mut send = |link, order| self.outbox.send(link, Message::plain(Body::Job(order)));
        if let Some(until) = self.scheduler.dispatch((self.queue, self.farm), others, &watch, &mut send, now) {
            self.locality_timer.due = Some(until);
            self.assignments.may_assign = true;
            return;
        }
        let is_elsewhere = |service: &ServiceName| {
            let is_lent = self.loans.iter().any(|loans| loans.borrowers_of(service).next().is_some());
            is_lent || !masters_offering(self.registry, service).is_empty()
        };
        Scheduler::record_waits(self.queue, self.farm, is_elsewhere, now);
        if let Some(slots) = self.slots.as_deref_mut() {
            slots.on_dispatched(self.queue.ready().waiting() > 0 || self.queue.fetches().next().is_some());
        }
    }
}
