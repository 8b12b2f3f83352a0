//! The state changes that a user requests for one job: cancelling it, burying it (setting it aside as failed) and
//! putting it back in the queue.
//!
//! A request that does not suit the job's state returns an [`ErrorAnswer`] and changes nothing.

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobStatus, JobTask};

use super::job::{FinalState, Job, JobState, truncate_reason};
use super::job_classes::JobClassId;
use super::ready_queues::MAX_READY_QUEUES;
use super::signed_time::SignedTime;
use super::state_machine::{Queue, refusal, wrong_state};

impl Queue {
    /// Cancels a job. Finished jobs are left unchanged, except for buried ones. The node answers once the change is
    /// durable.
    pub fn cancel(&mut self, number: JobNumber, now: Time) -> Result<(), ErrorAnswer> {
        self.cancel_by(number, "somebody", now)
    }

    /// Like [`Queue::cancel`], but names `user` in the job's reason.
    pub fn cancel_by(&mut self, number: JobNumber, user: &str, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.accepted_job(number, JobTask::Cancel)?;
        let status = job.status();
        if status.is_some_and(JobStatus::is_ended) && status != Some(JobStatus::Buried) {
            return Ok(());
        }
        let attempt = job.attempt;
        let status = JobStatus::Cancelled;
        let why = Some((Cause::Other, format!("{user} cancelled it").into()));
        self.end(number, FinalState::new(status, None, None), attempt, why, Some("the job was cancelled"), now);
        Ok(())
    }

    /// Buries a job until it is retried. Only possible for jobs that are QUEUED, DELAYED or NOK.
    pub fn bury(&mut self, number: JobNumber, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.accepted_job(number, JobTask::Bury)?;
        let attempt = job.attempt;
        let status = JobStatus::Buried;
        let (worker, result, before) = match &job.state {
            JobState::Queued | JobState::Delayed => (None, None, job.failure_reason.clone()),
            JobState::Ended(end) if end.status == JobStatus::Nok => {
                (end.worker.clone(), end.result.clone(), job.failure_reason.clone())
            }
            _ => {
                return Err(wrong_state(
                    JobTask::Bury,
                    job,
                    "only a waiting or failed job can be set aside, and only once",
                ));
            }
        };
        let reason = match before {
            Some(before) => truncate_reason(format!("somebody buried it; before that: {before}")),
            None => "somebody buried it".into(),
        };
        self.record_span(number, AttemptState::Failed, now);
        self.end(
            number,
            FinalState::new(status, worker, result),
            attempt,
            Some((Cause::BuriedOnRequest, reason)),
            None,
            now,
        );
        Ok(())
    }

    /// Requeues a BURIED or NOK job with its remaining attempts, or with a fresh set if none are left.
    pub fn kick(&mut self, number: JobNumber, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.accepted_job(number, JobTask::Kick)?;
        if !matches!(job.status(), Some(JobStatus::Buried | JobStatus::Nok)) {
            return Err(wrong_state(JobTask::Kick, job, "only a failed job can be retried"));
        }
        self.check_requeue_capacity(Some(job.class))?;
        self.record_span(number, AttemptState::Failed, now);
        self.remove_from_index(number);
        self.requeue(number, now);
        Ok(())
    }

    /// Checks that the queue has capacity for a retried job. `class` is the job's future class, if that already exists.
    pub(super) fn check_requeue_capacity(&self, class: Option<JobClassId>) -> Result<(), ErrorAnswer> {
        let full = |detail: String| Err(refusal(JobTask::Kick, ErrorCode::QueueFull, detail));
        if self.table.unfinished() >= self.config.max_jobs {
            return full(format!(
                "the queue is full: {} jobs are waiting or running, as many as --max-jobs allows; retry \
                 when some have finished",
                self.config.max_jobs
            ));
        }
        if !self.ready_queues.has_capacity(class) {
            return full(format!(
                "the queue is full: jobs of {MAX_READY_QUEUES} methods are waiting or running, which is \
                 the limit; retry when some have finished"
            ));
        }
        Ok(())
    }

    /// Requeues a finished job, which must already have been removed from its index.
    pub(super) fn requeue(&mut self, number: JobNumber, now: Time) {
        self.report_superseded_end(number);
        let Some(job) = self.table.get(number) else { return };
        let class = job.class.workload().class(PlacementScope::Anywhere);
        self.events.on_job_added(&self.classes, class, now);
        self.count_open_job(class);
        self.table.change(number, |job| {
            job.class = class;
            job.state = JobState::Queued;
            job.since = SignedTime::at(now);
            job.is_unreported = false;
            job.resumable = false;
            job.failure_reason = None;
            // Skip an attempt number, without counting it. Replication keeps the state with the higher attempt number,
            // so the old final state would otherwise win over this one.
            if job.is_replicated() {
                job.mark_uncounted(job.attempt.saturating_add(1));
            }
        });
        self.add_to_index(number);
        self.save(number, now);
    }

    /// Looks up the job for a user's request. Fails if it is unknown or still being accepted.
    pub(super) fn accepted_job(&self, number: JobNumber, task: JobTask) -> Result<&Job, ErrorAnswer> {
        let Some(job) = self.table.get(number) else {
            return Err(refusal(task, ErrorCode::NotFound, "this master has no such job"));
        };
        if job.state == JobState::Accepting {
            let error = refusal(task, ErrorCode::WrongState, "the job is still being accepted; try again in a moment");
            return Err(ErrorAnswer { retry: true, ..error });
        }
        Ok(job)
    }
}
