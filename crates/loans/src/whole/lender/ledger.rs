//! Records loans in the group's ledger. A loan's start is recorded before the borrower is answered, if possible, and
//! its end after the fact.
//!
//! No request waits for the group longer than [`AGREEMENT_TIMEOUT`]. Failed proposals are retried: a start for as long
//! as the loan lasts, and an end until the group agrees. If the group may have recorded a start without confirming it,
//! the end is recorded too.
//!
//! After a restart, earlier loans are known only from the ledger, and are not renewed. Each is shown as returning until
//! its worker is home or its lease has certainly expired.

use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, LentWorker, LoanId, LoanRecord, ServerId};

use super::request::NewLoanTerms;
use super::{LedgerStatus, LendStage, OutgoingLoan, RenewalMode, margin};
#[cfg(doc)]
use crate::whole::AGREEMENT_TIMEOUT;
use crate::whole::deadlines::keys_where;
use crate::whole::{
    LoanNotice, LoanParty, MAX_LOANS, MAX_PROPOSED, MAX_UNRECORDED, PROPOSAL_RETRY_DELAY, ProposalFailure, ProposalId,
    WorkerLoans,
};

/// The ledger change that a proposal asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum ProposedChange {
    /// A loan begins.
    Lend {
        worker: ServerId,
        loan_id: LoanId,
        /// Whether an earlier, unconfirmed proposal may already have recorded the loan.
        maybe_recorded: bool,
    },
    /// A loan has ended.
    End { loan_id: LoanId, reason: String },
}

impl WorkerLoans {
    /// Handles the result of a proposal: the log index at which it was committed, or the reason why it was not.
    pub fn on_proposal_result(&mut self, proposal: ProposalId, outcome: Result<u64, ProposalFailure>, now: Time) {
        match self.lender.proposed.remove(&proposal) {
            None => {}
            Some(ProposedChange::End { .. }) if outcome.is_ok() => {}
            Some(ProposedChange::End { loan_id, reason }) => self.retry_end_later(loan_id, reason, now),
            Some(ProposedChange::Lend { worker, loan_id, maybe_recorded }) => {
                let maybe_recorded = maybe_recorded || matches!(outcome, Err(ProposalFailure::Unknown(_)));
                let Some(loan) = self.lender.lent.get_mut(&worker).filter(|loan| loan.loan_id == loan_id) else {
                    if outcome.is_ok() || maybe_recorded {
                        let reason = "the loan ended before the group approved it".to_owned();
                        self.propose_end(loan_id, reason);
                    }
                    return;
                };
                match outcome {
                    Ok(_) => loan.ledger_status = LedgerStatus::Agreed,
                    Err(ProposalFailure::Never(reason) | ProposalFailure::Unknown(reason)) => {
                        loan.ledger_status = LedgerStatus::RetryDue;
                        loan.maybe_recorded = maybe_recorded;
                        self.lender.lends_due.insert(worker.clone());
                        self.lender.propose_at.get_or_insert(now + PROPOSAL_RETRY_DELAY);
                        let text = format!("loan {loan_id} is not confirmed in the cluster state: {reason}");
                        self.ctx.record_decision(worker.as_str(), text);
                    }
                }
                if let LendStage::Proposed { grant } = loan.stage {
                    self.complete_grant_if_decided(grant, now);
                }
            }
        }
    }

    /// Asks the group to record the beginning of this worker's loan.
    pub(super) fn propose_lend(&mut self, worker: &ServerId) {
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        loan.ledger_status = LedgerStatus::Pending;
        let proposal = self.ctx.next_proposal();
        let entry = LentWorker {
            loan_id: loan.loan_id.clone(),
            worker: worker.clone(),
            owner: self.ctx.own.server_id.clone(),
            borrower: loan.borrower.peer.clone(),
            epoch: loan.epoch,
            lease: self.ctx.config.lease,
        };
        self.ctx.out.notice(LoanNotice::Propose { proposal, record: LoanRecord::Lend(entry) });
        let change = ProposedChange::Lend {
            worker: worker.clone(),
            loan_id: loan.loan_id.clone(),
            maybe_recorded: loan.maybe_recorded,
        };
        self.lender.proposed.insert(proposal, change);
    }

    /// Asks the group to record the end of a loan.
    pub(super) fn propose_end(&mut self, loan_id: LoanId, reason: String) {
        let proposal = self.ctx.next_proposal();
        let record = LoanRecord::End { loan_id: loan_id.clone(), reason: reason.clone() };
        self.ctx.out.notice(LoanNotice::Propose { proposal, record });
        self.lender.proposed.insert(proposal, ProposedChange::End { loan_id, reason });
    }

