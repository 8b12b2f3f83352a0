//! Borrows workers under the course protocol (generation 2026/2): the borrower's side of a loan.
//!
//! ```text
//!   response_accepted ──> offered ── loan_committed ──> waiting_worker ── it registers ──> active ── command_release ──> returning
//!   notify_worker_returned, or a status that has ended ──> closed
//! ```
//!
//! While the worker of an open loan is absent, the lender is polled for the loan's status every 5 s, which recovers
//! from any lost message or restart. After ten minutes without the worker, the loan is abandoned, whatever the lender
//! answers.

use std::time::Duration;

use mutirao_loans::course::{CourseRequestPurpose, CourseRequester, MAX_SENDS, REQUEST_TIMEOUT};
use mutirao_loans::whole as loans;
use mutirao_loans::whole::{ArrivingWorker, LoanRequestToken};
use mutirao_state_machine::LogLevel;
use mutirao_state_machine::course_state::CourseLoanRecord;
use mutirao_wire::course::{Loan, LoanState, Party, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, LoanAnswer, OfferedWorker, ServerId};
use uuid::Uuid;

use super::sessions::{AcceptedRegistration, registered};
use super::sum_range;
use crate::node::subjects::DialectHandler;

/// A loan is abandoned if its worker has been absent for this long.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(600);

