//! The event loop's timer queue.

use std::collections::BTreeSet;

use mutirao_wire::time::Time;

/// The owner of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerOwner {
    /// The connection in this slot.
    Connection(u32),
    /// The connection attempt in this slot of the dialer.
    Dial(u32),
    /// Resumes accepting connections after a backoff.
    Acceptor,
    /// The periodic registry update for the watcher.
    Registry,
    /// The polls of registered HTTP servers.
    Polls,
    /// The next write of the history.
    History,
    /// The flush of batched job writes.
    Flush,
    /// The check for runs whose inputs are slow to arrive.
    Inputs,
    /// The shutdown deadline.
    Stop,
}

/// Timers, ordered by deadline. Each owner remembers its deadline and uses it to cancel the timer, so a timer never
/// outlives its owner or fires for a reused slot.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    armed: BTreeSet<(Time, TimerOwner)>,
}

impl Timers {
    /// Arms a timer for `owner` at time `at`. [`Time::FAR`] means never, and takes no memory.
    pub(crate) fn arm(&mut self, at: Time, owner: TimerOwner) {
        if at != Time::FAR {
            self.armed.insert((at, owner));
        }
    }

    /// Removes the timer that was armed for exactly this time, if it has not fired.
    pub(crate) fn cancel(&mut self, at: Time, owner: TimerOwner) {
        if at != Time::FAR {
            self.armed.remove(&(at, owner));
        }
    }

    /// The time of the earliest timer.
    pub(crate) fn next(&self) -> Option<Time> {
        self.armed.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest timer that is due.
    pub(crate) fn expire(&mut self, now: Time) -> Option<TimerOwner> {
        if self.next()? > now {
            return None;
        }
        self.armed.pop_first().map(|(_, owner)| owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(us: u64) -> Time {
        Time::from_micros(us)
    }

    #[test]
    fn timers_fire_in_order_and_not_before_their_time() {
        let mut timers = Timers::default();
        timers.arm(at(30), TimerOwner::Connection(1));
        timers.arm(at(10), TimerOwner::Dial(7));
        timers.arm(at(10), TimerOwner::Acceptor);
        assert_eq!(timers.next(), Some(at(10)));
        assert_eq!(timers.expire(at(9)), None);
        assert_eq!(timers.expire(at(10)), Some(TimerOwner::Dial(7)));
        assert_eq!(timers.expire(at(29)), Some(TimerOwner::Acceptor));
        assert_eq!(timers.expire(at(29)), None);
        assert_eq!(timers.expire(at(30)), Some(TimerOwner::Connection(1)));
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn cancelling_a_timer_keeps_others_with_the_same_deadline() {
        let mut timers = Timers::default();
        timers.arm(at(10), TimerOwner::Connection(1));
        timers.arm(at(10), TimerOwner::Connection(2));
        timers.cancel(at(10), TimerOwner::Connection(1));
        timers.cancel(at(11), TimerOwner::Connection(2));
        assert_eq!(timers.expire(at(10)), Some(TimerOwner::Connection(2)));
        assert_eq!(timers.expire(at(10)), None);
    }

    #[test]
    fn an_infinite_deadline_is_not_stored() {
        let mut timers = Timers::default();
        timers.arm(Time::FAR, TimerOwner::Connection(1));
        assert_eq!(timers.next(), None);
    }
}
