//! Sends the changed time limits and raised memory limits of running jobs to their workers or lenders.
//!
//! These messages are not acknowledged. They are resent until the attempt ends, which covers lost connections,
//! restarts, commands that have not started yet, and memory that becomes free later.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;

use super::subjects::LimitSender;

const RESEND_INTERVAL: Duration = Duration::from_secs(2);

impl LimitSender<'_> {
    /// Sends the raised limits of these jobs to their workers or lenders, skipping jobs whose limits are unchanged.
    /// Returns the number of jobs whose limits cannot be raised at the moment.
    pub(super) fn raise(&mut self, jobs: &[JobNumber], now: Time) -> u64 {
        let mut not_raised = 0;
        for (worker, limits) in jobs.iter().filter_map(|number| self.queue.raised_limits(*number)) {
            let is_borrowed = self.slots.as_deref_mut().is_some_and(|slots| slots.raise_limits(&limits, now));
            not_raised +=
                u64::from(!is_borrowed && !self.farm.raise_limits(worker, &limits, |it| self.scheduler.lendable(it)));
        }
        not_raised
    }

    pub(super) fn resend_limits(&mut self, (): (), now: Time) {
        let jobs = self.queue.jobs_with_raised_limits();
        self.raise(&jobs, now);
    }

    /// Starts the resend timer if any job has raised limits. Must be called after each input.
    #[inline]
    pub(super) fn schedule_resend(&mut self) {
        if self.queue.has_raised_limits() {
            self.raise_timer.due.get_or_insert(self.own.now + RESEND_INTERVAL);
        }
    }
}
