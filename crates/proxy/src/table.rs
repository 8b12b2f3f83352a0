//! The routing table, which matches a request to a route and picks a backend. Tables are immutable;
//! [`super::ProxyState`] swaps in new ones.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use percent_encoding::percent_decode_str;

use super::balance::Balancer;
use super::health::HealthStatus;
use super::shared::lock;
use super::{Algorithm, Backend, BackendLease, ForwardingConfig, RouteConfig, sticky};

/// How long a client with a sticky session waits for the first health check of its backend. Without this wait,
/// restarting the proxy would move the client to whichever backend responds first.
const FIRST_CHECK_WAIT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct RoutingTable {
    pub(crate) forwarding: ForwardingConfig,
    /// The routes, most specific first.
    pub(crate) routes: Vec<Arc<ProxyRoute>>,
    /// The backends of all routes, each once.
    pub(crate) backends: Vec<Arc<Backend>>,
}

pub(crate) struct ProxyRoute {
    pub(crate) name: String,
    /// The host to match. An empty string matches any host.
    pub(crate) host: String,
    /// The path prefix to match. `/` matches any path.
    pub(crate) path: String,
    pub(crate) algorithm: Algorithm,
    pub(crate) sticky_sessions: bool,
    /// Whether a backend gets its own name as `Host`.
    pub(crate) rewrites_host: bool,
    pub(super) members: Vec<RouteMember>,
    limit: u32,
    /// Whether the first discovery lookup for the route's service is still pending.
    awaits_registry: bool,
    balancer: Mutex<Balancer>,
}

pub(super) struct RouteMember {
    pub(super) backend: Arc<Backend>,
    pub(super) cookie: String,
    weight: f64,
}

/// Why a request gets no backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoBackend {
    /// All backends that could take the request are at their limit or not checked yet. Retry soon.
    Busy,
    /// There is no usable backend, for this reason.
    None(&'static str),
}

impl RoutingTable {
    pub(super) fn new(
        forwarding: ForwardingConfig,
        mut routes: Vec<Arc<ProxyRoute>>,
        backends: Vec<Arc<Backend>>,
    ) -> RoutingTable {
        // An exact host name sorts first, because it is longer than the suffix of any wildcard that matches it.
        routes.sort_by_key(|it| Reverse((it.host.trim_start_matches('*').len(), it.path.len())));
        RoutingTable { forwarding, routes, backends }
    }

    /// Finds the route for a host name (without port) and a raw, percent-encoded path.
    ///
    /// If routing depends on the path, a path with dot segments matches no route, because servers interpret them
    /// differently.
    pub(crate) fn route(&self, host_name: &str, path: &str) -> Option<&Arc<ProxyRoute>> {
        let mut routes = self.routes.iter().filter(|route| route.matches_host(host_name)).peekable();
        if routes.peek()?.path == "/" {
            return routes.next();
        }
        routes.find(|route| route.matches_path(path)).filter(|_| !has_dot_segment(path))
    }

    pub(crate) fn route_by_name(&self, name: &str) -> Option<&Arc<ProxyRoute>> {
        self.routes.iter().find(|route| route.name == name)
    }
}

/// Whether any server might interpret part of the path as a `.` or `..` segment. The path is percent-decoded first, `\`
/// counts as `/`, and `;` or `#` also ends a segment.
fn has_dot_segment(path: &str) -> bool {
    // The length of the segment so far, if it has only dots.
    let mut dots = Some(0_usize);
    for byte in percent_decode_str(path).chain(*b"/") {
        dots = match byte {
            b'/' | b'\\' | b';' | b'#' if matches!(dots, Some(1 | 2)) => return true,
            b'/' | b'\\' => Some(0),
            b'.' => dots.map(|count| count + 1),
            _ => None,
        };
    }
    false
}

