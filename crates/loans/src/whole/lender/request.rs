//! Handles an incoming loan request: decides on it, seeks the group's agreement, answers the borrower, and then tells
//! the workers to move.
//!
//! A *grant* is an accepted request, with one loan for each of its workers. A worker's *epoch* is a version number that
//! rises as the worker is moved between masters, so that stale messages can be recognised.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Epoch, EventKind, LoanAnswer, LoanForm, LoanRequest, MAX_NAME_BYTES, MoveKind, NativeMove, OfferTerms,
    OfferedWorker, ServerId, WorkerMove, quote,
};

use super::decide::{DecisionInputs, LendDecision, LendRefusal, decide, needed_services};
use super::fairness::CompetingBorrower;
use super::{LedgerStatus, LendStage, OutgoingLoan, RenewalMode};
use crate::whole::address::borrower_address;
use crate::whole::context::{LoanContext, format_seconds, format_workers, id_from_address};
use crate::whole::deadlines::keys_where;
use crate::whole::{
    AGREEMENT_TIMEOUT, IncomingLoanRequest, LendCandidate, LoanEffect, LoanNotice, LoanParty, UNMONITORED_LOAN_LIMIT,
    WorkerLoans, third_party_loan_limit,
};

/// The minimum interval between events for identical refusals to the same master.
const REFUSAL_EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// A granted loan request that is waiting for the group's agreement.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingGrant {
    pub(super) reply: Reply,
    /// The borrower's name, for display.
    pub(super) name: String,
    /// The reserved workers (at least one), as they will appear in the answer.
    pub(super) offers: Vec<OfferedWorker>,
    /// When the borrower is answered, whether or not the group has agreed.
    pub(super) until: Time,
    /// Whether the borrower is native, and so gets the terms of the loans.
    native: bool,
}

impl WorkerLoans {
    /// Handles a request for workers.
    pub fn on_loan_request(&mut self, incoming: IncomingLoanRequest, now: Time) {
        self.answer_request(incoming, true, now);
    }

    /// Refuses a request because the borrower listens only on a loopback address, where no idle worker can reach it.
    pub fn refuse_unreachable(&mut self, incoming: IncomingLoanRequest, now: Time) {
        self.answer_request(incoming, false, now);
    }

    fn answer_request(&mut self, incoming: IncomingLoanRequest, is_reachable: bool, now: Time) {
        let IncomingLoanRequest { reply, from, request, known, trusted, mut candidates } = incoming;
        let target = borrower_address(&request, from, known.as_ref(), &trusted, self.ctx.own.address.port);
        // Identify an unknown borrower by its address, because anybody can claim a name.
        let known_id = known.as_ref().map(|peer| peer.peer.clone());
        // A third-party master may use a different id from the one that this node knows it by. Lent workers are told
        // the id that the master itself uses.
        let is_third_party = known.as_ref().is_some_and(|peer| !peer.native);
        let claimed_id = request.master.clone().filter(|_| is_third_party).or_else(|| known_id.clone());
        let claimed_id = claimed_id.or_else(|| request.master.clone());
        let by_address =
            || target.as_ref().map(id_from_address).or_else(|| ServerId::new(from.to_canonical().to_string()));
        let Some(peer) = known_id.or_else(by_address) else {
            return self.ctx.out.push(LoanEffect::Unanswered { reply });
        };
        let name = borrower_name(
            &request,
            known.as_ref().map(|peer| peer.name.as_str()),
            claimed_id.as_ref().unwrap_or(&peer),
        );
        self.ctx.trace_received("request_help", reply.id.as_ref(), peer.as_str());

        candidates.retain(|one| !self.lender.lent.contains_key(&one.worker));
        let competitors = self.lender.competitors(&peer, now);
        let own = &self.ctx.own;
        let inputs = DecisionInputs {
            is_self: claimed_id.as_ref() == Some(&own.server_id) || target.as_ref() == Some(&own.address),
            member: known.as_ref().is_some_and(|peer| peer.member),
            reachable: target.is_some(),
            ..self.decision_inputs(&peer, &name, competitors, now)
        };
        let verdict = if is_reachable {
            decide(&inputs, &request, candidates)
        } else {
            let why = format!("workers cannot reach {name}; start that master with --host 0.0.0.0");
            LendDecision::Refuse { reason: LendRefusal::Refused, policy: false, why }
        };
        match verdict {
            LendDecision::Refuse { reason, policy, why } => {
                let cooling = inputs.cooldown_left.is_some();
                if policy {
                    self.start_cooldown(&peer, now);
                }
                let text = format!("{name} asked for {}: {reason}, {why}", format_workers(request.needed as usize));
                // Rate-limit identical events for repeated requests.
                let same = |(last, at): &(String, Time)| *last == text && now.since(*at) < REFUSAL_EVENT_INTERVAL;
                if !cooling && !self.lender.last_published_refusal.as_ref().is_some_and(same) {
                    self.lender.last_published_refusal = Some((text.clone(), now));
                    let detail = Facts::lent_to(&name).because(&why).with_text(text.clone());
                    self.ctx.event(EventKind::LoanRefused, None, Some(&peer), detail);
                }
                self.ctx.record_repeatable(peer.as_str(), text.clone());
                self.lender.last_request = Some((text, now));
                // Third-party programs match the reason exactly against the course's refusal codes, so only native
                // masters get the details.
                let is_native =
                    request.native.is_some() && (!is_reachable || known.as_ref().is_some_and(|peer| peer.native));
                self.reject(reply, &peer, &if is_native { format!("{reason}: {why}") } else { reason.to_string() });
                if reason == LendRefusal::NoWorkers {
                    self.record_waiting(&peer, &name, request.needed, needed_services(&request), now);
                }
            }
            LendDecision::Lend { chosen, why } => {
                let text = format!("{name} asked for workers: {why}");
                self.ctx.record_decision(peer.as_str(), text.clone());
                self.lender.last_request = Some((text, now));
                self.lender.waiting_borrowers.remove(&peer);
                let borrower = LoanParty { peer, address: target };
                let renewal = match (&request.native, &known) {
                    (Some(_), Some(peer)) if peer.native => RenewalMode::Lease,
                    (_, Some(_)) => RenewalMode::Heartbeats,
                    (_, None) => RenewalMode::Unmonitored,
                };
                let terms = NewLoanTerms { borrower, name, claimed_id, renewal, dialect: request.dialect };
                self.reserve_workers(reply, from, terms, chosen, now);
            }
        }
    }

