//! Reports the time that attempts have run to the usage accounting, which removes any overlap between reports.
//!
//! An attempt that finishes its job is reported when that is durable. Any other is reported when it stops running.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{JobStatus, Needs, ServerId};

use super::job::{Job, JobState};
use super::job_classes::JobClasses;
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// What an [`AttemptRun`] says about its attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RunStage {
    /// The attempt has run for this time. It may continue.
    Partial,
    /// The attempt has run for this time, and its job has finished.
    Final,
    /// The attempt did not run in the time since its last report, whatever later reports say.
    Skipped,
    /// The job was counted with this attempt, and is now retried or removed.
    Counted,
}

/// A report about an attempt of one of this master's jobs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AttemptRun {
    pub number: JobNumber,
    pub attempt: u32,
    /// `None` if the job was stopped while it ran. The previous report then names the worker.
    pub worker: Option<ServerId>,
    pub user: Option<Box<str>>,
    pub needs: Needs,
    /// On the node's clock, so it may be negative after a restart.
    pub start_ms: i64,
    /// `None` means the time of the current input.
    pub end_ms: Option<i64>,
    pub cpu: Option<Duration>,
    pub stage: RunStage,
}

/// The reports that the node has not taken yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RunBuffer {
    /// `None` while reporting is off, as in the model checker, which has no usage accounting.
    runs: Option<Vec<AttemptRun>>,
    /// A user has removed jobs, which a restart therefore cannot count any more.
    has_removed_jobs: bool,
}

impl RunBuffer {
    /// Buffers a report of the job's latest attempt, on `worker` from `started` until now. Returns it for amending.
    #[inline]
    fn push(
        &mut self,
        (number, job): (JobNumber, &Job),
        classes: &JobClasses,
        (worker, started): (Option<&ServerId>, SignedTime),
        stage: RunStage,
    ) -> Option<&mut AttemptRun> {
        let runs = self.runs.as_mut()?;
        runs.push(AttemptRun {
            number,
            attempt: job.attempt,
            worker: worker.cloned(),
            user: job.owner().map(Box::from),
            needs: classes.needs(job.class).clone(),
            start_ms: started.millis(),
            end_ms: None,
            cpu: None,
            stage,
        });
        runs.last_mut()
    }

    /// Reports a job's final attempt, if it has finished with one on this master.
    #[inline]
    pub(super) fn record_end(&mut self, number: JobNumber, job: &Job, classes: &JobClasses) {
        self.record_last_run(number, job, classes, RunStage::Final);
    }

    #[inline]
    fn record_last_run(&mut self, number: JobNumber, job: &Job, classes: &JobClasses, stage: RunStage) {
        let JobState::Ended(end) = &job.state else { return };
        let took_ms = job.took_ms();
        let has_run = end.worker.is_some() || took_ms.is_some();
        if !has_run || job.end_cause() == Cause::BuriedOnRequest || job.has_ended_elsewhere() {
            return;
        }
        let started = job.since.before(Duration::from_millis(took_ms.unwrap_or(0)));
        let Some(run) = self.push((number, job), classes, (end.worker.as_ref(), started), stage) else {
            return;
        };
        run.end_ms = Some(job.since.millis());
        // With any other status, the result may be that of an earlier attempt.
        if matches!(end.status, JobStatus::Ok | JobStatus::Nok) {
            run.cpu = job.usage().map(|usage| usage.cpu);
        }
    }

    fn record_running(&mut self, number: JobNumber, job: &Job, classes: &JobClasses) -> Option<&mut AttemptRun> {
        let JobState::Running(run) = &job.state else { return None };
        if job.is_unsent() {
            return None;
        }
        self.push((number, job), classes, (Some(&run.worker), run.started), RunStage::Partial)
    }
}

impl Queue {
    /// Turns reporting on, and reports the finished jobs that the stored totals lack. `uncounted` has their numbers, as
    /// ascending, half-open ranges.
    pub fn start_reporting_runs(&mut self, uncounted: &[(u64, u64)]) {
        self.runs.runs.get_or_insert_default();
        // Without a snapshot, the log may be from a release that did not record which master finished a job. Each
        // job then counts on the master that accepted it.
        let is_first_count = uncounted == [(0, u64::MAX)];
        for (number, job) in self.table.iter_after(None, None) {
            let range = uncounted.get(uncounted.partition_point(|(_, end)| *end <= number.0));
            let is_own = !is_first_count || !job.is_replica();
            if is_own && range.is_some_and(|(start, _)| *start <= number.0) {
                self.runs.record_end(number, job, &self.classes);
            }
        }
    }

