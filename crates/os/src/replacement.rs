//! Replaces files atomically: a temporary file is written in full and then renamed, so readers find the old content or
//! the new one.
//!
//! The temporary file must be on the file system of the target. A symbolic link at the target is replaced, not followed,
//! and the target's permissions are not inherited. After an error the target is unchanged, unless only the sync of its
//! directory has failed.

use std::borrow::Borrow;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::thread;
use std::time::Duration;

use tempfile::NamedTempFile;

use crate::{sync_dir, sync_file};

/// The number of retries of a refused rename for [`CommitMode::waits_for_readers`], and the delay before each.
const RETRIES: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(30);

/// Options for renaming a temporary file over its target.
#[derive(Clone, Copy, Debug)]
pub struct CommitMode {
    /// Whether to sync the file before the rename. Otherwise a power cut may leave the target empty.
    pub syncs_file: bool,
    /// Whether to sync the directory after the rename. Otherwise a power cut may bring back the old file.
    pub syncs_dir: bool,
    /// Whether to retry for 0.6 seconds on Windows, which refuses to replace a file while another process reads it.
    pub waits_for_readers: bool,
}

impl CommitMode {
    /// The new content survives a power cut.
    pub const DURABLE: CommitMode = CommitMode { syncs_file: true, syncs_dir: true, waits_for_readers: false };

    /// Does not sync anything to disk.
    pub const UNSYNCED: CommitMode = CommitMode { syncs_file: false, syncs_dir: false, waits_for_readers: false };

    /// Renames `temporary`, which is open as `file`, to `target`, or deletes it if that fails. An owned file is closed
    /// before the rename; pass a reference to keep a lock on it.
    pub fn rename(self, file: impl Borrow<File>, temporary: &Path, target: &Path) -> io::Result<()> {
        let synced = if self.syncs_file { sync_file(file.borrow()) } else { Ok(()) };
        drop(file);
        let retries = if self.waits_for_readers && cfg!(windows) { RETRIES } else { 0 };
        if let Err(error) = synced.and_then(|()| rename_with_retries(temporary, target, retries)) {
            let _: io::Result<()> = fs::remove_file(temporary);
            return Err(error);
        }
        let dir = target.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        if self.syncs_dir { sync_dir(dir) } else { Ok(()) }
    }

    /// Like [`CommitMode::rename`], for a temporary file with a random name.
    pub fn persist(self, temporary: NamedTempFile, target: &Path) -> io::Result<()> {
        let (file, path) = temporary.keep()?;
        self.rename(file, &path, target)
    }
}

fn rename_with_retries(from: &Path, to: &Path, retries: u32) -> io::Result<()> {
    for _ in 0..retries {
        if fs::rename(from, to).is_ok() {
            return Ok(());
        }
        thread::sleep(RETRY_DELAY);
    }
    fs::rename(from, to)
}

/// Durably replaces the file `name` in `dir` with one whose permissions follow the umask.
///
/// Only one caller at a time may replace a given name, because the temporary file is always `.NAME.tmp`. If a crash or
/// an error leaves it behind, the next call overwrites it.
pub fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!(".{name}.tmp"));
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    CommitMode::DURABLE.rename(file, &temporary, &dir.join(name))
}

/// Replaces the file `name` in or below `dir` with one that only its owner can read on Unix. Several callers may do so
/// at once, and the last one wins.
pub fn replace_private(dir: &Path, name: impl AsRef<Path>, bytes: &[u8], commit: CommitMode) -> io::Result<()> {
    let mut temporary = NamedTempFile::new_in(dir)?;
    temporary.write_all(bytes)?;
    commit.persist(temporary, &dir.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_leaves_no_temporary() {
        let dir = tempfile::tempdir().unwrap();
        replace(dir.path(), "a.json", b"old, and longer").unwrap();
        replace(dir.path(), "a.json", b"new").unwrap();
        assert_eq!(fs::read(dir.path().join("a.json")).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_write_that_fails_leaves_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        replace(dir.path(), "a.json", b"old").unwrap();
        // A directory with the temporary file's name makes the write fail, even for root.
        fs::create_dir(dir.path().join(".a.json.tmp")).unwrap();
        replace(dir.path(), "a.json", b"new").unwrap_err();
        assert_eq!(fs::read(dir.path().join("a.json")).unwrap(), b"old");
    }

    #[test]
    fn a_temporary_file_left_by_a_crash_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(".a.json.tmp"), b"half a fi").unwrap();
        replace(dir.path(), "a.json", b"new").unwrap();
        assert_eq!(fs::read(dir.path().join("a.json")).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_rename_that_fails_leaves_no_temporary() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        replace(dir.path(), "a", b"new").unwrap_err();
        replace_private(dir.path(), "a", b"new", CommitMode { waits_for_readers: true, ..CommitMode::DURABLE })
            .unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[cfg(unix)]
    #[test]
    fn a_private_file_takes_the_place_of_a_link_without_following_it() {
        let dir = tempfile::tempdir().unwrap();
        let [link, public] = ["link", "public"].map(|name| dir.path().join(name));
        fs::write(&public, "old").unwrap();
        std::os::unix::fs::symlink(&public, &link).unwrap();
        replace_private(dir.path(), "link", b"secret", CommitMode::UNSYNCED).unwrap();
        assert_eq!(crate::FileStamp::of(&link.symlink_metadata().unwrap()).mode, 0o600);
        assert_eq!([link, public].map(|path| fs::read_to_string(path).unwrap()), ["secret", "old"]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[cfg(unix)]
    #[test]
    fn other_files_get_the_usual_permissions() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("written"), "").unwrap();
        replace(dir.path(), "replaced", b"").unwrap();
        let mode = |name| crate::FileStamp::at(dir.path().join(name)).unwrap().mode;
        assert_eq!(mode("replaced"), mode("written"));
    }
}
