//! The only module that modifies users' files, for all commands, the library and the bridge. `tidy` enforces this.
//!
//! Nothing here loses a byte of a file. Each change is first written to the undo log, and the old version is then
//! moved to a trash on the same file system. If either step is impossible, the file is left unchanged and the call
//! fails. Callers decide only which version they want, and how the old one is [kept](OldVersionPolicy).
//!
//! ```text
//!   directory  makes each change, without following any symlink;  links: which symlinks a path may go through
//!   partial    a new version that is being written;  version: identifies the content at a path
//!   log        records a command's changes;  undo: reverts them
//!   appends    adds to a file in place, and takes that back
//!   databases  which SQLite databases are in use, and must not change
//!   records    which directory this is, also after a rename
//!   trash      where old versions are, and for how long
//! ```
//!
//! Unless stated otherwise, paths are absolute and contain no symlinks except in the last component, as
//! [`canonical_parent`] returns them. A change to any other path fails.

pub(crate) mod appends;
pub(crate) mod databases;
mod directory;
pub mod links;
mod log;
mod partial;
pub(crate) mod records;
pub mod trash;
pub mod undo;
mod version;

use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use mutirao_files::Object;
use mutirao_files::local::{set_mode, set_modified};
use mutirao_os::{FileStamp, is_on_nfs, is_write_protected};
use mutirao_wire::{BatchName, JobId};

use self::directory::{DirEntry, OpenDir, OpenOptions};
use self::links::LinkBounds;
pub use self::log::FileChange;
use self::log::{LoggedAction, UndoLog, UndoLogHeader, UndoLogLine};
pub use self::partial::{Destination, PartialFile};
use self::trash::Trash;
pub use self::version::{DirListingCache, FileVersion, canonical, canonical_parent};
use crate::json_lines::{self, Journal};

/// Free disk space is checked each time that this many bytes have been moved to the trash.
const EVICT_AFTER_BYTES: u64 = 8 << 20;

/// On NFS, larger old versions are not copied: that would take about as long as other machines remember a name.
const MAX_COPIED_BYTES: u64 = 4 << 30;

/// A read-write lock that keeps the process from exiting in the middle of a file change. Each change holds a read lock,
/// and the write lock is taken before exiting.
static CHANGING: RwLock<()> = RwLock::new(());

/// Waits for changes in progress to complete, and blocks any further ones. Call this before the process exits.
pub fn stop_changes() {
    std::mem::forget(CHANGING.write());
}

/// Returns a guard that blocks [`stop_changes`]. A thread must not hold two at once.
pub fn delay_exit() -> RwLockReadGuard<'static, ()> {
    CHANGING.read().unwrap_or_else(PoisonError::into_inner)
}

/// How the old version of a file is kept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OldVersionPolicy {
    /// Keep it in the trash until the file is replaced again or space runs low. This is for unedited outputs saved by
    /// this program.
    Output,
    /// Keep it in the trash for the full [lifetime](trash::LIFETIME).
    Trash,
    /// Keep it permanently, next to the original, as `.NAME.LABEL-N`, where `LABEL` is this string. The name is hidden,
    /// so that `*` does not match it.
    Beside(&'static str),
}

/// Makes and logs one command's changes to the user's files. Clones share the undo log.
#[derive(Clone)]
pub struct UserFiles {
    recorder: Arc<Mutex<UndoRecorder>>,
    job: Option<String>,
    /// The changes made through this handle, if it belongs to a job.
    done: Arc<Mutex<Vec<FileChange>>>,
}

