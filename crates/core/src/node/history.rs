//! Records finished jobs and events in the history, and starts cluster-wide searches for HISTORY requests.

use mutirao_queue::history::classify;
use mutirao_queue::history::search::PendingPeer;
use mutirao_state_machine::LogLevel;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Event, EventKind, HistoryQuery, Message, NodeEntry, Role, ServerId, Status, Unreached};

use super::subjects::HistoryHandler;

impl HistoryHandler<'_> {
    #[inline]
    pub(super) fn record_jobs(&mut self) {
        self.queue.flush_completions(self.history, self.own.now);
    }

    /// Adds an event that is not about a job.
    pub(super) fn record_event(&mut self, event: Event) {
        if self.worker.is_some() {
            return;
        }
        let (_, is_worker) = classify(event.kind);
        self.record_jobs();
        // A peer that has never answered is known by its address.
        let node = event.server_id.clone().or_else(|| ServerId::new(event.address.as_ref()?.to_string()));
        if let Some(node) = &node {
            let is_here = |id: &ServerId| self.farm.is_borrowed(id).is_some();
            let name =
                if is_worker { is_here(node).then(|| self.farm.name_of(node)) } else { self.registry.name_of(node) };
            if let Some(name) = name.or((*node == self.own.identity.server_id).then_some(&self.own.identity.name)) {
                self.history.record_name(node, name, is_here);
                self.history.record_lender(node, None);
            }
        }
        self.history.add_event(event.kind, node, event.loan_id, &event.detail, *event.facts, self.own.now);
    }

    /// Logs an incident that affects an app, adds it to the history, and sends it to the clients that subscribe to
    /// events.
    pub(super) fn publish_incident(&mut self, mut incident: Event) {
        incident.seq = self.outbox.events.next_seq();
        let level = if incident.kind == EventKind::ServiceMoved { LogLevel::Info } else { LogLevel::Warn };
        self.outbox.log(level, format!("{}: {}", incident.kind.as_str(), incident.detail));
        for link in self.outbox.events.streams().collect::<Vec<_>>() {
            self.outbox.send(link, Message::plain(Body::Event(Box::new(incident.clone()))));
        }
        self.record_jobs();
        if let Some((worker, name)) = incident.server_id.as_ref().zip(incident.worker_name.as_ref()) {
            self.history.record_name(worker, name, |id| self.farm.is_borrowed(id).is_some());
        }
        self.history.add_incident(incident, self.own.now);
    }

    /// Answers HISTORY.
    pub(super) fn search(&mut self, reply: Reply, query: HistoryQuery, now: Time) {
        let page = self.history.page(&query, &self.own.identity, &|number| self.queue.id(number), now);
        if query.local || query.since.is_some() {
            return self.outbox.reply(&reply, Body::HistoryAnswer(Box::new(page)));
        }
        let alive = self.registry.masters();
        let is_master = |peer: &NodeEntry| peer.role != Some(Role::Worker) && !peer.is_second_address();
        let peers = self.registry.view(now).into_iter().filter(is_master).map(|peer| {
            let native = alive.iter().find(|it| Some(&it.presence.server_id) == peer.server_id.as_ref());
            let reason = match (peer.status_for_alerts(), peer.role) {
                (Status::Unknown, _) => "that master has never answered",
                (Status::Timeout, _) => "that master does not answer heartbeats",
                (Status::Left, _) => "that master has left",
                (Status::Alive, None) => "that master is a third-party program, which keeps no history",
                (Status::Alive, Some(_)) => "there is no connection to that master",
            };
            let name = peer.name.unwrap_or(peer.key);
            let address = peer.address;
            let link = peer.server_id.zip(native.map(|native| native.link));
            PendingPeer { link, unreached: Unreached { name, address, reason: reason.to_owned() } }
        });
        self.searches.begin(reply, query, (self.own.identity.server_id.clone(), page), peers.collect(), now);
    }
}
