//! The life of a loan on the owner's side: the worker arrives at the borrower, the lease is renewed, the worker comes
//! home.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, EventKind, Host, LoanDone, LoanForm, LoanId, MAX_WORKERS_NEEDED, MoveKind, NativeMove, Release,
    ReleaseAnswer, RequestId, Returned, ServerId, WorkerMove,
};

use super::{Lent, OrderForm, Renewal, Stage, margin};
use crate::whole::agenda::keys_where;
use crate::whole::context::{Context, span, workers};
use crate::whole::{Lend, Loans, MAX_LOANS, MAX_RELEASES, Notice, longest_stay};

/// A `COMMAND_RELEASE` whose workers have not all come home.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRelease {
    /// The workers that have not come home.
    pub(super) waits: SortedSet<ServerId>,
    /// The borrower, as it names itself. If the link is gone, the report goes to it on another one.
    pub(super) to: Option<ServerId>,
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
    /// When to report the workers that have come home.
    pub(super) fn due(&self) -> Option<Time> {
        self.home.as_ref().map(|(due, _)| *due)
    }

    /// Whether all workers were reported.
    pub(super) fn is_over(&self) -> bool {
        self.waits.is_empty() && self.home.is_none()
    }
}

impl Loans {
    /// Handles `LOANS` `RENEW` from the native master `from`: renews those of its loans that the settings still allow.
    /// The others are over, and the borrower sends their workers home. `member`: it belongs to this master's group.
    pub fn renew(&mut self, reply: Reply, from: &ServerId, member: bool, loans: Vec<LoanId>, now: Time) {
        self.ctx.trace_received("loans_renew", reply.id.as_ref(), from.as_str());
        let lease = self.ctx.config.lease;
        let mut renewed = Vec::new();
        for id in loans.into_iter().take(MAX_WORKERS_NEEDED as usize) {
            let Some(worker) = self.owner.by_id.get(&id).cloned() else { continue };
            let loan = self.owner.lent.get(&worker).expect("each loan id belongs to a lent worker");
            if !loan.is_running() || loan.borrower.peer != *from || renewed.iter().any(|(one, _)| *one == id) {
                continue;
            }
            if let Some(why) = self.withheld(&worker, member) {
                let text = format!("not renewed: {why}");
                self.ctx.record_repeatable(worker.as_str(), format!("its loan {id} is {text}"));
                self.owner.lent.get_mut(&worker).expect("the entry still exists").reason = text;
                continue;
            }
            let loan = self.owner.lent.get_mut(&worker).expect("the entry still exists");
            loan.lease = now + loan.renewal.term(&self.ctx);
            loan.term = lease;
            renewed.push((id, lease));
            self.arrived(&worker);
            self.owner.settle(&worker);
        }
        self.ctx.trace_sent("loans_renewed", reply.id.as_ref(), from.as_str());
        let done = LoanDone { action: "RENEW".to_owned(), index: None, renewed };
        self.ctx.out.answer(reply, Body::LoanDone(Box::new(done)));
    }

    /// Why the current settings forbid to renew this worker's loan, as one clause. `None`: they allow it.
    fn withheld(&self, worker: &ServerId, member: bool) -> Option<String> {
        let loan = self.owner.lent.get(worker)?;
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
        let all = self.owner.by_borrower.get(&loan.borrower.peer).into_iter().flatten();
        let before = |other: &Lent| (other.since, &other.loan_id) < (loan.since, &loan.loan_id);
        let first =
            all.filter_map(|worker| self.owner.lent.get(worker)).filter(|other| other.is_running() && before(other));
        (first.count() >= cap)
            .then(|| format!("{} has more than {} from this master, cap={cap}", loan.name, workers(cap)))
    }