/// A command's undo log, and its cached state about the trash directories.
struct UndoRecorder {
    id: String,
    header: UndoLogHeader,
    /// The undo log file. `None` until the first line is written.
    log: Option<Journal>,
    has_warned: bool,
    /// Whether a write has failed for lack of space.
    was_full: bool,
    /// A counter that gives each file moved to a trash a unique name.
    count: usize,
    /// For each device number, the trash that received the last file.
    trashes: HashMap<u64, Trash>,
    /// The trash subdirectories that the command has opened.
    prepared: HashMap<PathBuf, OpenDir>,
    /// The paths in a trash's `outputs` directory to which this command has moved files. They hold the versions from
    /// before the command, and must not be overwritten.
    filled: HashSet<PathBuf>,
    /// The directories in which this command has started downloads.
    download_dirs: HashSet<PathBuf>,
    trashed_bytes: u64,
}

impl Default for UserFiles {
    /// Creates a handle for changes that belong to no batch.
    fn default() -> UserFiles {
        UserFiles::new(None)
    }
}

impl UserFiles {
    /// Creates a handle whose changes count as part of the batch's latest run, unless [`UserFiles::start_run`] is
    /// called.
    pub fn new(batch: Option<&BatchName>) -> UserFiles {
        let directory = canonical(Path::new(".")).as_path().into();
        UserFiles::with_header(UndoLogHeader {
            directory,
            batch: batch.map(ToString::to_string),
            action: LoggedAction::Save,
            is_project: false,
        })
    }

    /// Creates a handle whose changes form a new run. Nothing is stored before the first change.
    pub fn for_new_run(batch: Option<&BatchName>) -> UserFiles {
        let files = UserFiles::new(batch);
        locked(&files.recorder).header.action = LoggedAction::Run { id: mutirao_auth::nonce(), is_shared: false };
        files
    }

    fn with_header(header: UndoLogHeader) -> UserFiles {
        let recorder = UndoRecorder {
            id: UndoLog::new_id(),
            header,
            log: None,
            has_warned: false,
            was_full: false,
            count: 0,
            trashes: HashMap::new(),
            prepared: HashMap::new(),
            filled: HashSet::new(),
            download_dirs: HashSet::new(),
            trashed_bytes: 0,
        };
        UserFiles { recorder: Arc::new(Mutex::new(recorder)), job: None, done: Arc::default() }
    }

    /// Records that this command starts or resumes a run. Call it before any change. `is_shared` means that the jobs
    /// write directly to the user's directory.
    pub fn start_run(&self, batch: &BatchName, id: &str, is_shared: bool) {
        let mut recorder = locked(&self.recorder);
        // Logs are ordered by their ids, and earlier changes may have been taken back since this handle was created.
        if recorder.log.is_none() {
            recorder.id = UndoLog::new_id();
        }
        recorder.header.batch = Some(batch.to_string());
        recorder.header.action = LoggedAction::Run { id: id.to_owned(), is_shared };
        // Nothing has changed yet, so do not report an error or fall back to a trash in the working directory.
        let _: io::Result<_> = Trash::create_home().and_then(|_| recorder.log());
    }

    /// Records that the current directory is the root of a `--project`. Call it before [`UserFiles::start_run`].
    pub fn set_project(&self) {
        locked(&self.recorder).header.is_project = true;
    }

    /// The id of the run that this command has started or resumed.
    pub fn run_id(&self) -> Option<String> {
        locked(&self.recorder).header.action.run_id().cloned()
    }

    /// Records that this command continues an earlier run, so that both are undone together.
    pub fn continue_run(&self, id: &str) {
        locked(&self.recorder).append_or_warn(&UndoLogLine::Continues(id.to_owned()));
    }

    /// Creates a handle for one job, whose changes can be undone separately.
    pub fn for_job(&self, job: &JobId) -> UserFiles {
        UserFiles { recorder: Arc::clone(&self.recorder), job: Some(job.to_string()), done: Arc::default() }
    }

    /// The name of the undo log, for [`undo::roll_back_killed`].
    pub fn log_id(&self) -> String {
        locked(&self.recorder).id.clone()
    }

    /// The changes made through this job's handle, in order.
    pub fn changes(&self) -> Vec<FileChange> {
        locked(&self.done).clone()
    }

