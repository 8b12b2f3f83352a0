//! Decides whether the event loop polls for a short time before it sleeps.
//!
//! Sleeping and waking cost more than a short job, both here and in the process whose write must wake this one. After a
//! series of very short waits, the loop therefore spins briefly, yielding the CPU between polls. One unsuccessful spin
//! disables this until the next such series, so a mostly idle node wastes no CPU time.

use std::time::Duration;

/// A wait up to this long costs less than sleeping and waking.
const SHORT_WAIT: Duration = Duration::from_micros(60);

/// The longest time to poll without sleeping.
const MAX_SPIN: Duration = Duration::from_micros(50);

/// After this many short waits in a row, the next one is expected to be short.
const MIN_SHORT_WAITS: u32 = 16;

/// The history of recent waits.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    /// The number of short waits in a row.
    short_waits: u32,
}

impl BusyPoll {
    /// How long to spin before sleeping. Zero disables spinning.
    pub(crate) fn spin_duration(&self) -> Duration {
        if self.short_waits >= MIN_SHORT_WAITS { MAX_SPIN } else { Duration::ZERO }
    }

    /// Records that an event arrived after `time` spent spinning or sleeping.
    pub(crate) fn record_wait(&mut self, time: Duration) {
        self.short_waits = if time <= SHORT_WAIT { self.short_waits.saturating_add(1).min(MIN_SHORT_WAITS) } else { 0 };
    }

    /// Records that spinning found no event.
    pub(crate) fn record_miss(&mut self) {
        self.short_waits = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_spins_while_waits_are_short_and_backs_off_after_a_miss() {
        let mut busy_poll = BusyPoll::default();
        for _ in 0..MIN_SHORT_WAITS {
            assert_eq!(busy_poll.spin_duration(), Duration::ZERO);
            busy_poll.record_wait(SHORT_WAIT);
        }
        assert_eq!(busy_poll.spin_duration(), MAX_SPIN);
        busy_poll.record_wait(SHORT_WAIT);
        assert_eq!(busy_poll.spin_duration(), MAX_SPIN);
        busy_poll.record_miss();
        for _ in 1..MIN_SHORT_WAITS {
            busy_poll.record_wait(Duration::ZERO);
            assert_eq!(busy_poll.spin_duration(), Duration::ZERO);
        }
        busy_poll.record_wait(SHORT_WAIT + Duration::from_micros(1));
        busy_poll.record_wait(Duration::ZERO);
        assert_eq!(busy_poll.spin_duration(), Duration::ZERO, "in a row");
    }
}
