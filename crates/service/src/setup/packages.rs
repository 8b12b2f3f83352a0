//! The package stores, whose files environments share through hard links. Unsandboxed jobs have one store, and each
//! sandboxed user or neighbour another.
//!
//! ```text
//!   setups/packages/SCOPE/KEY     a package, which the first installer that needs it unpacks
//!   setups/packages/records/KEY   its `PackageRecord`
//!   setups/FAMILY-N/.packages     a hard link to the record of each package that this environment has
//! ```
//!
//! A job can write through a link, so a package is checked before each installation. The watchers of other environments
//! do not see such a write, because the kernel reports it only to the directory through which it was made. So an
//! environment is scanned whenever another one may have been written to.
//!
//! A sandboxed installer controls its scope. The worker only measures the entries there, and moves them away.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use mutirao_os::{create_scratch_dir, locked, remove_all, walk};
use serde::{Deserialize, Serialize};

use super::changes::fingerprint;
use super::contents::{digest_of, link};
use super::{SetupCache, SetupEntry, SetupLease, SetupState};

/// The name of the stores' directory among the setup directories.
pub(super) const STORES: &str = "packages";
const RECORDS: &str = "records";
pub(super) const USED_PACKAGES: &str = ".packages";

/// The directory in which an installer finds, for each archive's name, a link to its place in the store.
const PLACES: &str = "stored";

/// Keeps an installation from discarding the package that another has just replaced.
static CHECKING: Mutex<()> = Mutex::new(());

/// A file of a bundle that holds one package.
#[derive(Debug)]
pub(crate) struct PackageArchive {
    pub(crate) name: String,
    pub(crate) hash: String,
}

/// What a package was like after its first installation.
#[derive(Deserialize, Serialize)]
struct PackageRecord {
    fingerprint: u64,
    /// The size of the files that are also an environment's.
    linked_bytes: u64,
    /// The size of the others, such as those that an installer copies in order to change them.
    unlinked_bytes: u64,
}

/// The store of one scope.
pub(crate) struct PackageStore {
    setups: Arc<SetupCache>,
    scope: String,
    pub(crate) dir: PathBuf,
}

impl SetupCache {
    /// The store of this sandboxed owner, or else that of all unsandboxed jobs. It is created if it is missing.
    pub(crate) fn package_store(self: &Arc<Self>, owner: Option<&str>) -> io::Result<PackageStore> {
        let scope = owner.map_or_else(|| "shared".to_owned(), |owner| digest_of(owner.as_bytes()));
        let dir = self.cache_dir.join(STORES).join(&scope);
        create_scratch_dir(&dir)?;
        Ok(PackageStore { setups: Arc::clone(self), scope, dir: crate::real_dir(&dir)? })
    }

    fn records(&self) -> PathBuf {
        self.cache_dir.join(STORES).join(RECORDS)
    }

    /// Deletes the packages that no environment has, unless one is being installed.
    pub(super) fn drop_unused_packages(&self) {
        let trash = self.new_trash();
        let table = self.table();
        if table.dirs.iter().any(|entry| entry.users > 0 && matches!(entry.state, SetupState::Preparing)) {
            return;
        }
        let all = entries_of(&self.cache_dir.join(STORES)).flat_map(|scope| entries_of(&scope));
        let is_used = |path: &Path| self.records().join(name_of(path)).metadata().is_ok_and(|it| has_other_links(&it));
        let unused = Vec::from_iter(all.filter(|path| !is_used(path)));
        // Deleting is slow, so only rename them while the table is locked. What fails is tried again the next time.
        for (number, path) in unused.iter().enumerate() {
            let moved = trash.join(number.to_string());
            let _: io::Result<()> = fs::create_dir_all(&trash).and_then(|()| fs::rename(path, moved));
        }
        drop(table);
        let _: io::Result<()> = remove_all(&trash);
    }
}

