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

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::{JobNumber, LogLevel};
use mutirao_wire::slots::{SPECULATIVE_STEP, isolated_method};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServerId, Watch, is_shell};

use super::QueueNotice;
use super::job::JobState;
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};

/// How long a guest must run before a speculative attempt may start. Also the margin by which it may exceed its
/// expected duration.
const SPECULATION_DELAY: Duration = Duration::from_secs(1);

/// The interval between searches for guests to duplicate speculatively.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SpeculativeAttempt {
    attempt: u32,
    worker: ServerId,
    started_at: SignedTime,
    is_promoted: bool,
}

/// The running jobs that are eligible for speculative execution, and their speculative attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SpeculationState {
    /// The isolated guests, each with the last attempt number that was assigned.
    guests: SortedMap<JobNumber, u32>,
    running: SortedMap<JobNumber, SpeculativeAttempt>,
    /// When to next search for candidates. `None` means as soon as there is a guest.
    pub(super) due: Option<Time>,
}

impl Queue {
    /// Records that a job has started on a borrowed slot that isolates commands, which may make it eligible for
    /// speculation.
    pub fn on_isolated_guest_started(&mut self, number: JobNumber) {
        let Some(job) = self.table.get(number) else { return };
        let (service, method) = self.method_of(job.class);
        if is_shell(service, method) && job.attempt < job.attempt_limit() && !job.is_exclusive() {
            self.speculation.guests.insert(number, job.attempt);
        }
    }

    /// The isolated guests that have no speculative attempt yet, oldest first. Empty until the next search is due.
    #[inline]
    pub fn speculation_candidates(&mut self, now: Time) -> Vec<JobNumber> {
        let SpeculationState { guests, running, due } = &mut self.speculation;
        if guests.is_empty() || due.is_some() {
            return Vec::new();
        }
        *due = Some(now + SEARCH_INTERVAL);
        guests.keys().copied().filter(|number| !running.contains_key(number)).collect()
    }

    /// Whether the idle `worker` should run a speculative attempt of this guest. `local_slots` is the number of local
    /// slots that suit the job.
    pub fn should_speculate(&self, number: JobNumber, worker: &ServerId, local_slots: u64, now: Time) -> bool {
        let Some(job) = self.table.get(number) else { return false };
        let JobState::Running(run) = &job.state else { return false };
        let age = SignedTime::at(now).since(run.started);
        if age < SPECULATION_DELAY || job.is_unsent() || self.is_fetching(number) {
            return false;
        }
        let placement = self.classes.placement(job.class);
        let Some(expected) = placement.proven_duration(&run.worker) else { return true };
        let will_be_first = age < expected + SPECULATION_DELAY
            && placement.proven_duration(worker).is_none_or(|local| expected < age + local);
        // Even a proven borrowed worker may be lost at the last moment, and the batch must then still finish in time.
        let has_saved_a_round = placement.done_by_guests * u64::from(self.needs_of(job.class).slots()) >= local_slots;
        let can_wait = has_saved_a_round || age < SPECULATION_DELAY + SignedTime::at(now).since(job.accepted) / 10;
        !(will_be_first && can_wait)
    }

