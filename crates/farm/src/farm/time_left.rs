//! Counts down the time of workers that have an end, between their reports of it.

use std::time::Duration;

use mutirao_wire::time::Time;

use super::Demand;
use super::state_machine::Farm;
use super::worker::Worker;

/// How old the counted times may be. Each count visits all workers.
const COUNT_EVERY: Duration = Duration::from_millis(100);

impl Worker {
    #[inline]
    pub(super) fn has_time_for(&self, demand: &Demand<'_>) -> bool {
        demand.time.fits(self.stock().and_then(|stock| stock.time))
    }
}

impl Farm {
    /// Brings the times up to date. Call it before jobs are placed or slots are offered.
    #[inline]
    pub fn count_down(&mut self, now: Time) {
        if now < self.next_count {
            return;
        }
        self.next_count = Time::FAR;
        for native in self.workers.values_mut().filter_map(|worker| worker.native_mut()) {
            if let Some(time) = native.stock.as_mut().and_then(|stock| stock.time.as_mut()) {
                time.left = native.ends_at.since(now);
                self.next_count = now + COUNT_EVERY;
            }
        }
    }

    /// Whether some worker would start such jobs if it had more time.
    pub fn lacks_time_for(&self, demand: &Demand<'_>) -> bool {
        let timeless = Demand { time: Default::default(), ..*demand };
        self.workers.values().any(|worker| !worker.has_time_for(demand) && worker.could_take(&timeless))
    }
}