impl PackageStore {
    /// Prepares an empty directory for the installation of these archives, and discards their damaged packages. If the
    /// disk has no hard links, the installation shares nothing.
    pub(crate) fn provide(&self, lease: &SetupLease, archives: &[PackageArchive]) -> io::Result<()> {
        let used = lease.root().join(USED_PACKAGES);
        let places = lease.dir().join(PLACES);
        [&self.setups.records(), &used, &places].into_iter().try_for_each(|dir| create_scratch_dir(dir))?;
        let _checking = locked(&CHECKING);
        for PackageArchive { name, hash } in archives {
            let key = digest_of(format!("{} {hash} {name}", self.scope).as_bytes());
            let record = self.setups.records().join(&key);
            File::options().create(true).append(true).open(&record)?;
            if fs::hard_link(&record, used.join(&key)).is_err() {
                return remove_all(&used).and(remove_all(&places));
            }
            let package = self.dir.join(&key);
            if read_record(&record).is_some_and(|known| fingerprint_of(&package) != Some(known.fingerprint)) {
                let trash = self.setups.new_trash();
                match fs::rename(&package, &trash) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    moved => moved.and_then(|()| remove_all(&trash))?,
                }
                fs::write(&record, "")?;
            }
            link(&package, &places.join(name))?;
        }
        Ok(())
    }

    /// Records the packages that an installer has just unpacked. Call it before anything else can write to them.
    pub(crate) fn record_new(&self, lease: &SetupLease) -> io::Result<()> {
        let _checking = locked(&CHECKING);
        for record in entries_of(&lease.root().join(USED_PACKAGES)).filter(|record| read_record(record).is_none()) {
            let package = self.dir.join(name_of(&record));
            let Some(fingerprint) = fingerprint_of(&package) else { continue };
            let mut new = PackageRecord { fingerprint, linked_bytes: 0, unlinked_bytes: 0 };
            // Errors are ignored, because a job of another environment may be replacing bytecode there.
            let _: io::Result<()> = walk(&package, |_, found| {
                let is_linked = found.is_dir() || has_other_links(found);
                let bytes = if is_linked { &mut new.linked_bytes } else { &mut new.unlinked_bytes };
                *bytes = bytes.saturating_add(found.len());
                Ok(true)
            });
            fs::write(record, serde_json::to_vec(&new)?)?;
        }
        Ok(())
    }
}

/// The disk space for the directory `root`, whose files have so many `bytes`. That includes its packages unless they have
/// been `counted`, to which they are added.
pub(super) fn size_with_packages(root: &Path, bytes: u64, counted: &mut HashSet<OsString>) -> u64 {
    entries_of(&root.join(USED_PACKAGES)).fold(bytes, |bytes, path| match read_record(&path) {
        Some(record) if counted.insert(name_of(&path).to_owned()) => bytes.saturating_add(record.unlinked_bytes),
        Some(record) => bytes.saturating_sub(record.linked_bytes),
        None => bytes,
    })
}

fn entries_of(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn name_of(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

/// `None` until the package has been unpacked.
fn read_record(path: &Path) -> Option<PackageRecord> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn fingerprint_of(package: &Path) -> Option<u64> {
    if package.symlink_metadata().ok()?.is_dir() { fingerprint(package, |_| {}).ok() } else { None }
}

#[cfg(unix)]
fn has_other_links(file: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::nlink(file) > 1
}

#[cfg(not(unix))]
fn has_other_links(_file: &Metadata) -> bool {
    false
}

impl SetupEntry {
    /// Whether a running job may have written to a package through this directory.
    fn may_be_written(&self) -> bool {
        match &self.state {
            _ if self.users == 0 => false,
            SetupState::Ready(products) => products.has_packages && !products.is_quiet(),
            SetupState::Modified => true,
            SetupState::Preparing | SetupState::Failed(..) => false,
        }
    }
}

impl SetupLease {
    /// Whether the directory has links into a store.
    pub(crate) fn has_packages(&self) -> bool {
        self.root().join(USED_PACKAGES).exists()
    }

    /// Makes the other environments look at all their files, because this one may have written to a package.
    pub(crate) fn suspect_others(&self) {
        let table = self.setups.table();
        let others = table.dirs.iter().filter(|entry| entry.name != self.name).filter_map(SetupEntry::products);
        let others = Vec::from_iter(others.filter(|other| other.has_packages));
        drop(table);
        others.iter().for_each(|other| other.suspect());
    }

    /// Like [`SetupLease::is_modified`], for an environment. `None` if it is unchanged.
    pub(crate) fn environment_change(&self) -> Option<ChangeCause> {
        let products = self.products.as_ref()?;
        let is_exposed = products.has_packages;
        let others = || self.setups.table().dirs.iter().any(|entry| entry.name != self.name && entry.may_be_written());
        if is_exposed && others() {
            products.suspect();
        }
        if products.is_intact(false) {
            return None;
        }
        // These come first, because the others stop looking at this directory once its jobs have ended.
        if is_exposed {
            self.suspect_others();
        }
        self.mark_modified();
        Some(if products.is_suspected() { ChangeCause::AnyEnvironment } else { ChangeCause::OwnJobs })
    }
}

/// Whose jobs may have changed an environment.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ChangeCause {
    OwnJobs,
    AnyEnvironment,
}