    /// Takes the buffered reports.
    #[inline]
    pub fn drain_runs(&mut self) -> impl Iterator<Item = AttemptRun> {
        self.runs.runs.iter_mut().flat_map(|runs| runs.drain(..))
    }

    /// Whether a user has removed jobs since the last call.
    #[inline]
    pub fn take_has_removed_jobs(&mut self) -> bool {
        std::mem::take(&mut self.runs.has_removed_jobs)
    }

    /// Reports all running attempts.
    pub fn report_running(&mut self) {
        for (number, job) in self.table.iter_after(None, Some(JobStatus::Running)) {
            self.runs.record_running(number, job, &self.classes);
        }
        let racing = self.speculation.racing().map(|(number, worker, started)| (number, worker.clone(), started));
        for (number, worker, started) in Vec::from_iter(racing) {
            self.report_run(number, &worker, started);
        }
    }

    /// The ascending, half-open ranges of the numbers of the jobs whose ends are not reported yet, including future
    /// jobs.
    pub fn unreported_jobs(&self) -> Vec<(u64, u64)> {
        let mut ranges = self.table.unreported();
        ranges.push((self.next_number.0, u64::MAX));
        ranges
    }

    /// Whether time that was reported for a job may be reported again, perhaps after a crash.
    pub fn may_repeat_run(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| match job.state {
            JobState::Running(_) => true,
            JobState::Ended(_) => job.is_unreported,
            _ => !job.is_settled() || job.resumable || job.is_unconfirmed || job.retry_history().is_some(),
        })
    }

    /// Reports a job's running attempt, if it has one. Call it before the attempt is given up.
    pub(super) fn report_stopped(&mut self, number: JobNumber) {
        if let Some(job) = self.table.get(number)
            && let Some(run) = self.runs.record_running(number, job, &self.classes)
            && let Some((attempt, result)) = job.extras.as_ref().and_then(|extras| extras.progress.as_ref())
            && *attempt == job.attempt
        {
            run.cpu = ResourceUsage::from_result(result).map(|usage| usage.cpu);
        }
    }

    /// Reports that a job has occupied `worker` since `started`, besides its running attempt.
    pub(super) fn report_run(&mut self, number: JobNumber, worker: &ServerId, started: SignedTime) {
        if let Some(job) = self.table.get(number) {
            self.runs.push((number, job), &self.classes, (Some(worker), started), RunStage::Partial);
        }
    }

    /// Reports that a job has not run on `worker` since its last report. Call it before an attempt that is over is
    /// resumed only to record its outcome.
    pub(super) fn report_gap(&mut self, number: JobNumber, worker: &ServerId, now: Time) {
        if let Some(job) = self.table.get(number) {
            self.runs.push((number, job), &self.classes, (Some(worker), SignedTime::at(now)), RunStage::Skipped);
        }
    }

    /// Reports a finished job that is about to be requeued or removed. A crash may undo that, and must not count it again.
    pub(super) fn report_superseded_end(&mut self, number: JobNumber) {
        let Some(job) = self.table.get(number) else { return };
        let JobState::Ended(end) = &job.state else { return };
        if job.is_unreported {
            self.runs.record_end(number, job, &self.classes);
        }
        self.runs.push((number, job), &self.classes, (end.worker.as_ref(), job.since), RunStage::Counted);
    }

    /// Reports the time of an unreported end that another master's end is about to replace. That master counts the job.
    pub(super) fn report_overruled_end(&mut self, number: JobNumber) {
        if let Some(job) = self.table.get(number).filter(|job| job.is_unreported) {
            self.runs.record_last_run(number, job, &self.classes, RunStage::Partial);
        }
    }

    /// Reports what is left to report of a job that is about to be removed.
    pub(super) fn report_removed(&mut self, number: JobNumber) {
        self.report_stopped(number);
        let Some(job) = self.table.get(number) else { return };
        self.runs.has_removed_jobs |= self.runs.runs.is_some() && !job.is_replica();
        if job.is_unreported {
            self.report_superseded_end(number);
        }
    }
}