    /// The decision inputs for a borrower, assuming that it is outside the group and that its address is known.
    pub(super) fn decision_inputs<'a>(
        &'a self,
        peer: &ServerId,
        name: &'a str,
        competitors: Vec<CompetingBorrower>,
        now: Time,
    ) -> DecisionInputs<'a> {
        let (loan_capacity, full_reason) = self.lender.loan_capacity(&self.ctx);
        DecisionInputs {
            config: &self.ctx.config,
            borrower: name,
            is_self: *peer == self.ctx.own.server_id,
            member: false,
            reachable: true,
            saturated: self.borrower.load.saturated,
            borrowed: self.borrowed_counts(),
            already_lent: self.lender.lent_to(peer),
            competitors,
            cooldown_left: self.lender.cooldown_left(peer, now),
            loan_capacity,
            full_reason,
        }
    }

    /// Reserves workers, and asks the group to agree.
    fn reserve_workers(
        &mut self,
        reply: Reply,
        from: IpAddr,
        terms: NewLoanTerms,
        chosen: Vec<LendCandidate>,
        now: Time,
    ) {
        let grant = self.lender.next_grant_id;
        self.lender.next_grant_id += 1;
        let native = terms.renewal == RenewalMode::Lease;
        let mut offers = Vec::new();
        for LendCandidate { worker, native, services, generation, address, .. } in chosen {
            let Some(counter) = self.ctx.next_counter() else { break };
            let epoch = Epoch { generation, counter };
            let learned = self.lender.move_formats.get(&worker).filter(|_| !native).map(|order| order.form);
            let loan = terms.clone().loan(&self.ctx, epoch, LendStage::Proposed { grant }, now);
            let requester_ip = Some(from.to_canonical());
            let loan = OutgoingLoan { native, services, requester_ip, dialect: learned.or(terms.dialect), ..loan };
            self.ctx.out.notice(LoanNotice::Reserve { worker: worker.clone() });
            self.lender.insert_loan(&worker, loan);
            self.propose_lend(&worker);
            offers.push(OfferedWorker { worker, address, terms: None });
        }
        if offers.is_empty() {
            return self.reject(reply, &terms.borrower.peer, "refused");
        }
        let until = now + AGREEMENT_TIMEOUT;
        self.lender.pending_grants.insert(grant, PendingGrant { reply, name: terms.name, offers, until, native });
    }

    /// Answers the borrower if the group has decided on all loans of this grant.
    pub(super) fn complete_grant_if_decided(&mut self, grant: u64, now: Time) {
        let Some(entry) = self.lender.pending_grants.get(&grant) else { return };
        let open =
            |worker| self.lender.lent.get(worker).is_some_and(|loan| loan.ledger_status == LedgerStatus::Pending);
        if !entry.offers.iter().any(|offer| open(&offer.worker)) {
            self.complete_grant(grant, now);
        }
    }

    /// Answers the borrower, and then tells the workers to move.
    pub(super) fn complete_grant(&mut self, grant: u64, now: Time) {
        let Some(PendingGrant { reply, name, mut offers, native, .. }) = self.lender.pending_grants.remove(&grant)
        else {
            return;
        };
        let lease = self.ctx.config.lease;
        let until = now + self.ctx.config.match_timeout;
        let mut orders = Vec::new();
        let mut borrower = None;
        for offer in &mut offers {
            let worker = &offer.worker;
            let Some(loan) = self.lender.lent.get_mut(worker) else { continue };
            // The worker may have re-registered meanwhile and been given a higher epoch.
            let is_superseded = self.lender.last_moves.get(worker).is_some_and(|last| last.epoch >= loan.epoch);
            if let Some(epoch) = is_superseded.then(|| self.ctx.next_epoch(loan.epoch.generation)).flatten() {
                loan.move_epoch = epoch;
                loan.epoch = epoch;
            }
            loan.stage = LendStage::Moving { until };
            loan.since = now;
            loan.extend_lease(&self.ctx, now);
            loan.reason = format!("the worker was told to move to {name}");
            let epoch = loan.epoch;
            let agreed = loan.ledger_status == LedgerStatus::Agreed;
            offer.terms = native.then(|| OfferTerms { loan_id: loan.loan_id.clone(), epoch, lease, agreed });
            orders.push((worker.clone(), loan.move_command(&self.ctx, lease)));
            borrower = Some(loan.borrower.peer.clone());
            self.lender.record_move(worker, epoch, false);
            self.lender.update_deadline(worker);
        }
        let Some(borrower) = borrower else { return };
        let master = Some(self.ctx.own.server_id.clone());
        let offered = u32::try_from(offers.len()).unwrap_or(u32::MAX);
        self.ctx.trace_sent("response_accepted", reply.id.as_ref(), borrower.as_str());
        let answer = LoanAnswer::Accepted { master, offered, workers: offers, dialect: None };
        self.ctx.out.answer(reply, Body::LoanAnswer(Box::new(answer)));
        let detail = format!("{} lent to {name}", format_workers(offered as usize));
        let detail = Facts::lent_to(&name).with_text(detail);
        self.ctx.event(EventKind::LoanAccepted, None, Some(&borrower), detail);
        for (worker, order) in orders {
            let loan = &self.lender.lent[&worker];
            let agreed = if loan.ledger_status == LedgerStatus::Agreed {
                "approved by the group"
            } else {
                "without the group's agreement"
            };
            let id = &loan.loan_id;
            let lease = format_seconds(lease);
            let detail = format!("{worker} goes to {name} on loan {id}, epoch {}, lease {lease}, {agreed}", loan.epoch);
            let detail = Facts::lent_to(&name).with_text(detail);
            self.ctx.loan_event(EventKind::WorkerLent, &worker, id, detail);
            self.ctx.out.notice(LoanNotice::MoveWorker { worker, order });
        }
    }

    /// Cancels a pending grant. `answer` is the refusal to send, or `None` if the borrower is no longer waiting.
    pub(super) fn cancel_grant(&mut self, grant: u64, answer: Option<&'static str>, why: &str, now: Time) {
        let Some(PendingGrant { reply, offers, .. }) = self.lender.pending_grants.remove(&grant) else { return };
        let borrower =
            offers.first().and_then(|offer| Some(self.lender.lent.get(&offer.worker)?.borrower.peer.clone()));
        for OfferedWorker { worker, .. } in offers {
            self.ctx.out.notice(LoanNotice::Unreserve { worker: worker.clone() });
            self.end_loan(&worker, EventKind::LoanEnded, why, now);
        }
        match (answer, borrower) {
            (Some(reason), Some(borrower)) => self.reject(reply, &borrower, reason),
            _ => self.ctx.out.push(LoanEffect::Unanswered { reply }),
        }
    }

    /// Removes a reserved worker that has left from its pending grant.
    pub(super) fn remove_from_grant(&mut self, grant: u64, worker: &ServerId, now: Time) {
        let Some(entry) = self.lender.pending_grants.get_mut(&grant) else { return };
        if entry.offers.len() == 1 {
            return self.cancel_grant(
                grant,
                Some("no_workers_available"),
                "the worker left before it was told to move",
                now,
            );
        }
        // Cancel the reservation, so that the worker gets jobs again if it reconnects.
        self.ctx.out.notice(LoanNotice::Unreserve { worker: worker.clone() });
        entry.offers.retain(|offer| offer.worker != *worker);
        self.end_loan(worker, EventKind::LoanEnded, "the worker left before it was told to move", now);
        self.complete_grant_if_decided(grant, now);
    }

    /// Handles a closed link by cancelling the requests that were waiting for a response on it.
    pub fn on_link_closed(&mut self, link: LinkId, now: Time) {
        // `RELEASE_COMPLETED` can be sent on another link only if the borrower gave its id.
        if self.lender.releases.get(&link).is_some_and(|pending| pending.to.is_none()) {
            self.lender.releases.remove(&link);
        }
        for grant in keys_where(&self.lender.pending_grants, |grant| grant.reply.link == link) {
            self.cancel_grant(grant, None, "the borrower disconnected before this master answered its request", now);
        }
    }

    fn reject(&mut self, reply: Reply, borrower: &ServerId, reason: &str) {
        self.ctx.trace_sent("response_rejected", reply.id.as_ref(), borrower.as_str());
        let answer = LoanAnswer::Rejected { master: Some(self.ctx.own.server_id.clone()), reason: reason.to_owned() };
        self.ctx.out.answer(reply, Body::LoanAnswer(Box::new(answer)));
    }
}

