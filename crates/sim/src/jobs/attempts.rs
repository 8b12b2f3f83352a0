//! Tracks which worker received and started each job attempt, and checks that no attempt runs twice.

use std::collections::BTreeMap;

use mutirao_wire::Attempt;
use mutirao_wire::time::Time;

use crate::context::InvariantResult;
use crate::network::HostId;

/// Records where an attempt was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AttemptStart {
    worker: HostId,
    /// The worker's start count at that time. A different count later means that it has restarted.
    incarnation: u64,
    /// Whether the worker was told to stop the attempt, and so has forgotten it.
    dropped: bool,
}

/// The record of an attempt that was sent to a worker.
#[derive(Clone, Debug)]
struct SentAttempt {
    /// The worker to which the attempt was sent.
    worker: HostId,
    start: Option<AttemptStart>,
}

/// Tracks all attempts of a world.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptTracker {
    entries: BTreeMap<Attempt, SentAttempt>,
    /// Attempts that a restarted master is holding for the workers that had begun them, each with its worker and the
    /// time at which the reservation expires.
    reserved: BTreeMap<Attempt, (HostId, Time)>,
}

impl AttemptTracker {
    /// Records that an attempt was sent to a worker. Fails if it was ever sent to a different worker, even before a
    /// restart.
    pub(super) fn record_assigned(&mut self, attempt: &Attempt, worker: HostId) -> InvariantResult {
        let first = self.entries.entry(attempt.clone()).or_insert(SentAttempt { worker, start: None }).worker;
        if first != worker {
            return Err(format!("{attempt:?} was sent to worker {first} and then to worker {worker}"));
        }
        Ok(())
    }

    /// Allows an attempt that has not started to be sent to another worker, as a successor is after its return.
    pub(super) fn forget_unstarted(&mut self, attempt: &Attempt) {
        if self.entries.get(attempt).is_some_and(|entry| entry.start.is_none()) {
            self.entries.remove(attempt);
        }
    }

    /// Records that a worker has started an attempt. Fails if the attempt was never sent, was started before, or has a
    /// number above `max_attempt`.
    pub(super) fn record_started(
        &mut self,
        attempt: &Attempt,
        max_attempt: u64,
        worker: HostId,
        incarnation: u64,
    ) -> InvariantResult {
        if u64::from(attempt.attempt) > max_attempt {
            return Err(format!("{attempt:?} is started, but only {max_attempt} attempts are allowed"));
        }
        let Some(entry) = self.entries.get_mut(attempt) else {
            return Err(format!("{attempt:?} is started on worker {worker}, but nobody has sent it"));
        };
        match entry.start.replace(AttemptStart { worker, incarnation, dropped: false }) {
            Some(before) => Err(started_twice(attempt, worker, before.worker)),
            None => Ok(()),
        }
    }

    /// Records that a restarted master reserves an attempt, up to the time `until`, for the `worker` that had begun it.
    pub(super) fn record_reserved(&mut self, attempt: Attempt, worker: HostId, until: Time) {
        self.reserved.insert(attempt, (worker, until));
    }

    /// Records that a worker was told to stop an attempt, or has reported its failure.
    pub(crate) fn record_dropped(&mut self, attempt: &Attempt, worker: HostId) {
        let starts = self.entries.get_mut(attempt).map(|entry| entry.start.iter_mut());
        starts.into_iter().flatten().filter(|start| start.worker == worker).for_each(|start| start.dropped = true);
    }

    /// Invariant: a job is not started again while it is reserved for a worker that still has the previous attempt.
    /// `incarnation` returns the start count of a worker.
    pub(super) fn check_reservation(
        &self,
        attempt: &Attempt,
        by: HostId,
        now: Time,
        incarnation: impl Fn(HostId) -> u64,
    ) -> InvariantResult {
        let before = Attempt { job_id: attempt.job_id.clone(), attempt: attempt.attempt.saturating_sub(1) };
        let (Some((worker, until)), Some(entry)) = (self.reserved.get(&before), self.entries.get(&before)) else {
            return Ok(());
        };
        let has = entry.start.is_some_and(|start| start.incarnation == incarnation(*worker) && !start.dropped);
        if has && by != *worker && now < *until {
            return Err(format!(
                "{attempt:?} is started on worker {by}, but worker {worker} had begun the job before the restart"
            ));
        }
        Ok(())
    }

    /// The number of started attempts.
    pub(super) fn count(&self) -> u64 {
        self.entries.values().filter(|entry| entry.start.is_some()).count() as u64
    }
}

/// The error message for an attempt number that was used for two starts.
pub(crate) fn started_twice(attempt: &Attempt, worker: HostId, before: HostId) -> String {
    format!("{attempt:?} is started on worker {worker}, but was already started on worker {before}")
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;

    use super::*;

    fn attempt() -> Attempt {
        Attempt { job_id: JobId::new("master-0-1-0").unwrap(), attempt: 1 }
    }

    #[test]
    fn an_attempt_starts_once_even_across_restarts() {
        let mut all = AttemptTracker::default();
        assert!(all.record_started(&attempt(), 3, 5, 1).is_err(), "nobody has sent it");
        all.record_assigned(&attempt(), 5).unwrap();
        assert!(all.record_started(&attempt(), 0, 5, 1).is_err(), "more than are allowed");
        all.record_started(&attempt(), 3, 5, 1).unwrap();
        assert!(all.clone().record_started(&attempt(), 3, 5, 2).is_err(), "a new process starts it again");
        assert!(all.record_assigned(&attempt(), 6).is_err(), "it goes to a second worker");
        assert_eq!(all.count(), 1);
        all.record_reserved(attempt(), 5, Time::from_micros(9));
        let next = Attempt { attempt: 2, ..attempt() };
        let check_reservation =
            |by, now, incarnation| all.check_reservation(&next, by, Time::from_micros(now), |_| incarnation);
        assert!(check_reservation(6, 8, 1).is_err(), "worker 5 still has it");
        assert!(
            check_reservation(5, 8, 1).is_ok()
                && check_reservation(6, 9, 1).is_ok()
                && check_reservation(6, 8, 2).is_ok()
        );
    }
}
