//! The queue as the scheduler sees it: read-only views of jobs, job classes and ready queues, and a log of the changes
//! that concern the scheduler's own state. The scheduler cannot access any field of the queue or of a job.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobStatus, ServerId};

use super::job::{Job, JobState};
use super::job_classes::{JobClassId, JobClasses, WorkloadId};
use super::ready_queues::{ReadyQueues, key};
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// A change in the queue that the scheduler must learn of before its next decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SchedulingEvent {
    /// A workload was created. Its id may have belonged to another one before.
    Created { workload: WorkloadId, has_batch: bool, is_command: bool },
    /// A workload was removed with its last job. `is_last`: the queue is empty now.
    Removed { workload: WorkloadId, is_last: bool },
    /// A job was submitted or manually retried, so the workload now has this many `unfinished` jobs. If the workload's
    /// jobs are not commands, this is reported only when `unfinished` is 1.
    JobAdded { workload: WorkloadId, unfinished: u64, at: Time },
    /// A workload without unfinished jobs got one, for whatever reason.
    Reopened(WorkloadId),
    /// A job of this workload was queued with a restricted placement scope, or its scope changed.
    Restricted(WorkloadId),
    /// A speculative attempt ended, so its slot is free.
    SpeculationEnded,
}

/// The events that the scheduler has not taken yet, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SchedulingEvents(VecDeque<SchedulingEvent>);

impl SchedulingEvents {
    #[inline]
    pub(super) fn push(&mut self, event: SchedulingEvent) {
        self.0.push_back(event);
    }

    /// Logs a new or manually retried job. Call it before the job is counted as unfinished.
    #[inline]
    pub(super) fn on_job_added(&mut self, classes: &JobClasses, class: JobClassId, at: Time) {
        let workload = class.workload();
        let unfinished = classes.unfinished(workload) + 1;
        if unfinished > 1 && !classes.is_command(class) {
            return;
        }
        // Merge consecutive events of one workload. The scheduler needs only the first job and the highest count, so
        // retrying a million jobs logs just two events.
        match self.0.back_mut() {
            Some(SchedulingEvent::JobAdded { workload: last, unfinished: peak, .. })
                if *last == workload && (2..unfinished).contains(peak) =>
            {
                *peak = unfinished
            }
            _ => self.push(SchedulingEvent::JobAdded { workload, unfinished, at }),
        }
    }
}

impl Job {
    pub fn class(&self) -> JobClassId {
        self.class
    }

    pub fn priority(&self) -> u8 {
        self.priority
    }

    /// When the job started waiting, backdated by its priority. Earlier means more urgent.
    pub fn urgency(&self) -> SignedTime {
        key(self.priority.into(), self.since)
    }

    /// The number of attempts that the job was submitted with.
    pub fn max_attempts(&self) -> u32 {
        self.attempts
    }

    /// How many more attempts may start.
    pub fn attempts_left(&self) -> u32 {
        self.attempt_limit().saturating_sub(self.attempt)
    }

    /// Whether the job is suspected of having crashed its last worker.
    pub fn has_lost_worker(&self) -> bool {
        self.worker_losses > 0
    }

    /// The time since the job was accepted.
    pub fn age(&self, now: Time) -> Duration {
        SignedTime::at(now).since(self.accepted)
    }

    /// The running attempt's worker, and how long it has had the job, even if the assignment has not been sent yet.
    pub fn assigned(&self, now: Time) -> Option<(&ServerId, Duration)> {
        let JobState::Running(run) = &self.state else { return None };
        Some((&run.worker, SignedTime::at(now).since(run.started)))
    }

    /// The duration of the running or final attempt. Zero if there is none.
    #[inline]
    pub fn run_time(&self, now: Time) -> Duration {
        self.last_run(SignedTime::at(now)).map(|(_, took)| took).unwrap_or_default()
    }
}

impl Queue {
    #[inline]
    pub fn job(&self, number: JobNumber) -> Option<&Job> {
        self.table.get(number)
    }

    /// The job of an attempt and its worker, if that attempt is running.
    pub fn job_running(&self, attempt: &Attempt) -> Option<(JobNumber, &Job, &ServerId)> {
        let number = self.number(&attempt.job_id)?;
        let job = self.table.get(number)?;
        let (nth, worker) = job.running()?;
        (nth == attempt.attempt).then_some((number, job, worker))
    }

    /// The jobs that hold a slot.
    pub fn running_jobs(&self) -> impl Iterator<Item = (JobNumber, &Job)> {
        self.table.iter_after(None, Some(JobStatus::Running))
    }

    pub fn classes(&self) -> &JobClasses {
        &self.classes
    }

    pub fn ready(&self) -> &ReadyQueues {
        &self.ready_queues
    }

    /// Takes the oldest event that the scheduler has not seen.
    #[inline]
    pub fn poll_scheduling_event(&mut self) -> Option<SchedulingEvent> {
        self.events.0.pop_front()
    }
}
