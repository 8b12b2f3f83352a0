//! Lets guests go on through a restart of their lender. For their borrowers it looks like a cut link.
//!
//! The lender stores who its guests are when it stops, and in a lab also every few seconds. After its start, each is
//! *awaited* until its worker claims it.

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
            age: None,
            shown: None,
            ended: None,
        };
        let mut all = Vec::new();
        for ((attempt, worker), guest) in &self.lending.guests {
            let borrower = &self.lending.borrowers[&guest.borrower];
            all.push(KeptGuest {
                needs: guest.needs.clone(),
                is_command: guest.is_command,
                age: Some(guest.age(now)),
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
                is_quiet: false,
                takes_starved: false,
                takes_raise: false,
                takes_needs: false,
                files: None,
                timeout: self.links.own.timeout,
                grant: None,
            };
            let borrower = self.lending.borrowers.entry(kept.borrower.clone()).or_insert(Borrower::new(partner, now));
            let age = kept.age.unwrap_or_default();
            borrower.patience = self.patience;
            borrower.give_up_at = borrower.give_up_at.max(Some(until.max(now + self.patience.before_stopping(age))));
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
                    earlier: age,
                    awaited_until: Some(until.max(now + self.patience.before_repeating(age))),
                    loss: None,
                    shown: kept.shown.map(Box::new),
                };
                self.add_guest(key, guest, kept.name, now);
                self.lending.awaited_until = Some(until);
            }
        }
    }

    /// An own worker says that it has this attempt. Returns its needs if it is an awaited guest.
    pub fn claim_guest(&mut self, worker: &ServerId, attempt: &Attempt, now: Time) -> Option<Needs> {
        let key = (attempt.clone(), worker.clone());
        self.readmit(&key, now);
        let guest = self.lending.guests.get_mut(&key)?;
        guest.awaited_until.take().map(|_| guest.needs.clone())
    }

    /// Gives up the awaited guests of a worker that has claimed all that it has, or else those whose time is over.
    pub fn stop_awaiting(&mut self, worker: Option<&ServerId>, now: Time) {
        let over = self.lending.guests.iter().filter(|((_, runner), guest)| {
            guest.awaited_until.is_some_and(|until| worker.map_or(until <= now, |worker| worker == runner))
        });
        for (key, loss) in Vec::from_iter(over.map(|(key, guest)| (key.clone(), guest.loss))) {
            let reason = "its worker has not come back with it after a restart of the owner";
            match loss {
                Some(loss) => self.depart(key, loss, now),
                None => self.hand_back(key, Cause::HandedBack, reason.to_owned(), now),
            }
        }
        self.lending.awaited_until = self.lending.guests.values().filter_map(|guest| guest.awaited_until).min();
    }
}
