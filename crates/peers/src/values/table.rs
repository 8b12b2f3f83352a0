//! The latest record of each key. Merging the same records in any order gives the same table, until tombstones are
//! dropped.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::gossip::Bits;
use mutirao_wire::shared::{Entry, Version};
use mutirao_wire::time::Time;
use ring::digest::{SHA256, digest};

/// Beyond this, the tombstones with the lowest versions are dropped. That needs no clock, so all nodes drop the same.
pub(super) const MAX_TOMBSTONES: usize = 100_000;

/// Stands for a key between masters.
pub(super) type KeyHash = [u8; 16];

pub(super) fn hash(text: &str) -> KeyHash {
    *digest(&SHA256, text.as_bytes()).as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Arc<str>,
    pub version: Version,
    /// `None` is a tombstone: the value was deleted or has expired.
    pub value: Option<Arc<[u8]>>,
    pub expires: Option<Time>,
}

impl Record {
    /// `entry` has a whole value, or none.
    pub(crate) fn of(entry: Entry, now: Time) -> Record {
        let expires = entry.ttl.filter(|_| entry.value.is_some()).map(|ttl| now + ttl);
        Record { key: entry.key.into(), version: entry.version, value: entry.value, expires }
    }

    /// The entry with the whole value.
    pub fn entry(&self, now: Time) -> Entry {
        let ttl = self.expires.map(|end| end.since(now).max(Duration::from_millis(1)));
        let key = self.key.to_string();
        let version = self.version.clone();
        Entry { key, version, size: self.size() as u64, ttl, value: self.value.clone(), next: None }
    }

    pub fn size(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.len())
    }

    pub(super) fn tombstone(&self) -> Record {
        Record { value: None, expires: None, ..self.clone() }
    }

    /// A tombstone beats the value of its own version. So what has expired on one node ends on all.
    fn rank(&self) -> (&Version, bool) {
        (&self.version, self.value.is_none())
    }
}

/// What comparisons need of a record, so that they do not have to look it up.
#[derive(Debug)]
pub(super) struct Summary {
    /// Its place in `changes`.
    number: u64,
    pub(super) clock: u64,
    /// A hash of its key and rank.
    pub(super) mark: u64,
}

#[derive(Debug, Default)]
pub struct Table {
    /// By the number of their change, in the order in which they came to this node.
    changes: SortedMap<u64, Arc<Record>>,
    pub(super) by_hash: SortedMap<KeyHash, Summary>,
    live: SortedMap<Arc<str>, Arc<Record>>,
    tombstones: SortedSet<(u64, KeyHash)>,
    expiries: SortedSet<(Time, u64)>,
    /// Dropped tombstones stay in `changes` for a while, because watchers may not have seen them yet.
    dropped: SortedSet<u64>,
    /// The latest change that watchers can no longer get.
    pub lost: u64,
    /// The number of the latest change.
    pub latest: u64,
    /// The size of all values.
    pub(super) bytes: usize,
    pub digest: Bits,
}

impl Table {
    /// Takes the record if it wins. Returns whether it did.
    pub(super) fn merge(&mut self, record: &Arc<Record>) -> bool {
        let key = hash(&record.key);
        let age = (record.version.clock, key);
        let is_tombstone = record.value.is_none();
        let loses = match self.find(&key) {
            Some(old) => record.rank() <= old.rank(),
            None => is_tombstone && self.tombstones.len() == MAX_TOMBSTONES && Some(&age) < self.tombstones.first(),
        };
        if loses {
            return false;
        }
        if let Some(number) = self.unlist(&key) {
            self.changes.remove(&number);
        }
        let mark = u128::from_be_bytes(hash(&format!("{}\n{}\n{is_tombstone}", record.key, record.version))) as u64;
        self.latest += 1;
        self.digest.0 ^= mark;
        self.bytes += record.size();
        self.changes.insert(self.latest, Arc::clone(record));
        self.by_hash.insert(key, Summary { number: self.latest, clock: record.version.clock, mark });
        self.expiries.extend(record.expires.map(|end| (end, self.latest)));
        if is_tombstone {
            self.tombstones.insert(age);
            self.limit_tombstones();
        } else {
            self.live.insert(Arc::clone(&record.key), Arc::clone(record));
        }
        true
    }

    /// Takes a key out of everything but `changes`, and returns its number there.
    fn unlist(&mut self, key: &KeyHash) -> Option<u64> {
        let Summary { number, mark, .. } = self.by_hash.remove(key)?;
        let old = &self.changes[&number];
        self.digest.0 ^= mark;
        self.bytes -= old.size();
        self.live.remove(&old.key);
        self.tombstones.remove(&(old.version.clock, *key));
        self.expiries.remove(&(old.expires.unwrap_or(Time::FAR), number));
        Some(number)
    }

    fn limit_tombstones(&mut self) {
        if let Some(&(_, oldest)) = self.tombstones.first().filter(|_| self.tombstones.len() > MAX_TOMBSTONES) {
            let number = self.unlist(&oldest);
            self.dropped.extend(number);
        }
        if self.dropped.len() > super::MAX_KEYS
            && let Some(number) = self.dropped.pop_first()
        {
            self.changes.remove(&number);
            self.lost = self.lost.max(number);
        }
    }

    /// The value or the tombstone.
    pub(super) fn find(&self, key: &KeyHash) -> Option<&Arc<Record>> {
        self.changes.get(&self.by_hash.get(key)?.number)
    }

    /// The records that have a value.
    pub fn live(&self) -> &SortedMap<Arc<str>, Arc<Record>> {
        &self.live
    }

    /// All values and tombstones.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.by_hash.values().map(|it| &self.changes[&it.number])
    }

    /// The changes after this one that no later one has replaced.
    pub fn after(&self, number: u64) -> impl Iterator<Item = (&u64, &Arc<Record>)> {
        self.changes.range((Bound::Excluded(number), Bound::Unbounded))
    }

    pub(super) fn next_expiry(&self) -> Option<(Time, &Arc<Record>)> {
        self.expiries.first().map(|(end, number)| (*end, &self.changes[number]))
    }
}
