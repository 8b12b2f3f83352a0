//! What a node shows to one user among several, and how much of its tables that user has.
//!
//! The core knows no tokens. The caller names the owner of jobs, and says which keys and names are its own.

use mutirao_wire::shared::{KeyPage, Keys};
use mutirao_wire::time::Time;
use mutirao_wire::{
    BatchName, JobOptions, JobRef, JobsAnswer, JobsQuery, LeasesAnswer, NamesQuery, QueuesAnswer, ServiceName, Submit,
};

use super::{CoreView, records, values};

impl<'a> CoreView<'a> {
    /// Who has submitted a job. `None` if the job or its owner is unknown.
    pub fn owner_of(self, job: &JobRef) -> Option<&'a str> {
        let queue = &self.node().queue;
        queue.options_of(queue.find(job)?)?.owner.as_deref()
    }

    /// Whose a stored batch is, as far as this master knows.
    pub fn owners_of_batch(self, name: &BatchName) -> Vec<String> {
        self.node().queue.owners_of(name)
    }

    /// The full names of the other batches that their owners call the same as this one.
    pub fn namesakes_of(self, name: &BatchName) -> Vec<BatchName> {
        self.node().queue.namesakes_of(name)
    }

    /// The other person whose job has the key of this one, unless it is known to be the same work.
    pub fn rival_for_key(self, job: &mutirao_wire::SubmitWith) -> Option<String> {
        self.node().queue.rival_for_key(&job.submit, &job.options).map(str::to_owned)
    }

    /// The answer to `JOBS`, as if there were only the jobs of this user.
    pub fn jobs_of(self, user: &str, query: &JobsQuery, now: Time) -> JobsAnswer {
        let node = self.node();
        let (counts, bytes) = node.queue.counts_of(user);
        let answer = records::listing(&node.waits(), &self.config().queue, Some(user), query, now);
        JobsAnswer { counts, bytes, oldest: None, ..answer }
    }

    /// A page of the queues that are `wanted`. That gets the name, and whether the queue is the default or has a share.
    pub fn queues_where(self, query: &NamesQuery, wanted: impl Fn(&ServiceName, bool) -> bool) -> QueuesAnswer {
        self.node().queue.queues_where(query, wanted)
    }

    /// A page of the own keys. It is empty on a node without shared values.
    pub fn own_keys(self, query: &Keys, is_own: &dyn Fn(&str) -> bool, now: Time) -> KeyPage {
        let none = || KeyPage { keys: Vec::new(), more: false };
        self.values().map_or_else(none, |table| values::page(table, query, is_own, now))
    }

    /// A page of the own leases, from this node's copy of the ledger. `None` if it takes no part in agreement.
    pub fn own_leases(self, after: Option<&str>, is_own: &dyn Fn(&str) -> bool) -> Option<LeasesAnswer> {
        Some(self.node().group.as_ref()?.local_leases(after, is_own))
    }

    /// The options of a job, if it has any.
    pub fn options_of(self, job: &JobRef) -> Option<&'a JobOptions> {
        let queue = &self.node().queue;
        queue.options_of(queue.find(job)?)
    }

    /// Whether the open jobs of this user take as much room as is still free for this new job.
    pub fn has_enough_jobs(self, user: &str, submit: &Submit, options: &JobOptions) -> bool {
        self.node().queue.is_share_used(user, submit, options)
    }

    /// Whether a value with this key and size would add to own values that take as much room as is still free.
    pub fn has_enough_values(self, key: &str, size: usize, is_own: impl Fn(&str) -> bool) -> bool {
        self.node().values.as_ref().is_some_and(|values| values.is_share_used(key, size, is_own))
    }

    /// The same for a lease with this name.
    pub fn has_enough_leases(self, name: &str, is_own: impl Fn(&str) -> bool) -> bool {
        self.node().group.as_ref().is_some_and(|group| group.is_share_used(name, is_own))
    }
}
