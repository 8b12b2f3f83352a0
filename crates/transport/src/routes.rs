//! Where this process really connects when it calls an address, like a hosts file of its own.
//!
//! A node of a lab goes on calling a master by the address that it has first used, so sessions, jobs and transfers
//! outlast a change of route. Open connections are not affected. Outside a lab the table is empty.

use std::sync::{PoisonError, RwLock};

use mutirao_wire::Address;

static ROUTES: RwLock<Vec<(Address, Address)>> = RwLock::new(Vec::new());

/// Replaces the table. Each pair is an address that is called, and where to connect instead.
pub fn set(routes: Vec<(Address, Address)>) {
    *ROUTES.write().unwrap_or_else(PoisonError::into_inner) = routes;
}

/// Where to connect for this address.
pub fn to(address: &Address) -> Address {
    let routes = ROUTES.read().unwrap_or_else(PoisonError::into_inner);
    routes.iter().find(|(called, _)| called == address).map_or(address, |(_, route)| route).clone()
}
