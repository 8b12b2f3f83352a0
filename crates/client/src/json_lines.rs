//! Files of JSON lines in which the client records what it does. A line that is lost or damaged is skipped.
//!
//! A [`Journal`] is such a file that is open for appending. Lines are not synced: they survive a killed client, but not
//! always a power failure. Locks are used where they exist; some network file systems have none.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_files::Object;
use mutirao_os::create_scratch_dir;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Above this size in bytes, [`Journal::append_compacting`] tries to compact a journal each time that its size crosses
/// a power of two.
const COMPACT_THRESHOLD: u64 = 1 << 20;

/// An open file of JSON lines, to which several commands may append. Dropping it releases its lock.
pub(crate) struct Journal(pub File);

impl Journal {
    /// Opens a journal in the state directory for reading and appending. Creates it and its directory if necessary.
    pub(crate) fn open(path: &Path) -> io::Result<Journal> {
        Journal::create(path, true)
    }

    /// Like [`Journal::open`], but only for appending, and with a shared lock that shows other commands that the
    /// journal is in use.
    pub(crate) fn open_shared(path: &Path) -> io::Result<Journal> {
        // Without read access Windows refuses the lock, which would block all writers there.
        let journal = Journal::create(path, cfg!(unix))?;
        let _: io::Result<()> = journal.0.lock_shared();
        Ok(journal)
    }

    fn create(path: &Path, is_readable: bool) -> io::Result<Journal> {
        path.parent().map_or(Ok(()), create_scratch_dir)?;
        File::options().create(true).read(is_readable).append(true).open(path).map(Journal)
    }

    /// Takes the exclusive lock without waiting. Returns false only if another command holds a lock.
    pub(crate) fn try_lock(&self) -> bool {
        !matches!(self.0.try_lock(), Err(fs::TryLockError::WouldBlock))
    }

    pub(crate) fn append(&mut self, record: &impl Serialize) -> io::Result<()> {
        self.0.write_all(&line(record)?)
    }

    /// Appends under the exclusive lock. From time to time it then rewrites the journal, which is at `path`, if that at
    /// least halves its size. `live_lines` reads the file and returns the lines to keep, including the new one.
    ///
    /// After an error, drop the journal to release the lock.
    pub(crate) fn append_compacting(
        &mut self,
        path: &Path,
        record: &impl Serialize,
        live_lines: impl FnOnce(&File) -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        let file = &mut self.0;
        let _: io::Result<()> = file.lock();
        let line = line(record)?;
        file.write_all(&line)?;
        let size = file.stream_position()?;
        if size >= COMPACT_THRESHOLD && size - (1 << size.ilog2()) < line.len() as u64 {
            file.rewind()?;
            let live = live_lines(file)?;
            if 2 * live.len() as u64 <= size {
                // Windows cannot truncate a file through a handle that appends.
                File::create(path)?;
                file.write_all(&live)?;
            }
        }
        let _: io::Result<()> = file.unlock();
        Ok(())
    }
}

/// Opens a journal for reading, with a shared lock that keeps it from being compacted meanwhile.
pub(crate) fn open_to_read(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let _: io::Result<()> = file.lock_shared();
    Ok(file)
}

/// Deletes a journal that has not been written for `lifetime`. Returns whether it has expired.
pub(crate) fn expire(path: &Path, lifetime: Duration) -> io::Result<bool> {
    let has_expired = path.metadata()?.modified()?.elapsed().is_ok_and(|age| age > lifetime);
    if has_expired {
        let _: io::Result<()> = fs::remove_file(path);
    }
    Ok(has_expired)
}

/// Encodes each value as a line.
pub(crate) fn lines(values: impl Iterator<Item = impl Serialize>) -> io::Result<Vec<u8>> {
    Ok(values.map(|value| line(&value)).collect::<io::Result<Vec<_>>>()?.concat())
}

/// Encodes a value as a line. The newline comes first, so that a truncated line does not corrupt the next one.
pub(crate) fn line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = Vec::with_capacity(512);
    line.push(b'\n');
    serde_json::to_writer(&mut line, value)?;
    Ok(line)
}

/// Reads the valid lines in order. Only I/O errors are returned.
pub(crate) fn read<T: DeserializeOwned>(file: impl Read) -> impl Iterator<Item = io::Result<T>> {
    BufReader::new(file).split(b'\n').filter_map(|line| line.map(|line| serde_json::from_slice(&line).ok()).transpose())
}

/// A file name derived from the hash of a path.
pub(crate) fn name_for(path: &Path) -> String {
    Object::of(path.as_os_str().as_encoded_bytes()).to_string()[..32].to_owned()
}

/// A path that is stored as text if it is UTF-8, and as bytes otherwise.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StoredPath(pub PathBuf);

impl Serialize for StoredPath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.to_str() {
            Some(text) => serializer.serialize_str(text),
            None => self.0.as_os_str().serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for StoredPath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<StoredPath, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum StoredPathForm {
            Text(String),
            Raw(OsString),
        }
        Ok(StoredPath(match StoredPathForm::deserialize(deserializer)? {
            StoredPathForm::Text(text) => text.into(),
            StoredPathForm::Raw(bytes) => bytes.into(),
        }))
    }
}

impl Deref for StoredPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl From<&Path> for StoredPath {
    fn from(path: &Path) -> StoredPath {
        StoredPath(path.to_owned())
    }
}

/// Stores a path as [`StoredPath`] does, for `#[serde(with)]`.
pub(crate) mod path {
    use super::{Deserialize, Deserializer, Path, PathBuf, Serialize, Serializer, StoredPath};

    pub(crate) fn serialize<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
        StoredPath::from(path).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
        Ok(StoredPath::deserialize(deserializer)?.0)
    }
}

/// Stores a list of paths as [`StoredPath`] does, for `#[serde(with)]`.
pub(crate) mod paths {
    use super::{Deserialize, Deserializer, PathBuf, Serializer, StoredPath};

    pub(crate) fn serialize<S: Serializer>(paths: &[PathBuf], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(paths.iter().cloned().map(StoredPath))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
        Ok(Vec::<StoredPath>::deserialize(deserializer)?.into_iter().map(|path| path.0).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_compacted_when_it_crosses_the_threshold() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("new/journal");
        let mut journal = Journal::open(&path).unwrap();
        let records = |file: &File| read::<(u8, String)>(file).map(Result::unwrap).collect::<Vec<_>>();
        let filler = "x".repeat(COMPACT_THRESHOLD as usize / 4);
        for (number, expected) in [(1, &[1][..]), (2, &[1, 2]), (3, &[1, 2, 3]), (4, &[4]), (5, &[4, 5])] {
            let keep_last = |file: &File| lines(records(file).pop().into_iter());
            journal.append_compacting(&path, &(number, &filler), keep_last).unwrap();
            let stored = records(&open_to_read(&path).unwrap());
            assert_eq!(Vec::from_iter(stored.iter().map(|(number, _)| *number)), expected);
        }
    }
}
