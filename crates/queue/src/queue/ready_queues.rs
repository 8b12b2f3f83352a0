//! The index of waiting jobs. Each job class has a ready queue, ordered by waiting time and priority, so jobs that no
//! worker can run do not block other classes.
//!
//! A job's **key** is the time at which it started waiting, minus ten seconds per priority level. The smallest key is
//! the most urgent, so a job of priority 9 overtakes jobs of priority 0 that have waited up to 90 s longer. No job
//! starves, because the keys of new jobs keep growing.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_state_machine::ring_set::{RingSet, earlier};
use mutirao_wire::{MAX_PRIORITY, ServiceName};

use super::job_classes::JobClassId;
use super::signed_time::SignedTime;

/// The waiting time that is equivalent to one priority level.
const PRIORITY_STEP: Duration = Duration::from_secs(10);

/// Maximum number of job classes with unfinished jobs. It protects against clients that keep submitting new names.
pub(super) const MAX_READY_QUEUES: usize = 10_000;

const PRIORITY_LEVELS: usize = MAX_PRIORITY as usize + 1;

/// A job's priority-adjusted queue time, with its number as a tiebreaker. The smallest key runs first.
pub type SchedulingKey = (SignedTime, JobNumber);

/// The waiting jobs of one job class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ReadyQueue {
    /// The number of unfinished jobs in this class, waiting or not.
    unfinished: u64,
    /// The waiting jobs of each priority, ordered by when they started waiting.
    waiting: [RingSet<(SignedTime, JobNumber)>; PRIORITY_LEVELS],
    /// One bit for each priority that has waiting jobs.
    priority_mask: u16,
    /// The most urgent waiting job.
    head: Option<SchedulingKey>,
}

