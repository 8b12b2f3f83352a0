//! Speculative execution: an idle local worker duplicates a job whose guest attempt on a borrowed slot may be slow or
//! unresponsive. The first success wins.
//!
//! Both attempts are *isolated*: sandboxed and without network access, so neither changes anything outside its
//! directory.
//!
//! ```text
//!   the guest succeeds, or the job is cancelled ──> the speculative attempt is stopped
//!   the speculative one fails or is preempted ────> the guest continues
//!   it succeeds, or the guest fails or is lost ───> it is *promoted*: the job's attempt is now on its worker
//! ```
//!
//! Speculative attempts are not persisted. Their numbers are far above the job's regular attempt numbers, so the rest
//! of the queue ignores reports about them, even after a restart.

use std::collections::BTreeMap;

use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::slots::{SPECULATIVE_STEP, isolated_method};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServerId, Watch};

use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};
use super::{QueueNotice, SchedulingEvent};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SpeculativeAttempt {
    attempt: u32,
    worker: ServerId,
    started_at: SignedTime,
    is_promoted: bool,
}

/// The running jobs that are eligible for speculative execution, and their speculative attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SpeculativeAttempts {
    /// The jobs that run on a borrowed slot in a sandbox without network access, each with the last attempt number that
    /// was assigned to it.
    guests: BTreeMap<JobNumber, u32>,
    running: BTreeMap<JobNumber, SpeculativeAttempt>,
}

impl SpeculativeAttempts {
    /// The jobs that run on a borrowed slot in a sandbox without network access, and so can safely be duplicated.
    /// Oldest first.
    #[inline]
    pub fn guests(&self) -> impl Iterator<Item = JobNumber> {
        self.guests.keys().copied()
    }

    #[inline]
    pub fn is_guest(&self, number: JobNumber) -> bool {
        self.guests.contains_key(&number)
    }

    pub fn has_attempt(&self, number: JobNumber) -> bool {
        self.running.contains_key(&number)
    }

    /// The speculative attempts whose guests are still running: the job, the worker, and the start time.
    #[inline]
    pub fn racing(&self) -> impl Iterator<Item = (JobNumber, &ServerId, SignedTime)> {
        let racing = self.running.iter().filter(|(_, run)| !run.is_promoted);
        racing.map(|(number, run)| (*number, &run.worker, run.started_at))
    }

    /// Records that a job's resumed attempt was originally speculative, so its worker refers to it by the number
    /// `attempt`.
    pub(super) fn resume_promoted(
        &mut self,
        number: JobNumber,
        attempt: u32,
        worker: &ServerId,
        started_at: SignedTime,
    ) {
        self.guests.insert(number, attempt);
        self.running
            .insert(number, SpeculativeAttempt { attempt, worker: worker.clone(), started_at, is_promoted: true });
    }

    /// If a job's running attempt started as a speculative one, the attempt number that its worker uses for it.
    pub(super) fn promoted_attempt(&self, number: JobNumber) -> Option<u32> {
        self.running.get(&number).filter(|it| it.is_promoted).map(|it| it.attempt)
    }
}

impl Queue {
    pub fn speculation(&self) -> &SpeculativeAttempts {
        &self.speculation
    }

    /// Records that a job runs on a borrowed slot in a sandbox without network access, so that it may get a speculative
    /// attempt.
    pub fn allow_speculation(&mut self, number: JobNumber) {
        if let Some((attempt, _)) = self.running_attempt(number) {
            self.speculation.guests.insert(number, attempt);
        }
    }

    /// Starts a speculative attempt on `worker`, for a job that is running on a borrowed slot in a sandbox without
    /// network access. Its assignment can be sent immediately.
    pub fn speculate(&mut self, number: JobNumber, worker: &ServerId, now: Time) -> Option<JobOrder> {
        let job = self.table.get(number)?;
        let attempt = self.speculation.guests.get(&number)?.checked_add(SPECULATIVE_STEP)?;
        self.speculation.guests.insert(number, attempt);
        let speculative =
            SpeculativeAttempt { attempt, worker: worker.clone(), started_at: SignedTime::at(now), is_promoted: false };
        self.speculation.running.insert(number, speculative);
        let job_id = self.id(number);
        let text =
            format!("runs a second copy of job {job_id}, because the first has not finished on its borrowed slot yet");
        self.out.log(LogLevel::Debug, format!("worker {worker} {text}"));
        self.out.decision(worker, text);
        Some(JobOrder {
            attempt: Attempt { job_id, attempt },
            call: false,
            service: self.classes.service(job.class).clone(),
            method: isolated_method(),
            params: self.with_defaults(number).unwrap_or_else(|| job.params()),
            timeout: job.timeout(),
            output: Watch::No,
            files: None,
        })
    }

