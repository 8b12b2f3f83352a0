//! Quarantine: stops giving jobs to a worker of the classroom that fails fast while others succeed. Such a worker is idle
//! most of the time, so it would get, and spoil, most of the queue.
//!
//! It has only one service, so no other work is stopped. The queue avoids all other workers for the work that fails.
//!
//! ```text
//!   3 failures of a service in a row, each within 1 s of its start,      first time: 10 s without work
//!   while another worker did that service within the last 60 s      ──>  again within an hour: 10 min
//! ```
//!
//! A failure that says that a retry would not help is the job's fault, and does not count.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use mutirao_wire::{FailingWorker, MAX_SERVICES, ServerId, ServiceName};

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::Worker;

/// How many failures of one service in a row lead to quarantine.
const FAILURES: u32 = 3;

/// Only failures within this time count. After a longer time the worker has at least tried.
const FAST: Duration = Duration::from_secs(1);

/// How long another worker's success proves that the service works.
const PROOF: Duration = Duration::from_secs(60);

/// The length of the first quarantine. A program can restart in this time, and a false alarm does little harm.
const SHORT: Duration = Duration::from_secs(10);

/// The length of a repeated quarantine.
const LONG: Duration = Duration::from_secs(600);

/// A quarantine counts as repeated if it begins within this time after the beginning of the last one.
const MEMORY: Duration = Duration::from_secs(3600);

/// How one worker has done so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Conduct {
    /// The number of fast failures in a row for each service.
    streaks: SortedMap<ServiceName, u32>,
    quarantine: Option<Quarantine>,
    /// When the last quarantine began.
    last: Option<Time>,
}

/// A current quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Quarantine {
    pub(super) until: Time,
    /// One sentence with the reason and the length.
    pub(super) reason: String,
}

impl Worker {
    /// Whether it is foreign, or offers a single service that runs no commands.
    pub(super) fn has_one_purpose(&self) -> bool {
        self.foreign().is_some() || matches!(&self.services[..], [only] if only.name.as_str() != "shell")
    }
}

impl Farm {
    /// Whether the failures of this worker lead to quarantine.
    pub fn may_quarantine(&self, worker: &ServerId) -> bool {
        self.get(worker).is_some_and(Worker::has_one_purpose)
    }

    /// The workers that are in quarantine.
    pub fn quarantined(&self) -> impl Iterator<Item = FailingWorker> {
        self.workers.values().filter_map(|worker| {
            let reason = format!("worker {} {}", worker.name, worker.conduct.quarantine()?.reason);
            Some(FailingWorker { worker: worker.id.clone(), name: worker.name.clone(), reason })
        })
    }

    /// Ends the quarantine of a worker. Returns whether it was in one.
    pub fn end_quarantine(&mut self, worker: &ServerId) -> bool {
        let Some(key) = self.key_of(worker) else { return false };
        let conduct = self.workers.get_mut(&key).map(|worker| std::mem::take(&mut worker.conduct));
        self.settle(key);
        conduct.is_some_and(|conduct| conduct.quarantine.is_some())
    }
}

impl Conduct {
    /// The worker has finished a job of this service.
    pub(super) fn succeeded(&mut self, service: &ServiceName) {
        self.streaks.remove(service);
    }

    /// The worker has failed a job of this service after the time `took`. `proved`: another worker can do it. Returns
    /// the quarantine that begins now, if any.
    pub(super) fn failed(
        &mut self,
        service: &ServiceName,
        took: Duration,
        proved: bool,
        now: Time,
    ) -> Option<&Quarantine> {
        if took > FAST {
            self.streaks.remove(service);
            return None;
        }
        let streak = self.streaks.entry(service.clone()).or_default();
        *streak = streak.saturating_add(1);
        // Jobs that already run when a quarantine begins may still fail. They start no second one.
        if *streak < FAILURES || !proved || self.quarantine.is_some() {
            return None;
        }
        let length = match self.last {
            Some(last) if now.since(last) <= MEMORY => LONG,
            _ => SHORT,
        };
        let reason = format!(
            "failed {service} {streak} times in a row, each within {} s, while others succeed; no work for {} s",
            FAST.as_secs(),
            length.as_secs()
        );
        self.streaks.clear();
        self.last = Some(now);
        Some(self.quarantine.insert(Quarantine { until: now + length, reason }))
    }

    pub(super) fn quarantine(&self) -> Option<&Quarantine> {
        self.quarantine.as_ref()
    }

    /// Ends the quarantine if its time is over. Returns whether it did.
    pub(super) fn lift(&mut self, now: Time) -> bool {
        self.quarantine.take_if(|quarantine| quarantine.until <= now).is_some_and(|_| {
            self.streaks.clear();
            true
        })
    }
}

/// For each service, its last success, and the last one by another worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Successes {
    table: SortedMap<ServiceName, [Option<(WorkerKey, Time)>; 2]>,
}

