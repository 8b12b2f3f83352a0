//! Caches the file hashes of an input, so that the next command reads only the files that have changed.
//!
//! Each input has a cache file of 64-byte records: a digest of a path and its [`FileStamp`], followed by the content
//! hash. This is only a cache, so errors are ignored.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_os::{CommitMode, FileStamp, nanoseconds_of, replace_private, shows_changes, sync_file_data};

use crate::{Object, TreePath};

/// For an input below both thresholds, hashing is faster than writing a cache file.
const MIN_CACHED_BYTES: u64 = 8 << 20;
const MIN_CACHED_FILES: usize = 500;

/// Cache files that have not been updated for this long are deleted.
const CACHE_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// After this time, a change is assumed to have been written back to the disk. Linux usually takes half a minute.
const WRITEBACK_DELAY: Duration = Duration::from_secs(600);

/// For smaller files, hashing again is cheaper than forcing a writeback.
const MIN_WRITEBACK_BYTES: u64 = 16 << 10;

type Sha256Bytes = [u8; 32];

#[derive(Default)]
pub(super) struct HashCache {
    file: Option<PathBuf>,
    previous: HashMap<Sha256Bytes, Sha256Bytes>,
    /// The records of the files that exist now.
    current: Vec<u8>,
    bytes: u64,
    is_dirty: bool,
}

impl HashCache {
    /// Loads the cache file of `input` from `dir`, which holds the cache files of all inputs.
    pub(super) fn open(dir: Option<&Path>, input: &Path, metadata: &Metadata) -> HashCache {
        let is_worth_it = (metadata.is_dir() || metadata.len() >= MIN_CACHED_BYTES) && shows_changes(input);
        let Some((dir, input)) = dir.filter(|_| is_worth_it).zip(std::path::absolute(input).ok()) else {
            return HashCache::default();
        };
        let file = dir.join(&Object::of(input.as_os_str().as_encoded_bytes()).to_string()[..32]);
        let stored = fs::read(&file).unwrap_or_default();
        let (halves, _) = stored.as_chunks::<32>();
        let previous = halves.as_chunks::<2>().0.iter().map(|[key, hash]| (*key, *hash)).collect();
        HashCache { file: Some(file), previous, ..HashCache::default() }
    }

    /// Also uses the cached hashes of another input, which has some of the same files at the same relative paths.
    pub(super) fn include(&mut self, other: HashCache) {
        self.previous.extend(other.previous);
    }

    /// Looks up the cached hash of the file with this relative path and current stamp.
    pub(super) fn get(&mut self, path: &TreePath, stamp: FileStamp) -> Option<(Object, FileStamp)> {
        let key = self.file.as_ref().map(|_| cache_key(path, stamp))?;
        let content = Object { hash: *self.previous.get(&key)?, size: stamp.size };
        self.push_record(key, content);
        Some((content, stamp))
    }

    /// Flushes a file's dirty pages where worthwhile, and must be called before the file is hashed. Returns whether the
    /// hash may be cached, which requires that every later change will show in the file's metadata.
    ///
    /// The flush is needed because, with a memory-mapped file, only the first write to a page updates the timestamps,
    /// until that page is written back.
    pub(super) fn prepare(&self, file: &Path, stamp: FileStamp) -> bool {
        if self.file.is_none() || !stamp.settles_in().is_zero() {
            return false;
        }
        let is_written = match stamp.size {
            MIN_CACHED_BYTES.. if File::open(file).and_then(|file| sync_file_data(&file)).is_ok() => true,
            _ if stamp.changed < nanoseconds_of(SystemTime::now() - WRITEBACK_DELAY) => true,
            MIN_WRITEBACK_BYTES.. => File::open(file).is_ok_and(|file| start_writeback(&file)),
            _ => false,
        };
        // Because of symlinks, the file may be on a different file system from the input.
        is_written && shows_changes(file)
    }

    pub(super) fn put(&mut self, path: &TreePath, stamp: FileStamp, content: Object) {
        self.is_dirty = true;
        self.push_record(cache_key(path, stamp), content);
    }

    fn push_record(&mut self, key: Sha256Bytes, content: Object) {
        self.current.extend_from_slice(&key);
        self.current.extend_from_slice(&content.hash);
        self.bytes += content.size;
    }

    pub(super) fn save(self) {
        let is_worth_it =
            self.is_dirty && (self.bytes >= MIN_CACHED_BYTES || self.current.len() >= 64 * MIN_CACHED_FILES);
        let place = self.file.as_deref().and_then(|file| file.parent().zip(file.file_name()));
        let Some((dir, name)) = place else { return };
        if !is_worth_it {
            return;
        }
        let write = || -> io::Result<()> {
            mutirao_os::create_scratch_dir(dir)?;
            replace_private(dir, name, &self.current, CommitMode::UNSYNCED)?;
            // Delete old cache files only once per process. A parameter sweep may have thousands of inputs, and listing
            // the cache directory for each would take quadratic time.
            static TIDIED: std::sync::Once = std::sync::Once::new();
            TIDIED.call_once(|| remove_old(dir));
            Ok(())
        };
        let _: io::Result<()> = write();
    }
}

/// Starts writing back the dirty pages of a file, but does not wait: for thousands of files, that would take minutes.
#[cfg(target_os = "linux")]
fn start_writeback(file: &File) -> bool {
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn start_writeback(_: &File) -> bool {
    false
}

fn remove_old(dir: &Path) {
    let age = |entry: &fs::DirEntry| entry.metadata().ok()?.modified().ok()?.elapsed().ok();
    for old in fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| age(entry) > Some(CACHE_TTL)) {
        let _: io::Result<()> = fs::remove_file(old.path());
    }
}

fn cache_key(path: &TreePath, stamp: FileStamp) -> Sha256Bytes {
    let FileStamp { size, changed, id, .. } = stamp;
    let numbers = [size, stamp.modified_nanoseconds() as u64, changed as u64, id.0, id.1].map(u64::to_le_bytes);
    Object::of(&[numbers.as_flattened(), &path.to_bytes()].concat()).hash
}