/// The borrower and the terms of a loan that is about to be created.
#[derive(Clone, Debug)]
pub(super) struct NewLoanTerms {
    pub(super) borrower: LoanParty,
    pub(super) name: String,
    pub(super) claimed_id: Option<ServerId>,
    pub(super) renewal: RenewalMode,
    pub(super) dialect: Option<LoanForm>,
}

impl NewLoanTerms {
    /// Creates a loan with these terms. The worker defaults to a third-party one without services.
    pub(super) fn loan(self, ctx: &LoanContext, epoch: Epoch, stage: LendStage, now: Time) -> OutgoingLoan {
        let NewLoanTerms { borrower, name, claimed_id, renewal, dialect } = self;
        OutgoingLoan {
            loan_id: ctx.loan_id(epoch.counter),
            native: false,
            services: Vec::new(),
            claimed_id,
            borrower,
            requester_ip: None,
            name,
            dialect,
            move_epoch: epoch,
            epoch,
            since: now,
            stage,
            lease_end: now + ctx.config.lease,
            lease_duration: ctx.config.lease,
            renewal,
            is_at_home: true,
            ledger_status: LedgerStatus::Pending,
            maybe_recorded: false,
            unconfirmed_since: None,
            left_at: None,
            moves_sent: 1,
            restored: false,
            reason: "waiting for the group to approve the loan".to_owned(),
        }
    }
}

