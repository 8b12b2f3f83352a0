//! Handles a request for workers: the decision, the agreement of the group, the answer to the borrower, and then the
//! orders to the workers.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, EventKind, LoanAnswer, LoanForm, LoanRequest, MAX_NAME_BYTES, MoveKind, NativeMove, OfferTerms,
    OfferedWorker, ServerId, WorkerMove, quote,
};

use super::decide::{Facts, Verdict, decide, needed_services};
use super::fairness::Rival;
use super::{Lent, Record, Renewal, Stage};
use crate::whole::address::of_borrower;
use crate::whole::agenda::keys_where;
use crate::whole::context::{Context, named_by, span, workers};
use crate::whole::{AGREE_WITHIN, Asked, Candidate, Effect, Loans, Notice, Party, UNHEARD_FOR, longest_stay};

/// The same refusal to the same master is published at most once in this time.
const QUIET: Duration = Duration::from_secs(1);

/// A request that waits for the agreement of the group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Deal {
    pub(super) reply: Reply,
    /// The borrower's name, for display.
    pub(super) name: String,
    /// The reserved workers, at least one, as the borrower will be told them.
    pub(super) offers: Vec<OfferedWorker>,
    /// When the borrower is answered, whether or not the group has agreed.
    pub(super) until: Time,
    /// The borrower is native, so it is told the terms of the loans.
    native: bool,
}

impl Loans {
    /// Handles a request for workers.
    pub fn asked(&mut self, asked: Asked, now: Time) {
        self.answer_request(asked, true, now);
    }

    /// Refuses the request of a borrower that listens only on a loopback address which no idle worker can reach.
    pub fn refuse_unreachable(&mut self, asked: Asked, now: Time) {
        self.answer_request(asked, false, now);
    }

    fn answer_request(&mut self, asked: Asked, is_in_reach: bool, now: Time) {
        let Asked { reply, from, request, known, trusted, mut candidates } = asked;
        let target = of_borrower(&request, from, known.as_ref(), &trusted, self.ctx.own.address.port);
        // Identify an unknown borrower by its address, because anybody can claim a name.
        let known_id = known.as_ref().map(|peer| peer.peer.clone());
        // A stranger may call itself by another id than the one that is known here. Its workers are told the id that it
        // uses.
        let stranger = known.as_ref().is_some_and(|peer| !peer.native);
        let said = request.master.clone().filter(|_| stranger).or_else(|| known_id.clone());
        let said = said.or_else(|| request.master.clone());
        let by_address = || target.as_ref().map(named_by).or_else(|| ServerId::new(from.to_canonical().to_string()));
        let Some(peer) = known_id.or_else(by_address) else { return self.ctx.out.push(Effect::Unanswered { reply }) };
        let name = name_of(&request, known.as_ref().map(|peer| peer.name.as_str()), said.as_ref().unwrap_or(&peer));
        self.ctx.trace_received("request_help", reply.id.as_ref(), peer.as_str());

        candidates.retain(|one| !self.owner.lent.contains_key(&one.worker));
        let rivals = self.owner.rivals(&peer, now);
        let own = &self.ctx.own;
        let facts = Facts {
            itself: said.as_ref() == Some(&own.server_id) || target.as_ref() == Some(&own.address),
            member: known.as_ref().is_some_and(|peer| peer.member),
            reachable: target.is_some(),
            ..self.facts(&peer, &name, rivals, now)
        };
        let verdict = if is_in_reach {
            decide(&facts, &request, candidates)
        } else {
            let why = format!("workers cannot reach {name}, which needs --host 0.0.0.0");
            Verdict::Refuse { reason: "refused", policy: false, why }
        };
        match verdict {
            Verdict::Refuse { reason, policy, why } => {
                let cooling = facts.cooling.is_some();
                if policy {
                    self.cool(&peer, now);
                }
                let text = format!("{name} asked for {}: {reason}, {why}", workers(request.needed as usize));
                // Publish no identical event for each repeated request.
                let same = |(last, at): &(String, Time)| *last == text && now.since(*at) < QUIET;
                if !cooling && !self.owner.last_told.as_ref().is_some_and(same) {
                    self.owner.last_told = Some((text.clone(), now));
                    self.ctx.event(EventKind::LoanRefused, None, Some(&peer), text.clone());
                }
                self.ctx.record_repeatable(peer.as_str(), text.clone());
                self.owner.last_asked = Some((text, now));
                // Other programs compare the reason with the words of the course.
                let is_native =
                    request.native.is_some() && (!is_in_reach || known.as_ref().is_some_and(|peer| peer.native));
                self.reject(reply, &peer, &if is_native { format!("{reason}: {why}") } else { reason.to_owned() });
                if reason == "no_workers_available" {
                    self.note_waiting(&peer, &name, request.needed, needed_services(&request), now);
                }
            }
            Verdict::Lend { chosen, why } => {
                let text = format!("{name} asked for workers: {why}");
                self.ctx.record_decision(peer.as_str(), text.clone());
                self.owner.last_asked = Some((text, now));
                self.owner.waiting_borrowers.remove(&peer);
                let borrower = Party { peer, address: target };
                let renewal = match (&request.native, &known) {
                    (Some(_), Some(peer)) if peer.native => Renewal::Lease,
                    (_, Some(_)) => Renewal::Heartbeats,
                    (_, None) => Renewal::Unheard,
                };
                let terms = Terms { borrower, name, said, renewal, dialect: request.dialect };
                self.promise(reply, from, terms, chosen, now);
            }
        }
    }

