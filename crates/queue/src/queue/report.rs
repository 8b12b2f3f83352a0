//! Describes jobs to clients and to the rest of the node. `list` and `timeline` add the paged listings.
//!
//! A *displaced* job or result is one that an update removed from its batch, but that is kept so that it can be
//! restored.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, BatchName, EventKind, JobId, JobStatus, JobView, Json, MAX_QUOTE, ServiceName, SetName, quote,
    status_words,
};

use super::batches::{BatchReader, display_name};
use super::job::{Job, JobState};
use super::signed_time::SignedTime;
use super::{JobTable, Queue, WriteTracker};

/// A read-only borrow of the parts of the queue that describe its jobs.
#[derive(Clone, Copy)]
pub struct QueueReport<'q> {
    pub(super) table: &'q JobTable,
    pub(super) ids: &'q super::ids::JobIds,
    pub(super) classes: &'q super::job_classes::JobClasses,
    pub(super) retention: &'q super::retention::RetentionIndex,
    pub(super) holds: &'q super::holds::HeldJobs,
    pub(super) replicas: &'q super::replicas::ReplicaTables,
    pub(super) past_attempts: &'q super::timeline::PastAttempts,
    pub(super) traffic: &'q super::transfer_reports::TransferReports,
    successors: &'q super::successors::Successors,
    pub(super) grace_policy: GracePolicy,
    disk: &'q WriteTracker,
    batches: BatchReader<'q>,
}

/// A job whose outputs are passed to a dependent job.
pub struct DependencyJob {
    /// The name in `AFTER` that refers to this job.
    pub name: ServiceName,
    /// The job's view, including its service and method.
    pub job: JobView,
    pub params: Option<Json>,
    pub row: Option<Json>,
    pub files: Option<ServiceName>,
    /// Whether the dependency is in `AFTER_ANY`, and so is allowed to fail.
    pub may_fail: bool,
    pub batch: Option<BatchName>,
    /// The jobs and batches that this job has waited for.
    pub follows: Vec<ServiceName>,
    /// Whether the job is of an earlier stage, which `AFTER` does not name.
    pub is_earlier: bool,
}

impl Queue {
    #[inline]
    pub fn report(&self) -> QueueReport<'_> {
        let Queue { table, ids, classes, retention, holds, replicas, past_attempts, traffic, disk, .. } = self;
        QueueReport {
            successors: &self.successors,
            table,
            ids,
            classes,
            retention,
            holds,
            replicas,
            past_attempts,
            traffic,
            grace_policy: self.grace_policy,
            disk,
            batches: self.batches(),
        }
    }

    #[inline]
    pub fn jobs(&self) -> &JobTable {
        &self.table
    }

    #[inline]
    pub fn disk(&self) -> &WriteTracker {
        &self.disk
    }
}

impl<'q> QueueReport<'q> {
    /// A job's actual state, which may be ahead of the disk and the worker; clients get [`Self::shown_view`] instead.
    /// `None` if the job is unknown or not accepted yet. `long` includes the service, method and age.
    #[inline]
    pub fn view(&self, number: JobNumber, now: Time, long: bool) -> Option<JobView> {
        let job = self.table.get(number)?;
        let names = long.then(|| (self.classes.service(job.class), self.classes.method(job.class)));
        let mut view = job.view(self.ids.id(number), now, names)?;
        if view.status == JobStatus::Delayed {
            self.explain_hold(number, &mut view, now);
            view.reason = self.why_delayed(number).map(|(_, reason)| reason).or(view.reason);
        } else if let Some(worker) = self.successors.worker_of(number) {
            view.reason = Some(format!("was sent ahead to worker {worker}, and starts when a job there ends"));
        } else if let Some(reason) = &mut view.reason {
            reason.push_str(&self.transfer_progress(number, now).suffix());
        }
        Some(view)
    }

    /// Like [`Self::view`], but as clients may see the job: without an attempt that has not been sent to its worker,
    /// or a result that is not durable. The reason then says what the job is waiting for.
    #[inline]
    pub fn shown_view(&self, number: JobNumber, now: Time, long: bool) -> Option<JobView> {
        let mut view = self.view(number, now, long)?;
        let job = self.table.get(number)?;
        let shown = job.shown_status()?;
        if shown == view.status {
            return Some(view);
        }
        if job.is_unsent() {
            view.attempt = view.attempt.saturating_sub(1);
        } else {
            let slow = self.disk.problem(now).map(|problem| format!("; {problem}")).unwrap_or_default();
            view.reason = Some(format!("its result is being written to the disk{slow}"));
        }
        Some(JobView { status: shown, result: None, worker: None, ..view })
    }

    fn why_delayed(&self, number: JobNumber) -> Option<(Cause, String)> {
        self.why_parked(number).or_else(|| self.batches.why_blocked(number))
    }

    /// The cause code that corresponds to the reason text in [`Self::shown_view`].
    pub fn cause(&self, number: JobNumber) -> Cause {
        let Some(job) = self.table.get(number) else { return Cause::Other };
        match &job.state {
            JobState::Delayed => self.why_delayed(number).map_or(Cause::Other, |(cause, _)| cause),
            JobState::Running(_) if job.is_unsent() && job.assignment.is_unstored() => Cause::Starting,
            JobState::Queued if self.successors.worker_of(number).is_some() => Cause::Busy,
            JobState::Running(_) if !job.is_exclusive() => Cause::Running,
            JobState::Ended(end) if end.shown == end.status => job.end_cause(),
            _ => Cause::Other,
        }
    }

