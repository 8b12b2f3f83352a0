//! Decides whether a failure was caused by the job or by its worker, and where the job may run next.
//!
//! Only failures caused by the job use up attempts. After any other failure, the job moves to a ready queue with a
//! different [`PlacementScope`], so that it does not block the jobs behind it. `placement_stats` decides which workers
//! each scope may use.
//!
//! A job whose failure is *undecided* keeps the outcome of its attempt. If no other worker does better, it finishes
//! with that outcome without running again. After a restart of this master it is simply rerun.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::attempts::{AttemptLoss, PlacementScope, WorkerFilter};
use mutirao_state_machine::refusals::last_error;
use mutirao_state_machine::{JobNumber, LogLevel, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{Attempt, FailingWorker, JobStatus, ServerId};

use super::FinishResult;
use super::job::{FinalState, Job, JobState, truncate_reason};
use super::job_classes::{JobClassId, WorkloadId};
use super::placement_stats::{FailureKind, FailureSite, ReviewContext};
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};

/// The interval between reviews while workers are paused or jobs are restricted to certain workers.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// A job is restricted to local workers once this many lenders have been lost while running it.
const MAX_LOST_LENDERS: u8 = 3;

/// A job is restricted to local workers after this many recalls. If none can run it, it backs off instead.
const MAX_RECALLS: u8 = 2;
const RECALL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// A job's failures and interruptions that were not clearly its own fault. Not persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RetryHistory {
    /// The last failure that is not yet attributed to the job or the worker. Its result is kept as the job's progress.
    undecided: Option<UndecidedFailure>,
    /// How many of the job's failures on local workers could not be attributed immediately.
    undecided_count: u32,
    lost_lenders: u8,
    recalls: u8,
    pub(super) outages: super::unreachable_attempts::OutageHistory,
    /// The attempt that was allowed to start after its files had arrived.
    pub(super) confirmed_attempt: u32,
    pub(super) was_taken_over: bool,
    pub(super) oom_retry: Option<super::footprint::OomRetry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct UndecidedFailure {
    attempt: u32,
    worker: ServerId,
    took: Duration,
    cause: Cause,
    detail: String,
    retry: bool,
}

/// Tracks when the next review of failures, [`Queue::review_failures`], is due.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ReviewSchedule {
    /// The workloads to review.
    workloads: SortedSet<WorkloadId>,
    pub(super) due: Option<Time>,
    pub(super) is_requested: bool,
    pub(super) links: super::slow_links::SlowLinks,
}

impl ReviewSchedule {
    pub(super) fn request(&mut self, workload: WorkloadId) {
        self.workloads.insert(workload);
        self.is_requested = true;
    }
}

/// The other workers that could run the jobs of a class, busy or not.
#[derive(Clone, Debug, Default)]
pub struct AlternativeWorkers {
    /// The workers that belong to this master.
    pub local: Vec<ServerId>,
    /// Whether workers might be borrowed from other masters.
    pub may_borrow: bool,
}

impl Job {
    pub(super) fn retry_history(&self) -> Option<&RetryHistory> {
        self.extras.as_ref()?.retry_history.as_deref()
    }

    pub(super) fn retry_history_mut(&mut self) -> &mut RetryHistory {
        self.extras.get_or_insert_default().retry_history.get_or_insert_default()
    }

    fn undecided(&self) -> Option<&UndecidedFailure> {
        self.retry_history()?.undecided.as_ref()
    }
}

