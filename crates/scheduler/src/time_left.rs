//! Learns how long the jobs of a batch usually take, so that they do not start on a worker that will end too soon.

use std::time::Duration;

use mutirao_queue::queue::Queue;
use mutirao_wire::Attempt;
use mutirao_wire::time::Time;

use crate::AlternativeWorkers;

/// The number of recent successful jobs from which the typical duration is estimated.
const DURATION_SAMPLES: usize = 5;

/// The durations of a workload's most recent successful jobs, in whole seconds. Not persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RecentDurations {
    recent: Vec<u64>,
    /// The typical duration. The median is used so that a single outlier cannot leave workers idle.
    pub(crate) median: Duration,
}

impl RecentDurations {
    #[inline]
    pub(crate) fn add(&mut self, took: Duration) {
        if took.as_secs() == 0 && self.recent.is_empty() {
            return;
        }
        self.recent.insert(0, took.as_secs());
        self.recent.truncate(DURATION_SAMPLES);
        let mut sorted = self.recent.clone();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        // Add a second to compensate for rounding down. Sub-second jobs lose so little when interrupted that they are
        // never held back.
        self.median = Duration::from_secs(if median == 0 { 0 } else { median + 1 });
    }
}

impl AlternativeWorkers {
    /// Buries (gives up on) a job that has repeatedly run into its workers' time limits, unless another local worker or
    /// a borrowed one may still run it.
    pub fn bury_if_too_long(&self, queue: &mut Queue, attempt: &Attempt, now: Time) {
        if self.local.is_empty() && !self.may_borrow {
            queue.bury_if_too_long(attempt, now);
        }
    }
}
