//! Borrowed workers: their arrival, the renewal of their leases, and their departure.
//!
//! A worker is *promised* from when a lender agrees to send it until it arrives. A *move command* tells a worker to go
//! to another master.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_wire::facts::Facts;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Epoch, EventKind, LoanAction, LoanDone, LoanId, LoanState, LoanView, MAX_NAME_BYTES, MAX_WORKERS_NEEDED,
    RequestId, Returned, ServerId, ServiceName, quote,
};

use super::requests::PromisedWorker;
use crate::whole::context::{format_seconds, format_workers, id_from_address};
use crate::whole::{ArrivingWorker, LoanNotice, LoanParty, LoanPeer, LoanRequestToken, MAX_LOANS, WorkerLoans};

/// The reason shown for an active loan.
pub(super) const ACTIVE_REASON: &str = "working for this master";

/// The state of a worker borrowed from another master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct IncomingLoan {
    pub(super) owner: LoanParty,
    /// The lender's name, for display.
    pub(super) name: String,
    /// The address of the worker's home master.
    pub(super) home: Option<Address>,
    /// The id of the loan, if the lender is native.
    pub(super) loan_id: Option<LoanId>,
    /// The id to display: `loan_id` if there is one, or else a locally generated id.
    pub(super) display_id: LoanId,
    /// The highest known epoch of the worker: the version number that orders the commands that move it between masters.
    pub(super) epoch: Option<Epoch>,
    pub(super) native: bool,
    /// Whether the lender expects a `COMMAND_RELEASE` before its worker is returned.
    pub(super) needs_release_command: bool,
    /// Whether the worker was promised, or a native lender has confirmed its loan.
    pub(super) invited: bool,
    pub(super) since: Time,
    /// The worker is not returned for low load before this time, so that an unrequested worker gets some work first.
    pub(super) keep_until: Option<Time>,
    pub(super) services: Vec<ServiceName>,
    /// When to return the worker because no waiting job needs it. `None` while one does.
    pub(super) idle_deadline: Option<Time>,
    /// When the lease expires. `None` if the loan is open-ended.
    pub(super) lease_end: Option<Time>,
    /// Whether the lender has confirmed the lease.
    lease_confirmed: bool,
    lease_duration: Duration,
    /// When to ask the lender for a renewal.
    renew_at: Option<Time>,
    /// The renewal request in flight, if any.
    pub(super) renewing: Option<LoanRequestToken>,
    agreed: bool,
    pub(super) stage: BorrowStage,
    pub(super) done: u64,
    pub(super) reason: String,
}

/// The stage of a loan on the borrower's side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum BorrowStage {
    /// The worker runs this master's jobs.
    Active,
    /// This master has announced the worker's return with `COMMAND_RELEASE`, and is waiting for the lender's response.
    Announced { token: LoanRequestToken },
    /// The worker was ordered to go home. If `renews` is set, its lease is renewed until it has left. `stop` is the
    /// deadline for its running jobs.
    Leaving { renews: bool, stop: Option<Time> },
    /// The worker may no longer be used, even if it is still connected.
    Expired,
}

/// A lease renewal request in flight.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRenewal {
    owner: ServerId,
    request_id: RequestId,
    pub(super) loans: Vec<(LoanId, ServerId)>,
    /// When the request was sent. The renewed leases are counted from this time.
    sent: Time,
}

impl IncomingLoan {
    pub(super) fn due(&self) -> Option<Time> {
        let times = match self.stage {
            BorrowStage::Active => [self.lease_end, self.renew_at, self.keep_until, self.idle_deadline],
            BorrowStage::Announced { .. } => [self.lease_end, None, None, None],
            BorrowStage::Leaving { renews: true, stop } => [self.lease_end, self.renew_at, stop, None],
            BorrowStage::Leaving { renews: false, stop } => [self.lease_end, stop, None, None],
            BorrowStage::Expired => [None; 4],
        };
        times.into_iter().flatten().min()
    }

    /// Whether a waiting job needs this borrowed worker.
    pub(super) fn is_useful(&self) -> bool {
        self.idle_deadline.is_none()
    }

    #[cfg(test)]
    pub(super) fn force_renewal(&mut self, now: Time) -> bool {
        self.renew_at = self.renew_at.filter(|_| self.renews()).map(|_| now);
        self.renew_at.is_some()
    }

