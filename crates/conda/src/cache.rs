//! Keeps solved lists in the state directory, and bundles in the user's cache, where they may be deleted at any time.
//!
//! Both appear by a rename, so readers need no lock. One command at a time makes a bundle, and takes over the
//! downloads of one that has failed or was interrupted.

use std::env;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mutirao_client::files::bundle::{Bundle, INSTALLER};
use mutirao_files::local::at;
use mutirao_os::{Commit, create_dir, create_scratch_dir, remove_all, replace_private, state_directory};
use mutirao_wire::conda::BUNDLE;
use tempfile::{NamedTempFile, TempDir};

use super::Reporter;
use super::installer::is_self_contained;
use super::list::List;

const MAX_LISTS: usize = 1000;
const MAX_BUNDLES: usize = 8;

/// For this long after its last use, a bundle may still be on its way to a master.
const IN_USE_FOR: Duration = Duration::from_secs(600);

/// See the module.
pub(super) struct Cache {
    lists: PathBuf,
    dir: PathBuf,
}

/// The right to make a bundle, and a place for that.
pub(super) struct Work {
    pub(super) dir: PathBuf,
    _lock: File,
}

impl Cache {
    pub(super) fn of_user() -> io::Result<Cache> {
        let state = state_directory().map_err(|variable| io::Error::other(format!("{variable} is not set")))?;
        let named = ["XDG_CACHE_HOME", "LOCALAPPDATA"].into_iter().filter_map(env::var_os).map(PathBuf::from);
        let base = named.chain(env::home_dir().map(|home| home.join(".cache"))).find(|path| path.is_absolute());
        Ok(Cache {
            lists: state.join("conda-lists"),
            dir: base.map_or(state, |base| base.join("mutirao")).join("conda"),
        })
    }

    /// The directory of all bundles.
    pub(super) fn bundles(&self) -> PathBuf {
        self.dir.join("bundles")
    }

    /// What the last command has left. It is among the bundles, so that its archives are found.
    fn unfinished(&self) -> PathBuf {
        self.bundles().join("unfinished")
    }

    /// A damaged list is an error, because solving again might change results.
    pub(super) fn list(&self, key: &str) -> io::Result<Option<List>> {
        let path = self.lists.join(key);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(at(&path))?,
        };
        let _: io::Result<()> =
            File::options().write(true).open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        let damaged = |_| io::Error::other(format!("its solved list {} is damaged; add --solve-again", path.display()));
        serde_json::from_slice(&text).map_err(damaged)
    }

    /// `None` if it is missing or damaged.
    pub(super) fn bundle(&self, list: &List) -> Option<Bundle> {
        let dir = self.bundles().join(&list.id);
        // This moves the time of the directory on every system.
        drop(NamedTempFile::new_in(&dir));
        Bundle::open(&dir.join(BUNDLE), list.needs.clone()).ok().filter(|bundle| bundle.id == list.id)
    }

    /// Waits until no other command makes a bundle.
    pub(super) fn begin_work(&self, reporter: Reporter) -> io::Result<Work> {
        create_scratch_dir(&self.bundles()).map_err(at(&self.dir))?;
        let lock = File::create(self.dir.join("lock")).map_err(at(&self.dir))?;
        // Some network disks have no locks, and must work all the same.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            (reporter.line)("conda: waiting for another command that prepares an environment");
            lock.lock()?;
        }
        let work = self.dir.join("work");
        // The micromamba of a killed command may still be writing there.
        let _: io::Result<()> = remove_all(&self.unfinished()).and_then(|()| fs::rename(&work, self.unfinished()));
        create_scratch_dir(&work)?;
        Ok(Work { dir: TempDir::new_in(work)?.keep(), _lock: lock })
    }

    /// Keeps a list and the bundle that was `made` of it. Call it while you have the [`Work`].
    pub(super) fn store(&self, key: &str, list: &List, made: &Path) -> io::Result<Bundle> {
        let dir = self.bundles().join(&list.id);
        // The id does not cover the installer.
        if !self.bundle(list).is_some_and(|bundle| is_self_contained(&bundle.path.join(INSTALLER))) {
            remove_all(&dir)?;
            fs::create_dir(&dir)?;
            fs::rename(made, dir.join(BUNDLE))?;
        }
        create_dir(&self.lists).map_err(at(&self.lists))?;
        replace_private(&self.lists, key, &serde_json::to_vec(list)?, Commit { syncs_dir: false, ..Commit::DURABLE })?;
        let _: io::Result<()> = remove_all(&self.dir.join("work")).and(remove_all(&self.unfinished()));
        trim(&self.lists, MAX_LISTS)?;
        trim(&self.bundles(), MAX_BUNDLES)?;
        Bundle::open(&dir.join(BUNDLE), list.needs.clone())
    }
}

/// Deletes all but the `most` entries that were used last, and those that may be in use.
pub(super) fn trim(dir: &Path, most: usize) -> io::Result<()> {
    let with_age = |entry: fs::DirEntry| {
        Some((entry.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default(), entry.path()))
    };
    let mut entries = Vec::from_iter(fs::read_dir(dir)?.flatten().filter_map(with_age));
    entries.sort();
    entries.iter().skip(most).filter(|(age, _)| *age > IN_USE_FOR).try_for_each(|(_, path)| remove_all(path))
}