    /// A worker has arrived at its borrower.
    pub(super) fn arrived(&mut self, worker: &ServerId) {
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        if !matches!(loan.stage, Stage::Moving { .. }) {
            return;
        }
        loan.stage = Stage::Active;
        loan.here = false;
        loan.reason = format!("it works for {}", loan.name);
        if loan.native && loan.renewal != Renewal::Lease {
            loan.reason += &format!(", and comes home after {} without a task", span(loan.term));
        }
        let text = format!("it is at {} on loan {}", loan.name, loan.loan_id);
        self.ctx.record_decision(worker.as_str(), text);
        self.owner.settle(worker);
    }

    /// Reports that one of this master's workers is gone: its link closed, it said goodbye, it follows an order, or the
    /// farm has lost it.
    pub fn left(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        match loan.stage {
            Stage::Proposed { deal } => self.withdraw(deal, worker, now),
            Stage::Moving { .. } => {
                loan.here = false;
                loan.went = Some(now);
                loan.unread = loan.unread.map(|_| now);
                // A stranger does not report the worker's arrival, so its departure has to be enough.
                if loan.renewal != Renewal::Lease {
                    self.arrived(worker);
                }
            }
            _ => {}
        }
    }

    /// Reports that a foreign worker was sent its order to go and closed the connection without an answer. If it soon
    /// asks for work here, it is ordered again.
    pub fn may_not_have_read(&mut self, worker: &ServerId, now: Time) {
        if let Some(loan) = self.owner.lent.get_mut(worker) {
            loan.unread = Some(now);
        }
    }

    /// Reports that a foreign worker was ordered to go on a link on which it waits for jobs, and that the link is still
    /// open. [`Loans::left`] follows when the link closes. If it stays open, the worker has ignored the order, and the
    /// order is cancelled.
    pub fn told(&mut self, worker: &ServerId, now: Time) {
        self.may_not_have_read(worker, now);
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        let within = now + self.ctx.config.match_timeout;
        match &mut loan.stage {
            // A native borrower reports the arrival, so the deadline stays as it was promised.
            Stage::Moving { until } if loan.renewal != Renewal::Lease => *until = (*until).max(within),
            _ => {}
        }
        self.owner.settle(worker);
    }

    /// Reports that one of this master's workers has registered here. A native worker does so on each new link and
    /// tells the highest epoch that it has seen. A foreign worker does so when it says ALIVE after the farm has given
    /// it its order. The node calls this before it welcomes the worker.
    pub fn home(&mut self, worker: &ServerId, seen: Option<Epoch>, generation: u64, now: Time) {
        if let Some(loan) = self.owner.lent.get_mut(worker) {
            let unread = loan.native && seen.is_none_or(|seen| seen < loan.ordered);
            let asks_again = loan.unread.is_some_and(|since| now.since(since) < self.ctx.config.match_timeout);
            match loan.stage {
                Stage::Proposed { .. } | Stage::Offered => {}
                Stage::Moving { .. } | Stage::Active if asks_again && loan.told < MAX_TOLD => {
                    return self.tell_again(worker, now);
                }
                // The order was lost with its link, so repeat it.
                Stage::Moving { .. } if unread && self.ctx.orders_left() > 1 => return self.order_again(worker, now),
                // The borrower may have claimed that the worker arrived, but it never left.
                _ if unread => {
                    loan.here = true;
                    let reason = match seen {
                        Some(_) => format!("it never went to {}", loan.name),
                        None => "it was restarted, and is home".to_owned(),
                    };
                    self.take_back(worker, &reason, now);
                }
                _ => {
                    let reason = match loan.stage {
                        Stage::Moving { .. } => format!("it came back and was never seen at {}", loan.name),
                        Stage::Recalled { .. } => "it was recalled, and is home".to_owned(),
                        _ => "it is home".to_owned(),
                    };
                    self.end(worker, EventKind::WorkerReturned, &reason, now);
                }
            }
        }
        self.at_home(worker, seen, generation);
    }

