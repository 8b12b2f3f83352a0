//! A journal of the outputs that commands have saved in one working directory. Each change is a line of JSON, and
//! several commands may append concurrently. A lost or corrupt line only makes its file unknown, and unknown files are
//! never deleted.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::Object;
use mutirao_os::state_directory;
use serde::{Deserialize, Serialize};

use crate::json_lines::{self, Journal, StoredPath};

/// The origin of the file at an output's path.
#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
pub(super) enum FileSource {
    Written,
    /// The file already existed, and was equal to the output.
    Found,
    /// The file was originally one of the user's inputs. It is never treated as a disposable output, however often a
    /// job rewrites it.
    Input,
}

/// The journal's record of one saved path.
#[derive(Clone, Deserialize, PartialEq, Serialize)]
pub(super) struct JournalEntry {
    /// The hash of the file's content or the symlink's target. `None` for a directory.
    pub content: Option<Object>,
    pub source: FileSource,
    /// The batches that have this output.
    pub batches: Vec<String>,
    /// The digest of the path of the entry's output directory.
    #[serde(rename = "place")]
    pub output_dir_digest: u64,
    /// The digest of the command that saved this file, if that command used `--output .`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<u64>,
}

/// A path of `--output` that was not saved, because its job has failed.
#[derive(Clone, Deserialize, Serialize)]
pub struct PostponedOutput {
    pub job: String,
    /// The path as the user typed it.
    pub path: OsString,
    /// The output directory of the path.
    #[serde(rename = "place")]
    pub output_dir: OsString,
}

#[derive(Deserialize, Serialize)]
pub(super) enum JournalChange {
    #[serde(rename = "Is")]
    Set(JournalEntry),
    Gone,
    Unsaved(PostponedOutput),
}

/// The result of replaying all journal changes, keyed by canonical path.
#[derive(Default)]
pub(super) struct JournalState {
    pub entries: BTreeMap<PathBuf, JournalEntry>,
    pub unsaved: BTreeMap<PathBuf, PostponedOutput>,
}

impl JournalState {
    fn read(file: &File) -> io::Result<JournalState> {
        let mut state = JournalState::default();
        for line in json_lines::read(file) {
            let (StoredPath(path), change) = line?;
            state.apply(path, change);
        }
        Ok(state)
    }

    fn apply(&mut self, path: PathBuf, change: JournalChange) {
        match change {
            JournalChange::Set(entry) => {
                for ancestor in path.ancestors() {
                    self.unsaved.remove(ancestor);
                }
                self.entries.insert(path, entry);
            }
            JournalChange::Gone => _ = self.entries.remove(&path),
            JournalChange::Unsaved(unsaved) => _ = self.unsaved.insert(path, unsaved),
        }
    }
}

/// The journal of saved outputs for the working directory. It is loaded lazily, so a command that only saves new files
/// never reads it.
#[derive(Default)]
pub(super) struct SaveJournal {
    /// The open journal, and its path.
    file: Option<(Journal, PathBuf)>,
    state: Option<JournalState>,
    has_failed: bool,
}

impl SaveJournal {
    pub(super) fn state(&mut self) -> &JournalState {
        let read = || JournalState::read(&json_lines::open_to_read(&location()?)?);
        self.state.get_or_insert_with(|| read().unwrap_or_default())
    }

    /// Appends a change, and warns the user once if that fails.
    pub(super) fn record(&mut self, path: &Path, change: JournalChange) {
        if let Err(error) = self.append(path, &change)
            && !self.has_failed
        {
            super::note(&format!(
                "cannot record which outputs were saved, so --update will not remove outdated outputs: {error}"
            ));
            self.has_failed = true;
            self.state();
        }
        if let Some(state) = &mut self.state {
            state.apply(path.to_owned(), change);
        }
    }

    fn append(&mut self, path: &Path, change: &JournalChange) -> io::Result<()> {
        let open = || location().and_then(|location| Ok((Journal::open(&location)?, location)));
        let (mut journal, location) = self.file.take().map_or_else(open, Ok)?;
        journal.append_compacting(&location, &(StoredPath::from(path), change), |file| live_lines(file, path))?;
        self.file = Some((journal, location));
        Ok(())
    }
}

pub(super) fn location() -> io::Result<PathBuf> {
    let base = state_directory().map_err(io::Error::other)?;
    Ok(base.join("saved").join(json_lines::name_for(&std::env::current_dir()?)))
}

/// The lines of a compacted journal. Entries whose files are missing are dropped, except for `newest`, whose file is
/// about to be written.
fn live_lines(file: &File, newest: &Path) -> io::Result<Vec<u8>> {
    let JournalState { mut entries, unsaved } = JournalState::read(file)?;
    entries.retain(|path, _| path == newest || path.symlink_metadata().is_ok());
    let entries = entries.into_iter().map(|(path, entry)| (StoredPath(path), JournalChange::Set(entry)));
    let unsaved = unsaved.into_iter().map(|(path, unsaved)| (StoredPath(path), JournalChange::Unsaved(unsaved)));
    json_lines::lines(entries.chain(unsaved))
}
