//! In a lab, guests outlast the silence of their worker and of their borrower.
//!
//! The guest of a silent worker is *awaited*, and its borrower notices nothing. If that takes too long, the guest is
//! reported as lost and has *departed*. Should it come back even so, the borrower decides whether it goes on.

use std::time::Duration;

use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::patience::{LONGEST, Patience};
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServerId};

use super::{Borrower, Guest, GuestKey};
use crate::slots::Slots;
use crate::slots::links::Partner;

/// How long results wait for a silent borrower. Without them it would wait for attempts that have ended.
const RESULTS_KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// A guest that was reported as lost, but may still run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Departed {
    guest: Guest,
    borrower: Partner,
    worker_name: String,
    since: Time,
}

impl Guest {
    pub(super) fn age(&self, now: Time) -> Duration {
        self.earlier.saturating_add(now.since(self.begun))
    }
}

impl Slots {
    /// Reports that the worker of an attempt has been silent for this long. Returns whether it is a guest that is
    /// awaited now. `loss`: what it means if the worker does not bring it back.
    pub fn await_guest(
        &mut self,
        worker: &ServerId,
        attempt: &Attempt,
        loss: Loss,
        silence: Duration,
        now: Time,
    ) -> bool {
        let Some(guest) = self.lending.guests.get_mut(&(attempt.clone(), worker.clone())) else { return false };
        if self.patience == Patience::Strict || guest.is_fetching {
            return false;
        }
        let wait = self.patience.before_repeating(guest.age(now).saturating_sub(silence));
        guest.awaited_until = Some(now + wait.saturating_sub(silence));
        guest.loss = Some(loss);
        self.stop_awaiting(None, now);
        self.is_unsettled = true;
        true
    }

    /// Reports an awaited guest as lost.
    pub(super) fn depart(&mut self, key: GuestKey, loss: Loss, now: Time) {
        let guest = self.lending.guests[&key].clone();
        let borrower = &self.lending.borrowers[&guest.borrower];
        let worker_name = borrower.shares[&key.1].worker_name.clone();
        let departed = Departed { guest, borrower: borrower.partner.clone(), worker_name, since: now };
        self.lending.departed.retain(|_, other| now < other.since + LONGEST);
        self.lending.departed.insert(key.clone(), departed);
        self.guest_lost(&key.1, key.0, "it fell silent, and has not come back with the job", loss, now);
    }

    /// Makes an attempt an awaited guest again, if it has departed.
    pub(super) fn readmit(&mut self, key: &GuestKey, now: Time) {
        let Some(Departed { guest, borrower, worker_name, .. }) = self.lending.departed.remove(key) else { return };
        if self.lending.guests.contains_key(key) {
            return;
        }
        let id = borrower.id.clone();
        if let Some(link) = self.lending.link_of(&id) {
            self.hang_up(link, "a lost job is back, and only a new connection lists it", now);
        }
        let borrower = self.lending.borrowers.entry(id.clone()).or_insert_with(|| Borrower::new(borrower, now));
        borrower.results.retain(|(ended, _)| ended.attempt != key.0 || ended.worker != key.1);
        borrower.patience = self.patience;
        borrower.give_up_at = Some(now);
        self.add_guest(key.clone(), guest, worker_name, now);
        self.wait_for_borrower(&id, now);
        self.is_unsettled = true;
    }

    /// Gives a borrower without a link the time that its oldest guest is worth.
    pub(super) fn wait_for_borrower(&mut self, id: &ServerId, now: Time) {
        let guests = self.lending.guests.values().filter(|guest| guest.borrower == *id);
        let oldest = guests.map(|guest| guest.age(now)).max();
        if let Some((borrower, age)) = self.lending.borrowers.get_mut(id).zip(oldest) {
            borrower.give_up_at = borrower.give_up_at.max(Some(now + borrower.patience.before_stopping(age)));
        }
    }

    /// Stops the guests of a borrower whose time is over.
    pub(super) fn give_up_borrower(&mut self, id: &ServerId, now: Time) {
        let keeps_results = self.lending.borrowers[id].patience == Patience::Growing;
        let guests = self.lending.guests.iter().filter(|(_, guest)| guest.borrower == *id);
        for key in guests.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let reason = "the master of the job cannot be reached".to_owned();
            if keeps_results {
                self.hand_back(key, Cause::HandedBack, reason, now)
            } else {
                self.stop(key, reason, now)
            }
        }
        match self.lending.borrowers.get_mut(id) {
            Some(borrower) if keeps_results && !borrower.results.is_empty() => {
                borrower.patience = Patience::Strict;
                borrower.give_up_at = Some(now + RESULTS_KEPT_FOR);
            }
            _ => _ = self.lending.borrowers.remove(id),
        }
    }

    /// These partners are not silent, but turned away. Their work ends after the plain timeout without a link.
    pub(in crate::slots) fn lose_patience(&mut self, is_meant: &dyn Fn(&ServerId) -> bool, now: Time) {
        if self.patience == Patience::Strict {
            return;
        }
        let until = now + lost_after(self.links.own.timeout);
        for borrower in self.lending.borrowers.values_mut().filter(|borrower| is_meant(&borrower.partner.id)) {
            borrower.patience = Patience::Strict;
            borrower.give_up_at = borrower.give_up_at.min(Some(until));
        }
        self.lending.departed.retain(|_, departed| !is_meant(&departed.borrower.id));
        self.borrowing.lose_patience(is_meant, until);
        self.is_unsettled = true;
    }
}
