//! Adds the neighbours of each master to a [`State`]. They do not count among the masters.

use mutirao_wire::guests::GuestsAnswer;

use super::{Neighbour, State};

/// Whether the partner of a loan of slots is a neighbour. Its id then begins with the name of its grant.
pub(super) fn is_neighbour(peer: &str) -> bool {
    peer.contains('/')
}

/// Adds what the master with this key has answered.
pub(super) fn add(state: &mut State, key: &str, answer: &GuestsAnswer) {
    let Some(master) = state.masters.get_mut(key) else { return };
    master.lends_slots = !answer.threshold;
    for view in &answer.neighbours {
        let address = view.address.as_ref().map(ToString::to_string).unwrap_or_default();
        let neighbour = Neighbour {
            name: view.name.clone(),
            connected: view.is_connected,
            reason: view.reason.clone(),
            running: view.running,
            borrowed: view.borrowed,
        };
        master.neighbours.insert(format!("{} {address}", view.name), neighbour);
    }
}
