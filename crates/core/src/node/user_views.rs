//! Per-user views of a node, and per-user quotas on jobs, shared values and leases.
//!
//! The core knows nothing of tokens. The caller supplies the user's name, and a predicate for the keys and names that
//! belong to that user.

use std::time::Duration;

use mutirao_wire::shared::{KeyPage, Keys};
use mutirao_wire::slots::is_confined;
use mutirao_wire::time::Time;
use mutirao_wire::{
    BatchName, JobOptions, JobRef, JobsAnswer, JobsQuery, LeasesAnswer, NamesQuery, QueuesAnswer, ServiceName,
    ServiceOffer, Submit,
};

use super::{CoreView, records, values};

/// How long after its start a master expects that workers are still reconnecting.
const RECONNECT_TIME: Duration = Duration::from_secs(5);

impl<'a> CoreView<'a> {
    /// If a sandboxed user's job could only wait, because each worker that suits it is another's and has no sandbox,
    /// returns the name of one of them. `None` if Slurm, another master or a neighbour may have a worker for it.
    pub fn worker_that_lacks_sandbox(self, user: &str, submit: &Submit, options: &JobOptions) -> Option<&'a str> {
        let node = self.node();
        let Submit { service, method, .. } = submit;
        if !is_confined(service, method) {
            return None;
        }
        let unable = node.scheduler.matcher(&node.queue, &node.farm).only_without_sandbox(
            user,
            submit,
            &mutirao_wire::Needs::for_job(submit, Some(options)),
        )?;
        let has_sandbox = |offer: &ServiceOffer| offer.name == *service && offer.has(method);
        let is_in_lab = node.registry.masters().iter().any(|master| master.presence.services.iter().any(has_sandbox));
        let has_neighbour = node.slots.as_deref().is_some_and(|slots| slots.has_neighbouring_lender());
        let may_borrow = !options.local && (is_in_lab || has_neighbour && !options.lab_only);
        let may_reconnect = node.own.now < node.own.started + RECONNECT_TIME
            && !node.farm.workers().any(|worker| worker.belongs_to(user));
        let may_allocate = node.waits().announcements().next().is_some();
        if may_borrow || may_reconnect || may_allocate { None } else { Some(unable) }
    }

    /// The user who submitted a job. `None` if the job or its owner is unknown.
    pub fn owner_of(self, job: &JobRef) -> Option<&'a str> {
        self.options_of(job)?.owner.as_deref()
    }

    /// The owners of a stored batch, as far as this master knows.
    pub fn owners_of_batch(self, name: &BatchName) -> Vec<String> {
        self.node().queue.batches().owners_of(name)
    }

    /// The other batches that their owners submitted under the same name as this one. Returns their stored names, which
    /// may have the form `OWNER__NAME`.
    pub fn same_named_batches(self, name: &BatchName) -> Vec<BatchName> {
        self.node().queue.batches().same_named_batches(name)
    }

    /// If another user's job already has this submission's idempotency key, returns that user. `None` if both jobs are
    /// known to do the same work.
    pub fn conflicting_key_owner(self, job: &mutirao_wire::Submission) -> Option<String> {
        self.node().queue.conflicting_key_owner(&job.submit, &job.options).map(str::to_owned)
    }

    /// The answer to `JOBS`, restricted to this user's jobs.
    pub fn user_jobs(self, user: &str, query: &JobsQuery, now: Time) -> JobsAnswer {
        let node = self.node();
        let (counts, bytes) = node.queue.jobs().user_counts(user);
        let answer = records::jobs_answer(&node.waits(), &self.config().queue, Some(user), query, now);
        JobsAnswer { counts, bytes, oldest: None, ..answer }
    }

    /// A page of the queues that `wanted` accepts. The predicate gets each queue's name, and whether the queue is the
    /// default or has a configured weight or limit.
    pub fn queues_where(self, query: &NamesQuery, wanted: impl Fn(&ServiceName, bool) -> bool) -> QueuesAnswer {
        self.node().queue.shares().list(query, wanted)
    }

    /// A page of the user's own keys. It is empty on a node without shared values.
    pub fn own_keys(self, query: &Keys, is_own: &dyn Fn(&str) -> bool, now: Time) -> KeyPage {
        let none = || KeyPage { keys: Vec::new(), more: false };
        self.values().map_or_else(none, |table| values::page(table, query, is_own, now))
    }

    /// A page of the user's own leases, from this node's copy of the ledger. `None` if it takes no part in a consensus
    /// group.
    pub fn own_leases(self, after: Option<&str>, is_own: &dyn Fn(&str) -> bool) -> Option<LeasesAnswer> {
        Some(self.node().group.as_ref()?.local_leases(after, is_own))
    }

    /// The options of a job, if it has any.
    pub fn options_of(self, job: &JobRef) -> Option<&'a JobOptions> {
        let queue = &self.node().queue;
        queue.options_of(queue.find(job)?)
    }

    /// The parameters of a job, by id or key.
    pub fn params_of_ref(self, job: &JobRef) -> Option<mutirao_wire::Json> {
        let queue = &self.node().queue;
        queue.params_of(queue.find(job)?)
    }

    /// Whether this job would exceed the user's quota: their unfinished jobs already use as much capacity as remains
    /// free.
    pub fn is_at_job_quota(self, user: &str, submit: &Submit, options: &JobOptions) -> bool {
        self.node().queue.is_quota_reached(user, submit, options)
    }

    /// Whether this value would exceed the user's quota: their values already use as much space as remains free.
    pub fn is_at_value_quota(self, key: &str, size: usize, is_own: impl Fn(&str) -> bool) -> bool {
        self.node().values.as_ref().is_some_and(|values| values.exceeds_user_share(key, size, is_own))
    }

    /// Whether this lease would exceed the user's quota: their leases already use as much capacity as remains free.
    pub fn is_at_lease_quota(self, name: &str, is_own: impl Fn(&str) -> bool) -> bool {
        self.node().group.as_ref().is_some_and(|group| group.exceeds_user_share(name, is_own))
    }
}
