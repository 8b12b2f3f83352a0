//! Makes every change to users' files, for all commands, the library and the bridge. `tidy` checks that.
//!
//! Nothing here unlinks or overwrites a file: the old version is moved to a trash on its file system, and the undo log
//! says so first. If either is impossible, the file stays as it is and the call fails. Callers decide only which
//! version is wanted, and how the old one is [kept](Retention).
//!
//! ```text
//!   partial   a new version while it is written;  version: what is at a path
//!   log       what a command has changed;  undo: reverts that
//!   trash     where old versions are, and for how long
//! ```
//!
//! Paths are absolute and have no links above their last part, as [`real_parent`] returns them, unless stated otherwise.

mod log;
mod partial;
pub mod trash;
pub mod undo;
mod version;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use mutirao_files::Object;
use mutirao_files::local::{at, make_link, set_mode, set_modified};
use mutirao_files::project::TRASH_PREFIX;
use mutirao_os::{Stamp, create_scratch_dir, exchange, is_write_protected, rename_new};
use mutirao_wire::{BatchName, JobId};

pub use self::log::Change;
use self::log::{Action, Header, Line, Log};
pub use self::partial::{Destination, Partial};
pub use self::version::{Listings, Version, real, real_parent};
use crate::json_lines;

/// A command looks at the free space whenever it has moved this many bytes to the trash.
const EVICT_EVERY: u64 = 8 << 20;

/// Whoever changes files holds this for reading.
static CHANGING: RwLock<()> = RwLock::new(());

/// Waits until no file and no job is half applied, and lets no further change begin. Call it before the process exits.
pub fn stop_changes() {
    std::mem::forget(CHANGING.write());
}

/// Keeps [`stop_changes`] waiting. A thread must not hold two of these.
pub fn delay_exit() -> RwLockReadGuard<'static, ()> {
    CHANGING.read().unwrap_or_else(PoisonError::into_inner)
}

/// How the old version of a file is kept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Retention {
    /// In the trash, until the file is replaced again or space is short. This is for our own unedited outputs.
    Output,
    /// In the trash, for its [lifetime](trash::LIFETIME).
    Trash,
    /// For ever, in its own directory as `.NAME.LABEL-N`. The name is hidden, so that `*` does not match it.
    Beside(&'static str),
}

/// The changes of one command. Clones share its log.
#[derive(Clone)]
pub struct UserFiles {
    recorder: Arc<Mutex<Recorder>>,
    job: Option<String>,
    /// What was done through this handle, if it is that of a job.
    done: Arc<Mutex<Vec<Change>>>,
}

/// The log of a command, and what the command has learnt about the trashes.
struct Recorder {
    id: String,
    header: Header,
    /// It is created with the first line.
    log: Option<File>,
    has_warned: bool,
    /// The number of the last file that was moved to a trash.
    count: usize,
    /// By the number of a device: the trash that has taken the last file.
    trashes: HashMap<u64, PathBuf>,
    /// The directories in trashes that exist.
    prepared: HashSet<PathBuf>,
    /// The places in `outputs` that this command has filled. They have the versions from before it.
    filled: HashSet<PathBuf>,
    /// The directories in which it has begun downloads.
    download_dirs: HashSet<PathBuf>,
    trashed_bytes: u64,
}

impl Default for UserFiles {
    /// For changes that belong to no batch.
    fn default() -> UserFiles {
        UserFiles::new(None)
    }
}

impl UserFiles {
    /// Unless [`UserFiles::start_run`] is called, its changes count as a part of the batch's latest run.
    pub fn new(batch: Option<&BatchName>) -> UserFiles {
        let directory = real(Path::new(".")).as_path().into();
        UserFiles::with_header(Header { directory, batch: batch.map(ToString::to_string), action: Action::Save })
    }

    /// For a program whose changes are a run of their own. Nothing is stored before its first change.
    pub fn of_new_run(batch: Option<&BatchName>) -> UserFiles {
        let files = UserFiles::new(batch);
        locked(&files.recorder).header.action = Action::Run { id: mutirao_auth::nonce(), is_shared: false };
        files
    }

