//! Decides whether a failure was caused by the job or by its worker, and where the job may run next.
//!
//! Only failures caused by the job use up attempts. After any other failure, the job moves to a ready queue with a
//! different [`PlacementScope`] (set of permitted workers), so that it does not block the jobs behind it.
//! `worker_health` decides which workers each scope may use.
//!
//! A failure is *undecided* while it is unknown which of the two caused it. The job keeps the failed attempt's outcome
//! meanwhile. If no other worker does better, the job finishes with that outcome without running again. After a restart
//! of this master it is simply rerun.
//!
//! A command that has run to its end runs again only if there is evidence against the worker. Either the failure itself
//! [points to the worker](points_to_worker), or the worker is borrowed, or `worker_health` finds that jobs keep failing
//! there while they succeed elsewhere.

use std::time::Duration;

use mutirao_queue::queue::{AttemptFailure, FinishResult, Job, JobClassId, Queue, UndecidedFailure};
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::refusals::{last_error, mentions_gpu};
use mutirao_state_machine::{JobNumber, LogLevel, Outcome, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::setup::has_answer;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Json, ServerId};

use crate::Scheduler;
use crate::gpus::sites_on;
use crate::matching::Matcher;
use crate::worker_health::{FailureKind, FailureSite, Site};
use crate::workloads::WorkloadStats;

/// A job whose failure points to its GPU this quickly is retried on another, even if the GPU has worked before.
const QUICK_GPU_FAILURE: Duration = Duration::from_secs(60);

/// The exit codes that say that the machine lacks something: `EX_UNAVAILABLE` of `sysexits.h`, and a shell's codes for
/// a program that it cannot execute, cannot find, or that [`SIGILL`] has killed.
const EXITS_OF_THE_MACHINE: [i64; 4] = [69, 126, 127, 128 + SIGILL];

/// The signal for an instruction that the processor does not have.
const SIGILL: i64 = 4;

/// Whether a command's failure is by itself evidence against the place where it ran. `error` is its summary.
fn points_to_worker(site: &Site, error: &str, result: Option<&Json>) -> bool {
    // The command has not even started.
    let Some(result) = result else { return true };
    let number = |key| result.member(key)?.as_str().parse::<i64>().ok();
    let is_blamed = match site.gpu {
        Some(_) => mentions_gpu(error),
        // A resident process has not reported the error as the job's own. With a GPU, it reports none that way.
        None => has_answer(result),
    };
    is_blamed
        || number("EXIT").is_some_and(|code| EXITS_OF_THE_MACHINE.contains(&code))
        || number("SIGNAL") == Some(SIGILL)
}

/// The other workers that could run the jobs of a class, busy or not.
#[derive(Clone, Debug, Default)]
pub struct AlternativeWorkers {
    /// The workers that belong to this master.
    pub local: Vec<ServerId>,
    /// The same workers, or their usable GPUs if failures are blamed per GPU.
    pub sites: Vec<Site>,
    /// Whether workers might be borrowed from other masters.
    pub may_borrow: bool,
}

impl Matcher<'_> {
    /// The workers that could run the jobs of a class. `has_lender` says whether another master might lend one.
    pub fn alternatives(&self, class: JobClassId, has_lender: impl FnOnce() -> bool) -> AlternativeWorkers {
        let required = self.requirements(class);
        let (borrowed, own): (Vec<_>, Vec<_>) = self.suitable(&required).partition(|worker| worker.is_borrowed());
        let may_borrow = !required.is_local && (!borrowed.is_empty() || has_lender());
        let sites = own.iter().flat_map(|worker| sites_on(worker, required.needs)).collect();
        AlternativeWorkers { local: own.into_iter().map(|worker| worker.id().clone()).collect(), sites, may_borrow }
    }
}

/// If a duplicate of the failed attempt was started speculatively, makes it the job's current attempt. Returns false if
/// there is no duplicate, or if the failed attempt is not the job's current one.
fn replace_attempt(queue: &mut Queue, attempt: &Attempt, now: Time) -> bool {
    let number = queue.job_running(attempt).map(|(number, ..)| number);
    number.is_some_and(|number| queue.replace_guest(number, now))
}

/// Requeues a running job for the workers in `scope`, because its own worker may be at fault. The attempt does not
/// count.
fn retry_in(queue: &mut Queue, number: JobNumber, scope: PlacementScope, why: String, now: Time) -> FinishResult {
    let Some((nth, _)) = queue.running_attempt(number) else { return FinishResult::Late };
    queue.fail(number, nth, AttemptFailure::WorkerSuspected, why, now);
    queue.set_scope(number, scope);
    FinishResult::Recorded(number)
}

