//! Counts down the remaining lifetime of time-limited workers between their reports.

use std::time::Duration;

use mutirao_wire::time::Time;

use super::state_machine::Farm;

/// The interval between updates of the workers' remaining lifetimes. They are not updated more often because each
/// update visits all workers.
const COUNTDOWN_INTERVAL: Duration = Duration::from_millis(100);

impl Farm {
    /// Updates the workers' remaining lifetimes. Call it before placing jobs or offering slots.
    #[inline]
    pub fn update_lifetimes(&mut self, now: Time) {
        if now < self.next_countdown {
            return;
        }
        self.next_countdown = Time::FAR;
        for native in self.workers.values_mut().filter_map(|worker| worker.native_mut()) {
            if let Some(time) = native.resources.as_mut().and_then(|resources| resources.time.as_mut()) {
                time.left = native.ends_at.since(now);
                self.next_countdown = now + COUNTDOWN_INTERVAL;
            }
        }
    }
}
