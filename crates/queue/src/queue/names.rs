//! The services and methods of jobs. Each pair of names is stored only once, under a small number.
//! Each named queue has pairs of its own, and so lanes of its own. So have the jobs that must stay on own workers, and
//! those with equal needs.

use mutirao_sorted::SortedMap;
use mutirao_wire::{JobOptions, Needs, QueueName, ServiceName};

use super::past::Stall;

/// The number of a service and method. It is reused when no job has this pair any more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pair(u32);

impl Pair {
    /// Its index in a table of all pairs.
    pub(super) const fn index(self) -> usize {
        self.0 as usize
    }

    #[cfg(test)]
    pub(super) const fn new(index: u32) -> Pair {
        Pair(index)
    }
}

/// What tells the pairs of one service apart: the method, the queue, whether the jobs are local, and their needs.
type Within = (ServiceName, Option<ServiceName>, bool, Needs);

/// The names that jobs have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Names {
    /// The entries by pair. An entry without uses is free.
    entries: Vec<Entry>,
    free: Vec<Pair>,
    /// The pairs of each service.
    pairs: SortedMap<ServiceName, SortedMap<Within, Pair>>,
    /// The pair that was taken last.
    last: Pair,
    /// How many pairs have large needs.
    large: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    service: ServiceName,
    method: ServiceName,
    queue: Option<QueueName>,
    is_local: bool,
    needs: Needs,
    stall: Stall,
    /// How many jobs have it.
    uses: u64,
}

/// The named queue of a job with these options, and whether it is local.
#[inline]
fn group(options: Option<&JobOptions>) -> (Option<&ServiceName>, bool) {
    options.map_or((None, false), |options| (options.named_queue(), options.local))
}

impl Names {
    /// The pair of these names, if any job has it.
    pub(super) fn find(
        &self,
        service: &ServiceName,
        method: &ServiceName,
        options: Option<&JobOptions>,
        needs: &Needs,
    ) -> Option<Pair> {
        let (queue, is_local) = group(options);
        self.pairs.get(service)?.get(&(method.clone(), queue.cloned(), is_local, needs.clone())).copied()
    }

    /// The pair of these names, for another job.
    #[inline]
    pub(super) fn take(
        &mut self,
        service: ServiceName,
        method: ServiceName,
        options: Option<&JobOptions>,
        needs: Needs,
    ) -> Pair {
        // Jobs of one kind often come in rows.
        if let Some(entry) = self.entries.get_mut(self.last.index())
            && entry.uses > 0
            && entry.service == service
            && entry.method == method
            && (entry.queue.as_ref(), entry.is_local) == group(options)
            && entry.needs == needs
        {
            entry.uses += 1;
            return self.last;
        }
        let pair = self.take_other(service, method, options, needs);
        self.last = pair;
        pair
    }

    fn take_other(
        &mut self,
        service: ServiceName,
        method: ServiceName,
        options: Option<&JobOptions>,
        needs: Needs,
    ) -> Pair {
        if let Some(pair) = self.find(&service, &method, options, &needs) {
            self.entries[pair.index()].uses += 1;
            return pair;
        }
        let (queue, is_local) = group(options);
        let entry = Entry {
            service: service.clone(),
            method: method.clone(),
            queue: queue.cloned(),
            is_local,
            needs: needs.clone(),
            stall: Stall::default(),
            uses: 1,
        };
        let pair = match self.free.pop() {
            Some(pair) => {
                self.entries[pair.index()] = entry;
                pair
            }
            None => {
                self.entries.push(entry);
                Pair(
                    u32::try_from(self.entries.len() - 1)
                        .expect("four thousand million pairs of jobs fit in no memory"),
                )
            }
        };
        self.large += usize::from(needs.is_large());
        self.pairs.entry(service).or_default().insert((method, queue.cloned(), is_local, needs), pair);
        pair
    }

