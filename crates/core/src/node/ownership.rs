//! Handles orphans, which are other masters' workers that are here without a loan: returns them to their owners, or
//! finds them new ones.
//!
//! ```text
//!   an orphan registers here          its owner is TIMEOUT for --forget-owner      committed
//!   ──────────────────────> hosted ─────────────────────────────────────────> ADOPT ─────────────> sent to its new owner
//!                             │ its owner is ALIVE again
//!                             └──────────────────────────> sent home
//! ```
//!
//! Only the master that a worker has registered with proposes its adoption, because it knows that the worker is alive
//! and free. A returning home master reads the adoption in the ledger, and gives the worker up.

use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Adoption, Body, Epoch, EventKind, LoanAction, MAX_ADOPTED, Orphan, Status};

use super::subjects::Ownership;

/// The retry delay after the group has refused an adoption.
const ADOPTION_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The tag that identifies the group's answer to a proposal to adopt orphaned workers. One tag is enough, because only
/// one such proposal is pending at a time. Loan proposals use higher tags.
pub(super) const ADOPTION_REQUEST: u64 = 1;

impl Ownership<'_> {
    /// Returns orphans whose owner is back, and asks the group to adopt those whose owner is gone for good.
    pub(super) fn check_orphans(&mut self, (): (), now: Time) {
        self.orphan_check.due = self.farm.has_borrowed().then(|| now + self.own.config.interval);
        self.return_drained(now);
        let mut orphans = Vec::new();
        for (worker, owner, epoch) in self.roster().orphans() {
            match self.directory().peer_status(&owner) {
                // A drained master keeps ownership of its workers, however long it stays switched off.
                _ if self.drains.has_master(&owner) => {}
                Some((Status::Alive, _, address)) => self.farm.send_to_owner(&worker, &owner, epoch, address, now),
                Some((_, silent, _))
                    if silent >= self.own.config.forget_owner && self.directory().is_member(&owner) =>
                {
                    orphans.push(Orphan { worker, owner, generation: epoch.generation });
                }
                _ => {}
            }
        }
        if orphans.is_empty() || std::mem::replace(&mut *self.adopting, true) {
            return;
        }
        orphans.truncate(MAX_ADOPTED);
        let count = orphans.len();
        let span = Seconds(self.own.config.forget_owner);
        let Orphan { worker, owner, .. } = &orphans[0];
        let text = format!(
            "{count} workers here have been without their own master for {span} s (first: {worker} of {owner}); \
             asking the group to reassign them"
        );
        self.outbox.log(LogLevel::Info, text);
        let master = self.own.identity.server_id.clone();
        if let Some(group) = &mut self.group {
            group.ask(ADOPTION_REQUEST, LoanAction::Adopt { master, workers: orphans }, now);
        }
    }

    /// Handles the group's answer to a proposal to adopt orphaned workers.
    pub(super) fn on_adoption_answer(&mut self, body: &Body, now: Time) {
        *self.adopting = false;
        if let Body::Error(error) = body {
            self.orphan_check.due = self.orphan_check.due.max(Some(now + ADOPTION_RETRY_DELAY));
            let code = error.code.as_str();
            let detail = &error.detail;
            self.outbox.log(
                LogLevel::Info,
                format!("workers that lost their master have not been assigned a new one yet: {code}: {detail}"),
            );
        }
    }

    /// Applies the adoptions that the ledger has recorded.
    pub(super) fn on_adopted(&mut self, adoptions: Vec<Adoption>, now: Time) {
        let own_id = self.own.identity.server_id.clone();
        for Adoption { worker, from, owner, generation } in adoptions {
            let here = self.farm.is_native(&worker);
            if owner != own_id && from != own_id && !here {
                continue;
            }
            let detail = format!("worker {worker} of {from} belongs to {owner} now, generation {generation}");
            self.outbox.decisions.record(worker.as_str().to_owned(), detail.clone(), now);
            self.outbox.event(EventKind::WorkerAdopted, Some(worker.clone()), None, detail);
            if let Some(loans) = self.loans.as_mut().filter(|_| from == own_id) {
                loans.on_worker_adopted(&worker, now);
            }
            if !here {
                continue;
            }
            let epoch = Epoch { generation, counter: 0 };
            if owner == own_id {
                self.farm.rebind(&worker, &owner, epoch, now);
            } else if let Some(address) = self.directory().address_of(&owner) {
                self.farm.send_to_owner(&worker, &owner, epoch, address, now);
            }
        }
    }

    /// Returns each borrowed worker to its lender if the worker or the lender is drained. The worker finishes its jobs
    /// first.
    fn return_drained(&mut self, now: Time) {
        let Some(loans) = &mut self.loans else { return };
        let leaving = loans.borrowed_workers().filter_map(|(worker, owner)| match self.drains.has_master(owner) {
            true => Some((worker.clone(), "the worker's own master is drained")),
            false => {
                self.farm.is_drained_everywhere(worker).then(|| (worker.clone(), "an administrator drained the worker"))
            }
        });
        for (worker, why) in leaving.collect::<Vec<_>>() {
            loans.return_worker(&worker, why, now);
        }
    }
}
