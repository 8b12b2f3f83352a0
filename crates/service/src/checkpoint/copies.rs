//! Copies all that a job has changed in its directory, as it is at one instant.
//!
//! Each version of a file is copied once, and its copy is deleted as soon as the master has it. A copy of the directory
//! counts only if nothing has changed while it was made. If the command never rests for that long, its processes are
//! suspended while the files that have changed in the meantime are copied again.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use mutirao_os::FileStamp;
use mutirao_process::tree::ProcessTree;

use super::directory::{DirectoryListing, JobDirectory, ListedEntry};
use super::{Checkpoint, CheckpointSnapshot, POLL_INTERVAL, locked, open_without_links};

/// A backup is made only if it takes at most this many bytes of new copies.
const MAX_BACKUP_BYTES: u64 = 64 << 20;

/// Copying a file costs at least as much as this many bytes.
const MIN_FILE_COST: u64 = 64 << 10;

/// The command can be stopped between two pieces of this size.
const PIECE_BYTES: u64 = 64 << 20;

/// A file in the worker's private directory, which is deleted on drop.
#[derive(Debug)]
struct PrivateFile(PathBuf);

impl Drop for PrivateFile {
    fn drop(&mut self) {
        // The directory is deleted at the end.
        let _: io::Result<()> = fs::remove_file(&self.0);
    }
}

/// One version of a job's file. It has a copy unless it was sent to the master, or came from there.
#[derive(Debug)]
pub struct FileVersion {
    path: PathBuf,
    pub stamp: FileStamp,
    /// The hash of the content, once the uploader knows it.
    pub hash: OnceLock<String>,
    copy: Mutex<Option<PrivateFile>>,
}

impl FileVersion {
    pub(super) fn new(ListedEntry { path, stamp, .. }: &ListedEntry, hash: OnceLock<String>) -> Arc<FileVersion> {
        Arc::new(FileVersion { path: path.clone(), stamp: *stamp, hash, copy: Mutex::default() })
    }

    /// Opens the copy, or else the job's own file if that is still this version.
    pub fn open(&self) -> io::Result<File> {
        if let Some(PrivateFile(copy)) = &*locked(&self.copy) {
            return File::open(copy);
        }
        let file = open_without_links(&self.path)?;
        if self.is_version_of(&file.metadata()?) { Ok(file) } else { Err(changed()) }
    }

    fn is_version_of(&self, found: &fs::Metadata) -> bool {
        FileStamp::of(found).ignoring_links() == self.stamp.ignoring_links()
    }

    fn has_copy(&self) -> bool {
        locked(&self.copy).is_some()
    }
}

/// Versions are compared by identity, because a file that is mapped into memory can change without a new stamp.
impl PartialEq for FileVersion {
    fn eq(&self, other: &FileVersion) -> bool {
        std::ptr::eq(self, other)
    }
}

fn changed() -> io::Error {
    io::Error::other("the job has changed a file while it was being saved")
}

/// An entry of a [`CheckpointCopy`].
#[derive(Debug, PartialEq)]
pub enum CopiedEntry {
    /// A directory and its permissions.
    Directory(u32),
    /// A symlink and its target.
    Link(PathBuf),
    File(Arc<FileVersion>),
}

/// All that a job had changed in its directory at one instant. Names are relative to that directory, and start with
/// `..` for what the job has written beside it.
#[derive(Debug, Default, PartialEq)]
pub struct CheckpointCopy {
    /// The paths that the job names as its checkpoint, at that instant.
    pub state: CheckpointSnapshot,
    /// What this attempt and earlier ones have written. Each directory precedes its contents.
    pub written: Vec<(PathBuf, CopiedEntry)>,
    /// The entries that this attempt has replaced with new ones, as `sed -i` does, instead of writing into them.
    pub replaced: Vec<PathBuf>,
    /// The topmost entries that this attempt has deleted.
    pub deleted: Vec<PathBuf>,
    /// Whether this attempt has changed the state, and whether it has changed anything at all.
    pub has_new_state: bool,
    pub has_changes: bool,
}

impl CheckpointCopy {
    pub fn files(&self) -> impl Iterator<Item = &Arc<FileVersion>> {
        self.written.iter().filter_map(|(_, it)| if let CopiedEntry::File(file) = it { Some(file) } else { None })
    }

