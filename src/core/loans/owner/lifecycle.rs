//! The life of a loan on the owner's side: the worker arrives at the borrower, the lease is renewed, the worker comes
//! home.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::{Lent, OrderForm, Owner, Renewal, Stage};
use crate::core::links::Reply;
use crate::core::loans::context::{Context, workers};
use crate::core::loans::{Lend, MAX_LOANS, MAX_RELEASES, Notice, longest_stay};
use crate::time::Time;
use crate::wire::{
    Body, Epoch, EventKind, Host, LoanDone, LoanForm, LoanId, MAX_WORKERS_NEEDED, Release, ReleaseAnswer, RequestId,
    Returned, ServerId,
};

/// A `COMMAND_RELEASE` whose workers have not all come home.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRelease {
    /// The workers that have not come home.
    pub(super) waits: BTreeSet<ServerId>,
    /// The borrower, as it names itself. If the link is gone, the report goes to it on another one.
    to: Option<ServerId>,
    /// The workers that have come home, and when to report them. Others that arrive until then are reported together
    /// with them.
    home: Option<(Time, Vec<ServerId>)>,
}

/// How often a foreign worker is ordered to go.
const MAX_TOLD: u32 = 3;

/// Workers that come home within this time are reported in one line, because some programs read only the first of two
/// lines.
const TOLD_TOGETHER: Duration = Duration::from_millis(250);

impl PendingRelease {
    /// Whether the report can still be delivered after the link is gone.
    pub(super) fn outlives_its_link(&self) -> bool {
        self.to.is_some()
    }

    /// When to report the workers that have come home.
    pub(super) fn due(&self) -> Option<Time> {
        self.home.as_ref().map(|(due, _)| *due)
    }

    /// Whether all workers were reported.
    pub(super) fn is_over(&self) -> bool {
        self.waits.is_empty() && self.home.is_none()
    }
}

impl Owner {
    /// Handles `LOANS` `RENEW`: renews all of this borrower's loans that the current settings still allow. Loans that
    /// the answer does not name are over, and the borrower sends their workers home.
    pub(in crate::core::loans) fn renew(
        &mut self,
        ctx: &mut Context,
        reply: Reply,
        (from, member): (&ServerId, bool),
        loans: Vec<LoanId>,
        now: Time,
    ) {
        ctx.trace_received("loans_renew", reply.id.as_ref(), from.as_str());
        let lease = ctx.config.lease;
        let mut renewed = Vec::new();
        for id in loans.into_iter().take(MAX_WORKERS_NEEDED as usize) {
            let Some(worker) = self.by_id.get(&id).cloned() else { continue };
            let loan = self.lent.get(&worker).expect("each loan id belongs to a lent worker");
            let lives = matches!(loan.stage, Stage::Moving { .. } | Stage::Active);
            if !lives || loan.borrower.peer != *from || renewed.iter().any(|(one, _)| *one == id) {
                continue;
            }
            if let Some(why) = self.withheld(ctx, &worker, member) {
                let text = format!("not renewed: {why}");
                ctx.record_repeatable(worker.as_str(), format!("its loan {id} is {text}"));
                self.lent.get_mut(&worker).expect("the entry still exists").reason = text;
                continue;
            }
            let loan = self.lent.get_mut(&worker).expect("the entry still exists");
            (loan.lease, loan.term) = (now + loan.renewal.term(ctx), lease);
            renewed.push((id, lease));
            self.arrived(ctx, &worker);
            self.settle(ctx, &worker);
        }
        ctx.trace_sent("loans_renewed", reply.id.as_ref(), from.as_str());
        let done = LoanDone { action: "RENEW".to_owned(), index: None, renewed };
        ctx.out.answer(reply, Body::LoanDone(Box::new(done)));
    }

