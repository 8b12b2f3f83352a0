//! Determines whether a batch's results are consistent and up to date: whether all its jobs ran with the same outputs
//! of their dependencies, and whether those outputs are still current.
//!
//! A *version* is one state of the dependencies' outputs, identified by a digest. Each job records the version that it
//! ran with, and a *stamp* is a new value for that record.
//!
//! A batch is *mixed* if successful jobs with the same dependencies ran with different versions. A job whose inputs are
//! the same in the current version is moved to that version, so changes that it cannot see do not make the batch mixed.
//! Versions are persisted with the jobs, so a batch stays mixed after its dependencies are gone.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_state_machine::JobNumber;
use mutirao_wire::{BatchName, JobStatus};

use super::dependencies::{GateKey, gate_key};
use super::outdated::VersionStamp;
use super::output_digests::OutputVersion;
use super::{BatchEditor, BatchReader};
use crate::queue::job::Job;

/// How many successful jobs of a batch ran with each version of their dependencies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct VersionCounts {
    counts: BTreeMap<GateKey, BTreeMap<u64, u64>>,
    /// The dependency lists for which more than one version occurs.
    mixed: BTreeSet<GateKey>,
}

impl VersionCounts {
    /// Adds a job (`step` 1) or subtracts it (-1).
    pub(crate) fn count(&mut self, job: &Job, step: i64) {
        let (Some(JobStatus::Ok), Some(version), Some(after)) = (job.status(), job.version(), job.after()) else {
            return;
        };
        let key = gate_key(after);
        let counts = self.counts.entry(key.clone()).or_default();
        let count = counts.entry(version).or_default();
        *count = count.saturating_add_signed(step);
        if *count == 0 {
            counts.remove(&version);
        }
        match counts.len() {
            0 => _ = self.counts.remove(&key),
            1 => _ = self.mixed.remove(&key),
            _ => _ = self.mixed.insert(key),
        }
    }
}

/// The cached result of checking a batch for outdated jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct VersionReview {
    /// The state for which `is_outdated` was computed; the result is valid while this is unchanged. There is one entry
    /// for each earlier version of the dependencies' outputs that jobs ran with: the current version's id, the earlier
    /// version's id, its job count, and whether jobs ran with other versions too.
    cache_key: Vec<(u64, u64, u64, bool)>,
    is_outdated: bool,
    /// The output versions that updates have replaced, by id. They tell which files have changed.
    pub(super) replaced: BTreeMap<u64, OutputVersion>,
}

impl<'q> BatchReader<'q> {
    fn versions(&self, name: &BatchName) -> Option<&'q VersionCounts> {
        self.table.subtotals.batches.get(name).map(|row| &row.versions)
    }

    pub(super) fn is_mixed(&self, name: &BatchName) -> bool {
        self.versions(name).is_some_and(|versions| !versions.mixed.is_empty())
    }

    /// A batch's successful jobs that have recorded which version of their dependencies' outputs they used.
    pub(super) fn versioned_jobs(&self, name: &BatchName) -> Vec<JobNumber> {
        let jobs = self.jobs_of(name, None).filter(|(_, job)| job.status() == Some(JobStatus::Ok));
        jobs.filter(|(_, job)| job.version().is_some()).map(|(number, _)| number).collect()
    }

    /// The dependencies from whose outputs a batch's results were computed.
    pub(crate) fn input_names(&self, name: &BatchName) -> impl Iterator<Item = BatchName> {
        let keys = self.versions(name).into_iter().flat_map(|versions| versions.counts.keys());
        keys.flat_map(|key| key.iter()).map(|(name, _)| name.clone())
    }
}

impl BatchEditor<'_> {
    /// Checks whether any job of a batch ran with outdated outputs of its dependencies. If the batch's jobs ran with
    /// different versions of those outputs, also returns stamps that record the current version for each job whose own
    /// inputs have not changed.
    pub(crate) fn review_versions(&mut self, name: &BatchName) -> (bool, Vec<VersionStamp>) {
        let VersionCounts { counts, mixed } = self.reader().versions(name).cloned().unwrap_or_default();
        let mut cache_key = Vec::new();
        for (key, versions) in &counts {
            let Some(current) = self.finished_version(key) else { continue };
            let earlier = versions.iter().filter(|(id, _)| **id != current.id);
            cache_key.extend(earlier.map(|(id, jobs)| (current.id, *id, *jobs, versions.len() > 1)));
        }
        let Some(batch) = self.records.all.get_mut(name) else { return (false, Vec::new()) };
        batch.review.replaced.retain(|id, _| counts.values().any(|versions| versions.contains_key(id)));
        if batch.review.cache_key == cache_key {
            return (batch.review.is_outdated, Vec::new());
        }
        batch.review.cache_key = cache_key;
        let mut is_outdated = false;
        let mut stamps = Vec::new();
        let mut unaffected = Vec::new();
        for number in self.reader().versioned_jobs(name) {
            let is_mixed =
                self.table.get(number).and_then(Job::after).is_some_and(|after| mixed.contains(&gate_key(after)));
            match self.has_current_outputs(number) {
                Some(true) if is_mixed => stamps.push(self.current_stamp(number)),
                Some(true) if self.has_same_outputs(number) == Some(false) => unaffected.push(number),
                Some(false) => is_outdated = true,
                _ => {}
            }
        }
        // The replaced version would not survive a restart. Moving only some jobs would make the batch mixed.
        if !is_outdated {
            stamps.extend(unaffected.into_iter().map(|number| self.current_stamp(number)));
        }
        self.records.all.entry(name.clone()).and_modify(|batch| batch.review.is_outdated = is_outdated);
        self.gates.mark_changed(name);
        (is_outdated, stamps)
    }

    /// If a batch's jobs ran with different versions of their dependencies' outputs, returns stamps that clear the
    /// recorded version of the outdated ones. The batch then no longer mixes versions, and the next update reruns those
    /// jobs.
    pub(crate) fn unmix(&mut self, name: &BatchName) -> Vec<VersionStamp> {
        let jobs = if self.reader().is_mixed(name) { self.reader().versioned_jobs(name) } else { Vec::new() };
        let outdated = jobs.into_iter().filter(|number| self.has_current_outputs(*number) != Some(true));
        outdated.map(|number| VersionStamp { number, seen: None }).collect()
    }

    /// Before a batch is updated, saves the current version of its outputs in its dependent batches, so that they can
    /// later report which file changed.
    pub(crate) fn snapshot_version(&mut self, updated: &BatchName) {
        let mut dependents = Vec::new();
        for (name, row) in &self.table.subtotals.batches {
            let counts = row.versions.counts.iter().filter(|(key, _)| key.iter().any(|(name, _)| name == updated));
            dependents.extend(counts.map(|(key, versions)| (name.clone(), key.clone(), versions.clone())));
        }
        for (name, key, versions) in dependents {
            let version = self.version_of(&key);
            if versions.contains_key(&version.id) {
                self.records.all.entry(name).and_modify(|batch| _ = batch.review.replaced.insert(version.id, version));
            }
        }
    }

    /// Finds an input file that has changed since a job ran, if a snapshot of the earlier version exists.
    pub(super) fn changed_file(&mut self, number: JobNumber) -> Option<String> {
        if let Some(used) = self.changed_use(number) {
            return used;
        }
        let current = self.version_for(number)?;
        let job = self.table.get(number)?;
        let earlier = self.records.all.get(job.batch()?)?.review.replaced.get(&job.version()?)?;
        current.changed_file(earlier, &job.after()?.take)
    }
}
