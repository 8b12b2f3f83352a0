//! Queries a master's `GET /lab` endpoint to find out which lab members are absent.

use std::time::Duration;

use mutirao_cli_support::credentials;
use mutirao_dashboard::LabPresence;
use mutirao_wire::Address;

/// Fetches the member list from a master. It is empty if the master has no lab or denies access.
pub fn fetch(master: &Address, timeout: Duration) -> LabPresence {
    // Every lab uses TLS, so without certificates this is not a lab.
    if credentials::current().certificates.is_none() {
        return LabPresence::default();
    }
    credentials::connection(master, timeout).get("/lab").unwrap_or_default()
}
