//! Holds what users have set for their batches, and gives a batch's jobs a new priority or time limit.
//!
//! The node stores the settings as shared values and passes them in. `shares` enforces pauses and limits.

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::batch_control::{ControlChange, Overrides, StoredControls, Throttle};
use mutirao_wire::schedule::SchedulingOptions;
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, ErrorAnswer, ErrorCode, JobStatus, StoredOptions, Submit};

use super::job::{Job, JobState};
use super::state_machine::Queue;

/// The maximum number of jobs that one request changes, so that it does not block other inputs for long.
const MAX_CHANGES: usize = 10_000;

fn is_changed_by(job: &Job, overrides: Overrides) -> bool {
    let differs = overrides.priority.is_some_and(|priority| priority != u32::from(job.priority))
        || overrides.timeout.is_some_and(|timeout| timeout != job.timeout());
    differs && job.status() != Some(JobStatus::Ok)
}

impl Queue {
    /// Replaces a batch's settings.
    pub fn set_controls(&mut self, name: &BatchName, controls: Option<StoredControls>) {
        match controls {
            Some(controls) => self.controls.insert(name.clone(), controls),
            None => self.controls.remove(name),
        };
    }

    /// A batch's settings, if it has any.
    pub fn controls(&self, name: &BatchName) -> Option<&StoredControls> {
        self.controls.get(name)
    }

    /// The settings that a batch has after a change.
    pub fn controls_after(&self, name: &BatchName, change: &ControlChange) -> StoredControls {
        let old = self.shares().throttle(name);
        let throttle = Throttle {
            is_paused: change.is_paused.unwrap_or(old.is_paused),
            max_running: change.max_running.or(old.max_running),
        };
        let old = self.overrides_for_new_jobs(name).unwrap_or_default();
        let overrides = Overrides {
            priority: change.overrides.priority.or(old.priority),
            timeout: change.overrides.timeout.or(old.timeout),
        };
        let is_ranked = change.overrides.priority.is_some() || self.controls(name).is_some_and(|old| old.is_ranked);
        let runs = Vec::from_iter(self.batches().open_runs(name).cloned());
        if runs.is_empty() || overrides == Overrides::default() {
            return StoredControls { throttle, is_ranked, ..StoredControls::default() };
        }
        StoredControls { throttle, is_ranked, overrides, runs }
    }

    /// The options for a batch's new jobs. They end with the submissions that were open when they were set, so that a
    /// later run gets the options that it asks for.
    fn overrides_for_new_jobs(&self, name: &BatchName) -> Option<Overrides> {
        let controls = self.controls.get(name)?;
        self.batches().open_runs(name).any(|run| controls.runs.contains(run)).then_some(controls.overrides)
    }

    /// Gives a job that is being submitted the options that were set for its batch.
    #[inline]
    pub(super) fn override_submission(&self, submit: &mut Submit, stored: &mut StoredOptions) {
        let Some(overrides) = stored.options.batch.as_ref().and_then(|name| self.overrides_for_new_jobs(name)) else {
            return;
        };
        stored.submitted = Some(Box::new(SchedulingOptions {
            priority: submit.priority.into(),
            timeout: submit.timeout.or(Some(self.config.job_timeout)),
            memory: stored.options.needs.memory(),
            attempts: submit.attempts.or(Some(self.config.attempts)),
            local: stored.options.local,
            lab_only: stored.options.lab_only,
        }));
        submit.priority = overrides.priority.map_or(submit.priority, |priority| priority as u8);
        submit.timeout = overrides.timeout.or(submit.timeout);
    }

    /// Gives new options to the jobs of a batch that have not succeeded, so that a retry also uses them. The jobs keep
    /// their identities. If the answer has `more`, call it again.
    ///
    /// # Errors
    /// `BUSY` while a job is still being accepted, and `QUEUE_FULL` as for [`Queue::reschedule`]. The other jobs stay
    /// changed.
    pub fn override_jobs(
        &mut self,
        name: &BatchName,
        overrides: Overrides,
        now: Time,
    ) -> Result<BatchAnswer, ErrorAnswer> {
        let mut answer = BatchAnswer::default();
        let mut is_accepting = false;
        let mut numbers = Vec::new();
        for (number, job) in self.batches().jobs_of(name, None).filter(|(_, job)| is_changed_by(job, overrides)) {
            if job.state == JobState::Accepting {
                is_accepting = true;
            } else if self.has_fixed_schedule(number, job) {
                answer.unchanged += 1;
            } else if numbers.len() < MAX_CHANGES {
                numbers.push(number);
            } else {
                answer.more = true;
            }
        }
        for number in numbers {
            let Some(job) = self.table.get(number) else { continue };
            let old = job.schedule();
            let is_stated = job.extras.as_ref().is_some_and(|extras| extras.stored.is_limit_stated);
            let stated = (is_stated || job.timeout() != self.config.job_timeout).then(|| job.timeout());
            let priority = overrides.priority.unwrap_or(old.priority);
            self.set_schedule(
                number,
                SchedulingOptions { priority, timeout: overrides.timeout.or(stated), ..old },
                None,
                now,
            )?;
            self.rewrite(number, now);
        }
        if is_accepting && !answer.more {
            let detail = "some jobs of the batch are still being accepted, and keep their options; try again";
            return Err(ErrorAnswer::new("BATCH", ErrorCode::Busy, detail));
        }
        Ok(answer)
    }

    /// The running jobs of a batch.
    pub fn running_in_batch(&self, name: &BatchName) -> Vec<JobNumber> {
        self.running_jobs().filter(|(_, job)| job.batch() == Some(name)).map(|(number, _)| number).collect()
    }
}
