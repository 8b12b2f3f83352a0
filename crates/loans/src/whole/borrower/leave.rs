//! Sends guests home: because they are not needed any more, because their owner wants them back, or because their lease
//! is over.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, ErrorAnswer, ErrorCode, EventKind, LoanAction, LoanDone, LoanForm, LoanId, MAX_WORKERS_NEEDED,
    MoveKind, NativeMove, Release, ReleaseAnswer, ServerId, WorkerMove,
};

use super::MAX_SILENT;
use super::guests::{Stage, Visit, WORKS_HERE};
use crate::whole::agenda::keys_where;
use crate::whole::context::{span, workers};
use crate::whole::{Loans, Notice, Party, Token};

/// A `COMMAND_RELEASE` that waits for its answer. Its guests leave when the answer arrives or the deadline passes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRelease {
    pub(super) workers: SortedSet<ServerId>,
    pub(super) until: Time,
}

impl Loans {
    /// Sends home these guests, which are not needed any more.
    pub(super) fn let_go(&mut self, all: Vec<ServerId>, why: &str, now: Time) {
        if all.is_empty() {
            return;
        }
        self.borrower.again = self.borrower.again.max(now + self.ctx.config.cooldown);
        let mut announced: SortedMap<Party, Vec<ServerId>> = SortedMap::new();
        for worker in all {
            let visit = &self.borrower.guests[&worker];
            match visit.asks_back {
                true => announced.entry(visit.owner.clone()).or_default().push(worker),
                false => self.send_home(&worker, true, None, why, now),
            }
        }
        for (owner, of_owner) in announced {
            for some in of_owner.chunks(MAX_WORKERS_NEEDED as usize) {
                self.give_back(&owner, some, why, now);
            }
        }
    }

