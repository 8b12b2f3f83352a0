//! Schedules the periodic status reports to the course's supervisor (the server that collects a class's reports), and
//! tracks whether that server is reachable.

use std::time::Duration;

use mutirao_state_machine::{Outbox, StateMachine};
use mutirao_wire::time::Time;

/// Time between two reports, as defined by the course.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A change of the supervisor's reachability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReachabilityChange {
    /// A report was delivered, for the first time or after a failure.
    Reached,
    /// Reports cannot be delivered, for this reason.
    Unreachable(String),
}

/// When the next status report is due, and whether the last one was delivered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ReportSchedule {
    next: Time,
    /// Whether the last report was delivered. `None` before the first result.
    reached: Option<bool>,
}

impl ReportSchedule {
    /// Creates a schedule whose first report is due immediately.
    pub(crate) fn new(now: Time) -> ReportSchedule {
        ReportSchedule { next: now, reached: None }
    }

    /// Whether a report is due now. If so, schedules the next one an interval later. Missed reports are not repeated.
    pub(crate) fn take_due(&mut self, now: Time) -> bool {
        if now < self.next {
            return false;
        }
        let next = self.next + REPORT_INTERVAL;
        self.next = if next > now { next } else { now + REPORT_INTERVAL };
        true
    }

    /// Whether the last report was delivered. `None` before the first result.
    pub(crate) fn reached(&self) -> Option<bool> {
        self.reached
    }

    /// Records whether a report was delivered. Returns the change in the supervisor's reachability, if any.
    pub(crate) fn record_result(&mut self, outcome: Result<(), String>) -> Option<ReachabilityChange> {
        let before = self.reached.replace(outcome.is_ok());
        match outcome {
            Ok(()) if before != Some(true) => Some(ReachabilityChange::Reached),
            Err(reason) if before != Some(false) => Some(ReachabilityChange::Unreachable(reason)),
            _ => None,
        }
    }
}

impl StateMachine for ReportSchedule {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        Some(self.next)
    }

    /// The node calls [`ReportSchedule::take_due`] after all other machines have run, so that the figures include their
    /// work.
    fn tick(&mut self, _now: Time) {}

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    #[test]
    fn reports_keep_their_schedule_and_missed_ones_are_skipped() {
        let mut reports = ReportSchedule::new(at(500));
        assert_eq!(reports.deadline(), Some(at(500)));
        assert!(!reports.take_due(at(499)));
        assert!(reports.take_due(at(500)));
        assert!(!reports.take_due(at(500)), "once");
        assert!(!reports.take_due(at(10_499)));
        assert!(reports.take_due(at(10_600)), "somewhat late");
        assert_eq!(reports.deadline(), Some(at(20_500)), "and the beat stays");
        assert!(reports.take_due(at(95_000)), "the process was suspended");
        assert_eq!(reports.deadline(), Some(at(105_000)), "one report, not eight");
        assert!(!reports.take_due(at(95_000)));
    }

    #[test]
    fn only_changes_in_reachability_are_announced() {
        let mut reports = ReportSchedule::new(at(0));
        let failed = |reason: &str| Err(reason.to_owned());
        assert_eq!(
            reports.record_result(failed("refused")),
            Some(ReachabilityChange::Unreachable("refused".to_owned()))
        );
        assert_eq!(reports.record_result(failed("too slow")), None);
        assert_eq!(reports.record_result(Ok(())), Some(ReachabilityChange::Reached));
        assert_eq!(reports.record_result(Ok(())), None);
        assert_eq!(reports.reached(), Some(true));
        assert_eq!(reports.record_result(failed("gone")), Some(ReachabilityChange::Unreachable("gone".to_owned())));
        assert_eq!((reports.reached(), ReportSchedule::new(at(0)).reached()), (Some(false), None));
        assert_eq!(
            ReportSchedule::new(at(0)).record_result(Ok(())),
            Some(ReachabilityChange::Reached),
            "the first one is news as well"
        );
    }
}
