//! Tracks a workload's successes and failures on each local or borrowed worker, and decides which workers get more of
//! its jobs. A failure is *undecided* until a comparison with other workers shows whether the job or the worker caused
//! it.
//!
//! A workload is the jobs with the same method, user and batch. Workloads do not affect each other, and nothing is
//! persisted. Commands without a batch are treated as one once many are unfinished at the same time, as after
//! `submit --file`.
//!
//! ```text
//!   untested ── a job succeeds ──> proven: later failures are blamed on the job
//!      │ a job fails
//!      v
//!   suspect ── three in a row ──> avoided, with increasing backoff
//!      └────────────────────────────┴── no other worker does better ──> cleared: the jobs were at fault
//! ```
//!
//! A failure is *plain* if nothing about it points to the worker, as with most exit codes. Such a job is never run just
//! for comparison. It waits while the worker's other jobs may still provide evidence, and is retried only once three in
//! a row have failed there, and only on a proven worker.
//!
//! A worker that cannot start a job at all is *unfit*. It is avoided without any comparison, and is never cleared.
//!
//! For jobs that take one GPU, each GPU of a worker goes through these states by itself, and counts as a worker here.
//! Only a whole worker can be unfit.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::refusals::mentions_gpu;
use mutirao_wire::ServerId;
use mutirao_wire::time::{Backoff, Time};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The number of consecutive failures after which a worker is avoided.
const AVOID_THRESHOLD: u32 = 3;

/// A worker that has succeeded before is suspected of being broken again after this many consecutive failures. This
/// does not apply if jobs have also failed on a second previously successful worker.
const RELAPSE_THRESHOLD: u32 = 5;

/// How many untested workers may retry a failed job: `[local, borrowed]`.
const MAX_TRIALS: [usize; 2] = [2, 1];

/// How long a failed job waits for a borrowed slot on which to be retried. A lender with a free slot offers it within
/// one round trip.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a failed job waits to be retried if this master has no suitable worker yet. One may be reconnecting after a
/// restart.
const FIRST_WORKER_TIMEOUT: Duration = seconds(2);

/// How long a failed job waits to be retried on an untested worker that is busy with other work.
const BUSY_WORKER_TIMEOUT: Duration = seconds(10);

/// How long a job waits instead if its error names the GPU. A bad GPU is often the only free one, because jobs stay for
/// hours on the others.
const BUSY_GPU_TIMEOUT: Duration = seconds(3600);

/// How long jobs that failed on a clearly broken worker wait for a previously successful worker to return.
const PROVEN_WORKER_TIMEOUT: Duration = seconds(60);

/// If a batch gets new jobs after being idle for this long, what was learned about its workers is discarded. The user
/// may have edited the command and submitted it again.
const NEW_RUN_AFTER: Duration = seconds(2);

/// Commands that were submitted without a batch are treated as one once this many are unfinished. That lasts until the
/// workload has been idle for `NEW_RUN_AFTER`.
const IMPLICIT_BATCH_SIZE: u64 = 8;

/// How long a worker is reported as broken after its last failure.
const REPORT_WINDOW: Duration = seconds(900);

/// Once this many workers are tracked, their records are dropped, except for workers that are avoided or have failures
/// of undecided cause.
const MAX_TRACKED_WORKERS: usize = 16_384;

/// How an attempt has failed on a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum FailureKind {
    /// Either the job or the worker may be at fault.
    #[default]
    Ambiguous,
    /// The worker does not meet the job's requirements, or cannot access its files.
    Unfit,
    /// The worker's disk is full.
    DiskFull,
    /// The job's setup failed on the worker.
    Setup,
    /// The worker cannot access a dataset that the job expects to find there, instead of having it transferred.
    Dataset,
}

impl FailureKind {
    const fn backoff(self) -> Backoff {
        match self {
            FailureKind::Ambiguous => Backoff::new(seconds(10), seconds(600)),
            FailureKind::Unfit => Backoff::new(seconds(30), seconds(600)),
            FailureKind::Setup => Backoff::new(seconds(2), seconds(600)),
            FailureKind::DiskFull | FailureKind::Dataset => Backoff::new(seconds(2), seconds(15)),
        }
    }
}