    /// A job does not need the pair any more.
    pub(super) fn give_back(&mut self, pair: Pair) {
        let entry = &mut self.entries[pair.index()];
        entry.uses -= 1;
        if entry.uses > 0 {
            return;
        }
        self.large -= usize::from(entry.needs.is_large());
        if let Some(methods) = self.pairs.get_mut(&entry.service) {
            methods.remove(&(entry.method.clone(), entry.queue.take(), entry.is_local, entry.needs.clone()));
            if methods.is_empty() {
                self.pairs.remove(&entry.service);
            }
        }
        self.free.push(pair);
        if self.pairs.is_empty() {
            *self = Names::default();
        }
    }

    /// Whether exactly one job has this pair.
    #[inline]
    pub(super) fn is_used_once(&self, pair: Pair) -> bool {
        self.entries[pair.index()].uses == 1
    }

    /// Whether any job has this service.
    pub(super) fn has_service(&self, service: &ServiceName) -> bool {
        self.pairs.contains_key(service)
    }

    /// The service of a pair that is in use.
    pub(super) fn service(&self, pair: Pair) -> &ServiceName {
        &self.entries[pair.index()].service
    }

    /// The method of a pair that is in use.
    pub(super) fn method(&self, pair: Pair) -> &ServiceName {
        &self.entries[pair.index()].method
    }

    /// The named queue of a pair that is in use.
    pub(super) fn queue(&self, pair: Pair) -> Option<&ServiceName> {
        self.entries[pair.index()].queue.as_ref()
    }

    /// Whether the jobs of a pair that is in use must stay on own workers.
    pub(super) fn is_local(&self, pair: Pair) -> bool {
        self.entries[pair.index()].is_local
    }

    /// What the jobs of a pair that is in use need.
    #[inline]
    pub(super) fn needs(&self, pair: Pair) -> &Needs {
        &self.entries[pair.index()].needs
    }

    /// Whether any job has large needs.
    #[inline]
    pub(super) fn has_large(&self) -> bool {
        self.large > 0
    }

    /// What has held up the jobs of a pair that is in use.
    pub(super) fn stall(&mut self, pair: Pair) -> &mut Stall {
        &mut self.entries[pair.index()].stall
    }

    /// The names for display: `service.method`.
    pub(super) fn task(&self, pair: Pair) -> String {
        format!("{}.{}", self.service(pair), self.method(pair))
    }

    /// The sum of all uses.
    pub(super) fn uses(&self) -> u64 {
        self.entries.iter().map(|entry| entry.uses).sum()
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_invariants(&self) {
        let listed = self.pairs.values().map(SortedMap::len).sum::<usize>();
        assert_eq!(listed + self.free.len(), self.entries.len(), "each pair is in use or free");
        for (service, methods) in &self.pairs {
            assert!(!methods.is_empty(), "empty services are dropped");
            for ((method, ..), pair) in methods {
                let entry = &self.entries[pair.index()];
                assert!((&entry.service, &entry.method) == (service, method) && entry.uses > 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_is_kept_once_and_dropped_with_its_last_use() {
        let name = |text| ServiceName::new(text).unwrap();
        let mut names = Names::default();
        let take = |names: &mut Names, method| names.take(name("query"), name(method), None, Needs::default());
        let one = take(&mut names, "a");
        let two = take(&mut names, "a");
        let other = take(&mut names, "b");
        assert!(one == two && one != other);
        assert_eq!((names.uses(), names.task(other)), (3, "query.b".to_owned()));
        names.give_back(one);
        assert_eq!(names.find(&name("query"), &name("a"), None, &Needs::default()), Some(one));
        names.give_back(one);
        assert_eq!(names.find(&name("query"), &name("a"), None, &Needs::default()), None);
        assert!(names.has_service(&name("query")) && !names.has_service(&name("a")));
        names.check_invariants();
        assert_eq!(take(&mut names, "c"), one, "its number is used again");
        assert_eq!((names.service(one).as_str(), names.method(one).as_str()), ("query", "c"));
        names.check_invariants();
        names.give_back(one);
        names.give_back(other);
        assert_eq!(names, Names::default());
    }
}
