//! Simulated clocks, which run at different speeds.

use std::time::Duration;

use mutirao_wire::time::{Time, micros};

use super::rng::SimRng;

/// The clock of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SkewedClock {
    /// The clock drift in parts per thousand. Positive if the clock runs fast.
    skew: i64,
}

impl SkewedClock {
    /// A random clock that deviates by up to `max_skew` thousandths.
    pub(super) fn random(max_skew: u64, rng: &mut SimRng) -> SkewedClock {
        let shift = i64::try_from(max_skew).expect("thousandths");
        SkewedClock { skew: i64::try_from(rng.between(0, 2 * max_skew)).expect("thousandths") - shift }
    }

    /// The clock's reading at simulation time `now`.
    pub(super) fn at(self, now: Time) -> Time {
        let us = i128::from(now.as_micros());
        let skewed = us + us * i128::from(self.skew) / 1000;
        Time::from_micros(u64::try_from(skewed).expect("worlds begin at 0 and clocks run forward"))
    }

    /// The first simulation time at which the clock shows `local`.
    pub(super) fn to_sim_time(self, local: Time) -> Time {
        let us = i128::from(local.as_micros()) * 1000;
        let rate = i128::from(1000 + self.skew);
        Time::from_micros(u64::try_from((us + rate - 1) / rate).unwrap_or(u64::MAX))
    }

    /// Converts a duration measured on this clock to simulation time.
    pub(super) fn to_sim_duration(self, local: Duration) -> Duration {
        let us = i64::try_from(micros(local)).unwrap_or(i64::MAX / 2000) * 1000 / (1000 + self.skew);
        Duration::from_micros(us.unsigned_abs())
    }

    /// How far the clock may miss a deadline because of rounding.
    pub(super) fn rounding_error(self) -> Duration {
        Duration::from_micros(if self.skew == 0 { 0 } else { 2 })
    }
}
