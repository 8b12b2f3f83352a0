//! Sessions of course protocol workers: registration, heartbeats and move commands. A worker stays in the farm for the
//! lifetime of its connection. Registering on a new connection replaces the old session.
//!
//! A *move command* tells a worker to go to another master.

use mutirao_loans::course::{
    CourseLoanRecord, CourseRequester, CourseSession, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, REQUEST_TIMEOUT,
    WorkerEpoch,
};
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::course::{LoanState, Master, Party, Payload};
use mutirao_wire::time::Time;
use uuid::Uuid;

use super::sum_range;
use crate::node::subjects::DialectHandler;

/// The maximum number of connected workers of generation 2026/2.
const MAX_SESSIONS: usize = 1024;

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
    fn is_same_as(&self, session: &CourseSession) -> bool {
        let loan_id = self.record.as_ref().map(|record| record.loan.loan_id);
        session.party == self.requester.party && session.epoch == self.epoch && session.loan_id == loan_id
    }
}

impl DialectHandler<'_> {
    /// Handles `register_worker`. Returns `None` if the registration is refused.
    pub(super) fn register_local(
        &mut self,
        requester: CourseRequester,
        home: &Master,
        epoch: u64,
        proof: Option<Uuid>,
        now: Time,
    ) -> Option<AcceptedRegistration> {
        let link = requester.reply.link;
        let party = requester.party.clone();
        let worker = requester.party.server_id();
        let stored = self.course.state();
        let refusal = self.home_mismatch(&party, home).or_else(|| self.identity_conflict(&party));
        let known = stored.epoch_of(&party);
        let open = stored.open_loan(&worker).cloned();
        if refusal.is_some() {
            self.course.answer(requester, registered(known, refusal), now);
            return None;
        }
        let at_home = epoch.saturating_add(u64::from(proof.is_some()));
        match open.map(|record| (record.state, record.loan)) {
            // The worker has not read the redirect that sends it to its borrower. Any loan id that it sends must be
            // left over from the previous loan.
            Some((LoanState::Committed, loan))
                if proof.is_none() || (at_home == known && proof != Some(loan.loan_id)) =>
            {
                self.course.answer(requester, registered(known, Some("redirect_pending".to_owned())), now);
                let order = self.envelope(party, Payload::Redirect { loan: Box::new(loan) });
                self.course.send(link, order);
                return None;
            }
            Some((LoanState::Committed, loan)) if (proof, epoch) != (Some(loan.loan_id), loan.assignment_epoch) => {
                let detail =
                    format!("expected the loan_id {} and assignment_epoch {}", loan.loan_id, loan.assignment_epoch);
                self.course.answer(requester, Payload::error("invalid_state", &detail), now);
                return None;
            }
            Some((LoanState::Committed, loan)) => self.close_lent(&loan, false),
            _ if at_home < known => {
                self.course.answer(requester, Payload::error("stale_epoch", &format!("expected epoch {known}")), now);
                return None;
            }
            Some((_, offer)) if at_home > known => {
                self.end_offer(
                    offer.loan_id,
                    LoanState::Cancelled,
                    "the worker was reassigned after the offer was made",
                    now,
                );
            }
            _ => {}
        }
        let entry = WorkerEpoch { party, epoch: at_home, is_native: false };
        if !self.course.state().workers.contains(&entry) {
            self.course.edit().set_epoch(entry);
        }
        let own = self.own_master(&home.address());
        self.warn_of_mismatch(home, &own, now);
        Some(AcceptedRegistration { requester, epoch: at_home, record: None })
    }

    /// The reason to refuse a worker that belongs to another master or team, or `None` to accept it. If this master's
    /// name is not its course protocol label, it accepts every worker.
    fn home_mismatch(&self, worker: &Party, home: &Master) -> Option<String> {
        let own = Some(self.own_party()).filter(|own| own.node_label == self.own.identity.name)?;
        if home.party.node_id != own.node_id && home.party.node_label != own.node_label {
            return Some(format!("home_master mismatch: this is {own} ({})", own.node_id));
        }
        (worker.group_label != own.group_label).then(|| format!("group_label mismatch: this is {}", own.group_label))
    }

    /// The refusal for a worker whose identity conflicts with another's, or for which there is no capacity. An identity
    /// is free again once its worker is neither connected nor lent.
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
                 these as text and refuse the \
                 message; give all nodes the same manifests"
            );
            self.outbox.log_limited(LogLevel::Warn, "messages that differ from the manifest", text, now);
        }
    }

    /// Ends any previous session of this worker or on this link. Returns whether a new session must be opened.
    pub(super) fn end_old_sessions(&mut self, admission: &AcceptedRegistration, now: Time) -> bool {
        let link = admission.requester.reply.link;
        if self.outbox.links.get(link).is_none()
            || self.course.sessions.get(&link).is_some_and(|it| admission.is_same_as(it))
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
        let is_open = self.course.sessions.get(&link).is_some_and(|it| admission.is_same_as(it));
        let AcceptedRegistration { requester, epoch, record } = admission;
        if is_open {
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
            let last_seen = now;
            let next_heartbeat = now + HEARTBEAT_INTERVAL;
            let backoff_until = now;
            let session = CourseSession {
                party,
                epoch,
                loan_id,
                last_seen,
                next_heartbeat,
                heartbeats: 0,
                attempt: None,
                backoff_until,
                move_command: None,
            };
            self.course.sessions.insert(link, session);
            self.course.schedule_check(now);
        }
        self.course.answer(
            requester,
            registered(epoch, (!has_joined).then(|| "this master has too many workers".to_owned())),
            now,
        );
        has_joined
    }

    /// Removes the worker on this link, if any. Its task is requeued immediately, and the attempt does not count.
    pub(in crate::node) fn end_session(&mut self, link: LinkId, why: &str, now: Time) {
        if self.course.sessions.remove(&link).is_some() {
            self.farm.expel(link, why, now);
        }
    }

    pub(super) fn close_session(&mut self, link: LinkId, why: &str, now: Time) {
        self.end_session(link, why, now);
        self.outbox.close(link);
    }

    pub(super) fn check_sessions(&mut self, now: Time) {
        for link in self.course.sessions.keys().copied().collect::<Vec<_>>() {
            let Some(session) = self.course.sessions.get_mut(&link) else { continue };
            // Do not time out a busy worker: it may not read its socket until its task is done.
            if session.last_seen + HEARTBEAT_TIMEOUT <= now && session.attempt.is_none() {
                self.close_session(link, "the worker has not answered three heartbeats", now);
            } else if let Some((attempt, _)) = session.attempt.take_if(|(_, due)| *due <= now) {
                session.last_seen = now;
                self.requeue_uncounted(link, &attempt, "the worker sent no result in time", now);
            } else if session.next_heartbeat <= now {
                session.next_heartbeat = now + HEARTBEAT_INTERVAL;
                session.heartbeats += 1;
                let to = session.party.clone();
                let sequence = session.heartbeats;
                let assignment_epoch = session.epoch;
                let beat = self.envelope(to, Payload::Heartbeat { sequence, assignment_epoch });
                self.course.send(link, beat);
            } else if let Some((order, due)) =
                session.move_command.as_mut().filter(|(_, due)| *due <= now && session.attempt.is_none())
            {
                *due = now + REQUEST_TIMEOUT;
                let order = order.clone();
                self.course.send(link, order);
            }
        }
    }
}
