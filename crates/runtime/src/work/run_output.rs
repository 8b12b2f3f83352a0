//! Queues the printed output of runs, and passes it to the core only as fast as the connections take it.
//!
//! A thread that produces output is never blocked here, because it may hold a resource that the event loop needs.
//! Output is queued instead. The queue is bounded by the number of runs and by how far each may get ahead of its
//! readers (see `service::active_run`). A run's completion is queued behind its output, while all other inputs bypass
//! the queue.

use std::collections::{BTreeMap, VecDeque};

use mutirao_core::Input;
use mutirao_state_machine::RunId;

use crate::limits::OUTPUT_CHUNKS_PER_TURN;

/// Printed output that the core has not received yet.
#[derive(Debug, Default)]
pub(crate) struct RunOutput {
    waiting: VecDeque<Input>,
    /// The number of queued inputs of each run.
    runs: BTreeMap<RunId, usize>,
    /// The number of output chunks that may still be forwarded in this loop iteration.
    budget: usize,
}

impl RunOutput {
    /// Resets the budget for a new loop iteration, to zero if `congested`.
    pub(crate) fn reset_budget(&mut self, congested: bool) {
        self.budget = if congested { 0 } else { OUTPUT_CHUNKS_PER_TURN };
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns an input if it may be passed on now, or else queues it.
    pub(crate) fn admit(&mut self, input: Input) -> Option<Input> {
        let run = match input {
            Input::Printed { .. } if self.budget > 0 && self.waiting.is_empty() => {
                self.budget -= 1;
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
            Input::Printed { run, .. } if self.budget > 0 => {
                self.budget -= 1;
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
    fn output_beyond_the_budget_is_queued_in_order() {
        let mut output = RunOutput::default();
        output.reset_budget(false);
        assert_eq!((0..3 * OUTPUT_CHUNKS_PER_TURN).filter(|_| print(&mut output, 1)).count(), OUTPUT_CHUNKS_PER_TURN);
        assert!(!finish(&mut output, 1), "its end waits behind it");
        assert!(finish(&mut output, 2), "another's does not");
        assert!(output.next().is_none());
        for _ in 0..2 {
            output.reset_budget(false);
            let passed =
                std::iter::from_fn(|| output.next()).filter(|input| matches!(input, Input::Printed { .. })).count();
            assert_eq!(passed, OUTPUT_CHUNKS_PER_TURN);
        }
        assert!(!output.has_queued() && output.runs.is_empty(), "the end needs no room");
        assert!(finish(&mut output, 1));
    }

    #[test]
    fn nothing_is_passed_on_while_a_link_is_congested_and_nothing_overtakes() {
        let mut output = RunOutput::default();
        output.reset_budget(true);
        assert!(!print(&mut output, 1) && output.has_queued() && output.next().is_none());
        output.reset_budget(false);
        assert!(!print(&mut output, 1), "the first comes first");
        assert_eq!(std::iter::from_fn(|| output.next()).count(), 2);
    }
}
