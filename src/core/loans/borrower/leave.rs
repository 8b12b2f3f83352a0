//! Sends guests home: because they are not needed any more, because their owner wants them back, or because their lease
//! is over.

use std::collections::BTreeSet;
use std::time::Duration;

use super::guests::{Stage, Visit, WORKS_HERE};
use super::{Borrower, MAX_SILENT};
use crate::core::LogLevel;
use crate::core::links::Reply;
use crate::core::loans::context::{Context, span, workers};
use crate::core::loans::{Notice, Party, Token};
use crate::time::Time;
use crate::wire::{
    Body, Epoch, ErrorAnswer, ErrorCode, EventKind, LoanAction, LoanDone, LoanForm, LoanId, MAX_WORKERS_NEEDED,
    MoveKind, NativeMove, Release, ReleaseAnswer, ServerId, WorkerMove,
};

/// A `COMMAND_RELEASE` that waits for its answer. Its guests leave when the answer arrives or the deadline passes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRelease {
    pub(super) workers: BTreeSet<ServerId>,
    pub(super) until: Time,
}

impl Borrower {
    /// Sends home these guests, which are not needed any more.
    pub(super) fn let_go(&mut self, ctx: &mut Context, all: Vec<ServerId>, why: &str, now: Time) {
        if all.is_empty() {
            return;
        }
        self.again = self.again.max(now + ctx.config.cooldown);
        let (asking, going): (Vec<ServerId>, Vec<ServerId>) =
            all.into_iter().partition(|worker| self.guests[worker].asks_back);
        for worker in going {
            self.send_home(ctx, &worker, true, None, why, now);
        }
        let mut owners: Vec<Party> = asking.iter().map(|worker| self.guests[worker].owner.clone()).collect();
        owners.sort();
        owners.dedup();
        for owner in owners {
            let of_owner: Vec<ServerId> =
                asking.iter().filter(|worker| self.guests[*worker].owner == owner).cloned().collect();
            for some in of_owner.chunks(MAX_WORKERS_NEEDED as usize) {
                self.give_back(ctx, &owner, some, why, now);
            }
        }
    }

    /// This master's status has become TIMEOUT.
    pub(in crate::core::loans) fn peer_timeout(&mut self, peer: &ServerId) {
        if self.silent.len() < MAX_SILENT {
            self.silent.insert(peer.clone());
        }
        self.say_of_guests(peer, "its owner does not answer: it works here until its lease is over");
    }

    /// This master was heard.
    pub(in crate::core::loans) fn peer_alive(&mut self, ctx: &mut Context, peer: &ServerId, now: Time) {
        if self.silent.remove(peer) {
            self.say_of_guests(peer, WORKS_HERE);
            self.let_go_surplus(ctx, now);
        }
    }

    fn say_of_guests(&mut self, owner: &ServerId, why: &str) {
        let of_owner = |visit: &&mut Visit| visit.stage == Stage::Active && visit.owner.peer == *owner;
        self.guests.values_mut().filter(of_owner).for_each(|visit| why.clone_into(&mut visit.reason));
    }

    /// Announces the return of workers to an owner that speaks protocol 2025/2.
    fn give_back(&mut self, ctx: &mut Context, owner: &Party, workers: &[ServerId], why: &str, now: Time) {
        let token = ctx.token();
        for worker in workers {
            if let Some(visit) = self.guests.get_mut(worker) {
                (visit.stage, visit.reason) = (Stage::Announced { token }, why.to_owned());
                self.settle(worker);
            }
        }
        let release = Release { master: Some(ctx.own.server_id.clone()), workers: workers.to_vec() };
        ctx.trace_sent("command_release", None, owner.peer.as_str());
        ctx.out.notice(Notice::GiveBack { token, to: owner.clone(), release });
        let workers = workers.iter().cloned().collect();
        self.releases.insert(token, PendingRelease { workers, until: now + ctx.config.answer });
    }

    /// The owner has answered, or the wait is over: send the guests home.
    fn given(&mut self, ctx: &mut Context, token: Token, now: Time) -> bool {
        let Some(PendingRelease { workers, .. }) = self.releases.remove(&token) else { return false };
        for worker in workers {
            let why = self.guests.get(&worker).map_or(String::new(), |visit| visit.reason.clone());
            self.send_home(ctx, &worker, true, None, &why, now);
        }
        true
    }

    /// Handles the answer of an owner that speaks protocol 2025/2: its workers may come, or have arrived.
    pub(in crate::core::loans) fn release_answered(
        &mut self,
        ctx: &mut Context,
        token: Token,
        answer: ReleaseAnswer,
        now: Time,
    ) {
        let from = answer.master.as_ref().map_or("the owner", ServerId::as_str);
        ctx.trace_received(if answer.completed { "release_completed" } else { "release_ack" }, None, from);
        self.given(ctx, token, now);
    }

    pub(super) fn give_failed(&mut self, ctx: &mut Context, token: Token, reason: &str, now: Time) -> bool {
        if let Some(pending) = self.releases.get(&token) {
            let count = workers(pending.workers.len());
            ctx.out.log(
                LogLevel::Warn,
                format!("command_release: {count} sent home without the owner's answer: {reason}"),
            );
        }
        self.given(ctx, token, now)
    }

    pub(super) fn tick_releases(&mut self, ctx: &mut Context, now: Time) {
        let late = |pending: &PendingRelease| pending.until <= now;
        let late: Vec<Token> = self.releases.iter().filter(|(_, one)| late(one)).map(|(token, _)| *token).collect();
        for token in late {
            ctx.out.notice(Notice::Drop { token });
            self.given(ctx, token, now);
        }
    }

