//! A directory that takes the place of a real one in a view, so that a path below it can exist. Outside the view, its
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
    /// The directories that lead from `dir` to the mount point of the view.
    missing: PathBuf,
    /// The entries of the real directory, apart from the first part of `missing`.
    entries: HashMap<OsString, EntryKind>,
}

#[derive(PartialEq)]
enum EntryKind {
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
    /// Provides, in `scratch`, a stand-in for `real` that also has the directory `missing`.
    pub(super) fn new(real: &Path, missing: &Path, scratch: &Path) -> io::Result<StandIn> {
        let listed = match fs::read_dir(real) {
            Ok(entries) => entries.take(MAX_ENTRIES + 1).collect::<io::Result<Vec<_>>>()?,
            // Nothing is lost by hiding a directory that cannot be entered, such as another account's home.
            Err(_) if !real.join(".").is_dir() => Vec::new(),
            Err(error) => return Err(io::Error::other(format!("cannot list {}: {error}", real.display()))),
        };
        if listed.len() > MAX_ENTRIES {
            return Err(io::Error::other(format!("{} has more than {MAX_ENTRIES} entries", real.display())));
        }
        let others = listed.iter().filter(|entry| !missing.starts_with(entry.file_name()));
        let entries = others.filter_map(|entry| Some((entry.file_name(), EntryKind::of(entry)?))).collect();
        let fits = |it: &mut StandIn| it.real == real && it.missing == missing && it.dir().parent() == Some(scratch);
        let spare = spares().extract_if(.., fits).next().filter(|spare| spare.dir().is_dir());
        let create = || tempfile::Builder::new().prefix(".view-").tempdir_in(scratch);
        let dir = spare.map_or_else(create, |spare| Ok(spare.dir))?;
        let stand_in = StandIn { dir, real: real.to_owned(), missing: missing.to_owned(), entries };
        stand_in.refresh().map(|()| stand_in)
    }

    /// Removes what an earlier tree has left or the real directory has lost, and creates the missing mount points.
    fn refresh(&self) -> io::Result<()> {
        let mut lacking = HashMap::<_, _>::from_iter(&self.entries);
        for (ups, entry) in self.entries_beside_path() {
            let name = entry.file_name();
            if self.is_top(ups) && EntryKind::of(&entry).is_some_and(|kind| self.entries.get(&name) == Some(&kind)) {
                lacking.remove(&name);
            } else {
                remove_all(&entry.path())?;
            }
        }
        fs::create_dir_all(self.dir().join(&self.missing))?;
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

    fn is_top(&self, ups: usize) -> bool {
        ups == self.missing.iter().count()
    }

    /// The entries of the directories above the view's mount point, each with the number of `..` that lead to it.
    fn entries_beside_path(&self) -> Vec<(usize, DirEntry)> {
        let mut found = Vec::new();
        for (ups, (own, parent)) in (1..).zip(self.missing.ancestors().zip(self.missing.ancestors().skip(1))) {
            let entries = fs::read_dir(self.dir().join(parent)).into_iter().flatten().flatten();
            found.extend(entries.filter(|entry| !own.ends_with(entry.file_name())).map(|entry| (ups, entry)));
        }
        found
    }

    /// See [`super::View::new_entries`]. Caches in a home directory and temporary files are not worth reporting.
    pub(super) fn new_entries(&self) -> Vec<(usize, PathBuf)> {
        let is_temporary = self.real.ends_with("tmp") || self.real == std::env::temp_dir();
        let is_new = |(ups, entry): &(usize, DirEntry)| {
            let name = entry.file_name();
            let is_litter = name.as_encoded_bytes().starts_with(b".") || is_temporary && *ups > 1;
            !self.is_top(*ups) || !is_litter && !self.entries.contains_key(&name)
        };
        self.entries_beside_path().into_iter().filter(is_new).map(|(ups, entry)| (ups, entry.path())).collect()
    }
}
