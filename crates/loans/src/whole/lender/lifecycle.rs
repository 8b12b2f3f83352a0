//! The lifecycle of a loan on the lender side: the worker's arrival at the borrower, lease renewals, and the worker's
//! return.
//!
//! A *move command* tells a worker to go to another master. A worker's *epoch* is a version number that rises as the
//! worker is moved between masters, so that stale messages can be recognised. A *welcome* is a native master's answer
//! to a native worker's ALIVE.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, EventKind, Host, LoanDone, LoanForm, LoanId, MAX_WORKERS_NEEDED, MoveKind, NativeMove, Release,
    ReleaseAnswer, RequestId, Returned, ServerId, WorkerMove,
};

use super::{LendStage, MoveFormat, OutgoingLoan, RenewalMode, margin};
use crate::whole::context::{LoanContext, format_seconds, format_workers};
use crate::whole::deadlines::keys_where;
use crate::whole::{Lend, LoanNotice, MAX_LOANS, MAX_RELEASES, WorkerLoans, third_party_loan_limit};

/// A `COMMAND_RELEASE` whose workers have not all come home.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct IncomingRelease {
    /// The workers that have not come home.
    pub(super) outstanding: BTreeSet<ServerId>,
    /// The borrower's self-reported id, used to send `RELEASE_COMPLETED` on another link if the link of the
    /// `COMMAND_RELEASE` closes.
    pub(super) to: Option<ServerId>,
    /// When to send the next `RELEASE_COMPLETED`, and the workers to list in it. Workers that return before then are
    /// added to the list.
    returned: Option<(Time, Vec<ServerId>)>,
}

/// Maximum number of times that a third-party worker is sent its move order.
const MAX_MOVE_SENDS: u32 = 3;

/// Workers that return within this window are reported in one `RELEASE_COMPLETED`, because some third-party programs
/// read only the first of two messages that arrive together.
const REPORT_BATCH_WINDOW: Duration = Duration::from_millis(250);

impl IncomingRelease {
    /// When to report the workers that have come home.
    pub(super) fn due(&self) -> Option<Time> {
        self.returned.as_ref().map(|(due, _)| *due)
    }

    /// Whether all workers were reported.
    pub(super) fn is_complete(&self) -> bool {
        self.outstanding.is_empty() && self.returned.is_none()
    }
}

impl WorkerLoans {
    /// Handles `LOANS` `RENEW` from the native master `from`, renewing the loans that the settings still allow. The
    /// borrower returns the workers whose loans are not renewed. `member` is true if `from` belongs to this master's
    /// group.
    pub fn renew(&mut self, reply: Reply, from: &ServerId, member: bool, loans: Vec<LoanId>, now: Time) {
        self.ctx.trace_received("loans_renew", reply.id.as_ref(), from.as_str());
        let lease = self.ctx.config.lease;
        let mut renewed = Vec::new();
        for id in loans.into_iter().take(MAX_WORKERS_NEEDED as usize) {
            let Some(worker) = self.lender.by_id.get(&id).cloned() else { continue };
            let loan = self.lender.lent.get(&worker).expect("each loan id belongs to a lent worker");
            if !loan.is_running() || loan.borrower.peer != *from || renewed.iter().any(|(one, _)| *one == id) {
                continue;
            }
            if let Some(why) = self.why_not_renewable(&worker, member) {
                let text = format!("not renewed: {why}");
                self.ctx.record_repeatable(worker.as_str(), format!("loan {id} was {text}"));
                self.lender.lent.get_mut(&worker).expect("the entry still exists").reason = text;
                continue;
            }
            let loan = self.lender.lent.get_mut(&worker).expect("the entry still exists");
            loan.lease_end = now + loan.renewal.lease_duration(&self.ctx);
            loan.lease_duration = lease;
            renewed.push((id, lease));
            self.mark_arrived(&worker);
            self.lender.update_deadline(&worker);
        }
        self.ctx.trace_sent("loans_renewed", reply.id.as_ref(), from.as_str());
        let done = LoanDone { action: "RENEW".to_owned(), index: None, renewed };
        self.ctx.out.answer(reply, Body::LoanDone(Box::new(done)));
    }

