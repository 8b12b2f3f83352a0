//! The weights and limits of queues. A queue at its limit gets no slot, and `turns` chooses among the others.
//!
//! A queue is named by an `Option`, in which `None` is the default queue.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::{
    DEFAULT_QUEUE, JOBS_PAGE, JobStatus, NamesQuery, QueueName, QueueView, QueuesAnswer, ServiceName, SetName, Share,
    literal,
};

use super::state_machine::Queue;
use super::subtotals::{counts_by, is_asked};
use super::turns::Turns;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Shares {
    set: SortedMap<Option<SetName>, Share>,
    pub(super) turns: Turns,
}

fn named(name: &ServiceName) -> Option<&ServiceName> {
    Some(name).filter(|name| name.as_str() != DEFAULT_QUEUE)
}

impl Queue {
    /// Replaces all weights and limits.
    pub fn set_shares(&mut self, shares: impl Iterator<Item = (ServiceName, Share)>) {
        self.shares.set = shares.map(|(name, share)| (named(&name).cloned(), share)).collect();
    }

    pub(super) fn share(&self, queue: Option<&QueueName>) -> Share {
        self.shares.set.get(&queue.cloned()).copied().unwrap_or_default()
    }

    pub(super) fn count_in(&self, queue: Option<&QueueName>, status: JobStatus) -> u64 {
        match queue {
            Some(name) => self.table.subtotals.queues.get(name).map_or(0, |row| row.jobs[status as usize]),
            None => self.table.tally(status).jobs - self.table.subtotals.named[status as usize],
        }
    }

    pub(super) fn is_at_limit(&self, queue: Option<&QueueName>) -> bool {
        self.share(queue).limit.is_some_and(|limit| self.count_in(queue, JobStatus::Running) >= limit)
    }

    /// How many more jobs of a queue may run.
    pub fn room_in(&self, queue: Option<&QueueName>) -> u64 {
        let running = || self.count_in(queue, JobStatus::Running);
        self.share(queue).limit.map_or(u64::MAX, |limit| limit.saturating_sub(running()))
    }

    /// The QUEUED jobs that no further worker would start.
    pub(super) fn over_limits(&self) -> u64 {
        let full = self.shares.set.keys().map(Option::as_ref).filter(|queue| self.is_at_limit(*queue));
        full.map(|queue| self.count_in(queue, JobStatus::Queued)).sum()
    }

    /// Whether jobs wait in a named queue, or the default one has a share.
    #[inline]
    pub(super) fn has_queues(&self) -> bool {
        self.table.subtotals.named[JobStatus::Queued as usize] > 0 || self.shares.set.contains_key(&None)
    }

    fn queue_of(&self, number: JobNumber) -> Option<&ServiceName> {
        self.options_of(number)?.named_queue()
    }

    /// Completes the reason why a job waits with what its person and its queue have to do with that.
    pub fn explain_share(&self, number: JobNumber, facts: Facts, mut reason: String) -> (Facts, String) {
        let queue = self.queue_of(number);
        let name = queue.map_or(DEFAULT_QUEUE, ServiceName::as_str);
        let Share { weight, limit } = self.share(queue);
        let own = self.count_in(queue, JobStatus::Running);
        let all = self.running();
        if facts.cause() == Cause::Busy {
            reason.extend(self.explain_person(number));
        }
        match limit {
            Some(limit) if own >= limit => {
                let cause = if limit == 0 { Cause::Other } else { Cause::Busy };
                (cause.into(), format!("waits: its queue `{name}` is at its limit of {limit} running jobs"))
            }
            _ if self.has_queues() => {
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
