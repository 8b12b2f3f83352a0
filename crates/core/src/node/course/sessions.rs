//! Registers the workers of the course protocol, and keeps their sessions alive.
//!
//! | term | meaning |
//! |---|---|
//! | party | a node's identity in this protocol: its `node_id`, its `node_label` and its team's `group_label` |
//! | session | a worker's membership of the farm, which lasts as long as the connection on which it has registered |
//! | home | the master that owns a worker, also while it is lent |
//! | epoch | the version number of a worker's assignment. It grows with each move, to a borrower or back home. |
//! | committed loan | an offer of a worker that the borrower has confirmed, so that the worker is told to move |
//! | move command | the message that tells a worker to go to another master |
//!
//! A registration takes three steps, which `Node::admit` joins:
//!
//! 1. `register_local`, or `register_borrowed` in `borrowing`, refuses it or returns an [`AcceptedRegistration`].
//! 2. `end_old_sessions` removes the sessions that it replaces.
//! 3. `open_session` adds the worker to the farm, and answers.
//!
//! From then on, `check_sessions` sends heartbeats and enforces deadlines.

use mutirao_loans::course::{CourseRequester, CourseSession, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, REQUEST_TIMEOUT};
use mutirao_state_machine::course_state::{CourseLoanRecord, WorkerEpoch};
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::course::{LoanState, Master, Party, Payload};
use mutirao_wire::time::Time;
use uuid::Uuid;

use super::sum_range;
use crate::node::subjects::DialectHandler;

/// The maximum number of connected workers of generation 2026/2.
const MAX_SESSIONS: usize = 1024;

/// The answer to a registration, which is accepted unless there is a `refusal`.
pub(super) fn registered(assignment_epoch: u64, refusal: Option<String>) -> Payload {
    Payload::Registered { accepted: refusal.is_none(), assignment_epoch, reason: refusal }
}

/// A worker whose registration is valid, but which has not joined the farm yet.
pub(super) struct AcceptedRegistration {
    pub(super) requester: CourseRequester,
    pub(super) epoch: u64,
    /// The loan record, if the worker is borrowed.
    pub(super) record: Option<CourseLoanRecord>,
}

impl AcceptedRegistration {
    /// Whether the worker has only repeated the registration that opened this session.
    fn repeats(&self, session: &CourseSession) -> bool {
        let loan_id = self.record.as_ref().map(|record| record.loan.loan_id);
        session.party == self.requester.party && session.epoch == self.epoch && session.loan_id == loan_id
    }
}

