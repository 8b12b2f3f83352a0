//! Determines who owns each batch, from its jobs on this master and from what submitting clients and other masters have
//! published about it.
//!
//! A *mark* is a shared value that says that a batch is still being submitted, or has jobs on some master. A
//! *displaced* job or result is one that an update removed from its batch, but that is kept so that it can be restored.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_conventions::batch_names::{BatchNameResolver, MAX_LISTED_USERS, full_name, short_name};
use mutirao_wire::{BatchName, JobOptions};

use super::BatchReader;
use crate::queue::job::Job;

/// How many jobs of a batch each user has on this master.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct BatchUsers {
    owners: BTreeMap<String, u64>,
    /// The users who have deliberately added jobs to another user's batch.
    contributors: BTreeMap<String, u64>,
    /// The owners of the results that `--update` has removed from the batch but kept for restoring. An empty batch
    /// still belongs to these users, so that nobody else can restore their results.
    former_owners: BTreeMap<String, u64>,
}

fn add(counts: &mut BTreeMap<String, u64>, user: Option<&str>, step: i64) {
    let Some(user) = user else { return };
    let count = counts.entry(user.to_owned()).or_default();
    *count = count.saturating_add_signed(step);
    if *count == 0 {
        counts.remove(user);
    }
}

impl BatchUsers {
    /// Adds a job (`step` 1) or subtracts it (-1).
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        let Some(options) = job.options() else { return };
        let contributor = options.batch_owner.as_ref().and(job.owner());
        add(&mut self.owners, options.owner_of_batch(), step);
        add(&mut self.contributors, contributor, step);
    }

    /// Counts a job that `--update` has removed from the batch but kept (`step` 1), or stops counting it (-1).
    pub(super) fn count_displaced(&mut self, job: &Job, step: i64) {
        add(&mut self.former_owners, job.options().and_then(JobOptions::owner_of_batch), step);
    }

    pub(super) fn contributors(&self) -> Vec<String> {
        self.contributors.keys().take(MAX_LISTED_USERS).cloned().collect()
    }
}

impl BatchReader<'_> {
    /// A batch's owners, based only on its jobs on this master.
    pub fn local_owners(&self, name: &BatchName) -> Vec<String> {
        let owners = self.records.all.get(name).into_iter().flat_map(|batch| batch.users.owners.keys());
        owners.take(MAX_LISTED_USERS).cloned().collect()
    }

    /// The owners of a batch in the whole cluster, sorted.
    pub fn owners_of(&self, name: &BatchName) -> Vec<String> {
        let Some(batch) = self.records.all.get(name) else { return Vec::new() };
        let submitting = batch.gaps.open.iter().filter_map(|mark| mark.owner.as_ref());
        let elsewhere = batch.gaps.elsewhere.iter().flat_map(|part| &part.owners);
        let mut all = BTreeSet::from_iter(batch.users.owners.keys().chain(submitting).chain(elsewhere));
        if all.is_empty() {
            all.extend(batch.users.former_owners.keys());
        }
        all.into_iter().take(MAX_LISTED_USERS).cloned().collect()
    }

    /// The full names of the other batches with the same short name as this one. Scans all batches.
    pub fn same_named_batches(&self, name: &BatchName) -> Vec<BatchName> {
        let short = self.owners_of(name).iter().find_map(|owner| short_name(owner, name)).unwrap_or(name.clone());
        let matching_full_name = |other: &BatchName| {
            full_name(self.owners_of(other).first()?, &short).filter(|full| full == other || *other == short)
        };
        let similar =
            self.records.all.keys().filter(|other| *other != name && other.as_str().ends_with(short.as_str()));
        similar.filter_map(matching_full_name).take(MAX_LISTED_USERS).collect()
    }

    /// Whether one of a job's dependency names now resolves to a different batch, for example one that its owner
    /// created since.
    pub(super) fn has_shadowed_dependency(&self, job: &Job) -> bool {
        let Some((after, user)) = job.after().zip(job.options().and_then(|options| options.owner_of_batch())) else {
            return false;
        };
        let resolver = BatchNameResolver { user, owners: &|name| self.owners_of(name) };
        after.names.iter().any(|name| {
            let typed = after.alias_of(name).unwrap_or(name);
            let meant = resolver.resolve_for_read(typed);
            // The job of an older release, or of a contributor, may have got another user's batch by its short name.
            meant != *name && (typed != name || resolver.owns(&meant) || resolver.full_name_of_other(name).is_none())
        })
    }
}
