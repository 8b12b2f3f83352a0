//! The token and the certificates of this process. They are set once, before the command runs, and all its connections
//! use them.

use std::sync::OnceLock;
use std::time::Duration;

use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_wire::Address;

static CURRENT: OnceLock<Credentials> = OnceLock::new();

/// The credentials of this command.
pub fn current() -> Credentials {
    CURRENT.get().cloned().unwrap_or_default()
}

/// A connection with these credentials that tells the user what it waits for. It does not connect yet.
pub fn connection(address: &Address, wait: Duration) -> Connection {
    Connection::telling(address.clone(), wait).showing(current())
}

/// Sets the credentials. Only the first call counts.
pub fn set(credentials: Credentials) {
    CURRENT.get_or_init(|| credentials);
}