    /// The reason why the current settings forbid renewing this worker's loan, or `None` if they allow it.
    fn why_not_renewable(&self, worker: &ServerId, member: bool) -> Option<String> {
        let loan = self.lender.lent.get(worker)?;
        match self.ctx.config.lend {
            Lend::Nobody => return Some("this master lends no workers any more (lend=nobody)".to_owned()),
            Lend::Group if !member => {
                return Some(format!(
                    "this master lends to members of its own group only, and {} is not one (lend=group)",
                    loan.name
                ));
            }
            Lend::Group | Lend::Everyone => {}
        }
        // If the borrower has too many workers, it keeps those that were lent first.
        let cap = self.ctx.config.cap? as usize;
        let all = self.lender.by_borrower.get(&loan.borrower.peer).into_iter().flatten();
        let before = |other: &OutgoingLoan| (other.since, &other.loan_id) < (loan.since, &loan.loan_id);
        let first =
            all.filter_map(|worker| self.lender.lent.get(worker)).filter(|other| other.is_running() && before(other));
        (first.count() >= cap).then(|| {
            format!(
                "{} has more than {} from this master, whose limit per borrower is cap={cap}",
                loan.name,
                format_workers(cap)
            )
        })
    }

    /// Records that a worker has arrived at its borrower.
    pub(super) fn mark_arrived(&mut self, worker: &ServerId) {
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        if !matches!(loan.stage, LendStage::Moving { .. }) {
            return;
        }
        loan.stage = LendStage::Active;
        loan.is_at_home = false;
        loan.reason = format!("working for {}", loan.name);
        if loan.native && loan.renewal != RenewalMode::Lease {
            loan.reason += &format!(", and returns after {} without a job", format_seconds(loan.lease_duration));
        }
        let text = format!("the worker joined {} on loan {}", loan.name, loan.loan_id);
        self.ctx.record_decision(worker.as_str(), text);
        self.lender.update_deadline(worker);
    }

    /// Handles the departure of one of this master's workers: its link closed, it signed off, it followed a move
    /// command, or the farm lost it.
    pub fn on_worker_left(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        match loan.stage {
            LendStage::Proposed { grant } => self.remove_from_grant(grant, worker, now),
            LendStage::Moving { .. } => {
                loan.is_at_home = false;
                loan.left_at = Some(now);
                loan.unconfirmed_since = loan.unconfirmed_since.map(|_| now);
                // A third-party master does not report the worker's arrival, so treat the departure as the arrival.
                if loan.renewal != RenewalMode::Lease {
                    self.mark_arrived(worker);
                }
            }
            _ => {}
        }
    }

    /// Records that a third-party worker closed its connection without answering its move command. If it asks for work
    /// again soon, the command is resent.
    pub fn on_move_unconfirmed(&mut self, worker: &ServerId, now: Time) {
        if let Some(loan) = self.lender.lent.get_mut(worker) {
            loan.unconfirmed_since = Some(now);
        }
    }

    /// Records that a third-party worker was sent a move command on the link on which it waits for jobs, and that the
    /// link is still open. [`WorkerLoans::on_worker_left`] follows when the link closes. If it stays open, the worker
    /// has ignored the command, and the move is cancelled.
    pub fn on_move_sent(&mut self, worker: &ServerId, now: Time) {
        self.on_move_unconfirmed(worker, now);
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        let within = now + self.ctx.config.match_timeout;
        match &mut loan.stage {
            // Extend the arrival deadline only for a third-party borrower, whose loan counts as started when the link
            // closes. A native borrower reports the worker's arrival itself.
            LendStage::Moving { until } if loan.renewal != RenewalMode::Lease => *until = (*until).max(within),
            _ => {}
        }
        self.lender.update_deadline(worker);
    }