    /// Learns from an ended loan which form of order a foreign worker understands. If the worker ignored the order and
    /// asked for work here again, its next loan uses another form. The first form that it obeys is kept.
    pub(super) fn learn_form(&mut self, worker: &ServerId, now: Time) {
        let told = |loan: &&Lent| !loan.native && !loan.remembered && !matches!(loan.stage, Stage::Proposed { .. });
        let Some(loan) = self.owner.lent.get(worker).filter(told) else { return };
        if self.owner.order_forms.get(worker).is_some_and(|order| order.known) {
            return;
        }
        let given_back = matches!(loan.stage, Stage::Returning { .. });
        let known = given_back || loan.went.is_some_and(|went| now.since(went) >= self.ctx.config.match_timeout);
        let said = loan.dialect.unwrap_or(LoanForm::Envelope);
        let form = match said {
            _ if known => said,
            LoanForm::Envelope | LoanForm::UpperEnvelope => LoanForm::Older,
            LoanForm::Older | LoanForm::LowerOlder => LoanForm::Draft,
            LoanForm::Draft | LoanForm::LowerDraft => LoanForm::Envelope,
        };
        if self.owner.order_forms.len() >= MAX_LOANS && !self.owner.order_forms.contains_key(worker) {
            self.owner.order_forms.pop_first();
        }
        self.owner.order_forms.insert(worker.clone(), OrderForm { form, known });
    }

    /// Repeats the order for a foreign worker that asks for work here so soon that it has probably not read it.
    fn tell_again(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        loan.stage = Stage::Moving { until: now + self.ctx.config.match_timeout };
        loan.here = true;
        loan.unread = None;
        loan.told += 1;
        loan.reason = format!("it was ordered to go to {}", loan.name);
        let order = loan.order(&self.ctx, loan.lease.since(now));
        self.ctx
            .record_decision(worker.as_str(), format!("it has not gone to {}, so the order is repeated", loan.name));
        self.ctx.out.notice(Notice::Order { worker: worker.clone(), order });
        self.owner.settle(worker);
    }

    /// Repeats the order for a worker that has not read it. The worker is first welcomed at home with a new epoch,
    /// which outranks every order that it may have obeyed before.
    fn order_again(&mut self, worker: &ServerId, now: Time) {
        let Some(generation) = self.owner.lent.get(worker).map(|loan| loan.epoch.generation) else { return };
        let (Some(home), Some(epoch)) = (self.ctx.epoch(generation), self.ctx.epoch(generation)) else { return };
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        loan.here = true;
        loan.ordered = epoch;
        loan.epoch = epoch;
        let order = loan.order(&self.ctx, loan.lease.since(now));
        self.owner.note_order(worker, epoch, false);
        self.ctx.out.notice(Notice::AtHome { worker: worker.clone(), epoch: home });
        self.ctx.out.notice(Notice::Order { worker: worker.clone(), order });
    }

    /// Sets the epoch of the worker's welcome. It must outrank every order that is still on its way.
    fn at_home(&mut self, worker: &ServerId, seen: Option<Epoch>, generation: u64) {
        let last = self.owner.last_orders.get(worker);
        if last.is_none() && seen.is_none() {
            return;
        }
        let told = last.filter(|last| {
            let recent = seen.is_none_or(|seen| seen <= last.epoch);
            last.home && recent && last.epoch.generation >= generation
        });
        let Some(epoch) = told.map(|last| last.epoch).or_else(|| self.ctx.epoch(generation)) else { return };
        self.owner.note_order(worker, epoch, true);
        self.ctx.out.notice(Notice::AtHome { worker: worker.clone(), epoch });
    }

    /// Reports that, according to the ledger, this worker has another owner. Its loan, if any, ends here.
    pub fn disowned(&mut self, worker: &ServerId, now: Time) {
        if let Some(&Stage::Proposed { deal }) = self.owner.lent.get(worker).map(|loan| &loan.stage) {
            self.withdraw(deal, worker, now);
        }
        self.end(worker, EventKind::LoanEnded, "it was adopted by another master", now);
        self.owner.last_orders.remove(worker);
    }

