//! An index of services: finds workers that offer a service and have a free slot, without scanning all workers.
//!
//! Workers that offer the same service with the same methods share a *variant*. A service has few variants, such as a
//! program and its next version, even if it has many workers. Each variant keeps its workers sorted by load. Finding
//! the best worker for a method therefore compares only the first worker of each variant.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::slots::is_confined;
use mutirao_wire::{MAX_METHODS, MAX_SERVICES, ServiceName, ServiceOffer};

use super::{ServiceWorkerCounts, WorkerKey};

/// Identifies a service variant: a service name with a specific set of methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct VariantId(u64);

/// The sort key for choosing a worker: fewest running jobs first, then least recently assigned (by sequence number),
/// then by key.
pub(super) type WorkerRank = (u32, u64, WorkerKey);

/// Added to the load of a worker with GPUs, so that jobs which need none go there last.
pub(super) const HAS_GPUS: u32 = 1 << 20;
/// Added instead if the worker has room only for jobs with a GPU. It then does not count as idle.
pub(super) const ONLY_GPU_SLOTS: u32 = 2 * HAS_GPUS;

/// A worker's status as recorded in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct IndexedStatus {
    /// The worker is connected, or third-party and not yet timed out.
    pub(super) alive: bool,
    /// The worker is native and connected, so its services can be called.
    pub(super) linked: bool,
    pub(super) quarantined: bool,
    /// The worker is alive and not in quarantine, but takes no new jobs.
    pub(super) draining: bool,
    /// The worker is alive and reserved for another master, and neither draining nor in quarantine.
    pub(super) reserved: bool,
    /// The worker's rank among those that can take a job. `None` if it cannot.
    pub(super) idle: Option<WorkerRank>,
    /// The worker's rank among those that can take a call. `None` if it cannot.
    pub(super) callable: Option<WorkerRank>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct VariantEntry {
    offer: ServiceOffer,
    offering: u64,
    alive: u64,
    linked: u64,
    quarantined: u64,
    draining: u64,
    reserved: u64,
    idle: BTreeSet<WorkerRank>,
    callable: BTreeSet<WorkerRank>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ServiceEntry {
    variants: BTreeSet<VariantId>,
    /// The callable methods of all variants combined. `None` if no worker is connected.
    merged: Option<ServiceOffer>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ServiceIndex {
    variants: BTreeMap<ServiceOffer, VariantId>,
    entries: BTreeMap<VariantId, VariantEntry>,
    services: BTreeMap<ServiceName, ServiceEntry>,
    /// The service variants that have a worker with a free slot.
    available: BTreeSet<VariantId>,
    next: u64,
}

impl ServiceIndex {
    /// Adds a worker with these services, whose names must be unique. Its status starts as the default.
    pub(super) fn add_worker(&mut self, offers: &[ServiceOffer]) -> Vec<VariantId> {
        offers.iter().map(|offer| self.add_offer(offer)).collect()
    }

    fn add_offer(&mut self, offer: &ServiceOffer) -> VariantId {
        if let Some(variant) = self.variants.get(offer) {
            if let Some(entry) = self.entries.get_mut(variant) {
                entry.offering += 1;
            }
            return *variant;
        }
        let variant = VariantId(self.next);
        self.next += 1;
        let entry = VariantEntry {
            offer: offer.clone(),
            offering: 1,
            alive: 0,
            linked: 0,
            quarantined: 0,
            draining: 0,
            reserved: 0,
            idle: BTreeSet::new(),
            callable: BTreeSet::new(),
        };
        self.variants.insert(offer.clone(), variant);
        self.entries.insert(variant, entry);
        self.services.entry(offer.name.clone()).or_default().variants.insert(variant);
        variant
    }

    /// Removes a worker. Its status must have been reset to the default.
    pub(super) fn remove_worker(&mut self, variants: &[VariantId]) {
        for variant in variants {
            let Some(entry) = self.entries.get_mut(variant) else { continue };
            entry.offering -= 1;
            if entry.offering > 0 {
                continue;
            }
            let Some(entry) = self.entries.remove(variant) else { continue };
            self.variants.remove(&entry.offer);
            if let Some(service) = self.services.get_mut(&entry.offer.name) {
                service.variants.remove(variant);
                if service.variants.is_empty() {
                    self.services.remove(&entry.offer.name);
                }
            }
        }
    }

    /// Changes the status of a worker from `old` to `new`.
    pub(super) fn update_status(&mut self, variants: &[VariantId], old: &IndexedStatus, new: &IndexedStatus) {
        for variant in variants {
            let Some(entry) = self.entries.get_mut(variant) else { continue };
            entry.alive = entry.alive + u64::from(new.alive) - u64::from(old.alive);
            entry.quarantined = entry.quarantined + u64::from(new.quarantined) - u64::from(old.quarantined);
            entry.draining = entry.draining + u64::from(new.draining) - u64::from(old.draining);
            entry.reserved = entry.reserved + u64::from(new.reserved) - u64::from(old.reserved);
            let was_linked = entry.linked > 0;
            entry.linked = entry.linked + u64::from(new.linked) - u64::from(old.linked);
            let is_callability_changed = was_linked != (entry.linked > 0);
            let was_available = !entry.idle.is_empty();
            replace_rank(&mut entry.idle, old.idle, new.idle);
            match (was_available, !entry.idle.is_empty()) {
                (false, true) => _ = self.available.insert(*variant),
                (true, false) => _ = self.available.remove(variant),
                _ => {}
            }
            replace_rank(&mut entry.callable, old.callable, new.callable);
            if is_callability_changed {
                let name = entry.offer.name.clone();
                self.merge(&name);
            }
        }
    }

    /// The best worker for a job.
    pub(super) fn pick(&self, service: &ServiceName, method: &ServiceName) -> Option<WorkerKey> {
        let first = self.entries_of(service, method).filter_map(|entry| entry.idle.first()).min();
        first.map(|(_, _, worker)| *worker)
    }

    /// How many consecutive jobs would go to `worker` before another worker ranks higher. At equal load, the most
    /// recently assigned worker ranks lower. Returns `None` if there is no other candidate, and 1 if `worker` is not
    /// currently the best.
    pub(super) fn consecutive_picks(
        &self,
        worker: WorkerKey,
        service: &ServiceName,
        method: &ServiceName,
    ) -> Option<u32> {
        let mut best_ranks: Vec<&WorkerRank> = Vec::new();
        for entry in self.entries_of(service, method) {
            best_ranks.extend(entry.idle.iter().take(2));
        }
        best_ranks.sort_unstable();
        match best_ranks.as_slice() {
            [(_, _, first)] if *first == worker => None,
            [(load, _, first), (next, ..), ..] if *first == worker => Some(next.saturating_sub(*load)),
            _ => Some(1),
        }
    }

    /// Whether a job goes to any worker with its service, to be refused there, because no live worker offers its method.
    /// A sandboxed user has not mistyped the method, so their job waits for a worker with a sandbox.
    fn falls_back(&self, service: &ServiceName, method: &ServiceName) -> bool {
        !self.entries_of(service, method).any(|entry| entry.alive > 0) && !is_confined(service, method)
    }

    /// A fallback for when no live worker offers this method: the best worker that offers the service at all.
    pub(super) fn pick_any(&self, service: &ServiceName, method: &ServiceName) -> Option<WorkerKey> {
        if !self.falls_back(service, method) {
            return None;
        }
        let variants = self.services.get(service).into_iter().flat_map(|service| &service.variants);
        let first = variants.filter_map(|variant| self.entries.get(variant)?.idle.first()).min();
        first.map(|(_, _, worker)| *worker)
    }

    /// All workers that can take a job of this method, best first within each service variant.
    pub(super) fn idle<'a>(
        &'a self,
        service: &ServiceName,
        method: &'a ServiceName,
    ) -> impl Iterator<Item = WorkerKey> {
        self.entries_of(service, method).flat_map(|entry| &entry.idle).map(|(_, _, worker)| *worker)
    }

    /// The number of workers that list this method by name, excluding those that offer the service without a list of
    /// methods.
    pub(super) fn advertising_count(&self, service: &ServiceName, method: &ServiceName) -> u64 {
        self.entries_of(service, method).filter(|it| !it.offer.methods.is_empty()).map(|entry| entry.offering).sum()
    }

    pub(super) fn has_variant_without(&self, service: &ServiceName, method: &ServiceName) -> bool {
        self.services.get(service).is_some_and(|all| all.variants.len() > self.entries_of(service, method).count())
    }

    /// The number of service variants that have a worker with a free slot.
    pub(super) fn available_variants(&self) -> usize {
        self.available.len()
    }

    /// The services that have a worker with a free slot. A service appears once per variant.
    pub(super) fn available_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.available.iter().filter_map(|variant| self.entries.get(variant)).map(|entry| &entry.offer.name)
    }

    /// The best workers for a call, at most `limit`, best first.
    pub(super) fn callable(&self, service: &ServiceName, method: &ServiceName, limit: usize) -> Vec<WorkerKey> {
        let best_ranks = self.entries_of(service, method).flat_map(|entry| entry.callable.iter().take(limit));
        let ranks: BTreeSet<WorkerRank> = best_ranks.copied().collect();
        ranks.into_iter().take(limit).map(|(_, _, worker)| worker).collect()
    }

    /// Counts the workers that offer a method, by state. If its jobs [fall back](Self::falls_back), counts all workers
    /// that offer the service.
    pub(super) fn worker_counts(&self, service: &ServiceName, method: &ServiceName) -> ServiceWorkerCounts {
        let mut counts = ServiceWorkerCounts::default();
        let variants = self.services.get(service).into_iter().flat_map(|service| &service.variants);
        let any = self.falls_back(service, method);
        let entries = variants.filter_map(|variant| self.entries.get(variant));
        for entry in entries.filter(|entry| any || entry.offer.has(method)) {
            counts.offering += entry.offering;
            counts.alive += entry.alive;
            counts.idle += entry.idle.iter().take_while(|(load, ..)| *load < ONLY_GPU_SLOTS).count() as u64;
            counts.quarantined += entry.quarantined;
            counts.draining += entry.draining;
            counts.reserved += entry.reserved;
        }
        counts
    }

    /// The services that can be called, merged by name, at most [`MAX_SERVICES`].
    pub(super) fn offers(&self) -> Vec<ServiceOffer> {
        self.services.values().filter_map(|service| service.merged.clone()).take(MAX_SERVICES).collect()
    }

    fn entries_of<'a>(
        &'a self,
        service: &ServiceName,
        method: &'a ServiceName,
    ) -> impl Iterator<Item = &'a VariantEntry> {
        let variants = self.services.get(service).into_iter().flat_map(|service| &service.variants);
        variants.filter_map(|variant| self.entries.get(variant)).filter(|entry| entry.offer.has(method))
    }

    /// Updates which methods of a service can be called.
    fn merge(&mut self, name: &ServiceName) {
        let Some(service) = self.services.get(name) else { return };
        let linked: Vec<&ServiceOffer> = service
            .variants
            .iter()
            .filter_map(|variant| self.entries.get(variant))
            .filter(|entry| entry.linked > 0)
            .map(|entry| &entry.offer)
            .collect();
        let merged = merge_offers(name, &linked);
        if let Some(service) = self.services.get_mut(name) {
            service.merged = merged;
        }
    }

    /// The number of variants of a service, which is the number of sets that `pick` examines.
    #[cfg(test)]
    pub(super) fn variant_count(&self, service: &ServiceName) -> usize {
        self.services.get(service).map_or(0, |service| service.variants.len())
    }

    /// Panics if the index is inconsistent.
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.variants.len(), self.entries.len());
        assert!(
            self.available.iter().all(|variant| self.entries.contains_key(variant)),
            "a removed variant has no free workers"
        );
        for (variant, entry) in &self.entries {
            assert_eq!(self.variants.get(&entry.offer), Some(variant));
            assert!(self.services.get(&entry.offer.name).is_some_and(|service| service.variants.contains(variant)));
            assert!(entry.offering > 0, "a variant without workers is removed");
            assert_eq!(
                self.available.contains(variant),
                !entry.idle.is_empty(),
                "the index has each variant with a free worker"
            );
            assert!(entry.alive <= entry.offering && entry.linked <= entry.alive);
            assert!(entry.idle.len() as u64 <= entry.alive && entry.callable.len() as u64 <= entry.linked);
        }
        let listed: usize = self.services.values().map(|service| service.variants.len()).sum();
        assert_eq!(listed, self.entries.len());
    }
}

