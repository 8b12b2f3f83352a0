//! Queries on the owner's side.

use std::time::Duration;

use mutirao_wire::slots::Side;
use mutirao_wire::time::Time;
use mutirao_wire::{LoanState, LoanView, ServerId, ServiceName};

use super::{Lent, Owner, Record, Renewal, Stage};
use crate::whole::WholeLoan;
use crate::whole::context::Context;
use crate::whole::{Loans, MAX_DEALS, MAX_LOANS, longest_stay};

impl Owner {
    /// The number of lent workers: reserved, on their way, or at a borrower.
    pub(crate) fn count(&self) -> usize {
        self.lent.len()
    }

    /// All loans, in any order.
    pub(crate) fn views(&self, now: Time) -> Vec<LoanView> {
        let live = self.lent.iter().map(|(worker, loan)| loan.view(worker, now));
        live.chain(self.over.views().cloned()).collect()
    }

    /// The workers that were ordered to go and are not home yet. A loan from before the last start is not renewed, and
    /// its worker may have been gone for long.
    pub(crate) fn whole(&self) -> impl Iterator<Item = WholeLoan<'_>> {
        let away = self.lent.iter().filter(|(_, loan)| loan.state() != LoanState::Proposed && !loan.remembered);
        away.map(|(worker, loan)| WholeLoan { side: Side::Lender, worker, partner: (&loan.borrower.peer, &loan.name) })
    }

    /// How many more loans can begin, and the reason if none can.
    pub(crate) fn room(&self, ctx: &Context) -> (usize, &'static str) {
        let orders = usize::try_from(ctx.orders_left() / 2).unwrap_or(usize::MAX);
        let loans = MAX_LOANS.saturating_sub(self.lent.len());
        match (self.deals.len() < MAX_DEALS, loans, orders) {
            (_, _, 0) => (0, "this master can give no more orders before its next start"),
            (_, 0, _) => (0, "this master has lent as many workers as it can keep track of"),
            (false, _, _) => (0, "too many requests wait here for the agreement of the group"),
            (true, loans, orders) => (loans.min(orders), ""),
        }
    }

    /// The result of the last request, and how long ago it was.
    pub(crate) fn last_asked(&self, now: Time) -> Option<(&str, Duration)> {
        self.last_asked.as_ref().map(|(text, at)| (text.as_str(), now.since(*at)))
    }

    /// The borrowers that are cooling down, each with the remaining time.
    pub(crate) fn all_cooling(&self, now: Time) -> impl Iterator<Item = (&ServerId, Duration)> {
        let waits = self.cooling.iter().filter(move |(_, until)| **until > now);
        waits.map(move |(who, until)| (who, until.since(now)))
    }
}

impl Loans {
    /// Whether this worker is lent: reserved, on its way or at a borrower.
    pub fn has_lent(&self, worker: &ServerId) -> bool {
        self.owner.lent.contains_key(worker)
    }

    /// Whether this worker is lent and native. Then only messages of a native worker can come from it.
    pub fn has_lent_native(&self, worker: &ServerId) -> bool {
        self.owner.lent.get(worker).is_some_and(|loan| loan.native)
    }

    /// The names of the masters that have lent workers with this service, one for each worker.
    pub fn borrowers_of(&self, service: &ServiceName) -> impl Iterator<Item = &str> {
        self.owner.lent.values().filter(move |loan| loan.services.contains(service)).map(|loan| loan.name.as_str())
    }

    /// The lent workers, each with its borrower.
    pub fn lent(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        self.owner.lent.iter().map(|(worker, loan)| (worker, &loan.borrower.peer))
    }
}

impl Lent {
    fn state(&self) -> LoanState {
        match self.stage {
            Stage::Proposed { .. } | Stage::Offered => LoanState::Proposed,
            Stage::Moving { .. } => LoanState::Moving,
            Stage::Active => LoanState::Active,
            Stage::Recalled { .. } => LoanState::Recalled,
            Stage::Returning { .. } => LoanState::Returning,
        }
    }

    /// The time at which the loan ends unless it is renewed, or `None` if it has no end.
    fn ends(&self) -> Option<Time> {
        match self.renewal {
            Renewal::Lease | Renewal::Heartbeats => Some(self.lease),
            Renewal::Unheard => self.native.then(|| self.since + longest_stay(self.term)),
        }
    }

    pub(super) fn view(&self, worker: &ServerId, now: Time) -> LoanView {
        let peer = self.borrower.peer.to_string();
        LoanView {
            loan_id: self.loan_id.clone(),
            worker: worker.clone(),
            out: true,
            peer,
            status: self.state(),
            epoch: (self.stage != Stage::Offered).then_some(self.epoch),
            lease: self.ends().map(|end| end.since(now)),
            agreed: self.record == Record::Agreed,
            age: now.since(self.since),
            done: 0,
            reason: self.reason.clone(),
        }
    }
}
