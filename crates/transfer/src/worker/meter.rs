//! Counts the bytes that a run downloads or uploads, so that the master does not give up on an attempt that is still
//! transferring files. The event loop polls the meter regularly, and reports a transfer to the master once two polls
//! have found it in progress.

use std::sync::{Mutex, MutexGuard, PoisonError};

use mutirao_wire::traffic::{TransferProgress, TransferTotals};

/// A fetch that shows no activity for this many polls (five minutes) is no longer reported as in progress, because the
/// worker's disk may be hanging.
const MAX_IDLE_POLLS: u32 = 750;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TransferPhase {
    #[default]
    Running,
    Fetching,
    Delivering,
}

#[derive(Default)]
struct MeterState {
    phase: TransferPhase,
    total_bytes: u64,
    remaining_bytes: u64,
    idle_polls: u32,
    was_polled: bool,
    /// Whether a transfer has been reported to the master as in progress.
    is_reported: bool,
}

#[derive(Default)]
pub(super) struct TrafficMeter(Mutex<MeterState>);

impl TrafficMeter {
    fn state(&self) -> MutexGuard<'_, MeterState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self, phase: TransferPhase) {
        let mut state = self.state();
        *state = MeterState { phase, is_reported: state.is_reported, ..MeterState::default() };
    }

    /// Counts transferred bytes. Even zero bytes count as activity.
    pub(super) fn advance(&self, bytes: u64) {
        let mut state = self.state();
        state.remaining_bytes = state.remaining_bytes.saturating_sub(bytes);
        state.idle_polls = 0;
    }

    pub(super) fn set_remaining(&self, bytes: u64) {
        let mut state = self.state();
        state.total_bytes = state.total_bytes.saturating_add(bytes.saturating_sub(state.remaining_bytes));
        state.remaining_bytes = bytes;
    }

    /// Returns the traffic to report, and whether to poll again.
    pub(super) fn poll(&self) -> (Option<TransferProgress>, bool) {
        let mut state = self.state();
        state.idle_polls += 1;
        let flow = TransferTotals {
            jobs: 1,
            bytes: state.total_bytes - state.remaining_bytes,
            total_bytes: state.total_bytes,
        };
        let traffic = match state.phase {
            TransferPhase::Running => {
                return (std::mem::take(&mut state.is_reported).then(TransferProgress::default), false);
            }
            TransferPhase::Fetching if state.idle_polls > MAX_IDLE_POLLS => return (None, true),
            TransferPhase::Fetching => TransferProgress { fetching: flow, ..TransferProgress::default() },
            TransferPhase::Delivering => TransferProgress { delivering: flow, ..TransferProgress::default() },
        };
        state.is_reported |= std::mem::replace(&mut state.was_polled, true);
        (state.is_reported.then_some(traffic), true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_live_fetch_is_reported_from_the_second_poll_and_its_end_once() {
        let meter = TrafficMeter::default();
        meter.begin(TransferPhase::Fetching);
        meter.set_remaining(5);
        assert_eq!((0..1000).filter_map(|_| meter.poll().0).count(), MAX_IDLE_POLLS as usize - 1);
        meter.advance(2);
        assert_eq!(meter.poll().0.unwrap().fetching, TransferTotals { jobs: 1, bytes: 2, total_bytes: 5 });
        meter.begin(TransferPhase::Running);
        assert_eq!([meter.poll(), meter.poll()], [(Some(TransferProgress::default()), false), (None, false)]);
    }
}
