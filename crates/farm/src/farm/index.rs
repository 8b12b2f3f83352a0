//! An index of services: finds workers that offer a service and have room, without looking at every worker.
//!
//! Workers that offer the same service with the same methods share a *variant*. A service has few variants, such as a
//! program and its next version, even if it has many workers. Each variant keeps its workers sorted by load. So the
//! best worker for a method is the first of one of a few sorted sets.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::{MAX_METHODS, MAX_SERVICES, ServiceName, ServiceOffer};

use super::{Census, WorkerKey};

/// A service with a certain set of methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Variant(u64);

/// The order in which workers are preferred: by the number of their jobs, then by how long ago they got the last one (a
/// counter), then by key.
pub(super) type Rank = (u32, u64, WorkerKey);

/// What the index knows about a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Standing {
    /// It is connected, or foreign and not forgotten.
    pub(super) alive: bool,
    /// It is native and connected, so its services can be called.
    pub(super) linked: bool,
    pub(super) quarantined: bool,
    /// It is alive and not in quarantine, but takes no new jobs.
    pub(super) draining: bool,
    /// It is alive and reserved for another master, and neither draining nor in quarantine.
    pub(super) promised: bool,
    /// Its rank among the workers that can take a job. `None`: it cannot.
    pub(super) idle: Option<Rank>,
    /// Its rank among the workers that can take a call. `None`: it cannot.
    pub(super) callable: Option<Rank>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    offer: ServiceOffer,
    offering: u64,
    alive: u64,
    linked: u64,
    quarantined: u64,
    draining: u64,
    promised: u64,
    idle: SortedSet<Rank>,
    callable: SortedSet<Rank>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Service {
    variants: SortedSet<Variant>,
    /// The methods that can be called, merged over all variants. `None`: no worker is connected.
    merged: Option<ServiceOffer>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Index {
    variants: SortedMap<ServiceOffer, Variant>,
    entries: SortedMap<Variant, Entry>,
    services: SortedMap<ServiceName, Service>,
    /// The variants with a worker that can take a job.
    roomy: SortedSet<Variant>,
    next: u64,
}

impl Index {
    /// Adds a worker with these services, each named once. Its standing starts as the default.
    pub(super) fn enter(&mut self, offers: &[ServiceOffer]) -> Vec<Variant> {
        offers.iter().map(|offer| self.enter_one(offer)).collect()
    }

    fn enter_one(&mut self, offer: &ServiceOffer) -> Variant {
        if let Some(variant) = self.variants.get(offer) {
            if let Some(entry) = self.entries.get_mut(variant) {
                entry.offering += 1;
            }
            return *variant;
        }
        let variant = Variant(self.next);
        self.next += 1;
        let entry = Entry {
            offer: offer.clone(),
            offering: 1,
            alive: 0,
            linked: 0,
            quarantined: 0,
            draining: 0,
            promised: 0,
            idle: SortedSet::new(),
            callable: SortedSet::new(),
        };
        self.variants.insert(offer.clone(), variant);
        self.entries.insert(variant, entry);
        self.services.entry(offer.name.clone()).or_default().variants.insert(variant);
        variant
    }

    /// Removes a worker. Its standing must be the default.
    pub(super) fn leave(&mut self, variants: &[Variant]) {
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

    /// Changes the standing of a worker from `old` to `new`.
    pub(super) fn place(&mut self, variants: &[Variant], old: &Standing, new: &Standing) {
        for variant in variants {
            let Some(entry) = self.entries.get_mut(variant) else { continue };
            entry.alive = entry.alive + u64::from(new.alive) - u64::from(old.alive);
            entry.quarantined = entry.quarantined + u64::from(new.quarantined) - u64::from(old.quarantined);
            entry.draining = entry.draining + u64::from(new.draining) - u64::from(old.draining);
            entry.promised = entry.promised + u64::from(new.promised) - u64::from(old.promised);
            let was_linked = entry.linked > 0;
            entry.linked = entry.linked + u64::from(new.linked) - u64::from(old.linked);
            let turned = was_linked != (entry.linked > 0);
            let was_roomy = !entry.idle.is_empty();
            exchange(&mut entry.idle, old.idle, new.idle);
            match (was_roomy, !entry.idle.is_empty()) {
                (false, true) => _ = self.roomy.insert(*variant),
                (true, false) => _ = self.roomy.remove(variant),
                _ => {}
            }
            exchange(&mut entry.callable, old.callable, new.callable);
            if turned {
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

    /// How many jobs in a row go to `worker`, which is the best one, before another becomes better. `None`: there is no
    /// other. If two workers have equally many jobs, the one that got the last job comes second. The result is 1 if
    /// `worker` is not among the best.
    pub(super) fn before_next(&self, worker: WorkerKey, service: &ServiceName, method: &ServiceName) -> Option<u32> {
        let mut firsts: Vec<&Rank> = Vec::new();
        for entry in self.entries_of(service, method) {
            firsts.extend(entry.idle.iter().take(2));
        }
        firsts.sort_unstable();
        match firsts.as_slice() {
            [(_, _, first)] if *first == worker => None,
            [(load, _, first), (next, ..), ..] if *first == worker => Some(next.saturating_sub(*load)),
            _ => Some(1),
        }
    }

    /// The best worker for any method of the service, if no worker that is alive has this method.
    pub(super) fn pick_any(&self, service: &ServiceName, method: &ServiceName) -> Option<WorkerKey> {
        if self.entries_of(service, method).any(|entry| entry.alive > 0) {
            return None;
        }
        let variants = self.services.get(service).into_iter().flat_map(|service| &service.variants);
        let first = variants.filter_map(|variant| self.entries.get(variant)?.idle.first()).min();
        first.map(|(_, _, worker)| *worker)
    }

    /// All workers that can take a job of this method, the best of each variant first.
    pub(super) fn idle<'a>(
        &'a self,
        service: &ServiceName,
        method: &'a ServiceName,
    ) -> impl Iterator<Item = WorkerKey> {
        self.entries_of(service, method).flat_map(|entry| &entry.idle).map(|(_, _, worker)| *worker)
    }

    /// How many workers name this method in their offers.
    pub(super) fn listing(&self, service: &ServiceName, method: &ServiceName) -> u64 {
        self.entries_of(service, method).filter(|it| !it.offer.methods.is_empty()).map(|entry| entry.offering).sum()
    }

    /// How many variants have a worker that can take a job.
    pub(super) fn with_room(&self) -> usize {
        self.roomy.len()
    }

    /// The services of these variants. A service appears once for each variant.
    pub(super) fn services_with_room(&self) -> impl Iterator<Item = &ServiceName> {
        self.roomy.iter().filter_map(|variant| self.entries.get(variant)).map(|entry| &entry.offer.name)
    }

    /// The best workers for a call, at most `most`, best first.
    pub(super) fn callable(&self, service: &ServiceName, method: &ServiceName, most: usize) -> Vec<WorkerKey> {
        let firsts = self.entries_of(service, method).flat_map(|entry| entry.callable.iter().take(most));
        let ranks: SortedSet<Rank> = firsts.copied().collect();
        ranks.into_iter().take(most).map(|(_, _, worker)| worker).collect()
    }

    /// Counts the workers for a job. If no worker that is alive has the method, all workers with the service count.
    pub(super) fn census(&self, service: &ServiceName, method: &ServiceName) -> Census {
        let mut census = Census::default();
        let variants = self.services.get(service).into_iter().flat_map(|service| &service.variants);
        let any = !self.entries_of(service, method).any(|entry| entry.alive > 0);
        let entries = variants.filter_map(|variant| self.entries.get(variant));
        for entry in entries.filter(|entry| any || entry.offer.has(method)) {
            census.offering += entry.offering;
            census.alive += entry.alive;
            census.idle += entry.idle.len() as u64;
            census.quarantined += entry.quarantined;
            census.draining += entry.draining;
            census.promised += entry.promised;
        }
        census
    }

    /// The services that can be called, merged by name, at most [`MAX_SERVICES`].
    pub(super) fn offers(&self) -> Vec<ServiceOffer> {
        self.services.values().filter_map(|service| service.merged.clone()).take(MAX_SERVICES).collect()
    }

    fn entries_of<'a>(&'a self, service: &ServiceName, method: &'a ServiceName) -> impl Iterator<Item = &'a Entry> {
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
        let merged = merged(name, &linked);
        if let Some(service) = self.services.get_mut(name) {
            service.merged = merged;
        }
    }

    /// The number of variants of a service, which is how many sets a pick looks at.
    #[cfg(test)]
    pub(super) fn kinds(&self, service: &ServiceName) -> usize {
        self.services.get(service).map_or(0, |service| service.variants.len())
    }

    /// Panics if the index contradicts itself.
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.variants.len(), self.entries.len());
        assert!(
            self.roomy.iter().all(|variant| self.entries.contains_key(variant)),
            "a removed variant has no free workers"
        );
        for (variant, entry) in &self.entries {
            assert_eq!(self.variants.get(&entry.offer), Some(variant));
            assert!(self.services.get(&entry.offer.name).is_some_and(|service| service.variants.contains(variant)));
            assert!(entry.offering > 0, "a variant without workers is removed");
            assert_eq!(
                self.roomy.contains(variant),
                !entry.idle.is_empty(),
                "`roomy` has each variant with a free worker"
            );
            assert!(entry.alive <= entry.offering && entry.linked <= entry.alive);
            assert!(entry.idle.len() as u64 <= entry.alive && entry.callable.len() as u64 <= entry.linked);
        }
        let listed: usize = self.services.values().map(|service| service.variants.len()).sum();
        assert_eq!(listed, self.entries.len());
    }
}

fn exchange(ranks: &mut SortedSet<Rank>, old: Option<Rank>, new: Option<Rank>) {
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

/// Merges the offers of one service. The result has the methods of all offers. A method is idempotent only if every
/// worker that has it says so, because any of them may run it.
fn merged(name: &ServiceName, offers: &[&ServiceOffer]) -> Option<ServiceOffer> {
    if offers.is_empty() {
        return None;
    }
    let any = offers.iter().any(|offer| offer.methods.is_empty());
    let methods: SortedSet<&ServiceName> = offers.iter().flat_map(|offer| &offer.methods).collect();
    let methods = if any { Vec::new() } else { methods.into_iter().take(MAX_METHODS).cloned().collect() };
    let twice: SortedSet<&ServiceName> = offers.iter().flat_map(|offer| &offer.idempotent).collect();
    let by_all = |method: &&ServiceName| {
        offers.iter().all(|offer| !offer.has(method) || offer.idempotent.contains(method))
            && (any || methods.contains(method))
    };
    let idempotent = twice.into_iter().filter(by_all).take(MAX_METHODS).cloned().collect();
    // While workers have different versions, that of the first one is shown.
    let described = offers.iter().find(|offer| offer.version().or(offer.description()).is_some());
    let version = described.and_then(|offer| offer.version()).unwrap_or_default();
    let description = described.and_then(|offer| offer.description()).unwrap_or_default();
    Some(ServiceOffer { name: name.clone(), methods, idempotent }.described(version, description))
}

/// Merges offers with the same name.
pub(super) fn by_name(offers: Vec<ServiceOffer>) -> Vec<ServiceOffer> {
    let mut table: SortedMap<ServiceName, Vec<ServiceOffer>> = SortedMap::new();
    for mut offer in offers.into_iter().take(MAX_SERVICES) {
        for names in [&mut offer.methods, &mut offer.idempotent] {
            names.sort();
            names.dedup();
        }
        table.entry(offer.name.clone()).or_default().push(offer);
    }
    table.into_iter().filter_map(|(name, offers)| merged(&name, &offers.iter().collect::<Vec<_>>())).collect()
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

    fn ready(worker: u64, load: u32, given: u64) -> Standing {
        let rank = Some((load, given, WorkerKey(worker)));
        Standing { alive: true, linked: true, idle: rank, callable: rank, ..Standing::default() }
    }

    #[test]
    fn the_one_with_the_least_is_picked_and_then_the_one_that_waited_longest() {
        let mut index = Index::default();
        let old = index.enter(&[offer("files", &["read"], &[])]);
        let new = index.enter(&[offer("files", &["read", "write"], &[])]);
        assert_eq!(index.pick(&name("files"), &name("read")), None);
        index.place(&old, &Standing::default(), &ready(1, 0, 9));
        index.place(&new, &Standing::default(), &ready(2, 1, 1));
        assert_eq!(index.pick(&name("files"), &name("read")), Some(WorkerKey(1)));
        assert_eq!(
            index.pick(&name("files"), &name("write")),
            Some(WorkerKey(2)),
            "the other worker does not offer the method"
        );
        assert_eq!(index.pick(&name("files"), &name("erase")), None);
        assert_eq!(index.callable(&name("files"), &name("read"), 8), [WorkerKey(1), WorkerKey(2)]);
        assert_eq!(index.callable(&name("files"), &name("read"), 1), [WorkerKey(1)]);
        index.place(&new, &ready(2, 1, 1), &ready(2, 0, 1));
        assert_eq!(index.pick(&name("files"), &name("read")), Some(WorkerKey(2)));
        index.check_invariants();
        let census = index.census(&name("files"), &name("never"));
        assert_eq!(census, Census { offering: 2, alive: 2, idle: 2, ..Census::default() });
        index.place(&old, &ready(1, 0, 9), &Standing::default());
        index.leave(&old);
        assert_eq!(index.census(&name("files"), &name("never")).offering, 1);
        index.place(&new, &ready(2, 0, 1), &Standing::default());
        index.leave(&new);
        assert_eq!(index, Index { next: 2, ..Index::default() }, "the index is empty again");
    }

    #[test]
    fn offers_are_merged_and_careful_about_what_may_be_done_twice() {
        let mut index = Index::default();
        let one = index.enter(&[offer("files", &["list", "read"], &["list", "read"]), offer("any", &[], &["x"])]);
        let two = index.enter(&[offer("files", &["read", "write"], &[])]);
        assert_eq!(index.offers(), []);
        index.place(&one, &Standing::default(), &ready(1, 0, 0));
        index.place(&two, &Standing::default(), &ready(2, 0, 0));
        let both = offer("files", &["list", "read", "write"], &["list"]);
        assert_eq!(index.offers(), [offer("any", &[], &["x"]), both]);
        index.place(&one, &ready(1, 0, 0), &Standing::default());
        assert_eq!(index.offers(), [offer("files", &["read", "write"], &[])]);
    }

    #[test]
    fn a_name_said_twice_is_one_service() {
        let said = vec![offer("a", &["y", "x", "x"], &[]), offer("b", &[], &[]), offer("a", &["z"], &["z"])];
        assert_eq!(by_name(said), [offer("a", &["x", "y", "z"], &["z"]), offer("b", &[], &[])]);
        let many = (0..300).map(|n| offer(&format!("s{n}"), &[], &[])).collect();
        assert_eq!(by_name(many).len(), MAX_SERVICES);
    }

    proptest! {
        #[test]
        fn the_best_one_stays_so_for_as_many_attempts_as_is_told(
            workers in prop::collection::vec((0..3usize, 0..6u32), 1..6),
        ) {
            let offers = [offer("x", &["run"], &[]), offer("x", &["run", "stop"], &[]), offer("x", &[], &[])];
            let x = name("x");
            let run = name("run");
            let mut index = Index::default();
            let mut table = SortedMap::new();
            for (key, (kind, load)) in (0..).zip(workers) {
                let variants = index.enter(&offers[kind..=kind]);
                let standing = ready(key, load, key);
                index.place(&variants, &Standing::default(), &standing);
                table.insert(WorkerKey(key), (variants, standing));
            }
            let best = index.pick(&x, &run).unwrap();
            let row = index.before_next(best, &x, &run);
            for key in table.keys().filter(|key| **key != best) {
                prop_assert_eq!(index.before_next(*key, &x, &run), Some(1), "it is not the best");
            }
            for given in 0..row.unwrap_or(10).max(1) {
                prop_assert_eq!(index.pick(&x, &run), Some(best), "after {} of {:?}", given, row);
                let (variants, before) = table.get_mut(&best).unwrap();
                let (load, ..) = before.idle.unwrap();
                let after = ready(best.0, load + 1, 100 + u64::from(given));
                index.place(variants, before, &after);
                *before = after;
            }
            prop_assert_eq!(index.pick(&x, &run) == Some(best), table.len() == 1);
        }
    }
}
