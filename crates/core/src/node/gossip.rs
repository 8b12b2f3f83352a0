//! Connects the gossip protocol to the node: joining a cluster, answering gossip requests, and keeping this master's
//! profile up to date.
//!
//! A *profile* is the description of itself that a master spreads through gossip.

use mutirao_peers::gossip;
use mutirao_peers::gossip::Gossip;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::gossip::{Profile, Request};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode, HeartbeatAnswer, Role};

use super::subjects::Peers;

/// Identifies the state machine that is waiting for the answer to a request, and the master that was asked.
#[derive(Debug)]
pub(super) enum RequestPurpose {
    Gossip(Address, gossip::GossipPurpose),
    Values(Address),
    Exercise(Address),
    Replication(mutirao_wire::ServerId),
    /// A request made on behalf of the event loop, with its original id.
    EventLoop(Option<mutirao_wire::RequestId>),
    Newcomer(Box<super::newcomers::Newcomer>),
}

impl Peers<'_> {
    /// Joins the gossip cluster of a peer that has answered a heartbeat, if it is a native master and not already a
    /// live member.
    pub(super) fn join_gossip(&mut self, link: LinkId, answer: &HeartbeatAnswer, now: Time) {
        let is_new = |gossip: &Gossip| gossip.members().get(&answer.server_id).is_none_or(|it| !it.state.is_live());
        let is_master = answer.presence.as_ref().is_some_and(|presence| presence.role == Role::Master);
        let is_on_loopback = self.gossip.as_ref().is_some_and(|gossip| gossip.own().profile.address.is_loopback());
        if is_on_loopback && self.outbox.host_for_remote(link).is_some() {
            self.update_profile(Some(link), now);
        }
        if !is_master || self.own.stopped || !self.gossip.as_deref().is_some_and(is_new) {
            return;
        }
        let Some(address) = self.registry.address_of(link).cloned() else { return };
        self.update_profile(Some(link), now);
        if let Some(gossip) = &mut self.gossip {
            gossip.join(address, now);
        }
    }

    pub(super) fn on_gossip_request(&mut self, reply: &Reply, request: Request, now: Time) {
        self.update_profile(Some(reply.link), now);
        let (Some(gossip), Some(link)) = (&mut self.gossip, self.outbox.links.get(reply.link)) else {
            let detail = "this node does not track the cluster's members (gossip); ask a master";
            return self.outbox.reply_error(reply, ErrorAnswer::new("GOSSIP", ErrorCode::WrongState, detail));
        };
        let answer = gossip.on_request(request, |claimed| self.registry.connect_address(claimed, link.remote), now);
        self.outbox.reply(reply, answer);
    }

    /// Updates the services, load and address that this master announces through gossip. If the announced address is a
    /// wildcard or loopback address, this node's address on `link` may replace it.
    pub(super) fn update_profile(&mut self, link: Option<LinkId>, now: Time) {
        let address = link.map(|link| self.directory().address_on(link));
        let services = self.own.known_services(self.farm).into_iter().map(|offer| offer.name).collect();
        let load = self.load.report();
        let change = |profile: &mut Profile| {
            let is_better =
                |new: &Address| profile.address.is_wildcard() || (profile.address.is_loopback() && !new.is_loopback());
            if let Some(address) = address.filter(is_better) {
                profile.address = address;
            }
            profile.services = services;
            profile.load = load;
        };
        if let Some(gossip) = &mut self.gossip {
            gossip.update_profile(change, now);
        }
    }
}
