//! Keeps a job's outputs older than the edits that it has not seen, so that `make` knows that they are outdated. In a
//! terminal, the job would have run before those edits.

use std::path::Path;
use std::time::SystemTime;

use mutirao_files::project::{is_cache, is_in_git};
use mutirao_files::{TreeNode, TreePath};
use mutirao_os::{FileStamp, nanoseconds_of};

use super::OutputMerge;
use super::plan::MergePlan;
use crate::user_files::{FileVersion, locked};

/// Some versions of `make` compare whole seconds.
const MARGIN_NANOSECONDS: i64 = 1_000_000_000;

/// How far the clock of a file server may be ahead.
const MAX_SKEW_NANOSECONDS: i64 = 600 * MARGIN_NANOSECONDS;

/// The sent files that were modified later. Times are in Unix nanoseconds.
#[derive(Default)]
pub(super) struct LaterEdits {
    /// When the search for them began. Jobs whose outputs are older need no new one.
    searched_at: i64,
    /// Each file, with the latest time that an output may have.
    files: Vec<(TreePath, i64)>,
}

impl OutputMerge {
    /// Lowers the modification times in a job's plan to before the first edit of a file that it was sent.
    pub(super) fn backdate(&self, job: &str, plan: &mut MergePlan) {
        let files = plan.writes.iter_mut().filter_map(|write| match &mut write.node {
            TreeNode::File(file) => file.modified.as_mut(),
            _ => None,
        });
        let times = Vec::from_iter(files);
        let edits = &mut *locked(&self.edits);
        if times.iter().any(|time| **time > edits.searched_at) {
            let sent = locked(&self.log).sent_times.clone();
            edits.searched_at = nanoseconds_of(SystemTime::now());
            let with_limit =
                |(name, sent): (TreePath, i64)| limit_of(&name.to_path().ok()?, sent).map(|limit| (name, limit));
            edits.files = sent.into_iter().filter_map(with_limit).collect();
        }
        let log = locked(&self.log);
        let is_unseen = |name: &TreePath| {
            let has_seen = |sent: FileVersion| name.to_path().is_ok_and(|path| FileVersion::at(&path).matches(sent));
            !log.has_changed(name) && !log.amended(name, job).is_some_and(has_seen)
        };
        if let Some(limit) = edits.files.iter().filter(|(name, _)| is_unseen(name)).map(|(_, limit)| *limit).min() {
            for time in times {
                *time = limit.min(*time);
            }
        }
    }
}

/// The latest time that outputs may have, if this file was modified after `sent`, the time of the newest input.
fn limit_of(path: &Path, sent: i64) -> Option<i64> {
    let modified = FileStamp::at(path).ok()?.modified_nanoseconds();
    // A file that is dated in the future would always count.
    let is_edited = modified > sent
        && modified <= nanoseconds_of(SystemTime::now()) + MAX_SKEW_NANOSECONDS
        && !is_cache(path)
        && !is_in_git(path);
    is_edited.then(|| modified.saturating_sub(MARGIN_NANOSECONDS).max(sent))
}