    /// Deletes the copies of the files, which the master now has.
    pub fn on_sent(&self) {
        self.files().for_each(|file| *locked(&file.copy) = None);
    }

    /// The cost of copying all files, in bytes.
    pub(super) fn cost(&self) -> u64 {
        self.files().filter(|file| file.has_copy()).map(|file| cost_of(&file.stamp)).sum()
    }
}

fn cost_of(stamp: &FileStamp) -> u64 {
    stamp.size.max(MIN_FILE_COST)
}

/// The circumstances in which a running command's files are copied.
#[derive(Clone, Copy)]
pub(super) struct CopyTerms {
    pub(super) is_suspended: bool,
    /// Whether the copy is only a backup, and so is not worth much time.
    pub(super) is_backup: bool,
}

/// The newest version of each written file whose stamp would show a further change.
pub(super) type KnownVersions = HashMap<PathBuf, Arc<FileVersion>>;

impl Checkpoint {
    pub(super) fn directory(&self) -> io::Result<Arc<JobDirectory>> {
        self.state().directory.clone().ok_or_else(|| io::Error::other("the job's directory cannot be listed"))
    }

    pub(super) fn list(&self) -> io::Result<DirectoryListing> {
        let started_at = Instant::now();
        let listing = self.directory()?.list();
        self.state().listing_time = started_at.elapsed();
        listing
    }

    /// Copies the changes of a running command whose checkpoint is `state`, suspending it if necessary. `None` if the
    /// state has changed, or the command is being stopped.
    pub(super) fn copy_running(
        &self,
        tree: &ProcessTree,
        state: &CheckpointSnapshot,
    ) -> io::Result<Option<CheckpointCopy>> {
        // An error may only mean that the command has deleted a file just now.
        if let Ok(Some(copy)) = self.copy_at_rest(tree, state, CopyTerms { is_suspended: false, is_backup: false }) {
            return Ok(Some(copy));
        }
        let _suspending = locked(&self.suspending);
        if self.is_ending() || self.snapshot().ok().as_ref() != Some(state) {
            return Ok(None);
        }
        tree.suspend(true);
        tree.wait(POLL_INTERVAL);
        let copy = self.copy_at_rest(tree, state, CopyTerms { is_suspended: true, is_backup: false });
        tree.suspend(false);
        if self.is_ending() { Ok(None) } else { copy }
    }

    /// Copies the changes of a running command. `None` if anything may have changed meanwhile, if the checkpoint is no
    /// longer `state`, or if a backup would be too large.
    pub(super) fn copy_at_rest(
        &self,
        tree: &ProcessTree,
        state: &CheckpointSnapshot,
        terms: CopyTerms,
    ) -> io::Result<Option<CheckpointCopy>> {
        let mapped = HashSet::from_iter(tree.members().into_iter().flat_map(mapped_for_writing));
        let listing = self.list()?;
        let copy = self.plan_copy(&listing, state, &mapped)?;
        let new = Vec::from_iter(copy.files().filter(|file| file.hash.get().is_none() && !file.has_copy()));
        if terms.is_backup && new.iter().map(|file| cost_of(&file.stamp)).sum::<u64>() > MAX_BACKUP_BYTES {
            return Ok(None);
        }
        let mut is_certain = true;
        for file in new {
            let shows_writes = file.stamp.settles_in().is_zero() && !mapped.contains(&file.stamp.id.1);
            is_certain &= shows_writes || terms.is_suspended;
            if shows_writes || terms.is_suspended {
                self.copy_file(file, || !terms.is_backup && self.is_ending())?;
            }
            if shows_writes {
                locked(&self.versions).insert(file.path.clone(), Arc::clone(file));
            }
        }
        Ok((is_certain && self.list()? == listing && self.snapshot()? == *state).then_some(copy))
    }

