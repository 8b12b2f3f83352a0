//! Sends borrowed workers home: because they are not needed any more, because their lender wants them back, or because
//! their lease has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, ErrorAnswer, ErrorCode, EventKind, LoanAction, LoanDone, LoanForm, LoanId, MAX_WORKERS_NEEDED,
    MoveKind, NativeMove, Release, ReleaseAnswer, ServerId, WorkerMove,
};

use super::MAX_TIMED_OUT;
use super::workers::{ACTIVE_REASON, BorrowStage, IncomingLoan};
use crate::whole::context::{format_seconds, format_workers};
use crate::whole::deadlines::keys_where;
use crate::whole::{LoanNotice, LoanParty, LoanRequestToken, WorkerLoans};

/// A `COMMAND_RELEASE` in flight. Its workers are sent home when it is answered or times out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OutgoingRelease {
    pub(super) workers: BTreeSet<ServerId>,
    pub(super) until: Time,
}

impl WorkerLoans {
    /// Returns borrowed workers that are no longer needed to their lenders.
    pub(super) fn release_workers(&mut self, all: Vec<ServerId>, why: &str, now: Time) {
        if all.is_empty() {
            return;
        }
        self.borrower.next_round_at = self.borrower.next_round_at.max(now + self.ctx.config.cooldown);
        let mut announced: BTreeMap<LoanParty, Vec<ServerId>> = BTreeMap::new();
        for worker in all {
            let borrowed = &self.borrower.workers[&worker];
            match borrowed.needs_release_command {
                true => announced.entry(borrowed.owner.clone()).or_default().push(worker),
                false => self.send_home(&worker, true, None, why, now),
            }
        }
        for (owner, of_owner) in announced {
            for chunk in of_owner.chunks(MAX_WORKERS_NEEDED as usize) {
                self.announce_release(&owner, chunk, why, now);
            }
        }
    }

