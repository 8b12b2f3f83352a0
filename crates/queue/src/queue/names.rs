//! The services and methods of jobs. Each pair of names is stored only once, under a small number.
//!
//! Jobs are one kind of *work* if they also have the same queue, batch, user and needs, and are all local or all not.
//! A kind of work has a pair, and so a lane, for each [`Reach`] of its jobs.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::attempts::Reach;
use mutirao_wire::time_left::TimeNeed;
use mutirao_wire::{BatchName, JobOptions, Needs, QueueName, ServiceName};

use super::past::Stall;
use super::places::Places;

/// The number of a service and method. It is reused when no job has this pair any more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pair(u32);

/// The number of a kind of work. It is reused like that of a pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct WorkId(u32);

const REACHES: u32 = Reach::ALL.len() as u32;

impl Pair {
    /// Its index in a table of all pairs.
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// The inverse of [`Pair::index`].
    pub const fn new(index: u32) -> Pair {
        Pair(index)
    }

    #[inline]
    pub(super) const fn work(self) -> WorkId {
        WorkId(self.0 / REACHES)
    }

    /// Which workers its jobs may use.
    #[inline]
    pub const fn reach(self) -> Reach {
        Reach::ALL[(self.0 % REACHES) as usize]
    }
}

impl WorkId {
    #[inline]
    pub(super) const fn pair(self, reach: Reach) -> Pair {
        Pair(self.0 * REACHES + reach as u32)
    }
}

/// What tells the kinds of work of one service apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Kind {
    method: ServiceName,
    queue: Option<QueueName>,
    batch: Option<BatchName>,
    owner: Option<String>,
    is_local: bool,
    needs: Needs,
    time: TimeNeed,
}

impl Kind {
    fn new(method: ServiceName, options: Option<&JobOptions>, needs: Needs, time: TimeNeed) -> Kind {
        Kind {
            method,
            queue: options.and_then(JobOptions::named_queue).cloned(),
            batch: options.and_then(|options| options.batch.clone()),
            owner: options.and_then(|options| options.owner.clone()),
            is_local: options.is_some_and(|options| options.local),
            needs,
            time,
        }
    }
}

/// The names that jobs have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Names {
    /// The entries by work. An entry without uses is free.
    entries: Vec<Entry>,
    free: Vec<WorkId>,
    /// The kinds of work of each service.
    works: SortedMap<ServiceName, SortedMap<Kind, WorkId>>,
    /// The one that was taken last.
    last: WorkId,
    /// How many of them have large needs.
    large: usize,
    /// Whether any of them has ever had an estimate of its memory.
    pub(super) has_estimates: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    service: ServiceName,
    kind: Kind,
    stall: Stall,
    places: Places,
    /// How many jobs have it.
    uses: u64,
}

impl Names {
    #[inline]
    fn entry(&self, pair: Pair) -> &Entry {
        &self.entries[pair.work().0 as usize]
    }

    #[inline]
    fn entry_mut(&mut self, pair: Pair) -> &mut Entry {
        &mut self.entries[pair.work().0 as usize]
    }

    /// The pair for a new job with these names, if any job has them.
    pub(super) fn find(
        &self,
        service: &ServiceName,
        method: &ServiceName,
        options: Option<&JobOptions>,
        needs: &Needs,
        time: TimeNeed,
    ) -> Option<Pair> {
        let work = self.works.get(service)?.get(&Kind::new(method.clone(), options, needs.clone(), time))?;
        Some(work.pair(Reach::Anywhere))
    }

    /// The pair of these names, for another job.
    #[inline]
    pub(super) fn take(
        &mut self,
        service: ServiceName,
        method: ServiceName,
        options: Option<&JobOptions>,
        needs: Needs,
        time: TimeNeed,
    ) -> Pair {
        let kind = Kind::new(method, options, needs, time);
        // Jobs of one kind often come in rows.
        let last = self.entries.get(self.last.0 as usize);
        if !last.is_some_and(|entry| entry.uses > 0 && entry.service == service && entry.kind == kind) {
            self.last = self.find_or_add(service, kind);
        }
        self.entries[self.last.0 as usize].uses += 1;
        self.last.pair(Reach::Anywhere)
    }

    fn find_or_add(&mut self, service: ServiceName, kind: Kind) -> WorkId {
        if let Some(work) = self.works.get(&service).and_then(|kinds| kinds.get(&kind)) {
            return *work;
        }
        let places = Places::new(kind.batch.is_some(), service.as_str() == "shell");
        let entry = Entry { service: service.clone(), kind: kind.clone(), stall: Stall::default(), places, uses: 0 };
        let work = match self.free.pop() {
            Some(work) => {
                self.entries[work.0 as usize] = entry;
                work
            }
            None => {
                self.entries.push(entry);
                WorkId(u32::try_from(self.entries.len() - 1).expect("so many kinds of jobs fit in no memory"))
            }
        };
        self.large += usize::from(kind.needs.is_large());
        self.works.entry(service).or_default().insert(kind, work);
        work
    }

