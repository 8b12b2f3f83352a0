//! Maintains the *lending credit* account: the slot time lent to and borrowed from each other master. Adds loans of
//! whole workers to it, schedules saving it, and answers `LOANS` with `TOTALS`.
//!
//! The account itself belongs to the slot-lending state machine, which counts lent and borrowed slots on its own.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_wire::credit::{CreditTotals, TotalsAnswer};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, LOANS_PAGE, ServerId};

use super::subjects::CreditAccounting;

/// The delay before a change to the credit account is persisted. A crash loses about this much accounting.
const SAVE_DELAY: Duration = Duration::from_secs(5);

/// Tracks when the lending credit (the slot time lent to and borrowed from each master) must be updated and saved.
#[derive(Debug, Default)]
pub(super) struct CreditStorage {
    /// Whether the event loop persists the credit account.
    pub(super) is_durable: bool,
    /// Whether the event loop also stores the guest jobs when the node stops.
    pub(super) keeps_guests: bool,
    /// Whether a whole-worker loan may have started or ended since the last count.
    pub(super) needs_recount: bool,
    /// Credit totals waiting for the event loop to persist them.
    pub(super) to_store: Option<Vec<CreditTotals>>,
}

impl CreditAccounting<'_> {
    /// Updates the credit account and schedules saving it. Called after each input, once arriving workers are in the
    /// farm.
    #[inline]
    pub(super) fn update_account(&mut self, now: Time) {
        let (Some(slots), Some(loans)) = (self.slots.as_deref_mut(), self.loans.as_deref()) else { return };
        if std::mem::take(&mut self.credit_storage.needs_recount) {
            slots.account_mut().set_whole_loans(loans.whole_loans(), &|worker| self.farm.slots_of(worker), now);
        }
        if self.credit_storage.is_durable && slots.account().is_unsaved() {
            self.credit_write.due.get_or_insert(now + SAVE_DELAY);
        }
    }

    pub(super) fn store_account(&mut self, (): (), now: Time) {
        self.credit_storage.to_store = self.slots.as_deref_mut().map(|slots| slots.account_mut().save(now));
    }

    /// Answers with one page of per-master credit totals.
    pub(super) fn totals(&mut self, reply: &Reply, after: Option<&ServerId>, now: Time) {
        let mut rest = self.slots.iter().flat_map(|slots| slots.account().by_master(after, now));
        let totals = rest.by_ref().take(LOANS_PAGE).collect();
        let more = rest.next().is_some();
        let answer = TotalsAnswer { server_id: self.own.identity.server_id.clone(), totals, more };
        self.outbox.reply(reply, Body::TotalsAnswer(Box::new(answer)));
    }
}
