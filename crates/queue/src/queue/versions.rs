//! Tells whether the results of a batch come from one version of its predecessors, and whether that is the present one.
//!
//! A batch is *mixed* if OK jobs with the same predecessors have different versions. A job that would get the same from the
//! present version is then moved to that one, so a change that it cannot see mixes nothing. The versions are stored with the
//! jobs, so a batch stays mixed when its predecessors are gone.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, JobStatus};

use super::after::{Key, key_of};
use super::job::Job;
use super::passed_on::Version;
use super::state_machine::Queue;

/// How many OK jobs of a batch have each version of their predecessors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Versions {
    counts: SortedMap<Key, SortedMap<u64, u64>>,
    /// The predecessors of which there are several.
    mixed: SortedSet<Key>,
}

impl Versions {
    /// Adds a job (`step` 1) or subtracts it (-1).
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        let (Some(JobStatus::Ok), Some(version), Some(after)) = (job.status(), job.version(), job.after()) else {
            return;
        };
        let key = key_of(after);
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

/// What was last found out about the jobs of a batch that have earlier versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Review {
    /// It holds while these stay the same: the present version, an earlier one, its jobs, and whether there are others.
    basis: Vec<(u64, u64, u64, bool)>,
    is_outdated: bool,
    /// The versions that updates have replaced, by their ids. They tell which file has changed.
    replaced: SortedMap<u64, Version>,
}

impl Queue {
    fn versions(&self, name: &BatchName) -> Option<&Versions> {
        self.table.subtotals.batches.get(name).map(|row| &row.versions)
    }

    pub(super) fn is_mixed(&self, name: &BatchName) -> bool {
        self.versions(name).is_some_and(|versions| !versions.mixed.is_empty())
    }

    /// The OK jobs of a batch whose versions are known.
    pub(super) fn versioned_jobs(&self, name: &BatchName) -> Vec<JobNumber> {
        let jobs = self.jobs_of(name, None).filter(|(_, job)| job.status() == Some(JobStatus::Ok));
        jobs.filter(|(_, job)| job.version().is_some()).map(|(number, _)| number).collect()
    }

    /// Moves the jobs of a mixed batch to the present version where that is right. Returns whether any job is outdated.
    pub(super) fn review_versions(&mut self, name: &BatchName, now: Time) -> bool {
        let Versions { counts, mixed } = self.versions(name).cloned().unwrap_or_default();
        let mut basis = Vec::new();
        for (key, versions) in &counts {
            let Some(present) = self.finished_version(key) else { continue };
            let earlier = versions.iter().filter(|(id, _)| **id != present.id);
            basis.extend(earlier.map(|(id, jobs)| (present.id, *id, *jobs, versions.len() > 1)));
        }
        let Some(batch) = self.batches.all.get_mut(name) else { return false };
        batch.review.replaced.retain(|id, _| counts.values().any(|versions| versions.contains_key(id)));
        if batch.review.basis == basis {
            return batch.review.is_outdated;
        }
        batch.review.basis = basis;
        let mut is_outdated = false;
        for number in self.versioned_jobs(name) {
            let is_mixed =
                self.table.get(number).and_then(Job::after).is_some_and(|after| mixed.contains(&key_of(after)));
            match self.has_current_outputs(number) {
                Some(true) if is_mixed => self.see_current_outputs(number, now),
                Some(false) => is_outdated = true,
                _ => {}
            }
        }
        self.batches.all.entry(name.clone()).and_modify(|batch| batch.review.is_outdated = is_outdated);
        self.after.review(name);
        is_outdated
    }

    /// Whether a batch, or one further up in its pipeline, has outdated jobs.
    pub(super) fn is_pipeline_outdated(&mut self, name: &BatchName, now: Time) -> bool {
        let mut visited = SortedSet::from([name.clone()]);
        let mut next = vec![name.clone()];
        while let Some(name) = next.pop() {
            if self.review_versions(&name, now) {
                return true;
            }
            let keys = self.versions(&name).into_iter().flat_map(|versions| versions.counts.keys());
            let names = keys.flat_map(|key| key.iter()).map(|(name, _)| name.clone());
            next.extend(names.filter(|name| visited.insert(name.clone())));
        }
        false
    }

    /// Lets the successors of a batch remember its outputs, because an update of it begins.
    pub(super) fn remember_version(&mut self, updated: &BatchName) {
        let mut successors = Vec::new();
        for (name, row) in &self.table.subtotals.batches {
            let counts = row.versions.counts.iter().filter(|(key, _)| key.iter().any(|(name, _)| name == updated));
            successors.extend(counts.map(|(key, versions)| (name.clone(), key.clone(), versions.clone())));
        }
        for (name, key, versions) in successors {
            let version = self.version_of(&key);
            if versions.contains_key(&version.id) {
                self.batches.all.entry(name).and_modify(|batch| _ = batch.review.replaced.insert(version.id, version));
            }
        }
    }

    /// A file that has changed for a job, if its version is remembered.
    pub(super) fn changed_file(&mut self, number: JobNumber) -> Option<String> {
        let present = self.version_for(number)?;
        let job = self.table.get(number)?;
        let earlier = self.batches.all.get(job.batch()?)?.review.replaced.get(&job.version()?)?;
        present.changed_file(earlier, &job.after()?.take)
    }
}