impl DialectHandler<'_> {
    /// Handles `register_worker`, with which a worker registers at its home. One that returns from a loan names it in
    /// `returned_loan`, and still has that loan's `epoch`. Returns `None` after answering with a refusal.
    pub(super) fn register_local(
        &mut self,
        requester: CourseRequester,
        home: &Master,
        epoch: u64,
        returned_loan: Option<Uuid>,
        now: Time,
    ) -> Option<AcceptedRegistration> {
        let party = requester.party.clone();
        let stored_epoch = self.course.state().epoch_of(&party);
        if let Some(refusal) = self.home_mismatch(&party, home).or_else(|| self.identity_conflict(&party)) {
            self.course.answer(requester, registered(stored_epoch, Some(refusal)), now);
            return None;
        }
        // Returning home is a move, so it starts the next epoch.
        let new_epoch = epoch.saturating_add(u64::from(returned_loan.is_some()));
        let open_loan = self.course.state().open_loan(&party.server_id()).map(|it| (it.state, it.loan.clone()));
        match open_loan {
            // The worker is lent, but has not read its move command: it names no loan, or still the previous one.
            Some((LoanState::Committed, loan))
                if returned_loan.is_none_or(|id| id != loan.loan_id && new_epoch == stored_epoch) =>
            {
                let link = requester.reply.link;
                self.course.answer(requester, registered(stored_epoch, Some("redirect_pending".to_owned())), now);
                let move_command = self.envelope(party, Payload::Redirect { loan: Box::new(loan) });
                self.course.send(link, move_command);
                return None;
            }
            // The worker has returned from its loan.
            Some((LoanState::Committed, loan))
                if (returned_loan, epoch) == (Some(loan.loan_id), loan.assignment_epoch) =>
            {
                self.close_lent(&loan, false);
            }
            Some((LoanState::Committed, loan)) => {
                let detail =
                    format!("expected the loan_id {} and assignment_epoch {}", loan.loan_id, loan.assignment_epoch);
                self.course.answer(requester, Payload::error("invalid_state", &detail), now);
                return None;
            }
            _ if new_epoch < stored_epoch => {
                let detail = format!("expected epoch {stored_epoch}");
                self.course.answer(requester, Payload::error("stale_epoch", &detail), now);
                return None;
            }
            Some((_, offer)) if new_epoch > stored_epoch => {
                let why = "the worker was reassigned after the offer was made";
                self.end_offer(offer.loan_id, LoanState::Cancelled, why, now);
            }
            _ => {}
        }
        let entry = WorkerEpoch { party, epoch: new_epoch, is_native: false };
        // An edit is written to disk, so avoid one that changes nothing.
        if !self.course.state().workers.contains(&entry) {
            self.course.edit().set_epoch(entry);
        }
        let own = self.own_master(&home.address());
        self.warn_of_mismatch(home, &own, now);
        Some(AcceptedRegistration { requester, epoch: new_epoch, record: None })
    }

    /// The reason to refuse a worker that belongs to another master or team. Only a master whose name is its
    /// `node_label` checks that; any other accepts every worker.
    fn home_mismatch(&self, worker: &Party, home: &Master) -> Option<String> {
        let own = Some(self.own_party()).filter(|own| own.node_label == self.own.identity.name)?;
        if home.party.node_id != own.node_id && home.party.node_label != own.node_label {
            return Some(format!("home_master mismatch: this is {own} ({})", own.node_id));
        }
        (worker.group_label != own.group_label).then(|| format!("group_label mismatch: this is {}", own.group_label))
    }

    /// The reason to refuse a worker that shares either its id or its label with another, or for which there is no
    /// room. If both are equal, it is the same worker. They are free again once it is neither connected nor lent.
    pub(super) fn identity_conflict(&self, party: &Party) -> Option<String> {
        let worker = party.server_id();
        let lent = self.course.state().lent.iter().filter(|it| it.state.is_open());
        let is_native =
            self.farm.is_native(&worker) || self.loans.as_ref().is_some_and(|it| it.has_lent_native(&worker));
        let mut others = self.course.sessions.values().map(|it| &it.party).chain(lent.map(|it| &it.loan.worker));
        match others.find(|other| (other.node_id == party.node_id) != (other.node_label == party.node_label)) {
            Some(other) if other.node_id == party.node_id => {
                Some(format!("identity_conflict: this node_id is already used by {other}"))
            }
            Some(other) => Some(format!("identity_conflict: this node_label is already used by {}", other.node_id)),
            None if is_native => Some("identity_conflict: this node_id is already used by a mutirao worker".to_owned()),
            None => (self.course.sessions.len() >= MAX_SESSIONS)
                .then(|| "this master has no room for more workers".to_owned()),
        }
    }

    /// Warns about an identity mismatch that this node tolerates, but that a stricter implementation would reject.
    pub(super) fn warn_of_mismatch(&mut self, claimed: &Master, known: &Master, now: Time) {
        if claimed != known {
            let text = format!(
                "a message names {claimed}, but that master is known here as {known}. Other programs compare \
                 these as text and refuse the message; give all nodes the same manifests"
            );
            self.outbox.log_limited(LogLevel::Warn, "messages that differ from the manifest", text, now);
        }
    }

    /// Ends any previous session of this worker or on this link. Does nothing and returns false if the link has closed
    /// meanwhile, or the registration is only a repetition.
    pub(super) fn end_old_sessions(&mut self, admission: &AcceptedRegistration, now: Time) -> bool {
        let link = admission.requester.reply.link;
        if self.outbox.links.get(link).is_none()
            || self.course.sessions.get(&link).is_some_and(|it| admission.repeats(it))
        {
            return false;
        }
        self.end_session(link, "the worker registered again", now);
        if let Some(old) = self.course.link_of(&admission.requester.party.server_id()) {
            self.close_session(old, "the worker registered on another connection", now);
        }
        true
    }

    /// Adds a worker to the farm, and answers its registration. Returns whether the worker is now in the farm.
    pub(super) fn open_session(&mut self, admission: AcceptedRegistration, now: Time) -> bool {
        let link = admission.requester.reply.link;
        let Some(host) = self.outbox.links.get(link).map(|link| link.remote.ip()) else { return false };
        let is_repeated = self.course.sessions.get(&link).is_some_and(|it| admission.repeats(it));
        let AcceptedRegistration { requester, epoch, record } = admission;
        if is_repeated {
            self.course.answer(requester, registered(epoch, None), now);
            return true;
        }
        let party = requester.party.clone();
        let loan = record.map(|record| record.loan);
        let loan_id = loan.as_ref().map(|loan| loan.loan_id);
        let owner = loan.map(|loan| loan.home_master.party.node_id.to_string());
        let has_joined =
            self.farm.enrol(link, host, (party.server_id(), party.node_label.clone()), owner, Some(sum_range()), now);
        if has_joined {
            let session = CourseSession {
                party,
                epoch,
                loan_id,
                last_seen: now,
                next_heartbeat: now + HEARTBEAT_INTERVAL,
                heartbeats: 0,
                attempt: None,
                backoff_until: now,
                move_command: None,
            };
            self.course.sessions.insert(link, session);
            self.course.schedule_check(now);
        }
        let refusal = (!has_joined).then(|| "this master has too many workers".to_owned());
        self.course.answer(requester, registered(epoch, refusal), now);
        has_joined
    }

    /// Removes the worker on this link, if any. Its task is requeued immediately, and the attempt does not count.
    pub(in crate::node) fn end_session(&mut self, link: LinkId, why: &str, now: Time) {
        if self.course.sessions.remove(&link).is_some() {
            self.farm.expel(link, why, now);
        }
    }

    /// Ends the session, and also closes its connection.
    pub(super) fn close_session(&mut self, link: LinkId, why: &str, now: Time) {
        self.end_session(link, why, now);
        self.outbox.close(link);
    }

    /// For each session, does the first thing that is due: drops a silent worker, takes back an overdue task, sends a
    /// heartbeat, or repeats a move command.
    pub(super) fn check_sessions(&mut self, now: Time) {
        for link in self.course.sessions.keys().copied().collect::<Vec<_>>() {
            let Some(session) = self.course.sessions.get_mut(&link) else { continue };
            // A busy worker may not read its socket until its task is done, so it is neither timed out nor moved.
            let is_idle = session.attempt.is_none();
            if is_idle && session.last_seen + HEARTBEAT_TIMEOUT <= now {
                self.close_session(link, "the worker has not answered three heartbeats", now);
            } else if let Some((attempt, _)) = session.attempt.take_if(|(_, due)| *due <= now) {
                session.last_seen = now;
                self.requeue_uncounted(link, &attempt, "the worker sent no result in time", now);
            } else if session.next_heartbeat <= now {
                session.next_heartbeat = now + HEARTBEAT_INTERVAL;
                session.heartbeats += 1;
                let heartbeat = Payload::Heartbeat { sequence: session.heartbeats, assignment_epoch: session.epoch };
                let worker = session.party.clone();
                let heartbeat = self.envelope(worker, heartbeat);
                self.course.send(link, heartbeat);
            } else if is_idle && let Some((command, due)) = session.move_command.as_mut().filter(|(_, due)| *due <= now)
            {
                *due = now + REQUEST_TIMEOUT;
                let command = command.clone();
                self.course.send(link, command);
            }
        }
    }
}
