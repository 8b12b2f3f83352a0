//! Records which worker received and started each attempt, and checks for forbidden repetitions.

use mutirao_sorted::SortedMap;
use mutirao_wire::Attempt;
use mutirao_wire::time::Time;

use crate::context::Check;
use crate::network::Host;

/// One start of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Start {
    worker: Host,
    /// The start count of the worker.
    life: u64,
    /// Whether the worker was told to stop the attempt, and so has forgotten it.
    dropped: bool,
}

/// What is known about an attempt that was sent.
#[derive(Clone, Debug)]
struct Entry {
    /// The worker to which it was sent.
    worker: Host,
    start: Option<Start>,
}

/// All attempts.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    entries: SortedMap<Attempt, Entry>,
    /// Attempts that a restarted master reserves: for which worker, and until when.
    held: SortedMap<Attempt, (Host, Time)>,
}

impl Attempts {
    /// Invariant: an attempt is sent to only one worker, whoever was restarted.
    pub(super) fn ordered(&mut self, attempt: &Attempt, worker: Host) -> Check {
        let first = self.entries.entry(attempt.clone()).or_insert(Entry { worker, start: None }).worker;
        if first != worker {
            return Err(format!("{attempt:?} was sent to worker {first} and then to worker {worker}"));
        }
        Ok(())
    }

    /// Invariant: no two starts of a job have the same attempt number. `most` is the highest allowed one.
    pub(super) fn started(&mut self, attempt: &Attempt, most: u64, worker: Host, life: u64) -> Check {
        if u64::from(attempt.attempt) > most {
            return Err(format!("{attempt:?} is started, but only {most} attempts are allowed"));
        }
        let Some(entry) = self.entries.get_mut(attempt) else {
            return Err(format!("{attempt:?} is started on worker {worker}, but nobody has sent it"));
        };
        match entry.start.replace(Start { worker, life, dropped: false }) {
            Some(before) => Err(started_twice(attempt, worker, before.worker)),
            None => Ok(()),
        }
    }

    /// Records that a restarted master reserves an attempt for `worker`, which had begun it, until then.
    pub(super) fn held(&mut self, attempt: Attempt, worker: Host, until: Time) {
        self.held.insert(attempt, (worker, until));
    }

    /// Records that a worker was told to stop an attempt, or has reported its failure.
    pub(super) fn dropped(&mut self, attempt: &Attempt, worker: Host) {
        let starts = self.entries.get_mut(attempt).map(|entry| entry.start.iter_mut());
        starts.into_iter().flatten().filter(|start| start.worker == worker).for_each(|start| start.dropped = true);
    }

    /// Invariant: a job is not started again while it is reserved for a worker that still has the attempt before.
    /// `life` returns the start count of a worker.
    pub(super) fn takes(&self, attempt: &Attempt, by: Host, now: Time, life: impl Fn(Host) -> u64) -> Check {
        let before = Attempt { job_id: attempt.job_id.clone(), attempt: attempt.attempt.saturating_sub(1) };
        let (Some((worker, until)), Some(entry)) = (self.held.get(&before), self.entries.get(&before)) else {
            return Ok(());
        };
        let has = entry.start.is_some_and(|start| start.life == life(*worker) && !start.dropped);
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

/// Says that an attempt number was used for two starts.
pub(crate) fn started_twice(attempt: &Attempt, worker: Host, before: Host) -> String {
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
    fn an_attempt_is_started_once_whoever_was_restarted() {
        let mut all = Attempts::default();
        assert!(all.started(&attempt(), 3, 5, 1).is_err(), "nobody has sent it");
        all.ordered(&attempt(), 5).unwrap();
        assert!(all.started(&attempt(), 0, 5, 1).is_err(), "more than are allowed");
        all.started(&attempt(), 3, 5, 1).unwrap();
        assert!(all.clone().started(&attempt(), 3, 5, 2).is_err(), "a new process starts it again");
        assert!(all.ordered(&attempt(), 6).is_err(), "it goes to a second worker");
        assert_eq!(all.count(), 1);
        all.held(attempt(), 5, Time::from_micros(9));
        let next = Attempt { attempt: 2, ..attempt() };
        let takes = |by, now, life| all.takes(&next, by, Time::from_micros(now), |_| life);
        assert!(takes(6, 8, 1).is_err(), "worker 5 still has it");
        assert!(takes(5, 8, 1).is_ok() && takes(6, 9, 1).is_ok() && takes(6, 8, 2).is_ok());
    }
}
