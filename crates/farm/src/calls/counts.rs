//! Counts the answered calls of each method, for the metrics.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::histogram::Histogram;
use mutirao_wire::{Call, Place, ServiceName};

/// How many methods are counted apart. Callers choose the names where a service accepts any method.
const MAX_METHODS: usize = 256;

/// The calls of one method.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tally {
    /// How many of them were answered with an error.
    pub errors: u64,
    /// The time from the arrival of each to its answer.
    pub took: Histogram,
}

/// The service and the method, or `None` for all that came after the table was full; and who served them.
pub type Counted = (Option<(ServiceName, ServiceName)>, Place);

/// The tallies since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Counts(pub(super) SortedMap<Counted, Box<Tally>>);

impl Counts {
    pub(super) fn add(&mut self, call: &Call, place: Place, is_error: bool, took: Duration) {
        let mut key = (Some((call.service.clone(), call.method.clone())), place);
        if self.0.len() >= MAX_METHODS && !self.0.contains_key(&key) {
            key.0 = None;
        }
        let tally = self.0.entry(key).or_default();
        tally.errors += u64::from(is_error);
        tally.took.record(took);
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::Json;

    use super::*;

    #[test]
    fn methods_beyond_the_limit_are_counted_together() {
        let mut counts = Counts::default();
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
