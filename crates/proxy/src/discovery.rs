//! Follows the instances of services in the registry. A registry that is down or has just restarted takes no backend
//! away.
//!
//! Every master of a group lists the instances of `node app run`, as far as it has applied the ledger. So the proxy
//! asks the leader as well, and keeps whichever list comes from the longer ledger.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_sorted::SortedMap;
use mutirao_wire::{Address, ServiceName};
use serde_json::Value;

use super::shared::{MAX_BACKENDS, lock};
use super::{ChangeError, Shared, Target};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// How soon a service that a reload has brought is looked up.
const TICK: Duration = Duration::from_millis(250);

/// The entries of a full page of `GET /nodes`.
const PAGE: usize = 100;

/// A registration lasts this many seconds, so a registry that is younger may not have heard from every server.
const SETTLED_SECONDS: u64 = 15;

/// A healthy server of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct Instance {
    pub target: Target,
    /// Lower is better. `None` if the server does not report its load.
    pub(crate) score: Option<f64>,
    /// It is an instance of `node app run`. The registry has those on its disk.
    is_managed: bool,
}

/// The instances of a service, in the order of their URLs. `known` is the previous result: if the registry has just
/// restarted, these stay in the list. `proxy` is `SCHEME:PORT` of the proxy that asks, for the dashboard. Fails if the
/// registry does not answer or refuses.
pub fn instances(
    registry: &mut Connection,
    service: &ServiceName,
    known: &[Instance],
    proxy: Option<&str>,
) -> Result<Vec<Instance>, AskError> {
    let mut found = SortedMap::new();
    let mut after = String::new();
    for _ in 0..MAX_BACKENDS / PAGE {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let pairs = [("service", service.as_str()), ("after", &after), ("proxy", proxy.unwrap_or_default())];
        query.extend_pairs(pairs.iter().filter(|it| !it.1.is_empty()));
        let page: Vec<Value> = registry.get(&format!("/nodes?{}", query.finish()))?;
        for entry in &page {
            entry["address"].as_str().unwrap_or_default().clone_into(&mut after);
            if let Ok(target) = Target::new(&after, 1) {
                let score = entry["score"].as_f64();
                let is_managed = entry["managed"] == true;
                found.insert(target.url.clone(), Instance { target, score, is_managed });
            }
        }
        if page.len() < PAGE {
            break;
        }
    }
    // A registry that lists one managed instance has read its ledger, and so knows all of them.
    let has_ledger = found.values().any(|it| it.is_managed);
    let is_missing = |it: &&Instance| !(found.contains_key(&it.target.url) || (it.is_managed && has_ledger));
    let missing: Vec<_> = known.iter().filter(is_missing).collect();
    let is_young = |health: Value| health["uptime_seconds"].as_u64().is_some_and(|it| it < SETTLED_SECONDS);
    if !missing.is_empty() && is_young(registry.get("/health")?) {
        found.extend(missing.into_iter().map(|it| (it.target.url.clone(), it.clone())));
    }
    Ok(found.into_values().collect())
}

/// How far a master has applied the ledger of its group.
struct Version {
    group: String,
    applied: u64,
    /// Whether its log has no further entries.
    is_complete: bool,
}

impl Version {
    /// `None` if the registry belongs to no group, or does not say.
    fn of(master: &mut Connection) -> Option<Version> {
        let answer: Value = master.get("/tasks/agree").ok()?;
        let group = answer["GROUP_ID"].as_str()?.to_owned();
        Some(Version { group, applied: answer["APPLIED"].as_u64()?, is_complete: answer["APPLIED"] == answer["LAST"] })
    }
}

/// Whether a master leads its group and hears a majority.
fn leads(master: &mut Connection) -> Result<bool, AskError> {
    let answer: Value = master.get("/tasks/elect")?;
    Ok(answer["STATE"] == "LEADER" && answer["QUORUM"] == true)
}

/// What one registry node, and the leader of its group, have said about one service.
#[derive(Default)]
struct Listing {
    /// What only the registry node itself can take back: the registered servers, and all that a node without a group
    /// lists.
    own: Vec<Instance>,
    /// The instances of `node app run`, from the ledger in this `version`.
    agreed: Vec<Instance>,
    version: Option<Version>,
}

impl Listing {
    /// Takes the instances of a ledger, unless the known ones are newer. A leader is believed even with a shorter
    /// ledger, because its group may have been restored from a backup. Another group takes over only with instances of
    /// its own.
    fn agree(&mut self, agreed: Vec<Instance>, version: Version, leads: bool) {
        let is_newer = self.version.as_ref().is_none_or(|known| match known.group == version.group {
            true => version.applied >= known.applied || (leads && version.is_complete),
            false => !agreed.is_empty(),
        });
        if is_newer {
            self.agreed = agreed;
            self.version = Some(version);
        }
    }
}