    /// A job does not need the pair any more.
    pub(super) fn give_back(&mut self, pair: Pair) {
        let entry = &mut self.entries[pair.work().0 as usize];
        entry.uses -= 1;
        if entry.uses > 0 {
            return;
        }
        entry.places = Places::default();
        self.large -= usize::from(entry.kind.needs.is_large());
        if let Some(kinds) = self.works.get_mut(&entry.service) {
            kinds.remove(&entry.kind);
            if kinds.is_empty() {
                self.works.remove(&entry.service);
            }
        }
        self.free.push(pair.work());
        if self.works.is_empty() {
            *self = Names::default();
        }
    }

    /// Whether exactly one job has the work of this pair.
    #[inline]
    pub(super) fn is_used_once(&self, pair: Pair) -> bool {
        self.entry(pair).uses == 1
    }

    /// Whether any job has this service.
    pub(super) fn has_service(&self, service: &ServiceName) -> bool {
        self.works.contains_key(service)
    }

    /// The service of a pair that is in use.
    pub(super) fn service(&self, pair: Pair) -> &ServiceName {
        &self.entry(pair).service
    }

    /// The method of a pair that is in use.
    pub(super) fn method(&self, pair: Pair) -> &ServiceName {
        &self.entry(pair).kind.method
    }

    /// The named queue of a pair that is in use.
    pub(super) fn queue(&self, pair: Pair) -> Option<&ServiceName> {
        self.entry(pair).kind.queue.as_ref()
    }

    /// Who has submitted the jobs of a pair that is in use.
    #[inline]
    pub(super) fn owner(&self, pair: Pair) -> Option<&str> {
        self.entry(pair).kind.owner.as_deref()
    }

    /// Whether the jobs of a pair that is in use must stay on own workers.
    pub(super) fn is_local(&self, pair: Pair) -> bool {
        self.entry(pair).kind.is_local || pair.reach() == Reach::Home
    }

    /// What the jobs of a pair that is in use need.
    #[inline]
    pub(super) fn needs(&self, pair: Pair) -> &Needs {
        &self.entry(pair).kind.needs
    }

    /// How much time the jobs of a pair that is in use need.
    #[inline]
    pub(super) fn time(&self, pair: Pair) -> TimeNeed {
        self.entry(pair).kind.time
    }

    /// Whether any job has large needs.
    #[inline]
    pub(super) fn has_large(&self) -> bool {
        self.large > 0
    }

    /// What has held up the jobs of a pair that is in use.
    pub(super) fn stall(&mut self, pair: Pair) -> &mut Stall {
        &mut self.entry_mut(pair).stall
    }

    /// How the work of a pair that is in use has fared.
    #[inline]
    pub(super) fn places(&self, pair: Pair) -> &Places {
        &self.entry(pair).places
    }

    #[inline]
    pub(super) fn places_mut(&mut self, pair: Pair) -> &mut Places {
        &mut self.entry_mut(pair).places
    }

    /// Whether any job of this work has not ended. The work need not be in use.
    pub(super) fn is_open(&self, work: WorkId) -> bool {
        self.entries.get(work.0 as usize).is_some_and(|entry| entry.places.open > 0)
    }

    /// A pair of each kind of work that has failed on some worker.
    pub(super) fn with_failures(&self) -> impl Iterator<Item = Pair> {
        let failed = (0..).zip(&self.entries).filter(|(_, entry)| entry.places.has_failures);
        failed.map(|(work, _)| WorkId(work).pair(Reach::Anywhere))
    }

    /// The names for display: `service.method`.
    pub(super) fn task(&self, pair: Pair) -> String {
        format!("{}.{}", self.service(pair), self.method(pair))
    }

    /// The work of a pair for display: its batch, or else its names.
    pub(super) fn describe(&self, pair: Pair) -> String {
        self.entry(pair).kind.batch.as_ref().map_or_else(|| self.task(pair), |batch| format!("batch {batch}"))
    }

    /// The sum of all uses.
    pub(super) fn uses(&self) -> u64 {
        self.entries.iter().map(|entry| entry.uses).sum()
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_invariants(&self) {
        let listed = self.works.values().map(SortedMap::len).sum::<usize>();
        assert_eq!(listed + self.free.len(), self.entries.len(), "each entry is in use or free");
        for (service, kinds) in &self.works {
            assert!(!kinds.is_empty(), "empty services are dropped");
            for (kind, work) in kinds {
                let entry = &self.entries[work.0 as usize];
                assert!((&entry.service, &entry.kind) == (service, kind) && entry.uses > 0);
                assert!(entry.places.open <= entry.uses);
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
        let take = |names: &mut Names, method| {
            names.take(name("query"), name(method), None, Needs::default(), TimeNeed::default())
        };
        let one = take(&mut names, "a");
        let two = take(&mut names, "a");
        let other = take(&mut names, "b");
        assert!(one == two && one != other);
        assert_eq!((names.uses(), names.task(other)), (3, "query.b".to_owned()));
        names.give_back(one);
        assert_eq!(names.find(&name("query"), &name("a"), None, &Needs::default(), TimeNeed::default()), Some(one));
        names.give_back(one);
        assert_eq!(names.find(&name("query"), &name("a"), None, &Needs::default(), TimeNeed::default()), None);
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
