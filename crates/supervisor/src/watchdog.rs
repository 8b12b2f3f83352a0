//! Decides when a supervised process should restart a dead supervisor. This module does no I/O.

use std::time::Duration;

use mutirao_wire::time::Time;

use crate::planner::ManagedProcess;

/// How long a supervisor may be missing before it is replaced. This leaves time for a user who is killing all the
/// processes.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

pub(crate) struct SupervisorWatchdog {
    timeout: Duration,
    missing_since: Option<Time>,
}

impl SupervisorWatchdog {
    /// The master gets the shortest timeout, so that only one process on the machine starts a new supervisor.
    pub(crate) fn new(owner: ManagedProcess) -> SupervisorWatchdog {
        let timeout = if owner == ManagedProcess::Master { GRACE_PERIOD } else { GRACE_PERIOD * 2 };
        SupervisorWatchdog { timeout, missing_since: None }
    }

    /// When a new supervisor will be started, unless one appears. `None` while one is running.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.missing_since.map(|since| since + self.timeout)
    }

    /// Records whether a supervisor is running, and returns whether to start one now.
    pub(crate) fn handle(&mut self, is_supervised: bool, now: Time) -> bool {
        let is_due = !is_supervised && self.deadline().is_some_and(|deadline| now >= deadline);
        if is_supervised {
            self.missing_since = None;
        } else if is_due || self.missing_since.is_none() {
            self.missing_since = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates ten seconds, and returns the times at which a supervisor is started.
    fn starts(owner: ManagedProcess, is_supervised: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut watchdog = SupervisorWatchdog::new(owner);
        let at = |second| Time::ZERO + Duration::from_secs(second);
        (0..10).filter(|second| watchdog.handle(is_supervised(*second), at(*second))).collect()
    }

    #[test]
    fn the_master_acts_before_the_others_and_each_retries_after_its_timeout() {
        assert_eq!(starts(ManagedProcess::Master, |second| second < 1), [3, 5, 7, 9]);
        assert_eq!(starts(ManagedProcess::Worker, |second| second < 1), [5, 9]);
    }

    #[test]
    fn short_gaps_do_not_add_up() {
        assert!(starts(ManagedProcess::Master, |second| second % 3 == 0).is_empty());
    }
}
