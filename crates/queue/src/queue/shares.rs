//! Fair shares: decides which queue gets the next free slot. Priorities count within a queue.
//!
//! A queue at its limit gets none. Of the others, those that run less than their weighted part of the jobs go first, so
//! long jobs cannot crowd out short ones. Among equals, stride scheduling hands out the starts in proportion to the
//! weights. A queue is named by an `Option`, in which `None` is the default queue.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::{
    DEFAULT_QUEUE, JOBS_PAGE, JobStatus, NamesQuery, QueueName, QueueView, QueuesAnswer, ServiceName, SetName, Share,
    literal,
};

use super::lanes::key;
use super::state_machine::Queue;
use super::subtotals::{counts_by, is_asked};

/// What one start adds to the pass of a queue of weight 1.
const STRIDE: u64 = 720_720;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Shares {
    set: SortedMap<Option<SetName>, Share>,
    /// The virtual time at which each queue has its next turn.
    passes: SortedMap<Option<ServiceName>, u64>,
    /// The latest pass that had its turn. A queue that was idle continues from here, so it saves up no turns.
    floor: u64,
}

fn named(name: &ServiceName) -> Option<&ServiceName> {
    Some(name).filter(|name| name.as_str() != DEFAULT_QUEUE)
}

impl Queue {
    /// Replaces all weights and limits.
    pub fn set_shares(&mut self, shares: impl Iterator<Item = (ServiceName, Share)>) {
        self.shares.set = shares.map(|(name, share)| (named(&name).cloned(), share)).collect();
    }

    fn share(&self, queue: Option<&QueueName>) -> Share {
        self.shares.set.get(&queue.cloned()).copied().unwrap_or_default()
    }

    fn count_in(&self, queue: Option<&QueueName>, status: JobStatus) -> u64 {
        match queue {
            Some(name) => self.table.subtotals.queues.get(name).map_or(0, |row| row.jobs[status as usize]),
            None => self.table.tally(status).jobs - self.table.subtotals.named[status as usize],
        }
    }

    pub(super) fn is_at_limit(&self, queue: Option<&QueueName>) -> bool {
        self.share(queue).limit.is_some_and(|limit| self.count_in(queue, JobStatus::Running) >= limit)
    }

    /// How many more jobs of a queue may run.
    pub(super) fn room_in(&self, queue: Option<&QueueName>) -> u64 {
        let running = || self.count_in(queue, JobStatus::Running);
        self.share(queue).limit.map_or(u64::MAX, |limit| limit.saturating_sub(running()))
    }

    /// The QUEUED jobs that no further worker would start.
    pub(super) fn over_limits(&self) -> u64 {
        let full = self.shares.set.keys().map(Option::as_ref).filter(|queue| self.is_at_limit(*queue));
        full.map(|queue| self.count_in(queue, JobStatus::Queued)).sum()
    }

    /// Whether the next job must be chosen by [`Queue::fairest`].
    #[inline]
    pub fn is_shared(&self) -> bool {
        self.table.subtotals.named[JobStatus::Queued as usize] > 0 || self.shares.set.contains_key(&None)
    }

    /// Like [`Queue::next_in_turn`], and counts the turn.
    pub fn fairest<U: Ord + Copy, W: Copy>(&mut self, ready: &[(U, (JobNumber, W))]) -> Option<(JobNumber, W)> {
        let next = self.next_in_turn(ready)?;
        self.count_turn(next.0);
        Some(next)
    }

    fn pass(&self, queue: Option<&QueueName>) -> u64 {
        self.shares.passes.get(&queue.cloned()).copied().unwrap_or(self.shares.floor)
    }

    /// Whether a waiting job is more urgent than another one of the same queue.
    pub fn overtakes(&self, one: JobNumber, other: JobNumber) -> bool {
        let urgency = |number| self.table.get(number).map(|job| (key(job.priority.into(), job.since), number));
        self.queue_of(one) == self.queue_of(other) && urgency(one) < urgency(other)
    }

    /// Whether a waiting job has its turn before another one, by urgency or by the shares of their queues.
    pub fn precedes(&self, one: JobNumber, other: JobNumber) -> bool {
        let queues = [one, other].map(|number| self.queue_of(number));
        if queues[0] == queues[1] { self.overtakes(one, other) } else { self.pass(queues[0]) <= self.pass(queues[1]) }
    }

