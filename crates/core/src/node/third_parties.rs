//! Helps the registry find out whether a peer is a third-party program: sends the registry's probes, and passes the
//! answers back to it.

use mutirao_peers::registry::LoadError;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::masters::Implementation;
use mutirao_state_machine::requests::{REQUEST_TIMEOUT, RequestOutcome, RequestPolicy};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorCode, GroupPresence, Heartbeat, LoadReport, Message, Presence, Protocol, RequestId,
};

use super::subjects::Peers;

pub(super) const LOAD_POLICY: RequestPolicy =
    RequestPolicy { owner: LinkOwner::LoadPolls, shares_connections: false, timeout: Some(REQUEST_TIMEOUT) };

/// The request `ID` of the `HELLO` probe, which distinguishes its errors from those about heartbeats.
const HELLO_ID: &str = "hello";

/// Whether a native node could answer a well-formed request with this error code.
pub(super) fn is_native_refusal(code: &ErrorCode) -> bool {
    matches!(code, ErrorCode::Unauthorized | ErrorCode::Forbidden | ErrorCode::Busy | ErrorCode::Stopping)
}

impl Peers<'_> {
    pub(super) fn send_plain_heartbeat(&mut self, link: LinkId) {
        self.outbox.send(link, Message::plain(Body::Heartbeat(Heartbeat::default())));
    }

    pub(super) fn send_hello(&mut self, link: LinkId) {
        self.outbox.send(link, Message { id: RequestId::new(HELLO_ID), body: Body::Hello });
    }

    /// Clears the fields of a heartbeat answer that merely echo this node's own. Some programs answer by sending the
    /// heartbeat back with only the id changed.
    pub(super) fn discard_mirrored_fields(&self, link: LinkId, presence: &mut Presence) {
        let own = &self.own.identity;
        if presence.name == own.name
            && presence.server_id != own.server_id
            && presence.address == self.directory().address_on(link)
            && self.registry.row_on(link).is_some_and(|row| !row.is_native())
        {
            presence.name = presence.server_id.short().to_owned();
            presence.group_presence = GroupPresence::default();
            presence.load = LoadReport::default();
            presence.services.clear();
        }
    }

    /// Whether another program has answered by sending this node's heartbeat back, even with its id. A secured node
    /// cannot tell, because heartbeats that it receives before authentication do not reach the core.
    pub(super) fn is_own_heartbeat_sent_back(&self, link: LinkId, presence: &Presence, now: Time) -> bool {
        presence.server_id == self.own.identity.server_id
            && presence.address == self.directory().address_on(link)
            && !self.own.protected
            && !self.registry.may_lead_here(link, now)
    }

    /// Handles a message if it answers the `HELLO` probe. Returns whether it did.
    pub(super) fn on_hello_answer(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body) -> bool {
        let is_ours = |task: &str| id.map_or(task == "HELLO", |id| id.as_str() == HELLO_ID);
        let implementation = match body {
            Body::HelloAnswer(_) => Implementation::Native,
            Body::Error(error) if is_ours(&error.task) && is_native_refusal(&error.code) => Implementation::Native,
            Body::Error(error) if is_ours(&error.task) => Implementation::ThirdParty,
            _ => return false,
        };
        let protocol = if let Body::HelloAnswer(hello) = body { hello.protocol } else { Protocol::OWN };
        self.registry.on_hello_answer(link, implementation, protocol)
    }

    pub(super) fn on_load_polled(&mut self, RequestOutcome { request, answer }: RequestOutcome<Address>, now: Time) {
        let outcome = match answer {
            Ok(Body::PeerLoad(load)) => load.map_err(LoadError::Invalid),
            Ok(Body::Error(error)) if error.code == ErrorCode::Forbidden => Err(LoadError::Forbidden),
            _ => Err(LoadError::Unanswered),
        };
        self.registry.on_load_answer(&request.purpose, outcome, now);
    }
}
