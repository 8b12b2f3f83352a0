//! Bypasses what a machine has cached of a network disk, and reads that disk's clock.
//!
//! An NFS client trusts a file's attributes, and the names that it has found or missed in a directory, for up to a
//! minute. To *refresh* a path is to fetch its attributes from the server. If it is a directory and has changed, the
//! client then also forgets its names. Refreshing changes nothing, and ignores errors, which the next access reports.
//! On a local disk, nothing is refreshed.

use std::collections::VecDeque;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::{FileStamp, is_on_network, is_on_nfs};

/// How many files and directories [`refresh_tree`] covers. Each takes a round trip to the file server.
pub const MAX_REFRESHED: usize = 10_000;

/// How many entries of one directory are refreshed in a row, so that a folder of results cannot use up the limit.
const ENTRIES_PER_TURN: usize = 500;

/// How long a measurement of a file server's clock is used.
const CLOCK_TTL: Duration = Duration::from_secs(60);

fn refresh(path: &Path) {
    // Unlike opening the file, this needs no permission to read it, and keeps this process's locks on it.
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
        let outcome = statx(CWD, path, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
        if !matches!(outcome, Err(rustix::io::Errno::NOSYS)) {
            return;
        }
    }
    if path.metadata().is_ok_and(|found| found.is_file() || found.is_dir()) {
        let _: io::Result<_> = fs::File::open(path);
    }
}

/// Refreshes the directories that lead to `path`, and then the path itself, which need not exist.
fn refresh_from_top(path: &Path) {
    let Ok(path) = std::path::absolute(path) else { return };
    Vec::from_iter(path.ancestors()).into_iter().rev().for_each(refresh);
}

/// Like [`is_on_network`], but asks the system only once for each device.
fn is_remote(path: &Path, found: &Metadata) -> bool {
    static DEVICES: Mutex<Vec<(u64, bool)>> = Mutex::new(Vec::new());
    let devices = || DEVICES.lock().unwrap_or_else(PoisonError::into_inner);
    let device = FileStamp::of(found).id.0;
    let known = devices().iter().find(|(known, _)| *known == device).map(|(_, is_remote)| *is_remote);
    known.unwrap_or_else(|| {
        // A link may lead to another device than its own.
        let on_device = if found.is_symlink() { path.parent().unwrap_or(path) } else { path };
        let is_remote = is_on_network(on_device);
        devices().push((device, is_remote));
        is_remote
    })
}

/// Calls `stat`, which is [`Path::metadata`] or [`Path::symlink_metadata`], so that it shows what other machines have
/// done to the file and to the directories above it. It fails like `stat`.
pub fn current_metadata(path: &Path, stat: fn(&Path) -> io::Result<Metadata>) -> io::Result<Metadata> {
    let cached = stat(path);
    if !cached.as_ref().map_or_else(|_| is_on_network(&Path::new(".").join(path)), |found| is_remote(path, found)) {
        return cached;
    }
    refresh_from_top(path);
    stat(path)
}

/// Like [`current_metadata`], but cheaper, for an entry of a directory that has just been listed and thereby refreshed.
/// Only a regular file's `listed` metadata is replaced.
pub fn current_entry(path: &Path, listed: Metadata) -> io::Result<Metadata> {
    if !listed.is_file() || !is_remote(path, &listed) {
        return Ok(listed);
    }
    refresh(path);
    path.metadata()
}

/// If `dir` is on NFS, refreshes it and the rest of the project at `root`, nearest entries first. It enters neither
/// links nor `.git` and environments. Returns false if it has stopped at [`MAX_REFRESHED`].
pub fn refresh_tree(root: &Path, dir: &Path) -> bool {
    if !is_on_nfs(dir) {
        return true;
    }
    refresh_from_top(dir);
    visit_tree(root, dir, MAX_REFRESHED, &mut refresh)
}

fn visit_tree(root: &Path, start: &Path, limit: usize, visit: &mut dyn FnMut(&Path)) -> bool {
    let is_skipped = |dir: &Path| {
        [".git", "node_modules"].iter().any(|name| dir.ends_with(name))
            || ["pyvenv.cfg", "conda-meta"].iter().any(|marker| dir.join(marker).exists())
    };
    let mut waiting: VecDeque<(PathBuf, Option<fs::ReadDir>)> = [(start.to_owned(), None)].into();
    waiting.extend((root != start).then(|| (root.to_owned(), None)));
    let mut count = 0;
    while let Some((dir, begun)) = waiting.pop_front() {
        let Some(mut entries) = begun.or_else(|| fs::read_dir(&dir).ok()) else { continue };
        let turn_end = count + ENTRIES_PER_TURN;
        for entry in entries.by_ref().map_while(Result::ok).take(ENTRIES_PER_TURN) {
            if count == limit {
                return false;
            }
            count += 1;
            let path = entry.path();
            visit(&path);
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) && path != start && !is_skipped(&path) {
                waiting.push_back((path, None));
            }
        }
        if count == turn_end {
            waiting.push_back((dir, Some(entries)));
        }
    }
    true
}

/// The present time on the clock that sets the timestamps in `dir`, which on a network disk is the file server's.
/// Reading that creates and deletes a file. If this fails, the result is this machine's time.
pub fn disk_time(dir: &Path) -> SystemTime {
    static MEASURED: Mutex<Option<(u64, Instant, SystemTime)>> = Mutex::new(None);
    let of_server = || {
        let device = FileStamp::of(&dir.metadata().ok().filter(|found| is_remote(dir, found))?).id.0;
        let mut measured = MEASURED.lock().unwrap_or_else(PoisonError::into_inner);
        if !measured.is_some_and(|(known, at, _)| known == device && at.elapsed() < CLOCK_TTL) {
            let probe = tempfile::NamedTempFile::new_in(dir).ok()?;
            *measured = Some((device, Instant::now(), FileStamp::of(&probe.as_file().metadata().ok()?).modified));
            // NFS would keep a file that is deleted while it is open under another name.
            drop(probe.into_temp_path());
        }
        measured.map(|(_, at, time)| time + at.elapsed())
    };
    of_server().unwrap_or_else(SystemTime::now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_folder_does_not_keep_the_rest_of_a_project_from_being_refreshed() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path();
        let results = (0..3 * ENTRIES_PER_TURN).map(|number| format!("here/results/{number}"));
        let others = ["here/fit.py", "src/model/core.py", ".git/HEAD", "env/pyvenv.cfg"].map(str::to_owned);
        for path in results.chain(others).map(|name| root.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let visited = |limit| {
            let mut paths = Vec::new();
            let is_complete = visit_tree(root, &root.join("here"), limit, &mut |path| paths.push(path.to_owned()));
            (is_complete, paths)
        };
        // Besides the results, there are two files and six directories.
        let all = 3 * ENTRIES_PER_TURN + 8;
        assert!(matches!(visited(all), (true, paths) if paths.len() == all));
        let (is_complete, paths) = visited(2 * ENTRIES_PER_TURN + 8);
        assert!(!is_complete && paths.contains(&root.join("src/model/core.py")));
    }
}
