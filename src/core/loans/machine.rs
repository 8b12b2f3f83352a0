//! The state machine of loans. It passes each input to the borrower's side, the owner's side, or both.

use std::net::IpAddr;
use std::time::Duration;

use super::borrower::Borrower;
use super::context::Context;
use super::owner::{Borrows, Owner};
use super::{Asked, Guest, LoanConfig, LocalMaster, Neighbour, Notice, Proposal, Saturation, Token, Unagreed};
use crate::core::LinkId;
use crate::core::links::Reply;
use crate::core::machine::{Machine, Outbox};
use crate::time::Time;
use crate::wire::{
    Epoch, LentWorker, LoanAction, LoanAnswer, LoanDone, LoanId, LoanState, LoanView, Release, ReleaseAnswer,
    RequestId, Returned, ServerId, ServiceName, Terms,
};

/// The loans of a master, both as owner and as borrower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::core) struct Loans {
    pub(super) ctx: Context,
    pub(super) borrower: Borrower,
    pub(super) owner: Owner,
}

impl Loans {
    /// `boot` counts the starts of this identity. It is below 2^29 and must be advanced durably before this call.
    /// `seed` is for request ids and jitter.
    pub(in crate::core) fn new(own: LocalMaster, config: LoanConfig, boot: u64, seed: u64, now: Time) -> Loans {
        let ctx = Context::new(own, config, boot, seed);
        Loans { ctx, borrower: Borrower::new(now), owner: Owner::default() }
    }

    // # Both sides

    /// Reports the load of the queue. The node calls this when the queue becomes saturated or stops being so, and when
    /// the pending jobs or this master's workers change. It must not call this for every single job, because it may
    /// look at all loans.
    pub(in crate::core) fn load(&mut self, load: Saturation, now: Time) {
        self.borrower.load(&self.ctx, load, now);
        let missing = self.borrower.missing();
        let recalled = self.owner.load(&mut self.ctx, self.borrower.queue(), missing, now);
        self.borrower.comes_back(&mut self.ctx, recalled, now);
    }

    /// Applies new settings. A running loan keeps its lease and margin until its next renewal. A loan that the new
    /// settings forbid is not renewed.
    pub(in crate::core) fn configure(&mut self, config: LoanConfig) {
        self.ctx.config = config;
    }

    /// Reports a new address or name of this master.
    pub(in crate::core) fn rename(&mut self, own: LocalMaster) {
        self.ctx.own = own;
    }

    /// Reports that a request failed: it could not be sent, was answered by an error, or its link is gone.
    pub(in crate::core) fn failed(&mut self, token: Token, reason: &str, now: Time) {
        if !self.owner.recall_failed(&mut self.ctx, token, reason) {
            self.borrower.failed(&mut self.ctx, token, reason, now);
        }
    }

    /// Reports that a request was sent, but was answered by an error or by the end of the connection. Another program
    /// may only understand another form of the request.
    pub(in crate::core) fn not_understood(&mut self, token: Token, reason: &str, now: Time) {
        if !self.borrower.ask_not_understood(&mut self.ctx, token, reason, now) {
            self.failed(token, reason, now);
        }
    }

    /// Reports the answer to an [`Notice::Act`], which was a RENEW or a RECALL.
    pub(in crate::core) fn done_by(&mut self, token: Token, done: LoanDone, now: Time) {
        if !self.owner.recall_done(&mut self.ctx, token) {
            self.borrower.renewed(&mut self.ctx, token, done, now);
        }
    }

    /// What the farm tells a native guest that registers or refreshes: its owner, epoch, loan and remaining lease,
    /// which is zero if the lease is over. `None`: the worker is not a guest.
    pub(in crate::core) fn terms(&self, worker: &ServerId, now: Time) -> Option<Terms> {
        self.borrower.terms(worker, now)
    }

    // # Borrower

    /// Notes that this master speaks protocol 2025/2: it wants a `COMMAND_RELEASE` before its workers go home.
    pub(in crate::core) fn speaks_older(&mut self, peer: &ServerId) {
        self.borrower.speaks_older(peer, true);
    }

    /// Whether the node should call [`Loans::neighbours`] now.
    pub(in crate::core) fn wants_neighbours(&self, now: Time) -> bool {
        self.borrower.wants_neighbours(now)
    }

    /// Passes in all known masters. The node calls this when it is wanted, right after [`Loans::load`].
    pub(in crate::core) fn neighbours(&mut self, known: Vec<Neighbour>, now: Time) {
        self.borrower.neighbours(&mut self.ctx, known, now);
    }

    pub(in crate::core) fn answered(&mut self, token: Token, answer: LoanAnswer, now: Time) {
        self.borrower.answered(&mut self.ctx, token, answer, now);
    }

    /// Reports that a worker of another master has registered, for the first time or again. The node calls this before
    /// it welcomes the worker.
    pub(in crate::core) fn came(&mut self, guest: Guest, now: Time) {
        self.borrower.came(&mut self.ctx, guest, now);
    }

