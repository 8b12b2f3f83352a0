//! What the HTTP API and the authentication read of a node, without sending it a request.

use std::time::Duration;

use super::Node;
use crate::core::LinkId;
use crate::core::worker::Phase;
use crate::time::Time;
use crate::wire::{Body, Heartbeat, HeartbeatAnswer, ServerId, ServiceOffer, WorkerView};

impl Node {
    pub(crate) fn uptime(&self, now: Time) -> Duration {
        now.since(self.started)
    }

    /// The conditions for taking new work, each with its name and whether it holds. A quorum is not among them, because jobs
    /// and calls need none.
    pub(crate) fn readiness(&self, now: Time) -> [(&'static str, bool); 2] {
        match self.worker.as_ref().map(|worker| worker.state().phase) {
            Some(phase) => [("shutdown", phase != Phase::Draining), ("master", phase == Phase::Serving)],
            None => [("shutdown", !self.stopped), ("disk", self.queue.disk_trouble(now).is_none())],
        }
    }

    /// The services of this node and of its workers.
    pub(crate) fn local_services(&self) -> Vec<ServiceOffer> {
        let is_new = |offer: &ServiceOffer| !self.offers.iter().any(|own| own.name == offer.name);
        self.offers.iter().cloned().chain(self.farm.offers().into_iter().filter(is_new)).collect()
    }

    /// A page of the workers, and whether more follow.
    pub(crate) fn workers_after(&self, after: Option<&ServerId>, now: Time) -> (Vec<WorkerView>, bool) {
        self.farm.view(after, now)
    }

    /// The answer to a heartbeat. Nothing is learnt from it.
    pub(crate) fn heartbeat_answer(&self, link: LinkId, heartbeat: &Heartbeat) -> Body {
        let presence = heartbeat.presence.as_ref().map(|_| Box::new(self.presence(link)));
        Body::HeartbeatAnswer(HeartbeatAnswer { server_id: self.identity.server_id.clone(), presence })
    }
}
