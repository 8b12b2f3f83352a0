//! Measures the user's cache of packages, and keeps it within a size limit. It has the bundles, the environments that
//! were installed only to be collected, and the wheels of `installed` and of the Python package's `_wheels.py`.
//!
//! These share files through hard links, so a file counts for the most recently used entry that has it.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use mutirao_os::{FileStamp, remove_all};
use walkdir::WalkDir;

use crate::cache::{IN_USE_PERIOD, cache_directory};

/// A running Python program may import from a collection of wheels.
const COLLECTION_IN_USE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// The directories that get an entry whenever the cache grows.
const GROWING: [&str; 3] = ["conda/bundles", "conda/environments", "wheels"];

/// Its modification time is that of the last trim.
const TRIMMED_FILE: &str = "packages-trimmed";

/// The directory of the cache, and its size in bytes.
pub fn measure_cache() -> io::Result<(PathBuf, u64)> {
    let dir = cache_directory()?;
    let bytes = trim(&dir, u64::MAX);
    Ok((dir, bytes))
}

/// Evicts the least recently used entries beyond `limit` bytes, if the cache has grown since the last call.
pub fn trim_cache(limit: u64) {
    let Ok(dir) = cache_directory() else { return };
    let last_trim = modified(&dir.join(TRIMMED_FILE));
    if GROWING.iter().any(|name| modified(&dir.join(name)) > last_trim) {
        trim(&dir, limit);
        // Without the file, the next command measures again.
        let _: io::Result<()> = fs::write(dir.join(TRIMMED_FILE), limit.to_string());
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    Some(FileStamp::at(path).ok()?.modified)
}

fn entries_of(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    all.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")).map(|entry| entry.path())
}

/// Returns the size of what stays.
fn trim(dir: &Path, limit: u64) -> u64 {
    let builds = entries_of(&dir.join("wheels/.packed")).flat_map(|package| entries_of(&package));
    let all = GROWING.iter().flat_map(|name| entries_of(&dir.join(name))).chain(builds);
    let mut entries =
        Vec::from_iter(all.filter_map(|path| Some((modified(&path)?.elapsed().unwrap_or_default(), path))));
    entries.sort();
    let mut counted = HashSet::new();
    let mut total: u64 = 0;
    for (age, path) in entries {
        let found = WalkDir::new(&path).into_iter().flatten().filter_map(|entry| entry.path().symlink_metadata().ok());
        let stamps = found.filter(|found| found.is_file()).map(|found| FileStamp::of(&found));
        let new = Vec::from_iter(stamps.filter(|stamp| cfg!(windows) || !counted.contains(&stamp.id)));
        let bytes = new.iter().map(|stamp| stamp.size).fold(0, u64::saturating_add);
        let is_collection = path.parent() == Some(&dir.join("wheels"));
        let is_idle = age > if is_collection { COLLECTION_IN_USE_PERIOD } else { IN_USE_PERIOD };
        let is_excess = is_idle && bytes > 0 && total.saturating_add(bytes) > limit;
        if !is_excess || remove_all(&path).is_err() {
            total = total.saturating_add(bytes);
            counted.extend(new.iter().map(|stamp| stamp.id));
        }
    }
    total
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_entries_go_and_a_shared_wheel_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["conda/bundles/new", "conda/bundles/old", "wheels/.packed/a/1", "wheels/.packed/b/1"];
        let [new, old, shared, other] = names.map(|name| dir.path().join(name));
        for entry in [&new, &old, &shared, &other] {
            fs::create_dir_all(entry).unwrap();
        }
        for (package, bundle) in [(&shared, &new), (&other, &old)] {
            fs::write(package.join("wheel"), [0; 1000]).unwrap();
            fs::hard_link(package.join("wheel"), bundle.join("wheel")).unwrap();
        }
        for (entry, hours) in [(&old, 1), (&shared, 2), (&other, 3)] {
            fs::File::open(entry).unwrap().set_modified(SystemTime::now() - Duration::from_hours(hours)).unwrap();
        }
        assert_eq!(trim(dir.path(), 2000), 2000);
        assert_eq!(trim(dir.path(), 0), 1000);
        assert_eq!([new, old, shared, other].map(|entry| entry.exists()), [true, false, true, false]);
    }
}
