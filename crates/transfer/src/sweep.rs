//! Garbage-collects files that no job needs any more. Plain files are deleted immediately, and objects when they are
//! evicted from the cache.
//!
//! *Plain files* are stored by name, outside the object store. A *hold* is a client's request to keep a file set that
//! no job uses yet. A *displaced* result is one that an update has removed from its batch, and that a later update may
//! restore.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, mem};

use mutirao_core::FileEvent;
use mutirao_files::store::EvictResultsFn;
use mutirao_store::files::FileStore;
use mutirao_wire::files::parent_of;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServiceName};

use crate::disk::OBJECTS;
use crate::{HOUR, TransferMailbox, TransferState, Transfers};

/// A set that no job uses is deleted after this time. Until then its upload can be resumed.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// How often the cache is brought within its limits.
const TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// How soon the cache is trimmed after a removed job's file set was released. This is slightly longer than the store's
/// `GRACE_AFTER_RELEASE`, so that the files can be evicted by then.
const TRIM_AFTER_RELEASE: Duration = Duration::from_secs(4);

/// The target for free disk space is the store's size divided by this. Results that a batch update has superseded are
/// evicted to reach it, because running jobs and other programs may write to the same disk and cannot ask for space.
const HEADROOM_DIVISOR: u64 = 10;

/// Returns the callback with which a master's store evicts displaced (superseded) results when the disk is full.
pub(crate) fn evictor(mailbox: Arc<dyn TransferMailbox>) -> EvictResultsFn {
    Box::new(move |limit| {
        mailbox.query(move |transfers| {
            let jobs = Vec::from_iter(transfers.host.view().evictable().take(limit));
            for (_, job) in &jobs {
                let attempt = Attempt { job_id: job.clone(), attempt: 0 };
                transfers.notify_file_event(attempt, FileEvent::Evicted);
            }
            if !jobs.is_empty() {
                // Drop the cached trees of dependency outputs, which would keep those outputs pinned in the store.
                transfers.files.shared.forget_older_than(Duration::ZERO);
            }
            jobs
        })
    })
}

/// Removes from `sets` every file set that no job uses and no client has protected with a hold.
pub(crate) fn retain_needed(
    sets: &mut HashSet<String>,
    plain: &FileStore,
    mailbox: &dyn TransferMailbox,
) -> io::Result<()> {
    // Check holds before jobs, because a client releases its hold only after its last job has been accepted.
    let names = HashSet::<&str>::from_iter(sets.iter().flat_map(|set| [Some(set.as_str()), parent_of(set)]).flatten());
    let held = HashSet::<String>::from_iter(names.into_iter().filter(|set| plain.is_held(set)).map(str::to_owned));
    let is_held = |set: &String| held.contains(set) || parent_of(set).is_some_and(|parent| held.contains(parent));
    let mut unused = HashSet::<String>::from_iter(sets.iter().filter(|set| !is_held(set)).cloned());
    let unused = mailbox.query(move |transfers| {
        transfers.host.view().file_sets_in_use().for_each(|set| _ = unused.remove(set.as_str()));
        unused
    })?;
    sets.retain(|set| !unused.contains(set));
    Ok(())
}