    fn renews(&self) -> bool {
        self.loan_id.is_some() && matches!(self.stage, BorrowStage::Active | BorrowStage::Leaving { renews: true, .. })
    }

    pub(super) fn view(&self, worker: &ServerId, now: Time) -> LoanView {
        let status = match self.stage {
            BorrowStage::Active => LoanState::Active,
            BorrowStage::Leaving { renews: false, .. } => LoanState::Recalled,
            BorrowStage::Announced { .. } | BorrowStage::Leaving { .. } | BorrowStage::Expired => LoanState::Returning,
        };
        LoanView {
            loan_id: self.display_id.clone(),
            worker: worker.clone(),
            out: false,
            peer: self.owner.peer.to_string(),
            status,
            epoch: self.epoch,
            lease: self.lease_end.map(|lease| lease.since(now)),
            agreed: self.agreed,
            age: now.since(self.since),
            done: self.done,
            reason: self.reason.clone(),
            facts: Box::default(),
        }
    }
}

impl WorkerLoans {
    /// Handles the registration or re-registration of another master's worker. The node calls this before it welcomes
    /// the worker.
    pub fn on_worker_arrived(&mut self, arrival: ArrivingWorker, now: Time) {
        self.on_worker_arrived_with_id(arrival, None, now);
    }

    /// Like [`WorkerLoans::on_worker_arrived`]. `display_id` is shown to users as the loan's id if the worker arrives
    /// without one.
    pub fn on_worker_arrived_with_id(&mut self, arrival: ArrivingWorker, display_id: Option<LoanId>, now: Time) {
        let worker = arrival.worker.clone();
        // A third-party worker does not know its loan id, so it matches any promise that names it.
        let loan_unknown = !arrival.native && arrival.loan_id.is_none();
        let fits = |loan_id: Option<&LoanId>| loan_unknown || loan_id == arrival.loan_id.as_ref();
        let awaited = self.borrower.promises.get(&worker).is_some_and(|promise| fits(promise.loan_id()));
        if let Some(borrowed) = self.borrower.workers.get_mut(&worker)
            && fits(borrowed.loan_id.as_ref())
            && !awaited
        {
            // A known worker has reconnected. Resend any move command that was lost with its link.
            borrowed.epoch = borrowed.epoch.max(arrival.epoch);
            self.set_worker_services(&worker, arrival.services.iter(), now);
            return self.send_return_command(&worker, now);
        }
        self.remove_borrowed_worker(&worker, EventKind::WorkerReturned, "replaced by a new loan", now);
        if self.borrower.workers.len() >= MAX_LOANS {
            return;
        }
        let promise = if awaited { self.borrower.promises.remove(&worker) } else { None };
        let promised_id = promise.as_ref().and_then(PromisedWorker::loan_id).filter(|_| loan_unknown).cloned();
        let loan_id = arrival.loan_id.clone().or(promised_id);
        let promise = promise.or_else(|| self.match_unnamed_promise(&arrival, now));
        // Find the worker's home address. Prefer the one that it reports, then that of the master that promised it,
        // then its lender's known address.
        let promised = promise.as_ref().and_then(|promise| promise.owner.address.clone());
        let known_address = || arrival.lender.as_ref().and_then(|lender| lender.address.clone());
        let home = arrival.home.clone().or(promised).or_else(known_address);
        let claimed = arrival.owner.clone().or_else(|| arrival.home.as_ref().map(id_from_address));
        let third_party = || LoanParty { peer: claimed.unwrap_or_else(|| worker.clone()), address: None };
        let owner = arrival.lender.clone().unwrap_or_else(third_party);
        let needs_release_command = self.borrower.peers_of_2025.contains(&owner.peer);
        let name = quote(owner.peer.as_str(), MAX_NAME_BYTES);
        let display_id = loan_id.clone().or(display_id).unwrap_or_else(|| {
            self.borrower.last_loan_number += 1;
            LoanId::new(format!("guest-{}", self.borrower.last_loan_number)).expect("short and without blanks")
        });
        // The lease duration is unknown until the first renewal is answered, so set a provisional lease that lasts for
        // the response timeout. This is safe, because the lender cannot lend the worker again before it has returned.
        let provisional = loan_id.as_ref().map(|_| now + self.ctx.config.answer);
        let borrowed = IncomingLoan {
            owner,
            name,
            home,
            loan_id,
            display_id,
            epoch: arrival.epoch,
            native: arrival.native,
            needs_release_command,
            invited: false,
            since: now,
            keep_until: Some(now + self.ctx.config.match_timeout),
            services: arrival.services,
            idle_deadline: None,
            lease_end: provisional,
            lease_confirmed: false,
            lease_duration: self.ctx.config.lease,
            renew_at: provisional.map(|_| now),
            renewing: None,
            agreed: false,
            stage: BorrowStage::Active,
            done: 0,
            reason: ACTIVE_REASON.to_owned(),
        };
        self.borrower.workers.insert(worker.clone(), borrowed);
        self.update_idle_deadline(&worker, now);
        if let Some(promise) = promise {
            self.apply_promise(&worker, promise);
        }
        let borrowed = &self.borrower.workers[&worker];
        let remaining = borrowed.lease_end.map(|lease| lease.since(now));
        let lease =
            remaining.map_or("without a lease".to_owned(), |remaining| format!("lease {}", format_seconds(remaining)));
        let epoch = borrowed.epoch.map_or(String::new(), |epoch| format!(", epoch {epoch}"));
        let name = borrowed.name.clone();
        let id = borrowed.display_id.clone();
        let here = format_workers(self.borrower.workers.len());
        let detail = format!("{worker} of {name} works here on loan {id}{epoch}, {lease}; {here} borrowed in total");
        self.ctx.record_decision(worker.as_str(), detail.clone());
        self.ctx.loan_event(EventKind::WorkerBorrowed, &worker, &id, detail);
        self.borrower.update_deadline(&worker);
        // The first renewal tells the lender that its worker has arrived.
        self.tick_borrowed_worker(&worker, now);
        self.release_surplus_workers(now);
    }