    /// Reports that a guest has left, or that the farm considers it lost.
    pub(in crate::core) fn gone(&mut self, worker: &ServerId, now: Time) {
        self.borrower.gone(&mut self.ctx, worker, now);
    }

    /// Reports that a guest has finished a job.
    pub(in crate::core) fn done(&mut self, worker: &ServerId, now: Time) {
        self.borrower.done(&self.ctx, worker, now);
    }

    /// Reports the services of a registered worker. Only matters if the worker is a guest and its services have
    /// changed.
    pub(in crate::core) fn offers<'a>(
        &mut self,
        worker: &ServerId,
        services: impl Iterator<Item = &'a ServiceName> + Clone,
        now: Time,
    ) {
        self.borrower.offers(&self.ctx, worker, services, now);
    }

    /// Whether this master has borrowed workers or expects some. Then [`Saturation::needs`] decides which guests stay.
    pub(in crate::core) fn is_borrowing(&self) -> bool {
        self.borrower.count() > 0 || self.borrower.borrows() > 0
    }

    /// Handles `LOANS` `RECALL` from the native master `from`. Any other `action` is answered by an error.
    pub(in crate::core) fn recalled(&mut self, reply: Reply, from: &ServerId, action: LoanAction, now: Time) {
        self.borrower.recalled(&mut self.ctx, reply, from, action, now);
    }

    /// Handles the answer to an [`Notice::GiveBack`]. An unrequested `RELEASE_COMPLETED` comes here, too, with any
    /// token.
    pub(in crate::core) fn release_answered(&mut self, token: Token, answer: ReleaseAnswer, now: Time) {
        self.borrower.release_answered(&mut self.ctx, token, answer, now);
    }

    // # Owner

    /// Handles a request for workers.
    pub(in crate::core) fn asked(&mut self, asked: Asked, now: Time) {
        let borrows = self.rests_on();
        self.owner.asked(&mut self.ctx, asked, borrows, now);
    }

    /// Reports the result of a proposal: the log index at which the group agreed, or why it has not.
    pub(in crate::core) fn agreed(&mut self, proposal: Proposal, outcome: Result<u64, Unagreed>, now: Time) {
        self.owner.agreed(&mut self.ctx, proposal, outcome, now);
    }

    /// Passes in this owner's loans that the ledger holds as begun and not ended. The node calls this after a start and
    /// when they change. Loans from before a crash, which are unknown here, are ended in the ledger: at once if the
    /// worker is home (`here`), otherwise when it comes home or its time is over.
    pub(in crate::core) fn in_ledger(&mut self, loans: &[LentWorker], here: impl Fn(&ServerId) -> bool, now: Time) {
        self.owner.in_ledger(&mut self.ctx, loans, here, now);
    }

    /// Handles `LOANS` `RENEW` from the native master `from`. `member`: it belongs to this master's group.
    pub(in crate::core) fn renew(
        &mut self,
        reply: Reply,
        from: &ServerId,
        member: bool,
        loans: Vec<LoanId>,
        now: Time,
    ) {
        self.owner.renew(&mut self.ctx, reply, (from, member), loans, now);
    }

    /// Reports that one of this master's workers has registered here. A native worker does so on each new link and
    /// tells the highest epoch that it has seen. A foreign worker does so when it says ALIVE after the farm has given
    /// it its order. The node calls this before it welcomes the worker.
    pub(in crate::core) fn home(&mut self, worker: &ServerId, seen: Option<Epoch>, generation: u64, now: Time) {
        self.owner.home(&mut self.ctx, worker, seen, generation, now);
    }

    /// Reports that one of this master's workers is gone: its link closed, it said goodbye, it follows an order, or the
    /// farm has lost it.
    pub(in crate::core) fn left(&mut self, worker: &ServerId, now: Time) {
        self.owner.left(&mut self.ctx, worker, now);
    }

    /// Reports that a foreign worker was ordered to go on a link on which it waits for jobs, and that the link is still
    /// open. [`Loans::left`] follows when the link closes. If it stays open, the worker has ignored the order, and the
    /// order is cancelled.
    pub(in crate::core) fn told(&mut self, worker: &ServerId, now: Time) {
        self.owner.told(&self.ctx, worker, now);
    }

    /// Reports that a foreign worker was sent its order to go and closed the connection without an answer. If it soon
    /// asks for work here, it is ordered again.
    pub(in crate::core) fn may_not_have_read(&mut self, worker: &ServerId, now: Time) {
        self.owner.may_not_have_read(worker, now);
    }

    /// Reports that, according to the ledger, this worker has another owner. Its loan, if any, ends here.
    pub(in crate::core) fn disowned(&mut self, worker: &ServerId, now: Time) {
        self.owner.disowned(&mut self.ctx, worker, now);
    }

    /// Handles `COMMAND_RELEASE`. `speaker`: the sender, if it is authenticated on the link. `from`: its address.
    pub(in crate::core) fn released(
        &mut self,
        reply: Reply,
        speaker: Option<&ServerId>,
        from: IpAddr,
        release: Release,
        now: Time,
    ) {
        self.owner.released(&mut self.ctx, reply, speaker, from, release, now);
    }

    /// Handles `notify_worker_returned`. `speaker` and `from` are as in [`Loans::released`]. The node acknowledges the
    /// message if the sender is native. Only the worker's arrival proves its return.
    pub(in crate::core) fn returned(
        &mut self,
        speaker: Option<&ServerId>,
        from: IpAddr,
        returned: Returned,
        request_id: Option<&RequestId>,
        now: Time,
    ) {
        self.owner.returned(&mut self.ctx, speaker, from, (returned, request_id), now);
    }

    /// Reports a heartbeat from this master, or its answer to one.
    pub(in crate::core) fn peer_alive(&mut self, peer: &ServerId, now: Time) {
        self.owner.peer_alive(&self.ctx, peer, now);
        self.borrower.peer_alive(&mut self.ctx, peer, now);
    }

    /// Reports a heartbeat from this address by somebody who calls itself `speaker`.
    pub(in crate::core) fn borrower_heard(&mut self, speaker: &ServerId, from: IpAddr, now: Time) {
        self.owner.borrower_heard(&self.ctx, speaker, from, now);
    }

    /// Reports that this master has not answered within the timeout, or has said goodbye.
    pub(in crate::core) fn peer_timeout(&mut self, peer: &ServerId, now: Time) {
        self.owner.peer_timeout(&mut self.ctx, peer, now);
        self.borrower.peer_timeout(peer);
    }

    /// Reports that a link is gone, so nobody waits for an answer on it.
    pub(in crate::core) fn link_closed(&mut self, link: LinkId, now: Time) {
        self.owner.link_closed(&mut self.ctx, link, now);
    }

    // # Queries

    /// Borrowed workers that this master uses or expects.
    pub(super) fn rests_on(&self) -> Borrows {
        let promised = self.borrower.awaits();
        Borrows { here: self.borrower.borrows() - promised, promised }
    }

    /// The current loans, lent and borrowed.
    pub(in crate::core) fn views(&self, now: Time) -> Vec<LoanView> {
        let all = self.owner.views(now).into_iter().chain(self.borrower.views(now));
        all.filter(|view| view.status != LoanState::Ended).collect()
    }

    /// A request id for a message to a stranger: a uuid v4.
    pub(in crate::core) fn mark(&mut self) -> RequestId {
        self.ctx.request_id()
    }

    /// The number of lent workers (reserved, on their way or at a borrower), and the number of guests.
    pub(in crate::core) fn counts(&self) -> (u64, u64) {
        (self.owner.count() as u64, self.borrower.count() as u64)
    }

    /// Whether this worker is lent: reserved, on its way or at a borrower.
    pub(in crate::core) fn has_lent(&self, worker: &ServerId) -> bool {
        self.owner.has(worker)
    }

    /// Whether this worker is lent and native.
    pub(in crate::core) fn has_lent_native(&self, worker: &ServerId) -> bool {
        self.owner.has_native(worker)
    }

    /// The lent workers, each with its borrower.
    pub(in crate::core) fn lent(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        self.owner.borrowers()
    }

    /// The guests, each with its owner.
    pub(in crate::core) fn guests(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        self.borrower.owners()
    }
}

