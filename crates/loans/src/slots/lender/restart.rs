//! Keeps guests running across a restart of their lender. To their borrowers, the restart looks like a broken link.
//!
//! The lender persists its list of guests when it stops, and in a lab also every few seconds. After the restart, each
//! guest is *awaited* until its worker claims it.

use std::time::Duration;

use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::StoredGuest;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Needs, ServerId};

use super::{BorrowerState, GuestAttempt};
use crate::slots::SlotLoans;
use crate::slots::links::SlotPartner;

impl SlotLoans {
    /// Returns the running guests, and the results that borrowers have not acknowledged yet.
    pub fn guests_to_persist(&self, now: Time) -> Vec<StoredGuest> {
        let stored = |BorrowerState { partner, .. }: &BorrowerState,
                      attempt: &Attempt,
                      worker: &ServerId,
                      name: &str| StoredGuest {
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
            all.push(StoredGuest {
                needs: guest.needs.clone(),
                is_command: guest.is_command,
                age: Some(guest.age(now)),
                shown: guest.view(now),
                timeout: guest.timeout.saturating_sub(now.since(guest.started_at)),
                ..stored(borrower, attempt, worker, &borrower.shares[worker].worker_name)
            });
        }
        for borrower in self.lending.borrowers.values() {
            for (ended, name) in &borrower.results {
                all.push(StoredGuest {
                    ended: Some(ended.clone()),
                    ..stored(borrower, &ended.attempt, &ended.worker, name)
                });
            }
        }
        all
    }

    /// Restores the guests that [`SlotLoans::guests_to_persist`] returned before a restart. Call it before the first
    /// input.
    pub fn restore_guests(&mut self, all: Vec<StoredGuest>, now: Time) {
        let until = now + lost_after(self.links.hello.timeout);
        for stored in all {
            // A neighbour's id starts with the name of its grant.
            let granted = stored.borrower.as_str().rsplit_once('/').map(|(name, _)| name);
            let neighbour = granted.filter(|name| *name != stored.address.to_string()).unwrap_or(&stored.borrower_name);
            let neighbour = stored.shown.is_some().then(|| neighbour.to_owned());
            // Some of these fields are placeholders. That is safe: the borrower can do nothing until it reconnects, and
            // its HELLO then replaces them.
            let partner = SlotPartner {
                id: stored.borrower.clone(),
                name: stored.borrower_name,
                address: stored.address,
                is_recognised: false,
                is_open: true,
                is_quiet: false,
                transfer_token: None,
                timeout: self.links.hello.timeout,
                grant: None,
            };
            let borrower =
                self.lending.borrowers.entry(stored.borrower.clone()).or_insert(BorrowerState::new(partner, now));
            let age = stored.age.unwrap_or_default();
            borrower.grace_policy = self.grace_policy;
            borrower.give_up_at = borrower.give_up_at.max(Some(until.max(now + self.grace_policy.stop_after(age))));
            let key = (stored.attempt, stored.worker);
            if let Some(ended) = stored.ended {
                borrower.results.push_back((ended, stored.name));
            } else if !self.lending.guests.contains_key(&key) {
                let guest = GuestAttempt {
                    borrower: stored.borrower,
                    is_command: stored.is_command,
                    started_at: now,
                    timeout: stored.timeout,
                    needs: stored.needs,
                    is_fetching: false,
                    prior_runtime: age,
                    awaited_until: Some(until.max(now + self.grace_policy.rerun_after(age))),
                    loss: None,
                    view: stored.shown.map(Box::new),
                    neighbour,
                };
                self.add_guest(key, guest, stored.name, now);
                self.lending.awaited_until = Some(until);
            }
        }
    }

    /// Handles a reconnected worker's report that it still has this attempt. Returns the attempt's needs if it is a
    /// guest that this master was waiting to hear about.
    pub fn claim_guest(&mut self, worker: &ServerId, attempt: &Attempt, now: Time) -> Option<Needs> {
        let key = (attempt.clone(), worker.clone());
        self.readmit(&key, now);
        let guest = self.lending.guests.get_mut(&key)?;
        guest.awaited_until.take().map(|_| guest.needs.clone())
    }

    /// Gives up on guests whose workers have not confirmed that they still run them. With `Some(worker)`, which has
    /// finished reporting its attempts, this affects that worker's unconfirmed guests. With `None`, it affects those
    /// whose deadline has passed.
    pub fn expire_awaited_guests(&mut self, worker: Option<&ServerId>, now: Time) {
        let expired = self.lending.guests.iter().filter(|((_, runner), guest)| {
            guest.awaited_until.is_some_and(|until| worker.map_or(until <= now, |worker| worker == runner))
        });
        for (key, loss) in Vec::from_iter(expired.map(|(key, guest)| (key.clone(), guest.loss))) {
            let reason = "the lender was restarted, and its worker did not reconnect with the job";
            match loss {
                Some(loss) => self.report_lost(key, loss, now),
                None => self.return_guest(key, Cause::HandedBack, reason.to_owned(), now),
            }
        }
        self.lending.awaited_until = self.lending.guests.values().filter_map(|guest| guest.awaited_until).min();
    }
}
