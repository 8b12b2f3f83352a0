//! A fixed-bucket histogram of durations, for metrics.

use std::time::Duration;

use mutirao_wire::time::micros;

/// The upper bounds of the buckets, in microseconds. An extra overflow bucket counts larger values.
pub const BOUNDS: [u64; 12] =
    [250, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 5_000_000, 30_000_000];

/// A histogram of durations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Histogram {
    /// How many durations fell into each bucket.
    pub buckets: [u64; BOUNDS.len() + 1],
    /// The sum of all durations, in microseconds.
    pub sum: u64,
}

impl Histogram {
    #[inline]
    pub fn record(&mut self, duration: Duration) {
        let duration = micros(duration);
        self.buckets[BOUNDS.iter().take_while(|bound| **bound < duration).count()] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    pub fn merge(&mut self, other: &Histogram) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(own, other)| *own += other);
        self.sum = self.sum.saturating_add(other.sum);
    }
}
