//! The directory: finds the master that an id, a name, an address or a link stands for, and the address of a master.
//!
//! It stores nothing. It joins the options of the operator, the peers in the registry, the members in the ledger and
//! the open links. What a sender says about itself counts only as far as these confirm it.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_loans::whole::{LocalMaster, Party, of_borrower};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::Neighbour;
use mutirao_wire::{Address, GroupPresence, Host, Listens, LoanRequest, ServerId, ServiceName, Status};

use super::subjects::Directory;

impl Directory<'_> {
    /// What heartbeats contain about the group.
    pub(super) fn group_presence(&self) -> GroupPresence {
        self.group.as_ref().map(|group| group.presence().clone()).unwrap_or_default()
    }

    /// This master, as the loans describe it to others.
    pub(super) fn local_master(&self) -> LocalMaster {
        LocalMaster {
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

    /// Whether this master is a member, and this node has announced its own membership.
    pub(super) fn is_fellow(&self, master: &ServerId) -> bool {
        self.group.as_deref().is_some_and(|group| group.presence().group_id.is_some()) && self.is_member(master)
    }

    /// The status of a master, how long it has been silent, and its address. `None`: this node does not call it.
    pub(super) fn standing_of(&self, master: &ServerId) -> Option<(Status, Duration, Address)> {
        self.registry.standing_of(master, self.own.now)
    }

    /// The address of this node for others, as far as it is known without a link: the advertised one, otherwise the
    /// bound one. For a wildcard, this end of a link to another master, on another machine if possible.
    pub(super) fn own_address(&self) -> Address {
        let bound = Address::of(self.own.config.bind);
        if let Some(advertise) = &self.own.config.advertise {
            return advertise.clone();
        }
        if !bound.is_wildcard() {
            return bound;
        }
        let remote = self.registry.native_links().find(|link| self.comm.host_for_remote(*link).is_some());
        let link = remote.or_else(|| self.registry.native_links().next());
        link.map_or(bound, |link| self.address_on(link))
    }

    /// The address that others are told to call: the advertised one, otherwise the bound one. For a wildcard, this end
    /// of the link.
    pub(super) fn address_on(&self, link: LinkId) -> Address {
        if let Some(advertise) = &self.own.config.advertise {
            return advertise.clone();
        }
        let bound = Address::of(self.own.config.bind);
        match self.comm.links.get(link) {
            Some(link) if bound.is_wildcard() => Address { port: bound.port, ..Address::of(link.local) },
            _ => bound,
        }
    }

    /// The address at which the other end of a link can call this node. `None` if this node does not listen there.
    pub(super) fn callable_on(&self, link: LinkId) -> Option<Address> {
        let bound = self.own.config.bind.ip();
        let local = self.comm.links.get(link)?.local.ip();
        let reachable = bound.is_unspecified() || bound.to_canonical() == local.to_canonical();
        (self.own.config.advertise.is_some() || reachable).then(|| self.address_on(link)).filter(|at| at.port != 0)
    }

    /// The known masters, native and foreign.
    pub(super) fn neighbours(&self) -> Vec<Neighbour> {
        let mut known = self.registry.neighbours();
        for neighbour in &mut known {
            neighbour.asks_back = self.own.config.hints.get(&neighbour.address).is_some_and(|hint| hint.older);
            neighbour.member &= self.is_fellow(&neighbour.peer);
            // Heartbeats leave out `system`, because every node offers it. An empty list already stands for any
            // service.
            if !neighbour.services.is_empty() {
                neighbour.services.extend(ServiceName::new("system"));
            }
        }
        known
    }

    /// The native node at the other end of a link. A member of the group must have proved its identity there.
    pub(super) fn speaker(&self, link: LinkId) -> Option<ServerId> {
        let accepted = self.comm.links.get(link).and_then(|link| link.speaker.clone());
        let named = accepted.or_else(|| self.registry.peer_of(link).cloned())?;
        let member = self.group.as_deref().filter(|group| group.has_member(&named));
        match member {
            Some(group) => group.proved_on(link).cloned().filter(|proved| *proved == named),
            None => Some(named),
        }
    }

    /// The address of a master, as far as this node knows it.
    pub(super) fn address_of(&self, master: &ServerId) -> Option<Address> {
        let known = self.standing_of(master).map(|(_, _, address)| address);
        known.or_else(|| self.group.as_deref().and_then(|group| group.member_address(master)))
    }

    /// Whether a link from this host can belong to this master: the master's address names this host, or this node has
    /// reached the master there by its host name.
    fn is_at(&self, neighbour: &Neighbour, from: IpAddr) -> bool {
        let from = from.to_canonical();
        let reached = || self.registry.link_to(&neighbour.peer).and_then(|link| self.comm.links.get(link));
        match &neighbour.address.host {
            // All loopback addresses mean this machine.
            Host::Ip(ip) => ip.to_canonical() == from || ip.to_canonical().is_loopback() && from.is_loopback(),
            Host::Name(name) if name == "localhost" => from.is_loopback(),
            Host::Name(_) => reached().is_some_and(|link| link.remote.ip().to_canonical() == from),
        }
    }

    /// The address of a master, if a link from this host can belong to it.
    pub(super) fn address_if_at(&self, master: &ServerId, from: IpAddr) -> Option<Address> {
        let known = self.registry.neighbours().into_iter().find(|neighbour| neighbour.peer == *master)?;
        self.is_at(&known, from).then_some(known.address)
    }

    /// Finds the neighbour that sends a request for workers over a link from the host `from`, and the addresses to
    /// which workers may be sent. `speaker` is the sender's id if it has proved it on this link.
    pub(super) fn borrower(
        &self,
        request: &LoanRequest,
        from: IpAddr,
        speaker: Option<ServerId>,
    ) -> (Option<Neighbour>, Vec<Address>) {
        let all = self.neighbours();
        let mut trusted = self.own.config.peers.clone();
        trusted.extend(all.iter().filter(|neighbour| neighbour.member).map(|neighbour| neighbour.address.clone()));
        // A sender that claims to be a member of the group without proof is treated as unknown.
        let proved = speaker.is_some();
        let named = speaker.or_else(|| request.master.clone().filter(|id| !self.is_member(id)));
        // A claimed id counts only if the link comes from that master's host.
        let known = named.and_then(|id| all.iter().find(|one| one.peer == id));
        let known = known.filter(|one| proved || self.is_at(one, from));
        // Many requests carry no id, or another one than in heartbeats. Then the sender is the only peer on this host
        // whose port is the one that the request names for borrowed workers.
        let known = known.or_else(|| {
            let port = of_borrower(request, from, None, &trusted, self.own_address().port)?.port;
            let is_it = |one: &&Neighbour| {
                self.has_port(&one.address, port) && !self.is_member(&one.peer) && self.is_at(one, from)
            };
            let mut found = all.iter().filter(is_it);
            found.next().filter(|_| found.next().is_none())
        });
        (known.cloned(), trusted)
    }

    /// Whether a master with this address uses this port, either for masters or for workers.
    fn has_port(&self, called: &Address, port: u16) -> bool {
        let hinted = self.own.config.hints.get(called).and_then(|hint| hint.workers);
        called.port == port || hinted == Some(port)
    }

    /// Where this master serves workers: at its address, unless the operator has configured another port.
    pub(super) fn address_for_workers(&self, called: Address) -> Address {
        let hints = &self.own.config.hints;
        if hints.values().all(|hint| hint.workers.is_none()) {
            return called;
        }
        let same = |one: &&Neighbour| match &called.host {
            Host::Ip(ip) => one.address.port == called.port && self.is_at(one, *ip),
            Host::Name(_) => false,
        };
        let hint = hints.get(&called).copied().or_else(|| {
            let peers = self.registry.neighbours();
            hints.get(&peers.iter().find(same)?.address).copied()
        });
        Address { port: hint.and_then(|hint| hint.workers).unwrap_or(called.port), ..called }
    }

    /// Whether `said` means this master: its id, its name, its address on this link, or its bare host if no other
    /// master is known there.
    pub(super) fn is_own(&self, said: &str, link: LinkId) -> bool {
        if said == self.own.identity.server_id.as_str() {
            return true;
        }
        let others = || self.registry.neighbours().into_iter();
        if said == self.own.identity.name {
            return !others().any(|other| other.peer.as_str() == said || other.name == said);
        }
        let own = [Some(self.own_address()), self.comm.links.get(link).map(|link| Address::of(link.local))];
        let mut own = own.into_iter().flatten();
        let is_host = |one: &Host, other: &Host| match (one, other) {
            (Host::Ip(one), Host::Ip(other)) => one.to_canonical() == other.to_canonical(),
            (Host::Name(name), Host::Ip(ip)) => name == "localhost" && ip.to_canonical().is_loopback(),
            (one, other) => one == other,
        };
        if let Ok(address) = said.parse::<Address>() {
            return own.any(|own| own.port == address.port && is_host(&address.host, &own.host));
        }
        let Ok(ip) = said.parse::<IpAddr>() else { return false };
        let host = Host::Ip(ip);
        let there = |other: &Address| is_host(&host, &other.host) || is_host(&other.host, &host);
        let shared = others().any(|other| there(&other.address)) || self.peers_but_self().any(there);
        own.any(|own| is_host(&host, &own.host)) && !shared
    }

    /// The configured peers without this master itself.
    fn peers_but_self(&self) -> impl Iterator<Item = &Address> {
        let own = self.own_address();
        self.own.config.peers.iter().filter(move |peer| **peer != own)
    }

    /// Finds the master that an owner's id, name or address means, with its address. `None` if no peer or several peers
    /// match.
    pub(super) fn peer_named(&self, said: &str) -> Option<Party> {
        let all = self.registry.neighbours();
        let address = said.parse::<Address>().ok();
        let host = said.parse::<IpAddr>().ok().map(|ip| Host::Ip(ip.to_canonical()));
        let party = |one: &Neighbour| Party { peer: one.peer.clone(), address: Some(one.address.clone()) };
        if let Some(one) = all.iter().find(|one| one.peer.as_str() == said) {
            return Some(party(one));
        }
        let called = |one: &&Neighbour| {
            let there = |it: &Address| one.address.host == it.host && self.has_port(&one.address, it.port);
            one.name == said || address.as_ref().is_some_and(there) || Some(&one.address.host) == host.as_ref()
        };
        let mut found = all.iter().filter(called);
        match (found.next(), found.next()) {
            (Some(only), None) => return Some(party(only)),
            (Some(_), Some(_)) => return None,
            (None, _) => {}
        }
        // A peer that has not answered yet has no id.
        let is_it = |peer: &&Address| Some(*peer) == address.as_ref() || Some(&peer.host) == host.as_ref();
        let mut there = self.peers_but_self().filter(is_it);
        let first = there.next();
        let second = there.next();
        let only = first.filter(|_| second.is_none())?;
        Some(Party { peer: ServerId::new(said)?, address: Some(only.clone()) })
    }

    /// Where a foreign worker may be called: at the host that it connects from, or at the host of a configured peer.
    /// Any other host is rejected.
    pub(super) fn checked_listen_address(&self, listens: Option<Listens>, host: IpAddr) -> Option<Listens> {
        let Listens { host: said, port } = listens?;
        let own = Some(Listens { host: Some(Host::Ip(host.to_canonical())), port });
        match said {
            None => own,
            Some(Host::Ip(ip)) if ip.to_canonical() == host.to_canonical() || ip.is_unspecified() => own,
            Some(Host::Name(name)) if name == "localhost" && host.to_canonical().is_loopback() => own,
            Some(said) if self.own.config.peers.iter().any(|peer| peer.host == said) => {
                Some(Listens { host: Some(said), port })
            }
            Some(_) => None,
        }
    }
}
