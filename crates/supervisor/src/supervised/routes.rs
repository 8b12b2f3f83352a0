//! Passes new routes and masters on to running nodes.

use std::env;

use mutirao_lab::Outcome;
use mutirao_lab::card::Card;
use mutirao_lab::home::Home;
use mutirao_lab::renewal::current_card;
use mutirao_lab::roster::{Role, Roster};
use mutirao_lab::routes::Aliases;
use mutirao_runtime::inside::Controls;
use mutirao_wire::Address;

use crate::machine::Machine;

/// Whether this master was started with the address of another one that has given it up. It reaches that master on the
/// new route, but would go on sending clients to the old address.
pub(super) fn has_moved_peer(home: &Home) -> bool {
    let is_given_up = |peer: &Address| {
        current_card(home, Role::Master)
            .is_ok_and(|card| !card.masters.values().flatten().any(|announced| *announced == peer.to_string()))
    };
    env::args_os()
        .filter_map(|word| word.to_str()?.strip_prefix("--peer=")?.parse().ok())
        .any(|peer: Address| mutirao_transport::routes::to(&peer) != peer && is_given_up(&peer))
}

/// What a running node was told about the masters.
#[derive(Clone, Default)]
pub(super) struct Routes {
    pub(super) aliases: Aliases,
    masters: Vec<Address>,
    /// The route to the master whose jobs a worker ran when it was last connected.
    busy_for: Option<String>,
}

impl Routes {
    /// Whether a worker runs jobs for one of the masters on this card.
    pub(super) fn is_busy_for(&mut self, card: &Card, controls: &Controls) -> bool {
        if let Some((master, jobs)) = controls.serving() {
            self.busy_for = (jobs > 0).then(|| mutirao_transport::routes::to(&master).to_string());
        }
        let mut known = card.routes.values().chain(card.spare.values().flatten());
        known.any(|route| Some(route) == self.busy_for.as_ref())
    }

    /// Brings the node up to date with the cards. Its connections and jobs go on.
    pub(super) fn follow(&mut self, home: &Home, node: Role, controls: &Controls) -> Outcome<()> {
        let machine: Machine = home.load()?;
        let mut own = current_card(home, machine.role)?;
        if machine.role == Role::Master {
            own.routes.insert(own.id(), machine.local_address().to_string());
        }
        let mut cards = vec![own.clone()];
        if node == Role::Worker {
            // Masters send a worker to each other by these addresses, which it may not reach.
            self.aliases.add_announced(&own);
        } else {
            // The master would take another address of a neighbour for another neighbour.
            for lab in home.load::<Roster>()?.inviters.keys() {
                cards.push(home.of_neighbour(lab).load()?);
            }
        }
        mutirao_transport::routes::set(self.aliases.follow(&cards));
        for route in self.aliases.as_first_reached(own).routes.values() {
            let address: Address = route.parse()?;
            if !self.masters.contains(&address) {
                controls.add_master(address.clone());
                self.masters.push(address);
            }
        }
        Ok(())
    }
}
