//! Who this node is in this generation, and the messages that it sends in its name.

use mutirao_loans::course::{ANSWER_WITHIN, Purpose};
use mutirao_state_machine::LinkId;
use mutirao_wire::course::{Envelope, Master, Party, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer};

use crate::node::subjects::Classroom;

impl Classroom<'_> {
    /// A native master as this generation knows it: as a manifest lists it, or else at this address.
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

    pub(super) fn ask_master(&mut self, master: &Master, payload: Payload, purpose: Purpose) {
        let request = self.envelope(master.party.clone(), payload);
        self.course.ask(master.address(), request, purpose, self.own.now);
    }

    /// Sends an order to leave, and repeats it until the worker does. It gets no more tasks.
    pub(super) fn order_worker(&mut self, link: LinkId, order: Payload, now: Time) {
        let Some(party) = self.course.sessions.get(&link).map(|session| session.party.clone()) else { return };
        let order = self.envelope(party, order);
        self.course
            .sessions
            .entry(link)
            .and_modify(|session| session.order = Some((order.clone(), now + ANSWER_WITHIN)));
        self.course.send(link, order);
    }

    /// The answer to a message that its sender has no right to send, in a form that it can read. Errors get none.
    pub(in crate::node) fn refuse_envelope(&mut self, request: &Envelope, error: &ErrorAnswer) -> Option<Body> {
        if matches!(request.payload, Payload::Error { .. } | Payload::Unreadable { is_error: true, .. }) {
            return None;
        }
        let detail = format!("{}: {}; --allow-open admits programs without tokens", error.code.as_str(), error.detail);
        let refusal = self.envelope(request.source.clone(), Payload::error("invalid_state", &detail));
        Some(Body::Course(Box::new(Envelope { request_id: request.request_id, ..refusal })))
    }
}
