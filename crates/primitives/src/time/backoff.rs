//! Pauses that double with each failure in a row. No clock and no randomness: the caller waits, and adds jitter.

use std::time::Duration;

/// A pause that doubles from the first to the longest. [`Backoff::pause`] is for callers that count failures
/// themselves; [`Backoff::fail`] counts them here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Backoff {
    /// The pause after the first failure.
    pub first: Duration,
    /// No pause is longer.
    pub longest: Duration,
    failures: u32,
}

impl Backoff {
    /// A backoff that has counted no failure.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, failures: 0 }
    }

    /// The pause after a failure that follows `earlier` ones in a row.
    pub fn pause(&self, earlier: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier)).min(self.longest)
    }

    /// Counts a failure, and returns the pause after it.
    pub fn fail(&mut self) -> Duration {
        let pause = self.pause(self.failures);
        self.failures = self.failures.saturating_add(1);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
        assert_eq!([(); 5].map(|()| backoff.fail().as_millis()), [100, 200, 400, 500, 500]);
        assert_eq!(backoff.pause(u32::MAX), backoff.longest);
    }
}
