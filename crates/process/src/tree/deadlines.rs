//! Decides when a process tree gets TERM and KILL, without reading a clock or touching a process.
//!
//! Both a stop request and the tree's lease set times for these signals, and the earlier times apply. A lease can still
//! be extended during a stop, so the grace period may be longer than the lease.
//!
//! A tree's *lease* is a pair of times for TERM and KILL, which the process that started the tree keeps postponing.

use mutirao_primitives::time::Time;

use super::KillSchedule;

const NEVER: KillSchedule = KillSchedule { term_at: Time::FAR, kill_at: Time::FAR };

/// A signal for the whole tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StopSignal {
    Term,
    Kill,
}

#[derive(Debug)]
pub(super) struct SignalDeadlines {
    lease: KillSchedule,
    has_expired: bool,
    stop: KillSchedule,
    /// The last signal that was sent.
    pub(super) last_sent: Option<StopSignal>,
}

impl SignalDeadlines {
    pub(super) fn new(lease: Option<KillSchedule>) -> SignalDeadlines {
        SignalDeadlines { lease: lease.unwrap_or(NEVER), has_expired: false, stop: NEVER, last_sent: None }
    }

    /// Extends the lease, unless it has expired. An extension never shortens it.
    pub(super) fn extend(&mut self, lease: KillSchedule) {
        if !self.has_expired {
            self.lease.term_at = self.lease.term_at.max(lease.term_at);
            self.lease.kill_at = self.lease.kill_at.max(lease.kill_at);
        }
    }

    /// Schedules a stop. If there are several, the earliest times apply.
    pub(super) fn stop(&mut self, term_at: Time, kill_at: Time) {
        self.stop.term_at = self.stop.term_at.min(term_at);
        self.stop.kill_at = self.stop.kill_at.min(kill_at);
    }

    /// The signal that is due, if any. Each is returned at most once, and TERM is skipped if KILL is due too.
    pub(super) fn take_due(&mut self, now: Time) -> Option<StopSignal> {
        self.has_expired |= now >= self.lease.term_at;
        let step = if now >= self.kill_at() { StopSignal::Kill } else { StopSignal::Term };
        let is_due = now >= self.next() && self.last_sent < Some(step);
        is_due.then(|| *self.last_sent.insert(step))
    }

    /// When the next signal is due. [`Time::FAR`] if none is planned.
    pub(super) fn next(&self) -> Time {
        match self.last_sent {
            None => self.kill_at().min(self.lease.term_at).min(self.stop.term_at),
            Some(StopSignal::Term) => self.kill_at(),
            Some(StopSignal::Kill) => Time::FAR,
        }
    }

    fn kill_at(&self) -> Time {
        self.lease.kill_at.min(self.stop.kill_at)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    fn lease(term: u64, kill: u64) -> KillSchedule {
        KillSchedule { term_at: at(term), kill_at: at(kill) }
    }

    #[test]
    fn a_lease_that_is_not_extended_in_time_ends_with_term_and_then_kill() {
        let mut deadlines = SignalDeadlines::new(Some(lease(650, 750)));
        deadlines.extend(lease(1650, 1750));
        assert_eq!((deadlines.take_due(at(700)), deadlines.next()), (None, at(1650)));
        assert_eq!(deadlines.take_due(at(1650)), Some(StopSignal::Term));
        deadlines.extend(lease(9650, 9750));
        assert_eq!((deadlines.take_due(at(1700)), deadlines.next()), (None, at(1750)));
        assert_eq!(deadlines.take_due(at(1750)), Some(StopSignal::Kill));
        assert_eq!((deadlines.take_due(at(1800)), deadlines.next()), (None, Time::FAR));
        let mut suspended = SignalDeadlines::new(Some(lease(650, 750)));
        assert_eq!(suspended.take_due(at(99_000)), Some(StopSignal::Kill));
    }

    #[test]
    fn a_stop_has_its_full_grace_time_as_long_as_the_lease_is_extended() {
        let mut deadlines = SignalDeadlines::new(Some(lease(700, 800)));
        deadlines.stop(at(100), at(1100));
        assert_eq!((deadlines.take_due(at(100)), deadlines.next()), (Some(StopSignal::Term), at(800)));
        deadlines.extend(lease(1200, 1300));
        assert_eq!((deadlines.take_due(at(900)), deadlines.next()), (None, at(1100)));
        deadlines.stop(at(950), at(5000));
        assert_eq!(deadlines.take_due(at(1100)), Some(StopSignal::Kill));
    }

    proptest! {
        #[test]
        fn a_tree_is_killed_once_and_never_after_its_latest_lease(
            requests in prop::collection::vec((0..150u64, any::<bool>(), 0..900u64, 0..200u64), 1..40),
        ) {
            let mut deadlines = SignalDeadlines::new(Some(lease(100, 200)));
            let mut now = 0;
            let mut promised = 200;
            let mut steps = Vec::new();
            for (pause, extends, term, grace) in requests {
                now += pause;
                if extends {
                    deadlines.extend(lease(term, term + grace));
                    promised = promised.max(term + grace);
                } else {
                    deadlines.stop(at(now), at(term));
                }
                steps.extend(deadlines.take_due(at(now)));
                prop_assert!(deadlines.next() > at(now));
                prop_assert!(steps.is_sorted_by(|first, second| first < second));
                prop_assert!(now < promised || steps.last() == Some(&StopSignal::Kill));
            }
        }
    }
}
