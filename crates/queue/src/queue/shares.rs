//! Accounting for fair share: the weights and limits of named queues, the limits of batches, and how much each queue and
//! user is running. The scheduler decides whose turn it is.
//!
//! A queue is identified by an optional name, where `None` means the default queue.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch_control::{StoredControls, Throttle};
use mutirao_wire::time::Time;
use mutirao_wire::{
    BatchName, DEFAULT_QUEUE, JOBS_PAGE, JobStatus, NamesQuery, QueueName, QueueView, QueuesAnswer, ServiceName, Share,
};

use super::holds::HeldJobs;
use super::job::{Job, JobState};
use super::job_classes::{JobClassId, JobClasses};
use super::ready_queues::ReadyQueues;
use super::state_machine::Queue;
use super::subtotals::{counts_by, matches_query};
use super::table::JobTable;

/// The queues with a configured weight or limit.
pub(super) type ShareSettings = BTreeMap<Option<QueueName>, Share>;

/// The batches for which their users have set something.
pub(super) type BatchControls = BTreeMap<BatchName, StoredControls>;

fn named(name: &ServiceName) -> Option<&ServiceName> {
    Some(name).filter(|name| name.as_str() != DEFAULT_QUEUE)
}

/// Each user's current usage on local and borrowed workers: the slot count, and the running jobs per queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct UserUsage(BTreeMap<String, (u64, BTreeMap<String, u64>)>);

impl UserUsage {
    /// Adds a running job (`step` 1) or subtracts it (-1).
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        let user = job.owner().unwrap_or_default();
        let queue = job.options().and_then(|options| options.named_queue()).map_or("", QueueName::as_str);
        let taken = job.options().map_or(1, |options| options.needs.slots());
        let (slots, queues) = self.0.entry(user.to_owned()).or_default();
        *slots = slots.saturating_add_signed(step * i64::from(taken));
        let jobs = queues.entry(queue.to_owned()).or_default();
        *jobs = jobs.saturating_add_signed(step);
        if *slots == 0 {
            self.0.remove(user);
        } else if *jobs == 0 {
            queues.remove(queue);
        }
    }
}

impl Queue {
    /// Replaces all weights and limits.
    pub fn set_shares(&mut self, shares: impl Iterator<Item = (ServiceName, Share)>) {
        self.shares = shares.map(|(name, share)| (named(&name).cloned(), share)).collect();
    }

    /// Enables fair sharing between users, as on the master of a lab.
    pub fn enable_user_shares(&mut self) {
        let mut usage = UserUsage::default();
        self.table.iter_after(None, Some(JobStatus::Running)).for_each(|(_, job)| usage.count(job, 1));
        self.table.subtotals.user_usage = Some(usage);
    }

    #[inline]
    pub fn shares(&self) -> QueueShares<'_> {
        QueueShares {
            settings: &self.shares,
            controls: &self.controls,
            holds: &self.holds,
            table: &self.table,
            classes: &self.classes,
            ready_queues: &self.ready_queues,
        }
    }
}

/// A read-only view of the shares of queues and users.
#[derive(Clone, Copy, Debug)]
pub struct QueueShares<'a> {
    settings: &'a ShareSettings,
    controls: &'a BatchControls,
    holds: &'a HeldJobs,
    table: &'a JobTable,
    classes: &'a JobClasses,
    ready_queues: &'a ReadyQueues,
}

impl<'a> QueueShares<'a> {
    /// Whether usage is counted per user, as on the master of a lab.
    #[inline]
    pub fn counts_users(self) -> bool {
        self.table.subtotals.user_usage.is_some()
    }

    /// The slots that all users have together.
    pub fn slots_in_use(self) -> u64 {
        self.table.subtotals.user_usage.iter().flat_map(|usage| usage.0.values()).map(|(slots, _)| slots).sum()
    }

    /// The number of named queues that have jobs.
    pub fn queue_count(self) -> usize {
        self.table.subtotals.queues.len()
    }

    pub fn has_jobs(self, queue: &QueueName) -> bool {
        self.table.subtotals.queues.contains_key(queue)
    }

    pub fn share(self, queue: Option<&QueueName>) -> Share {
        self.settings.get(&queue.cloned()).copied().unwrap_or_default()
    }

    pub fn count_in(self, queue: Option<&QueueName>, status: JobStatus) -> u64 {
        match queue {
            Some(name) => self.table.subtotals.queues.get(name).map_or(0, |row| row.jobs[status as usize]),
            None => self.table.total(status).jobs - self.table.subtotals.named[status as usize],
        }
    }

    fn is_at_limit(self, queue: Option<&QueueName>) -> bool {
        self.share(queue).limit.is_some_and(|limit| self.count_in(queue, JobStatus::Running) >= limit)
    }

    /// How many more jobs may start before a queue reaches its concurrency limit.
    pub fn capacity_in(self, queue: Option<&QueueName>) -> u64 {
        let running = || self.count_in(queue, JobStatus::Running);
        self.share(queue).limit.map_or(u64::MAX, |limit| limit.saturating_sub(running()))
    }

    /// The pause or the limit that a batch's user has set.
    pub fn throttle(self, batch: &BatchName) -> Throttle {
        self.controls.get(batch).map(|controls| controls.throttle).unwrap_or_default()
    }

