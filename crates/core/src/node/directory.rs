//! The directory: resolves an id, name, address or link to a master, and a master to its address.
//!
//! The directory stores nothing. It combines the operator's options, the peers in the registry, the members in the
//! ledger and the open links. A sender's claims about itself count only as far as these confirm them.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_loans::whole::{LoanParty, LocalMasterInfo, borrower_address};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::LoanPeer;
use mutirao_wire::{Address, GroupPresence, Host, Listens, LoanRequest, ServerId, ServiceName, Status};

use super::subjects::MasterDirectory;

impl MasterDirectory<'_> {
    /// The group information that heartbeats carry.
    pub(super) fn group_presence(&self) -> GroupPresence {
        self.group.as_ref().map(|group| group.presence().clone()).unwrap_or_default()
    }

    /// This master's identity and address, as sent in loan messages.
    pub(super) fn local_master(&self) -> LocalMasterInfo {
        LocalMasterInfo {
            server_id: self.own.identity.server_id.clone(),
            name: self.own.identity.name.clone(),
            group: self.own.config.group.clone(),
            address: self.own_address(),
        }
    }

    /// Whether the ledger names this master as a member of the group.
    pub(super) fn is_member(&self, master: &ServerId) -> bool {
        self.group.as_deref().is_some_and(|group| group.has_member(master))
    }

    /// Whether `master` is a member of this node's consensus group. False until this node's own heartbeats carry the
    /// group's id.
    pub(super) fn is_fellow_member(&self, master: &ServerId) -> bool {
        self.group.as_deref().is_some_and(|group| group.presence().group_id.is_some()) && self.is_member(master)
    }

    /// A master's status, the time since its last message, and its address. `None` if this node does not send it
    /// heartbeats.
    pub(super) fn peer_status(&self, master: &ServerId) -> Option<(Status, Duration, Address)> {
        self.registry.status_of(master, self.own.now)
    }

    /// This node's address for other nodes, independent of any particular link: the advertised address, or else the
    /// bound one. A wildcard is replaced by the local address of a link to another master, preferably a remote one.
    pub(super) fn own_address(&self) -> Address {
        let bound = Address::of(self.own.config.bind);
        if let Some(advertise) = &self.own.config.advertise {
            return advertise.clone();
        }
        if !bound.is_wildcard() {
            return bound;
        }
        let remote = self.registry.native_links().find(|link| self.outbox.host_for_remote(*link).is_some());
        let link = remote.or_else(|| self.registry.native_links().next());
        link.map_or(bound, |link| self.address_on(link))
    }

    /// The address that this node gives to the peer on `link`: the advertised address, or else the bound one. A
    /// wildcard host is replaced by the link's local IP address.
    pub(super) fn address_on(&self, link: LinkId) -> Address {
        if let Some(advertise) = &self.own.config.advertise {
            return advertise.clone();
        }
        let bound = Address::of(self.own.config.bind);
        match self.outbox.links.get(link) {
            Some(link) if bound.is_wildcard() => Address { port: bound.port, ..Address::of(link.local) },
            _ => bound,
        }
    }

    /// The address at which the other end of a link can connect to this node. `None` if this node does not listen
    /// there.
    pub(super) fn reachable_address_on(&self, link: LinkId) -> Option<Address> {
        let bound = self.own.config.bind.ip();
        let local = self.outbox.links.get(link)?.local.ip();
        let reachable = bound.is_unspecified() || bound.to_canonical() == local.to_canonical();
        (self.own.config.advertise.is_some() || reachable).then(|| self.address_on(link)).filter(|at| at.port != 0)
    }

    /// The known masters, native and third-party.
    pub(super) fn neighbours(&self) -> Vec<LoanPeer> {
        let mut known = self.registry.loan_peers();
        for neighbour in &mut known {
            neighbour.expects_release = self.own.config.hints.get(&neighbour.address).is_some_and(|hint| hint.older);
            neighbour.member &= self.is_fellow_member(&neighbour.peer);
            // Add `system`, which heartbeats leave out because every node offers it. An empty list needs no addition,
            // because it already stands for any service.
            if !neighbour.services.is_empty() {
                neighbour.services.extend(ServiceName::new("system"));
            }
        }
        known
    }

    /// The id of the native node at the other end of a link. A group member's id is accepted only if the member has
    /// authenticated on that link.
    pub(super) fn verified_sender(&self, link: LinkId) -> Option<ServerId> {
        let accepted = self.outbox.links.get(link).and_then(|link| link.peer_id.clone());
        let named = accepted.or_else(|| self.registry.peer_of(link).cloned())?;
        let member = self.group.as_deref().filter(|group| group.has_member(&named));
        match member {
            Some(group) => group.authenticated_member(link).cloned().filter(|proved| *proved == named),
            None => Some(named),
        }
    }

    /// The address of a master, as far as this node knows it.
    pub(super) fn address_of(&self, master: &ServerId) -> Option<Address> {
        let known = self.peer_status(master).map(|(_, _, address)| address);
        known.or_else(|| self.group.as_deref().and_then(|group| group.member_address(master)))
    }

    /// Whether a connection from the IP address `from` could come from this neighbour, judging by its address or by
    /// what its host name resolved to.
    fn is_on_host(&self, neighbour: &LoanPeer, from: IpAddr) -> bool {
        let from = from.to_canonical();
        let reached = || self.registry.link_to(&neighbour.peer).and_then(|link| self.outbox.links.get(link));
        match &neighbour.address.host {
            // All loopback addresses mean this machine.
            Host::Ip(ip) => ip.to_canonical() == from || ip.to_canonical().is_loopback() && from.is_loopback(),
            Host::Name(name) if name == "localhost" => from.is_loopback(),
            Host::Name(_) => reached().is_some_and(|link| link.remote.ip().to_canonical() == from),
        }
    }

    /// A master's address, provided that it is on the host `from`.
    pub(super) fn address_if_on_host(&self, master: &ServerId, from: IpAddr) -> Option<Address> {
        let known = self.registry.loan_peers().into_iter().find(|neighbour| neighbour.peer == *master)?;
        self.is_on_host(&known, from).then_some(known.address)
    }

    /// Identifies the master that sent a loan request from the host `from`. Also returns the addresses to which workers
    /// may be sent: those of configured peers and group members. `sender` is set if the sender has proved its id on the
    /// link.
    pub(super) fn identify_borrower(
        &self,
        request: &LoanRequest,
        from: IpAddr,
        sender: Option<ServerId>,
    ) -> (Option<LoanPeer>, Vec<Address>) {
        let all = self.neighbours();
        let mut trusted = self.own.config.peers.clone();
        trusted.extend(all.iter().filter(|neighbour| neighbour.member).map(|neighbour| neighbour.address.clone()));
        // A sender that claims to be a member of the group without proof is treated as unknown.
        let proved = sender.is_some();
        let named = sender.or_else(|| request.master.clone().filter(|id| !self.is_member(id)));
        // A claimed id counts only if the link comes from that master's host.
        let known = named.and_then(|id| all.iter().find(|one| one.peer == id));
        let known = known.filter(|one| proved || self.is_on_host(one, from));
        // Many requests carry no master id, or one that differs from the id in the sender's heartbeats. In that case,
        // look for the only peer on the sender's host that uses the port to which the request asks workers to connect.
        let known = known.or_else(|| {
            let port = borrower_address(request, from, None, &trusted, self.own_address().port)?.port;
            let is_match = |one: &&LoanPeer| {
                self.has_port(&one.address, port) && !self.is_member(&one.peer) && self.is_on_host(one, from)
            };
            let mut found = all.iter().filter(is_match);
            found.next().filter(|_| found.next().is_none())
        });
        (known.cloned(), trusted)
    }

    /// Whether `port` is the port of the peer address `called`, or that peer's separately configured port for workers.
    fn has_port(&self, called: &Address, port: u16) -> bool {
        let hinted = self.own.config.hints.get(called).and_then(|hint| hint.workers);
        called.port == port || hinted == Some(port)
    }

    /// The address at which a peer accepts workers: its usual address, unless the operator has configured a separate
    /// port.
    pub(super) fn address_for_workers(&self, called: Address) -> Address {
        let hints = &self.own.config.hints;
        if hints.values().all(|hint| hint.workers.is_none()) {
            return called;
        }
        let same = |one: &&LoanPeer| match &called.host {
            Host::Ip(ip) => one.address.port == called.port && self.is_on_host(one, *ip),
            Host::Name(_) => false,
        };
        let hint = hints.get(&called).copied().or_else(|| {
            let peers = self.registry.loan_peers();
            hints.get(&peers.iter().find(same)?.address).copied()
        });
        Address { port: hint.and_then(|hint| hint.workers).unwrap_or(called.port), ..called }
    }

    /// Whether `claimed` refers to this master. It may be the master's id, name or address, or an IP address without a
    /// port. A name or IP address counts only if no other known master shares it.
    pub(super) fn refers_to_self(&self, claimed: &str, link: LinkId) -> bool {
        if claimed == self.own.identity.server_id.as_str() {
            return true;
        }
        let others = || self.registry.loan_peers().into_iter();
        if claimed == self.own.identity.name {
            return !others().any(|other| other.peer.as_str() == claimed || other.name == claimed);
        }
        let own = [Some(self.own_address()), self.outbox.links.get(link).map(|link| Address::of(link.local))];
        let mut own = own.into_iter().flatten();
        let is_host = |one: &Host, other: &Host| match (one, other) {
            (Host::Ip(one), Host::Ip(other)) => one.to_canonical() == other.to_canonical(),
            (Host::Name(name), Host::Ip(ip)) => name == "localhost" && ip.to_canonical().is_loopback(),
            (one, other) => one == other,
        };
        if let Ok(address) = claimed.parse::<Address>() {
            return own.any(|own| own.port == address.port && is_host(&address.host, &own.host));
        }
        let Ok(ip) = claimed.parse::<IpAddr>() else { return false };
        let host = Host::Ip(ip);
        let there = |other: &Address| is_host(&host, &other.host) || is_host(&other.host, &host);
        let shared = others().any(|other| there(&other.address)) || self.other_peers().any(there);
        own.any(|own| is_host(&host, &own.host)) && !shared
    }

    /// The configured peers without this master itself.
    fn other_peers(&self) -> impl Iterator<Item = &Address> {
        let own = self.own_address();
        self.own.config.peers.iter().filter(move |peer| **peer != own)
    }

    /// Resolves an id, name or address to a peer. `None` unless exactly one peer matches.
    pub(super) fn resolve_peer(&self, claimed: &str) -> Option<LoanParty> {
        let all = self.registry.loan_peers();
        let address = claimed.parse::<Address>().ok();
        let host = claimed.parse::<IpAddr>().ok().map(|ip| Host::Ip(ip.to_canonical()));
        let party = |one: &LoanPeer| LoanParty { peer: one.peer.clone(), address: Some(one.address.clone()) };
        if let Some(one) = all.iter().find(|one| one.peer.as_str() == claimed) {
            return Some(party(one));
        }
        let called = |one: &&LoanPeer| {
            let there = |it: &Address| one.address.host == it.host && self.has_port(&one.address, it.port);
            one.name == claimed || address.as_ref().is_some_and(there) || Some(&one.address.host) == host.as_ref()
        };
        let mut found = all.iter().filter(called);
        match (found.next(), found.next()) {
            (Some(only), None) => return Some(party(only)),
            (Some(_), Some(_)) => return None,
            (None, _) => {}
        }
        // Fall back to the configured addresses, because a peer that has not answered yet has no known id.
        let is_match = |peer: &&Address| Some(*peer) == address.as_ref() || Some(&peer.host) == host.as_ref();
        let mut there = self.other_peers().filter(is_match);
        let first = there.next();
        let second = there.next();
        let only = first.filter(|_| second.is_none())?;
        Some(LoanParty { peer: ServerId::new(claimed)?, address: Some(only.clone()) })
    }

    /// Validates a third-party worker's listening address. It must be on the host that the worker connects from, or on
    /// that of a configured peer.
    pub(super) fn checked_listen_address(&self, listens: Option<Listens>, host: IpAddr) -> Option<Listens> {
        let Listens { host: claimed, port } = listens?;
        let own = Some(Listens { host: Some(Host::Ip(host.to_canonical())), port });
        match claimed {
            None => own,
            Some(Host::Ip(ip)) if ip.to_canonical() == host.to_canonical() || ip.is_unspecified() => own,
            Some(Host::Name(name)) if name == "localhost" && host.to_canonical().is_loopback() => own,
            Some(claimed) if self.own.config.peers.iter().any(|peer| peer.host == claimed) => {
                Some(Listens { host: Some(claimed), port })
            }
            Some(_) => None,
        }
    }
}
