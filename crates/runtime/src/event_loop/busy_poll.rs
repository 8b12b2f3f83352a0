//! Decides whether the event loop polls for a short time before it sleeps.
//!
//! Sleeping and waking cost more than a short job, also for the other process, whose write must wake this one. So
//! after a series of very short waits, the loop polls a few times without sleeping, and yields the CPU between two
//! polls. If that is in vain once, it sleeps immediately until there were many short waits in a row again. So a node
//! with little to do wastes no CPU time.

use std::time::Duration;

/// A wait up to this long costs less than sleeping and waking.
const SHORT: Duration = Duration::from_micros(60);

/// The longest time to poll without sleeping.
const LOOK: Duration = Duration::from_micros(50);

/// After this many short waits in a row, the next one is expected to be short.
const ENOUGH: u32 = 16;

/// The history of recent waits.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    /// The number of short waits in a row.
    short: u32,
}

impl BusyPoll {
    /// How long to poll without sleeping now. Zero: not at all.
    pub(crate) fn time(&self) -> Duration {
        if self.short >= ENOUGH { LOOK } else { Duration::ZERO }
    }

    /// Records that an event came after waiting for `time`, polling or asleep.
    pub(crate) fn waited(&mut self, time: Duration) {
        self.short = if time <= SHORT { self.short.saturating_add(1).min(ENOUGH) } else { 0 };
    }

    /// Records that polling brought no event.
    pub(crate) fn in_vain(&mut self) {
        self.short = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_looks_out_while_waits_are_short_and_after_one_in_vain_not_for_a_while() {
        let mut busy_poll = BusyPoll::default();
        for _ in 0..ENOUGH {
            assert_eq!(busy_poll.time(), Duration::ZERO);
            busy_poll.waited(SHORT);
        }
        assert_eq!(busy_poll.time(), LOOK);
        busy_poll.waited(SHORT);
        assert_eq!(busy_poll.time(), LOOK);
        busy_poll.in_vain();
        for _ in 1..ENOUGH {
            busy_poll.waited(Duration::ZERO);
            assert_eq!(busy_poll.time(), Duration::ZERO);
        }
        busy_poll.waited(SHORT + Duration::from_micros(1));
        busy_poll.waited(Duration::ZERO);
        assert_eq!(busy_poll.time(), Duration::ZERO, "in a row");
    }
}