/// What can be at fault for a failure instead of the job: a worker, or one of its GPUs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Site {
    pub worker: ServerId,
    /// The index by which users know the GPU.
    pub gpu: Option<u32>,
}

impl Site {
    /// A whole worker.
    pub fn of(worker: &ServerId) -> Site {
        Site { worker: worker.clone(), gpu: None }
    }
}

/// Identifies the worker on which an attempt failed.
#[derive(Clone, Debug)]
pub struct FailureSite<'a> {
    pub worker: &'a ServerId,
    pub name: String,
    /// The name of the lender, if the worker is borrowed.
    pub lender: Option<String>,
    /// The GPU to blame. The scheduler fills this in.
    pub gpu: Option<u32>,
}

impl FailureSite<'_> {
    /// An error together with the worker on which it occurred.
    pub(crate) fn describe(&self, error: &str) -> String {
        format!("on worker {}: {error}", self.label())
    }

    /// The worker's display name: `w1`, `w1 (GPU 0)`, or `w1 of beta` if it is borrowed from `beta`.
    pub(crate) fn label(&self) -> String {
        let lender = self.lender.as_ref().map(|lender| format!(" of {lender}")).unwrap_or_default();
        let gpu = self.gpu.map(|gpu| format!(" (GPU {gpu})")).unwrap_or_default();
        format!("{}{lender}{gpu}", self.name)
    }

    pub(crate) fn key(&self) -> Site {
        Site { worker: self.worker.clone(), gpu: self.gpu }
    }
}

/// The failures of one workload on one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FailureRecord {
    pub(crate) name: String,
    pub(crate) label: String,
    pub(crate) error: String,
    pub(crate) kind: FailureKind,
    /// The number of failures since the last success, excluding those attributed to the jobs themselves.
    pub(crate) streak: u32,
    failed_at: Time,
    is_borrowed: bool,
    /// Whether any failure on this worker had an unclear cause.
    is_suspect: bool,
    /// Whether jobs that failed on this worker may still be waiting for their failures to be attributed.
    has_undecided_jobs: bool,
    /// Whether the last failure, or one that is still undecided, is plain.
    is_plain: bool,
    is_cleared: bool,
    /// The end of the worker's backoff. Until then, it gets no job that has already failed to start on any worker.
    pub(crate) paused_until: Option<Time>,
    /// Whether the backoff in `paused_until` excludes the worker from all jobs of the workload, and not only from those
    /// that have failed to start.
    pub(crate) is_avoided: bool,
    pauses: u32,
    /// Since when a failure on this worker has been waiting for a retry on another, which would show whether the job or
    /// the worker was at fault.
    waiting_since: Option<Time>,
}

impl FailureRecord {
    /// Whether the failures are plain, and too few to count against the worker.
    fn lacks_evidence(&self) -> bool {
        self.is_plain && self.streak < AVOID_THRESHOLD
    }
}

/// Which workers may retry a workload's undecided failures. Those jobs share one ready queue, so the job with the least
/// evidence decides for all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum RetryGate {
    #[default]
    Open,
    ProvenOnly,
    Closed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct WorkerRecord {
    is_proven: bool,
    /// The duration of the worker's last attempt.
    last_duration: Duration,
    failure: Option<Box<FailureRecord>>,
}

impl WorkerRecord {
    fn streak(&self) -> u32 {
        self.failure.as_ref().map_or(0, |failure| failure.streak)
    }
}

/// The state of the rest of the node that a review of failures takes into account.
pub(crate) struct ReviewContext<'a> {
    /// The workers that are running jobs of this workload, each with the age of its oldest attempt.
    pub(crate) running: &'a BTreeMap<Site, Duration>,
    /// The local workers that could run the workload.
    pub(crate) local_workers: &'a [Site],
    pub(crate) may_borrow: bool,
    pub(crate) has_undecided: bool,
    /// Whether jobs that have not failed are waiting to start.
    pub(crate) has_backlog: bool,
}