impl Scheduler {
    /// Records that a job of this class has just been assigned to `site`.
    #[inline]
    pub(crate) fn on_placed(&mut self, class: JobClassId, site: impl FnOnce() -> Site, is_borrowed: bool) {
        if class.scope() == PlacementScope::AfterFailure {
            self.constraints.workloads[class].health.record_trial(&site(), is_borrowed);
        }
    }

    /// Records an attempt's outcome in the queue, and updates the workload's statistics. A failure is blamed on the
    /// job, not on the worker.
    #[inline]
    pub fn finish(
        &mut self,
        queue: &mut Queue,
        attempt: &Attempt,
        worker: &ServerId,
        outcome: Outcome,
        now: Time,
    ) -> FinishResult {
        self.sync(queue);
        let Some(number) = queue.admit_result(attempt, worker, now) else { return FinishResult::Late };
        let Some(job) = queue.job(number) else { return FinishResult::Late };
        let class = job.class();
        let stats = &mut self.constraints.workloads[class];
        let mut cleared = Vec::new();
        if matches!(outcome, Outcome::Ok(_)) && stats.health.is_tracked() {
            // A success on a GPU also speaks for its worker.
            let site = Site::of_attempt(Some(job), attempt.attempt, worker);
            for site in site.gpu.map(|_| Site::of(worker)).into_iter().chain([site]) {
                if stats.health.record_success(&site, job.run_time(now), now) {
                    cleared.push(site);
                }
            }
            stats.uploads.record_success();
            stats.done_by_guests += u64::from(queue.speculation().is_guest(number));
            // Ignore the duration of a job with a checkpoint, because it may have resumed and done only part of its
            // work.
            if stats.health.is_batch && !job.has_checkpoint() {
                stats.durations.add(job.run_time(now));
                stats.latest_durations.add(job.run_time(now));
            }
        }
        if job.is_run_by(attempt.attempt, worker) {
            self.constraints.workloads.record_memory_usage(queue, number, &outcome);
        }
        let finish = queue.finish(number, attempt, worker, outcome, now);
        if !cleared.is_empty() {
            self.blame_jobs(queue, class.workload(), &cleared, now);
        }
        finish
    }

