//! Connects gossip with the node: its transports, its way into a cluster, and the profile of this master.

use mutirao_peers::gossip;
use mutirao_peers::gossip::Gossip;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::gossip::{Profile, Request};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode, HeartbeatAnswer, Role};

use super::subjects::Peers;

/// The machine that waits for the answer to a request, and the master that was asked.
#[derive(Debug)]
pub(super) enum Purpose {
    Gossip(Address, gossip::Purpose),
    Values(Address),
    Exercise(Address),
    Copies(mutirao_wire::ServerId),
    /// The event loop, whose request had this id.
    EventLoop(Option<mutirao_wire::RequestId>),
    Newcomer(Box<super::strangers::Newcomer>),
}

impl Peers<'_> {
    /// A peer has answered a heartbeat. If it is a native master and no live member, this node joins its cluster.
    pub(super) fn join_gossip(&mut self, link: LinkId, answer: &HeartbeatAnswer, now: Time) {
        let is_new = |gossip: &Gossip| gossip.members().get(&answer.server_id).is_none_or(|it| !it.state.is_live());
        let is_master = answer.presence.as_ref().is_some_and(|presence| presence.role == Role::Master);
        let is_on_loopback = self.gossip.as_ref().is_some_and(|gossip| gossip.own().profile.address.is_loopback());
        if is_on_loopback && self.comm.host_for_remote(link).is_some() {
            self.describe(Some(link), now);
        }
        if !is_master || self.own.stopped || !self.gossip.as_deref().is_some_and(is_new) {
            return;
        }
        let Some(address) = self.registry.address_of(link).cloned() else { return };
        self.describe(Some(link), now);
        if let Some(gossip) = &mut self.gossip {
            gossip.join(address, now);
        }
    }

    pub(super) fn gossip_request(&mut self, reply: &Reply, request: Request, now: Time) {
        self.describe(Some(reply.link), now);
        let (Some(gossip), Some(link)) = (&mut self.gossip, self.comm.links.get(reply.link)) else {
            let detail = "this node takes no part in gossip; ask a master";
            return self.comm.reply_error(reply, ErrorAnswer::new("GOSSIP", ErrorCode::WrongState, detail));
        };
        let answer = gossip.asked(request, |said| self.registry.callable(said, link.remote), now);
        self.comm.reply(reply, answer);
    }

    /// Brings the profile up to date. A node that listens on all addresses takes its own from `link`, until it has one
    /// that other machines can use.
    pub(super) fn describe(&mut self, link: Option<LinkId>, now: Time) {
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
            gossip.describe(change, now);
        }
    }
}
