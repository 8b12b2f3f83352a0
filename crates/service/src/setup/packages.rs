//! The package store, whose files the environments of unsandboxed jobs share through hard links. `link_wheels.py` fills
//! it, and describes its layout.
//!
//! A job can write through such a link, and so change other environments. Their watchers do not see that, because the
//! kernel reports a write only to the directory through which it was made. So an environment is scanned whenever another
//! one may have been written to.

use std::path::PathBuf;
use std::{fs, io};

use super::{SetupCache, SetupEntry, SetupLease, SetupState};

/// The name of the store among the setup directories.
pub(super) const STORE: &str = "packages";

impl SetupCache {
    /// The directory of the store, which is created if it is missing.
    pub(crate) fn package_store(&self) -> io::Result<PathBuf> {
        mutirao_os::create_scratch_dir(&self.cache_dir.join(STORE))?;
        crate::real_dir(&self.cache_dir.join(STORE))
    }

    /// Deletes the packages that no environment has, unless one is being installed.
    pub(super) fn drop_unused_packages(&self) {
        let store = self.cache_dir.join(STORE);
        let trash = store.join(format!("deleted-{}", uuid::Uuid::new_v4()));
        let table = self.table();
        if table.dirs.iter().any(|entry| entry.users > 0 && matches!(entry.state, SetupState::Preparing)) {
            return;
        }
        let packages = fs::read_dir(&store).into_iter().flatten().flatten().map(|entry| entry.path());
        // Deleting is slow, so only rename them while the table is locked. What fails is tried again the next time.
        for package in Vec::from_iter(packages.filter(|package| !is_used(&package.join("users")))) {
            let moved = trash.join(package.file_name().unwrap_or_default());
            let _: io::Result<()> = fs::create_dir_all(&trash).and_then(|()| fs::rename(&package, moved));
        }
        drop(table);
        let _: io::Result<()> = mutirao_os::remove_all(&trash);
    }
}

#[cfg(unix)]
fn is_used(users: &std::path::Path) -> bool {
    users.metadata().is_ok_and(|found| std::os::unix::fs::MetadataExt::nlink(&found) > 1)
}

#[cfg(not(unix))]
fn is_used(_users: &std::path::Path) -> bool {
    false
}

impl SetupEntry {
    /// Whether a running job may have written to a package through this directory.
    fn may_be_written(&self) -> bool {
        match &self.state {
            _ if self.users == 0 => false,
            SetupState::Ready(products) => products.has_packages() && !products.is_quiet(),
            SetupState::Modified => true,
            SetupState::Preparing | SetupState::Failed(..) => false,
        }
    }
}

impl SetupLease {
    /// Like [`SetupLease::is_modified`], for an environment. `None` if it is unchanged.
    pub(crate) fn environment_change(&self) -> Option<ChangeCause> {
        let products = self.products.as_ref()?;
        let is_exposed = products.has_packages();
        let others = || self.setups.table().dirs.iter().any(|entry| entry.name != self.name && entry.may_be_written());
        if is_exposed && others() {
            products.suspect();
        }
        if products.is_intact(false) {
            return None;
        }
        // These come first, because the others stop looking at this directory once its jobs have ended.
        if is_exposed {
            let table = self.setups.table();
            let others = table.dirs.iter().filter(|entry| entry.name != self.name).filter_map(SetupEntry::products);
            let others = Vec::from_iter(others.filter(|other| other.has_packages()));
            drop(table);
            others.iter().for_each(|other| other.suspect());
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
