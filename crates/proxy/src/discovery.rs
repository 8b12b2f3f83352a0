//! Service discovery: polls the registry for the instances of each service. Backends are kept while the registry is
//! down or has just restarted.
//!
//! Each master of a group lists the instances of `mutirao app run` from its own copy of the ledger, which may lag. The
//! proxy therefore also queries the leader, and keeps the list from the more up-to-date ledger.
//!
//! The *registry* is a node that the proxy asks for the servers of a service.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_wire::{Address, ServiceName};
use serde_json::Value;

use super::shared::{MAX_BACKENDS, lock};
use super::{BackendTarget, ChangeError, ProxyState};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// How often to check for due lookups, including those of services added by a reload.
const TICK: Duration = Duration::from_millis(250);

/// The page size of `GET /nodes`.
const PAGE_SIZE: usize = 100;

/// How long a server's registration lasts, in seconds. A registry with less uptime than this may not have heard from
/// every server yet.
const REGISTRY_WARMUP_SECS: u64 = 15;

/// A healthy server of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceInstance {
    pub target: BackendTarget,
    /// The load score, where lower is better. `None` if the server does not report its load.
    pub(crate) score: Option<f64>,
    /// Whether this is an instance of `mutirao app run`, which the registry stores on disk.
    is_managed: bool,
}

/// Fetches a service's instances, sorted by URL. Those in `known`, the previous result, are kept if the registry has
/// just restarted. `proxy` is the calling proxy's `SCHEME:PORT`, for the dashboard. Fails if the registry does not
/// respond or refuses the request.
pub fn instances(
    registry: &mut Connection,
    service: &ServiceName,
    known: &[ServiceInstance],
    proxy: Option<&str>,
) -> Result<Vec<ServiceInstance>, AskError> {
    let mut found = BTreeMap::new();
    let mut after = String::new();
    for _ in 0..MAX_BACKENDS / PAGE_SIZE {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let pairs = [("service", service.as_str()), ("after", &after), ("proxy", proxy.unwrap_or_default())];
        query.extend_pairs(pairs.iter().filter(|it| !it.1.is_empty()));
        let page: Vec<Value> = registry.get(&format!("/nodes?{}", query.finish()))?;
        for entry in &page {
            entry["address"].as_str().unwrap_or_default().clone_into(&mut after);
            if let Ok(target) = BackendTarget::new(&after, 1) {
                let score = entry["score"].as_f64();
                let is_managed = entry["managed"] == true;
                found.insert(target.url.clone(), ServiceInstance { target, score, is_managed });
            }
        }
        if page.len() < PAGE_SIZE {
            break;
        }
    }
    // If the registry lists any instance of `mutirao app run`, it has read its ledger, and so knows all such instances.
    let has_ledger = found.values().any(|it| it.is_managed);
    let is_missing = |it: &&ServiceInstance| !(found.contains_key(&it.target.url) || (it.is_managed && has_ledger));
    let missing: Vec<_> = known.iter().filter(is_missing).collect();
    let just_started = |health: Value| health["uptime_seconds"].as_u64().is_some_and(|it| it < REGISTRY_WARMUP_SECS);
    if !missing.is_empty() && just_started(registry.get("/health")?) {
        found.extend(missing.into_iter().map(|it| (it.target.url.clone(), it.clone())));
    }
    Ok(found.into_values().collect())
}

/// How far a master has applied the ledger of its group.
struct LedgerProgress {
    group: String,
    applied: u64,
    /// Whether the master has applied every entry in its log.
    is_complete: bool,
}

impl LedgerProgress {
    /// Queries a master's progress. `None` if it belongs to no group or does not report it.
    fn fetch(master: &mut Connection) -> Option<LedgerProgress> {
        let answer: Value = master.get("/tasks/agree").ok()?;
        let group = answer["GROUP_ID"].as_str()?.to_owned();
        Some(LedgerProgress {
            group,
            applied: answer["APPLIED"].as_u64()?,
            is_complete: answer["APPLIED"] == answer["LAST"],
        })
    }
}

/// Whether a master leads its group and has a quorum.
fn is_quorate_leader(master: &mut Connection) -> Result<bool, AskError> {
    let answer: Value = master.get("/tasks/elect")?;
    Ok(answer["STATE"] == "LEADER" && answer["QUORUM"] == true)
}

/// The instances of one service, as listed by one registry node and by the leader of its group.
#[derive(Default)]
struct ServiceListing {
    /// The instances for which the registry node itself is the only source: the servers that registered with it and, if
    /// it belongs to no group of masters, all others too.
    local: Vec<ServiceInstance>,
    /// The instances of `mutirao app run`, as recorded in the ledger at `version`.
    replicated: Vec<ServiceInstance>,
    version: Option<LedgerProgress>,
}

impl ServiceListing {
    /// Replaces the instances that come from the ledger, unless the stored ones are from a later version of it. A
    /// leader that has applied its whole log is trusted even if its version is older, because its group may have been
    /// restored from a backup. A list from a different group is accepted only if it is not empty.
    fn update_from_ledger(&mut self, replicated: Vec<ServiceInstance>, version: LedgerProgress, is_leader: bool) {
        let is_newer = self.version.as_ref().is_none_or(|known| match known.group == version.group {
            true => version.applied >= known.applied || (is_leader && version.is_complete),
            false => !replicated.is_empty(),
        });
        if is_newer {
            self.replicated = replicated;
            self.version = Some(version);
        }
    }
}

/// The state shared by the two threads that follow one registry node. The lock is never held during a request to a
/// master.
struct RegistryFollower {
    shared: Arc<ProxyState>,
    address: Address,
    listings: Mutex<BTreeMap<ServiceName, ServiceListing>>,
}