    /// Matches an arriving worker to a promise that listed no worker ids. The owner that the worker reports must be
    /// either the lender that made the promise, or a master unknown to this one.
    fn match_unnamed_promise(&mut self, arrival: &ArrivingWorker, now: Time) -> Option<PromisedWorker> {
        if arrival.loan_id.is_some() {
            return None;
        }
        let matches = |lender: &LoanPeer| arrival.lender.as_ref().is_none_or(|named| named.peer == lender.peer);
        let until = self.borrower.unnamed.until;
        let lender = self.borrower.unnamed.take(matches)?;
        let owner = LoanParty::from_peer(&lender);
        let name = lender.name;
        let needs_release_command = lender.expects_release;
        Some(PromisedWorker { owner, name, needs_release_command, terms: None, since: now, until })
    }

    /// Applies the terms of a promise to a worker that has arrived.
    pub(super) fn apply_promise(&mut self, worker: &ServerId, promise: PromisedWorker) {
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        borrowed.invited = true;
        borrowed.keep_until = None;
        borrowed.owner = promise.owner;
        borrowed.name = promise.name;
        borrowed.needs_release_command = promise.needs_release_command;
        borrowed.home = borrowed.home.take().or_else(|| borrowed.owner.address.clone());
        if borrowed.loan_id.is_none()
            && !borrowed.native
            && let Some(terms) = &promise.terms
        {
            borrowed.loan_id = Some(terms.loan_id.clone());
            borrowed.display_id = terms.loan_id.clone();
            borrowed.renew_at = Some(borrowed.since);
        }
        if let Some(terms) = promise.terms.filter(|terms| borrowed.loan_id.as_ref() == Some(&terms.loan_id)) {
            // If the lease is already confirmed, the answer to a renewal arrived before this promise, so keep whichever
            // lease ends later.
            borrowed.lease_end = borrowed.lease_end.filter(|_| borrowed.lease_confirmed).max(Some(terms.lease_end));
            borrowed.lease_confirmed = true;
            borrowed.epoch = borrowed.epoch.max(Some(terms.epoch));
            borrowed.lease_duration = terms.lease_duration;
            borrowed.agreed = terms.agreed;
        }
        self.borrower.update_deadline(worker);
    }

    /// Handles a borrowed worker's deadlines: lease expiry, end of the grace period, and renewal.
    pub(super) fn tick_borrowed_worker(&mut self, worker: &ServerId, now: Time) {
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        borrowed.keep_until = borrowed.keep_until.filter(|keep_until| *keep_until > now);
        let stop = match borrowed.stage {
            BorrowStage::Leaving { stop, .. } => stop,
            _ => None,
        };
        let passed = |time: Option<Time>| time.is_some_and(|time| time <= now);
        if borrowed.stage != BorrowStage::Expired && (passed(borrowed.lease_end) || passed(stop)) {
            let why = if passed(borrowed.lease_end) {
                "the lease expired"
            } else {
                "the time allowed for its jobs to finish has run out"
            };
            self.stop_using(worker, why, now);
        } else if borrowed.renews() && passed(borrowed.renew_at) {
            let owner = borrowed.owner.clone();
            self.request_renewals(&owner, now);
        }
        self.borrower.update_deadline(worker);
    }

