//! A timerfd that wakes the event loop's poller at a deadline.
//!
//! Polling with a timeout arms and disarms a kernel timer on each call. Under load, a node polls on the order of a
//! hundred thousand times per second, while its next deadline is seconds away. It therefore polls without a timeout,
//! and resets the alarm when the deadline moves earlier. The clock includes suspended time, so a deadline that passes
//! during system sleep fires on resume.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use mutirao_wire::time::Time;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// When the next deadline moves later, the timer is normally left to fire early. It is reset only if it would fire more
/// than this long from now, and more than this long before the deadline. An idle node then saves a needless wake-up.
const POSTPONE_THRESHOLD: Duration = Duration::from_millis(100);

/// A timer that wakes one poller.
pub struct PollAlarm {
    timer: OwnedFd,
    /// When the alarm fires, or [`Time::FAR`] if it is not set.
    at: Time,
}

impl PollAlarm {
    /// Creates an alarm that wakes the poller with an event for `token`.
    pub fn new(registry: &Registry, token: Token) -> io::Result<PollAlarm> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        registry.register(&mut SourceFd(&timer.as_raw_fd()), token, Interest::READABLE)?;
        Ok(PollAlarm { timer, at: Time::FAR })
    }

    /// Ensures that the poll wakes up at `at` or earlier. Returns the timeout that the poll needs for that, if any.
    pub fn arm(&mut self, at: Time, now: Time) -> Option<Duration> {
        let is_too_early = self.at.since(now).min(at.since(self.at)) > POSTPONE_THRESHOLD && at < Time::FAR;
        if at >= self.at && !is_too_early {
            return None;
        }
        let us = at.as_micros();
        // Zero would disarm the timer.
        let tv_sec = i64::try_from(us / 1_000_000).unwrap_or(i64::MAX);
        let tv_nsec = i64::try_from(us % 1_000_000 * 1_000).unwrap_or(0).max(i64::from(tv_sec == 0));
        let spec =
            Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: Timespec { tv_sec, tv_nsec } };
        match timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &spec) {
            Ok(_) => {
                self.at = at;
                None
            }
            // No such failure is known, but fall back to a poll timeout.
            Err(_) => Some(at.since(now)),
        }
    }

    /// Records that the alarm has fired. The timerfd need not be read, because rearming it clears the event.
    pub fn rang(&mut self) {
        self.at = Time::FAR;
    }
}

#[cfg(test)]
mod tests {
    use mio::{Events, Poll};

    use super::*;
    use crate::os;

    #[test]
    fn the_alarm_fires_on_time_and_can_be_rearmed() {
        let mut poll = Poll::new().unwrap();
        let mut alarm = PollAlarm::new(poll.registry(), Token(7)).unwrap();
        let mut events = Events::with_capacity(4);
        for _ in 0..3 {
            let now = os::now();
            let at = now + Duration::from_millis(5);
            assert_eq!(alarm.arm(at, now), None);
            assert_eq!(alarm.arm(at + Duration::from_secs(1), now), None, "a later time leaves it as it is");
            poll.poll(&mut events, Some(Duration::from_secs(20))).unwrap();
            assert_eq!(events.iter().map(|event| event.token()).collect::<Vec<_>>(), [Token(7)]);
            assert!(os::now() >= at);
            alarm.rang();
        }
        let past = os::now() - Duration::from_secs(1);
        alarm.arm(past, os::now());
        poll.poll(&mut events, Some(Duration::from_secs(20))).unwrap();
        assert!(!events.is_empty(), "a time that is over rings at once");
    }
}