impl Queue {
    /// The filter for the workers that may run jobs of a class. `None` if all may.
    #[inline]
    pub fn worker_filter(&self, class: JobClassId) -> Option<WorkerFilter<'_>> {
        let placement = self.classes.placement(class);
        let is_selective = placement.has_failures || !placement.uploads.excluded_workers.is_empty();
        is_selective.then(|| WorkerFilter { policy: placement, scope: class.scope() })
    }

    /// Records that a job of this class has just been assigned to `worker`.
    #[inline]
    pub fn on_placed(&mut self, class: JobClassId, worker: &ServerId, is_borrowed: impl FnOnce() -> bool) {
        if class.scope() == PlacementScope::AfterFailure {
            self.classes.placement_mut(class).record_trial(worker, is_borrowed());
        }
    }

    /// Like [`Queue::finish`], but for a failed attempt: first decides whether the worker may be at fault.
    pub fn on_attempt_failed(
        &mut self,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        outcome: Outcome,
        cause: Cause,
        others: &AlternativeWorkers,
        now: Time,
    ) -> FinishResult {
        if self.replace_attempt(attempt, now) {
            return FinishResult::Late;
        }
        let nth = attempt.attempt;
        let found = self.number(&attempt.job_id).and_then(|number| Some((number, self.table.get(number)?)));
        let (Some((number, job)), Outcome::Failed { detail, result, retry }) = (found, &outcome) else {
            return self.finish_with_cause(attempt, site.worker, outcome, cause, now);
        };
        if !job.is_run_by(nth, site.worker) {
            // A worker resends its result if the acknowledgement is lost.
            let is_repeated = job.undecided().is_some_and(|undecided| nth <= undecided.attempt);
            return if is_repeated {
                FinishResult::Late
            } else {
                self.finish_with_cause(attempt, site.worker, outcome, cause, now)
            };
        }
        let class = job.class;
        let is_borrowed = site.lender.is_some();
        let is_command = self.classes.service(class).as_str() == "shell";
        // A batch finds the workers that have its working directory by retrying on others. Jobs without a batch or
        // spare attempts need this separate search.
        let seeks_directory =
            cause == Cause::NoDirectory && (self.classes.placement(class).is_unbatched || job.attempts == 1);
        if is_command && (seeks_directory || matches!(cause, Cause::NoDataset | Cause::NoEnvironment)) {
            let lacking = self.classes.placement_mut(class).missing_datasets.record(&job.params(), site.worker, now);
            if !self.may_work_elsewhere(class, site, others, FailureKind::Dataset, &|worker| lacking.contains(worker)) {
                return self.finish_with_cause(attempt, site.worker, outcome, cause, now);
            }
            self.on_worker_unfit(attempt, site, cause, detail, now);
            return FinishResult::Recorded(number);
        }
        if is_command {
            if cause == Cause::SetupFailed && self.setup_may_work_elsewhere(class, site, others) {
                self.on_worker_unfit(attempt, site, cause, &last_error(detail, result.as_ref()), now);
                return FinishResult::Recorded(number);
            }
            if matches!(cause, Cause::SetupFailed | Cause::Raised) {
                return self.finish_with_cause(attempt, site.worker, outcome, cause, now);
            }
        }
        let placement = self.classes.placement(class);
        let is_compared =
            placement.is_batch || placement.is_unbatched && is_borrowed && !*retry && !others.local.is_empty();
        let took = job.last_run(SignedTime::at(now)).map(|(_, took)| took).unwrap_or_default();
        let may_be_worker_fault = match (is_command, *retry) {
            // Running out of memory does not mean that the worker is broken.
            _ if cause == Cause::OutOfMemory => false,
            _ if is_compared && is_borrowed => true,
            // The job timed out.
            (_, true) if took >= job.timeout() => false,
            (true, false) => is_compared,
            (_, retry) => retry,
        };
        let has_others = others.may_borrow || others.local.iter().any(|other| other != site.worker);
        let undecided_count = job.retry_history().map_or(0, |it| it.undecided_count);
        let may_retry = job.attempts > 1 && (is_borrowed || undecided_count + 1 < job.attempts);
        let failed_before_on = job.undecided().filter(|it| it.attempt + 1 == nth).map(|it| it.worker.clone());
        if may_be_worker_fault && has_others {
            let error = last_error(detail, result.as_ref());
            self.record_failure(class, site, (FailureKind::Ambiguous, &error), took, now);
            let placement = self.classes.placement_mut(class);
            if placement.proven_duration(site.worker).is_some() {
                failed_before_on.iter().for_each(|worker| placement.retract_failure(worker));
            } else if is_compared && may_retry {
                placement.mark_undecided(site.worker);
                let worker = site.worker.clone();
                let undecided =
                    UndecidedFailure { attempt: nth, worker, took, cause, detail: detail.clone(), retry: *retry };
                self.table.change(number, |job| {
                    job.extras.get_or_insert_default().progress = result.clone().map(|result| (nth, result));
                    job.retry_history_mut().undecided = Some(undecided);
                    job.retry_history_mut().undecided_count += u32::from(!is_borrowed);
                });
                self.fail(
                    number,
                    nth,
                    AttemptFailure::WorkerSuspected,
                    format!("on worker {}: {error}", site.label()),
                    now,
                );
                self.set_scope(number, PlacementScope::AfterFailure);
                return FinishResult::Recorded(number);
            }
        }
        // Only a run on a local worker can show whether the sandbox caused the failure.
        if is_borrowed && may_retry && is_command && cause == Cause::Sandboxed && self.can_run_locally(class, others) {
            let error = last_error(detail, result.as_ref());
            self.fail(
                number,
                nth,
                AttemptFailure::WorkerSuspected,
                format!("on worker {}: {error}", site.label()),
                now,
            );
            self.set_scope(number, PlacementScope::LocalOnly);
            return FinishResult::Recorded(number);
        }
        let finish = self.finish_with_cause(attempt, site.worker, outcome, cause, now);
        if is_borrowed {
            self.keep_last_attempt_local(number, others);
        }
        finish
    }

    /// Discards a successful guest result that the sandbox may have affected, and requeues the job for local workers.
    /// The attempt does not count. Returns `None`, changing nothing, if the job cannot be rerun.
    pub fn rerun_locally(
        &mut self,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        why: &str,
        others: &AlternativeWorkers,
        now: Time,
    ) -> Option<FinishResult> {
        let number = self.number(&attempt.job_id)?;
        let job = self.table.get(number)?;
        let class = job.class;
        if job.attempts <= 1 || self.classes.service(class).as_str() != "shell" || !self.can_run_locally(class, others)
        {
            return None;
        }
        if !job.is_run_by(attempt.attempt, site.worker) || self.replace_attempt(attempt, now) {
            return Some(FinishResult::Late);
        }
        let error = last_error(why, None);
        self.record_failure(
            class,
            site,
            (FailureKind::Ambiguous, &error),
            self.report().attempt_age(attempt, now),
            now,
        );
        self.fail(
            number,
            attempt.attempt,
            AttemptFailure::WorkerSuspected,
            format!("on worker {}: {error}", site.label()),
            now,
        );
        self.set_scope(number, PlacementScope::LocalOnly);
        Some(FinishResult::Recorded(number))
    }

    /// Whether a job whose setup failed on one worker should wait for another worker instead of failing.
    fn setup_may_work_elsewhere(&self, class: JobClassId, site: &FailureSite<'_>, others: &AlternativeWorkers) -> bool {
        let placement = self.classes.placement(class);
        let has_failed =
            |worker: &ServerId| placement.failure_on(worker).is_some_and(|it| it.kind == FailureKind::Setup);
        self.may_work_elsewhere(class, site, others, FailureKind::Setup, &has_failed)
    }

    /// Whether some other worker might run the job without this kind of failure.
    fn may_work_elsewhere(
        &self,
        class: JobClassId,
        site: &FailureSite<'_>,
        others: &AlternativeWorkers,
        fault: FailureKind,
        has_failed: &dyn Fn(&ServerId) -> bool,
    ) -> bool {
        let placement = self.classes.placement(class);
        let is_candidate = |worker: &ServerId| worker != site.worker && !has_failed(worker);
        let runs_elsewhere = || {
            let running = self.table.iter_after(None, Some(JobStatus::Running));
            let mut same = running.filter(|(_, job)| job.class.workload() == class.workload());
            same.any(|(_, job)| matches!(&job.state, JobState::Running(run) if is_candidate(&run.worker)))
        };
        // Wait through the worker's first backoff, which gives lenders time to offer other workers.
        let is_early = placement.failure_on(site.worker).is_none_or(|it| it.kind != fault || it.paused_until.is_some());
        others.local.iter().any(is_candidate)
            || others.may_borrow && (is_early || placement.proven_workers().any(is_candidate) || runs_elsewhere())
    }

    /// Records that a worker could not start an attempt because it lacks something. The attempt does not count.
    pub fn on_worker_unfit(
        &mut self,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        cause: Cause,
        detail: &str,
        now: Time,
    ) {
        if self.replace_attempt(attempt, now) {
            return;
        }
        let Some(number) = self.number(&attempt.job_id) else { return };
        let Some(job) = self.table.get(number).filter(|job| job.is_run_by(attempt.attempt, site.worker)) else {
            return;
        };
        let fault = match cause {
            Cause::DiskFull => FailureKind::DiskFull,
            Cause::SetupFailed => FailureKind::Setup,
            Cause::NoDirectory | Cause::NoDataset | Cause::NoEnvironment => FailureKind::Dataset,
            _ => FailureKind::Unfit,
        };
        let error = last_error(detail, None);
        self.record_failure(job.class, site, (fault, &error), Duration::ZERO, now);
        let why = format!("{} handed it back, which does not count: {error}", site.label());
        self.fail(number, attempt.attempt, AttemptFailure::Preempted, why, now);
        self.set_scope(number, PlacementScope::AfterStartFailure);
    }

    fn record_failure(
        &mut self,
        class: JobClassId,
        site: &FailureSite<'_>,
        failure: (FailureKind, &str),
        took: Duration,
        now: Time,
    ) {
        let scope = class.scope();
        self.reviews.request(class.workload());
        if self.classes.placement_mut(class).record_failure(site, failure, scope, took, now) {
            let text = format!(
                "{} gets no more jobs of {} for now: {}",
                site.label(),
                self.classes.describe(class),
                failure.1
            );
            self.out.log_limited(LogLevel::Info, "workers that are avoided", format!("worker {text}"));
            self.out.decision(site.worker, text);
        }
    }

    /// Like [`Queue::on_attempt_lost`], for an attempt on a borrowed slot. A job that is repeatedly lost there is
    /// restricted to local workers.
    pub fn on_guest_lost(
        &mut self,
        attempt: &Attempt,
        loss: AttemptLoss,
        reason: &str,
        others: &AlternativeWorkers,
        now: Time,
    ) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        if self.running_attempt(number).is_none_or(|(nth, _)| nth != attempt.attempt) {
            return;
        }
        if matches!(loss, AttemptLoss::LenderLost | AttemptLoss::WorkerDiedShared | AttemptLoss::WorkerDiedAlone) {
            self.record_unreachable(number, now);
        }
        if self.replace_guest(number, now) {
            return;
        }
        let is_lender_lost = loss == AttemptLoss::LenderLost && !self.attribute_loss_to_outage(number);
        let Some(job) = self.table.get(number) else { return };
        let can_run_locally = self.can_run_locally(job.class, others);
        // An attempt that is still fetching its inputs has lost no work, and cannot have crashed a machine.
        let has_started = !self.is_fetching(number);
        let loses_work = has_started && !job.has_checkpoint();
        let mut count = |counter: fn(&mut RetryHistory) -> &mut u8| {
            let counted = self.table.change(number, |job| {
                let counter = counter(job.retry_history_mut());
                *counter = counter.saturating_add(1);
                *counter
            });
            counted.unwrap_or(0)
        };
        let lost_lenders = if is_lender_lost && has_started { count(|it| &mut it.lost_lenders) } else { 0 };
        let recalls = if loss == AttemptLoss::Recalled && loses_work { count(|it| &mut it.recalls) } else { 0 };
        if lost_lenders >= MAX_LOST_LENDERS && !can_run_locally {
            self.record_span(number, AttemptState::Lost, now);
            let why = format!(
                "{lost_lenders} lenders have vanished while they ran it, and no worker of this master can run it; the last \
                 time: {reason}"
            );
            let end = FinalState::new(JobStatus::Buried, None, None);
            return self.end(number, end, attempt.attempt, Some((Cause::Other, truncate_reason(why))), None, now);
        }
        self.on_attempt_lost(attempt, loss, reason, now);
        if can_run_locally && (lost_lenders >= MAX_LOST_LENDERS || recalls >= MAX_RECALLS) {
            self.set_scope(number, PlacementScope::LocalOnly);
        } else if let Some(earlier) = recalls.checked_sub(MAX_RECALLS) {
            self.remove_from_index(number);
            self.table.change(number, |job| {
                job.state = JobState::Delayed;
                job.since = SignedTime::at(now).after(RECALL_BACKOFF.delay(earlier.into()));
                job.failure_reason = Some(truncate_reason(format!(
                    "it was recalled {recalls} times, and has no --checkpoint: {reason}"
                )));
            });
            self.add_to_index(number);
        } else if matches!(loss, AttemptLoss::WorkerDiedShared | AttemptLoss::WorkerDiedAlone)
            && self.table.get(number).is_some_and(|job| job.worker_losses > 0)
        {
            self.keep_last_attempt_local(number, others);
        }
    }

    /// Counts a move to another lender by a starved job that cannot run locally. Returns false once the job must stay
    /// where it is, because all lenders may be busy.
    pub fn may_try_another_lender(&mut self, number: JobNumber) -> bool {
        let count = |job: &mut Job| {
            let recalls = &mut job.retry_history_mut().recalls;
            let may_move = *recalls < MAX_RECALLS;
            *recalls += u8::from(may_move);
            may_move
        };
        self.table.change(number, count).unwrap_or(false)
    }

    fn can_run_locally(&self, class: JobClassId, others: &AlternativeWorkers) -> bool {
        let placement = self.classes.placement(class);
        others.local.iter().any(|worker| placement.failure_on(worker).is_none_or(|it| !it.is_avoided))
    }

    /// Reserves a job's last attempt for a local worker, so that borrowed workers cannot use up all attempts of a job
    /// that would succeed locally.
    fn keep_last_attempt_local(&mut self, number: JobNumber, others: &AlternativeWorkers) {
        let is_last =
            |job: &Job| job.attempt.saturating_add(1) >= job.attempt_limit() && self.can_run_locally(job.class, others);
        if self.table.get(number).is_some_and(is_last) {
            self.set_scope(number, PlacementScope::LocalOnly);
        }
    }

    /// Moves a waiting job to the ready queue with this placement scope. Other jobs are left unchanged.
    pub(super) fn set_scope(&mut self, number: JobNumber, scope: PlacementScope) {
        let Some(job) = self.table.get(number).filter(|job| matches!(job.state, JobState::Queued | JobState::Delayed))
        else {
            return;
        };
        let old = job.class;
        if old.scope() == scope {
            return;
        }
        let position = (job.state == JobState::Queued).then_some((job.priority, job.since));
        let new = old.workload().class(scope);
        self.count_open_job(new);
        if let Some((priority, since)) = position {
            self.ready_queues.remove(old, priority, since, number);
            self.ready_queues.insert(new, priority, since, number);
        }
        self.table.change(number, |job| job.class = new);
        self.count_closed_job(old);
        self.reviews.request(new.workload());
    }

    /// Whether the node must call [`Queue::review_failures`] after dispatching.
    #[inline]
    pub fn needs_review(&self) -> bool {
        self.reviews.is_requested
    }

    /// Ends expired worker backoffs, and blames the jobs for failures that cannot be checked on another worker. This
    /// may allow more jobs to start.
    pub fn review_failures(&mut self, others_of: &dyn Fn(&Queue, JobClassId) -> AlternativeWorkers, now: Time) {
        let workloads = std::mem::take(&mut self.reviews.workloads);
        let mut running: SortedMap<WorkloadId, SortedMap<ServerId, Duration>> = SortedMap::new();
        for (number, job) in self.table.iter_after(None, Some(JobStatus::Running)) {
            let workload = job.class.workload();
            if let JobState::Running(run) = &job.state
                && workloads.contains(&workload)
            {
                let age =
                    if self.is_fetching(number) { Duration::ZERO } else { SignedTime::at(now).since(run.started) };
                let oldest = running.entry(workload).or_default().entry(run.worker.clone()).or_default();
                *oldest = age.max(*oldest);
            }
        }
        for workload in workloads {
            if self.review_workload(workload, &running.remove(&workload).unwrap_or_default(), others_of, now) {
                self.reviews.workloads.insert(workload);
            }
        }
        self.reviews.is_requested = false;
        self.reviews.due = (!self.reviews.workloads.is_empty()).then_some(now + REVIEW_INTERVAL);
    }

    /// Reviews one workload. Returns whether it needs another review.
    fn review_workload(
        &mut self,
        workload: WorkloadId,
        running: &SortedMap<ServerId, Duration>,
        others_of: &dyn Fn(&Queue, JobClassId) -> AlternativeWorkers,
        now: Time,
    ) -> bool {
        if !self.classes.has_unfinished_jobs(workload) {
            return false;
        }
        let class = workload.class(PlacementScope::Anywhere);
        let others = others_of(self, class);
        // Replication or an operator may have changed a job since its failure.
        let mut has_undecided = false;
        while !has_undecided && let [first] = self.waiting_in_scope(workload, PlacementScope::AfterFailure, 1)[..] {
            let undecided =
                self.table.get(first).and_then(|job| job.undecided().filter(|it| it.attempt == job.attempt));
            match undecided
                .map(|it| it.worker.clone())
                .filter(|worker| self.classes.placement(class).failure_on(worker).is_some())
            {
                Some(worker) => {
                    self.classes.placement_mut(class).mark_undecided(&worker);
                    has_undecided = true;
                }
                None => self.set_scope(first, PlacementScope::Anywhere),
            }
        }
        let placement = self.classes.placement_mut(class);
        let is_pending = placement.expire_pauses(now);
        let context =
            ReviewContext { running, local_workers: &others.local, may_borrow: others.may_borrow, has_undecided };
        let cleared = placement.review(&context, now);
        if !self.can_run_locally(class, &others) {
            for number in self.waiting_in_scope(workload, PlacementScope::LocalOnly, usize::MAX) {
                self.set_scope(number, PlacementScope::Anywhere);
            }
        }
        self.blame_jobs(workload, &cleared, now);
        is_pending || !self.waiting_in_scope(workload, PlacementScope::LocalOnly, 1).is_empty()
    }

    fn waiting_in_scope(&self, workload: WorkloadId, scope: PlacementScope, limit: usize) -> Vec<JobNumber> {
        self.ready_queues.most_urgent(workload.class(scope), limit)
    }

    /// Attributes the undecided failures on these workers to the jobs themselves.
    pub(super) fn blame_jobs(&mut self, workload: WorkloadId, workers: &[ServerId], now: Time) {
        for number in self.waiting_in_scope(
            workload,
            PlacementScope::AfterFailure,
            if workers.is_empty() { 0 } else { usize::MAX },
        ) {
            let taken = self.table.change(number, |job| {
                let undecided =
                    job.undecided().filter(|it| it.attempt == job.attempt && workers.contains(&it.worker))?.clone();
                // This makes the attempt count again when it is resumed below.
                job.is_unconfirmed = true;
                job.failure_reason = None;
                Some((undecided, job.extras.as_mut()?.progress.take().map(|(_, result)| result)))
            });
            let Some((UndecidedFailure { attempt, worker, took, cause, detail, retry }, result)) = taken.flatten()
            else {
                continue;
            };
            self.resume(number, attempt, &worker, now);
            self.table.change_untracked(number, |job| {
                if let JobState::Running(run) = &mut job.state {
                    run.started = SignedTime::at(now).before(took);
                }
            });
            let attempt = Attempt { job_id: self.id(number), attempt };
            self.finish_with_cause(&attempt, &worker, Outcome::Failed { detail, result, retry }, cause, now);
        }
    }

    /// Clears a worker's failure records, so that it is eligible for all workloads again.
    pub fn resume_worker(&mut self, worker: &ServerId) {
        for class in Vec::from_iter(self.classes.with_failures()) {
            if self.classes.placement_mut(class).reset_worker(worker) {
                self.reviews.request(class.workload());
            }
        }
    }

    /// Lists the workers on which a workload fails although it may succeed elsewhere. A worker appears once per
    /// workload.
    pub fn failing_workers(&self, now: Time) -> impl Iterator<Item = FailingWorker> {
        self.classes.with_failures().flat_map(move |class| self.failing_workers_for(class, now))
    }

    /// The workers on which this class's workload fails although it may succeed elsewhere.
    pub fn failing_workers_for(&self, class: JobClassId, now: Time) -> impl Iterator<Item = FailingWorker> {
        let placement = self.classes.placement(class);
        placement.broken_workers(now).map(move |(worker, failure)| {
            let verb = if failure.kind == FailureKind::Ambiguous { "failed" } else { "could not start" };
            let jobs = if failure.streak == 1 { "1 job".to_owned() } else { format!("{} jobs", failure.streak) };
            let workload = self.classes.describe(class);
            let rest = failure.paused_until.filter(|until| placement.open > 0 && *until > now);
            let pause = rest.map(|until| format!(", and gets no more such jobs for {} s", Seconds(until.since(now))));
            let pause = pause.unwrap_or_default();
            let reason = format!("worker {} {verb} {jobs} of {workload}{pause}: {}", failure.label, failure.error);
            FailingWorker { worker: worker.clone(), name: failure.name.clone(), reason }
        })
    }

    /// Explains why adding a worker similar to `workers` would not help a job class. A failure that the jobs may have
    /// caused is considered only if an existing worker can retry them; otherwise they would wait forever.
    pub fn why_more_workers_would_fail(
        &self,
        class: JobClassId,
        workers: &[ServerId],
        has_worker: impl FnOnce() -> bool,
    ) -> Option<String> {
        let placement = self.classes.placement(class);
        let failure = placement.common_failure(workers)?;
        let applies = placement.is_batch || class.scope() == PlacementScope::AfterStartFailure;
        (applies && (failure.kind != FailureKind::Ambiguous || has_worker()))
            .then(|| format!("the jobs of {} fail there: {}", self.classes.describe(class), failure.error))
    }

    /// Whether some worker lacks disk space for the files of unfinished jobs.
    pub fn any_worker_disk_full(&self, now: Time) -> bool {
        let mut open = self
            .classes
            .with_failures()
            .map(|class| self.classes.placement(class))
            .filter(|placement| placement.open > 0);
        open.any(|placement| placement.broken_workers(now).any(|(_, failure)| failure.kind == FailureKind::DiskFull))
    }
}