    /// Like [`Scheduler::finish`], but for a failed attempt: first decides whether the worker may be at fault.
    pub fn on_attempt_failed(
        &mut self,
        queue: &mut Queue,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        outcome: Outcome,
        others: &AlternativeWorkers,
        now: Time,
    ) -> FinishResult {
        self.sync(queue);
        if replace_attempt(queue, attempt, now) {
            return FinishResult::Late;
        }
        let nth = attempt.attempt;
        let found = queue.number(&attempt.job_id).and_then(|number| Some((number, queue.job(number)?)));
        let (Some((number, job)), &Outcome::Failed { ref detail, ref result, retry, cause }) = (found, &outcome) else {
            return self.finish(queue, attempt, site.worker, outcome, now);
        };
        let earlier = job.retry_history().and_then(|history| history.undecided.as_ref());
        if !job.is_run_by(nth, site.worker) {
            // A worker resends its result if the acknowledgement is lost.
            let is_repeated = earlier.is_some_and(|undecided| nth <= undecided.attempt);
            // A failure that has crossed a preemption must not end the job, which may have been on a bad GPU.
            return if is_repeated || job.preemptions().count > 0 {
                FinishResult::Late
            } else {
                self.finish(queue, attempt, site.worker, outcome, now)
            };
        }
        let class = job.class();
        let is_command = queue.classes().is_command(class);
        let error = last_error(detail, result.as_ref());
        if is_command
            && let Some(may_move) =
                self.constraints.workloads[class].may_start_elsewhere(queue, job, cause, others, now)
        {
            if !may_move {
                return self.finish(queue, attempt, site.worker, outcome, now);
            }
            let detail = if cause == Cause::SetupFailed { &error } else { detail };
            self.on_worker_unfit(queue, attempt, site, cause, detail, now);
            return FinishResult::Recorded(number);
        }
        let key = Site::of_attempt(Some(job), nth, site.worker);
        let site = &FailureSite { gpu: key.gpu, ..site.clone() };
        let is_borrowed = site.lender.is_some();
        let health = &self.constraints.workloads[class].health;
        let is_compared = health.is_batch || health.is_unbatched && is_borrowed && !retry && !others.local.is_empty();
        let took = job.run_time(now);
        let may_be_worker_fault = match (is_command, retry) {
            // Running out of memory does not mean that the worker is broken.
            _ if cause == Cause::OutOfMemory => false,
            _ if is_compared && is_borrowed => true,
            // The job timed out.
            (_, true) if took >= job.timeout() => false,
            (true, false) => is_compared,
            (_, retry) => retry,
        };
        let is_other = |other: &Site| other.worker != key.worker || key.gpu.is_some() && other.gpu != key.gpu;
        let has_others = others.may_borrow || others.sites.iter().any(is_other);
        let undecided_count = job.retry_history().map_or(0, |it| it.undecided_count);
        let may_retry = job.max_attempts() > 1 && (is_borrowed || undecided_count + 1 < job.max_attempts());
        let failed_before_on = earlier.filter(|it| it.attempt + 1 == nth).map(Site::of_failure);
        // The retry on another GPU was interrupted, and the job has come back to the same one.
        let has_returned =
            key.gpu.is_some() && failed_before_on.is_none() && earlier.is_some_and(|it| Site::of_failure(it) == key);
        let may_retry = may_retry || has_returned;
        if may_be_worker_fault && has_others {
            let is_plain = is_command && !retry && !is_borrowed && !points_to_worker(&key, &error, result.as_ref());
            let is_quick_on_gpu = key.gpu.is_some() && took < QUICK_GPU_FAILURE && failed_before_on.is_none();
            if is_quick_on_gpu && !is_plain && is_compared && may_retry {
                self.constraints.workloads[class].health.doubt(&key);
            }
            self.record_failure(queue, class, site, (FailureKind::Ambiguous, &error), took, now);
            let health = &mut self.constraints.workloads[class].health;
            health.set_plain(&key, is_plain);
            let other_jobs = queue.classes().unfinished(class.workload()).saturating_sub(1);
            if health.proven_duration(&key).is_some() {
                failed_before_on.iter().for_each(|worker| health.retract_failure(worker));
            } else if is_compared && may_retry && (!is_plain || health.may_gather_evidence(&key, other_jobs)) {
                health.mark_undecided(&key);
                let worker = site.worker.clone();
                let undecided =
                    UndecidedFailure { attempt: nth, worker, gpu: key.gpu, took, cause, detail: detail.clone(), retry };
                queue.keep_undecided(number, undecided, result.clone());
                // Do not count a second GPU of the same worker, so that a broken worker cannot use up the comparisons.
                let is_counted = !is_borrowed
                    && !has_returned
                    && failed_before_on.is_none_or(|it| it == key || it.worker != key.worker);
                queue.update_history(number, |history| history.undecided_count += u32::from(is_counted));
                queue.record_suspicion(number, nth, &site.describe(&error));
                return retry_in(queue, number, PlacementScope::AfterFailure, site.describe(&error), now);
            }
        }
        // Only a run on a local worker can show whether the sandbox caused the failure.
        if is_borrowed && may_retry && is_command && cause == Cause::Sandboxed && self.can_run_locally(class, others) {
            queue.record_suspicion(number, nth, &site.describe(&error));
            return retry_in(queue, number, PlacementScope::LocalOnly, site.describe(&error), now);
        }
        let finish = self.finish(queue, attempt, site.worker, outcome, now);
        if is_borrowed {
            self.keep_last_attempt_local(queue, number, others);
        }
        finish
    }

    /// Discards a successful guest result that the sandbox may have affected, and requeues the job for local workers.
    /// The attempt does not count. Returns `None`, changing nothing, if the job cannot be rerun.
    pub fn rerun_locally(
        &mut self,
        queue: &mut Queue,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        why: &str,
        others: &AlternativeWorkers,
        now: Time,
    ) -> Option<FinishResult> {
        self.sync(queue);
        let number = queue.number(&attempt.job_id)?;
        let job = queue.job(number)?;
        let class = job.class();
        let took = job.run_time(now);
        if job.max_attempts() <= 1 || !queue.classes().is_command(class) || !self.can_run_locally(class, others) {
            return None;
        }
        if !job.is_run_by(attempt.attempt, site.worker) || replace_attempt(queue, attempt, now) {
            return Some(FinishResult::Late);
        }
        let error = last_error(why, None);
        self.record_failure(queue, class, site, (FailureKind::Ambiguous, &error), took, now);
        Some(retry_in(queue, number, PlacementScope::LocalOnly, site.describe(&error), now))
    }

