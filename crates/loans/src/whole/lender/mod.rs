//! The lender's side: workers of this master that are lent to others.
//!
//! A *move command* tells a worker to go to another master. A worker's *epoch* is a version number that rises as the
//! worker is moved between masters, so that stale messages can be recognised.
//!
//! ```text
//!   Proposed ── agreed, or 1 s ──> Moving ── RENEW, or it has left ──> Active ──> Recalled, Returning
//!      │ borrower gone, saturated    │ match timeout: CancelMove          │ lease, TIMEOUT      │
//!      └────────────────────────────>┴──────────── ended <────────────────┴── home <────────────┘
//! ```
//!
//! A worker has at most one loan at a time. Every change to a loan must be followed by
//! [`WorkerLender::update_deadline`].

mod decide;
mod fairness;
mod ledger;
mod lifecycle;
#[cfg(test)]
mod model_hooks;
mod offers;
mod recall;
mod request;
mod views;

pub use recall::RecallRefusal;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

pub use decide::LendRefusal;
pub(crate) use decide::{BorrowedCounts, count_healthy, why_unlendable};
use fairness::WaitingBorrower;
use ledger::ProposedChange;
use lifecycle::IncomingRelease;
use mutirao_state_machine::LinkId;
use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{Epoch, EventKind, LoanForm, LoanId, RequestId, ServerId, ServiceName};
pub use offers::WorkerOffer;
use request::PendingGrant;

use super::context::format_seconds;
use super::deadlines::{WorkerDeadlines, keys_where};
use super::views::LoanHistory;
use super::{
    LoanNotice, LoanParty, LoanRequestToken, MAX_COOLDOWNS, MAX_LOANS, MAX_UNRECORDED, ProposalId, WorkerLoans,
    third_party_loan_limit,
};

/// The minimum lease granted for a third-party master's heartbeat. Such masters send one about every ten seconds.
const MIN_HEARTBEAT_LEASE: Duration = Duration::from_secs(30);

/// The loan of a worker that is reserved, on its way, or at the borrower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct OutgoingLoan {
    loan_id: LoanId,
    /// Whether the worker supports epochs and leases.
    native: bool,
    /// The services that the worker offers.
    services: Vec<ServiceName>,
    /// The borrower's self-reported id.
    claimed_id: Option<ServerId>,
    borrower: LoanParty,
    /// The host that sent the loan request. It may differ from the host in the borrower's address.
    requester_ip: Option<IpAddr>,
    /// The borrower's name, for display.
    name: String,
    /// The format of the borrower's request. A third-party worker gets its move command in the same format.
    dialect: Option<LoanForm>,
    /// The epoch of the command that sends the worker to the borrower.
    move_epoch: Epoch,
    /// The worker's latest epoch: `move_epoch`, or that of the recall.
    epoch: Epoch,
    since: Time,
    stage: LendStage,
    /// When the lease expires by this master's clock, excluding the drift margin.
    lease_end: Time,
    /// The lease's duration when it was granted. The extra time allowed for clock drift is a fraction of it.
    lease_duration: Duration,
    renewal: RenewalMode,
    /// True until the worker has left this master.
    is_at_home: bool,
    ledger_status: LedgerStatus,
    /// Whether the group may have recorded the loan without confirming it.
    maybe_recorded: bool,
    /// Set when a third-party worker was sent its move command but may not have read it.
    unconfirmed_since: Option<Time>,
    /// When the worker left.
    left_at: Option<Time>,
    /// How many times a third-party worker was sent its move command.
    moves_sent: u32,
    /// Whether the loan predates the last restart, and is known only from the ledger.
    restored: bool,
    /// A one-sentence explanation of the current stage.
    reason: String,
}

/// The stage of a loan.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum LendStage {
    /// Waiting for the group's agreement. The borrower has not been answered yet.
    Proposed { grant: u64 },
    /// The borrower has an offer that it must confirm.
    Offered,
    /// The worker was told to move, and must arrive at the borrower before `until`.
    Moving { until: Time },
    /// The worker is at the borrower.
    Active,
    /// The worker was recalled. The recall is resent at `retry_at`.
    Recalled { retry_at: Time },
    /// The borrower says that it has sent the worker home. It must arrive before `until`.
    Returning { until: Time },
}

/// The mechanism that renews a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum RenewalMode {
    /// `RENEW` from a native borrower.
    Lease,
    /// Heartbeats from a third-party master.
    Heartbeats,
    /// No renewal: the borrower sends no heartbeats, so the loan is open-ended.
    Unmonitored,
}

