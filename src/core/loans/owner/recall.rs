//! Recalls workers: when their owner is saturated itself, or when it is another borrower's turn.

use std::collections::BTreeSet;

use super::{Owner, Renewal, Stage};
use crate::core::loans::agenda::take_out;
use crate::core::loans::context::{Context, span};
use crate::core::loans::{Notice, Saturation, Token};
use crate::time::Time;
use crate::wire::{EventKind, LoanAction, ServerId, ServiceName};

impl Owner {
    /// Takes note of the queue's load. `missing`: how many more workers the queue needs. Returns how many are on their
    /// way home.
    pub(in crate::core::loans) fn load(
        &mut self,
        ctx: &mut Context,
        load: &Saturation,
        missing: u32,
        now: Time,
    ) -> u32 {
        self.saturated = load.saturated;
        if load.saturated {
            let deals: Vec<u64> = self.deals.keys().copied().collect();
            for deal in deals {
                let why = "this master became saturated itself before the borrower was answered";
                self.cancel(ctx, deal, Some("high_load"), why, now);
            }
            let useful = self.oldest_first(load);
            let services: BTreeSet<&ServiceName> = useful.iter().flat_map(|one| &self.lent[one].services).collect();
            let services: Vec<ServiceName> = services.into_iter().cloned().collect();
            let mut wanted = missing.min(load.extra_for(&services)).saturating_sub(self.awaited());
            for worker in useful {
                if wanted == 0 {
                    break;
                }
                let (pending, capacity) = (load.pending, load.capacity);
                let why = format!("its owner is saturated itself: {pending} jobs pending, capacity={capacity}");
                wanted -= u32::from(self.want_back(ctx, &worker, &why, now));
            }
        }
        self.awaited()
    }

    /// How many workers were recalled and are not home yet.
    pub(super) fn awaited(&self) -> u32 {
        let recalled = self.lent.values().filter(|loan| matches!(loan.stage, Stage::Recalled { .. })).count();
        u32::try_from(recalled).unwrap_or(u32::MAX)
    }

    /// Lent workers that this master can call back and that can run a waiting job, those lent first.
    fn oldest_first(&self, load: &Saturation) -> Vec<ServerId> {
        let lives = |stage: &Stage| matches!(stage, Stage::Moving { .. } | Stage::Active);
        let all = self.lent.iter().filter(|(_, loan)| lives(&loan.stage) && load.is_for(&loan.services));
        // Strangers do not understand recalls. Their workers can only be called back before they have left.
        let mut all: Vec<_> = all.filter(|(_, loan)| loan.renewal == Renewal::Lease || loan.here).collect();
        all.sort_by_key(|(_, loan)| loan.since);
        all.into_iter().map(|(worker, _)| worker.clone()).collect()
    }

    /// Calls a worker back. Returns whether it is here or will come.
    pub(super) fn want_back(&mut self, ctx: &mut Context, worker: &ServerId, why: &str, now: Time) -> bool {
        let Some(loan) = self.lent.get(worker) else { return false };
        if loan.here {
            self.take_back(ctx, worker, why, now);
            return true;
        }
        let Some(epoch) = ctx.epoch(loan.epoch.generation) else { return false };
        let loan = self.lent.get_mut(worker).expect("the entry still exists");
        (loan.epoch, loan.stage, loan.reason) = (epoch, Stage::Recalled { again: now }, why.to_owned());
        let (name, borrower) = (loan.name.clone(), loan.borrower.peer.clone());
        let detail = format!("{worker} is recalled from {name}: {why}; grace {}", span(ctx.config.grace));
        ctx.record_decision(worker.as_str(), detail.clone());
        ctx.event(EventKind::WorkerRecalled, Some(worker), Some(&borrower), detail);
        self.note_order(worker, epoch, false);
        self.say_recall(ctx, worker, now);
        self.settle(ctx, worker);
        true
    }

    /// Sends the recall to the borrower, for the first time or again.
    pub(super) fn say_recall(&mut self, ctx: &mut Context, worker: &ServerId, now: Time) {
        for (token, _) in take_out(&mut self.recalls, |_, (of, _)| of == worker) {
            ctx.out.notice(Notice::Drop { token });
        }
        let (token, request_id) = (ctx.token(), ctx.request_id());
        let Some(loan) = self.lent.get_mut(worker) else { return };
        loan.stage = Stage::Recalled { again: now + ctx.config.answer };
        let (to, grace) = (loan.borrower.clone(), ctx.config.grace);
        let action =
            LoanAction::Recall { loan_id: loan.loan_id.clone(), worker: worker.clone(), epoch: loan.epoch, grace };
        self.recalls.insert(token, (worker.clone(), request_id.clone()));
        ctx.trace_sent("loans_recall", Some(&request_id), to.peer.as_str());
        ctx.out.notice(Notice::Act { token, to, request_id, action });
    }

    /// The borrower has answered a recall. Returns false if the token does not belong to a recall.
    pub(in crate::core::loans) fn recall_done(&mut self, ctx: &mut Context, token: Token) -> bool {
        let Some((worker, request_id)) = self.recalls.remove(&token) else { return false };
        let Some(loan) = self.lent.get_mut(&worker) else { return true };
        ctx.trace_received("loans_recalled", Some(&request_id), loan.borrower.peer.as_str());
        // Repeat the recall only if the worker takes longer than its grace period and the time for an answer.
        if let Stage::Recalled { again } = &mut loan.stage {
            *again = *again + ctx.config.grace;
        }
        loan.reason = format!("{} sends it home", loan.name);
        self.settle(ctx, &worker);
        true
    }

    /// A recall has failed and will be repeated. Returns false if the token does not belong to a recall.
    pub(in crate::core::loans) fn recall_failed(&mut self, ctx: &mut Context, token: Token, reason: &str) -> bool {
        let Some((worker, _)) = self.recalls.remove(&token) else { return false };
        if let Some(loan) = self.lent.get(&worker) {
            let text = format!("{} did not get the recall of {worker}: {reason}", loan.name);
            ctx.out.log(crate::core::LogLevel::Warn, text);
        }
        true
    }
}
