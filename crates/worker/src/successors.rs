//! Keeps the jobs that the master has sent ahead, and starts each one when an attempt of its series succeeds. See
//! [`mutirao_wire::series`].
//!
//! A waiting successor is not held: it reserves nothing, is not listed in ALIVE, and is forgotten with its link. It is
//! admitted like any other job when it starts, so it cannot overcommit the worker.

use std::collections::{BTreeMap, VecDeque};

use mutirao_state_machine::{LinkId, RunId};
use mutirao_wire::needs::AttemptNeeds;
use mutirao_wire::series::{MAX_DEPTH, SeriesStep, SlotReport};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder};

use super::WorkerNotice;
use super::jobs::AcceptResult;
use super::phases::WorkerMachine;

/// The series of the master on one link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Successors {
    /// Oldest first, each with the announcement that has its series.
    waiting: VecDeque<(Box<AttemptNeeds>, JobOrder)>,
    /// The series of each run that can pass its slot on.
    members: BTreeMap<RunId, u64>,
}

impl Successors {
    /// Forgets an attempt that its master has stopped, if it is still waiting.
    pub(super) fn forget(&mut self, attempt: &Attempt) {
        self.waiting.retain(|(_, order)| order.attempt != *attempt);
    }
}

impl WorkerMachine {
    pub(super) fn report_slot(&mut self, attempt: Attempt, report: SlotReport) {
        self.progress(Box::new(report.about(attempt)));
    }

    /// Handles a step that concerns an attempt which has already arrived.
    pub(super) fn on_series_step(&mut self, AttemptNeeds { attempt, series, step, .. }: AttemptNeeds) {
        if step == Some(SeriesStep::Recall) {
            self.return_successors(|it| it.attempt == attempt);
        } else if let Some((run, series)) = self.jobs.run_of(&attempt).zip(series) {
            self.successors.members.insert(run, series);
            self.report_slot(attempt, SlotReport::Joined);
        }
    }

    /// Keeps a job that has just arrived if it was announced as a successor. Returns any other job.
    pub(super) fn keep_successor(&mut self, order: JobOrder) -> Option<JobOrder> {
        let waits = |it: &mut Box<AttemptNeeds>| it.step == Some(SeriesStep::Wait) && it.attempt == order.attempt;
        let Some(announced) = self.jobs.reservations.announced.take_if(waits) else { return Some(order) };
        if self.refuses_jobs() || self.successors.waiting.len() >= (self.jobs.slots * MAX_DEPTH) as usize {
            self.report_slot(order.attempt, SlotReport::Returned);
            return None;
        }
        if order.files.is_some() {
            self.out.notice(WorkerNotice::Prefetch(Box::new(order.clone())));
        }
        self.successors.waiting.push_back((announced, order));
        None
    }

    /// Gives the slot that a run has just freed to the next successor of its series. After a failure the whole series
    /// is returned instead, because the worker may be at fault, or the batch may halt.
    pub(super) fn pass_slot_on(&mut self, run: RunId, has_succeeded: bool, now: Time) {
        let Some(series) = self.successors.members.remove(&run) else { return };
        let is_in_series = |announced: &AttemptNeeds| announced.series == Some(series);
        let link = if has_succeeded { self.native_link() } else { None };
        let next = self.successors.waiting.iter().position(|(announced, _)| is_in_series(announced));
        if !link.zip(next).is_some_and(|(link, at)| self.start_successor(link, at, series, now)) {
            self.return_successors(is_in_series);
        }
    }

    /// Starts or returns the successor at this position. Returns whether it has started.
    fn start_successor(&mut self, link: LinkId, at: usize, series: u64, now: Time) -> bool {
        let Some((announced, order)) = self.successors.waiting.remove(at) else { return false };
        let attempt = order.attempt.clone();
        // The announcement of another job may have arrived without its job yet.
        let pending = self.jobs.reservations.announced.replace(announced);
        let accepted = self.accept_job(link, order, now);
        self.jobs.reservations.announced = pending;
        let (Some(run), AcceptResult::Start(_) | AcceptResult::Reserved) = (self.jobs.run_of(&attempt), &accepted)
        else {
            self.report_slot(attempt, SlotReport::Returned);
            return false;
        };
        self.successors.members.insert(run, series);
        self.report_slot(attempt.clone(), SlotReport::Started);
        self.on_job_accepted(link, &attempt, accepted, now);
        true
    }

    /// Returns the matching successors to the master.
    pub(super) fn return_successors(&mut self, matches: impl Fn(&AttemptNeeds) -> bool) {
        while let Some(at) = self.successors.waiting.iter().position(|(announced, _)| matches(announced))
            && let Some((_, order)) = self.successors.waiting.remove(at)
        {
            self.report_slot(order.attempt, SlotReport::Returned);
        }
    }
}
