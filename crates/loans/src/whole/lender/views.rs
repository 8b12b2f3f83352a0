//! Read-only queries about the workers that this master has lent.

use std::time::Duration;

use mutirao_wire::slots::LoanSide;
use mutirao_wire::time::Time;
use mutirao_wire::{LoanState, LoanView, ServerId, ServiceName};

use super::{LedgerStatus, LendStage, OutgoingLoan, RenewalMode, WorkerLender};
use crate::whole::context::LoanContext;
use crate::whole::{MAX_LOANS, MAX_PENDING_GRANTS, WholeLoan, WorkerLoans, third_party_loan_limit};

impl WorkerLender {
    /// The number of lent workers: reserved, on their way, or at a borrower.
    pub(crate) fn count(&self) -> usize {
        self.lent.len()
    }

    /// The views of all outgoing loans, in no particular order.
    pub(crate) fn views(&self, now: Time) -> Vec<LoanView> {
        let live = self.lent.iter().map(|(worker, loan)| loan.view(worker, now));
        live.chain(self.history.views().cloned()).collect()
    }

    /// The loans whose workers have been sent out and have not returned. Loans from before the last restart are
    /// excluded, because their workers may have left the borrower long ago.
    pub(crate) fn whole_loans(&self) -> impl Iterator<Item = WholeLoan<'_>> {
        let away = self.lent.iter().filter(|(_, loan)| loan.state() != LoanState::Proposed && !loan.restored);
        away.map(|(worker, loan)| WholeLoan {
            side: LoanSide::Lender,
            worker,
            partner: (&loan.borrower.peer, &loan.name),
        })
    }

    /// How many more loans can begin, and the reason if none can.
    pub(crate) fn loan_capacity(&self, ctx: &LoanContext) -> (usize, &'static str) {
        let orders = usize::try_from(ctx.epochs_left() / 2).unwrap_or(usize::MAX);
        let loans = MAX_LOANS.saturating_sub(self.lent.len());
        match (self.pending_grants.len() < MAX_PENDING_GRANTS, loans, orders) {
            (_, _, 0) => (0, "this master must be restarted before it can lend more workers"),
            (_, 0, _) => (0, "this master has lent as many workers as it can keep track of"),
            (false, _, _) => (0, "too many loan requests are waiting for the group's approval"),
            (true, loans, orders) => (loans.min(orders), ""),
        }
    }

    /// A description of the outcome of the last request for workers, and how long ago it was received.
    pub(crate) fn last_request(&self, now: Time) -> Option<(&str, Duration)> {
        self.last_request.as_ref().map(|(text, at)| (text.as_str(), now.since(*at)))
    }

    /// The borrowers that are cooling down, each with the remaining time.
    pub(crate) fn active_cooldowns(&self, now: Time) -> impl Iterator<Item = (&ServerId, Duration)> {
        let waits = self.cooldowns.iter().filter(move |(_, until)| **until > now);
        waits.map(move |(borrower, until)| (borrower, until.since(now)))
    }
}

impl WorkerLoans {
    /// Whether this worker is lent: reserved, on its way or at a borrower.
    pub fn has_lent(&self, worker: &ServerId) -> bool {
        self.lender.lent.contains_key(worker)
    }

    /// Whether this worker is lent and native, in which case it sends only native messages.
    pub fn has_lent_native(&self, worker: &ServerId) -> bool {
        self.lender.lent.get(worker).is_some_and(|loan| loan.native)
    }

    /// The borrower's name for each lent worker that offers this service.
    pub fn borrowers_of(&self, service: &ServiceName) -> impl Iterator<Item = &str> {
        self.lender.lent.values().filter(move |loan| loan.services.contains(service)).map(|loan| loan.name.as_str())
    }

    /// The lent workers, each with its borrower.
    pub fn lent(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        self.lender.lent.iter().map(|(worker, loan)| (worker, &loan.borrower.peer))
    }
}

impl OutgoingLoan {
    fn state(&self) -> LoanState {
        match self.stage {
            LendStage::Proposed { .. } | LendStage::Offered => LoanState::Proposed,
            LendStage::Moving { .. } => LoanState::Moving,
            LendStage::Active => LoanState::Active,
            LendStage::Recalled { .. } => LoanState::Recalled,
            LendStage::Returning { .. } => LoanState::Returning,
        }
    }

    /// The time at which the loan ends unless it is renewed, or `None` if it has no end.
    fn ends_at(&self) -> Option<Time> {
        match self.renewal {
            RenewalMode::Lease | RenewalMode::Heartbeats => Some(self.lease_end),
            RenewalMode::Unmonitored => self.native.then(|| self.since + third_party_loan_limit(self.lease_duration)),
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
            epoch: (self.stage != LendStage::Offered).then_some(self.epoch),
            lease: self.ends_at().map(|end| end.since(now)),
            agreed: self.ledger_status == LedgerStatus::Agreed,
            age: now.since(self.since),
            done: 0,
            reason: self.reason.clone(),
            facts: Box::default(),
        }
    }
}
