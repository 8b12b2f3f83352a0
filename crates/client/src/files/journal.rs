//! A journal of the outputs that commands have saved in one working directory. Each change is a line of JSON, and
//! several commands may append concurrently. A lost or corrupt line only makes its file unknown, and unknown files are
//! never deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_files::Object;
use mutirao_wire::batch::digest;
use serde::{Deserialize, Serialize};

use crate::json_lines::{self, Journal, StoredPath};
use crate::user_files::canonical;
use crate::user_files::records::{DirectoryMove, journal_of};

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
    /// The content that the file had when its batch last changed to another command. It is an input of that command,
    /// and stands for the file in comparisons even after the command has overwritten it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<Object>,
}

/// The command that has last run in a batch.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct BatchCommand {
    /// The digest of the command line, without the inputs of `each`.
    pub digest: u64,
    pub is_update: bool,
}

/// What is saved at the path of a [`PostponedOutput`].
#[derive(Clone, Copy, Default, Deserialize, PartialEq, Serialize)]
pub(crate) enum OutputKind {
    /// One output, for `--output`.
    #[default]
    Named,
    /// All files of the job, for `submit --output-dir`.
    Directory,
    /// A folder for each job of a run, for `each --output-dir`.
    Folders,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq, Serialize)]
pub(super) enum OutputStage {
    /// The job has failed or was detached.
    #[default]
    Postponed,
    /// A command waits for the job.
    Expected,
    /// A command has begun to save the output, so a file at or below its path does not show that it is complete.
    Saving,
}

/// A destination of outputs that are not saved yet.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct PostponedOutput {
    /// The job's id. Empty if it was not known.
    pub job: String,
    /// The job's key, if its id was not known. For [`OutputKind::Folders`], the start of the keys.
    pub key: Option<String>,
    /// The path as the user typed it.
    pub path: OsString,
    /// The output directory of the path.
    #[serde(rename = "place")]
    pub output_dir: OsString,
    pub run: Option<String>,
    pub batch: Option<String>,
    pub kind: OutputKind,
    pub stage: OutputStage,
}

#[derive(Deserialize, Serialize)]
pub(super) enum JournalChange {
    #[serde(rename = "Is")]
    Set(JournalEntry),
    Gone,
    Unsaved(PostponedOutput),
    /// Nothing is left to save at the path.
    Settled,
    /// Whether the run or job with this id is undone. The line's path is empty.
    Undone(String, bool),
    /// This batch has begun to run this command. The line's path is empty.
    Began(String, BatchCommand),
}

/// The result of replaying all journal changes, keyed by canonical path.
#[derive(Default)]
pub(super) struct JournalState {
    pub entries: BTreeMap<PathBuf, JournalEntry>,
    pub unsaved: BTreeMap<PathBuf, PostponedOutput>,
    pub undone: BTreeSet<String>,
    /// By batch.
    pub commands: BTreeMap<String, BatchCommand>,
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
                    let is_replaced =
                        |it: &PostponedOutput| it.stage != OutputStage::Saving && it.kind == OutputKind::Named;
                    if self.unsaved.get(ancestor).is_some_and(is_replaced) {
                        self.unsaved.remove(ancestor);
                    }
                }
                let inherited = entry.inherited.or_else(|| self.entries.get(&path)?.inherited);
                self.entries.insert(path, JournalEntry { inherited, ..entry });
            }
            JournalChange::Gone => _ = self.entries.remove(&path),
            JournalChange::Unsaved(unsaved) => _ = self.unsaved.insert(path, unsaved),
            JournalChange::Settled => _ = self.unsaved.remove(&path),
            JournalChange::Undone(id, true) => _ = self.undone.insert(id),
            JournalChange::Undone(id, false) => _ = self.undone.remove(&id),
            JournalChange::Began(batch, command) => {
                if self.commands.get(&batch).is_some_and(|last| last.digest != command.digest) {
                    let outputs = self.entries.values_mut().filter(|entry| entry.batches.contains(&batch));
                    outputs.for_each(|entry| entry.inherited = entry.content);
                }
                self.commands.insert(batch, command);
            }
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
        self.state.get_or_insert_with(|| SaveJournal::read(&canonical(Path::new("."))))
    }

    /// Reads the journal of this canonical directory. One that is missing or unreadable counts as empty.
    pub(super) fn read(directory: &Path) -> JournalState {
        let file = journal_of(directory).and_then(|path| json_lines::open_to_read(&path));
        file.and_then(|file| JournalState::read(&file)).unwrap_or_default()
    }

    /// Appends a change, and warns the user once if that fails.
    pub(super) fn record(&mut self, path: &Path, change: JournalChange) {
        if let Err(error) = self.append(path, &change)
            && !self.has_failed
        {
            super::note(&format!(
                "cannot record which outputs were saved, so --update will take them for changed inputs: {error}"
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
    journal_of(&canonical(Path::new(".")))
}

pub(super) fn digest_of(dir: &Path) -> u64 {
    digest([dir.as_os_str().as_encoded_bytes()])
}

/// Updates the digest of the output directory in a line whose path is about to be moved.
pub(crate) fn move_digest(line: &mut serde_json::Value, step: &DirectoryMove<'_>) {
    if let Ok((StoredPath(path), JournalChange::Set(entry))) = Deserialize::deserialize(&*line)
        && let Some(dir) = path.ancestors().find(|dir| digest_of(dir) == entry.output_dir_digest)
    {
        let entry = JournalEntry { output_dir_digest: digest_of(&step.apply(dir)), ..entry };
        line[1] = serde_json::json!(JournalChange::Set(entry));
    }
}

/// The lines of a compacted journal. Entries whose files are missing are dropped, except for `newest`, whose file is
/// about to be written.
fn live_lines(file: &File, newest: &Path) -> io::Result<Vec<u8>> {
    let JournalState { mut entries, unsaved, undone, commands } = JournalState::read(file)?;
    entries.retain(|path, _| path == newest || path.symlink_metadata().is_ok());
    let entries = entries.into_iter().map(|(path, entry)| (StoredPath(path), JournalChange::Set(entry)));
    let unsaved = unsaved.into_iter().map(|(path, unsaved)| (StoredPath(path), JournalChange::Unsaved(unsaved)));
    let undone = undone.into_iter().map(|id| (StoredPath(PathBuf::new()), JournalChange::Undone(id, true)));
    let began = |(batch, command)| (StoredPath(PathBuf::new()), JournalChange::Began(batch, command));
    json_lines::lines(entries.chain(unsaved).chain(undone).chain(commands.into_iter().map(began)))
}
