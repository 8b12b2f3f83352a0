//! The cache in memory. It has a limited size and evicts the least recently used entry.

use std::sync::Arc;
use std::time::Instant;

use mutirao_sorted::SortedMap;
use mutirao_wire::Json;

use super::{Filter, Key};

/// Limit for all entries together, in bytes.
const MAX_BYTES: usize = 16 << 20;

/// Estimated size of an entry without its result, in bytes.
const OVERHEAD: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Memory {
    entries: SortedMap<Arc<Key>, Entry>,
    /// The keys by [`Entry::used`].
    by_use: SortedMap<u64, Arc<Key>>,
    lookups: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// The numbers of the first and the latest lookup.
    id: u64,
    used: u64,
    /// The result and its expiry. `None` until a call has succeeded.
    result: Option<(Json, Instant)>,
}

impl Entry {
    fn bytes(&self) -> usize {
        OVERHEAD + self.result.as_ref().map_or(0, |(result, _)| result.as_str().len())
    }

    fn valid_at(&self, time: Instant) -> Option<&Json> {
        self.result.as_ref().filter(|(_, expires)| time < *expires).map(|(result, _)| result)
    }
}

impl Memory {
    /// The result for a key, or else the id of the entry in which to put it.
    pub(super) fn get(&mut self, key: &Key, now: Instant) -> Result<Json, u64> {
        self.lookups += 1;
        let used = self.lookups;
        if let Some(entry) = self.entries.get_mut(key) {
            let key = self.by_use.remove(&entry.used).expect("each entry is in `by_use`");
            entry.used = used;
            self.by_use.insert(used, key);
            return entry.valid_at(now).cloned().ok_or(entry.id);
        }
        let key = Arc::new(key.clone());
        self.by_use.insert(used, Arc::clone(&key));
        self.entries.insert(key, Entry { id: used, used, result: None });
        self.bytes += OVERHEAD;
        self.evict();
        Err(used)
    }

    /// Stores a result. Returns false if the entry with this id is gone, or has the result of a later call.
    pub(super) fn put(&mut self, key: &Key, id: u64, result: &Json, expires: Instant) -> bool {
        let entry = self.entries.get_mut(key).filter(|entry| entry.id == id && entry.valid_at(expires).is_none());
        let Some(entry) = entry else { return false };
        self.bytes -= entry.bytes();
        entry.result = Some((result.clone(), expires));
        self.bytes += entry.bytes();
        self.evict();
        true
    }

    /// Removes entries. Returns how many of them had a valid result.
    pub(super) fn remove(&mut self, filter: &Filter, now: Instant) -> usize {
        let mut results = 0;
        self.entries.retain(|key, entry| {
            let matches = filter.matches(key);
            if matches {
                self.by_use.remove(&entry.used);
                self.bytes -= entry.bytes();
                results += usize::from(entry.valid_at(now).is_some());
            }
            !matches
        });
        results
    }

    fn evict(&mut self) {
        while self.bytes > MAX_BYTES
            && let Some((_, key)) = self.by_use.pop_first()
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
        let key = |n: u32| Key { path: ["s".into(), "m".into(), n.to_string()], version: String::new() };
        let mut memory = Memory::default();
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
        assert_eq!(memory.remove(&Filter::default(), now), MAX_BYTES / (60_002 + OVERHEAD));
        assert_eq!((memory.bytes, memory.by_use.len()), (0, 0));
    }
}
