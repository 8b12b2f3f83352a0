//! Handles a request for workers: the decision, the agreement of the group, the answer to the borrower, and then the
//! orders to the workers.

use std::time::Duration;

use super::decide::{Borrows, Facts, Verdict, decide, needed_services};
use super::record::Proposed;
use super::{Lent, Owner, Record, Renewal, Stage};
use crate::core::LinkId;
use crate::core::links::Reply;
use crate::core::loans::address::of_borrower;
use crate::core::loans::context::{Context, named_by, span, workers};
use crate::core::loans::{AGREE_WITHIN, Asked, Candidate, Effect, Notice, Party, UNHEARD_FOR, longest_stay};
use crate::time::Time;
use crate::wire::{
    Body, Epoch, EventKind, LoanAnswer, LoanForm, LoanRecord, LoanRequest, MAX_NAME_BYTES, MoveKind, NativeMove,
    OfferTerms, OfferedWorker, ServerId, WorkerMove, quote,
};

/// The same refusal to the same master is published at most once in this time.
const QUIET: Duration = Duration::from_secs(1);

/// A request that waits for the agreement of the group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Deal {
    pub(super) reply: Reply,
    /// The borrower's name, for display.
    pub(super) name: String,
    /// The reserved workers: at least one.
    pub(super) workers: Vec<ServerId>,
    /// The details of the offer: where each worker is connected from.
    offers: Vec<OfferedWorker>,
    /// When the borrower is answered, whether or not the group has agreed.
    pub(super) until: Time,
    /// The borrower is native, so it is told the terms of the loans.
    native: bool,
}

impl Owner {
    /// Handles a request for workers.
    pub(in crate::core::loans) fn asked(&mut self, ctx: &mut Context, asked: Asked, borrows: Borrows, now: Time) {
        let Asked { reply, from, request, known, trusted, mut candidates } = asked;
        let target = of_borrower(&request, from, known.as_ref(), &trusted, ctx.own.address.port);
        // Identify an unknown borrower by its address, because anybody can claim a name.
        let known_id = known.as_ref().map(|peer| peer.peer.clone());
        // A stranger may call itself by another id than the one that is known here. Its workers are told the id that it
        // uses.
        let stranger = known.as_ref().is_some_and(|peer| !peer.native);
        let said = request.master.clone().filter(|_| stranger).or_else(|| known_id.clone());
        let said = said.or_else(|| request.master.clone());
        let by_address = || target.as_ref().map(named_by).or_else(|| ServerId::new(from.to_canonical().to_string()));
        let Some(peer) = known_id.or_else(by_address) else { return ctx.out.push(Effect::Unanswered { reply }) };
        let name = name_of(&request, known.as_ref().map(|peer| peer.name.as_str()), said.as_ref().unwrap_or(&peer));
        ctx.trace_received("request_help", reply.id.as_ref(), peer.as_str());

        candidates.retain(|one| !self.lent.contains_key(&one.worker));
        let rivals = self.rivals(&peer, now);
        let own = &ctx.own;
        let (room, full) = self.room(ctx);
        let facts = Facts {
            config: &ctx.config,
            borrower: &name,
            itself: said.as_ref() == Some(&own.server_id) || target.as_ref() == Some(&own.address),
            member: known.as_ref().is_some_and(|peer| peer.member),
            reachable: target.is_some(),
            saturated: self.saturated,
            borrows,
            has: self.lent_to(&peer),
            rivals,
            cooling: self.cooling(&peer, now),
            room,
            full,
        };
        match decide(&facts, &request, candidates) {
            Verdict::Refuse { reason, policy, why } => {
                let cooling = facts.cooling.is_some();
                if policy {
                    self.cool(ctx, &peer, now);
                }
                let text = format!("{name} asked for {}: {reason}, {why}", workers(request.needed as usize));
                // Publish no identical event for each repeated request.
                let same = |(last, at): &(String, Time)| *last == text && now.since(*at) < QUIET;
                if !cooling && !self.last_told.as_ref().is_some_and(same) {
                    self.last_told = Some((text.clone(), now));
                    ctx.event(EventKind::LoanRefused, None, Some(&peer), text.clone());
                }
                ctx.record_repeatable(peer.as_str(), text.clone());
                self.last_asked = Some((text, now));
                self.reject(ctx, reply, &peer, reason);
                if reason == "no_workers_available" {
                    self.note_waiting(ctx, (&peer, &name), request.needed, needed_services(&request), now);
                }
            }
            Verdict::Lend { chosen, why } => {
                let text = format!("{name} asked for workers: {why}");
                ctx.record_decision(peer.as_str(), text.clone());
                self.last_asked = Some((text, now));
                self.waiting_borrowers.remove(&peer);
                let borrower = Party { peer, address: target };
                let renewal = match (&request.native, &known) {
                    (Some(_), Some(peer)) if peer.native => Renewal::Lease,
                    (_, Some(_)) => Renewal::Heartbeats,
                    (_, None) => Renewal::Unheard,
                };
                let terms = Terms { borrower, name, said, renewal, dialect: request.dialect };
                self.promise(ctx, reply, terms, chosen, now);
            }
        }
    }

