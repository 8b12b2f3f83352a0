//! Seeded random numbers, and settings from environment variables.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;

/// A seeded random number generator.
#[derive(Clone, Debug)]
pub(crate) struct HistoryRng(Rng);

impl HistoryRng {
    /// The `nth` independent sequence for a seed.
    pub(crate) fn new(seed: u64, nth: u64) -> HistoryRng {
        let mut rng = HistoryRng(Rng::new(seed ^ nth.wrapping_mul(0xd129_0dd3_51f4_a2c5)));
        rng.0.next();
        rng
    }

    /// A random number in `0..end`. `end` must not be 0.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.0.next() % end as u64).expect("below a usize")
    }

    /// Returns true with a probability of `percent`.
    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    /// A random duration from `least` to `most` milliseconds.
    pub(crate) fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(least + self.0.next() % (most - least + 1))
    }

    /// Picks a random element.
    pub(crate) fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

/// Parses a numeric environment variable, if it is set.
pub(crate) fn from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// The seed from `MUTIRAO_HISTORY_SEED`, or a new one. It is printed so that a run can be repeated, as far as real
/// processes allow.
pub(crate) fn seed() -> u64 {
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(1, |since| since.as_secs());
    let seed = from_env("MUTIRAO_HISTORY_SEED").unwrap_or_else(now);
    println!("MUTIRAO_HISTORY_SEED={seed} draws the same calls and faults again");
    seed
}
