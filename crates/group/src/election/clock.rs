//! Converts elapsed time into the ticks that drive the election timeout of the `raft` crate.
//!
//! An election timeout should only measure silence that this process was able to observe, so time in which its event
//! loop did not run produces no ticks:
//!
//! - If more than two heartbeat intervals pass between two calls, only one tick is counted. A suspended or starved
//!   process therefore reads its pending messages before it can time out.
//! - Shorter delays, as reported by [`ElectionClock::record_delay`], do not count either.
//! - If this loop is late, the leader's is probably late, too, because they often share a machine. So the timeout is
//!   extended by twice the largest recent delay, up to four times [`RaftTiming::election`]. A recorded delay is halved
//!   every five seconds. Example: with delays of 80 ms and a timeout of 300 ms, a member stands for election after 460
//!   ms of silence.

use std::time::Duration;

use mutirao_wire::time::{Time, micros};

use super::RaftTiming;

/// The number of ticks in the minimum election timeout, which is also the number of possible randomised timeouts.
pub(super) const ELECTION_TICKS: u64 = 25;
/// The exclusive upper bound of an extended election timeout, in ticks.
pub(super) const MAX_ELECTION_TICKS: u64 = 4 * ELECTION_TICKS;
/// Time after which a recorded delay is halved.
const LAG_HALF_LIFE: Duration = Duration::from_secs(5);

/// Converts elapsed time into Raft ticks, discounting the time in which the event loop did not run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ElectionClock {
    timing: RaftTiming,
    tick: Duration,
    /// Time up to this point was converted into ticks or ignored.
    counted: Time,
    /// When the loop last ran.
    last_run: Time,
    lag: Duration,
    lag_since: Time,
    /// Whether this member lets all others stand for election first.
    pub(super) defers: bool,
}

impl ElectionClock {
    pub(super) fn new(timing: RaftTiming, now: Time) -> ElectionClock {
        let tick = Duration::from_micros((micros(timing.election) / ELECTION_TICKS).max(1));
        ElectionClock { timing, tick, counted: now, last_run: now, lag: Duration::ZERO, lag_since: now, defers: false }
    }

    /// Sets the time between two heartbeats, which depends on the size of the group.
    pub(super) fn set_heartbeat(&mut self, heartbeat: Duration) {
        self.timing.heartbeat = heartbeat;
    }

    /// Advances the clock. Call it on every iteration of the event loop.
    pub(super) fn observe(&mut self, now: Time) {
        let gap = now.since(self.last_run);
        if gap > self.timing.heartbeat * 2 {
            self.counted = self.counted.max(now - self.tick);
        }
        // `record_delay` may have moved `counted` into the future. Cap it, so that only time that has passed is
        // ignored.
        self.counted = self.counted.min(now);
        self.last_run = self.last_run.max(now);
        while self.lag > Duration::ZERO && now.since(self.lag_since) >= LAG_HALF_LIFE {
            self.lag_since = self.lag_since + LAG_HALF_LIFE;
            self.lag = if self.lag < Duration::from_millis(1) { Duration::ZERO } else { self.lag / 2 };
        }
    }

    /// Returns the ticks that are due.
    pub(super) fn due(&mut self, now: Time) -> u64 {
        let ticks = micros(now.since(self.counted)) / micros(self.tick);
        self.counted = self.counted + Duration::from_micros(ticks * micros(self.tick));
        ticks
    }

    /// Restarts the election timer, because a message from the leader arrived or a new timeout begins.
    pub(super) fn restart(&mut self, now: Time) {
        self.counted = self.counted.max(now);
    }

    /// Records that the loop was late by `by` when it last ran.
    pub(super) fn record_delay(&mut self, by: Duration, now: Time) {
        self.counted = self.counted + by;
        if by >= self.lag {
            self.lag = by;
            self.lag_since = now;
        }
    }

    /// Ticks by which the timeout is currently extended.
    pub(super) fn extra_ticks(&self) -> u64 {
        micros(self.lag).saturating_mul(2) / micros(self.tick) + u64::from(self.defers) * 2 * ELECTION_TICKS
    }

    /// The time when `ticks` more ticks are due.
    pub(super) fn after(&self, ticks: u64) -> Time {
        self.counted + Duration::from_micros(ticks.saturating_mul(micros(self.tick)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    #[test]
    fn a_tick_is_a_share_of_the_election_timeout() {
        let mut clock = ElectionClock::new(RaftTiming::default(), at(0));
        clock.observe(at(49));
        assert_eq!(clock.due(at(49)), 4);
        clock.observe(at(50));
        assert_eq!(clock.due(at(50)), 1, "the remainder is kept for the next tick");
        assert_eq!(clock.after(3), at(80));
    }

    #[test]
    fn a_suspended_process_counts_one_tick() {
        let mut clock = ElectionClock::new(RaftTiming::default(), at(0));
        clock.observe(at(3_600_000));
        assert_eq!(clock.due(at(3_600_000)), 1);
        assert_eq!(clock.due(at(3_600_000)), 0);
        clock.observe(at(3_600_050));
        assert_eq!(clock.due(at(3_600_050)), 5, "and then goes on as before");
    }

    #[test]
    fn measured_delays_do_not_count_and_stretch_for_a_while() {
        let mut clock = ElectionClock::new(RaftTiming::default(), at(0));
        clock.observe(at(90));
        clock.record_delay(Duration::from_millis(80), at(90));
        assert_eq!(clock.due(at(90)), 1);
        assert_eq!(clock.extra_ticks(), 16, "twice 80 ms in ticks of 10 ms");
        for ms in (0..=60_000).step_by(50) {
            clock.observe(at(100 + ms));
        }
        assert_eq!(clock.extra_ticks(), 0);
        clock.due(at(60_100));
        clock.record_delay(Duration::from_secs(1), at(60_100));
        clock.record_delay(Duration::from_secs(1), at(60_100));
        clock.observe(at(60_150));
        assert_eq!(clock.after(0), at(60_150), "time after the delay counts");
    }
}
