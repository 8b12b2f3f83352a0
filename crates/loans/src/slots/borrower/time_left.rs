//! Remembers which offered workers have an end, so that their lenders stop offering them for jobs that do not fit.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::MAX_WORKERS;
use mutirao_wire::ServerId;
use mutirao_wire::slots::Offered;
use mutirao_wire::time::Time;
use mutirao_wire::time_left::{TimeLeft, TimeNeed};

use crate::slots::Slots;

/// A worker may have been started again with more time, which only another offer shows.
const KEPT_FOR: Duration = Duration::from_secs(20);

/// How soon the lenders learn that these workers are wanted again.
const ASKED_AFTER: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OfferedTimes {
    by_worker: SortedMap<ServerId, TimeLeft>,
    kept_until: Option<Time>,
}

impl OfferedTimes {
    pub(super) fn note(&mut self, offer: &Offered) {
        self.by_worker.remove(&offer.worker);
        if self.by_worker.len() < MAX_WORKERS {
            self.by_worker.extend(offer.time.map(|time| (offer.worker.clone(), time)));
        }
    }

    /// Forgets the times when that is due. Returns when the waiting jobs must be looked at again.
    pub(super) fn review(&mut self, now: Time) -> Option<Time> {
        if self.kept_until.is_some_and(|until| until <= now) {
            *self = OfferedTimes::default();
            return Some(now + ASKED_AFTER);
        }
        (!self.by_worker.is_empty()).then(|| *self.kept_until.get_or_insert(now + KEPT_FOR))
    }
}

impl Slots {
    /// The workers that had too little time for such a job when they were last offered.
    pub fn short_of(&self, need: TimeNeed) -> impl Iterator<Item = &ServerId> {
        self.borrowing
            .times
            .by_worker
            .iter()
            .filter(move |(_, time)| !need.fits(Some(**time)))
            .map(|(worker, _)| worker)
    }
}