/// Whether the group has recorded a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LedgerStatus {
    /// The loan has been proposed to the group.
    Pending,
    /// The group has agreed.
    Agreed,
    /// The group has not agreed, and will be asked again.
    RetryDue,
    /// The loan needs no ledger entry, because the node persists it locally, as in generation 2026/2.
    Unneeded,
}

/// The latest move command issued for a worker that has been lent since startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LastMove {
    epoch: Epoch,
    /// Whether that command told the worker to stay at home, or was the answer to its registration after it returned.
    home: bool,
}

/// The format of a third-party worker's move commands, learned from its previous loans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct MoveFormat {
    form: LoanForm,
    /// Whether the worker has obeyed a command in this format. If not, this is the next format to try.
    is_confirmed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct WorkerLender {
    lent: BTreeMap<ServerId, OutgoingLoan>,
    by_id: BTreeMap<LoanId, ServerId>,
    by_borrower: BTreeMap<ServerId, BTreeSet<ServerId>>,
    deadlines: WorkerDeadlines,
    /// The latest move command of each worker that has been lent since startup.
    last_moves: BTreeMap<ServerId, LastMove>,
    /// The move command formats of the third-party workers lent since startup, at most [`MAX_LOANS`].
    move_formats: BTreeMap<ServerId, MoveFormat>,
    pending_grants: BTreeMap<u64, PendingGrant>,
    next_grant_id: u64,
    /// The recall requests in flight.
    recalls: BTreeMap<LoanRequestToken, (ServerId, RequestId)>,
    cooldowns: BTreeMap<ServerId, Time>,
    /// The borrowers waiting for a free worker.
    waiting_borrowers: BTreeMap<ServerId, WaitingBorrower>,
    /// `COMMAND_RELEASE`s whose workers have not all come home.
    releases: BTreeMap<LinkId, IncomingRelease>,
    proposed: BTreeMap<ProposalId, ProposedChange>,
    /// Workers whose loans the group has not agreed on yet.
    lends_due: BTreeSet<ServerId>,
    /// Ended loans that the group has not recorded yet, with their reasons.
    ends_due: BTreeMap<LoanId, String>,
    /// When to retry the proposals in `lends_due` and `ends_due`. `None` if there are none.
    propose_at: Option<Time>,
    pub(super) history: LoanHistory,
    /// A description of the outcome of the last request for workers, and when it was received.
    last_request: Option<(String, Time)>,
    /// The text and time of the last event published for a refused request, used to rate-limit identical events.
    last_published_refusal: Option<(String, Time)>,
}

impl WorkerLender {
    pub(super) fn deadline(&self) -> Option<Time> {
        let pending_grants = self.pending_grants.values().map(|grant| grant.until).min();
        let releases = self.releases.values().filter_map(IncomingRelease::due).min();
        [self.deadlines.first(), pending_grants, releases, self.propose_at].into_iter().flatten().min()
    }

