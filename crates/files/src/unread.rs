//! Detects whether a run has opened any file below a directory. If that cannot be determined, as always outside Linux,
//! a file is assumed to have been opened. This matters for the files in `after`, which change with each new dependency.
//! Ignoring them in an update would keep stale results, and leaving them out would break scripts.

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::sync::{LazyLock, Mutex};

use mutirao_os::inotify::{ISDIR, Inotify, InotifyEvent, MOVED_FROM, OPEN};

/// The maximum number of watched directories per run. All programs of a user share a limited number of watches.
const MAX_WATCHED: usize = 512;

/// All runs share one inotify instance, because each user may have only a few, and closing one takes milliseconds.
static EVENTS: LazyLock<Option<Inotify>> = LazyLock::new(Inotify::new);

/// The watched directories in which no file was opened.
static UNREAD: LazyLock<Mutex<HashSet<i32>>> = LazyLock::new(Mutex::default);

/// The inotify watches on a directory and all its subdirectories.
pub struct OpenWatch(Vec<i32>);

impl OpenWatch {
    /// Starts watching a directory. Returns `None` if it cannot be watched.
    pub fn begin(dir: PathBuf) -> Option<OpenWatch> {
        let events = EVENTS.as_ref()?;
        let mut all = vec![dir];
        let mut watch = OpenWatch(Vec::new());
        while let Some(dir) = all.get(watch.0.len()).cloned() {
            for entry in fs::read_dir(&dir).ok()? {
                let entry = entry.ok()?;
                if entry.file_type().ok()?.is_dir() {
                    all.push(entry.path());
                }
            }
            if all.len() > MAX_WATCHED {
                return None;
            }
            let id = events.add(&dir, OPEN | MOVED_FROM)?;
            watch.0.push(id);
            UNREAD.lock().ok()?.insert(id);
        }
        Some(watch)
    }

    /// Whether no file was opened or moved. Listing a directory does not count, because the watchdog does that too.
    pub fn is_unread(&self) -> bool {
        let (Some(events), Ok(mut unread)) = (EVENTS.as_ref(), UNREAD.lock()) else { return false };
        events.drain(usize::MAX, |event| match event {
            InotifyEvent::Seen { mask, .. } if mask & ISDIR != 0 => {}
            InotifyEvent::Seen { watch, .. } => _ = unread.remove(&watch),
            InotifyEvent::Lost => unread.clear(),
        });
        self.0.iter().all(|id| unread.contains(id))
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        let Some(events) = EVENTS.as_ref() else { return };
        // Removing a watch generates a final event, which removes it from `UNREAD`.
        self.0.iter().for_each(|id| events.remove(*id));
    }
}
