//! Stores what the commands of one working directory have saved. Each change is a line of JSON, and several commands may
//! append at once. A line that is lost or damaged only makes its file unknown, and unknown files are never deleted.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use mutirao_files::Object;
use mutirao_os::{create_scratch_dir, state_directory};
use serde::{Deserialize, Serialize};

use crate::json_lines::{self, StoredPath};

/// From this size in bytes, outdated lines are dropped whenever the size passes a power of two.
const COMPACTED_FROM: u64 = 1 << 20;

/// How something has come to be at the path of an output.
#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
pub(super) enum Source {
    Written,
    /// It was there, and equal to the output.
    Found,
    /// It began as an input. It stays the user's, however often a job rewrites it.
    Input,
}

/// What is known about a path.
#[derive(Clone, Deserialize, PartialEq, Serialize)]
pub(super) struct Entry {
    /// The bytes of a file or the text of a link. `None` for a directory.
    pub content: Option<Object>,
    pub source: Source,
    /// The batches that have this output.
    pub batches: Vec<String>,
    /// The digest of the path of its output directory.
    pub place: u64,
    /// The digest of the command that has merged it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<u64>,
}

/// A path of `--output` that was not saved, because its job has failed.
#[derive(Clone, Deserialize, Serialize)]
pub struct Unsaved {
    pub job: String,
    /// As the user has typed it.
    pub path: OsString,
    /// Its output directory.
    pub place: OsString,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Change {
    Is(Entry),
    Gone,
    Unsaved(Unsaved),
}

/// The sum of all changes, by real paths.
#[derive(Default)]
pub(super) struct Known {
    pub entries: BTreeMap<PathBuf, Entry>,
    pub unsaved: BTreeMap<PathBuf, Unsaved>,
}

impl Known {
    fn read(mut file: &File) -> io::Result<Known> {
        let mut known = Known::default();
        file.rewind()?;
        for line in json_lines::read(file) {
            let (StoredPath(path), change) = line?;
            known.apply(path, change);
        }
        Ok(known)
    }

    fn apply(&mut self, path: PathBuf, change: Change) {
        match change {
            Change::Is(entry) => {
                for above in path.ancestors() {
                    self.unsaved.remove(above);
                }
                self.entries.insert(path, entry);
            }
            Change::Gone => _ = self.entries.remove(&path),
            Change::Unsaved(unsaved) => _ = self.unsaved.insert(path, unsaved),
        }
    }
}

/// See the module. A command that only saves new files does not keep it in memory.
#[derive(Default)]
pub(super) struct Journal {
    file: Option<File>,
    known: Option<Known>,
    has_failed: bool,
}

impl Journal {
    pub(super) fn known(&mut self) -> &Known {
        let read = || {
            let file = File::open(location()?)?;
            // Some network disks have no locks.
            let _: io::Result<()> = file.lock_shared();
            Known::read(&file)
        };
        self.known.get_or_insert_with(|| read().unwrap_or_default())
    }

    /// Tells the user once if changes cannot be stored.
    pub(super) fn record(&mut self, path: &Path, change: Change) {
        if let Err(error) = self.append(path, &change)
            && !self.has_failed
        {
            super::note(&format!("cannot record what is saved, so --update will not remove it later: {error}"));
            self.has_failed = true;
            self.known();
        }
        if let Some(known) = &mut self.known {
            known.apply(path.to_owned(), change);
        }
    }

    fn append(&mut self, path: &Path, change: &Change) -> io::Result<()> {
        let open = || {
            let location = location()?;
            location.parent().map_or(Ok(()), create_scratch_dir)?;
            File::options().create(true).read(true).append(true).open(location)
        };
        // After an error the file is closed, which also unlocks it.
        let mut file = self.file.take().map_or_else(open, Ok)?;
        let _: io::Result<()> = file.lock();
        let line = line(path, change)?;
        file.write_all(&line)?;
        let size = file.stream_position()?;
        if size >= COMPACTED_FROM && size - (1 << size.ilog2()) < line.len() as u64 {
            compact(&file, path)?;
        }
        let _: io::Result<()> = file.unlock();
        self.file = Some(file);
        Ok(())
    }
}

pub(super) fn location() -> io::Result<PathBuf> {
    let base = state_directory().map_err(|variable| io::Error::other(format!("{variable} is not set")))?;
    Ok(base.join("saved").join(json_lines::name_for(&std::env::current_dir()?)))
}

fn line(path: &Path, change: &Change) -> io::Result<Vec<u8>> {
    json_lines::line(&(StoredPath::from(path), change))
}

/// Rewrites the file if that drops at least half of it. `newest` is about to be created.
fn compact(mut file: &File, newest: &Path) -> io::Result<()> {
    let Known { mut entries, unsaved } = Known::read(file)?;
    entries.retain(|path, _| path == newest || path.symlink_metadata().is_ok());
    let entries = entries.into_iter().map(|(path, entry)| line(&path, &Change::Is(entry)));
    let unsaved = unsaved.into_iter().map(|(path, unsaved)| line(&path, &Change::Unsaved(unsaved)));
    let lines = entries.chain(unsaved).collect::<io::Result<Vec<_>>>()?.concat();
    if 2 * lines.len() as u64 <= file.metadata()?.len() {
        // Windows cannot truncate a file through a handle that appends.
        File::create(location()?)?;
        file.write_all(&lines)?;
    }
    Ok(())
}