    /// The job and worker of an attempt, if it is an active speculative attempt.
    #[inline]
    pub fn speculative(&self, attempt: &Attempt) -> Option<(JobNumber, &ServerId)> {
        if self.speculation.running.is_empty() {
            return None;
        }
        let number = self.number(&attempt.job_id)?;
        let speculative = self.speculation.running.get(&number)?;
        (speculative.attempt == attempt.attempt).then_some((number, &speculative.worker))
    }

    /// Removes a job's speculative attempt, and reports the time that it has run.
    fn take_speculative(&mut self, number: JobNumber) -> Option<SpeculativeAttempt> {
        let speculative = self.speculation.running.remove(&number)?;
        self.report_run(number, &speculative.worker, speculative.started_at);
        Some(speculative)
    }

    /// Abandons a job's speculative attempt. The caller must stop the returned attempt.
    pub fn preempt_speculative(&mut self, number: JobNumber) -> Option<(Attempt, ServerId)> {
        let SpeculativeAttempt { attempt, worker, .. } = self.take_speculative(number)?;
        Some((Attempt { job_id: self.id(number), attempt }, worker))
    }

    /// Handles the completion or loss of an attempt on a local worker. If it was speculative and succeeded, returns the
    /// regular attempt to which the caller must apply the result.
    #[inline]
    pub fn on_speculation_ended(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        is_ok: bool,
        now: Time,
    ) -> Option<Attempt> {
        let (number, _) = self.speculative(attempt).filter(|(_, runner)| *runner == worker)?;
        let (nth, _) = self.running_attempt(number)?;
        if is_ok {
            self.promote(number, now);
        }
        let speculative = self.take_speculative(number)?;
        self.speculation.guests.remove(&number);
        self.events.push(SchedulingEvent::SpeculationEnded);
        if speculative.is_promoted && !is_ok {
            // The sandbox may have caused the failure, so retry on a local worker without counting the attempt.
            let why = "the job finished neither on its borrowed slot nor as a second copy on this master's \
                 worker; the attempt is not counted";
            self.fail(number, nth, AttemptFailure::Preempted, why.to_owned(), now);
            self.set_scope(number, PlacementScope::LocalOnly);
        }
        is_ok.then(|| Attempt { job_id: attempt.job_id.clone(), attempt: nth })
    }

    /// Gives up a job's attempt on a borrowed slot, which will not finish in time, in favour of its speculative
    /// attempt. Returns false if the job has none, or saves checkpoints.
    pub fn replace_guest(&mut self, number: JobNumber, now: Time) -> bool {
        // Speculative attempts save no checkpoints, so a checkpointing job is safer with a regular retry.
        !self.has_checkpoint(number) && self.promote(number, now)
    }

    /// Stops the guest, and makes the speculative attempt the job's current one. Returns whether it did.
    fn promote(&mut self, number: JobNumber, now: Time) -> bool {
        let Some(speculative) = self.speculation.running.get_mut(&number) else { return false };
        if std::mem::replace(&mut speculative.is_promoted, true) {
            return false;
        }
        let SpeculativeAttempt { worker, started_at, .. } = speculative.clone();
        let Some((nth, guest_worker)) = self.running_attempt(number) else { return false };
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let reason =
            "a second copy of the job, on a worker of the job's own master, has replaced this attempt".to_owned();
        self.out.notice(QueueNotice::Unwanted { attempt, worker: guest_worker.clone(), reason });
        self.report_stopped(number);
        self.fetching.remove(&number);
        self.remove_from_index(number);
        if let Some(due) = self.table.change(number, |job| job.start_attempt(nth, &worker, started_at)) {
            self.deadlines.insert((due, number));
        }
        self.holds.schedule_check(now);
        true
    }

    /// Ends speculation for a job; call it whenever a job stops running.
    #[inline]
    pub(super) fn end_speculation(&mut self, number: JobNumber) {
        if self.speculation.guests.remove(&number).is_none() {
            return;
        }
        if let Some(SpeculativeAttempt { attempt, worker, .. }) = self.take_speculative(number) {
            self.out
                .notice(QueueNotice::SpeculationLost { attempt: Attempt { job_id: self.id(number), attempt }, worker });
            self.events.push(SchedulingEvent::SpeculationEnded);
        }
    }

    pub(super) fn check_speculation(&self) {
        let SpeculativeAttempts { guests, running } = &self.speculation;
        assert!(guests.keys().all(|number| self.running_attempt(*number).is_some()), "{guests:?}");
        assert!(running.keys().all(|number| guests.contains_key(number)), "{running:?}");
    }
}