/// Starts the threads that poll one registry node until the process exits. Fails if they cannot be spawned.
pub fn follow(shared: Arc<ProxyState>, node: Connection, proxy: String) -> io::Result<()> {
    let registry = Arc::new(RegistryFollower { shared, address: node.address().clone(), listings: Mutex::default() });
    let for_leader = Arc::clone(&registry);
    let master = node.duplicate().with_masters(&registry.address.clone().into());
    thread::Builder::new().name("leader".to_owned()).spawn(move || for_leader.follow_leader(master))?;
    thread::Builder::new().name("discovery".to_owned()).spawn(move || registry.follow_node(node, &proxy)).map(drop)
}

impl RegistryFollower {
    fn follow_node(&self, mut node: Connection, proxy: &str) {
        // When each service was last looked up, and whether that has failed.
        let mut lookups = BTreeMap::<ServiceName, (Instant, bool)>::new();
        loop {
            let services = self.shared.services();
            lookups.retain(|service, _| services.contains(service));
            lock(&self.listings).retain(|service, _| services.contains(service));
            for service in services {
                let last = lookups.get(&service).copied();
                if last.is_none_or(|(at, _)| at.elapsed() >= LOOKUP_INTERVAL) {
                    let began = Instant::now();
                    let is_failing = self.refresh(&mut node, &service, proxy, last.is_some_and(|it| it.1));
                    lookups.insert(service, (began, is_failing));
                }
            }
            thread::sleep(TICK);
        }
    }

    /// Refreshes a service's instances from the registry node. Returns true on failure.
    fn refresh(&self, node: &mut Connection, service: &ServiceName, proxy: &str, was_failing: bool) -> bool {
        let known = lock(&self.listings).get(service).map(|it| it.local.clone()).unwrap_or_default();
        // Fetch the version first, so that the list is at least as recent.
        let version = LedgerProgress::fetch(node);
        let fetched = instances(node, service, &known, Some(proxy));
        // If the lookup failed, clear the backends' load scores, because they would go stale. Do so only on the first
        // of consecutive failures, so as not to erase newer scores from another registry node.
        let scored = fetched.as_ref().map_or(if was_failing { &[][..] } else { &known }, Vec::as_slice);
        let edit = |listing: &mut ServiceListing| match (&fetched, version) {
            (Err(_), _) => {}
            (Ok(found), None) => listing.local.clone_from(found),
            (Ok(found), Some(version)) => {
                let (replicated, own) = found.iter().cloned().partition(|it| it.is_managed);
                listing.local = own;
                listing.update_from_ledger(replicated, version, false);
            }
        };
        // Publish nothing on the first failure, so that at startup requests keep waiting while another registry node
        // may still respond.
        let applied = if fetched.is_ok() || was_failing { self.update_listing(service, edit) } else { Ok(()) };
        for instance in scored {
            if let Ok(backend) = self.shared.backend(&instance.target.url) {
                backend.set_score(instance.score.filter(|_| fetched.is_ok()));
            }
        }
        let failure = fetched.err().map(|it| explain(&it)).or(applied.err().map(|it| it.to_string()));
        match (&failure, was_failing) {
            (Some(error), false) => {
                log::warn!("cannot look up {service} in the registry, so its backends stay as they are: {error}");
            }
            (None, true) => log::info!("the registry {} answers for {service} again", self.address),
            _ => {}
        }
        failure.is_some()
    }

    /// Tries the masters of the registry's group in turn, and stays with the leader. This runs even while the registry
    /// node answers, so that losing that node causes no delay.
    fn follow_leader(&self, mut master: Connection) {
        loop {
            let has_group = lock(&self.listings).values().any(|it| it.version.is_some());
            let is_leader = has_group && self.poll_leader(&mut master).unwrap_or(false);
            if !is_leader && let Some(next) = master.masters().others(master.address()).first() {
                master.switch_to(next);
            }
            thread::sleep(if is_leader { LOOKUP_INTERVAL } else { TICK });
        }
    }

    /// Refreshes the list of masters from `master` and, if it is the leader, the instances too. Returns whether it is
    /// the leader.
    fn poll_leader(&self, master: &mut Connection) -> Result<bool, AskError> {
        let is_leader = is_quorate_leader(master)?;
        master.refresh_masters();
        for service in self.shared.services().iter().filter(|_| is_leader) {
            let Some(version) = LedgerProgress::fetch(master) else { return Ok(false) };
            let replicated = instances(master, service, &[], None)?.into_iter().filter(|it| it.is_managed).collect();
            let mut is_same_group = true;
            // Ignore errors, because the discovery thread logs an unusable list.
            let _ = self.update_listing(service, |listing| {
                is_same_group = listing.version.as_ref().is_none_or(|known| known.group == version.group);
                if is_same_group {
                    listing.update_from_ledger(replicated, version, true);
                }
            });
            if !is_same_group {
                return Ok(false);
            }
        }
        Ok(is_leader)
    }

    /// Edits the listing of a service, and passes it on to the routes.
    fn update_listing(&self, service: &ServiceName, edit: impl FnOnce(&mut ServiceListing)) -> Result<(), ChangeError> {
        let mut listings = lock(&self.listings);
        let listing = listings.entry(service.clone()).or_default();
        edit(listing);
        self.shared.set_discovered(service, &self.address, &[&listing.local[..], &listing.replicated].concat())
    }
}

/// Adapts the advice in TLS errors, which is written for nodes with a single certificate.
fn explain(error: &AskError) -> String {
    let text = error.to_string().replace("with --tls-cert and --tls-key", "with --registry-cert and --registry-key");
    text.replace("in --tls-cert", "in --registry-cert (by default --tls-cert)")
}