fn replace_rank(ranks: &mut BTreeSet<WorkerRank>, old: Option<WorkerRank>, new: Option<WorkerRank>) {
    if old == new {
        return;
    }
    if let Some(old) = old {
        ranks.remove(&old);
    }
    if let Some(new) = new {
        ranks.insert(new);
    }
}

/// Merges the offers of one service into the union of their methods. A method is idempotent only if every worker that
/// offers it declares so, because any of them may run it.
fn merge_offers(name: &ServiceName, offers: &[&ServiceOffer]) -> Option<ServiceOffer> {
    if offers.is_empty() {
        return None;
    }
    let any = offers.iter().any(|offer| offer.methods.is_empty());
    let methods: BTreeSet<&ServiceName> = offers.iter().flat_map(|offer| &offer.methods).collect();
    let methods = if any { Vec::new() } else { methods.into_iter().take(MAX_METHODS).cloned().collect() };
    let claimed_idempotent: BTreeSet<&ServiceName> = offers.iter().flat_map(|offer| &offer.idempotent).collect();
    let by_all = |method: &&ServiceName| {
        offers.iter().all(|offer| !offer.has(method) || offer.idempotent.contains(method))
            && (any || methods.contains(method))
    };
    let idempotent = claimed_idempotent.into_iter().filter(by_all).take(MAX_METHODS).cloned().collect();
    // If the workers run different versions of the service, show the first version.
    let described = offers.iter().find(|offer| offer.version().or(offer.description()).is_some());
    let version = described.and_then(|offer| offer.version()).unwrap_or_default();
    let description = described.and_then(|offer| offer.description()).unwrap_or_default();
    Some(ServiceOffer { name: name.clone(), methods, idempotent }.described(version, description))
}

