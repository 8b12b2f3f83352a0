//! Timeouts, retries and other settings that apply to every proxied request.

use std::time::Duration;

use ipnet::IpNet;

/// How requests are forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardingConfig {
    /// The timeout for connecting to a backend, including the TLS handshake.
    pub connect_timeout: Duration,
    /// The inactivity timeout for a backend or client during a request or response.
    pub timeout: Duration,
    /// The time that a request may wait for a free backend.
    pub queue_timeout: Duration,
    /// The time that a client's connection stays open between two requests.
    pub idle_timeout: Duration,
    /// How many other backends are tried after the first has failed.
    pub retries: u8,
    /// The networks whose forwarding headers are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether each request is printed as a line of JSON on standard output.
    pub access_log: bool,
}

impl Default for ForwardingConfig {
    fn default() -> ForwardingConfig {
        ForwardingConfig {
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
