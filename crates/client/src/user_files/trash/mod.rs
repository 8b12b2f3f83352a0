//! Where old versions of users' files are kept, and for how long.
//!
//! The *home* trash is `trash/` in the state directory. Each other file system gets one that is named
//! `.mutirao-trash-UID`, so that keeping a file is always a rename. No symlink in a trash is ever followed.
//!
//! ```text
//!   runs/LOG/N-NAME~   files replaced or removed by the command with this log; kept for LIFETIME
//!   outputs/HASH       the previous version of our own unedited output at the path with this hash; also evicted for space
//!   logs/              see `log`
//!   locations          home trash only: the paths and ids of the other trashes, as JSON lines
//!   id                 other trashes only: see `registry`
//!   JOB_ID/            home trash only: files kept by release 0.5.0, which never expire
//! ```
//!
//! Versions are kept by renaming, because a second hard link makes `gzip` refuse the file, and `exFAT` has none. Where
//! two files cannot be swapped atomically, the path is missing between two renames. An earlier output has one place,
//! named after its path, so that replacing it again drops the older generation without a search.

mod registry;

use std::collections::HashSet;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use mutirao_files::local::with_path;
use mutirao_files::project::TRASH_PREFIX;
use mutirao_os::{FileStamp, disk_space, user_id};

pub(super) use self::registry::Trash;
use super::directory::{DirEntry, OpenOptions};
use super::log::{UndoLog, UndoLogLine};
use super::{canonical, partial};
use crate::json_lines::StoredPath;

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
const ID: &str = "id";
const GIT_IGNORE: &str = ".gitignore";

/// A marker file whose modification time is that of the last expiry check.
const EXPIRY_MARK: &str = "expired";

/// The path of the home trash: canonical, and as the environment spells it, which is how logs of 0.6.0 have it.
static HOME_PATHS: LazyLock<Vec<PathBuf>> =
    LazyLock::new(|| registry::home_path().into_iter().flat_map(|home| [canonical(&home), home]).collect());

/// The directory that contains this path and has the name of a trash, in any case, if there is one.
pub(super) fn containing(path: &Path) -> Option<&Path> {
    let is_named = |dir: &&Path| {
        let start = dir.file_name().and_then(|name| name.as_encoded_bytes().get(..TRASH_PREFIX.len()));
        start.is_some_and(|start| start.eq_ignore_ascii_case(TRASH_PREFIX.as_bytes()))
    };
    let home = HOME_PATHS.iter().find(|home| path.starts_with(home));
    home.map(PathBuf::as_path).or_else(|| path.ancestors().find(is_named))
}

/// Opens the parent of a path that may be in a trash. Fails if that trash does not count.
pub(super) fn locate(path: &Path) -> io::Result<DirEntry> {
    let Some(top) = containing(path) else { return DirEntry::at(path) };
    let trash = if HOME_PATHS.iter().any(|home| home == top) { Trash::home() } else { Trash::open(top) }?;
    let mut parts = path.iter().skip(top.iter().count());
    let first = trash.dir.entry(parts.next().ok_or(ErrorKind::IsADirectory)?);
    parts.try_fold(first, |entry, part| Ok(entry.open_dir()?.entry(part)))
}

/// Opens or creates the trashes that may be usable for this file, best first: the home trash, the one in the working
/// directory, and those in the file's ancestors that the user owns, outermost first.
pub(super) fn candidates<'a>(path: &'a Path, directory: &'a Path) -> impl Iterator<Item = io::Result<Trash>> + 'a {
    let device_near = |path: &Path| path.ancestors().find_map(|dir| FileStamp::at(dir).ok()).map(|stamp| stamp.id.0);
    let device = path.parent().and_then(device_near);
    let is_below = path.starts_with(directory);
    let is_suitable = |dir: &&Path| {
        let is_own = || FileStamp::at(dir).is_ok_and(|stamp| stamp.owner.0 == user_id());
        if is_below { dir.starts_with(directory) } else { is_own() || Some(*dir) == path.parent() }
    };
    let above = Vec::from_iter(path.ancestors().skip(1).filter(is_suitable).filter(|dir| device_near(dir) == device));
    let has_home = HOME_PATHS.first().is_some_and(|home| device_near(home) == device);
    has_home.then(Trash::create_home).into_iter().chain(above.into_iter().rev().map(Trash::create_in))
}

