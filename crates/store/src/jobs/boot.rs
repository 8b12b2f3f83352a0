//! A master's *boot number*, which identifies each of its starts and is stored in `boot.json`. It forms the high bits
//! of job numbers and loan epochs, so it must never repeat, even if an older copy of the state directory is restored.
//!
//! - The number grows by one with each start, or by the minutes since the previous start if that is more. It thus skips
//!   the numbers used since a file system snapshot, although a rollback to the snapshot cannot be detected.
//! - Each start creates an empty *witness* file and records its inode and creation time, which change when any tool
//!   copies the directory. A start on such a copy skips at least [`MIN_SKIP`] numbers, and more the later it is, so
//!   that two restores of the same copy differ too.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use mutirao_os::sync_dir;
use serde::{Deserialize, Serialize};

use crate::disk::if_found;
use crate::state_dir::{io_error, unreadable};
use crate::{DataDir, StateError};

/// The file with the boot number. It is outside the jobs directory, so that deleting the jobs does not reset the
/// number.
pub(crate) const BOOT: &str = "boot.json";

/// The name prefix of the witness file, which the boot number follows. Each start creates this empty file, so that the
/// next one can tell from its inode whether the directory was copied.
const WITNESS: &str = "start-";

/// An empty file that exists from a restore until the master has caught up with its group.
const CATCHING_UP: &str = "catching-up";

/// The format number of `boot.json`. Format 1 has the same keys.
const FORMAT: u64 = 2;

/// Job numbers reserve 24 bits for the boot number.
const BOOT_LIMIT: u32 = 1 << 24;

const MIN_SKIP: u64 = 100;

/// The numbers skipped after a salvage: more attempts than any job can have had in the lost part of the log.
const SKIP_AFTER_LOSS: u32 = 10_000;

/// After a restore, the boot number advances by an extra amount below this limit, so that two restores of one copy get
/// different numbers. The amount is one per tenth of a second since the last start, and wraps around after 33 minutes.
const SKIP_SPREAD: u64 = 20_000;

/// The record of the most recent start. Releases up to commit d550743 write only the first two fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BootRecord {
    format: u64,
    pub(super) boot: u32,
    /// The time of the start, in milliseconds since 1970.
    #[serde(default)]
    at: u64,
    #[serde(default)]
    witness: Option<String>,
    /// The boot number of the last start that detected a restored copy or salvaged the jobs, or 0 if none has.
    #[serde(default)]
    pub(super) restored: u32,
    /// If a salvage has set `restored`, the boot number of the last start that detected a restored copy, or 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) before_salvage: Option<u32>,
}

/// Reads the record of the previous start, if there was one.
pub(super) fn read(dir: &DataDir) -> Result<Option<BootRecord>, StateError> {
    let file = dir.join(BOOT);
    let Some(text) = dir.read(BOOT).map_err(unreadable(&file))? else { return Ok(None) };
    let what = match serde_json::from_slice::<BootRecord>(&text) {
        Ok(BootRecord { format: 1..=FORMAT, boot: 0, .. }) => {
            "`boot`, which numbers this master's starts, is 0; expected 1 or more".to_owned()
        }
        Ok(content @ BootRecord { format: 1..=FORMAT, .. }) => return Ok(Some(content)),
        Ok(content) => format!("format is {}; this version reads up to format {FORMAT}", content.format),
        Err(error) => error.to_string(),
    };
    Err(StateError::Damaged { file, what })
}

/// Records that part of the job log is lost, so that job ids and attempt numbers skip ahead as after a restore.
/// `highest` is the highest boot or attempt number in the rest of the log. Returns a boot number that no start uses.
pub(super) fn skip_lost_numbers(dir: &DataDir, highest: u32, now: u64) -> Result<u32, StateError> {
    Ok(advance(dir, read(dir)?.as_ref(), Some(highest), now)?.boot)
}