    /// Asks a lender to renew all its loans to this master, in as many requests as needed. Skips loans whose renewal is
    /// still in flight.
    fn request_renewals(&mut self, owner: &LoanParty, now: Time) {
        let is_from_lender = |borrowed: &IncomingLoan| borrowed.owner.peer == owner.peer && borrowed.renews();
        let due = |borrowed: &IncomingLoan| borrowed.renew_at.is_none_or(|renew_at| renew_at <= now);
        // Retry the requests that have timed out.
        let borrowed_workers = self.borrower.workers.iter().filter(|(_, borrowed)| is_from_lender(borrowed));
        let late: BTreeSet<LoanRequestToken> =
            borrowed_workers.clone().filter(|(_, it)| due(it)).filter_map(|(_, it)| it.renewing).collect();
        let needs_renewal = |borrowed: &IncomingLoan| borrowed.renewing.is_none_or(|token| late.contains(&token));
        let mut all: Vec<_> = borrowed_workers
            .filter(|(_, it)| needs_renewal(it))
            .map(|(worker, it)| (it.renew_at, worker.clone()))
            .collect();
        all.sort();
        for token in late {
            if self.borrower.renewing.remove(&token).is_some() {
                self.ctx.out.notice(LoanNotice::CancelRequest { token });
            }
        }
        for chunk in all.chunks(MAX_WORKERS_NEEDED as usize) {
            self.send_renewal(owner, chunk.iter().map(|(_, worker)| worker), now);
        }
    }

