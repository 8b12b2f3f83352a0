//! Proxy settings that can be given both as options and in the configuration file. Each option is the default for the
//! matching key.

use std::num::NonZeroU32;
use std::time::Duration;

use clap::Args;
use mutirao_auth::Secret;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::options::list;
use mutirao_proxy::{Algorithm, BackendTarget, ForwardingConfig, HealthChecks, ProxyConfig, RouteConfig};
use mutirao_wire::{Address, Host};
use serde::Deserialize;

use crate::cli::node::option_source::explain_toml;
use crate::cli::node::shared_options::{network, one_or_more};
use crate::cli::submit::work::parse_service;

/// A function that returns the key for sticky-session cookies. It is only called if a route needs the key.
type CookieKeyFn<'a> = &'a dyn Fn() -> Result<Secret, String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ProxyConfigFile {
    forwarding: ForwardingArgs,
    route: Vec<RouteArgs>,
}

#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct RouteArgs {
    #[arg(skip)]
    name: Option<String>,
    #[arg(skip)]
    host: String,
    #[arg(skip)]
    path: String,

    /// Servers to forward to, separated by commas; URL=3 gives one the weight 3
    #[arg(short, long, value_name = "URL", value_delimiter = ',')]
    backends: Vec<String>,

    /// Forward to the healthy servers that have registered for this service at --registry
    #[arg(long, value_name = "NAME")]
    service: Option<String>,

    /// How a backend is chosen [default: round_robin, or weighted if there are weights]
    #[arg(short, long, value_name = "NAME")]
    algorithm: Option<Algorithm>,

    /// Keep each client at one backend, with the signed cookie SERVERID
    #[arg(short, long, action = clap::ArgAction::SetTrue)]
    sticky_sessions: Option<bool>,

    /// Maximum concurrent requests per backend; further ones wait [default: no limit]
    #[arg(long, value_name = "N")]
    max_connections: Option<NonZeroU32>,

    /// Send each backend its own name as Host, instead of the name that the client has used
    #[arg(long, action = clap::ArgAction::SetTrue)]
    rewrite_host: Option<bool>,

    /// Host header of health checks [default: that of the route, or else the backend's own]
    #[arg(long, value_name = "HOST")]
    health_host: Option<String>,

    /// Path for health checks, or none [default: /health]
    #[arg(long, value_name = "PATH")]
    health_path: Option<String>,

    /// Time between the checks of a healthy backend [default: 10]
    #[arg(short = 'i', long, value_name = "SECONDS")]
    health_interval: Option<DurationArg>,

    /// Time that a backend has to answer a check [default: 5]
    #[arg(short = 't', long, value_name = "SECONDS")]
    health_timeout: Option<DurationArg>,

    /// Consecutive passed checks that mark a backend healthy [default: 2]
    #[arg(long, value_name = "N")]
    health_rise: Option<NonZeroU32>,

    /// Consecutive failed checks that mark a backend unhealthy [default: 2]
    #[arg(long, value_name = "N")]
    health_fall: Option<NonZeroU32>,

    /// Time to ramp a new or recovered backend up to full traffic [default: 5]
    #[arg(long, value_name = "SECONDS")]
    slow_start: Option<DurationArg>,
}

#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct ForwardingArgs {
    /// Time that a backend has to accept a connection [default: 2]
    #[arg(long, value_name = "SECONDS")]
    connect_timeout: Option<DurationArg>,

    /// Inactivity timeout during a request or response; applies to backends and clients [default: 30]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<DurationArg>,

    /// Time that a request may wait for a free backend [default: 5]
    #[arg(long, value_name = "SECONDS")]
    queue_timeout: Option<DurationArg>,

    /// Time that a client's connection stays open between requests [default: 75]
    #[arg(long, value_name = "SECONDS")]
    idle_timeout: Option<DurationArg>,

    /// Other backends to try if a failed request is safe to retry [default: 2]
    #[arg(long, value_name = "N")]
    retries: Option<u8>,

    /// Address or network whose forwarding headers are trusted; can be repeated
    #[arg(long, value_name = "IP|CIDR")]
    #[serde(deserialize_with = "one_or_more")]
    trusted_proxy: Option<Vec<String>>,

    /// Print each request as a line of JSON
    #[arg(long, action = clap::ArgAction::SetTrue)]
    access_log: Option<bool>,
}

