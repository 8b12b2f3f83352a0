//! Points in time that may lie before the start of the clock.

use std::time::Duration;

use mutirao_wire::time::{Time, micros};

/// A point in time that may lie before [`Time::ZERO`]. Restored jobs are older than the clock, and priorities move jobs
/// further back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(i64);

impl Moment {
    /// Converts a time. The far future saturates.
    pub(super) fn at(time: Time) -> Moment {
        Moment(i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
    }

    pub(super) fn before(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_sub(whole(duration)))
    }

    pub(super) fn after(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(whole(duration)))
    }

    /// The time since `earlier`, or zero if `earlier` is later.
    pub(super) fn since(self, earlier: Moment) -> Duration {
        Duration::from_micros(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or_default())
    }

    /// The moment as a number for a cursor.
    pub(super) fn to_bits(self) -> u64 {
        self.0.cast_unsigned()
    }

    pub(super) fn from_bits(bits: u64) -> Moment {
        Moment(bits.cast_signed())
    }

    /// Converts back. Moments before the start of the clock become [`Time::ZERO`].
    pub(super) fn time(self) -> Time {
        Time::from_micros(u64::try_from(self.0).unwrap_or_default())
    }
}

fn whole(duration: Duration) -> i64 {
    i64::try_from(micros(duration)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_from_before_the_epoch_are_kept() {
        let now = Moment::at(Time::from_micros(5));
        let day = Duration::from_secs(86_400);
        assert_eq!(now.since(now.before(day)), day);
        assert_eq!(now.before(day).time(), Time::ZERO);
        assert_eq!(now.before(day).after(day), now);
        assert_eq!(now.since(now.after(day)), Duration::ZERO);
        assert!(Moment::at(Time::FAR) >= now.after(Duration::MAX));
    }
}