    /// The subcommand that reverts this handle's changes, without the program name.
    pub fn undo_command(&self) -> Option<String> {
        let batch_command = locked(&self.recorder).header.batch.as_ref().map(|batch| format!("batch undo {batch}"));
        batch_command.or_else(|| self.job.as_ref().map(|job| format!("job undo {job}")))
    }

    /// The size of what the command has moved to the trash.
    pub fn trashed_bytes(&self) -> u64 {
        locked(&self.recorder).trashed_bytes
    }

    /// Evicts old outputs from the disks that the command has written to, if they are low on space. `is_full` means
    /// that a write has already failed. Returns whether anything was evicted.
    pub fn free_space(&self, is_full: bool) -> bool {
        locked(&self.recorder).was_full |= is_full;
        self.disks().iter().filter(|dir| trash::evict(dir, is_full)).count() > 0
    }

    /// The bytes that emptying the trash would free on the disks that this command has filled, or nearly filled.
    pub fn trash_on_full_disks(&self) -> u64 {
        let was_full = locked(&self.recorder).was_full;
        let has_trashed = self.trashed_bytes() > 0;
        let is_full = |dir: &&PathBuf| was_full || (has_trashed && trash::is_short(dir));
        self.disks().iter().filter(is_full).map(|dir| trash::size_on_disk_of(dir)).sum()
    }

    /// A directory on each disk that the command has written to.
    fn disks(&self) -> HashSet<PathBuf> {
        let mut devices = HashSet::new();
        let mut dirs = locked(&self.recorder).download_dirs.clone();
        dirs.retain(|dir| FileStamp::at(dir).is_ok_and(|stamp| devices.insert(stamp.id.0)));
        dirs
    }

    /// Starts writing a new version of a file, keeping the first `from` bytes from an earlier partial download.
    pub fn begin(&self, destination: Destination, from: u64) -> io::Result<PartialFile> {
        check_outside_trash(&destination.path)?;
        if let Some(dir) = destination.directory() {
            let mut recorder = locked(&self.recorder);
            if !recorder.download_dirs.contains(dir) {
                recorder.download_dirs.insert(dir.to_owned());
                recorder.append_or_warn(&UndoLogLine::Downloads(dir.into()));
            }
        }
        PartialFile::begin(destination, from)
    }

    /// Moves a [complete](PartialFile::complete) file to its destination, and returns where the old version is kept.
    /// `old` is the version that the caller found there. If that was absent and a file has since appeared, this fails
    /// with `AlreadyExists`.
    pub fn install(
        &self,
        partial: PartialFile,
        old: FileVersion,
        retention: OldVersionPolicy,
    ) -> io::Result<Option<PathBuf>> {
        let Some(hidden) = partial.hidden() else { return Ok(None) };
        let path = &partial.destination.path;
        let kept = if old == FileVersion::Absent {
            self.move_in(hidden, path, partial.version).map(|()| None)?
        } else if old.matches(partial.version) {
            let modified = FileStamp::at(hidden)?.modified_nanoseconds();
            return self.set_attributes(path, old, partial.version.mode(), Some(modified)).map(|()| None);
        } else {
            let hidden = DirEntry::at(hidden)?;
            Some(self.move_old_version(FileChange::new(path, old, partial.version), retention, &|entry, kept| {
                swap(&hidden, entry, kept)
            })?)
        };
        partial.keep();
        Ok(kept)
    }

    /// Writes and syncs a whole file, as `> path` would. The path need not be canonical. The file gets no permissions
    /// beyond `mode`, and is executable if `mode` allows it.
    pub fn write(&self, path: &Path, mode: u32, content: &mut dyn io::Read) -> io::Result<()> {
        let destination = Destination::of(path, "write")?;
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
        let old = FileVersion::at(&partial.destination.path);
        self.install(partial, old, OldVersionPolicy::Trash).map(drop)
    }