/// How each worker has fared with the jobs of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct WorkerHealth {
    /// Whether the jobs form a batch, so that one job's outcome predicts the next.
    pub(crate) is_batch: bool,
    /// Whether the jobs are commands that were submitted without a batch.
    pub(crate) is_unbatched: bool,
    workers: BTreeMap<Site, WorkerRecord>,
    pub(crate) has_failures: bool,
    /// Whether a job has succeeded, or has been running much longer than any failed attempt did.
    appears_runnable: bool,
    /// The first previously successful worker on which a job failed, and whether the same has happened on a second one.
    proven_failure: Option<(Site, bool)>,
    /// The untested workers (those without a success yet) that are retrying a failed job, and in `failed_trials` how
    /// many such retries have failed. Index 0 is for local workers and index 1 for borrowed ones, as in [`MAX_TRIALS`].
    trials: [Vec<Site>; 2],
    failed_trials: [usize; 2],
    /// Follows from the failure records. It is stored because every placement reads it, and each review renews it.
    gate: RetryGate,
    /// When the workload's last attempt finished.
    active_at: Time,
}

impl WorkerHealth {
    pub(crate) fn new(is_batch: bool, is_command: bool) -> WorkerHealth {
        WorkerHealth { is_batch, is_unbatched: is_command && !is_batch, ..WorkerHealth::default() }
    }

    /// Handles a new or manually retried job. `unfinished` is the number of unfinished jobs, including this one.
    /// Returns true if the batch had been idle, in which case everything learned about its workers is discarded.
    pub(crate) fn on_job_added(&mut self, unfinished: u64, now: Time) -> bool {
        if unfinished == 1 && now.since(self.active_at) >= NEW_RUN_AFTER {
            if self.is_batch {
                *self = WorkerHealth::new(!self.is_unbatched, self.is_unbatched);
                return true;
            } else if self.is_unbatched {
                self.appears_runnable = false;
                self.workers.values_mut().for_each(|record| record.is_proven = false);
            }
        }
        self.is_batch |= self.is_unbatched && unfinished >= IMPLICIT_BATCH_SIZE;
        false
    }

    /// Whether a job with this placement scope may start on the worker.
    pub(crate) fn admits(&self, scope: PlacementScope, worker: &Site, is_borrowed: bool) -> bool {
        let failure = self.failure_on(&Site::of(&worker.worker));
        match scope {
            _ if self.is_avoided(worker) => false,
            PlacementScope::Anywhere | PlacementScope::LocalOnly => true,
            PlacementScope::AfterStartFailure => failure.is_none_or(|it| it.paused_until.is_none()),
            PlacementScope::AfterFailure => match self.gate {
                RetryGate::Open => self.can_diagnose(worker, is_borrowed),
                RetryGate::ProvenOnly => self.proven_duration(worker).is_some(),
                RetryGate::Closed => false,
            },
        }
    }

    /// Whether any of these workers is not being avoided.
    pub(crate) fn accepts_any(&self, workers: &[Site]) -> bool {
        workers.iter().any(|worker| !self.is_avoided(worker))
    }

    fn is_avoided(&self, site: &Site) -> bool {
        [site, &Site::of(&site.worker)].into_iter().any(|site| self.failure_on(site).is_some_and(|it| it.is_avoided))
    }

    /// Stops treating a GPU as proven. Unlike a worker, it can turn bad at any time, when another program fills it.
    pub(crate) fn doubt(&mut self, site: &Site) {
        self.record_mut(site).is_proven = false;
    }

    /// Whether successes are worth recording. They are for batches and commands. For other jobs, they matter only once
    /// one has failed.
    #[inline]
    pub(crate) fn is_tracked(&self) -> bool {
        self.is_batch || self.is_unbatched || self.has_failures
    }

    pub(crate) fn failure_on(&self, worker: &Site) -> Option<&FailureRecord> {
        self.workers.get(worker)?.failure.as_deref()
    }

