//! Deletes the files of a store that nothing needs, those first that were used longest ago.
//!
//! The cache may have the bytes of its limit, but never more than it leaves free on the disk. It also gives way at once
//! when something new does not fit.
//!
//! No lock is held while the trim finds out what is needed. Whatever is used meanwhile is not deleted.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use mutirao_sorted::Order;

use super::index::FileId;
use super::{FileName, Store};
use crate::listing::Survey;

/// What nobody has used for this long is deleted.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// The most objects and records in the cache, because each has an entry in memory.
const MAX_CACHED_ENTRIES: usize = 500_000;

/// A file that nothing needs.
struct Unneeded {
    used: u64,
    id: FileId,
    name: Arc<FileName>,
    bytes: u64,
    entries: usize,
    is_old: bool,
}

impl Store {
    /// The bytes that are free for files.
    pub fn room(&self) -> u64 {
        self.disk.room()
    }

    /// What the files of the store leave of the limit of the cache. `None` if they have more.
    pub fn left_of_limit(&self) -> io::Result<Option<u64>> {
        Ok(self.max_cache_bytes.load(Ordering::Relaxed).checked_sub(self.index()?.bytes))
    }

    /// Fails with `StorageFull` unless the disk can take this many bytes. The cache gives way if necessary, and then
    /// displaced results and other caches.
    pub fn make_room(&self, bytes: u64) -> io::Result<()> {
        let mut evicted = 0;
        while self.disk.room() < bytes {
            let stored = self.bytes()?;
            self.trim(bytes)?;
            if self.bytes()? < stored || self.disk.room() >= bytes {
                continue;
            }
            // Nothing is given up for a file that would not fit into an empty store either.
            if self.disk.room().saturating_add(stored) < bytes {
                break;
            }
            // Each round reads all listings, so the rounds grow.
            match self.evict_results(1 + evicted / 2)? {
                0 => break,
                count => evicted += count,
            }
        }
        if self.disk.room() < bytes {
            (self.reclaim)(bytes);
        }
        match self.disk.room() {
            room if room >= bytes => Ok(()),
            room => {
                let detail = format!("the disk has no room: {bytes} bytes are needed, and {room} are free for files");
                Err(io::Error::new(ErrorKind::StorageFull, detail))
            }
        }
    }

    /// The size of all its files in bytes.
    pub fn bytes(&self) -> io::Result<u64> {
        Ok(self.index()?.bytes)
    }