    /// Extends the deadlines after the process was suspended, because messages that arrived meanwhile are still
    /// buffered and must be read first.
    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        let postpone = |time: &mut Time| *time = *time + lost;
        self.pending_grants.values_mut().for_each(|grant| postpone(&mut grant.until));
        self.propose_at.as_mut().into_iter().for_each(postpone);
        self.shift_wait_deadlines(lost);
        for (worker, loan) in &mut self.lent {
            postpone(&mut loan.lease_end);
            match &mut loan.stage {
                LendStage::Proposed { .. } | LendStage::Offered | LendStage::Active => {}
                LendStage::Moving { until: due }
                | LendStage::Recalled { retry_at: due }
                | LendStage::Returning { until: due } => {
                    postpone(due);
                }
            }
            self.deadlines.set(worker, loan.due());
        }
    }

    /// The time left in this borrower's cooldown.
    fn cooldown_left(&self, borrower: &ServerId, now: Time) -> Option<Duration> {
        let until = *self.cooldowns.get(borrower)?;
        (until > now).then(|| until.since(now))
    }

    fn insert_loan(&mut self, worker: &ServerId, loan: OutgoingLoan) {
        self.by_id.insert(loan.loan_id.clone(), worker.clone());
        self.by_borrower.entry(loan.borrower.peer.clone()).or_default().insert(worker.clone());
        self.lent.insert(worker.clone(), loan);
    }

    /// Updates the next deadline of a loan.
    fn update_deadline(&mut self, worker: &ServerId) {
        let due = self.lent.get(worker).and_then(|loan| loan.due());
        self.deadlines.set(worker, due);
    }

    /// Records a worker's latest move command.
    fn record_move(&mut self, worker: &ServerId, epoch: Epoch, home: bool) {
        if self.last_moves.len() >= MAX_LOANS && !self.last_moves.contains_key(worker) {
            // Prefer to evict a worker that is at home, because it gets a new epoch when it registers again.
            let settled = self.last_moves.iter().find(|(_, last)| last.home).map(|(who, _)| who.clone());
            if let Some(settled) = settled.or_else(|| self.last_moves.keys().next().cloned()) {
                self.last_moves.remove(&settled);
            }
        }
        self.last_moves.insert(worker.clone(), LastMove { epoch, home });
    }

    /// Panics if the internal tables are inconsistent.
    pub(super) fn check_invariants(&self) {
        self.deadlines.check_invariants();
        assert!(self.lent.len() <= MAX_LOANS);
        assert_eq!(self.by_id.len(), self.lent.len());
        assert_eq!(self.by_borrower.values().map(BTreeSet::len).sum::<usize>(), self.lent.len());
        for (worker, loan) in &self.lent {
            assert_eq!(self.by_id.get(&loan.loan_id), Some(worker));
            assert!(self.by_borrower[&loan.borrower.peer].contains(worker));
            match loan.stage {
                LendStage::Proposed { grant } => {
                    let offered = self.pending_grants[&grant].offers.iter().any(|offer| offer.worker == *worker);
                    assert!(offered, "the request would never be answered");
                    assert_eq!(self.deadlines.get(worker), None);
                }
                LendStage::Offered => {}
                _ => {
                    assert!(self.deadlines.get(worker).is_some(), "the loan would never end: {loan:?}");
                    assert!(self.last_moves.get(worker).is_some_and(|last| last.epoch == loan.epoch));
                    assert!(!self.last_moves[worker].home);
                }
            }
            assert_eq!(self.lends_due.contains(worker), loan.ledger_status == LedgerStatus::RetryDue);
        }
        for (grant, entry) in &self.pending_grants {
            let is_in_grant = |worker| matches!(self.lent.get(worker), Some(OutgoingLoan { stage: LendStage::Proposed { grant: at }, .. }) if at == grant);
            assert!(!entry.offers.is_empty() && entry.offers.iter().map(|offer| &offer.worker).all(is_in_grant));
        }
        assert!(self.recalls.values().all(|(worker, _)| self.lent.contains_key(worker)));
        assert!(self.releases.values().all(|pending| !pending.is_complete()));
        assert!(
            self.releases
                .values()
                .flat_map(|pending| &pending.outstanding)
                .all(|worker| self.lent.contains_key(worker))
        );
        assert!(self.cooldowns.len() <= MAX_COOLDOWNS && self.last_moves.len() <= MAX_LOANS);
        assert!(self.ends_due.len() <= MAX_UNRECORDED);
        self.check_waiting();
        self.history.check_invariants();
        let due = !self.lends_due.is_empty() || !self.ends_due.is_empty();
        assert!(!due || self.propose_at.is_some(), "due proposals have a time");
    }
}

impl WorkerLoans {
    pub(super) fn tick_lender(&mut self, now: Time) {
        for grant in keys_where(&self.lender.pending_grants, |grant| grant.until <= now) {
            self.complete_grant(grant, now);
        }
        for worker in self.lender.deadlines.due(now) {
            self.tick_loan(&worker, now);
        }
        self.report_releases(now);
        self.propose_due(now);
    }

    fn start_cooldown(&mut self, borrower: &ServerId, now: Time) {
        if self.ctx.config.cooldown.is_zero() {
            return;
        }
        if self.lender.cooldowns.len() >= MAX_COOLDOWNS && !self.lender.cooldowns.contains_key(borrower) {
            self.lender.cooldowns.retain(|_, until| *until > now);
        }
        if self.lender.cooldowns.len() >= MAX_COOLDOWNS
            && let Some(first) =
                self.lender.cooldowns.iter().min_by_key(|(_, until)| **until).map(|(who, _)| who.clone())
        {
            self.lender.cooldowns.remove(&first);
        }
        self.lender.cooldowns.insert(borrower.clone(), now + self.ctx.config.cooldown);
    }