/// Merges the configuration file's text, which may be empty, with the options. Backends given as options form the
/// `default` route.
pub(super) fn resolve(
    text: &str,
    options: &RouteArgs,
    forwarding: &ForwardingArgs,
    key: CookieKeyFn<'_>,
) -> Result<ProxyConfig, String> {
    let file: ProxyConfigFile = toml::from_str(text).map_err(|error| explain_toml(error, text))?;
    let mut routes = Vec::new();
    if options.has_backends() {
        routes.push(options.clone().resolve(options, key)?);
    }
    for (route, number) in file.route.into_iter().zip(1..) {
        let route = route.resolve(options, key).map_err(|error| format!("route {number}: {error}"))?;
        if let Some(duplicate) =
            routes.iter().find(|it| it.name == route.name || (it.host == route.host && it.path == route.path))
        {
            return Err(format!(
                "route {number} has the same name, or the same host and path, as {:?}",
                duplicate.name
            ));
        }
        routes.push(route);
    }
    if routes.is_empty() {
        return Err("there are no backends; expected --backends, --service, or --config with a [[route]]".to_owned());
    }
    Ok(ProxyConfig { forwarding: file.forwarding.resolve(forwarding)?, routes, ..ProxyConfig::default() })
}

/// Returns the given duration or the default. Fails if it is shorter than a millisecond.
fn positive(name: &str, span: Option<DurationArg>, default: Duration) -> Result<Duration, String> {
    let duration = Some(span.map_or(default, |span| span.0)).filter(|it| it.as_millis() > 0);
    duration.ok_or_else(|| format!("{name} is too short; expected at least 1ms"))
}

impl RouteArgs {
    fn has_backends(&self) -> bool {
        !self.backends.is_empty() || self.service.is_some()
    }

    fn resolve(self, options: &RouteArgs, key: CookieKeyFn<'_>) -> Result<RouteConfig, String> {
        if !self.has_backends() {
            return Err("the route has neither backends nor a service".to_owned());
        }
        let host = self.host.trim_end_matches('.').to_ascii_lowercase();
        let path = self.path.trim_end_matches('/');
        if !host.is_empty() && host.strip_prefix("*.").unwrap_or(&host).parse::<Host>().is_err() {
            return Err(format!("host {host:?}: expected a name without a port, such as shop.example or *.example"));
        }
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()+,=:@".contains(&byte);
        let is_segment = |segment: &str| !["", ".", ".."].contains(&segment) && segment.bytes().all(is_plain);
        if !path.is_empty() && !path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment)) {
            return Err(format!("path {path:?}: expected a prefix in ASCII without patterns or escapes, such as /api"));
        }
        let health_host = self.health_host.clone().or(options.health_host.clone());
        let is_host = |text: &str| text.parse::<Address>().or_else(|_| format!("{text}:80").parse()).is_ok();
        if let Some(text) = health_host.as_ref().filter(|it| !is_host(it) || it.contains(char::is_whitespace)) {
            return Err(format!("health-host {text:?}: expected a name with an optional port, such as shop.example"));
        }
        let backends = self.backends.iter().map(|text| text.parse()).collect::<Result<Vec<BackendTarget>, _>>()?;
        let default =
            if backends.iter().all(|it| it.weight == 1) { Algorithm::RoundRobin } else { Algorithm::Weighted };
        let name = Some(self.name.clone().unwrap_or(format!("{host}{path}"))).filter(|name| !name.is_empty());
        Ok(RouteConfig {
            name: name.unwrap_or_else(|| "default".to_owned()),
            host,
            path: path.to_owned(),
            backends,
            service: self.service.as_deref().map(parse_service).transpose().map_err(|it| format!("service: {it}"))?,
            algorithm: self.algorithm.or(options.algorithm).unwrap_or(default),
            max_connections: self.max_connections.or(options.max_connections).map(u32::from),
            rewrites_host: self.rewrite_host.or(options.rewrite_host).unwrap_or(false),
            health_host,
            checks: self.checks(options)?,
            sticky: self.sticky_sessions.or(options.sticky_sessions).unwrap_or(false).then(key).transpose()?,
        })
    }

    fn checks(&self, options: &RouteArgs) -> Result<HealthChecks, String> {
        let default = HealthChecks::default();
        let path = self.health_path.clone().or(options.health_path.clone()).or(default.path).filter(|it| it != "none");
        if let Some(path) =
            path.as_ref().filter(|it| !it.starts_with('/') || !it.bytes().all(|it| it.is_ascii_graphic()))
        {
            return Err(format!("health-path {path:?}: expected a path such as /health, or none"));
        }
        Ok(HealthChecks {
            path,
            interval: positive("health-interval", self.health_interval.or(options.health_interval), default.interval)?,
            timeout: positive("health-timeout", self.health_timeout.or(options.health_timeout), default.timeout)?,
            rise: self.health_rise.or(options.health_rise).map_or(default.rise, u32::from),
            fall: self.health_fall.or(options.health_fall).map_or(default.fall, u32::from),
            slow_start: self.slow_start.or(options.slow_start).map_or(default.slow_start, |duration| duration.0),
            client: default.client,
        })
    }
}

