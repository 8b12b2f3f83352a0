//! Where old versions of users' files are kept, and for how long.
//!
//! The *home* trash is `trash/` in the state directory. Each other file system gets one that is named
//! `.mutirao-trash-UID`, so that keeping a file is always a rename.
//!
//! ```text
//!   runs/LOG/N-NAME~   what the command with this log has replaced or removed; kept for LIFETIME
//!   outputs/HASH       the previous version of our own unedited output at the path with this hash; also evicted for space
//!   logs/              see `log`
//!   locations          in the home trash: the paths of the others, as JSON lines
//!   JOB_ID/            in the home trash: what 0.5.0 has kept; it never expires
//! ```

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_files::local::at;
use mutirao_files::project::TRASH_PREFIX;
use mutirao_os::{Stamp, create_scratch_dir, disk_space, remove_all, state_directory, user_id};

use super::log::{Line, Log};
use super::{partial, real};
use crate::json_lines::{self, StoredPath};

/// How long after the end of a command its changes can be undone.
pub const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// How often commands look for what has expired.
const EXPIRE_EVERY: Duration = Duration::from_secs(3600);

/// Space is short below this many free bytes, or a twentieth of the disk if that is less.
const RESERVE: u64 = 1 << 30;

pub(super) const LOGS: &str = "logs";
pub(super) const RUNS: &str = "runs";
pub(super) const OUTPUTS: &str = "outputs";
const LOCATIONS: &str = "locations";
const GIT_IGNORE: &str = ".gitignore";

/// Its time is that of the last search for what has expired.
const EXPIRY_MARK: &str = "expired";

pub(super) fn home() -> io::Result<PathBuf> {
    let state = state_directory().map_err(|variable| io::Error::other(format!("{variable} is not set")))?;
    Ok(state.join("trash"))
}

/// The path of this user's trash in a directory.
pub(super) fn inside(dir: &Path) -> PathBuf {
    dir.join(format!("{TRASH_PREFIX}{}", user_id()))
}

/// The trashes that may be able to take this file, best first: the home trash, the one in the working directory, and
/// those in the user's own directories above the file, from the top.
pub(super) fn candidates(path: &Path, directory: &Path) -> Vec<PathBuf> {
    let stamp_near = |path: &Path| path.ancestors().find_map(|dir| Stamp::at(dir).ok());
    let device = path.parent().and_then(stamp_near).map(|stamp| stamp.id.0);
    let is_below = path.starts_with(directory);
    let is_suitable = |dir: &&Path| {
        let is_own = || Stamp::at(dir).is_ok_and(|stamp| stamp.owner.0 == user_id());
        if is_below { dir.starts_with(directory) } else { is_own() || Some(*dir) == path.parent() }
    };
    let above = Vec::from_iter(path.ancestors().skip(1).filter(is_suitable));
    let all = home().into_iter().chain(above.into_iter().rev().map(inside));
    all.filter(|trash| stamp_near(trash).map(|stamp| stamp.id.0) == device).collect()
}

/// Creates a trash unless it exists. Fails if it cannot be written, or if somebody else has made it.
pub(super) fn prepare(trash: &Path) -> io::Result<()> {
    create_scratch_dir(trash).map_err(at(trash))?;
    let is_home = home().is_ok_and(|home| home == trash);
    let found = Stamp::of(&trash.symlink_metadata()?);
    // A disk without owners shows the same one for everything.
    let is_own = found.owner.0 == user_id() || Stamp::at(trash.join("..")).is_ok_and(|it| it.owner == found.owner);
    let is_trusted = is_home || (found.kind.is_dir() && is_own);
    if !is_trusted {
        return Err(at(trash)(io::Error::other("expected a directory of your own")));
    }
    if !trash.join(GIT_IGNORE).exists() {
        fs::write(trash.join(GIT_IGNORE), "*\n").map_err(at(trash))?;
    }
    if !is_home && !all(trash).iter().any(|known| known == trash) {
        // Without this line the files still expire, but `trash empty` misses them.
        let _: io::Result<()> = home().and_then(|home| {
            create_scratch_dir(&home)?;
            let mut file = File::options().create(true).append(true).open(home.join(LOCATIONS))?;
            file.write_all(&json_lines::line(&StoredPath::from(trash))?)
        });
    }
    Ok(())
}

