//! Quarantines classroom workers that fail quickly while others succeed. Such a worker is nearly always idle, so it
//! would otherwise take and fail most of the queue.
//!
//! Only workers with a single service are quarantined, so no other work is affected. Any other worker keeps getting
//! jobs, except those of the workload that fails on it.
//!
//! ```text
//!   3 failures of a service in a row, each within 1 s of its start,      first time: 10 s without work
//!   while it succeeded on another worker within the last 60 s       ──>  again within an hour: 10 min
//! ```
//!
//! Non-retryable failures are considered the job's fault, and do not count.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{FailingWorker, MAX_SERVICES, ServerId, ServiceName};

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::FarmWorker;

/// How many failures of one service in a row lead to quarantine.
const FAILURE_THRESHOLD: u32 = 3;

/// Only attempts that fail within this time count towards quarantine. A slower failure suggests that the worker did
/// real work.
const FAST_FAILURE_LIMIT: Duration = Duration::from_secs(1);

/// How long a success on another worker counts as evidence that the service works.
const SUCCESS_WINDOW: Duration = Duration::from_secs(60);

/// The duration of the first quarantine: long enough for a program to restart, and short enough that a false alarm does
/// little harm.
const FIRST_QUARANTINE: Duration = Duration::from_secs(10);

/// The length of a repeated quarantine.
const REPEAT_QUARANTINE: Duration = Duration::from_secs(600);

/// A quarantine counts as a repeat if it starts within this time of the previous one's start.
const REPEAT_WINDOW: Duration = Duration::from_secs(3600);

/// One worker's failure streaks and quarantine state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WorkerFailureStats {
    /// The number of fast failures in a row for each service.
    streaks: BTreeMap<ServiceName, u32>,
    quarantine: Option<Quarantine>,
    /// When the last quarantine began.
    last_quarantined_at: Option<Time>,
}

/// A current quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Quarantine {
    pub(super) until: Time,
    /// A message that states the quarantine's reason and duration.
    pub(super) reason: String,
}

impl FarmWorker {
    /// Whether the worker is third-party, or offers a single service other than `shell`.
    pub(super) fn is_single_purpose(&self) -> bool {
        self.third_party().is_some() || matches!(&self.services[..], [only] if only.name.as_str() != "shell")
    }
}

impl Farm {
    /// Whether the failures of this worker lead to quarantine.
    pub fn may_quarantine(&self, worker: &ServerId) -> bool {
        self.get(worker).is_some_and(FarmWorker::is_single_purpose)
    }

    /// The workers that are in quarantine.
    pub fn quarantined(&self) -> impl Iterator<Item = FailingWorker> {
        self.workers.values().filter_map(|worker| {
            let reason = format!("worker {} {}", worker.name, worker.failure_stats.quarantine()?.reason);
            Some(FailingWorker { worker: worker.id.clone(), name: worker.name.clone(), reason })
        })
    }

    /// Ends the quarantine of a worker. Returns whether it was in one.
    pub fn end_quarantine(&mut self, worker: &ServerId) -> bool {
        let Some(key) = self.key_of(worker) else { return false };
        let stats = self.workers.get_mut(&key).map(|worker| std::mem::take(&mut worker.failure_stats));
        self.reindex(key);
        stats.is_some_and(|stats| stats.quarantine.is_some())
    }
}

impl WorkerFailureStats {
    /// Resets the failure streak of this service.
    pub(super) fn record_success(&mut self, service: &ServiceName) {
        self.streaks.remove(service);
    }

    /// Records that a job of this service failed after `took`. `works_elsewhere`: another worker has recently succeeded
    /// at it. Returns the quarantine that starts now, if any.
    pub(super) fn record_failure(
        &mut self,
        service: &ServiceName,
        took: Duration,
        works_elsewhere: bool,
        now: Time,
    ) -> Option<&Quarantine> {
        if took > FAST_FAILURE_LIMIT {
            self.streaks.remove(service);
            return None;
        }
        let streak = self.streaks.entry(service.clone()).or_default();
        *streak = streak.saturating_add(1);
        // Jobs that were already running when the quarantine began may still fail, and must not trigger another one.
        if *streak < FAILURE_THRESHOLD || !works_elsewhere || self.quarantine.is_some() {
            return None;
        }
        let length = match self.last_quarantined_at {
            Some(last) if now.since(last) <= REPEAT_WINDOW => REPEAT_QUARANTINE,
            _ => FIRST_QUARANTINE,
        };
        let reason = format!(
            "failed {service} {streak} times in a row, each within {} s, while other workers succeed; \
             it gets no work for {} s",
            FAST_FAILURE_LIMIT.as_secs(),
            length.as_secs()
        );
        self.streaks.clear();
        self.last_quarantined_at = Some(now);
        Some(self.quarantine.insert(Quarantine { until: now + length, reason }))
    }

    pub(super) fn quarantine(&self) -> Option<&Quarantine> {
        self.quarantine.as_ref()
    }

    /// Lifts the quarantine if it has expired. Returns whether it did.
    pub(super) fn lift(&mut self, now: Time) -> bool {
        self.quarantine.take_if(|quarantine| quarantine.until <= now).is_some_and(|_| {
            self.streaks.clear();
            true
        })
    }
}

