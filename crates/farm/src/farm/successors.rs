//! Sends successors to native workers, and follows them until they start or come back. See [`mutirao_wire::series`].
//!
//! A successor takes no slot here. The worker reports its start before the end of its predecessor, so the inherited
//! slot never looks free. Each successor ends in one report or in [`FarmNotice::Lost`], unless the node stops it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use mutirao_loans::slots::GuestOrigin;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::WorkerProcessHistory;
use mutirao_wire::needs::AttemptNeeds;
use mutirao_wire::series::{MAX_DEPTH, SeriesStep, SlotReport};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, JobOrder, Message, Needs, ServerId};

use super::worker::{AssignedAttempt, FarmWorker};
use super::{Farm, FarmNotice, WorkerKey};

/// The successors that wait on a worker, oldest first.
pub(super) type Successors = VecDeque<(Attempt, AssignedAttempt, Needs)>;

/// Whose job a successor is.
#[derive(Debug)]
pub enum SuccessorOrigin<'a> {
    /// This master's, submitted by this user.
    Own(&'a str),
    Guest(GuestOrigin),
}

impl FarmWorker {
    /// Whether the worker is connected, takes jobs and supports series.
    pub fn takes_successors(&self) -> bool {
        self.resources().is_some_and(|resources| resources.series) && self.is_ready_for_jobs() && self.takes_jobs()
    }

    pub(super) fn has_successors(&self) -> bool {
        self.native().is_some_and(|native| !native.successors.is_empty())
    }

    pub(super) fn take_successor(&mut self, attempt: &Attempt) -> Option<(Attempt, AssignedAttempt, Needs)> {
        let successors = &mut self.native_mut()?.successors;
        successors.remove(successors.iter().position(|(it, ..)| it == attempt)?)
    }
}

impl Farm {
    /// Asks a worker to add a running attempt to a series, or to return a successor. Returns whether that was sent.
    pub fn send_series_step(&mut self, worker: &ServerId, attempt: &Attempt, step: SeriesStep, series: u64) -> bool {
        let Some((worker, link)) = self.get(worker).and_then(|worker| Some((worker, worker.link?))) else {
            return false;
        };
        let is_running = || worker.running.get(attempt).is_some_and(|running| running.gate.is_none());
        let applies = step == SeriesStep::Recall || worker.takes_successors() && is_running();
        if applies {
            let needs = AttemptNeeds { series: Some(series), step: Some(step), ..AttemptNeeds::plain(attempt.clone()) };
            self.out.send(link, Message::plain(Body::JobNeeds(Box::new(needs))));
        }
        applies
    }

    /// Sends a job ahead. Returns false, and sends nothing, if the worker cannot keep it.
    pub fn send_successor(
        &mut self,
        worker: &ServerId,
        (mut order, needs): (JobOrder, &Needs),
        series: u64,
        origin: SuccessorOrigin<'_>,
    ) -> bool {
        let key = self.key_of(worker);
        let Some(worker) = key.and_then(|key| self.workers.get_mut(&key)) else { return false };
        // A successor would need its predecessor's GPUs, which its master could not name in advance.
        let mut is_allowed = worker.takes_successors() && needs.gpu_count() == 0;
        let user = match &origin {
            SuccessorOrigin::Own(user) => user,
            SuccessorOrigin::Guest(origin) => origin.user.as_deref().unwrap_or_default(),
        };
        worker.exempt_from_sandbox(user, &mut order);
        let order = Arc::new(order);
        let mut assigned = AssignedAttempt::new(Some(order.clone()), self.now);
        match origin {
            SuccessorOrigin::Own(user) => assigned.user = worker.is_desktop().then(|| user.into()),
            SuccessorOrigin::Guest(origin) => {
                is_allowed &= worker.may_lend_again() && worker.admits(&origin, &order);
                assigned.mark_as_guest(origin);
            }
        }
        let announced = worker.announcement(&order.attempt, &assigned, needs.clone());
        let (Some(link), Some(native), true) = (worker.link, worker.native_mut(), is_allowed) else { return false };
        if native.successors.len() >= (native.slots * MAX_DEPTH) as usize {
            return false;
        }
        native.successors.push_back((order.attempt.clone(), assigned, needs.clone()));
        let announced = AttemptNeeds { series: Some(series), step: Some(SeriesStep::Wait), ..announced };
        self.out.send(link, Message::plain(Body::JobNeeds(Box::new(announced))));
        self.out.send(link, Message::plain(Body::Job(order)));
        true
    }

    /// Applies a report from the worker on this link. Returns that worker, unless the report is about nothing that it
    /// was given.
    pub fn on_slot_report(
        &mut self,
        link: LinkId,
        attempt: &Attempt,
        report: SlotReport,
        now: Time,
    ) -> Option<ServerId> {
        self.advance(now);
        let key = self.key_on(link)?;
        self.apply_slot_report(key, attempt, report)
    }

    fn apply_slot_report(&mut self, key: WorkerKey, attempt: &Attempt, report: SlotReport) -> Option<ServerId> {
        let worker = self.workers.get_mut(&key)?;
        let id = worker.id.clone();
        match report {
            SlotReport::Joined => _ = worker.running.get(attempt)?,
            SlotReport::Returned => _ = worker.take_successor(attempt)?,
            SlotReport::Started => {
                let (attempt, assigned, needs) = worker.take_successor(attempt)?;
                worker
                    .running
                    .get_or_insert_with(attempt.clone(), || AssignedAttempt { started: self.now, ..assigned });
                self.allocate(key, &attempt, &needs);
            }
            SlotReport::Released => self.release_slots(key, attempt)?,
        }
        Some(id)
    }

    /// Settles the successors of a worker that has a new link, on which it lists these `jobs`. It has forgotten those
    /// that it had not started.
    pub(super) fn settle_successors(
        &mut self,
        key: WorkerKey,
        jobs: &BTreeSet<Attempt>,
        process: WorkerProcessHistory,
    ) {
        let first = |farm: &Farm| Some(farm.workers.get(&key)?.native()?.successors.front()?.0.clone());
        while let Some(attempt) = first(self) {
            let report = if jobs.contains(&attempt) { SlotReport::Started } else { SlotReport::Returned };
            let Some(worker) = self.apply_slot_report(key, &attempt, report) else { return };
            self.out.notice(match (report, process) {
                (SlotReport::Started, _) | (_, WorkerProcessHistory::Same) => {
                    FarmNotice::SlotReport { worker, attempt, report }
                }
                _ => lost_successor(attempt, worker),
            });
        }
    }
}

/// The notice for a successor of which nobody knows whether it has started. It does not count as an attempt.
pub(super) fn lost_successor(attempt: Attempt, worker: ServerId) -> FarmNotice {
    let reason = format!("worker {worker} was lost before it reported the start of the job");
    FarmNotice::preempted(attempt, worker, reason)
}