impl Transfers<'_> {
    /// Deletes the file sets whose jobs were removed (released), or that have long been idle (abandoned). Skips sets
    /// that a job or app uses, or that are claimed for a new job. A client's hold protects only sets that are not
    /// abandoned. One sweep runs at a time.
    pub(crate) fn sweep(&mut self) {
        self.files.claims.expire(self.now);
        let released = Vec::from_iter(mem::take(&mut self.files.released).iter().map(ToString::to_string));
        let searches = self.files.search_at <= self.now;
        if searches {
            self.files.search_at = self.now + HOUR;
        } else if released.is_empty() {
            return;
        }
        let shared = Arc::clone(&self.files.shared);
        let next = mem::replace(&mut self.files.sweep_at, Time::FAR);
        let find = move || {
            let has_records = shared.store.release(&released).unwrap_or(false);
            let idle = if searches { shared.sets.idle_sets(ABANDONED_AFTER) } else { Vec::new() };
            let idle = idle.into_iter().filter(|set| set != OBJECTS).map(|set| (set, true));
            let released = released.into_iter().filter(|set| shared.sets.has_set(set)).map(|set| (set, false));
            Ok((released.chain(idle).collect(), has_records))
        };
        self.spawn_blocking(find, move |transfers, found: io::Result<(BTreeMap<String, bool>, bool)>| {
            let (mut unused, has_records) = found.unwrap_or_default();
            if has_records {
                transfers.files.trim_soon(transfers.now + TRIM_AFTER_RELEASE);
            }
            let shared = Arc::clone(&transfers.files.shared);
            if !unused.is_empty() {
                transfers.host.view().file_sets_in_use().for_each(|set| _ = unused.remove(set.as_str()));
                unused.retain(|set, _| !transfers.may_be_used_by_app(set));
            }
            let (deleting, deleted) = crossbeam_channel::bounded(0);
            let TransferState { claims, released, .. } = transfers.files;
            unused.retain(|set, is_abandoned| {
                let is_free = claims.begin_deleting(set, &deleted);
                // The set is claimed for a new job, but that job may never arrive, so the next sweep checks the set
                // again.
                if !is_free && !*is_abandoned {
                    released.extend(ServiceName::new(set));
                }
                is_free
            });
            let remove = move || {
                let due = unused.iter().filter(|(set, is_abandoned)| **is_abandoned || !shared.sets.is_held(set));
                for error in due.filter_map(|(set, _)| shared.sets.remove(set).err()) {
                    log::warn!(target: crate::LOG, "cannot delete files that no job uses: {error}");
                }
                drop(deleting);
                Ok(())
            };
            transfers.spawn_blocking(remove, move |transfers, _| {
                transfers.files.claims.end_deleting();
                transfers.files.sweep_at = next;
            });
        });
    }

    /// Brings the cache within its limits, and drops the in-memory state of finished transfers.
    pub(crate) fn trim(&mut self) {
        self.files.trim_at = Time::FAR;
        self.files.is_trimming = true;
        self.prune_savers();
        self.files.stopped.remove_expired(self.now);
        self.files.worker_links.retain(|_, pool| pool.has_idle() || Arc::strong_count(pool) > 1);
        self.files.pools.values().for_each(|pool| pool.close_idle());
        let shared = Arc::clone(&self.files.shared);
        let is_master = self.host.view().config().role == mutirao_wire::Role::Master;
        let has_displaced = self.host.view().evictable().next().is_some();
        // A worker whose disk is full may share this disk. The inputs that it needs cannot be larger than this store,
        // so in that case aim for as much free space as the store's size.
        let divisor = if self.host.view().any_worker_disk_full(self.now) { 1 } else { HEADROOM_DIVISOR };
        let trim = move || {
            if is_master && let Err(error) = shared.find_lost() {
                log::warn!(target: crate::LOG, "cannot check whether job outputs are still stored: {error}");
            }
            let begun = Instant::now();
            shared.forget_older_than(TRIM_AFTER_RELEASE / 2);
            if has_displaced {
                // Errors are ignored: if the disk stays full, the transfers that need space report it.
                let _: io::Result<()> = shared.store.ensure_space(shared.store.bytes()? / divisor);
            }
            shared.store.trim(0).and_then(|()| shared.trim_spares()).map(|()| begun.elapsed())
        };
        self.spawn_blocking(trim, |transfers, took| {
            if let Err(error) = &took {
                log::warn!(target: crate::LOG, "cannot delete files from the cache: {error}");
            }
            // Wait at least 20 times as long as the trim took, so that trimming very many files takes only a small
            // share of the time.
            let now = transfers.now;
            transfers.files.trim_at =
                transfers.files.trim_at.min(now + TRIM_INTERVAL).max(now + took.unwrap_or(TRIM_INTERVAL / 20) * 20);
            transfers.files.is_trimming = false;
        });
    }
}

impl TransferState {
    /// Marks the store as in use, so that it is trimmed from now on.
    pub(crate) fn mark_used(&mut self, now: Time) {
        self.trim_soon(now + TRIM_INTERVAL);
    }

    fn trim_soon(&mut self, at: Time) {
        self.trim_at = self.trim_at.min(at);
    }
}
