//! Explains why a job does not start on workers that have an end, and gives up one that is too long for all workers.

use mutirao_queue::queue::{AFTER_OUTLASTING, Pair};
use mutirao_state_machine::attempts::Loss;
use mutirao_wire::Attempt;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Time, exact_text, spoken};

use super::dispatch::demand_of;
use super::subjects::{Jobs, Waits};

impl Jobs<'_> {
    /// Call it after the queue has learnt of this loss.
    pub(super) fn review_length(&mut self, attempt: &Attempt, loss: Loss, now: Time) {
        if matches!(loss, Loss::TimeUp { .. }) {
            let others = self.others(attempt);
            self.queue.bury_if_too_long(attempt, &others, now);
        }
    }
}

impl Waits<'_> {
    /// Why the jobs of a pair wait, if the ends of workers keep them away.
    pub(super) fn why_no_time(&self, pair: Pair) -> Option<(Cause, String)> {
        let demand = demand_of(self.queue, pair);
        let need = demand.time;
        if need.is_endless {
            return Some((Cause::Outlasted, format!("waits for a worker without an end: {AFTER_OUTLASTING}")));
        }
        let is_short_elsewhere = self.slots.as_deref().is_some_and(|slots| slots.short_of(need).next().is_some());
        if !(self.farm.lacks_time_for(&demand) || is_short_elsewhere && !demand.is_local) {
            return None;
        }
        if self.farm.could_take(None, &demand) {
            return Some((Cause::Busy, "waits: the workers on which it would have enough time are busy".to_owned()));
        }
        let why = if need.usual > need.limit.max(need.lost) {
            format!("the {} that the jobs of its batch usually take (give it a --checkpoint)", spoken(need.usual))
        } else if need.limit.is_zero() {
            format!("a job that the end of a worker has already stopped after {}", spoken(need.lost))
        } else {
            let limit = exact_text(need.limit.as_secs() * 1000);
            format!("its time limit of {limit} (state a shorter one, or give it a --checkpoint)")
        };
        Some((Cause::NoTime, format!("waits: no worker has enough time left for {why}")))
    }
}