    /// Starts a speculative attempt for one of [`Queue::speculation_candidates`]. Its assignment can be sent
    /// immediately.
    pub fn speculate(&mut self, number: JobNumber, worker: &ServerId, now: Time) -> Option<JobOrder> {
        let job = self.table.get(number)?;
        let attempt = self.speculation.guests.get(&number)?.checked_add(SPECULATIVE_STEP)?;
        self.speculation.guests.insert(number, attempt);
        let speculative =
            SpeculativeAttempt { attempt, worker: worker.clone(), started_at: SignedTime::at(now), is_promoted: false };
        self.speculation.running.insert(number, speculative);
        let job_id = self.id(number);
        let text = format!("runs a speculative attempt at job {job_id}, which a lender has not finished yet");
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

    /// Abandons the most recently started speculative attempt on a worker that `is_wanted` accepts. The caller must
    /// stop the returned attempt.
    #[inline]
    pub fn preempt_speculative(
        &mut self,
        is_wanted: impl Fn(&Queue, &ServerId) -> bool,
    ) -> Option<(Attempt, ServerId)> {
        let running = self.speculation.running.iter();
        let candidates = running.filter(|(_, run)| !run.is_promoted && is_wanted(self, &run.worker));
        let (&number, _) = candidates.max_by_key(|(_, run)| run.started_at)?;
        let SpeculativeAttempt { attempt, worker, .. } = self.speculation.running.remove(&number)?;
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
        let speculative = self.speculation.running.remove(&number)?;
        self.speculation.guests.remove(&number);
        self.speculation.due = None;
        if speculative.is_promoted && !is_ok {
            // The sandbox may have caused the failure.
            let why = "neither a lender nor a speculative attempt has finished it, which does not count";
            self.fail(number, nth, AttemptFailure::Preempted, why.to_owned(), now);
            self.set_scope(number, PlacementScope::LocalOnly);
        }
        is_ok.then(|| Attempt { job_id: attempt.job_id.clone(), attempt: nth })
    }

    /// Replaces a guest that will not finish in time with the job's speculative attempt. Returns false if there is
    /// none.
    pub(super) fn replace_guest(&mut self, number: JobNumber, now: Time) -> bool {
        // Speculative attempts save no checkpoints, so a checkpointing job is safer with a regular retry.
        !self.has_checkpoint(number) && self.promote(number, now)
    }

    /// Replaces a failed or lost attempt with the job's speculative attempt, if it was the job's current attempt.
    pub(super) fn replace_attempt(&mut self, attempt: &Attempt, now: Time) -> bool {
        let Some(number) = self.number(&attempt.job_id) else { return false };
        self.running_attempt(number).is_some_and(|(nth, _)| nth == attempt.attempt) && self.replace_guest(number, now)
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
        let reason = "a worker of its own master has taken the job over".to_owned();
        self.out.notice(QueueNotice::Unwanted { attempt, worker: guest_worker.clone(), reason });
        self.fetching.remove(&number);
        self.remove_from_index(number);
        if let Some(due) = self.table.change(number, |job| job.start_attempt(nth, &worker, started_at)) {
            self.deadlines.insert((due, number));
        }
        self.holds.schedule_check(now);
        true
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
        self.speculation.guests.insert(number, attempt);
        self.speculation
            .running
            .insert(number, SpeculativeAttempt { attempt, worker: worker.clone(), started_at, is_promoted: true });
    }

    /// If a job's running attempt started as a speculative one, the attempt number that its worker uses for it.
    pub(super) fn promoted_attempt(&self, number: JobNumber) -> Option<u32> {
        self.speculation.running.get(&number).filter(|it| it.is_promoted).map(|it| it.attempt)
    }

    pub(super) fn has_speculative_attempt(&self, number: JobNumber) -> bool {
        self.speculation.running.contains_key(&number)
    }

    /// Ends speculation for a job; call it whenever a job stops running. Returns whether the job was an isolated guest.
    #[inline]
    pub(super) fn end_speculation(&mut self, number: JobNumber) -> bool {
        if self.speculation.guests.remove(&number).is_none() {
            return false;
        }
        if let Some(SpeculativeAttempt { attempt, worker, .. }) = self.speculation.running.remove(&number) {
            self.out
                .notice(QueueNotice::SpeculationLost { attempt: Attempt { job_id: self.id(number), attempt }, worker });
            self.speculation.due = None;
        }
        true
    }

    pub(super) fn check_speculation(&self) {
        let SpeculationState { guests, running, .. } = &self.speculation;
        assert!(guests.keys().all(|number| self.running_attempt(*number).is_some()), "{guests:?}");
        assert!(running.keys().all(|number| guests.contains_key(number)), "{running:?}");
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::attempts::AttemptLoss;
    use mutirao_state_machine::{Outcome, QueueConfig, StateMachine};
    use mutirao_wire::{Durability, Json, ServiceName, Submit};

    use super::*;
    use crate::queue::{AlternativeWorkers, FinishResult};

    const NOW: Time = Time::ZERO;

    fn id(name: &str) -> ServerId {
        ServerId::new(name).unwrap()
    }

    fn with_guest(attempts: u32) -> (Queue, JobNumber, Attempt) {
        let config = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let mut queue = Queue::new(config, &id("master"), 1);
        let submit = Submit::new(ServiceName::new("shell").unwrap(), ServiceName::run(), Json::null());
        queue.submit(Submit { attempts: Some(attempts), ..submit }, NOW).unwrap();
        let (_, _, number) = queue.waiting().next().unwrap();
        let guest = queue.start(number, &id("helper"), NOW).unwrap().attempt;
        queue.on_isolated_guest_started(number);
        (queue, number, guest)
    }

    #[test]
    fn only_a_job_with_attempts_left_gets_a_speculative_attempt() {
        assert_eq!([1, 2].map(|attempts| with_guest(attempts).0.speculation_candidates(NOW).len()), [0, 1]);
    }

    #[test]
    fn a_speculative_failure_leaves_the_guest_running_and_is_not_repeated() {
        let (mut queue, number, _) = with_guest(2);
        let attempt = queue.speculate(number, &id("own"), NOW).unwrap().attempt;
        assert_eq!(queue.on_speculation_ended(&attempt, &id("own"), false, NOW), None);
        let failure = Outcome::Failed { detail: "denied".to_owned(), result: None, retry: false };
        assert_eq!(queue.finish(&attempt, &id("own"), failure, NOW), FinishResult::Late);
        assert_eq!(queue.running_attempt(number), Some((1, &id("helper"))));
        assert_eq!(queue.speculation_candidates(NOW), []);
    }

    #[test]
    fn a_speculative_attempt_outlives_a_lost_guest_and_its_failure_does_not_count() {
        let (mut queue, number, guest) = with_guest(2);
        let attempt = queue.speculate(number, &id("own"), NOW).unwrap().attempt;
        queue.on_guest_lost(&guest, AttemptLoss::LenderLost, "gone", &AlternativeWorkers::default(), NOW);
        assert_eq!(queue.running_attempt(number), Some((1, &id("own"))));
        assert_eq!(queue.preempt_speculative(|_, _| true), None);
        queue.on_speculation_ended(&attempt, &id("own"), false, NOW);
        assert!(queue.is_queued(number) && queue.report().uncounted_attempts().eq([(guest.job_id, 1)]));
        queue.check_invariants();
    }
}
