//! Keeps solved lists in the state directory, and bundles in the user's cache, where they may be deleted at any time.
//!
//! Lists and bundles are published by a rename, so readers need no lock. Only one command builds a bundle at a time,
//! and it reuses the downloads of a failed or interrupted one.
//!
//! A *solved list* names the exact packages of an environment. A *bundle* has the files that install them on a worker.

use std::env;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_client::files::bundle::{INSTALLER, SoftwareBundle};
use mutirao_files::local::{create_symlink, with_path};
use mutirao_os::{
    CommitMode, create_dir, create_scratch_dir, remove_all, replace_private, state_directory, walk_error,
};
use mutirao_wire::conda::BUNDLE;
use tempfile::{NamedTempFile, TempDir};
use walkdir::WalkDir;

use super::SoftwareReporter;
use crate::conda::installer::is_self_contained;
use crate::conda::solved_list::SolvedList;
use crate::installed::names_in;

const MAX_LISTS: usize = 1000;
const MAX_BUNDLES: usize = 8;

/// How many variants are kept beside a bundle.
const MAX_VARIANTS: usize = 4;

/// A bundle is not evicted for this long after its last use, because it may still be uploading to a master.
pub(crate) const IN_USE_PERIOD: Duration = Duration::from_secs(600);

/// The user's cache of solved package lists and bundles.
pub(crate) struct BundleCache {
    lists: PathBuf,
    dir: PathBuf,
}

/// The exclusive lock for building a bundle, with a scratch directory.
pub(crate) struct BuildLock {
    pub(crate) dir: PathBuf,
    _lock: File,
}

/// The directory of all that this user has cached.
pub(crate) fn cache_directory() -> io::Result<PathBuf> {
    let named = ["XDG_CACHE_HOME", "LOCALAPPDATA"].into_iter().filter_map(env::var_os).map(PathBuf::from);
    let base = named.chain(env::home_dir().map(|home| home.join(".cache"))).find(|path| path.is_absolute());
    base.map_or_else(|| state_directory().map_err(io::Error::other), |base| Ok(base.join("mutirao")))
}

impl BundleCache {
    pub(crate) fn for_current_user() -> io::Result<BundleCache> {
        let lists = state_directory().map_err(io::Error::other)?.join("conda-lists");
        Ok(BundleCache { lists, dir: cache_directory()?.join("conda") })
    }

    /// The directory of all bundles.
    pub(crate) fn bundles(&self) -> PathBuf {
        self.dir.join("bundles")
    }

    /// The directory for an environment that is installed only in order to be collected. Old ones are evicted.
    pub(crate) fn private_environment(&self, key: &str) -> io::Result<PathBuf> {
        let all = self.dir.join("environments");
        create_scratch_dir(&all.join(key)).map_err(with_path(&all))?;
        drop(NamedTempFile::new_in(all.join(key)));
        trim(&all, MAX_BUNDLES)?;
        Ok(all.join(key).join("env"))
    }

    /// The leftovers of the last unfinished build. They are kept among the bundles, so that their archives are reused.
    fn unfinished(&self) -> PathBuf {
        self.bundles().join("unfinished")
    }

