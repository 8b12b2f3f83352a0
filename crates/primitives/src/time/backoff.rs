//! Exponential backoff. It uses no clock or randomness: the caller waits and adds jitter.

use std::time::Duration;

/// A delay that doubles from `first` up to `longest`. [`Backoff::delay`] is for callers that count failures themselves;
/// [`Backoff::fail`] keeps the count here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Backoff {
    /// The delay after the first failure.
    pub first: Duration,
    /// The maximum delay.
    pub longest: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff with no failures recorded.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, failures: 0 }
    }

    /// The delay after a failure. `earlier` is the number of consecutive failures before that one.
    pub fn delay(&self, earlier: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier)).min(self.longest)
    }

    /// Records a failure, and returns the delay before the next try.
    pub fn fail(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
        assert_eq!([(); 5].map(|()| backoff.fail().as_millis()), [100, 200, 400, 500, 500]);
        assert_eq!(backoff.delay(u32::MAX), backoff.longest);
    }
}