/// The latest success of each service, and the latest one on a different worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RecentSuccesses {
    table: BTreeMap<ServiceName, [Option<(WorkerKey, Time)>; 2]>,
}

impl RecentSuccesses {
    /// Records that `worker` has successfully finished a job of this service.
    pub(super) fn record(&mut self, service: &ServiceName, worker: WorkerKey, now: Time) {
        if let Some([last, other]) = self.table.get_mut(service) {
            if last.is_some_and(|(by, _)| by != worker) {
                *other = *last;
            }
            *last = Some((worker, now));
            return;
        }
        if self.table.len() >= 4 * MAX_SERVICES {
            self.table.retain(|_, [last, _]| last.is_some_and(|(_, at)| now.since(at) <= SUCCESS_WINDOW));
        }
        // If the table is still full, skip this service. No worker can then be quarantined for failing it.
        if self.table.len() < 4 * MAX_SERVICES {
            self.table.insert(service.clone(), [Some((worker, now)), None]);
        }
    }

    /// Whether another worker has finished a job of this service recently.
    pub(super) fn succeeded_elsewhere(&self, service: &ServiceName, worker: WorkerKey, now: Time) -> bool {
        let is_recent = |(by, at): (WorkerKey, Time)| by != worker && now.since(at) <= SUCCESS_WINDOW;
        self.table.get(service).is_some_and(|both| both.iter().flatten().copied().any(is_recent))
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
    fn fail_three_times(stats: &mut WorkerFailureStats, now: Time) -> Option<Duration> {
        assert_eq!(stats.record_failure(&primes(), QUICK, true, now), None);
        assert_eq!(stats.record_failure(&primes(), QUICK, true, now), None);
        stats.record_failure(&primes(), QUICK, true, now).map(|quarantine| quarantine.until.since(now))
    }

    #[test]
    fn quarantine_lasts_ten_seconds_and_ten_minutes_if_repeated_within_an_hour() {
        let mut stats = WorkerFailureStats::default();
        assert_eq!(fail_three_times(&mut stats, second(0)), Some(FIRST_QUARANTINE));
        assert!(!stats.lift(second(9)));
        assert!(stats.lift(second(10)));
        assert!(!stats.lift(second(11)), "only once");
        assert_eq!(fail_three_times(&mut stats, second(3600)), Some(REPEAT_QUARANTINE));
        assert!(stats.lift(second(4200)));
        assert_eq!(
            fail_three_times(&mut stats, second(3600 + 3601)),
            Some(FIRST_QUARANTINE),
            "after an hour the last quarantine is forgotten"
        );
    }

    #[test]
    fn a_success_or_a_slow_failure_resets_the_streak() {
        let mut stats = WorkerFailureStats::default();
        for breaks in [true, false] {
            stats.record_failure(&primes(), QUICK, true, second(0));
            stats.record_failure(&primes(), QUICK, true, second(0));
            if breaks {
                stats.record_success(&primes());
            } else {
                stats.record_failure(&primes(), FAST_FAILURE_LIMIT + QUICK, true, second(0));
            }
        }
        assert_eq!(stats.record_failure(&primes(), FAST_FAILURE_LIMIT, true, second(0)), None);
        assert_eq!(
            stats.record_failure(&ServiceName::run(), FAST_FAILURE_LIMIT, true, second(0)),
            None,
            "failures are counted for each service"
        );
        assert_eq!(stats.record_failure(&primes(), FAST_FAILURE_LIMIT, true, second(0)), None);
        assert!(stats.record_failure(&primes(), FAST_FAILURE_LIMIT, true, second(0)).is_some());
    }

    #[test]
    fn no_worker_is_quarantined_unless_another_one_succeeds() {
        let mut stats = WorkerFailureStats::default();
        for _ in 0..10 {
            assert_eq!(stats.record_failure(&primes(), QUICK, false, second(0)), None);
        }
        assert!(stats.record_failure(&primes(), QUICK, true, second(0)).is_some(), "now there is a quarantine");
        assert_eq!(stats.record_failure(&primes(), QUICK, true, second(0)), None, "one quarantine at a time");
    }

    #[test]
    fn only_another_workers_success_within_a_minute_counts() {
        let mut successes = RecentSuccesses::default();
        let one = WorkerKey(1);
        let two = WorkerKey(2);
        successes.record(&primes(), one, second(0));
        assert!(!successes.succeeded_elsewhere(&primes(), one, second(0)));
        assert!(successes.succeeded_elsewhere(&primes(), two, second(60)));
        assert!(!successes.succeeded_elsewhere(&primes(), two, second(61)));
        successes.record(&primes(), two, second(30));
        successes.record(&primes(), two, second(40));
        assert!(successes.succeeded_elsewhere(&primes(), two, second(60)), "the one before is remembered");
        assert!(successes.succeeded_elsewhere(&primes(), one, second(60)));
        assert!(!successes.succeeded_elsewhere(&ServiceName::run(), one, second(60)));
    }

    #[test]
    fn the_table_of_successes_is_bounded() {
        let mut successes = RecentSuccesses::default();
        for n in 0..5000 {
            successes.record(&ServiceName::new(format!("s{n}")).unwrap(), WorkerKey(1), second(0));
        }
        assert_eq!(successes.table.len(), 4 * MAX_SERVICES);
        successes.record(&primes(), WorkerKey(1), second(61));
        assert_eq!(successes.table.len(), 1);
    }
}
