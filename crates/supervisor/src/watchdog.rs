//! Decides when a supervised process replaces a supervisor that has died. It knows no clock, file or process.

use std::time::Duration;

use mutirao_wire::time::Time;

use crate::planner::Process;

/// How long there may be no supervisor. Whoever kills all processes at once is done by then.
const UNSUPERVISED: Duration = Duration::from_secs(2);

pub(crate) struct Watchdog {
    timeout: Duration,
    missing_since: Option<Time>,
}

impl Watchdog {
    /// The master acts first, so that a machine starts only one new supervisor.
    pub(crate) fn new(owner: Process) -> Watchdog {
        let timeout = if owner == Process::Master { UNSUPERVISED } else { UNSUPERVISED * 2 };
        Watchdog { timeout, missing_since: None }
    }

    /// When a supervisor is started, unless one appears. `None` while one is running.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.missing_since.map(|since| since + self.timeout)
    }

    /// Takes whether a supervisor is running. Returns whether to start one now.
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

    /// The seconds in which a supervisor is started.
    fn starts(owner: Process, is_supervised: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut watchdog = Watchdog::new(owner);
        let at = |second| Time::ZERO + Duration::from_secs(second);
        (0..10).filter(|second| watchdog.handle(is_supervised(*second), at(*second))).collect()
    }

    #[test]
    fn the_master_acts_before_the_others_and_each_retries_after_its_timeout() {
        assert_eq!(starts(Process::Master, |second| second < 1), [3, 5, 7, 9]);
        assert_eq!(starts(Process::Worker, |second| second < 1), [5, 9]);
    }

    #[test]
    fn short_gaps_do_not_add_up() {
        assert!(starts(Process::Master, |second| second % 3 == 0).is_empty());
    }
}
