//! Guests: their arrival, the renewal of their leases, and their departure.

use std::time::Duration;

use mutirao_sorted::{Order, SortedSet};
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Epoch, EventKind, LoanAction, LoanDone, LoanId, LoanState, LoanView, MAX_NAME_BYTES, MAX_WORKERS_NEEDED,
    RequestId, Returned, ServerId, ServiceName, quote,
};

use super::ask::Promise;
use crate::whole::context::{named_by, span, workers};
use crate::whole::{Guest, Loans, MAX_LOANS, Neighbour, Notice, Party, Token};

/// Why a guest is here.
pub(super) const WORKS_HERE: &str = "it works here";

/// The stay of a guest, a worker of another master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Visit {
    pub(super) owner: Party,
    /// The owner's name, for display.
    pub(super) name: String,
    /// Where the guest's owner listens.
    pub(super) home: Option<Address>,
    /// The id of the loan, if the owner is native.
    pub(super) loan_id: Option<LoanId>,
    /// The id for display: `loan_id`, or else a number of this master's own.
    pub(super) shown: LoanId,
    /// The highest known epoch of an order about the guest.
    pub(super) epoch: Option<Epoch>,
    pub(super) native: bool,
    /// The owner expects a `COMMAND_RELEASE` before its worker goes home.
    pub(super) asks_back: bool,
    /// The guest was promised, or is here on a loan of a native owner.
    pub(super) invited: bool,
    pub(super) since: Time,
    /// Until then the guest is not sent home because of the load. A guest that nobody asked for gets some work first.
    pub(super) stays: Option<Time>,
    /// The services that it offers.
    pub(super) services: Vec<ServiceName>,
    /// Deadline for sending this guest home if no waiting job needs it. `None`: some waiting job does.
    pub(super) spare: Option<Time>,
    /// The end of its lease. `None`: open-ended.
    pub(super) lease: Option<Time>,
    /// The owner has confirmed the lease.
    granted: bool,
    /// How long a lease of this owner lasts.
    term: Duration,
    /// When to ask the owner for a renewal.
    renew: Option<Time>,
    /// The renewal request that waits for an answer.
    pub(super) renewing: Option<Token>,
    agreed: bool,
    pub(super) stage: Stage,
    pub(super) done: u64,
    pub(super) reason: String,
}

/// The state of a guest's stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// It works here.
    Active,
    /// This master has told the owner by `COMMAND_RELEASE` that the guest will come, and waits for the answer.
    Announced { token: Token },
    /// It was ordered to go home. `renews`: its lease is renewed until it has gone. `stop`: the deadline for its
    /// running jobs.
    Leaving { renews: bool, stop: Option<Time> },
    /// It may not be used any more, whether or not it is still here.
    Over,
}

/// A renewal request that waits for its answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Renewing {
    owner: ServerId,
    request_id: RequestId,
    pub(super) loans: Vec<(LoanId, ServerId)>,
    /// When it was sent. The renewed leases are counted from here.
    sent: Time,
}

impl Visit {
    pub(super) fn due(&self) -> Option<Time> {
        let times = match self.stage {
            Stage::Active => [self.lease, self.renew, self.stays, self.spare],
            Stage::Announced { .. } => [self.lease, None, None, None],
            Stage::Leaving { renews: true, stop } => [self.lease, self.renew, stop, None],
            Stage::Leaving { renews: false, stop } => [self.lease, stop, None, None],
            Stage::Over => [None; 4],
        };
        times.into_iter().flatten().min()
    }

    /// Whether a waiting job needs this guest.
    pub(super) fn is_useful(&self) -> bool {
        self.spare.is_none()
    }

    #[cfg(test)]
    pub(super) fn force_renewal(&mut self, now: Time) -> bool {
        self.renew = self.renew.filter(|_| self.renews()).map(|_| now);
        self.renew.is_some()
    }

    fn renews(&self) -> bool {
        self.loan_id.is_some() && matches!(self.stage, Stage::Active | Stage::Leaving { renews: true, .. })
    }

    pub(super) fn view(&self, worker: &ServerId, now: Time) -> LoanView {
        let status = match self.stage {
            Stage::Active => LoanState::Active,
            Stage::Leaving { renews: false, .. } => LoanState::Recalled,
            Stage::Announced { .. } | Stage::Leaving { .. } | Stage::Over => LoanState::Returning,
        };
        LoanView {
            loan_id: self.shown.clone(),
            worker: worker.clone(),
            out: false,
            peer: self.owner.peer.to_string(),
            status,
            epoch: self.epoch,
            lease: self.lease.map(|lease| lease.since(now)),
            agreed: self.agreed,
            age: now.since(self.since),
            done: self.done,
            reason: self.reason.clone(),
        }
    }
}