    fn retry_end_later(&mut self, loan_id: LoanId, reason: String, now: Time) {
        if self.lender.ends_due.len() >= MAX_UNRECORDED {
            // Dropping an entry is safe, because `reconcile_with_ledger` rediscovers it.
            self.lender.ends_due.pop_first();
        }
        self.lender.ends_due.insert(loan_id, reason);
        self.lender.propose_at.get_or_insert(now + PROPOSAL_RETRY_DELAY);
    }

    /// Retries the failed proposals, once the retry delay has elapsed.
    pub(super) fn propose_due(&mut self, now: Time) {
        if self.lender.propose_at.is_none_or(|due| due > now) {
            return;
        }
        for _ in self.lender.proposed.len()..MAX_PROPOSED {
            if let Some((loan_id, reason)) = self.lender.ends_due.pop_first() {
                self.propose_end(loan_id, reason);
            } else if let Some(worker) = self.lender.lends_due.pop_first() {
                self.propose_lend(&worker);
            } else {
                break;
            }
        }
        let due = !self.lender.lends_due.is_empty() || !self.lender.ends_due.is_empty();
        self.lender.propose_at = due.then(|| now + PROPOSAL_RETRY_DELAY);
    }

    /// Reconciles the local state with `loans`, this master's open loans according to the ledger. The node calls this
    /// at startup and whenever they change. Unknown loans, left over from before a crash, are ended in the ledger:
    /// immediately if the worker `is_home`, and otherwise when it returns or its lease expires.
    pub fn reconcile_with_ledger(&mut self, loans: &[LentWorker], is_home: impl Fn(&ServerId) -> bool, now: Time) {
        let open = |id: &LoanId| loans.iter().any(|loan| loan.loan_id == *id);
        for worker in keys_where(&self.lender.lent, |loan| loan.restored && !open(&loan.loan_id)) {
            self.end_loan(&worker, EventKind::LoanEnded, "the cluster state lists the loan as finished", now);
        }
        for loan in loans {
            let id = &loan.loan_id;
            let is_its_end = |one: &ProposedChange| matches!(one, ProposedChange::End { loan_id, .. } if loan_id == id);
            let known = self.lender.by_id.contains_key(id) || self.lender.ends_due.contains_key(id);
            if known || self.lender.proposed.values().any(is_its_end) {
                continue;
            }
            let elsewhere = !self.lender.lent.contains_key(&loan.worker) && !is_home(&loan.worker);
            if elsewhere && self.ctx.is_from_earlier_boot(loan.epoch.counter) && self.lender.lent.len() < MAX_LOANS {
                self.restore_loan(loan, now);
                continue;
            }
            let reason = "the lender was restarted and has no record of this loan".to_owned();
            if self.lender.proposed.len() < MAX_PROPOSED {
                self.propose_end(id.clone(), reason);
            } else {
                self.retry_end_later(id.clone(), reason, now);
            }
        }
    }

    /// Restores a loan from before the last restart whose worker is still away. The loan will not be renewed, so the
    /// worker is expected back.
    fn restore_loan(&mut self, loan: &LentWorker, now: Time) {
        let name = loan.borrower.to_string();
        let reason = "this master was restarted: the loan is not renewed, and its worker is returning".to_owned();
        let text = format!("restored loan {} to {name} from the cluster state: {reason}", loan.loan_id);
        self.ctx.record_decision(loan.worker.as_str(), text);
        let borrower = LoanParty { peer: loan.borrower.clone(), address: None };
        let claimed_id = Some(loan.borrower.clone());
        let terms = NewLoanTerms { borrower, name, claimed_id, renewal: RenewalMode::Lease, dialect: None };
        let stage = LendStage::Returning { until: now + loan.lease + margin(self.ctx.config.lease) };
        // The ledger does not say whether the worker is native. The worker's return is handled the same way in both cases.
        let lent = OutgoingLoan {
            loan_id: loan.loan_id.clone(),
            lease_end: now + loan.lease,
            lease_duration: loan.lease,
            is_at_home: false,
            ledger_status: LedgerStatus::Agreed,
            restored: true,
            reason,
            ..terms.loan(&self.ctx, loan.epoch, stage, now)
        };
        self.lender.record_move(&loan.worker, loan.epoch, false);
        self.lender.insert_loan(&loan.worker, lent);
        self.lender.update_deadline(&loan.worker);
    }
}