/// The trashes that may contain undo logs for this working directory.
pub(super) fn log_trashes(directory: &Path) -> Vec<Trash> {
    Trash::home().into_iter().chain(Trash::find_in(directory)).collect()
}

/// All trashes that a command in this working directory knows of.
fn all(directory: &Path) -> Vec<Trash> {
    let mut seen = HashSet::new();
    // A trash that was moved with its project is listed under its new path once it has been opened.
    let above = directory.ancestors().skip(1).filter_map(Trash::find_in);
    let found = log_trashes(directory).into_iter().chain(above).chain(Trash::listed());
    found.filter(|trash| seen.insert(trash.dir.path.clone())).collect()
}

/// Whether this path is in a trash's `outputs` directory, which holds earlier versions of unedited outputs.
pub(super) fn is_old_output(kept: &Path) -> bool {
    containing(kept).is_some_and(|trash| kept.parent() == Some(&trash.join(OUTPUTS)))
}

fn current_dir() -> PathBuf {
    canonical(Path::new("."))
}

/// The bytes in all trashes.
pub fn size() -> u64 {
    all(&current_dir()).iter().flat_map(|trash| trash.dir.entries()).map(|entry| size_of(&entry)).sum()
}

/// The bytes of the old versions in the trashes on the disk of this canonical directory.
pub(super) fn size_on_disk_of(dir: &Path) -> u64 {
    let device = FileStamp::at(dir).ok().map(|stamp| stamp.id.0);
    let trashes = all(dir).into_iter().filter(|trash| trash.dir.stamp().ok().map(|stamp| stamp.id.0) == device);
    trashes.flat_map(|trash| [RUNS, OUTPUTS].map(|name| size_of(&trash.dir.entry(name)))).sum()
}

/// Whether the disk of `dir` is low on space.
pub(super) fn is_short(dir: &Path) -> bool {
    disk_space(dir).is_some_and(|(free, size)| free < RESERVE.min(size / 20))
}

