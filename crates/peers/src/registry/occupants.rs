//! Remembers which master belongs at an address, because an address proves nothing about who answers there.
//!
//! A master that gets the heartbeat of another one calls it back and joins its cluster. So the first heartbeat on a new
//! connection to a remembered address is *masked*: it names the role of a worker, which no version calls back. The
//! connection serves nothing else until the node has accepted the answer. If it does not know who has answered, it
//! calls [`Registry::hold_back`], and later [`Registry::accept`] or [`Registry::refuse`].
//!
//! An address that the operator has named is not remembered until a master has answered there.

use mutirao_state_machine::masters::{Contact, Occupant, Responder};
use mutirao_state_machine::{LinkId, LogLevel, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Presence, Role, ServerId, Status};

use super::{Key, Registry};
use crate::peer::Peer;

impl Registry {
    /// Calls this address on the word of the operator, and accepts the first master that answers there.
    pub fn invite(&mut self, address: &Address, now: Time) {
        let key = self.keep_calling(address, now);
        self.on_row(key, |peer, _| peer.is_named = true);
        self.set_occupant(key, None);
        self.tick(now);
    }

    /// Calls this address, at which the ledger has a member of the group with this name.
    pub fn watch_member(&mut self, address: &Address, group: &str, now: Time) {
        let key = self.keep_calling(address, now);
        if self.peers.get(&key).is_some_and(|peer| !peer.is_named && peer.occupant.is_none()) {
            self.set_occupant(key, Some(Occupant { server_id: None, group: group.to_owned() }));
        }
        self.tick(now);
    }

    /// Continues with the occupants of the last run. Those of addresses that are no longer configured are forgotten.
    pub fn restore_occupants(&mut self, stored: Vec<(Address, Occupant)>) {
        for (address, occupant) in stored {
            match self.peers.values_mut().find(|peer| peer.address == address) {
                Some(peer) => peer.occupant = Some(occupant),
                None => self.has_unstored_occupants = true,
            }
        }
    }

    /// The occupants of the addresses that the operator has named, if they have changed since the last call.
    pub fn poll_occupants(&mut self) -> Option<Vec<(Address, Occupant)>> {
        if !std::mem::take(&mut self.has_unstored_occupants) {
            return None;
        }
        let named = self.peers.values().filter(|peer| peer.is_named);
        Some(named.filter_map(|peer| Some((peer.address.clone(), peer.occupant.clone()?))).collect())
    }

    /// Lists the node that answers at each address, including refused masters. `named` comes from `--peer`.
    pub fn contacts(&self, named: &[Address]) -> Vec<Contact> {
        let contact = |peer: &Peer| Contact {
            address: peer.address.clone(),
            is_named: named.contains(&peer.address),
            server_id: peer.server_id.clone().or_else(|| peer.occupant.as_ref()?.server_id.clone()),
            responder: match &peer.presence {
                _ if peer.refusal.is_some() => Responder::Master(None),
                _ if peer.status != Status::Alive => Responder::Nobody,
                // A third-party voter may be a member of the group.
                Some(it) if peer.is_third_party() && it.group_presence.group_id.is_none() => Responder::Foreign,
                Some(it) if it.role == Role::Master => Responder::Master(it.group_presence.group_id.clone()),
                Some(_) => Responder::Nobody,
                None => Responder::Foreign,
            },
        };
        self.peers.values().filter(|peer| !peer.is_self).map(contact).collect()
    }

    /// Whether the master with this id belongs at one of the addresses.
    pub fn is_occupant(&self, id: &ServerId) -> bool {
        self.peers.values().flat_map(|peer| &peer.occupant).any(|it| it.server_id.as_ref() == Some(id))
    }

    /// Whether a master belongs at this address, but no open connection shows that it is still there.
    pub fn is_unconfirmed(&self, address: &Address) -> bool {
        let mut rows = self.peers.values().filter(|peer| peer.address == *address);
        rows.any(|peer| peer.occupant.is_some() && !peer.mute && peer.link().is_none())
    }

    /// Whether the last master that has answered at this address was refused.
    pub fn is_refused(&self, address: &Address) -> bool {
        self.peers.values().any(|peer| peer.address == *address && peer.refusal.is_some())
    }

    /// Drops an answer that is not accepted yet, and its connection. Returns whether a heartbeat waited for it.
    pub fn hold_back(&mut self, link: LinkId, now: Time) -> bool {
        let stale = self.on_link(link, |peer, rng| {
            peer.mute = false;
            peer.beat.rejected(now, rng)
        });
        self.hang_up(stale.flatten());
        stale.flatten().is_some()
    }

    /// The master that has answered at this address may have it. It is called again soon.
    pub fn accept(&mut self, address: &Address, presence: &Presence, now: Time) {
        let Some(key) = self.find(|peer| peer.address == *address) else { return };
        self.set_occupant(key, Some(Occupant::of(presence)));
        self.on_row(key, |peer, _| peer.beat.nudge(now));
    }

    /// The master that has answered at this address belongs to another cluster. Each such master is logged once.
    pub fn refuse(&mut self, address: &Address, presence: &Presence, why: &str) {
        let Some(peer) = self.peers.values_mut().find(|peer| peer.address == *address) else { return };
        let Presence { server_id, name, .. } = presence;
        let who = format!("{name} ({})", server_id.tag());
        let reason = format!("{who} answers at its address, but belongs to another cluster: {why}");
        if peer.refusal.replace((server_id.clone(), reason)).is_none_or(|(before, _)| before != *server_id) {
            let text = format!(
                "refused {who} at {address}: a member of this cluster had that address, but this node belongs to another \
                 cluster: {why}. Nothing is shared with it. To merge the two clusters, give one master a new --peer in the \
                 other cluster, or run `node member join`"
            );
            self.out.log(LogLevel::Warn, text);
        }
    }

    /// Takes note of an accepted answer on this row.
    pub(super) fn identify(&mut self, key: Key, server_id: &ServerId, presence: Option<&Presence>, now: Time) {
        let Some(peer) = self.peers.get(&key) else { return };
        let occupant = match presence {
            Some(presence) if presence.role == Role::Master => Some(Occupant::of(presence)),
            // A worker may serve another cluster, so the heartbeats to it stay masked.
            Some(_) => return,
            // A program of the classroom has no cluster.
            None => peer.occupant.clone().filter(|it| it.server_id.as_ref() == Some(server_id)),
        };
        let is_native = presence.is_some();
        self.set_occupant(key, occupant);
        self.on_row(key, |peer, _| {
            if std::mem::take(&mut peer.is_masked) && is_native {
                peer.beat.hurry(now);
            }
        });
    }

    pub(super) fn set_occupant(&mut self, key: Key, occupant: Option<Occupant>) {
        let Some(peer) = self.peers.get_mut(&key).filter(|_| self.is_master) else { return };
        self.has_unstored_occupants |= peer.is_named && peer.occupant != occupant;
        peer.occupant = occupant;
        peer.refusal = None;
    }
}
