//! Evicts cached setup and conda directories, oldest first. A directory that a job is using is never evicted.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fmt, fs};

use super::{MAX_DIRS, SetupCache, SetupEntry, contents, packages};

/// A directory is deleted when it has not been prepared for this long.
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// For this long after a job has used a directory, similar jobs are likely to follow, so the directory is evicted only
/// if its space is needed.
const WARM_PERIOD: Duration = Duration::from_secs(600);

/// The disk that holds the setup cache.
pub trait CacheDisk: fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// The free bytes, beyond the reserve that the node keeps for itself.
    fn free_bytes(&self) -> u64;
    /// Deletes the other files of the worker that no job needs.
    fn clear_other_caches(&self);
}

impl SetupCache {
    /// The age, size and name of each directory, newest first. A package counts for the newest one that has it.
    fn list_dirs(&self) -> Vec<((Duration, u64), OsString)> {
        let entries = fs::read_dir(&self.cache_dir).into_iter().flatten().flatten();
        let entries = entries.filter(|entry| entry.file_name() != packages::STORES);
        let mut dirs = Vec::from_iter(entries.map(|entry| (contents::age_and_bytes(&entry.path()), entry.file_name())));
        dirs.sort_by_key(|((age, _), _)| *age);
        let mut counted = HashSet::new();
        for ((_, bytes), name) in &mut dirs {
            *bytes = packages::size_with_packages(&self.cache_dir.join(name), *bytes, &mut counted);
        }
        self.bytes.store(dirs.iter().map(|((_, bytes), _)| *bytes).fold(0, u64::saturating_add), Ordering::Relaxed);
        dirs
    }

    /// Deletes what only the evicted directories have needed, and measures the rest.
    fn complete_eviction(&self) {
        self.drop_unused_packages();
        self.list_dirs();
    }

    /// A path for something that is about to be deleted. What stays there is evicted first.
    pub(super) fn new_trash(&self) -> PathBuf {
        self.cache_dir.join(format!("deleted-{}", uuid::Uuid::new_v4()))
    }

    /// Evicts directories that exceed the age, count or size limit.
    pub(super) fn trim(&self) {
        let idle =
            Vec::from_iter(self.table().dirs.iter().filter(|entry| entry.users == 0).filter_map(SetupEntry::products));
        idle.iter().for_each(|products| products.drop_caches());
        let mut all_bytes: u64 = 0;
        for (nth, ((age, bytes), name)) in self.list_dirs().into_iter().enumerate() {
            all_bytes = all_bytes.saturating_add(bytes);
            if age > MAX_AGE || nth >= MAX_DIRS || all_bytes > self.max_bytes.load(Ordering::Relaxed) {
                self.delete(&name);
            }
        }
        self.complete_eviction();
    }

    /// Evicts directories until `bytes` are free. Does nothing if evicting all of them would not be enough.
    pub fn free_space(&self, bytes: u64) {
        self.evict_while(Duration::ZERO, &|free, unused| free < bytes && free.saturating_add(unused) >= bytes);
    }

    /// Evicts unused directories until their total size is at most the free disk space. This leaves room for other
    /// programs, which cannot ask the cache to shrink.
    pub fn leave_headroom(&self) {
        self.evict_while(WARM_PERIOD, &|free, unused| free < unused);
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk.free_bytes() == 0
    }

    /// Empties all caches, for work of unknown size. Returns whether that freed any space.
    pub(crate) fn clear_caches(&self) -> bool {
        let before = self.disk.free_bytes();
        self.evict_while(Duration::ZERO, &|_, _| true);
        self.disk.clear_other_caches();
        self.disk.free_bytes() > before
    }

    /// Evicts directories that have been idle for `idle_for`, oldest first, while
    /// `needs_space(free bytes, their total bytes)` holds.
    fn evict_while(&self, idle_for: Duration, needs_space: &dyn Fn(u64, u64) -> bool) {
        let is_busy = |entry: &SetupEntry| entry.users > 0 || entry.released.is_some_and(|at| at.elapsed() < idle_for);
        let mut unused = self.list_dirs();
        unused.retain(|(_, name)| !self.table().dirs.iter().any(|entry| *entry.name == *name && is_busy(entry)));
        while let Some(((age, _), name)) = unused.last() {
            // Always evict the directory of an interrupted setup, since its size was never recorded.
            let is_abandoned = *age == Duration::MAX;
            let bytes = unused.iter().map(|((_, bytes), _)| *bytes).fold(0, u64::saturating_add);
            if !is_abandoned && !needs_space(self.disk.free_bytes(), bytes) {
                return;
            }
            self.delete(name);
            self.complete_eviction();
            unused.pop();
        }
    }

    pub(super) fn delete(&self, name: &OsStr) {
        let mut table = self.table();
        if table.dirs.iter().any(|it| *it.name == *name && it.users > 0) {
            return;
        }
        table.dirs.retain(|it| *it.name != *name);
        // Deleting is slow, so only rename the directory while the table is locked.
        let trash = self.new_trash();
        let moved = fs::rename(self.cache_dir.join(name), &trash);
        drop(table);
        // Another thread may be deleting it too.
        if let Err(error) = moved.and_then(|()| mutirao_os::remove_all(&trash))
            && error.kind() != std::io::ErrorKind::NotFound
        {
            log::warn!("cannot delete the --setup directory {}: {error}", self.cache_dir.join(name).display());
        }
    }
}