    /// Handles `COMMAND_RELEASE`. `speaker`: the sender, if it is authenticated on the link. `from`: its address.
    pub fn released(&mut self, reply: Reply, speaker: Option<&ServerId>, from: IpAddr, release: Release, now: Time) {
        let from_whom =
            speaker.or(release.master.as_ref()).map_or_else(|| from.to_string(), |speaker| speaker.to_string());
        self.ctx.trace_received("command_release", reply.id.as_ref(), &from_whom);
        let mut may_come = Vec::new();
        let mut waits = SortedSet::new();
        for worker in release.workers {
            match self.owner.lent.get(&worker) {
                // As far as this master knows, the worker is not lent, so it may come home.
                None => may_come.push(worker),
                // The ledger does not hold the borrower's address, so the sender cannot be checked.
                Some(loan) if loan.remembered => may_come.push(worker),
                Some(loan) if loan.is_with(speaker, from) => {
                    let reason = format!("{} gives it back", loan.name);
                    self.expect_home(&worker, reason, now);
                    waits.insert(worker.clone());
                    may_come.push(worker);
                }
                Some(_) => {}
            }
        }
        self.ctx.trace_sent("release_ack", reply.id.as_ref(), &from_whom);
        let link = reply.link;
        let master = Some(self.ctx.own.server_id.clone());
        let answer = ReleaseAnswer { master, workers: may_come, completed: false };
        self.ctx.out.answer(reply, Body::ReleaseAnswer(Box::new(answer)));
        if waits.is_empty() || (self.owner.releases.len() >= MAX_RELEASES && !self.owner.releases.contains_key(&link)) {
            return;
        }
        let new = PendingRelease { waits: SortedSet::new(), to: release.master, home: None };
        self.owner.releases.entry(link).or_insert(new).waits.extend(waits);
    }

    /// A loan has ended. If its worker is home, schedules the report to the borrower that gave it back.
    pub(super) fn given_back(&mut self, worker: &ServerId, home: bool, now: Time) {
        for pending in self.owner.releases.values_mut() {
            if pending.waits.remove(worker) && home {
                pending.home.get_or_insert_with(|| (now + TOLD_TOGETHER, Vec::new())).1.push(worker.clone());
            }
        }
        self.owner.releases.retain(|_, pending| !pending.is_over());
    }

    /// Sends each `RELEASE_COMPLETED` that is due.
    pub(super) fn report_releases(&mut self, now: Time) {
        for (link, pending) in &mut self.owner.releases {
            let Some((_, workers)) = pending.home.take_if(|(due, _)| *due <= now) else { continue };
            let to = pending.to.as_ref().map_or("the borrower", ServerId::as_str);
            self.ctx.trace_sent("release_completed", None, to);
            let answer = ReleaseAnswer { master: Some(self.ctx.own.server_id.clone()), workers, completed: true };
            self.ctx.out.notice(Notice::Completed { link: *link, to: pending.to.clone(), answer });
        }
        self.owner.releases.retain(|_, pending| !pending.is_over());
    }

    /// Handles `notify_worker_returned`. `speaker` and `from` are as in [`Loans::released`]. The node acknowledges the
    /// message if the sender is native. Only the worker's arrival proves its return.
    pub fn returned(
        &mut self,
        speaker: Option<&ServerId>,
        from: IpAddr,
        returned: Returned,
        request_id: Option<&RequestId>,
        now: Time,
    ) {
        let from_whom = speaker.map_or_else(|| from.to_string(), |speaker| speaker.to_string());
        self.ctx.trace_received("notify_worker_returned", request_id, &from_whom);
        let Some(loan) = self.owner.lent.get(&returned.worker) else { return };
        let same = returned.loan_id.is_none_or(|id| id == loan.loan_id);
        if same && loan.is_with(speaker, from) {
            let reason = format!("it has left {}", loan.name);
            self.expect_home(&returned.worker, reason, now);
        }
    }

