//! Handles the course protocol (generation 2026/2).
//!
//! Course protocol workers join the farm, their tasks become jobs in the queue, and the loans state machine decides
//! when to borrow and what to lend. `WORKERS`, `JOBS`, `LOANS` and `WHY` therefore show them like any others.
//!
//! `sessions` registers workers, and `tasks` assigns work to them. `lending` and `borrowing` are the two sides of a
//! loan. `peers` detects and monitors masters that use this protocol, and `report` sends statistics to the collector.
//! This file only routes messages.

mod borrowing;
mod envelopes;
mod lending;
mod peers;
mod report;
mod sessions;
mod tasks;

use mutirao_loans::course::{CourseNotice, CourseProtocol, CourseRequestPurpose, CourseRequester, DedupResult, trace};
use mutirao_state_machine::LinkId;
use mutirao_wire::ServiceName;
use mutirao_wire::course::{Envelope, LoanState, Payload, SUM_RANGE};
use mutirao_wire::time::Time;
use sessions::AcceptedRegistration;

use super::Node;

pub(super) fn sum_range() -> ServiceName {
    ServiceName::new(SUM_RANGE).expect("a valid name")
}

impl Node {
    pub(super) fn on_course_message(&mut self, link: LinkId, envelope: Envelope, now: Time) {
        use Payload::*;
        if let Some(row) = self.registry.row_on(link) {
            if let Some(sequence) = self.course.dialect_probes.on_answer(&row.address) {
                return self.peers().send_heartbeat(link, sequence);
            }
            return self.dialects().on_probe_answer(link, &envelope, now);
        }
        self.apply(trace("received", &envelope), Node::on_course, now);
        self.course.schedule_check(now);
        if let Some(session) = self.course.sessions.get_mut(&link) {
            session.last_seen = now;
            self.farm.on_pong(link, None, now);
        }
        if let Some(worker) = self.worker.as_mut().filter(|worker| worker.is_session(link)) {
            worker.on_course_message(&envelope, now);
        }
        let is_request = match envelope.payload {
            Heartbeat { .. } | Unreadable { is_error: false, .. } => true,
            _ if link.is_outbound() => false,
            Register { .. } | RegisterGuest { .. } | Submit { .. } | TaskRequest { .. } | Result(_) => true,
            RequestHelp { .. } | Confirm { .. } | GetStatus { .. } | Cancel { .. } | Returned { .. } => true,
            _ => false,
        };
        if !is_request {
            return;
        }
        let requester =
            CourseRequester::new(self.outbox.links.take_reply(link, None), self.dialects().own_party(), &envelope);
        if let Unreadable { code, detail, .. } = &envelope.payload {
            return self.course.answer(requester, Payload::error(code, detail), now);
        }
        match self.course.record_request(&requester) {
            DedupResult::Conflict => {
                let detail = "this request_id was used with another payload; nothing has changed, so use a new one";
                self.course.answer(requester, Payload::error("request_conflict", detail), now);
            }
            // Replay the cached answer, except for registrations, which may arrive on a new connection, and
            // confirmations, which must resend the redirect.
            DedupResult::Answered(first) if !matches!(*first, Registered { accepted: true, .. } | Committed { .. }) => {
                self.course.answer(requester, *first, now);
            }
            _ => self.on_course_request(requester, envelope.payload, now),
        }
    }