    /// The facts about a borrower outside the group whose address is known.
    pub(super) fn facts<'a>(&'a self, peer: &ServerId, name: &'a str, rivals: Vec<Rival>, now: Time) -> Facts<'a> {
        let (room, full) = self.owner.room(&self.ctx);
        Facts {
            config: &self.ctx.config,
            borrower: name,
            itself: *peer == self.ctx.own.server_id,
            member: false,
            reachable: true,
            saturated: self.borrower.load.saturated,
            borrows: self.rests_on(),
            has: self.owner.lent_to(peer),
            rivals,
            cooling: self.owner.cooling(peer, now),
            room,
            full,
        }
    }

    /// Reserves workers, and asks the group to agree.
    fn promise(&mut self, reply: Reply, from: IpAddr, terms: Terms, chosen: Vec<Candidate>, now: Time) {
        let deal = self.owner.next_deal;
        self.owner.next_deal += 1;
        let native = terms.renewal == Renewal::Lease;
        let mut offers = Vec::new();
        for Candidate { worker, native, services, generation, address, .. } in chosen {
            let Some(counter) = self.ctx.counter() else { break };
            let epoch = Epoch { generation, counter };
            let learned = self.owner.order_forms.get(&worker).filter(|_| !native).map(|order| order.form);
            let loan = terms.clone().loan(&self.ctx, epoch, Stage::Proposed { deal }, now);
            let asked_from = Some(from.to_canonical());
            let loan = Lent { native, services, asked_from, dialect: learned.or(terms.dialect), ..loan };
            self.ctx.out.notice(Notice::Reserve { worker: worker.clone() });
            self.owner.begin(&worker, loan);
            self.record_lend(&worker);
            offers.push(OfferedWorker { worker, address, terms: None });
        }
        if offers.is_empty() {
            return self.reject(reply, &terms.borrower.peer, "refused");
        }
        let until = now + AGREE_WITHIN;
        self.owner.deals.insert(deal, Deal { reply, name: terms.name, offers, until, native });
    }

    /// Answers the borrower if the group has answered about all loans of this deal.
    pub(super) fn deal_moves(&mut self, deal: u64, now: Time) {
        let Some(entry) = self.owner.deals.get(&deal) else { return };
        let open = |worker| self.owner.lent.get(worker).is_some_and(|loan| loan.record == Record::Asked);
        if !entry.offers.iter().any(|offer| open(&offer.worker)) {
            self.conclude(deal, now);
        }
    }