    /// The borrower has sent a worker home. Its loan is not renewed any more, and the worker must arrive before the
    /// lease would have ended.
    fn expect_home(&mut self, worker: &ServerId, reason: String, now: Time) {
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        if matches!(loan.stage, Stage::Moving { .. } | Stage::Active | Stage::Recalled { .. }) {
            loan.stage = Stage::Returning { until: now + loan.term + margin(loan.term) };
            loan.reason = reason;
            self.owner.settle(worker);
        }
    }

    /// The order to come home for a native worker that a stranger has given back. Some strangers never tell the worker.
    pub fn way_home(&self, worker: &ServerId) -> Option<WorkerMove> {
        let is_given_back =
            |loan: &&Lent| matches!(loan.stage, Stage::Returning { .. }) && loan.renewal != Renewal::Lease;
        let loan = self.owner.lent.get(worker).filter(is_given_back)?;
        let order = loan.order(&self.ctx, Duration::ZERO);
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

    /// This master sent a heartbeat. That renews its loans if it is a stranger.
    pub(crate) fn borrower_alive(&mut self, peer: &ServerId, now: Time) {
        for worker in self.owner.by_borrower.get(peer).cloned().unwrap_or_default() {
            self.borrower_lives(&worker, now);
        }
    }

    /// Handles a heartbeat from somebody who has the id and the host of a stranger with lent workers. Nobody here may
    /// be connected to that stranger, so this may be its only sign of life.
    pub fn borrower_heard(&mut self, speaker: &ServerId, from: IpAddr, now: Time) {
        let its = |loan: &Lent| loan.said.as_ref() == Some(speaker) && loan.is_at(from);
        for worker in keys_where(&self.owner.lent, |loan| loan.renewal != Renewal::Lease && its(loan)) {
            self.borrower_lives(&worker, now);
        }
    }

    /// Renews the loan of this worker, because its borrower, a stranger, is alive. From now on the loan ends if the
    /// heartbeats stop.
    fn borrower_lives(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.owner.lent.get_mut(worker) else { return };
        if loan.renewal == Renewal::Lease || !loan.is_running() {
            return;
        }
        loan.renewal = Renewal::Heartbeats;
        loan.goes_on(&self.ctx, now);
        self.owner.settle(worker);
    }

    /// This master's status has become TIMEOUT. Its guests go home by themselves, so all loans to it end.
    pub(crate) fn borrower_timeout(&mut self, peer: &ServerId, now: Time) {
        self.owner.waiting_borrowers.remove(peer);
        for worker in self.owner.by_borrower.get(peer).cloned().unwrap_or_default() {
            let Some(loan) = self.owner.lent.get(&worker) else { continue };
            let reason = format!("{} does not answer any more", loan.name);
            match loan.stage {
                Stage::Proposed { deal } => self.cancel(deal, None, &reason, now),
                // An offer keeps its time. A foreign worker on a confirmed loan is lent until it is home.
                Stage::Offered => {}
                _ if loan.record == super::Record::Unneeded && !loan.native => {}
                Stage::Moving { .. } => self.take_back(&worker, &reason, now),
                _ => self.end(&worker, EventKind::LoanEnded, &reason, now),
            }
        }
    }
}

impl Lent {
    /// Renews the loan. A native worker leaves a stranger after its longest stay, so the loan never lasts much longer
    /// than that.
    pub(super) fn goes_on(&mut self, ctx: &Context, now: Time) {
        self.lease = now + self.renewal.term(ctx);
        self.term = ctx.config.lease;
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

    /// Whether the borrower has asked from this host, or its address has it.
    fn is_at(&self, from: IpAddr) -> bool {
        let host = self.borrower.address.as_ref().map(|address| &address.host);
        self.asked_from == Some(from.to_canonical())
            || matches!(host, Some(Host::Ip(ip)) if ip.to_canonical() == from.to_canonical())
    }
}