    fn failures(&self) -> impl Iterator<Item = (&Site, &WorkerRecord, &FailureRecord)> {
        self.workers.iter().filter_map(|(worker, record)| Some((worker, record, record.failure.as_deref()?)))
    }

    fn failures_mut(&mut self) -> impl Iterator<Item = (&Site, &mut FailureRecord)> {
        self.workers.iter_mut().filter_map(|(worker, record)| Some((worker, record.failure.as_deref_mut()?)))
    }

    /// The duration of a worker's last attempt, if the worker is proven (has succeeded at this workload).
    pub(crate) fn proven_duration(&self, worker: &Site) -> Option<Duration> {
        self.workers.get(worker).filter(|record| record.is_proven).map(|record| record.last_duration)
    }

    /// The latest failure on these workers, if the workload has failed on at least two of them and succeeded on none.
    pub(crate) fn common_failure(&self, workers: &[ServerId]) -> Option<&FailureRecord> {
        let failures = self.failures().filter(|(site, ..)| workers.contains(&site.worker));
        let failing = Vec::from_iter(
            failures.filter(|(.., it)| it.streak > 0 && !(it.kind == FailureKind::Ambiguous && it.is_cleared)),
        );
        let is_common = failing.iter().any(|(site, ..)| site.worker != failing[0].0.worker)
            && self.proven_workers().all(|site| !workers.contains(&site.worker));
        if is_common { failing.into_iter().map(|(.., it)| it).max_by_key(|it| it.failed_at) } else { None }
    }

    pub(crate) fn proven_workers(&self) -> impl Iterator<Item = &Site> {
        self.workers.iter().filter(|(_, record)| record.is_proven).map(|(worker, _)| worker)
    }

    fn has_proven_worker(&self) -> bool {
        self.proven_workers().next().is_some()
    }

    fn is_failing(&self, worker: &Site) -> bool {
        self.failure_on(worker).is_some_and(|it| it.streak >= AVOID_THRESHOLD && it.kind == FailureKind::Ambiguous)
    }

    /// Whether retrying on this worker would show if a failure elsewhere was caused by the job or by its worker.
    fn can_diagnose(&self, worker: &Site, is_borrowed: bool) -> bool {
        if !self.is_batch {
            // An unbatched command that failed on a borrowed worker is retried on a local one, where it would have run
            // without lending.
            return !(self.is_failing(worker) || self.is_unbatched && is_borrowed);
        }
        let kind = usize::from(is_borrowed);
        let left = MAX_TRIALS[kind].saturating_sub(self.failed_trials[kind]);
        let has_capacity =
            self.appears_runnable || self.trials[kind].len() < left && !self.trials[kind].contains(worker);
        self.proven_duration(worker).is_some()
            || left > 0 && has_capacity && !self.failure_on(worker).is_some_and(|it| it.is_suspect)
    }

    /// Records that a failed job is being retried on this worker for comparison.
    pub(crate) fn record_trial(&mut self, worker: &Site, is_borrowed: bool) {
        let kind = usize::from(is_borrowed);
        if self.proven_duration(worker).is_none() && !self.trials[kind].contains(worker) {
            self.trials[kind].push(worker.clone());
        }
    }

    fn record_mut(&mut self, worker: &Site) -> &mut WorkerRecord {
        if self.workers.len() >= MAX_TRACKED_WORKERS {
            self.workers
                .retain(|_, record| record.failure.as_ref().is_some_and(|it| it.is_avoided || it.has_undecided_jobs));
        }
        self.workers.entry(worker.clone()).or_default()
    }

