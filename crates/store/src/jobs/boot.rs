//! The number of each start of a master: `boot.json`. It is the upper part of the job numbers and of the epochs of
//! loans, so it must not repeat, even after an older copy of the directory was put back.
//!
//! - The number grows by one with each start, or by the minutes since the previous start if these are more. So it
//!   passes the numbers that a snapshot of the file system has missed, although nothing shows that a snapshot was
//!   rolled back.
//! - Each start creates an empty *witness* file and notes its inode and time of creation. Any tool that copies the
//!   directory gives the witness others. Such a start skips at least [`LEAST_SKIP`] numbers, and more the later it is,
//!   so that two restores of the same copy differ too.
//!
//! The format of the file also keeps version 0.1 from starting with jobs whose options it would ignore: see
//! [`Barrier`].

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use mutirao_os::sync_dir;
use mutirao_state_machine::JobSpec;
use mutirao_wire::{StoredOptions, Submit};
use serde::{Deserialize, Serialize};

use crate::disk::if_found;
use crate::state_dir::{io_error, unreadable};
use crate::{Dir, StateError};

/// Name of the file. It is outside the jobs directory, so that deleting the jobs does not reset the count.
pub(crate) const BOOT: &str = "boot.json";

/// The witness is called this, followed by the number of its start.
const WITNESS: &str = "start-";

/// An empty file that exists from a restore until the master has caught up with its group.
const CATCHING_UP: &str = "catching-up";

/// The format that every version reads.
const FORMAT: u64 = 1;

/// The same content, while a stored job has a newer option.
const NEWER_FORMAT: u64 = 2;

/// Job numbers have 24 bits for the start.
const END: u32 = 1 << 24;

const LEAST_SKIP: u64 = 100;

/// A restore skips up to this many further numbers: one for each tenth of a second, starting over after 33 minutes.
const SKIP_SPREAD: u64 = 20_000;

/// The last start. Releases up to commit d550743 write only the first two fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Start {
    format: u64,
    pub(super) boot: u32,
    /// Milliseconds since 1970.
    #[serde(default)]
    at: u64,
    #[serde(default)]
    witness: Option<String>,
    /// The number of the last start that found a copy; 0 if none has.
    #[serde(default)]
    pub(super) restored: u32,
}

/// The last start; `None` if none was counted here.
pub(super) fn read(dir: &Dir) -> Result<Option<Start>, StateError> {
    let file = dir.join(BOOT);
    let Some(text) = dir.read(BOOT).map_err(unreadable(&file))? else { return Ok(None) };
    let what = match serde_json::from_slice::<Start>(&text) {
        Ok(Start { format: FORMAT | NEWER_FORMAT, boot: 0, .. }) => "boot is 0; expected 1 or more".to_owned(),
        Ok(content @ Start { format: FORMAT | NEWER_FORMAT, .. }) => return Ok(Some(content)),
        Ok(content) => format!("format is {}; this version reads up to format {NEWER_FORMAT}", content.format),
        Err(error) => error.to_string(),
    };
    Err(StateError::Damaged { file, what })
}

/// Chooses the number of this start and stores it durably. `now` is in milliseconds since 1970. `has_newer` says
/// whether a job that may still run has a newer option; it is `None` if the jobs were not read.
pub(super) fn advance(
    dir: &Dir,
    before: Option<&Start>,
    has_newer: Option<bool>,
    now: u64,
) -> Result<Start, StateError> {
    let witness_of = |boot: u32| dir.join(&format!("{WITNESS}{boot}"));
    let is_copy = before.is_some_and(|it| it.witness.is_some() && it.witness != describe(&witness_of(it.boot)));
    let boot = before.map_or(1, |before| before.boot.saturating_add(step(before, is_copy, now)));
    if boot >= END {
        return Err(StateError::Damaged { file: dir.join(BOOT), what: "no number of a start is left".to_owned() });
    }
    let create = |path: &Path| File::create(path).map(drop).map_err(io_error("write", path));
    if is_copy {
        create(&dir.join(CATCHING_UP))?;
    }
    let witness = witness_of(boot);
    create(&witness)?;
    // Without this, a power cut could keep the new number and lose the files that belong to it.
    sync_dir(&dir.path).map_err(io_error("sync", &dir.path))?;
    let restored = if is_copy { boot } else { before.map_or(0, |before| before.restored) };
    let format = match has_newer {
        Some(true) => NEWER_FORMAT,
        Some(false) => FORMAT,
        None => before.map_or(FORMAT, |before| before.format),
    };
    let start = Start { format, boot, at: now, witness: describe(&witness), restored };
    dir.replace_json(BOOT, &start).map_err(io_error("write", &dir.join(BOOT)))?;
    // A witness that stays is empty and is never looked at again.
    let _: io::Result<()> = remove_witnesses(&dir.path, Some(&witness));
    Ok(start)
}

/// Raises the format before the first job with a newer option is stored, so that version 0.1 refuses to start.
///
/// The job log cannot say this itself, because it keeps the records of removed jobs for a long time. This file is
/// written at each start, so a downgrade is possible again after a start without such jobs.
pub(super) struct Barrier {
    pub(super) dir: Dir,
    pub(super) start: Start,
}

