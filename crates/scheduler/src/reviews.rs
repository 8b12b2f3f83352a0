//! Periodically reviews the workloads that have failures. A review makes workers that were paused for failing eligible
//! again, and decides whether the job or the worker caused the failures that `attribution` has left undecided. This
//! module also reports which workers are failing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_farm::farm::Farm;
use mutirao_queue::queue::{Job, JobClassId, Queue, UndecidedFailure, WorkloadId};
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Attempt, FailingWorker, ServerId};

use crate::Scheduler;
use crate::attribution::AlternativeWorkers;
use crate::matching::Matcher;
use crate::worker_health::{FailureKind, ReviewContext, Site};

/// The interval between reviews while workers are paused or jobs are restricted to certain workers.
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Tracks when the next review of failures, [`Scheduler::review_failures`], is due.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReviewSchedule {
    /// The workloads to review.
    workloads: BTreeSet<WorkloadId>,
    pub(crate) due: Option<Time>,
    is_requested: bool,
}

impl ReviewSchedule {
    pub(crate) fn tick(&mut self, now: Time) {
        self.is_requested |= self.due.take_if(|due| *due <= now).is_some();
    }

    pub(crate) fn request(&mut self, workload: WorkloadId) {
        self.workloads.insert(workload);
        self.is_requested = true;
    }
}

impl Scheduler {
    /// Whether the node must call [`Scheduler::review_failures`] after dispatching.
    #[inline]
    pub fn needs_review(&self) -> bool {
        self.reviews.is_requested
    }

    /// Ends the worker backoffs that have expired. If a failed job cannot be retried on another worker for comparison,
    /// blames the failure on the job. Either may allow more jobs to start. `has_lender` says whether another master
    /// might lend a worker for a job class.
    pub fn review_failures(
        &mut self,
        queue: &mut Queue,
        farm: &Farm,
        has_lender: &dyn Fn(&Queue, JobClassId) -> bool,
        now: Time,
    ) {
        self.sync(queue);
        let workloads = std::mem::take(&mut self.reviews.workloads);
        let mut running: BTreeMap<WorkloadId, BTreeMap<Site, Duration>> = BTreeMap::new();
        for (number, job) in queue.running_jobs().filter(|(_, job)| workloads.contains(&job.class().workload())) {
            let Some(((nth, worker), (_, age))) = job.running().zip(job.assigned(now)) else { continue };
            let site = Site::of_attempt(Some(job), nth, worker);
            let oldest = running.entry(job.class().workload()).or_default().entry(site).or_default();
            if queue.fetch_of(number).is_none() {
                *oldest = age.max(*oldest);
            }
        }
        for workload in workloads {
            if queue.classes().unfinished(workload) == 0 {
                continue;
            }
            let class = workload.class(PlacementScope::Anywhere);
            let others = self.matcher(queue, farm).alternatives(class, || has_lender(queue, class));
            if self.review_workload(queue, workload, &running.remove(&workload).unwrap_or_default(), &others, now) {
                self.reviews.workloads.insert(workload);
            }
            self.sync(queue);
        }
        self.reviews.is_requested = false;
        self.reviews.due = (!self.reviews.workloads.is_empty()).then_some(now + REVIEW_INTERVAL);
    }

    /// Reviews one workload. Returns whether it needs another review.
    fn review_workload(
        &mut self,
        queue: &mut Queue,
        workload: WorkloadId,
        running: &BTreeMap<Site, Duration>,
        others: &AlternativeWorkers,
        now: Time,
    ) -> bool {
        let failed = workload.class(PlacementScope::AfterFailure);
        let local_only = workload.class(PlacementScope::LocalOnly);
        let health = &mut self.constraints.workloads[failed].health;
        // Check that the jobs waiting for a comparison on another worker still need one. Replication or an operator may
        // have changed a job since its failure, in which case it may run anywhere again.
        let mut has_undecided = false;
        while !has_undecided && let [first] = queue.ready().most_urgent(failed, 1)[..] {
            match queue
                .job(first)
                .and_then(Job::undecided)
                .map(Site::of_failure)
                .filter(|site| health.failure_on(site).is_some())
            {
                Some(site) => {
                    health.mark_undecided(&site);
                    has_undecided = true;
                }
                None => queue.set_scope(first, PlacementScope::Anywhere),
            }
        }
        let is_pending = health.expire_pauses(now);
        let has_backlog = queue.ready().backlog(workload.class(PlacementScope::Anywhere)).is_some();
        let context = ReviewContext {
            running,
            local_workers: &others.sites,
            may_borrow: others.may_borrow,
            has_undecided,
            has_backlog,
        };
        let cleared = health.review(&context, now);
        if !health.accepts_any(&others.sites) {
            for number in queue.ready().most_urgent(local_only, usize::MAX) {
                queue.set_scope(number, PlacementScope::Anywhere);
            }
        }
        if !cleared.is_empty() {
            self.blame_jobs(queue, workload, &cleared, now);
        }
        is_pending || queue.ready().backlog(local_only).is_some()
    }