    /// All jobs that have uncounted attempts, and how many each has.
    pub fn uncounted_attempts(self) -> impl Iterator<Item = (JobId, u32)> {
        let uncounted = self.table.iter_after(None, None).filter(|(_, job)| job.uncounted > 0);
        uncounted.map(move |(number, job)| (self.ids.id(number), job.uncounted.into()))
    }

    /// The disk error that is preventing a job's state from being written. `None` if the state is durable or the write
    /// is in flight.
    pub fn why_unstored(&self, number: JobNumber) -> Option<&'q str> {
        self.table.get(number).filter(|job| job.postponed).and_then(|_| self.disk.failure())
    }

    /// How long a job's current attempt has been running.
    pub fn attempt_age(&self, attempt: &Attempt, now: Time) -> Duration {
        let job = self.ids.number_of(&attempt.job_id).and_then(|number| self.table.get(number));
        job.and_then(|job| job.last_run(SignedTime::at(now))).map(|(_, age)| age).unwrap_or_default()
    }

    /// The event kind and text for a finished job.
    pub(super) fn describe_end(&self, number: JobNumber, job: &Job) -> (EventKind, String) {
        let id = self.ids.id(number);
        let task = self.classes.task_name(job.class);
        let JobState::Ended(end) = &job.state else {
            return (EventKind::JobEnded, format!("job {id} ({task}) has not finished"));
        };
        let buried = end.status == JobStatus::Buried;
        // JOB_BURIED uses plain words, because people read it among the events. JOB_ENDED keeps the status code,
        // because programs parse it in the log.
        let mut detail = match buried {
            true => format!("job {id} ({task}) {}", status_words::word(end.status)),
            false => format!("job {id} ({task}) is {}", end.status.as_str()),
        };
        if let Some(worker) = &end.worker {
            detail.push_str(if buried { " on worker " } else { " by worker " });
            detail.push_str(worker.as_str());
            detail.push_str(", attempt ");
            detail.push_str(&job.attempt.to_string());
        }
        if let Some(reason) = &job.failure_reason {
            detail.push_str(": ");
            detail.push_str(&quote(reason, MAX_QUOTE));
        }
        (if buried { EventKind::JobBuried } else { EventKind::JobEnded }, detail)
    }

    /// Iterates over the successful jobs that have a file set, starting after job `after`.
    pub fn jobs_with_outputs(
        self,
        after: Option<JobNumber>,
        now: Time,
    ) -> impl Iterator<Item = (JobNumber, SetName, JobView)> {
        let jobs = self.table.iter_after(after, Some(JobStatus::Ok));
        jobs.filter_map(move |(number, job)| {
            Some((number, job.options()?.files.clone()?, self.view(number, now, true)?))
        })
    }

    /// The jobs that `--update` has removed from their batch and that no other job depends on, with their file sets,
    /// roughly oldest first. They may be deleted to free space.
    pub fn evictable(self) -> impl Iterator<Item = (SetName, JobId)> {
        let unneeded = self.retention.displaced().filter(move |number| !self.batches.is_awaited(*number));
        unneeded
            .filter_map(move |number| Some((self.table.get(number)?.options()?.files.clone()?, self.ids.id(number))))
    }

    /// The services and methods that a batch's jobs call. This scans the whole batch.
    pub fn methods_in(&self, name: &BatchName) -> Vec<(&'q ServiceName, &'q ServiceName)> {
        let classes = BTreeSet::from_iter(self.batches.kept_jobs(name).map(|job| job.class));
        classes.into_iter().map(|class| (self.classes.service(class), self.classes.method(class))).collect()
    }

    /// The dependencies of a job, grouped by name and in order of acceptance.
    pub fn dependencies(&self, number: JobNumber, now: Time) -> Vec<DependencyJob> {
        let Some((job, after)) = self.table.get(number).and_then(|it| Some((it, it.after()?))) else {
            return Vec::new();
        };
        let describe = |name: &ServiceName, (number, member): (JobNumber, &Job)| {
            Some(DependencyJob {
                name: after
                    .alias_of(name)
                    .cloned()
                    .or_else(|| ServiceName::new(display_name(name, job.owner())))
                    .unwrap_or_else(|| name.clone()),
                job: self.view(number, now, true)?,
                params: member.params.clone(),
                row: member.options().and_then(|options| options.row.clone()),
                files: member.options().and_then(|options| options.files.clone()),
                may_fail: after.may_fail(name),
                batch: member.batch().cloned(),
                follows: member.after().into_iter().flat_map(|after| after.awaited().cloned()).collect(),
                is_earlier: !after.names.contains(name),
            })
        };
        let members = |name| self.batches.dependency_jobs(name).into_iter().map(move |member| (name, member));
        // A stranger may have taken the name of an earlier stage that was removed.
        let direct = after.names.iter().flat_map(members).map(|(_, (_, member))| member.owner());
        let owners = BTreeSet::from_iter(direct.chain([job.owner()]));
        let readable = after.awaited().flat_map(members).filter(|(_, (_, member))| owners.contains(&member.owner()));
        readable.filter_map(|(name, member)| describe(name, member)).collect()
    }
}
