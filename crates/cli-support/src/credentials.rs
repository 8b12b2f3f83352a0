//! The process-wide token and certificates. They are set once, before the command runs, and are used for every
//! connection.

use std::sync::OnceLock;
use std::time::Duration;

use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_wire::Address;

static CURRENT: OnceLock<Credentials> = OnceLock::new();

/// Returns the process-wide credentials.
pub fn current() -> Credentials {
    CURRENT.get().cloned().unwrap_or_default()
}

/// Creates a lazy connection that uses the process-wide credentials and tells the user what it is waiting for.
pub fn connection(address: &Address, wait: Duration) -> Connection {
    Connection::interactive(address.clone(), wait).with_credentials(current())
}

/// Sets the process-wide credentials. Only the first call has an effect.
pub fn set(credentials: Credentials) {
    CURRENT.get_or_init(|| credentials);
}
