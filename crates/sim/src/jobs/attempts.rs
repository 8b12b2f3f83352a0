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
    /// The start count of the job's master when it sent the attempt. A lender may pass it on much later.
    master: u64,
    /// Whether the worker was told to stop the attempt, and so has forgotten it.
    dropped: bool,
}

/// What is known about an attempt.
#[derive(Clone, Debug, Default)]
struct Entry {
    /// The start count of the master that last sent it, and the worker.
    order: Option<(u64, Host)>,
    /// The start count of the master that first sent it.
    first: Option<u64>,
    starts: Vec<Start>,
}

/// All attempts.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    entries: SortedMap<Attempt, Entry>,
    /// Attempts that a restarted master reserves: for which worker, and until when.
    held: SortedMap<Attempt, (Host, Time)>,
}

impl Attempts {
    /// Invariant: between two starts of a master, an attempt is sent to only one worker.
    pub(super) fn ordered(&mut self, attempt: &Attempt, worker: Host, life: u64) -> Check {
        let entry = self.entries.entry(attempt.clone()).or_default();
        if let Some((before, other)) = entry.order
            && before == life
            && other != worker
        {
            return Err(format!("the same master sent {attempt:?} to worker {other} and then to worker {worker}"));
        }
        entry.order = Some((life, worker));
        entry.first.get_or_insert(life);
        Ok(())
    }

    /// Invariant: an attempt is started once. Exceptions: its master was restarted since it first sent the attempt
    /// and may have forgotten it, or the worker was restarted and has lost it. `most` is the highest allowed attempt
    /// number of this job.
    pub(super) fn started(&mut self, attempt: &Attempt, most: u64, worker: Host, life: u64, master: u64) -> Check {
        if u64::from(attempt.attempt) > most {
            return Err(format!("{attempt:?} is started, but only {most} attempts are allowed"));
        }
        let Some(entry) = self.entries.get_mut(attempt) else {
            return Err(format!("{attempt:?} is started on worker {worker}, but nobody has sent it"));
        };
        for before in &entry.starts {
            let forgotten = if before.worker == worker {
                before.life != life || before.master != master
            } else {
                entry.first != Some(master)
            };
            if !forgotten {
                return Err(format!(
                    "{attempt:?} is started on worker {worker}, but was already started on worker {}",
                    before.worker
                ));
            }
        }
        let master = entry.order.map_or(master, |(life, _)| life);
        entry.starts.push(Start { worker, life, master, dropped: false });
        Ok(())
    }

    /// Records that a restarted master reserves an attempt for `worker`, which had begun it, until then.
    pub(super) fn held(&mut self, attempt: Attempt, worker: Host, until: Time) {
        self.held.insert(attempt, (worker, until));
    }

    /// Records that a worker was told to stop an attempt.
    pub(super) fn dropped(&mut self, attempt: &Attempt, worker: Host) {
        let starts = self.entries.get_mut(attempt).map(|entry| entry.starts.iter_mut());
        starts.into_iter().flatten().filter(|start| start.worker == worker).for_each(|start| start.dropped = true);
    }

    /// Invariant: a reserved attempt is not started by another worker while its own worker still has it. `life`
    /// returns the start count of a worker.
    pub(super) fn takes(&self, attempt: &Attempt, by: Host, now: Time, life: impl Fn(Host) -> u64) -> Check {
        let (Some((worker, until)), Some(entry)) = (self.held.get(attempt), self.entries.get(attempt)) else {
            return Ok(());
        };
        let mut starts = entry.starts.iter();
        let has = starts.any(|start| start.worker == *worker && start.life == life(*worker) && !start.dropped);
        if has && by != *worker && now < *until {
            return Err(format!(
                "{attempt:?} is started on worker {by}, but worker {worker} had begun it before the restart"
            ));
        }
        Ok(())
    }

    /// The number of started attempts.
    pub(super) fn count(&self) -> u64 {
        self.entries.values().map(|entry| entry.starts.len() as u64).sum()
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;

    use super::*;

    fn attempt() -> Attempt {
        Attempt { job_id: JobId::new("master-0-1-0").unwrap(), attempt: 1 }
    }

    #[test]
    fn an_attempt_is_started_once_unless_somebody_has_forgotten_it() {
        let mut all = Attempts::default();
        assert!(all.started(&attempt(), 3, 5, 1, 1).is_err(), "nobody has sent it");
        all.ordered(&attempt(), 5, 1).unwrap();
        all.started(&attempt(), 3, 5, 1, 1).unwrap();
        assert!(all.started(&attempt(), 3, 5, 1, 1).is_err(), "twice by one process");
        assert!(all.ordered(&attempt(), 6, 1).is_err(), "two workers in one life");
        all.started(&attempt(), 3, 5, 2, 1).unwrap();
        assert!(all.started(&attempt(), 3, 6, 1, 1).is_err(), "another worker in the same life of the master");
        all.ordered(&attempt(), 6, 2).unwrap();
        all.started(&attempt(), 3, 6, 1, 2).unwrap();
        assert!(all.started(&attempt(), 0, 6, 2, 2).is_err(), "more than are allowed");
        assert_eq!(all.count(), 3);
        all.held(attempt(), 6, Time::from_micros(9));
        let takes = |by, now, life| all.takes(&attempt(), by, Time::from_micros(now), |_| life);
        assert!(takes(5, 8, 1).is_err(), "worker 6 still has it");
        assert!(takes(6, 8, 1).is_ok() && takes(5, 9, 1).is_ok() && takes(5, 8, 2).is_ok());
    }
}
