//! Queues what runs print and passes it to the core at the pace of the connections.
//!
//! A printing thread is never blocked here, because it may hold something that the event loop needs next. Instead,
//! output waits in this queue. Its length is bounded by how far a run may be ahead of its readers (see
//! `service::running`) and by the number of runs. The end of a run waits behind its output. Everything else overtakes
//! the queue.

use std::collections::VecDeque;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Input, RunId};

use crate::limits::PRINTED_PIECES;

/// Printed output that the core has not received yet.
#[derive(Debug, Default)]
pub(crate) struct RunOutput {
    waiting: VecDeque<Input>,
    /// The number of queued inputs of each run.
    runs: SortedMap<RunId, usize>,
    /// How many pieces may still be passed on in this turn.
    room: usize,
}

impl RunOutput {
    /// Begins a turn. If `congested`, no output is passed on in it.
    pub(crate) fn begin(&mut self, congested: bool) {
        self.room = if congested { 0 } else { PRINTED_PIECES };
    }

    /// Whether something is queued.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns an input if it may be passed on now, or else queues it.
    pub(crate) fn admit(&mut self, input: Input) -> Option<Input> {
        let run = match input {
            Input::Printed { .. } if self.room > 0 && self.waiting.is_empty() => {
                self.room -= 1;
                return Some(input);
            }
            Input::Printed { run, .. } => run,
            Input::Finished { run, .. } if self.runs.contains_key(&run) => run,
            _ => return Some(input),
        };
        *self.runs.entry(run).or_default() += 1;
        self.waiting.push_back(input);
        None
    }

    /// The next queued input that may be passed on now.
    pub(crate) fn next(&mut self) -> Option<Input> {
        let run = match self.waiting.front()? {
            Input::Finished { run, .. } => *run,
            Input::Printed { run, .. } if self.room > 0 => {
                self.room -= 1;
                *run
            }
            _ => return None,
        };
        if let Some(count) = self.runs.get_mut(&run) {
            *count -= 1;
            if *count == 0 {
                self.runs.remove(&run);
            }
        }
        self.waiting.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::Outcome;
    use mutirao_wire::{Json, Stream};

    use super::*;

    fn print(output: &mut RunOutput, run: u64) -> bool {
        output.admit(Input::Printed { run: RunId(run), stream: Stream::Out, data: Vec::new(), at: None }).is_some()
    }

    fn finish(output: &mut RunOutput, run: u64) -> bool {
        output.admit(Input::Finished { run: RunId(run), outcome: Outcome::Ok(Json::null()) }).is_some()
    }

    #[test]
    fn a_turn_has_its_share_and_the_rest_waits_in_order() {
        let mut output = RunOutput::default();
        output.begin(false);
        assert_eq!((0..3 * PRINTED_PIECES).filter(|_| print(&mut output, 1)).count(), PRINTED_PIECES);
        assert!(!finish(&mut output, 1), "its end waits behind it");
        assert!(finish(&mut output, 2), "another's does not");
        assert!(output.next().is_none());
        for _ in 0..2 {
            output.begin(false);
            let told =
                std::iter::from_fn(|| output.next()).filter(|input| matches!(input, Input::Printed { .. })).count();
            assert_eq!(told, PRINTED_PIECES);
        }
        assert!(!output.is_waiting() && output.runs.is_empty(), "the end needs no room");
        assert!(finish(&mut output, 1));
    }

    #[test]
    fn nothing_is_told_while_a_link_is_congested_and_nothing_overtakes() {
        let mut output = RunOutput::default();
        output.begin(true);
        assert!(!print(&mut output, 1) && output.is_waiting() && output.next().is_none());
        output.begin(false);
        assert!(!print(&mut output, 1), "the first comes first");
        assert_eq!(std::iter::from_fn(|| output.next()).count(), 2);
    }
}
