//! Lets a lab's nodes reach a master whose address has changed. A per-process table maps each known address to the one
//! that is actually connected to, like a private hosts file.
//!
//! A lab's node keeps referring to a master by the first address that it used, so sessions, jobs and transfers survive
//! a change of route. Open connections are not affected. Outside a lab the table is empty.

use std::sync::{OnceLock, PoisonError, RwLock};

use mutirao_wire::Address;

static ROUTES: RwLock<Vec<(Address, Address)>> = RwLock::new(Vec::new());

static RELOAD: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Registers the callback for [`reload`], in a process that does not watch the routes. Later calls are ignored.
pub fn on_reload(reload: impl Fn() + Send + Sync + 'static) {
    RELOAD.get_or_init(|| Box::new(reload));
}

/// Brings the table up to date after a failed connection, because the master may have moved.
pub fn reload() {
    if let Some(reload) = RELOAD.get() {
        reload();
    }
}

/// Replaces the table. Each pair is a known address and the address to connect to instead.
pub fn set(routes: Vec<(Address, Address)>) {
    *ROUTES.write().unwrap_or_else(PoisonError::into_inner) = routes;
}

/// Maps an address to the one to connect to.
pub fn resolve(address: &Address) -> Address {
    let routes = ROUTES.read().unwrap_or_else(PoisonError::into_inner);
    routes.iter().find(|(known, _)| known == address).map_or(address, |(_, route)| route).clone()
}
