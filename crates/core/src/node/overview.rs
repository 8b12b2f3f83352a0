//! How this node and the other masters appear to those who ask.

use mutirao_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Heartbeat, HeartbeatAnswer, NodeEntry, ServerId};

use super::Node;

impl Node {
    /// An entry for this node, followed by those of all other known nodes.
    pub(super) fn masters(&self, now: Time) -> Vec<NodeEntry> {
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
    pub(super) fn link_to(&self, master: &ServerId) -> Option<LinkId> {
        self.registry.native_link_to(master)
    }

    /// The answer to a heartbeat. Nothing is learnt from it.
    pub(super) fn heartbeat_answer(&self, link: LinkId, heartbeat: &Heartbeat) -> Body {
        let presence = heartbeat.presence.as_ref().map(|_| Box::new(self.presence(link)));
        Body::HeartbeatAnswer(HeartbeatAnswer { server_id: self.identity.server_id.clone(), presence })
    }
}
