//! What the HTTP API and the authentication read of a node, without sending it a request.

use std::time::Duration;

use super::Node;
use mutirao_farm::worker::Phase;
use mutirao_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Heartbeat, HeartbeatAnswer, NodeEntry, ServerId, ServiceOffer, WorkerView};

impl Node {
    #[doc(hidden)]
    pub fn uptime(&self, now: Time) -> Duration {
        now.since(self.started)
    }

    /// The conditions for taking new work, each with its name and whether it holds. A quorum is not among them, because jobs
    /// and calls need none.
    #[doc(hidden)]
    pub fn readiness(&self, now: Time) -> Vec<(&'static str, bool)> {
        match self.worker.as_ref().map(|worker| worker.state().phase) {
            Some(phase) => vec![("shutdown", phase != Phase::Draining), ("master", phase == Phase::Serving)],
            None => vec![
                ("shutdown", !self.stopped && !self.maintenance.is_stopping()),
                ("drain", !self.is_drained()),
                ("disk", self.queue.disk_trouble(now).is_none()),
                ("values", self.values.as_ref().is_none_or(|values| values.is_ready())),
            ],
        }
    }

    /// The services of this node and of its workers.
    #[doc(hidden)]
    pub fn local_services(&self) -> Vec<ServiceOffer> {
        let is_new = |offer: &ServiceOffer| !self.offers.iter().any(|own| own.name == offer.name);
        self.offers.iter().cloned().chain(self.farm.offers().into_iter().filter(is_new)).collect()
    }

    /// A page of the workers, and whether more follow.
    #[doc(hidden)]
    pub fn workers_after(&self, after: Option<&ServerId>, now: Time) -> (Vec<WorkerView>, bool) {
        self.farm.view(after, now)
    }

    /// The drained workers, including those that are off or belong to other masters.
    #[doc(hidden)]
    pub fn drained_workers(&self) -> impl Iterator<Item = &ServerId> {
        self.farm.drained()
    }

    /// An entry for this node, followed by those of all other known nodes.
    #[doc(hidden)]
    pub fn masters(&self, now: Time) -> Vec<NodeEntry> {
        let own = NodeEntry::own(self.presence(LinkId::OWN));
        let mut all: Vec<NodeEntry> = [own].into_iter().chain(self.registry(now)).collect();
        // The group knows of a new leader before the next heartbeat tells of it.
        let (group_id, leader) = (all[0].group_id.clone(), self.group_presence().leader);
        for member in all.iter_mut().filter(|entry| group_id.is_some() && entry.group_id == group_id) {
            member.leads = member.server_id == leader;
        }
        all
    }

    /// The open link to a native master that is ALIVE.
    #[doc(hidden)]
    pub fn link_to(&self, master: &ServerId) -> Option<LinkId> {
        self.registry.native_link_to(master)
    }

    /// The master of this worker.
    #[doc(hidden)]
    pub fn master_address(&self) -> Option<Address> {
        self.worker.as_ref()?.state().master
    }

    /// The answer to a heartbeat. Nothing is learnt from it.
    #[doc(hidden)]
    pub fn heartbeat_answer(&self, link: LinkId, heartbeat: &Heartbeat) -> Body {
        let presence = heartbeat.presence.as_ref().map(|_| Box::new(self.presence(link)));
        Body::HeartbeatAnswer(HeartbeatAnswer { server_id: self.identity.server_id.clone(), presence })
    }
}
