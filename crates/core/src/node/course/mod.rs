//! Handles the messages of generation 2026/2.
//!
//! Its workers join the farm, its tasks are jobs of the queue, and the loans decide when to ask and whom to lend. So
//! `WORKERS`, `JOBS`, `LOANS` and `WHY` show them like all others.
//!
//! `sessions` registers workers and `tasks` gives them work. `lending` and `borrowing` are the two sides of a loan.
//! `peers` finds and watches the masters of this generation, and `report` tells the collector. This file only routes.

mod borrowing;
mod envelopes;
mod lending;
mod peers;
mod report;
mod sessions;
mod tasks;

use mutirao_loans::course::{Asker, Course, Notice, Purpose, Seen, trace};
use mutirao_state_machine::LinkId;
use mutirao_wire::ServiceName;
use mutirao_wire::course::{Envelope, LoanState, Payload, SUM_RANGE};
use mutirao_wire::time::Time;
use sessions::Admission;

use super::Node;

pub(super) fn sum_range() -> ServiceName {
    ServiceName::new(SUM_RANGE).expect("a valid name")
}

impl Node {
    pub(super) fn course_message(&mut self, link: LinkId, envelope: Envelope, now: Time) {
        use Payload::*;
        if let Some(row) = self.registry.row_on(link) {
            if let Some(sequence) = self.course.trials.doubts(&row.address) {
                return self.peers().send_heartbeat(link, sequence);
            }
            return self.classroom().peer_answered(link, &envelope, now);
        }
        self.apply(trace("received", &envelope), Node::on_course, now);
        self.course.check_later(now);
        if let Some(session) = self.course.sessions.get_mut(&link) {
            session.heard = now;
            self.farm.pong(link, None, now);
        }
        if let Some(worker) = self.worker.as_mut().filter(|worker| worker.is_session(link)) {
            worker.course_message(&envelope, now);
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
        let asker = Asker::new(self.comm.links.take(link, None), self.classroom().own_party(), &envelope);
        if let Unreadable { code, detail, .. } = &envelope.payload {
            return self.course.answer(asker, Payload::error(code, detail), now);
        }
        match self.course.see(&asker) {
            Seen::Conflict => {
                let detail = "this request_id was used with another payload; nothing has changed, so use a new one";
                self.course.answer(asker, Payload::error("request_conflict", detail), now);
            }
            // A repeated registration may come on a new connection, and a repeated confirmation repeats the redirect.
            Seen::Answered(first) if !matches!(*first, Registered { accepted: true, .. } | Committed { .. }) => {
                self.course.answer(asker, *first, now);
            }
            _ => self.course_request(asker, envelope.payload, now),
        }
    }

    fn course_request(&mut self, asker: Asker, request: Payload, now: Time) {
        self.classroom().check_lent(now);
        let answer = match request {
            Payload::Heartbeat { sequence, .. } => Payload::HeartbeatAck { sequence, status: "alive".to_owned() },
            _ if self.worker.is_some() => Payload::error("invalid_state", "this node is a worker; ask a master"),
            _ if self.own.stopped => Payload::error("invalid_state", "this master stops; ask again when it is back"),
            Payload::Register { home_master, assignment_epoch, loan_id } => {
                let admission = self.classroom().register_own(asker, &home_master, assignment_epoch, loan_id, now);
                return self.admit(admission, now);
            }
            Payload::RegisterGuest { loan } => {
                let admission = self.classroom().register_guest(asker, loan, now);
                return self.admit(admission, now);
            }
            Payload::Submit { task_id, task_kind, parameters } => {
                return self.classroom().submit_task(asker, task_id, &task_kind, &parameters, now);
            }
            Payload::TaskRequest { assignment_epoch, loan_id } => {
                return self.classroom().request_task(asker, assignment_epoch, loan_id, now);
            }
            Payload::Result(result) => {
                let verdict = self.classroom().take_result(&asker.party.server_id(), &result, now);
                // The queue must hear of a spared attempt first, or the answer would not wait for its write.
                self.carry_out_farm(now);
                return self.classroom().answer_result(asker, result, verdict, now);
            }
            Payload::RequestHelp { requester_master, .. } => {
                self.classroom().offer_worker(&asker, requester_master, now)
            }
            Payload::Confirm { loan_id, assignment_epoch } => {
                return self.classroom().confirm_loan(asker, loan_id, assignment_epoch, now);
            }
            Payload::Cancel { loan_id } => self.classroom().cancel_offer(&asker.party, loan_id, now),
            Payload::GetStatus { loan_id } => self.classroom().loan_status(loan_id),
            Payload::Returned { loan_id, .. } => self.classroom().returned_home(&asker.party, loan_id, now),
            _ => return self.comm.unanswered(&asker.reply),
        };
        self.course.answer(asker, answer, now);
    }

    pub(super) fn on_course(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Check => self.check_course(now),
            Notice::Resumed(pending, body) => self.classroom().resume_request(*pending, body, now),
            Notice::Committed(loan_id) => self.classroom().send_lent_worker(loan_id, now),
            Notice::Outcome(purpose, answer) => match (*purpose, answer.map(|answer| *answer)) {
                (Purpose::Help(token, address), answer) => self.classroom().help_answered(token, &address, answer, now),
                (Purpose::Loan(loan_id, token, count), answer) => {
                    self.classroom().owner_answered(loan_id, token, count, answer.ok(), now)
                }
                (Purpose::Admit(asker, loan), answer) => {
                    let admission = self.classroom().guest_checked(*asker, *loan, answer.ok(), now);
                    self.admit(admission, now);
                }
                (Purpose::Notify(loan_id), _) => {
                    self.classroom().edit_lent(loan_id, |record| record.owes_notice = false)
                }
                (Purpose::Report, outcome) => self.classroom().collector_told(outcome.err()),
                (Purpose::Tell, _) => {}
            },
        }
    }

    fn check_course(&mut self, now: Time) {
        self.classroom().check_sessions(now);
        self.follow_up(now);
        self.classroom().check_lent(now);
        self.classroom().check_borrowed(now);
        self.classroom().probe_peers(now);
        self.classroom().report_to_collector(now);
        let Course { sessions, probes, settings, .. } = &self.course;
        let book = self.course.book();
        let has_loans = book.lent.iter().chain(&book.borrowed).map(|it| it.state).any(LoanState::is_open);
        if has_loans || !sessions.is_empty() || probes.iter().any(|it| !it.is_empty()) || settings.collector.is_some() {
            self.course.check_later(now);
        }
    }

    /// Takes a worker into the farm, and tells the loans.
    fn admit(&mut self, admission: Option<Admission>, now: Time) {
        let Some(admission) = admission else { return };
        if self.classroom().make_way(&admission, now) {
            // The loans must hear of the end of the old stay before the new one begins.
            self.follow_up(now);
            self.carry_out_farm(now);
        }
        let worker = admission.asker.party.server_id();
        let record = admission.record.clone();
        let has_joined = self.classroom().open_session(admission, now);
        match record {
            Some(record) if has_joined => self.classroom().guest_joined(&record, now),
            Some(_) => {}
            None => {
                if let Some(loans) = &mut self.loans {
                    loans.home(&worker, None, 0, now);
                }
                self.classroom().check_lent(now);
            }
        }
    }
}

#[cfg(test)]
mod tests;
