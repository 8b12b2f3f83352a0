//! Queries of the node about jobs.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{EventKind, JobCounts, JobId, JobOptions, JobStatus, MAX_QUOTE, Needs, ServiceName, quote};

use super::job::{Job, State};
use super::moment::Moment;
use super::names::Pair;
use super::state_machine::Queue;

impl Queue {
    /// Whether a job has ended (OK, NOK, CANCELLED or BURIED) or is unknown. `None`: its state is not durable yet and
    /// must not be reported (see [`Queue::is_settled`]).
    #[inline]
    pub fn settled_end(&self, number: JobNumber) -> Option<bool> {
        let Some(job) = self.table.get(number) else { return Some(true) };
        job.is_settled().then(|| job.status().is_some_and(JobStatus::is_ended))
    }

    /// Whether the shown status of a job lags behind its state.
    pub fn lags(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.shown() != job.status())
    }

    /// How many jobs of the same service and queue will start before this one. `None`: it is not waiting for a worker.
    pub fn ahead_of(&self, number: JobNumber) -> Option<usize> {
        let job = self.table.get(number).filter(|job| matches!(job.state, State::Queued))?;
        let same_queue = |pair| self.parties(pair) == self.parties(job.pair);
        Some(self.lanes.ahead_of(self.names.service(job.pair), same_queue, job.priority, job.since, number))
    }

    /// The lanes whose jobs lack only a slot: how many of them could start, and since when the oldest has waited.
    pub fn startable(&self) -> impl Iterator<Item = (Pair, u64, Time)> {
        self.lanes.heads().filter_map(|(pair, _)| {
            let (count, since) = self.lanes.backlog(pair)?;
            let count = count.min(self.room_in(self.names.queue(pair)));
            (count > 0).then_some((pair, count, since.time()))
        })
    }

    /// The service and method of a pair that is in use.
    pub fn method_of(&self, pair: Pair) -> (&ServiceName, &ServiceName) {
        (self.names.service(pair), self.names.method(pair))
    }

    /// The named queue of a pair that is in use, and whether its jobs must stay on own workers.
    pub fn group_of(&self, pair: Pair) -> (Option<&ServiceName>, bool) {
        (self.names.queue(pair), self.names.is_local(pair))
    }

    /// What the jobs of a pair that is in use need.
    #[inline]
    pub fn needs_of(&self, pair: Pair) -> &Needs {
        self.names.needs(pair)
    }

    /// The first job of each lane with large needs or a memory estimate whose queue may start it, the most urgent first.
    pub fn large_heads(&self) -> Vec<JobNumber> {
        if !self.names.has_large() && !self.names.has_estimates {
            return Vec::new();
        }
        let is_large = |pair, number| self.needs_of(pair).is_large() || self.memory_estimate(number) > 0;
        let heads = self.lanes.heads().filter(|(pair, number)| is_large(*pair, *number) && self.may_start(*number));
        heads.map(|(_, number)| number).collect()
    }

    /// Whether a job lacks only a worker.
    pub fn may_start(&self, number: JobNumber) -> bool {
        let job = self.table.get(number);
        job.is_some_and(|job| job.state == State::Queued && !self.is_at_limit(self.names.queue(job.pair)))
    }

    /// Why the last attempt of a job has ended, if the job waits for another.
    pub fn last_failure(&self, number: JobNumber) -> Option<&str> {
        self.table.get(number).filter(|job| matches!(job.state, State::Queued))?.why.as_deref()
    }

    /// The services with jobs that wait for a worker and may run on a borrowed one, each with their number. Jobs with
    /// needs count only if their lane `fits`.
    pub fn waiting_services(&self, fits: impl Fn(Pair) -> bool) -> Vec<(ServiceName, u64)> {
        self.lanes.waiting_services(|pair| {
            let may_go = !self.is_at_limit(self.names.queue(pair)) && !self.names.is_local(pair);
            may_go && (self.needs_of(pair).is_plain() || fits(pair))
        })
    }

    /// The most urgent waiting job, with its service and method as a pair.
    pub fn most_urgent(&self) -> Option<(Pair, JobNumber)> {
        self.lanes.heads().next()
    }

    /// The service and method of a job, as a pair and by name.
    pub fn pair_of(&self, number: JobNumber) -> Option<(Pair, &ServiceName, &ServiceName)> {
        let pair = self.table.get(number)?.pair;
        Some((pair, self.names.service(pair), self.names.method(pair)))
    }

    /// How many methods have jobs that wait for a worker.
    pub fn waiting_lanes(&self) -> usize {
        self.lanes.waiting()
    }

    /// The most urgent waiting job of each method of a service, with its urgency. A smaller value is more urgent.
    pub fn heads_of(&self, service: &ServiceName) -> impl Iterator<Item = (&ServiceName, super::Urgency, JobNumber)> {
        self.lanes.heads_of(service).map(|(method, urgency)| (method, urgency, urgency.1))
    }

    /// The job with the next deadline, and the number of jobs. If neither changes, ticks make no progress.
    pub fn front(&self) -> (Option<JobNumber>, u64) {
        (self.agenda.first().map(|(_, number)| *number), self.table.len())
    }

    /// The services of the jobs that pause before another attempt, one item for each job.
    pub fn retrying(&self) -> impl Iterator<Item = &ServiceName> {
        let due = self.agenda.iter().filter(|(_, number)| !self.copied.parked.contains_key(number));
        let jobs = due.filter_map(|(_, number)| self.table.get(*number));
        jobs.filter(|job| matches!(job.state, State::Delayed) && job.attempt > 0)
            .map(|job| self.names.service(job.pair))
    }

    /// The number of jobs for each status.
    pub fn counts(&self) -> JobCounts {
        super::subtotals::counts_by(|status| self.table.tally(status).jobs)
    }

    /// The number of jobs for each shown status. These are the counts for clients.
    pub fn listed_counts(&self) -> JobCounts {
        super::subtotals::counts_by(|status| self.table.shown[status as usize])
    }

    /// The number of jobs that are shown as OK, and as NOK or BURIED. Both include jobs that were removed since the
    /// start.
    pub fn ended(&self) -> (u64, u64) {
        let JobCounts { ok, nok, buried, .. } = self.listed_counts();
        let all = (ok + self.forgotten.0, nok + buried + self.forgotten.1);
        let elsewhere = self.copied.ended_elsewhere;
        (all.0.saturating_sub(elsewhere.0), all.1.saturating_sub(elsewhere.1))
    }

    /// The number of jobs that wait for a worker. Delayed jobs and those of a queue at its limit do not count, because
    /// no worker could start them.
    pub fn pending(&self) -> u64 {
        self.table.tally(JobStatus::Queued).jobs - self.over_limits()
    }

    /// The number of jobs that take a slot, including those whose order has not gone yet.
    pub fn running(&self) -> u64 {
        self.table.tally(JobStatus::Running).jobs
    }

    /// The number of jobs that are shown as RUNNING.
    #[inline]
    pub fn shown_running(&self) -> u64 {
        self.table.shown[JobStatus::Running as usize]
    }

    /// How long the oldest QUEUED job has waited since it could have been started.
    pub fn oldest_queued(&self, now: Time) -> Option<Duration> {
        self.lanes.oldest().map(|since| Moment::at(now).since(since))
    }

    /// The size of all jobs and results. Each job counts as 200 bytes plus the lengths of its service, method,
    /// `PARAMS`, `KEY`, `RESULT`, reason and worker.
    pub fn bytes(&self) -> u64 {
        self.table.bytes()
    }

    /// Why the state of a job cannot be written at the moment. `None`: it is durable or on its way to the disk.
    pub fn unstored(&self, number: JobNumber) -> Option<&str> {
        self.table.get(number).filter(|job| job.postponed).and_then(|_| self.disk.failure())
    }

    /// Whether this is a job id of this master. The job need not exist any more.
    pub fn is_id(&self, id: &JobId) -> bool {
        self.ids.place(id).is_some()
    }

    /// Whether a job is accepted or unknown.
    pub fn is_accepted(&self, number: JobNumber) -> bool {
        self.table.get(number).is_none_or(|job| job.state != State::Accepting)
    }

    pub fn has_key(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.key.is_some())
    }

    pub fn key_of(&self, number: JobNumber) -> Option<&str> {
        self.table.get(number)?.key.as_deref()
    }

    /// The options of a job, if it has any.
    pub fn options_of(&self, number: JobNumber) -> Option<&JobOptions> {
        self.table.get(number)?.options()
    }

    /// The sets of files of all accepted jobs. Visits every job.
    pub fn file_sets(&self) -> impl Iterator<Item = &ServiceName> {
        let with_options = self.table.after(None, None).filter_map(|(_, job)| job.rare.as_ref());
        with_options.flat_map(|rare| {
            let JobOptions { files, variables, .. } = &rare.stored.options;
            files.iter().chain(variables).chain(rare.replaced.as_deref())
        })
    }

    /// The job with the first key that begins with this text.
    pub fn with_key_prefix(&self, prefix: &str) -> Option<JobNumber> {
        let (key, number) = self.keys.range(std::sync::Arc::from(prefix)..).next()?;
        key.starts_with(prefix).then_some(*number)
    }

    /// When the disk will count as slow if it does not write before. `None`: nothing is on its way to it.
    pub fn slow_at(&self) -> Option<Time> {
        self.disk.slow_at()
    }

    /// What is wrong with the disk, in one sentence. `None`: it works.
    pub fn disk_trouble(&self, now: Time) -> Option<String> {
        if let Some(reason) = self.disk.failure() {
            return Some(format!("the disk refuses to write: {}", quote(reason, MAX_QUOTE)));
        }
        let age = self.disk.slow_for(now)?;
        Some(format!("the disk is slow: its oldest write has been under way for {} s", Seconds(age)))
    }

    /// Whether a write is on its way to the disk.
    pub fn is_writing(&self) -> bool {
        self.disk.in_flight() > 0
    }

    /// Describes the end of a job, for display.
    pub(super) fn describe_end(&self, number: JobNumber, job: &Job) -> (EventKind, String) {
        let id = self.id(number);
        let task = self.names.task(job.pair);
        let State::Ended(end) = &job.state else {
            return (EventKind::JobEnded, format!("job {id} ({task}) goes on"));
        };
        let mut detail = format!("job {id} ({task}) is {}", end.status.as_str());
        if let Some(worker) = &end.worker {
            detail.push_str(" by worker ");
            detail.push_str(worker.as_str());
            detail.push_str(", attempt ");
            detail.push_str(&job.attempt.to_string());
        }
        if let Some(reason) = &job.why {
            detail.push_str(": ");
            detail.push_str(&quote(reason, MAX_QUOTE));
        }
        let buried = end.status == JobStatus::Buried;
        (if buried { EventKind::JobBuried } else { EventKind::JobEnded }, detail)
    }
}
