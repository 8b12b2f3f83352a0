//! Saves a [database](mutirao_files::sqlite) as one unit, outside a merge: its logs come with it, and those of the one
//! that it replaces go, because SQLite would apply them to the new file.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::sqlite::{self, LOGS};
use mutirao_files::{FileEntry, Tree, TreeNode};
use mutirao_os::FileStamp;

use super::saved::SavedOutputs;
use crate::user_files::databases::check_unused;
use crate::user_files::{Destination, FileVersion, OldVersionPolicy};

/// Adds to the files that are to be saved the logs that they have among the `outputs`.
pub(super) fn add_logs(files: &mut Vec<(Destination, FileEntry)>, outputs: &Tree) {
    for (name, log) in outputs.files() {
        let (main, suffix) = sqlite::split_name(name);
        let (true, Some(TreeNode::File(main))) = (LOGS.contains(&suffix), outputs.get(&main)) else { continue };
        let Some((to, _)) = files.iter().find(|(to, file)| file == main && !to.is_stream()) else { continue };
        let path = sqlite::member(&to.path, suffix);
        if files.iter().all(|(other, _)| other.path != path) {
            files.push((Destination::at(path, &log.content.to_string()), *log));
        }
    }
}

/// The logs that are about to be saved, by their paths.
pub(super) struct IncomingLogs(HashMap<PathBuf, FileEntry>);

impl IncomingLogs {
    pub(super) fn among(files: &[(Destination, FileEntry)]) -> IncomingLogs {
        let logs = files.iter().filter(|(to, _)| LOGS.contains(&sqlite::split(&to.path).1));
        IncomingLogs(logs.map(|(to, file)| (to.path.clone(), *file)).collect())
    }

    /// The logs of the database at this path that do not belong to the one that replaces it.
    pub(super) fn stale(&self, main: &Path) -> Vec<(PathBuf, FileVersion)> {
        let logs = sqlite::logs_of(main).map(|(log, _)| (FileVersion::at(&log), log));
        let stale = logs.filter(|(found, log)| found.content() != self.0.get(log).map(|new| new.content));
        stale.map(|(found, log)| (log, found)).collect()
    }

    /// Fails if this output must not be saved, because its database is in use or has later commits.
    pub(super) fn check(&self, path: &Path, file: &FileEntry, saved: &SavedOutputs) -> io::Result<()> {
        check_unused(path)?;
        let main = sqlite::split(path).0;
        let logs = LOGS.iter().filter_map(|suffix| self.0.get(&sqlite::member(&main, suffix)));
        let written = logs.chain([file]).filter_map(|file| file.modified).max();
        let is_newer = |log: &Path| {
            let modified = FileStamp::at(log).ok().map(|stamp| stamp.modified_nanoseconds());
            saved.changed_since_start(log) || (written.is_some() && modified > written)
        };
        match self.stale(&main).into_iter().find(|(log, _)| is_newer(log)) {
            Some((log, _)) => Err(io::Error::other(format!(
                "this SQLite database was left unchanged, because {log:?} has commits that the job has not seen; save \
                 the output under another name"
            ))),
            None => Ok(()),
        }
    }

    /// Moves the stale logs to the trash. Call it just before the main file is replaced.
    pub(super) fn remove_stale(&self, main: &Path, saved: &SavedOutputs) -> io::Result<()> {
        let remove = |(log, found): &(PathBuf, _)| saved.files.remove(log, *found, OldVersionPolicy::Trash).map(drop);
        self.stale(main).iter().try_for_each(remove)
    }
}
