//! Merges a job that got a file from its `--after` jobs instead of the version that was sent.
//!
//! The user may fetch those jobs before, meanwhile, afterwards or never. The job's version is the later one in any case.

use mutirao_files::attached::OutputsSummary;
use mutirao_files::{FileEntry, TreeNode, TreePath};

use super::OutputMerge;
use super::log::MergeLog;
use super::plan::{MergePlan, MergePlanner};
use crate::user_files::{FileVersion, canonical_parent, locked};

impl OutputMerge {
    /// The file that a job reports to have got at this path, if this run has not sent it.
    fn unsent_base(&self, name: &TreePath, job: &str, summary: &OutputsSummary) -> Option<FileEntry> {
        summary.base_of(name).filter(|file| !locked(&self.log).possible_bases(name, job).contains(&file.content))
    }

    /// Keeps the runs that are still to be merged from bringing back the versions that this job has replaced or
    /// `deleted`, and the dependencies from doing so for the jobs to which its changes are forwarded.
    pub(super) fn supersede(&self, job: &str, summary: &OutputsSummary, plan: &MergePlan, deleted: &[TreePath]) {
        let edited = plan.writes.iter().map(|write| &write.name).filter(|name| summary.base_of(name).is_some());
        locked(&self.log).edited.extend(edited.cloned());
        let replaced = plan.writes.iter().filter(|write| write.appends_to.is_none()).map(|write| &write.name);
        for name in replaced.chain(deleted) {
            let Some(file) = self.unsent_base(name, job, summary) else { continue };
            let is_other = |log: &MergeLog| log.run != self.run();
            for other in locked(&self.others).get_or_insert_with(|| MergeLog::all("").filter(is_other).collect()) {
                other.record_superseded(name, file.content);
            }
        }
    }
}

impl MergePlanner<'_> {
    /// The version that the job got from a dependency. The report of a worker is no licence to change a file that was
    /// neither sent nor saved by a job, so such a path has none.
    pub(super) fn base_from_dependency(&self, name: &TreePath) -> Option<FileVersion> {
        let job = self.job.id.as_str();
        let version = FileVersion::of(&TreeNode::File(self.merge.unsent_base(name, job, self.summary)?));
        let is_known = {
            let log = locked(&self.merge.log);
            log.base(name, job) != FileVersion::Absent || log.has_changed(name)
        };
        let path = canonical_parent(&name.to_path().ok()?);
        (is_known || self.saved.has_saved(&path)).then_some(version)
    }
}
