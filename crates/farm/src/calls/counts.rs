//! Counts the answered calls of each method, for the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::histogram::Histogram;
use mutirao_wire::{Call, Place, ServiceName};

/// The maximum number of methods that are counted separately. It is needed because some services accept any method
/// name.
const MAX_METHODS: usize = 256;

/// Statistics on the calls of one method.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallStats {
    /// The number of calls that were answered with an error.
    pub errors: u64,
    /// The latency from each call's arrival to its answer.
    pub latency: Histogram,
}

/// The key for call statistics: the service and method, and where the calls were served. Methods first seen after the
/// table was full share one entry, with `None` as the method.
pub type CallStatsKey = (Option<(ServiceName, ServiceName)>, Place);

/// The call statistics since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CallStatsTable(pub(super) BTreeMap<CallStatsKey, Box<CallStats>>);

impl CallStatsTable {
    pub(super) fn add(&mut self, call: &Call, place: Place, is_error: bool, took: Duration) {
        let mut key = (Some((call.service.clone(), call.method.clone())), place);
        if self.0.len() >= MAX_METHODS && !self.0.contains_key(&key) {
            key.0 = None;
        }
        let stats = self.0.entry(key).or_default();
        stats.errors += u64::from(is_error);
        stats.latency.record(took);
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::Json;

    use super::*;

    #[test]
    fn methods_beyond_the_limit_are_counted_together() {
        let mut counts = CallStatsTable::default();
        for nth in (0..1000).chain([0]) {
            let method = ServiceName::new(format!("m{nth}")).unwrap();
            let timeout = Duration::ZERO;
            let call =
                Call { service: ServiceName::run(), method, params: Json::null(), timeout, hops: 0, ignored: None };
            counts.add(&call, Place::Worker, true, timeout);
        }
        assert_eq!(counts.0.len(), MAX_METHODS + 1);
        assert_eq!(counts.0[&(None, Place::Worker)].errors, 1000 - MAX_METHODS as u64);
    }
}
