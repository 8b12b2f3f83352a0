//! The state machine of loans: its parts, and the inputs and queries that concern both roles.
//!
//! The modules `owner` and `borrower` add the methods of one role each, and keep the tables of that role private.

use std::time::Duration;

use mutirao_state_machine::{Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Epoch, LoanState, LoanView, RequestId, ServerId};

use super::borrower::Borrower;
use super::context::Context;
use super::owner::{Borrows, Owner};
use super::{LoanConfig, LocalMaster, Notice};
use crate::whole::WholeLoan;

/// The loans of a master, both as owner and as borrower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Loans {
    pub(super) ctx: Context,
    pub(super) borrower: Borrower,
    pub(super) owner: Owner,
}

impl Loans {
    /// `boot` counts the starts of this identity. It is below 2^29 and must be advanced durably before this call.
    /// `seed` is for request ids and jitter.
    pub fn new(own: LocalMaster, config: LoanConfig, boot: u64, seed: u64, now: Time) -> Loans {
        let ctx = Context::new(own, config, boot, seed);
        Loans { ctx, borrower: Borrower::new(now), owner: Owner::default() }
    }

    /// Applies new settings. A running loan keeps its lease and margin until its next renewal. A loan that the new
    /// settings forbid is not renewed.
    pub fn configure(&mut self, config: LoanConfig) {
        self.ctx.config = config;
    }

    /// Reports a new address or name of this master.
    pub fn rename(&mut self, own: LocalMaster) {
        self.ctx.own = own;
    }

    /// Whether this master has borrowed workers or expects some. Then `Saturation::needs` decides which guests stay.
    pub fn is_borrowing(&self) -> bool {
        self.borrower.count() > 0 || self.borrower.borrows() > 0
    }

    /// Reports a heartbeat from this master, or its answer to one.
    pub fn peer_alive(&mut self, peer: &ServerId, now: Time) {
        self.borrower_alive(peer, now);
        self.owner_alive(peer, now);
    }

    /// Reports that this master has not answered within the timeout, or has said goodbye.
    pub fn peer_timeout(&mut self, peer: &ServerId, now: Time) {
        self.borrower_timeout(peer, now);
        self.owner_timeout(peer);
    }

    /// Borrowed workers that this master uses or expects.
    pub(super) fn rests_on(&self) -> Borrows {
        let promised = self.borrower.awaits();
        Borrows { here: self.borrower.borrows() - promised, promised }
    }

    /// The current loans, lent and borrowed.
    pub fn views(&self, now: Time) -> Vec<LoanView> {
        let all = self.owner.views(now).into_iter().chain(self.borrower.views(now));
        all.filter(|view| view.status != LoanState::Ended).collect()
    }

    /// The loans that count in the account of favours. They change only together with a [`Notice::Changed`] or a
    /// [`Notice::Stop`], or when the node restores them.
    pub fn whole(&self) -> impl Iterator<Item = WholeLoan<'_>> {
        self.owner.whole().chain(self.borrower.whole())
    }

    /// The epoch for an order that begins no loan. `None`: the epochs of this run are used up.
    pub fn next_epoch(&mut self, generation: u64) -> Option<Epoch> {
        self.ctx.epoch(generation)
    }

    /// A request id for a message to a stranger: a uuid v4.
    pub fn mark(&mut self) -> RequestId {
        self.ctx.request_id()
    }

    /// The number of lent workers (reserved, on their way or at a borrower), and the number of guests.
    pub fn counts(&self) -> (u64, u64) {
        (self.owner.count() as u64, self.borrower.count() as u64)
    }
}

/// The numbers of workers that `LOANS` shows. Each worker is in at most one of them. A worker that is reserved for a
/// borrower but has not left yet counts as lent, because it gets no new jobs here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Counts {
    /// This master's workers that are here and not lent.
    pub local: u64,
    /// This master's workers that are reserved, on their way or at a borrower.
    pub lent: u64,
    /// Workers of other masters that are here.
    pub borrowed: u64,
}

impl StateMachine for Loans {
    type Notice = Notice;

    /// When `tick` is due, or when [`Loans::wants_neighbours`] may become true.
    fn deadline(&self) -> Option<Time> {
        [self.owner.deadline(), self.borrower.deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        self.tick_owner(now);
        self.tick_borrower(now);
    }

    /// Corrects deadlines after a pause: this process did not run for `lost`, until now. The leases of guests kept
    /// running, so those that are over end at once. Deadlines for answers from others move by `lost`. Leases of lent
    /// workers are not shortened.
    fn excuse(&mut self, lost: Duration, now: Time) {
        self.owner.excuse(lost);
        self.excuse_borrower(lost, now);
    }

    fn check_invariants(&self) {
        self.owner.check_invariants();
        self.borrower.check_invariants();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.ctx.out)
    }
}
