//! Queues an ended job again with other limits or inputs. It keeps its id, its key and its place in its batch.
//!
//! The change is a [`Revision`]. It is written to the disk before the state that follows from it, and travels with
//! each state to the master that has the copy. Whatever an attempt from before it reports is ignored.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::command::Summary;
use mutirao_wire::files::is_optional;
use mutirao_wire::time::{Time, micros};
use mutirao_wire::time_left::TimeNeed;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobOptions, JobStatus, JobTask, Needs, Retry, Revision, Submit, is_shell};

use super::job::Job;
use super::state_machine::{Queue, refusal, wrong_state};

impl Job {
    /// The lowest number of an attempt that has run it as it is now. 0 if it was never changed.
    #[inline]
    pub(super) fn first_attempt(&self) -> u32 {
        self.rare.as_ref().map_or(0, |rare| rare.stored.first_attempt)
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        let options = self.options().filter(|_| self.first_attempt() > 0)?;
        Some(revision(self.first_attempt(), self.timeout(), options))
    }
}

fn revision(first_attempt: u32, timeout: Duration, options: &JobOptions) -> Revision {
    Revision { first_attempt, timeout, needs: options.needs.clone(), files: options.files.clone(), tree: options.tree }
}

impl Queue {
    /// Like [`Queue::kick`], with changes, and also for a cancelled job. After an error, nothing has changed.
    pub fn retry(&mut self, number: JobNumber, retry: &Retry, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.reach(number, JobTask::Kick)?;
        let is_cancelled = match job.status() {
            Some(JobStatus::Buried | JobStatus::Nok) => false,
            Some(JobStatus::Cancelled) if retry.options.cancelled => true,
            _ => return Err(wrong_state(JobTask::Kick, job, "BURIED or NOK, or CANCELLED if that is asked for")),
        };
        if !job.is_settled() {
            return Err(refusal(JobTask::Kick, ErrorCode::Busy, "the end of the job is still being stored"));
        }
        let timeout = retry.options.timeout.unwrap_or(job.timeout());
        let submit = self.as_submitted(job, timeout);
        let options = retry.applied_to(job.options());
        if let Some(set) = &retry.files {
            check_files(set.as_str(), &submit)?;
        }
        if is_cancelled {
            // Its predecessors may be cancelled too, or forgotten.
            let checked = self.prepare_after(&submit, &mut options.clone());
            checked.map_err(|error| ErrorAnswer { code: ErrorCode::BadField, ..error })?;
        }
        let needs = Needs::of_job(&submit, Some(&options));
        let time = TimeNeed::of_job(submit.timeout, &submit.params, Some(&options));
        self.check_room_to_requeue(self.names.find(&submit.service, &submit.method, Some(&options), &needs, time))?;
        let first_attempt = job.attempt.saturating_add(1);
        if !is_cancelled {
            self.note_span(number, AttemptState::Failed, now);
        }
        self.withdraw(number);
        self.revise(number, revision(first_attempt, timeout, &options), false);
        self.requeue(number, now);
        Ok(())
    }

    pub(super) fn as_submitted(&self, job: &Job, timeout: Duration) -> Submit {
        let service = self.names.service(job.pair).clone();
        let method = self.names.method(job.pair).clone();
        // The master's default keeps a job from no worker, however long it is.
        let timeout = Some(timeout).filter(|timeout| *timeout != self.config.job_timeout);
        Submit { timeout, ..Submit::new(service, method, job.params()) }
    }

    /// Changes a job that is in no index. The caller gives it its next state, and stores that. `has_lane`: it
    /// counts as open in its lane.
    pub(super) fn revise(&mut self, number: JobNumber, revision: Revision, has_lane: bool) {
        let Some(job) = self.table.get(number) else { return };
        let before = job.pair;
        let time = self.time_need(revision.timeout, &job.params(), job.rare.as_ref().map(|rare| &rare.stored));
        let was_final = matches!(job.status(), Some(JobStatus::Ok | JobStatus::Cancelled));
        let submit = self.as_submitted(job, revision.timeout);
        let mut options = job.options().cloned().unwrap_or_default();
        options.needs = revision.needs;
        options.tree = revision.tree;
        // The identity stands for the old inputs too.
        options.identity.take_if(|_| options.files != revision.files);
        if options.files != revision.files
            && let Some(replaced) = std::mem::replace(&mut options.files, revision.files)
        {
            self.table.change(number, |job| job.rare.get_or_insert_default().replaced = Some(Box::new(replaced)));
        }
        let needs = Needs::of_job(&submit, Some(&options));
        let pair = self.take_pair(submit.service, submit.method, Some(&options), needs, time.after(None));
        if has_lane {
            self.open_lane(pair);
            self.close_lane(before);
        }
        let is_durable = self.is_durable();
        self.table.change(number, |job| {
            let schedule = job.schedule();
            job.pair = pair;
            job.timeout = micros(revision.timeout);
            let rare = job.rare.get_or_insert_default();
            if options.identity.is_some() {
                rare.stored.submitted.get_or_insert(Box::new(schedule));
            }
            rare.stored.options = options;
            rare.stored.first_attempt = revision.first_attempt;
            rare.is_revision_unstored = is_durable;
            rare.setbacks = None;
            rare.stored.cut_short = None;
        });
        self.names.give_back(before);
        if was_final {
            // If the end of the job was never settled, its gate still lists it.
            self.tell_gates(number, false);
            self.join_gate(number);
        }
    }

    pub(crate) fn revision(&self, number: JobNumber) -> Option<Revision> {
        self.table.get(number)?.revision()
    }
}

/// Fails if the job would run without the inputs in this set.
fn check_files(set: &str, submit: &Submit) -> Result<(), ErrorAnswer> {
    let has_dir = Summary::of(&submit.params).states_dir;
    let detail = if is_optional(set) {
        "`FILES` begins with _; expected a set with inputs"
    } else if has_dir && is_shell(&submit.service, &submit.method) {
        "the command runs in a directory of its worker and reads the files there, so it takes no new inputs"
    } else {
        return Ok(());
    };
    Err(refusal(JobTask::Kick, ErrorCode::BadField, detail))
}