    /// Ends a loan immediately, without consulting other masters, and publishes an event of type `kind`.
    fn end_loan(&mut self, worker: &ServerId, kind: EventKind, reason: &str, now: Time) {
        self.learn_move_format(worker, now);
        let Some(loan) = self.lender.lent.remove(worker) else { return };
        self.lender.by_id.remove(&loan.loan_id);
        let borrower = &loan.borrower.peer;
        if let Some(workers) = self.lender.by_borrower.get_mut(borrower) {
            workers.remove(worker);
            if workers.is_empty() {
                self.lender.by_borrower.remove(borrower);
            }
        }
        self.lender.deadlines.set(worker, None);
        self.lender.lends_due.remove(worker);
        self.cancel_recalls(worker);
        // A borrower that was never sent the worker needs no cooldown.
        if !matches!(loan.stage, LendStage::Proposed { .. } | LendStage::Offered) {
            self.start_cooldown(borrower, now);
        }
        if loan.ledger_status == LedgerStatus::Agreed || loan.maybe_recorded {
            self.propose_end(loan.loan_id.clone(), reason.to_owned());
        }
        let age = now.since(loan.since);
        let detail =
            format!("{}: loan {} to {}: {reason}, after {}", worker, loan.loan_id, loan.name, format_seconds(age));
        self.ctx
            .record_decision(worker.as_str(), format!("the loan {} to {} is over: {reason}", loan.loan_id, loan.name));
        let detail = Facts::lent_to(&loan.name).because(reason).with_text(detail);
        self.ctx.loan_event(kind, worker, &loan.loan_id, detail);
        self.lender.history.add(loan.view(worker, now), reason, now);
        self.schedule_release_report(worker, kind == EventKind::WorkerReturned, now);
    }

    /// Handles a loan whose deadline has passed.
    fn tick_loan(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.lender.lent.get(worker) else { return };
        let expired = loan.lease_end + margin(loan.lease_duration) <= now;
        match loan.stage {
            LendStage::Proposed { .. } => {}
            LendStage::Moving { until } if expired || until <= now => {
                let reason = match until <= now {
                    true => {
                        format!(
                            "the worker did not arrive at {} within {}",
                            loan.name,
                            format_seconds(self.ctx.config.match_timeout)
                        )
                    }
                    false => format!("the worker did not arrive at {} before its lease expired", loan.name),
                };
                self.cancel_move(worker, &reason, now);
            }
            LendStage::Returning { until } if expired || until <= now => {
                let reason = match loan.restored {
                    true => "this master was restarted, and the worker did not return in time".to_owned(),
                    false => format!("{}, but the worker has not reconnected", loan.reason),
                };
                self.end_loan(worker, EventKind::LoanEnded, &reason, now);
            }
            LendStage::Active | LendStage::Recalled { .. } if expired => {
                let reason = match loan.renewal {
                    RenewalMode::Lease => format!("the lease expired without a renewal by {}", loan.name),
                    RenewalMode::Heartbeats
                        if loan.native && loan.since + third_party_loan_limit(self.ctx.config.lease) <= now =>
                    {
                        format!("the worker did not return from {} within the maximum loan time", loan.name)
                    }
                    RenewalMode::Heartbeats => format!("{} stopped sending heartbeats", loan.name),
                    RenewalMode::Unmonitored => {
                        format!("the loan reached its time limit, and {} never sent a heartbeat", loan.name)
                    }
                };
                self.end_loan(worker, EventKind::LoanEnded, &reason, now);
            }
            LendStage::Recalled { retry_at } if retry_at <= now => self.send_recall(worker, now),
            _ => {}
        }
        self.lender.update_deadline(worker);
    }

    /// Cancels a worker's move command by issuing a higher epoch, and ends its loan. A worker that has not left stays.
    /// One that has already left is treated as local again when it returns.
    fn cancel_move(&mut self, worker: &ServerId, reason: &str, now: Time) {
        let Some(loan) = self.lender.lent.get(worker) else { return };
        let generation = loan.epoch.generation;
        let here = loan.is_at_home;
        // If the epochs are exhausted, the move command stays valid until the worker returns.
        if let Some(epoch) = self.ctx.next_epoch(generation) {
            self.lender.record_move(worker, epoch, true);
            self.ctx.out.notice(LoanNotice::CancelMove { worker: worker.clone(), epoch, reason: reason.to_owned() });
        }
        let kind = if here { EventKind::WorkerReturned } else { EventKind::LoanEnded };
        self.end_loan(worker, kind, reason, now);
    }
}

/// The extra time that a lender waits beyond a lease to allow for clock drift: 5% of the lease.
fn margin(lease: Duration) -> Duration {
    lease / 20
}

impl OutgoingLoan {
    /// Whether the worker has been sent to the borrower, and has not been recalled or returned.
    fn is_running(&self) -> bool {
        matches!(self.stage, LendStage::Moving { .. } | LendStage::Active)
    }

    /// When the next action for this loan is due.
    fn due(&self) -> Option<Time> {
        let expires_at = self.lease_end + margin(self.lease_duration);
        match self.stage {
            LendStage::Proposed { .. } | LendStage::Offered => None,
            LendStage::Active => Some(expires_at),
            LendStage::Moving { until } | LendStage::Returning { until } => Some(until.min(expires_at)),
            LendStage::Recalled { retry_at } => Some(retry_at.min(expires_at)),
        }
    }
}
