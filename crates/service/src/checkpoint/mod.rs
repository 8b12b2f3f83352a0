//! Detects when a command's checkpoint is complete, and makes copies of it that can be uploaded later.
//!
//! The paths that the job names are its *state*. They decide when a checkpoint can be taken, which then carries all
//! that the job has changed in its directory, as it is at that instant.
//!
//! While the command runs, the state counts as complete if none of its files is open for writing and nothing has
//! changed for a short time. SIGTERM is sent at such a moment. The processes are suspended during the final check, so
//! none can start writing in between. Anything they write afterwards counts only if they exit by themselves.
//!
//! Open files can be detected only on Linux and Windows. All functions block.

mod copies;
mod directory;
mod printed;
mod recent;
mod validity;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use mutirao_os::FileStamp;
use mutirao_process::sandbox::SandboxSpec;
use mutirao_process::tree::{ProcessTree, TreeExit, spawn_small_thread};

pub use self::copies::{CheckpointCopy, CopiedEntry, FileVersion};
use self::copies::{CopyTerms, KnownVersions};
use self::directory::{DirectoryListing, JobDirectory};
use self::printed::PrintedRecord;
pub(crate) use self::printed::open_printed;
pub use self::validity::CheckpointValidity;
use super::shell::{is_terminated, signal_of};

/// How long a checkpoint must stay unchanged to count as complete, since a program closes one file before it opens the
/// next.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// How long the rest of the directory should stay unchanged, so that a checkpoint does not fall between a row that the
/// command has appended and the state that it writes next.
const OTHERS_QUIET_PERIOD: Duration = Duration::from_millis(200);

/// After a copy has been due for this long, it no longer waits for the rest of the directory to be quiet.
const MAX_WAIT_FOR_OTHERS: Duration = Duration::from_secs(10);

/// The polling interval during a stop. It is long enough for file timestamps to advance and for a signal to arrive.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The time within which the death of a command is detected.
const EXIT_DETECTION_TIME: Duration = Duration::from_millis(250);

const TERM: i32 = 15;

/// The metadata of one file, directory or symlink in a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CheckpointEntry {
    /// The entry's path within the checkpoint (`name`), and its location on disk (`path`).
    name: PathBuf,
    path: PathBuf,
    stamp: FileStamp,
}

/// A listing of the state at one point in time. Each directory precedes its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckpointSnapshot(Vec<CheckpointEntry>);

impl CheckpointSnapshot {
    fn is_quiet_for(&self, time: Duration) -> bool {
        self.0.iter().all(|entry| is_quiet_for(&entry.stamp, time))
    }

    /// Whether the snapshot contains no regular file.
    pub fn is_empty(&self) -> bool {
        !self.0.iter().any(|entry| entry.stamp.kind.is_file())
    }
}

fn is_quiet_for(stamp: &FileStamp, time: Duration) -> bool {
    stamp.last_change().elapsed().unwrap_or_else(|ahead| ahead.duration()) >= time
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Opens a path that contained no symlinks when it was listed. A sandboxed command could have inserted one since, to
/// make the worker read a forbidden file.
#[cfg(target_os = "linux")]
fn open_without_links(path: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags, open};
    let file = open(path, OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?;
    match fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file))) {
        Ok(real) if real != path => Err(io::Error::other("the checkpoint was replaced while it was being copied")),
        // A missing `/proc` is harmless, because no command can be sandboxed without it.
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
    /// The paths of the state, relative to `dir`. None is inside another.
    paths: Vec<PathBuf>,
    /// The maximum file size that the master accepts.
    max_bytes: u64,
    /// The directory with the copies of files, which the command cannot reach from a sandbox.
    copies_dir: PathBuf,
    versions: Mutex<KnownVersions>,
    printed: Mutex<PrintedRecord>,
    /// Held by the thread that may suspend and resume the command.
    suspending: Mutex<()>,
    state: Mutex<CheckpointState>,
}

