//! Lets guests go on through an orderly restart of their lender. For their borrowers it looks like a cut link.
//!
//! The lender stores who its guests are when it stops. After its start, each is *awaited* until its worker claims it.

use std::time::Duration;

use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::KeptGuest;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Needs, ServerId};

use super::{Borrower, Guest};
use crate::slots::Slots;
use crate::slots::links::Partner;

impl Slots {
    /// The guests that run, and the results that their borrowers have not confirmed.
    pub fn kept_guests(&self, now: Time) -> Vec<KeptGuest> {
        let kept = |Borrower { partner, .. }: &Borrower, attempt: &Attempt, worker: &ServerId, name: &str| KeptGuest {
            borrower: partner.id.clone(),
            borrower_name: partner.name.clone(),
            address: partner.address.clone(),
            worker: worker.clone(),
            name: name.to_owned(),
            attempt: attempt.clone(),
            needs: Needs::default(),
            is_command: false,
            timeout: Duration::ZERO,
            shown: None,
            ended: None,
        };
        let mut all = Vec::new();
        for ((attempt, worker), guest) in &self.lending.guests {
            let borrower = &self.lending.borrowers[&guest.borrower];
            all.push(KeptGuest {
                needs: guest.needs.clone(),
                is_command: guest.is_command,
                shown: guest.view(now),
                timeout: guest.timeout.saturating_sub(now.since(guest.begun)),
                ..kept(borrower, attempt, worker, &borrower.shares[worker].worker_name)
            });
        }
        for borrower in self.lending.borrowers.values() {
            for (ended, name) in &borrower.results {
                all.push(KeptGuest {
                    ended: Some(ended.clone()),
                    ..kept(borrower, &ended.attempt, &ended.worker, name)
                });
            }
        }
        all
    }

    /// Goes on with what [`Slots::kept_guests`] has returned before a restart. Call it before the first input.
    pub fn restore_guests(&mut self, all: Vec<KeptGuest>, now: Time) {
        let until = now + lost_after(self.links.own.timeout);
        for kept in all {
            // Without a link it can do nothing here, and its HELLO replaces all this.
            let partner = Partner {
                id: kept.borrower.clone(),
                name: kept.borrower_name,
                address: kept.address,
                is_recognised: false,
                is_open: true,
                takes_progress: false,
                takes_starved: false,
                takes_needs: false,
                files: None,
                timeout: self.links.own.timeout,
                grant: None,
            };
            let borrower = self.lending.borrowers.entry(kept.borrower.clone()).or_insert(Borrower::new(partner, now));
            borrower.give_up_at = Some(until);
            let key = (kept.attempt, kept.worker);
            if let Some(ended) = kept.ended {
                borrower.results.push_back((ended, kept.name));
            } else if !self.lending.guests.contains_key(&key) {
                let guest = Guest {
                    borrower: kept.borrower,
                    is_command: kept.is_command,
                    begun: now,
                    timeout: kept.timeout,
                    needs: kept.needs,
                    is_fetching: false,
                    is_awaited: true,
                    shown: kept.shown.map(Box::new),
                };
                self.add_guest(key, guest, kept.name, now);
                self.lending.awaited_until = Some(until);
            }
        }
    }

    /// An own worker says that it has this attempt. Returns its needs if it is an awaited guest.
    pub fn claim_guest(&mut self, worker: &ServerId, attempt: &Attempt) -> Option<Needs> {
        let guest = self.lending.guests.get_mut(&(attempt.clone(), worker.clone()))?;
        std::mem::take(&mut guest.is_awaited).then(|| guest.needs.clone())
    }

    /// Hands back the awaited guests of a worker that has claimed all that it has, or else those of all workers.
    pub fn stop_awaiting(&mut self, worker: Option<&ServerId>, now: Time) {
        let awaited = self.lending.guests.iter().filter(|(_, guest)| guest.is_awaited).map(|(key, _)| key);
        for key in Vec::from_iter(awaited.filter(|(_, it)| worker.is_none_or(|worker| worker == it)).cloned()) {
            self.hand_back(
                key,
                Cause::HandedBack,
                "its worker has not come back with it after a restart of the owner".to_owned(),
                now,
            );
        }
    }
}
