//! Validates and tracks jobs that save their progress (`CHECKPOINT`) or need time to stop (`STOP_WITHIN_MS`). The event
//! loop stores the checkpoints themselves.

use std::time::Duration;

use mutirao_conventions::time_limits::max_stop_time;
use mutirao_state_machine::JobNumber;
use mutirao_wire::command::CommandSummary;
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobId, JobOptions, JobTask, MAX_JSON_BYTES, ServiceName, Submit};

use super::job::Job;
use super::state_machine::{Queue, refusal};

/// The longest `PARAMS` that leave space in an assignment for the checkpoint options and the transfer tokens of two
/// masters.
const MAX_PARAMS_BYTES: usize = MAX_JSON_BYTES - 4096;

impl Job {
    /// Whether the job was submitted with `CHECKPOINT`.
    #[inline]
    pub fn has_checkpoint(&self) -> bool {
        self.options().is_some_and(|options| options.checkpoint.is_some())
    }

    /// How long the job's command may take to stop, given `CHECKPOINT` and `STOP_WITHIN_MS`.
    #[inline]
    pub(super) fn time_to_stop(&self) -> Duration {
        let after_term = self.options().and_then(JobOptions::stop_grace_period);
        after_term.map_or(Duration::ZERO, |time| max_stop_time(time, self.has_checkpoint()))
    }
}

impl Queue {
    /// Whether a job was submitted with `CHECKPOINT`.
    pub fn has_checkpoint(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.has_checkpoint())
    }

    /// Records a new checkpoint of a job, and schedules it for replication.
    pub fn checkpoint_saved(&mut self, job: &JobId, digest: u32, now: Time) {
        if let Some(number) = self.number(job) {
            self.mark_for_replication(number);
            self.record_checkpoint(number, digest, now);
            self.table.change(number, |job| {
                if job.retry_history().is_some() {
                    job.retry_history_mut().outages.outage_losses = 0;
                }
                if job.is_preemptible() {
                    job.retry_history_mut().preemptions.on_checkpoint(digest, now);
                }
            });
        }
    }

    /// Schedules a checkpoint for replication that is no progress, because only files such as a log have changed.
    pub fn checkpoint_renewed(&mut self, job: &JobId) {
        if let Some(number) = self.number(job) {
            self.mark_for_replication(number);
        }
    }

    /// Validates a new job's `CHECKPOINT` and `STOP_WITHIN_MS`, and adds the file set that they imply.
    pub(super) fn prepare_checkpoint(&self, submit: &Submit, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
        if options.stop_grace_period().is_none() {
            return Ok(());
        }
        let invalid = |what: &str| {
            let detail = format!("a job with `CHECKPOINT` or `STOP_WITHIN_MS` {what}; nothing was accepted");
            refusal(JobTask::Submit, ErrorCode::BadField, detail)
        };
        if submit.service.as_str() != "shell" {
            return Err(invalid("must be a command of `shell.run`"));
        }
        if submit.params.as_str().len() > MAX_PARAMS_BYTES {
            return Err(invalid(&format!("may have at most {MAX_PARAMS_BYTES} bytes of `PARAMS`")));
        }
        if options.checkpoint.is_some() && CommandSummary::of(&submit.params).specifies_dir {
            let detail = "a job with `CHECKPOINT` runs in a directory of its own; remove `dir` from `PARAMS`";
            return Err(refusal(JobTask::Submit, ErrorCode::BadField, detail));
        }
        options.files = options.files.take().or_else(|| ServiceName::new(format!("_{}", self.id(self.next_number))));
        Ok(())
    }
}