    /// Answers the borrower, and then gives the orders.
    pub(super) fn conclude(&mut self, deal: u64, now: Time) {
        let Some(Deal { reply, name, mut offers, native, .. }) = self.owner.deals.remove(&deal) else { return };
        let lease = self.ctx.config.lease;
        let until = now + self.ctx.config.match_timeout;
        let mut orders = Vec::new();
        let mut borrower = None;
        for offer in &mut offers {
            let worker = &offer.worker;
            let Some(loan) = self.owner.lent.get_mut(worker) else { continue };
            // The worker has registered again meanwhile and was told a higher epoch.
            let outranked = self.owner.last_orders.get(worker).is_some_and(|last| last.epoch >= loan.epoch);
            if let Some(epoch) = outranked.then(|| self.ctx.epoch(loan.epoch.generation)).flatten() {
                loan.ordered = epoch;
                loan.epoch = epoch;
            }
            loan.stage = Stage::Moving { until };
            loan.since = now;
            loan.goes_on(&self.ctx, now);
            loan.reason = format!("it was ordered to go to {name}");
            let epoch = loan.epoch;
            let agreed = loan.record == Record::Agreed;
            offer.terms = native.then(|| OfferTerms { loan_id: loan.loan_id.clone(), epoch, lease, agreed });
            orders.push((worker.clone(), loan.order(&self.ctx, lease)));
            borrower = Some(loan.borrower.peer.clone());
            self.owner.note_order(worker, epoch, false);
            self.owner.settle(worker);
        }
        let Some(borrower) = borrower else { return };
        let master = Some(self.ctx.own.server_id.clone());
        let offered = u32::try_from(offers.len()).unwrap_or(u32::MAX);
        self.ctx.trace_sent("response_accepted", reply.id.as_ref(), borrower.as_str());
        let answer = LoanAnswer::Accepted { master, offered, workers: offers, dialect: None };
        self.ctx.out.answer(reply, Body::LoanAnswer(Box::new(answer)));
        let detail = format!("{} lent to {name}", workers(offered as usize));
        self.ctx.event(EventKind::LoanAccepted, None, Some(&borrower), detail);
        for (worker, order) in orders {
            let loan = &self.owner.lent[&worker];
            let agreed = if loan.record == Record::Agreed { "agreed" } else { "without the group's agreement" };
            let id = &loan.loan_id;
            let lease = span(lease);
            let detail = format!("{worker} goes to {name} on loan {id}, epoch {}, lease {lease}, {agreed}", loan.epoch);
            self.ctx.loan_event(EventKind::WorkerLent, &worker, id, detail);
            self.ctx.out.notice(Notice::Order { worker, order });
        }
    }

    /// Cancels a deal. `answer`: the refusal for the borrower. `None`: nobody waits for one.
    pub(super) fn cancel(&mut self, deal: u64, answer: Option<&'static str>, why: &str, now: Time) {
        let Some(Deal { reply, offers, .. }) = self.owner.deals.remove(&deal) else { return };
        let borrower = offers.first().and_then(|offer| Some(self.owner.lent.get(&offer.worker)?.borrower.peer.clone()));
        for OfferedWorker { worker, .. } in offers {
            self.ctx.out.notice(Notice::Free { worker: worker.clone() });
            self.end(&worker, EventKind::LoanEnded, why, now);
        }
        match (answer, borrower) {
            (Some(reason), Some(borrower)) => self.reject(reply, &borrower, reason),
            _ => self.ctx.out.push(Effect::Unanswered { reply }),
        }
    }

    /// A reserved worker has left.
    pub(super) fn withdraw(&mut self, deal: u64, worker: &ServerId, now: Time) {
        let Some(entry) = self.owner.deals.get_mut(&deal) else { return };
        if entry.offers.len() == 1 {
            return self.cancel(deal, Some("no_workers_available"), "the worker left before it got the order", now);
        }
        // Free it: it may come back soon.
        self.ctx.out.notice(Notice::Free { worker: worker.clone() });
        entry.offers.retain(|offer| offer.worker != *worker);
        self.end(worker, EventKind::LoanEnded, "it left before it got the order", now);
        self.deal_moves(deal, now);
    }

    /// Reports that a link is gone, so nobody waits for an answer on it.
    pub fn link_closed(&mut self, link: LinkId, now: Time) {
        // The return of workers can be reported on another link only to a borrower that has named itself.
        if self.owner.releases.get(&link).is_some_and(|pending| pending.to.is_none()) {
            self.owner.releases.remove(&link);
        }
        for deal in keys_where(&self.owner.deals, |deal| deal.reply.link == link) {
            self.cancel(deal, None, "the borrower disconnected before it was answered", now);
        }
    }

    fn reject(&mut self, reply: Reply, borrower: &ServerId, reason: &str) {
        self.ctx.trace_sent("response_rejected", reply.id.as_ref(), borrower.as_str());
        let answer = LoanAnswer::Rejected { master: Some(self.ctx.own.server_id.clone()), reason: reason.to_owned() };
        self.ctx.out.answer(reply, Body::LoanAnswer(Box::new(answer)));
    }
}

/// The borrower, and how the loan is to be handled.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    pub(super) borrower: Party,
    pub(super) name: String,
    pub(super) said: Option<ServerId>,
    pub(super) renewal: Renewal,
    pub(super) dialect: Option<LoanForm>,
}

impl Terms {
    /// A new loan of a foreign worker without services.
    pub(super) fn loan(self, ctx: &Context, epoch: Epoch, stage: Stage, now: Time) -> Lent {
        let Terms { borrower, name, said, renewal, dialect } = self;
        Lent {
            loan_id: ctx.loan_id(epoch.counter),
            native: false,
            services: Vec::new(),
            said,
            borrower,
            asked_from: None,
            name,
            dialect,
            ordered: epoch,
            epoch,
            since: now,
            stage,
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
        }
    }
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
