//! The event loop's monotonic clock.

use mutirao_wire::time::Time;

use crate::os;

/// Reads the operating system's clock, but never goes backwards.
#[derive(Debug, Default)]
pub(crate) struct LoopClock {
    last: Time,
}

impl LoopClock {
    /// The time of the last reading.
    pub(crate) fn last(&self) -> Time {
        self.last
    }

    pub(crate) fn now(&mut self) -> Time {
        self.last = self.last.max(os::now());
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_moves_forwards_only() {
        let mut clock = LoopClock { last: Time::from_micros(u64::MAX / 2) };
        assert_eq!(clock.now(), Time::from_micros(u64::MAX / 2));
        let mut clock = LoopClock::default();
        let first = clock.now();
        assert!(first > Time::ZERO);
        while clock.now() == first {}
        assert!(clock.now() > first);
    }
}
