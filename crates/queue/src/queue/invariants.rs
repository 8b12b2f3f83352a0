//! Consistency checks of the queue, which run after each change in debug builds.

use mutirao_state_machine::JobNumber;

use super::job::{AssignmentState, Job, JobState};
use super::state_machine::Queue;

impl Queue {
    /// Panics if the queue's tables are inconsistent. Above 256 jobs only a sample is checked, because a full check
    /// after every change would take quadratic time.
    pub(super) fn check_tables(&self) {
        const FULL_CHECK_LIMIT: u64 = 256;
        let counts = self.counts();
        let is_queued = |number: &JobNumber| self.table.get(*number).is_some_and(|job| job.state == JobState::Queued);
        let sent = self.successors.numbers().filter(is_queued).count() as u64;
        assert_eq!(self.ready_queues.len() + sent, counts.queued, "each QUEUED job is in a ready queue or on a worker");
        assert_eq!(
            self.deadlines.len() as u64,
            counts.delayed + counts.running,
            "each delayed or running job has a deadline"
        );
        assert_eq!(
            self.retention.len(),
            self.table.len() - self.table.unfinished(),
            "each ended job is in the retention"
        );
        let jobs: Box<dyn Iterator<Item = (JobNumber, &Job)>> = if self.table.len() <= FULL_CHECK_LIMIT {
            self.table.check_invariants();
            self.ready_queues.check_invariants();
            self.disk.check_invariants();
            self.holds.check_invariants(&self.table);
            self.check_speculation();
            assert_eq!(self.ready_queues.open_jobs(), self.table.unfinished(), "the ready queues count all open jobs");
            self.classes.check_invariants();
            assert_eq!(self.classes.total_refs(), self.table.len(), "each job has a class");
            Box::new(self.table.sample(2 * FULL_CHECK_LIMIT as usize))
        } else {
            Box::new(self.table.sample(256))
        };
        for (number, job) in jobs {
            self.check_job(number, job);
        }
    }

    fn check_job(&self, number: JobNumber, job: &Job) {
        match &job.state {
            JobState::Accepting => {
                assert!(job.writes + u32::from(job.awaits_replication) == 1 && job.attempt == 0, "{number:?}")
            }
            JobState::Delayed => assert!(self.deadlines.contains(&(job.since, number)), "{number:?}"),
            JobState::Queued => {
                let is_ready = self.ready_queues.contains(job.class, job.priority, job.since, number);
                assert_eq!(is_ready, self.successor_on(number).is_none(), "{number:?}");
            }
            JobState::Running(run) => {
                assert!(self.deadlines.contains(&(run.due, number)), "{number:?}");
                assert!(job.attempt >= 1 && job.attempt <= job.attempt_limit(), "{number:?}");
            }
            JobState::Ended(end) => {
                assert!(
                    end.status.is_ended() && self.retention.contains(job.retention_class(), job.since, number),
                    "{number:?}"
                );
                assert!(end.shown == end.status || !job.is_settled(), "a stored end is shown: {number:?}");
            }
        }
        assert!(
            job.assignment == AssignmentState::Sent || job.running().is_some(),
            "only an attempt has an order: {number:?}"
        );
        assert_eq!(job.postponed, self.disk.is_state_postponed(number), "{number:?}");
        assert!(job.writes as usize <= self.disk.in_flight(), "{number:?}");
        assert!(job.key.as_ref().is_none_or(|key| self.keys.contains_key(key)), "{number:?}");
        assert!(!job.is_unreported || !job.is_settled(), "the end of a settled job was not reported: {number:?}");
        assert!(number < self.next_number, "{number:?}");
    }
}