/// The trashes that may have logs of this working directory. One that others can enter may have come with the project.
pub(super) fn with_logs(directory: &Path) -> Vec<PathBuf> {
    let own = inside(directory);
    let found = own.symlink_metadata().map(|found| Stamp::of(&found));
    let is_private = found.is_ok_and(|it| it.owner.0 == user_id() && (cfg!(windows) || it.mode & 0o077 == 0));
    home().into_iter().chain(is_private.then_some(own)).collect()
}

/// All trashes that a command in this working directory knows of.
fn all(directory: &Path) -> Vec<PathBuf> {
    let listed = home().and_then(|home| File::open(home.join(LOCATIONS))).into_iter().flat_map(json_lines::read);
    let listed = listed.map_while(Result::ok).map(|StoredPath(path)| path);
    let others = listed.filter(|trash| trash.symlink_metadata().is_ok_and(|found| found.is_dir()));
    let mut seen = HashSet::new();
    with_logs(directory).into_iter().chain(others).filter(|trash| seen.insert(trash.clone())).collect()
}

pub(super) fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Whether this is the place of an earlier version of one of our own outputs.
pub(super) fn is_of_output(kept: &Path) -> bool {
    let is_trash =
        |dir: &Path| home().is_ok_and(|home| home == dir) || dir.parent().is_some_and(|it| inside(it) == dir);
    kept.parent().is_some_and(|dir| dir.ends_with(OUTPUTS) && dir.parent().is_some_and(is_trash))
}

fn here() -> PathBuf {
    real(Path::new("."))
}

/// The bytes in all trashes.
pub fn size() -> u64 {
    all(&here()).iter().map(|trash| size_of(trash)).sum()
}

fn size_of(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => entries(path).iter().map(|entry| size_of(entry)).sum(),
        found => found.map_or(0, |found| found.len()),
    }
}

/// An old version that is still kept.
pub struct Item {
    /// When the command started that has moved it.
    pub moved: SystemTime,
    /// The batch of that command, or else the job.
    pub cause: String,
    /// Where it was.
    pub path: PathBuf,
    /// Where it is.
    pub kept: PathBuf,
    pub bytes: u64,
}

/// What the logs say is kept, oldest first. That includes the files that were set aside in their own directories.
pub fn list() -> io::Result<Vec<Item>> {
    let mut items = Vec::new();
    let mut seen = HashSet::new();
    for log in Log::all(&here()).iter().rev() {
        for change in log.changes()?.into_iter().rev() {
            let Some(StoredPath(kept)) = change.kept else { continue };
            if kept.symlink_metadata().is_ok() && seen.insert(kept.clone()) {
                let cause = log.header.batch.clone().or(change.job).unwrap_or_default();
                items.push(Item { moved: log.started(), cause, path: change.path.0, bytes: size_of(&kept), kept });
            }
        }
    }
    items.reverse();
    Ok(items)
}

/// Deletes everything, except what running commands have moved there. Returns the bytes that were freed.
pub fn empty() -> io::Result<u64> {
    let before = size();
    let logs = Log::all(&here());
    let running = Vec::from_iter(logs.iter().filter(|log| log.lock().is_err()).map(Log::id));
    for trash in all(&here()) {
        let mut doomed = entries(&trash);
        if !running.is_empty() {
            doomed.retain(|path| ![LOGS, RUNS, OUTPUTS, LOCATIONS, GIT_IGNORE].iter().any(|it| path.ends_with(it)));
            let logs = entries(&trash.join(LOGS)).into_iter().flat_map(|dir| entries(&dir));
            let of_commands = logs.chain(entries(&trash.join(RUNS)));
            doomed.extend(of_commands.filter(|path| !running.iter().any(|id| path.ends_with(id))));
            doomed.extend(entries(&trash.join(OUTPUTS)));
        }
        // A disk that is not mounted now must be found later.
        doomed.retain(|path| !path.ends_with(LOCATIONS));
        doomed.iter().try_for_each(|path| remove_all(path).map_err(at(path)))?;
        let _: io::Result<()> = fs::remove_dir(&trash);
    }
    Ok(before.saturating_sub(size()))
}

