//! Saves and merges the files of a [`Transaction`]'s finished jobs.
//!
//! *Named* outputs are the paths of `--output`. A *merge* applies all of a job's changes to the user's directory. Both
//! are *pending* until they are saved. If the job fails, or its run is detached or stopped, a
//! [later command](super::later) finds them in the client's records.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use mutirao_os::locked;
use mutirao_wire::JobId;

use super::Transaction;
use crate::engine::results::CollectedJob;
use crate::engine::saving::{JobDescription, save_entry, save_folder, save_named};
use crate::files::edits::EditTracker;
use crate::files::merge::JobToMerge;
use crate::files::outputs::JobOutputs;
use crate::files::saved::SavedOutputs;
use crate::outside::ResultCheck;

impl Transaction {
    /// Whether the user has given a destination for files of this job.
    pub fn wants(&self, job: &CollectedJob<'_, JobDescription>) -> bool {
        self.folder_dir_of(job.id).is_some() || self.merges() || !job.info.outputs.is_empty() || self.has_agreed(job.id)
    }

    /// Leaves the changes of a job whose result `check` has refused to a later command, or else adds the outputs that the
    /// user has agreed to.
    pub fn follow(&self, check: &ResultCheck, job: &JobId, is_ok: bool) {
        let agreed = check.take_agreed(job);
        if !is_ok && check.is_withheld(job) {
            locked(&self.withheld).insert(job.clone());
        } else if !agreed.is_empty() {
            locked(&self.agreed).insert(job.clone(), agreed);
        }
    }

    /// Whether [`Transaction::follow`] has added outputs that are not saved yet.
    pub fn has_agreed(&self, job: &JobId) -> bool {
        locked(&self.agreed).contains_key(job)
    }

    /// The directory in which this job gets a folder.
    fn folder_dir_of(&self, job: &JobId) -> Option<&Path> {
        self.folders_in().or_else(|| self.pending_of(job)?.folder_in.as_deref())
    }

    /// Saves the files of a job of a batch at all their destinations. Returns false if the job has failed or cannot be
    /// merged. An error means that some files are missing.
    pub fn apply(&self, job: &CollectedJob<'_, JobDescription>, outputs: &JobOutputs) -> io::Result<bool> {
        let named = &job.info.outputs;
        if !job.status.is_ok() {
            self.saved.postpone(job.id, named);
        }
        let saved = &self.saved.for_job(job.id);
        let is_applied = if self.is_skipped(job.id) || (named.is_empty() && !self.merges() && !self.has_agreed(job.id))
        {
            Ok(true)
        } else {
            let ended = JobToMerge { id: job.id, is_ok: job.status.is_ok(), line: &job.info.text, outputs };
            self.apply_with(&ended, named, saved, || save_named(outputs, named, saved))
        };
        let in_folder = self.folder_dir_of(job.id).map_or(Ok(()), |dir| save_folder(job, outputs, dir, saved));
        is_applied.and_then(|is_applied| in_folder.map(|()| is_applied))
    }

    /// Merges a job's changes, saves its `named` outputs with `save_named`, and records its edits. `saved` must be
    /// [that job's](SavedOutputs::for_job). Returns false if the job has failed or cannot be merged.
    pub(super) fn apply_with(
        &self,
        job: &JobToMerge<'_>,
        named: &[PathBuf],
        saved: &SavedOutputs,
        save_named: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<bool> {
        let merge = match self.pending {
            Some(_) => self.pending_of(job.id).and_then(|pending| pending.merge.as_ref()),
            None => self.merges.first(),
        };
        if locked(&self.withheld).contains(job.id) {
            merge.inspect(|merge| merge.postpone(job.id));
            return Ok(false);
        }
        let agreed = locked(&self.agreed).remove(job.id).unwrap_or_default();
        let save_agreed =
            |()| agreed.iter().try_for_each(|kept| save_entry(job.outputs, &kept.name, &kept.path, saved));
        let save = || {
            EditTracker::record(self.edits.iter().map(Arc::as_ref), job, saved, || {
                // The named outputs of a failed job must not replace good files.
                let edited = merge.map_or(Ok(job.is_ok.then(Vec::new)), |merge| merge.apply(job, saved))?;
                edited.map(|edited| save_named().and_then(save_agreed).map(|()| edited)).transpose()
            })
        };
        // The job stays pending until its edits are recorded, because a later command would otherwise roll them back.
        let is_applied = saved.saving(job.id, if job.is_ok { named } else { &[] }, || Ok(save()?.is_some()))?;
        if let (Some(merge), true) = (merge, is_applied) {
            merge.settle(job.id);
        }
        Ok(is_applied)
    }

    /// A warning if there are more folders than this number of jobs, which `DIR/*/stdout` would mix with their results.
    pub fn other_folders_warning(&self, jobs: usize) -> Option<String> {
        let dir = self.folders_in()?;
        let folders = fs::read_dir(dir).ok()?.flatten().filter(|it| it.path().join("exit").exists());
        let visible = folders.filter(|it| !it.file_name().as_encoded_bytes().starts_with(b"."));
        let others = visible.count().checked_sub(jobs).filter(|others| *others > 0)?;
        let dir = dir.display();
        Some(format!("{dir} also has the folders of {others} other jobs, which are not part of these results"))
    }
}
