//! What all threads of a proxy share. The table is built from three sources: the configuration, the registry, and the
//! changes of the operator. A backend that stays in it keeps its counters and health. A change that fails changes
//! nothing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_transport::Certificates;
use mutirao_wire::{Address, ServiceName};

use super::discovery::Instance;
use super::health::{Health, Input, Standing};
use super::{Backend, Checks, Config, Route, RouteConfig, Table, Target};

/// Each backend has a thread for its checks.
pub(super) const MAX_BACKENDS: usize = 1024;

pub struct Shared {
    /// Eight random hexadecimal digits.
    pub(crate) id: String,
    pub(crate) started: Instant,
    pub(crate) counters: Counters,
    version: AtomicU64,
    table: Mutex<Arc<Table>>,
    sources: Mutex<Sources>,
}

/// What the event loops count. The first three are gauges; the others count the proxy's own error responses.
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

/// Why the table was not changed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// There is no such route or backend.
    #[error("{0}")]
    Unknown(String),
    #[error("{0}")]
    Invalid(String),
}

#[derive(Clone, Default)]
struct Sources {
    config: Config,
    /// By service and registry node.
    discovered: SortedMap<ServiceName, SortedMap<Address, Vec<Target>>>,
    /// By route and URL.
    added: SortedMap<(String, String), Target>,
    /// Route and URL. An entry lasts while another source lists that backend.
    removed: SortedSet<(String, String)>,
    /// The authorities of the system are loaded only for the first `https://` backend.
    tls: Option<Certificates>,
}

