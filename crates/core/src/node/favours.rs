//! Keeps the account of favours: tells it of whole workers, has it stored, and answers `LOANS` with `TOTALS`.
//!
//! The account itself belongs to the slots, which count their own part.

use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_wire::favours::{Favours, TotalsAnswer};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, LOANS_PAGE, ServerId};

use super::subjects::Accountant;

/// Time from a change of the account until it is stored. A crash loses about this much.
const STORE_AFTER: Duration = Duration::from_secs(5);

/// What is left to do for the account.
#[derive(Debug, Default)]
pub(super) struct Bookkeeping {
    /// Whether the event loop stores the account.
    pub(super) is_durable: bool,
    /// Whether it also stores the guest jobs when the node stops.
    pub(super) keeps_guests: bool,
    /// Whether a loan of a whole worker may have begun or ended since they were counted.
    pub(super) must_count: bool,
    /// Totals that the event loop has not taken yet.
    pub(super) to_store: Option<Vec<Favours>>,
}

impl Accountant<'_> {
    /// Called after each input, when the farm knows the workers that have arrived.
    #[inline]
    pub(super) fn keep_account(&mut self, now: Time) {
        let (Some(slots), Some(loans)) = (self.slots.as_deref_mut(), self.loans.as_deref()) else { return };
        if std::mem::take(&mut self.bookkeeping.must_count) {
            slots.account_mut().count_whole(loans.whole(), &|worker| self.farm.slots_of(worker), now);
        }
        if self.bookkeeping.is_durable && slots.account().is_unsaved() {
            self.account_write.due.get_or_insert(now + STORE_AFTER);
        }
    }

    pub(super) fn store_account(&mut self, (): (), now: Time) {
        self.bookkeeping.to_store = self.slots.as_deref_mut().map(|slots| slots.account_mut().save(now));
    }

    /// Answers with a page of the account.
    pub(super) fn totals(&mut self, reply: &Reply, after: Option<&ServerId>, now: Time) {
        let mut rest = self.slots.iter().flat_map(|slots| slots.account().by_master(after, now));
        let totals = rest.by_ref().take(LOANS_PAGE).collect();
        let more = rest.next().is_some();
        let answer = TotalsAnswer { server_id: self.own.identity.server_id.clone(), totals, more };
        self.comm.reply(reply, Body::TotalsAnswer(Box::new(answer)));
    }
}
