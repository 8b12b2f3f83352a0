//! The borrower's side: requests to peers, the workers that they promise, and the borrowed workers that are connected.
//!
//! ```text
//!   saturated ── peers ──> round: ask each, waiting up to 5 s ──> promises ── 10 s ──> abandoned
//!                                                                    │
//!      Active <── worker arrives ────────────────────────────────────┘
//!        │ Renew at a third of the lease
//!        ├ load below release, or no job needs it ──> Announced (COMMAND_RELEASE, 2025/2) ──> Leaving ──> NotifyReturned
//!        ├ recalled, not renewed ──> Leaving, with grace ──> Stop
//!        └ lease expired ──> Stop
//! ```
//!
//! - A borrowed worker whose lender has timed out is not returned when the load drops. It stays until its lease
//!   expires.
//! - A worker has at most one entry in the table of borrowed workers.
//! - Every change to a borrowed worker's entry must be followed by [`WorkerBorrower::update_deadline`].

mod demand;
mod leave;
#[cfg(test)]
mod model_hooks;
mod requests;
mod surplus;
mod uninvited;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leave::OutgoingRelease;
use mutirao_wire::slots::LoanSide;
use mutirao_wire::time::Time;
use mutirao_wire::{LoanId, LoanView, ServerId, Terms};
use requests::{PromisedWorker, RequestForm, RequestRound, UnnamedPromises};
use uninvited::UninvitedWorker;
use workers::{BorrowStage, IncomingLoan, PendingRenewal};

use super::deadlines::{WorkerDeadlines, keys_where};
use super::views::LoanHistory;
use super::{LoanRequestToken, MAX_LOANS, MAX_NEEDS, MAX_PROMISED, Saturation, WorkerLoans};
use crate::whole::WholeLoan;

/// Maximum number of timed-out lenders that are tracked.
const MAX_TIMED_OUT: usize = 1024;

/// Maximum number of third-party masters whose protocol or request format is recorded.
const MAX_THIRD_PARTY_PEERS: usize = 1024;

/// How long after a request a promised worker is still recognised as borrowed. Some workers only get their move command
/// when they next ask for work, long after this master has stopped waiting for them.
const PROMISE_VALIDITY: Duration = Duration::from_secs(120);

/// The borrower-side state of whole-worker loans.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WorkerBorrower {
    /// The most recently reported load of the queue.
    pub(super) load: Saturation,
    /// The number of this master's workers that were recalled but have not returned yet.
    recalled: u32,
    round: Option<RequestRound>,
    promises: BTreeMap<ServerId, PromisedWorker>,
    /// For each recently promised worker, the lender and the time of the request. At most [`MAX_PROMISED`] entries.
    promised_by: BTreeMap<ServerId, (ServerId, Time)>,
    /// Workers that lenders promised without giving their ids.
    unnamed: UnnamedPromises,
    /// The earliest time of the next round.
    next_round_at: Time,
    /// The number of consecutive rounds in which no worker was promised.
    failed_rounds: u32,
    /// The peers that were asked and promised no workers. Used only if there are more peers than one round may ask, so
    /// that the next round begins with the others. Cleared once all have been asked.
    declined: BTreeSet<ServerId>,
    /// The result of the last round, as one sentence.
    last_outcome: String,
    workers: BTreeMap<ServerId, IncomingLoan>,
    deadlines: WorkerDeadlines,
    renewing: BTreeMap<LoanRequestToken, PendingRenewal>,
    releases: BTreeMap<LoanRequestToken, OutgoingRelease>,
    /// The counter from which display ids are generated for loans without an id.
    last_loan_number: u64,
    /// The masters whose last offer used protocol 2025/2, and which therefore expect a `COMMAND_RELEASE`.
    peers_of_2025: BTreeSet<ServerId>,
    /// The request format to use for each third-party master.
    request_forms: BTreeMap<ServerId, RequestForm>,
    /// The lenders whose status is TIMEOUT. No worker is sent back to them.
    timed_out: BTreeSet<ServerId>,
    /// Third-party workers that arrived without being promised and were sent home. At most [`MAX_LOANS`].
    uninvited: BTreeMap<ServerId, UninvitedWorker>,
    pub(super) history: LoanHistory,
}

impl WorkerBorrower {
    pub(super) fn new(now: Time) -> WorkerBorrower {
        WorkerBorrower {
            next_round_at: now,
            last_outcome: "no master has been asked yet".to_owned(),
            ..WorkerBorrower::default()
        }
    }

    /// How many workers the queue needs in addition to this master's own, the useful borrowed ones and the promised
    /// ones.
    pub(super) fn missing_workers(&self) -> u32 {
        self.load.extra_workers(self.load.pending).saturating_sub(self.active_or_promised(IncomingLoan::is_useful))
    }

