//! Pending reads. Each waits for a round of heartbeats that proves that this leader still leads, and then until all
//! earlier commits are applied. There is one round at a time; reads that come meanwhile share the next one.

use std::collections::VecDeque;

/// See the documentation of the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reads {
    /// The number of the last round. Never reused, so that a late answer cannot confirm another round.
    round: u64,
    waiting: Vec<u64>,
    asked: Vec<u64>,
    /// Confirmed reads, with the index that must be applied first.
    proved: VecDeque<(u64, Vec<u64>)>,
}

impl Reads {
    pub(super) fn ask(&mut self, mark: u64) {
        self.waiting.push(mark);
    }

    /// Starts a round if reads wait and none is in progress. Returns its context.
    pub(super) fn begin(&mut self) -> Option<String> {
        if self.waiting.is_empty() || !self.asked.is_empty() {
            return None;
        }
        self.round += 1;
        self.asked = std::mem::take(&mut self.waiting);
        Some(self.round.to_string())
    }

    /// The round with this context is confirmed. Its reads are answered once `index` is applied.
    pub(super) fn proved(&mut self, context: &[u8], index: u64) {
        if context == self.round.to_string().as_bytes() && !self.asked.is_empty() {
            self.proved.push_back((index, std::mem::take(&mut self.asked)));
        }
    }

    /// Takes the reads that can be answered, with their index.
    pub(super) fn ready(&mut self, applied: u64) -> Vec<(u64, u64)> {
        let count = self.proved.iter().take_while(|(index, _)| *index <= applied).count();
        self.proved.drain(..count).flat_map(|(index, marks)| marks.into_iter().map(move |mark| (mark, index))).collect()
    }

    /// Takes all reads after the loss of the leadership, in the order in which they came.
    pub(super) fn lose(&mut self) -> Vec<u64> {
        let proved = self.proved.drain(..).flat_map(|(_, marks)| marks);
        proved.chain(self.asked.drain(..)).chain(self.waiting.drain(..)).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.asked.is_empty() && self.proved.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_during_a_round_waits_for_the_next() {
        let mut reads = Reads::default();
        reads.ask(1);
        assert_eq!(reads.begin().as_deref(), Some("1"));
        reads.ask(2);
        assert_eq!(reads.begin(), None);
        reads.proved(b"1", 7);
        assert_eq!(reads.ready(6), []);
        assert_eq!(reads.ready(7), [(1, 7)]);
        assert_eq!(reads.begin().as_deref(), Some("2"));
        reads.proved(b"1", 7);
        assert_eq!(reads.ready(9), [], "the answer to another round proves nothing");
        reads.ask(3);
        assert_eq!(reads.lose(), [2, 3]);
        assert!(reads.is_empty());
    }
}