    /// Blames the jobs, rather than the workers, for the failures on these workers whose cause was still undecided.
    pub(crate) fn blame_jobs(&mut self, queue: &mut Queue, workload: WorkloadId, workers: &[Site], now: Time) {
        for number in queue.ready().most_urgent(workload.class(PlacementScope::AfterFailure), usize::MAX) {
            let undecided =
                queue.job(number).and_then(Job::undecided).filter(|it| workers.contains(&Site::of_failure(it)));
            if let Some(UndecidedFailure { attempt, worker, .. }) = undecided.cloned()
                && let Some(outcome) = queue.resume_undecided(number, now)
            {
                let attempt = Attempt { job_id: queue.id(number), attempt };
                self.finish(queue, &attempt, &worker, outcome, now);
            }
        }
    }

    /// One job class of each workload that has failed on some worker.
    fn with_failures(&self, queue: &Queue) -> impl Iterator<Item = JobClassId> {
        queue.classes().workloads().filter(|class| self.constraints.workloads[*class].health.has_failures)
    }

    /// Clears a worker's failure records, so that it is eligible for all workloads again.
    pub fn resume_worker(&mut self, queue: &Queue, worker: &ServerId) {
        for class in Vec::from_iter(self.with_failures(queue)) {
            if self.constraints.workloads[class].health.reset_worker(worker) {
                self.reviews.request(class.workload());
            }
        }
    }

    /// Lists the workers on which a workload fails although it may succeed elsewhere. A worker appears once per
    /// workload.
    pub fn failing_workers(&self, queue: &Queue, now: Time) -> impl Iterator<Item = FailingWorker> {
        self.with_failures(queue).flat_map(move |class| self.failing_workers_for(queue, class, now))
    }

    /// The workers on which this class's workload fails although it may succeed elsewhere.
    pub fn failing_workers_for(
        &self,
        queue: &Queue,
        class: JobClassId,
        now: Time,
    ) -> impl Iterator<Item = FailingWorker> {
        let has_jobs = queue.classes().unfinished(class.workload()) > 0;
        self.constraints.workloads[class].health.broken_workers(now).map(move |(site, failure)| {
            let verb = if failure.kind == FailureKind::Ambiguous { "failed" } else { "could not start" };
            let jobs = if failure.streak == 1 { "1 job".to_owned() } else { format!("{} jobs", failure.streak) };
            let workload = queue.classes().describe(class);
            let rest = failure.paused_until.filter(|until| has_jobs && *until > now);
            let pause = rest.map(|until| format!(", and gets no more such jobs for {} s", Seconds(until.since(now))));
            let pause = pause.unwrap_or_default();
            let reason = format!("worker {} {verb} {jobs} of {workload}{pause}: {}", failure.label, failure.error);
            FailingWorker { worker: site.worker.clone(), name: failure.name.clone(), reason }
        })
    }

    /// Whether some worker lacks disk space for the files of unfinished jobs.
    pub fn any_worker_disk_full(&self, queue: &Queue, now: Time) -> bool {
        let unfinished = self.with_failures(queue).filter(|class| queue.classes().unfinished(class.workload()) > 0);
        let mut failures = unfinished.flat_map(|class| self.constraints.workloads[class].health.broken_workers(now));
        failures.any(|(_, failure)| failure.kind == FailureKind::DiskFull)
    }
}

impl Matcher<'_> {
    /// If a class's jobs keep failing on `workers`, returns a message that explains why adding a similar worker would
    /// not help.
    ///
    /// Failures that the jobs themselves may have caused count only if an existing worker can retry the jobs. Otherwise
    /// no worker would be added, and the jobs would wait for ever.
    pub fn why_more_workers_would_fail(&self, class: JobClassId, workers: &[ServerId]) -> Option<String> {
        let health = &self.workloads[class].health;
        let failure = health.common_failure(workers)?;
        let applies = health.is_batch || class.scope() == PlacementScope::AfterStartFailure;
        (applies && (failure.kind != FailureKind::Ambiguous || self.has_worker_for(class)))
            .then(|| format!("the jobs of {} fail there: {}", self.queue.classes().describe(class), failure.error))
    }
}