/// Locks even after another thread has panicked: serving on is better than failing every request.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// Builds the first table and starts the health checks.
    pub fn new(config: Config) -> Result<Arc<Shared>, ChangeError> {
        let id = format!("{:08x}", uuid::Uuid::new_v4().as_fields().0);
        let (counters, version, table, sources) = Default::default();
        let shared = Shared { id, started: Instant::now(), counters, version, table, sources };
        shared.reload(config).map(|()| Arc::new(shared))
    }

    /// Changes after the table has changed. Read it before the table.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        Arc::clone(&lock(&self.table))
    }

    /// Replaces the configuration. What the operator has added, drained or removed stays so.
    pub fn reload(&self, config: Config) -> Result<(), ChangeError> {
        self.change(|sources| {
            sources.added.retain(|(name, _), _| config.routes.iter().any(|route| route.name == *name));
            sources.discovered.retain(|name, _| config.routes.iter().any(|it| it.service.as_ref() == Some(name)));
            sources.tls = config.backend_ca.clone().or(sources.tls.take());
            sources.config = config;
        })
    }

    /// Adds a backend, changes its weight, or ends its drain. Without a name, it means the routes that have the
    /// backend, or else the only route. Without a weight, a known backend keeps its own.
    pub(crate) fn add(&self, route: Option<&str>, url: &str, weight: Option<u32>) -> Result<Arc<Backend>, ChangeError> {
        let target = Target::new(url, weight.unwrap_or(1)).map_err(ChangeError::Invalid)?;
        let table = self.table();
        let has_it = |route: &Route| route.backends().any(|it| it.url == target.url);
        let is_meant = |it: &&Arc<Route>| route.map_or(table.routes.len() == 1 || has_it(it), |name| it.name == name);
        if !table.routes.iter().any(|it| is_meant(&it)) {
            let names = table.routes.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
            return Err(match route {
                Some(name) => ChangeError::Unknown(format!("there is no route {name:?}; expected one of {names}")),
                None => ChangeError::Invalid(format!("the route is missing; expected one of {names}")),
            });
        }
        self.change(|sources| {
            for route in table.routes.iter().filter(is_meant) {
                let key = (route.name.clone(), target.url.clone());
                let is_listed = sources.removed.remove(&key) || has_it(route);
                if weight.is_some() || !is_listed {
                    sources.added.insert(key, target.clone());
                }
            }
        })?;
        let backend = self.backend(url)?;
        let now = Instant::now();
        backend.set_draining(false);
        if matches!(backend.standing(false, now), Standing::Down | Standing::Ejected) {
            backend.handle(Input::Readmitted, now);
        }
        Ok(backend)
    }

    /// Gives a backend no new requests. Running ones go on.
    pub(crate) fn drain(&self, url: &str) -> Result<Arc<Backend>, ChangeError> {
        let backend = self.backend(url)?;
        backend.set_draining(true);
        self.version.fetch_add(1, Ordering::Release);
        Ok(backend)
    }

    /// Takes a backend out of all routes, even if the configuration or the registry lists it. Running requests go on.
    pub(crate) fn remove(&self, url: &str) -> Result<Arc<Backend>, ChangeError> {
        let backend = self.backend(url)?;
        self.change(|sources| {
            sources.added.retain(|(_, url), _| *url != backend.url);
            sources.removed.extend(sources.config.routes.iter().map(|it| (it.name.clone(), backend.url.clone())));
        })?;
        backend.set_draining(true);
        Ok(backend)
    }

    pub(super) fn backend(&self, url: &str) -> Result<Arc<Backend>, ChangeError> {
        let url = Target::new(url, 1).map_err(ChangeError::Invalid)?.url;
        let found = self.table().backends.iter().find(|it| it.url == url).cloned();
        found.ok_or_else(|| ChangeError::Unknown(format!("{url} is not a backend of this proxy")))
    }

    /// The services that routes follow.
    pub(super) fn services(&self) -> SortedSet<ServiceName> {
        lock(&self.sources).config.routes.iter().filter_map(|route| route.service.clone()).collect()
    }

    /// Takes what one registry node lists for a service.
    pub(super) fn discovered(&self, service: &ServiceName, at: &Address, list: &[Instance]) -> Result<(), ChangeError> {
        let targets: Vec<Target> = list.iter().map(|it| it.target.clone()).collect();
        if lock(&self.sources).discovered.get(service).and_then(|lists| lists.get(at)) != Some(&targets) {
            self.change(|it| drop(it.discovered.entry(service.clone()).or_default().insert(at.clone(), targets)))?;
        }
        Ok(())
    }

    fn change(&self, edit: impl FnOnce(&mut Sources)) -> Result<(), ChangeError> {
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

impl Sources {
    fn build(&mut self, old: &Table) -> Result<Table, String> {
        let mut routes = Vec::new();
        let mut backends = Vec::<Arc<Backend>>::new();
        let mut settings = Vec::new();
        let configs = self.config.routes.clone();
        let targets: Vec<Vec<Target>> = configs.iter().map(|route| self.targets(route)).collect();
        let all_checks: Vec<Checks> = configs.iter().map(|it| it.client_checks(self.config.serves_tls)).collect();
        for ((route, own), checks) in configs.iter().zip(&targets).zip(&all_checks) {
            let mut members = Vec::new();
            for target in own {
                let mut checks = checks.clone();
                // A route without a host takes one from another route of the backend, which is more likely to know
                // that.
                let mut sharing =
                    all_checks.iter().zip(&targets).filter(|it| it.1.iter().any(|it| it.url == target.url));
                checks.client.host = checks.client.host.or_else(|| sharing.find_map(|it| it.0.client.host.clone()));
                let backend = match backends.iter().chain(&old.backends).find(|it| it.url == target.url) {
                    Some(known) => Arc::clone(known),
                    None if backends.len() >= MAX_BACKENDS => {
                        return Err(format!("the limit is {MAX_BACKENDS} backends"));
                    }
                    None => {
                        let joins_others = old.named(&route.name).is_some_and(|it| !it.members.is_empty());
                        self.start(target, Health::new(checks.clone(), joins_others))?
                    }
                };
                if backends.iter().all(|it| it.id != backend.id) {
                    backends.push(Arc::clone(&backend));
                    settings.push((target.weight, checks));
                }
                members.push((backend, target.weight));
            }
            let awaits_registry = route.service.as_ref().is_some_and(|it| !self.discovered.contains_key(it));
            routes.push(Arc::new(Route::new(route, members, awaits_registry)));
        }
        backends.iter().zip(settings).for_each(|(backend, (weight, checks))| backend.configure(weight, &checks));
        Ok(Table::new(self.config.forwarding.clone(), routes, backends))
    }

    /// The backends of a route, each once.
    fn targets(&mut self, route: &RouteConfig) -> Vec<Target> {
        let lists = route.service.iter().filter_map(|it| self.discovered.get(it)).flat_map(SortedMap::values);
        let listed = route.backends.iter().chain(lists.flatten());
        self.removed.retain(|(name, url)| *name != route.name || listed.clone().any(|it| it.url == *url));
        let added = self.added.iter().filter(|((name, _), _)| *name == route.name).map(|(_, target)| target);
        let mut seen = self.removed.clone();
        let key = |it: &Target| (route.name.clone(), it.url.clone());
        let targets = listed.chain(added).filter(|it| seen.insert(key(it)));
        targets.map(|it| self.added.get(&key(it)).unwrap_or(it).clone()).collect()
    }

    fn start(&mut self, target: &Target, health: Health) -> Result<Arc<Backend>, String> {
        if self.tls.is_none() && target.encrypted {
            self.tls = Some(Certificates::for_servers(None).map_err(|error| error.to_string())?);
        }
        Backend::start(target, self.tls.clone().filter(|_| target.encrypted), health)
            .map_err(|error| format!("cannot start the health checks of {}: {error}", target.url))
    }
}
