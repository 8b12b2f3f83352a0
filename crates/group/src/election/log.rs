//! The in-memory Raft log: the latest snapshot and the entries after it. The engine tracks which part is durable.

use std::collections::VecDeque;
use std::sync::Arc;

use mutirao_wire::{LedgerEntry, SnapshotHead};
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::convert::{to_conf_state, to_raft_entry};

/// The number of entries kept in memory after a snapshot, so that a slightly lagging follower does not need the whole
/// snapshot.
pub(super) const RETAINED_ENTRIES: u64 = 512;

/// A replicated log. Its entries have no gaps, and the first one follows `base`.
#[derive(Clone, Debug)]
pub(super) struct RaftLog {
    /// Index and term of the entry that precedes the first one in `entries`.
    base: (u64, u64),
    entries: VecDeque<LedgerEntry>,
    /// The metadata of the latest snapshot. Its index is at least that of `base`, and is 0 if there is no snapshot.
    pub(super) head: SnapshotHead,
    pub(super) text: Arc<str>,
    /// The hard state that `raft` is initialised with.
    pub(super) initial_hard_state: HardState,
}

impl RaftLog {
    /// Creates a log from a snapshot and the entries after it.
    pub(super) fn new(
        head: SnapshotHead,
        text: &str,
        entries: Vec<LedgerEntry>,
        initial_hard_state: HardState,
    ) -> RaftLog {
        RaftLog { base: (head.index, head.term), entries: entries.into(), head, text: text.into(), initial_hard_state }
    }

    /// Index of the last entry, or `base` if there are no entries.
    pub(super) fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Term of the last entry.
    pub(super) fn last_term(&self) -> u64 {
        self.entries.back().map_or(self.base.1, |entry| entry.term)
    }

    /// The term at an index. `None` if it is not in memory.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// The entry at an index.
    pub(super) fn get(&self, index: u64) -> Option<&LedgerEntry> {
        let position = index.checked_sub(self.base.0 + 1)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    /// The last `count` entries, oldest first.
    pub(super) fn tail(&self, count: usize) -> Vec<LedgerEntry> {
        let skipped = self.entries.len().saturating_sub(count);
        self.entries.iter().skip(skipped).cloned().collect()
    }

    /// Appends entries. Existing entries from the first new index on are replaced.
    pub(super) fn append(&mut self, entries: Vec<LedgerEntry>) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.base.0 && first.index <= self.last() + 1, "new entries must follow the log");
        let kept = usize::try_from(first.index - self.base.0 - 1).expect("the index fits in memory");
        self.entries.truncate(kept);
        self.entries.extend(entries);
    }

    /// Replaces the whole log by a leader's snapshot.
    pub(super) fn install(&mut self, head: SnapshotHead, text: &str) {
        self.base = (head.index, head.term);
        self.entries.clear();
        self.text = text.into();
        self.head = head;
    }

    /// Records a snapshot of this member, and drops the entries that it covers, except for the last
    /// [`RETAINED_ENTRIES`].
    pub(super) fn compact(&mut self, head: SnapshotHead, text: &str) {
        let until = head.index.saturating_sub(RETAINED_ENTRIES);
        while self.base.0 < until {
            let Some(entry) = self.entries.pop_front() else { break };
            self.base = (entry.index, entry.term);
        }
        self.text = text.into();
        self.head = head;
    }

    /// Panics if the log is inconsistent.
    pub(super) fn check_invariants(&self) {
        assert!(self.head.index >= self.base.0 && self.head.index <= self.last(), "the snapshot lies within the log");
        assert_eq!(self.term_at(self.head.index), Some(self.head.term), "the snapshot has the term of its entry");
        let mut before = self.base;
        for entry in &self.entries {
            assert_eq!(entry.index, before.0 + 1, "entries have no gaps");
            assert!(entry.term >= before.1, "terms never decrease");
            before = (entry.index, entry.term);
        }
    }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.initial_hard_state.clone(), to_conf_state(&self.head.members)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let position = |index: u64| usize::try_from(index - self.base.0 - 1).expect("the index fits in memory");
        let mut entries: Vec<Entry> = self.entries.range(position(low)..position(high)).map(to_raft_entry).collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let error = if index < self.base.0 { StorageError::Compacted } else { StorageError::Unavailable };
        self.term_at(index).ok_or_else(|| error.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only the snapshot's metadata. Its text is sent separately, in chunks.
    fn snapshot(&self, request_index: u64, _: u64) -> raft::Result<Snapshot> {
        if self.head.index == 0 || self.head.index < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(super::convert::to_raft_snapshot(&self.head))
    }
}
