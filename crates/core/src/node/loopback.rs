//! Rewrites loopback addresses in messages to other machines, where they would refer to the receiver itself.
//!
//! The state machines use the addresses that this node connects to. When a message leaves for another machine, each
//! loopback host in it is replaced by the host at which that machine reached this one. A peer that listens only on
//! loopback has no such address, so handlers check [`NodeOutbox::can_reach`] before they send anybody there.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use mutirao_state_machine::{Config, LinkId};
use mutirao_wire::{Address, Body, Host, MoveKind};

use super::outbox::NodeOutbox;

/// Translates loopback addresses, based on how the nodes on this machine listen.
#[derive(Debug, Default)]
pub(super) struct LoopbackTranslator {
    advertised: Option<Host>,
    /// The ports of this node's loopback peers, and whether each peer listens only on loopback.
    peers: BTreeMap<u16, bool>,
}

/// The message explaining that a master listens only on loopback, and how to fix that.
pub(super) fn loopback_only_hint(name: &str) -> String {
    format!("{name} listens only on loopback; other machines need it started with --host 0.0.0.0")
}

impl LoopbackTranslator {
    pub(super) fn new(config: &Config) -> LoopbackTranslator {
        LoopbackTranslator { advertised: config.advertise.clone().map(|address| address.host), peers: BTreeMap::new() }
    }

    pub(super) fn record_peer(&mut self, port: u16, is_closed: bool) {
        self.peers.insert(port, is_closed);
    }

    /// The host by which the remote end of a connection reaches this machine. `None` if both ends are on this machine.
    pub(super) fn host_for_remote(&self, local: SocketAddr, remote: IpAddr) -> Option<Host> {
        let local = local.ip().to_canonical();
        let remote = remote.to_canonical();
        (!remote.is_loopback() && remote != local).then(|| self.advertised.clone().unwrap_or(Host::Ip(local)))
    }

    pub(super) fn is_loopback_only(&self, address: &Address) -> bool {
        address.is_loopback() && self.peers.get(&address.port) == Some(&true)
    }

    /// Translates `address` for a remote machine that reaches this one at `host`. `None` if the address is not
    /// reachable from there.
    pub(super) fn external(&self, address: &Address, host: &Host) -> Option<Address> {
        let external = Address { host: host.clone(), port: address.port };
        let is_better =
            (address.is_loopback() || address.is_wildcard()) && !external.is_loopback() && !external.is_wildcard();
        (!self.is_loopback_only(address)).then(|| if is_better { external } else { address.clone() })
    }

    fn translate(&self, body: &mut Body, host: &Host) {
        let replace = |address: &mut Address| {
            if let Some(external) = self.external(address, host) {
                *address = external;
            }
        };
        // A borrowed worker may have supplied its home master's address itself. A loopback address then refers to the
        // worker's machine rather than this one, so rewrite it only if its port is that of one of this node's local
        // peers.
        let is_peer = |home: &&mut Address| self.peers.contains_key(&home.port);
        match body {
            Body::Redirect(redirect) => replace(&mut redirect.target),
            Body::Move(order) if order.kind == MoveKind::Return && order.native.is_none() => {
                order.target.iter_mut().filter(is_peer).for_each(replace);
            }
            Body::Move(order) => order.target.iter_mut().for_each(replace),
            Body::Register(registration) => registration.home.iter_mut().for_each(replace),
            Body::WorkerWelcome(welcome) => {
                welcome.failover = welcome.failover.iter().filter_map(|it| self.external(it, host)).collect();
                if let Some(terms) = &mut welcome.terms {
                    terms.owner_address.take_if(|home| self.is_loopback_only(home));
                    terms.owner_address.iter_mut().filter(is_peer).for_each(replace);
                }
            }
            Body::ElectAnswer(answer) => {
                if let Some(leader) = answer.leader.as_ref().filter(|leader| self.is_loopback_only(&leader.address)) {
                    answer.reason.get_or_insert(loopback_only_hint(&leader.name));
                }
                let members = answer.leader.iter_mut().chain(&mut answer.voters).chain(&mut answer.learners);
                members.for_each(|member| replace(&mut member.address));
            }
            Body::MembersAnswer(answer) => answer.members.iter_mut().for_each(|(it, _)| replace(&mut it.address)),
            Body::Admission(admission) => admission.members.iter_mut().for_each(|it| replace(&mut it.address)),
            _ => {}
        }
    }
}

