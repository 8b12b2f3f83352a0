//! Detects *outdated* jobs, which did not run with their dependencies' current outputs, so that an update can rerun
//! them.
//!
//! Each time a batch job with `AFTER` starts, it stores `AFTER_SEEN`: the id of a [`OutputVersion`] and the two digests
//! of [`OutputVersion::visible_digests`], separated by `-`. Release 0.3.0 stored only the id. If the outputs change
//! before the job has fetched them, it may get either version, so it is given a unique version id.

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::digest;
use mutirao_wire::files::ATTACHED_FIELD;
use mutirao_wire::time::Time;
use mutirao_wire::{After, JobId, ServiceName};

use super::BatchEditor;
use super::dependencies::{DependencyCondition, gate_key};
use super::output_digests::OutputVersion;
use crate::queue::job::{Job, JobState};
use crate::queue::signed_time::SignedTime;

/// A new value for a job's `AFTER_SEEN`, which records the version of its dependencies' outputs that it ran with. The
/// queue must store it.
pub(crate) struct VersionStamp {
    pub(crate) number: JobNumber,
    pub(crate) seen: Option<ServiceName>,
}

impl Job {
    fn seen_digest(&self, part: usize) -> Option<u64> {
        u64::from_str_radix(self.after()?.seen.as_ref()?.as_str().split('-').nth(part)?, 16).ok()
    }

    /// The id of the [`OutputVersion`] that the job ran with.
    pub(super) fn version(&self) -> Option<u64> {
        self.seen_digest(0)
    }

    /// Whether the worker reported that the job opened no file in its `after` directory.
    fn left_after_dir_unread(&self) -> bool {
        let JobState::Ended(end) = &self.state else { return false };
        let is_resumed = self.has_checkpoint() && self.attempt > 1;
        !is_resumed && end.result.as_ref().is_some_and(|result| result.value()[ATTACHED_FIELD]["AFTER_UNREAD"] == true)
    }
}

impl BatchEditor<'_> {
    /// Decides which version of its dependencies' outputs a starting job will receive.
    #[inline]
    pub(crate) fn on_start(&mut self, number: JobNumber) -> Option<VersionStamp> {
        if !self.gates.is_in_use() {
            return None;
        }
        let job = self.table.get(number).filter(|job| job.batch().is_some())?;
        self.gates.inputs_fetched.remove(&number);
        if job.has_checkpoint() && job.version().is_some() && self.has_current_outputs(number) == Some(false) {
            // The job resumes from a checkpoint that may have been computed from older outputs of its dependencies, so
            // record its version as unknown.
            return self.unknown_stamp(number);
        }
        Some(self.current_stamp(number))
    }

    /// Handles a worker's request for a job's inputs. If the outputs of the job's dependencies have changed since it
    /// started, returns a stamp that records its version of them as unknown.
    pub(crate) fn on_inputs_requested(&mut self, job: &JobId) -> Option<VersionStamp> {
        let number = self.ids.number_of(job)?;
        let seen = self.table.get(number)?.version()?;
        if self.version_for(number).is_none_or(|version| version.id != seen) {
            return self.unknown_stamp(number);
        }
        self.gates.inputs_fetched.insert(number);
        None
    }

    /// Handles a change to a job's dependencies. Unless the job has already fetched its inputs, returns a stamp that
    /// records its version of them as unknown.
    pub(crate) fn on_inputs_changed(&self, number: JobNumber) -> Option<VersionStamp> {
        if self.gates.inputs_fetched.contains(&number) { None } else { self.unknown_stamp(number) }
    }

    /// The `AFTER_SEEN` to store for a job that may have received either of two versions of its inputs. `None` if it
    /// has recorded no version.
    fn unknown_stamp(&self, number: JobNumber) -> Option<VersionStamp> {
        self.table.get(number)?.version()?;
        let seen = ServiceName::new(format!("{:016x}", digest([self.ids.id(number).as_str()])));
        Some(VersionStamp { number, seen })
    }

    pub(super) fn current_stamp(&mut self, number: JobNumber) -> VersionStamp {
        let seen = self.version_for(number).and_then(|version| {
            let [visible, top_level] = self.visible_digests(number, &version)?;
            ServiceName::new(format!("{:016x}-{visible:x}-{top_level:x}", version.id))
        });
        VersionStamp { number, seen }
    }

    /// Whether a job ran with its dependencies' current outputs. True if it has no dependencies or has not started;
    /// `None` while they are unfinished.
    pub(super) fn has_current_outputs(&mut self, number: JobNumber) -> Option<bool> {
        Some(self.has_same_outputs(number)? || self.changed_use(number) == Some(None))
    }

    /// Like [`BatchEditor::has_current_outputs`], but every output that the job could see counts as used.
    pub(super) fn has_same_outputs(&mut self, number: JobNumber) -> Option<bool> {
        let Some(job) = self.table.get(number).filter(|job| job.attempt > 0 && job.after().is_some()) else {
            return Some(true);
        };
        let Some(seen) = job.version() else { return Some(false) };
        let version = self.version_for(number)?;
        if version.id == seen {
            return Some(true);
        }
        let [visible, top_level] = self.visible_digests(number, &version)?;
        let job = self.table.get(number)?;
        Some(
            job.seen_digest(1) == Some(visible) || job.seen_digest(2) == Some(top_level) && job.left_after_dir_unread(),
        )
    }

    /// The current version id of the outputs of a job's dependencies, and whether the job ran with that version. `None`
    /// unless the dependencies are done.
    pub fn compare_outputs(&mut self, job: &JobId, now: Time) -> Option<(u64, bool)> {
        let number = self.ids.number_of(job)?;
        let id = self.version_for(number)?.id;
        let job = self.table.get(number)?;
        let (None, Some((started, _))) = (job.version(), job.last_run(SignedTime::at(now))) else {
            return Some((id, self.has_current_outputs(number)?));
        };
        // A job outside a batch stores no version, so check that its dependencies ended before it started. The margin
        // of 20 ms covers the rounding of stored times.
        let after = job.after()?;
        let members = Vec::from_iter(after.awaited().flat_map(|name| self.reader().dependency_jobs(name)));
        let are_older = members.iter().all(|(_, member)| member.since.since(started).as_millis() < 20);
        Some((id, are_older && members.len() as u64 >= after.jobs))
    }

    /// The digests of the outputs in `version` that a job can see. The last result is cached, because thousands of jobs
    /// may select the same thousands of files.
    fn visible_digests(&mut self, number: JobNumber, version: &OutputVersion) -> Option<[u64; 2]> {
        let After { names, take, .. } = self.table.get(number)?.after()?;
        let cache_key = (version.id ^ digest(take)).wrapping_add(names.len() as u64);
        let last = &mut self.records.digest_cache;
        last.take_if(|(cached_key, _)| *cached_key != cache_key);
        Some(last.get_or_insert_with(|| (cache_key, version.visible_digests(take, names.len()))).1)
    }

    /// The version of the outputs that a job would receive now. `None` unless it has dependencies and they are done.
    pub(super) fn version_for(&mut self, number: JobNumber) -> Option<OutputVersion> {
        self.finished_version(&gate_key(self.table.get(number)?.after()?))
    }

    pub(super) fn finished_version(&mut self, key: &[DependencyCondition]) -> Option<OutputVersion> {
        self.reader().dependency_progress(key).is_done().then(|| self.version_of(key))
    }
}
