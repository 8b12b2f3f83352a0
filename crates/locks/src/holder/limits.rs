//! Computes the deadlines by which a command must stop if its lease is not renewed.
//!
//! ```text
//!   sent        + 1/3          + 65 %     + 75 %     + 77.5 %    + 80 %        + 100 %
//!    ├────────────┼───────────────┼──────────┼──────────┼───────────┼──────────────┤
//!    │ renewal    next            TERM       KILL       KILL by     all are        lease may be
//!    └ is sent    renewal                  by watchdog  lock run    gone           granted elsewhere
//! ```
//!
//! The percentages are shares of the TTL with the default grace, which is 10 % between TERM and KILL. All times count
//! from when a renewal was *sent* ([`HeldLease`]), on a clock that includes suspended time. If the watchdog is hung and
//! does not kill the command, `mutirao lock run` kills the watchdog and all processes below it.

use std::time::Duration;

use mutirao_group::HeldLease;
use mutirao_wire::time::Time;

/// When a command is told to stop, and when it is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct StopDeadlines {
    /// When the process tree gets TERM, unless a renewal has been confirmed by then.
    pub(super) term_at: Time,
    /// When the remaining processes get KILL.
    pub(super) kill_at: Time,
    /// When `mutirao lock run` itself kills the watchdog and all processes below it.
    pub(super) backstop_at: Time,
}

impl StopDeadlines {
    /// The limits for a lease, with `grace` between TERM and KILL. `grace` must not exceed [`longest_grace`].
    pub(super) fn of(lease: &HeldLease, grace: Duration) -> StopDeadlines {
        let gone_by = lease.stop_at();
        let fifth = lease.ends_at().since(gone_by);
        let kill_at = gone_by - fifth / 4;
        StopDeadlines { term_at: kill_at - grace, kill_at, backstop_at: gone_by - fifth / 8 }
    }
}

/// Longest grace for a TTL. TERM then comes after half of the TTL at the earliest, which leaves time for renewals.
pub(crate) fn longest_grace(ttl: Duration) -> Duration {
    ttl / 4
}

/// Default grace for a TTL.
pub(crate) fn default_grace(ttl: Duration) -> Duration {
    ttl / 10
}

#[cfg(test)]
mod tests {
    use mutirao_wire::LEASE_TTL;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_deadlines_match_the_diagram() {
        let ttl = Duration::from_secs(10);
        let at = |ms: u64| Time::from_micros((5_000 + ms) * 1000);
        let lease = HeldLease::new(at(0), ttl);
        let limits = StopDeadlines::of(&lease, default_grace(ttl));
        assert_eq!((limits.term_at, limits.kill_at, limits.backstop_at), (at(6500), at(7500), at(7750)));
        assert_eq!(lease.stop_at(), at(8000));
    }

    proptest! {
        /// Checks that the deadlines in the module's diagram are in order and far enough apart, for every valid TTL and
        /// grace.
        #[test]
        fn a_tree_is_gone_before_the_lease_can_be_granted_elsewhere(
            sent in 0..u64::MAX / 4,
            ttl_us in LEASE_TTL.0.as_micros() as u64..=LEASE_TTL.1.as_micros() as u64,
            share in 0.0..=1.0,
        ) {
            let ttl = Duration::from_micros(ttl_us);
            let lease = HeldLease::new(Time::from_micros(sent), ttl);
            for grace in [longest_grace(ttl).mul_f64(share), default_grace(ttl)] {
                // Whole microseconds, like the clock and the options.
                let grace = Duration::from_micros(grace.as_micros() as u64);
                prop_assert!(grace <= longest_grace(ttl));
                let limits = StopDeadlines::of(&lease, grace);
                // A timely renewal has at least a seventh of the TTL before TERM.
                prop_assert!(limits.term_at.since(lease.renew_at()) >= ttl / 7);
                prop_assert_eq!(limits.kill_at.since(limits.term_at), grace);
                prop_assert!(limits.term_at <= limits.kill_at);
                // At least 25 ms separate the watchdog's KILL, the fallback KILL by `mutirao lock run`, and the time by
                // which all processes must be gone.
                let step = Duration::from_millis(25);
                prop_assert!(limits.backstop_at.since(limits.kill_at) >= ttl / 41 && ttl / 40 >= step);
                prop_assert!(lease.stop_at().since(limits.backstop_at) >= ttl / 41);
                prop_assert!(lease.stop_at() < lease.ends_at());
            }
        }
    }
}
