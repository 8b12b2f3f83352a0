//! In a lab, keeps guests running while their worker or their borrower is unreachable.
//!
//! A guest on an unresponsive worker is *awaited*, and its borrower notices nothing. If that takes too long, the guest
//! is reported as lost. Should it reappear later, the borrower decides whether it continues.

use std::time::Duration;

use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::grace_policy::{GracePolicy, MAX_GRACE};
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServerId};

use super::{BorrowerState, GuestAttempt, GuestKey};
use crate::slots::SlotLoans;
use crate::slots::links::SlotPartner;

/// How long results are kept for an unreachable borrower. Without them it would wait for attempts that have already
/// ended.
const RESULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// A guest that was reported as lost, but may still run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LostGuest {
    guest: GuestAttempt,
    borrower: SlotPartner,
    worker_name: String,
    since: Time,
}

impl GuestAttempt {
    pub(super) fn age(&self, now: Time) -> Duration {
        self.prior_runtime.saturating_add(now.since(self.started_at))
    }
}

impl SlotLoans {
    /// Handles an attempt whose worker has been unresponsive for `silence`. Returns true if the attempt is a guest and
    /// this master will wait for the worker to return. If the worker does not return with the attempt in time, `loss`
    /// is reported to the borrower.
    pub fn await_guest(
        &mut self,
        worker: &ServerId,
        attempt: &Attempt,
        loss: AttemptLoss,
        silence: Duration,
        now: Time,
    ) -> bool {
        let Some(guest) = self.lending.guests.get_mut(&(attempt.clone(), worker.clone())) else { return false };
        if self.grace_policy == GracePolicy::Strict || guest.is_fetching {
            return false;
        }
        let wait = self.grace_policy.rerun_after(guest.age(now).saturating_sub(silence));
        guest.awaited_until = Some(now + wait.saturating_sub(silence));
        guest.loss = Some(loss);
        self.expire_awaited_guests(None, now);
        self.needs_flush = true;
        true
    }

    /// Gives up waiting for a guest's unresponsive worker, and reports the guest to its borrower as lost.
    pub(super) fn report_lost(&mut self, key: GuestKey, loss: AttemptLoss, now: Time) {
        let guest = self.lending.guests[&key].clone();
        let borrower = &self.lending.borrowers[&guest.borrower];
        let worker_name = borrower.shares[&key.1].worker_name.clone();
        let lost = LostGuest { guest, borrower: borrower.partner.clone(), worker_name, since: now };
        self.lending.lost_guests.retain(|_, other| now < other.since + MAX_GRACE);
        self.lending.lost_guests.insert(key.clone(), lost);
        self.guest_lost(&key.1, key.0, "the worker stopped responding and did not reconnect with the job", loss, now);
    }

    /// Restores a guest that was reported as lost, because its worker has returned with it. Reconnects to the borrower,
    /// so that it learns of the recovery.
    pub(super) fn readmit(&mut self, key: &GuestKey, now: Time) {
        let Some(LostGuest { guest, borrower, worker_name, .. }) = self.lending.lost_guests.remove(key) else { return };
        if self.lending.guests.contains_key(key) {
            return;
        }
        let id = borrower.id.clone();
        if let Some(link) = self.lending.link_of(&id) {
            self.disconnect(link, "reconnecting to tell the borrower that a job reported as lost was recovered", now);
        }
        let borrower = self.lending.borrowers.entry(id.clone()).or_insert_with(|| BorrowerState::new(borrower, now));
        borrower.results.retain(|(ended, _)| ended.attempt != key.0 || ended.worker != key.1);
        borrower.grace_policy = self.grace_policy;
        borrower.give_up_at = Some(now);
        self.add_guest(key.clone(), guest, worker_name, now);
        self.wait_for_borrower(&id, now);
        self.needs_flush = true;
    }

    /// Extends a disconnected borrower's grace period according to the age of its oldest guest.
    pub(super) fn wait_for_borrower(&mut self, id: &ServerId, now: Time) {
        let guests = self.lending.guests.values().filter(|guest| guest.borrower == *id);
        let oldest = guests.map(|guest| guest.age(now)).max();
        if let Some((borrower, age)) = self.lending.borrowers.get_mut(id).zip(oldest) {
            borrower.give_up_at = borrower.give_up_at.max(Some(now + borrower.grace_policy.stop_after(age)));
        }
    }

    /// Stops the guests of a borrower whose grace period has expired.
    pub(super) fn give_up_borrower(&mut self, id: &ServerId, now: Time) {
        let keeps_results = self.lending.borrowers[id].grace_policy == GracePolicy::Growing;
        let guests = self.lending.guests.iter().filter(|(_, guest)| guest.borrower == *id);
        for key in guests.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let reason = "the master of the job cannot be reached".to_owned();
            if keeps_results {
                self.return_guest(key, Cause::HandedBack, reason, now)
            } else {
                self.stop_guest(key, reason, now)
            }
        }
        match self.lending.borrowers.get_mut(id) {
            Some(borrower) if keeps_results && !borrower.results.is_empty() => {
                borrower.grace_policy = GracePolicy::Strict;
                borrower.give_up_at = Some(now + RESULT_RETENTION);
            }
            _ => _ = self.lending.borrowers.remove(id),
        }
    }

    /// Ends the extended grace period of the matching lenders and borrowers, because they were rejected and are not
    /// merely unreachable. While one of them is disconnected, its attempts then survive only for the normal timeout.
    pub(in crate::slots) fn shorten_grace_period(&mut self, matches: &dyn Fn(&ServerId) -> bool, now: Time) {
        if self.grace_policy == GracePolicy::Strict {
            return;
        }
        let until = now + lost_after(self.links.hello.timeout);
        for borrower in self.lending.borrowers.values_mut().filter(|borrower| matches(&borrower.partner.id)) {
            borrower.grace_policy = GracePolicy::Strict;
            borrower.give_up_at = borrower.give_up_at.min(Some(until));
        }
        self.lending.lost_guests.retain(|_, lost| !matches(&lost.borrower.id));
        self.borrowing.shorten_grace_period(matches, until);
        self.needs_flush = true;
    }
}
