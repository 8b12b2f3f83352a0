//! Detects changes to files from their metadata. Python's bytecode cache and the font cache are ignored, because any
//! import or plot may write to them.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_os::inotify::{ATTRIB, CLOSE_WRITE, Inotify, MODIFY, MOVE_SELF, NAME_CHANGES};
use mutirao_os::{FileStamp, walk};

pub(super) fn is_cache(path: &Path) -> bool {
    path.ends_with("__pycache__") || path.ends_with("var/cache/fontconfig")
}

/// A hash of the metadata of everything below `top`. Another release may compute a different value, which only causes a
/// setup to be repeated. `enter` is called with each directory before it is read.
pub(super) fn fingerprint(top: &Path, mut enter: impl FnMut(&Path)) -> io::Result<u64> {
    let mut sum: u64 = 0;
    enter(top);
    walk(top, |path, found| {
        if is_cache(path) {
            return Ok(false);
        }
        if found.is_dir() {
            enter(&top.join(path));
        }
        sum = sum.wrapping_add(entry_hash(path, FileStamp::of(found).digest(false)));
        Ok(true)
    })?;
    Ok(sum)
}

/// Returns each path below `top` with a hash of its metadata, and then each subdirectory again with a hash of its
/// number of entries.
pub(super) fn entry_hashes(top: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut entries = Vec::new();
    let mut counts = HashMap::new();
    walk(top, |path, found| {
        if is_cache(path) {
            return Ok(false);
        }
        if found.is_dir() {
            counts.insert(path.to_owned(), 0);
        }
        if let Some(count) = path.parent().and_then(|dir| counts.get_mut(dir)) {
            *count += 1;
        }
        entries.push((path.to_owned(), FileStamp::of(found).digest(false)));
        Ok(true)
    })?;
    Ok(entries.into_iter().chain(counts).map(|(path, value)| (path.clone(), entry_hash(&path, value))).collect())
}

fn entry_hash(path: &Path, value: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    (path, value).hash(&mut hasher);
    hasher.finish()
}

/// Uses inotify to avoid checking every file of an environment after each job.
#[derive(Debug, Default)]
pub(super) struct ChangeWatcher {
    events: Option<Inotify>,
    /// Whether a file may have been written through a hard link elsewhere, since the last scan that found no change.
    pub(super) is_suspected: bool,
}

impl ChangeWatcher {
    /// Whether it is certain that nothing has been written through these directories since the last scan.
    pub(super) fn is_quiet(&self) -> bool {
        self.events.as_ref().is_some_and(|events| events.stays_empty(Duration::ZERO))
    }

    /// Whether `top` still has the `expected` fingerprint.
    pub(super) fn is_unchanged(&mut self, top: &Path, expected: u64) -> bool {
        if self.is_quiet() && !self.is_suspected {
            return true;
        }
        let writes = MODIFY | CLOSE_WRITE | ATTRIB | NAME_CHANGES | MOVE_SELF;
        self.events = Inotify::new();
        // Without inotify, or if the user has run out of watches, fall back to scanning all files on every check.
        let watch = |dir: &Path| _ = self.events.take_if(|events| events.add(dir, writes).is_none());
        let is_same = fingerprint(top, watch).is_ok_and(|found| found == expected);
        if is_same {
            self.is_suspected = false;
        } else {
            self.events = None;
        }
        is_same
    }
}
