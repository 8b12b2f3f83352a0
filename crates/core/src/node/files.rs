//! Tracks the state of jobs' input and output files, such as which file sets are in use. The event loop stores and
//! transfers the files themselves.

use std::time::Duration;

use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ErrorAnswer, ErrorCode, JobOptions, ServiceName, Submit};

use super::subjects::JobHandler;

/// How long `doctor` reports a full disk after the last job that had to wait for space. Such jobs retry at shorter
/// intervals, which keeps the report current.
const DISK_FULL_TTL: Duration = Duration::from_secs(5);

/// An event concerning an attempt's files, reported by the event loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileEvent {
    /// The attempt's outputs are being uploaded.
    Uploading,
    /// The attempt is waiting for disk space on this master.
    AwaitsSpace,
    /// The worker wants to prefetch the inputs of its next job. After passing this event, get that job from
    /// [`super::CoreView::promised_after`].
    WantsPrefetch,
    /// The attempt is waiting for an earlier attempt to save its checkpoint.
    AwaitsCheckpoint,
    /// The attempt has saved a checkpoint with this digest.
    SavedCheckpoint(u32),
    /// The attempt has saved a checkpoint with newer files, but with the same state as before.
    RenewedCheckpoint,
    /// The inputs arrived late, so the worker asks whether it should still start the attempt. After passing this event,
    /// get the answer from [`super::CoreView::is_running`].
    RequestsStart,
    /// The worker asks which files the attempt gets from its dependencies. After passing this event, see
    /// [`super::CoreView::refused_inputs`].
    RequestsInputs,
    /// A user asks whether the job ran with the current outputs of its dependencies. After passing this event, get the
    /// answer from [`super::CoreView::inspected`].
    Inspected,
    /// The job succeeded, but its outputs are no longer stored.
    Lost,
    /// The job has finished, and a client has downloaded its outputs.
    Fetched,
    /// The job has ended, and a client has reported that it has saved all its files.
    Saved,
    /// The job's [evictable](super::CoreView::evictable) result is being deleted to free disk space.
    Evicted,
    /// The worker has downloaded or uploaded this many bytes in one large transfer.
    Transferred { is_upload: bool, bytes: u64, took: Duration },
}

/// Pending file operations for the event loop, and what it has reported about files.
#[derive(Clone, Debug, Default)]
pub(super) struct FileState {
    /// File sets to delete, unless they are still in use by then.
    pub(super) released: Vec<ServiceName>,
    /// File sets whose complete files must be copied to another master. [`super::Node::on_files_pushed`] reports the
    /// result.
    pub(super) pushes: Vec<mutirao_state_machine::FilePush>,
    /// On a worker: the jobs whose inputs should be fetched in advance.
    pub(super) prefetches: Vec<mutirao_wire::JobOrder>,
    pub(super) inspected: Option<(u64, bool)>,
    pub(super) refused_inputs: Option<String>,
    /// This master's disk is reported as full until this time.
    full_until: Time,
}

/// Whether jobs of this service can have files, which requires that only native workers run it.
pub(super) fn supports_files(service: &ServiceName) -> bool {
    !matches!(service.as_str(), "query" | SUM_RANGE)
}

/// The error for a job that has files but may run on third-party workers, which would ignore them. `None` for any other
/// job.
pub(super) fn refusal(submit: &Submit, options: &JobOptions) -> Option<ErrorAnswer> {
    options.files.as_ref().filter(|set| !is_optional(set.as_str()) && !supports_files(&submit.service))?;
    Some(ErrorAnswer::new(
        "SUBMIT",
        ErrorCode::BadField,
        format!("the service `{}` does not accept files", submit.service),
    ))
}

impl JobHandler<'_> {
    pub(super) fn on_file_event(&mut self, attempt: &Attempt, event: FileEvent, now: Time) {
        match event {
            FileEvent::WantsPrefetch => return self.scheduler.promise_next(self.queue, self.farm, attempt, now),
            FileEvent::Transferred { is_upload, bytes, took } => {
                if is_upload {
                    self.scheduler.on_outputs_uploaded(self.queue, attempt, bytes, took, now);
                }
                return self.scheduler.locality.record_transfer(is_upload, bytes, took);
            }
            FileEvent::RequestsStart => {
                self.scheduler.on_installed(self.queue, attempt);
                return self.queue.on_fetched(attempt);
            }
            FileEvent::RequestsInputs => {
                self.queue.on_inputs_requested(&attempt.job_id, now);
                self.files.refused_inputs = self.queue.why_inputs_are_outdated(&attempt.job_id, now);
                return;
            }
            FileEvent::Inspected => {
                self.files.inspected = self.queue.batches_mut().compare_outputs(&attempt.job_id, now);
                return;
            }
            FileEvent::Lost => return self.queue.batches_mut().mark_outputs_lost(&attempt.job_id),
            FileEvent::Evicted => return self.queue.evict(&attempt.job_id, now),
            FileEvent::Fetched => {
                let Some(number) = self.queue.number(&attempt.job_id) else { return };
                return self.queue.mark_fetched(number, now);
            }
            FileEvent::Saved => {
                let Some(number) = self.queue.number(&attempt.job_id) else { return };
                return self.queue.mark_saved(number, now);
            }
            FileEvent::AwaitsSpace => self.files.full_until = now + DISK_FULL_TTL,
            FileEvent::AwaitsCheckpoint => {
                // Mark the files as fetched, so that the job is not reassigned to another worker, which would have to
                // wait for the checkpoint too.
                self.queue.on_fetched(attempt);
                return self.queue.on_assignment_sent(attempt, now);
            }
            FileEvent::SavedCheckpoint(digest) => return self.queue.checkpoint_saved(&attempt.job_id, digest, now),
            FileEvent::RenewedCheckpoint => return self.queue.checkpoint_renewed(&attempt.job_id),
            FileEvent::Uploading => self.slots.iter_mut().for_each(|slots| slots.keep_lender_links_open(now)),
        }
        self.queue.extend_deadline(attempt, now);
    }
}

impl FileState {
    /// Whether jobs are waiting for disk space on this master.
    pub(super) fn awaits_space(&self, now: Time) -> bool {
        now < self.full_until
    }
}
