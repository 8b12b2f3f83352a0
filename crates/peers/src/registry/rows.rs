//! The registry as users see it: which rows are shown, and under which keys.
//!
//! Every address that the operator has named is shown, unless it leads to this node. Other rows are shown once per id.
//! A row's key is its id, unless that is unknown or taken, and then its address. So keys are unique, and a peer never
//! hides another one that has copied its id.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_state_machine::LogLevel;
use mutirao_wire::time::Time;
use mutirao_wire::{Learnt, NodeEntry, Status};

use super::{PeerRowId, Registry};
use crate::peer::RegistryPeer;

impl Registry {
    /// The rows to show to users, ordered by key.
    pub fn view(&self, now: Time) -> Vec<NodeEntry> {
        let mut rows = self.shown_rows();
        // A native node is looked up by its id, so that key must go to an address at which it answers.
        let comes_first =
            |peer: &RegistryPeer| !peer.is_named || (peer.status == Status::Alive && !peer.is_third_party());
        rows.sort_by_key(|peer| (!comes_first(peer), peer.identified_at));
        let addresses: BTreeSet<String> = rows.iter().map(|peer| peer.address.to_string()).collect();
        let mut ids = BTreeSet::new();
        let entry = |peer: &&RegistryPeer| {
            let mut entry = peer.view(self.timeout, now);
            // Some programs use an address as their id, and that may be another row's.
            if addresses.contains(&entry.key) || !ids.insert(entry.key.clone()) {
                entry.key = peer.address.to_string();
            }
            entry
        };
        let mut entries: Vec<NodeEntry> = rows.iter().map(entry).collect();
        entries.sort_by(|one, other| one.key.cmp(&other.key));
        entries
    }

    /// The next time at which a LEFT peer is shown as TIMEOUT. No event announces that.
    pub fn next_shown_timeout(&self, now: Time) -> Option<Time> {
        self.rows().filter_map(|peer| peer.left_until(self.timeout)).filter(|until| now < *until).min()
    }

    /// The named rows, and for each id also the row that answered last, unless a named one is as good.
    fn shown_rows(&self) -> Vec<&RegistryPeer> {
        let others = || self.rows().filter(|peer| !peer.is_self);
        let rank = |peer: &RegistryPeer| {
            (peer.status == Status::Alive, peer.is_named, peer.last_seen, peer.learnt == Learnt::Configured)
        };
        let mut best: BTreeMap<String, &RegistryPeer> = BTreeMap::new();
        for peer in others() {
            let known = best.entry(peer.key()).or_insert(peer);
            if rank(peer) > rank(known) {
                *known = peer;
            }
        }
        others().filter(|peer| peer.is_named).chain(best.into_values().filter(|peer| !peer.is_named)).collect()
    }

    /// Records that the peer on this row has answered with an id for the first time, and warns if another named peer
    /// has the same one.
    pub(super) fn on_new_id(&mut self, key: PeerRowId, now: Time) {
        self.with_row(key, |peer, _| peer.identified_at = now);
        let Some(peer) = self.peers.get(&key).filter(|peer| peer.is_named) else { return };
        let Some(id) = &peer.server_id else { return };
        let Some(first) = self.rows_of(id).find(|other| other.is_named && other.address != peer.address) else {
            return;
        };
        let text = format!(
            "peers {} and {} answer with the same id, {}. If they are two programs, give each its own id; if they are \
             one, name it only once with --peer",
            first.address,
            peer.address,
            id.tag()
        );
        self.out.log(LogLevel::Warn, text);
    }
}
