//! The registry in the forms that its readers need: for redirects, the group, the loans and users.

use mutirao_sorted::{Order, SortedMap};
use mutirao_state_machine::masters::{Sight, View};
use mutirao_state_machine::{LinkId, masters};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Learnt, NodeEntry, Presence, Role, Score, ServerId, Status};

use super::Registry;
use crate::peer::Peer;

/// An ALIVE native master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour<'a> {
    /// The registry's link to it.
    pub link: LinkId,
    /// Its score, as seen from this node.
    pub score: Score,
    /// The address at which this node calls it.
    pub address: &'a Address,
    /// What it said about itself last.
    pub presence: &'a Presence,
    /// Whether it has answered `HELLO`, and so knows `SUBMIT` and HTTP.
    pub is_native: bool,
}

/// An ALIVE third-party peer that has reported that it is not saturated. Only an answer to `REDIRECT` may name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThirdPartyTarget<'a> {
    /// Its score, as seen from this node.
    pub score: Score,
    pub address: &'a Address,
    /// Its name, or else its id.
    pub name: &'a str,
}

impl Neighbour<'_> {
    /// Whether clients may be redirected to it.
    pub fn takes_clients(&self) -> bool {
        let Presence { load, group, group_presence, .. } = self.presence;
        self.is_native
            && !load.saturated
            && (group != mutirao_state_machine::MEMBERS_GROUP || group_presence.group_id.is_some())
    }
}

impl Registry {
    /// Native masters that are ALIVE and have an open link, best score first.
    pub fn masters(&self) -> Vec<Neighbour<'_>> {
        let found = self.peers.values().filter_map(|peer| {
            let presence = peer.presence.as_deref()?;
            let fits = peer.status == Status::Alive && !peer.is_self && presence.role == Role::Master;
            if !fits || !peer.serves_native_tasks() || peer.rtt_us.is_none() {
                return None;
            }
            let is_native = peer.is_native();
            Some(Neighbour { link: peer.link()?, score: peer.score(), address: &peer.address, presence, is_native })
        });
        let mut found: Vec<Neighbour<'_>> = found.collect();
        found.order_by_key(|neighbour| (neighbour.score, neighbour.link));
        found.dedup_by(|one, other| one.presence.server_id == other.presence.server_id);
        found
    }

    /// The third-party peers to which a client may be sent, best score first.
    pub fn third_party_targets(&self) -> Vec<ThirdPartyTarget<'_>> {
        let alive = self.peers.values().filter(|peer| peer.status == Status::Alive && peer.is_third_party());
        let idle = alive.filter(|peer| peer.load().is_some_and(|load| !load.report().saturated));
        let found = idle.filter_map(|peer| {
            let name = peer.name().unwrap_or(peer.server_id.as_ref()?.tag());
            Some(ThirdPartyTarget { score: peer.score(), address: &peer.address, name })
        });
        let mut found: Vec<ThirdPartyTarget<'_>> = found.collect();
        found.order_by_key(|target| target.score);
        found
    }

    /// The native masters for the group, each id once, with the number of configured peers that have not answered.
    pub fn masters_seen(&self) -> View {
        let mut masters: SortedMap<&ServerId, Sight> = SortedMap::new();
        for peer in self.peers.values().filter(|peer| !peer.is_self) {
            let (Some(server_id), Some(presence)) = (&peer.server_id, &peer.presence) else { continue };
            if presence.role != Role::Master {
                continue;
            }
            let sight = Sight {
                server_id: server_id.clone(),
                name: presence.name.clone(),
                address: peer.address.clone(),
                link: if peer.status == Status::Alive { peer.link() } else { None },
                alive: peer.status == Status::Alive,
                group: presence.group.clone(),
                presence: presence.group_presence.clone(),
                load: (presence.load.pending, presence.load.workers),
                implementation: peer.probes.implementation,
            };
            // If several rows have the same id, prefer one that is ALIVE and has a link.
            let rank = |sight: &Sight| (sight.alive, sight.link.is_some());
            if masters.get(server_id).is_none_or(|known| rank(known) < rank(&sight)) {
                masters.insert(server_id, sight);
            }
        }
        let configured = self.peers.values().filter(|peer| peer.learnt == Learnt::Configured && !peer.is_self);
        let doubles = self.peers.values().filter(|peer| peer.is_self);
        View {
            masters: masters.into_values().collect(),
            doubles: doubles.filter_map(|peer| peer.beat.open_link()).collect(),
            unanswered: configured.filter(|peer| peer.seen.is_none()).count(),
            ..View::default()
        }
    }

    /// The other known masters, native and foreign, each id once. Their field `member` tells whether they have named a
    /// group.
    pub fn neighbours(&self) -> Vec<masters::Neighbour> {
        let mut found: SortedMap<&ServerId, masters::Neighbour> = SortedMap::new();
        let unheard: SortedMap<&Address, ServerId> = (self.peers.values())
            .filter(|peer| peer.answers_no_heartbeat())
            .filter_map(|peer| Some((&peer.address, ServerId::new(peer.address.to_string())?)))
            .collect();
        for peer in self.peers.values().filter(|peer| !peer.is_self) {
            let Some(server_id) = peer.server_id.as_ref().or_else(|| unheard.get(&peer.address)) else { continue };
            let presence = peer.presence.as_deref();
            // A foreign peer must be a master, because nobody configures a worker as a peer.
            if presence.is_some_and(|presence| presence.role != Role::Master) {
                continue;
            }
            let neighbour = masters::Neighbour {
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
                asks_back: false,
            };
            let rank = |neighbour: &masters::Neighbour| (neighbour.alive, neighbour.link.is_some());
            if found.get(server_id).is_none_or(|known| rank(known) < rank(&neighbour)) {
                found.insert(server_id, neighbour);
            }
        }
        found.into_values().collect()
    }

    /// The rows for users, ordered by key, each id once. If two configured addresses lead to one node, the one that
    /// answered last is shown.
    pub fn view(&self, now: Time) -> Vec<NodeEntry> {
        let mut shown: SortedMap<String, &Peer> = SortedMap::new();
        let rank = |peer: &Peer| (peer.status == Status::Alive, peer.seen, peer.learnt == Learnt::Configured);
        for peer in self.peers.values().filter(|peer| !peer.is_self) {
            let best = shown.entry(peer.key()).or_insert(peer);
            if rank(peer) > rank(best) {
                *best = peer;
            }
        }
        shown.into_values().map(|peer| peer.view(self.timeout, now)).collect()
    }
}
