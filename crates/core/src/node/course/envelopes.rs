//! Builds the envelopes (messages) that this node sends in the course protocol (generation 2026/2), and the identity
//! that they carry.

use mutirao_loans::course::{CourseRequestPurpose, REQUEST_TIMEOUT};
use mutirao_state_machine::LinkId;
use mutirao_wire::course::{Envelope, Master, Party, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer};

use crate::node::subjects::DialectHandler;

impl DialectHandler<'_> {
    /// The identity under which a native master appears in the course protocol: its entry in the team's manifest, or
    /// else `party` at `address`.
    pub(super) fn as_master(&self, party: Party, address: &Address) -> Master {
        self.course.settings.master_named(&party.node_label).cloned().unwrap_or_else(|| party.at(address))
    }

    pub(super) fn own_master(&self, address: &Address) -> Master {
        self.as_master(Party::master(&self.own.identity.server_id, &self.own.identity.name), address)
    }

    pub(super) fn own_party(&self) -> Party {
        let as_master = || self.own_master(&Address::of(self.own.config.bind)).party;
        self.worker.as_ref().map_or_else(as_master, |it| it.parties().0)
    }

    pub(super) fn envelope(&mut self, to: Party, payload: Payload) -> Envelope {
        let own = self.own_party();
        self.course.stamper.stamp(own, to, payload, self.own.now)
    }

    pub(super) fn send_to_master(&mut self, master: &Master, payload: Payload, purpose: CourseRequestPurpose) {
        let request = self.envelope(master.party.clone(), payload);
        self.course.send_request(master.address(), request, purpose, self.own.now);
    }

    /// Sends a worker a move command, which is resent until it leaves. The worker gets no further tasks.
    pub(super) fn send_move_command(&mut self, link: LinkId, command: Payload, now: Time) {
        let Some(party) = self.course.sessions.get(&link).map(|session| session.party.clone()) else { return };
        let command = self.envelope(party, command);
        self.course
            .sessions
            .entry(link)
            .and_modify(|session| session.move_command = Some((command.clone(), now + REQUEST_TIMEOUT)));
        self.course.send(link, command);
    }

    /// The refusal of an unauthorised message, in a form that its sender can read. Error messages get no answer.
    pub(in crate::node) fn refuse_envelope(&mut self, request: &Envelope, error: &ErrorAnswer) -> Option<Body> {
        if matches!(request.payload, Payload::Error { .. } | Payload::Unreadable { is_error: true, .. }) {
            return None;
        }
        let detail = format!(
            "{}: {}; to admit programs without tokens, start this node with --allow-open",
            error.code.as_str(),
            error.detail
        );
        let refusal = self.envelope(request.source.clone(), Payload::error("invalid_state", &detail));
        Some(Body::Course(Box::new(Envelope { request_id: request.request_id, ..refusal })))
    }
}
