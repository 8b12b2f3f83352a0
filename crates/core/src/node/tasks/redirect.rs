//! Handles REDIRECT: names the node that a new client should use, which is this one unless a peer is less busy.

use mutirao_peers::registry::ThirdPartyTarget;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::{Body, MAX_HOPS, Redirect};

use crate::node::loopback::loopback_only_hint;
use crate::node::subjects::CallHandler;

impl CallHandler<'_> {
    /// Answers a REDIRECT request with the address that a new client should use.
    pub(in crate::node) fn on_redirect(&mut self, reply: &Reply, hops: u32) {
        let busy = self.load.is_hot() || self.load.report().saturated;
        let can_reach = |address: &_| self.outbox.can_reach(reply.link, address);
        let better = if hops < MAX_HOPS { self.availability().redirect_target(self.load, can_reach) } else { None };
        let native = better.map(|other| (other.score, other.address, other.presence.name.as_str()));
        let third_party = if hops < MAX_HOPS { self.third_party_redirect_target(reply.link) } else { None };
        let best = native.into_iter().chain(third_party.map(|other| (other.score, other.address, other.name))).min();
        let redirect = match best {
            Some((_, address, name)) => {
                let reason = match self.availability().is_retiring() {
                    true => format!("this master is {}", self.availability().state_name()),
                    false => format!("{name} is less busy"),
                };
                Redirect { task: "REDIRECT".to_owned(), target: address.clone(), hops: hops + 1, reason }
            }
            None => {
                let reason = match self.availability().redirect_target(self.load, |address| !can_reach(address)) {
                    Some(closed) => loopback_only_hint(&closed.presence.name),
                    None if busy => "no neighbour is less busy".to_owned(),
                    None => "this node is not busy".to_owned(),
                };
                let target = self.directory().address_on(reply.link);
                Redirect { task: "REDIRECT".to_owned(), target, hops, reason }
            }
        };
        self.outbox.reply(reply, Body::Redirect(Box::new(redirect)));
    }

    /// The third-party peer to which the client on this link should be redirected. A secured master never picks one,
    /// because anyone can run such a peer and clients would send it their tokens.
    fn third_party_redirect_target(&self, link: LinkId) -> Option<ThirdPartyTarget<'_>> {
        if self.own.protected {
            return None;
        }
        let is_remote = self.outbox.host_for_remote(link).is_some();
        self.registry.third_party_targets().into_iter().find(|other| {
            // There is no way to know whether a peer with a loopback address also listens on the network, so never send
            // a remote client there.
            let is_reachable = !is_remote || !other.address.is_loopback();
            is_reachable && (self.availability().is_retiring() || self.load.should_redirect_to(other.score))
        })
    }
}