impl DialectHandler<'_> {
    /// Requests a worker from the master at `address`, if that master uses the course protocol (generation 2026/2).
    /// Returns false if it uses another protocol.
    pub(in crate::node) fn request_help(
        &mut self,
        token: LoanRequestToken,
        address: &Address,
        tasks_pending: u64,
    ) -> bool {
        let Some(neighbour) = self.course.peers.get(address) else { return false };
        let lender = neighbour.party.clone().at(address);
        let requester_master = self.own_master(&neighbour.local_address);
        // Reuse a request that is still being retried, because it may already have reserved a worker.
        if let Some(running) =
            self.course.purposes().find(|it| matches!(it, CourseRequestPurpose::Help(_, to) if to == address))
        {
            *running = CourseRequestPurpose::Help(token, address.clone());
            return true;
        }
        let request = Payload::RequestHelp { requester_master, workers_needed: 1, tasks_pending };
        self.send_to_master(&lender, request, CourseRequestPurpose::Help(token, address.clone()));
        true
    }

    pub(super) fn on_help_answer(
        &mut self,
        token: LoanRequestToken,
        address: &Address,
        answer: Result<Payload, String>,
        now: Time,
    ) {
        let reason = match answer {
            Ok(Payload::Offer { mut loan, .. }) => {
                if let Some(known) = self.course.settings.master_at(address).cloned() {
                    self.warn_of_mismatch(&loan.home_master, &known, now);
                }
                // The address that the lender advertises may work only on its own machine, so use the one at which it
                // was reached.
                loan.home_master = loan.home_master.party.at(address);
                let loan_id = loan.loan_id;
                let stored = self.course.state();
                let why = if !self.is_target(&loan) {
                    "the lender's offer is addressed to another master"
                } else if !self.load.report().saturated {
                    "the lender's offer arrived after this master stopped being overloaded"
                } else if stored.borrowed(loan_id).is_some() || !CourseLoanRecord::has_capacity(&stored.borrowed) {
                    "the offer reuses a loan_id, or too many loans are open"
                } else {
                    self.record_borrowed((*loan).clone(), LoanState::Offered);
                    return self.confirm_offer(&loan, Some(token), 1);
                };
                self.send_to_master(
                    &loan.home_master,
                    Payload::Cancel { loan_id },
                    CourseRequestPurpose::FireAndForget,
                );
                why.to_owned()
            }
            Ok(Payload::Rejected { reason } | Payload::Error { error_message: reason, .. }) => reason,
            Ok(other) => {
                format!("the lender answered with neither an offer nor a refusal: {} {}", other.kind(), other.json())
            }
            Err(why) => return self.loans.iter_mut().for_each(|loans| loans.on_failed(token, &why, now)),
        };
        if let Some(loans) = &mut self.loans {
            loans.on_loan_answer(token, LoanAnswer::Rejected { master: None, reason }, now);
        }
    }

    fn is_target(&self, loan: &Loan) -> bool {
        let target = &loan.target_master.party;
        let own = self.own_party();
        target.node_id == own.node_id || target.node_label == own.node_label
    }

    fn confirm_offer(&mut self, loan: &Loan, token: Option<LoanRequestToken>, count: u32) {
        let request = Payload::Confirm { loan_id: loan.loan_id, assignment_epoch: loan.assignment_epoch };
        self.send_to_master(&loan.home_master, request, CourseRequestPurpose::Loan(loan.loan_id, token, count));
    }

    fn record_borrowed(&mut self, loan: Loan, state: LoanState) {
        let since_ms = self.course.stamper.unix_ms(self.own.now);
        CourseLoanRecord { loan, state, since_ms, native: None, must_notify_return: false }
            .add_to(&mut self.course.edit().borrowed);
    }

    fn set_borrowed_state(&mut self, loan_id: Uuid, state: LoanState, now: Time) {
        let since_ms = self.course.stamper.unix_ms(now);
        for record in self.course.edit().borrowed.iter_mut().filter(|it| it.loan.loan_id == loan_id) {
            record.state = state;
            record.since_ms = since_ms;
        }
        self.course.loan_deadlines.insert(loan_id, now + REQUEST_TIMEOUT);
        if !state.is_open() {
            self.course.loan_deadlines.remove(&loan_id);
            self.course.missing_since.remove(&loan_id);
            if let Some((&link, _)) = self.course.sessions.iter().find(|(_, it)| it.loan_id == Some(loan_id)) {
                self.close_session(link, "its loan has ended", now);
            }
        }
    }

    /// Handles the answer to `confirm_loan` or `get_loan_status`, if there was one.
    pub(super) fn on_lender_answer(
        &mut self,
        loan_id: Uuid,
        token: Option<LoanRequestToken>,
        count: u32,
        answer: Option<Payload>,
        now: Time,
    ) {
        let Some(record) = self.course.state().borrowed(loan_id).filter(|it| it.state.is_open()).cloned() else {
            return;
        };
        let is_offer = record.state == LoanState::Offered;
        let state = match answer {
            Some(Payload::Committed { .. }) => LoanState::Committed,
            Some(Payload::Status { loan_state: LoanState::Offered, .. }) if count >= MAX_SENDS => return,
            Some(Payload::Status { loan_state: LoanState::Offered, .. }) => {
                return self.confirm_offer(&record.loan, token, count + 1);
            }
            Some(Payload::Status { loan_state, .. }) => loan_state,
            Some(error) if is_offer && error.is_error("reservation_expired") => LoanState::Expired,
            _ if is_offer && count == 1 => {
                let purpose = CourseRequestPurpose::Loan(loan_id, token, count + 1);
                return self.send_to_master(&record.loan.home_master, Payload::GetStatus { loan_id }, purpose);
            }
            _ if is_offer => return,
            _ => record.state,
        };
        if is_offer || !state.is_open() {
            self.set_borrowed_state(loan_id, if state.is_open() { LoanState::WaitingWorker } else { state }, now);
        }
        let Some((token, loans)) = token.zip(self.loans.as_mut()) else { return };
        if !state.is_open() {
            return loans.on_failed(token, "the lender's offer ended before it was confirmed", now);
        }
        let workers = vec![OfferedWorker { worker: record.worker(), address: None, terms: None }];
        let master = Some(record.loan.home_master.party.server_id());
        loans.on_loan_answer(token, LoanAnswer::Accepted { master, offered: 1, workers, dialect: None }, now);
    }

    /// Handles `register_temporary_worker`. If the loan is not known to be committed yet, the lender is asked.
    pub(super) fn register_borrowed(
        &mut self,
        requester: CourseRequester,
        loan: Box<Loan>,
        now: Time,
    ) -> Option<AcceptedRegistration> {
        let lender = match self.course.state().borrowed(loan.loan_id) {
            Some(record) => (record.state == LoanState::Offered).then(|| record.loan.home_master.clone()),
            None => Some(loan.home_master.clone()).filter(|it| self.may_connect(&it.address(), requester.reply.link)),
        };
        let Some(lender) = lender else { return self.admit_if_committed(requester, *loan, None, now) };
        self.send_to_master(
            &lender,
            Payload::GetStatus { loan_id: loan.loan_id },
            CourseRequestPurpose::Admit(Box::new(requester), loan),
        );
        None
    }

    /// Admits a borrowed worker if the stored loan or the lender's answer shows that the loan is committed.
    pub(super) fn admit_if_committed(
        &mut self,
        requester: CourseRequester,
        claimed: Loan,
        status: Option<Payload>,
        now: Time,
    ) -> Option<AcceptedRegistration> {
        let loan_id = claimed.loan_id;
        if let Some(Payload::Status { loan_state: LoanState::Committed, loan: Some(loan), .. }) = status {
            match self.course.state().borrowed(loan_id).map(|record| record.state) {
                Some(LoanState::Offered) => self.set_borrowed_state(loan_id, LoanState::WaitingWorker, now),
                None if self.is_target(&loan) && CourseLoanRecord::has_capacity(&self.course.state().borrowed) => {
                    self.record_borrowed(
                        Loan { loan_id, home_master: claimed.home_master, ..*loan },
                        LoanState::WaitingWorker,
                    );
                }
                _ => {}
            }
        }
        let record =
            self.course.state().borrowed(loan_id).filter(|it| it.state.is_open() && it.state != LoanState::Offered);
        let refusal = match (record.cloned(), self.identity_conflict(&requester.party)) {
            (None, _) => "invalid_state: this loan is not committed to this master".to_owned(),
            (Some(it), _) if it.loan.assignment_epoch != claimed.assignment_epoch => {
                format!("stale_epoch: expected epoch {}", it.loan.assignment_epoch)
            }
            (Some(it), _) if it.loan.worker.node_id != requester.party.node_id => {
                format!("identity_conflict: this loan is for another worker, {}", it.loan.worker)
            }
            (_, Some(clash)) => clash,
            (Some(record), None) => {
                if record.state == LoanState::WaitingWorker {
                    self.set_borrowed_state(loan_id, LoanState::Active, now);
                }
                return Some(AcceptedRegistration {
                    requester,
                    epoch: record.loan.assignment_epoch,
                    record: Some(record),
                });
            }
        };
        self.course.answer(requester, registered(claimed.assignment_epoch, Some(refusal)), now);
        None
    }

    /// Notifies the loans state machine that a borrowed worker has joined the farm.
    pub(super) fn on_borrowed_joined(&mut self, record: &CourseLoanRecord, now: Time) {
        let Some(loans) = &mut self.loans else { return };
        let loan = &record.loan;
        let worker = record.worker();
        let owner = loan.home_master.party.server_id();
        let home = Some(loan.home_master.address());
        let lender = Some(loans::LoanParty { peer: owner.clone(), address: home.clone() });
        let services = vec![sum_range()];
        let guest = ArrivingWorker {
            worker: worker.clone(),
            owner: Some(owner),
            lender,
            home,
            loan_id: None,
            epoch: None,
            native: false,
            services,
        };
        loans.on_worker_arrived_with_id(guest, Some(loan.id()), now);
        if record.state == LoanState::Returning {
            loans.return_worker(&worker, "the worker was already released", now);
        }
    }

    /// Sends a borrowed worker back to its lender, if the worker uses the course protocol (generation 2026/2). Returns
    /// false if it uses another protocol.
    pub(in crate::node) fn release_enrolled(&mut self, worker: &ServerId, now: Time) -> bool {
        let Some(link) = self.course.link_of(worker) else { return false };
        let session = &self.course.sessions[&link];
        if let (Some(loan_id), assignment_epoch) = (session.loan_id, session.epoch) {
            self.set_borrowed_state(loan_id, LoanState::Returning, now);
            self.farm.reserve(worker, true, now);
            self.send_move_command(
                link,
                Payload::Release { loan_id, assignment_epoch, reason: "load_normalized".to_owned() },
                now,
            );
        }
        true
    }

    /// Returns all borrowed workers, because this master is stopping.
    pub(in crate::node) fn release_for_shutdown(&mut self) {
        let guests = self.course.sessions.iter().filter_map(|(link, it)| Some((*link, it.loan_id?, it.epoch)));
        let now = self.own.now;
        for (link, loan_id, assignment_epoch) in guests.collect::<Vec<_>>() {
            self.send_move_command(
                link,
                Payload::Release { loan_id, assignment_epoch, reason: "shutdown".to_owned() },
                now,
            );
        }
    }

    /// Whether this worker was borrowed under generation 2026/2, in which the lender reports the return.
    pub(in crate::node) fn was_course_borrowed(&self, worker: &ServerId) -> bool {
        self.course.state().borrowed.iter().any(|record| record.worker() == *worker)
    }

    /// Handles `notify_worker_returned`.
    pub(super) fn on_worker_returned(&mut self, from: &Party, loan_id: Uuid, now: Time) -> Payload {
        match self.course.state().borrowed(loan_id).filter(|it| it.state.is_open()) {
            Some(record) if record.loan.home_master.party.node_id != from.node_id => {
                return Payload::error(
                    "identity_conflict",
                    "only the lender (home_master) may report the worker's return",
                );
            }
            Some(_) => self.set_borrowed_state(loan_id, LoanState::Closed, now),
            None => {}
        }
        Payload::ReturnAck { loan_id, loan_state: LoanState::Closed }
    }

    pub(super) fn check_borrowed(&mut self, now: Time) {
        let open = self.course.state().borrowed.iter().filter(|it| it.state.is_open());
        for (loan_id, lender) in open.map(|it| (it.loan.loan_id, it.loan.home_master.clone())).collect::<Vec<_>>() {
            let is_here = self.course.sessions.values().any(|session| session.loan_id == Some(loan_id));
            if is_here {
                self.course.missing_since.remove(&loan_id);
            } else if *self.course.missing_since.entry(loan_id).or_insert(now) + ABSENCE_TIMEOUT <= now {
                let text = format!("abandoned loan {loan_id}: its worker has not been connected for ten minutes");
                self.outbox.log(LogLevel::Warn, text);
                self.set_borrowed_state(loan_id, LoanState::Unknown, now);
                continue;
            }
            let is_asked =
                self.course.purposes().any(|it| matches!(it, CourseRequestPurpose::Loan(id, ..) if *id == loan_id));
            let is_due =
                !is_here && !is_asked && self.course.loan_deadlines.get(&loan_id).is_none_or(|due| *due <= now);
            if is_due {
                self.send_to_master(
                    &lender,
                    Payload::GetStatus { loan_id },
                    CourseRequestPurpose::Loan(loan_id, None, 1),
                );
            }
            if is_due || is_here {
                self.course.loan_deadlines.insert(loan_id, now + REQUEST_TIMEOUT);
            }
        }
    }
}
