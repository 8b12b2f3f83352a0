//! A shared value, as a master keeps and stores it.

use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::shared::{Entry, Version};
use mutirao_wire::time::Time;

/// Records that are persisted atomically.
pub type ValueBatch = Vec<Arc<ValueRecord>>;

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ValueRecord {
    pub key: Arc<str>,
    pub version: Version,
    /// `None` is a tombstone: the value was deleted or has expired.
    pub value: Option<Arc<[u8]>>,
    pub expires: Option<Time>,
}

impl ValueRecord {
    /// Converts an entry, which must have a complete value or none.
    pub fn from_entry(entry: Entry, now: Time) -> ValueRecord {
        let expires = entry.ttl.filter(|_| entry.value.is_some()).map(|ttl| now + ttl);
        ValueRecord { key: entry.key.into(), version: entry.version, value: entry.value, expires }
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

    pub fn tombstone(&self) -> ValueRecord {
        ValueRecord { value: None, expires: None, ..self.clone() }
    }

    /// The precedence of a record. A tombstone beats the value of the same version, so a value that expires on one node
    /// expires on all.
    pub fn rank(&self) -> (&Version, bool) {
        (&self.version, self.value.is_none())
    }
}