    /// Records a success. Returns whether it shows that the undecided failures on this worker were caused by the jobs.
    pub(crate) fn record_success(&mut self, worker: &Site, took: Duration, now: Time) -> bool {
        self.active_at = now;
        self.appears_runnable = true;
        let record = self.record_mut(worker);
        let was_proven = std::mem::replace(&mut record.is_proven, true);
        record.last_duration = took;
        let mut blames_jobs = false;
        if let Some(failure) = &mut record.failure {
            // This success shows that the worker is healthy, so its earlier failures were the jobs' fault. That does
            // not follow if a backoff has ended since, because the worker may have been repaired in the meantime.
            let may_be_repaired = !failure.is_avoided && failure.pauses > 0 && !failure.lacks_evidence();
            blames_jobs = std::mem::take(&mut failure.has_undecided_jobs) && !may_be_repaired;
            failure.streak = 0;
            failure.is_avoided = false;
        }
        // Drop the failure record, unless the worker is in a backoff for being unable to start a job. It may still lack
        // what that job needs.
        record.failure.take_if(|it| it.kind == FailureKind::Ambiguous || it.paused_until.is_none());
        if !was_proven && self.has_failures {
            self.failures_mut().for_each(|(_, failure)| failure.is_cleared = false);
        }
        blames_jobs
    }

    /// Records the failure of a job with this placement scope. Returns whether the worker has just become avoided.
    pub(crate) fn record_failure(
        &mut self,
        site: &FailureSite<'_>,
        (fault, error): (FailureKind, &str),
        scope: PlacementScope,
        took: Duration,
        now: Time,
    ) -> bool {
        self.active_at = now;
        self.has_failures = true;
        let key = &site.key();
        let is_ambiguous = fault == FailureKind::Ambiguous;
        for (trials, failed) in self.trials.iter_mut().zip(&mut self.failed_trials) {
            let ended = trials.extract_if(.., |it| it == key || !is_ambiguous && it.worker == key.worker).count();
            *failed += if is_ambiguous { ended } else { 0 };
        }
        let mut may_relapse = false;
        if is_ambiguous && self.proven_duration(key).is_some() {
            let (first, has_second) = self.proven_failure.get_or_insert_with(|| (key.clone(), false));
            *has_second |= first != key;
            may_relapse = !*has_second;
        }
        let is_batch = self.is_batch;
        let record = self.record_mut(key);
        record.last_duration = took;
        let failure = record.failure.get_or_insert_default();
        failure.name.clone_from(&site.name);
        failure.label = site.label();
        failure.is_borrowed = site.lender.is_some();
        error.clone_into(&mut failure.error);
        failure.kind = fault;
        failure.failed_at = now;
        failure.is_suspect |= is_ambiguous;
        // If a job has already failed to start once, further failures to start do not count against workers. Otherwise
        // one job that cannot start anywhere would get them all avoided.
        let extends_streak = is_ambiguous || scope != PlacementScope::AfterStartFailure;
        failure.streak = failure.streak.saturating_add(extends_streak.into());
        let is_failing = failure.streak >= AVOID_THRESHOLD;
        if is_ambiguous && if is_batch { may_relapse && failure.streak >= RELAPSE_THRESHOLD } else { is_failing } {
            record.is_proven = false;
        }
        let should_avoid = match is_ambiguous {
            true => is_failing && !record.is_proven && !failure.is_cleared,
            false => extends_streak && (is_failing || is_batch && !record.is_proven),
        };
        if (should_avoid || !is_ambiguous) && failure.paused_until.is_none() {
            failure.paused_until = Some(now + fault.backoff().delay(failure.pauses));
            failure.pauses = failure.pauses.saturating_add(1);
        }
        should_avoid && !std::mem::replace(&mut failure.is_avoided, true)
    }

    /// Records that a job has failed on this worker, and that it is not yet known which of the two is at fault.
    pub(crate) fn mark_undecided(&mut self, worker: &Site) {
        self.record_mut(worker).failure.get_or_insert_default().has_undecided_jobs = true;
        self.renew_gate();
    }

    /// Records whether the failure that has just been recorded for this worker is plain.
    pub(crate) fn set_plain(&mut self, worker: &Site, is_plain: bool) {
        let failure = self.record_mut(worker).failure.get_or_insert_default();
        failure.is_plain = is_plain || failure.is_plain && failure.has_undecided_jobs;
    }

