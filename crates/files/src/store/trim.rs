//! Evicts unreferenced files from a store, least recently used first.
//!
//! The cache may grow to its size limit, but never larger than the disk's remaining free space. It also shrinks
//! immediately when a new file does not fit.
//!
//! No lock is held while a trim determines which files are needed. Files that are used meanwhile are not deleted.
//!
//! A file set is *live* while its files are still needed. A *displaced* result is one that an update has removed from
//! its batch, and that is kept only while there is disk space.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use super::index::FileId;
use super::{ObjectStore, StoreFileName};
use crate::listing::ReachableObjects;

/// A file that was not used for this long is deleted.
const CACHE_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The maximum number of cached objects and records. Each takes up memory in the index.
const MAX_CACHED_ENTRIES: usize = 500_000;

/// A store file that no live set or pin refers to.
struct EvictableFile {
    used: u64,
    id: FileId,
    name: Arc<StoreFileName>,
    bytes: u64,
    entries: usize,
    is_expired: bool,
}

impl ObjectStore {
    /// The disk space available for files, in bytes.
    pub fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    /// The cache limit minus the size of the store's files. `None` if they exceed the limit.
    pub fn cache_headroom(&self) -> io::Result<Option<u64>> {
        Ok(self.max_cache_bytes.load(Ordering::Relaxed).checked_sub(self.index()?.bytes))
    }

    /// Fails with `StorageFull` unless the disk can take this many bytes. To make room, evicts cached files first, then
    /// job results that an update has removed from their batch, then files of other caches on the disk.
    pub fn ensure_space(&self, bytes: u64) -> io::Result<()> {
        let mut evicted = 0;
        while self.disk.free_bytes() < bytes {
            let stored = self.bytes()?;
            self.trim(bytes)?;
            if self.bytes()? < stored || self.disk.free_bytes() >= bytes {
                continue;
            }
            // Do not evict results for a file that would not fit into an empty store either.
            if self.disk.free_bytes().saturating_add(stored) < bytes {
                break;
            }
            // Each round is expensive because it reads all listings, so evict more results in each round than in the
            // last.
            match self.evict_results(1 + evicted / 2)? {
                0 => break,
                count => evicted += count,
            }
        }
        if self.disk.free_bytes() < bytes {
            (self.reclaim)(bytes);
        }
        match self.disk.free_bytes() {
            free if free >= bytes => Ok(()),
            free => {
                let detail = format!("the disk has no room: {bytes} bytes are needed, and {free} are free for files");
                Err(io::Error::new(ErrorKind::StorageFull, detail))
            }
        }
    }

    /// The total size of the store's files in bytes.
    pub fn bytes(&self) -> io::Result<u64> {
        Ok(self.index()?.bytes)
    }

    /// Like [`ObjectStore::bytes`], but `None` instead of waiting for the index.
    pub fn bytes_if_known(&self) -> Option<u64> {
        Some(self.index.try_lock().ok()?.as_ref()?.bytes)
    }

    /// Makes the files of at most `limit` displaced results (those that an update has removed from their batch)
    /// evictable. Returns how many results were affected.
    fn evict_results(&self, limit: usize) -> io::Result<usize> {
        let Some(evict) = &self.evict else { return Ok(0) };
        let jobs = evict(limit)?;
        let mut index = self.index()?;
        // Other jobs of the same sweep may still need the file set, so drop only the folders of the evicted jobs.
        for (set, job) in &jobs {
            let prefix = format!("{job}_");
            let following = index.records.range((set.to_string(), prefix.clone())..).map(|(key, _)| key.clone());
            let own = following.take_while(|(other, folder)| other == set.as_str() && folder.starts_with(&prefix));
            for key in Vec::from_iter(own) {
                index.records.remove(&key);
            }
        }
        let sets = HashSet::<&str>::from_iter(jobs.iter().map(|(set, _)| set.as_str()));
        for (_, record) in index.records.iter_mut().filter(|((set, _), _)| sets.contains(set.as_str())) {
            record.grace_until = Instant::now();
        }
        Ok(jobs.len())
    }

    /// Evicts files until the cache is within its limits and, if possible, `wanted` bytes are free.
    pub fn trim(&self, wanted: u64) -> io::Result<()> {
        let _one_at_a_time = self.trimming.lock().unwrap_or_else(PoisonError::into_inner);
        self.expire_checkpoints()?;
        let free = self.disk.free_bytes();
        let is_within = |bytes: u64, entries: usize, free: u64| {
            bytes <= self.max_cache_bytes.load(Ordering::Relaxed).min(free)
                && entries <= MAX_CACHED_ENTRIES
                && free >= wanted
        };
        let totals =
            |files: &[EvictableFile]| (files.iter().map(|it| it.bytes).sum(), files.iter().map(|it| it.entries).sum());
        // Determining the needed files reads all listings, so skip it while everything would fit into the cache.
        let all = self.files_except(&HashSet::new(), &HashSet::new())?;
        let (bytes, entries) = totals(&all);
        if is_within(bytes, entries, free) && !all.iter().any(|file| file.is_expired) {
            return Ok(());
        }
        let (scan_start, mut unneeded) = self.find_evictable()?;
        let (mut bytes, mut entries) = totals(&unneeded);
        let mut free = free;
        unneeded.sort_by_key(|file| (!file.is_expired, file.used, file.id));
        for file in unneeded {
            if is_within(bytes, entries, free) && !file.is_expired {
                break;
            }
            let mut index = self.index()?;
            if index.files.get(&file.id).is_some_and(|it| it.used < scan_start) {
                index.remove(file.id);
                // Delete while holding the lock. Otherwise the same object could be stored again before its old file is
                // deleted.
                self.disk.remove(&file.name)?;
                free = free.saturating_add(file.bytes);
            }
            bytes -= file.bytes;
            entries -= file.entries;
        }
        Ok(())
    }