    /// Handles the registration of one of this master's own workers. A native worker registers on each new link, and
    /// reports the highest epoch it has seen. A third-party worker registers with its first ALIVE after a move command.
    /// The node calls this before it welcomes the worker.
    pub fn on_worker_home(&mut self, worker: &ServerId, seen: Option<Epoch>, generation: u64, now: Time) {
        if let Some(loan) = self.lender.lent.get_mut(worker) {
            let unread = loan.native && seen.is_none_or(|seen| seen < loan.move_epoch);
            let asks_again =
                loan.unconfirmed_since.is_some_and(|since| now.since(since) < self.ctx.config.match_timeout);
            match loan.stage {
                LendStage::Proposed { .. } | LendStage::Offered => {}
                LendStage::Moving { .. } | LendStage::Active if asks_again && loan.moves_sent < MAX_MOVE_SENDS => {
                    return self.resend_third_party_move(worker, now);
                }
                // The move command was lost with the old link, so resend it.
                LendStage::Moving { .. } if unread && self.ctx.epochs_left() > 1 => {
                    return self.resend_native_move(worker, now);
                }
                // The worker has not seen its move command, so it never left, even if the borrower has reported its
                // arrival.
                _ if unread => {
                    loan.is_at_home = true;
                    let reason = match seen {
                        Some(_) => format!("the worker never moved to {}", loan.name),
                        None => "the worker restarted and rejoined its own master".to_owned(),
                    };
                    self.cancel_move(worker, &reason, now);
                }
                _ => {
                    let reason = match loan.stage {
                        LendStage::Moving { .. } => format!("the worker returned without having joined {}", loan.name),
                        LendStage::Recalled { .. } => "the worker returned at this master's request".to_owned(),
                        _ => "the worker returned".to_owned(),
                    };
                    self.end_loan(worker, EventKind::WorkerReturned, &reason, now);
                }
            }
        }
        self.set_welcome_epoch(worker, seen, generation);
    }

    /// Infers from an ended loan which move command format a third-party worker understands. If the worker ignored the
    /// command and asked for work again, its next loan tries another format. The first format that works is kept.
    pub(super) fn learn_move_format(&mut self, worker: &ServerId, now: Time) {
        let was_ordered =
            |loan: &&OutgoingLoan| !loan.native && !loan.restored && !matches!(loan.stage, LendStage::Proposed { .. });
        let Some(loan) = self.lender.lent.get(worker).filter(was_ordered) else { return };
        if self.lender.move_formats.get(worker).is_some_and(|order| order.is_confirmed) {
            return;
        }
        let was_returned = matches!(loan.stage, LendStage::Returning { .. });
        let is_confirmed =
            was_returned || loan.left_at.is_some_and(|left_at| now.since(left_at) >= self.ctx.config.match_timeout);
        let used = loan.dialect.unwrap_or(LoanForm::Envelope);
        let form = match used {
            _ if is_confirmed => used,
            LoanForm::Envelope | LoanForm::UpperEnvelope => LoanForm::Older,
            LoanForm::Older | LoanForm::LowerOlder => LoanForm::Draft,
            LoanForm::Draft | LoanForm::LowerDraft => LoanForm::Envelope,
        };
        if self.lender.move_formats.len() >= MAX_LOANS && !self.lender.move_formats.contains_key(worker) {
            self.lender.move_formats.pop_first();
        }
        self.lender.move_formats.insert(worker.clone(), MoveFormat { form, is_confirmed });
    }

    /// Resends the move command to a third-party worker that asked for work again so soon that it probably never read
    /// it.
    fn resend_third_party_move(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        loan.stage = LendStage::Moving { until: now + self.ctx.config.match_timeout };
        loan.is_at_home = true;
        loan.unconfirmed_since = None;
        loan.moves_sent += 1;
        loan.reason = format!("the worker was told to move to {}", loan.name);
        let order = loan.move_command(&self.ctx, loan.lease_end.since(now));
        self.ctx.record_decision(
            worker.as_str(),
            format!("the worker has not moved to {}; repeating the request", loan.name),
        );
        self.ctx.out.notice(LoanNotice::MoveWorker { worker: worker.clone(), order });
        self.lender.update_deadline(worker);
    }

