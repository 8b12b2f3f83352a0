//! Handles the messages of generation 2026/2.
//!
//! Its workers join the farm, its tasks are jobs of the queue, and the loans decide when to ask and whom to lend. So `WORKERS`,
//! `JOBS`, `LOANS` and `WHY` show them like all others.
//!
//! `sessions` registers workers and `tasks` gives them work. `lending` and `borrowing` are the two sides of a loan. `peers` finds
//! and watches the masters of this generation, and `report` tells the collector.

mod borrowing;
mod lending;
mod peers;
mod report;
mod sessions;
mod tasks;

use std::time::Duration;

use super::Node;
use mutirao_farm::course::{Asker, Book, Course, Notice, Purpose, Seen, Settings, trace};
use mutirao_machine::LinkId;
use mutirao_wire::course::{Envelope, LoanState, Master, Party, Payload, SUM_RANGE};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, ServiceName};

pub(super) fn sum_range() -> ServiceName {
    ServiceName::new(SUM_RANGE).expect("a valid name")
}

impl Node {
    /// Continues with a stored book, and looks for masters of this generation. Call it once, after [`Node::lend`] and before the
    /// first input. With a book, call [`Node::poll_book`] after each input. `wall` is the time since 1970.
    pub(super) fn start_course(
        &mut self,
        settings: Settings,
        book: Option<Book>,
        seed: u64,
        wall: Duration,
        now: Time,
    ) {
        let (is_durable, book) = (book.is_some(), book.unwrap_or_default());
        if let Some(worker) = &mut self.worker {
            worker.enrol(settings.clone(), book.standing.clone(), (wall, now));
        }
        // The masters of this generation neither take orphans nor send them home.
        self.farm.limit_failover(|peer| !settings.speaks(peer));
        self.course = Course::new(settings, book, seed);
        (self.course.is_durable, self.course.stamper.wall) = (is_durable, (wall, now));
        self.course.probes = Some(Default::default());
        self.restore_lent(now);
        self.course.check_later(now);
    }

    /// The book, if it must be stored now. Call [`Node::book_stored`] afterwards.
    pub(super) fn poll_book(&mut self) -> Option<Book> {
        self.course.poll_book(self.now)
    }

    /// Like [`Node::handle`]: the book is durable, or could not be stored for this reason.
    pub(super) fn book_stored(&mut self, result: Result<(), String>, now: Time) {
        self.settle(now);
        let now = self.begin_input(now);
        self.course.stored(result, now);
        self.settle(now);
    }

    /// The answer to a message that its sender has no right to send, in a form that it can read. Errors get none.
    pub(super) fn refuse_envelope(&mut self, request: &Envelope, error: &ErrorAnswer) -> Option<Body> {
        if matches!(request.payload, Payload::Error { .. } | Payload::Unreadable { is_error: true, .. }) {
            return None;
        }
        let detail = format!("{}: {}; --allow-open admits programs without tokens", error.code.as_str(), error.detail);
        let refusal = self.envelope(request.source.clone(), Payload::error("invalid_state", &detail));
        Some(Body::Course(Box::new(Envelope { request_id: request.request_id, ..refusal })))
    }

    /// A native master as this generation knows it: as a manifest lists it, or else at this address.
    fn as_master(&self, party: Party, address: &Address) -> Master {
        self.course.settings.master_named(&party.node_label).cloned().unwrap_or_else(|| party.at(address))
    }

    fn own_master(&self, address: &Address) -> Master {
        self.as_master(Party::master(&self.identity.server_id, &self.identity.name), address)
    }

    fn own_party(&self) -> Party {
        self.worker.as_ref().map_or_else(|| self.own_master(&Address::of(self.config.bind)).party, |it| it.parties().0)
    }

    fn envelope(&mut self, to: Party, payload: Payload) -> Envelope {
        let own = self.own_party();
        self.course.stamper.stamp(own, to, payload, self.now)
    }

    fn ask_master(&mut self, master: &Master, payload: Payload, purpose: Purpose) {
        let request = self.envelope(master.party.clone(), payload);
        self.course.ask(master.address(), request, purpose, self.now);
    }

    pub(super) fn course_message(&mut self, link: LinkId, envelope: Envelope, now: Time) {
        use Payload::*;
        if self.registry.peer_of_link(link) {
            return self.peer_answered(link, &envelope, now);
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
        let asker = Asker::new(self.links.take(link, None), self.own_party(), &envelope);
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
        self.check_lent(now);
        let answer = match request {
            Payload::Heartbeat { sequence, .. } => Payload::HeartbeatAck { sequence, status: "alive".to_owned() },
            _ if self.worker.is_some() => Payload::error("invalid_state", "this node is a worker; ask a master"),
            _ if self.stopped => Payload::error("invalid_state", "this master stops; ask again when it is back"),
            Payload::Register { home_master, assignment_epoch, loan_id } => {
                return self.register_own(asker, &home_master, assignment_epoch, loan_id, now);
            }
            Payload::RegisterGuest { loan } => return self.register_guest(asker, loan, now),
            Payload::Submit { task_id, task_kind, parameters } => {
                return self.submit_task(asker, task_id, &task_kind, &parameters, now);
            }
            Payload::TaskRequest { assignment_epoch, loan_id } => {
                return self.request_task(asker, assignment_epoch, loan_id, now);
            }
            Payload::Result(result) => return self.task_result(asker, result, now),
            Payload::RequestHelp { requester_master, .. } => self.offer_worker(&asker, requester_master, now),
            Payload::Confirm { loan_id, assignment_epoch } => {
                return self.confirm_loan(asker, loan_id, assignment_epoch, now);
            }
            Payload::Cancel { loan_id } => self.cancel_offer(&asker.party, loan_id, now),
            Payload::GetStatus { loan_id } => self.loan_status(loan_id),
            Payload::Returned { loan_id, .. } => self.returned_home(&asker.party, loan_id, now),
            _ => return self.unanswered(&asker.reply),
        };
        self.course.answer(asker, answer, now);
    }

    pub(super) fn on_course(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Check => self.check_course(now),
            Notice::Resumed(pending, body) => self.resume_request(*pending, body, now),
            Notice::Committed(loan_id) => self.send_lent_worker(loan_id, now),
            Notice::Outcome(purpose, answer) => match (*purpose, answer.map(|answer| *answer)) {
                (Purpose::Help(token, address), answer) => self.help_answered(token, &address, answer, now),
                (Purpose::Loan(loan_id, token, count), answer) => {
                    self.owner_answered(loan_id, token, count, answer.ok(), now)
                }
                (Purpose::Admit(asker, loan), answer) => self.guest_checked(*asker, *loan, answer.ok(), now),
                (Purpose::Notify(loan_id), _) => self.edit_lent(loan_id, |record| record.owes_notice = false),
                (Purpose::Report, outcome) => self.collector_told(outcome.err()),
                (Purpose::Tell, _) => {}
            },
        }
    }

    fn check_course(&mut self, now: Time) {
        self.check_sessions(now);
        self.check_lent(now);
        self.check_borrowed(now);
        self.probe_peers(now);
        self.report_to_collector(now);
        let Course { sessions, probes, settings, .. } = &self.course;
        let book = self.course.book();
        let has_loans = book.lent.iter().chain(&book.borrowed).map(|it| it.state).any(LoanState::is_open);
        if has_loans || !sessions.is_empty() || probes.iter().any(|it| !it.is_empty()) || settings.collector.is_some() {
            self.course.check_later(now);
        }
    }
}

#[cfg(test)]
mod tests;