    /// Chooses among jobs that could start now, each with its urgency and its worker.
    pub fn next_in_turn<U: Ord + Copy, W: Copy>(&self, ready: &[(U, (JobNumber, W))]) -> Option<(JobNumber, W)> {
        let ready = ready.iter().map(|job| (self.queue_of(job.1.0), job));
        let ready: Vec<_> = ready.filter(|(queue, _)| !self.is_at_limit(*queue)).collect();
        let weight = |queue| u64::from(self.share(queue).weight.max(1));
        let running = |queue| self.count_in(queue, JobStatus::Running);
        let queues: SortedSet<_> = ready.iter().map(|(queue, _)| *queue).collect();
        let (weights, slots) = queues.iter().fold((0, 1), |sums, it| (sums.0 + weight(*it), sums.1 + running(*it)));
        let has_its_part = |queue| running(queue) * weights >= slots * weight(queue);
        let first =
            ready.iter().min_by_key(|(queue, (urgency, _))| (has_its_part(*queue), self.pass(*queue), *urgency));
        first.map(|(_, (_, chosen))| *chosen)
    }

    /// Counts the start of a job against its queue, once for each slot that the job takes.
    pub fn count_turn(&mut self, number: JobNumber) {
        let slots = self.options_of(number).map_or(1, |options| options.needs.slots());
        let queue = self.queue_of(number);
        let floor = self.shares.floor.max(self.pass(queue));
        let next = floor + STRIDE * u64::from(slots) / u64::from(self.share(queue).weight.max(1));
        let queue = queue.cloned();
        self.shares.floor = floor;
        if self.shares.passes.insert(queue, next).is_none()
            && self.shares.passes.len() > 2 * self.table.subtotals.queues.len()
        {
            self.shares
                .passes
                .retain(|queue, _| queue.as_ref().is_none_or(|it| self.table.subtotals.queues.contains_key(it)));
        }
    }

    fn queue_of(&self, number: JobNumber) -> Option<&ServiceName> {
        self.options_of(number)?.named_queue()
    }

    /// Completes the reason why a job waits with what its queue has to do with that.
    pub fn explain_share(&self, number: JobNumber, facts: Facts, reason: String) -> (Facts, String) {
        let queue = self.queue_of(number);
        let name = queue.map_or(DEFAULT_QUEUE, ServiceName::as_str);
        let Share { weight, limit } = self.share(queue);
        let own = self.count_in(queue, JobStatus::Running);
        let all = self.running();
        match limit {
            Some(limit) if own >= limit => {
                let cause = if limit == 0 { Cause::Other } else { Cause::Busy };
                (cause.into(), format!("waits: its queue `{name}` is at its limit of {limit} running jobs"))
            }
            _ if self.is_shared() => {
                (facts, format!("{reason}; its queue `{name}` has weight {weight} and {own} of the {all} running jobs"))
            }
            _ => (facts, reason),
        }
    }

    /// A page of the queues.
    pub fn queues(&self, query: &NamesQuery) -> QueuesAnswer {
        self.queues_where(query, |_, _| true)
    }

    /// A page of the queues that are `wanted`. That gets the name, and whether the queue is the default or has a share.
    pub fn queues_where(&self, query: &NamesQuery, wanted: impl Fn(&ServiceName, bool) -> bool) -> QueuesAnswer {
        let is_set_up =
            |name: &ServiceName| named(name).is_none() || self.shares.set.contains_key(&named(name).cloned());
        let default = ServiceName::new(DEFAULT_QUEUE);
        let names = self.table.subtotals.queues.keys().chain(self.shares.set.keys().flatten()).chain(&default);
        let names: SortedSet<_> = names.filter(|name| is_asked(query, name) && wanted(name, is_set_up(name))).collect();
        let shown_in_default =
            |status: JobStatus| self.table.shown[status as usize] - self.table.subtotals.named_shown[status as usize];
        let queues = names.iter().take(JOBS_PAGE).map(|name| {
            literal!(QueueView {
                name: (*name).clone(),
                share: self.share(named(name)),
                counts: match self.table.subtotals.queues.get(*name) {
                    Some(row) => row.listed(),
                    None if named(name).is_none() => counts_by(shown_in_default),
                    None => counts_by(|_| 0),
                },
            })
        });
        QueuesAnswer { queues: queues.collect(), more: names.len() > JOBS_PAGE }
    }
}
