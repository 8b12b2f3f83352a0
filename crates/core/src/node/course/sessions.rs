//! Registers workers, exchanges heartbeats with them, and gives them orders. A worker is in the farm as long as its
//! connection lasts. If it registers on a second one, the newer one counts.

use mutirao_loans::course::{ANSWER_WITHIN, Asker, BEAT, Record, SILENCE, Seat, Session};
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::course::{LoanState, Master, Party, Payload};
use mutirao_wire::time::Time;
use uuid::Uuid;

use super::sum_range;
use crate::node::subjects::Classroom;

/// The most workers of this generation that are connected at a time.
const MAX_SESSIONS: usize = 1024;

pub(super) fn registered(assignment_epoch: u64, refusal: Option<String>) -> Payload {
    Payload::Registered { accepted: refusal.is_none(), assignment_epoch, reason: refusal }
}

/// A worker whose registration is in order, and that is not in the farm yet.
pub(super) struct Admission {
    pub(super) asker: Asker,
    pub(super) epoch: u64,
    /// The loan of a guest.
    pub(super) record: Option<Record>,
}

impl Admission {
    fn is_same_as(&self, session: &Session) -> bool {
        let loan_id = self.record.as_ref().map(|record| record.loan.loan_id);
        session.party == self.asker.party && session.epoch == self.epoch && session.loan_id == loan_id
    }
}

