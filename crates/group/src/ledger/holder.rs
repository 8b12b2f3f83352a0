//! The holder's view of a lease: how long it may rely on it.
//!
//! ```text
//!   0              1/3 of TTL      80 %           100 %
//!   ├──────────────┼───────────────┼──────────────┤
//!   request sent   send renewal    stop work      work must have stopped
//! ```
//!
//! The answer to the request may come at any time. The holder measures the lease from just before it sends a request,
//! and the leader from after it receives it. The lease therefore ends at the holder before it can be granted elsewhere,
//! provided that the two clock rates differ by less than 20%.

use std::time::Duration;

use mutirao_wire::time::Time;

/// A lease that this process holds, measured by its own clock. That clock must keep running while the system is
/// suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HeldLease {
    sent: Time,
    ttl: Duration,
}

impl HeldLease {
    /// Creates a lease from a grant. `sent` is when the request was sent, and must be read before sending it. `ttl`
    /// comes from the answer.
    pub const fn new(sent: Time, ttl: Duration) -> HeldLease {
        HeldLease { sent, ttl }
    }

    /// Records the answer to a renewal that was sent at `sent`. Answers may arrive in any order. After the lease has
    /// lapsed, a renewal changes nothing: the holder has stopped and must request the lease again.
    pub fn renewed(&mut self, sent: Time, ttl: Duration, now: Time) {
        if !self.is_lapsed(now) && sent > self.sent {
            *self = HeldLease { sent, ttl };
        }
    }

    /// When to send the next renewal.
    pub fn renew_at(&self) -> Time {
        self.sent + self.ttl / 3
    }

    /// When to tell the protected work to stop: after 80 % of the TTL.
    pub fn stop_at(&self) -> Time {
        // Divide first, to avoid an overflow.
        self.sent + self.ttl / 5 * 4
    }

    /// When the protected work must have stopped, by force if necessary.
    pub fn ends_at(&self) -> Time {
        self.sent + self.ttl
    }

    /// Whether the lease can no longer be relied on. True after a suspension that was too long, because the clock has
    /// jumped.
    pub fn is_lapsed(&self, now: Time) -> bool {
        now >= self.stop_at()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_micros(ms * 1000)
    }

    #[test]
    fn a_lease_counts_from_when_it_was_asked_for() {
        let lease = HeldLease::new(at(1000), Duration::from_secs(9));
        assert_eq!((lease.renew_at(), lease.stop_at(), lease.ends_at()), (at(4000), at(8200), at(10_000)));
        assert!(!lease.is_lapsed(at(8199)));
        assert!(lease.is_lapsed(at(8200)));
        assert!(lease.is_lapsed(Time::FAR), "after a suspension");
        assert!(HeldLease::new(at(1), Duration::MAX).stop_at() > at(u64::MAX / 2000), "no term overflows");
    }

    #[test]
    fn a_renewal_counts_from_when_it_was_sent_and_only_while_the_lease_holds() {
        let ttl = Duration::from_secs(10);
        let mut lease = HeldLease::new(at(0), ttl);
        lease.renewed(at(3000), ttl, at(7000));
        assert_eq!(lease.stop_at(), at(11_000));
        lease.renewed(at(2000), ttl, at(7500));
        assert_eq!(lease.stop_at(), at(11_000), "an answer that was overtaken");
        lease.renewed(at(10_000), ttl, at(11_000));
        assert!(lease.is_lapsed(at(11_000)), "an answer that comes too late");
    }
}