    /// Like [`Loans::call_home`], for a guest. `None`: the worker is not borrowed.
    pub fn dismiss(&mut self, worker: &ServerId, why: &str, now: Time) -> Option<&'static str> {
        if self.borrower.guests.get(worker)?.stage != Stage::Active {
            return Some("is already on its way home");
        }
        self.let_go(vec![worker.clone()], why, now);
        Some("is released: it finishes its jobs and goes home")
    }

    /// This master's status has become TIMEOUT.
    pub(crate) fn owner_timeout(&mut self, peer: &ServerId) {
        if self.borrower.silent.len() < MAX_SILENT {
            self.borrower.silent.insert(peer.clone());
        }
        self.say_of_guests(peer, "its owner does not answer: it works here until its lease is over");
    }

    /// This master was heard.
    pub(crate) fn owner_alive(&mut self, peer: &ServerId, now: Time) {
        if self.borrower.silent.remove(peer) {
            self.say_of_guests(peer, WORKS_HERE);
            self.let_go_surplus(now);
        }
    }

    fn say_of_guests(&mut self, owner: &ServerId, why: &str) {
        let of_owner = |visit: &&mut Visit| visit.stage == Stage::Active && visit.owner.peer == *owner;
        self.borrower.guests.values_mut().filter(of_owner).for_each(|visit| why.clone_into(&mut visit.reason));
    }

    /// Announces the return of workers to an owner that speaks protocol 2025/2.
    fn give_back(&mut self, owner: &Party, workers: &[ServerId], why: &str, now: Time) {
        let token = self.ctx.token();
        for worker in workers {
            if let Some(visit) = self.borrower.guests.get_mut(worker) {
                visit.stage = Stage::Announced { token };
                visit.reason = why.to_owned();
                self.borrower.settle(worker);
            }
        }
        let release = Release { master: Some(self.ctx.own.server_id.clone()), workers: workers.to_vec() };
        self.ctx.trace_sent("command_release", None, owner.peer.as_str());
        self.ctx.out.notice(Notice::GiveBack { token, to: owner.clone(), release });
        let workers = workers.iter().cloned().collect();
        self.borrower.releases.insert(token, PendingRelease { workers, until: now + self.ctx.config.answer });
    }

    /// The owner has answered, or the wait is over: send the guests home.
    fn given(&mut self, token: Token, now: Time) -> bool {
        let Some(PendingRelease { workers, .. }) = self.borrower.releases.remove(&token) else { return false };
        for worker in workers {
            let why = self.borrower.guests.get(&worker).map_or(String::new(), |visit| visit.reason.clone());
            self.send_home(&worker, true, None, &why, now);
        }
        true
    }

    /// Handles the answer to a [`Notice::GiveBack`]. An unrequested `RELEASE_COMPLETED` comes here, too, with any
    /// token.
    pub fn release_answered(&mut self, token: Token, answer: ReleaseAnswer, now: Time) {
        let from = answer.master.as_ref().map_or("the owner", ServerId::as_str);
        self.ctx.trace_received(if answer.completed { "release_completed" } else { "release_ack" }, None, from);
        self.given(token, now);
    }

    pub(super) fn give_failed(&mut self, token: Token, reason: &str, now: Time) -> bool {
        if let Some(pending) = self.borrower.releases.get(&token) {
            let count = workers(pending.workers.len());
            let text = format!("command_release: {count} sent home without the owner's answer: {reason}");
            self.ctx.out.log(LogLevel::Warn, text);
        }
        self.given(token, now)
    }

    pub(super) fn tick_releases(&mut self, now: Time) {
        for token in keys_where(&self.borrower.releases, |pending| pending.until <= now) {
            self.ctx.out.notice(Notice::Drop { token });
            self.given(token, now);
        }
    }

    /// A guest leaves this stage. Cancels a `COMMAND_RELEASE` that waits for its answer and concerns no other guest.
    pub(super) fn not_given(&mut self, stage: Stage, worker: &ServerId) {
        let Stage::Announced { token } = stage else { return };
        let Some(pending) = self.borrower.releases.get_mut(&token) else { return };
        pending.workers.remove(worker);
        if pending.workers.is_empty() {
            self.borrower.releases.remove(&token);
            self.ctx.out.notice(Notice::Drop { token });
        }
    }

    /// Orders a guest to go home. `renews`: its lease is renewed while it finishes its jobs. `grace`: how long it may
    /// take for them; `None`: until its lease ends.
    pub(super) fn send_home(&mut self, worker: &ServerId, renews: bool, grace: Option<Duration>, why: &str, now: Time) {
        let Some(visit) = self.borrower.guests.get(worker) else { return };
        self.not_given(visit.stage, worker);
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        visit.stage = Stage::Leaving { renews, stop: grace.map(|grace| now + grace) };
        why.clone_into(&mut visit.reason);
        self.ctx.record_decision(worker.as_str(), format!("it is sent home to {}: {why}", visit.name));
        self.borrower.settle(worker);
        self.say_go(worker, now);
    }

    /// Gives the order to go home, for the first time or again.
    pub(super) fn say_go(&mut self, worker: &ServerId, now: Time) {
        let Some(visit) = self.borrower.guests.get(worker) else { return };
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
        // On a new connection a worker has not shown its spelling, so that of its owner counts.
        let of_owner = self.borrower.request_forms.get(&visit.owner.peer).and_then(|asked| asked.form());
        let upper = of_owner.filter(|form| *form == LoanForm::UpperEnvelope);
        let order = WorkerMove {
            kind: MoveKind::Return,
            target: visit.home.clone().or_else(|| visit.owner.address.clone()),
            target_id: Some(visit.owner.peer.clone()),
            target_name: None,
            native,
            dialect: visit.asks_back.then_some(LoanForm::Older).or(upper),
            registers: false,
        };
        self.ctx.trace_sent("command_release", None, worker.as_str());
        self.ctx.out.notice(Notice::Release { worker: worker.clone(), order });
    }

    /// Stops using a guest.
    pub(super) fn stop(&mut self, worker: &ServerId, why: &str, now: Time) {
        let Some(visit) = self.borrower.guests.get(worker) else { return };
        let told = matches!(visit.stage, Stage::Leaving { .. });
        self.not_given(visit.stage, worker);
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        visit.stage = Stage::Over;
        let reason = format!("{why}, so it may not be used any more");
        visit.reason.clone_from(&reason);
        let peer = visit.owner.peer.clone();
        self.ctx.record_decision(worker.as_str(), reason.clone());
        self.ctx.event(EventKind::LoanEnded, Some(worker), Some(&peer), format!("{worker}: {reason}"));
        self.ctx.out.notice(Notice::Stop { worker: worker.clone(), reason });
        self.borrower.settle(worker);
        if !told {
            self.say_go(worker, now);
        }
    }

    /// Handles `LOANS` `RECALL` from the native master `from`. Any other `action` is answered by an error.
    pub fn recalled(&mut self, reply: Reply, from: &ServerId, action: LoanAction, now: Time) {
        self.ctx.trace_received("loans_recall", reply.id.as_ref(), from.as_str());
        let LoanAction::Recall { loan_id, worker, epoch, grace } = action else {
            let error = ErrorAnswer::new("LOANS", ErrorCode::BadField, "`ACTION` is something else; expected RECALL");
            return self.ctx.out.error(reply, error);
        };
        self.recall(from, loan_id, worker, epoch, grace, now);
        // The answer is the same if the worker is not here.
        self.ctx.trace_sent("loans_recalled", reply.id.as_ref(), from.as_str());
        let done = LoanDone { action: "RECALL".to_owned(), index: None, renewed: Vec::new() };
        self.ctx.out.answer(reply, Body::LoanDone(Box::new(done)));
    }

    fn recall(&mut self, from: &ServerId, loan_id: LoanId, worker: ServerId, epoch: Epoch, grace: Duration, now: Time) {
        let promised = self.borrower.promises.get(&worker);
        if promised.is_some_and(|one| one.owner.peer == *from && one.loan_id() == Some(&loan_id)) {
            self.borrower.promises.remove(&worker);
        }
        let Some(visit) = self.borrower.guests.get_mut(&worker) else { return };
        let known = visit.owner.peer == *from && visit.loan_id.as_ref() == Some(&loan_id);
        if !known || visit.epoch.is_some_and(|seen| seen >= epoch) {
            return;
        }
        visit.epoch = Some(epoch);
        let detail = format!("{worker} is recalled by {}, grace {}", visit.name, span(grace));
        self.ctx.event(EventKind::WorkerRecalled, Some(&worker), Some(from), detail);
        if visit.stage == Stage::Over {
            return self.say_go(&worker, now);
        }
        let why = format!("{} wants it back", visit.name);
        self.send_home(&worker, false, Some(grace), &why, now);
    }
}