/// Merges offers with the same name.
pub(super) fn merge_by_name(offers: Vec<ServiceOffer>) -> Vec<ServiceOffer> {
    let mut table: BTreeMap<ServiceName, Vec<ServiceOffer>> = BTreeMap::new();
    for mut offer in offers.into_iter().take(MAX_SERVICES) {
        for names in [&mut offer.methods, &mut offer.idempotent] {
            names.sort();
            names.dedup();
        }
        table.entry(offer.name.clone()).or_default().push(offer);
    }
    table.into_iter().filter_map(|(name, offers)| merge_offers(&name, &offers.iter().collect::<Vec<_>>())).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(text: &str) -> ServiceName {
        ServiceName::new(text).unwrap()
    }

    fn offer(service: &str, methods: &[&str], idempotent: &[&str]) -> ServiceOffer {
        let names = |texts: &[&str]| texts.iter().map(|text| name(text)).collect();
        ServiceOffer { name: name(service), methods: names(methods), idempotent: names(idempotent) }
    }

    fn ready(worker: u64, load: u32, given: u64) -> IndexedStatus {
        let rank = Some((load, given, WorkerKey(worker)));
        IndexedStatus { alive: true, linked: true, idle: rank, callable: rank, ..IndexedStatus::default() }
    }

    #[test]
    fn the_least_loaded_worker_is_picked_and_then_the_longest_idle() {
        let mut index = ServiceIndex::default();
        let old = index.add_worker(&[offer("files", &["read"], &[])]);
        let new = index.add_worker(&[offer("files", &["read", "write"], &[])]);
        assert_eq!(index.pick(&name("files"), &name("read")), None);
        index.update_status(&old, &IndexedStatus::default(), &ready(1, 0, 9));
        index.update_status(&new, &IndexedStatus::default(), &ready(2, 1, 1));
        assert_eq!(index.pick(&name("files"), &name("read")), Some(WorkerKey(1)));
        assert_eq!(
            index.pick(&name("files"), &name("write")),
            Some(WorkerKey(2)),
            "the other worker does not offer the method"
        );
        assert_eq!(index.pick(&name("files"), &name("erase")), None);
        assert_eq!(index.callable(&name("files"), &name("read"), 8), [WorkerKey(1), WorkerKey(2)]);
        assert_eq!(index.callable(&name("files"), &name("read"), 1), [WorkerKey(1)]);
        index.update_status(&new, &ready(2, 1, 1), &ready(2, 0, 1));
        assert_eq!(index.pick(&name("files"), &name("read")), Some(WorkerKey(2)));
        index.check_invariants();
        let counts = index.worker_counts(&name("files"), &name("never"));
        assert_eq!(counts, ServiceWorkerCounts { offering: 2, alive: 2, idle: 2, ..ServiceWorkerCounts::default() });
        index.update_status(&old, &ready(1, 0, 9), &IndexedStatus::default());
        index.remove_worker(&old);
        assert_eq!(index.worker_counts(&name("files"), &name("never")).offering, 1);
        index.update_status(&new, &ready(2, 0, 1), &IndexedStatus::default());
        index.remove_worker(&new);
        assert_eq!(index, ServiceIndex { next: 2, ..ServiceIndex::default() }, "the index is empty again");
    }

    #[test]
    fn merged_offers_are_idempotent_only_if_all_workers_agree() {
        let mut index = ServiceIndex::default();
        let one = index.add_worker(&[offer("files", &["list", "read"], &["list", "read"]), offer("any", &[], &["x"])]);
        let two = index.add_worker(&[offer("files", &["read", "write"], &[])]);
        assert_eq!(index.offers(), []);
        index.update_status(&one, &IndexedStatus::default(), &ready(1, 0, 0));
        index.update_status(&two, &IndexedStatus::default(), &ready(2, 0, 0));
        let both = offer("files", &["list", "read", "write"], &["list"]);
        assert_eq!(index.offers(), [offer("any", &[], &["x"]), both]);
        index.update_status(&one, &ready(1, 0, 0), &IndexedStatus::default());
        assert_eq!(index.offers(), [offer("files", &["read", "write"], &[])]);
    }

    #[test]
    fn duplicate_service_names_are_merged() {
        let reported = vec![offer("a", &["y", "x", "x"], &[]), offer("b", &[], &[]), offer("a", &["z"], &["z"])];
        assert_eq!(merge_by_name(reported), [offer("a", &["x", "y", "z"], &["z"]), offer("b", &[], &[])]);
        let many = (0..300).map(|n| offer(&format!("s{n}"), &[], &[])).collect();
        assert_eq!(merge_by_name(many).len(), MAX_SERVICES);
    }

    proptest! {
        #[test]
        fn the_best_worker_stays_best_for_the_predicted_number_of_picks(
            workers in prop::collection::vec((0..3usize, 0..6u32), 1..6),
        ) {
            let offers = [offer("x", &["run"], &[]), offer("x", &["run", "stop"], &[]), offer("x", &[], &[])];
            let x = name("x");
            let run = name("run");
            let mut index = ServiceIndex::default();
            let mut table = BTreeMap::new();
            for (key, (kind, load)) in (0..).zip(workers) {
                let variants = index.add_worker(&offers[kind..=kind]);
                let status = ready(key, load, key);
                index.update_status(&variants, &IndexedStatus::default(), &status);
                table.insert(WorkerKey(key), (variants, status));
            }
            let best = index.pick(&x, &run).unwrap();
            let row = index.consecutive_picks(best, &x, &run);
            for key in table.keys().filter(|key| **key != best) {
                prop_assert_eq!(index.consecutive_picks(*key, &x, &run), Some(1), "it is not the best");
            }
            for given in 0..row.unwrap_or(10).max(1) {
                prop_assert_eq!(index.pick(&x, &run), Some(best), "after {} of {:?}", given, row);
                let (variants, before) = table.get_mut(&best).unwrap();
                let (load, ..) = before.idle.unwrap();
                let after = ready(best.0, load + 1, 100 + u64::from(given));
                index.update_status(variants, before, &after);
                *before = after;
            }
            prop_assert_eq!(index.pick(&x, &run) == Some(best), table.len() == 1);
        }
    }
}
