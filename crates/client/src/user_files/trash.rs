//! Where old versions of users' files are kept, and for how long.
//!
//! The *home* trash is `trash/` in the state directory. Each other file system gets one that is named
//! `.mutirao-trash-UID`, so that keeping a file is always a rename.
//!
//! ```text
//!   runs/LOG/N-NAME~   files replaced or removed by the command with this log; kept for LIFETIME
//!   outputs/HASH       the previous version of our own unedited output at the path with this hash; also evicted for space
//!   logs/              see `log`
//!   locations          home trash only: the paths of the other trashes, as JSON lines
//!   JOB_ID/            home trash only: files kept by release 0.5.0, which never expire
//! ```

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_files::local::with_path;
use mutirao_files::project::TRASH_PREFIX;
use mutirao_os::{FileStamp, create_scratch_dir, disk_space, remove_all, state_directory, user_id};

use super::log::{UndoLog, UndoLogLine};
use super::{canonical, partial};
use crate::json_lines::{self, StoredPath};

/// How long after the end of a command its changes can be undone.
pub const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// How often commands check the trash for expired entries.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// A disk is low on space if it has fewer free bytes than this, or than a twentieth of its size if that is less.
const RESERVE: u64 = 1 << 30;

pub(super) const LOGS: &str = "logs";
pub(super) const RUNS: &str = "runs";
pub(super) const OUTPUTS: &str = "outputs";
const LOCATIONS: &str = "locations";
const GIT_IGNORE: &str = ".gitignore";

/// A marker file whose modification time is that of the last expiry check.
const EXPIRY_MARK: &str = "expired";

pub(super) fn home() -> io::Result<PathBuf> {
    let state = state_directory().map_err(io::Error::other)?;
    Ok(state.join("trash"))
}

/// The path of this user's trash in a directory.
pub(super) fn trash_in(dir: &Path) -> PathBuf {
    dir.join(format!("{TRASH_PREFIX}{}", user_id()))
}

/// The trash directories that may be usable for this file, best first: the home trash, the one in the working
/// directory, and those in the file's ancestors that the user owns, outermost first.
pub(super) fn candidates(path: &Path, directory: &Path) -> Vec<PathBuf> {
    let stamp_near = |path: &Path| path.ancestors().find_map(|dir| FileStamp::at(dir).ok());
    let device = path.parent().and_then(stamp_near).map(|stamp| stamp.id.0);
    let is_below = path.starts_with(directory);
    let is_suitable = |dir: &&Path| {
        let is_own = || FileStamp::at(dir).is_ok_and(|stamp| stamp.owner.0 == user_id());
        if is_below { dir.starts_with(directory) } else { is_own() || Some(*dir) == path.parent() }
    };
    let above = Vec::from_iter(path.ancestors().skip(1).filter(is_suitable));
    let all = home().into_iter().chain(above.into_iter().rev().map(trash_in));
    all.filter(|trash| stamp_near(trash).map(|stamp| stamp.id.0) == device).collect()
}

/// Creates a trash directory if it is missing. Fails if it is not writable, or belongs to another user.
pub(super) fn prepare(trash: &Path) -> io::Result<()> {
    create_scratch_dir(trash).map_err(with_path(trash))?;
    let is_home = home().is_ok_and(|home| home == trash);
    let found = FileStamp::of(&trash.symlink_metadata()?);
    // A file system without ownership reports the same owner for everything, so also accept the parent's owner.
    let is_own = found.owner.0 == user_id() || FileStamp::at(trash.join("..")).is_ok_and(|it| it.owner == found.owner);
    let is_trusted = is_home || (found.kind.is_dir() && is_own);
    if !is_trusted {
        return Err(with_path(trash)(io::Error::other("the trash must be a directory that you own")));
    }
    if !trash.join(GIT_IGNORE).exists() {
        fs::write(trash.join(GIT_IGNORE), "*\n").map_err(with_path(trash))?;
    }
    if !is_home && !all(trash).iter().any(|known| known == trash) {
        // If the trash cannot be registered, its files still expire, but `trash empty` misses them.
        let _: io::Result<()> = home().and_then(|home| {
            create_scratch_dir(&home)?;
            let mut file = File::options().create(true).append(true).open(home.join(LOCATIONS))?;
            file.write_all(&json_lines::line(&StoredPath::from(trash))?)
        });
    }
    Ok(())
}