impl ProxyRoute {
    /// Creates a route from its configuration and a list of backends with their weights.
    pub(super) fn new(config: &RouteConfig, backends: Vec<(Arc<Backend>, u32)>, awaits_registry: bool) -> ProxyRoute {
        let member = |(backend, weight): (Arc<Backend>, u32)| RouteMember {
            cookie: config
                .sticky
                .as_ref()
                .map(|key| sticky::cookie_value(key, &config.name, &backend.url))
                .unwrap_or_default(),
            weight: if config.algorithm == Algorithm::RoundRobin { 1.0 } else { weight.into() },
            backend,
        };
        ProxyRoute {
            name: config.name.clone(),
            host: config.host.clone(),
            path: if config.path.is_empty() { "/" } else { &config.path }.to_owned(),
            algorithm: config.algorithm,
            sticky_sessions: config.sticky.is_some(),
            rewrites_host: config.rewrites_host,
            limit: config.max_connections.unwrap_or(u32::MAX),
            awaits_registry,
            balancer: Mutex::new(Balancer::new(backends.len(), uuid::Uuid::new_v4().as_u64_pair().0)),
            members: backends.into_iter().map(member).collect(),
        }
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.members.iter().map(|member| &member.backend)
    }

    fn matches_host(&self, name: &str) -> bool {
        let name = name.strip_suffix('.').unwrap_or(name).as_bytes();
        match self.host.as_bytes() {
            [] => true,
            [b'*', suffix @ ..] => name[name.len().saturating_sub(suffix.len())..].eq_ignore_ascii_case(suffix),
            host => name.eq_ignore_ascii_case(host),
        }
    }

    fn matches_path(&self, path: &str) -> bool {
        let [mut own, mut requested] = [&self.path, path].map(|path| path.split('/').filter(|it| !it.is_empty()));
        own.all(|own| requested.next().is_some_and(|requested| percent_decode_str(requested).eq(own.bytes())))
    }

    /// Picks a backend that is not in `tried`. A client with affinity to a backend, through `pinned` or `ip_hash`,
    /// waits while that backend is busy, and only moves if it is down. See [`Backend::health_status`].
    pub(crate) fn pick(
        &self,
        client: IpAddr,
        pinned: Option<u64>,
        tried: &[u64],
        now: Instant,
    ) -> Result<BackendLease, NoBackend> {
        let mut balancer = lock(&self.balancer);
        let mut is_worth_waiting = self.awaits_registry;
        for as_last_resort in [false, true] {
            balancer.candidates.clear();
            let mut any_is_full = false;
            for (index, RouteMember { backend, weight, .. }) in self.members.iter().enumerate() {
                let is_pinned = pinned == Some(backend.id);
                let has_affinity = is_pinned || self.algorithm == Algorithm::IpHash;
                let share = match backend.health_status(has_affinity, now) {
                    _ if tried.contains(&backend.id) => continue,
                    HealthStatus::Up(share) => share,
                    HealthStatus::Ejected if as_last_resort => 1.0,
                    HealthStatus::Unchecked if has_affinity && now < backend.created + FIRST_CHECK_WAIT => 1.0,
                    other => {
                        is_worth_waiting |= other == HealthStatus::Unchecked;
                        continue;
                    }
                };
                match backend.candidate(index, weight * share) {
                    _ if is_pinned => return self.lease(index, now),
                    candidate if has_affinity || candidate.active < self.limit => balancer.candidates.push(candidate),
                    _ => any_is_full = true,
                }
            }
            match balancer.choose(self.algorithm, client) {
                Some(index) => return self.lease(index, now),
                None if any_is_full => return Err(NoBackend::Busy),
                None => {}
            }
        }
        Err(NoBackend::None(match tried {
            _ if is_worth_waiting => return Err(NoBackend::Busy),
            [] if self.members.is_empty() => "the route has no backends",
            [] if self.backends().all(|it| it.is_retired()) => "all backends are draining",
            [] => "no backend is healthy",
            _ => "no other backend is healthy",
        }))
    }

    fn lease(&self, index: usize, now: Instant) -> Result<BackendLease, NoBackend> {
        let checked =
            Some(&self.members[index].backend).filter(|it| it.health_status(false, now) != HealthStatus::Unchecked);
        checked.and_then(|it| it.lease(self.limit)).ok_or(NoBackend::Busy)
    }
}