    /// Sends one renewal request for up to [`MAX_WORKERS_NEEDED`] workers.
    fn send_renewal<'a>(&mut self, owner: &LoanParty, workers: impl Iterator<Item = &'a ServerId>, now: Time) {
        let token = self.ctx.next_token();
        let mut loans = Vec::new();
        for worker in workers {
            let borrowed = self.borrower.workers.get_mut(worker).expect("the entry still exists");
            borrowed.renewing = Some(token);
            borrowed.renew_at = Some(now + self.ctx.config.answer.min(borrowed.lease_duration / 3));
            loans.extend(borrowed.loan_id.clone().map(|id| (id, worker.clone())));
            self.borrower.update_deadline(worker);
        }
        let request_id = self.ctx.request_id();
        let action = LoanAction::Renew { loans: loans.iter().map(|(id, _)| id.clone()).collect() };
        self.ctx.trace_sent("loans_renew", Some(&request_id), owner.peer.as_str());
        self.ctx.out.notice(LoanNotice::SendAction {
            token,
            to: owner.clone(),
            request_id: request_id.clone(),
            action,
        });
        self.borrower
            .renewing
            .insert(token, PendingRenewal { owner: owner.peer.clone(), request_id, loans, sent: now });
    }

    /// Handles the response to a [`LoanNotice::SendAction`] (a RENEW or a RECALL).
    pub fn on_action_done(&mut self, token: LoanRequestToken, done: LoanDone, now: Time) {
        let Some(PendingRenewal { owner, request_id, loans, sent }) = self.borrower.renewing.remove(&token) else {
            return self.on_recall_done(token);
        };
        self.ctx.trace_received("loans_renewed", Some(&request_id), owner.as_str());
        self.on_lender_alive(&owner, now);
        for (id, worker) in loans {
            let Some(borrowed) =
                self.borrower.workers.get_mut(&worker).filter(|borrowed| borrowed.loan_id.as_ref() == Some(&id))
            else {
                continue;
            };
            if borrowed.renewing == Some(token) {
                borrowed.renewing = None;
            }
            if !borrowed.renews() {
                continue;
            }
            let Some((_, lease)) = done.renewed.iter().find(|(one, _)| *one == id) else {
                let why = format!("{} did not renew the loan", borrowed.name);
                let grace = self.ctx.config.grace;
                self.send_home(&worker, false, Some(grace), &why, now);
                continue;
            };
            borrowed.lease_duration = *lease;
            borrowed.lease_end = Some(sent + *lease);
            borrowed.lease_confirmed = true;
            borrowed.invited = true;
            borrowed.keep_until = None;
            borrowed.renew_at = Some((sent + *lease / 3).max(now + *lease / 12));
            self.borrower.update_deadline(&worker);
        }
    }

    /// Handles a failed request: it could not be sent, got an error response, or lost its link.
    pub fn on_failed(&mut self, token: LoanRequestToken, reason: &str, now: Time) {
        if let Some(ask) = self.borrower.take_request(token) {
            return self.on_request_failed(&ask, reason, now);
        }
        if self.on_recall_failed(token, reason) || self.on_release_failed(token, reason, now) {
            return;
        }
        let Some(PendingRenewal { loans, .. }) = self.borrower.renewing.remove(&token) else { return };
        for (_, worker) in loans {
            if let Some(borrowed) =
                self.borrower.workers.get_mut(&worker).filter(|borrowed| borrowed.renewing == Some(token))
            {
                borrowed.renewing = None;
                borrowed.renew_at = Some(now + borrowed.lease_duration / 10);
                self.borrower.update_deadline(&worker);
            }
        }
    }

    /// Handles a borrowed worker that has left, or that the farm considers lost.
    pub fn on_borrowed_worker_gone(&mut self, worker: &ServerId, now: Time) {
        let Some(borrowed) = self.borrower.workers.get(worker) else { return };
        let owner = borrowed.owner.clone();
        let loan_id = borrowed.loan_id.clone();
        let was_announced = borrowed.needs_release_command;
        let unexpected = borrowed.stage == BorrowStage::Active;
        let lender_timed_out = self.borrower.timed_out.contains(&owner.peer);
        if !unexpected {
            self.record_sent_home(worker, now);
        }
        let (kind, reason) = match unexpected {
            true => (EventKind::LoanEnded, "the worker disconnected"),
            false => (EventKind::WorkerReturned, "the worker returned to its own master"),
        };
        self.remove_borrowed_worker(worker, kind, reason, now);
        // Report an unexpected departure only to native lenders. A third-party master would take the message to mean
        // that the worker was sent home.
        if unexpected && (loan_id.is_none() || lender_timed_out) {
            return;
        }
        if was_announced {
            // The lender was already notified with `COMMAND_RELEASE`, and understands no other notification.
            return;
        }
        // The message is not logged here but by the node, which can send it only if it knows the lender's address.
        // Third-party masters expect a UUID as the request id; between native masters the id of the loan is enough.
        let request_id = match &loan_id {
            Some(loan_id) => RequestId::new(loan_id.as_str()),
            None => Some(self.ctx.request_id()),
        };
        let returned = Returned { worker: worker.clone(), loan_id };
        self.ctx.out.notice(LoanNotice::NotifyReturned { to: owner, request_id, returned });
    }

    /// Removes a borrowed worker and records the end of its loan.
    fn remove_borrowed_worker(&mut self, worker: &ServerId, kind: EventKind, reason: &str, now: Time) {
        let Some(borrowed) = self.borrower.workers.remove(worker) else { return };
        self.borrower.deadlines.set(worker, None);
        if let Some(token) = borrowed.renewing {
            self.cancel_unused_renewal(token);
        }
        self.cancel_unused_release(borrowed.stage, worker);
        let stay = format_seconds(now.since(borrowed.since));
        let IncomingLoan { name, display_id: id, done, .. } = &borrowed;
        let detail =
            format!("{worker} of {name}, loan {id}: {reason}, after {stay} and {} here", counted(*done, "job"));
        self.ctx.record_decision(worker.as_str(), detail.clone());
        self.ctx.loan_event(kind, worker, id, Facts::default().because(reason).with_text(detail));
        self.borrower.history.add(borrowed.view(worker, now), reason, now);
    }

    /// Cancels a renewal request if all the workers that it covers have left.
    fn cancel_unused_renewal(&mut self, token: LoanRequestToken) {
        let Some(renewing) = self.borrower.renewing.get(&token) else { return };
        let waits = |worker| {
            self.borrower.workers.get(worker).is_some_and(|borrowed: &IncomingLoan| borrowed.renewing == Some(token))
        };
        if !renewing.loans.iter().any(|(_, worker)| waits(worker)) {
            self.borrower.renewing.remove(&token);
            self.ctx.out.notice(LoanNotice::CancelRequest { token });
        }
    }
}
