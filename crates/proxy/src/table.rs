//! Finds the route of a request, and a backend of that route. A table never changes; [`super::Shared`] replaces it.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mutirao_sorted::Order;
use percent_encoding::percent_decode_str;

use super::balance::Balancer;
use super::health::Standing;
use super::shared::lock;
use super::{Algorithm, Backend, Forwarding, Lease, RouteConfig, sticky};

/// How long clients wait for the first check of their own backend. Without this, a restart of the proxy would move them
/// to whichever backend answers first.
const FIRST_CHECK_WAIT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) forwarding: Forwarding,
    /// The most specific first.
    pub(crate) routes: Vec<Arc<Route>>,
    /// Those of all routes, each once.
    pub(crate) backends: Vec<Arc<Backend>>,
}

pub(crate) struct Route {
    pub(crate) name: String,
    /// Empty for any host.
    pub(crate) host: String,
    /// `/` for any path.
    pub(crate) path: String,
    pub(crate) algorithm: Algorithm,
    pub(crate) sticky_sessions: bool,
    /// Whether a backend gets its own name as `Host`.
    pub(crate) rewrites_host: bool,
    pub(super) members: Vec<Member>,
    limit: u32,
    /// Whether the first lookup of its service is still running.
    awaits_registry: bool,
    balancer: Mutex<Balancer>,
}

pub(super) struct Member {
    pub(super) backend: Arc<Backend>,
    pub(super) cookie: String,
    weight: f64,
}

/// Why a request gets no backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoBackend {
    /// Those that could take it are at their limit or not checked yet. Ask again soon.
    Busy,
    /// There is none, for this reason.
    None(&'static str),
}

impl Table {
    pub(super) fn new(forwarding: Forwarding, mut routes: Vec<Arc<Route>>, backends: Vec<Arc<Backend>>) -> Table {
        // A name is longer than the ending of any wildcard that matches it.
        routes.order_by_key(|it| Reverse((it.host.trim_start_matches('*').len(), it.path.len())));
        Table { forwarding, routes, backends }
    }

    /// The route for a host without its port and a path that is not decoded.
    ///
    /// Servers disagree about what dot segments mean. Where the path decides, a path that has one gets no route.
    pub(crate) fn route(&self, host_name: &str, path: &str) -> Option<&Arc<Route>> {
        let mut routes = self.routes.iter().filter(|route| route.has_host(host_name)).peekable();
        if routes.peek()?.path == "/" {
            return routes.next();
        }
        routes.find(|route| route.has_path(path)).filter(|_| !has_dot_segment(path))
    }

    pub(crate) fn named(&self, name: &str) -> Option<&Arc<Route>> {
        self.routes.iter().find(|route| route.name == name)
    }
}

/// Whether some server could find `.` or `..` in the path: after decoding, with `\` for `/`, or before a `;` or `#`.
fn has_dot_segment(path: &str) -> bool {
    // The length of the segment so far, if it has only dots.
    let mut dots = Some(0_usize);
    for byte in percent_decode_str(path).chain([b'/']) {
        dots = match byte {
            b'/' | b'\\' | b';' | b'#' if matches!(dots, Some(1 | 2)) => return true,
            b'/' | b'\\' => Some(0),
            b'.' => dots.map(|count| count + 1),
            _ => None,
        };
    }
    false
}

impl Route {
    /// `backends`: each with its weight.
    pub(super) fn new(config: &RouteConfig, backends: Vec<(Arc<Backend>, u32)>, awaits_registry: bool) -> Route {
        let member = |(backend, weight): (Arc<Backend>, u32)| Member {
            cookie: config
                .sticky
                .as_ref()
                .map(|key| sticky::value(key, &config.name, &backend.url))
                .unwrap_or_default(),
            weight: if config.algorithm == Algorithm::RoundRobin { 1.0 } else { weight.into() },
            backend,
        };
        Route {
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

    fn has_host(&self, name: &str) -> bool {
        let name = name.strip_suffix('.').unwrap_or(name).as_bytes();
        match self.host.as_bytes() {
            [] => true,
            [b'*', ending @ ..] => name[name.len().saturating_sub(ending.len())..].eq_ignore_ascii_case(ending),
            host => name.eq_ignore_ascii_case(host),
        }
    }

    fn has_path(&self, path: &str) -> bool {
        let [mut own, mut asked] = [&self.path, path].map(|path| path.split('/').filter(|it| !it.is_empty()));
        own.all(|own| asked.next().is_some_and(|asked| percent_decode_str(asked).eq(own.bytes())))
    }

    /// Chooses a backend whose id is not in `tried`. A client that is tied to a backend, by `pinned` or by `ip_hash`,
    /// waits while that one is busy, and moves only if it is down; see [`Backend::standing`].
    pub(crate) fn pick(
        &self,
        client: IpAddr,
        pinned: Option<u64>,
        tried: &[u64],
        now: Instant,
    ) -> Result<Lease, NoBackend> {
        let mut balancer = lock(&self.balancer);
        let mut is_worth_waiting = self.awaits_registry;
        for as_last_resort in [false, true] {
            balancer.candidates.clear();
            let mut any_is_full = false;
            for (index, Member { backend, weight, .. }) in self.members.iter().enumerate() {
                let is_pinned = pinned == Some(backend.id);
                let is_tied = is_pinned || self.algorithm == Algorithm::IpHash;
                let share = match backend.standing(is_tied, now) {
                    _ if tried.contains(&backend.id) => continue,
                    Standing::Up(share) => share,
                    Standing::Ejected if as_last_resort => 1.0,
                    Standing::Unchecked if is_tied && now < backend.created + FIRST_CHECK_WAIT => 1.0,
                    other => {
                        is_worth_waiting |= other == Standing::Unchecked;
                        continue;
                    }
                };
                match backend.candidate(index, weight * share) {
                    _ if is_pinned => return self.lease(index, now),
                    candidate if is_tied || candidate.active < self.limit => balancer.candidates.push(candidate),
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

    fn lease(&self, index: usize, now: Instant) -> Result<Lease, NoBackend> {
        let checked = Some(&self.members[index].backend).filter(|it| it.standing(false, now) != Standing::Unchecked);
        checked.and_then(|it| it.lease(self.limit)).ok_or(NoBackend::Busy)
    }
}