    /// Why the current settings forbid to renew this worker's loan, as one clause. `None`: they allow it.
    fn withheld(&self, ctx: &Context, worker: &ServerId, member: bool) -> Option<String> {
        let loan = self.lent.get(worker)?;
        match ctx.config.lend {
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
        let cap = ctx.config.cap? as usize;
        let all = self.by_borrower.get(&loan.borrower.peer).into_iter().flatten();
        let goes_on = |loan: &Lent| matches!(loan.stage, Stage::Moving { .. } | Stage::Active);
        let before = |other: &Lent| (other.since, &other.loan_id) < (loan.since, &loan.loan_id);
        let first = all.filter_map(|worker| self.lent.get(worker)).filter(|other| goes_on(other) && before(other));
        (first.count() >= cap)
            .then(|| format!("{} has more than {} from this master, cap={cap}", loan.name, workers(cap)))
    }

    /// A worker has arrived at its borrower.
    pub(super) fn arrived(&mut self, ctx: &mut Context, worker: &ServerId) {
        let Some(loan) = self.lent.get_mut(worker) else { return };
        if !matches!(loan.stage, Stage::Moving { .. }) {
            return;
        }
        (loan.stage, loan.here) = (Stage::Active, false);
        loan.reason = format!("it works for {}", loan.name);
        let text = format!("it is at {} on loan {}", loan.name, loan.loan_id);
        ctx.record_decision(worker.as_str(), text);
        self.settle(ctx, worker);
    }

    /// One of this master's workers has left.
    pub(in crate::core::loans) fn left(&mut self, ctx: &mut Context, worker: &ServerId, now: Time) {
        let Some(loan) = self.lent.get_mut(worker) else { return };
        match loan.stage {
            Stage::Proposed { deal } => self.withdraw(ctx, deal, worker, now),
            Stage::Moving { .. } => {
                (loan.here, loan.went) = (false, Some(now));
                loan.unread = loan.unread.map(|_| now);
                // A stranger does not report the worker's arrival, so its departure has to be enough.
                if loan.renewal != Renewal::Lease {
                    self.arrived(ctx, worker);
                }
            }
            _ => {}
        }
    }

    /// A foreign worker was sent its order, but nothing shows that it has read it.
    pub(in crate::core::loans) fn may_not_have_read(&mut self, worker: &ServerId, now: Time) {
        if let Some(loan) = self.lent.get_mut(worker) {
            loan.unread = Some(now);
        }
    }

    /// A foreign worker was ordered to go and is still connected. When its link closes, it has gone.
    pub(in crate::core::loans) fn told(&mut self, ctx: &Context, worker: &ServerId, now: Time) {
        self.may_not_have_read(worker, now);
        let Some(loan) = self.lent.get_mut(worker) else { return };
        let within = now + ctx.config.match_timeout;
        match &mut loan.stage {
            // A native borrower reports the arrival, so the deadline stays as it was promised.
            Stage::Moving { until } if loan.renewal != Renewal::Lease => *until = (*until).max(within),
            _ => {}
        }
        self.settle(ctx, worker);
    }

    /// One of this master's workers has registered here.
    pub(in crate::core::loans) fn home(
        &mut self,
        ctx: &mut Context,
        worker: &ServerId,
        seen: Option<Epoch>,
        generation: u64,
        now: Time,
    ) {
        if let Some(loan) = self.lent.get_mut(worker) {
            let unread = loan.native && seen.is_none_or(|seen| seen < loan.ordered);
            let asks_again = loan.unread.is_some_and(|since| now.since(since) < ctx.config.match_timeout);
            match loan.stage {
                Stage::Proposed { .. } => {}
                Stage::Moving { .. } | Stage::Active if asks_again && loan.told < MAX_TOLD => {
                    return self.tell_again(ctx, worker, now);
                }
                // The order was lost with its link, so repeat it.
                Stage::Moving { .. } if unread && ctx.orders_left() > 1 => return self.order_again(ctx, worker, now),
                // The borrower may have claimed that the worker arrived, but it never left.
                _ if unread => {
                    loan.here = true;
                    let reason = match seen {
                        Some(_) => format!("it never went to {}", loan.name),
                        None => "it was restarted, and is home".to_owned(),
                    };
                    self.take_back(ctx, worker, &reason, now);
                }
                _ => {
                    let reason = match loan.stage {
                        Stage::Moving { .. } => format!("it came back and was never seen at {}", loan.name),
                        Stage::Recalled { .. } => "it was recalled, and is home".to_owned(),
                        _ => "it is home".to_owned(),
                    };
                    self.end(ctx, worker, EventKind::WorkerReturned, &reason, now);
                }
            }
        }
        self.at_home(ctx, worker, seen, generation);
    }

    /// Learns from an ended loan which form of order a foreign worker understands. If the worker ignored the order and
    /// asked for work here again, its next loan uses another form. The first form that it obeys is kept.
    pub(super) fn learn_form(&mut self, ctx: &Context, worker: &ServerId, now: Time) {
        let told = |loan: &&Lent| !loan.native && !loan.remembered && !matches!(loan.stage, Stage::Proposed { .. });
        let Some(loan) = self.lent.get(worker).filter(told) else { return };
        if self.order_forms.get(worker).is_some_and(|order| order.known) {
            return;
        }
        let given_back = matches!(loan.stage, Stage::Returning { .. });
        let known = given_back || loan.went.is_some_and(|went| now.since(went) >= ctx.config.match_timeout);
        let said = loan.dialect.unwrap_or(LoanForm::Envelope);
        let form = match said {
            _ if known => said,
            LoanForm::Envelope | LoanForm::UpperEnvelope => LoanForm::Older,
            LoanForm::Older | LoanForm::LowerOlder => LoanForm::Draft,
            LoanForm::Draft | LoanForm::LowerDraft => LoanForm::Envelope,
        };
        if self.order_forms.len() >= MAX_LOANS && !self.order_forms.contains_key(worker) {
            self.order_forms.pop_first();
        }
        self.order_forms.insert(worker.clone(), OrderForm { form, known });
    }

    /// Repeats the order for a foreign worker that asks for work here so soon that it has probably not read it.
    fn tell_again(&mut self, ctx: &mut Context, worker: &ServerId, now: Time) {
        let Some(loan) = self.lent.get_mut(worker) else { return };
        (loan.stage, loan.here) = (Stage::Moving { until: now + ctx.config.match_timeout }, true);
        (loan.unread, loan.told) = (None, loan.told + 1);
        loan.reason = format!("it was ordered to go to {}", loan.name);
        let order = loan.order(ctx, loan.lease.since(now));
        ctx.record_decision(worker.as_str(), format!("it has not gone to {}, so the order is repeated", loan.name));
        ctx.out.notice(Notice::Order { worker: worker.clone(), order });
        self.settle(ctx, worker);
    }

    /// Repeats the order for a worker that has not read it. The worker is first welcomed at home with a new epoch,
    /// which outranks every order that it may have obeyed before.
    fn order_again(&mut self, ctx: &mut Context, worker: &ServerId, now: Time) {
        let Some(generation) = self.lent.get(worker).map(|loan| loan.epoch.generation) else { return };
        let (Some(home), Some(epoch)) = (ctx.epoch(generation), ctx.epoch(generation)) else { return };
        let Some(loan) = self.lent.get_mut(worker) else { return };
        (loan.here, loan.ordered, loan.epoch) = (true, epoch, epoch);
        let order = loan.order(ctx, loan.lease.since(now));
        self.note_order(worker, epoch, false);
        ctx.out.notice(Notice::AtHome { worker: worker.clone(), epoch: home });
        ctx.out.notice(Notice::Order { worker: worker.clone(), order });
    }

    /// Sets the epoch of the worker's welcome. It must outrank every order that is still on its way.
    fn at_home(&mut self, ctx: &mut Context, worker: &ServerId, seen: Option<Epoch>, generation: u64) {
        let last = self.last_orders.get(worker);
        if last.is_none() && seen.is_none() {
            return;
        }
        let told = last.filter(|last| {
            let recent = seen.is_none_or(|seen| seen <= last.epoch);
            last.home && recent && last.epoch.generation >= generation
        });
        let Some(epoch) = told.map(|last| last.epoch).or_else(|| ctx.epoch(generation)) else { return };
        self.note_order(worker, epoch, true);
        ctx.out.notice(Notice::AtHome { worker: worker.clone(), epoch });
    }

    /// This worker has a new owner.
    pub(in crate::core::loans) fn disowned(&mut self, ctx: &mut Context, worker: &ServerId, now: Time) {
        if let Some(Stage::Proposed { deal }) = self.lent.get(worker).map(|loan| &loan.stage) {
            let deal = *deal;
            self.withdraw(ctx, deal, worker, now);
        }
        self.end(ctx, worker, EventKind::LoanEnded, "it was adopted by another master", now);
        self.last_orders.remove(worker);
    }

    /// Handles `COMMAND_RELEASE`: the borrower gives workers back.
    pub(in crate::core::loans) fn released(
        &mut self,
        ctx: &mut Context,
        reply: Reply,
        speaker: Option<&ServerId>,
        from: IpAddr,
        release: Release,
        now: Time,
    ) {
        let from_whom =
            speaker.or(release.master.as_ref()).map_or_else(|| from.to_string(), |speaker| speaker.to_string());
        ctx.trace_received("command_release", reply.id.as_ref(), &from_whom);
        let (mut may_come, mut waits) = (Vec::new(), BTreeSet::new());
        for worker in release.workers {
            match self.lent.get(&worker) {
                // As far as this master knows, the worker is not lent, so it may come home.
                None => may_come.push(worker),
                // The ledger does not hold the borrower's address, so the sender cannot be checked.
                Some(loan) if loan.remembered => may_come.push(worker),
                Some(loan) if loan.is_with(speaker, from) => {
                    let reason = format!("{} gives it back", loan.name);
                    self.let_go(ctx, &worker, reason, now);
                    waits.insert(worker.clone());
                    may_come.push(worker);
                }
                Some(_) => {}
            }
        }
        ctx.trace_sent("release_ack", reply.id.as_ref(), &from_whom);
        let link = reply.link;
        let master = Some(ctx.own.server_id.clone());
        let answer = ReleaseAnswer { master, workers: may_come, completed: false };
        ctx.out.answer(reply, Body::ReleaseAnswer(Box::new(answer)));
        if waits.is_empty() || (self.releases.len() >= MAX_RELEASES && !self.releases.contains_key(&link)) {
            return;
        }
        let to = release.master;
        let pending =
            self.releases.entry(link).or_insert_with(|| PendingRelease { waits: BTreeSet::new(), to, home: None });
        pending.waits.append(&mut waits);
    }

    /// A loan has ended. If its worker is home, schedules the report to the borrower that gave it back.
    pub(super) fn given_back(&mut self, worker: &ServerId, home: bool, now: Time) {
        for pending in self.releases.values_mut() {
            if pending.waits.remove(worker) && home {
                pending.home.get_or_insert_with(|| (now + TOLD_TOGETHER, Vec::new())).1.push(worker.clone());
            }
        }
        self.releases.retain(|_, pending| !pending.is_over());
    }

    /// Sends each `RELEASE_COMPLETED` that is due.
    pub(super) fn tick_releases(&mut self, ctx: &mut Context, now: Time) {
        for (link, pending) in &mut self.releases {
            let Some((_, workers)) = pending.home.take_if(|(due, _)| *due <= now) else { continue };
            ctx.trace_sent("release_completed", None, pending.to.as_ref().map_or("the borrower", ServerId::as_str));
            let answer = ReleaseAnswer { master: Some(ctx.own.server_id.clone()), workers, completed: true };
            ctx.out.notice(Notice::Completed { link: *link, to: pending.to.clone(), answer });
        }
        self.releases.retain(|_, pending| !pending.is_over());
    }

    /// Handles `notify_worker_returned`: the borrower has sent a worker home.
    pub(in crate::core::loans) fn returned(
        &mut self,
        ctx: &mut Context,
        speaker: Option<&ServerId>,
        from: IpAddr,
        (returned, request_id): (Returned, Option<&RequestId>),
        now: Time,
    ) {
        let from_whom = speaker.map_or_else(|| from.to_string(), |speaker| speaker.to_string());
        ctx.trace_received("notify_worker_returned", request_id, &from_whom);
        let Some(loan) = self.lent.get(&returned.worker) else { return };
        let same = returned.loan_id.is_none_or(|id| id == loan.loan_id);
        if same && loan.is_with(speaker, from) {
            let reason = format!("it has left {}", loan.name);
            self.let_go(ctx, &returned.worker, reason, now);
        }
    }

    /// The borrower has sent a worker home. Its loan is not renewed any more, and the worker must arrive before the
    /// lease would have ended.
    fn let_go(&mut self, ctx: &Context, worker: &ServerId, reason: String, now: Time) {
        let Some(loan) = self.lent.get_mut(worker) else { return };
        if matches!(loan.stage, Stage::Moving { .. } | Stage::Active | Stage::Recalled { .. }) {
            loan.stage = Stage::Returning { until: now + loan.term + ctx.margin_of(loan.term) };
            loan.reason = reason;
            self.settle(ctx, worker);
        }
    }

    /// This master sent a heartbeat. That renews its loans if it is a stranger.
    pub(in crate::core::loans) fn peer_alive(&mut self, ctx: &Context, peer: &ServerId, now: Time) {
        for worker in self.by_borrower.get(peer).cloned().unwrap_or_default() {
            self.borrower_lives(ctx, &worker, now);
        }
    }

    /// Handles a heartbeat from somebody who has the id and the host of a stranger with lent workers. Nobody here may
    /// be connected to that stranger, so this may be its only sign of life.
    pub(in crate::core::loans) fn borrower_heard(
        &mut self,
        ctx: &Context,
        speaker: &ServerId,
        from: IpAddr,
        now: Time,
    ) {
        let its = |loan: &Lent| loan.said.as_ref() == Some(speaker) && loan.is_at(from);
        let of_it = self.lent.iter().filter(|(_, loan)| loan.renewal != Renewal::Lease && its(loan));
        let all: Vec<ServerId> = of_it.map(|(worker, _)| worker.clone()).collect();
        for worker in all {
            self.borrower_lives(ctx, &worker, now);
        }
    }

    /// Renews the loan of this worker, because its borrower, a stranger, is alive. From now on the loan ends if the
    /// heartbeats stop.
    fn borrower_lives(&mut self, ctx: &Context, worker: &ServerId, now: Time) {
        let Some(loan) = self.lent.get_mut(worker) else { return };
        if loan.renewal == Renewal::Lease || !matches!(loan.stage, Stage::Moving { .. } | Stage::Active) {
            return;
        }
        loan.renewal = Renewal::Heartbeats;
        loan.goes_on(ctx, now);
        self.settle(ctx, worker);
    }

    /// This master's status has become TIMEOUT. Its guests go home by themselves, so all loans to it end.
    pub(in crate::core::loans) fn peer_timeout(&mut self, ctx: &mut Context, peer: &ServerId, now: Time) {
        self.waiting_borrowers.remove(peer);
        for worker in self.by_borrower.get(peer).cloned().unwrap_or_default() {
            let Some(loan) = self.lent.get(&worker) else { continue };
            let reason = format!("{} does not answer any more", loan.name);
            match loan.stage {
                Stage::Proposed { deal } => self.cancel(ctx, deal, None, &reason, now),
                Stage::Moving { .. } => self.take_back(ctx, &worker, &reason, now),
                _ => self.end(ctx, &worker, EventKind::LoanEnded, &reason, now),
            }
        }
    }
}

impl Lent {
    /// Renews the loan. A native worker leaves a stranger after its longest stay, so the loan never lasts much longer
    /// than that.
    pub(super) fn goes_on(&mut self, ctx: &Context, now: Time) {
        (self.lease, self.term) = (now + self.renewal.term(ctx), ctx.config.lease);
        if self.native && self.renewal != Renewal::Lease {
            let longest = longest_stay(ctx.config.lease);
            self.lease = self.lease.min(self.since + longest + longest / 10);
        }
    }

    /// Whether this sender is the borrower: it has authenticated with the borrower's id, or it is a stranger at the
    /// borrower's address. What it says about itself does not count.
    fn is_with(&self, speaker: Option<&ServerId>, from: IpAddr) -> bool {
        speaker == Some(&self.borrower.peer) || (self.is_at(from) && self.renewal != Renewal::Lease)
    }

    /// Whether the borrower's address has this host.
    fn is_at(&self, from: IpAddr) -> bool {
        let host = self.borrower.address.as_ref().map(|address| &address.host);
        matches!(host, Some(Host::Ip(ip)) if ip.to_canonical() == from.to_canonical())
    }
}
