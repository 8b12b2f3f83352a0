//! Follows the instances of services in the registry. A registry that is down or has just restarted takes no backend away.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use mutirao_api::ask::AskError;
use mutirao_api::connection::Connection;
use mutirao_sorted::SortedMap;
use mutirao_wire::ServiceName;
use serde_json::Value;

use super::shared::MAX_BACKENDS;
use super::{Shared, Target};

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
    /// It is an instance of `node run`. The registry has those on its disk.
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
                let (score, is_managed) = (entry["score"].as_f64(), entry["managed"] == true);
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

/// What one registry node has said about one service.
#[derive(Default)]
struct Listing {
    instances: Vec<Instance>,
    asked: Option<Instant>,
    is_failing: bool,
}

/// Follows one registry node until the process ends. Fails if the system has no thread for that.
pub fn follow(shared: Arc<Shared>, mut registry: Connection, proxy: String) -> io::Result<()> {
    let mut listings = SortedMap::<ServiceName, Listing>::new();
    let run = move || loop {
        let services = shared.services();
        listings.retain(|service, _| services.contains(service));
        for service in services {
            let listing = listings.entry(service.clone()).or_default();
            if listing.asked.is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL) {
                listing.refresh(&shared, &mut registry, &service, &proxy);
            }
        }
        thread::sleep(TICK);
    };
    thread::Builder::new().name("discovery".to_owned()).spawn(run).map(drop::<thread::JoinHandle<()>>)
}

impl Listing {
    fn refresh(&mut self, shared: &Shared, registry: &mut Connection, service: &ServiceName, proxy: &str) {
        let address = registry.address().clone();
        self.asked = Some(Instant::now());
        let asked = instances(registry, service, &self.instances, Some(proxy)).map(|found| self.instances = found);
        // At the start, requests wait through the first failure, so that another registry node has time to answer.
        let is_final = asked.is_ok() || self.is_failing;
        let applied = if is_final { shared.discovered(service, &address, &self.instances) } else { Ok(()) };
        // Scores go stale, so a failure clears them. It does that once, because another registry node may have newer ones.
        for instance in self.instances.iter().filter(|_| asked.is_ok() || !self.is_failing) {
            if let Ok(backend) = shared.backend(&instance.target.url) {
                backend.set_score(instance.score.filter(|_| asked.is_ok()));
            }
        }
        let failure = asked.err().map(|it| it.to_string()).or(applied.err().map(|it| it.to_string()));
        match (&failure, self.is_failing) {
            (Some(error), false) => log::warn!("cannot look up {service}, so its backends stay as they are: {error}"),
            (None, true) => log::info!("the registry {address} answers for {service} again"),
            _ => {}
        }
        self.is_failing = failure.is_some();
    }
}
