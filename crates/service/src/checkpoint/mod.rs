//! Finds out when the checkpoint of a command is whole, and makes copies of it that can be sent at leisure.
//!
//! While the command runs, a checkpoint counts as whole if no process of it has a file open for writing, and nothing has
//! changed for a moment. SIGTERM is sent at such a time. The processes are suspended for that last look, so none can
//! begin to write in between. What they write afterwards counts if they end by themselves.
//!
//! Open files can be detected only on Linux and Windows. All functions block.

mod losses;
mod recent;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use mutirao_os::Stamp;
use mutirao_process::confine::Cell;
use mutirao_process::tree::{End, Tree, small_thread};
use mutirao_sorted::Order;
use mutirao_wire::checkpoint::Unkept;

pub use self::losses::Trust;
use super::shell::{is_terminated, signal_of};

/// How long nothing must have changed. A program closes one file of a checkpoint before it opens the next.
const QUIET: Duration = Duration::from_secs(1);

/// The time between two looks during a stop. The clock of a disk moves on within it, and a signal arrives.
const STEP: Duration = Duration::from_millis(20);

/// Within this time, the end of a command that has died is known.
const END_SHOWS: Duration = Duration::from_millis(250);

/// A checkpoint of up to this size is copied before SIGTERM, in case the command is killed while it writes the next.
const MAX_RESERVE_BYTES: u64 = 64 << 20;

const TERM: i32 = 15;

/// A file, directory or link, as far as it is known without reading it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    /// Its path in the checkpoint, and where it really is.
    name: PathBuf,
    path: PathBuf,
    stamp: Stamp,
}

/// The checkpoint at one time. Each directory comes before its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version(Vec<Entry>);

impl Version {
    fn is_quiet_for(&self, time: Duration) -> bool {
        self.0.iter().all(|entry| entry.stamp.last_change().elapsed().unwrap_or_else(|ahead| ahead.duration()) >= time)
    }

    /// Whether it has no file.
    pub fn is_empty(&self) -> bool {
        !self.0.iter().any(|entry| entry.stamp.kind.is_file())
    }

    /// Puts it into the directory `to`. `may_link`: nothing writes its files any more.
    pub fn copy(&self, to: &Path, may_link: bool) -> io::Result<()> {
        for Entry { name, path, stamp } in &self.0 {
            let copy = to.join(name);
            copy.parent().map_or(Ok(()), mutirao_os::create_scratch_dir)?;
            if stamp.kind.is_dir() {
                #[cfg(target_os = "linux")]
                open_without_links(path)?;
                fs::create_dir(copy)?;
            } else if stamp.kind.is_symlink() {
                #[cfg(unix)]
                std::os::unix::fs::symlink(fs::read_link(path)?, copy)?;
            } else if stamp.kind.is_file() && !(may_link && fs::hard_link(path, &copy).is_ok()) {
                let mut original = open_without_links(path)?;
                let mut copy = File::create_new(copy)?;
                io::copy(&mut original, &mut copy)?;
                // Some disks keep neither.
                let _: io::Result<()> =
                    copy.set_modified(stamp.modified).and(copy.set_permissions(original.metadata()?.permissions()));
            }
        }
        Ok(())
    }
}