impl ReadyQueue {
    fn first(&self) -> Option<SchedulingKey> {
        let mut bits = self.priority_mask;
        let mut first = None;
        while bits != 0 {
            let priority = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            if let Some((since, number)) = self.waiting[priority].first() {
                first = earlier(first, Some((key(priority, *since), *number)));
            }
        }
        first
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReadyQueues {
    /// The ready queues, indexed by job class. `None` if the class has no unfinished jobs.
    queues: Vec<Option<Box<ReadyQueue>>>,
    /// For each service, the job classes that have a ready queue, with their methods.
    services: BTreeMap<ServiceName, BTreeMap<JobClassId, ServiceName>>,
    heads: RingMap<SchedulingKey, JobClassId>,
    /// The most recently closed ready queue, kept so that the next batch can reuse its allocation.
    spare: Option<Box<ReadyQueue>>,
    /// The number of ready queues.
    count: usize,
    /// The number of waiting jobs.
    len: u64,
}

pub(super) fn key(priority: usize, since: SignedTime) -> SignedTime {
    since.before(Duration::from_secs(PRIORITY_STEP.as_secs() * priority as u64))
}

impl ReadyQueues {
    fn get(&self, class: JobClassId) -> Option<&ReadyQueue> {
        self.queues.get(class.index())?.as_deref()
    }

    fn get_mut(&mut self, class: JobClassId) -> Option<&mut ReadyQueue> {
        self.queues.get_mut(class.index())?.as_deref_mut()
    }

    /// The services with waiting jobs, and how many each has in the classes that `include` accepts.
    pub fn waiting_services(&self, include: impl Fn(JobClassId) -> bool) -> Vec<(ServiceName, u64)> {
        let waiting = self.services.keys().map(|service| (service.clone(), self.ready_count(service, &include) as u64));
        waiting.filter(|(_, count)| *count > 0).collect()
    }

    /// A service's ready queues whose classes `include` accepts, each with its method.
    fn service_queues(
        &self,
        service: &ServiceName,
        include: impl Fn(JobClassId) -> bool,
    ) -> impl Iterator<Item = (&ServiceName, &ReadyQueue)> {
        let methods = self.services.get(service).into_iter().flatten();
        methods
            .filter(move |(class, _)| include(**class))
            .filter_map(|(class, method)| Some((method, self.get(*class)?)))
    }

    /// The number of waiting jobs of a service, in the classes that `include` accepts.
    pub(super) fn ready_count(&self, service: &ServiceName, include: impl Fn(JobClassId) -> bool) -> usize {
        self.service_queues(service, include).flat_map(|(_, queue)| &queue.waiting).map(RingSet::len).sum()
    }

    /// How many waiting jobs of a service are more urgent than this one.
    pub(super) fn count_ahead(
        &self,
        service: &ServiceName,
        include: impl Fn(JobClassId) -> bool,
        priority: u8,
        since: SignedTime,
        number: JobNumber,
    ) -> usize {
        let own = key(usize::from(priority), since);
        let queues = self.service_queues(service, include).flat_map(|(_, queue)| queue.waiting.iter().enumerate());
        // For each priority, compute since when a job of that priority must have waited to be as urgent as this one,
        // and count the jobs that have waited longer.
        queues.map(|(priority, waiting)| waiting.rank(&(own.after(PRIORITY_STEP * priority as u32), number))).sum()
    }

    /// Whether a job of this class can be added within the limit on ready queues. `None` stands for a new class.
    pub(super) fn has_capacity(&self, class: Option<JobClassId>) -> bool {
        self.count < MAX_READY_QUEUES || class.is_some_and(|class| self.get(class).is_some())
    }

    /// How many more ready queues may be created, or `None` if this class already has one.
    pub(super) fn remaining_capacity(&self, class: Option<JobClassId>) -> Option<usize> {
        class.is_none_or(|class| self.get(class).is_none()).then(|| MAX_READY_QUEUES.saturating_sub(self.count))
    }

    /// Counts another unfinished job of this class, creating its ready queue if necessary.
    pub(super) fn open(&mut self, class: JobClassId, service: &ServiceName, method: &ServiceName) {
        if let Some(queue) = self.get_mut(class) {
            queue.unfinished += 1;
            return;
        }
        if self.queues.len() <= class.index() {
            self.queues.resize(class.index() + 1, None);
        }
        self.queues[class.index()].insert(self.spare.take().unwrap_or_default()).unfinished = 1;
        self.services.entry(service.clone()).or_default().insert(class, method.clone());
        self.count += 1;
    }

    /// Counts one unfinished job fewer, and drops the ready queue with its last job. The job must not be waiting.
    pub(super) fn close(&mut self, class: JobClassId, service: &ServiceName) {
        let Some(queue) = self.get_mut(class) else { return };
        queue.unfinished -= 1;
        if queue.unfinished > 0 {
            return;
        }
        debug_assert!(queue.head.is_none(), "a waiting job is open");
        self.spare = self.queues[class.index()].take();
        self.count -= 1;
        if let Some(methods) = self.services.get_mut(service) {
            methods.remove(&class);
            if methods.is_empty() {
                self.services.remove(service);
            }
        }
        if self.count == 0 {
            self.queues.clear();
        }
    }

    /// Enqueues a job that has been waiting for a worker since `since`. It must already be counted as unfinished.
    pub(super) fn insert(&mut self, class: JobClassId, priority: u8, since: SignedTime, number: JobNumber) {
        let Some(queue) = self.queues.get_mut(class.index()).and_then(Option::as_deref_mut) else { return };
        let priority = usize::from(priority.min(MAX_PRIORITY));
        if !queue.waiting[priority].insert((since, number)) {
            return;
        }
        queue.priority_mask |= 1 << priority;
        self.len += 1;
        let urgency = (key(priority, since), number);
        if queue.head.is_none_or(|head| urgency < head) {
            if let Some(before) = queue.head.replace(urgency) {
                self.heads.remove(&before);
            }
            self.heads.get_or_insert_with(urgency, || class);
        }
    }

    /// Removes a waiting job.
    pub(super) fn remove(&mut self, class: JobClassId, priority: u8, since: SignedTime, number: JobNumber) {
        let Some(queue) = self.queues.get_mut(class.index()).and_then(Option::as_deref_mut) else { return };
        let priority = usize::from(priority.min(MAX_PRIORITY));
        if !queue.waiting[priority].remove(&(since, number)) {
            return;
        }
        queue.priority_mask &= !(u16::from(queue.waiting[priority].is_empty()) << priority);
        self.len -= 1;
        let urgency = (key(priority, since), number);
        if queue.head == Some(urgency) {
            queue.head = queue.first();
            self.heads.remove(&urgency);
            if let Some(head) = queue.head {
                self.heads.get_or_insert_with(head, || class);
            }
        }
    }

    /// The head of each ready queue, most urgent first.
    #[inline]
    pub fn heads(&self) -> impl Iterator<Item = (JobClassId, JobNumber)> {
        self.heads.iter().map(|((_, number), class)| (*class, *number))
    }

    /// Up to `limit` waiting jobs of a class, most urgent first.
    pub fn most_urgent(&self, class: JobClassId, limit: usize) -> Vec<JobNumber> {
        let mut most_urgent: Vec<SchedulingKey> = Vec::new();
        for (priority, jobs) in self.get(class).into_iter().flat_map(|queue| queue.waiting.iter().enumerate()) {
            most_urgent.extend(jobs.iter().take(limit).map(|(since, number)| (key(priority, *since), *number)));
        }
        most_urgent.sort();
        most_urgent.into_iter().take(limit).map(|(_, number)| number).collect()
    }

    /// The job of a class that has waited longest among those with the highest priority.
    pub fn highest_priority(&self, class: JobClassId) -> Option<JobNumber> {
        self.get(class)?.waiting.iter().rev().find_map(|jobs| jobs.first()).map(|(_, number)| *number)
    }

    /// The number of non-empty ready queues.
    pub fn waiting(&self) -> usize {
        self.heads.len()
    }

    /// The most urgent job of each method of a service.
    pub fn heads_of(&self, service: &ServiceName) -> impl Iterator<Item = (&ServiceName, SchedulingKey)> {
        self.service_queues(service, |_| true).filter_map(|(method, queue)| Some((method, queue.head?)))
    }

    /// The number of waiting jobs in a class, and when the oldest started waiting.
    pub fn backlog(&self, class: JobClassId) -> Option<(u64, SignedTime)> {
        let waiting = &self.get(class)?.waiting;
        let oldest = waiting.iter().filter_map(|jobs| jobs.first()).map(|(since, _)| *since).min()?;
        Some((waiting.iter().map(|jobs| jobs.len() as u64).sum(), oldest))
    }

    /// When the oldest job started waiting.
    pub(super) fn oldest(&self) -> Option<SignedTime> {
        let waiting = self.heads.values().filter_map(|class| self.get(*class));
        waiting.flat_map(|queue| &queue.waiting).filter_map(|jobs| jobs.first()).map(|(since, _)| *since).min()
    }

    /// The number of waiting jobs.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Whether this job is waiting.
    pub(super) fn contains(&self, class: JobClassId, priority: u8, since: SignedTime, number: JobNumber) -> bool {
        let priority = usize::from(priority.min(MAX_PRIORITY));
        self.get(class).is_some_and(|queue| queue.waiting[priority].contains(&(since, number)))
    }

    /// The number of unfinished jobs.
    pub(super) fn open_jobs(&self) -> u64 {
        self.queues.iter().flatten().map(|queue| queue.unfinished).sum()
    }

    /// Panics if the tables are inconsistent. The cost is linear in the number of ready queues.
    pub(super) fn check_invariants(&self) {
        let queues = || self.queues.iter().flatten();
        assert_eq!(
            queues().filter(|queue| queue.head.is_some()).count(),
            self.heads.len(),
            "each head is among the heads"
        );
        assert_eq!(queues().count(), self.count);
        assert!(self.services.values().all(|methods| !methods.is_empty()), "empty services are dropped");
        let classes = || self.services.values().flat_map(BTreeMap::keys);
        assert_eq!(classes().count(), self.count);
        assert!(classes().all(|class| self.get(*class).is_some()), "each listed class has its ready queue");
        for queue in queues() {
            assert!(queue.unfinished > 0, "empty ready queues are dropped");
            for (priority, jobs) in queue.waiting.iter().enumerate() {
                assert_eq!(
                    queue.priority_mask >> priority & 1 == 0,
                    jobs.is_empty(),
                    "the bits match the waiting jobs"
                );
            }
            assert_eq!(queue.head, queue.first(), "the head is the most urgent");
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::time::Time;
    use proptest::prelude::*;

    use super::*;

    fn at(seconds: u64) -> SignedTime {
        SignedTime::at(Time::ZERO + Duration::from_secs(seconds))
    }

    fn name(text: &str) -> ServiceName {
        ServiceName::new(text).unwrap()
    }

    /// Job classes 0 to 2 stand for the services `a`, `b` and `c`, all with the same method.
    const A: JobClassId = JobClassId::new(0);
    const NAMES: [&str; 3] = ["a", "b", "c"];

    fn open(queues: &mut ReadyQueues, class: JobClassId) {
        queues.open(class, &name(NAMES[class.index()]), &name("run"));
    }

    fn close(queues: &mut ReadyQueues, class: JobClassId) {
        queues.close(class, &name(NAMES[class.index()]));
    }

    fn next(queues: &ReadyQueues) -> Vec<(usize, u64)> {
        queues.heads().map(|(class, number)| (class.index(), number.0)).collect()
    }

    #[test]
    fn one_step_of_priority_is_worth_ten_seconds() {
        let mut queues = ReadyQueues::default();
        (0..3).for_each(|_| open(&mut queues, A));
        queues.insert(A, 4, at(0), JobNumber(1));
        queues.insert(A, 5, at(11), JobNumber(2));
        assert_eq!(next(&queues), [(0, 1)], "eleven seconds are more than one step");
        queues.insert(A, 5, at(9), JobNumber(3));
        assert_eq!(next(&queues), [(0, 3)]);
        queues.remove(A, 5, at(9), JobNumber(3));
        assert_eq!(next(&queues), [(0, 1)]);
        assert_eq!(queues.oldest(), Some(at(0)));
    }

    #[test]
    fn the_count_of_jobs_ahead_matches_the_dispatch_order() {
        let mut queues = ReadyQueues::default();
        let jobs = [(0, 100, 1), (2, 115, 2), (0, 90, 3), (9, 180, 4), (2, 120, 5), (0, 100, 6)];
        for (priority, since, number) in jobs {
            open(&mut queues, A);
            queues.insert(A, priority, at(since), JobNumber(number));
        }
        let mut order = jobs;
        order.sort_by_key(|(priority, since, number)| (key(usize::from(*priority), at(*since)), *number));
        for (before, (priority, since, number)) in order.into_iter().enumerate() {
            assert_eq!(
                queues.count_ahead(&name("a"), |_| true, priority, at(since), JobNumber(number)),
                before,
                "job {number}"
            );
        }
    }

    #[test]
    fn waiting_jobs_of_one_method_do_not_block_another() {
        let mut queues = ReadyQueues::default();
        let files = name("files");
        for (number, class, method) in [(1, 5, "write"), (2, 5, "write"), (3, 9, "read")] {
            queues.open(JobClassId::new(class), &files, &name(method));
            queues.insert(JobClassId::new(class), 4, at(number), JobNumber(number));
        }
        assert_eq!(next(&queues), [(5, 1), (9, 3)]);
        let heads: Vec<_> = queues.heads_of(&files).map(|(method, (_, number))| (method.as_str(), number.0)).collect();
        assert_eq!(heads, [("write", 1), ("read", 3)], "one for each method");
        assert_eq!((queues.ready_count(&files, |_| true), queues.waiting()), (3, 2));
        queues.check_invariants();
    }

    #[test]
    fn equal_keys_are_ordered_by_job_number() {
        let mut queues = ReadyQueues::default();
        (0..2).for_each(|_| open(&mut queues, A));
        queues.insert(A, 5, at(10), JobNumber(7));
        queues.insert(A, 4, at(0), JobNumber(8));
        assert_eq!(next(&queues), [(0, 7)]);
    }

    #[test]
    fn a_ready_queue_is_dropped_with_its_last_open_job() {
        let mut queues = ReadyQueues::default();
        open(&mut queues, A);
        queues.insert(A, 0, at(0), JobNumber(1));
        queues.remove(A, 0, at(0), JobNumber(1));
        assert_eq!(queues.open_jobs(), 1);
        close(&mut queues, A);
        assert_eq!(ReadyQueues { spare: None, ..queues }, ReadyQueues::default());
    }

    #[test]
    fn the_number_of_ready_queues_is_limited() {
        let mut queues = ReadyQueues::default();
        let service = |n: usize| name(&format!("s{n}"));
        for n in 0..MAX_READY_QUEUES {
            assert!(queues.has_capacity(None));
            queues.open(JobClassId::new(n as u32), &service(n), &name("run"));
        }
        assert!(!queues.has_capacity(None));
        assert!(
            !queues.has_capacity(Some(JobClassId::new(MAX_READY_QUEUES as u32))),
            "only ended jobs have this method"
        );
        assert!(queues.has_capacity(Some(A)), "a method with open jobs needs no new ready queue");
        queues.close(JobClassId::new(1), &service(1));
        assert!(queues.has_capacity(None));
    }

    proptest! {
        #[test]
        fn the_heads_are_the_minima_of_a_plain_list(
            steps in prop::collection::vec((0..3u32, 0..10u8, 0..200u64, any::<bool>()), 1..120),
        ) {
            let mut queues = ReadyQueues::default();
            let mut plain = Vec::new();
            for (count, (service, priority, since, takes)) in steps.into_iter().enumerate() {
                if takes && !plain.is_empty() {
                    let (_, number, service, priority, since): (SignedTime, JobNumber, u32, u8, SignedTime) =
                        plain.remove(count % plain.len());
                    queues.remove(JobClassId::new(service), priority, since, number);
                    close(&mut queues, JobClassId::new(service));
                } else {
                    let number = JobNumber(count as u64);
                    open(&mut queues, JobClassId::new(service));
                    queues.insert(JobClassId::new(service), priority, at(since), number);
                    let key = at(since).before(Duration::from_secs(10 * u64::from(priority)));
                    plain.push((key, number, service, priority, at(since)));
                }
                queues.check_invariants();
                let mut heads: Vec<_> = (0..3)
                    .filter_map(|service| plain.iter().filter(|job| job.2 == service).min())
                    .map(|job| (job.0, job.1, job.2 as usize))
                    .collect();
                heads.sort();
                let heads: Vec<_> = heads.into_iter().map(|(_, number, service)| (service, number.0)).collect();
                prop_assert_eq!(next(&queues), heads);
                prop_assert_eq!(queues.oldest(), plain.iter().map(|job| job.4).min());
                prop_assert_eq!(queues.len(), plain.len() as u64);
            }
        }
    }
}