/// The numbers of workers that `LOANS` shows. Each worker is in at most one of them. A worker that is reserved for a
/// borrower but has not left yet counts as lent, because it gets no new jobs here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(in crate::core) struct Counts {
    /// This master's workers that are here and not lent.
    pub(in crate::core) local: u64,
    /// This master's workers that are reserved, on their way or at a borrower.
    pub(in crate::core) lent: u64,
    /// Workers of other masters that are here.
    pub(in crate::core) borrowed: u64,
}

impl Machine for Loans {
    type Notice = Notice;

    /// When `tick` is due, or when [`Loans::wants_neighbours`] may become true.
    fn deadline(&self) -> Option<Time> {
        [self.owner.deadline(), self.borrower.deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        self.owner.tick(&mut self.ctx, now);
        self.borrower.tick(&mut self.ctx, now);
    }

    /// Corrects deadlines after a pause: this process did not run for `lost`, until now. The leases of guests kept
    /// running, so those that are over end at once. Deadlines for answers from others move by `lost`. Leases of lent
    /// workers are not shortened.
    fn excuse(&mut self, lost: Duration, now: Time) {
        self.owner.excuse(&self.ctx, lost);
        self.borrower.excuse(&mut self.ctx, lost, now);
    }

    fn check_invariants(&self) {
        self.owner.check_invariants();
        self.borrower.check_invariants();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.ctx.out)
    }
}