    /// Reserves workers, and asks the group to agree.
    fn promise(&mut self, ctx: &mut Context, reply: Reply, terms: Terms, chosen: Vec<Candidate>, now: Time) {
        let deal = self.next_deal;
        self.next_deal += 1;
        let native = terms.renewal == Renewal::Lease;
        let (mut workers, mut offers) = (Vec::new(), Vec::new());
        for Candidate { worker, native, services, generation, address, .. } in chosen {
            let Some(counter) = ctx.counter() else { break };
            let epoch = Epoch { generation, counter };
            let Terms { borrower, name, said, renewal, dialect } = terms.clone();
            let learned = self.order_forms.get(&worker).filter(|_| !native).map(|order| order.form);
            let loan = Lent {
                loan_id: ctx.loan_id(counter),
                native,
                services,
                said,
                borrower,
                name,
                dialect: learned.or(dialect),
                ordered: epoch,
                epoch,
                since: now,
                stage: Stage::Proposed { deal },
                lease: now + ctx.config.lease,
                term: ctx.config.lease,
                renewal,
                here: true,
                record: Record::Asked,
                unsure: false,
                unread: None,
                went: None,
                told: 1,
                remembered: false,
                reason: "the group is asked to agree".to_owned(),
            };
            ctx.out.notice(Notice::Reserve { worker: worker.clone() });
            let entry = loan.entry(&worker, &ctx.own.server_id, ctx.config.lease);
            let proposal = ctx.proposal();
            ctx.out.notice(Notice::Propose { proposal, record: LoanRecord::Lend(entry) });
            let asked = Proposed::Lend { worker: worker.clone(), loan_id: loan.loan_id.clone(), unsure: false };
            self.proposed.insert(proposal, asked);
            self.begin(&worker, loan);
            offers.push(OfferedWorker { worker: worker.clone(), address, terms: None });
            workers.push(worker);
        }
        if workers.is_empty() {
            return self.reject(ctx, reply, &terms.borrower.peer, "refused");
        }
        let until = now + AGREE_WITHIN;
        self.deals.insert(deal, Deal { reply, name: terms.name, workers, offers, until, native });
    }

    /// Answers the borrower if the group has answered about all loans of this deal.
    pub(super) fn deal_moves(&mut self, ctx: &mut Context, deal: u64, now: Time) {
        let Some(entry) = self.deals.get(&deal) else { return };
        let open = |worker| self.lent.get(worker).is_some_and(|loan| loan.record == Record::Asked);
        if !entry.workers.iter().any(open) {
            self.conclude(ctx, deal, now);
        }
    }

    /// Answers the borrower, and then gives the orders.
    pub(super) fn conclude(&mut self, ctx: &mut Context, deal: u64, now: Time) {
        let Some(Deal { reply, name, workers: promised, mut offers, native, .. }) = self.deals.remove(&deal) else {
            return;
        };
        let (lease, until) = (ctx.config.lease, now + ctx.config.match_timeout);
        let mut orders = Vec::new();
        let mut borrower = None;
        for worker in &promised {
            let Some(loan) = self.lent.get_mut(worker) else { continue };
            // The worker has registered again meanwhile and was told a higher epoch.
            let outranked = self.last_orders.get(worker).is_some_and(|last| last.epoch >= loan.epoch);
            if let Some(epoch) = outranked.then(|| ctx.epoch(loan.epoch.generation)).flatten() {
                (loan.ordered, loan.epoch) = (epoch, epoch);
            }
            (loan.stage, loan.since) = (Stage::Moving { until }, now);
            loan.goes_on(ctx, now);
            loan.reason = format!("it was ordered to go to {name}");
            let terms = OfferTerms {
                loan_id: loan.loan_id.clone(),
                epoch: loan.epoch,
                lease,
                agreed: loan.record == Record::Agreed,
            };
            if let Some(offer) = offers.iter_mut().find(|offer| offer.worker == *worker && native) {
                offer.terms = Some(terms);
            }
            orders.push((worker.clone(), loan.order(ctx, lease)));
            borrower = Some(loan.borrower.peer.clone());
            let epoch = loan.epoch;
            self.note_order(worker, epoch, false);
            self.settle(ctx, worker);
        }
        let Some(borrower) = borrower else { return };
        let master = Some(ctx.own.server_id.clone());
        let offered = u32::try_from(offers.len()).unwrap_or(u32::MAX);
        ctx.trace_sent("response_accepted", reply.id.as_ref(), borrower.as_str());
        let answer = LoanAnswer::Accepted { master, offered, workers: offers, dialect: None };
        ctx.out.answer(reply, Body::LoanAnswer(Box::new(answer)));
        let detail = format!("{} lent to {name}", workers(promised.len()));
        ctx.event(EventKind::LoanAccepted, None, Some(&borrower), detail);
        for (worker, order) in orders {
            let loan = &self.lent[&worker];
            let agreed = if loan.record == Record::Agreed { "agreed" } else { "without the group's agreement" };
            let (id, lease) = (&loan.loan_id, span(lease));
            let detail = format!("{worker} goes to {name} on loan {id}, epoch {}, lease {lease}, {agreed}", loan.epoch);
            ctx.event(EventKind::WorkerLent, Some(&worker), Some(&borrower), detail);
            ctx.out.notice(Notice::Order { worker, order });
        }
    }

