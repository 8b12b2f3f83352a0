//! Follows masters to new addresses. An address counts only after it has shown the fingerprint of its lab.

use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::Address;

use crate::admission::Request;
use crate::card::Card;
use crate::contacts::About;
use crate::home::Home;
use crate::renewal::{self, RENEW_EVERY};
use crate::roster::Role;
use crate::{Outcome, now};

/// How long a command waits for a route before it looks for another one.
const KNOCK: Duration = Duration::from_secs(1);

/// Makes an address the route to the master that answers there. Fails unless that is of the lab of this home.
pub fn learn(home: &Home, role: Role, address: &Address) -> Outcome<()> {
    let mut card = renewal::current_card(home, role)?;
    let answer = card.ask_at(&address.to_string(), &Request { about: About::of(home), ..Request::default() })?;
    if answer.master == card.id() {
        return Ok(());
    }
    let _editing = home.edit()?;
    renewal::store(home, role, &mut card, answer)
}

/// Whether anything takes a connection on a route of this card.
pub(crate) fn is_open(card: &Card) -> bool {
    let mut sockets = card.routes.values().filter_map(|route| route.to_socket_addrs().ok()).flatten();
    sockets.any(|socket| TcpStream::connect_timeout(&socket, KNOCK).is_ok())
}

/// Renews the credentials and routes of a machine without a supervisor, if they are old or no route works. The calls
/// of this process follow the new routes.
pub fn refresh(home: &Home, role: Role) -> Outcome<()> {
    let before: Card = home.load()?;
    if home.age("asked") <= RENEW_EVERY * 4 && is_open(&before) {
        return Ok(());
    }
    renewal::renew_from(home, role, None, &Request::default())?;
    let told: Card = home.load()?;
    // Asking every master each time would make all commands wait for one that is switched off.
    let has_moved = before.routes != told.routes;
    for (id, addresses) in &told.masters {
        if has_moved || before.masters.get(id) != Some(addresses) {
            let _: Result<(), _> = renewal::renew_from(home, role, Some(id), &Request::default());
        }
    }
    let mut aliases = Aliases::default();
    aliases.follow(&[before]);
    mutirao_transport::routes::set(aliases.follow(&[home.load()?]));
    home.write("asked", &now().to_string())
}

/// Lets a command follow a master that moves while it runs, as soon as this home has the new route.
pub fn follow_moves(home: &Home) {
    let Ok(card) = home.load::<Card>() else { return };
    let mut aliases = Aliases::default();
    aliases.follow(&[card]);
    let home = home.clone();
    mutirao_transport::routes::on_reload(move || {
        if let Ok(card) = home.load::<Card>() {
            mutirao_transport::routes::set(aliases.clone().follow(&[card]));
        }
    });
}

/// The fingerprint of a lab, and the id of one of its masters.
type MasterId = (String, String);

/// The addresses by which a running process knows masters, whatever the routes to them are now.
#[derive(Clone, Default)]
pub struct Aliases {
    /// The route on which each master was first reached.
    first: SortedMap<MasterId, String>,
    /// Whose each announced address is, or last was.
    announced: SortedMap<String, MasterId>,
}

impl Aliases {
    /// Lets the addresses that the masters of this card announce stand for their routes too.
    pub fn add_announced(&mut self, card: &Card) {
        for (id, addresses) in &card.masters {
            for address in addresses {
                // Many machines have the same address on the bridge to their containers.
                if card.masters.values().filter(|all| all.contains(address)).count() == 1 {
                    self.announced.insert(address.clone(), (card.fingerprint.clone(), id.clone()));
                }
            }
        }
    }

    /// Takes the current cards, and returns the table for [`mutirao_transport::routes::set`]. An address at which a
    /// master is reached now always means that master.
    pub fn follow(&mut self, cards: &[Card]) -> Vec<(Address, Address)> {
        let mut current = SortedMap::new();
        for card in cards {
            current.extend(card.routes.iter().map(|(id, route)| ((card.fingerprint.clone(), id.clone()), route)));
        }
        let is_route = |address: &String| current.values().any(|route| *route == address);
        self.first.retain(|master, address| current.contains_key(master) && !is_route(address));
        for (master, route) in &current {
            self.first.entry(master.clone()).or_insert_with(|| (*route).clone());
        }
        let known = self.first.iter().map(|(master, address)| (address, master)).chain(&self.announced);
        known
            .filter(|(address, _)| !is_route(address))
            .filter_map(|(address, master)| Some((address.parse().ok()?, current.get(master)?.parse().ok()?)))
            .collect()
    }

    /// The card with the routes on which its masters were first reached.
    pub fn as_first_reached(&self, mut card: Card) -> Card {
        for (id, route) in &mut card.routes {
            if let Some(first) = self.first.get(&(card.fingerprint.clone(), id.clone())) {
                route.clone_from(first);
            }
        }
        card
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(lab: &str, route: &str) -> Card {
        Card { fingerprint: lab.into(), routes: [("id".into(), route.into())].into(), ..Card::default() }
    }

    #[test]
    fn an_old_address_leads_to_its_master_until_another_one_is_reached_there() {
        let mut aliases = Aliases::default();
        assert_eq!(aliases.follow(&[card("east", "old:1")]), []);
        assert_eq!(aliases.follow(&[card("east", "new:1")]), [("old:1".parse().unwrap(), "new:1".parse().unwrap())]);
        assert_eq!(aliases.as_first_reached(card("east", "new:1")).addresses(""), ["old:1"]);
        assert_eq!(aliases.follow(&[card("east", "new:1"), card("west", "old:1")]), []);
        assert_eq!(aliases.as_first_reached(card("east", "new:1")).addresses(""), ["new:1"]);
    }
}
