//! The weights and limits of named queues. A queue at its limit gets no slot, and `fair_share` chooses among the
//! others.
//!
//! A queue is identified by an optional name, where `None` means the default queue.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::{
    DEFAULT_QUEUE, JOBS_PAGE, JobStatus, NamesQuery, QueueName, QueueView, QueuesAnswer, ServiceName, SetName, Share,
    literal,
};

use super::fair_share::FairShareState;
use super::state_machine::Queue;
use super::subtotals::{counts_by, matches_query};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct QueueShares {
    by_queue: SortedMap<Option<SetName>, Share>,
    pub(super) fair_share: FairShareState,
}

fn named(name: &ServiceName) -> Option<&ServiceName> {
    Some(name).filter(|name| name.as_str() != DEFAULT_QUEUE)
}

impl Queue {
    /// Replaces all weights and limits.
    pub fn set_shares(&mut self, shares: impl Iterator<Item = (ServiceName, Share)>) {
        self.shares.by_queue = shares.map(|(name, share)| (named(&name).cloned(), share)).collect();
    }

    pub(super) fn share(&self, queue: Option<&QueueName>) -> Share {
        self.shares.by_queue.get(&queue.cloned()).copied().unwrap_or_default()
    }

    pub(super) fn count_in(&self, queue: Option<&QueueName>, status: JobStatus) -> u64 {
        match queue {
            Some(name) => self.table.subtotals.queues.get(name).map_or(0, |row| row.jobs[status as usize]),
            None => self.table.total(status).jobs - self.table.subtotals.named[status as usize],
        }
    }

    pub(super) fn is_at_limit(&self, queue: Option<&QueueName>) -> bool {
        self.share(queue).limit.is_some_and(|limit| self.count_in(queue, JobStatus::Running) >= limit)
    }

    /// How many more jobs may start before a queue reaches its concurrency limit.
    pub fn capacity_in(&self, queue: Option<&QueueName>) -> u64 {
        let running = || self.count_in(queue, JobStatus::Running);
        self.share(queue).limit.map_or(u64::MAX, |limit| limit.saturating_sub(running()))
    }

    /// The number of QUEUED jobs whose queue is at its limit, so that more workers would not help.
    pub(super) fn blocked_by_limits(&self) -> u64 {
        let full = self.shares.by_queue.keys().map(Option::as_ref).filter(|queue| self.is_at_limit(*queue));
        full.map(|queue| self.count_in(queue, JobStatus::Queued)).sum()
    }

    /// Whether any job is waiting in a named queue, or the default queue has a configured weight or limit.
    #[inline]
    pub(super) fn uses_named_queues(&self) -> bool {
        self.table.subtotals.named[JobStatus::Queued as usize] > 0 || self.shares.by_queue.contains_key(&None)
    }

    fn queue_of(&self, number: JobNumber) -> Option<&ServiceName> {
        self.options_of(number)?.named_queue()
    }

    /// Extends the reason why a job is waiting with the effects of its user's and its queue's share.
    pub fn explain_share(&self, number: JobNumber, codes: CauseCodes, mut reason: String) -> (CauseCodes, String) {
        let queue = self.queue_of(number);
        let name = queue.map_or(DEFAULT_QUEUE, ServiceName::as_str);
        let Share { weight, limit } = self.share(queue);
        let own = self.count_in(queue, JobStatus::Running);
        let all = self.running();
        if codes.cause() == Cause::Busy {
            reason.extend(self.explain_user_share(number));
        }
        match limit {
            Some(limit) if own >= limit => {
                let cause = if limit == 0 { Cause::Other } else { Cause::Busy };
                (cause.into(), format!("waits: its queue `{name}` is at its limit of {limit} running jobs"))
            }
            _ if self.uses_named_queues() => {
                (codes, format!("{reason}; its queue `{name}` has weight {weight} and {own} of the {all} running jobs"))
            }
            _ => (codes, reason),
        }
    }

    /// Lists one page of queues, with their shares and job counts.
    pub fn queues(&self, query: &NamesQuery) -> QueuesAnswer {
        self.queues_where(query, |_, _| true)
    }

    /// A page of the queues that `wanted` accepts. It is given each queue's name, and whether the queue is the default
    /// or has a share.
    pub fn queues_where(&self, query: &NamesQuery, wanted: impl Fn(&ServiceName, bool) -> bool) -> QueuesAnswer {
        let is_configured =
            |name: &ServiceName| named(name).is_none() || self.shares.by_queue.contains_key(&named(name).cloned());
        let default = ServiceName::new(DEFAULT_QUEUE);
        let names = self.table.subtotals.queues.keys().chain(self.shares.by_queue.keys().flatten()).chain(&default);
        let names: SortedSet<_> =
            names.filter(|name| matches_query(query, name) && wanted(name, is_configured(name))).collect();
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