    /// Turns the files of at most this many displaced results into cache. Returns their number.
    fn evict_results(&self, most: usize) -> io::Result<usize> {
        let Some(evict) = &self.evict else { return Ok(0) };
        let jobs = evict(most)?;
        let mut index = self.index()?;
        // The other jobs of a sweep may keep the set alive, so the folders of each job are dropped one by one.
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
            record.fresh_until = Instant::now();
        }
        Ok(jobs.len())
    }

    /// Brings the cache within its limits, and makes room for `wanted` more bytes if it can.
    pub fn trim(&self, wanted: u64) -> io::Result<()> {
        let _one_at_a_time = self.trimming.lock().unwrap_or_else(PoisonError::into_inner);
        self.expire_checkpoints()?;
        let room = self.disk.room();
        let is_within = |bytes: u64, entries: usize, room: u64| {
            bytes <= self.max_cache_bytes.load(Ordering::Relaxed).min(room)
                && entries <= MAX_CACHED_ENTRIES
                && room >= wanted
        };
        let totals =
            |files: &[Unneeded]| (files.iter().map(|it| it.bytes).sum(), files.iter().map(|it| it.entries).sum());
        // Finding out what is needed reads all listings, so it is left out while everything would fit into the cache.
        let all = self.files_except(&HashSet::new(), &HashSet::new())?;
        let (bytes, entries) = totals(&all);
        if is_within(bytes, entries, room) && !all.iter().any(|file| file.is_old) {
            return Ok(());
        }
        let (begun, mut unneeded) = self.unneeded()?;
        let (mut bytes, mut entries) = totals(&unneeded);
        let mut room = room;
        unneeded.order_by_key(|file| (!file.is_old, file.used, file.id));
        for file in unneeded {
            if is_within(bytes, entries, room) && !file.is_old {
                break;
            }
            let mut index = self.index()?;
            if index.files.get(&file.id).is_some_and(|it| it.used < begun) {
                index.remove(file.id);
                // Without the lock, the same object could arrive again before its old file is deleted.
                self.disk.remove(&file.name)?;
                room = room.saturating_add(file.bytes);
            }
            bytes -= file.bytes;
            entries -= file.entries;
        }
        Ok(())
    }

    /// The objects that the folders of these sets stand for, as far as their listings can be read.
    pub fn objects_of(&self, sets: &HashSet<String>) -> io::Result<HashSet<crate::Object>> {
        let index = self.index()?;
        let records = index.records.iter().filter(|((set, _), _)| sets.contains(set));
        let roots = Vec::from_iter(records.flat_map(|(_, record)| record.roots.iter().copied()));
        drop(index);
        let mut survey = Survey::default();
        let mut reader = self.reader();
        for root in roots {
            survey.add(root, &mut |listing| Ok(reader.load(listing).ok()))?;
        }
        Ok(survey.seen)
    }

    /// Deletes the files of these sets at once, except those that something else needs.
    pub fn discard(&self, sets: &HashSet<String>) -> io::Result<()> {
        let _one_at_a_time = self.trimming.lock().unwrap_or_else(PoisonError::into_inner);
        let objects = self.objects_of(sets)?;
        if objects.is_empty() {
            return Ok(());
        }
        for (_, record) in self.index()?.records.iter_mut().filter(|((set, _), _)| sets.contains(set)) {
            record.fresh_until = Instant::now();
        }
        let (begun, unneeded) = self.unneeded()?;
        for Unneeded { id, name, .. } in unneeded {
            let mut index = self.index()?;
            let Some(contents) = index.files.get(&id).filter(|it| it.used < begun).map(|it| &it.contents) else {
                continue;
            };
            if contents.objects.iter().chain(&contents.known).any(|object| objects.contains(object)) {
                index.remove(id);
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Forgets the files that something else has deleted. Returns how many files are left, and a number that grows with
    /// each loss.
    pub fn take_stock(&self) -> io::Result<(usize, u64)> {
        let known = Vec::from_iter(self.index()?.files.iter().map(|(id, file)| (*id, Arc::clone(&file.name))));
        let found = HashSet::<FileName>::from_iter(self.disk.list()?.into_iter().map(|(name, ..)| name));
        let mut index = self.index()?;
        for (id, name) in known {
            if name.is_complete && !found.contains(&*name) && index.remove(id).is_some() {
                index.losses += 1;
            }
        }
        Ok((found.len(), index.losses))
    }

    /// The files that are only a cache now.
    pub fn cached_files(&self) -> io::Result<Vec<Arc<FileName>>> {
        Ok(self.unneeded()?.1.into_iter().map(|file| file.name).collect())
    }

    /// The value of the clock at which the search has begun, and the files that nothing needed then.
    fn unneeded(&self) -> io::Result<(u64, Vec<Unneeded>)> {
        let mut index = self.index()?;
        index.clock += 1;
        let begun = index.clock;
        let mut needed = HashSet::new();
        for pin in index.pins.iter().filter_map(std::sync::Weak::upgrade) {
            needed.extend(pin.lock().unwrap_or_else(PoisonError::into_inner).iter().copied());
        }
        let now = Instant::now();
        let records =
            index.records.iter().map(|((set, _), it)| (set.clone(), it.roots.clone(), it.file, it.fresh_until));
        let records = Vec::from_iter(records);
        drop(index);

        let mut live = HashSet::from_iter(records.iter().map(|(set, ..)| set.clone()));
        (self.needs)(&mut live)?;
        let mut with_records = HashSet::new();
        let mut survey = Survey::default();
        let mut reader = self.reader();
        for (_, roots, file, _) in
            records.iter().filter(|(set, .., fresh_until)| now < *fresh_until || live.contains(set))
        {
            with_records.insert(*file);
            for root in roots {
                survey.add(*root, &mut |listing| match reader.load(listing) {
                    Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(None),
                    loaded => loaded.map(Some),
                })?;
            }
        }
        needed.extend(survey.objects);
        Ok((begun, self.files_except(&needed, &with_records)?))
    }

    fn files_except(&self, objects: &HashSet<crate::Object>, files: &HashSet<FileId>) -> io::Result<Vec<Unneeded>> {
        let index = self.index()?;
        let mut found = Vec::new();
        for (id, file) in index.files.iter().filter(|(id, _)| !files.contains(id)) {
            let contents = &file.contents;
            if objects.is_empty() || !contents.objects.iter().chain(&contents.known).any(|it| objects.contains(it)) {
                found.push(Unneeded {
                    used: file.used,
                    id: *id,
                    name: Arc::clone(&file.name),
                    bytes: file.bytes,
                    entries: contents.objects.len() + contents.known.len() + contents.folders.len(),
                    is_old: file.used_at.elapsed().is_ok_and(|age| age > KEPT_FOR),
                });
            }
        }
        Ok(found)
    }
}
