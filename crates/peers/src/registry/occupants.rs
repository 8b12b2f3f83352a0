//! Remembers which master belongs at each address (its *occupant*), so that a master of another cluster that takes over
//! an address is not mistaken for a member.
//!
//! A master that receives another master's heartbeat connects back and joins its cluster. So the first heartbeat on a
//! new connection to a remembered address is *masked*: it claims the role of a worker, to which no version connects
//! back. The connection is used for nothing else until the node has accepted the answer. If the node does not recognise
//! the responder, it calls [`Registry::defer_answer`], and later [`Registry::accept`] or [`Registry::refuse`].
//!
//! An operator-configured address has no occupant until a master has answered there.
//!
//! A cluster is known by the ids of its masters and groups, and has no id of its own. So two
//! clusters that are merged on purpose need not agree on a new one.

use mutirao_state_machine::masters::{ExpectedMaster, PeerContact, Responder};
use mutirao_state_machine::{LinkId, LogLevel, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Presence, Role, ServerId, Status};

use super::{PeerRowId, Registry};
use crate::peer::RegistryPeer;

impl Registry {
    /// Connects to an address that the operator has named, and accepts the first master that answers there.
    pub fn invite(&mut self, address: &Address, now: Time) {
        let key = self.ensure_configured(address, now);
        self.with_row(key, |peer, _| peer.is_named = true);
        self.set_occupant(key, None);
        self.tick(now);
    }

    /// Connects to an address at which the ledger lists a member of `group`.
    pub fn watch_member(&mut self, address: &Address, group: &str, now: Time) {
        let key = self.ensure_configured(address, now);
        if self.peers.get(&key).is_some_and(|peer| !peer.is_named && peer.occupant.is_none()) {
            self.set_occupant(key, Some(ExpectedMaster { server_id: None, group: group.to_owned() }));
        }
        self.tick(now);
    }

    /// Restores the occupants from the previous run, dropping those of addresses that are no longer configured.
    pub fn restore_occupants(&mut self, stored: Vec<(Address, ExpectedMaster)>) {
        for (address, occupant) in stored {
            match self.peers.values_mut().find(|peer| peer.address == address) {
                Some(peer) => peer.occupant = Some(occupant),
                None => self.has_unstored_occupants = true,
            }
        }
    }

    /// Returns the expected master at each operator-configured address, if any has changed since the last call.
    pub fn poll_occupants(&mut self) -> Option<Vec<(Address, ExpectedMaster)>> {
        if !std::mem::take(&mut self.has_unstored_occupants) {
            return None;
        }
        let named = self.peers.values().filter(|peer| peer.is_named);
        Some(named.filter_map(|peer| Some((peer.address.clone(), peer.occupant.clone()?))).collect())
    }

    /// Lists the node that answers at each address, including refused masters. `named` comes from `--peer`.
    pub fn contacts(&self, named: &[Address]) -> Vec<PeerContact> {
        let contact = |peer: &RegistryPeer| PeerContact {
            address: peer.address.clone(),
            is_configured: named.contains(&peer.address),
            server_id: peer.server_id.clone().or_else(|| peer.occupant.as_ref()?.server_id.clone()),
            responder: match &peer.presence {
                _ if peer.refusal.is_some() => Responder::Master(None),
                _ if peer.status != Status::Alive => Responder::Nobody,
                // Only a third-party program without a group counts as third-party. One that reports a group may be one
                // of its voters, so it is treated as a master by the next arm.
                Some(it) if peer.is_third_party() && it.group_presence.group_id.is_none() => Responder::ThirdParty,
                Some(it) if it.role == Role::Master => Responder::Master(it.group_presence.group_id.clone()),
                Some(_) => Responder::Nobody,
                None => Responder::ThirdParty,
            },
        };
        self.peers.values().filter(|peer| !peer.is_self).map(contact).collect()
    }

    /// Whether the master with this id is expected at any address.
    pub fn is_occupant(&self, id: &ServerId) -> bool {
        self.peers.values().flat_map(|peer| &peer.occupant).any(|it| it.server_id.as_ref() == Some(id))
    }

    /// Whether a master is expected at this address, but no open connection confirms that it is still there.
    pub fn is_unconfirmed(&self, address: &Address) -> bool {
        let mut rows = self.peers.values().filter(|peer| peer.address == *address);
        rows.any(|peer| peer.occupant.is_some() && !peer.left_unanswered && peer.link().is_none())
    }

    /// Whether the last master that has answered at this address was refused.
    pub fn is_refused(&self, address: &Address) -> bool {
        self.peers.values().any(|peer| peer.address == *address && peer.refusal.is_some())
    }

    /// Discards an answer that cannot be accepted yet, and closes its connection. Returns whether a heartbeat was
    /// pending.
    pub fn defer_answer(&mut self, link: LinkId, now: Time) -> bool {
        let stale = self.with_link(link, |peer, rng| {
            peer.left_unanswered = false;
            peer.heartbeat.on_rejected(now, rng)
        });
        self.disconnect(stale.flatten());
        stale.flatten().is_some()
    }

    /// Accepts the master that answered at this address as its occupant, and reconnects soon.
    pub fn accept(&mut self, address: &Address, presence: &Presence, now: Time) {
        let Some(key) = self.find(|peer| peer.address == *address) else { return };
        self.set_occupant(key, Some(ExpectedMaster::from_presence(presence)));
        self.with_row(key, |peer, _| peer.heartbeat.reconnect_soon(now));
    }

    /// Refuses the master at this address, because it belongs to another cluster. Each such master is logged once.
    pub fn refuse(&mut self, address: &Address, presence: &Presence, why: &str) {
        let Some(peer) = self.peers.values_mut().find(|peer| peer.address == *address) else { return };
        let Presence { server_id, name, .. } = presence;
        let who = format!("{name} ({})", server_id.tag());
        let reason = format!("{who} answers at its address, but belongs to another cluster: {why}");
        if peer.refusal.replace((server_id.clone(), reason)).is_none_or(|(before, _)| before != *server_id) {
            let text = format!(
                "refused {who} at {address}: a member of this cluster had that address, but this node belongs to another \
                 cluster: {why}. Nothing is shared with it. To merge the two clusters, give one master a new --peer in the \
                 other cluster, or run `mutirao member join`"
            );
            self.out.log(LogLevel::Warn, text);
        }
    }

    /// Records an accepted answer on this row.
    pub(super) fn identify(&mut self, key: PeerRowId, server_id: &ServerId, presence: Option<&Presence>, now: Time) {
        let Some(peer) = self.peers.get(&key) else { return };
        let occupant = match presence {
            Some(presence) if presence.role == Role::Master => Some(ExpectedMaster::from_presence(presence)),
            // The responder is a worker, which may serve another cluster, so keep hiding this node's role from it.
            Some(_) => return,
            // A third-party classroom program belongs to no cluster, so clear the expected master unless its id
            // matches.
            None => peer.occupant.clone().filter(|it| it.server_id.as_ref() == Some(server_id)),
        };
        let is_native = presence.is_some();
        self.set_occupant(key, occupant);
        self.with_row(key, |peer, _| {
            if std::mem::take(&mut peer.is_masked) && is_native {
                peer.heartbeat.send_now(now);
            }
        });
    }

    pub(super) fn set_occupant(&mut self, key: PeerRowId, occupant: Option<ExpectedMaster>) {
        let Some(peer) = self.peers.get_mut(&key).filter(|_| self.is_master) else { return };
        self.has_unstored_occupants |= peer.is_named && peer.occupant != occupant;
        peer.occupant = occupant;
        peer.refusal = None;
    }
}
