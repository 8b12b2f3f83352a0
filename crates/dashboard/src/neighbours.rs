//! Adds each master's neighbours to a [`ClusterState`], separately from the cluster's own masters.

use mutirao_wire::guests::GuestsAnswer;

use super::{ClusterState, NeighbourOverview};

/// Whether the peer id in a slot loan belongs to a neighbour. A neighbour's id has a prefix: this cluster's name for
/// the neighbour, and a slash.
pub(super) fn is_neighbour(peer: &str) -> bool {
    peer.contains('/')
}

/// Adds the neighbours that the master with this key has reported.
pub(super) fn add(state: &mut ClusterState, key: &str, answer: &GuestsAnswer) {
    let Some(master) = state.masters.get_mut(key) else { return };
    master.lends_slots = !answer.threshold;
    for view in &answer.neighbours {
        let address = view.address.as_ref().map(ToString::to_string).unwrap_or_default();
        let neighbour = NeighbourOverview {
            name: view.name.clone(),
            connected: view.is_connected,
            reason: view.reason.clone(),
            running: view.running,
            borrowed: view.borrowed,
        };
        master.neighbours.insert(format!("{} {address}", view.name), neighbour);
    }
}
