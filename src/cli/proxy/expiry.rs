//! Reports when the proxy's token and certificates expire. The times appear in its metrics, and are sent to the nodes
//! that it uses for service discovery (its registries), where `mutirao doctor` picks them up.

use std::time::Duration;
use std::{io, thread};

use mutirao_client::connection::Connection;
use mutirao_client::credentials::{Credentials, TokenSource};
use mutirao_runtime::expiry;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::expiry::{CredentialLifetime, ExpiryQuery};
use mutirao_wire::{Address, Body};
use serde_json::Value;

use crate::cli::output::command_output::OutputStyle;

/// The interval between reports, which is also the timeout for each.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Spawns the reporting threads, and returns a function that renders the expiry metrics. `others` are the certificates
/// for TLS with clients and with backends. Fails if a thread cannot be spawned.
pub(super) fn publish(
    registries: &[Address],
    credentials: &Credentials,
    others: [Option<Certificates>; 2],
) -> io::Result<Box<dyn Fn() -> String + Send + Sync>> {
    let token = if let Some(TokenSource::File(file)) = &credentials.login { Some(file.clone()) } else { None };
    let certificates: Vec<_> = others.into_iter().chain([credentials.certificates.clone()]).flatten().collect();
    let lifetimes = move || -> Vec<CredentialLifetime> {
        let all =
            certificates.iter().flat_map(Certificates::lifetimes).chain(token.iter().filter_map(TokenFile::lifetime));
        expiry::most_urgent_of_each(all.map(|it| it.with_holder("the proxy")).collect())
    };
    for registry in registries.iter().filter(|_| !lifetimes().is_empty()) {
        let mut connection = Connection::new(registry.clone(), REPORT_INTERVAL).with_credentials(credentials.clone());
        let lifetimes = lifetimes.clone();
        thread::Builder::new().name("expiry".to_owned()).spawn(move || {
            loop {
                let line =
                    OutputStyle::encoded(Body::Expiry(Box::new(ExpiryQuery { expiry: false, own: lifetimes() })));
                // Ignore errors, because service discovery already reports an unreachable registry.
                let _ = connection.post::<Value>("/tasks/doctor", &serde_json::from_str(&line).unwrap_or_default());
                thread::sleep(REPORT_INTERVAL);
            }
        })?;
    }
    Ok(Box::new(move || expiry::metrics(&lifetimes())))
}
