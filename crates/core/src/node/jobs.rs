//! Handles clients' job requests, such as SUBMIT, RESULT and CANCEL, and delivers their results.

use std::time::Duration;

use mutirao_queue::queue::{QueueNotice, SubmitResult};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, JobAnswer, JobOptions, JobRef, JobStatus, JobTask, MAX_WAIT, ResultQuery,
    RetryAnswer, RetryRequest, Submit, Watch,
};

use super::outbox::stopping_error;
use super::subjects::JobHandler;
use super::waiters::{MAX_WAITERS, WaitUntil, Waiter};

/// How long a request without its own timeout waits for its change to be persisted. This is longer than a busy disk
/// needs, and shorter than a client's timeout.
const DURABILITY_TIMEOUT: Duration = Duration::from_secs(10);

impl JobHandler<'_> {
    /// Submits a job that has passed admission control to the queue.
    #[inline]
    pub(super) fn accept(&mut self, reply: Reply, mut submit: Submit, options: Option<&JobOptions>, now: Time) {
        if submit.wait.is_some() && self.waiters.is_full() {
            return self.outbox.reply_error(&reply, too_many_waiters("SUBMIT"));
        }
        let wait = submit.wait;
        let output = submit.output;
        let ignored = submit.ignored.take();
        match self.queue.submit_with(submit, options, now) {
            Err(error) => self.outbox.reply_error(&reply, error),
            Ok(submitted) => {
                self.assignments.may_assign = true;
                let (number, duplicate) = match submitted {
                    SubmitResult::New(number) => (number, false),
                    SubmitResult::Known(number) => (number, true),
                };
                let waiter = waiter(reply, JobTask::Submit, wait, output, now);
                self.answer_or_wait(number, Waiter { duplicate, ignored, ..waiter }, now);
            }
        }
    }

    pub(super) fn result(&mut self, reply: Reply, query: &ResultQuery, now: Time) {
        let Some(number) = self.find_or_refuse(&reply, "RESULT", &query.job) else { return };
        if query.wait.is_some() && self.waiters.is_full() {
            return self.outbox.reply_error(&reply, too_many_waiters("RESULT"));
        }
        self.answer_or_wait(number, waiter(reply, JobTask::Result, query.wait, query.output, now), now);
    }

    pub(super) fn change_job(&mut self, reply: Reply, task: JobTask, job: &JobRef, now: Time) {
        let Some(number) = self.find_or_refuse(&reply, task.as_str(), job) else { return };
        let changed = match task {
            JobTask::Cancel => self.queue.cancel(number, now),
            JobTask::Bury if !self.own.stopped && self.queue.request_recall(number) => {
                return self.assignments.deferred_buries.push((number, reply));
            }
            JobTask::Bury => self.queue.bury(number, now),
            JobTask::Kick => self.queue.kick(number, now),
            JobTask::Submit | JobTask::Result => Ok(()),
        };
        match changed {
            Ok(()) => self.answer_or_wait(number, waiter(reply, task, None, Watch::No, now), now),
            Err(error) => self.outbox.reply_error(&reply, error),
        }
    }

    pub(super) fn cancel_by(&mut self, reply: Reply, job: &JobRef, user: &str, now: Time) {
        let Some(number) = self.find_or_refuse(&reply, "CANCEL", job) else { return };
        match self.queue.cancel_by(number, user, now) {
            Ok(()) => self.answer_or_wait(number, waiter(reply, JobTask::Cancel, None, Watch::No, now), now),
            Err(error) => self.outbox.reply_error(&reply, error),
        }
    }

    pub(super) fn retry(&mut self, reply: Reply, retry: &RetryRequest, now: Time) {
        let Some(number) = self.find_or_refuse(&reply, "RETRY", &retry.job) else { return };
        let waiter = Waiter { is_retry: true, ..waiter(reply, JobTask::Kick, None, Watch::No, now) };
        match self.check_retry(number, retry, now).and_then(|()| self.queue.retry(number, retry, now)) {
            Ok(()) => self.answer_or_wait(number, waiter, now),
            Err(error) => self.outbox.reply_error(&waiter.reply, waiter.refusal(error)),
        }
    }

    /// Stops a running job and requeues it. The answer need not wait for the disk: the worker has been told to stop, so
    /// the job runs again even after a crash.
    pub(super) fn requeue(&mut self, reply: &Reply, job: &JobRef, now: Time) {
        let Some(number) = self.find_or_refuse(reply, "REQUEUE", job) else { return };
        let is_third_party = |worker| self.farm.slots_of(worker).is_some() && !self.farm.is_native(worker);
        if self.queue.running_attempt(number).is_some_and(|(_, worker)| is_third_party(worker)) {
            let detail = "the job is running on a third-party worker, which cannot stop it; nothing was changed";
            return self.outbox.reply_error(reply, ErrorAnswer::new("REQUEUE", ErrorCode::WrongState, detail));
        }
        match self.queue.requeue_running(number, now) {
            Ok(job) => self.outbox.reply(reply, Body::RequeueAnswer(Box::new(job))),
            Err(error) => self.outbox.reply_error(reply, ErrorAnswer { task: "REQUEUE".to_owned(), ..error }),
        }
    }

    /// Refuses a retry with new files if the job's service cannot take them.
    fn check_retry(&self, number: JobNumber, retry: &RetryRequest, now: Time) -> Result<(), ErrorAnswer> {
        match self.queue.report().view(number, now, true).and_then(|job| job.service) {
            Some(service) if retry.files.is_some() && !super::files::supports_files(&service) => {
                let detail = format!("the service `{service}` does not accept files");
                Err(ErrorAnswer::new("RETRY", ErrorCode::BadField, detail))
            }
            _ => Ok(()),
        }
    }

    /// Looks up the job that a request refers to, and answers with an error if it does not exist.
    fn find_or_refuse(&mut self, reply: &Reply, task: &str, job: &JobRef) -> Option<JobNumber> {
        let found = self.queue.find(job);
        if found.is_none() {
            let detail = match job {
                JobRef::Id(id) => format!("there is no job `{id}` here; it may be on another master, or have expired"),
                JobRef::Key(key) => format!("there is no job with the key `{}` here", mutirao_wire::quote(key, 80)),
            };
            let mut error = ErrorAnswer::new(task, ErrorCode::NotFound, detail);
            error.retry = false;
            self.outbox.reply_error(reply, error);
        }
        found
    }

    /// Answers immediately if the client's wait condition is met, and otherwise registers it as a waiter.
    #[inline]
    fn answer_or_wait(&mut self, number: JobNumber, mut waiter: Waiter, now: Time) {
        if matches!(waiter.until, WaitUntil::Ended(_)) {
            self.outbox.postpone(&mut waiter.reply);
        }
        if waiter.output.is_wanted() {
            self.send_kept_output(number, &waiter);
        }
        if self.can_answer(number, &waiter) {
            return self.answer_waiter(number, &waiter, now);
        }
        if matches!(waiter.until, WaitUntil::Settled(_))
            && let Some(error) = self.store_failed_error(number, waiter.task)
        {
            return self.outbox.reply_error(&waiter.reply, waiter.refusal(error));
        }
        self.waiters.add(number, waiter);
    }

    /// The error for a job whose state cannot be written. The client is not kept waiting, because the disk failure may
    /// last indefinitely.
    fn store_failed_error(&self, number: JobNumber, task: JobTask) -> Option<ErrorAnswer> {
        let reason = mutirao_wire::quote(self.queue.report().why_unstored(number)?, mutirao_wire::MAX_QUOTE);
        let detail = format!("cannot write the job's result to the disk: {reason}; ask again when the disk works");
        Some(ErrorAnswer::new(task.as_str(), ErrorCode::StoreFailed, detail))
    }

    /// The error for a request that timed out before the job's state was persisted.
    fn store_slow_error(&self, number: JobNumber, task: JobTask, now: Time) -> ErrorAnswer {
        let id = self.queue.id(number);
        let problem = self.queue.disk().problem(now);
        let copying = self.replicator.as_ref().filter(|_| self.queue.awaits_replication(number));
        let problem = problem.or_else(|| copying?.describe(number));
        let problem = problem.unwrap_or_else(|| "the disk is slow".to_owned());
        let accepted = self.queue.jobs().is_accepted(number);
        let state = match task {
            JobTask::Submit | JobTask::Result if accepted => {
                format!("the result of job {id} is not on the disk yet; ask again")
            }
            JobTask::Submit if !self.queue.jobs().has_key(number) => format!(
                "the job may still be accepted, as {id}; check its status first, because resubmitting without a key \
                 could run it twice"
            ),
            JobTask::Submit | JobTask::Result => {
                format!("the job may still be accepted, as {id}; ask again with its KEY or JOB_ID")
            }
            JobTask::Cancel | JobTask::Bury | JobTask::Kick => {
                format!("the change to job {id} is not written yet, and a crash would undo it; check the job's status")
            }
        };
        let mut error = ErrorAnswer::new(task.as_str(), ErrorCode::StoreSlow, format!("{problem}; {state}"));
        error.retry = accepted || task != JobTask::Submit || self.queue.jobs().has_key(number);
        error
    }

    /// After a disk write has failed, sends an error to each client that is waiting for a job whose state could not be
    /// persisted.
    pub(super) fn fail_unstored_waiters(&mut self) {
        for number in self.waiters.jobs() {
            if self.queue.report().why_unstored(number).is_none() {
                continue;
            }
            for waiter in self.waiters.take(number, |waiter| matches!(waiter.until, WaitUntil::Settled(_))) {
                if let Some(error) = self.store_failed_error(number, waiter.task) {
                    self.outbox.reply_error(&waiter.reply, waiter.refusal(error));
                }
            }
        }
    }

    #[inline]
    fn can_answer(&self, number: JobNumber, waiter: &Waiter) -> bool {
        // Report only durable states. A client that did not ask to wait for completion is answered as soon as the
        // current state is durable.
        self.queue
            .jobs()
            .is_durably_finished(number)
            .is_some_and(|ended| ended || matches!(waiter.until, WaitUntil::Settled(_)))
    }

    #[inline]
    fn answer_waiter(&mut self, number: JobNumber, waiter: &Waiter, now: Time) {
        if waiter.duplicate
            && let Some(error) = self.unreplicated_error(number)
        {
            return self.refuse(waiter, error, Cause::NeverCopied);
        }
        let answer = |job| {
            Box::new(JobAnswer { task: waiter.task, duplicate: waiter.duplicate, job, codes: Default::default() })
        };
        let Some(mut answer) = self.queue.report().shown_view(number, now, false).map(answer) else {
            let mut error = ErrorAnswer::new(waiter.task.as_str(), ErrorCode::NotFound, "the job is no longer stored");
            error.retry = false;
            return self.outbox.reply_error(&waiter.reply, waiter.refusal(error));
        };
        let job = &mut answer.job;
        let asked = waiter.task == JobTask::Result || matches!(waiter.until, WaitUntil::Ended(_));
        let mut codes = None;
        if job.status == JobStatus::Queued {
            self.scheduler.sync(self.queue);
            if !asked {
                // Omit the reason why the job is queued, because this client has only submitted or changed the job.
                job.reason = None;
            } else if let Some((wait_codes, reason)) = self.waits().why_queued(number) {
                codes = Some(wait_codes);
                job.reason = Some(reason);
            }
        }
        if asked && job.status == JobStatus::Ok {
            self.queue.on_result_sent(number, matches!(waiter.until, WaitUntil::Ended(_)), now);
        }
        if job.reason.is_some() {
            codes.get_or_insert_with(|| self.queue.report().cause(number).into());
        }
        if self.files.awaits_space(now)
            && let Some((codes, reason)) = codes.as_mut().zip(job.reason.as_mut())
            && matches!(codes.cause(), Cause::Running | Cause::Busy)
        {
            codes.exact = Some(Cause::DiskFull);
            reason.push_str("; the disk of its master is full");
        }
        if let Some(ignored) = &waiter.ignored {
            job.reason =
                Some(job.reason.take().map_or_else(|| ignored.clone(), |reason| format!("{reason}; {ignored}")));
        }
        answer.codes = codes.unwrap_or_default();
        let body = if waiter.is_retry {
            Body::RetryAnswer(Box::new(RetryAnswer { job: answer.job, codes: answer.codes }))
        } else {
            Body::JobAnswer(answer)
        };
        self.answer_after_output(number, waiter, body);
    }

    fn refuse(&mut self, waiter: &Waiter, error: ErrorAnswer, cause: Cause) {
        self.outbox.reply_error(&waiter.reply, waiter.refusal(error).with_cause(cause));
    }

    /// Sends errors to the clients that are waiting for jobs to finish, because this node is stopping.
    pub(super) fn release_waiters(&mut self) {
        for number in self.waiters.jobs() {
            for waiter in self.waiters.take(number, |waiter| matches!(waiter.until, WaitUntil::Ended(_))) {
                self.outbox.reply_error(&waiter.reply, stopping_error(waiter.task.as_str()));
            }
        }
    }

    /// Answers a client whose wait has timed out. If the job's state is not durable yet, the wait is extended until it
    /// is, or until the disk is considered slow.
    pub(super) fn on_wait_timeout(&mut self, (number, waiter): (JobNumber, Waiter), now: Time) {
        if self.queue.is_settled(number) {
            self.answer_waiter(number, &waiter, now);
        } else if let Some(error) = self.store_failed_error(number, waiter.task) {
            self.outbox.reply_error(&waiter.reply, waiter.refusal(error));
        } else if self.queue.awaits_replication(number) && matches!(waiter.until, WaitUntil::Ended(_)) {
            self.waiters.add(number, Waiter { until: WaitUntil::Settled(now + DURABILITY_TIMEOUT), ..waiter });
        } else if let Some(at) = self.queue.disk().slow_at().filter(|at| *at > now) {
            self.waiters.add(number, Waiter { until: WaitUntil::Settled(at), ..waiter });
        } else {
            let is_copying = self.queue.awaits_replication(number)
                && self.queue.disk().problem(now).is_none()
                && self.replicator.as_ref().is_some_and(|replicator| replicator.is_replicating(number));
            let cause = if is_copying { Cause::BeingCopied } else { Cause::Other };
            self.refuse(&waiter, self.store_slow_error(number, waiter.task, now), cause);
        }
    }

    pub(super) fn on_queue(&mut self, notice: QueueNotice, now: Time) {
        match notice {
            QueueNotice::FilesUnused(set) => self.files.released.push(set),
            QueueNotice::Accepted(number) => {
                self.assignments.may_assign = true;
                self.answer_ready_waiters(number, now);
            }
            QueueNotice::Refused { number, error } => {
                for waiter in self.waiters.take(number, |_| true) {
                    self.outbox.reply_error(&waiter.reply, waiter.refusal(error.clone()));
                }
            }
            QueueNotice::Settled(number) => {
                for attempt in self.assignments.unacknowledged.remove(&number).unwrap_or_default() {
                    self.farm.on_recorded(&attempt);
                }
                self.assignments.may_assign = true;
                self.answer_ready_waiters(number, now);
            }
            QueueNotice::Stored { attempt, worker } => {
                if let Some(slots) = self.slots.as_mut() {
                    slots.on_attempt_stored(&attempt, now);
                }
                self.farm.on_start_stored(&worker, &attempt, now);
            }
            QueueNotice::Unwanted { attempt, worker, reason } => {
                if let Some(slots) = self.slots.as_mut() {
                    slots.cancel_attempt(&attempt, &reason, now);
                }
                self.farm.stop_attempt(&worker, &attempt, reason, now);
                self.assignments.may_assign = true;
            }
            QueueNotice::Preempted { attempt, worker, reason } => {
                if let Some(slots) = self.slots.as_mut() {
                    slots.cancel_attempt(&attempt, &reason, now);
                }
                self.farm.stop_guest(&worker, &attempt, reason, now);
                self.assignments.may_assign = true;
            }
            QueueNotice::SpeculationLost { attempt, worker } => {
                self.farm.stop_guest(
                    &worker,
                    &attempt,
                    "this second copy of the job is no longer needed".to_owned(),
                    now,
                );
                self.assignments.may_assign = true;
            }
            QueueNotice::Ended { job, kind, mut detail, worker } => {
                let describe = |worker| self.farm.describe(&worker).or_else(|| self.slots.as_ref()?.describe(&worker));
                if let Some(description) = worker.and_then(describe) {
                    detail.push_str("; ");
                    detail.push_str(&description);
                }
                self.outbox.job_event(job, kind, detail);
            }
        }
    }

    fn answer_ready_waiters(&mut self, number: JobNumber, now: Time) {
        let Some(ended) = self.queue.jobs().is_durably_finished(number) else { return };
        let ready = |waiter: &Waiter| ended || matches!(waiter.until, WaitUntil::Settled(_));
        let mut has_answered = false;
        for waiter in self.waiters.take(number, ready) {
            self.answer_waiter(number, &waiter, now);
            has_answered = true;
        }
        if has_answered && ended {
            self.queue.on_result_delivered(number);
        }
    }

    /// Logs what was restored from disk. Called before the first input.
    pub(super) fn log_restored(&mut self) {
        let counts = self.queue.counts();
        let open = counts.queued + counts.delayed;
        let kept = counts.ok + counts.nok + counts.cancelled + counts.buried;
        if open + kept > 0 {
            let text = format!("restored {open} waiting jobs and {kept} finished ones");
            self.outbox.log(LogLevel::Info, text);
        }
        self.assignments.may_assign = true;
    }

    /// The error for a repeated SUBMIT of a restored job that may never have been replicated.
    fn unreplicated_error(&self, number: JobNumber) -> Option<ErrorAnswer> {
        let state =
            self.replicator.as_ref().filter(|replicator| replicator.is_unconfirmed(number))?.describe(number)?;
        let detail = format!("job {} has this KEY and goes on, but {state}; ask for its RESULT", self.queue.id(number));
        Some(ErrorAnswer::new("SUBMIT", ErrorCode::StoreFailed, detail))
    }
}

fn too_many_waiters(task: &str) -> ErrorAnswer {
    let detail = format!("{MAX_WAITERS} clients are already waiting for jobs; ask without WAIT_MS, or try again later");
    ErrorAnswer::new(task, ErrorCode::Busy, detail)
}

/// Creates a waiter for the job to finish or, if `wait` is `None`, for its current state to become durable.
fn waiter(reply: Reply, task: JobTask, wait: Option<Duration>, output: Watch, now: Time) -> Waiter {
    let until = match wait {
        Some(wait) => WaitUntil::Ended(now + wait.min(MAX_WAIT)),
        None => WaitUntil::Settled(now + DURABILITY_TIMEOUT),
    };
    Waiter { reply, task, is_retry: false, duplicate: false, until, output, ignored: None }
}

#[cfg(test)]
mod tests;
