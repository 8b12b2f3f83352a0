//! A directory that takes the place of a real one in a view, so that paths below it can exist. Outside the view, its
//! mount points are empty files and directories. They take far longer to create than to mount, so stand-ins are reused.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, DirEntry, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mutirao_os::remove_all;
use tempfile::TempDir;

/// Each entry of the real directory takes a mount.
const MAX_ENTRIES: usize = 1000;

const MAX_SPARES: usize = 64;

/// The stand-ins of finished trees, the oldest first.
static SPARES: Mutex<Vec<StandIn>> = Mutex::new(Vec::new());

fn spares() -> MutexGuard<'static, Vec<StandIn>> {
    SPARES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct StandIn {
    dir: TempDir,
    real: PathBuf,
    /// The paths that it adds, each with the kind of its mount point. Without one, only the parents exist.
    missing: Vec<(PathBuf, Option<EntryKind>)>,
    /// The entries of the real directory, apart from those with which a `missing` path begins.
    entries: HashMap<OsString, EntryKind>,
}

#[derive(PartialEq)]
pub(super) enum EntryKind {
    Directory,
    File,
    Link(PathBuf),
}

impl EntryKind {
    /// `None` if the entry has just been deleted.
    fn of(entry: &DirEntry) -> Option<EntryKind> {
        Some(match entry.file_type().ok()? {
            kind if kind.is_dir() => EntryKind::Directory,
            kind if kind.is_symlink() => EntryKind::Link(fs::read_link(entry.path()).ok()?),
            _ => EntryKind::File,
        })
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        match self {
            EntryKind::Directory => fs::create_dir(path),
            EntryKind::File => File::create_new(path).map(drop),
            #[cfg(unix)]
            EntryKind::Link(target) => std::os::unix::fs::symlink(target, path),
            #[cfg(not(unix))]
            EntryKind::Link(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl StandIn {
    /// Provides, in `scratch`, a stand-in for `real` that also has the `missing` paths.
    pub(super) fn new(real: &Path, missing: Vec<(PathBuf, Option<EntryKind>)>, scratch: &Path) -> io::Result<StandIn> {
        let listed = match fs::read_dir(real) {
            Ok(entries) => entries.take(MAX_ENTRIES + 1).collect::<io::Result<Vec<_>>>()?,
            // Nothing is lost by hiding a directory that cannot be entered, such as another account's home.
            Err(_) if !real.join(".").is_dir() => Vec::new(),
            Err(error) => return Err(io::Error::other(format!("cannot list {}: {error}", real.display()))),
        };
        if listed.len() > MAX_ENTRIES {
            return Err(io::Error::other(format!("{} has more than {MAX_ENTRIES} entries", real.display())));
        }
        let others = listed.iter().filter(|entry| !missing.iter().any(|(path, _)| path.starts_with(entry.file_name())));
        let entries = others.filter_map(|entry| Some((entry.file_name(), EntryKind::of(entry)?))).collect();
        let fits = |it: &mut StandIn| it.real == real && it.dir().parent() == Some(scratch);
        let spare = spares().extract_if(.., fits).next().filter(|spare| spare.dir().is_dir());
        let create = || tempfile::Builder::new().prefix(".view-").tempdir_in(scratch);
        let dir = spare.map_or_else(create, |spare| Ok(spare.dir))?;
        let stand_in = StandIn { dir, real: real.to_owned(), missing, entries };
        stand_in.refresh().map(|()| stand_in)
    }

    /// Removes what an earlier tree has left or the real directory has lost, and creates the missing mount points.
    fn refresh(&self) -> io::Result<()> {
        let mut lacking = HashMap::<_, _>::from_iter(&self.entries);
        for (path, entry) in self.other_entries() {
            if EntryKind::of(&entry).is_some_and(|kind| self.entries.get(path.as_os_str()) == Some(&kind)) {
                lacking.remove(&path.into_os_string());
            } else {
                remove_all(&entry.path())?;
            }
        }
        for (name, kind) in &self.missing {
            let path = self.dir().join(name);
            if !path.exists() {
                path.parent().map(fs::create_dir_all).transpose()?;
                kind.iter().try_for_each(|kind| kind.create(&path))?;
            }
        }
        lacking.into_iter().try_for_each(|(name, kind)| kind.create(&self.dir().join(name)))
    }

    /// Keeps this stand-in for another tree.
    pub(super) fn recycle(self) {
        let mut spares = spares();
        spares.push(self);
        // Deleting is slow, so it happens after the lock is released.
        let _oldest = (spares.len() > MAX_SPARES).then(|| spares.remove(0));
        drop(spares);
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The entries that are neither mount points of `missing` paths nor lead to one, each with its relative path.
    fn other_entries(&self) -> Vec<(PathBuf, DirEntry)> {
        let mut found = Vec::new();
        let mut pending = vec![PathBuf::new()];
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(self.dir().join(&dir)).into_iter().flatten().flatten() {
                let path = dir.join(entry.file_name());
                match self.missing.iter().find(|(missing, _)| missing.starts_with(&path)) {
                    Some((missing, kind)) if *missing == path && kind.is_some() && EntryKind::of(&entry) == *kind => {}
                    Some((missing, _)) if *missing != path && EntryKind::of(&entry) == Some(EntryKind::Directory) => {
                        pending.push(path)
                    }
                    _ => found.push((path, entry)),
                }
            }
        }
        found
    }

    /// See [`super::View::new_entries`]. `beside` is the parent of the main directory.
    pub(super) fn new_entries(&self, beside: Option<&Path>) -> Vec<(PathBuf, PathBuf)> {
        let is_temporary = self.real.ends_with("tmp") || self.real == std::env::temp_dir();
        let is_new = |(path, entry): &(PathBuf, DirEntry)| {
            let name = entry.file_name();
            let is_litter = name.as_encoded_bytes().starts_with(b".") || is_temporary && beside != Some(&self.real);
            *path != name || !is_litter && !self.entries.contains_key(&name)
        };
        let new = self.other_entries().into_iter().filter(is_new);
        new.map(|(path, entry)| (self.real.join(path), entry.path())).collect()
    }
}
