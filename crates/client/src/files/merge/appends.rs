//! Finds the files to which a job has only appended. Its part then goes to the end of the user's file, if that too has
//! only grown since it was sent.
//!
//! Only the content shows an append, so the plan has *candidates*, which their downloads confirm or refute. A new or
//! empty file is never one, because anything that overwrites it looks like an append.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use mutirao_files::{Object, TreeNode};

use super::plan::{MergePlan, MergePlanner, PlannedWrite};
use super::report::MergeDifference;
use crate::files::incidental::NamedPaths;
use crate::user_files::databases::database_of;
use crate::user_files::{PartialFile, locked};

/// A longer file is not taken for a number.
const MAX_NUMBER_BYTES: u64 = 64;

/// A write that may be an append.
pub(super) struct AppendCandidate {
    /// The write's index in the plan.
    pub index: usize,
    /// The contents that the job may have started from, the longest first.
    pub bases: Vec<Object>,
    /// The content that was sent. It is shorter than the base if a dependency that is not merged yet has appended too.
    pub sent: Option<Object>,
    /// What is to be reported if it is no append.
    pub otherwise: Option<MergeDifference>,
}

impl MergePlanner<'_> {
    /// The contents to which this write may be an append. Empty if it is none.
    pub(super) fn append_bases(&self, write: &PlannedWrite) -> Vec<Object> {
        let (PlannedWrite { name, base, found, stamp, .. }, TreeNode::File(file)) = (write, &write.node) else {
            return Vec::new();
        };
        let from_dependency = self.base_from_dependency(name);
        let log = locked(&self.merge.log);
        let sent = base.content();
        let base = &from_dependency.unwrap_or(*base);
        let job = self.job.id.as_str();
        let keeps_mode = |sent| self.modes.merged(file, *base, *base, sent) == sent && !self.modes.refuses(file, *base);
        let is_possible = base.mode().is_some_and(keeps_mode)
            && stamp.is_some_and(|stamp| stamp.kind.is_file())
            && self.summary.is_replaced(name, &write.node) != Some(true)
            && !self.named.is_only_overwritten(name)
            && database_of(&write.path).is_none()
            && !(write.is_present() && log.was_written_by(name, job, *found));
        let mut bases = if is_possible { log.possible_bases(name, job) } else { Vec::new() };
        if let (Some(got), true) = (from_dependency.and_then(|version| version.content()), is_possible) {
            // Any other file on disk is from before the dependency rewrote it.
            let is_continued = log.concurrent_change(name, job).is_some()
                || sent.is_some_and(|sent| sent == got || sent.size < got.size);
            bases = Vec::from_iter(is_continued.then_some(got));
        }
        bases.retain(|base| (1..file.content.size).contains(&base.size));
        bases.sort_by_key(|base| std::cmp::Reverse(base.size));
        bases
    }
}

impl MergePlan {
    /// Decides about the candidates, whose files are among the `downloads`. The appends of a job that has failed are
    /// dropped, because its retry appends again.
    pub(super) fn confirm_appends(
        &mut self,
        downloads: &HashMap<PathBuf, PartialFile>,
        named: &NamedPaths,
        is_ok: bool,
    ) {
        for AppendCandidate { index, bases, sent, otherwise } in std::mem::take(&mut self.append_candidates) {
            let write = &mut self.writes[index];
            if let Some(new) = downloads.get(&write.path).and_then(PartialFile::hidden)
                && let Some(base) = bases.into_iter().find(|base| starts_with(new, *base))
                && (write.found.content() == Some(base)
                    || starts_with(&write.path, base)
                    || sent.is_some_and(|sent| {
                        (1..base.size).contains(&sent.size) && starts_with(new, sent) && starts_with(&write.path, sent)
                    }))
                && (named.is_appended(&write.name) || !is_number(new))
            {
                write.appends_to = Some(base);
                write.rename_source = None;
            } else {
                self.differences.extend(otherwise.zip(write.name.to_path().ok()));
            }
        }
        if !is_ok {
            let appended = self.writes.extract_if(.., |write| write.appends_to.is_some());
            let paths = appended.filter_map(|write| write.name.to_path().ok());
            self.differences.extend(paths.map(|path| (MergeDifference::FromFailedJob, path)));
        }
    }
}

/// Whether a file begins with `start`, or has only that.
pub(super) fn starts_with(path: &Path, start: Object) -> bool {
    File::open(path).and_then(|file| Object::from_reader(file, start.size)).is_ok_and(|found| found == start)
}

/// Whether the file is one number. A total that goes from `1` to `15` was not appended to.
fn is_number(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.len() <= MAX_NUMBER_BYTES)
        && fs::read_to_string(path).is_ok_and(|text| text.trim_end().parse::<f64>().is_ok())
}
