//! An alarm for systems without timerfd: it uses the poll's own timeout.

use std::io;
use std::time::Duration;

use mio::{Registry, Token};
use mutirao_wire::time::Time;

/// A stand-in for a timer that wakes the poller. It only computes poll timeouts.
pub struct PollAlarm;

impl PollAlarm {
    /// An alarm that never causes an event.
    pub fn new(_registry: &Registry, _token: Token) -> io::Result<PollAlarm> {
        Ok(PollAlarm)
    }

    /// The timeout that the poll needs to wake up at `at`.
    pub fn arm(&mut self, at: Time, now: Time) -> Option<Duration> {
        (at != Time::FAR).then(|| at.since(now))
    }

    /// Never called, because this alarm causes no events.
    pub fn rang(&mut self) {}
}
