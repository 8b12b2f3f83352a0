//! Read-only views of the registry for client redirects, the consensus group and loans.

use std::collections::BTreeMap;

use mutirao_state_machine::masters::{MasterView, RegistryView};
use mutirao_state_machine::{LinkId, masters};
use mutirao_wire::third_party::PeerLoad;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Learnt, Presence, Protocol, Role, Score, ServerId, Status};

use super::Registry;

/// An ALIVE native master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectedMaster<'a> {
    /// The registry's link to the master.
    pub link: LinkId,
    /// The peer's score, as seen from this node.
    pub score: Score,
    /// The address at which this node connects to the master.
    pub address: &'a Address,
    /// The master's latest description of itself.
    pub presence: &'a Presence,
    /// Whether the peer has answered `HELLO`, and so knows `SUBMIT` and HTTP.
    pub is_native: bool,
}

/// An ALIVE third-party peer that has reported a load, and is not saturated. Clients may be sent to it only in answer to
/// `REDIRECT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThirdPartyTarget<'a> {
    /// The peer's score, as seen from this node.
    pub score: Score,
    pub address: &'a Address,
    /// The values that the peer has reported.
    pub load: PeerLoad,
    /// The peer's name, or else its id.
    pub name: &'a str,
}

impl ConnectedMaster<'_> {
    /// Whether clients may be redirected to this master.
    pub fn accepts_clients(&self) -> bool {
        let Presence { load, group, group_presence, .. } = self.presence;
        self.is_native
            && !load.saturated
            && (group != mutirao_state_machine::MEMBERS_GROUP || group_presence.group_id.is_some())
    }
}

impl Registry {
    /// Native masters that are ALIVE and have an open link, best score first. Those with another protocol number are
    /// left out.
    pub fn masters(&self) -> Vec<ConnectedMaster<'_>> {
        let found = self.peers.values().filter_map(|peer| {
            let presence = peer.presence.as_deref()?;
            let fits = peer.status == Status::Alive && !peer.is_self && presence.role == Role::Master;
            if !fits || !peer.serves_native_tasks() || peer.rtt_us.is_none() || peer.other_protocol().is_some() {
                return None;
            }
            let is_native = peer.is_native();
            Some(ConnectedMaster {
                link: peer.link()?,
                score: peer.score(),
                address: &peer.address,
                presence,
                is_native,
            })
        });
        let mut found: Vec<ConnectedMaster<'_>> = found.collect();
        found.sort_by_key(|master| (master.score, master.link));
        found.dedup_by(|one, other| one.presence.server_id == other.presence.server_id);
        found
    }

    /// A peer's protocol number, if it is known to be another one than this node's.
    pub fn other_protocol_of(&self, id: &ServerId) -> Option<Protocol> {
        self.peers.values().filter(|peer| peer.server_id.as_ref() == Some(id)).find_map(|peer| peer.other_protocol())
    }

    /// The third-party peers to which a client may be sent, best score first.
    pub fn third_party_targets(&self) -> Vec<ThirdPartyTarget<'_>> {
        let alive = self.peers.values().filter(|peer| peer.status == Status::Alive && peer.is_third_party());
        let idle = alive.filter(|peer| peer.load().is_some_and(|load| !load.report().saturated));
        let found = idle.filter_map(|peer| {
            let name = peer.name().unwrap_or(peer.server_id.as_ref()?.tag());
            Some(ThirdPartyTarget { score: peer.score(), address: &peer.address, load: peer.load()?, name })
        });
        let mut found: Vec<ThirdPartyTarget<'_>> = found.collect();
        found.sort_by_key(|target| target.score);
        found
    }

    /// What the consensus group needs from the registry: one entry per native master, and the number of configured
    /// peers that have not answered.
    pub fn group_view(&self, now: Time) -> RegistryView {
        let mut masters: BTreeMap<&ServerId, MasterView> = BTreeMap::new();
        for peer in self.peers.values().filter(|peer| !peer.is_self) {
            let (Some(server_id), Some(presence)) = (&peer.server_id, &peer.presence) else { continue };
            if presence.role != Role::Master {
                continue;
            }
            let master = MasterView {
                server_id: server_id.clone(),
                name: presence.name.clone(),
                address: peer.address.clone(),
                link: if peer.status == Status::Alive && peer.other_protocol().is_none() { peer.link() } else { None },
                alive: peer.status == Status::Alive,
                has_left: peer.shown_status(self.timeout, now) == Status::Left,
                group: presence.group.clone(),
                presence: presence.group_presence.clone(),
                load: (presence.load.pending, presence.load.workers),
                implementation: peer.probes.implementation,
            };
            // If several rows have the same id, prefer one that is ALIVE and has a link.
            let rank = |master: &MasterView| (master.alive, master.link.is_some());
            if masters.get(server_id).is_none_or(|known| rank(known) < rank(&master)) {
                masters.insert(server_id, master);
            }
        }
        let configured = self.peers.values().filter(|peer| peer.learnt == Learnt::Configured && !peer.is_self);
        let duplicates = self.peers.values().filter(|peer| peer.is_self);
        RegistryView {
            masters: masters.into_values().collect(),
            self_links: duplicates.filter_map(|peer| peer.heartbeat.open_link()).collect(),
            unanswered: configured.filter(|peer| peer.last_seen.is_none()).count(),
            ..RegistryView::default()
        }
    }

    /// The other known masters, native and third-party, one entry per id. `member` is set if the master reports a
    /// group.
    pub fn loan_peers(&self) -> Vec<masters::LoanPeer> {
        let mut found: BTreeMap<&ServerId, masters::LoanPeer> = BTreeMap::new();
        let unanswered: BTreeMap<&Address, ServerId> = (self.peers.values())
            .filter(|peer| peer.answers_no_heartbeat())
            .filter_map(|peer| Some((&peer.address, ServerId::new(peer.address.to_string())?)))
            .collect();
        for peer in self.peers.values().filter(|peer| !peer.is_self) {
            let Some(server_id) = peer.server_id.as_ref().or_else(|| unanswered.get(&peer.address)) else { continue };
            let presence = peer.presence.as_deref();
            // Skip native nodes that are not masters. A peer without a self-description is assumed to be a master,
            // because nobody configures a worker as a peer.
            if presence.is_some_and(|presence| presence.role != Role::Master) {
                continue;
            }
            let master = masters::LoanPeer {
                peer: server_id.clone(),
                name: presence.map_or_else(|| server_id.as_str().to_owned(), |presence| presence.name.clone()),
                address: peer.address.clone(),
                link: presence.and_then(|_| peer.link()),
                native: presence.is_some(),
                alive: peer.status == Status::Alive || peer.answers_no_heartbeat(),
                saturated: presence.is_some_and(|presence| presence.load.saturated),
                score: peer.score().0,
                member: presence.is_some_and(|presence| presence.group_presence.group_id.is_some()),
                services: presence.iter().flat_map(|it| &it.services).map(|offer| offer.name.clone()).collect(),
                expects_release: false,
            };
            let rank = |master: &masters::LoanPeer| (master.alive, master.link.is_some());
            if found.get(server_id).is_none_or(|known| rank(known) < rank(&master)) {
                found.insert(server_id, master);
            }
        }
        found.into_values().collect()
    }
}
