//! Recalls lent workers when this master becomes saturated, when it is another borrower's turn, or at an operator's
//! request.
//!
//! A *pending grant* is an accepted loan request that still waits for the group's agreement.

use std::collections::BTreeSet;

use mutirao_wire::facts::Facts;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, LoanAction, ServerId, ServiceName};

use super::{LendStage, RenewalMode};
use crate::whole::context::format_seconds;
use crate::whole::deadlines::remove_where;
use crate::whole::{LoanNotice, LoanRequestToken, Saturation, WorkerLoans};

/// Why an operator cannot end the loan of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecallRefusal {
    /// Another master has 15 s to accept the worker.
    Offered,
    /// The borrower's dialect has no recall.
    BorrowerDecides,
}

impl WorkerLoans {
    /// If this master is saturated, cancels its pending grants and recalls as many workers as its queue needs.
    pub(crate) fn recall_for_load(&mut self, now: Time) {
        let Saturation { saturated: true, pending, capacity, .. } = self.borrower.load else { return };
        while let Some(&grant) = self.lender.pending_grants.keys().next() {
            let why = "this master became overloaded before it answered the borrower";
            self.cancel_grant(grant, Some("high_load"), why, now);
        }
        let load = &self.borrower.load;
        let useful = self.recallable_workers(load);
        let services: BTreeSet<&ServiceName> = useful.iter().flat_map(|one| &self.lender.lent[one].services).collect();
        let services: Vec<ServiceName> = services.into_iter().cloned().collect();
        let mut wanted = self
            .borrower
            .missing_workers()
            .min(load.extra_workers_for(&services))
            .saturating_sub(self.recalled_count());
        for worker in useful {
            if wanted == 0 {
                break;
            }
            let why = format!("the lender is overloaded: {} waiting, capacity={capacity}", counted(pending, "job"));
            wanted -= u32::from(self.recall_worker(&worker, &why, now));
        }
    }

    /// How many workers were recalled and are not home yet.
    pub(crate) fn recalled_count(&self) -> u32 {
        let recalled =
            self.lender.lent.values().filter(|loan| matches!(loan.stage, LendStage::Recalled { .. })).count();
        u32::try_from(recalled).unwrap_or(u32::MAX)
    }

    /// The lent workers that can be recalled and can run a waiting job, oldest loan first.
    fn recallable_workers(&self, load: &Saturation) -> Vec<ServerId> {
        let all = self.lender.lent.iter().filter(|(_, loan)| loan.is_running() && load.needs_any_of(&loan.services));
        // Third-party masters do not understand recalls. Their workers can only be called back before they have left.
        let mut all: Vec<_> = all.filter(|(_, loan)| loan.renewal == RenewalMode::Lease || loan.is_at_home).collect();
        all.sort_by_key(|(_, loan)| loan.since);
        all.into_iter().map(|(worker, _)| worker.clone()).collect()
    }

    /// Ends the loan of one of this master's workers at an operator's request. Returns the rest of a sentence that
    /// begins with the worker's name and says what happens. `None` if the worker is not lent.
    pub fn recall_for_operator(
        &mut self,
        worker: &ServerId,
        why: &str,
        now: Time,
    ) -> Option<Result<&'static str, RecallRefusal>> {
        let loan = self.lender.lent.get(worker)?;
        Some(if let LendStage::Proposed { grant } = loan.stage {
            self.cancel_grant(grant, Some("no_workers_available"), why, now);
            Ok("is released: its pending loan was cancelled")
        } else if loan.stage == LendStage::Offered {
            Err(RecallRefusal::Offered)
        } else if !loan.is_running() {
            Ok("is already returning to its own master")
        } else if (loan.renewal == RenewalMode::Lease || loan.is_at_home) && self.recall_worker(worker, why, now) {
            Ok("is released: it is being taken back from its borrower")
        } else {
            Err(RecallRefusal::BorrowerDecides)
        })
    }

    /// Recalls a lent worker, or cancels its move if it has not left yet. Returns false if it is not lent, or if no
    /// epoch is left for the recall.
    pub(super) fn recall_worker(&mut self, worker: &ServerId, why: &str, now: Time) -> bool {
        let Some(loan) = self.lender.lent.get(worker) else { return false };
        if loan.is_at_home {
            self.cancel_move(worker, why, now);
            return true;
        }
        let Some(epoch) = self.ctx.next_epoch(loan.epoch.generation) else { return false };
        let loan = self.lender.lent.get_mut(worker).expect("the entry still exists");
        loan.epoch = epoch;
        loan.stage = LendStage::Recalled { retry_at: now };
        loan.reason = why.to_owned();
        let name = loan.name.clone();
        let borrower = loan.borrower.peer.clone();
        let detail = format!(
            "{worker} is recalled from {name}: {why}; its jobs have {} to finish",
            format_seconds(self.ctx.config.grace)
        );
        self.ctx.record_decision(worker.as_str(), detail.clone());
        let detail = Facts::lent_to(&name).with_text(detail);
        self.ctx.event(EventKind::WorkerRecalled, Some(worker), Some(&borrower), detail);
        self.lender.record_move(worker, epoch, false);
        self.send_recall(worker, now);
        self.lender.update_deadline(worker);
        true
    }

    /// Sends or resends the recall to the borrower.
    pub(super) fn send_recall(&mut self, worker: &ServerId, now: Time) {
        self.cancel_recalls(worker);
        let token = self.ctx.next_token();
        let request_id = self.ctx.request_id();
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        loan.stage = LendStage::Recalled { retry_at: now + self.ctx.config.answer };
        let to = loan.borrower.clone();
        let grace = self.ctx.config.grace;
        let action =
            LoanAction::Recall { loan_id: loan.loan_id.clone(), worker: worker.clone(), epoch: loan.epoch, grace };
        self.lender.recalls.insert(token, (worker.clone(), request_id.clone()));
        self.ctx.trace_sent("loans_recall", Some(&request_id), to.peer.as_str());
        self.ctx.out.notice(LoanNotice::SendAction { token, to, request_id, action });
    }

    /// Cancels the recall requests in flight for a worker.
    pub(super) fn cancel_recalls(&mut self, worker: &ServerId) {
        for (token, _) in remove_where(&mut self.lender.recalls, |(of, _)| of == worker) {
            self.ctx.out.notice(LoanNotice::CancelRequest { token });
        }
    }

    /// Handles the borrower's response to a recall. Tokens of other requests are ignored.
    pub(crate) fn on_recall_done(&mut self, token: LoanRequestToken) {
        let Some((worker, request_id)) = self.lender.recalls.remove(&token) else { return };
        let Some(loan) = self.lender.lent.get_mut(&worker) else { return };
        self.ctx.trace_received("loans_recalled", Some(&request_id), loan.borrower.peer.as_str());
        // Resend the recall only if the worker is not back after the grace period plus the response timeout.
        if let LendStage::Recalled { retry_at } = &mut loan.stage {
            *retry_at = *retry_at + self.ctx.config.grace;
        }
        loan.reason = format!("{} is returning the worker", loan.name);
        self.lender.update_deadline(&worker);
    }

    /// Logs a failed recall, which is retried later. Returns false if the token does not belong to a recall.
    pub(crate) fn on_recall_failed(&mut self, token: LoanRequestToken, reason: &str) -> bool {
        let Some((worker, _)) = self.lender.recalls.remove(&token) else { return false };
        if let Some(loan) = self.lender.lent.get(&worker) {
            let text = format!("could not ask {} to return {worker}: {reason}; retrying", loan.name);
            self.ctx.out.log(mutirao_state_machine::LogLevel::Warn, text);
        }
        true
    }
}
