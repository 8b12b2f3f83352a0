//! Merges a [database](mutirao_files::sqlite) as one unit: only if none of its files has changed since it was sent, and
//! no program is using it. A worker returns all files of a database that the job has changed, and none of another.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mutirao_files::sqlite::{self, INDEX};
use mutirao_files::{Tree, TreePath};

use super::plan::{MergePlanner, stamp_at};
use super::report::MergeDifference;
use crate::user_files::databases::{database_of, is_in_use};
use crate::user_files::{FileVersion, canonical, locked};

/// Drops from a failed job's outputs the logs of the user's databases, to which SQLite would apply them.
pub(super) fn drop_logs(outputs: &mut Tree) {
    let is_log = |name: &&TreePath| {
        let (main, suffix) = sqlite::split_name(name);
        !suffix.is_empty() && main.to_path().is_ok_and(|main| sqlite::is_database(&canonical(&main)))
    };
    for name in Vec::from_iter(outputs.files().map(|(name, _)| name).filter(is_log).cloned()) {
        outputs.remove(&name);
    }
}

impl MergePlanner<'_> {
    /// Adds the obstacles of the databases that a successful job has changed or deleted.
    pub(super) fn check_databases(&mut self, outputs: &Tree) {
        let removed = self.plan.removals.iter().filter(|it| it.found.mode().is_some()).map(|it| &it.name);
        let changed = outputs.files().map(|(name, _)| name).chain(removed).map(sqlite::split_name);
        let locate = |(main, _): (TreePath, _)| Some((database_of(&canonical(&main.to_path().ok()?))?, main));
        let databases = BTreeMap::<PathBuf, _>::from_iter(changed.filter(|(_, it)| *it != INDEX).filter_map(locate));
        for (path, main) in databases {
            if let Some(obstacle) = self.database_obstacle(&path, &main, outputs) {
                self.add_difference(obstacle, main.to_path().unwrap_or(path));
            }
        }
    }

    fn database_obstacle(&self, path: &Path, main: &TreePath, outputs: &Tree) -> Option<MergeDifference> {
        let job = self.job.id.as_str();
        let files = [(path.to_owned(), "")].into_iter().chain(sqlite::logs_of(path));
        let mut is_changed = false;
        let mut is_present = true;
        for (path, suffix) in files {
            let name = sqlite::member_name(main, suffix);
            let found = FileVersion::at(&path);
            let base = self.base(&name);
            let is_output = outputs.get(&name).is_some_and(|node| found.matches(FileVersion::of(node)));
            let is_merged = locked(&self.merge.log).was_written_by(&name, job, found);
            let is_earlier = self.saved.earlier_output(&path, found).is_some_and(|earlier| !earlier.is_edited);
            let was_unsent = self.base(main) == FileVersion::Absent && (suffix.is_empty() || is_output || is_earlier);
            // Equal bytes are a change too, because two jobs that insert the same row produce them.
            is_changed |= !found.matches(base) && !is_merged && !was_unsent;
            is_present &= is_output;
        }
        let is_written =
            !is_present || self.plan.writes.iter().any(|it| !it.is_present() && sqlite::split(&it.path).0 == path);
        if is_written && is_in_use(path) {
            Some(MergeDifference::DatabaseInUse)
        } else if !is_changed {
            None
        } else if sqlite::SUFFIXES.iter().any(|it| self.concurrent_change(&sqlite::member_name(main, it)).is_some()) {
            Some(MergeDifference::Conflict)
        } else {
            Some(MergeDifference::Changed)
        }
    }

    /// Plans the removal of the logs that the job did not get, at the paths of its new databases.
    pub(super) fn plan_log_removals(&mut self, outputs: &Tree) {
        let replaced = self.plan.writes.iter().filter(|it| it.base == FileVersion::Absent && !it.node.is_directory());
        let mut logs = Vec::new();
        for write in replaced {
            logs.extend(sqlite::logs_of(&write.path).map(|(log, it)| (sqlite::member_name(&write.name, it), log)));
        }
        logs.retain(|(name, _)| outputs.get(name).is_none() && self.base(name) == FileVersion::Absent);
        for (name, path) in logs {
            let stamp = stamp_at(&path);
            let found = FileVersion::at(&path);
            self.add_removal(&name, path, found, FileVersion::Absent, stamp);
        }
    }
}