impl Loans {
    /// Reports that a worker of another master has registered, for the first time or again. The node calls this before
    /// it welcomes the worker.
    pub fn came(&mut self, guest: Guest, now: Time) {
        self.came_on(guest, None, now);
    }

    /// Like [`Loans::came`]. `shown`: the id of a loan that has no lease.
    pub fn came_on(&mut self, guest: Guest, shown: Option<LoanId>, now: Time) {
        let worker = guest.worker.clone();
        // A foreign worker does not know its loan, so any promise for this worker fits.
        let silent = !guest.native && guest.loan_id.is_none();
        let fits = |loan_id: Option<&LoanId>| silent || loan_id == guest.loan_id.as_ref();
        let awaited = self.borrower.promises.get(&worker).is_some_and(|promise| fits(promise.loan_id()));
        if let Some(visit) = self.borrower.guests.get_mut(&worker)
            && fits(visit.loan_id.as_ref())
            && !awaited
        {
            // The guest is already known: its link was cut. Repeat what the cut may have lost.
            visit.epoch = visit.epoch.max(guest.epoch);
            self.offers(&worker, guest.services.iter(), now);
            return self.say_go(&worker, now);
        }
        self.forget(&worker, EventKind::WorkerReturned, "it is here on another loan now", now);
        if self.borrower.guests.len() >= MAX_LOANS {
            return;
        }
        let promise = if awaited { self.borrower.promises.remove(&worker) } else { None };
        let of_promise = promise.as_ref().and_then(Promise::loan_id).filter(|_| silent).cloned();
        let loan_id = guest.loan_id.clone().or(of_promise);
        let promise = promise.or_else(|| self.unnamed_for(&guest, now));
        // Find its home address. The guest's own statement counts first, then that of the master that promised it, then
        // the known address of its owner.
        let promised = promise.as_ref().and_then(|promise| promise.owner.address.clone());
        let called = || guest.lender.as_ref().and_then(|lender| lender.address.clone());
        let home = guest.home.clone().or(promised).or_else(called);
        let said = guest.owner.clone().or_else(|| guest.home.as_ref().map(named_by));
        let stranger = || Party { peer: said.unwrap_or_else(|| worker.clone()), address: None };
        let owner = guest.lender.clone().unwrap_or_else(stranger);
        let asks_back = self.borrower.older.contains(&owner.peer);
        let name = quote(owner.peer.as_str(), MAX_NAME_BYTES);
        let shown = loan_id.clone().or(shown).unwrap_or_else(|| {
            self.borrower.next_guest += 1;
            LoanId::new(format!("guest-{}", self.borrower.next_guest)).expect("short and without blanks")
        });
        // The owner has granted a lease, and the answer to the first renewal will tell how long. Until then the guest
        // may be used: its owner cannot lend it to another master before it is home.
        let provisional = loan_id.as_ref().map(|_| now + self.ctx.config.answer);
        let visit = Visit {
            owner,
            name,
            home,
            loan_id,
            shown,
            epoch: guest.epoch,
            native: guest.native,
            asks_back,
            invited: false,
            since: now,
            stays: Some(now + self.ctx.config.match_timeout),
            services: guest.services,
            spare: None,
            lease: provisional,
            granted: false,
            term: self.ctx.config.lease,
            renew: provisional.map(|_| now),
            renewing: None,
            agreed: false,
            stage: Stage::Active,
            done: 0,
            reason: WORKS_HERE.to_owned(),
        };
        self.borrower.guests.insert(worker.clone(), visit);
        self.weigh(&worker, now);
        if let Some(promise) = promise {
            self.invite(&worker, promise);
        }
        let visit = &self.borrower.guests[&worker];
        let rest = visit.lease.map(|lease| lease.since(now));
        let lease = rest.map_or("without a lease".to_owned(), |rest| format!("lease {}", span(rest)));
        let epoch = visit.epoch.map_or(String::new(), |epoch| format!(", epoch {epoch}"));
        let name = visit.name.clone();
        let id = visit.shown.clone();
        let here = workers(self.borrower.guests.len());
        let detail = format!("{worker} of {name} works here on loan {id}{epoch}, {lease}; {here} borrowed in total");
        self.ctx.record_decision(worker.as_str(), detail.clone());
        self.ctx.loan_event(EventKind::WorkerBorrowed, &worker, &id, detail);
        self.borrower.settle(&worker);
        // The first renewal tells the owner that its worker has arrived.
        self.guest_due(&worker, now);
        self.let_go_surplus(now);
    }

    /// Matches this guest with a promise that named no worker. The guest must name that master as its owner, or name no
    /// known master.
    fn unnamed_for(&mut self, guest: &Guest, now: Time) -> Option<Promise> {
        if guest.loan_id.is_some() {
            return None;
        }
        let is_its = |lender: &Neighbour| guest.lender.as_ref().is_none_or(|named| named.peer == lender.peer);
        let until = self.borrower.unnamed.until;
        let lender = self.borrower.unnamed.take(is_its)?;
        let owner = Party::of_neighbour(&lender);
        let name = lender.name;
        let asks_back = lender.asks_back;
        Some(Promise { owner, name, asks_back, terms: None, since: now, until })
    }

