//! Exposes a dataset to a command, and detects whether the command has modified it.
//!
//! A *view* consists of read-only directories with hard links, so programs see regular files. Each command has its own
//! view. Between commands a view is kept in a scratch directory, so that the next command gets it with a single rename.

use std::fs::{self, DirEntry, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mutirao_os::FileStamp;

use super::copy::{CopyState, SharedCopy};
use super::{DatasetSpec, locked};
use crate::local::{self, prepare_path, remove_all};
use crate::{TreeNode, TreePath, refused};

/// The maximum total number of hard links in the views that are created in advance, before the first job starts.
const MAX_PRELINKED: usize = 20_000;

/// A version of a dataset whose files are all present on this worker.
pub struct ReadyDataset {
    pub spec: Arc<DatasetSpec>,
    /// The cached copy of each file, in the order of the files in `spec.tree`.
    pub(super) copies: Vec<Arc<SharedCopy>>,
    pub(super) has_reliable_stamps: bool,
    /// The directory that holds idle views.
    pub(super) scratch: PathBuf,
    /// The idle views, each with its [`ReadyDataset::layout_digest`].
    pub(super) idle: Mutex<Vec<(PathBuf, u64)>>,
    /// When the last check for modifications began, or the path of the modified file that it found.
    pub(super) checked: Mutex<Result<Instant, TreePath>>,
}

impl ReadyDataset {
    /// Fails if any file of the dataset was modified before `time`. A check that began after `time` is reused, so jobs
    /// that finish together share one.
    pub fn check(&self, time: Instant) -> io::Result<()> {
        let mut checked = locked(&self.checked);
        if checked.as_ref().is_ok_and(|started| *started <= time) {
            let started = Instant::now();
            let changed = self.files().find(|(_, copy)| !copy.is_intact(self.has_reliable_stamps));
            *checked = changed.map_or(Ok(started), |(name, _)| Err(name.clone()));
        }
        checked.as_ref().map(drop).map_err(|name| {
            io::Error::other(format!(
                "this job or another one has changed {name:?} of a dataset, which is read-only; --input gives each job \
                 a copy"
            ))
        })
    }

    /// Puts a view of the dataset into `dir` while `work` runs. `work` must leave no process behind.
    ///
    /// Fails before `work` if the view cannot be placed, and afterwards if the dataset was changed.
    pub fn with_view_in(&self, dir: &Path, work: &mut dyn FnMut()) -> io::Result<()> {
        let name = &self.spec.name;
        let view = self.view_path_in(dir)?;
        if view.symlink_metadata().is_ok() {
            return Err(refused(format!("the dataset {name:?} is read-only, so no output or checkpoint can be in it")));
        }
        let idle = locked(&self.idle).pop();
        let layout_digest = match idle {
            Some((path, layout_digest)) if move_directory(&path, &view).is_ok() => Ok(layout_digest),
            _ => self.make_view(&view),
        };
        let layout_digest = layout_digest.or_else(|error| remove_all(&view).and(Err(error)))?;
        work();
        let checked = self.check(Instant::now());
        // The command may have replaced a parent directory of the view with a symlink.
        self.view_path_in(dir)?;
        if self.layout_digest(&view).ok() != Some(layout_digest) {
            remove_all(&view)?;
            return Err(refused(format!(
                "the command has added, removed or replaced files in the dataset {name:?}, which is read-only; --input \
                 gives each job a copy"
            )));
        }
        let outside = self.scratch.join(mutirao_auth::nonce());
        if checked.is_ok() && view.is_dir() && move_directory(&view, &outside).is_ok() {
            locked(&self.idle).push((outside, layout_digest));
            return Ok(());
        }
        checked.and(self.remove_view(&view))
    }

    /// Creates up to one view per slot in advance, if the dataset is a directory. Creating them later would add hard
    /// links while jobs read the files, and `tar` reports that as a changed file.
    pub(super) fn make_views(&self, slots: usize) -> io::Result<()> {
        let count = if self.spec.directories.is_empty() { 0 } else { MAX_PRELINKED / self.spec.tree.len() };
        for _ in 0..count.min(slots) {
            let view = self.scratch.join(mutirao_auth::nonce());
            let layout_digest = self.make_view(&view).or_else(|error| remove_all(&view).and(Err(error)))?;
            locked(&self.idle).push((view, layout_digest));
        }
        Ok(())
    }

    fn files(&self) -> impl Iterator<Item = (&TreePath, &Arc<SharedCopy>)> {
        self.spec.tree.files().map(|(name, _)| name).zip(&self.copies)
    }

    /// The path of the dataset's view in `dir`. Fails if the path would lead through a symlink.
    fn view_path_in(&self, dir: &Path) -> io::Result<PathBuf> {
        if !dir.symlink_metadata()?.is_dir() {
            return Err(refused(
                "the command replaced its working directory with a link or a file, so its dataset cannot be reached",
            ));
        }
        let name = &self.spec.name;
        Ok(prepare_path(dir, &name.parent(), true)?.join(name.last().to_path()?))
    }

    fn path_in(&self, view: &Path, name: &TreePath) -> io::Result<PathBuf> {
        let within = name.relative_to(&self.spec.name);
        Ok(if within.is_empty() { view.to_owned() } else { view.join(within.to_path()?) })
    }

    /// Creates a view and returns its layout digest.
    fn make_view(&self, view: &Path) -> io::Result<u64> {
        for name in &self.spec.directories {
            fs::create_dir(self.path_in(view, name)?)?;
        }
        for (name, copy) in self.files() {
            let linked = copy.relink(|| fs::hard_link(&copy.path, self.path_in(view, name)?));
            linked.map_err(|error| io::Error::other(format!("cannot make a hard link for {name:?}: {error}")))?;
        }
        // Symlinks come last, because a case-insensitive disk could mistake one for a directory.
        for (name, node) in self.spec.tree.iter() {
            if let TreeNode::Link(text) = node {
                local::create_symlink(text, &self.path_in(view, name)?)?;
            }
        }
        if self.copies.iter().any(|copy| *locked(&copy.state) == CopyState::Invalidated) {
            self.check(Instant::now())?;
        }
        self.layout_digest(view)
    }

    /// Hashes the names and identities of the files in a view. Also makes the view's directories read-only.
    fn layout_digest(&self, view: &Path) -> io::Result<u64> {
        let top = view.symlink_metadata()?;
        let mut sum = hash_of((top.file_type(), FileStamp::of(&top).id, top.created().ok()));
        for name in &self.spec.directories {
            let path = self.path_in(view, name)?;
            let found = path.symlink_metadata()?;
            if !found.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            if FileStamp::of(&found).mode != 0o555 {
                set_mode(&path, 0o555);
            }
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                let target = entry.file_type()?.is_symlink().then(|| fs::read_link(entry.path())).transpose()?;
                sum = sum.wrapping_add(hash_of((name, entry.file_name(), file_id(&entry), target)));
            }
        }
        Ok(sum)
    }

    /// Removes a view whose layout is unchanged.
    fn remove_view(&self, view: &Path) -> io::Result<()> {
        for name in &self.spec.directories {
            set_mode(&self.path_in(view, name)?, 0o755);
        }
        for (name, copy) in self.files() {
            copy.relink(|| fs::remove_file(self.path_in(view, name)?))?;
        }
        remove_all(view)
    }
}

impl Drop for ReadyDataset {
    fn drop(&mut self) {
        for (view, _) in locked(&self.idle).iter() {
            // Leftovers are deleted when the worker exits.
            let _: io::Result<()> = self.remove_view(view);
        }
    }
}

/// Moves a read-only directory, which must be writable during the rename.
fn move_directory(from: &Path, to: &Path) -> io::Result<()> {
    set_mode(from, 0o755);
    fs::rename(from, to).map(|()| set_mode(to, 0o555))
}

fn set_mode(dir: &Path, mode: u32) {
    if let Ok(dir) = File::open(dir) {
        local::set_mode(&dir, mode);
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(unix)]
fn file_id(entry: &DirEntry) -> u64 {
    std::os::unix::fs::DirEntryExt::ino(entry)
}

/// A fallback for systems on which the standard library exposes no inode numbers.
#[cfg(not(unix))]
fn file_id(entry: &DirEntry) -> u64 {
    hash_of(entry.metadata().ok().filter(fs::Metadata::is_file).map(|found| FileStamp::of(&found).size_and_time()))
}
