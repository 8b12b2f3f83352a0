//! Spares the peers of a large cluster their regular heartbeats.
//!
//! A row is spared while it agrees with gossip on whether its peer is alive. A live peer then keeps its connection and
//! never times out by itself, and one that is gone is not called. While the two disagree, heartbeats run as usual.

use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Address, EventKind, Presence, ServerId, Status};

use super::{Key, Notice, Registry};
use crate::peer::{Hearsay, Peer};

/// All spared peers are called in about this time at most. Connections are closed after ten idle minutes.
const ROUND: Duration = Duration::from_secs(400);

impl Registry {
    /// The rows of this node.
    pub fn rows_of(&self, id: &ServerId) -> impl Iterator<Item = &Peer> {
        self.rows().filter(move |peer| peer.server_id.as_ref() == Some(id))
    }

    pub fn rows(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values()
    }

    /// Records what gossip says about a peer. `None`: only heartbeats count.
    pub fn set_hearsay(&mut self, id: &ServerId, hearsay: Option<Hearsay>, now: Time) {
        for key in self.keys_of(id) {
            self.on_row(key, |peer, _| {
                if peer.beat.is_spared() {
                    peer.silent = now;
                    peer.beat.skip_missed(now);
                }
                peer.hearsay = hearsay;
            });
        }
    }

    /// Gossip has found that this peer is gone.
    pub fn time_out(&mut self, id: &ServerId, detail: &str, now: Time) {
        for key in self.keys_of(id) {
            let Some(peer) = self.peers.get_mut(&key).filter(|peer| peer.status == Status::Alive) else { continue };
            peer.lost(Status::Timeout, now);
            let stale = peer.beat.rest(now + self.interval);
            self.out.notice(Notice::changed(peer, EventKind::PeerTimeout, detail.to_owned()));
            self.hang_up(stale);
            self.rearm(key);
        }
    }

    /// Sends one heartbeat to this peer, and to whatever is at `address`.
    pub fn call(&mut self, id: &ServerId, address: Option<&Address>, now: Time) {
        for key in self.keys_of(id).into_iter().chain(self.find(|peer| Some(&peer.address) == address)) {
            self.call_row(key, now);
        }
    }

    /// Sends one heartbeat to the spared peer whose turn it is, usually in every second interval. That keeps
    /// connections from being closed as idle, and finds broken ones and new programs at old addresses.
    pub fn call_next(&mut self, now: Time) {
        if now < self.next_turn {
            return;
        }
        self.next_turn = now + (ROUND / self.peers.len().max(1) as u32).min(self.interval * 2);
        // Nodes have their rows in much the same order, and must not all call the same peer.
        let from = self.turn.unwrap_or_else(|| Key(self.rng.below(self.next_key.max(1))));
        let mut ring = self.peers.range(from..).chain(&self.peers);
        if let Some((&key, _)) = ring.find(|(_, peer)| peer.beat.is_spared()) {
            self.turn = Some(Key(key.0 + 1));
            self.call_row(key, now);
        }
    }

    /// Whether this comes from a spared, connected peer and tells nothing new about its group.
    pub fn is_routine(&self, said: &Presence) -> bool {
        self.rows_of(&said.server_id).any(|peer| {
            let known = peer.presence.as_ref().map(|it| &it.group_presence.group_id);
            peer.beat.is_spared() && peer.beat.has_answered() && known == Some(&said.group_presence.group_id)
        })
    }

    fn call_row(&mut self, key: Key, now: Time) {
        self.on_row(key, |peer, _| {
            peer.beat.nudge(now);
            peer.beat.hurry(now);
        });
    }

    fn keys_of(&self, id: &ServerId) -> Vec<Key> {
        self.peers.iter().filter(|(_, peer)| peer.server_id.as_ref() == Some(id)).map(|(key, _)| *key).collect()
    }
}