/// What the two threads of one registry node share. The lock is never held while a master is asked.
struct Registry {
    shared: Arc<Shared>,
    address: Address,
    listings: Mutex<SortedMap<ServiceName, Listing>>,
}

/// Follows one registry node until the process ends. Fails if the system has no threads for that.
pub fn follow(shared: Arc<Shared>, node: Connection, proxy: String) -> io::Result<()> {
    let registry = Arc::new(Registry { shared, address: node.address().clone(), listings: Mutex::default() });
    let for_leader = Arc::clone(&registry);
    let master = node.another().among(&registry.address.clone().into());
    thread::Builder::new().name("leader".to_owned()).spawn(move || for_leader.follow_leader(master))?;
    thread::Builder::new().name("discovery".to_owned()).spawn(move || registry.follow_node(node, &proxy)).map(drop)
}

impl Registry {
    fn follow_node(&self, mut node: Connection, proxy: &str) {
        // When each service was last looked up, and whether that has failed.
        let mut lookups = SortedMap::<ServiceName, (Instant, bool)>::new();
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

    /// Asks the registry node about a service. Returns whether that has failed.
    fn refresh(&self, node: &mut Connection, service: &ServiceName, proxy: &str, was_failing: bool) -> bool {
        let known = lock(&self.listings).get(service).map(|it| it.own.clone()).unwrap_or_default();
        // The version is asked first, so that the list is at least as new.
        let version = Version::of(node);
        let asked = instances(node, service, &known, Some(proxy));
        // Scores go stale, so a failure clears them. It does that once, because another registry node may have newer
        // ones.
        let scored = asked.as_ref().map_or(if was_failing { &[][..] } else { &known }, Vec::as_slice);
        let edit = |listing: &mut Listing| match (&asked, version) {
            (Err(_), _) => {}
            (Ok(found), None) => listing.own.clone_from(found),
            (Ok(found), Some(version)) => {
                let (agreed, own) = found.iter().cloned().partition(|it| it.is_managed);
                listing.own = own;
                listing.agree(agreed, version, false);
            }
        };
        // At the start, requests wait through the first failure, so that another registry node has time to answer.
        let applied = if asked.is_ok() || was_failing { self.change(service, edit) } else { Ok(()) };
        for instance in scored {
            if let Ok(backend) = self.shared.backend(&instance.target.url) {
                backend.set_score(instance.score.filter(|_| asked.is_ok()));
            }
        }
        let failure = asked.err().map(|it| explain(&it)).or(applied.err().map(|it| it.to_string()));
        match (&failure, was_failing) {
            (Some(error), false) => log::warn!("cannot look up {service}, so its backends stay as they are: {error}"),
            (None, true) => log::info!("the registry {} answers for {service} again", self.address),
            _ => {}
        }
        failure.is_some()
    }

    /// Tries the masters of the registry's group in turn, and stays with the one that leads. This goes on while the
    /// registry node answers, so that its loss delays nothing.
    fn follow_leader(&self, mut master: Connection) {
        loop {
            let has_group = lock(&self.listings).values().any(|it| it.version.is_some());
            let is_leader = has_group && self.ask_leader(&mut master).unwrap_or(false);
            if !is_leader && let Some(next) = master.masters().others(master.address()).first() {
                master.move_to(next);
            }
            thread::sleep(if is_leader { LOOKUP_INTERVAL } else { TICK });
        }
    }

    /// Learns the other masters from this one, and the instances too if it leads. Returns whether it does.
    fn ask_leader(&self, master: &mut Connection) -> Result<bool, AskError> {
        let is_leader = leads(master)?;
        master.look_around();
        for service in self.shared.services().iter().filter(|_| is_leader) {
            let Some(version) = Version::of(master) else { return Ok(false) };
            let agreed = instances(master, service, &[], None)?.into_iter().filter(|it| it.is_managed).collect();
            let mut is_same_group = true;
            // The other thread reports a list that cannot be used.
            let _ = self.change(service, |listing| {
                is_same_group = listing.version.as_ref().is_none_or(|known| known.group == version.group);
                if is_same_group {
                    listing.agree(agreed, version, true);
                }
            });
            if !is_same_group {
                return Ok(false);
            }
        }
        Ok(is_leader)
    }

    /// Edits the listing of a service, and passes it on to the routes.
    fn change(&self, service: &ServiceName, edit: impl FnOnce(&mut Listing)) -> Result<(), ChangeError> {
        let mut listings = lock(&self.listings);
        let listing = listings.entry(service.clone()).or_default();
        edit(listing);
        self.shared.discovered(service, &self.address, &[&listing.own[..], &listing.agreed].concat())
    }
}

/// The advice in errors of TLS is written for nodes, which have one certificate.
fn explain(error: &AskError) -> String {
    let text = error.to_string().replace("with --tls-cert and --tls-key", "with --registry-cert and --registry-key");
    text.replace("in --tls-cert", "in --registry-cert (by default --tls-cert)")
}
