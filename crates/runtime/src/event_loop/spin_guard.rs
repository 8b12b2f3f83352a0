//! Detects an event loop that spins without doing any work, for example because a timer is immediately due again.
//!
//! That is a bug elsewhere. It is logged once, and from then on the loop pauses briefly after each idle turn. Sockets
//! and signals still wake it at once, but it does not use up a CPU core.

use std::time::Duration;

use mutirao_wire::time::Time;

/// Idle turns per second that are normal. Timers of connections fire early and are armed again, a few times per
/// second. A spinning loop has a hundred thousand idle turns per second.
const MOST_IDLE_TURNS: u32 = 5_000;

/// The pause after an idle turn, once there were too many.
const REST: Duration = Duration::from_millis(10);

/// How long the loop makes these pauses before it checks whether they are still needed.
const RESTS_FOR: Duration = Duration::from_secs(60);

/// Counts idle turns of the event loop.
#[derive(Debug)]
pub(crate) struct SpinGuard {
    /// The beginning of the current counting period.
    since: Time,
    turns: u32,
    /// Whether the last turn was idle.
    idle: bool,
    rests_until: Time,
    logged: bool,
}

impl SpinGuard {
    pub(crate) fn new(now: Time) -> SpinGuard {
        SpinGuard { since: now, turns: 0, idle: false, rests_until: now, logged: false }
    }

    /// Records a turn. `worked`: it read, passed on or did something. Returns whether there were too many idle turns
    /// for the first time, which must be logged.
    pub(crate) fn turned(&mut self, worked: bool, now: Time) -> bool {
        self.idle = !worked;
        if worked {
            return false;
        }
        if now.since(self.since) >= Duration::from_secs(1) {
            self.since = now;
            self.turns = 0;
        }
        self.turns += 1;
        if self.turns <= MOST_IDLE_TURNS || now < self.rests_until {
            return false;
        }
        self.rests_until = now + RESTS_FOR;
        !std::mem::replace(&mut self.logged, true)
    }

    /// The shortest time that the next turn must wait, unless an event comes.
    pub(crate) fn rest(&self, now: Time) -> Duration {
        if self.idle && now < self.rests_until { REST } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_without_a_pause_is_logged_once_and_slowed_down_unless_it_works() {
        let mut now = Time::ZERO;
        let mut logged = 0;
        let mut turns = 0;
        let mut spin = SpinGuard::new(now);
        while now < Time::ZERO + Duration::from_secs(120) {
            logged += u32::from(spin.turned(false, now));
            now = now + spin.rest(now).max(Duration::from_micros(10));
            turns += 1;
        }
        assert_eq!(logged, 1);
        assert!(turns < 30_000, "{turns} turns in two minutes");
        assert_eq!(spin.rest(now), REST);
        spin.turned(true, now);
        assert_eq!(spin.rest(now), Duration::ZERO, "who works is not slowed down");
    }

    #[test]
    fn a_loop_that_works_or_sleeps_is_left_alone() {
        let mut spin = SpinGuard::new(Time::ZERO);
        for turn in 0..200_000 {
            let now = Time::from_micros(turn * 10);
            // One in a hundred turns is idle.
            assert!(!spin.turned(turn % 100 != 0, now));
            assert_eq!(spin.rest(now), Duration::ZERO);
        }
    }
}