    /// Finds the changes in `listing`, without copying any file.
    pub(super) fn plan_copy(
        &self,
        listing: &DirectoryListing,
        state: &CheckpointSnapshot,
        mapped: &HashSet<u64>,
    ) -> io::Result<CheckpointCopy> {
        self.check_printed()?;
        let directory = self.directory()?;
        let changes = directory.changes(listing, mapped);
        let known = locked(&self.versions).clone();
        let mut current = KnownVersions::new();
        let mut has_changes = *listing != directory.at_start;
        let mut written = Vec::new();
        for (name, entry @ ListedEntry { path, stamp, .. }) in changes.written {
            let copied = if stamp.kind.is_dir() {
                check_no_links(path)?;
                CopiedEntry::Directory(stamp.directory_mode())
            } else if stamp.kind.is_symlink() {
                let target = fs::read_link(path)?;
                path.parent().map_or(Ok(()), check_no_links)?;
                CopiedEntry::Link(target)
            } else if stamp.size > self.max_bytes {
                let why = format!("{name:?} has more than {} bytes, the master's --max-file-bytes", self.max_bytes);
                return Err(io::Error::new(ErrorKind::FileTooLarge, why));
            } else if let Some(file) = known.get(path).filter(|it| it.stamp == *stamp && !mapped.contains(&stamp.id.1))
            {
                current.insert(path.clone(), Arc::clone(file));
                CopiedEntry::File(Arc::clone(file))
            } else {
                has_changes |= mapped.contains(&stamp.id.1);
                CopiedEntry::File(FileVersion::new(entry, OnceLock::new()))
            };
            written.push((name.clone(), copied));
        }
        *locked(&self.versions) = current;
        Ok(CheckpointCopy {
            state: state.clone(),
            written,
            replaced: changes.replaced,
            deleted: changes.deleted,
            has_new_state: *state != self.state().initial,
            has_changes,
        })
    }

    fn new_private_file(&self) -> io::Result<PrivateFile> {
        mutirao_os::create_scratch_dir(&self.copies_dir)?;
        Ok(PrivateFile(self.copies_dir.join(uuid::Uuid::new_v4().to_string())))
    }

    fn copy_file(&self, file: &FileVersion, is_cancelled: impl Fn() -> bool) -> io::Result<()> {
        let mut original = file
            .open()
            .map_err(|error| io::Error::other(format!("{:?}: {error}", file.path.file_name().unwrap_or_default())))?;
        let private = self.new_private_file()?;
        let mut copy = File::create_new(&private.0)?;
        let mut left = file.stamp.size;
        while left > 0 {
            let count = io::copy(&mut original.by_ref().take(left.min(PIECE_BYTES)), &mut copy)?;
            if count == 0 || is_cancelled() {
                return Err(changed());
            }
            left -= count;
        }
        *locked(&file.copy) = Some(private);
        Ok(())
    }

    /// Makes `copy` independent of the job's directory. The command must have ended, so that hard links suffice.
    pub(super) fn detach(&self, copy: &CheckpointCopy) -> io::Result<()> {
        for file in copy.files().filter(|file| !file.has_copy()) {
            let private = self.new_private_file()?;
            let is_linked = fs::hard_link(&file.path, &private.0).is_ok()
                && private.0.symlink_metadata().is_ok_and(|found| file.is_version_of(&found));
            if is_linked {
                *locked(&file.copy) = Some(private);
            } else if file.hash.get().is_none() {
                self.copy_file(file, || false)?;
            }
        }
        Ok(())
    }

    /// Makes the next copy include the files that the master was thought to have.
    pub fn forget_sent(&self) {
        locked(&self.versions).retain(|_, file| file.has_copy());
    }

    /// Deletes all copies.
    pub fn discard_copies(&self) {
        self.state().backup = None;
        locked(&self.versions).clear();
        // Leftovers go when the worker starts again.
        let _: io::Result<()> = mutirao_os::remove_all(&self.copies_dir);
    }
}

/// Fails if a sandboxed command has led the listing through a symlink, which would reveal names outside its sandbox.
fn check_no_links(dir: &Path) -> io::Result<()> {
    if cfg!(target_os = "linux") { open_without_links(dir).map(drop) } else { Ok(()) }
}

/// The inodes of the files that a process can write through a memory map.
fn mapped_for_writing(process: i32) -> Vec<u64> {
    let maps = fs::read(format!("/proc/{process}/maps")).unwrap_or_default();
    let inode_of = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let is_shared = matches!(fields.nth(1)?.as_bytes(), [_, b'w', _, b's']);
        let inode: u64 = fields.nth(2)?.parse().ok()?;
        (is_shared && inode != 0).then_some(inode)
    };
    String::from_utf8_lossy(&maps).lines().filter_map(inode_of).collect()
}
