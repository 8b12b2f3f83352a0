//! The table of shared values, which holds the latest record of each key. Merging the same records in any order gives
//! the same table, until tombstones are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use mutirao_state_machine::value_record::ValueRecord;
use mutirao_wire::gossip::Bits;
use mutirao_wire::time::Time;
use ring::digest::{SHA256, digest};

/// Maximum number of tombstones. Beyond that, those with the lowest versions are dropped, so all nodes drop the same
/// ones without relying on a clock.
pub(super) const MAX_TOMBSTONES: usize = 100_000;

/// Identifies a key in messages between masters.
pub(super) type KeyHash = [u8; 16];

pub(super) fn hash(text: &str) -> KeyHash {
    *digest(&SHA256, text.as_bytes()).as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

/// The parts of a record that are needed to compare tables between masters, cached to avoid looking up the record.
#[derive(Debug)]
pub(super) struct RecordSummary {
    /// The record's key in `changes`.
    number: u64,
    pub(super) clock: u64,
    /// A hash of the record's key, its version, and whether it is a tombstone.
    pub(super) fingerprint: u64,
}

#[derive(Debug, Default)]
pub struct ValueTable {
    /// The records by change number, in the order in which they reached this node.
    changes: BTreeMap<u64, Arc<ValueRecord>>,
    pub(super) by_hash: BTreeMap<KeyHash, RecordSummary>,
    live: BTreeMap<Arc<str>, Arc<ValueRecord>>,
    tombstones: BTreeSet<(u64, KeyHash)>,
    expiries: BTreeSet<(Time, u64)>,
    /// The change numbers of tombstones that were dropped from the table. They stay in `changes` for a while, because
    /// clients that watch for changes may not have seen them yet.
    dropped: BTreeSet<u64>,
    /// The number of the latest change that is no longer available to watchers.
    pub lost: u64,
    /// The number of the latest change.
    pub latest: u64,
    /// The size of all values.
    pub(super) bytes: usize,
    pub digest: Bits,
}

impl ValueTable {
    /// Inserts the record if it supersedes the existing one. Returns whether it did.
    pub(super) fn merge(&mut self, record: &Arc<ValueRecord>) -> bool {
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
        if let Some(number) = self.unindex(&key) {
            self.changes.remove(&number);
        }
        let fingerprint =
            u128::from_be_bytes(hash(&format!("{}\n{}\n{is_tombstone}", record.key, record.version))) as u64;
        self.latest += 1;
        self.digest.0 ^= fingerprint;
        self.bytes += record.size();
        self.changes.insert(self.latest, Arc::clone(record));
        self.by_hash.insert(key, RecordSummary { number: self.latest, clock: record.version.clock, fingerprint });
        self.expiries.extend(record.expires.map(|end| (end, self.latest)));
        if is_tombstone {
            self.tombstones.insert(age);
            self.limit_tombstones();
        } else {
            self.live.insert(Arc::clone(&record.key), Arc::clone(record));
        }
        true
    }

    /// Removes a key from all indexes except `changes`, and returns its change number.
    fn unindex(&mut self, key: &KeyHash) -> Option<u64> {
        let RecordSummary { number, fingerprint, .. } = self.by_hash.remove(key)?;
        let old = &self.changes[&number];
        self.digest.0 ^= fingerprint;
        self.bytes -= old.size();
        self.live.remove(&old.key);
        self.tombstones.remove(&(old.version.clock, *key));
        self.expiries.remove(&(old.expires.unwrap_or(Time::FAR), number));
        Some(number)
    }

    fn limit_tombstones(&mut self) {
        if let Some(&(_, oldest)) = self.tombstones.first().filter(|_| self.tombstones.len() > MAX_TOMBSTONES) {
            let number = self.unindex(&oldest);
            self.dropped.extend(number);
        }
        if self.dropped.len() > super::MAX_KEYS
            && let Some(number) = self.dropped.pop_first()
        {
            self.changes.remove(&number);
            self.lost = self.lost.max(number);
        }
    }

    /// Looks up a key's record, which may be a tombstone.
    pub(super) fn find(&self, key: &KeyHash) -> Option<&Arc<ValueRecord>> {
        self.changes.get(&self.by_hash.get(key)?.number)
    }

    /// The records that have a value.
    pub fn live(&self) -> &BTreeMap<Arc<str>, Arc<ValueRecord>> {
        &self.live
    }

    /// All values and tombstones.
    pub fn all(&self) -> impl Iterator<Item = &Arc<ValueRecord>> {
        self.by_hash.values().map(|it| &self.changes[&it.number])
    }

    /// The changes after `number` that have not been superseded.
    pub fn after(&self, number: u64) -> impl Iterator<Item = (&u64, &Arc<ValueRecord>)> {
        self.changes.range((Bound::Excluded(number), Bound::Unbounded))
    }

    pub(super) fn next_expiry(&self) -> Option<(Time, &Arc<ValueRecord>)> {
        self.expiries.first().map(|(end, number)| (*end, &self.changes[number]))
    }
}