impl RenewalMode {
    /// How long the loan lasts after each renewal or heartbeat.
    pub(super) fn lease_duration(self, ctx: &LoanContext) -> Duration {
        match self {
            RenewalMode::Lease => ctx.config.lease,
            RenewalMode::Heartbeats => ctx.config.lease.max(super::MIN_HEARTBEAT_LEASE),
            RenewalMode::Unmonitored => ctx.config.lease.max(UNMONITORED_LOAN_LIMIT),
        }
    }
}

impl OutgoingLoan {
    /// Builds the command that moves the worker to the borrower.
    pub(super) fn move_command(&self, ctx: &LoanContext, lease: Duration) -> WorkerMove {
        let native = self.native.then(|| NativeMove {
            owner: ctx.own.server_id.clone(),
            epoch: self.move_epoch,
            loan_id: Some(self.loan_id.clone()),
            lease: Some(lease),
            stay: (self.renewal != RenewalMode::Lease).then(|| third_party_loan_limit(ctx.config.lease)),
            grace: None,
        });
        WorkerMove {
            kind: MoveKind::Redirect,
            target: self.borrower.address.clone(),
            target_id: self.claimed_id.clone(),
            target_name: Some(self.name.clone()),
            native,
            dialect: self.dialect,
            // Only a third-party borrower with the 2026/1 message format needs the worker to register. A native
            // borrower already knows which worker is coming, and one that uses protocol 2025/2 finds out from the
            // worker's first ALIVE.
            registers: self.renewal != RenewalMode::Lease && self.dialect.is_none_or(LoanForm::is_envelope),
        }
    }
}

/// The borrower's name, for display.
fn borrower_name(request: &LoanRequest, known: Option<&str>, peer: &ServerId) -> String {
    let name = known.or(request.name.as_deref()).filter(|name| !name.trim().is_empty());
    quote(name.unwrap_or(peer.as_str()), MAX_NAME_BYTES)
}
