//! Caches the remaining lifetime of offered workers, so that lenders stop offering them for jobs that would not finish
//! in time.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::MAX_WORKERS;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::ServerId;
use mutirao_wire::slots::OfferedSlots;
use mutirao_wire::time::Time;
use mutirao_wire::time_left::TimeLeft;

use crate::slots::SlotLoans;

/// How long the lifetimes are cached. A worker may have been restarted with more time, which only a new offer reveals.
const CACHE_TTL: Duration = Duration::from_secs(20);

/// The delay between the cache expiring and this master asking lenders again for the workers that it had excluded.
const REQUEST_DELAY: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OfferedTimes {
    by_worker: BTreeMap<ServerId, TimeLeft>,
    expires_at: Option<Time>,
}

impl OfferedTimes {
    pub(super) fn record(&mut self, offer: &OfferedSlots) {
        self.by_worker.remove(&offer.worker);
        if self.by_worker.len() < MAX_WORKERS {
            self.by_worker.extend(offer.time.map(|time| (offer.worker.clone(), time)));
        }
    }

    /// Clears the cache if it has expired. Returns when the waiting jobs must next be checked.
    pub(super) fn expire(&mut self, now: Time) -> Option<Time> {
        if self.expires_at.is_some_and(|until| until <= now) {
            *self = OfferedTimes::default();
            return Some(now + REQUEST_DELAY);
        }
        (!self.by_worker.is_empty()).then(|| *self.expires_at.get_or_insert(now + CACHE_TTL))
    }
}

impl SlotLoans {
    /// The workers whose remaining lifetime, when last offered, was too short for `need`.
    pub fn workers_without_time(&self, need: TimeRequirement) -> impl Iterator<Item = &ServerId> {
        self.borrowing
            .times
            .by_worker
            .iter()
            .filter(move |(_, time)| !need.fits(Some(**time)))
            .map(|(worker, _)| worker)
    }
}
