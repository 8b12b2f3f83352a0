//! Read-only queries that the node makes about jobs.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{JobCounts, JobId, JobOptions, JobStatus, Json, ServiceName};

use super::job::{Job, JobState};
use super::job_classes::JobClassId;
use super::signed_time::SignedTime;
use super::state_machine::Queue;
use super::table::JobTable;

impl Queue {
    /// Whether the status that clients see differs from the job's actual status.
    pub fn is_status_lagging(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.shown_status() != job.status())
    }

    /// How many jobs of the same service and queue will start before this one. `None` if it is not waiting for a
    /// worker.
    pub fn jobs_ahead_of(&self, number: JobNumber) -> Option<usize> {
        let job = self.table.get(number).filter(|job| matches!(job.state, JobState::Queued))?;
        let same_queue = |class| self.shares().key(class) == self.shares().key(job.class);
        Some(self.ready_queues.count_ahead(
            self.classes.service(job.class),
            same_queue,
            job.priority,
            job.since,
            number,
        ))
    }

    /// Why a requeued job's previous attempt failed.
    pub fn last_failure(&self, number: JobNumber) -> Option<&str> {
        self.table.get(number).filter(|job| matches!(job.state, JobState::Queued))?.failure_reason.as_deref()
    }

    /// The class, service and method of a job.
    pub fn class_of(&self, number: JobNumber) -> Option<(JobClassId, &ServiceName, &ServiceName)> {
        let class = self.table.get(number)?.class;
        Some((class, self.classes.service(class), self.classes.method(class)))
    }

    /// A value for detecting ticks that make no progress: the job with the earliest deadline, and the total number of
    /// jobs.
    pub fn progress_marker(&self) -> (Option<JobNumber>, u64) {
        (self.deadlines.first().map(|(_, number)| *number), self.table.len())
    }

    /// Yields the service of each job that is in its retry backoff.
    pub fn retrying(&self) -> impl Iterator<Item = &ServiceName> {
        let due = self.deadlines.iter().filter(|(_, number)| !self.replicas.parked.contains_key(number));
        let jobs = due.filter_map(|(_, number)| self.table.get(*number));
        jobs.filter(|job| matches!(job.state, JobState::Delayed) && job.attempt > 0)
            .map(|job| self.classes.service(job.class))
    }

    /// The number of jobs for each status.
    pub fn counts(&self) -> JobCounts {
        super::subtotals::counts_by(|status| self.table.total(status).jobs)
    }

    /// The numbers of successful and failed (NOK or BURIED) jobs, including those removed since startup.
    pub fn finished_counts(&self) -> (u64, u64) {
        let JobCounts { ok, nok, buried, .. } = self.table.listed_counts();
        let all = (ok + self.removed_counts.0, nok + buried + self.removed_counts.1);
        let elsewhere = self.replicas.ended_elsewhere;
        (all.0.saturating_sub(elsewhere.0), all.1.saturating_sub(elsewhere.1))
    }

    /// The number of jobs that wait for a worker. Delayed jobs and those of a queue at its limit do not count, because
    /// no worker could start them.
    pub fn pending(&self) -> u64 {
        self.table.total(JobStatus::Queued).jobs - self.shares().blocked_by_limits()
    }

    /// The number of jobs that hold a slot, including those whose assignment has not been sent yet.
    pub fn running(&self) -> u64 {
        self.table.total(JobStatus::Running).jobs
    }

    /// How long the oldest QUEUED job has been ready to run.
    pub fn oldest_queued(&self, now: Time) -> Option<Duration> {
        self.ready_queues.oldest().map(|since| SignedTime::at(now).since(since))
    }

    /// Whether this is a job id of this master. The job need not exist any more.
    pub fn is_local_id(&self, id: &JobId) -> bool {
        self.ids.number_of(id).is_some()
    }

    pub fn key_of(&self, number: JobNumber) -> Option<&str> {
        self.table.get(number)?.key.as_deref()
    }

    /// The options of a job, if it has any.
    pub fn options_of(&self, number: JobNumber) -> Option<&JobOptions> {
        self.table.get(number)?.options()
    }

    /// Finds the first job, in key order, whose key starts with `prefix`.
    pub fn find_by_key_prefix(&self, prefix: &str) -> Option<JobNumber> {
        let (key, number) = self.keys.range(std::sync::Arc::from(prefix)..).next()?;
        key.starts_with(prefix).then_some(*number)
    }

    /// A job's parameters. For a shell job they hold the command, which may refer to files of the job's dependencies.
    pub fn params_of(&self, number: JobNumber) -> Option<Json> {
        self.table.get(number).map(Job::params)
    }
}

impl JobTable {
    /// Whether a job has ended (OK, NOK, CANCELLED or BURIED) or is unknown. `None`: its state is not durable yet and
    /// must not be reported (see [`Queue::is_settled`]).
    #[inline]
    pub fn is_durably_finished(&self, number: JobNumber) -> Option<bool> {
        let Some(job) = self.get(number) else { return Some(true) };
        job.is_settled().then(|| job.status().is_some_and(JobStatus::is_ended))
    }

    /// The number of jobs by client-visible status.
    pub fn listed_counts(&self) -> JobCounts {
        super::subtotals::counts_by(|status| self.shown[status as usize])
    }

    /// The number of jobs that clients see as RUNNING.
    #[inline]
    pub fn shown_running(&self) -> u64 {
        self.shown[JobStatus::Running as usize]
    }

    /// False only while a new job is still being persisted. True for unknown jobs.
    pub fn is_accepted(&self, number: JobNumber) -> bool {
        self.get(number).is_none_or(|job| job.state != JobState::Accepting)
    }

    pub fn has_key(&self, number: JobNumber) -> bool {
        self.get(number).is_some_and(|job| job.key.is_some())
    }

    /// The file sets of all accepted jobs. This scans every job.
    pub fn file_sets(&self) -> impl Iterator<Item = &ServiceName> {
        let with_options = self.iter_after(None, None).filter_map(|(_, job)| job.extras.as_ref());
        with_options.flat_map(|extras| {
            let JobOptions { files, variables, .. } = &extras.stored.options;
            files.iter().chain(variables).chain(extras.replaced_files.as_deref())
        })
    }

    /// Whether the job was restored from disk at startup.
    pub fn is_restored(&self, number: JobNumber) -> bool {
        self.get(number).is_some_and(|job| job.restored)
    }
}
