//! What the queue does for jobs with `CHECKPOINT` or `STOP_WITHIN_MS`. The event loop stores the checkpoints.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::checkpoint::time_to_stop;
use mutirao_wire::command::Summary;
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobId, JobOptions, JobTask, MAX_JSON_BYTES, ServiceName, Submit};

use super::job::Job;
use super::state_machine::{Queue, refusal};

/// The longest `PARAMS` that leave room in an order for these options, and for the passes of two masters.
const MAX_PARAMS: usize = MAX_JSON_BYTES - 4096;

impl Job {
    /// Whether it was submitted with `CHECKPOINT`.
    #[inline]
    pub(super) fn has_checkpoint(&self) -> bool {
        self.options().is_some_and(|options| options.checkpoint.is_some())
    }

    /// How long its command may take to stop because of these options.
    #[inline]
    pub(super) fn time_to_stop(&self) -> Duration {
        let after_term = self.options().and_then(JobOptions::time_after_term);
        after_term.map_or(Duration::ZERO, |time| time_to_stop(time, self.has_checkpoint()))
    }
}

impl Queue {
    /// Whether a job was submitted with `CHECKPOINT`.
    pub fn has_checkpoint(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.has_checkpoint())
    }

    /// A job has a new checkpoint, which the master with its copy must get too.
    pub fn checkpoint_saved(&mut self, job: &JobId, digest: u32, now: Time) {
        if let Some(number) = self.number(job) {
            self.note_change(number);
            self.note_checkpoint(number, digest, now);
            self.table.change(number, |job| {
                if job.setbacks().is_some() {
                    job.setbacks_mut().absences.excused = 0;
                }
            });
        }
    }

    /// Checks these options of a new job, and gives it the need and the set of files that they take.
    pub(super) fn prepare_checkpoint(&self, submit: &Submit, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
        if options.time_after_term().is_none() {
            return Ok(());
        }
        let wrong = |what: &str| {
            let detail = format!("a job with `CHECKPOINT` or `STOP_WITHIN_MS` {what}; nothing was accepted");
            refusal(JobTask::Submit, ErrorCode::BadField, detail)
        };
        if submit.service.as_str() != "shell" {
            return Err(wrong("must be a command of `shell.run`"));
        }
        if submit.params.as_str().len() > MAX_PARAMS {
            return Err(wrong(&format!("has at most {MAX_PARAMS} bytes of `PARAMS`")));
        }
        if options.checkpoint.is_some() && Summary::of(&submit.params).states_dir {
            let detail = "a job with `CHECKPOINT` runs in a directory of its own; expected no `dir` in `PARAMS`";
            return Err(refusal(JobTask::Submit, ErrorCode::BadField, detail));
        }
        options.needs = options.needs.with_checkpoints().ok_or_else(|| wrong("has at most 7 names in `NEEDS`"))?;
        options.files = options.files.take().or_else(|| ServiceName::new(format!("_{}", self.id(self.next))));
        Ok(())
    }
}