#[derive(Debug, Default)]
struct CheckpointState {
    /// The command's process tree, while it is running.
    tree: Weak<ProcessTree>,
    sandbox: Option<SandboxSpec>,
    is_stopping: bool,
    /// The checkpoint as it was when the command started.
    initial: CheckpointSnapshot,
    /// The last snapshot that was complete, and the last one that had a file open for writing.
    last_complete: CheckpointSnapshot,
    last_open: CheckpointSnapshot,
    /// The newest copy that was made while the command ran, and whether that was just before the worker sent SIGTERM.
    backup: Option<Arc<CheckpointCopy>>,
    is_backup_final: bool,
    /// The last snapshot copied while the command ran.
    recent: CheckpointSnapshot,
    /// Whether the command's processes had SIGTERM handlers at the last check.
    handles_term: bool,
    end: Option<TreeExit>,
    /// Whether the sandbox has denied the command access to something.
    is_denied: bool,
    /// The checkpoint paths that have never been seen to exist.
    unseen: Vec<PathBuf>,
    /// The arguments of [`Checkpoint::begin`].
    ignored: HashSet<PathBuf>,
    restored: HashMap<PathBuf, Option<String>>,
    /// The directory as the command found it, and as it left it. `None` if it could not be listed.
    directory: Option<Arc<JobDirectory>>,
    at_end: Option<DirectoryListing>,
    /// How long the latest listing of the directory took.
    listing_time: Duration,
}

impl CheckpointState {
    fn is_ending(&self) -> bool {
        self.is_stopping || self.end.is_some()
    }

    /// Whether the command would resume from this state. It does not from one that is merely among its inputs.
    fn is_worth_saving(&self, snapshot: &CheckpointSnapshot) -> bool {
        !snapshot.is_empty() && (*snapshot != self.initial || !self.restored.is_empty())
    }
}

impl Checkpoint {
    /// `dir` is the job's directory, and `copies_dir` is created when it is needed.
    pub(super) fn new(dir: PathBuf, paths: Vec<PathBuf>, copies_dir: PathBuf, max_bytes: u64) -> Checkpoint {
        let state = Mutex::new(CheckpointState { unseen: paths.clone(), ..CheckpointState::default() });
        Checkpoint {
            dir,
            paths,
            max_bytes,
            copies_dir,
            versions: Mutex::default(),
            printed: Mutex::default(),
            suspending: Mutex::default(),
            state,
        }
    }