    /// Resends the move command to a native worker that has not read it. The worker is first welcomed with a new epoch,
    /// which supersedes any command it may have obeyed before.
    fn resend_native_move(&mut self, worker: &ServerId, now: Time) {
        let Some(generation) = self.lender.lent.get(worker).map(|loan| loan.epoch.generation) else { return };
        let (Some(home), Some(epoch)) = (self.ctx.next_epoch(generation), self.ctx.next_epoch(generation)) else {
            return;
        };
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        loan.is_at_home = true;
        loan.move_epoch = epoch;
        loan.epoch = epoch;
        let order = loan.move_command(&self.ctx, loan.lease_end.since(now));
        self.lender.record_move(worker, epoch, false);
        self.ctx.out.notice(LoanNotice::AtHome { worker: worker.clone(), epoch: home });
        self.ctx.out.notice(LoanNotice::MoveWorker { worker: worker.clone(), order });
    }

    /// Sets the epoch of the worker's welcome, which must supersede every move command still in flight.
    fn set_welcome_epoch(&mut self, worker: &ServerId, seen: Option<Epoch>, generation: u64) {
        let last = self.lender.last_moves.get(worker);
        if last.is_none() && seen.is_none() {
            return;
        }
        let last_order = last.filter(|last| {
            let recent = seen.is_none_or(|seen| seen <= last.epoch);
            last.home && recent && last.epoch.generation >= generation
        });
        let Some(epoch) = last_order.map(|last| last.epoch).or_else(|| self.ctx.next_epoch(generation)) else { return };
        self.lender.record_move(worker, epoch, true);
        self.ctx.out.notice(LoanNotice::AtHome { worker: worker.clone(), epoch });
    }

    /// Ends a worker's loan, if any, because the ledger shows that another master has adopted the worker.
    pub fn on_worker_adopted(&mut self, worker: &ServerId, now: Time) {
        if let Some(&LendStage::Proposed { grant }) = self.lender.lent.get(worker).map(|loan| &loan.stage) {
            self.remove_from_grant(grant, worker, now);
        }
        self.end_loan(worker, EventKind::LoanEnded, "the worker now belongs to another master", now);
        self.lender.last_moves.remove(worker);
    }

    /// Handles `COMMAND_RELEASE`. `sender` is the master authenticated on the link, if any, and `from` is the link's
    /// remote address.
    pub fn on_release_command(
        &mut self,
        reply: Reply,
        sender: Option<&ServerId>,
        from: IpAddr,
        release: Release,
        now: Time,
    ) {
        let sender_name =
            sender.or(release.master.as_ref()).map_or_else(|| from.to_string(), |sender| sender.to_string());
        self.ctx.trace_received("command_release", reply.id.as_ref(), &sender_name);
        let mut accepted = Vec::new();
        let mut outstanding = BTreeSet::new();
        for worker in release.workers {
            match self.lender.lent.get(&worker) {
                // This master has no record of a loan of this worker, so there is no reason to refuse its return.
                None => accepted.push(worker),
                // This loan was restored from the ledger, which lacks the borrower's address, so accept the sender
                // unchecked.
                Some(loan) if loan.restored => accepted.push(worker),
                Some(loan) if loan.is_borrower(sender, from) => {
                    let reason = format!("{} is returning the worker", loan.name);
                    self.expect_return(&worker, reason, now);
                    outstanding.insert(worker.clone());
                    accepted.push(worker);
                }
                Some(_) => {}
            }
        }
        self.ctx.trace_sent("release_ack", reply.id.as_ref(), &sender_name);
        let link = reply.link;
        let master = Some(self.ctx.own.server_id.clone());
        let answer = ReleaseAnswer { master, workers: accepted, completed: false };
        self.ctx.out.answer(reply, Body::ReleaseAnswer(Box::new(answer)));
        if outstanding.is_empty()
            || (self.lender.releases.len() >= MAX_RELEASES && !self.lender.releases.contains_key(&link))
        {
            return;
        }
        let new = IncomingRelease { outstanding: BTreeSet::new(), to: release.master, returned: None };
        self.lender.releases.entry(link).or_insert(new).outstanding.extend(outstanding);
    }