    /// Applies the terms of a promise to a guest that is here.
    pub(super) fn invite(&mut self, worker: &ServerId, promise: Promise) {
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        visit.invited = true;
        visit.stays = None;
        visit.owner = promise.owner;
        visit.name = promise.name;
        visit.asks_back = promise.asks_back;
        visit.home = visit.home.take().or_else(|| visit.owner.address.clone());
        if visit.loan_id.is_none()
            && !visit.native
            && let Some(terms) = &promise.terms
        {
            visit.loan_id = Some(terms.loan_id.clone());
            visit.shown = terms.loan_id.clone();
            visit.renew = Some(visit.since);
        }
        if let Some(terms) = promise.terms.filter(|terms| visit.loan_id.as_ref() == Some(&terms.loan_id)) {
            // A confirmed lease comes from a later renewal, so keep the longer one.
            visit.lease = visit.lease.filter(|_| visit.granted).max(Some(terms.lease));
            visit.granted = true;
            visit.epoch = visit.epoch.max(Some(terms.epoch));
            visit.term = terms.term;
            visit.agreed = terms.agreed;
        }
        self.borrower.settle(worker);
    }

    /// Does what is due for this guest.
    pub(super) fn guest_due(&mut self, worker: &ServerId, now: Time) {
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        visit.stays = visit.stays.filter(|stays| *stays > now);
        let stop = match visit.stage {
            Stage::Leaving { stop, .. } => stop,
            _ => None,
        };
        let passed = |time: Option<Time>| time.is_some_and(|time| time <= now);
        if visit.stage != Stage::Over && (passed(visit.lease) || passed(stop)) {
            let why = if passed(visit.lease) { "its lease is over" } else { "its grace is over" };
            self.stop(worker, why, now);
        } else if visit.renews() && passed(visit.renew) {
            let owner = visit.owner.clone();
            self.request_renewals(&owner, now);
        }
        self.borrower.settle(worker);
    }

    /// Asks an owner to renew the loans of all its guests here, in as many requests as needed. Loans whose renewal may
    /// still be answered are left out.
    fn request_renewals(&mut self, owner: &Party, now: Time) {
        let of_owner = |visit: &Visit| visit.owner.peer == owner.peer && visit.renews();
        let due = |visit: &Visit| visit.renew.is_none_or(|renew| renew <= now);
        // Requests that were not answered in time are repeated.
        let guests = self.borrower.guests.iter().filter(|(_, visit)| of_owner(visit));
        let late: SortedSet<Token> =
            guests.clone().filter(|(_, it)| due(it)).filter_map(|(_, it)| it.renewing).collect();
        let asks = |visit: &Visit| visit.renewing.is_none_or(|token| late.contains(&token));
        let mut all: Vec<_> =
            guests.filter(|(_, it)| asks(it)).map(|(worker, it)| (it.renew, worker.clone())).collect();
        all.order();
        for token in late {
            if self.borrower.renewing.remove(&token).is_some() {
                self.ctx.out.notice(Notice::Drop { token });
            }
        }
        for some in all.chunks(MAX_WORKERS_NEEDED as usize) {
            self.say_renew(owner, some.iter().map(|(_, worker)| worker), now);
        }
    }

