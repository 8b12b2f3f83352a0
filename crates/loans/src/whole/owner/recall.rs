//! Recalls workers: when their owner is saturated itself, when it is another borrower's turn, or for an operator.

use mutirao_sorted::{Order, SortedSet};
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, LoanAction, ServerId, ServiceName};

use super::{Renewal, Stage};
use crate::whole::agenda::take_out;
use crate::whole::context::span;
use crate::whole::{Loans, Notice, Saturation, Token};

impl Loans {
    /// If this master is saturated, cancels its deals and calls back as many workers as its queue needs.
    pub(crate) fn recall_for_load(&mut self, now: Time) {
        let Saturation { saturated: true, pending, capacity, .. } = self.borrower.load else { return };
        while let Some(&deal) = self.owner.deals.keys().next() {
            let why = "this master became saturated itself before the borrower was answered";
            self.cancel(deal, Some("high_load"), why, now);
        }
        let load = &self.borrower.load;
        let useful = self.oldest_first(load);
        let services: SortedSet<&ServiceName> = useful.iter().flat_map(|one| &self.owner.lent[one].services).collect();
        let services: Vec<ServiceName> = services.into_iter().cloned().collect();
        let mut wanted = self.borrower.missing().min(load.extra_for(&services)).saturating_sub(self.awaited());
        for worker in useful {
            if wanted == 0 {
                break;
            }
            let why =
                format!("its owner is saturated itself: {} waiting, capacity={capacity}", counted(pending, "job"));
            wanted -= u32::from(self.want_back(&worker, &why, now));
        }
    }

    /// How many workers were recalled and are not home yet.
    pub(crate) fn awaited(&self) -> u32 {
        let recalled = self.owner.lent.values().filter(|loan| matches!(loan.stage, Stage::Recalled { .. })).count();
        u32::try_from(recalled).unwrap_or(u32::MAX)
    }

    /// Lent workers that this master can call back and that can run a waiting job, those lent first.
    fn oldest_first(&self, load: &Saturation) -> Vec<ServerId> {
        let all = self.owner.lent.iter().filter(|(_, loan)| loan.is_running() && load.is_for(&loan.services));
        // Strangers do not understand recalls. Their workers can only be called back before they have left.
        let mut all: Vec<_> = all.filter(|(_, loan)| loan.renewal == Renewal::Lease || loan.here).collect();
        all.order_by_key(|(_, loan)| loan.since);
        all.into_iter().map(|(worker, _)| worker.clone()).collect()
    }

    /// Ends the loan of an own worker for an operator. Returns what happens or why nothing does, as a sentence without
    /// its subject. `None`: the worker is not lent.
    pub fn call_home(&mut self, worker: &ServerId, why: &str, now: Time) -> Option<Result<&'static str, &'static str>> {
        let loan = self.owner.lent.get(worker)?;
        Some(if let Stage::Proposed { deal } = loan.stage {
            self.cancel(deal, Some("no_workers_available"), why, now);
            Ok("is released: it stays at home")
        } else if loan.stage == Stage::Offered {
            Err("is offered to another master, which has 15 s to confirm that")
        } else if !loan.is_running() {
            Ok("is already on its way home")
        } else if (loan.renewal == Renewal::Lease || loan.here) && self.want_back(worker, why, now) {
            Ok("is released: it is called home")
        } else {
            Err("cannot be recalled: only its borrower can send it home")
        })
    }

    /// Calls a worker back. Returns whether it is here or will come.
    pub(super) fn want_back(&mut self, worker: &ServerId, why: &str, now: Time) -> bool {
        let Some(loan) = self.owner.lent.get(worker) else { return false };
        if loan.here {
            self.take_back(worker, why, now);
            return true;
        }
        let Some(epoch) = self.ctx.epoch(loan.epoch.generation) else { return false };
        let loan = self.owner.lent.get_mut(worker).expect("the entry still exists");
        loan.epoch = epoch;
        loan.stage = Stage::Recalled { again: now };
        loan.reason = why.to_owned();
        let name = loan.name.clone();
        let borrower = loan.borrower.peer.clone();
        let detail = format!("{worker} is recalled from {name}: {why}; grace {}", span(self.ctx.config.grace));
        self.ctx.record_decision(worker.as_str(), detail.clone());
        self.ctx.event(EventKind::WorkerRecalled, Some(worker), Some(&borrower), detail);
        self.owner.note_order(worker, epoch, false);
        self.say_recall(worker, now);
        self.owner.settle(worker);
        true
    }

    /// Sends the recall to the borrower, for the first time or again.
    pub(super) fn say_recall(&mut self, worker: &ServerId, now: Time) {
        self.drop_recalls(worker);
        let token = self.ctx.token();
        let request_id = self.ctx.request_id();
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        loan.stage = Stage::Recalled { again: now + self.ctx.config.answer };
        let to = loan.borrower.clone();
        let grace = self.ctx.config.grace;
        let action =
            LoanAction::Recall { loan_id: loan.loan_id.clone(), worker: worker.clone(), epoch: loan.epoch, grace };
        self.owner.recalls.insert(token, (worker.clone(), request_id.clone()));
        self.ctx.trace_sent("loans_recall", Some(&request_id), to.peer.as_str());
        self.ctx.out.notice(Notice::Act { token, to, request_id, action });
    }

    /// Cancels the recalls of a worker that wait for an answer.
    pub(super) fn drop_recalls(&mut self, worker: &ServerId) {
        for (token, _) in take_out(&mut self.owner.recalls, |(of, _)| of == worker) {
            self.ctx.out.notice(Notice::Drop { token });
        }
    }

    /// The borrower has answered a recall. Other tokens are ignored.
    pub(crate) fn recall_done(&mut self, token: Token) {
        let Some((worker, request_id)) = self.owner.recalls.remove(&token) else { return };
        let Some(loan) = self.owner.lent.get_mut(&worker) else { return };
        self.ctx.trace_received("loans_recalled", Some(&request_id), loan.borrower.peer.as_str());
        // Repeat the recall only if the worker takes longer than its grace period and the time for an answer.
        if let Stage::Recalled { again } = &mut loan.stage {
            *again = *again + self.ctx.config.grace;
        }
        loan.reason = format!("{} sends it home", loan.name);
        self.owner.settle(&worker);
    }

    /// A recall has failed and will be repeated. Returns false if the token does not belong to a recall.
    pub(crate) fn recall_failed(&mut self, token: Token, reason: &str) -> bool {
        let Some((worker, _)) = self.owner.recalls.remove(&token) else { return false };
        if let Some(loan) = self.owner.lent.get(&worker) {
            let text = format!("{} did not get the recall of {worker}: {reason}", loan.name);
            self.ctx.out.log(mutirao_state_machine::LogLevel::Warn, text);
        }
        true
    }
}
