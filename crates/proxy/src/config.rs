//! What the operator has asked for, from the command line and the configuration file. `cli/web/proxy` reads and checks
//! it.

use std::str::FromStr;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_transport::Certificates;
use mutirao_wire::{Address, ServiceName};

use super::{Algorithm, Forwarding};

/// The path that is checked unless the operator names another. A server need not have it.
pub(super) const DEFAULT_HEALTH_PATH: &str = "/health";

/// Everything that a reload replaces.
#[derive(Clone, Default)]
pub struct Config {
    pub forwarding: Forwarding,
    pub routes: Vec<RouteConfig>,
    /// The authorities for `https://` backends. `None`: those of the system.
    pub backend_ca: Option<Certificates>,
    /// Whether clients reach the proxy with HTTPS.
    pub serves_tls: bool,
}

/// Which requests go to which backends.
#[derive(Clone, Default)]
pub struct RouteConfig {
    pub name: String,
    /// In lower case; `*.example.org` for all names below it; empty for any host.
    pub host: String,
    /// Not encoded and without a final slash; empty for any path.
    pub path: String,
    pub backends: Vec<Target>,
    pub service: Option<ServiceName>,
    pub algorithm: Algorithm,
    /// The key of the cookies. `None`: no sticky sessions.
    pub sticky: Option<Secret>,
    /// A backend with this many running requests gets no further one from this route.
    pub max_connections: Option<u32>,
    /// Whether a backend gets its own name as `Host`, instead of the one that the client has sent.
    pub rewrites_host: bool,
    /// The host that health checks ask for. `None`: it follows from `host`.
    pub health_host: Option<String>,
    pub checks: Checks,
}

impl RouteConfig {
    /// Its checks, which look like the requests of its clients.
    pub(super) fn client_checks(&self, serves_tls: bool) -> Checks {
        let named = Some(self.host.replace('*', "www")).filter(|host| !host.is_empty());
        let client = Likeness {
            host: self.health_host.clone().or(named),
            prefix: self.path.clone(),
            rewrites_host: self.rewrites_host,
            is_secure: serves_tls,
            has_service: self.service.is_some(),
        };
        Checks { client, ..self.checks.clone() }
    }
}

/// The settings of a route that health checks copy, so that a check looks like a request of a client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Likeness {
    /// What a client sends as `Host`. `None`: any name will do.
    pub(super) host: Option<String>,
    /// The path of the route.
    pub(super) prefix: String,
    pub(super) rewrites_host: bool,
    pub(super) is_secure: bool,
    /// Whether the route follows a service, whose servers a worker or a registry checks too.
    pub(super) has_service: bool,
}

/// How the health of a backend is judged.
#[derive(Clone, Debug, PartialEq)]
pub struct Checks {
    /// `None`: no active checks.
    pub path: Option<String>,
    pub interval: Duration,
    pub timeout: Duration,
    /// Passed checks in a row that bring a backend back.
    pub rise: u32,
    /// Failed checks in a row that take a backend out.
    pub fall: u32,
    /// The time in which a new or recovered backend reaches its full share.
    pub slow_start: Duration,
    /// The proxy fills this in.
    pub client: Likeness,
}

impl Default for Checks {
    fn default() -> Checks {
        let [interval, timeout, slow_start] = [10, 5, 5].map(Duration::from_secs);
        let path = Some(DEFAULT_HEALTH_PATH.to_owned());
        Checks { path, interval, timeout, rise: 2, fall: 2, slow_start, client: Likeness::default() }
    }
}

/// A backend as people write it: `URL` or `URL=WEIGHT`. Without a scheme, it is `http://`, and a port alone is on
/// this machine.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    /// `SCHEME://HOST:PORT` in lower case, so that a backend has one name.
    pub url: String,
    pub address: Address,
    pub(crate) encrypted: bool,
    /// 1 to 1000.
    pub weight: u32,
}

impl Target {
    /// Fails with a message for people if the URL or the weight is invalid.
    pub(crate) fn new(url: &str, weight: u32) -> Result<Target, String> {
        if url.contains('@') {
            return Err("the URL of a backend cannot have a user or a password".to_owned());
        }
        let url = url.trim().to_ascii_lowercase();
        let invalid =
            || format!("{url:?} is not a backend; expected a URL without a path, such as http://127.0.0.1:5000");
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", &url));
        let (_, port) = [("http", 80), ("https", 443)].into_iter().find(|it| it.0 == scheme).ok_or_else(invalid)?;
        let rest = rest.trim_end_matches('/');
        let address = if url.contains("://") { rest.parse() } else { Address::typed(rest) };
        let address: Address = address.or_else(|_| format!("{rest}:{port}").parse()).map_err(|_| invalid())?;
        if !(1..=1000).contains(&weight) {
            return Err(format!("the weight of {url} is invalid; expected a whole number from 1 to 1000"));
        }
        Ok(Target { url: format!("{scheme}://{address}"), address, encrypted: scheme == "https", weight })
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        let (url, weight) = text.rsplit_once('=').filter(|_| !text.contains('@')).unwrap_or((text, "1"));
        Target::new(url, weight.trim().parse().unwrap_or(0))
    }
}
