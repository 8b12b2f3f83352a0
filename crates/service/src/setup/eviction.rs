//! Deletes the directories of setups and environments, the oldest first, and never one that a job uses.

use std::ffi::{OsStr, OsString};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fmt, fs};

use mutirao_sorted::Order;

use super::{Entry, MAX_KEPT, Setups, contents};

/// A directory is deleted when it has not been prepared for this long.
const KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 3600);

/// For this long after a job, more are likely to follow, so their directory goes only if its room is needed.
const WARM_FOR: Duration = Duration::from_secs(600);

/// The disk that has the directories.
pub trait Disk: fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// The free bytes, beyond the reserve that the node keeps for itself.
    fn room(&self) -> u64;
    /// Deletes the other files of the worker that no job needs.
    fn clear_other_caches(&self);
}

impl Setups {
    /// The age, bytes and name of each directory, the newest first.
    fn kept(&self) -> Vec<((Duration, u64), OsString)> {
        let entries = fs::read_dir(&self.place).into_iter().flatten().flatten();
        let mut kept = Vec::from_iter(entries.map(|entry| (contents::age_and_bytes(&entry.path()), entry.file_name())));
        kept.order_by_key(|((age, _), _)| *age);
        kept
    }

    /// Deletes the directories that are too old or too many.
    pub(super) fn trim(&self) {
        let idle = Vec::from_iter(self.table().dirs.iter().filter(|entry| entry.users == 0).filter_map(Entry::made));
        idle.iter().for_each(|made| made.rest());
        let mut all_bytes: u64 = 0;
        for (nth, ((age, bytes), name)) in self.kept().into_iter().enumerate() {
            all_bytes = all_bytes.saturating_add(bytes);
            if age > KEPT_FOR || nth >= MAX_KEPT || all_bytes > self.max_bytes.load(Ordering::Relaxed) {
                self.delete(&name);
            }
        }
    }

    /// Deletes directories until `bytes` are free, unless all of them would not be enough.
    pub fn make_room(&self, bytes: u64) {
        self.evict_while(Duration::ZERO, &|room, unused| room < bytes && room.saturating_add(unused) >= bytes);
    }

    /// Lets unused directories take no more than they leave free, because other programs cannot ask for room.
    pub fn leave_headroom(&self) {
        self.evict_while(WARM_FOR, &|room, unused| room < unused);
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk.room() == 0
    }

    /// Empties all caches, for work whose size is not known. Returns whether that has made room.
    pub(crate) fn clear_caches(&self) -> bool {
        let before = self.disk.room();
        self.evict_while(Duration::ZERO, &|_, _| true);
        self.disk.clear_other_caches();
        self.disk.room() > before
    }

    /// `is_short` gets the free bytes, and those of the directories that have been `idle_for` so long.
    fn evict_while(&self, idle_for: Duration, is_short: &dyn Fn(u64, u64) -> bool) {
        let is_busy = |entry: &Entry| entry.users > 0 || entry.released.is_some_and(|at| at.elapsed() < idle_for);
        let mut unused = self.kept();
        unused.retain(|(_, name)| !self.table().dirs.iter().any(|entry| *entry.name == *name && is_busy(entry)));
        while let Some(((age, _), name)) = unused.last() {
            // An interrupted setup has no record of its size.
            let is_abandoned = *age == Duration::MAX;
            let bytes = unused.iter().map(|((_, bytes), _)| *bytes).fold(0, u64::saturating_add);
            if !is_abandoned && !is_short(self.disk.room(), bytes) {
                return;
            }
            self.delete(name);
            unused.pop();
        }
    }

    fn delete(&self, name: &OsStr) {
        let mut table = self.table();
        if table.dirs.iter().any(|it| *it.name == *name && it.users > 0) {
            return;
        }
        table.dirs.retain(|it| *it.name != *name);
        // Deleting takes time, so the directory only gets out of the way while the table is locked.
        let gone = self.place.join(format!("deleted-{}", uuid::Uuid::new_v4()));
        let moved = fs::rename(self.place.join(name), &gone);
        drop(table);
        // Another thread may be deleting it too.
        if let Err(error) = moved.and_then(|()| mutirao_os::remove_all(&gone))
            && error.kind() != std::io::ErrorKind::NotFound
        {
            log::warn!("cannot delete the directory of a setup, {}: {error}", self.place.join(name).display());
        }
    }
}
