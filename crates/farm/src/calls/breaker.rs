//! A circuit breaker for each instance: one that failed several times in a row is tried last for a while.
//!
//! Here, an *instance* is a node that can serve a call: this node, a worker or a peer.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

/// How many failures in a row open the breaker.
const FAILURE_THRESHOLD: u32 = 3;

/// How long the breaker stays open. After that, a single further failure reopens it.
const OPEN_DURATION: Duration = Duration::from_secs(5);

/// The maximum number of failing instances that are tracked.
const MAX_TRACKED: usize = 4096;

/// The breakers of instances that failed recently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CircuitBreakers {
    failures: BTreeMap<ServerId, (u32, Time)>,
}

impl CircuitBreakers {
    /// Whether this instance's breaker is closed, so that it is tried in the normal order.
    pub(super) fn is_closed(&self, instance: &ServerId, now: Time) -> bool {
        self.failures
            .get(instance)
            .is_none_or(|(count, last)| *count < FAILURE_THRESHOLD || *last + OPEN_DURATION <= now)
    }

    pub(super) fn record_failure(&mut self, instance: &ServerId, now: Time) {
        if let Some((count, last)) = self.failures.get_mut(instance) {
            *count = count.saturating_add(1);
            *last = now;
        } else if self.failures.len() < MAX_TRACKED {
            self.failures.insert(instance.clone(), (1, now));
        }
    }

    pub(super) fn record_success(&mut self, instance: &ServerId) {
        if !self.failures.is_empty() {
            self.failures.remove(instance);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_consecutive_failures_open_the_breaker_for_five_seconds() {
        let mut breakers = CircuitBreakers::default();
        let instance = ServerId::new("w").unwrap();
        let at = |ms: u64| Time::ZERO + Duration::from_millis(ms);
        breakers.record_failure(&instance, at(0));
        breakers.record_failure(&instance, at(1));
        assert!(breakers.is_closed(&instance, at(1)));
        breakers.record_success(&instance);
        for ms in 2..5 {
            breakers.record_failure(&instance, at(ms));
        }
        assert!(!breakers.is_closed(&instance, at(5003)));
        assert!(breakers.is_closed(&instance, at(5004)), "one may try again");
        breakers.record_failure(&instance, at(5004));
        assert!(!breakers.is_closed(&instance, at(5005)), "a failure opens it again");
    }
}