impl Successes {
    /// This worker has finished a job of this service.
    pub(super) fn note(&mut self, service: &ServiceName, worker: WorkerKey, now: Time) {
        if let Some([last, other]) = self.table.get_mut(service) {
            if last.is_some_and(|(by, _)| by != worker) {
                *other = *last;
            }
            *last = Some((worker, now));
            return;
        }
        if self.table.len() >= 4 * MAX_SERVICES {
            self.table.retain(|_, [last, _]| last.is_some_and(|(_, at)| now.since(at) <= PROOF));
        }
        // If a thousand services succeed within a minute, the newest ones are not recorded. Then nobody is quarantined
        // for them.
        if self.table.len() < 4 * MAX_SERVICES {
            self.table.insert(service.clone(), [Some((worker, now)), None]);
        }
    }

    /// Whether another worker has finished a job of this service recently.
    pub(super) fn by_another(&self, service: &ServiceName, worker: WorkerKey, now: Time) -> bool {
        let of_late = |(by, at): (WorkerKey, Time)| by != worker && now.since(at) <= PROOF;
        self.table.get(service).is_some_and(|both| both.iter().flatten().copied().any(of_late))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_millis(20);

    fn second(n: u64) -> Time {
        Time::ZERO + Duration::from_secs(n)
    }

    fn primes() -> ServiceName {
        ServiceName::new("primes").unwrap()
    }

    /// Fails three times at `now`. Returns the length of the quarantine that begins, if any.
    fn thrice(conduct: &mut Conduct, now: Time) -> Option<Duration> {
        assert_eq!(conduct.failed(&primes(), QUICK, true, now), None);
        assert_eq!(conduct.failed(&primes(), QUICK, true, now), None);
        conduct.failed(&primes(), QUICK, true, now).map(|quarantine| quarantine.until.since(now))
    }

    #[test]
    fn three_fast_failures_are_ten_seconds_then_ten_minutes_within_an_hour() {
        let mut conduct = Conduct::default();
        assert_eq!(thrice(&mut conduct, second(0)), Some(SHORT));
        assert!(!conduct.lift(second(9)));
        assert!(conduct.lift(second(10)));
        assert!(!conduct.lift(second(11)), "only once");
        assert_eq!(thrice(&mut conduct, second(3600)), Some(LONG));
        assert!(conduct.lift(second(4200)));
        assert_eq!(
            thrice(&mut conduct, second(3600 + 3601)),
            Some(SHORT),
            "after an hour the last quarantine is forgotten"
        );
    }

    #[test]
    fn a_success_or_a_slow_failure_breaks_the_row() {
        let mut conduct = Conduct::default();
        for breaks in [true, false] {
            conduct.failed(&primes(), QUICK, true, second(0));
            conduct.failed(&primes(), QUICK, true, second(0));
            if breaks {
                conduct.succeeded(&primes());
            } else {
                conduct.failed(&primes(), FAST + QUICK, true, second(0));
            }
        }
        assert_eq!(conduct.failed(&primes(), FAST, true, second(0)), None);
        assert_eq!(
            conduct.failed(&ServiceName::run(), FAST, true, second(0)),
            None,
            "failures are counted for each service"
        );
        assert_eq!(conduct.failed(&primes(), FAST, true, second(0)), None);
        assert!(conduct.failed(&primes(), FAST, true, second(0)).is_some());
    }

    #[test]
    fn without_proof_that_it_can_be_done_nobody_is_blamed() {
        let mut conduct = Conduct::default();
        for _ in 0..10 {
            assert_eq!(conduct.failed(&primes(), QUICK, false, second(0)), None);
        }
        assert!(conduct.failed(&primes(), QUICK, true, second(0)).is_some(), "now there is a quarantine");
        assert_eq!(conduct.failed(&primes(), QUICK, true, second(0)), None, "one quarantine at a time");
    }

    #[test]
    fn proof_is_another_workers_and_a_minute_old_at_most() {
        let mut successes = Successes::default();
        let one = WorkerKey(1);
        let two = WorkerKey(2);
        successes.note(&primes(), one, second(0));
        assert!(!successes.by_another(&primes(), one, second(0)));
        assert!(successes.by_another(&primes(), two, second(60)));
        assert!(!successes.by_another(&primes(), two, second(61)));
        successes.note(&primes(), two, second(30));
        successes.note(&primes(), two, second(40));
        assert!(successes.by_another(&primes(), two, second(60)), "the one before is remembered");
        assert!(successes.by_another(&primes(), one, second(60)));
        assert!(!successes.by_another(&ServiceName::run(), one, second(60)));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut successes = Successes::default();
        for n in 0..5000 {
            successes.note(&ServiceName::new(format!("s{n}")).unwrap(), WorkerKey(1), second(0));
        }
        assert_eq!(successes.table.len(), 4 * MAX_SERVICES);
        successes.note(&primes(), WorkerKey(1), second(61));
        assert_eq!(successes.table.len(), 1);
    }
}
