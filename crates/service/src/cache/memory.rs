//! A size-limited in-memory cache with LRU eviction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mutirao_wire::Json;

use super::{CacheFilter, CacheKey};

/// The maximum total size of all entries, in bytes.
const MAX_BYTES: usize = 16 << 20;

/// Estimated size of an entry without its result, in bytes.
const OVERHEAD: usize = 512;

#[derive(Debug, Default)]
pub(super) struct MemoryCache {
    entries: BTreeMap<Arc<CacheKey>, MemoryCacheEntry>,
    /// The keys by [`MemoryCacheEntry::last_used`].
    lru: BTreeMap<u64, Arc<CacheKey>>,
    lookups: u64,
    bytes: usize,
}

#[derive(Debug)]
struct MemoryCacheEntry {
    /// The sequence numbers of the entry's first lookup (`id`) and of its latest one.
    id: u64,
    last_used: u64,
    /// The result and its expiry. `None` until a call has succeeded.
    result: Option<(Json, Instant)>,
}

impl MemoryCacheEntry {
    fn bytes(&self) -> usize {
        OVERHEAD + self.result.as_ref().map_or(0, |(result, _)| result.as_str().len())
    }

    fn valid_at(&self, time: Instant) -> Option<&Json> {
        self.result.as_ref().filter(|(_, expires)| time < *expires).map(|(result, _)| result)
    }
}

impl MemoryCache {
    /// Returns the cached result or, on a miss, the id of the entry in which to store it.
    pub(super) fn get(&mut self, key: &CacheKey, now: Instant) -> Result<Json, u64> {
        self.lookups += 1;
        let last_used = self.lookups;
        if let Some(entry) = self.entries.get_mut(key) {
            let key = self.lru.remove(&entry.last_used).expect("each entry is in `by_use`");
            entry.last_used = last_used;
            self.lru.insert(last_used, key);
            return entry.valid_at(now).cloned().ok_or(entry.id);
        }
        let key = Arc::new(key.clone());
        self.lru.insert(last_used, Arc::clone(&key));
        self.entries.insert(key, MemoryCacheEntry { id: last_used, last_used, result: None });
        self.bytes += OVERHEAD;
        self.evict();
        Err(last_used)
    }

    /// Stores a result in the entry `id`, which `get` returned on a miss. Returns false if that entry has been removed
    /// since, or already holds a result that expires later.
    pub(super) fn put(&mut self, key: &CacheKey, id: u64, result: &Json, expires: Instant) -> bool {
        let entry = self.entries.get_mut(key).filter(|entry| entry.id == id && entry.valid_at(expires).is_none());
        let Some(entry) = entry else { return false };
        self.bytes -= entry.bytes();
        entry.result = Some((result.clone(), expires));
        self.bytes += entry.bytes();
        self.evict();
        true
    }

    /// Removes entries. Returns how many of them had a valid result.
    pub(super) fn remove(&mut self, filter: &CacheFilter, now: Instant) -> usize {
        let mut results = 0;
        self.entries.retain(|key, entry| {
            let matches = filter.matches(key);
            if matches {
                self.lru.remove(&entry.last_used);
                self.bytes -= entry.bytes();
                results += usize::from(entry.valid_at(now).is_some());
            }
            !matches
        });
        results
    }

    fn evict(&mut self) {
        while self.bytes > MAX_BYTES
            && let Some((_, key)) = self.lru.pop_first()
        {
            self.bytes -= self.entries.remove(&key).map_or(0, |entry| entry.bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn entries_expire_and_the_least_recently_used_are_evicted() {
        let key = |n: u32| CacheKey { path: ["s".into(), "m".into(), n.to_string()], version: String::new() };
        let mut memory = MemoryCache::default();
        let result = Json::string(&"x".repeat(60_000));
        let now = Instant::now();
        let expires = now + Duration::from_secs(1);
        for n in 0..1000 {
            let id = memory.get(&key(n), now).unwrap_err();
            assert!(memory.put(&key(n), id, &result, expires));
            assert!(!memory.put(&key(n), id, &Json::null(), now), "an older call ended later");
            assert!(memory.get(&key(0), now).is_ok());
        }
        assert!(memory.get(&key(1), now).is_err() && memory.get(&key(0), expires).is_err());
        assert_eq!(memory.remove(&CacheFilter::default(), now), MAX_BYTES / (60_002 + OVERHEAD));
        assert_eq!((memory.bytes, memory.lru.len()), (0, 0));
    }
}