    fn with_header(header: Header) -> UserFiles {
        let recorder = Recorder {
            id: Log::new_id(),
            header,
            log: None,
            has_warned: false,
            count: 0,
            trashes: HashMap::new(),
            prepared: HashSet::new(),
            filled: HashSet::new(),
            download_dirs: HashSet::new(),
            trashed_bytes: 0,
        };
        UserFiles { recorder: Arc::new(Mutex::new(recorder)), job: None, done: Arc::default() }
    }

    /// Says that this command starts or resumes a run. Call it before any change. `is_shared`: the jobs write to the
    /// user's directory themselves.
    pub fn start_run(&self, batch: &BatchName, id: &str, is_shared: bool) {
        let mut recorder = locked(&self.recorder);
        recorder.header.batch = Some(batch.to_string());
        recorder.header.action = Action::Run { id: id.to_owned(), is_shared };
        // Only a change is reason to make a trash in the working directory, or to report an error.
        let _: io::Result<_> = trash::home().and_then(|home| trash::prepare(&home)).and_then(|()| recorder.log());
    }

    /// Says that this command finishes an earlier run, so that both are undone together.
    pub fn continue_run(&self, id: &str) {
        locked(&self.recorder).note(&Line::Continues(id.to_owned()));
    }

    /// A handle whose changes can be undone on their own.
    pub fn for_job(&self, job: &JobId) -> UserFiles {
        UserFiles { recorder: Arc::clone(&self.recorder), job: Some(job.to_string()), done: Arc::default() }
    }

    /// The name of its log, for [`undo::roll_back_killed`].
    pub fn log_id(&self) -> String {
        locked(&self.recorder).id.clone()
    }

    /// What this handle of a job has changed, in order.
    pub fn changes(&self) -> Vec<Change> {
        locked(&self.done).clone()
    }

    /// The command that reverts its changes, without the name of the program.
    pub fn undo_command(&self) -> Option<String> {
        let of_batch = locked(&self.recorder).header.batch.as_ref().map(|batch| format!("batch undo {batch}"));
        of_batch.or_else(|| self.job.as_ref().map(|job| format!("job undo {job}")))
    }

    /// The size of what the command has moved to the trash.
    pub fn trashed_bytes(&self) -> u64 {
        locked(&self.recorder).trashed_bytes
    }

    /// Evicts old outputs from the disks that the command has written to, if space is short there. `is_full`: a write
    /// has failed for lack of it. Returns whether anything was evicted.
    pub fn make_room(&self, is_full: bool) -> bool {
        let mut devices = HashSet::new();
        let mut dirs = locked(&self.recorder).download_dirs.clone();
        dirs.retain(|dir| Stamp::at(dir).is_ok_and(|stamp| devices.insert(stamp.id.0)));
        dirs.iter().filter(|dir| trash::evict(dir, is_full)).count() > 0
    }

    /// Begins a new version of a file, and keeps the first `from` bytes that an earlier command has written.
    pub fn begin(&self, destination: Destination, from: u64) -> io::Result<Partial> {
        check_outside_trash(&destination.path)?;
        if let Some(dir) = destination.directory() {
            let mut recorder = locked(&self.recorder);
            if !recorder.download_dirs.contains(dir) {
                recorder.download_dirs.insert(dir.to_owned());
                recorder.note(&Line::Downloads(dir.into()));
            }
        }
        Partial::begin(destination, from)
    }

    /// Gives a [complete](Partial::complete) file its name. `old` is what the caller has found there; if that is
    /// nothing, this fails with `AlreadyExists` should something have appeared. Returns where the old version is.
    pub fn install(&self, partial: Partial, old: Version, retention: Retention) -> io::Result<Option<PathBuf>> {
        let Some(hidden) = partial.hidden() else { return Ok(None) };
        let path = &partial.destination.path;
        let kept = if old == Version::Absent {
            self.move_in(hidden, path, partial.version).map(|()| None)?
        } else if old.matches(partial.version) {
            let modified = Stamp::at(hidden)?.modified_nanoseconds();
            return self.set_attributes(path, old, partial.version.mode(), Some(modified)).map(|()| None);
        } else {
            Some(self.keep(Change::new(path, old, partial.version), retention, &|kept| swap(hidden, path, kept))?)
        };
        partial.keep();
        Ok(kept)
    }

