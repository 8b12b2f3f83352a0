//! Stops running jobs so that others can start, and records what that has cost them. The scheduler decides which job is
//! preempted, and a user can requeue one by hand. Neither counts as an attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ErrorAnswer, JobTask, JobView, ServerId};

use super::QueueNotice;
use super::job::{Job, JobState};
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, MAX_HANDED_BACK, Queue, wrong_state};

/// A job with this many uncounted attempts is no longer preempted, because their count saturates at 255.
const MAX_UNCOUNTED: u8 = 200;

/// The time that a preempted job is given to upload its checkpoint, before its successor's time limit begins.
const UPLOAD_TIME: Duration = Duration::from_secs(600);

/// The workers on which a preempted job may still be stopping, and until when.
pub(super) type StoppingWorkers = BTreeMap<ServerId, Time>;

/// What a job has saved, and how often it was preempted. Not persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PreemptionHistory {
    /// How often the job was preempted.
    pub count: u32,
    /// How many of these preemptions came after its latest new checkpoint.
    pub since_checkpoint: u32,
    /// The digest of the latest checkpoint, and when it arrived.
    checkpoint: Option<(u32, Time)>,
    /// How long the job may have to wait on its worker for the jobs that were preempted for it.
    pub(super) start_delay: Duration,
}

impl PreemptionHistory {
    pub(super) fn on_checkpoint(&mut self, digest: u32, now: Time) {
        if self.checkpoint.is_none_or(|(last, _)| last != digest) {
            self.checkpoint = Some((digest, now));
            self.since_checkpoint = 0;
        }
    }
}

impl Job {
    /// Whether the job has opted in to preemption, and a preemption would cost it no attempt.
    #[inline]
    pub fn is_preemptible(&self) -> bool {
        self.options().is_some_and(|options| options.preemptible) && self.uncounted < MAX_UNCOUNTED
    }

    /// Whether the job was handed back or lost so often that further such attempts count. Preemptions are not its fault.
    pub(super) fn has_spent_free_attempts(&self) -> bool {
        self.uncounted == u8::MAX
            || u32::from(self.uncounted).saturating_sub(self.preemptions().count) >= u32::from(MAX_HANDED_BACK)
    }

    #[inline]
    pub fn preemptions(&self) -> PreemptionHistory {
        self.retry_history().map(|history| history.preemptions).unwrap_or_default()
    }

    /// How long the running attempt has worked since it started or last saved a new checkpoint.
    pub fn unsaved_time(&self, now: Time) -> Duration {
        let since_saved = self.preemptions().checkpoint.map_or(Duration::MAX, |(_, at)| now.since(at));
        self.run_time(now).min(since_saved)
    }

    /// The time since a waiting or running job was submitted, or last became ready after a delay or a failure.
    pub fn ready_for(&self, now: Time) -> Duration {
        SignedTime::at(now).since(self.since)
    }
}

impl Queue {
    /// Whether any running job has opted in to preemption.
    #[inline]
    pub fn runs_preemptible_jobs(&self) -> bool {
        self.table.subtotals.preemptible > 0
    }

    /// Extends the time for which this master waits for a job that is about to start beside preempted ones. Its worker
    /// may start it, and its time limit, only once they have stopped.
    #[inline]
    pub(super) fn allow_time_to_stop(&mut self, number: JobNumber, worker: &ServerId, now: Time) {
        if self.stopping.is_empty() {
            return;
        }
        self.stopping.retain(|_, until| now < *until);
        if let Some(&until) = self.stopping.get(worker) {
            self.update_history(number, |history| history.preemptions.start_delay = until.since(now));
        }
    }

    /// Stops a job's running attempt, and requeues the job in its old position. Returns the attempt, or `None` if the
    /// job is not running.
    pub fn preempt(&mut self, number: JobNumber, reason: String, now: Time) -> Option<Attempt> {
        let (nth, worker) = self.running_attempt(number)?;
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let worker = worker.clone();
        let stopped_by = now + self.job(number)?.time_to_stop() + UPLOAD_TIME;
        let until = self.stopping.entry(worker.clone()).or_insert(stopped_by);
        *until = stopped_by.max(*until);
        self.out.notice(QueueNotice::Preempted { attempt: attempt.clone(), worker, reason: reason.clone() });
        self.fail(number, nth, AttemptFailure::Preempted, reason, now);
        self.update_history(number, |history| {
            history.preemptions.count += 1;
            history.preemptions.since_checkpoint += 1;
        });
        Some(attempt)
    }

    /// Preempts a job at a user's request. It goes to the end of its queue, or it would simply take its slot again.
    pub fn requeue_running(&mut self, number: JobNumber, now: Time) -> Result<JobView, ErrorAnswer> {
        let job = self.accepted_job(number, JobTask::Kick)?;
        let not_running = wrong_state(JobTask::Kick, job, "only a running job can be requeued");
        if !matches!(job.state, JobState::Running(_)) {
            return Err(not_running);
        }
        self.table.change(number, |job| job.since = SignedTime::at(now));
        self.preempt(number, "it was requeued on request; the attempt is not counted".to_owned(), now);
        self.report().shown_view(number, now, false).ok_or(not_running)
    }
}
