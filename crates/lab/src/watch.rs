//! Tells a polling loop when to reread files. Reading them on every iteration would keep an idle machine busy.
//!
//! Files in a [`LabHome`](crate::home::LabHome) are replaced by renaming, so the directory changes whenever one of them
//! does. A coarse clock or a network disk can hide a change, so files are also reread periodically.

use std::path::Path;
use std::time::{Duration, Instant};

use mutirao_os::FileStamp;

/// The polling interval while nothing changes. Wake-ups are the main cost of an idle lab.
pub const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct FileWatch {
    stamps: Vec<Option<FileStamp>>,
    active_period: Duration,
    max_interval: Duration,
    changed_at: Option<Instant>,
    last_read: Option<Instant>,
}

impl FileWatch {
    /// After a change, files are reread on every poll for the duration of `active_period`.
    pub fn new(active_period: Duration, max_interval: Duration) -> FileWatch {
        FileWatch { stamps: Vec::new(), active_period, max_interval, changed_at: None, last_read: None }
    }

    /// A watch tuned for a lab directory, where one change usually leads to others.
    pub fn for_lab_home() -> FileWatch {
        FileWatch::new(Duration::from_secs(1), Duration::from_secs(2))
    }

    /// Whether these files or directories should be read now.
    pub fn is_due(&mut self, paths: impl IntoIterator<Item = impl AsRef<Path>>, now: Instant) -> bool {
        let stamps = Vec::from_iter(paths.into_iter().map(|path| FileStamp::at(path).ok()));
        if stamps != self.stamps {
            self.stamps = stamps;
            self.changed_at = Some(now);
        }
        let is_due = self.changed_at.is_some_and(|time| now <= time + self.active_period)
            || self.last_read.is_none_or(|time| now >= time + self.max_interval);
        if is_due {
            self.last_read = Some(now);
        }
        is_due
    }

    /// Makes the next poll reread the files.
    pub fn force_read(&mut self) {
        self.last_read = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_reread_soon_after_a_change_and_otherwise_rarely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("card.json");
        let start = Instant::now();
        let mut watch = FileWatch::new(Duration::from_secs(1), Duration::from_secs(10));
        let due = (0..20).filter(|second| {
            match second {
                14 => std::fs::write(&path, "new").unwrap(),
                18 => watch.force_read(),
                _ => {}
            }
            watch.is_due([&path], start + Duration::from_secs(*second))
        });
        assert_eq!(Vec::from_iter(due), [0, 1, 11, 14, 15, 18]);
    }
}