    /// A guest has left before the owner answered. Cancels the request if it concerns no other guest.
    pub(super) fn not_given(&mut self, ctx: &mut Context, token: Token, worker: &ServerId) {
        let Some(pending) = self.releases.get_mut(&token) else { return };
        pending.workers.remove(worker);
        if pending.workers.is_empty() {
            self.releases.remove(&token);
            ctx.out.notice(Notice::Drop { token });
        }
    }

    /// Orders a guest to go home. `renews`: its lease is renewed while it finishes its jobs. `grace`: how long it may
    /// take for them; `None`: until its lease ends.
    pub(super) fn send_home(
        &mut self,
        ctx: &mut Context,
        worker: &ServerId,
        renews: bool,
        grace: Option<Duration>,
        why: &str,
        now: Time,
    ) {
        let Some(visit) = self.guests.get_mut(worker) else { return };
        if let Stage::Announced { token } = visit.stage {
            self.not_given(ctx, token, worker);
        }
        let Some(visit) = self.guests.get_mut(worker) else { return };
        visit.stage = Stage::Leaving { renews, stop: grace.map(|grace| now + grace) };
        why.clone_into(&mut visit.reason);
        ctx.record_decision(worker.as_str(), format!("it is sent home to {}: {why}", visit.name));
        self.settle(worker);
        self.say_go(ctx, worker, now);
    }

    /// Gives the order to go home, for the first time or again.
    pub(super) fn say_go(&mut self, ctx: &mut Context, worker: &ServerId, now: Time) {
        let Some(visit) = self.guests.get(worker) else { return };
        let grace = match visit.stage {
            Stage::Leaving { stop, .. } => stop.map(|stop| stop.since(now)),
            Stage::Over => Some(Duration::ZERO),
            Stage::Active | Stage::Announced { .. } => return,
        };
        let native = visit.epoch.filter(|_| visit.native).map(|epoch| NativeMove {
            owner: visit.owner.peer.clone(),
            epoch,
            loan_id: visit.loan_id.clone(),
            lease: None,
            stay: None,
            grace,
        });
        let order = WorkerMove {
            kind: MoveKind::Return,
            target: visit.home.clone().or_else(|| visit.owner.address.clone()),
            target_id: Some(visit.owner.peer.clone()),
            target_name: None,
            native,
            dialect: visit.asks_back.then_some(LoanForm::Older),
            registers: false,
        };
        ctx.trace_sent("command_release", None, worker.as_str());
        ctx.out.notice(Notice::Release { worker: worker.clone(), order });
    }

    /// Stops using a guest.
    pub(super) fn stop(&mut self, ctx: &mut Context, worker: &ServerId, why: &str, now: Time) {
        let Some(visit) = self.guests.get_mut(worker) else { return };
        let told = matches!(visit.stage, Stage::Leaving { .. });
        if let Stage::Announced { token } = visit.stage {
            self.not_given(ctx, token, worker);
        }
        let Some(visit) = self.guests.get_mut(worker) else { return };
        visit.stage = Stage::Over;
        let reason = format!("{why}, so it may not be used any more");
        visit.reason.clone_from(&reason);
        let peer = visit.owner.peer.clone();
        ctx.record_decision(worker.as_str(), reason.clone());
        ctx.event(EventKind::LoanEnded, Some(worker), Some(&peer), format!("{worker}: {reason}"));
        ctx.out.notice(Notice::Stop { worker: worker.clone(), reason });
        self.settle(worker);
        if !told {
            self.say_go(ctx, worker, now);
        }
    }

    /// Handles `LOANS` `RECALL`: an owner wants a worker back.
    pub(in crate::core::loans) fn recalled(
        &mut self,
        ctx: &mut Context,
        reply: Reply,
        from: &ServerId,
        action: LoanAction,
        now: Time,
    ) {
        ctx.trace_received("loans_recall", reply.id.as_ref(), from.as_str());
        let LoanAction::Recall { loan_id, worker, epoch, grace } = action else {
            let error = ErrorAnswer::new("LOANS", ErrorCode::BadField, "`ACTION` is something else; expected RECALL");
            return ctx.out.error(reply, error);
        };
        self.recall(ctx, from, (loan_id, worker), epoch, grace, now);
        // The answer is the same if the worker is not here.
        ctx.trace_sent("loans_recalled", reply.id.as_ref(), from.as_str());
        let done = LoanDone { action: "RECALL".to_owned(), index: None, renewed: Vec::new() };
        ctx.out.answer(reply, Body::LoanDone(Box::new(done)));
    }

    fn recall(
        &mut self,
        ctx: &mut Context,
        from: &ServerId,
        (loan_id, worker): (LoanId, ServerId),
        epoch: Epoch,
        grace: Duration,
        now: Time,
    ) {
        let of_loan = |terms: &super::ask::Promised| terms.loan_id == loan_id;
        let promised = self.promises.get(&worker);
        if promised.is_some_and(|one| one.owner.peer == *from && one.terms.as_ref().is_some_and(of_loan)) {
            self.promises.remove(&worker);
        }
        let Some(visit) = self.guests.get_mut(&worker) else { return };
        let known = visit.owner.peer == *from && visit.loan_id.as_ref() == Some(&loan_id);
        if !known || visit.epoch.is_some_and(|seen| seen >= epoch) {
            return;
        }
        visit.epoch = Some(epoch);
        let detail = format!("{worker} is recalled by {}, grace {}", visit.name, span(grace));
        ctx.event(EventKind::WorkerRecalled, Some(&worker), Some(from), detail);
        if visit.stage == Stage::Over {
            return self.say_go(ctx, &worker, now);
        }
        let why = format!("{} wants it back", visit.name);
        self.send_home(ctx, &worker, false, Some(grace), &why, now);
    }
}
