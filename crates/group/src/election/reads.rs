//! Holds back reads of the ledger so that they never return stale data. Each waits for a round of heartbeats that
//! proves that this leader still leads, and then until all earlier commits are applied. There is one round at a time;
//! reads that come meanwhile share the next one.

use std::collections::VecDeque;

/// Linearisable reads that are waiting for the leadership to be confirmed, or for their index to be applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PendingReads {
    /// The number of the last heartbeat round sent to confirm the leadership. Never reused, so that a late answer
    /// cannot confirm another round.
    round: u64,
    waiting: Vec<u64>,
    in_round: Vec<u64>,
    /// Confirmed reads, with the index that must be applied first.
    confirmed: VecDeque<(u64, Vec<u64>)>,
}

impl PendingReads {
    pub(super) fn add(&mut self, read_id: u64) {
        self.waiting.push(read_id);
    }

    /// Starts a confirmation round if reads are waiting and no round is in progress. Returns the round's context.
    pub(super) fn begin(&mut self) -> Option<String> {
        if self.waiting.is_empty() || !self.in_round.is_empty() {
            return None;
        }
        self.round += 1;
        self.in_round = std::mem::take(&mut self.waiting);
        Some(self.round.to_string())
    }

    /// Marks the round with this context as confirmed. Its reads are answered once `index` is applied.
    pub(super) fn confirm(&mut self, context: &[u8], index: u64) {
        if context == self.round.to_string().as_bytes() && !self.in_round.is_empty() {
            self.confirmed.push_back((index, std::mem::take(&mut self.in_round)));
        }
    }

    /// Takes the reads that can be answered, with their index.
    pub(super) fn ready(&mut self, applied: u64) -> Vec<(u64, u64)> {
        let count = self.confirmed.iter().take_while(|(index, _)| *index <= applied).count();
        self.confirmed
            .drain(..count)
            .flat_map(|(index, read_ids)| read_ids.into_iter().map(move |read_id| (read_id, index)))
            .collect()
    }

    /// Takes all reads after the loss of the leadership, in the order in which they came.
    pub(super) fn take_all(&mut self) -> Vec<u64> {
        let proved = self.confirmed.drain(..).flat_map(|(_, read_ids)| read_ids);
        proved.chain(self.in_round.drain(..)).chain(self.waiting.drain(..)).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_round.is_empty() && self.confirmed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_during_a_round_waits_for_the_next() {
        let mut reads = PendingReads::default();
        reads.add(1);
        assert_eq!(reads.begin().as_deref(), Some("1"));
        reads.add(2);
        assert_eq!(reads.begin(), None);
        reads.confirm(b"1", 7);
        assert_eq!(reads.ready(6), []);
        assert_eq!(reads.ready(7), [(1, 7)]);
        assert_eq!(reads.begin().as_deref(), Some("2"));
        reads.confirm(b"1", 7);
        assert_eq!(reads.ready(9), [], "the answer to another round proves nothing");
        reads.add(3);
        assert_eq!(reads.take_all(), [2, 3]);
        assert!(reads.is_empty());
    }
}
