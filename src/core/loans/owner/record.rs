//! Records loans in the group's ledger: their beginnings before the borrower is answered, if possible, and their ends
//! afterwards.
//!
//! Nothing waits for the group longer than [`AGREE_WITHIN`]. A failed proposal is repeated: a beginning as long as the
//! loan lasts, an end until the group has agreed. If the group may have recorded a beginning without confirming it, the
//! end is recorded, too.
//!
//! After a start, loans from before are known only from the ledger. They are not renewed. Each is shown as returning
//! until its worker is home or its lease must be over.

use super::{Lent, Owner, Record, Renewal, Stage};
use crate::core::loans::context::Context;
use crate::core::loans::{MAX_LOANS, MAX_PROPOSED, MAX_UNRECORDED, Notice, PROPOSE_AGAIN, Party, Proposal, Unagreed};
use crate::time::Time;
use crate::wire::{EventKind, LentWorker, LoanId, LoanRecord, ServerId};

#[cfg(doc)]
use crate::core::loans::AGREE_WITHIN;

/// The subject of a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Proposed {
    /// A loan begins.
    Lend {
        worker: ServerId,
        loan_id: LoanId,
        /// An earlier proposal may have recorded the loan, but this was not confirmed.
        unsure: bool,
    },
    /// A loan has ended.
    End { loan_id: LoanId, reason: String },
}

impl Owner {
    /// Handles the result of a proposal.
    pub(in crate::core::loans) fn agreed(
        &mut self,
        ctx: &mut Context,
        proposal: Proposal,
        outcome: Result<u64, Unagreed>,
        now: Time,
    ) {
        match self.proposed.remove(&proposal) {
            None => {}
            Some(Proposed::End { .. }) if outcome.is_ok() => {}
            Some(Proposed::End { loan_id, reason }) => self.end_due(loan_id, reason, now),
            Some(Proposed::Lend { worker, loan_id, unsure }) => {
                let unsure = unsure || matches!(outcome, Err(Unagreed::Unknown(_)));
                let Some(loan) = self.lent.get_mut(&worker).filter(|loan| loan.loan_id == loan_id) else {
                    if outcome.is_ok() || unsure {
                        let reason = "it had ended before the group agreed on it".to_owned();
                        self.record_end(ctx, loan_id, reason);
                    }
                    return;
                };
                match outcome {
                    Ok(_) => loan.record = Record::Agreed,
                    Err(Unagreed::Never(reason) | Unagreed::Unknown(reason)) => {
                        (loan.record, loan.unsure) = (Record::Due, unsure);
                        self.lends_due.insert(worker.clone());
                        self.propose_at.get_or_insert(now + PROPOSE_AGAIN);
                        ctx.record_decision(
                            worker.as_str(),
                            format!("loan {loan_id} is not agreed by the group: {reason}"),
                        );
                    }
                }
                if let Some(Stage::Proposed { deal }) = self.lent.get(&worker).map(|loan| &loan.stage) {
                    let deal = *deal;
                    self.deal_moves(ctx, deal, now);
                }
            }
        }
    }

    /// Asks the group to record the end of a loan.
    pub(super) fn record_end(&mut self, ctx: &mut Context, loan_id: LoanId, reason: String) {
        let proposal = ctx.proposal();
        let record = LoanRecord::End { loan_id: loan_id.clone(), reason: reason.clone() };
        ctx.out.notice(Notice::Propose { proposal, record });
        self.proposed.insert(proposal, Proposed::End { loan_id, reason });
    }

    fn end_due(&mut self, loan_id: LoanId, reason: String, now: Time) {
        if self.ends_due.len() >= MAX_UNRECORDED {
            // Dropped ends are found again in the ledger.
            self.ends_due.pop_first();
        }
        self.ends_due.insert(loan_id, reason);
        self.propose_at.get_or_insert(now + PROPOSE_AGAIN);
    }

