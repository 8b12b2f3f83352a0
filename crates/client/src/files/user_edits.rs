//! Tells the files that jobs have written from the user's own, and finds those that the user has edited since.

use std::path::{Path, PathBuf};

use mutirao_files::after::version_mark;

use super::inputs::InputFiles;
use super::journal::{JournalState, SaveJournal};
use crate::user_files::canonical;

/// The outputs that were saved from the current directory.
pub(crate) struct SavedVersions {
    directory: PathBuf,
    journal: JournalState,
}

impl SavedVersions {
    pub(crate) fn read() -> SavedVersions {
        let directory = canonical(Path::new("."));
        SavedVersions { journal: SaveJournal::read(&directory), directory }
    }

    /// Whether a job has written the file at this canonical path.
    pub(crate) fn has(&self, path: &Path) -> bool {
        self.journal.entries.contains_key(path)
    }

    /// The [marks](version_mark) of the saved outputs that the user has edited into these inputs. An edit does not count
    /// if the output's batch has run since, which `last_run` tells.
    pub(crate) fn edited_in(
        &self,
        inputs: &InputFiles,
        last_run: impl Fn(&str) -> Option<i64>,
    ) -> impl Iterator<Item = String> {
        inputs.tree().files().filter_map(move |(name, file)| {
            let entry = self.journal.entries.get(&self.directory.join(name.to_path().ok()?))?;
            let saved = entry.content.filter(|saved| *saved != file.content)?;
            let runs = entry.batches.iter().filter_map(|batch| last_run(batch));
            (runs.max() <= file.modified).then(|| version_mark(name, Some(saved)))
        })
    }
}
