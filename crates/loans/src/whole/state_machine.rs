//! The state machine for whole-worker loans: its components, and the inputs and queries common to lenders and
//! borrowers.
//!
//! The modules `lender` and `borrower` each add the methods of one role, and keep that role's tables private.

use std::time::Duration;

use mutirao_state_machine::{Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Epoch, LoanState, LoanView, RequestId, ServerId};

use super::borrower::WorkerBorrower;
use super::context::LoanContext;
use super::lender::{BorrowedCounts, WorkerLender};
use super::{LoanConfig, LoanNotice, LocalMasterInfo};
use crate::whole::WholeLoan;

/// The loans of a master, both as lender and as borrower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerLoans {
    pub(super) ctx: LoanContext,
    pub(super) borrower: WorkerBorrower,
    pub(super) lender: WorkerLender,
}

impl WorkerLoans {
    /// `boot` counts this master's starts. It must be below 2^29, and must be incremented and persisted before this
    /// call. `seed` is used for request ids and jitter.
    pub fn new(own: LocalMasterInfo, config: LoanConfig, boot: u64, seed: u64, now: Time) -> WorkerLoans {
        let ctx = LoanContext::new(own, config, boot, seed);
        WorkerLoans { ctx, borrower: WorkerBorrower::new(now), lender: WorkerLender::default() }
    }

    /// Applies new settings. A running loan keeps its lease and margin until its next renewal. A loan that the new
    /// settings forbid is not renewed.
    pub fn configure(&mut self, config: LoanConfig) {
        self.ctx.config = config;
    }

    /// Updates this master's name and address.
    pub fn set_identity(&mut self, own: LocalMasterInfo) {
        self.ctx.own = own;
    }

    /// Whether this master has or expects borrowed workers. If so, `Saturation::needs` determines which of them are
    /// kept.
    pub fn is_borrowing(&self) -> bool {
        self.borrower.count() > 0 || self.borrower.borrowed_count() > 0
    }

    /// Reports a heartbeat from `peer`, or its answer to one.
    pub fn peer_alive(&mut self, peer: &ServerId, now: Time) {
        self.on_borrower_alive(peer, now);
        self.on_lender_alive(peer, now);
    }

    /// Handles a peer that has timed out or announced its shutdown.
    pub fn peer_timeout(&mut self, peer: &ServerId, now: Time) {
        self.on_borrower_timeout(peer, now);
        self.on_lender_timeout(peer);
    }

    /// The numbers of borrowed workers that this master is using or expecting.
    pub(super) fn borrowed_counts(&self) -> BorrowedCounts {
        let promised = self.borrower.promised_count();
        BorrowedCounts { here: self.borrower.borrowed_count() - promised, promised }
    }

    /// The current loans, lent and borrowed.
    pub fn views(&self, now: Time) -> Vec<LoanView> {
        let all = self.lender.views(now).into_iter().chain(self.borrower.views(now));
        all.filter(|view| view.status != LoanState::Ended).collect()
    }

    /// The loans that count towards the lending credit. They change only together with a [`LoanNotice::Changed`] or a
    /// [`LoanNotice::Stop`], or when the node restores them.
    pub fn whole_loans(&self) -> impl Iterator<Item = WholeLoan<'_>> {
        self.lender.whole_loans().chain(self.borrower.whole_loans())
    }

    /// Allocates an epoch for a move command that does not start a loan. Returns `None` if this boot's epochs are
    /// exhausted.
    pub fn next_epoch(&mut self, generation: u64) -> Option<Epoch> {
        self.ctx.next_epoch(generation)
    }

    /// Generates a request id (a version 4 UUID) for a message to a third-party master.
    pub fn new_request_id(&mut self) -> RequestId {
        self.ctx.request_id()
    }

    /// The number of lent workers (reserved, on their way or at a borrower), and the number of borrowed workers.
    pub fn counts(&self) -> (u64, u64) {
        (self.lender.count() as u64, self.borrower.count() as u64)
    }
}

/// The worker counts that `LOANS` shows. Each worker is counted at most once. A worker that is reserved for a borrower
/// but has not left yet counts as lent, because it gets no new local jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct LoanCounts {
    /// This master's own workers that are connected and not lent.
    pub local: u64,
    /// This master's workers that are reserved, on their way or at a borrower.
    pub lent: u64,
    /// Other masters' workers that are connected to this one.
    pub borrowed: u64,
}

impl StateMachine for WorkerLoans {
    type Notice = LoanNotice;

    /// When `tick` is due, or when [`WorkerLoans::needs_round`] may become true.
    fn deadline(&self) -> Option<Time> {
        [self.lender.deadline(), self.borrower.deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        self.tick_lender(now);
        self.tick_borrower(now);
    }

    /// Adjusts the deadlines after this process was suspended for `lost`. Leases of borrowed workers kept running, so
    /// expired ones end immediately. Response timeouts are extended by `lost`, and leases of lent workers are not
    /// shortened.
    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.lender.compensate_for_suspend(lost);
        self.shift_borrower_deadlines(lost, now);
    }

    fn check_invariants(&self) {
        self.lender.check_invariants();
        self.borrower.check_invariants();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.ctx.out)
    }
}