impl Classroom<'_> {
    /// Handles `register_worker`. Returns the worker unless it is refused.
    pub(super) fn register_own(
        &mut self,
        asker: Asker,
        home: &Master,
        epoch: u64,
        proof: Option<Uuid>,
        now: Time,
    ) -> Option<Admission> {
        let link = asker.reply.link;
        let party = asker.party.clone();
        let worker = asker.party.server_id();
        let book = self.course.book();
        let refusal = self.wrong_home(&party, home).or_else(|| self.clash(&party));
        let known = book.epoch_of(&party);
        let open = book.open_loan(&worker).cloned();
        if refusal.is_some() {
            self.course.answer(asker, registered(known, refusal), now);
            return None;
        }
        let at_home = epoch.saturating_add(u64::from(proof.is_some()));
        match open.map(|record| (record.state, record.loan)) {
            // It has not read its order. A proof can then only be a repeated one of the loan before.
            Some((LoanState::Committed, loan))
                if proof.is_none() || (at_home == known && proof != Some(loan.loan_id)) =>
            {
                self.course.answer(asker, registered(known, Some("redirect_pending".to_owned())), now);
                let order = self.envelope(party, Payload::Redirect { loan: Box::new(loan) });
                self.course.send(link, order);
                return None;
            }
            Some((LoanState::Committed, loan)) if (proof, epoch) != (Some(loan.loan_id), loan.assignment_epoch) => {
                let detail =
                    format!("expected the loan_id {} and assignment_epoch {}", loan.loan_id, loan.assignment_epoch);
                self.course.answer(asker, Payload::error("invalid_state", &detail), now);
                return None;
            }
            Some((LoanState::Committed, loan)) => self.close_lent(&loan, false),
            _ if at_home < known => {
                self.course.answer(asker, Payload::error("stale_epoch", &format!("expected epoch {known}")), now);
                return None;
            }
            Some((_, offer)) if at_home > known => {
                self.end_offer(offer.loan_id, LoanState::Cancelled, "the worker has a newer epoch", now);
            }
            _ => {}
        }
        let seat = Seat { party, epoch: at_home, is_native: false };
        if !self.course.book().workers.contains(&seat) {
            self.course.edit().seat(seat);
        }
        let own = self.own_master(&home.address());
        self.warn_of_mismatch(home, &own, now);
        Some(Admission { asker, epoch: at_home, record: None })
    }

    /// Why a worker belongs to another master. A master without a label takes every worker.
    fn wrong_home(&self, worker: &Party, home: &Master) -> Option<String> {
        let own = Some(self.own_party()).filter(|own| own.node_label == self.own.identity.name)?;
        if home.party.node_id != own.node_id && home.party.node_label != own.node_label {
            return Some(format!("home_master mismatch: this is {own} ({})", own.node_id));
        }
        (worker.group_label != own.group_label).then(|| format!("group_label mismatch: this is {}", own.group_label))
    }

    /// Why a worker cannot be here beside the others. An identity is free again once its worker is neither connected
    /// nor lent.
    pub(super) fn clash(&self, party: &Party) -> Option<String> {
        let worker = party.server_id();
        let lent = self.course.book().lent.iter().filter(|it| it.state.is_open());
        let is_native =
            self.farm.is_native(&worker) || self.loans.as_ref().is_some_and(|it| it.has_lent_native(&worker));
        let mut others = self.course.sessions.values().map(|it| &it.party).chain(lent.map(|it| &it.loan.worker));
        match others.find(|other| (other.node_id == party.node_id) != (other.node_label == party.node_label)) {
            Some(other) if other.node_id == party.node_id => {
                Some(format!("identity_conflict: this node_id is that of {other}"))
            }
            Some(other) => Some(format!("identity_conflict: this node_label is that of {}", other.node_id)),
            None if is_native => Some("identity_conflict: this node_id is that of a native worker".to_owned()),
            None => (self.course.sessions.len() >= MAX_SESSIONS)
                .then(|| "this master has no room for more workers".to_owned()),
        }
    }

    /// Explains a difference that this node tolerates, but that would make a strict program refuse the message.
    pub(super) fn warn_of_mismatch(&mut self, said: &Master, known: &Master, now: Time) {
        if said != known {
            let text = format!(
                "a message names {said}, but it is known here as {known}. Other programs compare these as text and refuse the \
                 message; give all nodes the same manifests"
            );
            self.comm.log_limited(LogLevel::Warn, "messages that differ from the manifest", text, now);
        }
    }

    /// Ends the former sessions of a worker and of its link. Returns whether a new session must be opened.
    pub(super) fn make_way(&mut self, admission: &Admission, now: Time) -> bool {
        let link = admission.asker.reply.link;
        if self.comm.links.get(link).is_none()
            || self.course.sessions.get(&link).is_some_and(|it| admission.is_same_as(it))
        {
            return false;
        }
        self.end_session(link, "it has registered anew", now);
        if let Some(old) = self.course.link_of(&admission.asker.party.server_id()) {
            self.close_session(old, "it has registered on another connection", now);
        }
        true
    }

    /// Takes a worker into the farm, and answers its registration. Returns whether it is there.
    pub(super) fn open_session(&mut self, admission: Admission, now: Time) -> bool {
        let link = admission.asker.reply.link;
        let Some(host) = self.comm.links.get(link).map(|link| link.remote.ip()) else { return false };
        let is_open = self.course.sessions.get(&link).is_some_and(|it| admission.is_same_as(it));
        let Admission { asker, epoch, record } = admission;
        if is_open {
            self.course.answer(asker, registered(epoch, None), now);
            return true;
        }
        let party = asker.party.clone();
        let loan = record.map(|record| record.loan);
        let loan_id = loan.as_ref().map(|loan| loan.loan_id);
        let owner = loan.map(|loan| loan.home_master.party.node_id.to_string());
        let has_joined =
            self.farm.enrol(link, host, (party.server_id(), party.node_label.clone()), owner, Some(sum_range()), now);
        if has_joined {
            let heard = now;
            let next_beat = now + BEAT;
            let rests_until = now;
            let session =
                Session { party, epoch, loan_id, heard, next_beat, beats: 0, attempt: None, rests_until, order: None };
            self.course.sessions.insert(link, session);
            self.course.check_later(now);
        }
        self.course.answer(asker, registered(epoch, (!has_joined).then(|| "the farm is full".to_owned())), now);
        has_joined
    }

    /// Removes the worker of this link, if there is one. Its task is free at once, and the attempt does not count.
    pub(in crate::node) fn end_session(&mut self, link: LinkId, why: &str, now: Time) {
        if self.course.sessions.remove(&link).is_some() {
            self.farm.expel(link, why, now);
        }
    }

    pub(super) fn close_session(&mut self, link: LinkId, why: &str, now: Time) {
        self.end_session(link, why, now);
        self.comm.close(link);
    }

    pub(super) fn check_sessions(&mut self, now: Time) {
        for link in self.course.sessions.keys().copied().collect::<Vec<_>>() {
            let Some(session) = self.course.sessions.get_mut(&link) else { continue };
            // A busy worker may read nothing until its task is done.
            if session.heard + SILENCE <= now && session.attempt.is_none() {
                self.close_session(link, "it has not answered three heartbeats", now);
            } else if let Some((attempt, _)) = session.attempt.take_if(|(_, due)| *due <= now) {
                session.heard = now;
                self.spare_job(link, &attempt, "it has sent no result in time", now);
            } else if session.next_beat <= now {
                session.next_beat = now + BEAT;
                session.beats += 1;
                let to = session.party.clone();
                let sequence = session.beats;
                let assignment_epoch = session.epoch;
                let beat = self.envelope(to, Payload::Heartbeat { sequence, assignment_epoch });
                self.course.send(link, beat);
            } else if let Some((order, due)) =
                session.order.as_mut().filter(|(_, due)| *due <= now && session.attempt.is_none())
            {
                *due = now + ANSWER_WITHIN;
                let order = order.clone();
                self.course.send(link, order);
            }
        }
    }
}