    fn state(&self) -> MutexGuard<'_, CheckpointState> {
        locked(&self.state)
    }

    fn is_ending(&self) -> bool {
        self.state().is_ending()
    }

    /// Lists the current contents of the checkpoint.
    fn snapshot(&self) -> io::Result<CheckpointSnapshot> {
        self.update_unseen();
        snapshot_of(&self.dir, &self.paths)
    }

    fn update_unseen(&self) {
        self.state().unseen.retain(|path| self.dir.join(path).symlink_metadata().is_err());
    }

    /// Records the initial state, once the inputs are in place. `ignored` are the entries that are not the job's own.
    /// `restored` are those that came from an earlier attempt, each file with the hash of its content.
    pub fn begin(&self, ignored: HashSet<PathBuf>, restored: HashMap<PathBuf, Option<String>>) {
        let first = self.snapshot().unwrap_or_default();
        let mut state = self.state();
        state.recent = first.clone();
        state.initial = first;
        state.ignored = ignored;
        state.restored = restored;
    }

    /// Lists the directory just before the command starts, when it also has what the worker adds for the command, such
    /// as the products of a setup. The entries in `also_ignored` are not the job's own either.
    pub(crate) fn record_directory(&self, also_ignored: &[&str]) {
        let Ok(dir) = self.dir.canonicalize() else { return };
        let mut ignored = self.state().ignored.clone();
        ignored.extend(also_ignored.iter().map(PathBuf::from));
        let hashes = self.state().restored.clone();
        let restored = hashes.keys().cloned().collect();
        let mut directory =
            JobDirectory { dir, state_paths: self.paths.clone(), ignored, restored, ..JobDirectory::default() };
        let Ok(listing) = directory.list() else { return };
        std::thread::sleep(listing.settles_in());
        let version_of = |(name, hash): (PathBuf, Option<String>)| {
            let entry = listing.0.get(&name)?;
            Some((entry.path.clone(), FileVersion::new(entry, hash?.into())))
        };
        *locked(&self.versions) = hashes.into_iter().filter_map(version_of).collect();
        directory.at_start = listing;
        self.state().directory = Some(Arc::new(directory));
    }

    /// How long it takes to look for changes in the job's directory.
    pub fn listing_time(&self) -> Duration {
        self.state().listing_time
    }

    pub(super) fn on_started(&self, tree: &Arc<ProcessTree>, sandbox: Option<&SandboxSpec>) {
        self.state().tree = Arc::downgrade(tree);
        self.state().sandbox = sandbox.cloned();
    }

    /// Whether the sandbox has blocked something that the guest tried to do, which may have changed its results. A
    /// rerun must then not resume from this checkpoint.
    pub fn has_violations(&self) -> bool {
        let state = self.state();
        let Some(sandbox) = state.sandbox.as_ref().filter(|sandbox| sandbox.may_run_unsandboxed) else { return false };
        let (denied, violations) = match &state.end {
            Some(end) => (end.denied.clone(), end.violations.clone()),
            None => (sandbox.denied_path(), sandbox.violations()),
        };
        denied.is_some() || (sandbox.reruns_on_violation() && !violations.is_empty())
    }

    pub(super) fn on_ended(&self, end: &TreeExit, is_denied: bool) {
        self.update_unseen();
        // List the directory now, because the worker is about to remove what it has added.
        let at_end = self.list().ok();
        let mut state = self.state();
        state.at_end = at_end;
        state.end = Some(end.clone());
        state.is_denied = is_denied;
    }

    /// The current snapshot, if no file is open for writing and nothing has changed for `quiet`.
    fn stable_snapshot(&self, tree: &ProcessTree, quiet: Duration) -> Option<CheckpointSnapshot> {
        let snapshot = self.snapshot().ok()?;
        let is_quiet = snapshot.is_quiet_for(quiet);
        if !snapshot.0.is_empty() && tree.members().into_iter().any(|id| has_open_for_writing(id, &snapshot)) {
            self.state().last_open = snapshot;
            return None;
        }
        #[cfg(windows)]
        if is_quiet && snapshot.0.iter().any(|entry| entry.stamp.kind.is_file() && has_writer(&entry.path)) {
            self.state().last_open = snapshot;
            return None;
        }
        is_quiet.then_some(snapshot)
    }

    fn are_others_quiet(&self, time: Duration) -> bool {
        time.is_zero() || self.list().is_ok_and(|listing| listing.is_quiet_for(time))
    }

    /// Checks whether the running command's state is complete, and returns `None` if it is not. Otherwise returns a
    /// copy, if one is due and the command has a state.
    ///
    /// `overdue` is how long a copy has been due. The longer it is, the shorter the time for which the files must have
    /// stayed unchanged.
    pub fn poll(&self, overdue: Duration) -> Option<io::Result<Option<Arc<CheckpointCopy>>>> {
        let tree = self.state().tree.upgrade()?;
        let handlers = Vec::from_iter(tree.members().into_iter().filter_map(handles_term));
        if !handlers.is_empty() {
            self.state().handles_term = !handlers.contains(&false);
        }
        let snapshot = self.stable_snapshot(&tree, QUIET_PERIOD.saturating_sub(overdue / 30).max(POLL_INTERVAL))?;
        let mut copy = None;
        let mut is_postponed = false;
        if !overdue.is_zero() && self.state().is_worth_saving(&snapshot) {
            let quiet = OTHERS_QUIET_PERIOD.saturating_sub(overdue / 15).max(POLL_INTERVAL);
            if overdue >= MAX_WAIT_FOR_OTHERS || self.are_others_quiet(quiet) {
                copy = self.copy_running(&tree, &snapshot).transpose().map(|copy| copy.map(Arc::new));
            }
            is_postponed = copy.is_none();
        }
        // The files may be closed only because the process was just killed, so wait to see whether it has exited.
        tree.wait(EXIT_DETECTION_TIME);
        let mut state = self.state();
        if state.is_ending() || tree.has_ended() {
            return None;
        }
        // This copy is about to be uploaded, so an older backup must not replace it on the master later.
        if let Some(Ok(copy)) = &copy {
            state.backup = Some(Arc::clone(copy));
        }
        state.last_complete = snapshot;
        (!is_postponed).then(|| copy.transpose())
    }

    /// Sends SIGTERM once nothing is being written, or after half of `limit`. SIGKILL follows after `grace`, and within
    /// `limit`. Does not block.
    pub(super) fn begin_stop(self: Arc<Self>, tree: Arc<ProcessTree>, grace: Duration, limit: Duration) {
        let to_stop = Arc::clone(&tree);
        if limit.is_zero() || spawn_small_thread("stop", move || self.stop(&to_stop, grace, limit)).is_err() {
            tree.stop(Duration::ZERO);
        }
    }

    fn stop(&self, tree: &ProcessTree, grace: Duration, limit: Duration) {
        self.state().is_stopping = true;
        let started_at = Instant::now();
        let _suspending = locked(&self.suspending);
        let suspend_and_check = |quiet| {
            tree.suspend(true);
            tree.wait(POLL_INTERVAL);
            self.stable_snapshot(tree, quiet).filter(|_| !tree.has_ended())
        };
        while !tree.has_ended() {
            let is_late = started_at.elapsed() >= limit / 2;
            // Shorten the quiet period over time, so that a command that writes constantly is stopped in one of its
            // longer pauses.
            let quiet = QUIET_PERIOD
                .mul_f32((limit / 4).saturating_sub(started_at.elapsed()).div_duration_f32(limit / 4 + POLL_INTERVAL));
            let is_at_rest =
                |state: CheckpointSnapshot| state.is_empty() || self.are_others_quiet(quiet.min(OTHERS_QUIET_PERIOD));
            if is_late || self.stable_snapshot(tree, quiet).is_some_and(is_at_rest) {
                match suspend_and_check(quiet) {
                    Some(snapshot) => {
                        self.make_backup(tree, snapshot);
                        break;
                    }
                    None if is_late => break,
                    None => tree.suspend(false),
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let grace = grace.min(limit.saturating_sub(started_at.elapsed()));
        // This also resumes the suspended processes.
        tree.stop(grace + EXIT_DETECTION_TIME);
        tree.wait(grace);
        // Accept the final state of the files as a checkpoint only on Unix. On Windows, stopping a command kills it, so
        // even a closed file may be half written.
        if let Some(snapshot) = suspend_and_check(QUIET_PERIOD).filter(|_| cfg!(unix)) {
            self.state().last_complete = snapshot;
        }
        tree.stop(Duration::ZERO);
    }

    /// Copies the files of the suspended command, in case it is then killed while it overwrites its state.
    fn make_backup(&self, tree: &ProcessTree, snapshot: CheckpointSnapshot) {
        let mut backup = None;
        if self.state().is_worth_saving(&snapshot) {
            let terms = CopyTerms { is_suspended: true, is_backup: true };
            backup = self.copy_at_rest(tree, &snapshot, terms).ok().flatten().map(Arc::new);
        }
        let mut state = self.state();
        state.backup = backup;
        state.is_backup_final = true;
        state.last_complete = snapshot;
    }

    /// The newest complete checkpoint of a finished command, which outlives the job's directory. `None` if the command
    /// has no state.
    pub fn last(&self) -> io::Result<Option<Arc<CheckpointCopy>>> {
        let snapshot = self.snapshot()?;
        let mut state = self.state();
        let Some(end) = &state.end else { return Ok(None) };
        let has_succeeded = !end.stopped && end.status.is_some_and(|status| status.success());
        let is_complete = snapshot == state.last_complete
            || snapshot == state.initial
            || (is_clean_exit(end, state.handles_term) && (has_succeeded || snapshot != state.last_open));
        let copy = match &state.backup {
            _ if is_complete && !state.is_worth_saving(&snapshot) => return Ok(None),
            _ if is_complete => {
                let listing = state.at_end.take();
                drop(state);
                let listing = listing.ok_or_else(|| io::Error::other("the job's directory cannot be listed"))?;
                Arc::new(self.plan_copy(&listing, &snapshot, &HashSet::new())?)
            }
            Some(backup) if state.is_backup_final || end.status.is_some_and(is_terminated) => Arc::clone(backup),
            _ => {
                return Err(io::Error::other(
                    "the checkpoint may be incomplete: the command may still have been writing it when it exited",
                ));
            }
        };
        self.detach(&copy).map(|()| Some(copy))
    }
}

/// Whether the processes of a command have had the chance to finish what they were writing.
fn is_clean_exit(end: &TreeExit, handles_term: bool) -> bool {
    let is_killed =
        end.killed || end.oom_suspect.is_some() || !end.unfinished.is_empty() || cfg!(windows) && end.stopped;
    let Some(status) = end.status.filter(|_| !is_killed) else { return false };
    // A shell exits with 128 plus the number of the signal that killed its child.
    let child_signal = status.code().filter(|code| (129..160).contains(code)).map(|code| code - 128);
    signal_of(status).or(child_signal).is_none_or(|signal| signal == TERM && (end.stopped || handles_term))
}

/// Lists these paths in `dir` recursively. Each may be a symlink to the newest of several checkpoints.
fn snapshot_of(dir: &Path, names: &[PathBuf]) -> io::Result<CheckpointSnapshot> {
    let mut tops = Vec::new();
    for name in names {
        match dir.join(name).canonicalize() {
            Ok(top) if top.starts_with(dir.canonicalize()?) => tops.push((name.clone(), top)),
            Ok(_) => return Err(io::Error::other("the checkpoint is a link that leads out of the job's directory")),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    let mut entries = Vec::new();
    for (name, path) in tops {
        let top = CheckpointEntry::at(name, path)?;
        mutirao_os::walk(&top.path, |below, found| {
            let stamp = FileStamp::of(found);
            entries.push(CheckpointEntry { name: top.name.join(below), path: top.path.join(below), stamp });
            Ok(true)
        })?;
        entries.push(top);
    }
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(CheckpointSnapshot(entries))
}

impl CheckpointEntry {
    fn at(name: PathBuf, path: PathBuf) -> io::Result<CheckpointEntry> {
        let stamp = FileStamp::of(&path.symlink_metadata()?);
        Ok(CheckpointEntry { name, path, stamp })
    }
}

/// Whether any process has this file open for writing. The check opens the file, which briefly locks writers out.
#[cfg(windows)]
fn has_writer(path: &Path) -> bool {
    use std::os::windows::fs::OpenOptionsExt;
    const SHARE_READ_AND_DELETE: u32 = 0x1 | 0x4;
    const SHARING_VIOLATION: i32 = 32;
    let opened = File::options().read(true).share_mode(SHARE_READ_AND_DELETE).open(path);
    opened.is_err_and(|error| error.raw_os_error() == Some(SHARING_VIOLATION))
}

/// Whether a process has a file of the checkpoint open for writing. Files are compared by device and inode, because the
/// process may see them at its project's path. Their paths also reveal files that are new or already unlinked.
fn has_open_for_writing(process: i32, snapshot: &CheckpointSnapshot) -> bool {
    let is_in_checkpoint = |link: &Path| {
        let (Ok(path), Ok(found)) = (fs::read_link(link), link.metadata()) else { return false };
        let id = FileStamp::of(&found).id;
        snapshot.0.iter().any(|entry| entry.stamp.id == id || path.starts_with(&entry.path))
    };
    fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten().any(|descriptor| {
        // The permissions of the link say how the file was opened.
        !descriptor.metadata().is_ok_and(|link| link.permissions().readonly()) && is_in_checkpoint(&descriptor.path())
    })
}

/// Whether a process has a handler for SIGTERM. `None` if that cannot be read, or for a mere wrapper or helper without
/// a handler, such as the shell around a program.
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
    fn a_writer_is_found_under_any_path() {
        let job = tempfile::tempdir().unwrap();
        let file = File::create(job.path().join("elsewhere")).unwrap();
        fs::hard_link(job.path().join("elsewhere"), job.path().join("state")).unwrap();
        let snapshot = snapshot_of(job.path(), &["state".into()]).unwrap();
        let is_written = || has_open_for_writing(std::process::id().cast_signed(), &snapshot);
        assert!(is_written());
        drop(file);
        let _reader = File::open(job.path().join("state")).unwrap();
        assert!(!is_written());
    }

    #[test]
    fn a_link_that_appears_after_the_snapshot_is_not_followed() {
        for swapped in ["state", "state/file"] {
            let place = tempfile::tempdir().unwrap();
            let [job, owner] = ["job", "owner"].map(|name| place.path().canonicalize().unwrap().join(name));
            for dir in [&job, &owner] {
                fs::create_dir_all(dir.join("state")).unwrap();
                fs::write(dir.join("state/file"), "text").unwrap();
            }
            let file = job.join("state/file");
            open_without_links(&file).unwrap();
            fs::rename(job.join(swapped), job.join("aside")).unwrap();
            std::os::unix::fs::symlink(owner.join(swapped), job.join(swapped)).unwrap();
            assert!(open_without_links(&file).is_err(), "{swapped}");
        }
    }
}