/// Opens a path that had no links when it was listed. A confined command could since have put one there, to have the
/// worker read what the command may not.
#[cfg(target_os = "linux")]
fn open_without_links(path: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags, open};
    let file = open(path, OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?;
    match fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file))) {
        Ok(real) if real != path => Err(io::Error::other("it was replaced while it was copied")),
        // Without `/proc`, no command is confined.
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(file.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn open_without_links(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// The checkpoint of one run.
#[derive(Debug)]
pub struct Checkpoint {
    /// The directory of the job.
    dir: PathBuf,
    /// Its paths in there. None is below another.
    paths: Vec<PathBuf>,
    /// Where the copy from before SIGTERM goes.
    reserve: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The processes of the command, until they have ended.
    tree: Weak<Tree>,
    cell: Option<Cell>,
    is_stopping: bool,
    /// What the command has found.
    first: Version,
    /// The last version that was seen whole, and the last that was seen open for writing.
    whole: Version,
    open: Version,
    has_reserve: bool,
    /// The last version that was copied while the command ran, and whether that copy is in the place of the reserve.
    recent: Version,
    has_recent: bool,
    /// Whether the programs of the command had handlers for SIGTERM at the last look.
    handles_term: bool,
    end: Option<End>,
    /// Whether its confinement has denied the command something.
    is_denied: bool,
    /// The paths at which nothing has been seen so far.
    unseen: Vec<PathBuf>,
    /// The outputs that the job names, and the files outside the checkpoint when the command began.
    outputs: Vec<PathBuf>,
    others: HashMap<PathBuf, Entry>,
    /// The streams on which the command has printed.
    printed: Unkept,
}

impl Checkpoint {
    pub(super) fn new(dir: PathBuf, paths: Vec<PathBuf>) -> Checkpoint {
        let state = Mutex::new(State { unseen: paths.clone(), ..State::default() });
        Checkpoint { reserve: dir.with_file_name("checkpoint"), dir, paths, state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is there now.
    fn version(&self) -> io::Result<Version> {
        self.note_seen();
        version_in(&self.dir, &self.paths)
    }

    fn note_seen(&self) {
        self.state().unseen.retain(|path| self.dir.join(path).symlink_metadata().is_err());
    }

    /// Notes what the command will find, which need not be saved.
    pub(super) fn begin(&self) {
        let first = self.version().unwrap_or_default();
        self.state().recent = first.clone();
        self.state().first = first;
    }

    pub(super) fn started(&self, tree: &Arc<Tree>, cell: Option<&Cell>) {
        self.state().tree = Arc::downgrade(tree);
        self.state().cell = cell.cloned();
    }

    /// Whether the sandbox may have changed what a guest has computed so far. A rerun must not resume from that.
    pub fn is_in_doubt(&self) -> bool {
        let state = self.state();
        let doubts = |cell: &Cell| state.end.as_ref().map_or_else(|| cell.doubts(), |end| end.doubts.clone());
        state.cell.as_ref().is_some_and(|cell| cell.reruns_in_doubt() && !doubts(cell).is_empty())
    }

    pub(super) fn ended(&self, end: &End, is_denied: bool) {
        self.note_seen();
        let mut state = self.state();
        state.end = Some(end.clone());
        state.is_denied = is_denied;
    }

    /// What is there now, if it is not open for writing and has not changed for the time `quiet`.
    fn look(&self, tree: &Tree, quiet: Duration) -> Option<Version> {
        let version = self.version().ok()?;
        let is_quiet = version.is_quiet_for(quiet);
        let mut tops = version.0.iter().filter(|entry| self.paths.contains(&entry.name));
        if tops.any(|top| tree.members().into_iter().any(|id| writes_below(id, &top.path))) {
            self.state().open = version;
            return None;
        }
        #[cfg(windows)]
        if is_quiet && version.0.iter().any(|entry| entry.stamp.kind.is_file() && has_writer(&entry.path)) {
            self.state().open = version;
            return None;
        }
        is_quiet.then_some(version)
    }

    /// If the checkpoint of the running command is whole, calls `take` with it, or with an empty one if the command has
    /// written none. Returns the result if nothing has changed meanwhile.
    ///
    /// `overdue`: how long a copy has been wanted. The longer, the shorter a pause will do.
    pub fn while_whole<T>(&self, overdue: Duration, take: impl FnOnce(&Version) -> T) -> Option<T> {
        let tree = self.state().tree.upgrade()?;
        let handlers = Vec::from_iter(tree.members().into_iter().filter_map(handles_term));
        if !handlers.is_empty() {
            self.state().handles_term = !handlers.contains(&false);
        }
        let version = self.look(&tree, QUIET.saturating_sub(overdue / 30).max(STEP))?;
        let is_new = version != self.state().first;
        let is_saved = !overdue.is_zero();
        let nothing = Version::default();
        let taken = take(if is_new { &version } else { &nothing });
        self.version().ok().filter(|now| *now == version)?;
        // The files of a process that has just been killed are closed too.
        tree.wait(END_SHOWS);
        let mut state = self.state();
        if state.is_stopping || state.end.is_some() || tree.has_ended() {
            return None;
        }
        // An older copy must not replace this version at the master.
        state.has_recent &= !is_saved || version == state.recent;
        state.whole = version;
        Some(taken)
    }

    /// Sends SIGTERM when nothing is being written, or when half of `limit` is over. SIGKILL follows after `grace`, and
    /// within `limit`. It returns at once.
    pub(super) fn begin_to_stop(self: Arc<Self>, tree: Arc<Tree>, grace: Duration, limit: Duration) {
        let to_stop = Arc::clone(&tree);
        if limit.is_zero() || small_thread("stop", move || self.stop(&to_stop, grace, limit)).is_err() {
            tree.stop(Duration::ZERO);
        }
    }

    fn stop(&self, tree: &Tree, grace: Duration, limit: Duration) {
        self.state().is_stopping = true;
        let begun = Instant::now();
        let suspended_look = |quiet| {
            tree.suspend(true);
            tree.wait(STEP);
            self.look(tree, quiet).filter(|_| !tree.has_ended())
        };
        while !tree.has_ended() {
            let is_late = begun.elapsed() >= limit / 2;
            // A command that writes all the time is stopped in one of its longer pauses.
            let quiet = QUIET.mul_f32((limit / 4).saturating_sub(begun.elapsed()).div_duration_f32(limit / 4 + STEP));
            if is_late || self.look(tree, quiet).is_some() {
                match suspended_look(quiet) {
                    Some(version) => {
                        self.keep_reserve(version);
                        break;
                    }
                    None if is_late => break,
                    None => tree.suspend(false),
                }
            }
            std::thread::sleep(STEP);
        }
        let grace = grace.min(limit.saturating_sub(begun.elapsed()));
        // This also lets the processes go on.
        tree.stop(grace + END_SHOWS);
        tree.wait(grace);
        // Windows kills the command, so a closed file may still be half written.
        if let Some(version) = suspended_look(QUIET).filter(|_| cfg!(unix)) {
            self.state().whole = version;
        }
        tree.stop(Duration::ZERO);
    }

    fn keep_reserve(&self, version: Version) {
        let is_small = version.cost() <= MAX_RESERVE_BYTES;
        let mut state = self.state();
        state.has_recent = false;
        self.discard_reserve();
        state.has_reserve =
            is_small && !version.is_empty() && version != state.first && version.copy(&self.reserve, false).is_ok();
        state.whole = version;
    }

    /// The newest whole checkpoint of a command that has ended. It is empty if the command has written none.
    pub fn last(&self) -> io::Result<Version> {
        let version = self.version()?;
        let state = self.state();
        let is_whole = |end: &End| {
            let has_succeeded = !end.stopped && end.status.is_some_and(|status| status.success());
            version == state.whole || (is_orderly(end, state.handles_term) && (has_succeeded || version != state.open))
        };
        match &state.end {
            _ if version == state.first && !state.has_reserve => Ok(Version::default()),
            Some(end) if is_whole(end) => Ok(version),
            _ if state.has_reserve => version_in(&self.reserve, &self.paths),
            Some(end) if state.has_recent && end.status.is_some_and(is_terminated) => {
                version_in(&self.reserve, &self.paths)
            }
            _ => Err(io::Error::other("the command may have been writing it when it ended")),
        }
    }
}

/// Whether the processes of a command have had the chance to finish what they were writing.
fn is_orderly(end: &End, handles_term: bool) -> bool {
    let is_killed = end.killed || end.oom_suspect.is_some() || cfg!(windows) && end.stopped;
    let Some(status) = end.status.filter(|_| !is_killed) else { return false };
    // A shell reports the signal that has ended its child by adding 128.
    let of_child = status.code().filter(|code| (129..160).contains(code)).map(|code| code - 128);
    signal_of(status).or(of_child).is_none_or(|signal| signal == TERM && (end.stopped || handles_term))
}

/// What is at these paths in `dir`. Each may be a link to the newest of several checkpoints.
fn version_in(dir: &Path, names: &[PathBuf]) -> io::Result<Version> {
    let mut open = Vec::new();
    for name in names {
        match dir.join(name).canonicalize() {
            Ok(top) if top.starts_with(dir.canonicalize()?) => open.push((name.clone(), top)),
            Ok(_) => return Err(io::Error::other("it is a link that leads out of the directory of the job")),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    let mut entries = Vec::new();
    while let Some((name, path)) = open.pop() {
        let entry = Entry::at(name, path)?;
        if entry.stamp.kind.is_dir() {
            for below in fs::read_dir(&entry.path)? {
                let below = below?;
                open.push((entry.name.join(below.file_name()), below.path()));
            }
        }
        entries.push(entry);
    }
    entries.order_by(|one, other| one.name.cmp(&other.name));
    Ok(Version(entries))
}

impl Entry {
    fn at(name: PathBuf, path: PathBuf) -> io::Result<Entry> {
        let stamp = Stamp::of(&path.symlink_metadata()?);
        Ok(Entry { name, path, stamp })
    }
}

/// Whether any process has this file open for writing. The check opens the file, which briefly keeps writers out.
#[cfg(windows)]
fn has_writer(path: &Path) -> bool {
    use std::os::windows::fs::OpenOptionsExt;
    const SHARE_READ_AND_DELETE: u32 = 0x1 | 0x4;
    const SHARING_VIOLATION: i32 = 32;
    let opened = File::options().read(true).share_mode(SHARE_READ_AND_DELETE).open(path);
    opened.is_err_and(|error| error.raw_os_error() == Some(SHARING_VIOLATION))
}

/// Whether a process has this file open for writing, or one in this directory.
fn writes_below(process: i32, top: &Path) -> bool {
    fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten().any(|descriptor| {
        // The permissions of the link say how the file was opened.
        fs::read_link(descriptor.path()).is_ok_and(|file| file.starts_with(top))
            && !descriptor.metadata().is_ok_and(|link| link.permissions().readonly())
    })
}

/// Whether a process has a handler for SIGTERM. `None` for one that only waits, such as the shell around a program.
fn handles_term(process: i32) -> Option<bool> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let has_handler = u64::from_str_radix(field("SigCgt:")?, 16).ok()? & (1 << (TERM - 1)) != 0;
    (has_handler || !matches!(field("Name:")?, "sh" | "dash" | "bash" | "sleep" | "tee" | "time"))
        .then_some(has_handler)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_link_that_appears_after_the_look_is_not_followed() {
        for swapped in ["state", "state/file"] {
            let place = tempfile::tempdir().unwrap();
            let [job, owner] = ["job", "owner"].map(|name| place.path().canonicalize().unwrap().join(name));
            for dir in [&job, &owner] {
                fs::create_dir_all(dir.join("state")).unwrap();
                fs::write(dir.join("state/file"), "text").unwrap();
            }
            let version = version_in(&job, &["state/file".into()]).unwrap();
            version.copy(&place.path().join("before"), false).unwrap();
            fs::rename(job.join(swapped), job.join("aside")).unwrap();
            std::os::unix::fs::symlink(owner.join(swapped), job.join(swapped)).unwrap();
            assert!(version.copy(&place.path().join("after"), false).is_err(), "{swapped}");
        }
    }
}
