//! Records loans in the group's ledger: their beginnings before the borrower is answered, if possible, and their ends
//! afterwards.
//!
//! Nothing waits for the group longer than [`AGREE_WITHIN`]. A failed proposal is repeated: a beginning as long as the
//! loan lasts, an end until the group has agreed. If the group may have recorded a beginning without confirming it, the
//! end is recorded, too.
//!
//! After a start, loans from before are known only from the ledger. They are not renewed. Each is shown as returning
//! until its worker is home or its lease must be over.

use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, LentWorker, LoanId, LoanRecord, ServerId};

use super::{Lent, Record, Renewal, Stage, margin};
#[cfg(doc)]
use crate::whole::AGREE_WITHIN;
use crate::whole::agenda::keys_where;
use crate::whole::{Loans, MAX_LOANS, MAX_PROPOSED, MAX_UNRECORDED, Notice, PROPOSE_AGAIN, Party, Proposal, Unagreed};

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

impl Loans {
    /// Reports the result of a proposal: the log index at which the group agreed, or why it has not.
    pub fn agreed(&mut self, proposal: Proposal, outcome: Result<u64, Unagreed>, now: Time) {
        match self.owner.proposed.remove(&proposal) {
            None => {}
            Some(Proposed::End { .. }) if outcome.is_ok() => {}
            Some(Proposed::End { loan_id, reason }) => self.end_due(loan_id, reason, now),
            Some(Proposed::Lend { worker, loan_id, unsure }) => {
                let unsure = unsure || matches!(outcome, Err(Unagreed::Unknown(_)));
                let Some(loan) = self.owner.lent.get_mut(&worker).filter(|loan| loan.loan_id == loan_id) else {
                    if outcome.is_ok() || unsure {
                        let reason = "it had ended before the group agreed on it".to_owned();
                        self.record_end(loan_id, reason);
                    }
                    return;
                };
                match outcome {
                    Ok(_) => loan.record = Record::Agreed,
                    Err(Unagreed::Never(reason) | Unagreed::Unknown(reason)) => {
                        loan.record = Record::Due;
                        loan.unsure = unsure;
                        self.owner.lends_due.insert(worker.clone());
                        self.owner.propose_at.get_or_insert(now + PROPOSE_AGAIN);
                        let text = format!("loan {loan_id} is not agreed by the group: {reason}");
                        self.ctx.record_decision(worker.as_str(), text);
                    }
                }
                if let Stage::Proposed { deal } = loan.stage {
                    self.deal_moves(deal, now);
                }
            }
        }
    }

    /// Asks the group to record the beginning of this worker's loan.
    pub(super) fn record_lend(&mut self, worker: &ServerId) {
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        loan.record = Record::Asked;
        let proposal = self.ctx.proposal();
        let entry = LentWorker {
            loan_id: loan.loan_id.clone(),
            worker: worker.clone(),
            owner: self.ctx.own.server_id.clone(),
            borrower: loan.borrower.peer.clone(),
            epoch: loan.epoch,
            lease: self.ctx.config.lease,
        };
        self.ctx.out.notice(Notice::Propose { proposal, record: LoanRecord::Lend(entry) });
        let asked = Proposed::Lend { worker: worker.clone(), loan_id: loan.loan_id.clone(), unsure: loan.unsure };
        self.owner.proposed.insert(proposal, asked);
    }

    /// Asks the group to record the end of a loan.
    pub(super) fn record_end(&mut self, loan_id: LoanId, reason: String) {
        let proposal = self.ctx.proposal();
        let record = LoanRecord::End { loan_id: loan_id.clone(), reason: reason.clone() };
        self.ctx.out.notice(Notice::Propose { proposal, record });
        self.owner.proposed.insert(proposal, Proposed::End { loan_id, reason });
    }

    fn end_due(&mut self, loan_id: LoanId, reason: String, now: Time) {
        if self.owner.ends_due.len() >= MAX_UNRECORDED {
            // Dropped ends are found again in the ledger.
            self.owner.ends_due.pop_first();
        }
        self.owner.ends_due.insert(loan_id, reason);
        self.owner.propose_at.get_or_insert(now + PROPOSE_AGAIN);
    }

    /// Repeats the proposals that the group did not agree on.
    pub(super) fn propose_due(&mut self, now: Time) {
        if self.owner.propose_at.is_none_or(|due| due > now) {
            return;
        }
        for _ in self.owner.proposed.len()..MAX_PROPOSED {
            if let Some((loan_id, reason)) = self.owner.ends_due.pop_first() {
                self.record_end(loan_id, reason);
            } else if let Some(worker) = self.owner.lends_due.pop_first() {
                self.record_lend(&worker);
            } else {
                break;
            }
        }
        let due = !self.owner.lends_due.is_empty() || !self.owner.ends_due.is_empty();
        self.owner.propose_at = due.then(|| now + PROPOSE_AGAIN);
    }

    /// Passes in this owner's loans that the ledger holds as begun and not ended. The node calls this after a start and
    /// when they change. Loans from before a crash, which are unknown here, are ended in the ledger: at once if the
    /// worker is home (`here`), otherwise when it comes home or its time is over.
    pub fn in_ledger(&mut self, loans: &[LentWorker], here: impl Fn(&ServerId) -> bool, now: Time) {
        let open = |id: &LoanId| loans.iter().any(|loan| loan.loan_id == *id);
        for worker in keys_where(&self.owner.lent, |loan| loan.remembered && !open(&loan.loan_id)) {
            self.end(&worker, EventKind::LoanEnded, "the ledger says that it is over", now);
        }
        for loan in loans {
            let id = &loan.loan_id;
            let told = |one: &Proposed| matches!(one, Proposed::End { loan_id, .. } if loan_id == id);
            let known = self.owner.by_id.contains_key(id) || self.owner.ends_due.contains_key(id);
            if known || self.owner.proposed.values().any(told) {
                continue;
            }
            let elsewhere = !self.owner.lent.contains_key(&loan.worker) && !here(&loan.worker);
            if elsewhere && self.ctx.is_of_before(loan.epoch.counter) && self.owner.lent.len() < MAX_LOANS {
                self.remember(loan, now);
                continue;
            }
            let reason = "its owner was restarted and does not know it".to_owned();
            if self.owner.proposed.len() < MAX_PROPOSED {
                self.record_end(id.clone(), reason);
            } else {
                self.end_due(id.clone(), reason, now);
            }
        }
    }

    /// Takes over a loan from before the last start whose worker has not come home. The loan is not renewed, so the
    /// worker is on its way.
    fn remember(&mut self, loan: &LentWorker, now: Time) {
        let name = loan.borrower.to_string();
        let reason = "this master was restarted: the loan is not renewed, and its worker is on its way home".to_owned();
        let text = format!("loan {} to {name} stands in the ledger: {reason}", loan.loan_id);
        self.ctx.record_decision(loan.worker.as_str(), text);
        let lent = Lent {
            loan_id: loan.loan_id.clone(),
            // The ledger does not say whether the worker is native. It does not matter for its return.
            native: false,
            services: Vec::new(),
            said: Some(loan.borrower.clone()),
            borrower: Party { peer: loan.borrower.clone(), address: None },
            asked_from: None,
            name,
            dialect: None,
            ordered: loan.epoch,
            epoch: loan.epoch,
            since: now,
            stage: Stage::Returning { until: now + loan.lease + margin(self.ctx.config.lease) },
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
        self.owner.note_order(&loan.worker, loan.epoch, false);
        self.owner.begin(&loan.worker, lent);
        self.owner.settle(&loan.worker);
    }
}
