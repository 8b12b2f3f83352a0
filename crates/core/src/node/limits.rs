//! Passes the raised limits of running jobs on to their workers and lenders.
//!
//! Nothing is acknowledged. The limits are sent again until the attempt ends, which covers lost connections, restarts,
//! commands that had not started yet, and memory that becomes free later.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;

use super::subjects::Raiser;

const REPEAT_EVERY: Duration = Duration::from_secs(2);

impl Raiser<'_> {
    /// Sends the limits of those of these jobs that need it. Returns how many are known not to get them now.
    pub(super) fn raise(&mut self, jobs: &[JobNumber], now: Time) -> u64 {
        let mut not_raised = 0;
        for (worker, limits) in jobs.iter().filter_map(|number| self.queue.raised_limits(*number)) {
            let is_borrowed = self.slots.as_deref_mut().is_some_and(|slots| slots.raise(&limits, now));
            not_raised += u64::from(!is_borrowed && !self.farm.raise(worker, &limits));
        }
        not_raised
    }

    pub(super) fn raise_again(&mut self, (): (), now: Time) {
        let jobs = self.queue.raised_jobs();
        self.raise(&jobs, now);
    }

    /// Must follow each input.
    #[inline]
    pub(super) fn plan(&mut self) {
        if self.queue.has_raised_jobs() {
            self.raise_timer.due.get_or_insert(self.own.now + REPEAT_EVERY);
        }
    }
}
