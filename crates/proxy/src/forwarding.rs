//! The settings that the event loops follow for every request.

use std::time::Duration;

use ipnet::IpNet;

/// How requests are forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forwarding {
    /// The time that a backend has to accept a connection, including the TLS handshake.
    pub connect_timeout: Duration,
    /// The longest silence of a backend or a client within a request or a response.
    pub timeout: Duration,
    /// The time that a request may wait for a free backend.
    pub queue_timeout: Duration,
    /// The time that a client's connection stays open between two requests.
    pub idle_timeout: Duration,
    /// How many other backends are tried after the first has failed.
    pub retries: u8,
    /// Clients whose forwarding headers are believed.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether each request is printed as a line of JSON on standard output.
    pub access_log: bool,
}

impl Default for Forwarding {
    fn default() -> Forwarding {
        Forwarding {
            connect_timeout: Duration::from_secs(2),
            timeout: Duration::from_secs(30),
            queue_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(75),
            retries: 2,
            trusted_proxies: Vec::new(),
            access_log: false,
        }
    }
}