    /// Returns a borrowed worker at an operator's request, as [`WorkerLoans::recall_for_operator`] recalls a lent one.
    /// `None` if the worker is not borrowed.
    pub fn return_worker(&mut self, worker: &ServerId, why: &str, now: Time) -> Option<&'static str> {
        if self.borrower.workers.get(worker)?.stage != BorrowStage::Active {
            return Some("is already returning to its own master");
        }
        self.release_workers(vec![worker.clone()], why, now);
        Some("is released: it finishes its jobs and returns to its own master")
    }

    /// Records that the status of the lender `peer` has become TIMEOUT.
    pub(crate) fn on_lender_timeout(&mut self, peer: &ServerId) {
        if self.borrower.timed_out.len() < MAX_TIMED_OUT {
            self.borrower.timed_out.insert(peer.clone());
        }
        self.set_loan_reasons(peer, "the lender is not responding; the worker stays until its lease expires");
    }

    /// Records that the lender `peer` has responded.
    pub(crate) fn on_lender_alive(&mut self, peer: &ServerId, now: Time) {
        if self.borrower.timed_out.remove(peer) {
            self.set_loan_reasons(peer, ACTIVE_REASON);
            self.release_surplus_workers(now);
        }
    }

    fn set_loan_reasons(&mut self, owner: &ServerId, why: &str) {
        let of_owner =
            |borrowed: &&mut IncomingLoan| borrowed.stage == BorrowStage::Active && borrowed.owner.peer == *owner;
        self.borrower.workers.values_mut().filter(of_owner).for_each(|borrowed| why.clone_into(&mut borrowed.reason));
    }

    /// Announces the return of workers to a lender that speaks protocol 2025/2.
    fn announce_release(&mut self, owner: &LoanParty, workers: &[ServerId], why: &str, now: Time) {
        let token = self.ctx.next_token();
        for worker in workers {
            if let Some(borrowed) = self.borrower.workers.get_mut(worker) {
                borrowed.stage = BorrowStage::Announced { token };
                borrowed.reason = why.to_owned();
                self.borrower.update_deadline(worker);
            }
        }
        let release = Release { master: Some(self.ctx.own.server_id.clone()), workers: workers.to_vec() };
        self.ctx.trace_sent("command_release", None, owner.peer.as_str());
        self.ctx.out.notice(LoanNotice::SendRelease { token, to: owner.clone(), release });
        let workers = workers.iter().cloned().collect();
        self.borrower.releases.insert(token, OutgoingRelease { workers, until: now + self.ctx.config.answer });
    }

    /// Sends the workers of a `COMMAND_RELEASE` home, once it has been answered, has failed or has timed out.
    fn finish_release(&mut self, token: LoanRequestToken, now: Time) -> bool {
        let Some(OutgoingRelease { workers, .. }) = self.borrower.releases.remove(&token) else { return false };
        for worker in workers {
            let why = self.borrower.workers.get(&worker).map_or(String::new(), |borrowed| borrowed.reason.clone());
            self.send_home(&worker, true, None, &why, now);
        }
        true
    }

    /// Handles the response to a [`LoanNotice::SendRelease`]. The node also calls this for an unsolicited
    /// `RELEASE_COMPLETED`, with an arbitrary token, so that the message is logged.
    pub fn on_release_answer(&mut self, token: LoanRequestToken, answer: ReleaseAnswer, now: Time) {
        let from = answer.master.as_ref().map_or("the owner", ServerId::as_str);
        self.ctx.trace_received(if answer.completed { "release_completed" } else { "release_ack" }, None, from);
        self.finish_release(token, now);
    }

    pub(super) fn on_release_failed(&mut self, token: LoanRequestToken, reason: &str, now: Time) -> bool {
        if let Some(pending) = self.borrower.releases.get(&token) {
            let count = format_workers(pending.workers.len());
            let text = format!(
                "returning {count} to the lender, although it did not confirm the end of the loan \
                    (command_release): {reason}"
            );
            self.ctx.out.log(LogLevel::Warn, text);
        }
        self.finish_release(token, now)
    }

    pub(super) fn tick_releases(&mut self, now: Time) {
        for token in keys_where(&self.borrower.releases, |pending| pending.until <= now) {
            self.ctx.out.notice(LoanNotice::CancelRequest { token });
            self.finish_release(token, now);
        }
    }

    /// Removes a worker from its unanswered `COMMAND_RELEASE`, if it has one, and cancels that request if no other
    /// worker is left in it.
    pub(super) fn cancel_unused_release(&mut self, stage: BorrowStage, worker: &ServerId) {
        let BorrowStage::Announced { token } = stage else { return };
        let Some(pending) = self.borrower.releases.get_mut(&token) else { return };
        pending.workers.remove(worker);
        if pending.workers.is_empty() {
            self.borrower.releases.remove(&token);
            self.ctx.out.notice(LoanNotice::CancelRequest { token });
        }
    }

    /// Tells a borrowed worker to return home. If `renews` is set, its lease keeps being renewed while it finishes its
    /// jobs. `grace` limits the time for those jobs; with `None`, they may run until the lease expires.
    pub(super) fn send_home(&mut self, worker: &ServerId, renews: bool, grace: Option<Duration>, why: &str, now: Time) {
        let Some(borrowed) = self.borrower.workers.get(worker) else { return };
        self.cancel_unused_release(borrowed.stage, worker);
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        borrowed.stage = BorrowStage::Leaving { renews, stop: grace.map(|grace| now + grace) };
        why.clone_into(&mut borrowed.reason);
        self.ctx.record_decision(worker.as_str(), format!("returning the worker to {}: {why}", borrowed.name));
        self.borrower.update_deadline(worker);
        self.send_return_command(worker, now);
    }

    /// Sends or resends the command that tells a borrowed worker to return home.
    pub(super) fn send_return_command(&mut self, worker: &ServerId, now: Time) {
        let Some(borrowed) = self.borrower.workers.get(worker) else { return };
        let grace = match borrowed.stage {
            BorrowStage::Leaving { stop, .. } => stop.map(|stop| stop.since(now)),
            BorrowStage::Expired => Some(Duration::ZERO),
            BorrowStage::Active | BorrowStage::Announced { .. } => return,
        };
        let native = borrowed.epoch.filter(|_| borrowed.native).map(|epoch| NativeMove {
            owner: borrowed.owner.peer.clone(),
            epoch,
            loan_id: borrowed.loan_id.clone(),
            lease: None,
            stay: None,
            grace,
        });
        // If the worker has just reconnected, its dialect is not known yet, so use the message format of its lender.
        let of_owner = self.borrower.request_forms.get(&borrowed.owner.peer).and_then(|asked| asked.form());
        let upper = of_owner.filter(|form| *form == LoanForm::UpperEnvelope);
        let order = WorkerMove {
            kind: MoveKind::Return,
            target: borrowed.home.clone().or_else(|| borrowed.owner.address.clone()),
            target_id: Some(borrowed.owner.peer.clone()),
            target_name: None,
            native,
            dialect: borrowed.needs_release_command.then_some(LoanForm::Older).or(upper),
            registers: false,
        };
        self.ctx.trace_sent("command_release", None, worker.as_str());
        self.ctx.out.notice(LoanNotice::Release { worker: worker.clone(), order });
    }

    /// Stops using a borrowed worker.
    pub(super) fn stop_using(&mut self, worker: &ServerId, why: &str, now: Time) {
        let Some(borrowed) = self.borrower.workers.get(worker) else { return };
        let was_ordered_home = matches!(borrowed.stage, BorrowStage::Leaving { .. });
        self.cancel_unused_release(borrowed.stage, worker);
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        borrowed.stage = BorrowStage::Expired;
        let reason = format!("{why}, so the worker can no longer be used");
        borrowed.reason.clone_from(&reason);
        let peer = borrowed.owner.peer.clone();
        self.ctx.record_decision(worker.as_str(), reason.clone());
        let detail = Facts::default().because(&reason).with_text(format!("{worker}: {reason}"));
        self.ctx.event(EventKind::LoanEnded, Some(worker), Some(&peer), detail);
        self.ctx.out.notice(LoanNotice::Stop { worker: worker.clone(), reason });
        self.borrower.update_deadline(worker);
        if !was_ordered_home {
            self.send_return_command(worker, now);
        }
    }

    /// Handles `LOANS` `RECALL` from the native master `from`. Any other `action` is answered by an error.
    pub fn on_recall(&mut self, reply: Reply, from: &ServerId, action: LoanAction, now: Time) {
        self.ctx.trace_received("loans_recall", reply.id.as_ref(), from.as_str());
        let LoanAction::Recall { loan_id, worker, epoch, grace } = action else {
            let error = ErrorAnswer::new("LOANS", ErrorCode::BadField, "invalid `ACTION`; expected RECALL");
            return self.ctx.out.error(reply, error);
        };
        self.recall(from, loan_id, worker, epoch, grace, now);
        // Confirm the recall even if the worker is not connected to this master.
        self.ctx.trace_sent("loans_recalled", reply.id.as_ref(), from.as_str());
        let done = LoanDone { action: "RECALL".to_owned(), index: None, renewed: Vec::new() };
        self.ctx.out.answer(reply, Body::LoanDone(Box::new(done)));
    }

    fn recall(&mut self, from: &ServerId, loan_id: LoanId, worker: ServerId, epoch: Epoch, grace: Duration, now: Time) {
        let promised = self.borrower.promises.get(&worker);
        if promised.is_some_and(|one| one.owner.peer == *from && one.loan_id() == Some(&loan_id)) {
            self.borrower.promises.remove(&worker);
        }
        let Some(borrowed) = self.borrower.workers.get_mut(&worker) else { return };
        let known = borrowed.owner.peer == *from && borrowed.loan_id.as_ref() == Some(&loan_id);
        if !known || borrowed.epoch.is_some_and(|seen| seen >= epoch) {
            return;
        }
        borrowed.epoch = Some(epoch);
        let detail =
            format!("{worker} is recalled by {}; its jobs have {} to finish", borrowed.name, format_seconds(grace));
        self.ctx.event(EventKind::WorkerRecalled, Some(&worker), Some(from), detail);
        if borrowed.stage == BorrowStage::Expired {
            return self.send_return_command(&worker, now);
        }
        let why = format!("{} recalled the worker", borrowed.name);
        self.send_home(&worker, false, Some(grace), &why, now);
    }
}
