//! Detects an event loop that spins without doing any work, for example because a timer is immediately due again.
//!
//! Such spinning indicates a bug elsewhere. It is logged once, and the loop then pauses briefly after each idle
//! iteration. Sockets and signals still wake it immediately, but it no longer saturates a CPU core.

use std::time::Duration;

use mutirao_wire::time::Time;

/// The maximum number of idle iterations per second before throttling starts. A few are normal, because connection
/// timers fire early and are re-armed. A spinning loop reaches about 100,000.
const MAX_IDLE_TURNS: u32 = 5_000;

/// The pause after each idle iteration while the loop is throttled.
const THROTTLE_PAUSE: Duration = Duration::from_millis(10);

/// How long throttling lasts before it is reassessed.
const THROTTLE_PERIOD: Duration = Duration::from_secs(60);

/// Counts the event loop's idle iterations, and throttles it if there are too many.
#[derive(Debug)]
pub(crate) struct SpinGuard {
    /// The beginning of the current counting period.
    since: Time,
    turns: u32,
    /// Whether the last iteration was idle.
    idle: bool,
    throttled_until: Time,
    logged: bool,
}

impl SpinGuard {
    pub(crate) fn new(now: Time) -> SpinGuard {
        SpinGuard { since: now, turns: 0, idle: false, throttled_until: now, logged: false }
    }

    /// Records a loop iteration and whether it did any work. Returns `true` the first time that throttling starts, so
    /// that the caller can log it.
    pub(crate) fn record_turn(&mut self, worked: bool, now: Time) -> bool {
        self.idle = !worked;
        if worked {
            return false;
        }
        if now.since(self.since) >= Duration::from_secs(1) {
            self.since = now;
            self.turns = 0;
        }
        self.turns += 1;
        if self.turns <= MAX_IDLE_TURNS || now < self.throttled_until {
            return false;
        }
        self.throttled_until = now + THROTTLE_PERIOD;
        !std::mem::replace(&mut self.logged, true)
    }

    /// The minimum poll timeout for the next iteration.
    pub(crate) fn min_wait(&self, now: Time) -> Duration {
        if self.idle && now < self.throttled_until { THROTTLE_PAUSE } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spinning_loop_is_logged_once_and_throttled_while_idle() {
        let mut now = Time::ZERO;
        let mut logged = 0;
        let mut turns = 0;
        let mut spin = SpinGuard::new(now);
        while now < Time::ZERO + Duration::from_secs(120) {
            logged += u32::from(spin.record_turn(false, now));
            now = now + spin.min_wait(now).max(Duration::from_micros(10));
            turns += 1;
        }
        assert_eq!(logged, 1);
        assert!(turns < 30_000, "{turns} turns in two minutes");
        assert_eq!(spin.min_wait(now), THROTTLE_PAUSE);
        spin.record_turn(true, now);
        assert_eq!(spin.min_wait(now), Duration::ZERO, "who works is not slowed down");
    }

    #[test]
    fn a_busy_or_sleeping_loop_is_not_throttled() {
        let mut spin = SpinGuard::new(Time::ZERO);
        for turn in 0..200_000 {
            let now = Time::from_micros(turn * 10);
            // One iteration in a hundred is idle.
            assert!(!spin.record_turn(turn % 100 != 0, now));
            assert_eq!(spin.min_wait(now), Duration::ZERO);
        }
    }
}
