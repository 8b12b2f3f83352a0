//! Seeded random numbers for the simulator, using the same generator as the core.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::time::micros;

/// A source of random numbers. The same seed gives the same numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct SimRng(Rng);

impl SimRng {
    pub(super) fn new(seed: u64) -> SimRng {
        SimRng(Rng::new(seed))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.next()
    }

    /// A number from `low` to `high`, inclusive.
    pub(super) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.0.below(high - low + 1)
    }

    /// A duration from `low` to `high`, with microsecond resolution.
    pub(super) fn duration(&mut self, low: Duration, high: Duration) -> Duration {
        Duration::from_micros(self.between(micros(low), micros(high).max(micros(low))))
    }

    /// `true` with a probability of `percent`.
    pub(super) fn chance(&mut self, percent: u64) -> bool {
        self.0.below(100) < percent
    }

    /// A number below `n`, which must not be 0.
    pub(super) fn pick(&mut self, n: usize) -> usize {
        usize::try_from(self.0.below(n as u64)).expect("below a usize")
    }

    /// Picks one of `values` at random.
    pub(super) fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.pick(values.len())]
    }
}
