//! Explains why a job does not start on time-limited workers, and buries a job that is too long for all of them.

use mutirao_queue::queue::{JobClassId, OUTLASTED_REASON};
use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_wire::Attempt;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Time, exact_duration_text, human_duration};

use super::dispatch::requirements_of;
use super::subjects::{JobHandler, WaitExplainer};

impl JobHandler<'_> {
    /// Buries a job that has outlasted its worker if no worker will have enough time. Call it after the queue has
    /// recorded the loss.
    pub(super) fn bury_if_too_long(&mut self, attempt: &Attempt, loss: AttemptLoss, now: Time) {
        if matches!(loss, AttemptLoss::TimeUp { .. }) {
            let others = self.alternatives_for(attempt);
            self.queue.bury_if_too_long(attempt, &others, now);
        }
    }
}

impl WaitExplainer<'_> {
    /// Explains that the jobs of a class are waiting because the workers have too little time left.
    pub(super) fn why_no_time(&self, class: JobClassId) -> Option<(Cause, String)> {
        let demand = requirements_of(self.queue, class);
        let need = demand.time;
        if need.needs_unlimited {
            return Some((Cause::Outlasted, format!("waits for a worker without an end: {OUTLASTED_REASON}")));
        }
        let is_short_elsewhere =
            self.slots.as_deref().is_some_and(|slots| slots.workers_without_time(need).next().is_some());
        if !(self.farm.lacks_time_for(&demand) || is_short_elsewhere && !demand.is_local) {
            return None;
        }
        if self.farm.could_take(None, &demand) {
            return Some((Cause::Busy, "waits: the workers on which it would have enough time are busy".to_owned()));
        }
        let why = if need.usual > need.limit.max(need.lost) {
            format!(
                "the {} that the jobs of its batch usually take (give it a --checkpoint)",
                human_duration(need.usual)
            )
        } else if need.limit.is_zero() {
            format!("a job that the end of a worker has already stopped after {}", human_duration(need.lost))
        } else {
            let limit = exact_duration_text(need.limit.as_secs() * 1000);
            format!("its time limit of {limit} (state a shorter one, or give it a --checkpoint)")
        };
        Some((Cause::NoTime, format!("waits: no worker has enough time left for {why}")))
    }
}
