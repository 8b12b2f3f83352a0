//! A circuit breaker for each instance: one that failed several times in a row is tried last for a while.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

/// How many failures in a row open the breaker.
const FAILURES: u32 = 3;

/// How long the breaker stays open. Then one call tries again, and a failure opens it again.
const OPEN_FOR: Duration = Duration::from_secs(5);

/// Maximum number of instances with recent failures that are remembered.
const MAX_REMEMBERED: usize = 4096;

/// The breakers of instances that failed recently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Breakers {
    failures: SortedMap<ServerId, (u32, Time)>,
}

impl Breakers {
    /// Whether this instance may be tried like any other.
    pub(super) fn is_closed(&self, who: &ServerId, now: Time) -> bool {
        self.failures.get(who).is_none_or(|(count, last)| *count < FAILURES || *last + OPEN_FOR <= now)
    }

    /// The instance has failed.
    pub(super) fn failed(&mut self, who: &ServerId, now: Time) {
        if let Some((count, last)) = self.failures.get_mut(who) {
            *count = count.saturating_add(1);
            *last = now;
        } else if self.failures.len() < MAX_REMEMBERED {
            self.failures.insert(who.clone(), (1, now));
        }
    }

    /// The instance has succeeded.
    pub(super) fn succeeded(&mut self, who: &ServerId) {
        if !self.failures.is_empty() {
            self.failures.remove(who);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_failures_in_a_row_open_it_for_five_seconds() {
        let mut breakers = Breakers::default();
        let who = ServerId::new("w").unwrap();
        let at = |ms: u64| Time::ZERO + Duration::from_millis(ms);
        breakers.failed(&who, at(0));
        breakers.failed(&who, at(1));
        assert!(breakers.is_closed(&who, at(1)));
        breakers.succeeded(&who);
        for ms in 2..5 {
            breakers.failed(&who, at(ms));
        }
        assert!(!breakers.is_closed(&who, at(5003)));
        assert!(breakers.is_closed(&who, at(5004)), "one may try again");
        breakers.failed(&who, at(5004));
        assert!(!breakers.is_closed(&who, at(5005)), "a failure opens it again");
    }
}
