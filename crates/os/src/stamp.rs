//! Detects file changes from metadata alone: take a [`FileStamp`] now, and compare it with one taken later.
//!
//! | compare | if |
//! |---|---|
//! | whole stamps | any change counts; this is the safe choice |
//! | [`FileStamp::ignoring_links`] | hard links to the file come and go |
//! | [`FileStamp::size_and_time`] | two machines or two boots must agree, or only writes count |
//! | [`FileStamp::digest`] | there are many files, and one number for each must do |
//!
//! Equal stamps prove that nothing has changed only if the earlier one had [settled](FileStamp::settles_in) when the
//! file was read, and its file system [shows changes](shows_changes). Otherwise compare the content, or check again
//! later.

use std::fs::{FileType, Metadata};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The metadata of a file, directory or link that is used to detect changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    pub kind: FileType,
    /// The size in bytes.
    pub size: u64,
    pub modified: SystemTime,
    /// The time of the last change (ctime), which no program can set, in nanoseconds since 1970. 0 on Windows.
    pub changed: i64,
    /// The device and inode numbers, or zeroes.
    pub id: (u64, u64),
    /// The nine permission bits.
    pub mode: u32,
    /// The user and group ids, or zeroes.
    pub owner: (u32, u32),
    /// The full `st_mode`, or 0 on Windows.
    raw_mode: u32,
}

impl FileStamp {
    pub fn of(metadata: &Metadata) -> FileStamp {
        let stamp = FileStamp {
            kind: metadata.file_type(),
            size: metadata.len(),
            // All supported platforms provide the modification time.
            modified: metadata.modified().unwrap_or(UNIX_EPOCH),
            changed: 0,
            id: (0, 0),
            mode: 0o644,
            owner: (0, 0),
            raw_mode: 0,
        };
        #[cfg(unix)]
        let stamp = {
            use std::os::unix::fs::MetadataExt;
            FileStamp {
                changed: metadata.ctime().saturating_mul(1_000_000_000).saturating_add(metadata.ctime_nsec()),
                id: (metadata.dev(), metadata.ino()),
                mode: metadata.mode() & 0o777,
                owner: (metadata.uid(), metadata.gid()),
                raw_mode: metadata.mode(),
                ..stamp
            }
        };
        stamp
    }

    /// The permissions of a directory. On Windows, they restrict nothing.
    pub fn directory_mode(&self) -> u32 {
        if cfg!(unix) { self.mode } else { 0o777 }
    }

    /// The stamp of the file at `path`, following symbolic links. Fails if it is missing or inaccessible. On a
    /// network disk it may be a minute old, so use [`FileStamp::current`] to detect changes to a user's file.
    pub fn at(path: impl AsRef<Path>) -> io::Result<FileStamp> {
        path.as_ref().metadata().map(|metadata| FileStamp::of(&metadata))
    }

    /// Like [`FileStamp::at`], but also shows what other machines have just done.
    pub fn current(path: impl AsRef<Path>) -> io::Result<FileStamp> {
        crate::current_metadata(path.as_ref(), Path::metadata).map(|metadata| FileStamp::of(&metadata))
    }

    /// A copy without the ctime, so that creating or removing a hard link does not count as a change. Comparing such
    /// stamps misses a write that keeps the size and restores the modification time.
    pub fn ignoring_links(self) -> FileStamp {
        FileStamp { changed: 0, ..self }
    }

    /// The size and modification time, which do not depend on the machine, mount, permissions or links.
    pub fn size_and_time(&self) -> (u64, SystemTime) {
        (self.size, self.modified)
    }

    /// Hashes the file type, permissions and inode and, except for a directory, the size and modification time. The
    /// ctime is included only if `is_private`, meaning that the file is never hard-linked.
    ///
    /// Workers store this digest to decide whether a setup command must run again, so changing the algorithm would
    /// rerun all setups.
    pub fn digest(&self, is_private: bool) -> u64 {
        let mut hasher = DefaultHasher::new();
        if !self.kind.is_dir() {
            (self.size, Some(self.modified), is_private).hash(&mut hasher);
        }
        if cfg!(unix) {
            (self.raw_mode, self.id.1).hash(&mut hasher);
            if is_private && !self.kind.is_dir() {
                self.changed.hash(&mut hasher);
            }
        }
        hasher.finish()
    }

    /// The modification time in nanoseconds since 1970. Earlier times are negative on Unix, and 0 on Windows.
    pub fn modified_nanoseconds(&self) -> i64 {
        match UNIX_EPOCH.duration_since(self.modified) {
            Ok(before) if cfg!(unix) => i64::try_from(before.as_nanos()).map_or(i64::MIN, |before| -before),
            _ => nanoseconds_of(self.modified),
        }
    }

    /// The ctime on Unix, or the modification time on Windows.
    pub fn last_change(&self) -> SystemTime {
        if cfg!(unix) { UNIX_EPOCH + Duration::from_nanos(self.changed.unsigned_abs()) } else { self.modified }
    }