/// Evicts outputs if space is short, and deletes what has outlived [`LIFETIME`] unless a command has just looked for
/// that. Whatever fails is tried again later.
pub(super) fn expire(directory: &Path) {
    let is_older = |path: &Path, age| Stamp::at(path).is_ok_and(|it| it.modified.elapsed().is_ok_and(|it| it > age));
    for trash in with_logs(directory) {
        evict(&trash, false);
        let mark = trash.join(EXPIRY_MARK);
        if (mark.exists() && !is_older(&mark, EXPIRE_EVERY)) || fs::write(&mark, "\n").is_err() {
            continue;
        }
        // Old runs are also removed by age, because a run's log may have expired while its disk was not mounted.
        let runs = all(directory).into_iter().flat_map(|trash| entries(&trash.join(RUNS)));
        for run in runs.filter(|run| is_older(run, 2 * LIFETIME)) {
            let _: io::Result<()> = remove_all(&run);
        }
        for dir in entries(&trash.join(LOGS)) {
            let expired = entries(&dir).into_iter().filter(|path| is_older(path, LIFETIME));
            for log in expired.filter_map(Log::open) {
                let _: io::Result<()> = discard(&log);
            }
            if is_older(&dir, LIFETIME) {
                let _: io::Result<()> = fs::remove_dir(dir);
            }
        }
    }
}

/// Deletes a log with what its command has moved to a trash.
fn discard(log: &Log) -> io::Result<()> {
    let _lock = log.lock()?;
    let mut dirs = HashSet::new();
    for line in log.lines()? {
        match line {
            Line::Downloads(dir) => partial::remove_abandoned(&dir, LIFETIME),
            Line::Change(change) => {
                let Some(kept) = change.kept else { continue };
                dirs.extend(
                    kept.parent().filter(|dir| dir.ends_with(Path::new(RUNS).join(log.id()))).map(Path::to_owned),
                );
                // A later command may have put a newer version in its place.
                let found = kept.symlink_metadata().map(|found| Stamp::of(&found).modified_nanoseconds());
                if is_of_output(&kept) && found.ok() == change.modified {
                    remove_all(&kept)?;
                }
            }
            Line::Header(_) | Line::Continues(_) => {}
        }
    }
    dirs.iter().try_for_each(|dir| remove_all(dir))?;
    fs::remove_file(&log.path)
}

/// Deletes earlier versions of our own outputs from the disk of `dir`, oldest first, while space is short there.
/// `is_full`: a write has failed, so all go, because a quota does not show as used space. Returns whether any went.
pub(super) fn evict(dir: &Path, is_full: bool) -> bool {
    let is_short = || is_full || disk_space(dir).is_some_and(|(free, size)| free < RESERVE.min(size / 20));
    if !is_short() {
        return false;
    }
    let device = Stamp::at(dir).ok().map(|stamp| stamp.id.0);
    let stamped = |path: PathBuf| Some((Stamp::of(&path.symlink_metadata().ok()?), path));
    let outputs = all(&here()).into_iter().flat_map(|trash| entries(&trash.join(OUTPUTS))).filter_map(stamped);
    let mut outputs = Vec::from_iter(outputs.filter(|(stamp, _)| Some(stamp.id.0) == device));
    outputs.sort_by_key(|(stamp, _)| stamp.last_change());
    outputs.iter().take_while(|_| is_short()).filter(|(_, path)| fs::remove_file(path).is_ok()).count() > 0
}
