//! Connects gossip with the node: its transports, its way into a cluster, and the profile of this master.

use std::net::SocketAddr;

use super::Node;
use mutirao_machine::LinkId;
use mutirao_machine::links::Reply;
use mutirao_machine::requests::Outcome;
use mutirao_peers::gossip;
use mutirao_peers::gossip::{Gossip, Notice};
use mutirao_wire::gossip::{Bits, Packet, Profile, Request, WebServer};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, ErrorCode, HeartbeatAnswer, MAX_NAME_BYTES, Role};

/// The machine that waits for the answer to a request, and the master that was asked.
#[derive(Debug)]
pub(super) enum Purpose {
    Gossip(Address, gossip::Purpose),
    Values(Address),
    Copies(mutirao_wire::ServerId),
}

impl Node {
    /// Makes this master take part in gossip. Call it once, before the first input. `run` must come from the operating
    /// system, because it keeps strangers from forging packets. With `has_udp`, call [`Node::poll_packet`] after each input.
    pub(super) fn start_gossip(&mut self, run: u64, has_udp: bool, seed: u64, now: Time) {
        if self.worker.is_some() || self.identity.server_id.as_str().len() > MAX_NAME_BYTES {
            return;
        }
        let profile = Profile {
            version: 0,
            run: Bits(run),
            name: self.identity.name.clone(),
            address: self.directory().own_address(),
            group: self.config.group.clone(),
            load: self.load.report(),
            services: Vec::new(),
            servers: Vec::new(),
        };
        let mut gossip = Gossip::new(self.identity.server_id.clone(), profile, &self.config, seed, now);
        if !has_udp {
            gossip.expect_no_udp();
        }
        (self.gossip, self.packets) = (Some(Box::new(gossip)), has_udp.then(Default::default));
    }

    /// Like [`Node::handle`], for a datagram of gossip. Returns whether it was accepted.
    pub(super) fn handle_packet(&mut self, packet: Packet, now: Time) -> bool {
        self.with_gossip(now, |gossip, now| gossip.datagram(packet, now)).unwrap_or(false)
    }

    /// Like [`Node::handle`]: calls this address from now on, as if it had been configured.
    pub(super) fn add_peer(&mut self, address: &Address, now: Time) {
        let now = self.begin_input(now);
        self.registry.watch(address, now);
        self.settle(now);
    }

    /// The next datagram to send.
    pub(super) fn poll_packet(&mut self) -> Option<(SocketAddr, Packet)> {
        self.packets.as_mut()?.pop_front()
    }

    /// Like [`Node::handle`]: tells the cluster which healthy web servers have registered here.
    pub(super) fn announce_servers(&mut self, servers: Vec<WebServer>, now: Time) {
        self.with_gossip(now, |gossip, now| gossip.describe(|profile| profile.servers = servers, now));
    }

    fn with_gossip<T>(&mut self, now: Time, act: impl FnOnce(&mut Gossip, Time) -> T) -> Option<T> {
        self.settle(now);
        let now = self.begin_input(now);
        let result = self.gossip.as_mut().filter(|_| !self.stopped).map(|gossip| act(gossip, now));
        self.settle(now);
        result
    }

    /// A peer has answered a heartbeat. If it is a native master and no live member, this node joins its cluster.
    pub(super) fn join_gossip(&mut self, link: LinkId, answer: &HeartbeatAnswer, now: Time) {
        let is_new = |gossip: &Gossip| gossip.members().get(&answer.server_id).is_none_or(|it| !it.state.is_live());
        let is_master = answer.presence.as_ref().is_some_and(|presence| presence.role == Role::Master);
        if !is_master || self.stopped || !self.gossip.as_deref().is_some_and(is_new) {
            return;
        }
        let Some(address) = self.registry.address_of(link).cloned() else { return };
        self.describe(Some(link), now);
        if let Some(gossip) = &mut self.gossip {
            gossip.join(address, now);
        }
    }

    pub(super) fn gossip_request(&mut self, reply: &Reply, request: Request, now: Time) {
        if self.stopped {
            return self.reply_error(reply, Self::stopping("GOSSIP"));
        }
        self.describe(Some(reply.link), now);
        let (Some(gossip), Some(link)) = (&mut self.gossip, self.links.get(reply.link)) else {
            let detail = "this node takes no part in gossip; ask a master";
            return self.reply_error(reply, ErrorAnswer::new("GOSSIP", ErrorCode::WrongState, detail));
        };
        let answer = gossip.asked(request, |said| self.registry.callable(said, link.remote), now);
        self.reply(reply, answer);
    }

    /// Brings the profile up to date. A node that listens on all addresses takes its own from `link`, until it has one
    /// that other machines can use.
    fn describe(&mut self, link: Option<LinkId>, now: Time) {
        let address = link.map(|link| self.directory().address_on(link));
        let services = self.known_services().into_iter().map(|offer| offer.name).collect();
        let load = self.load.report();
        let change = |profile: &mut Profile| {
            let is_better =
                |new: &Address| profile.address.is_wildcard() || (profile.address.is_loopback() && !new.is_loopback());
            if let Some(address) = address.filter(is_better) {
                profile.address = address;
            }
            (profile.services, profile.load) = (services, load);
        };
        if let Some(gossip) = &mut self.gossip {
            gossip.describe(change, now);
        }
    }

    pub(super) fn on_gossip(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Send { to, packet } => {
                if let Some(packets) = &mut self.packets {
                    packets.push_back((to, packet));
                }
            }
            Notice::Ask { to, request, purpose } => {
                self.requests.ask(to.clone(), Body::Gossip(Box::new(request)), Purpose::Gossip(to, purpose), now);
            }
            Notice::Describe => {
                self.describe(None, now);
                self.call_spared(now);
            }
            Notice::Changed { before, after } => self.member_changed(before.as_deref(), &after, now),
            Notice::Forgotten(member) => self.member_forgotten(&member),

            Notice::Values { at, notes } => self.values.iter_mut().for_each(|it| it.announced(at.clone(), &notes, now)),
            Notice::ValuesDigest { at, digest } => {
                self.values.iter_mut().for_each(|it| it.compare(at.clone(), digest, now))
            }
        }
    }

    pub(super) fn on_outcome(&mut self, Outcome { request, answer }: Outcome<Purpose>, now: Time) {
        match request.purpose {
            _ if self.stopped => {}
            Purpose::Copies(partner) => self.copy_answered(&partner, answer.ok(), now),
            Purpose::Values(to) => {
                if let Some(values) = &mut self.values {
                    values.answered(to, answer.ok(), now);
                }
            }
            Purpose::Gossip(to, purpose) => {
                if let Some(gossip) = &mut self.gossip {
                    gossip.answered(&to, purpose, answer.map_err(|(why, _)| why), now);
                }
            }
        }
    }
}