    /// Moves a file whose version is `new` to an unused path. Across file systems it is copied, and the source stays.
    pub fn move_in(&self, from: &Path, path: &Path, new: FileVersion) -> io::Result<()> {
        databases::check_unused(path)?;
        let source = trash::locate(from)?;
        match self.apply(FileChange::new(path, FileVersion::Absent, new), |entry| source.rename_new(entry)) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => self.copy_in(from, path),
            moved => moved,
        }
    }

    /// Moves a file created by this program into the user's directory. If it replaces a file, it gets that file's group
    /// and ACL, and loses the read and write permissions that this file did not give.
    pub fn rename(&self, from: &Path, path: &Path, retention: OldVersionPolicy) -> io::Result<()> {
        let source = DirEntry::at(from)?;
        let old = FileVersion::at(path);
        if let (FileVersion::File(..), Ok(file)) = (old, source.read()) {
            let mode = FileStamp::of(&file.metadata()?).mode;
            set_mode(&file, narrowed(mode, partial::inherit_access(path, FileStamp::at(path)?, &file)?));
        }
        let new = FileVersion::at(from);
        match old {
            FileVersion::Absent => return self.move_in(from, path, new),
            FileVersion::Directory => return Err(ErrorKind::IsADirectory.into()),
            _ => check_writable(path)?,
        }
        match self
            .move_old_version(FileChange::new(path, old, new), retention, &|entry, kept| swap(&source, entry, kept))
        {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => _ = self.remove(path, old, retention)?,
            swapped => return swapped.map(drop),
        }
        self.move_in(from, path, new)
    }

    /// Copies a file or symlink to an unused path.
    fn copy_in(&self, from: &Path, path: &Path) -> io::Result<()> {
        let source = trash::locate(from)?;
        if let Ok(text) = source.read_link() {
            return self.put_link(text.as_os_str().as_encoded_bytes(), path);
        }
        let mut source = source.read()?;
        let stamp = FileStamp::of(&source.metadata()?);
        let mut partial = self.begin(Destination::at(path.to_owned(), "copy"), 0)?;
        partial.complete(None, |_, _| stamp.mode | 0o600)?;
        io::copy(&mut source, &mut partial)?;
        partial.complete(Some(stamp.modified_nanoseconds()), |_, _| stamp.mode)?;
        self.install(partial, FileVersion::Absent, OldVersionPolicy::Trash).map(drop)
    }

    /// Removes a file or link, and returns where its old version is kept. A directory can only be kept with
    /// `OldVersionPolicy::Beside`.
    pub fn remove(&self, path: &Path, old: FileVersion, retention: OldVersionPolicy) -> io::Result<PathBuf> {
        self.move_old_version(FileChange::new(path, old, FileVersion::Absent), retention, &DirEntry::rename)
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mode = Some(FileStamp::at(path)?.mode);
        self.apply(
            FileChange { mode, ..FileChange::new(path, FileVersion::Directory, FileVersion::Absent) },
            DirEntry::remove_dir,
        )
    }

    /// Creates a directory in an existing one. Fails with `AlreadyExists` if anything is there.
    pub fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.create_dir_with_mode(path, 0o777)
    }

    /// Like [`UserFiles::create_dir`], for a directory that gives its group and others no permissions beyond `mode`.
    pub(crate) fn create_dir_with_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.apply(FileChange::new(path, FileVersion::Absent, FileVersion::Directory), |entry| {
            entry.create_dir(mode | 0o700)
        })
    }

    /// Takes from a directory the permissions of its group and of others that `limit` lacks. An undo does not give them
    /// back, because the directory may have private files by then.
    pub(crate) fn restrict_dir(&self, _path: &Path, _limit: u32) -> io::Result<()> {
        #[cfg(unix)]
        if _limit & 0o077 != 0o077 {
            use std::os::unix::fs::PermissionsExt;
            let dir = open_for_change(_path)?.read()?;
            // This mode has the setgid and sticky bits too.
            let mode = dir.metadata()?.permissions().mode();
            if mode & !_limit & 0o077 != 0 {
                set_mode(&dir, mode & (_limit | !0o077));
            }
        }
        Ok(())
    }

    /// Creates a directory and its parents, and returns the new ones. The path need not be canonical, but its links
    /// must be safe to [follow](links::follow).
    pub fn create_dirs(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        links::follow(dir)?;
        let missing = Vec::from_iter(dir.ancestors().take_while(|ancestor| !Path::new(".").join(ancestor).is_dir()));
        let mut made = Vec::new();
        for path in missing.into_iter().rev().map(canonical_parent) {
            match self.create_dir(&path) {
                Ok(()) => made.push(path),
                // Another command may have created the directory first.
                Err(_) if path.is_dir() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(made)
    }

    /// Creates a symlink that a job has returned, at an unused path. Fails if its text exceeds the bounds.
    pub fn create_link(&self, text: &[u8], path: &Path, bounds: &LinkBounds) -> io::Result<()> {
        if !bounds.contain(path, text) {
            return Err(io::Error::new(ErrorKind::PermissionDenied, "this link would point outside its directory"));
        }
        self.record_link(text, path, bounds);
        self.put_link(text, path)
    }

    /// Records that a job has returned the symlink that is about to be put at this path.
    pub fn record_link(&self, text: &[u8], path: &Path, bounds: &LinkBounds) {
        if let Err(error) = links::record(path, Object::of(text), bounds)
            && !std::mem::replace(&mut locked(&self.recorder).has_warned, true)
        {
            crate::files::note(&format!("cannot record that a job has returned the link {path:?}: {error}"));
        }
    }

    fn put_link(&self, text: &[u8], path: &Path) -> io::Result<()> {
        let new = FileVersion::Link(Object::of(text));
        self.apply(FileChange::new(path, FileVersion::Absent, new), |entry| entry.create_link(text))
    }

    /// Sets the permissions and the modification time (Unix nanoseconds) of a file whose version is `old`, as far as
    /// the user may.
    pub fn set_attributes(
        &self,
        path: &Path,
        old: FileVersion,
        mode: Option<u32>,
        modified: Option<i64>,
    ) -> io::Result<()> {
        let FileVersion::File(content, _) = old else { return Ok(()) };
        let before = FileStamp::at(path)?;
        let mode = mode.filter(|mode| *mode != before.mode);
        let modified = modified.filter(|modified| *modified != before.modified_nanoseconds());
        if mode.is_none() && modified.is_none() {
            return Ok(());
        }
        let Ok(file) = DirEntry::at(path)?.open(OpenOptions::new().read(true).write(cfg!(windows))) else {
            return Ok(());
        };
        let [old, new] = [before.mode, mode.unwrap_or(before.mode)].map(|mode| FileVersion::File(content, mode));
        self.apply(
            FileChange { modified: Some(before.modified_nanoseconds()), ..FileChange::new(path, old, new) },
            |_| {
                modified.into_iter().for_each(|modified| set_modified(&file, modified));
                mode.into_iter().for_each(|mode| set_mode(&file, mode));
                Ok(())
            },
        )
    }

    /// Makes a change that loses no content, and so goes ahead even if it cannot be logged.
    fn apply(&self, change: FileChange, step: impl FnOnce(&DirEntry) -> io::Result<()>) -> io::Result<()> {
        let entry = open_for_change(&change.path)?;
        let line = UndoLogLine::Change(FileChange { job: self.job.clone(), ..change });
        locked(&self.recorder).append_or_warn(&line);
        step(&entry).map(|()| self.record_done(line))
    }

    /// Logs a change, and calls `step` to move the old version from its entry to an unused one. Returns the new path.
    fn move_old_version(
        &self,
        change: FileChange,
        retention: OldVersionPolicy,
        step: &dyn Fn(&DirEntry, &DirEntry) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        let path = &change.path.0;
        let entry = open_for_change(path)?;
        databases::check_unused(path)?;
        let before = entry.stamp()?;
        let backup_error = |error: io::Error| {
            io::Error::new(
                error.kind(),
                format!("the file was left unchanged, because it cannot be backed up: {error}"),
            )
        };
        let mut recorder = locked(&self.recorder);
        let attempt = |recorder: &mut UndoRecorder, kept: DirEntry| -> io::Result<PathBuf> {
            let modified = Some(before.modified_nanoseconds());
            let job = self.job.clone();
            let line = UndoLogLine::Change(FileChange {
                modified,
                job,
                kept: Some(kept.path.as_path().into()),
                ..change.clone()
            });
            recorder.append(&line)?;
            step(&entry, &kept)?;
            self.record_done(line);
            hide_from_other_machines(&kept);
            Ok(kept.path)
        };
        if let OldVersionPolicy::Beside(label) = retention {
            return attempt(&mut recorder, free_name_beside(&entry, label)?).map_err(backup_error);
        }
        let mut failure = io::Error::other("its file system has no trash");
        let last = recorder.trashes.remove(&before.id.0).filter(Trash::is_unchanged);
        let directory = recorder.header.directory.clone();
        let others = std::iter::once_with(|| trash::candidates(path, &directory)).flatten();
        for trash in last.map(Ok).into_iter().chain(others) {
            let place = trash.and_then(|trash| Ok((recorder.place_in_trash(&trash, path, retention)?, trash)));
            match place.map(|(kept, trash)| attempt(&mut recorder, kept).map(|kept| (kept, trash))) {
                Ok(Ok((kept, trash))) => {
                    // Evict old outputs before the disk is full, because a master on the same disk stops long before a
                    // write would fail here.
                    if recorder.trashed_bytes % EVICT_AFTER_BYTES + before.size >= EVICT_AFTER_BYTES {
                        trash::evict(&trash.dir.path, false);
                    }
                    recorder.trashes.insert(before.id.0, trash);
                    recorder.trashed_bytes += before.size;
                    if retention == OldVersionPolicy::Output {
                        recorder.filled.insert(kept.clone());
                    }
                    return Ok(kept);
                }
                // Bind mounts and project quotas can make a rename fail within one device, so try the next trash in
                // that case.
                Ok(Err(error)) if error.kind() != ErrorKind::CrossesDevices => return Err(backup_error(error)),
                Ok(Err(error)) | Err(error) => failure = error,
            }
        }
        Err(backup_error(failure))
    }

    fn record_done(&self, line: UndoLogLine) {
        if let (UndoLogLine::Change(change), Some(_)) = (line, &self.job) {
            locked(&self.done).push(change);
        }
    }
}

impl UndoRecorder {
    fn log(&mut self) -> io::Result<&mut Journal> {
        let create = || UndoLog::create(&self.id, &self.header).inspect(|_| trash::expire(&self.header.directory));
        let file = self.log.take().map_or_else(create, Ok)?;
        Ok(self.log.insert(file))
    }

    fn append(&mut self, line: &UndoLogLine) -> io::Result<()> {
        let written = self.log().and_then(|log| log.append(line));
        written.map_err(|error| io::Error::new(error.kind(), format!("cannot write the undo log: {error}")))
    }

    /// Appends a line to the log, and warns the user once if that fails.
    fn append_or_warn(&mut self, line: &UndoLogLine) {
        if let Err(error) = self.append(line)
            && !std::mem::replace(&mut self.has_warned, true)
        {
            crate::files::note(&format!("{error}; new files are saved, but no file is replaced or removed"));
        }
    }

    /// Chooses a place in this trash for a file's old version. It is either unused, or holds an older version of the
    /// same output.
    fn place_in_trash(&mut self, trash: &Trash, path: &Path, retention: OldVersionPolicy) -> io::Result<DirEntry> {
        if retention == OldVersionPolicy::Output {
            let slot = self.subdirectory(&trash.dir, trash::OUTPUTS)?.entry(json_lines::name_for(path));
            if !self.filled.contains(&slot.path) {
                return Ok(slot);
            }
        }
        self.count += 1;
        let runs = self.subdirectory(&trash.dir, trash::RUNS)?;
        let own = self.subdirectory(&runs, &self.id.clone())?;
        // The trailing `~` keeps a search for `*.csv` from finding the old version.
        Ok(own.entry(format!("{}-{}~", self.count, short_name(path))))
    }

    /// Opens or creates a directory in a trash.
    fn subdirectory(&mut self, parent: &OpenDir, name: &str) -> io::Result<OpenDir> {
        let entry = parent.entry(name);
        if let Some(dir) = self.prepared.get(&entry.path) {
            return Ok(dir.clone());
        }
        let dir = entry.private_dir()?;
        self.prepared.insert(entry.path, dir.clone());
        Ok(dir)
    }
}

/// `mode` without the read and write permissions that `limit` denies to others than the owner. Whoever may read may
/// also execute.
pub fn narrowed(mode: u32, limit: u32) -> u32 {
    mode & (limit | (limit & 0o044) >> 2 | 0o700)
}

/// Fails if the file is write-protected, just as `> path` would in a shell.
pub fn check_writable(path: &Path) -> io::Result<()> {
    if is_write_protected(path) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the file is write-protected, and was left unchanged; run `chmod u+w` on it to allow changes",
        ));
    }
    Ok(())
}

