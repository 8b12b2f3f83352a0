//! Output of attempts that the readers have not received yet. It is sent again after a link was cut.
//!
//! Its size is bounded, because the executor lets a run print at most 256 KiB more than was received.

use std::collections::VecDeque;

use mutirao_sorted::SortedMap;
use mutirao_wire::{Attempt, JobOutput, OutputTaken};

/// The output by attempt, in the order in which it was printed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Unread(SortedMap<Attempt, VecDeque<JobOutput>>);

impl Unread {
    /// Keeps this output. Does nothing if the master never confirms output.
    pub fn keep(&mut self, output: &JobOutput) {
        if output.at.is_some() {
            let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
            self.0.entry(attempt).or_default().push_back(output.clone());
        }
    }

    /// Drops output that was received.
    pub fn taken(&mut self, taken: &OutputTaken) {
        let Some(pieces) = self.0.get_mut(&taken.attempt) else { return };
        while pieces.front().is_some_and(|piece| piece.end().is_some_and(|end| end <= taken.through)) {
            pieces.pop_front();
        }
        if pieces.is_empty() {
            self.0.remove(&taken.attempt);
        }
    }

    /// Drops the output of this attempt.
    pub fn forget(&mut self, attempt: &Attempt) {
        self.0.remove(attempt);
    }

    pub fn all(&self) -> Vec<JobOutput> {
        self.0.values().flatten().cloned().collect()
    }

    /// The attempts with output.
    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{JobId, Stream};

    use super::*;

    #[test]
    fn what_was_taken_is_forgotten_and_the_rest_is_said_again_in_order() {
        let attempt = Attempt { job_id: JobId::new("a-1-1").unwrap(), attempt: 1 };
        let piece = |at| JobOutput {
            job_id: attempt.job_id.clone(),
            attempt: 1,
            at,
            stream: Stream::Out,
            data: vec![b'x'; 10],
            altered: false,
        };
        let taken = |through| OutputTaken { attempt: attempt.clone(), through };
        let mut unread = Unread::default();
        unread.keep(&piece(None));
        assert_eq!(unread, Unread::default(), "the master does not confirm output");
        for at in [0, 10, 20] {
            unread.keep(&piece(Some(at)));
        }
        unread.taken(&taken(19));
        assert_eq!(unread.all(), [piece(Some(10)), piece(Some(20))]);
        unread.taken(&taken(30));
        assert_eq!(unread, Unread::default());
        unread.keep(&piece(Some(30)));
        unread.forget(&attempt);
        assert_eq!(unread, Unread::default());
    }
}
