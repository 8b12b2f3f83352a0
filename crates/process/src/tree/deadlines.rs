//! Decides when a tree gets TERM and KILL. It knows no clock and no process.
//!
//! There are two pairs of times, those of the lease and those of a stop, and the earlier ones apply. A lease can still
//! be extended during a stop, so that the grace time may be longer than the lease.

use mutirao_wire::time::Time;

use super::Lease;

const NEVER: Lease = Lease { term_at: Time::FAR, kill_at: Time::FAR };

/// A signal for the whole tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Term,
    Kill,
}

#[derive(Debug)]
pub(super) struct Deadlines {
    lease: Lease,
    has_lapsed: bool,
    stop: Lease,
    /// The last signal that was sent.
    pub(super) taken: Option<Step>,
}

impl Deadlines {
    pub(super) fn new(lease: Option<Lease>) -> Deadlines {
        Deadlines { lease: lease.unwrap_or(NEVER), has_lapsed: false, stop: NEVER, taken: None }
    }

    /// Extends the lease, unless it has lapsed. An extension never shortens it.
    pub(super) fn extend(&mut self, lease: Lease) {
        if !self.has_lapsed {
            self.lease.term_at = self.lease.term_at.max(lease.term_at);
            self.lease.kill_at = self.lease.kill_at.max(lease.kill_at);
        }
    }

    /// Plans a stop. Of several stops, the earliest times apply.
    pub(super) fn stop(&mut self, term_at: Time, kill_at: Time) {
        self.stop.term_at = self.stop.term_at.min(term_at);
        self.stop.kill_at = self.stop.kill_at.min(kill_at);
    }

    /// The signal that is due, if any. Each is returned at most once, and TERM is skipped if KILL is due too.
    pub(super) fn take(&mut self, now: Time) -> Option<Step> {
        self.has_lapsed |= now >= self.lease.term_at;
        let step = if now >= self.kill_at() { Step::Kill } else { Step::Term };
        let is_due = now >= self.next() && self.taken < Some(step);
        is_due.then(|| *self.taken.insert(step))
    }

    /// When the next signal is due. [`Time::FAR`] if none is planned.
    pub(super) fn next(&self) -> Time {
        match self.taken {
            None => self.kill_at().min(self.lease.term_at).min(self.stop.term_at),
            Some(Step::Term) => self.kill_at(),
            Some(Step::Kill) => Time::FAR,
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

    fn lease(term: u64, kill: u64) -> Lease {
        Lease { term_at: at(term), kill_at: at(kill) }
    }

    #[test]
    fn a_lease_that_is_not_extended_in_time_ends_with_term_and_then_kill() {
        let mut deadlines = Deadlines::new(Some(lease(650, 750)));
        deadlines.extend(lease(1650, 1750));
        assert_eq!((deadlines.take(at(700)), deadlines.next()), (None, at(1650)));
        assert_eq!(deadlines.take(at(1650)), Some(Step::Term));
        deadlines.extend(lease(9650, 9750));
        assert_eq!((deadlines.take(at(1700)), deadlines.next()), (None, at(1750)));
        assert_eq!(deadlines.take(at(1750)), Some(Step::Kill));
        assert_eq!((deadlines.take(at(1800)), deadlines.next()), (None, Time::FAR));
        let mut suspended = Deadlines::new(Some(lease(650, 750)));
        assert_eq!(suspended.take(at(99_000)), Some(Step::Kill));
    }

    #[test]
    fn a_stop_has_its_full_grace_time_as_long_as_the_lease_is_extended() {
        let mut deadlines = Deadlines::new(Some(lease(700, 800)));
        deadlines.stop(at(100), at(1100));
        assert_eq!((deadlines.take(at(100)), deadlines.next()), (Some(Step::Term), at(800)));
        deadlines.extend(lease(1200, 1300));
        assert_eq!((deadlines.take(at(900)), deadlines.next()), (None, at(1100)));
        deadlines.stop(at(950), at(5000));
        assert_eq!(deadlines.take(at(1100)), Some(Step::Kill));
    }

    proptest! {
        #[test]
        fn a_tree_is_killed_once_and_never_after_its_latest_lease(
            orders in prop::collection::vec((0..150u64, any::<bool>(), 0..900u64, 0..200u64), 1..40),
        ) {
            let mut deadlines = Deadlines::new(Some(lease(100, 200)));
            let mut now = 0;
            let mut promised = 200;
            let mut steps = Vec::new();
            for (pause, extends, term, grace) in orders {
                now += pause;
                if extends {
                    deadlines.extend(lease(term, term + grace));
                    promised = promised.max(term + grace);
                } else {
                    deadlines.stop(at(now), at(term));
                }
                steps.extend(deadlines.take(at(now)));
                prop_assert!(deadlines.next() > at(now));
                prop_assert!(steps.is_sorted_by(|first, second| first < second));
                prop_assert!(now < promised || steps.last() == Some(&Step::Kill));
            }
        }
    }
}
