//! Numbers drawn from a seed, and what comes from the environment.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;

/// Draws numbers.
#[derive(Clone, Debug)]
pub(crate) struct Draw(Rng);

impl Draw {
    /// The `nth` series of a seed.
    pub(crate) fn new(seed: u64, nth: u64) -> Draw {
        let mut draw = Draw(Rng::new(seed ^ nth.wrapping_mul(0xd129_0dd3_51f4_a2c5)));
        draw.0.next();
        draw
    }

    /// A number below `end`, which is above 0.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.0.next() % end as u64).expect("below a usize")
    }

    /// True in `percent` of all cases.
    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    /// Milliseconds between the two.
    pub(crate) fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(least + self.0.next() % (most - least + 1))
    }

    /// One of them.
    pub(crate) fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

/// A number from the environment.
pub(crate) fn from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// The seed that is asked for, or another one each time. Printed, so that a run can be repeated as far as processes
/// repeat.
pub(crate) fn seed() -> u64 {
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(1, |since| since.as_secs());
    let seed = from_env("MUTIRAO_HISTORY_SEED").unwrap_or_else(now);
    println!("MUTIRAO_HISTORY_SEED={seed} draws the same calls and faults again");
    seed
}