    /// Cancels a deal. `answer`: the refusal for the borrower. `None`: nobody waits for one.
    pub(super) fn cancel(&mut self, ctx: &mut Context, deal: u64, answer: Option<&'static str>, why: &str, now: Time) {
        let Some(Deal { reply, workers, .. }) = self.deals.remove(&deal) else { return };
        let borrower = workers.first().and_then(|worker| self.lent.get(worker)).map(|loan| loan.borrower.peer.clone());
        for worker in workers {
            ctx.out.notice(Notice::Free { worker: worker.clone() });
            self.end(ctx, &worker, EventKind::LoanEnded, why, now);
        }
        match (answer, borrower) {
            (Some(reason), Some(borrower)) => self.reject(ctx, reply, &borrower, reason),
            _ => ctx.out.push(Effect::Unanswered { reply }),
        }
    }

    /// A reserved worker has left.
    pub(super) fn withdraw(&mut self, ctx: &mut Context, deal: u64, worker: &ServerId, now: Time) {
        let Some(entry) = self.deals.get_mut(&deal) else { return };
        if entry.workers.len() == 1 {
            return self.cancel(
                ctx,
                deal,
                Some("no_workers_available"),
                "the worker left before it got the order",
                now,
            );
        }
        // Free it: it may come back soon.
        ctx.out.notice(Notice::Free { worker: worker.clone() });
        entry.workers.retain(|one| one != worker);
        entry.offers.retain(|offer| offer.worker != *worker);
        self.end(ctx, worker, EventKind::LoanEnded, "it left before it got the order", now);
        self.deal_moves(ctx, deal, now);
    }

    /// A link is gone. A borrower that asked on it would not learn about its workers, so it gets none.
    pub(in crate::core::loans) fn link_closed(&mut self, ctx: &mut Context, link: LinkId, now: Time) {
        if self.releases.get(&link).is_some_and(|pending| !pending.outlives_its_link()) {
            self.releases.remove(&link);
        }
        let of_link = |(deal, entry): (&u64, &Deal)| (entry.reply.link == link).then_some(*deal);
        let gone: Vec<u64> = self.deals.iter().filter_map(of_link).collect();
        for deal in gone {
            self.cancel(ctx, deal, None, "the borrower disconnected before it was answered", now);
        }
    }

    fn reject(&self, ctx: &mut Context, reply: Reply, borrower: &ServerId, reason: &'static str) {
        ctx.trace_sent("response_rejected", reply.id.as_ref(), borrower.as_str());
        let answer = LoanAnswer::Rejected { master: Some(ctx.own.server_id.clone()), reason: reason.to_owned() };
        ctx.out.answer(reply, Body::LoanAnswer(Box::new(answer)));
    }
}

/// The borrower, and how the loan is to be handled.
#[derive(Clone, Debug)]
struct Terms {
    borrower: Party,
    name: String,
    said: Option<ServerId>,
    renewal: Renewal,
    dialect: Option<LoanForm>,
}

impl Renewal {
    /// How long the loan lasts after each renewal or heartbeat.
    pub(super) fn term(self, ctx: &Context) -> Duration {
        match self {
            Renewal::Lease => ctx.config.lease,
            Renewal::Heartbeats => ctx.config.lease.max(super::HEARD_WITHIN),
            Renewal::Unheard => ctx.config.lease.max(UNHEARD_FOR),
        }
    }
}

impl Lent {
    /// The order to go to the borrower.
    pub(super) fn order(&self, ctx: &Context, lease: Duration) -> WorkerMove {
        let native = self.native.then(|| NativeMove {
            owner: ctx.own.server_id.clone(),
            epoch: self.ordered,
            loan_id: Some(self.loan_id.clone()),
            lease: Some(lease),
            stay: (self.renewal != Renewal::Lease).then(|| longest_stay(ctx.config.lease)),
            grace: None,
        });
        WorkerMove {
            kind: MoveKind::Redirect,
            target: self.borrower.address.clone(),
            target_id: self.said.clone(),
            target_name: Some(self.name.clone()),
            native,
            dialect: self.dialect,
            // A native borrower knows who will come. One that speaks protocol 2025/2 learns it from the worker's first
            // ALIVE.
            registers: self.renewal != Renewal::Lease && self.dialect.is_none_or(LoanForm::is_envelope),
        }
    }
}

/// The borrower's name, for display.
fn name_of(request: &LoanRequest, known: Option<&str>, peer: &ServerId) -> String {
    let name = known.or(request.name.as_deref()).filter(|name| !name.trim().is_empty());
    quote(name.unwrap_or(peer.as_str()), MAX_NAME_BYTES)
}