    /// Whether enough jobs have failed on this worker to count against it, or would have if `other_jobs` did too.
    pub(crate) fn may_gather_evidence(&self, worker: &Site, other_jobs: u64) -> bool {
        self.failure_on(worker).is_some_and(|it| u64::from(it.streak) + other_jobs >= u64::from(AVOID_THRESHOLD))
    }

    fn renew_gate(&mut self) {
        let plain = self.failures().filter(|(.., it)| it.has_undecided_jobs && it.is_plain);
        let gates = plain.map(|(.., it)| if it.lacks_evidence() { RetryGate::Closed } else { RetryGate::ProvenOnly });
        self.gate = gates.max().unwrap_or_default();
    }

    /// Stops counting one failure against this worker. The same job has now also failed on a previously successful
    /// worker, so the job was at fault.
    pub(crate) fn retract_failure(&mut self, worker: &Site) {
        let failure = self.workers.get_mut(worker).and_then(|record| record.failure.as_deref_mut());
        if let Some(failure) = failure.filter(|it| it.kind == FailureKind::Ambiguous) {
            failure.streak = failure.streak.saturating_sub(1);
            failure.is_avoided &= failure.streak >= AVOID_THRESHOLD;
            self.renew_gate();
        }
    }

    /// Clears a worker's failure record. Returns whether it had one.
    pub(crate) fn reset_worker(&mut self, worker: &ServerId) -> bool {
        let records = self.workers.iter_mut().filter(|(site, _)| site.worker == *worker);
        let had_any = records.filter_map(|(_, record)| record.failure.take()).count() > 0;
        if had_any {
            self.failed_trials = [0; 2];
        }
        had_any
    }

    /// Ends the pauses of workers that lack the files of other jobs, except for the workers `lacking` those of this one.
    /// The job would otherwise wait for a pause to end, and might then be given to the same worker again.
    pub(crate) fn resume_all_but(&mut self, lacking: &[ServerId]) {
        for (site, failure) in self.failures_mut() {
            if failure.kind == FailureKind::Dataset && !lacking.contains(&site.worker) {
                failure.paused_until = None;
                failure.is_avoided = false;
            }
        }
    }

    /// Ends the pauses that have expired. Returns whether another review is needed.
    pub(crate) fn expire_pauses(&mut self, now: Time) -> bool {
        let mut is_pending = false;
        for (_, failure) in self.failures_mut() {
            failure.paused_until.take_if(|until| *until <= now);
            failure.is_avoided &= failure.paused_until.is_some();
            is_pending |= failure.paused_until.is_some() || failure.has_undecided_jobs;
        }
        is_pending
    }

    /// Finds the suspected workers whose failed jobs cannot be retried on another worker in time. Stops suspecting
    /// them, and returns them so that the caller can blame the jobs.
    pub(crate) fn review(&mut self, context: &ReviewContext<'_>, now: Time) -> Vec<Site> {
        self.trials.iter_mut().for_each(|trials| trials.retain(|worker| context.running.contains_key(worker)));
        self.failures_mut().for_each(|(_, failure)| failure.has_undecided_jobs &= context.has_undecided);
        let longest = self.failures().map(|(_, record, _)| record.last_duration).max().unwrap_or_default();
        self.appears_runnable |= context.running.values().any(|age| *age > 2 * longest + seconds(1));
        let suspects = self
            .failures()
            .filter(|(.., it)| it.has_undecided_jobs || it.is_avoided && it.kind == FailureKind::Ambiguous);
        let suspects =
            suspects.map(|(worker, _, it)| (worker.clone(), self.decision_timeout(worker, it, longest, context)));
        let suspects = Vec::from_iter(suspects);
        let mut cleared = Vec::new();
        for (worker, timeout) in &suspects {
            let failure = self.record_mut(worker).failure.get_or_insert_default();
            failure.waiting_since = timeout.and(failure.waiting_since.or(Some(now)));
            if timeout.zip(failure.waiting_since).is_some_and(|(timeout, since)| since + timeout <= now) {
                // Too few failures neither convict nor clear a worker, so they still count if more follow.
                failure.is_cleared |= !failure.lacks_evidence();
                failure.has_undecided_jobs = false;
                failure.is_avoided &= failure.kind != FailureKind::Ambiguous;
                failure.waiting_since = None;
                cleared.push(worker.clone());
            }
        }
        // All suspected workers were cleared, so the jobs were at fault. Reset the workers' counts of consecutive
        // failures, so that they are judged afresh on later jobs, which may be valid.
        if cleared.len() == suspects.len() && !cleared.is_empty() {
            self.failures_mut().filter(|(_, it)| it.is_cleared).for_each(|(_, failure)| failure.streak = 0);
        }
        self.renew_gate();
        cleared
    }

