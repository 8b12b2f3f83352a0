//! Suppresses regular heartbeats in a large cluster, where gossip monitors the peers.
//!
//! A row's heartbeats are suppressed while it agrees with gossip on whether its peer is alive. A live peer then keeps
//! its connection and never times out by itself, and a dead one is not contacted. While the two disagree, heartbeats
//! run as usual.

use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Address, EventKind, Presence, ServerId, Status};

use super::{PeerRowId, Registry, RegistryNotice};
use crate::peer::{GossipStatus, RegistryPeer};

/// Every peer whose regular heartbeats are suppressed still gets one within about this time, because connections are
/// closed after ten idle minutes.
const KEEPALIVE_ROUND: Duration = Duration::from_secs(400);

impl Registry {
    /// The rows of the peer with this id.
    pub fn rows_of(&self, id: &ServerId) -> impl Iterator<Item = &RegistryPeer> {
        self.rows().filter(move |peer| peer.server_id.as_ref() == Some(id))
    }

    pub fn rows(&self) -> impl Iterator<Item = &RegistryPeer> {
        self.peers.values()
    }

    /// Records a peer's status according to gossip. With `None`, only heartbeats determine its status.
    pub fn set_gossip_status(&mut self, id: &ServerId, gossip_status: Option<GossipStatus>, now: Time) {
        for key in self.keys_of(id) {
            self.with_row(key, |peer, _| {
                if peer.heartbeat.is_suppressed() {
                    peer.silent_since = now;
                    peer.heartbeat.skip_missed(now);
                }
                peer.gossip_status = gossip_status;
            });
        }
    }

    /// Marks a peer as TIMEOUT, because gossip has found it to be down.
    pub fn time_out(&mut self, id: &ServerId, detail: &str, now: Time) {
        for key in self.keys_of(id) {
            let Some(peer) = self.peers.get_mut(&key).filter(|peer| peer.status == Status::Alive) else { continue };
            peer.mark_lost(Status::Timeout, now);
            let stale = peer.heartbeat.disconnect_until(now + self.interval);
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerTimeout, detail.to_owned()));
            self.disconnect(stale);
            self.rearm(key);
        }
    }

    /// Sends one heartbeat to this peer, and to whatever is at `address`.
    pub fn heartbeat_now(&mut self, id: &ServerId, address: Option<&Address>, now: Time) {
        for key in self.keys_of(id).into_iter().chain(self.find(|peer| Some(&peer.address) == address)) {
            self.heartbeat_row(key, now);
        }
    }

    /// Sends one heartbeat to the next suppressed peer in turn, usually every second interval. That keeps connections
    /// from being closed as idle, and detects broken ones and new programs at old addresses.
    pub fn send_keepalive(&mut self, now: Time) {
        if now < self.next_keepalive {
            return;
        }
        self.next_keepalive = now + (KEEPALIVE_ROUND / self.peers.len().max(1) as u32).min(self.interval * 2);
        // Start at a random row, because nodes have their rows in much the same order and must not all pick the same
        // peer.
        let from = self.keepalive_cursor.unwrap_or_else(|| PeerRowId(self.rng.below(self.next_key.max(1))));
        let mut ring = self.peers.range(from..).chain(&self.peers);
        if let Some((&key, _)) = ring.find(|(_, peer)| peer.heartbeat.is_suppressed()) {
            self.keepalive_cursor = Some(PeerRowId(key.0 + 1));
            self.heartbeat_row(key, now);
        }
    }

    /// Whether this self-description tells the consensus group nothing new: it comes from a connected peer with
    /// suppressed heartbeats, and names the same group as before.
    pub fn is_routine(&self, reported: &Presence) -> bool {
        self.rows_of(&reported.server_id).any(|peer| {
            let known = peer.presence.as_ref().map(|it| &it.group_presence.group_id);
            peer.heartbeat.is_suppressed()
                && peer.heartbeat.has_answered()
                && known == Some(&reported.group_presence.group_id)
        })
    }

    fn heartbeat_row(&mut self, key: PeerRowId, now: Time) {
        self.with_row(key, |peer, _| {
            peer.heartbeat.reconnect_soon(now);
            peer.heartbeat.send_now(now);
        });
    }

    fn keys_of(&self, id: &ServerId) -> Vec<PeerRowId> {
        self.peers.iter().filter(|(_, peer)| peer.server_id.as_ref() == Some(id)).map(|(key, _)| *key).collect()
    }
}
