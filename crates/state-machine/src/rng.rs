//! A seeded random number generator. The core and the simulator use no other source of randomness, except for secrets.

use std::time::Duration;

use mutirao_wire::time::micros;

/// A generator of 64-bit numbers (SplitMix64: Steele, Lea and Flood, OOPSLA 2014). Good for jitter, not for secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed gives the same numbers.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    #[allow(clippy::should_implement_trait, reason = "the numbers never end, so there is no `Option` to return")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`; 0 if `bound` is 0. The bias is below `bound` / 2^64.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.next()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("a product of two 64-bit numbers, shifted by 64, fits in 64 bits")
    }

    /// Shortens `duration` by a random share of up to a tenth. This spreads events that would otherwise coincide, and
    /// keeps `duration` as the upper limit.
    pub fn jittered(&mut self, duration: Duration) -> Duration {
        let tenth = micros(duration) / 10;
        duration - Duration::from_micros(self.below(tenth + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_same_numbers() {
        let mut a = Rng::new(7);
        let mut b = Rng::new(7);
        for _ in 0..100 {
            assert_eq!(a.next(), b.next());
        }
        assert_ne!(Rng::new(8).next(), Rng::new(9).next());
    }

    #[test]
    fn first_number_of_seed_zero_is_the_published_one() {
        assert_eq!(Rng::new(0).next(), 0xe220_a839_7b1d_cdaf);
    }

    #[test]
    fn jitter_stays_within_a_tenth_and_reaches_both_halves() {
        let mut rng = Rng::new(1);
        let full = Duration::from_millis(1000);
        let drawn: Vec<_> = (0..200).map(|_| rng.jittered(full)).collect();
        assert!(drawn.iter().all(|d| *d >= Duration::from_millis(900) && *d <= full));
        assert!(drawn.iter().any(|d| *d < Duration::from_millis(930)));
        assert!(drawn.iter().any(|d| *d > Duration::from_millis(970)));
        assert_eq!(rng.jittered(Duration::ZERO), Duration::ZERO);
    }
}