    /// Called when a loan ends. If the borrower announced the worker's return with `COMMAND_RELEASE`, and the worker is
    /// now `home`, schedules the `RELEASE_COMPLETED` that confirms it.
    pub(super) fn schedule_release_report(&mut self, worker: &ServerId, home: bool, now: Time) {
        for pending in self.lender.releases.values_mut() {
            if pending.outstanding.remove(worker) && home {
                pending.returned.get_or_insert_with(|| (now + REPORT_BATCH_WINDOW, Vec::new())).1.push(worker.clone());
            }
        }
        self.lender.releases.retain(|_, pending| !pending.is_complete());
    }

    /// Sends each `RELEASE_COMPLETED` that is due.
    pub(super) fn report_releases(&mut self, now: Time) {
        for (link, pending) in &mut self.lender.releases {
            let Some((_, workers)) = pending.returned.take_if(|(due, _)| *due <= now) else { continue };
            let to = pending.to.as_ref().map_or("the borrower", ServerId::as_str);
            self.ctx.trace_sent("release_completed", None, to);
            let answer = ReleaseAnswer { master: Some(self.ctx.own.server_id.clone()), workers, completed: true };
            self.ctx.out.notice(LoanNotice::ReleaseCompleted { link: *link, to: pending.to.clone(), answer });
        }
        self.lender.releases.retain(|_, pending| !pending.is_complete());
    }

    /// Handles `notify_worker_returned`. `sender` and `from` are as in [`WorkerLoans::on_release_command`]. The node
    /// acknowledges the message if the sender is native. The message does not end the loan, because only the worker's
    /// arrival proves its return.
    pub fn on_worker_returned(
        &mut self,
        sender: Option<&ServerId>,
        from: IpAddr,
        returned: Returned,
        request_id: Option<&RequestId>,
        now: Time,
    ) {
        let sender_name = sender.map_or_else(|| from.to_string(), |sender| sender.to_string());
        self.ctx.trace_received("notify_worker_returned", request_id, &sender_name);
        let Some(loan) = self.lender.lent.get(&returned.worker) else { return };
        let same = returned.loan_id.is_none_or(|id| id == loan.loan_id);
        if same && loan.is_borrower(sender, from) {
            let reason = format!("the worker left {}", loan.name);
            self.expect_return(&returned.worker, reason, now);
        }
    }

    /// Records that the borrower has sent a worker home. The loan is no longer renewed, and the worker must arrive
    /// within one lease.
    fn expect_return(&mut self, worker: &ServerId, reason: String, now: Time) {
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        if matches!(loan.stage, LendStage::Moving { .. } | LendStage::Active | LendStage::Recalled { .. }) {
            loan.stage = LendStage::Returning { until: now + loan.lease_duration + margin(loan.lease_duration) };
            loan.reason = reason;
            self.lender.update_deadline(worker);
        }
    }

    /// The command that brings a native worker home after a third-party borrower has announced its return. The lender
    /// sends it because some third-party masters never tell the worker themselves.
    pub fn return_command(&self, worker: &ServerId) -> Option<WorkerMove> {
        let is_returned = |loan: &&OutgoingLoan| {
            matches!(loan.stage, LendStage::Returning { .. }) && loan.renewal != RenewalMode::Lease
        };
        let loan = self.lender.lent.get(worker).filter(is_returned)?;
        let order = loan.move_command(&self.ctx, Duration::ZERO);
        let native = Some(NativeMove { lease: None, stay: None, ..order.native? });
        let kind = MoveKind::Return;
        Some(WorkerMove {
            kind,
            target: None,
            target_id: None,
            target_name: None,
            dialect: None,
            registers: false,
            native,
        })
    }