    /// The number of promised workers plus the active borrowed workers that match `fits`.
    fn active_or_promised(&self, fits: impl Fn(&IncomingLoan) -> bool) -> u32 {
        let expected = self.active_workers().filter(|borrowed| fits(borrowed)).count() + self.promised_count();
        u32::try_from(expected).unwrap_or(u32::MAX)
    }

    /// The borrowed workers that are accepting jobs.
    fn active_workers(&self) -> impl Iterator<Item = &IncomingLoan> {
        let here = self.workers.iter().filter(|(worker, _)| !self.load.absent.contains(worker));
        here.map(|(_, borrowed)| borrowed).filter(|borrowed| borrowed.stage == BorrowStage::Active)
    }

    /// When [`WorkerLoans::tick_borrower`] is due, or when [`WorkerLoans::needs_round`] may become true.
    pub(super) fn deadline(&self) -> Option<Time> {
        let ask = self.round.as_ref().and_then(RequestRound::until);
        let promise = self.promises.values().map(|promise| promise.until).min();
        let unnamed = (self.unnamed.count() > 0).then_some(self.unnamed.until);
        let pending = self.releases.values().map(|pending| pending.until).min();
        let waits = self.needs_workers() && self.round.is_none() && self.promised_count() == 0;
        let round = waits.then_some(self.next_round_at);
        [ask, promise, unnamed, pending, round, self.deadlines.first()].into_iter().flatten().min()
    }

    /// The number of borrowed workers that this master is using or expecting. It does not lend while there are any.
    pub(super) fn borrowed_count(&self) -> usize {
        let here =
            self.workers.values().filter(|borrowed| borrowed.stage == BorrowStage::Active && borrowed.invited).count();
        here + self.promised_count()
    }

    /// The number of workers that are promised but have not arrived.
    pub(super) fn promised_count(&self) -> usize {
        self.promises.len() + self.unnamed.count() as usize
    }

    /// The number of borrowed workers.
    pub(super) fn count(&self) -> usize {
        self.workers.len()
    }

    /// Updates the next deadline of a borrowed worker.
    fn update_deadline(&mut self, worker: &ServerId) {
        let due = self.workers.get(worker).and_then(IncomingLoan::due);
        self.deadlines.set(worker, due);
    }

    /// The views of all borrowed loans, in no particular order.
    pub(super) fn views(&self, now: Time) -> Vec<LoanView> {
        let borrowed_workers = self.workers.iter().map(|(worker, borrowed)| borrowed.view(worker, now));
        let promised = self.promises.iter().filter_map(|(worker, promise)| promise.view(worker, now));
        borrowed_workers.chain(promised).chain(self.history.views().cloned()).collect()
    }

    /// The loans of the borrowed workers whose use has not ended, for the lending credit. A native worker that no
    /// lender promised or confirmed is omitted, because it has merely lost its own master. A third-party worker is
    /// always included, because it does not say whether it was lent.
    pub(super) fn whole_loans(&self) -> impl Iterator<Item = WholeLoan<'_>> {
        let is_lent =
            |borrowed: &IncomingLoan| borrowed.stage != BorrowStage::Expired && (borrowed.invited || !borrowed.native);
        let lent = self.workers.iter().filter(move |(_, borrowed)| is_lent(borrowed));
        lent.map(|(worker, borrowed)| WholeLoan {
            side: LoanSide::Borrower,
            worker,
            partner: (&borrowed.owner.peer, &borrowed.name),
        })
    }

    /// Panics if the internal tables are inconsistent.
    pub(super) fn check_invariants(&self) {
        self.deadlines.check_invariants();
        self.history.check_invariants();
        assert!(self.workers.len() <= MAX_LOANS && self.promises.len() <= MAX_PROMISED);
        for (worker, borrowed) in &self.workers {
            assert_eq!(self.deadlines.get(worker), borrowed.due(), "{worker}: {borrowed:?}");
            let waits = self.promises.get(worker).is_some_and(|one| one.loan_id() == borrowed.loan_id.as_ref());
            assert!(!waits || borrowed.stage != BorrowStage::Active, "a worker that has arrived is still expected");
            assert!(
                borrowed.lease_end.is_none() || borrowed.due().is_some() || borrowed.stage == BorrowStage::Expired,
                "the guest would be used forever"
            );
            if let BorrowStage::Announced { token } = borrowed.stage {
                assert!(self.releases[&token].workers.contains(worker), "the guest would never leave");
            }
        }
        assert!(self.releases.values().all(|pending| !pending.workers.is_empty()));
        assert!(self.timed_out.len() <= MAX_TIMED_OUT && self.peers_of_2025.len() <= MAX_THIRD_PARTY_PEERS);
        for (token, renewing) in &self.renewing {
            let waits = |(_, worker): &(LoanId, ServerId)| {
                self.workers.get(worker).is_some_and(|borrowed| borrowed.renewing == Some(*token))
            };
            assert!(renewing.loans.iter().any(waits), "no guest waits for this renewal: {renewing:?}");
        }
        let needs = &self.load.needs;
        assert!(needs.len() <= MAX_NEEDS && needs.is_sorted_by(|a, b| a.service.as_str() < b.service.as_str()));
        let is_for = |borrowed: &IncomingLoan| self.load.needs_any_of(&borrowed.services);
        assert!(
            self.workers.values().all(|borrowed| borrowed.is_useful() == is_for(borrowed)),
            "a guest's `spare` does not match the queue"
        );
    }
}