    /// Repeats the proposals that the group did not agree on.
    pub(super) fn propose_due(&mut self, ctx: &mut Context, now: Time) {
        if self.propose_at.is_none_or(|due| due > now) {
            return;
        }
        for _ in self.proposed.len()..MAX_PROPOSED {
            if let Some((loan_id, reason)) = self.ends_due.pop_first() {
                self.record_end(ctx, loan_id, reason);
            } else if let Some(worker) = self.lends_due.pop_first() {
                let Some(loan) = self.lent.get_mut(&worker) else { continue };
                loan.record = Record::Asked;
                let proposal = ctx.proposal();
                let entry = loan.entry(&worker, &ctx.own.server_id, ctx.config.lease);
                let (loan_id, unsure) = (loan.loan_id.clone(), loan.unsure);
                ctx.out.notice(Notice::Propose { proposal, record: LoanRecord::Lend(entry) });
                self.proposed.insert(proposal, Proposed::Lend { worker, loan_id, unsure });
            } else {
                break;
            }
        }
        let due = !self.lends_due.is_empty() || !self.ends_due.is_empty();
        self.propose_at = due.then(|| now + PROPOSE_AGAIN);
    }

    /// Compares this owner's loans with those in the ledger. `here`: whether a worker is at home.
    pub(in crate::core::loans) fn in_ledger(
        &mut self,
        ctx: &mut Context,
        loans: &[LentWorker],
        here: impl Fn(&ServerId) -> bool,
        now: Time,
    ) {
        let open = |id: &LoanId| loans.iter().any(|loan| loan.loan_id == *id);
        let over = |loan: &Lent| loan.remembered && !open(&loan.loan_id);
        let over: Vec<ServerId> = self.lent.iter().filter(|(_, loan)| over(loan)).map(|(who, _)| who.clone()).collect();
        for worker in over {
            self.end(ctx, &worker, EventKind::LoanEnded, "the ledger says that it is over", now);
        }
        for loan in loans {
            let id = &loan.loan_id;
            let told = |one: &Proposed| matches!(one, Proposed::End { loan_id, .. } if loan_id == id);
            let known = self.by_id.contains_key(id) || self.ends_due.contains_key(id);
            if known || self.proposed.values().any(told) {
                continue;
            }
            let elsewhere = !self.lent.contains_key(&loan.worker) && !here(&loan.worker);
            if elsewhere && ctx.is_of_before(loan.epoch.counter) && self.lent.len() < MAX_LOANS {
                self.remember(ctx, loan, now);
                continue;
            }
            let reason = "its owner was restarted and does not know it".to_owned();
            if self.proposed.len() < MAX_PROPOSED {
                self.record_end(ctx, id.clone(), reason);
            } else {
                self.end_due(id.clone(), reason, now);
            }
        }
    }

    /// Takes over a loan from before the last start whose worker has not come home. The loan is not renewed, so the
    /// worker is on its way.
    fn remember(&mut self, ctx: &mut Context, loan: &LentWorker, now: Time) {
        let name = loan.borrower.to_string();
        let reason = "this master was restarted: the loan is not renewed, and its worker is on its way home".to_owned();
        ctx.record_decision(
            loan.worker.as_str(),
            format!("loan {} to {name} stands in the ledger: {reason}", loan.loan_id),
        );
        let lent = Lent {
            loan_id: loan.loan_id.clone(),
            // The ledger does not say whether the worker is native. It does not matter for its return.
            native: false,
            services: Vec::new(),
            said: Some(loan.borrower.clone()),
            borrower: Party { peer: loan.borrower.clone(), address: None },
            name,
            dialect: None,
            ordered: loan.epoch,
            epoch: loan.epoch,
            since: now,
            stage: Stage::Returning { until: now + loan.lease + ctx.margin() },
            lease: now + loan.lease,
            term: loan.lease,
            renewal: Renewal::Lease,
            here: false,
            record: Record::Agreed,
            unsure: false,
            unread: None,
            went: None,
            told: 1,
            remembered: true,
            reason,
        };
        self.note_order(&loan.worker, loan.epoch, false);
        self.begin(&loan.worker, lent);
        self.settle(ctx, &loan.worker);
    }
}