/// Chooses the next boot number and stores it durably. `now` is in milliseconds since 1970.
/// `lost_after` is the highest number that is known to be used, if later records are lost.
pub(super) fn advance(
    dir: &DataDir,
    before: Option<&BootRecord>,
    lost_after: Option<u32>,
    now: u64,
) -> Result<BootRecord, StateError> {
    let witness_of = |boot: u32| dir.join(&format!("{WITNESS}{boot}"));
    let is_copy = before.is_some_and(|it| it.witness.is_some() && it.witness != file_identity(&witness_of(it.boot)));
    let next = before.map_or(1, |before| before.boot.saturating_add(step(before, is_copy, now)));
    let boot = lost_after.map_or(next, |highest| next.max(highest).saturating_add(SKIP_AFTER_LOSS));
    if boot >= BOOT_LIMIT {
        return Err(StateError::Damaged {
            file: dir.join(BOOT),
            what: "this file numbers the master's starts, and the number has reached its limit".to_owned(),
        });
    }
    let create = |path: &Path| File::create(path).map(drop).map_err(io_error("write", path));
    if is_copy {
        create(&dir.join(CATCHING_UP))?;
    }
    let witness = witness_of(boot);
    create(&witness)?;
    // Without this sync, a power failure could persist the new boot number but lose the empty files that were just
    // created.
    sync_dir(&dir.path).map_err(io_error("sync", &dir.path))?;
    let restored = if is_copy || lost_after.is_some() { boot } else { before.map_or(0, |before| before.restored) };
    let before_salvage = match lost_after {
        _ if is_copy => None,
        Some(_) => Some(before.map_or(0, |before| before.before_salvage.unwrap_or(before.restored))),
        None => before.and_then(|before| before.before_salvage),
    };
    let start =
        BootRecord { format: FORMAT, boot, at: now, witness: file_identity(&witness), restored, before_salvage };
    dir.replace_json(BOOT, &start).map_err(io_error("write", &dir.join(BOOT)))?;
    // A leftover witness file is harmless: it is empty and never read again.
    let _: io::Result<()> = remove_witnesses(&dir.path, Some(&witness));
    Ok(start)
}

