//! Counts the bytes that a run fetches or delivers. The event loop looks at regular intervals, and reports transfers
//! that it sees twice. These reports keep the master from giving up the attempt.

use std::sync::{Mutex, MutexGuard, PoisonError};

use mutirao_wire::traffic::{Flow, Traffic};

/// A fetch that shows no sign of life for this many looks, or five minutes, is no longer reported. Its disk may hang.
const MAX_QUIET_LOOKS: u32 = 750;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Running,
    Fetching,
    Delivering,
}

#[derive(Default)]
struct State {
    phase: Phase,
    total_bytes: u64,
    remaining_bytes: u64,
    quiet_looks: u32,
    is_seen: bool,
    /// Whether the master believes that a transfer is under way.
    is_reported: bool,
}

#[derive(Default)]
pub(super) struct Meter(Mutex<State>);

impl Meter {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self, phase: Phase) {
        let mut state = self.state();
        *state = State { phase, is_reported: state.is_reported, ..State::default() };
    }

    /// Counts bytes that have moved. Zero is a sign of life.
    pub(super) fn advance(&self, bytes: u64) {
        let mut state = self.state();
        state.remaining_bytes = state.remaining_bytes.saturating_sub(bytes);
        state.quiet_looks = 0;
    }

    pub(super) fn set_remaining(&self, bytes: u64) {
        let mut state = self.state();
        state.total_bytes = state.total_bytes.saturating_add(bytes.saturating_sub(state.remaining_bytes));
        state.remaining_bytes = bytes;
    }

    /// Returns what to report, and whether to look again.
    pub(super) fn look(&self) -> (Option<Traffic>, bool) {
        let mut state = self.state();
        state.quiet_looks += 1;
        let flow = Flow { jobs: 1, bytes: state.total_bytes - state.remaining_bytes, total_bytes: state.total_bytes };
        let traffic = match state.phase {
            Phase::Running => return (std::mem::take(&mut state.is_reported).then(Traffic::default), false),
            Phase::Fetching if state.quiet_looks > MAX_QUIET_LOOKS => return (None, true),
            Phase::Fetching => Traffic { fetching: flow, ..Traffic::default() },
            Phase::Delivering => Traffic { delivering: flow, ..Traffic::default() },
        };
        state.is_reported |= std::mem::replace(&mut state.is_seen, true);
        (state.is_reported.then_some(traffic), true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_is_reported_from_the_second_look_while_it_lives_and_its_end_once() {
        let meter = Meter::default();
        meter.begin(Phase::Fetching);
        meter.set_remaining(5);
        assert_eq!((0..1000).filter_map(|_| meter.look().0).count(), MAX_QUIET_LOOKS as usize - 1);
        meter.advance(2);
        assert_eq!(meter.look().0.unwrap().fetching, Flow { jobs: 1, bytes: 2, total_bytes: 5 });
        meter.begin(Phase::Running);
        assert_eq!([meter.look(), meter.look()], [(Some(Traffic::default()), false), (None, false)]);
    }
}
