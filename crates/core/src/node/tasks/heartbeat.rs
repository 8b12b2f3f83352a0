//! Handles HEARTBEAT: answers it, sends it, and passes the peers' answers to the registry. Also handles LEAVE.
//!
//! Between native nodes, a heartbeat carries the sender's description of itself. A bare `{"TASK":"HEARTBEAT"}` usually
//! does not get here, because the connection answers it with a prepared line (`wire/dialect/edge.rs`).

use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, Heartbeat, HeartbeatAnswer, Listens, Message, Presence, RequestId, Role,
    ServerId,
};

use crate::node::subjects::{Peers, SelfDescription};

impl Peers<'_> {
    pub(in crate::node) fn on_heartbeat(
        &mut self,
        link: LinkId,
        id: Option<RequestId>,
        heartbeat: Heartbeat,
        now: Time,
    ) {
        self.record_borrower_heartbeat(link, &heartbeat, now);
        self.outbox.heartbeats = self.outbox.heartbeats.saturating_add(1);
        self.outbox.answer(link, id, self.description().heartbeat_answer(link, &heartbeat));
        let Some(remote) = self.outbox.links.get(link).map(|link| link.remote) else { return };
        if let Some((worker, listens)) = heartbeat.listens.map(|listens| *listens)
            && self.worker.is_none()
            && let Some(Listens { host: Some(host), port }) =
                self.directory().checked_listen_address(Some(listens), remote.ip())
        {
            self.farm.set_listen_address(worker, Address { host, port }, now);
        }
        let Some(presence) = heartbeat.presence else { return };
        if !link.is_outbound() && !self.own.stopped {
            self.outbox.links.set_peer_id(link, presence.server_id.clone());
            if (!self.cluster.is_large || (presence.role == Role::Master && !self.registry.is_routine(&presence)))
                && let Some(group) = self.group.as_mut()
            {
                group.poll_soon(now);
            }
            self.registry.on_presence(&presence, remote, now);
            if presence.role == Role::Worker {
                self.farm.mark_alive(&presence.server_id, now);
                if let Some(order) = self.loans.as_ref().and_then(|loans| loans.return_command(&presence.server_id)) {
                    self.outbox.send(link, Message::plain(Body::Move(Box::new(order))));
                }
            }
        }
    }

    pub(in crate::node) fn on_heartbeat_answer(
        &mut self,
        link: LinkId,
        id: Option<&RequestId>,
        mut answer: HeartbeatAnswer,
        now: Time,
    ) {
        let details = *answer.details.take().unwrap_or_default();
        answer.presence.take_if(|presence| self.is_own_heartbeat_sent_back(link, presence, now));
        if let Some(presence) = &mut answer.presence {
            self.discard_mirrored_fields(link, presence);
        }
        if answer.presence.as_ref().is_some_and(|presence| self.start_newcomer_check(link, presence, now)) {
            return;
        }
        if let Some(loans) = &mut self.loans {
            loans.peer_alive(&answer.server_id, now);
        }
        self.join_gossip(link, &answer, now);
        if !answer.presence.as_ref().is_some_and(|claimed| self.registry.is_routine(claimed))
            && let Some(group) = self.group.as_mut()
        {
            group.poll_soon(now);
        }
        let peer = answer.server_id.clone();
        self.registry.set_answer_form(link, details.is_course, details.omitted);
        self.registry.on_answer(link, id.map(RequestId::as_str), answer, now);
        if let Some(name) = details.name {
            self.registry.set_description(link, name, None);
        }
        self.sync_gossip_status(&peer, now);
    }

    pub(in crate::node) fn on_leave(&mut self, link: LinkId, id: Option<RequestId>, server_id: &ServerId, now: Time) {
        let sender = self.outbox.links.get(link).and_then(|link| link.peer_id.as_ref());
        let is_farm_worker = self.farm.worker_on(link) == Some(server_id);
        if sender == Some(server_id) || is_farm_worker || self.registry.peer_of(link) == Some(server_id) {
            self.farm.on_leave(server_id, now);
            if let Some(gossip) = self.gossip.as_mut() {
                gossip.on_member_left(server_id, now);
            }
            if let Some(group) = self.group.as_mut() {
                group.poll_soon(now);
            }
            return self.registry.on_peer_left(server_id, now);
        }
        let detail =
            "LEAVE is accepted only on a connection on which SERVER_ID has sent heartbeats in mutirão's own protocol";
        let error = ErrorAnswer::new("LEAVE", ErrorCode::NotNative, detail);
        self.outbox.answer(link, id, Body::Error(Box::new(error)));
    }

    pub(in crate::node) fn send_heartbeat(&mut self, link: LinkId, sequence: u64) {
        let mut presence = self.description().presence(link);
        if self.registry.row_on(link).is_some_and(|row| row.is_masked) {
            presence.role = Role::Worker;
        }
        let is_named = self.worker.is_some() && self.registry.row_on(link).is_some_and(|row| row.may_send_worker_id());
        let listens = (is_named && presence.address.port != 0)
            .then(|| Box::new((presence.server_id.clone(), presence.address.clone().into())));
        let presence = Some(Box::new(presence));
        let omits_sender = listens.is_some() && self.registry.row_on(link).is_some_and(|row| row.may_mistake_sender());
        let sender = (!omits_sender).then(|| self.own.identity.server_id.clone());
        let body = Body::Heartbeat(Heartbeat { sender, presence, listens });
        self.outbox.send(link, Message { id: RequestId::new(sequence.to_string()), body });
    }

    /// Treats a heartbeat from a borrower as proof that it is alive, even if this master sends it no heartbeats.
    fn record_borrower_heartbeat(&mut self, link: LinkId, heartbeat: &Heartbeat, now: Time) {
        if link.is_outbound() || self.own.stopped {
            return;
        }
        let sender = heartbeat.presence.as_ref().map(|presence| &presence.server_id).or(heartbeat.sender.as_ref());
        let from = self.outbox.links.get(link).map(|link| link.remote.ip());
        if let (Some(loans), Some(sender), Some(from)) = (&mut self.loans, sender, from) {
            loans.on_borrower_heartbeat(sender, from, now);
        }
    }
}

impl SelfDescription<'_> {
    /// The description of this node that it sends on `link`.
    pub(in crate::node) fn presence(&self, link: LinkId) -> Presence {
        Presence {
            server_id: self.own.identity.server_id.clone(),
            name: self.own.identity.name.clone(),
            address: self.directory().address_on(link),
            role: self.own.config.role,
            group: self.own.config.group.clone(),
            group_presence: self.directory().group_presence(),
            load: self.load.report(),
            services: self.own.known_services(self.farm),
        }
    }

    /// Builds the answer to a heartbeat, without recording anything about its sender.
    pub(in crate::node) fn heartbeat_answer(&self, link: LinkId, heartbeat: &Heartbeat) -> Body {
        let presence = heartbeat.presence.as_ref().map(|_| Box::new(self.presence(link)));
        Body::HeartbeatAnswer(HeartbeatAnswer {
            server_id: self.own.identity.server_id.clone(),
            presence,
            details: None,
        })
    }
}