    /// Writes a whole file as `> path` would, and waits for the disk. The path may be any. It gets no
    /// permissions beyond `mode`, and is executable if that allows it.
    pub fn write(&self, path: &Path, mode: u32, content: &mut dyn io::Read) -> io::Result<()> {
        let destination = Destination::of(path, "write");
        check_writable(&destination.path)?;
        let mut partial = self.begin(destination, 0)?;
        // The content may be a secret, so the permissions are narrowed before it is written.
        let narrow = |inherited: Option<u32>, present| (inherited.unwrap_or(present) | 0o100) & mode;
        partial.complete(None, narrow)?;
        io::copy(content, &mut partial)?;
        partial.complete(None, narrow)?;
        if partial.destination.is_stream() {
            return Ok(());
        }
        partial.sync()?;
        let old = Version::at(&partial.destination.path);
        self.install(partial, old, Retention::Trash).map(drop)
    }

    /// Moves a file that is `new` to a free path. From another file system it is copied, and stays there.
    pub fn move_in(&self, from: &Path, path: &Path, new: Version) -> io::Result<()> {
        check_outside_trash(path)?;
        match self.apply(Change::new(path, Version::Absent, new), || rename_new(from, path)) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => self.copy_in(from, path),
            moved => moved,
        }
    }

    /// Moves a file that the program has made to its place among the user's. It replaces any file that is there.
    pub fn rename(&self, from: &Path, path: &Path, retention: Retention) -> io::Result<()> {
        let new = Version::at(from);
        match Version::at(path) {
            Version::Absent => return self.move_in(from, path, new),
            Version::Directory => return Err(ErrorKind::IsADirectory.into()),
            old => {
                check_writable(path)?;
                match self.keep(Change::new(path, old, new), retention, &|kept| swap(from, path, kept)) {
                    Err(error) if error.kind() == ErrorKind::CrossesDevices => _ = self.remove(path, old, retention)?,
                    swapped => return swapped.map(drop),
                }
            }
        }
        self.move_in(from, path, new)
    }

    /// Copies a file or a link to a free path.
    fn copy_in(&self, from: &Path, path: &Path) -> io::Result<()> {
        if let Ok(text) = fs::read_link(from) {
            return self.create_link(text.as_os_str().as_encoded_bytes(), path);
        }
        let mut source = File::open(from)?;
        let stamp = Stamp::of(&source.metadata()?);
        let mut partial = self.begin(Destination::of(path, "copy"), 0)?;
        partial.complete(None, |_, _| stamp.mode | 0o600)?;
        io::copy(&mut source, &mut partial)?;
        partial.complete(Some(stamp.modified_nanoseconds()), |_, _| stamp.mode)?;
        self.install(partial, Version::Absent, Retention::Trash).map(drop)
    }

    /// Takes a file or a link away, and returns where it is kept. A directory can only be kept beside itself.
    pub fn remove(&self, path: &Path, old: Version, retention: Retention) -> io::Result<PathBuf> {
        self.keep(Change::new(path, old, Version::Absent), retention, &|kept| fs::rename(path, kept))
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mode = Some(Stamp::at(path)?.mode);
        self.apply(Change { mode, ..Change::new(path, Version::Directory, Version::Absent) }, || fs::remove_dir(path))
    }

    /// Creates a directory in an existing one. Fails with `AlreadyExists` if anything is there.
    pub fn create_dir(&self, path: &Path) -> io::Result<()> {
        check_outside_trash(path)?;
        self.apply(Change::new(path, Version::Absent, Version::Directory), || fs::create_dir(path))
    }

    /// Creates a directory and those above it, and returns the new ones. The path may be any.
    pub fn create_dirs(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let missing = Vec::from_iter(dir.ancestors().take_while(|above| !Path::new(".").join(above).is_dir()));
        let mut made = Vec::new();
        for path in missing.into_iter().rev().map(real_parent) {
            match self.create_dir(&path) {
                Ok(()) => made.push(path),
                // Another command may have been quicker.
                Err(_) if path.is_dir() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(made)
    }

    /// Creates a link at a free path.
    pub fn create_link(&self, text: &[u8], path: &Path) -> io::Result<()> {
        check_outside_trash(path)?;
        self.apply(Change::new(path, Version::Absent, Version::Link(Object::of(text))), || make_link(text, path))
    }

    /// Gives a file that is `old` these permissions and this time, in nanoseconds since 1970, as far as the user may.
    pub fn set_attributes(
        &self,
        path: &Path,
        old: Version,
        mode: Option<u32>,
        modified: Option<i64>,
    ) -> io::Result<()> {
        let Version::File(content, _) = old else { return Ok(()) };
        let before = Stamp::at(path)?;
        let mode = mode.filter(|mode| *mode != before.mode);
        let modified = modified.filter(|modified| *modified != before.modified_nanoseconds());
        if mode.is_none() && modified.is_none() {
            return Ok(());
        }
        let Ok(file) = File::options().read(true).write(cfg!(windows)).open(path) else { return Ok(()) };
        let [old, new] = [before.mode, mode.unwrap_or(before.mode)].map(|mode| Version::File(content, mode));
        self.apply(Change { modified: Some(before.modified_nanoseconds()), ..Change::new(path, old, new) }, || {
            modified.into_iter().for_each(|modified| set_modified(&file, modified));
            mode.into_iter().for_each(|mode| set_mode(&file, mode));
            Ok(())
        })
    }

    /// Makes a change that loses no content, and so goes ahead even if it cannot be logged.
    fn apply(&self, change: Change, step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let line = Line::Change(Change { job: self.job.clone(), ..change });
        locked(&self.recorder).note(&line);
        step().map(|()| self.note_done(line))
    }

    /// Logs a change, and lets `step` move the old version to the free place that it gets. Returns that place.
    fn keep(
        &self,
        change: Change,
        retention: Retention,
        step: &dyn Fn(&Path) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        let path = &change.path.0;
        check_outside_trash(path)?;
        let before = Stamp::of(&path.symlink_metadata()?);
        let unkept = |error: io::Error| {
            io::Error::new(error.kind(), format!("it is unchanged, because its old version cannot be kept: {error}"))
        };
        let mut recorder = locked(&self.recorder);
        let attempt = |recorder: &mut Recorder, kept: PathBuf| {
            let modified = Some(before.modified_nanoseconds());
            let job = self.job.clone();
            let line = Line::Change(Change { modified, job, kept: Some(kept.as_path().into()), ..change.clone() });
            recorder.append(&line)?;
            step(&kept).map(|()| self.note_done(line)).map(|()| kept)
        };
        if let Retention::Beside(label) = retention {
            return attempt(&mut recorder, free_name_beside(path, label)?).map_err(unkept);
        }
        let mut failure = io::Error::other("its file system has no trash");
        let last = recorder.trashes.get(&before.id.0).cloned();
        let directory = recorder.header.directory.clone();
        let others = std::iter::once_with(|| trash::candidates(path, &directory)).flatten();
        for trash in last.into_iter().chain(others) {
            match recorder.place_in(&trash, path, retention).map(|kept| attempt(&mut recorder, kept)) {
                Ok(Ok(kept)) => {
                    // A master on the same disk stops long before a write fails here.
                    if recorder.trashed_bytes % EVICT_EVERY + before.size >= EVICT_EVERY {
                        trash::evict(&trash, false);
                    }
                    recorder.trashes.insert(before.id.0, trash);
                    recorder.trashed_bytes += before.size;
                    if retention == Retention::Output {
                        recorder.filled.insert(kept.clone());
                    }
                    return Ok(kept);
                }
                // Bind mounts and project quotas divide one device.
                Ok(Err(error)) if error.kind() != ErrorKind::CrossesDevices => return Err(unkept(error)),
                Ok(Err(error)) | Err(error) => failure = error,
            }
        }
        Err(unkept(failure))
    }

    fn note_done(&self, line: Line) {
        if let (Line::Change(change), Some(_)) = (line, &self.job) {
            locked(&self.done).push(change);
        }
    }
}

impl Recorder {
    fn log(&mut self) -> io::Result<&mut File> {
        let create = || Log::create(&self.id, &self.header).inspect(|_| trash::expire(&self.header.directory));
        let file = self.log.take().map_or_else(create, Ok)?;
        Ok(self.log.insert(file))
    }

    fn append(&mut self, line: &Line) -> io::Result<()> {
        let written = self.log().and_then(|log| log.write_all(&json_lines::line(line)?));
        written.map_err(|error| io::Error::new(error.kind(), format!("cannot write the undo log: {error}")))
    }

    /// Tells the user once if lines cannot be stored.
    fn note(&mut self, line: &Line) {
        if let Err(error) = self.append(line)
            && !std::mem::replace(&mut self.has_warned, true)
        {
            crate::files::note(&format!("{error}; new files are saved, but no file is replaced or removed"));
        }
    }

    /// A place in this trash for the old version of a file. Only an older version of the same output may be there.
    fn place_in(&mut self, trash: &Path, path: &Path, retention: Retention) -> io::Result<PathBuf> {
        let of_output =
            (retention == Retention::Output).then(|| trash.join(trash::OUTPUTS).join(json_lines::name_for(path)));
        let place = of_output.filter(|place| !self.filled.contains(place)).unwrap_or_else(|| {
            self.count += 1;
            // With the `~`, a search for `*.csv` does not find it.
            trash.join(trash::RUNS).join(&self.id).join(format!("{}-{}~", self.count, short_name(path)))
        });
        if let Some(dir) = place.parent().filter(|dir| !self.prepared.contains(*dir)) {
            trash::prepare(trash).and_then(|()| create_scratch_dir(dir).map_err(at(dir)))?;
            self.prepared.insert(dir.to_owned());
        }
        Ok(place)
    }
}

/// Fails if `> path` would be denied in a terminal.
pub fn check_writable(path: &Path) -> io::Result<()> {
    if is_write_protected(path) {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "it is write-protected, and stays as it is"));
    }
    Ok(())
}