/// The trashes that may contain undo logs for this working directory. The directory's own trash is used only if it is
/// private to this user. Otherwise it may have been copied with the project, and its logs cannot be trusted.
pub(super) fn log_trashes(directory: &Path) -> Vec<PathBuf> {
    let own = trash_in(directory);
    let found = own.symlink_metadata().map(|found| FileStamp::of(&found));
    let is_private = found.is_ok_and(|it| it.owner.0 == user_id() && (cfg!(windows) || it.mode & 0o077 == 0));
    home().into_iter().chain(is_private.then_some(own)).collect()
}

/// All trashes that a command in this working directory knows of.
fn all(directory: &Path) -> Vec<PathBuf> {
    let listed = home().and_then(|home| File::open(home.join(LOCATIONS))).into_iter().flat_map(json_lines::read);
    let listed = listed.map_while(Result::ok).map(|StoredPath(path)| path);
    let others = listed.filter(|trash| trash.symlink_metadata().is_ok_and(|found| found.is_dir()));
    let mut seen = HashSet::new();
    log_trashes(directory).into_iter().chain(others).filter(|trash| seen.insert(trash.clone())).collect()
}

pub(super) fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Whether this path is in a trash's `outputs` directory, which holds earlier versions of unedited outputs.
pub(super) fn is_old_output(kept: &Path) -> bool {
    let is_trash =
        |dir: &Path| home().is_ok_and(|home| home == dir) || dir.parent().is_some_and(|it| trash_in(it) == dir);
    kept.parent().is_some_and(|dir| dir.ends_with(OUTPUTS) && dir.parent().is_some_and(is_trash))
}

fn current_dir() -> PathBuf {
    canonical(Path::new("."))
}

/// The bytes in all trashes.
pub fn size() -> u64 {
    all(&current_dir()).iter().map(|trash| size_of(trash)).sum()
}

fn size_of(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => entries(path).iter().map(|entry| size_of(entry)).sum(),
        found => found.map_or(0, |found| found.len()),
    }
}

/// An old version that is still kept.
pub struct TrashItem {
    /// The start time of the command that moved the file to the trash.
    pub moved: SystemTime,
    /// The batch of the command that moved the file, or else the job's id.
    pub cause: String,
    /// The file's original path.
    pub path: PathBuf,
    /// The file's current path.
    pub kept: PathBuf,
    pub bytes: u64,
}

/// Lists the old versions that are still kept, oldest first, including files set aside in their own directories.
pub fn list() -> io::Result<Vec<TrashItem>> {
    let mut items = Vec::new();
    let mut seen = HashSet::new();
    for log in UndoLog::all(&current_dir()).iter().rev() {
        for change in log.changes()?.into_iter().rev() {
            let Some(StoredPath(kept)) = change.kept else { continue };
            if kept.symlink_metadata().is_ok() && seen.insert(kept.clone()) {
                let cause = log.header.batch.clone().or(change.job).unwrap_or_default();
                items.push(TrashItem { moved: log.started(), cause, path: change.path.0, bytes: size_of(&kept), kept });
            }
        }
    }
    items.reverse();
    Ok(items)
}

/// Empties all trashes, except for what running commands have put there. Returns the number of bytes freed.
pub fn empty() -> io::Result<u64> {
    let before = size();
    let logs = UndoLog::all(&current_dir());
    let running = Vec::from_iter(logs.iter().filter(|log| log.lock().is_err()).map(UndoLog::id));
    for trash in all(&current_dir()) {
        let mut to_delete = entries(&trash);
        if !running.is_empty() {
            to_delete.retain(|path| ![LOGS, RUNS, OUTPUTS, LOCATIONS, GIT_IGNORE].iter().any(|it| path.ends_with(it)));
            let logs = entries(&trash.join(LOGS)).into_iter().flat_map(|dir| entries(&dir));
            let per_command = logs.chain(entries(&trash.join(RUNS)));
            to_delete.extend(per_command.filter(|path| !running.iter().any(|id| path.ends_with(id))));
            to_delete.extend(entries(&trash.join(OUTPUTS)));
        }
        // Keep the list of trashes, so that one on a currently unmounted disk can be found later.
        to_delete.retain(|path| !path.ends_with(LOCATIONS));
        to_delete.iter().try_for_each(|path| remove_all(path).map_err(with_path(path)))?;
        let _: io::Result<()> = fs::remove_dir(&trash);
    }
    Ok(before.saturating_sub(size()))
}