    /// Sends one renewal request for these guests, at most [`MAX_WORKERS_NEEDED`].
    fn say_renew<'a>(&mut self, owner: &Party, workers: impl Iterator<Item = &'a ServerId>, now: Time) {
        let token = self.ctx.token();
        let mut loans = Vec::new();
        for worker in workers {
            let visit = self.borrower.guests.get_mut(worker).expect("the entry still exists");
            visit.renewing = Some(token);
            visit.renew = Some(now + self.ctx.config.answer.min(visit.term / 3));
            loans.extend(visit.loan_id.clone().map(|id| (id, worker.clone())));
            self.borrower.settle(worker);
        }
        let request_id = self.ctx.request_id();
        let action = LoanAction::Renew { loans: loans.iter().map(|(id, _)| id.clone()).collect() };
        self.ctx.trace_sent("loans_renew", Some(&request_id), owner.peer.as_str());
        self.ctx.out.notice(Notice::Act { token, to: owner.clone(), request_id: request_id.clone(), action });
        self.borrower.renewing.insert(token, Renewing { owner: owner.peer.clone(), request_id, loans, sent: now });
    }

    /// Reports the answer to a [`Notice::Act`], which was a RENEW or a RECALL.
    pub fn done_by(&mut self, token: Token, done: LoanDone, now: Time) {
        let Some(Renewing { owner, request_id, loans, sent }) = self.borrower.renewing.remove(&token) else {
            return self.recall_done(token);
        };
        self.ctx.trace_received("loans_renewed", Some(&request_id), owner.as_str());
        self.owner_alive(&owner, now);
        for (id, worker) in loans {
            let Some(visit) = self.borrower.guests.get_mut(&worker).filter(|visit| visit.loan_id.as_ref() == Some(&id))
            else {
                continue;
            };
            if visit.renewing == Some(token) {
                visit.renewing = None;
            }
            if !visit.renews() {
                continue;
            }
            let Some((_, lease)) = done.renewed.iter().find(|(one, _)| *one == id) else {
                let why = format!("{} does not renew its loan", visit.name);
                let grace = self.ctx.config.grace;
                self.send_home(&worker, false, Some(grace), &why, now);
                continue;
            };
            visit.term = *lease;
            visit.lease = Some(sent + *lease);
            visit.granted = true;
            visit.invited = true;
            visit.stays = None;
            visit.renew = Some((sent + *lease / 3).max(now + *lease / 12));
            self.borrower.settle(&worker);
        }
    }

    /// Reports that a request failed: it could not be sent, was answered by an error, or its link is gone.
    pub fn failed(&mut self, token: Token, reason: &str, now: Time) {
        if let Some(ask) = self.borrower.take_ask(token) {
            return self.ask_failed(&ask, reason, now);
        }
        if self.recall_failed(token, reason) || self.give_failed(token, reason, now) {
            return;
        }
        let Some(Renewing { loans, .. }) = self.borrower.renewing.remove(&token) else { return };
        for (_, worker) in loans {
            if let Some(visit) = self.borrower.guests.get_mut(&worker).filter(|visit| visit.renewing == Some(token)) {
                visit.renewing = None;
                visit.renew = Some(now + visit.term / 10);
                self.borrower.settle(&worker);
            }
        }
    }

    /// Reports that a guest has left, or that the farm considers it lost.
    pub fn gone(&mut self, worker: &ServerId, now: Time) {
        let Some(visit) = self.borrower.guests.get(worker) else { return };
        let owner = visit.owner.clone();
        let loan_id = visit.loan_id.clone();
        let asked_back = visit.asks_back;
        let unasked = visit.stage == Stage::Active;
        let unheard = self.borrower.silent.contains(&owner.peer);
        if !unasked {
            self.note_sent_home(worker, now);
        }
        match unasked {
            true => self.forget(worker, EventKind::LoanEnded, "its link is gone", now),
            false => self.forget(worker, EventKind::WorkerReturned, "it has gone home", now),
        }
        // Tell native owners that the worker has left; its location is unknown. A stranger would take the message to
        // mean that it was sent home.
        if unasked && (loan_id.is_none() || unheard) {
            return;
        }
        if asked_back {
            // The owner was told by `COMMAND_RELEASE` and understands no other message about it.
            return;
        }
        // The node logs the message when it is sent, because the owner's address may be unknown. Strangers expect a
        // uuid as the request id; between native masters the id of the loan is enough.
        let request_id = match &loan_id {
            Some(loan_id) => RequestId::new(loan_id.as_str()),
            None => Some(self.ctx.request_id()),
        };
        let returned = Returned { worker: worker.clone(), loan_id };
        self.ctx.out.notice(Notice::Notify { to: owner, request_id, returned });
    }

    /// Ends a stay.
    fn forget(&mut self, worker: &ServerId, kind: EventKind, reason: &str, now: Time) {
        let Some(visit) = self.borrower.guests.remove(worker) else { return };
        self.borrower.agenda.set(worker, None);
        if let Some(token) = visit.renewing {
            self.not_renewed(token);
        }
        self.not_given(visit.stage, worker);
        let stay = span(now.since(visit.since));
        let name = &visit.name;
        let id = &visit.shown;
        let done = visit.done;
        let detail = format!("{worker} of {name}, loan {id}: {reason}, after {stay} and {} here", counted(done, "job"));
        self.ctx.record_decision(worker.as_str(), detail.clone());
        self.ctx.loan_event(kind, worker, id, detail);
        self.borrower.over.add(visit.view(worker, now), reason, now);
    }

    /// A guest has left whose renewal was requested. Cancels the request if it concerns no other guest.
    fn not_renewed(&mut self, token: Token) {
        let Some(renewing) = self.borrower.renewing.get(&token) else { return };
        let waits =
            |worker| self.borrower.guests.get(worker).is_some_and(|visit: &Visit| visit.renewing == Some(token));
        if !renewing.loans.iter().any(|(_, worker)| waits(worker)) {
            self.borrower.renewing.remove(&token);
            self.ctx.out.notice(Notice::Drop { token });
        }
    }
}