/// Outputs are untrusted, and a forged log could make an undo move any file.
fn check_outside_trash(path: &Path) -> io::Result<()> {
    let is_trash = |part: &std::ffi::OsStr| {
        part.as_encoded_bytes()
            .get(..TRASH_PREFIX.len())
            .is_some_and(|it| it.eq_ignore_ascii_case(TRASH_PREFIX.as_bytes()))
    };
    static HOME: LazyLock<Option<PathBuf>> = LazyLock::new(|| trash::home().ok().map(|home| real(&home)));
    if path.iter().any(is_trash) || HOME.as_ref().is_some_and(|home| path.starts_with(home)) {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "nothing is saved in a trash"));
    }
    Ok(())
}

/// Puts the file `hidden` at `path`, and the file that was there at `kept`.
fn swap(hidden: &Path, path: &Path, kept: &Path) -> io::Result<()> {
    // In this order the old version is never under a name that a later download may overwrite.
    fs::rename(hidden, kept)?;
    let Err(error) = exchange(kept, path) else { return Ok(()) };
    fs::rename(kept, hidden)?;
    if error.kind() != ErrorKind::Unsupported {
        return Err(error);
    }
    fs::rename(path, kept)?;
    rename_new(hidden, path).inspect_err(|_| drop(rename_new(kept, path)))
}

/// A name has at most 255 bytes, and a character up to 4.
fn short_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().chars().take(58).collect()
}

fn free_name_beside(path: &Path, label: &str) -> io::Result<PathBuf> {
    let name = short_name(path);
    let mut names = (1..u32::MAX).map(|number| path.with_file_name(format!(".{name}.{label}-{number}")));
    names.find(|aside| aside.symlink_metadata().is_err()).ok_or(ErrorKind::AlreadyExists.into())
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
