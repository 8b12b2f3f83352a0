//! Decides where a job goes after its attempt on a borrowed slot was lost, recalled or starved of CPU. A job to which
//! this keeps happening is restricted to local workers.

use std::time::Duration;

use mutirao_farm::farm::Farm;
use mutirao_loans::slots::SlotLoans;
use mutirao_queue::queue::{Job, Queue, RetryHistory};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::{AttemptLoss, PlacementScope};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Attempt, ServerId};

use crate::Scheduler;
use crate::attribution::AlternativeWorkers;
use crate::worker_health::FailureSite;

/// A job is restricted to local workers once this many lenders have been lost while running it.
const MAX_LOST_LENDERS: u8 = 3;

/// A job is restricted to local workers after lenders have taken its slot back this many times. If no local worker can
/// run it, it backs off instead.
const MAX_RECALLS: u8 = 2;
const RECALL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

impl Scheduler {
    /// Like [`Queue::on_attempt_lost`], for an attempt on a borrowed slot.
    pub fn on_guest_lost(
        &mut self,
        queue: &mut Queue,
        attempt: &Attempt,
        loss: AttemptLoss,
        reason: &str,
        others: &AlternativeWorkers,
        now: Time,
    ) {
        self.sync(queue);
        let Some((number, job, _)) = queue.job_running(attempt) else {
            queue.on_successor_lost(attempt, now);
            return;
        };
        let can_run_locally = self.can_run_locally(job.class(), others);
        // An attempt that is still fetching its inputs has lost no work, and cannot have crashed a machine.
        let has_started = queue.fetch_of(number).is_none();
        let loses_work = has_started && !job.has_checkpoint();
        let has_died = matches!(loss, AttemptLoss::WorkerDiedShared | AttemptLoss::WorkerDiedAlone);
        if has_died || loss == AttemptLoss::LenderLost {
            queue.record_unreachable(number, now);
        }
        if queue.replace_guest(number, now) {
            return;
        }
        let is_lender_lost = loss == AttemptLoss::LenderLost && !queue.attribute_loss_to_outage(number);
        let mut count = |counter: fn(&mut RetryHistory) -> &mut u8| {
            let counted = queue.update_history(number, |history| {
                let counter = counter(history);
                *counter = counter.saturating_add(1);
                *counter
            });
            counted.unwrap_or(0)
        };
        let lost_lenders = if is_lender_lost && has_started { count(|it| &mut it.lost_lenders) } else { 0 };
        let recalls = if loss == AttemptLoss::Recalled && loses_work { count(|it| &mut it.recalls) } else { 0 };
        if lost_lenders >= MAX_LOST_LENDERS && !can_run_locally {
            let why = format!(
                "{lost_lenders} lenders were lost while running the job, and no worker of this master \
                 can run it; the last loss: {reason}"
            );
            return queue.bury_lost(number, attempt.attempt, why, now);
        }
        queue.on_attempt_lost(attempt, loss, reason, now);
        if can_run_locally && (lost_lenders >= MAX_LOST_LENDERS || recalls >= MAX_RECALLS) {
            queue.set_scope(number, PlacementScope::LocalOnly);
        } else if let Some(earlier) = recalls.checked_sub(MAX_RECALLS) {
            let why = format!(
                "the job was recalled {recalls} times by lenders, and has no --checkpoint to resume from: {reason}"
            );
            queue.back_off(number, now + RECALL_BACKOFF.delay(earlier.into()), why);
        } else if has_died && queue.job(number).is_some_and(Job::has_lost_worker) {
            self.keep_last_attempt_local(queue, number, others);
        }
    }

    /// Takes back a job that gets almost no CPU at its lender, if another worker can run it. The attempt does not
    /// count.
    pub fn on_starved(
        &mut self,
        (queue, farm): (&mut Queue, &Farm),
        slots: &mut SlotLoans,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        others: &AlternativeWorkers,
        now: Time,
    ) {
        const REASON: &str = "the job got almost no CPU, because the lender's own programs are busy";
        self.sync(queue);
        let Some(number) = queue.number(&attempt.job_id) else { return };
        let Some(class) = queue.job(number).map(Job::class) else { return };
        let matcher = self.matcher(queue, farm);
        let is_candidate = |other: &ServerId| other != site.worker && matcher.requirements(class).admits(other, true);
        // Limit how often the job is moved, because all lenders may be busy.
        let count_move = |history: &mut RetryHistory| {
            let may_move = history.recalls < MAX_RECALLS;
            history.recalls += u8::from(may_move);
            may_move
        };
        if matcher.has_worker_for(class) {
            self.on_guest_lost(queue, attempt, AttemptLoss::Recalled, REASON, others, now);
        } else if slots.offered_workers().any(is_candidate) && queue.update_history(number, count_move) == Some(true) {
            self.on_worker_unfit(queue, attempt, site, Cause::Busy, REASON, now);
        } else {
            return;
        }
        slots.cancel_attempt(attempt, REASON, now);
    }

    /// Reserves a job's last attempt for a local worker, so that borrowed workers cannot use up all attempts of a job
    /// that would succeed locally.
    pub(crate) fn keep_last_attempt_local(&self, queue: &mut Queue, number: JobNumber, others: &AlternativeWorkers) {
        if queue.job(number).is_some_and(|job| job.attempts_left() <= 1 && self.can_run_locally(job.class(), others)) {
            queue.set_scope(number, PlacementScope::LocalOnly);
        }
    }
}