impl ForwardingArgs {
    fn resolve(self, options: &ForwardingArgs) -> Result<ForwardingConfig, String> {
        let default = ForwardingConfig::default();
        let trusted = self.trusted_proxy.or(options.trusted_proxy.clone());
        let connect_timeout = self.connect_timeout.or(options.connect_timeout);
        Ok(ForwardingConfig {
            connect_timeout: positive("connect-timeout", connect_timeout, default.connect_timeout)?,
            timeout: positive("timeout", self.timeout.or(options.timeout), default.timeout)?,
            queue_timeout: self
                .queue_timeout
                .or(options.queue_timeout)
                .map_or(default.queue_timeout, |duration| duration.0),
            idle_timeout: positive("idle-timeout", self.idle_timeout.or(options.idle_timeout), default.idle_timeout)?,
            retries: self.retries.or(options.retries).unwrap_or(default.retries),
            trusted_proxies: list("trusted-proxy", trusted, network, "an IP address, or a network such as 10.1.0.0/16")
                .map_err(|error| error.0)?,
            access_log: self.access_log.or(options.access_log).unwrap_or(default.access_log),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, options: &RouteArgs) -> Result<ProxyConfig, String> {
        resolve(text, options, &ForwardingArgs::default(), &|| Ok(Secret::new([b'k'; 32]).unwrap()))
    }

    #[test]
    fn options_are_defaults_and_form_a_route() {
        let options = RouteArgs { backends: vec!["A:1=3".into()], sticky_sessions: Some(true), ..RouteArgs::default() };
        let text = "forwarding.timeout = '1m'\n[[route]]\nhost = 'Shop.test'\npath = '/api/'\nservice = 'api'\n\
                    [[route]]\npath = '/b'\nbackends = ['https://b/']\nsticky-sessions = false\nalgorithm = 'p2c'";
        let ProxyConfig { routes, forwarding, .. } = read(text, &options).unwrap();
        let seen: Vec<_> =
            routes.iter().map(|it| format!("{} {:?} {}", it.name, it.algorithm, it.sticky.is_some())).collect();
        assert_eq!(seen, ["default Weighted true", "shop.test/api RoundRobin true", "/b P2c false"]);
        assert_eq!([&routes[0].backends[0].url, &routes[2].backends[0].url], ["http://a:1", "https://b:443"]);
        assert_eq!(forwarding.timeout.as_secs(), 60);
    }

    #[test]
    fn errors_are_specific_and_never_reveal_passwords() {
        for (line, expected) in [
            ("backend = ['http://u:hunter2@a']", "line 3"),
            ("backends = ['http://u:hunter2=@a']", "password"),
            ("backends = ['http://a/app']", "without a path"),
            ("backends = ['ftp://a']", "not a backend"),
            ("backends = ['a:99999']", "not a backend"),
            ("backends = ['a=0']", "1 to 1000"),
            ("algorithm = 'random'", "least_connections"),
            ("host = 'a:80'", "without a port"),
            ("path = '/a/*'", "route 1: path"),
            ("path = '/a/..'", "route 1: path"),
            ("health-path = '/a b'", "health-path"),
            ("health-host = 'a b'", "health-host"),
            ("health-host = \"a\\r\\nB: c\"", "health-host"),
            ("health-interval = 0", "too short"),
            ("[[route]]\npath = '/'\nname = 'b'\nservice = 'b'", "route 2 has the same"),
            ("[[route]]\npath = '/a'", "neither"),
        ] {
            let error = read(&format!("[[route]]\nservice = 'a'\n{line}"), &RouteArgs::default()).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{line}: {error}");
        }
    }
}