    fn on_course_request(&mut self, requester: CourseRequester, request: Payload, now: Time) {
        self.dialects().check_lent(now);
        let answer = match request {
            Payload::Heartbeat { sequence, .. } => Payload::HeartbeatAck { sequence, status: "alive".to_owned() },
            _ if self.worker.is_some() => Payload::error("invalid_state", "this node is a worker; ask a master"),
            _ if self.own.stopped => {
                Payload::error("invalid_state", "this master is shutting down; try again after it restarts")
            }
            Payload::Register { home_master, assignment_epoch, loan_id } => {
                let admission = self.dialects().register_local(requester, &home_master, assignment_epoch, loan_id, now);
                return self.admit(admission, now);
            }
            Payload::RegisterGuest { loan } => {
                let admission = self.dialects().register_borrowed(requester, loan, now);
                return self.admit(admission, now);
            }
            Payload::Submit { task_id, task_kind, parameters } => {
                return self.dialects().submit_task(requester, task_id, &task_kind, &parameters, now);
            }
            Payload::TaskRequest { assignment_epoch, loan_id } => {
                return self.dialects().request_task(requester, assignment_epoch, loan_id, now);
            }
            Payload::Result(result) => {
                let verdict = self.dialects().on_task_result(&requester.party.server_id(), &result, now);
                // Apply the farm's effects first. If the attempt was requeued without counting as a failure, the queue
                // must know that now, so that the answer waits until the change is on disk.
                self.carry_out_farm(now);
                return self.dialects().answer_result(requester, result, verdict, now);
            }
            Payload::RequestHelp { requester_master, .. } => {
                self.dialects().offer_worker(&requester, requester_master, now)
            }
            Payload::Confirm { loan_id, assignment_epoch } => {
                return self.dialects().confirm_loan(requester, loan_id, assignment_epoch, now);
            }
            Payload::Cancel { loan_id } => self.dialects().cancel_offer(&requester.party, loan_id, now),
            Payload::GetStatus { loan_id } => self.dialects().loan_status(loan_id),
            Payload::Returned { loan_id, .. } => self.dialects().on_worker_returned(&requester.party, loan_id, now),
            _ => return self.outbox.skip_answer(&requester.reply),
        };
        self.course.answer(requester, answer, now);
    }

    pub(super) fn on_course(&mut self, notice: CourseNotice, now: Time) {
        match notice {
            CourseNotice::Check => self.check_course(now),
            CourseNotice::Resumed(pending, body) => self.dialects().resume_request(*pending, body, now),
            CourseNotice::Committed(loan_id) => self.dialects().send_lent_worker(loan_id, now),
            CourseNotice::Outcome(purpose, answer) => match (*purpose, answer.map(|answer| *answer)) {
                (CourseRequestPurpose::Help(token, address), answer) => {
                    self.dialects().on_help_answer(token, &address, answer, now)
                }
                (CourseRequestPurpose::Loan(loan_id, token, count), answer) => {
                    self.dialects().on_lender_answer(loan_id, token, count, answer.ok(), now)
                }
                (CourseRequestPurpose::Admit(requester, loan), answer) => {
                    let admission = self.dialects().admit_if_committed(*requester, *loan, answer.ok(), now);
                    self.admit(admission, now);
                }
                (CourseRequestPurpose::Notify(loan_id), _) => {
                    self.dialects().edit_lent(loan_id, |record| record.must_notify_return = false)
                }
                (CourseRequestPurpose::Report, outcome) => self.dialects().on_report_result(outcome.err()),
                (CourseRequestPurpose::FireAndForget, _) => {}
            },
        }
    }

    fn check_course(&mut self, now: Time) {
        self.dialects().check_sessions(now);
        self.run_follow_ups(now);
        self.dialects().check_lent(now);
        self.dialects().check_borrowed(now);
        self.dialects().probe_peers(now);
        self.dialects().report_to_collector(now);
        let CourseProtocol { sessions, probes, settings, .. } = &self.course;
        let stored = self.course.state();
        let has_loans = stored.lent.iter().chain(&stored.borrowed).map(|it| it.state).any(LoanState::is_open);
        if has_loans || !sessions.is_empty() || probes.iter().any(|it| !it.is_empty()) || settings.collector.is_some() {
            self.course.schedule_check(now);
        }
    }

    /// Adds a registered worker to the farm, and notifies the loans state machine.
    fn admit(&mut self, admission: Option<AcceptedRegistration>, now: Time) {
        let Some(admission) = admission else { return };
        if self.dialects().end_old_sessions(&admission, now) {
            // The loans state machine must learn that the worker's old session has ended before the new one begins.
            self.run_follow_ups(now);
            self.carry_out_farm(now);
        }
        let worker = admission.requester.party.server_id();
        let record = admission.record.clone();
        let has_joined = self.dialects().open_session(admission, now);
        match record {
            Some(record) if has_joined => self.dialects().on_borrowed_joined(&record, now),
            Some(_) => {}
            None => {
                if let Some(loans) = &mut self.loans {
                    loans.on_worker_home(&worker, None, 0, now);
                }
                self.dialects().check_lent(now);
            }
        }
    }
}

#[cfg(test)]
mod tests;