impl Barrier {
    /// Must succeed before these jobs are stored. The error says why it has not.
    pub(super) fn prepare<'s>(&mut self, mut jobs: impl Iterator<Item = &'s JobSpec>) -> Result<(), String> {
        if self.start.format == FORMAT && jobs.any(is_newer) {
            let raised = Start { format: NEWER_FORMAT, ..self.start.clone() };
            self.dir.replace_json(BOOT, &raised).map_err(|error| format!("cannot write {BOOT}: {error}"))?;
            self.start = raised;
        }
        Ok(())
    }
}

/// Whether a job has an option that version 0.1 would ignore.
pub(super) fn is_newer(spec: &JobSpec) -> bool {
    let stored = StoredOptions::split(spec.key.as_deref()).1.unwrap_or_default();
    let job = Submit::new(spec.service.clone(), spec.method.clone(), spec.params.clone());
    stored.options.newer_option(&Submit { timeout: Some(spec.timeout), ..job }).is_some()
}

/// Removes all witnesses but one. Without any, the next start takes the state for a restored copy.
pub(crate) fn remove_witnesses(dir: &Path, kept: Option<&Path>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(WITNESS) && Some(&*entry.path()) != kept {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// By how much the number grows after this start.
fn step(before: &Start, is_copy: bool, now: u64) -> u32 {
    let pause = now.abs_diff(before.at);
    let skip = LEAST_SKIP + pause / 100 % SKIP_SPREAD;
    let step = match before.witness {
        // State of an earlier release has no witness, so it may be a copy too.
        None => skip,
        Some(_) if is_copy => skip + pause / 60_000,
        Some(_) => pause / 60_000,
    };
    // A clock that is wrong by years must not use up the numbers.
    let most = END.saturating_sub(before.boot) / 16;
    u32::try_from(step).unwrap_or(most).min(most).max(1)
}

/// What a file keeps when it is renamed or gets another owner, and what a copy of it does not have.
pub(crate) fn describe(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(&metadata);
    #[cfg(not(unix))]
    let inode = 0;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Some(format!("{inode} {}", created.unwrap_or_default().as_nanos()))
}

/// Whether the master was restored and has not caught up with its group since.
pub(super) fn is_catching_up(dir: &Dir) -> bool {
    dir.join(CATCHING_UP).exists()
}

/// Notes that a restored master has caught up with its group. After an error, the next start waits for the group again.
pub fn caught_up(dir: &Dir) -> io::Result<()> {
    if_found(fs::remove_file(dir.join(CATCHING_UP))).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn start(path: &Path, now: u64) -> Start {
        let dir = Dir::plain(path);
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
    fn each_restore_of_a_copy_passes_the_starts_that_the_copy_has_missed() {
        let [dir, backup, elsewhere] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        start(dir.path(), 0);
        copy(dir.path(), backup.path());
        let mut last = (1..50).map(|now| start(dir.path(), now).boot).max().unwrap();
        // The first copy overwrites the files of the directory, and the second one goes to an empty one.
        for (place, now) in [(&dir, 1000), (&elsewhere, 2000)] {
            copy(backup.path(), place.path());
            let restored = start(place.path(), now);
            assert!(restored.boot > last && restored.restored == restored.boot, "{restored:?} after {last}");
            let next = start(place.path(), now + 1);
            assert_eq!((next.boot, next.restored), (restored.boot + 1, restored.boot));
            last = next.boot;
        }
    }

    #[test]
    fn a_restored_master_catches_up_until_it_says_otherwise_and_a_moved_one_does_not() {
        let [base, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let moved = base.path().join("moved");
        fs::create_dir(base.path().join("first")).unwrap();
        start(&base.path().join("first"), 0);
        fs::rename(base.path().join("first"), &moved).unwrap();
        assert_eq!(start(&moved, 1).boot, 2);
        assert!(!is_catching_up(&Dir::plain(&moved)));
        copy(&moved, other.path());
        start(other.path(), 2);
        start(other.path(), 3);
        assert!(is_catching_up(&Dir::plain(other.path())));
        caught_up(&Dir::plain(other.path())).unwrap();
        assert!(!is_catching_up(&Dir::plain(other.path())));
    }

    #[test]
    fn a_clock_that_jumps_by_decades_does_not_use_up_the_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let boots: Vec<u32> = (0..20).map(|nth| start(dir.path(), nth % 2 * 40_000_000 * MINUTE).boot).collect();
        assert!(boots.is_sorted_by(|one, next| one < next) && boots[19] < END - 1_000_000, "{boots:?}");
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
            let error = read(&Dir::plain(dir.path())).unwrap_err();
            assert!(matches!(error, StateError::Damaged { .. }), "{error:?}");
            assert!(error.to_string().contains(what), "{error}");
            assert_eq!(fs::read_to_string(dir.path().join(BOOT)).unwrap(), text);
        }
    }
}
