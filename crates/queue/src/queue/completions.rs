//! Passes finished jobs to the history. Their details are copied immediately, because the queue may remove a job while
//! handling the same input.

use mutirao_state_machine::JobNumber;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use super::job::{Job, JobState};
use super::job_classes::JobClasses;
use super::state_machine::Queue;
use crate::history::{History, RecordPayload, one_line_text};

/// A finished job's worker, history payload and failure reason.
type PendingCompletion = (Option<ServerId>, RecordPayload, Box<str>);

/// The finished jobs that are not yet in the history. `None` if there is no history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CompletionBuffer(Option<Vec<PendingCompletion>>);

impl CompletionBuffer {
    pub(super) fn has_history(&self) -> bool {
        self.0.is_some()
    }

    /// Buffers a job if it has finished and has not been reported yet.
    #[inline]
    pub(super) fn record(&mut self, number: JobNumber, job: &Job, classes: &JobClasses) {
        let (Some(completions), JobState::Ended(end), true) = (&mut self.0, &job.state, job.is_unreported) else {
            return;
        };
        let service = classes.service(job.class).clone();
        let method = classes.method(job.class).clone();
        let took_ms = job.since.since(job.accepted).as_millis() as u64;
        let owner = job.owner().map(Box::from);
        let payload =
            RecordPayload::Job { number, status: end.status, service, method, attempt: job.attempt, took_ms, owner };
        completions.push((
            end.worker.clone(),
            payload,
            job.failure_reason.as_deref().map(one_line_text).unwrap_or_default(),
        ));
    }
}

impl Queue {
    /// Adds the jobs that have finished since the last call to the history. Buffering starts with the first call.
    #[inline]
    pub fn flush_completions(&mut self, history: &mut History, now: Time) {
        for (worker, payload, why) in self.completions.0.get_or_insert_default().drain(..) {
            history.add(worker, payload, why, now);
        }
    }
}
