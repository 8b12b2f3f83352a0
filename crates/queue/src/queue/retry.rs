//! Retries a finished job with different limits or inputs. The job keeps its id, its key and its position in its batch.
//!
//! The change is a [`Revision`]. It is persisted before the resulting state, and is replicated along with every state.
//! Reports from attempts that predate it are ignored. Because the job is rewritten instead of replaced, its batch and
//! the jobs that wait for it need not know.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::command::CommandSummary;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::{Time, micros};
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{
    ErrorAnswer, ErrorCode, JobOptions, JobStatus, JobTask, Needs, RetryRequest, Revision, Submit, is_shell,
};

use super::job::Job;
use super::state_machine::{Queue, refusal, wrong_state};

impl Job {
    /// The number of the first attempt of the job's current revision, or 0 if it was never revised.
    #[inline]
    pub(super) fn first_attempt(&self) -> u32 {
        self.extras.as_ref().map_or(0, |extras| extras.stored.first_attempt)
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        let options = self.options().filter(|_| self.first_attempt() > 0)?;
        Some(revision(self.first_attempt(), self.timeout(), options))
    }
}

fn revision(first_attempt: u32, timeout: Duration, options: &JobOptions) -> Revision {
    Revision { first_attempt, timeout, needs: options.needs.clone(), files: options.files.clone() }
}

impl Queue {
    /// Like [`Queue::kick`], but can change the job's options and retry cancelled jobs. On error, the queue is
    /// unchanged.
    pub fn retry(&mut self, number: JobNumber, retry: &RetryRequest, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.accepted_job(number, JobTask::Kick)?;
        let is_cancelled = match job.status() {
            Some(JobStatus::Buried | JobStatus::Nok) => false,
            Some(JobStatus::Cancelled) if retry.options.cancelled => true,
            _ => return Err(wrong_state(JobTask::Kick, job, "only a failed job can be retried")),
        };
        if !job.is_settled() {
            return Err(refusal(
                JobTask::Kick,
                ErrorCode::Busy,
                "the job's result is still being stored; try again in a moment",
            ));
        }
        let timeout = retry.options.timeout.unwrap_or(job.timeout());
        let submit = self.as_submitted(job, timeout);
        let options = retry.applied_to(job.options());
        if let Some(set) = &retry.files {
            check_files(set.as_str(), &submit)?;
        }
        if is_cancelled {
            // The job's dependencies may have been cancelled too, or have expired.
            let checked = self.batches().prepare_dependencies(&submit, &mut options.clone());
            checked.map_err(|error| ErrorAnswer { code: ErrorCode::BadField, ..error })?;
        }
        let needs = Needs::for_job(&submit, Some(&options));
        let time = TimeRequirement::for_job(submit.timeout, &submit.params, Some(&options));
        self.check_requeue_capacity(self.classes.find(&submit.service, &submit.method, Some(&options), &needs, time))?;
        let first_attempt = job.attempt.saturating_add(1);
        if !is_cancelled {
            self.record_span(number, AttemptState::Failed, now);
        }
        self.remove_from_index(number);
        self.revise(number, revision(first_attempt, timeout, &options), options.lab_only, false);
        self.requeue(number, now);
        Ok(())
    }

    pub(super) fn as_submitted(&self, job: &Job, timeout: Duration) -> Submit {
        let service = self.classes.service(job.class).clone();
        let method = self.classes.method(job.class).clone();
        // Omit a timeout that equals the master's default. The default alone, however long, does not restrict which
        // workers a job may use.
        let timeout = Some(timeout).filter(|timeout| *timeout != self.config.job_timeout);
        Submit { timeout, ..Submit::new(service, method, job.params()) }
    }

    /// Applies a revision (the changed limits or inputs of a retry) to a job that is in no index. The caller then sets
    /// and persists the job's next state. `is_open` means that the job counts as unfinished in its ready queue.
    pub(super) fn revise(&mut self, number: JobNumber, revision: Revision, lab_only: bool, is_open: bool) {
        let Some(job) = self.table.get(number) else { return };
        let before = job.class;
        let time =
            self.time_requirement(revision.timeout, &job.params(), job.extras.as_ref().map(|extras| &extras.stored));
        let was_final = matches!(job.status(), Some(JobStatus::Ok | JobStatus::Cancelled));
        let submit = self.as_submitted(job, revision.timeout);
        let mut options = job.options().cloned().unwrap_or_default();
        options.needs = revision.needs;
        options.lab_only = lab_only;
        // The job's `IDENTITY` is a fingerprint that includes the old inputs, so drop it if they change.
        options.identity.take_if(|_| options.files != revision.files);
        if options.files != revision.files
            && let Some(replaced) = std::mem::replace(&mut options.files, revision.files)
        {
            self.table
                .change(number, |job| job.extras.get_or_insert_default().replaced_files = Some(Box::new(replaced)));
        }
        let needs = Needs::for_job(&submit, Some(&options));
        let class = self.acquire_class(submit.service, submit.method, Some(&options), needs, time.after_losses(None));
        if is_open {
            self.count_open_job(class);
            self.count_closed_job(before);
        }
        let is_durable = self.is_durable();
        self.table.change(number, |job| {
            let schedule = job.schedule();
            job.class = class;
            job.timeout = micros(revision.timeout);
            let extras = job.extras.get_or_insert_default();
            if options.identity.is_some() {
                extras.stored.submitted.get_or_insert(Box::new(schedule));
            }
            extras.stored.options = options;
            extras.stored.first_attempt = revision.first_attempt;
            extras.is_revision_unstored = is_durable;
            extras.retry_history = None;
            extras.suspicion = None;
            extras.stored.cut_short = None;
        });
        self.classes.release(before, &mut self.events);
        if was_final {
            // Remove the job from its dependency gate before it joins again. It is still listed there if its final
            // state never became durable.
            self.batches_mut().notify_gates(number, false);
            self.batches_mut().join_gate(number);
        }
    }
}

/// Checks that the job would actually receive the inputs in this file set.
fn check_files(set: &str, submit: &Submit) -> Result<(), ErrorAnswer> {
    let has_dir = CommandSummary::of(&submit.params).specifies_dir;
    let detail = if is_optional(set) {
        "`FILES` begins with _, which marks a file set without inputs; name a set that has input files"
    } else if has_dir && is_shell(&submit.service, &submit.method) {
        "this job takes no new inputs, because it reads its files directly from a directory of its worker"
    } else {
        return Ok(());
    };
    Err(refusal(JobTask::Kick, ErrorCode::BadField, detail))
}