impl NodeOutbox {
    /// The host by which the remote end of a link reaches this machine. `None` if both ends are on this machine.
    pub(super) fn host_for_remote(&self, link: LinkId) -> Option<Host> {
        self.links.get(link).and_then(|link| self.loopback.host_for_remote(link.local, link.remote.ip()))
    }

    /// Translates `address` for use by the remote end of a link. `None` if the address is not reachable from there.
    pub(super) fn address_for(&self, link: LinkId, address: &Address) -> Option<Address> {
        self.host_for_remote(link).map_or_else(|| Some(address.clone()), |host| self.loopback.external(address, &host))
    }

    pub(super) fn can_reach(&self, link: LinkId, address: &Address) -> bool {
        self.address_for(link, address).is_some()
    }

    /// Rewrites the loopback addresses in a message, because a receiver on another machine cannot reach them.
    #[inline]
    pub(super) fn translate(&self, link: LinkId, body: &mut Body) {
        // Job messages contain no addresses, and are too frequent to justify looking up the link.
        if !matches!(body, Body::Job(_) | Body::JobAnswer(_) | Body::WorkerStatus(_) | Body::StatusAck(_))
            && let Some(host) = self.host_for_remote(link)
        {
            self.loopback.translate(body, &host);
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{decode, encode};

    use super::*;

    /// Translates a message sent from 10.0.0.1 to `remote`. The local peer on port 2 is reachable from the network, and
    /// the one on port 3 is not.
    fn sent(line: &str, remote: &str) -> String {
        let mut outbox = NodeOutbox::default();
        outbox.loopback.record_peer(2, false);
        outbox.loopback.record_peer(3, true);
        outbox.links.opened(LinkId(2), "10.0.0.1:1".parse().unwrap(), SocketAddr::new(remote.parse().unwrap(), 40_000));
        let mut message = decode(line.as_bytes()).unwrap();
        outbox.translate(LinkId(2), &mut message.body);
        let mut out = Vec::new();
        encode(&message, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn only_another_machine_gets_the_external_address() {
        for line in [
            r#"{"TASK":"REDIRECT","RESPONSE":"REDIRECT","TARGET":"127.0.0.1:2","REASON":"busy"}"#,
            r#"{"type":"command_redirect","payload":{"new_master_address":"localhost:2"}}"#,
            r#"{"type":"command_release","payload":{"original_master_address":"[::1]:2"}}"#,
            r#"{"type":"register_temporary_worker","payload":{"worker_id":"w","original_master_address":"127.0.0.1:2"}}"#,
        ] {
            assert!(sent(line, "10.0.0.9").contains("10.0.0.1:2"), "{line}");
            assert!(!sent(line, "10.0.0.1").contains("10.0.0.1:2"), "{line}");
        }
    }

    #[test]
    fn a_failover_list_omits_masters_that_the_worker_cannot_reach() {
        let welcome = r#"{"TASK":"WORKER","RESPONSE":"OK","SERVER_ID":"a","NAME":"a","TIMEOUT_MS":6000,"FAILOVER":["127.0.0.1:2","127.0.0.1:3","lab:3"]}"#;
        assert!(sent(welcome, "10.0.0.9").contains(r#"["10.0.0.1:2","lab:3"]"#));
    }

    #[test]
    fn a_borrowed_worker_gets_back_the_home_address_that_it_named() {
        let release = r#"{"type":"command_release","payload":{"original_master_address":"127.0.0.1:7"}}"#;
        assert!(sent(release, "10.0.0.9").contains("127.0.0.1:7"));
    }
}
