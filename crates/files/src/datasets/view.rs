//! Shows a dataset to a command, and finds out whether it has stayed as it was.
//!
//! A *view* has read-only directories with hard links, so programs see regular files. Each command has one to itself.
//! Between commands it waits outside, so that the next one gets it with a single rename.

use std::fs::{self, DirEntry, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mutirao_os::Stamp;

use super::copy::{SharedCopy, State};
use super::{Wanted, locked};
use crate::local::{self, make_place, remove_all};
use crate::{Name, Node, refused};

/// The most links that are made before the first job starts.
const LINKS_IN_ADVANCE: usize = 20_000;

/// One version of a dataset, with all its files on this worker.
pub struct Dataset {
    pub wanted: Arc<Wanted>,
    /// In the order of the files of the tree.
    pub(super) copies: Vec<Arc<SharedCopy>>,
    pub(super) shows_changes: bool,
    /// The directory in which views wait.
    pub(super) scratch: PathBuf,
    /// The views that wait, each with its [`Dataset::shape`].
    pub(super) idle: Mutex<Vec<(PathBuf, u64)>>,
    /// When the last check has begun, or which file it has found changed.
    pub(super) checked: Mutex<Result<Instant, Name>>,
}

impl Dataset {
    /// Fails if a file was changed before this time. Jobs that end together share one look at the files.
    pub fn check(&self, time: Instant) -> io::Result<()> {
        let mut checked = locked(&self.checked);
        if checked.as_ref().is_ok_and(|begun| *begun <= time) {
            let begun = Instant::now();
            let changed = self.files().find(|(_, copy)| !copy.is_intact(self.shows_changes));
            *checked = changed.map_or(Ok(begun), |(name, _)| Err(name.clone()));
        }
        checked.as_ref().map(drop).map_err(|name| {
            io::Error::other(format!(
                "this job or another one has changed {name:?} of a dataset, which is read-only; --input gives each job \
                 a copy"
            ))
        })
    }

    /// Puts it into `dir` for the time of `work`, which must leave no process behind.
    ///
    /// Fails without that work if it cannot be put there, and afterwards if it was changed.
    pub fn show_in(&self, dir: &Path, work: &mut dyn FnMut()) -> io::Result<()> {
        let name = &self.wanted.name;
        let view = self.place_in(dir)?;
        if view.symlink_metadata().is_ok() {
            return Err(refused(format!("the dataset {name:?} is read-only, so no output or checkpoint can be in it")));
        }
        let idle = locked(&self.idle).pop();
        let shape = match idle {
            Some((path, shape)) if move_directory(&path, &view).is_ok() => Ok(shape),
            _ => self.make_view(&view),
        };
        let shape = shape.or_else(|error| remove_all(&view).and(Err(error)))?;
        work();
        let checked = self.check(Instant::now());
        // The command may have put a link in the place of a directory above it.
        self.place_in(dir)?;
        if self.shape(&view).ok() != Some(shape) {
            remove_all(&view)?;
            return Err(refused(format!(
                "the command has added, removed or replaced files in the dataset {name:?}, which is read-only; --input \
                 gives each job a copy"
            )));
        }
        let outside = self.scratch.join(mutirao_auth::nonce());
        if checked.is_ok() && view.is_dir() && move_directory(&view, &outside).is_ok() {
            locked(&self.idle).push((outside, shape));
            return Ok(());
        }
        checked.and(self.remove_view(&view))
    }

    /// Makes the views of a directory in advance, because `tar` takes a file for changed if it gets a link meanwhile.
    pub(super) fn make_views(&self, slots: usize) -> io::Result<()> {
        let count = if self.wanted.directories.is_empty() { 0 } else { LINKS_IN_ADVANCE / self.wanted.tree.len() };
        for _ in 0..count.min(slots) {
            let view = self.scratch.join(mutirao_auth::nonce());
            let shape = self.make_view(&view).or_else(|error| remove_all(&view).and(Err(error)))?;
            locked(&self.idle).push((view, shape));
        }
        Ok(())
    }

    fn files(&self) -> impl Iterator<Item = (&Name, &Arc<SharedCopy>)> {
        self.wanted.tree.files().map(|(name, _)| name).zip(&self.copies)
    }

    /// The path of its view in `dir`. Fails if that would lead through a link.
    fn place_in(&self, dir: &Path) -> io::Result<PathBuf> {
        if !dir.symlink_metadata()?.is_dir() {
            return Err(refused("the command has replaced its directory"));
        }
        let name = &self.wanted.name;
        Ok(make_place(dir, &name.parent(), true)?.join(name.last().to_path()?))
    }

    fn path_in(&self, view: &Path, name: &Name) -> io::Result<PathBuf> {
        let within = name.within(&self.wanted.name);
        Ok(if within.is_empty() { view.to_owned() } else { view.join(within.to_path()?) })
    }

    /// Returns its shape.
    fn make_view(&self, view: &Path) -> io::Result<u64> {
        for name in &self.wanted.directories {
            fs::create_dir(self.path_in(view, name)?)?;
        }
        for (name, copy) in self.files() {
            let linked = copy.relink(|| fs::hard_link(&copy.path, self.path_in(view, name)?));
            linked.map_err(|error| io::Error::other(format!("cannot make a hard link for {name:?}: {error}")))?;
        }
        // These come last, because a disk that ignores the case of names could take one for a directory.
        for (name, node) in self.wanted.tree.iter() {
            if let Node::Link(text) = node {
                local::make_link(text, &self.path_in(view, name)?)?;
            }
        }
        if self.copies.iter().any(|copy| *locked(&copy.state) == State::Spoiled) {
            self.check(Instant::now())?;
        }
        self.shape(view)
    }

    /// A digest of which files a view has under which names. It also makes the directories read-only.
    fn shape(&self, view: &Path) -> io::Result<u64> {
        let top = view.symlink_metadata()?;
        let mut sum = hash_of((top.file_type(), Stamp::of(&top).id, top.created().ok()));
        for name in &self.wanted.directories {
            let path = self.path_in(view, name)?;
            let found = path.symlink_metadata()?;
            if !found.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            if Stamp::of(&found).mode != 0o555 {
                set_mode(&path, 0o555);
            }
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                let target = entry.file_type()?.is_symlink().then(|| fs::read_link(entry.path())).transpose()?;
                sum = sum.wrapping_add(hash_of((name, entry.file_name(), identity_of(&entry), target)));
            }
        }
        Ok(sum)
    }

    /// Removes a view that has its shape.
    fn remove_view(&self, view: &Path) -> io::Result<()> {
        for name in &self.wanted.directories {
            set_mode(&self.path_in(view, name)?, 0o755);
        }
        for (name, copy) in self.files() {
            copy.relink(|| fs::remove_file(self.path_in(view, name)?))?;
        }
        remove_all(view)
    }
}

impl Drop for Dataset {
    fn drop(&mut self) {
        for (view, _) in locked(&self.idle).iter() {
            // What stays is deleted when the worker ends.
            let _: io::Result<()> = self.remove_view(view);
        }
    }
}

/// Only a directory that may be written can get another parent.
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
fn identity_of(entry: &DirEntry) -> u64 {
    std::os::unix::fs::DirEntryExt::ino(entry)
}

/// The standard library does not tell the identity of a file on this system.
#[cfg(not(unix))]
fn identity_of(entry: &DirEntry) -> u64 {
    hash_of(entry.metadata().ok().filter(fs::Metadata::is_file).map(|found| Stamp::of(&found).size_and_time()))
}
