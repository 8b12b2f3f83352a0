//! Asks a master with `GET /lab` which members of its lab are absent.

use std::time::Duration;

use mutirao_cli_support::credentials;
use mutirao_dashboard::Attendance;
use mutirao_wire::Address;

/// Asks a master. The list is empty if it has no lab, is too old to tell, or does not show this to the caller.
pub(crate) fn ask(master: &Address, patience: Duration) -> Attendance {
    // Every lab has TLS.
    if credentials::current().certificates.is_none() {
        return Attendance::default();
    }
    credentials::connection(master, patience).get("/lab").unwrap_or_default()
}
