//! Where this process really connects when it calls an address, like a hosts file of its own.
//!
//! A node of a lab goes on calling a master by the address that it has first used, so sessions, jobs and transfers
//! outlast a change of route. Open connections are not affected. Outside a lab the table is empty.

use std::sync::{OnceLock, PoisonError, RwLock};

use mutirao_wire::Address;

static ROUTES: RwLock<Vec<(Address, Address)>> = RwLock::new(Vec::new());

static RELOAD: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Sets what [`reload`] does, for a process that does not watch the routes. Only the first call counts.
pub fn on_reload(reload: impl Fn() + Send + Sync + 'static) {
    RELOAD.get_or_init(|| Box::new(reload));
}

/// Brings the table up to date after a failed connection, because the master may have moved.
pub fn reload() {
    if let Some(reload) = RELOAD.get() {
        reload();
    }
}

/// Replaces the table. Each pair is an address that is called, and where to connect instead.
pub fn set(routes: Vec<(Address, Address)>) {
    *ROUTES.write().unwrap_or_else(PoisonError::into_inner) = routes;
}

/// Where to connect for this address.
pub fn to(address: &Address) -> Address {
    let routes = ROUTES.read().unwrap_or_else(PoisonError::into_inner);
    routes.iter().find(|(called, _)| called == address).map_or(address, |(_, route)| route).clone()
}