    /// The objects reachable from the folders of these sets, as far as their listings can be read.
    pub fn objects_of(&self, sets: &HashSet<String>) -> io::Result<HashSet<crate::Object>> {
        let index = self.index()?;
        let records = index.records.iter().filter(|((set, _), _)| sets.contains(set));
        let roots = Vec::from_iter(records.flat_map(|(_, record)| record.roots.iter().copied()));
        drop(index);
        let mut reachable = ReachableObjects::default();
        let mut reader = self.reader();
        for root in roots {
            reachable.add(root, &mut |listing| Ok(reader.load(listing).ok()))?;
        }
        Ok(reachable.seen)
    }

    /// Immediately deletes the files of these sets, except those that are still referenced elsewhere.
    pub fn discard(&self, sets: &HashSet<String>) -> io::Result<()> {
        let _one_at_a_time = self.trimming.lock().unwrap_or_else(PoisonError::into_inner);
        let objects = self.objects_of(sets)?;
        if objects.is_empty() {
            return Ok(());
        }
        for (_, record) in self.index()?.records.iter_mut().filter(|((set, _), _)| sets.contains(set)) {
            record.grace_until = Instant::now();
        }
        let (scan_start, unneeded) = self.find_evictable()?;
        for EvictableFile { id, name, .. } in unneeded {
            let mut index = self.index()?;
            let Some(contents) = index.files.get(&id).filter(|it| it.used < scan_start).map(|it| &it.contents) else {
                continue;
            };
            if contents.objects.iter().chain(&contents.known).any(|object| objects.contains(object)) {
                index.remove(id);
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Removes externally deleted files from the index. Returns the number of remaining files, and how many times so
    /// far an object or file has been found damaged or missing.
    pub fn reconcile_with_disk(&self) -> io::Result<(usize, u64)> {
        let known = Vec::from_iter(self.index()?.files.iter().map(|(id, file)| (*id, Arc::clone(&file.name))));
        let found = HashSet::<StoreFileName>::from_iter(self.disk.list()?.into_iter().map(|(name, ..)| name));
        let mut index = self.index()?;
        for (id, name) in known {
            if name.is_complete && !found.contains(&*name) && index.remove(id).is_some() {
                index.losses += 1;
            }
        }
        Ok((found.len(), index.losses))
    }

    /// The files that nothing needs and that are only cached.
    pub fn cached_files(&self) -> io::Result<Vec<Arc<StoreFileName>>> {
        Ok(self.find_evictable()?.1.into_iter().map(|file| file.name).collect())
    }

    /// Returns the logical time at which the search started, and the files that were unreferenced at that time.
    fn find_evictable(&self) -> io::Result<(u64, Vec<EvictableFile>)> {
        let mut index = self.index()?;
        index.clock += 1;
        let scan_start = index.clock;
        let mut needed = HashSet::new();
        for pin in index.pins.iter().filter_map(std::sync::Weak::upgrade) {
            needed.extend(pin.lock().unwrap_or_else(PoisonError::into_inner).iter().copied());
        }
        let now = Instant::now();
        let records =
            index.records.iter().map(|((set, _), it)| (set.clone(), it.roots.clone(), it.file, it.grace_until));
        let records = Vec::from_iter(records);
        drop(index);

        let mut live = HashSet::from_iter(records.iter().map(|(set, ..)| set.clone()));
        (self.retain_live_sets)(&mut live)?;
        let mut with_records = HashSet::new();
        let mut reachable = ReachableObjects::default();
        let mut reader = self.reader();
        for (_, roots, file, _) in
            records.iter().filter(|(set, .., fresh_until)| now < *fresh_until || live.contains(set))
        {
            with_records.insert(*file);
            for root in roots {
                reachable.add(*root, &mut |listing| match reader.load(listing) {
                    Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(None),
                    loaded => loaded.map(Some),
                })?;
            }
        }
        needed.extend(reachable.objects);
        Ok((scan_start, self.files_except(&needed, &with_records)?))
    }

    fn files_except(
        &self,
        objects: &HashSet<crate::Object>,
        files: &HashSet<FileId>,
    ) -> io::Result<Vec<EvictableFile>> {
        let index = self.index()?;
        let mut found = Vec::new();
        for (id, file) in index.files.iter().filter(|(id, _)| !files.contains(id)) {
            let contents = &file.contents;
            if objects.is_empty() || !contents.objects.iter().chain(&contents.known).any(|it| objects.contains(it)) {
                found.push(EvictableFile {
                    used: file.used,
                    id: *id,
                    name: Arc::clone(&file.name),
                    bytes: file.bytes,
                    entries: contents.objects.len() + contents.known.len() + contents.folders.len(),
                    is_expired: file.used_at.elapsed().is_ok_and(|age| age > CACHE_TTL),
                });
            }
        }
        Ok(found)
    }
}
