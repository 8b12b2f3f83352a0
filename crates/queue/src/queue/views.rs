//! Read-only queries that the node makes about jobs.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{JobCounts, JobId, JobOptions, JobStatus, Json, Needs, ServiceName};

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
        let same_queue = |class| self.share_key(class) == self.share_key(job.class);
        Some(self.ready_queues.count_ahead(
            self.classes.service(job.class),
            same_queue,
            job.priority,
            job.since,
            number,
        ))
    }

    /// The job classes whose jobs need only a free slot: how many could start, and when the oldest started waiting.
    pub fn startable(&self) -> impl Iterator<Item = (JobClassId, u64, Time)> {
        self.ready_queues.heads().filter_map(|(class, _)| {
            let (count, since) = self.ready_queues.backlog(class)?;
            let count = count.min(self.capacity_in(self.classes.queue(class)));
            (count > 0).then_some((class, count, since.time()))
        })
    }

    /// The service and method of a job class that is in use.
    pub fn method_of(&self, class: JobClassId) -> (&ServiceName, &ServiceName) {
        (self.classes.service(class), self.classes.method(class))
    }

    /// The named queue of a job class, and whether its jobs must stay on this master's own workers.
    pub fn queue_and_locality(&self, class: JobClassId) -> (Option<&ServiceName>, bool) {
        (self.classes.queue(class), self.classes.is_local(class))
    }

    /// The resource requirements of a job class that is in use.
    #[inline]
    pub fn needs_of(&self, class: JobClassId) -> &Needs {
        self.classes.needs(class)
    }

    /// The startable head of each ready queue that has large needs or a memory estimate, most urgent first.
    pub fn large_heads(&self) -> Vec<JobNumber> {
        if !self.classes.has_large_needs() && !self.classes.has_estimates {
            return Vec::new();
        }
        let is_large = |class, number| self.needs_of(class).is_large() || self.memory_estimate(number) > 0;
        let heads =
            self.ready_queues.heads().filter(|(class, number)| is_large(*class, *number) && self.may_start(*number));
        heads.map(|(_, number)| number).collect()
    }

    /// Whether a job could start as soon as a worker is available.
    pub fn may_start(&self, number: JobNumber) -> bool {
        let job = self.table.get(number);
        job.is_some_and(|job| job.state == JobState::Queued && !self.is_at_limit(self.classes.queue(job.class)))
    }

    /// Why a requeued job's previous attempt failed.
    pub fn last_failure(&self, number: JobNumber) -> Option<&str> {
        self.table.get(number).filter(|job| matches!(job.state, JobState::Queued))?.failure_reason.as_deref()
    }

    /// The services whose waiting jobs may run on a borrowed worker, with their job counts. Jobs with needs count only
    /// if `fits` accepts their class.
    pub fn waiting_services(&self, fits: impl Fn(JobClassId) -> bool) -> Vec<(ServiceName, u64)> {
        self.ready_queues.waiting_services(|class| {
            let may_run_remotely = !self.is_at_limit(self.classes.queue(class)) && !self.classes.is_local(class);
            may_run_remotely && (self.needs_of(class).is_plain() || fits(class))
        })
    }

    /// The most urgent waiting job and its class.
    pub fn most_urgent(&self) -> Option<(JobClassId, JobNumber)> {
        self.ready_queues.heads().next()
    }

    /// The class, service and method of a job.
    pub fn class_of(&self, number: JobNumber) -> Option<(JobClassId, &ServiceName, &ServiceName)> {
        let class = self.table.get(number)?.class;
        Some((class, self.classes.service(class), self.classes.method(class)))
    }

    /// The number of job classes that have waiting jobs.
    pub fn waiting_class_count(&self) -> usize {
        self.ready_queues.waiting()
    }

    /// The most urgent waiting job of each method of a service, with its urgency. A smaller value is more urgent.
    pub fn heads_of(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = (&ServiceName, super::SchedulingKey, JobNumber)> {
        self.ready_queues.heads_of(service).map(|(method, urgency)| (method, urgency, urgency.1))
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
        self.table.total(JobStatus::Queued).jobs - self.blocked_by_limits()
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

    /// The parameters of a job, whose command may name files of its dependencies.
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
