//! Consistency checks of the queue, which run after each change in debug builds.

use mutirao_state_machine::JobNumber;

use super::job::{Job, Order, State};
use super::state_machine::Queue;

impl Queue {
    /// Panics if the tables contradict each other. With more than 256 jobs, only some of them are checked: the cost of
    /// checking all after each change grows with the square of their number.
    pub(super) fn check_tables(&self) {
        const WHOLE: u64 = 256;
        let counts = self.counts();
        assert_eq!(self.lanes.len(), counts.queued, "each QUEUED job is in a lane");
        assert_eq!(
            self.agenda.len() as u64,
            counts.delayed + counts.running,
            "each delayed or running job has a deadline"
        );
        assert_eq!(self.retention.len(), self.table.len() - self.table.open(), "each ended job is in the retention");
        let jobs: Box<dyn Iterator<Item = (JobNumber, &Job)>> = if self.table.len() <= WHOLE {
            self.table.check_invariants();
            self.lanes.check_invariants();
            self.disk.check_invariants();
            self.check_holds();
            self.check_speculation();
            assert_eq!(self.lanes.opened(), self.table.open(), "the lanes count all open jobs");
            self.names.check_invariants();
            assert_eq!(self.names.uses(), self.table.len(), "each job has a pair of names");
            Box::new(self.table.some(2 * WHOLE as usize))
        } else {
            Box::new(self.table.some(256))
        };
        for (number, job) in jobs {
            self.check_job(number, job);
        }
    }

    fn check_job(&self, number: JobNumber, job: &Job) {
        match &job.state {
            State::Accepting => assert!(job.writes + u32::from(job.uncopied) == 1 && job.attempt == 0, "{number:?}"),
            State::Delayed => assert!(self.agenda.contains(&(job.since, number)), "{number:?}"),
            State::Queued => {
                assert!(self.lanes.contains(job.pair, job.priority, job.since, number), "{number:?}");
            }
            State::Running(run) => {
                assert!(self.agenda.contains(&(run.due, number)), "{number:?}");
                assert!(job.attempt >= 1 && job.attempt <= job.limit(), "{number:?}");
            }
            State::Ended(end) => {
                assert!(end.status.is_ended() && self.retention.contains(job.shelf(), job.since, number), "{number:?}");
                assert!(end.shown == end.status || !job.is_settled(), "a stored end is shown: {number:?}");
            }
        }
        assert!(job.order == Order::Sent || job.running().is_some(), "only an attempt has an order: {number:?}");
        assert_eq!(job.postponed, self.disk.is_state_postponed(number), "{number:?}");
        assert!(job.writes as usize <= self.disk.in_flight(), "{number:?}");
        assert!(job.key.as_ref().is_none_or(|key| self.keys.contains_key(key)), "{number:?}");
        assert!(!job.untold || !job.is_settled(), "the end of a settled job was not reported: {number:?}");
        assert!(number < self.next, "{number:?}");
    }
}
