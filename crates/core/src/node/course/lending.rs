//! Lends workers when the borrower or the worker speaks the course protocol (generation 2026/2).
//!
//! ```text
//!   request_help ──> offered ── confirm_loan ──> committed ── the worker is home ──> closed: notify_worker_returned
//!                       ├ cancel_loan ──> cancelled
//!                       └ 15 s ─────────> expired
//! ```
//!
//! A native borrower sends no confirmation, so its loans start as committed. A native worker still has a lease, so its
//! loan also closes when the lease expires.

use std::time::Duration;

use mutirao_loans::course::{CourseNotice, CourseRequestPurpose, CourseRequester};
use mutirao_loans::whole as loans;
use mutirao_loans::whole::{LendRefusal, WorkerOffer};
use mutirao_state_machine::course_state::{CourseLoanRecord, WorkerEpoch};
use mutirao_state_machine::{Effect, LinkId, Output};
use mutirao_wire::course::{Loan, LoanState, Master, Party, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Host, ServerId, WorkerMove};
use uuid::Uuid;

use super::sum_range;
use crate::node::subjects::DialectHandler;

/// How long an offer waits for its confirmation.
const RESERVATION_MS: u64 = 15_000;

impl DialectHandler<'_> {
    /// Whether this node may connect, or send a worker, to an address received on this link. It must be on the sender's
    /// machine or on that of a known master.
    pub(super) fn may_connect(&self, address: &Address, link: LinkId) -> bool {
        let from = self.outbox.links.get(link).map(|link| link.remote.ip().to_canonical());
        let is_sender =
            from.is_some_and(|ip| address.host == Host::Ip(ip) || (ip.is_loopback() && address.is_loopback()));
        // A loopback address is never valid when it comes from another machine.
        let is_known = !address.is_loopback() && self.registry.rows().any(|row| row.address.host == address.host);
        is_sender || is_known
    }

    /// Handles `request_help`.
    pub(super) fn offer_worker(&mut self, requester: &CourseRequester, target: Master, now: Time) -> Payload {
        let link = requester.reply.link;
        let address = target.address();
        if target.party.node_id != requester.party.node_id {
            return Payload::error("identity_conflict", "requester_master must be the master that sent the message");
        } else if !self.may_connect(&address, link) {
            let from =
                self.outbox.links.get(link).map(|link| link.remote.ip().to_canonical().to_string()).unwrap_or_default();
            let detail = format!(
                "requester_master has the host {}, but connects from {from}; put that address in requester_master",
                target.host
            );
            return Payload::error("identity_conflict", &detail);
        }
        if let Some(known) = self.course.settings.master_named(&target.party.node_label).cloned() {
            self.warn_of_mismatch(&target, &known, now);
        }
        let candidates = self.farm.lending_candidates(&self.outbox.links).collect();
        let is_busy = self.queue.pending() >= self.load.config().release.max(1);
        let loans = self.loans.as_mut().filter(|_| CourseLoanRecord::has_capacity(&self.course.state().lent));
        let borrower = (&target.party.server_id(), target.party.node_label.as_str());
        let worker = match loans
            .ok_or(LendRefusal::Refused)
            .and_then(|it| it.choose_worker(borrower, sum_range(), candidates, is_busy, now))
        {
            Ok(worker) => worker,
            Err(reason) => return Payload::Rejected { reason: reason.to_string() },
        };
        let record = self.record_lent(&worker, &self.directory().address_on(link), target, LoanState::Offered);
        self.hold_offer(&record, now);
        Payload::Offer { loan: Box::new(record.loan), reservation_timeout_ms: RESERVATION_MS }
    }

    fn record_lent(
        &mut self,
        id: &ServerId,
        own: &Address,
        target_master: Master,
        state: LoanState,
    ) -> CourseLoanRecord {
        let home_master = self.own_master(own);
        let session = self.course.link_of(id).map(|link| &self.course.sessions[&link]);
        let stored = self.course.state();
        let native = session.is_none().then(|| id.to_string());
        let worker = session.map(|session| session.party.clone()).unwrap_or_else(|| {
            let party = |choice| self.course.settings.worker(&home_master.party, id, self.farm.name_of(id), choice);
            let is_free = |it: &Party| {
                stored.workers.iter().all(|entry| entry.party.node_label != it.node_label || entry.party == *it)
            };
            (0..=u8::MAX).map(party).find(is_free).unwrap_or_else(|| party(0))
        });
        let epoch = session.map_or_else(|| stored.epoch_of(&worker), |session| session.epoch);
        let loan_id = self.course.stamper.id();
        let since_ms = self.course.stamper.unix_ms(self.own.now);
        let stored = self.course.edit();
        stored.offers += 1;
        stored.set_epoch(WorkerEpoch { party: worker.clone(), epoch, is_native: native.is_some() });
        let loan_label = format!("{}_loan_{:06}", home_master.party, stored.offers);
        let loan =
            Loan { loan_id, loan_label, worker, home_master, target_master, assignment_epoch: epoch.saturating_add(1) };
        let record = CourseLoanRecord { loan, state, since_ms, native, must_notify_return: false };
        record.clone().add_to(&mut stored.lent);
        record
    }

    /// Registers an offer with the loans state machine, and starts the timer for the offer's expiry.
    fn hold_offer(&mut self, record: &CourseLoanRecord, now: Time) {
        let Master { party, .. } = &record.loan.target_master;
        let worker = record.worker();
        let offer = WorkerOffer {
            loan_id: record.loan.id(),
            native: record.native.is_some(),
            service: sum_range(),
            generation: self.farm.epoch_of(&worker).unwrap_or_default().generation,
            borrower: loans::LoanParty { peer: party.server_id(), address: Some(record.loan.target_master.address()) },
            name: party.node_label.clone(),
        };
        if let Some(loans) = self.loans.as_mut() {
            loans.offer(&worker, offer.clone(), now);
        }
        let age = self.course.stamper.unix_ms(now).saturating_sub(record.since_ms);
        self.course
            .loan_deadlines
            .insert(record.loan.loan_id, now + Duration::from_millis(RESERVATION_MS.saturating_sub(age)));
    }

    pub(in crate::node) fn restore_lent(&mut self, now: Time) {
        for record in self.course.state().lent.clone().iter().filter(|it| it.state.is_open()) {
            self.hold_offer(record, now);
            if let (LoanState::Committed, Some(loans)) = (record.state, &mut self.loans) {
                loans.resume(&record.worker(), now);
            }
        }
    }

    pub(super) fn edit_lent(&mut self, loan_id: Uuid, change: impl FnMut(&mut CourseLoanRecord)) {
        self.course.edit().lent.iter_mut().filter(|it| it.loan.loan_id == loan_id).for_each(change);
    }

    fn set_lent_state(&mut self, loan_id: Uuid, state: LoanState) {
        let since_ms = self.course.stamper.unix_ms(self.own.now);
        self.course.loan_deadlines.remove(&loan_id);
        self.edit_lent(loan_id, |it| {
            (it.state, it.since_ms, it.must_notify_return) = (state, since_ms, state == LoanState::Closed)
        });
    }

    /// Handles `confirm_loan`.
    pub(super) fn confirm_loan(&mut self, requester: CourseRequester, loan_id: Uuid, epoch: u64, now: Time) {
        let (code, detail) = match self.course.state().lent(loan_id).cloned() {
            // Avoid the error code `unknown_loan`: some programs send it, but cannot parse it.
            None => ("invalid_state", "unknown_loan"),
            Some(it) if it.loan.target_master.party.node_id != requester.party.node_id => {
                ("identity_conflict", "this loan was offered to another master")
            }
            Some(it) if it.state == LoanState::Expired => {
                ("reservation_expired", "the offer expired before it was confirmed; ask for help again")
            }
            Some(it) if !it.state.is_open() => ("invalid_state", "this loan has ended; ask for help again"),
            Some(it) if it.loan.assignment_epoch != epoch => {
                ("stale_epoch", "assignment_epoch differs from that of the offer")
            }
            Some(CourseLoanRecord { loan, state, .. }) => {
                if state == LoanState::Offered {
                    self.set_lent_state(loan_id, LoanState::Committed);
                }
                self.course.answer(
                    requester,
                    Payload::Committed { loan: Box::new(loan), loan_state: LoanState::Committed },
                    now,
                );
                return self.course.emit_after_persist(Effect::Notice(CourseNotice::Committed(loan_id)));
            }
        };
        self.course.answer(requester, Payload::error(code, detail), now);
    }

    /// Sends the worker of a committed loan to its borrower.
    pub(super) fn send_lent_worker(&mut self, loan_id: Uuid, now: Time) {
        let Some(record) = self.course.state().lent(loan_id).filter(|it| it.state.is_open()).cloned() else { return };
        let worker = record.worker();
        if let Some(loans) = self.loans.as_mut() {
            loans.commit(&worker, now);
        }
        if let Some(link) = self.course.link_of(&worker) {
            // The course protocol cannot cancel a redirect, so treat the worker as gone from now on.
            self.farm.expel(link, "it is lent", now);
            self.send_move_command(link, Payload::Redirect { loan: Box::new(record.loan) }, now);
        }
    }

    /// Lends a worker to a native master, if the worker uses the course protocol (generation 2026/2). Returns false if
    /// it uses another protocol.
    pub(in crate::node) fn lend_enrolled(&mut self, worker: &ServerId, order: &WorkerMove) -> bool {
        let Some(link) = self.course.link_of(worker) else { return false };
        if let (Some(address), Some(id), None) =
            (&order.target, &order.target_id, self.course.state().open_loan(worker))
        {
            let target = self.as_master(Party::master(id, order.target_name.as_deref().unwrap_or_default()), address);
            let own = self.directory().address_on(self.registry.link_to(id).unwrap_or(link));
            let record = self.record_lent(worker, &own, target, LoanState::Committed);
            self.course.emit_after_persist(Effect::Notice(CourseNotice::Committed(record.loan.loan_id)));
        }
        true
    }

    /// Sends a native worker the loan object ahead of its move command, because it must present the loan to the
    /// borrower.
    pub(in crate::node) fn send_loan_before_move(&mut self, link: LinkId, order: &WorkerMove) {
        let id = order.native.as_ref().and_then(|native| native.loan_id.as_ref()?.as_str().parse().ok());
        if let Some(loan) = id.and_then(|id| self.course.state().lent(id)).map(|it| Box::new(it.loan.clone())) {
            let message = self.envelope(loan.worker.clone(), Payload::Redirect { loan }).into();
            self.outbox.outputs.push_back(Output::Send { link, message });
        }
    }

    /// Handles `cancel_loan`. A committed loan is not affected.
    pub(super) fn cancel_offer(&mut self, from: &Party, loan_id: Uuid, now: Time) -> Payload {
        if self.course.state().lent(loan_id).is_some_and(|it| it.loan.target_master.party.node_id == from.node_id) {
            self.end_offer(loan_id, LoanState::Cancelled, "the borrower has cancelled the offer", now);
        }
        self.loan_status(loan_id)
    }

    pub(super) fn end_offer(&mut self, loan_id: Uuid, state: LoanState, why: &str, now: Time) {
        if let Some(worker) =
            self.course.state().lent(loan_id).filter(|it| it.state == LoanState::Offered).map(CourseLoanRecord::worker)
        {
            self.set_lent_state(loan_id, state);
            if let Some(loans) = self.loans.as_mut() {
                loans.withdraw_offer(&worker, why, now);
            }
            self.farm.reserve(&worker, false, now);
        }
    }

    /// Builds the answer to `get_loan_status`. For a loan that has ended, it contains the worker's epoch after the
    /// loan.
    pub(super) fn loan_status(&self, loan_id: Uuid) -> Payload {
        let record = self.course.state().lent(loan_id);
        let loan = record.map(|CourseLoanRecord { loan, state, .. }| {
            let change = if *state == LoanState::Closed { 1 } else { -i64::from(!state.is_open()) };
            Box::new(Loan { assignment_epoch: loan.assignment_epoch.saturating_add_signed(change), ..loan.clone() })
        });
        Payload::Status { loan_id, loan_state: record.map_or(LoanState::Unknown, |it| it.state), loan }
    }

    pub(super) fn close_lent(&mut self, loan: &Loan, is_native: bool) {
        self.set_lent_state(loan.loan_id, LoanState::Closed);
        self.course.edit().set_epoch(WorkerEpoch {
            party: loan.worker.clone(),
            epoch: loan.assignment_epoch.saturating_add(1),
            is_native,
        });
    }

    /// Expires offers, closes the records of loans that the loans state machine has ended, and notifies borrowers of
    /// returns.
    pub(super) fn check_lent(&mut self, now: Time) {
        let unsettled = self.course.state().lent.iter().filter(|it| it.state.is_open() || it.must_notify_return);
        for record in unsettled.cloned().collect::<Vec<_>>() {
            let worker = record.worker();
            let CourseLoanRecord { loan, state, native, .. } = record;
            let loan_id = loan.loan_id;
            let has_ended = !self.loans.as_ref().is_some_and(|loans| loans.has_loan(&loan.id()));
            let is_notifying =
                |it: &mut CourseRequestPurpose| matches!(it, CourseRequestPurpose::Notify(id) if *id == loan_id);
            match state {
                LoanState::Offered if self.course.loan_deadlines.get(&loan_id).is_none_or(|due| *due <= now) => {
                    self.end_offer(loan_id, LoanState::Expired, "the offer was not confirmed in time", now);
                }
                LoanState::Offered if has_ended => {
                    self.end_offer(loan_id, LoanState::Cancelled, "the offer was withdrawn", now)
                }
                // Renew the reservation, in case the worker has reconnected.
                LoanState::Offered => self.farm.reserve(&worker, true, now),
                LoanState::Committed if has_ended && native.is_some() => {
                    self.close_lent(&loan, true);
                    self.course.schedule_check(now);
                }
                LoanState::Closed if !self.course.purposes().any(is_notifying) => {
                    let Loan { loan_label, worker, target_master, assignment_epoch, .. } = loan;
                    let assignment_epoch = assignment_epoch.saturating_add(1);
                    let notice = Payload::Returned { loan_id, loan_label, worker, assignment_epoch, loan_state: state };
                    self.send_to_master(&target_master, notice, CourseRequestPurpose::Notify(loan_id));
                }
                _ => {}
            }
        }
    }
}
