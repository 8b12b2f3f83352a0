//! The schedule of reports to the supervisor, and changes of its reachability.

use std::time::Duration;

use mutirao_state_machine::{Outbox, StateMachine};
use mutirao_wire::time::Time;

/// Time between two reports, as defined by the course.
pub(crate) const REPORT_EVERY: Duration = Duration::from_secs(10);

/// A change of the supervisor's reachability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReportNews {
    /// A report was delivered, for the first time or after a failure.
    Reached,
    /// Reports cannot be delivered, for this reason.
    Unreachable(String),
}

/// The state of a master's reports.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Reports {
    next: Time,
    /// Whether the last report was delivered. `None` before the first result.
    reached: Option<bool>,
}

impl Reports {
    /// The first report is due at once.
    pub(crate) fn new(now: Time) -> Reports {
        Reports { next: now, reached: None }
    }

    /// Whether a report is due now. If so, schedules the next one an interval later. Missed reports are not repeated.
    pub(crate) fn take(&mut self, now: Time) -> bool {
        if now < self.next {
            return false;
        }
        let next = self.next + REPORT_EVERY;
        self.next = if next > now { next } else { now + REPORT_EVERY };
        true
    }

    /// Whether the last report was delivered. `None` before the first result.
    pub(crate) fn reached(&self) -> Option<bool> {
        self.reached
    }

    /// Records the result of a report. Returns a change to announce.
    pub(crate) fn told(&mut self, outcome: Result<(), String>) -> Option<ReportNews> {
        let before = self.reached.replace(outcome.is_ok());
        match outcome {
            Ok(()) if before != Some(true) => Some(ReportNews::Reached),
            Err(reason) if before != Some(false) => Some(ReportNews::Unreachable(reason)),
            _ => None,
        }
    }
}

impl StateMachine for Reports {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        Some(self.next)
    }

    /// The node calls [`Reports::take`] after all other machines have run, so that the figures include their work.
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
    fn reports_keep_their_beat_and_are_not_made_up_for() {
        let mut reports = Reports::new(at(500));
        assert_eq!(reports.deadline(), Some(at(500)));
        assert!(!reports.take(at(499)));
        assert!(reports.take(at(500)));
        assert!(!reports.take(at(500)), "once");
        assert!(!reports.take(at(10_499)));
        assert!(reports.take(at(10_600)), "somewhat late");
        assert_eq!(reports.deadline(), Some(at(20_500)), "and the beat stays");
        assert!(reports.take(at(95_000)), "the process was suspended");
        assert_eq!(reports.deadline(), Some(at(105_000)), "one report, not eight");
        assert!(!reports.take(at(95_000)));
    }

    #[test]
    fn people_hear_of_changes_only() {
        let mut reports = Reports::new(at(0));
        let failed = |reason: &str| Err(reason.to_owned());
        assert_eq!(reports.told(failed("refused")), Some(ReportNews::Unreachable("refused".to_owned())));
        assert_eq!(reports.told(failed("too slow")), None);
        assert_eq!(reports.told(Ok(())), Some(ReportNews::Reached));
        assert_eq!(reports.told(Ok(())), None);
        assert_eq!(reports.reached(), Some(true));
        assert_eq!(reports.told(failed("gone")), Some(ReportNews::Unreachable("gone".to_owned())));
        assert_eq!((reports.reached(), Reports::new(at(0)).reached()), (Some(false), None));
        assert_eq!(Reports::new(at(0)).told(Ok(())), Some(ReportNews::Reached), "the first one is news as well");
    }
}
