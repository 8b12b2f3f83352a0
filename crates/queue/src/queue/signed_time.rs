//! A signed timestamp, which can represent times before the node's clock started.

use std::time::Duration;

use mutirao_wire::time::{Time, micros};

/// A timestamp that may precede [`Time::ZERO`]. Restored jobs predate the clock, and priorities are applied by
/// backdating jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SignedTime(i64);

impl SignedTime {
    /// Converts from an unsigned time, saturating on overflow.
    pub(super) fn at(time: Time) -> SignedTime {
        SignedTime(i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
    }

    /// The milliseconds since the origin of the node's clock, rounded down.
    pub(super) fn millis(self) -> i64 {
        self.0.div_euclid(1000)
    }

    pub(super) fn before(self, duration: Duration) -> SignedTime {
        SignedTime(self.0.saturating_sub(signed_micros(duration)))
    }

    pub fn after(self, duration: Duration) -> SignedTime {
        SignedTime(self.0.saturating_add(signed_micros(duration)))
    }

    /// The time since `earlier`, or zero if `earlier` is later.
    pub(super) fn since(self, earlier: SignedTime) -> Duration {
        Duration::from_micros(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or_default())
    }

    /// Encodes the time as a number for a pagination cursor.
    pub(super) fn to_bits(self) -> u64 {
        self.0.cast_unsigned()
    }

    pub(super) fn from_bits(bits: u64) -> SignedTime {
        SignedTime(bits.cast_signed())
    }

    /// Converts to an unsigned time. Times before the start of the clock become [`Time::ZERO`].
    pub(super) fn time(self) -> Time {
        Time::from_micros(u64::try_from(self.0).unwrap_or_default())
    }
}

fn signed_micros(duration: Duration) -> i64 {
    i64::try_from(micros(duration)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_from_before_the_epoch_are_kept() {
        let now = SignedTime::at(Time::from_micros(5));
        let day = Duration::from_secs(86_400);
        assert_eq!(now.since(now.before(day)), day);
        assert_eq!(now.before(day).time(), Time::ZERO);
        assert_eq!(now.before(day).after(day), now);
        assert_eq!(now.since(now.after(day)), Duration::ZERO);
        assert!(SignedTime::at(Time::FAR) >= now.after(Duration::MAX));
    }
}