    /// Records that a worker could not start an attempt because it lacks something. The attempt does not count.
    pub fn on_worker_unfit(
        &mut self,
        queue: &mut Queue,
        attempt: &Attempt,
        site: &FailureSite<'_>,
        cause: Cause,
        detail: &str,
        now: Time,
    ) {
        self.sync(queue);
        if replace_attempt(queue, attempt, now) {
            return;
        }
        let Some((number, job, _)) = queue.job_running(attempt).filter(|(.., worker)| *worker == site.worker) else {
            return;
        };
        let fault = match cause {
            Cause::DiskFull => FailureKind::DiskFull,
            Cause::SetupFailed => FailureKind::Setup,
            Cause::NoDirectory | Cause::NoDataset | Cause::NoEnvironment => FailureKind::Dataset,
            _ => FailureKind::Unfit,
        };
        let error = last_error(detail, None);
        let class = job.class();
        self.record_failure(queue, class, site, (fault, &error), Duration::ZERO, now);
        let why = format!("{} returned the job (attempt not counted): {error}", site.label());
        queue.record_unstarted(attempt);
        queue.fail(number, attempt.attempt, AttemptFailure::Preempted, why, now);
        queue.set_scope(number, PlacementScope::AfterStartFailure);
    }

    fn record_failure(
        &mut self,
        queue: &mut Queue,
        class: JobClassId,
        site: &FailureSite<'_>,
        failure: (FailureKind, &str),
        took: Duration,
        now: Time,
    ) {
        self.reviews.request(class.workload());
        if self.constraints.workloads[class].health.record_failure(site, failure, class.scope(), took, now) {
            let workload = queue.classes().describe(class);
            let text = format!("{} gets no more jobs of {workload} for now: {}", site.label(), failure.1);
            // Use the queue's outbox, so that the log has this line and the job's transitions in order.
            let Some(out) = queue.outbox() else { return };
            out.log_limited(LogLevel::Info, "workers on which jobs keep failing", format!("worker {text}"));
            out.decision(site.worker, text);
        }
    }

    pub(crate) fn can_run_locally(&self, class: JobClassId, others: &AlternativeWorkers) -> bool {
        self.constraints.workloads[class].health.accepts_any(&others.sites)
    }
}

impl WorkloadStats {
    /// Whether a command that has just failed should wait for another worker (`true`) or fail (`false`). `None` if
    /// `cause` does not show whether the job or the worker is at fault.
    fn may_start_elsewhere(
        &mut self,
        queue: &Queue,
        job: &Job,
        cause: Cause,
        others: &AlternativeWorkers,
        now: Time,
    ) -> Option<bool> {
        let (_, failed_on) = job.running()?;
        let (fault, lacking) = match cause {
            Cause::Raised | Cause::Interrupted => return Some(false),
            Cause::SetupFailed => (FailureKind::Setup, None),
            // The worker lacks the job's working directory. If the job belongs to a batch and may be retried, treat
            // this as an ordinary failure: retries on other workers will show which of them have the directory.
            Cause::NoDirectory if !self.health.is_unbatched && job.max_attempts() > 1 => return None,
            Cause::NoDirectory | Cause::NoDataset | Cause::NoEnvironment => {
                (FailureKind::Dataset, Some(self.missing_datasets.record(&job.params(), failed_on, now)))
            }
            _ => return None,
        };
        if let Some(lacking) = &lacking {
            self.health.resume_all_but(lacking);
        }
        let health = &self.health;
        let is_candidate = |worker: &ServerId| match &lacking {
            Some(lacking) => !lacking.contains(worker),
            None => worker != failed_on && health.failure_on(&Site::of(worker)).is_none_or(|it| it.kind != fault),
        };
        let runs_elsewhere = || {
            let mut same = queue.running_jobs().filter(|(_, other)| other.class().workload() == job.class().workload());
            same.any(|(_, other)| other.running().is_some_and(|(_, worker)| is_candidate(worker)))
        };
        // Assume that a lender may still offer a better worker until the failed worker's first backoff has ended.
        let is_early =
            health.failure_on(&Site::of(failed_on)).is_none_or(|it| it.kind != fault || it.paused_until.is_some());
        let lender_may_help =
            || is_early || health.proven_workers().any(|site| is_candidate(&site.worker)) || runs_elsewhere();
        Some(others.local.iter().any(is_candidate) || others.may_borrow && lender_may_help())
    }
}
