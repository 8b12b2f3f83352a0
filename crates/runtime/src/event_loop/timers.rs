//! Timers of the event loop.

use mutirao_sorted::SortedSet;
use mutirao_wire::time::Time;

/// The owner of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerOwner {
    /// The connection in this slot.
    Connection(u32),
    /// The connection attempt in this slot of the dialer.
    Dial(u32),
    /// The acceptor, after a pause.
    Acceptor,
    /// The registry, which the watcher sees regularly.
    Registry,
    /// The polls of registered HTTP servers.
    Polls,
    /// The next write of the history.
    History,
    /// The writes of jobs that were gathered.
    Flush,
    /// The runs whose inputs are slow to arrive.
    Inputs,
    /// The deadline for stopping.
    Stop,
}

/// Timers, ordered by time. The owner remembers the time and cancels the timer by it. So a timer never outlives its
/// owner or wakes the next owner of the same slot.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    armed: SortedSet<(Time, TimerOwner)>,
}

impl Timers {
    /// Arms a timer for `who` at time `at`. [`Time::FAR`] means never, and takes no memory.
    pub(crate) fn arm(&mut self, at: Time, who: TimerOwner) {
        if at != Time::FAR {
            self.armed.insert((at, who));
        }
    }

    /// Removes the timer that was armed for exactly this time, if it has not fired.
    pub(crate) fn cancel(&mut self, at: Time, who: TimerOwner) {
        if at != Time::FAR {
            self.armed.remove(&(at, who));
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
        self.armed.pop_first().map(|(_, who)| who)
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
    fn a_cancelled_timer_wakes_nobody_and_others_of_the_same_time_stay() {
        let mut timers = Timers::default();
        timers.arm(at(10), TimerOwner::Connection(1));
        timers.arm(at(10), TimerOwner::Connection(2));
        timers.cancel(at(10), TimerOwner::Connection(1));
        timers.cancel(at(11), TimerOwner::Connection(2));
        assert_eq!(timers.expire(at(10)), Some(TimerOwner::Connection(2)));
        assert_eq!(timers.expire(at(10)), None);
    }

    #[test]
    fn never_takes_no_memory() {
        let mut timers = Timers::default();
        timers.arm(Time::FAR, TimerOwner::Connection(1));
        assert_eq!(timers.next(), None);
    }
}