    /// Loads a solved list, if there is one. A damaged list is an error, because solving again might change results.
    pub(crate) fn list(&self, key: &str) -> io::Result<Option<SolvedList>> {
        let path = self.lists.join(key);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(with_path(&path))?,
        };
        let _: io::Result<()> =
            File::options().write(true).open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        let damaged =
            |_| io::Error::other(format!("the cached package list {} is damaged; add --solve-again", path.display()));
        serde_json::from_slice(&text).map_err(damaged)
    }

    /// The cached bundle for a list. `None` if it is missing or damaged.
    pub(crate) fn bundle(&self, list: &SolvedList) -> Option<SoftwareBundle> {
        let dir = self.bundles().join(&list.id);
        // Mark the bundle as used: creating a file updates the directory's modification time on every system.
        drop(NamedTempFile::new_in(&dir));
        SoftwareBundle::open(&dir.join(BUNDLE), list.needs.clone()).ok().filter(|bundle| bundle.id == list.id)
    }

    /// Takes the build lock, waiting for any other command that is building a bundle.
    pub(crate) fn lock_for_build(&self, reporter: SoftwareReporter) -> io::Result<BuildLock> {
        create_scratch_dir(&self.bundles()).map_err(with_path(&self.dir))?;
        let lock = File::create(self.dir.join("lock")).map_err(with_path(&self.dir))?;
        // Ignore other errors, because some network file systems do not support locks.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            (reporter.line)("software: waiting for another command that prepares an environment");
            lock.lock()?;
        }
        let work = self.dir.join("work");
        // Move the old work directory aside, because a killed command's micromamba may still be writing to it.
        let _: io::Result<()> = remove_all(&self.unfinished()).and_then(|()| fs::rename(&work, self.unfinished()));
        create_scratch_dir(&work)?;
        Ok(BuildLock { dir: TempDir::new_in(work)?.keep(), _lock: lock })
    }

    /// Stores a list and the bundle built from it at `made`. The caller must hold the [`BuildLock`].
    pub(crate) fn store(&self, key: &str, list: &SolvedList, made: &Path) -> io::Result<SoftwareBundle> {
        let dir = self.bundles().join(&list.id);
        // The bundle's id does not cover its installer, so replace a cached bundle whose installer needs extra
        // libraries.
        if !self.bundle(list).is_some_and(|bundle| is_self_contained(&bundle.path.join(INSTALLER))) {
            remove_all(&dir)?;
            fs::create_dir(&dir)?;
            fs::rename(made, dir.join(BUNDLE))?;
        }
        create_dir(&self.lists).map_err(with_path(&self.lists))?;
        replace_private(
            &self.lists,
            key,
            &serde_json::to_vec(list)?,
            CommitMode { syncs_dir: false, ..CommitMode::DURABLE },
        )?;
        let _: io::Result<()> = remove_all(&self.dir.join("work")).and(remove_all(&self.unfinished()));
        trim(&self.lists, MAX_LISTS)?;
        trim(&self.bundles(), MAX_BUNDLES)?;
        SoftwareBundle::open(&dir.join(BUNDLE), list.needs.clone())
    }
}

/// A bundle with the entries that `fill` writes, and with links to the others of `base`. `key` stands for the former.
pub(crate) fn variant_of(
    base: SoftwareBundle,
    key: u64,
    fill: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<SoftwareBundle> {
    let variants = base.path.with_file_name("edited");
    let dir = variants.join(format!("{key:016x}"));
    if !dir.exists() {
        fs::create_dir_all(&variants)?;
        let staging = tempfile::tempdir_in(&variants)?;
        let bundle = staging.path().join(BUNDLE);
        fs::create_dir(&bundle)?;
        fill(&bundle)?;
        set_fixed_times(&bundle)?;
        for name in names_in(&base.path).difference(&names_in(&bundle)) {
            create_symlink(base.path.join(name).as_os_str().as_encoded_bytes(), &bundle.join(name))?;
        }
        // Another command may have been quicker.
        fs::rename(staging.path(), &dir).or_else(|error| if dir.exists() { Ok(()) } else { Err(error) })?;
    }
    drop(NamedTempFile::new_in(&dir));
    trim(&variants, MAX_VARIANTS)?;
    SoftwareBundle::open(&dir.join(BUNDLE), base.needs)
}

/// Evicts all but the `limit` most recently used entries, sparing any that may still be in use.
pub(crate) fn trim(dir: &Path, limit: usize) -> io::Result<()> {
    let with_age = |entry: fs::DirEntry| {
        Some((entry.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default(), entry.path()))
    };
    let mut entries = Vec::from_iter(fs::read_dir(dir)?.flatten().filter_map(with_age));
    entries.sort();
    entries.iter().skip(limit).filter(|(age, _)| *age > IN_USE_PERIOD).try_for_each(|(_, path)| remove_all(path))
}

/// Copies a directory tree, using hard links if the file system supports them.
pub(crate) fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    for entry in WalkDir::new(from).follow_links(true) {
        let entry = entry.map_err(walk_error)?;
        let target = if entry.depth() == 0 { to.to_owned() } else { to.join(entry.relative_path()) };
        if entry.file_type().is_dir() {
            fs::create_dir_all(target)?;
        } else {
            fs::hard_link(entry.path(), &target).or_else(|_| fs::copy(entry.path(), &target).map(drop))?;
        }
    }
    Ok(())
}

/// Gives all files a fixed modification time, because a worker shares a file among bundles only if its time is the same
/// in each.
pub(crate) fn set_fixed_times(path: &Path) -> io::Result<()> {
    for entry in WalkDir::new(path).follow_links(true) {
        let entry = entry.map_err(walk_error)?;
        if !entry.file_type().is_dir() {
            let file = fs::File::options().read(true).write(cfg!(windows)).open(entry.path())?;
            file.set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000_000))?;
        }
    }
    Ok(())
}
