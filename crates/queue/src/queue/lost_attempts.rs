//! Remembers that an attempt of a command in a shared directory may have been cut short, and tells the workers of its
//! later attempts, which keep it from applying a change twice.
//!
//! Every attempt that is given up counts as *lost*, unless it is known not to have started, or has reported its own
//! end. The mark ends with the job, so a user's retry runs freely. It is not persisted: after a restart, and on a master
//! that takes a job over, it is set wherever an attempt may have been lost.

use mutirao_state_machine::attempts::WorkerProcessHistory;
use mutirao_wire::command::{CommandSpec, CommandSummary, LostAttempt, may_be_resident, may_have_setup};
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOptions, JobOrder, Json, is_shell};

use super::job::Job;
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// What the workers that have connected since this master started say about the attempts that it had reserved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum ReturnedWorkers {
    #[default]
    Nobody,
    /// All have kept running, so they have claimed every attempt that they had started.
    Intact,
    /// One may have lost an attempt.
    Changed,
}

impl ReturnedWorkers {
    pub(super) fn add(&mut self, process: WorkerProcessHistory) {
        let is_intact = process == WorkerProcessHistory::Same && *self != ReturnedWorkers::Changed;
        *self = if is_intact { ReturnedWorkers::Intact } else { ReturnedWorkers::Changed };
    }
}

/// Whether a job is a command that runs in its `dir` or, without files of its own, in its worker's directory. A
/// resident process enters that of its caller.
pub(super) fn has_shared_directory(params: &Json, options: Option<&JobOptions>) -> bool {
    let has_files = |it: &JobOptions| {
        it.files.as_ref().is_some_and(|set| !is_optional(set.as_str())) || it.after.is_some() || it.checkpoint.is_some()
    };
    let is_command = || {
        let spec = CommandSpec::parse(params);
        spec.line.is_some() || !spec.command.is_empty()
    };
    CommandSummary::of(params).specifies_dir
        || !options.is_some_and(has_files) && !may_have_setup(params) && is_command()
        || may_be_resident(params) && CommandSpec::parse(params).resident.is_some_and(|it| !it.has_outputs)
}

impl Job {
    pub(super) fn has_shared_directory(&self) -> bool {
        self.params.as_ref().is_some_and(|params| has_shared_directory(params, self.options()))
    }

    /// Records that an attempt may have been cut short.
    pub(super) fn mark_lost(&mut self) {
        if self.has_shared_directory() {
            self.retry_history_mut().has_lost_attempt = true;
        }
    }

    /// Whether attempt `nth`, which is being given up, may have started its command.
    pub(super) fn may_have_run(&self, nth: u32) -> bool {
        !self.is_unsent() && self.retry_history().is_none_or(|history| history.unstarted_attempt != nth)
    }
}

impl Queue {
    /// Records that a running attempt has not started its command. Call it before the attempt is given up.
    pub fn record_unstarted(&mut self, attempt: &Attempt) {
        if let Some((number, job, _)) = self.job_running(attempt)
            && job.has_shared_directory()
        {
            self.update_history(number, |history| history.unstarted_attempt = attempt.attempt);
        }
    }

    /// Records that a running attempt was stopped before its end, although its worker has reported a failure.
    pub fn record_cut_short(&mut self, attempt: &Attempt) {
        if let Some((number, ..)) = self.job_running(attempt) {
            self.table.change(number, Job::mark_lost);
        }
    }

    /// Adds `lost_attempt` to the assignment of a job that has one.
    #[inline]
    pub(super) fn tell_of_lost_attempt(&self, job: &Job, order: &mut JobOrder, now: Time) {
        if job.retry_history().is_some_and(|history| history.has_lost_attempt)
            && is_shell(&order.service, &order.method)
        {
            // A replica has only the number of attempts.
            let may_repeat = job.extras.as_ref().is_some_and(|extras| extras.stored.are_attempts_stated)
                || job.is_replica() && job.attempts != self.config.attempts && job.attempts > 1;
            // The attempt's own start is not known after a restart or a reconnection.
            let age_ms = SignedTime::at(now).since(job.accepted).as_millis() as u64;
            order.params = LostAttempt { age_ms, may_repeat }.added_to(&order.params);
        }
    }
}