    /// Handles a heartbeat from `peer`, which renews its loans if it is a third-party master.
    pub(crate) fn on_borrower_alive(&mut self, peer: &ServerId, now: Time) {
        for worker in self.lender.by_borrower.get(peer).cloned().unwrap_or_default() {
            self.renew_by_heartbeat(&worker, now);
        }
    }

    /// Renews the loans of any third-party borrower whose id and host match this heartbeat. This node may have no
    /// connection to that borrower, so incoming heartbeats may be the borrower's only sign of life.
    pub fn on_borrower_heartbeat(&mut self, sender: &ServerId, from: IpAddr, now: Time) {
        let matches = |loan: &OutgoingLoan| loan.claimed_id.as_ref() == Some(sender) && loan.is_borrower_host(from);
        for worker in keys_where(&self.lender.lent, |loan| loan.renewal != RenewalMode::Lease && matches(loan)) {
            self.renew_by_heartbeat(&worker, now);
        }
    }

    /// Renews the loan of this worker, because its borrower, a third-party master, is alive. From now on the loan ends
    /// if the heartbeats stop.
    fn renew_by_heartbeat(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.lender.lent.get_mut(worker) else { return };
        if loan.renewal == RenewalMode::Lease || !loan.is_running() {
            return;
        }
        loan.renewal = RenewalMode::Heartbeats;
        loan.extend_lease(&self.ctx, now);
        self.lender.update_deadline(worker);
    }

    /// Ends the loans to `peer`, whose status has become TIMEOUT. The workers come home by themselves.
    pub(crate) fn on_borrower_timeout(&mut self, peer: &ServerId, now: Time) {
        self.lender.waiting_borrowers.remove(peer);
        for worker in self.lender.by_borrower.get(peer).cloned().unwrap_or_default() {
            let Some(loan) = self.lender.lent.get(&worker) else { continue };
            let reason = format!("{} stopped responding", loan.name);
            match loan.stage {
                LendStage::Proposed { grant } => self.cancel_grant(grant, None, &reason, now),
                // Two cases do not end here. An unconfirmed offer expires at its own deadline. A third-party worker
                // lent under the protocol of generation 2026/2 (`Unneeded`) stays lent until it is home.
                LendStage::Offered => {}
                _ if loan.ledger_status == super::LedgerStatus::Unneeded && !loan.native => {}
                LendStage::Moving { .. } => self.cancel_move(&worker, &reason, now),
                _ => self.end_loan(&worker, EventKind::LoanEnded, &reason, now),
            }
        }
    }
}

impl OutgoingLoan {
    /// Renews the loan. A native worker leaves a third-party borrower by itself after `third_party_loan_limit`, so in
    /// that case the lease is never extended more than 10% beyond that limit.
    pub(super) fn extend_lease(&mut self, ctx: &LoanContext, now: Time) {
        self.lease_end = now + self.renewal.lease_duration(ctx);
        self.lease_duration = ctx.config.lease;
        if self.native && self.renewal != RenewalMode::Lease {
            let longest = third_party_loan_limit(ctx.config.lease);
            self.lease_end = self.lease_end.min(self.since + longest + longest / 10);
        }
    }

    /// Whether the sender is the borrower: either it authenticated with the borrower's id, or it is a third-party
    /// master at the borrower's address. A self-reported id is not trusted.
    fn is_borrower(&self, sender: Option<&ServerId>, from: IpAddr) -> bool {
        sender == Some(&self.borrower.peer) || (self.is_borrower_host(from) && self.renewal != RenewalMode::Lease)
    }

    /// Whether `from` is the host that sent the borrower's request, or the host in its address.
    fn is_borrower_host(&self, from: IpAddr) -> bool {
        let host = self.borrower.address.as_ref().map(|address| &address.host);
        self.requester_ip == Some(from.to_canonical())
            || matches!(host, Some(Host::Ip(ip)) if ip.to_canonical() == from.to_canonical())
    }
}
