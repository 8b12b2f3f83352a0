//! Remembers the hashes of the files of one input, so that the next command reads only those that have changed.
//!
//! Each input has a file of records: 32 bytes that stand for a path and its [`Stamp`], and the 32 bytes of the hash.
//! It is only a cache, so errors are ignored.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_os::{Commit, Stamp, current_metadata, is_on_network, nanoseconds_of, replace_private, shows_changes};

use crate::{Name, Object};

/// Inputs with fewer bytes and few files are hashed more quickly than their record is written.
const WORTH_BYTES: u64 = 8 << 20;
const WORTH_FILES: usize = 500;

/// The record of an input that has not changed for this long is deleted.
const KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 3600);

/// By then the system has written a change to the disk. Linux usually takes half a minute.
const WRITTEN_WITHIN: Duration = Duration::from_secs(600);

/// A smaller file is read again more quickly than it is written to the disk.
const WORTH_WRITING: u64 = 16 << 10;

type Hash = [u8; 32];

#[derive(Default)]
pub(super) struct Hashes {
    file: Option<PathBuf>,
    before: HashMap<Hash, Hash>,
    /// The records of the files that exist now.
    now: Vec<u8>,
    bytes: u64,
    has_news: bool,
    /// By the number of a device: whether other machines may change its files.
    is_remote: HashMap<u64, bool>,
}

impl Hashes {
    /// `dir` holds the records of all inputs.
    pub(super) fn open(dir: Option<&Path>, input: &Path, metadata: &Metadata) -> Hashes {
        let is_worth_it = (metadata.is_dir() || metadata.len() >= WORTH_BYTES) && shows_changes(input);
        let Some((dir, input)) = dir.filter(|_| is_worth_it).zip(std::path::absolute(input).ok()) else {
            return Hashes::default();
        };
        let file = dir.join(&Object::of(input.as_os_str().as_encoded_bytes()).to_string()[..32]);
        let stored = fs::read(&file).unwrap_or_default();
        let (halves, _) = stored.as_chunks::<32>();
        let before = halves.as_chunks::<2>().0.iter().map(|[key, hash]| (*key, *hash)).collect();
        Hashes { file: Some(file), before, ..Hashes::default() }
    }

    /// The content of a file with this path in the input and this stamp, if it is known.
    pub(super) fn get(&mut self, file: &Path, path: &Name, stamp: Stamp) -> Option<(Object, Stamp)> {
        let key = self.file.as_ref().map(|_| key_of(path, stamp))?;
        let content = Object { hash: *self.before.get(&key)?, size: stamp.size };
        let is_remote =
            self.is_remote.entry(stamp.id.0).or_insert_with(|| !cfg!(target_os = "linux") || is_on_network(file));
        if *is_remote && Stamp::of(&current_metadata(file).ok()?) != stamp {
            return None;
        }
        self.note(key, content);
        Some((content, stamp))
    }

    /// Call it before a file is read. Returns whether every later change will show in its stamp.
    ///
    /// Through mapped memory, only the first write to a page moves the times, until that page goes to the disk.
    pub(super) fn prepare(&self, file: &Path, stamp: Stamp) -> bool {
        if self.file.is_none() || !stamp.settles_in().is_zero() {
            return false;
        }
        let is_written = match stamp.size {
            WORTH_BYTES.. if File::open(file).and_then(|file| file.sync_data()).is_ok() => true,
            _ if stamp.changed < nanoseconds_of(SystemTime::now() - WRITTEN_WITHIN) => true,
            WORTH_WRITING.. => File::open(file).is_ok_and(|file| begin_writing(&file)),
            _ => false,
        };
        // A link may have led to another disk than that of the input.
        is_written && shows_changes(file)
    }

    pub(super) fn put(&mut self, path: &Name, stamp: Stamp, content: Object) {
        self.has_news = true;
        self.note(key_of(path, stamp), content);
    }

    fn note(&mut self, key: Hash, content: Object) {
        self.now.extend_from_slice(&key);
        self.now.extend_from_slice(&content.hash);
        self.bytes += content.size;
    }

    pub(super) fn save(self) {
        let is_worth_it = self.has_news && (self.bytes >= WORTH_BYTES || self.now.len() >= 64 * WORTH_FILES);
        let place = self.file.as_deref().and_then(|file| file.parent().zip(file.file_name()));
        let Some((dir, name)) = place else { return };
        if !is_worth_it {
            return;
        }
        let write = || -> io::Result<()> {
            mutirao_os::create_scratch_dir(dir)?;
            replace_private(dir, name, &self.now, Commit::UNSYNCED)?;
            // A sweep may have thousands of inputs, and each would look at the records of all others.
            static TIDIED: std::sync::Once = std::sync::Once::new();
            TIDIED.call_once(|| remove_old(dir));
            Ok(())
        };
        let _: io::Result<()> = write();
    }
}

/// Sends the changed pages of a file to the disk. Waiting for each of thousands of files would take minutes.
#[cfg(target_os = "linux")]
fn begin_writing(file: &File) -> bool {
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn begin_writing(_: &File) -> bool {
    false
}

fn remove_old(dir: &Path) {
    let age = |entry: &fs::DirEntry| entry.metadata().ok()?.modified().ok()?.elapsed().ok();
    for old in fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| age(entry) > Some(KEPT_FOR)) {
        let _: io::Result<()> = fs::remove_file(old.path());
    }
}

fn key_of(path: &Name, stamp: Stamp) -> Hash {
    let Stamp { size, changed, id, .. } = stamp;
    let numbers = [size, stamp.modified_nanoseconds() as u64, changed as u64, id.0, id.1].map(u64::to_le_bytes);
    Object::of(&[numbers.as_flattened(), &path.to_bytes()].concat()).hash
}