/// Refuses paths inside a trash. Outputs are untrusted, and a forged log could make an undo move any file.
fn check_outside_trash(path: &Path) -> io::Result<()> {
    if trash::containing(path).is_some() {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "cannot save outputs in a trash directory"));
    }
    Ok(())
}

fn open_for_change(path: &Path) -> io::Result<DirEntry> {
    check_outside_trash(path)?;
    DirEntry::at(path)
}

/// Puts the file `hidden` at `entry`, and the file that was there at `kept`.
fn swap(hidden: &DirEntry, entry: &DirEntry, kept: &DirEntry) -> io::Result<()> {
    // Move the new file to `kept` first, and exchange it from there. The old version then never has the name `hidden`,
    // which a later download could overwrite.
    hidden.rename(kept)?;
    let Err(error) = kept.exchange(entry) else { return Ok(()) };
    kept.rename(hidden)?;
    if error.kind() != ErrorKind::Unsupported {
        return Err(error);
    }
    entry.rename(kept)?;
    hidden.rename_new(entry).inspect_err(|_| drop(kept.rename_new(entry)))
}

/// Keeps other machines from finding an old version under its former name.
///
/// An NFS client remembers the inode of a name for up to a minute, and looks again sooner only if that inode is gone, as
/// it is after `mv` or `rm`. If there is no room for a copy, the old version stays as it is, and they see the change late.
fn hide_from_other_machines(kept: &DirEntry) {
    let is_copied = |found: std::fs::Metadata| partial::is_plain_file(&found) && found.len() <= MAX_COPIED_BYTES;
    if is_on_nfs(&kept.path) && kept.path.symlink_metadata().is_ok_and(is_copied) {
        let _: io::Result<()> = kept.replace_by_copy();
    }
}

/// The file name, cut to 58 characters: names are limited to 255 bytes, and a character takes up to 4.
fn short_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().chars().take(58).collect()
}

fn free_name_beside(entry: &DirEntry, label: &str) -> io::Result<DirEntry> {
    let name = short_name(&entry.path);
    let mut names = (1..u32::MAX).map(|number| entry.sibling(format!(".{name}.{label}-{number}")));
    names.find(|aside| !aside.exists()).ok_or(ErrorKind::AlreadyExists.into())
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