fn size_of(entry: &DirEntry) -> u64 {
    match entry.stamp() {
        Ok(found) if found.kind.is_dir() => entry.entries().iter().map(size_of).sum(),
        found => found.map_or(0, |found| found.size),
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
            if let Ok(entry) = locate(&kept)
                && entry.exists()
                && seen.insert(entry.path.clone())
            {
                let cause = log.header.batch.clone().or(change.job).unwrap_or_default();
                items.push(TrashItem {
                    moved: log.started(),
                    cause,
                    path: change.path.0,
                    bytes: size_of(&entry),
                    kept,
                });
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
    for Trash { dir, .. } in all(&current_dir()) {
        let mut to_delete = dir.entries();
        if !running.is_empty() {
            to_delete.retain(|entry| ![LOGS, RUNS, OUTPUTS, GIT_IGNORE].iter().any(|name| entry.name() == *name));
            let logs = dir.entry(LOGS).entries().into_iter().flat_map(|folder| folder.entries());
            // Delete these as they are listed, because each folder of logs takes a file descriptor.
            let per_command = logs.chain(dir.entry(RUNS).entries());
            per_command.filter(|entry| !running.iter().any(|id| entry.name() == *id)).try_for_each(delete)?;
            to_delete.extend(dir.entry(OUTPUTS).entries());
        }
        // Keep the list of trashes, so that one on a currently unmounted disk can be found later. The id goes last, so
        // that the trash still counts after a failure.
        to_delete.into_iter().filter(|entry| entry.name() != LOCATIONS && entry.name() != ID).try_for_each(delete)?;
        if running.is_empty() {
            delete(dir.entry(ID))?;
            let _: io::Result<()> = DirEntry::at(&dir.path).and_then(|trash| trash.remove_dir());
        }
    }
    Ok(before.saturating_sub(size()))
}

fn delete(entry: DirEntry) -> io::Result<()> {
    entry.remove_all().map_err(with_path(&entry.path))
}

/// Evicts old outputs if space is low, and deletes entries older than [`LIFETIME`] unless that was checked recently.
/// Failures are retried later.
pub(super) fn expire(directory: &Path) {
    let is_older = |entry: &DirEntry, age| entry.stamp().is_ok_and(|it| it.modified.elapsed().is_ok_and(|it| it > age));
    for trash in log_trashes(directory) {
        evict(&trash.dir.path, false);
        let mark = trash.dir.entry(EXPIRY_MARK);
        let renew = || mark.open(OpenOptions::new().write(true).create(true))?.write_all(b"\n");
        if (mark.exists() && !is_older(&mark, EXPIRY_INTERVAL)) || renew().is_err() {
            continue;
        }
        // Old runs are also removed by age, because a run's log may have expired while its disk was not mounted.
        let trashes = all(directory);
        let runs = trashes.iter().flat_map(|trash| trash.dir.entry(RUNS).entries());
        for run in runs.filter(|run| is_older(run, 2 * LIFETIME)) {
            let _: io::Result<()> = run.remove_all();
        }
        for folder in trash.dir.entry(LOGS).entries() {
            let expired = folder.entries().into_iter().filter(|file| is_older(file, LIFETIME));
            for log in expired.filter_map(|file| UndoLog::open(&folder, &file)) {
                let _: io::Result<()> = discard(&log, &trashes);
            }
            if is_older(&folder, LIFETIME) {
                let _: io::Result<()> = folder.remove_dir();
            }
        }
    }
}

/// Deletes a log, and the files that its command moved to these trashes.
fn discard(log: &UndoLog, trashes: &[Trash]) -> io::Result<()> {
    let _lock = log.lock()?;
    let folders = |name| Vec::from_iter(trashes.iter().filter_map(|trash| trash.dir.entry(name).open_dir().ok()));
    let outputs = folders(OUTPUTS);
    for line in log.lines()? {
        match line {
            UndoLogLine::Downloads(dir) => partial::remove_abandoned(&dir, LIFETIME),
            UndoLogLine::Change(change) => {
                let Some(kept) = change.kept.filter(|kept| is_old_output(kept)) else { continue };
                // Delete the old output only if its modification time matches, because a later command may have put a
                // newer version at the same path in the trash.
                let is_same = |old: &DirEntry| old.stamp().ok().map(|it| it.modified_nanoseconds()) == change.modified;
                let found = outputs.iter().map(|dir| dir.entry(kept.file_name().unwrap_or_default()));
                found.filter(is_same).try_for_each(delete)?;
            }
            UndoLogLine::Header(_) | UndoLogLine::Continues(_) => {}
        }
    }
    folders(RUNS).iter().try_for_each(|runs| delete(runs.entry(log.id())))?;
    log.file()?.remove_file()
}

/// Frees space on the disk of `dir` by deleting old versions of saved outputs, oldest first, while space is low.
/// Returns whether anything was deleted.
///
/// `is_full` means that a write has failed. All old outputs are then deleted, because an exceeded quota does not show
/// in the free space.
pub(super) fn evict(dir: &Path, is_full: bool) -> bool {
    let is_short = || is_full || is_short(dir);
    if !is_short() {
        return false;
    }
    let device = FileStamp::at(dir).ok().map(|stamp| stamp.id.0);
    let outputs = all(&current_dir()).into_iter().flat_map(|trash| trash.dir.entry(OUTPUTS).entries());
    let outputs = outputs.filter_map(|entry| Some((entry.stamp().ok()?, entry)));
    let mut outputs = Vec::from_iter(outputs.filter(|(stamp, _)| Some(stamp.id.0) == device));
    outputs.sort_by_key(|(stamp, _)| stamp.last_change());
    outputs.iter().take_while(|_| is_short()).filter(|(_, entry)| entry.remove_file().is_ok()).count() > 0
}
