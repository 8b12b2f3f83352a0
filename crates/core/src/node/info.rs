//! The identity of this node and the nodes that it knows: HEARTBEAT, LEAVE, HELLO, NODES, EVENTS.

use super::Node;
use crate::report::Reports;
use mutirao_machine::{LinkId, Output};
use mutirao_peers::registry::Notice;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, AuthAnswer, Body, Dialect, ErrorAnswer, ErrorCode, EventKind, Heartbeat, HelloAnswer, Listens,
    MAX_LINE_BYTES, Message, NODES_PAGE, NodeEntry, NodesAnswer, NodesQuery, Permission, Presence, RequestId, Role,
    ServerId, ServiceName,
};

impl Node {
    pub(super) fn on_registry(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Ask { link, .. } if self.beat_in_course(link, now) => {}
            Notice::Ask { link, sequence } => {
                let presence = Some(Box::new(self.presence(link)));
                let sender = Some(self.identity.server_id.clone());
                let body = Body::Heartbeat(Heartbeat { sender, presence, listens: None });
                let message = Message { id: RequestId::new(sequence.to_string()), body };
                self.outputs.push_back(Output::Send { link, message });
            }
            Notice::Changed { kind, server_id, address, detail } => {
                self.master_news(kind, &address, now);
                if let (EventKind::PeerTimeout | EventKind::PeerLeft, Some(peer), Some(loans)) =
                    (kind, &server_id, &mut self.loans)
                {
                    loans.peer_timeout(peer, now);
                }
                if server_id.as_ref().is_none_or(|peer| self.is_news(kind, peer)) {
                    self.event(kind, server_id, Some(address), detail);
                }
            }
        }
    }

    pub(super) fn heartbeat(&mut self, link: LinkId, id: Option<RequestId>, heartbeat: Heartbeat, now: Time) {
        self.heartbeats = self.heartbeats.saturating_add(1);
        self.answer(link, id, self.heartbeat_answer(link, &heartbeat));
        let Some(remote) = self.links.get(link).map(|link| link.remote) else { return };
        if let Some((worker, listens)) = heartbeat.listens.map(|listens| *listens)
            && self.worker.is_none()
            && let Some(Listens { host: Some(host), port }) =
                self.directory().checked_listen_address(Some(listens), remote.ip())
        {
            self.farm.listens_at(worker, Address { host, port }, now);
        }
        let Some(presence) = heartbeat.presence else { return };
        if !link.is_outbound() && !self.stopped {
            self.links.speaks(link, presence.server_id.clone());
            if !self.is_in_large_cluster() || (presence.role == Role::Master && !self.registry.is_routine(&presence)) {
                self.group_may_see(now);
            }
            self.registry.heard(&presence, remote, now);
            if presence.role == Role::Worker {
                self.farm.heard(&presence.server_id, now);
            }
        }
    }

    pub(super) fn leave(&mut self, link: LinkId, id: Option<RequestId>, server_id: &ServerId, now: Time) {
        let speaker = self.links.get(link).and_then(|link| link.speaker.as_ref());
        let of_farm = self.farm.worker_on(link) == Some(server_id);
        if speaker == Some(server_id) || of_farm || self.registry.peer_of(link) == Some(server_id) {
            self.farm.left(server_id, now);
            self.gossip.iter_mut().for_each(|gossip| gossip.left(server_id, now));
            return self.registry.left(server_id, now);
        }
        let detail = "LEAVE is accepted only on a link on which SERVER_ID has sent native heartbeats";
        let error = ErrorAnswer::new("LEAVE", ErrorCode::NotNative, detail);
        self.answer(link, id, Body::Error(Box::new(error)));
    }

    pub(super) fn hello(&self, link: LinkId, now: Time) -> HelloAnswer {
        HelloAnswer {
            presence: self.presence(link),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            dialects: Dialect::ALL.iter().map(|dialect| dialect.as_str().to_owned()).collect(),
            line_bytes: MAX_LINE_BYTES as u64,
            secret: self.protected,
            uptime: now.since(self.started),
            heartbeats: self.heartbeats,
            interval: self.config.interval,
            timeout: self.config.timeout,
            supervisor: self.config.supervisor.clone(),
            supervisor_reached: self.reports.as_deref().and_then(Reports::reached),
        }
    }

    pub(super) fn nodes(&self, query: &NodesQuery, service: Option<&ServiceName>, now: Time) -> Body {
        let asked = |entry: &NodeEntry| {
            query.server_id.as_ref().is_none_or(|id| entry.server_id.as_ref() == Some(id))
                && query.address.as_ref().is_none_or(|address| entry.address == *address)
                && query.name.as_ref().is_none_or(|name| entry.name.as_ref() == Some(name))
                && service.is_none_or(|it| entry.server_id.as_ref().is_some_and(|id| self.is_offered_by(id, it)))
        };
        let after = |entry: &NodeEntry| query.after.as_ref().is_none_or(|after| entry.key > *after);
        let all = self.registry(now);
        let mut nodes: Vec<NodeEntry> = all.into_iter().filter(|entry| asked(entry) && after(entry)).collect();
        let one = query.server_id.is_some() || query.address.is_some() || query.name.is_some();
        if one && nodes.is_empty() && query.after.is_none() {
            let detail = "no such node in the registry; NODES without fields lists all";
            return Body::Error(Box::new(ErrorAnswer::new("NODES", ErrorCode::NotFound, detail)));
        }
        let more = nodes.len() > NODES_PAGE;
        nodes.truncate(NODES_PAGE);
        Body::NodesAnswer(Box::new(NodesAnswer { server_id: self.identity.server_id.clone(), nodes, more }))
    }

    pub(super) fn subscribe(&mut self, link: LinkId, id: Option<RequestId>) {
        let known = self.links.get(link).is_some();
        let body = if known && self.events.subscribe(link) {
            Body::EventsAnswer { seq: self.events.seq() }
        } else {
            let detail = "too many event streams are open; try again later";
            Body::Error(Box::new(ErrorAnswer::new("EVENTS", ErrorCode::Busy, detail)))
        };
        self.answer(link, id, body);
    }

    /// The description of this node that it sends on `link`.
    pub(super) fn presence(&self, link: LinkId) -> Presence {
        Presence {
            server_id: self.identity.server_id.clone(),
            name: self.identity.name.clone(),
            address: self.directory().address_on(link),
            role: self.config.role,
            group: self.config.group.clone(),
            group_presence: self.group_presence(),
            load: self.load.report(),
            services: self.known_services(),
        }
    }
}

/// The answer to AUTH of a node that has no secret. On other nodes the event loop answers.
pub(super) fn without_secret(request: &Body) -> Body {
    if let Body::AuthQuestion = request {
        return Body::AuthAnswer(Box::new(AuthAnswer { permissions: Permission::ALL.to_vec(), subject: None }));
    }
    let detail = "this node has no secret, so it knows no tokens; start it with --secret-file";
    Body::Error(Box::new(ErrorAnswer::new("AUTH", ErrorCode::WrongState, detail)))
}
