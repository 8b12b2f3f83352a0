//! The proxy's configuration, from the command line and the configuration file. `cli/web/proxy` reads and checks it.

use std::str::FromStr;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_http_framing::health::DEFAULT_HEALTH_PATH;
use mutirao_transport::Certificates;
use mutirao_wire::{Address, InvalidInput, ServiceName};

use super::{Algorithm, ForwardingConfig};

/// The proxy's reloadable configuration.
#[derive(Clone, Default)]
pub struct ProxyConfig {
    pub forwarding: ForwardingConfig,
    pub routes: Vec<RouteConfig>,
    /// The CAs trusted for `https://` backends. With `None`, the system's CAs are used.
    pub backend_ca: Option<Certificates>,
    /// Whether clients reach the proxy with HTTPS.
    pub serves_tls: bool,
}

/// A route, which maps a host and path prefix to a set of backends.
#[derive(Clone, Default)]
pub struct RouteConfig {
    pub name: String,
    /// The host to match, in lower case. `*.example.org` matches all subdomains, and an empty string matches any host.
    pub host: String,
    /// The path prefix to match, without percent-encoding or a trailing slash. An empty string matches any path.
    pub path: String,
    pub backends: Vec<BackendTarget>,
    pub service: Option<ServiceName>,
    pub algorithm: Algorithm,
    /// The key that signs sticky session cookies. `None` disables sticky sessions.
    pub sticky: Option<Secret>,
    /// This route skips a backend that already has this many requests in flight.
    pub max_connections: Option<u32>,
    /// Whether a backend gets its own name as `Host`, instead of the one that the client has sent.
    pub rewrites_host: bool,
    /// The `Host` header for health checks. With `None`, it is derived from `host`.
    pub health_host: Option<String>,
    pub checks: HealthChecks,
}

impl RouteConfig {
    /// The route's health checks, which imitate the requests of its clients.
    pub(super) fn client_checks(&self, serves_tls: bool) -> HealthChecks {
        let named = Some(self.host.replace('*', "www")).filter(|host| !host.is_empty());
        let client = ClientProfile {
            host: self.health_host.clone().or(named),
            prefix: self.path.clone(),
            rewrites_host: self.rewrites_host,
            is_secure: serves_tls,
            has_service: self.service.is_some(),
        };
        HealthChecks { client, ..self.checks.clone() }
    }
}

/// The settings of a route that health checks copy, so that a check looks like a request of a client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClientProfile {
    /// The `Host` header that clients send, or `None` if the route accepts any.
    pub(super) host: Option<String>,
    /// The path of the route.
    pub(super) prefix: String,
    pub(super) rewrites_host: bool,
    pub(super) is_secure: bool,
    /// Whether the route discovers its backends from a service, in which case a worker or registry also checks them.
    pub(super) has_service: bool,
}

/// The health check settings of a backend.
#[derive(Clone, Debug, PartialEq)]
pub struct HealthChecks {
    /// The path to request. `None` disables active checks.
    pub path: Option<String>,
    pub interval: Duration,
    pub timeout: Duration,
    /// The number of consecutive passed checks that mark a backend as up.
    pub rise: u32,
    /// The number of consecutive failed checks that mark a backend as down.
    pub fall: u32,
    /// How long a new or recovered backend takes to ramp up to its full weight.
    pub slow_start: Duration,
    /// How checks imitate client requests. The proxy derives this from the route.
    pub client: ClientProfile,
}

impl Default for HealthChecks {
    fn default() -> HealthChecks {
        let [interval, timeout, slow_start] = [10, 5, 5].map(Duration::from_secs);
        let path = Some(DEFAULT_HEALTH_PATH.to_owned());
        HealthChecks { path, interval, timeout, rise: 2, fall: 2, slow_start, client: ClientProfile::default() }
    }
}

/// A backend as the operator writes it: `URL` or `URL=WEIGHT`. The default scheme is `http://`, and a port alone means
/// this machine.
#[derive(Clone, Debug, PartialEq)]
pub struct BackendTarget {
    /// The canonical URL, `SCHEME://HOST:PORT` in lower case, which identifies the backend.
    pub url: String,
    pub address: Address,
    pub(crate) encrypted: bool,
    /// The load balancing weight, from 1 to 1000.
    pub weight: u32,
}

impl BackendTarget {
    /// Fails with a human-readable message if the URL or the weight is invalid.
    pub(crate) fn new(url: &str, weight: u32) -> Result<BackendTarget, String> {
        if url.contains('@') {
            return Err("the URL of a backend cannot have a user or a password".to_owned());
        }
        let url = url.trim().to_ascii_lowercase();
        let invalid =
            || format!("{url:?} is not a backend; expected a URL without a path, such as http://127.0.0.1:5000");
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", &url));
        let (_, port) = [("http", 80), ("https", 443)].into_iter().find(|it| it.0 == scheme).ok_or_else(invalid)?;
        let rest = rest.trim_end_matches('/');
        let address = if url.contains("://") { rest.parse() } else { Address::parse_user_input(rest) };
        let address: Address = address.or_else(|_| format!("{rest}:{port}").parse()).map_err(|_| invalid())?;
        if !(1..=1000).contains(&weight) {
            return Err(format!("the weight of {url} is invalid; expected a whole number from 1 to 1000"));
        }
        Ok(BackendTarget { url: format!("{scheme}://{address}"), address, encrypted: scheme == "https", weight })
    }
}

impl FromStr for BackendTarget {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<BackendTarget, InvalidInput> {
        let (url, weight) = text.rsplit_once('=').filter(|_| !text.contains('@')).unwrap_or((text, "1"));
        Ok(BackendTarget::new(url, weight.trim().parse().unwrap_or(0))?)
    }
}
