//! Keeps the partial output of a running job, which becomes its result if it is cancelled or buried.

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{AttemptProgress, JobStatus, Json, MAX_JSON_BYTES};

use super::job::{Job, JobState};
use super::state_machine::Queue;

impl Job {
    /// The running attempt's output so far.
    pub(super) fn partial_output(&self) -> Option<&Json> {
        let (attempt, result) = self.extras.as_ref()?.progress.as_ref()?;
        (self.running()?.0 == *attempt).then_some(result)
    }
}

impl Queue {
    /// Records the output that a job's latest attempt has produced so far. If the job has already been cancelled or
    /// buried, this is the stopped attempt's final report, and it replaces the job's result.
    pub fn on_progress(&mut self, AttemptProgress { attempt, result }: AttemptProgress, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let is_match = |job: &&Job| job.attempt == attempt.attempt && job.attempt > 0;
        let Some(job) = self.table.get(number).filter(is_match) else { return };
        match &job.state {
            _ if result.as_str().len() > MAX_JSON_BYTES => {}
            JobState::Ended(end) => {
                let was_aborted = matches!(end.status, JobStatus::Cancelled | JobStatus::Buried);
                if was_aborted && end.result.as_ref() != Some(&result) {
                    self.table.change(number, |job| {
                        if let JobState::Ended(end) = &mut job.state {
                            end.result = Some(result);
                        }
                    });
                    self.save(number, now);
                }
            }
            _ => self.set_partial_output(number, Some(result)),
        }
    }

    /// The provisional result of a job's running attempt.
    pub fn partial_output(&self, number: JobNumber) -> Option<&Json> {
        self.table.get(number)?.partial_output()
    }

    /// Keeps the output of an attempt that did not finish the job, if there is any.
    pub(super) fn set_partial_output(&mut self, number: JobNumber, result: Option<Json>) {
        if let Some(result) = result {
            self.table.change(number, |job| job.extras.get_or_insert_default().progress = Some((job.attempt, result)));
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::{QueueConfig, StateMachine};
    use mutirao_wire::{Attempt, Durability, ServerId, ServiceName, Submit};

    use super::*;

    #[test]
    fn a_job_that_is_buried_with_its_worker_keeps_what_its_latest_attempt_printed() {
        let now = Time::ZERO;
        let worker = ServerId::new("worker").unwrap();
        let config = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let mut queue = Queue::new(config, &ServerId::new("master").unwrap(), 1);
        let mut submit = Submit::new(ServiceName::new("shell").unwrap(), ServiceName::run(), Json::null());
        submit.attempts = Some(1);
        queue.submit(submit, now).unwrap();
        let (_, _, number) = queue.waiting().next().unwrap();
        let attempt = queue.start(number, &worker, now).unwrap().attempt;
        let partial_output =
            |attempt: &Attempt, text| AttemptProgress { attempt: attempt.clone(), result: Json::string(text) };
        let result = |queue: &Queue| queue.report().view(number, now, false).unwrap().result;
        queue.on_progress(partial_output(&attempt, "first"), now);
        queue.on_progress(partial_output(&Attempt { attempt: 2, ..attempt.clone() }, "of another attempt"), now);
        assert_eq!(result(&queue), None, "a running job has no result");
        queue.on_attempt_lost(
            &attempt,
            mutirao_state_machine::attempts::AttemptLoss::WorkerDiedAlone,
            "its worker is gone",
            now,
        );
        assert_eq!(result(&queue), Some(Json::string("first")));
        queue.on_progress(partial_output(&attempt, "first and last"), now);
        assert_eq!(result(&queue), Some(Json::string("first and last")));
        queue.check_invariants();
    }
}
