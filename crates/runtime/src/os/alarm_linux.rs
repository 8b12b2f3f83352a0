//! An alarm that wakes the poll, made with a timerfd.
//!
//! A poll with a timeout arms and disarms a kernel timer each time. Under load, a node waits some hundred thousand
//! times per second, while its next deadline is seconds away. So the alarm is set only when the deadline becomes
//! earlier, and the poll waits without a timeout. The clock counts suspension: a deadline that passes while the
//! machine sleeps wakes the loop as soon as the machine wakes up.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use mutirao_wire::time::Time;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// An alarm that is this far from both now and the wanted time is put off, which costs an idle node less than waking.
const FAR_APART: Duration = Duration::from_millis(100);

/// An alarm for one poll.
pub struct Alarm {
    timer: OwnedFd,
    /// When the alarm rings; [`Time::FAR`] if it is not set.
    at: Time,
}

impl Alarm {
    /// An alarm that wakes the poll with an event of `token`.
    pub fn new(registry: &Registry, token: Token) -> io::Result<Alarm> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        registry.register(&mut SourceFd(&timer.as_raw_fd()), token, Interest::READABLE)?;
        Ok(Alarm { timer, at: Time::FAR })
    }

    /// Ensures that the poll wakes up at `at` or earlier. Returns the timeout that the poll needs for that, if any.
    pub fn arm(&mut self, at: Time, now: Time) -> Option<Duration> {
        let is_needless = self.at.since(now).min(at.since(self.at)) > FAR_APART && at < Time::FAR;
        if at >= self.at && !is_needless {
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
            // This is not known to happen. If it does, the poll's own timeout is used.
            Err(_) => Some(at.since(now)),
        }
    }

    /// Records that the alarm rang. Nothing needs to be read, because setting the alarm again clears the event.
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
    fn it_wakes_the_poll_at_its_time_again_and_again() {
        let mut poll = Poll::new().unwrap();
        let mut alarm = Alarm::new(poll.registry(), Token(7)).unwrap();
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
