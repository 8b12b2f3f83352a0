//! The state that all threads of a proxy share. The routing table is built from three sources: the configuration, the
//! registry, and the operator's changes. A backend that stays in it keeps its counters and health. A change that fails
//! has no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use mutirao_transport::Certificates;
use mutirao_wire::{Address, ServiceName};

use super::discovery::ServiceInstance;
use super::health::{BackendHealth, HealthInput, HealthStatus};
use super::{Backend, BackendTarget, HealthChecks, ProxyConfig, ProxyRoute, RouteConfig, RoutingTable};

/// The number of backends is limited because each has a health check thread.
pub(super) const MAX_BACKENDS: usize = 1024;

pub struct ProxyState {
    /// The proxy's id: eight random hexadecimal digits.
    pub(crate) id: String,
    pub(crate) started: Instant,
    pub(crate) counters: Counters,
    version: AtomicU64,
    table: Mutex<Arc<RoutingTable>>,
    sources: Mutex<TableSources>,
}

/// Statistics updated by the event loops. The first three are gauges, and the rest count the proxy's own error
/// responses.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) clients: AtomicU64,
    pub(crate) queued: AtomicU64,
    pub(crate) tunnels: AtomicU64,
    pub(crate) bad_requests: AtomicU64,
    pub(crate) no_route: AtomicU64,
    pub(crate) bad_gateway: AtomicU64,
    pub(crate) unavailable: AtomicU64,
    pub(crate) gateway_timeout: AtomicU64,
}

/// The reason why a change to the routing table was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// There is no such route or backend.
    #[error("{0}")]
    Unknown(String),
    #[error("{0}")]
    Invalid(String),
}

#[derive(Clone, Default)]
struct TableSources {
    config: ProxyConfig,
    /// The discovered backends, by service and registry node.
    discovered: BTreeMap<ServiceName, BTreeMap<Address, Vec<BackendTarget>>>,
    /// The backends that the operator has added, by route and URL.
    added: BTreeMap<(String, String), BackendTarget>,
    /// The route and URL of each backend that the operator has removed. An entry is kept as long as the configuration
    /// or service discovery still lists that backend.
    removed: BTreeSet<(String, String)>,
    /// The CAs for backends. The system's CAs are loaded lazily, for the first `https://` backend.
    tls: Option<Certificates>,
}