/// Removes all witness files except `kept`. If none is left, the next start treats the state as a restored copy.
pub(crate) fn remove_witnesses(dir: &Path, kept: Option<&Path>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(WITNESS) && Some(&*entry.path()) != kept {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// The amount by which to advance the boot number of `before`.
fn step(before: &BootRecord, is_copy: bool, now: u64) -> u32 {
    let elapsed = now.abs_diff(before.at);
    let skip = MIN_SKIP + elapsed / 100 % SKIP_SPREAD;
    let step = match before.witness {
        // State written by an earlier release has no witness file, so assume that it may be a copy.
        None => skip,
        Some(_) if is_copy => skip + elapsed / 60_000,
        Some(_) => elapsed / 60_000,
    };
    // A clock that is off by years must not exhaust the boot numbers.
    let max_step = BOOT_LIMIT.saturating_sub(before.boot) / 16;
    u32::try_from(step).unwrap_or(max_step).min(max_step).max(1)
}

/// The inode and creation time of a file. They survive a rename or a change of owner, but not a copy.
pub(crate) fn file_identity(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(&metadata);
    #[cfg(not(unix))]
    let inode = 0;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Some(format!("{inode} {}", created.unwrap_or_default().as_nanos()))
}

/// Whether the master was restored and has not caught up with its group since.
pub(super) fn is_catching_up(dir: &DataDir) -> bool {
    dir.join(CATCHING_UP).exists()
}

/// Records that a restored master has caught up with its group. If this fails, the next start waits for the group
/// again.
pub fn mark_caught_up(dir: &DataDir) -> io::Result<()> {
    if_found(fs::remove_file(dir.join(CATCHING_UP))).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn start(path: &Path, now: u64) -> BootRecord {
        let dir = DataDir::plain(path);
        advance(&dir, read(&dir).unwrap().as_ref(), None, now).unwrap()
    }

    fn copy(from: &Path, to: &Path) {
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }

    #[test]
    fn the_number_grows_by_one_or_by_the_minutes_since_the_last_start() {
        let dir = tempfile::tempdir().unwrap();
        let boots = [0, 1, 2, 60 * MINUTE + 2].map(|now| start(dir.path(), now));
        assert_eq!(boots.clone().map(|it| it.boot), [1, 2, 3, 63]);
        assert!(boots.iter().all(|it| it.restored == 0));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "old witnesses are removed");
    }

    #[test]
    fn each_restore_skips_the_boot_numbers_used_since_the_copy() {
        let [dir, backup, elsewhere] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        start(dir.path(), 0);
        copy(dir.path(), backup.path());
        let mut last = (1..50).map(|now| start(dir.path(), now).boot).max().unwrap();
        // Restore the backup twice: first over the original directory, and then into an empty one.
        for (data_dir, now) in [(&dir, 1000), (&elsewhere, 2000)] {
            copy(backup.path(), data_dir.path());
            let restored = start(data_dir.path(), now);
            assert!(restored.boot > last && restored.restored == restored.boot, "{restored:?} after {last}");
            let next = start(data_dir.path(), now + 1);
            assert_eq!((next.boot, next.restored), (restored.boot + 1, restored.boot));
            last = next.boot;
        }
    }

    #[test]
    fn a_salvage_is_told_from_a_restore() {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let salvaged = |path: &Path| {
            let boot = skip_lost_numbers(&DataDir::plain(path), 1, 0).unwrap();
            let next = start(path, 0);
            assert_eq!(next.restored, boot);
            next.before_salvage
        };
        start(dir.path(), 0);
        assert_eq!([salvaged(dir.path()), salvaged(dir.path())], [Some(0); 2]);
        copy(dir.path(), other.path());
        let restored = start(other.path(), 0);
        assert_eq!((restored.before_salvage, salvaged(other.path())), (None, Some(restored.boot)));
    }

    #[test]
    fn a_restored_master_must_catch_up_but_a_moved_one_need_not() {
        let [base, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let moved = base.path().join("moved");
        fs::create_dir(base.path().join("first")).unwrap();
        start(&base.path().join("first"), 0);
        fs::rename(base.path().join("first"), &moved).unwrap();
        assert_eq!(start(&moved, 1).boot, 2);
        assert!(!is_catching_up(&DataDir::plain(&moved)));
        copy(&moved, other.path());
        start(other.path(), 2);
        start(other.path(), 3);
        assert!(is_catching_up(&DataDir::plain(other.path())));
        mark_caught_up(&DataDir::plain(other.path())).unwrap();
        assert!(!is_catching_up(&DataDir::plain(other.path())));
    }

    #[test]
    fn a_clock_that_jumps_by_decades_does_not_use_up_the_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let boots: Vec<u32> = (0..20).map(|nth| start(dir.path(), nth % 2 * 40_000_000 * MINUTE).boot).collect();
        assert!(boots.is_sorted_by(|one, next| one < next) && boots[19] < BOOT_LIMIT - 1_000_000, "{boots:?}");
    }

    #[test]
    fn the_count_of_an_earlier_release_is_continued_and_a_damaged_one_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(BOOT), "{\"format\":1,\"boot\":7}\n").unwrap();
        let next = start(dir.path(), 500);
        assert_eq!((next.boot, next.restored), (112, 0));
        for (text, what) in [
            ("", "EOF"),
            ("{\"format\":3,\"boot\":7}", "format is 3"),
            ("{\"format\":1,\"boot\":0}", "expected 1 or more"),
            ("{\"format\":1,\"boot\":-1}", "u32"),
        ] {
            fs::write(dir.path().join(BOOT), text).unwrap();
            let error = read(&DataDir::plain(dir.path())).unwrap_err();
            assert!(matches!(error, StateError::Damaged { .. }), "{error:?}");
            assert!(error.to_string().contains(what), "{error}");
            assert_eq!(fs::read_to_string(dir.path().join(BOOT)).unwrap(), text);
        }
    }
}