    /// How many more jobs of a batch may start. Jobs that workers may still be running after a restart count too.
    pub fn capacity_of_batch(self, batch: Option<&BatchName>) -> u64 {
        let Some(limit) = batch.and_then(|batch| self.throttle(batch).limit()) else { return u64::MAX };
        let held = self.holds.on_workers().filter(|number| self.table.get(*number).and_then(Job::batch) == batch);
        limit.saturating_sub(batch.map_or(0, |batch| self.running_of_batch(batch)) + held.count() as u64)
    }

    pub fn running_of_batch(self, batch: &BatchName) -> u64 {
        self.table.subtotals.batches.get(batch).map_or(0, |row| row.jobs[JobStatus::Running as usize])
    }

    /// How many more jobs of a class may start within the limits of both its queue and its batch.
    pub fn capacity_for(self, class: JobClassId) -> u64 {
        self.capacity_in(self.classes.queue(class)).min(self.capacity_of_batch(self.classes.batch(class)))
    }

    /// Whether a waiting job might be subject to its batch's limit.
    #[inline]
    pub fn has_batch_limits(self) -> bool {
        !self.controls.is_empty() && self.table.subtotals.queued_in_batches > 0
    }

    /// The number of QUEUED jobs whose queue or batch is at its limit, so that more workers would not help.
    pub fn blocked_by_limits(self) -> u64 {
        if self.has_batch_limits() {
            let full = self.ready_queues.heads().filter(|(class, _)| self.capacity_for(*class) == 0);
            return full.filter_map(|(class, _)| self.ready_queues.backlog(class)).map(|(count, _)| count).sum();
        }
        let full = self.settings.keys().map(Option::as_ref).filter(|queue| self.is_at_limit(*queue));
        full.map(|queue| self.count_in(queue, JobStatus::Queued)).sum()
    }

    /// Whether any job is waiting in a named queue, or the default queue has a configured weight or limit.
    #[inline]
    pub fn uses_named_queues(self) -> bool {
        self.table.subtotals.named[JobStatus::Queued as usize] > 0 || self.settings.contains_key(&None)
    }

    /// A page of the queues that `wanted` accepts. The predicate gets each queue's name, and whether the queue is the
    /// default or has a configured weight or limit.
    pub fn list(self, query: &NamesQuery, wanted: impl Fn(&ServiceName, bool) -> bool) -> QueuesAnswer {
        let is_configured =
            |name: &ServiceName| named(name).is_none() || self.settings.contains_key(&named(name).cloned());
        let default = ServiceName::new(DEFAULT_QUEUE);
        let names = self.table.subtotals.queues.keys().chain(self.settings.keys().flatten()).chain(&default);
        let names: BTreeSet<_> =
            names.filter(|name| matches_query(query, name) && wanted(name, is_configured(name))).collect();
        let shown_in_default =
            |status: JobStatus| self.table.shown[status as usize] - self.table.subtotals.named_shown[status as usize];
        let queues = names.iter().take(JOBS_PAGE).map(|name| QueueView {
            name: (*name).clone(),
            share: self.share(named(name)),
            counts: match self.table.subtotals.queues.get(*name) {
                Some(row) => row.listed(),
                None if named(name).is_none() => counts_by(shown_in_default),
                None => counts_by(|_| 0),
            },
        });
        QueuesAnswer { queues: queues.collect(), more: names.len() > JOBS_PAGE }
    }

    /// The user and the queue to which the jobs of a class are charged.
    pub fn key(self, class: JobClassId) -> (&'a str, Option<&'a QueueName>) {
        (if self.counts_users() { self.classes.owner(class) } else { "" }, self.classes.queue(class))
    }

    /// The slots that a user has on local and borrowed workers.
    pub fn slots_of(self, user: &str) -> u64 {
        self.table.subtotals.user_usage.as_ref().and_then(|all| all.0.get(user)).map_or(0, |(slots, _)| *slots)
    }

    /// The number of a user's running jobs in a queue.
    pub fn running_in(self, user: &str, queue: Option<&QueueName>) -> u64 {
        let Some(usage) = &self.table.subtotals.user_usage else { return self.count_in(queue, JobStatus::Running) };
        usage.0.get(user).and_then(|(_, queues)| queues.get(queue.map_or("", QueueName::as_str))).copied().unwrap_or(0)
    }

    /// For each job class with jobs that wait only for a free slot: the class, how many of its jobs could start within
    /// their limits, and when the oldest started waiting.
    pub fn startable(self) -> impl Iterator<Item = (JobClassId, u64, Time)> {
        self.ready_queues.heads().filter_map(move |(class, _)| {
            let (count, since) = self.ready_queues.backlog(class)?;
            let count = count.min(self.capacity_for(class));
            (count > 0).then_some((class, count, since.time()))
        })
    }

    /// Whether a job could start as soon as a worker is available.
    pub fn may_start(self, number: JobNumber) -> bool {
        let job = self.table.get(number);
        job.is_some_and(|job| job.state == JobState::Queued && self.capacity_for(job.class) > 0)
    }

    /// The services whose waiting jobs may run on a borrowed worker, with their job counts. Jobs with needs count only
    /// if `fits` accepts their class.
    pub fn waiting_services(self, fits: impl Fn(JobClassId) -> bool) -> Vec<(ServiceName, u64)> {
        self.ready_queues.waiting_services(|class| {
            let may_run_remotely = self.capacity_for(class) > 0 && !self.classes.is_local(class);
            may_run_remotely && (self.classes.needs(class).is_plain() || fits(class))
        })
    }
}
