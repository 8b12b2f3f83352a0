//! Buffers the output of attempts until its readers acknowledge it, so that it can be resent after a reconnect.
//!
//! The buffer is bounded, because the executor lets a run print at most 256 KiB beyond the acknowledged output.

use std::collections::{BTreeMap, VecDeque};

use mutirao_wire::{Attempt, JobOutput, OutputTaken};

/// The unacknowledged output chunks of each attempt, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct UnackedOutput(BTreeMap<Attempt, VecDeque<JobOutput>>);

impl UnackedOutput {
    /// Buffers a chunk of output. Does nothing if the master does not acknowledge output.
    pub fn push(&mut self, output: &JobOutput) {
        if output.at.is_some() {
            let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
            self.0.entry(attempt).or_default().push_back(output.clone());
        }
    }

    /// Drops the chunks that the acknowledgement covers.
    pub fn acknowledge(&mut self, ack: &OutputTaken) {
        let Some(chunks) = self.0.get_mut(&ack.attempt) else { return };
        while chunks.front().is_some_and(|chunk| chunk.end().is_some_and(|end| end <= ack.through)) {
            chunks.pop_front();
        }
        if chunks.is_empty() {
            self.0.remove(&ack.attempt);
        }
    }

    /// Drops the output of this attempt.
    pub fn forget(&mut self, attempt: &Attempt) {
        self.0.remove(attempt);
    }

    pub fn all(&self) -> Vec<JobOutput> {
        self.0.values().flatten().cloned().collect()
    }

    /// The attempts that have buffered output.
    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{JobId, Stream};

    use super::*;

    #[test]
    fn acknowledged_output_is_dropped_and_the_rest_is_resent_in_order() {
        let attempt = Attempt { job_id: JobId::new("a-1-1").unwrap(), attempt: 1 };
        let chunk = |at| JobOutput {
            job_id: attempt.job_id.clone(),
            attempt: 1,
            at,
            stream: Stream::Out,
            data: vec![b'x'; 10],
            altered: false,
        };
        let ack = |through| OutputTaken { attempt: attempt.clone(), through };
        let mut unread = UnackedOutput::default();
        unread.push(&chunk(None));
        assert_eq!(unread, UnackedOutput::default(), "the master does not confirm output");
        for at in [0, 10, 20] {
            unread.push(&chunk(Some(at)));
        }
        unread.acknowledge(&ack(19));
        assert_eq!(unread.all(), [chunk(Some(10)), chunk(Some(20))]);
        unread.acknowledge(&ack(30));
        assert_eq!(unread, UnackedOutput::default());
        unread.push(&chunk(Some(30)));
        unread.forget(&attempt);
        assert_eq!(unread, UnackedOutput::default());
    }
}