impl WorkerLoans {
    /// Updates the queue's load. The node calls this when the saturation state, the pending jobs or the local workers
    /// change. It may scan all loans, so it must not be called for every job.
    pub fn set_load(&mut self, load: Saturation, now: Time) {
        if self.borrower.load.saturated && !load.saturated {
            self.borrower.failed_rounds = 0;
            self.borrower.declined.clear();
        }
        let services_changed =
            !self.borrower.load.needs.iter().map(|need| &need.service).eq(load.needs.iter().map(|need| &need.service));
        self.borrower.load = load;
        if services_changed {
            // The set of services with waiting jobs has changed, so check again which borrowed workers are needed.
            for worker in keys_where(&self.borrower.workers, |_| true) {
                self.update_idle_deadline(&worker, now);
            }
        }
        self.recall_for_load(now);
        self.borrower.recalled = self.recalled_count();
        self.release_surplus_workers(now);
    }

    pub(super) fn tick_borrower(&mut self, now: Time) {
        self.tick_round(now);
        self.tick_releases(now);
        let due = self.borrower.deadlines.due(now);
        for worker in &due {
            self.tick_borrowed_worker(worker, now);
        }
        self.release_idle_workers(due, now);
        self.release_surplus_workers(now);
    }

    /// Extends the response timeouts after the process was suspended. Leases are not extended.
    pub(super) fn shift_borrower_deadlines(&mut self, lost: Duration, now: Time) {
        if let Some(round) = &mut self.borrower.round {
            round.compensate_for_suspend(lost);
        }
        self.borrower.promises.values_mut().for_each(|promise| promise.until = promise.until + lost);
        self.borrower.releases.values_mut().for_each(|pending| pending.until = pending.until + lost);
        self.borrower.unnamed.until = self.borrower.unnamed.until + lost;
        self.shift_idle_deadlines(lost);
        let lapsed = |borrowed: &IncomingLoan| {
            borrowed.lease_end.is_some_and(|lease| lease <= now) && borrowed.stage != BorrowStage::Expired
        };
        for worker in keys_where(&self.borrower.workers, lapsed) {
            self.tick_borrowed_worker(&worker, now);
        }
    }

    /// The terms sent to a borrowed native worker that registers or refreshes: its lender, epoch, loan and remaining
    /// lease (zero once expired). `None` if the worker is not borrowed.
    pub fn terms(&self, worker: &ServerId, now: Time) -> Option<Terms> {
        let borrowed = self.borrower.workers.get(worker)?;
        Some(Terms {
            owner: borrowed.owner.peer.clone(),
            owner_address: borrowed.home.clone(),
            epoch: borrowed.epoch.unwrap_or_default(),
            loan_id: borrowed.loan_id.clone(),
            lease: borrowed.lease_end.map(|lease| lease.since(now)),
        })
    }

    /// The master that has promised to lend this third-party worker, if any. `own_since` is when this master started
    /// treating a worker with this id as its own. If that was before the loan request, the promise is for a different
    /// worker with the same id, and the result is `None`.
    pub fn lender_of(&self, worker: &ServerId, own_since: Option<Time>, now: Time) -> Option<&ServerId> {
        if let Some(borrowed) =
            self.borrower.workers.get(worker).filter(|borrowed| borrowed.invited && !borrowed.native)
        {
            return Some(&borrowed.owner.peer);
        }
        let (lender, asked) = self.borrower.promised_by.get(worker).filter(|_| !self.has_lent(worker))?;
        (now < *asked + PROMISE_VALIDITY && own_since.is_none_or(|since| since >= *asked)).then_some(lender)
    }

    /// Whether this worker is borrowed from another master.
    pub fn is_borrowed(&self, worker: &ServerId) -> bool {
        self.borrower.workers.contains_key(worker)
    }

    /// The borrowed workers, each with its lender.
    pub fn borrowed_workers(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        self.borrower.workers.iter().map(|(worker, borrowed)| (worker, &borrowed.owner.peer))
    }
}