/// Evicts old outputs if space is low, and deletes entries older than [`LIFETIME`] unless that was checked recently.
/// Failures are retried later.
pub(super) fn expire(directory: &Path) {
    let is_older =
        |path: &Path, age| FileStamp::at(path).is_ok_and(|it| it.modified.elapsed().is_ok_and(|it| it > age));
    for trash in log_trashes(directory) {
        evict(&trash, false);
        let mark = trash.join(EXPIRY_MARK);
        if (mark.exists() && !is_older(&mark, EXPIRY_INTERVAL)) || fs::write(&mark, "\n").is_err() {
            continue;
        }
        // Old runs are also removed by age, because a run's log may have expired while its disk was not mounted.
        let runs = all(directory).into_iter().flat_map(|trash| entries(&trash.join(RUNS)));
        for run in runs.filter(|run| is_older(run, 2 * LIFETIME)) {
            let _: io::Result<()> = remove_all(&run);
        }
        for dir in entries(&trash.join(LOGS)) {
            let expired = entries(&dir).into_iter().filter(|path| is_older(path, LIFETIME));
            for log in expired.filter_map(UndoLog::open) {
                let _: io::Result<()> = discard(&log);
            }
            if is_older(&dir, LIFETIME) {
                let _: io::Result<()> = fs::remove_dir(dir);
            }
        }
    }
}

/// Deletes a log, and the files that its command moved to a trash.
fn discard(log: &UndoLog) -> io::Result<()> {
    let _lock = log.lock()?;
    let mut dirs = HashSet::new();
    for line in log.lines()? {
        match line {
            UndoLogLine::Downloads(dir) => partial::remove_abandoned(&dir, LIFETIME),
            UndoLogLine::Change(change) => {
                let Some(kept) = change.kept else { continue };
                dirs.extend(
                    kept.parent().filter(|dir| dir.ends_with(Path::new(RUNS).join(log.id()))).map(Path::to_owned),
                );
                // Delete the old output only if its modification time matches, because a later command may have put a
                // newer version at the same path in the trash.
                let found = kept.symlink_metadata().map(|found| FileStamp::of(&found).modified_nanoseconds());
                if is_old_output(&kept) && found.ok() == change.modified {
                    remove_all(&kept)?;
                }
            }
            UndoLogLine::Header(_) | UndoLogLine::Continues(_) => {}
        }
    }
    dirs.iter().try_for_each(|dir| remove_all(dir))?;
    fs::remove_file(&log.path)
}

/// Frees space on the disk of `dir` by deleting old versions of saved outputs, oldest first, while space is low.
/// Returns whether anything was deleted.
///
/// `is_full` means that a write has failed. All old outputs are then deleted, because an exceeded quota does not show
/// in the free space.
pub(super) fn evict(dir: &Path, is_full: bool) -> bool {
    let is_short = || is_full || disk_space(dir).is_some_and(|(free, size)| free < RESERVE.min(size / 20));
    if !is_short() {
        return false;
    }
    let device = FileStamp::at(dir).ok().map(|stamp| stamp.id.0);
    let stamped = |path: PathBuf| Some((FileStamp::of(&path.symlink_metadata().ok()?), path));
    let outputs = all(&current_dir()).into_iter().flat_map(|trash| entries(&trash.join(OUTPUTS))).filter_map(stamped);
    let mut outputs = Vec::from_iter(outputs.filter(|(stamp, _)| Some(stamp.id.0) == device));
    outputs.sort_by_key(|(stamp, _)| stamp.last_change());
    outputs.iter().take_while(|_| is_short()).filter(|(_, path)| fs::remove_file(path).is_ok()).count() > 0
}