    /// How long to wait for a comparison before blaming a worker's failures on the jobs. `None` means waiting until
    /// another worker has a result.
    fn decision_timeout(
        &self,
        worker: &Site,
        failure: &FailureRecord,
        longest: Duration,
        ReviewContext { running, local_workers, may_borrow, has_backlog, .. }: &ReviewContext<'_>,
    ) -> Option<Duration> {
        // This local worker has been running another job for much longer than any failed attempt took, so it is
        // probably healthy. Blame the failed jobs now, because the first success of a long job may be far off.
        if !failure.is_borrowed && running.get(worker).is_some_and(|age| *age > 2 * longest + BUSY_WORKER_TIMEOUT) {
            return Some(Duration::ZERO);
        }
        // Only further failures on this worker can provide the evidence.
        if failure.lacks_evidence() {
            return match (running.contains_key(worker), has_backlog) {
                _ if failure.is_cleared => Some(Duration::ZERO),
                (true, _) => None,
                (false, true) => Some(BUSY_WORKER_TIMEOUT),
                (false, false) => Some(Duration::ZERO),
            };
        }
        let is_proven = |other: &Site| self.proven_duration(other).is_some();
        if running.keys().any(|other| other != worker && (is_proven(other) || !self.is_failing(other))) {
            return None;
        }
        // An untested worker gets no job with a plain failure, so it can prove itself only with another one.
        let may_help = |other: &Site| !failure.is_plain || *has_backlog || is_proven(other);
        let candidates = || {
            local_workers.iter().filter(|other| *other != worker && self.can_diagnose(other, false) && may_help(other))
        };
        if candidates().any(|other| failure.is_borrowed || is_proven(other)) {
            return None;
        }
        Some(if worker.gpu.is_some() && mentions_gpu(&failure.error) && candidates().next().is_some() {
            BUSY_GPU_TIMEOUT
        } else if failure.is_cleared {
            Duration::ZERO
        } else if self.is_batch && self.has_proven_worker() && self.is_failing(worker) {
            PROVEN_WORKER_TIMEOUT
        } else if candidates().next().is_some() {
            BUSY_WORKER_TIMEOUT
        } else if local_workers.is_empty() {
            FIRST_WORKER_TIMEOUT
        } else if *may_borrow {
            OFFER_TIMEOUT
        } else {
            Duration::ZERO
        })
    }

    /// The workers on which this workload fails although it does, or might, succeed elsewhere.
    pub(crate) fn broken_workers(&self, now: Time) -> impl Iterator<Item = (&Site, &FailureRecord)> {
        let has_proven_worker = self.is_batch && self.has_failures && self.has_proven_worker();
        let is_broken = move |record: &WorkerRecord, it: &FailureRecord| match it.kind {
            FailureKind::Ambiguous => {
                let has_evidence = has_proven_worker && !it.is_plain || record.streak() >= AVOID_THRESHOLD;
                !record.is_proven && !it.is_cleared && has_evidence
            }
            FailureKind::Unfit | FailureKind::DiskFull | FailureKind::Setup | FailureKind::Dataset => true,
        };
        let recent = self.failures().filter(move |(.., it)| it.streak > 0 && now.since(it.failed_at) < REPORT_WINDOW);
        recent.filter(move |(_, record, it)| is_broken(record, it)).map(|(worker, _, failure)| (worker, failure))
    }
}