    /// How much longer the file could change without its stamp changing, given the granularity of file timestamps. Zero
    /// if any later change will show.
    pub fn settles_in(&self) -> Duration {
        // A ctime that is a multiple of 10 ms suggests a file system with coarse timestamps, so assume the coarsest:
        // two seconds. All others follow the kernel's clock tick.
        let step: i64 = if self.changed % 10_000_000 == 0 { 2_100_000_000 } else { 20_000_000 };
        let left = self.changed.saturating_add(step).saturating_sub(nanoseconds_of(SystemTime::now()));
        Duration::from_nanos(left.clamp(0, step).unsigned_abs())
    }
}

/// A time in nanoseconds since 1970. Earlier times count as 0.
pub fn nanoseconds_of(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Whether stamps detect every change below `dir`. On tmpfs, writes through a memory map may not update the timestamps.
/// FAT, exFAT and many FUSE file systems have no real ctime.
#[cfg(target_os = "linux")]
pub fn shows_changes(dir: &Path) -> bool {
    const UNRELIABLE: [rustix::fs::FsWord; 4] = [0x0102_1994, 0x4d44, 0x2011_bab0, 0x6573_5546];
    rustix::fs::statfs(dir).is_ok_and(|disk| !UNRELIABLE.contains(&disk.f_type))
}

/// Whether stamps detect every change. This needs a ctime, which only Unix has.
#[cfg(not(target_os = "linux"))]
pub fn shows_changes(_: &Path) -> bool {
    cfg!(unix)
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs::{self, File, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    fn write(path: &Path, text: &str, modified: SystemTime) {
        fs::write(path, text).unwrap();
        File::open(path).unwrap().set_modified(modified).unwrap();
    }

    /// Returns the names of the comparisons that detect `change`.
    fn noticed_by(change: impl FnOnce(&Path)) -> Vec<&'static str> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, "old", UNIX_EPOCH);
        let old = FileStamp::at(&path).unwrap();
        while !old.settles_in().is_zero() {
            std::thread::sleep(old.settles_in());
        }
        change(&path);
        let new = FileStamp::at(&path).unwrap();
        let comparisons = [
            ("whole", old != new),
            ("private digest", old.digest(true) != new.digest(true)),
            ("ignoring links", old.ignoring_links() != new.ignoring_links()),
            ("shared digest", old.digest(false) != new.digest(false)),
            ("size and time", old.size_and_time() != new.size_and_time()),
        ];
        comparisons.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
    }

    #[test]
    fn each_comparison_ignores_only_what_it_promises_to() {
        let all = ["whole", "private digest", "ignoring links", "shared digest", "size and time"];
        assert_eq!(noticed_by(|path| drop(fs::read(path).unwrap())), all[..0]);
        assert_eq!(noticed_by(|path| fs::hard_link(path, path.with_extension("link")).unwrap()), all[..2]);
        assert_eq!(noticed_by(|path| write(path, "new", UNIX_EPOCH)), all[..2]);
        assert_eq!(noticed_by(|path| fs::set_permissions(path, Permissions::from_mode(0o700)).unwrap()), all[..4]);
        let swap = |path: &Path| {
            write(&path.with_extension("new"), "new", UNIX_EPOCH);
            fs::rename(path.with_extension("new"), path).unwrap();
        };
        assert_eq!(noticed_by(swap), all[..4]);
        assert_eq!(noticed_by(|path| write(path, "longer", UNIX_EPOCH)), all);
        assert_eq!(noticed_by(|path| fs::write(path, "new").unwrap()), all);
    }

    #[test]
    fn stored_digests_keep_their_values() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "text").unwrap();
        for found in [dir.path().metadata().unwrap(), dir.path().join("file").metadata().unwrap()] {
            let mut hasher = DefaultHasher::new();
            if found.is_file() {
                (found.len(), found.modified().ok(), false).hash(&mut hasher);
            }
            (found.mode(), found.ino()).hash(&mut hasher);
            assert_eq!(FileStamp::of(&found).digest(false), hasher.finish());
        }
    }

    #[test]
    fn times_before_1970_are_negative() {
        let now = FileStamp::at(".").unwrap();
        let distance = Duration::from_millis(1500);
        let times = [UNIX_EPOCH - distance, UNIX_EPOCH, UNIX_EPOCH + distance];
        let nanoseconds = times.map(|modified| FileStamp { modified, ..now }.modified_nanoseconds());
        assert_eq!(nanoseconds, [-1_500_000_000, 0, 1_500_000_000]);
    }

    #[test]
    fn a_stamp_settles_one_step_of_the_clock_after_its_change() {
        let now = FileStamp::at(".").unwrap();
        let settles_in = |changed| FileStamp { changed, ..now }.settles_in().as_millis();
        let next_year = (nanoseconds_of(SystemTime::now()) / 1_000_000_000 + 365 * 86_400) * 1_000_000_000;
        assert_eq!([1, next_year + 1, next_year].map(settles_in), [0, 20, 2100]);
    }
}