/// Locks a mutex, ignoring poisoning: continuing to serve is better than failing every request.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ProxyState {
    /// Builds the first table and starts the health checks.
    pub fn new(config: ProxyConfig) -> Result<Arc<ProxyState>, ChangeError> {
        let id = format!("{:08x}", uuid::Uuid::new_v4().as_fields().0);
        let (counters, version, table, sources) = Default::default();
        let shared = ProxyState { id, started: Instant::now(), counters, version, table, sources };
        shared.reload(config).map(|()| Arc::new(shared))
    }

    /// A counter that is incremented after each change to the routing table. Read it before reading the table.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn table(&self) -> Arc<RoutingTable> {
        Arc::clone(&lock(&self.table))
    }

    /// Replaces the configuration, preserving the operator's additions, drains and removals.
    pub fn reload(&self, config: ProxyConfig) -> Result<(), ChangeError> {
        self.update_table(|sources| {
            sources.added.retain(|(name, _), _| config.routes.iter().any(|route| route.name == *name));
            sources.discovered.retain(|name, _| config.routes.iter().any(|it| it.service.as_ref() == Some(name)));
            sources.tls = config.backend_ca.clone().or(sources.tls.take());
            sources.config = config;
        })
    }

    /// Adds a backend, changes its weight, or stops draining it. Without `route`, this applies to the routes that have
    /// the backend, or else to the only route. Without `weight`, an existing backend keeps its weight.
    pub(crate) fn add(&self, route: Option<&str>, url: &str, weight: Option<u32>) -> Result<Arc<Backend>, ChangeError> {
        let target = BackendTarget::new(url, weight.unwrap_or(1)).map_err(ChangeError::Invalid)?;
        let table = self.table();
        let has_backend = |route: &ProxyRoute| route.backends().any(|it| it.url == target.url);
        let is_selected =
            |it: &&Arc<ProxyRoute>| route.map_or(table.routes.len() == 1 || has_backend(it), |name| it.name == name);
        if !table.routes.iter().any(|it| is_selected(&it)) {
            let names = table.routes.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
            return Err(match route {
                Some(name) => ChangeError::Unknown(format!("there is no route {name:?}; expected one of {names}")),
                None => ChangeError::Invalid(format!("the request must name a route; expected one of {names}")),
            });
        }
        self.update_table(|sources| {
            for route in table.routes.iter().filter(is_selected) {
                let key = (route.name.clone(), target.url.clone());
                let is_listed = sources.removed.remove(&key) || has_backend(route);
                if weight.is_some() || !is_listed {
                    sources.added.insert(key, target.clone());
                }
            }
        })?;
        let backend = self.backend(url)?;
        let now = Instant::now();
        backend.set_draining(false);
        if matches!(backend.health_status(false, now), HealthStatus::Down | HealthStatus::Ejected) {
            backend.handle(HealthInput::Readmitted, now);
        }
        Ok(backend)
    }

    /// Gives a backend no new requests. Running ones continue.
    pub(crate) fn drain(&self, url: &str) -> Result<Arc<Backend>, ChangeError> {
        let backend = self.backend(url)?;
        backend.set_draining(true);
        self.version.fetch_add(1, Ordering::Release);
        Ok(backend)
    }

    /// Takes a backend out of all routes, even if the configuration or the registry lists it. Running requests
    /// continue.
    pub(crate) fn remove(&self, url: &str) -> Result<Arc<Backend>, ChangeError> {
        let backend = self.backend(url)?;
        self.update_table(|sources| {
            sources.added.retain(|(_, url), _| *url != backend.url);
            sources.removed.extend(sources.config.routes.iter().map(|it| (it.name.clone(), backend.url.clone())));
        })?;
        backend.set_draining(true);
        Ok(backend)
    }

    pub(super) fn backend(&self, url: &str) -> Result<Arc<Backend>, ChangeError> {
        let url = BackendTarget::new(url, 1).map_err(ChangeError::Invalid)?.url;
        let found = self.table().backends.iter().find(|it| it.url == url).cloned();
        found.ok_or_else(|| ChangeError::Unknown(format!("{url} is not a backend of this proxy")))
    }

    /// The services from which routes discover their backends.
    pub(super) fn services(&self) -> BTreeSet<ServiceName> {
        lock(&self.sources).config.routes.iter().filter_map(|route| route.service.clone()).collect()
    }

    /// Records the instances that one registry node lists for a service.
    pub(super) fn set_discovered(
        &self,
        service: &ServiceName,
        at: &Address,
        list: &[ServiceInstance],
    ) -> Result<(), ChangeError> {
        let targets: Vec<BackendTarget> = list.iter().map(|it| it.target.clone()).collect();
        if lock(&self.sources).discovered.get(service).and_then(|lists| lists.get(at)) != Some(&targets) {
            self.update_table(|it| {
                drop(it.discovered.entry(service.clone()).or_default().insert(at.clone(), targets))
            })?;
        }
        Ok(())
    }

    fn update_table(&self, edit: impl FnOnce(&mut TableSources)) -> Result<(), ChangeError> {
        let mut current = lock(&self.sources);
        let mut sources = current.clone();
        let old = self.table();
        edit(&mut sources);
        let new = Arc::new(sources.build(&old).map_err(ChangeError::Invalid)?);
        *current = sources;
        *lock(&self.table) = Arc::clone(&new);
        for gone in old.backends.iter().filter(|old| new.backends.iter().all(|it| it.id != old.id)) {
            gone.set_removed();
            log::info!("backend {} is removed", gone.url);
        }
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

impl TableSources {
    fn build(&mut self, old: &RoutingTable) -> Result<RoutingTable, String> {
        let mut routes = Vec::new();
        let mut backends = Vec::<Arc<Backend>>::new();
        let mut settings = Vec::new();
        let configs = self.config.routes.clone();
        let targets: Vec<Vec<BackendTarget>> = configs.iter().map(|route| self.targets(route)).collect();
        let all_checks: Vec<HealthChecks> = configs.iter().map(|it| it.client_checks(self.config.serves_tls)).collect();
        for ((route, own), checks) in configs.iter().zip(&targets).zip(&all_checks) {
            let mut members = Vec::new();
            for target in own {
                let mut checks = checks.clone();
                // If the route has no host name, take the `Host` header for health checks from another route to the
                // same backend. The backend is more likely to recognise that name.
                let mut sharing =
                    all_checks.iter().zip(&targets).filter(|it| it.1.iter().any(|it| it.url == target.url));
                checks.client.host = checks.client.host.or_else(|| sharing.find_map(|it| it.0.client.host.clone()));
                let backend = match backends.iter().chain(&old.backends).find(|it| it.url == target.url) {
                    Some(known) => Arc::clone(known),
                    None if backends.len() >= MAX_BACKENDS => {
                        return Err(format!("too many backends: the limit is {MAX_BACKENDS}"));
                    }
                    None => {
                        let joins_others = old.route_by_name(&route.name).is_some_and(|it| !it.members.is_empty());
                        self.start(target, BackendHealth::new(checks.clone(), joins_others))?
                    }
                };
                if backends.iter().all(|it| it.id != backend.id) {
                    backends.push(Arc::clone(&backend));
                    settings.push((target.weight, checks));
                }
                members.push((backend, target.weight));
            }
            let awaits_registry = route.service.as_ref().is_some_and(|it| !self.discovered.contains_key(it));
            routes.push(Arc::new(ProxyRoute::new(route, members, awaits_registry)));
        }
        backends.iter().zip(settings).for_each(|(backend, (weight, checks))| backend.configure(weight, &checks));
        Ok(RoutingTable::new(self.config.forwarding.clone(), routes, backends))
    }

    /// A route's backends from all sources, without duplicates.
    fn targets(&mut self, route: &RouteConfig) -> Vec<BackendTarget> {
        let lists = route.service.iter().filter_map(|it| self.discovered.get(it)).flat_map(BTreeMap::values);
        let listed = route.backends.iter().chain(lists.flatten());
        self.removed.retain(|(name, url)| *name != route.name || listed.clone().any(|it| it.url == *url));
        let added = self.added.iter().filter(|((name, _), _)| *name == route.name).map(|(_, target)| target);
        let mut seen = self.removed.clone();
        let key = |it: &BackendTarget| (route.name.clone(), it.url.clone());
        let targets = listed.chain(added).filter(|it| seen.insert(key(it)));
        targets.map(|it| self.added.get(&key(it)).unwrap_or(it).clone()).collect()
    }

    fn start(&mut self, target: &BackendTarget, health: BackendHealth) -> Result<Arc<Backend>, String> {
        if self.tls.is_none() && target.encrypted {
            self.tls = Some(Certificates::for_servers(None).map_err(|error| error.to_string())?);
        }
        Backend::start(target, self.tls.clone().filter(|_| target.encrypted), health)
            .map_err(|error| format!("cannot start the health checks of {}: {error}", target.url))
    }
}
