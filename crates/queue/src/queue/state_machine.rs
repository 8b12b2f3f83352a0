//! Defines `Queue` and its main job state transitions: finishing, failing and resuming.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::attempts::{AttemptLoss, PlacementScope};
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::ring_set::{RingSet, earlier};
use mutirao_state_machine::{JobNumber, LogLevel, Outbox, Outcome, QueueConfig, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{
    Attempt, Durability, ErrorAnswer, ErrorCode, EventKind, JobId, JobRef, JobStatus, JobTask, MAX_QUOTE, ServerId,
    quote, status_words,
};

use super::disk::WriteTracker;
use super::holds::HeldJobs;
use super::ids::JobIds;
use super::job::{FinalState, Job, JobState, truncate_reason};
use super::job_classes::{JobClassId, JobClasses};
use super::ready_queues::ReadyQueues;
use super::retention::RetentionIndex;
use super::signed_time::SignedTime;
use super::starts::{StartRecord, StartReservations};
use super::table::JobTable;
use super::{FinishResult, QueueNotice, SchedulingEvent};

/// The maximum number of due jobs handled per tick, so that other inputs are not delayed. If more remain, the next tick
/// is due immediately.
pub(super) const TICK_BATCH: usize = 1000;

/// An attempt that its worker returns unfinished normally does not count towards the attempt limit. It does count once
/// the job has this many uncounted attempts, not including preemptions. Otherwise a job that stops its own worker would
/// be retried for ever.
pub(super) const MAX_HANDED_BACK: u8 = 100;

/// How an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptFailure<'a> {
    /// This worker reported the failure.
    Reported(&'a ServerId),
    /// The attempt timed out, or workers have returned the job unfinished too often.
    TimedOut,
    /// The worker was lost, but may still be running the attempt. `is_shared`: something other than this job may have
    /// caused the loss.
    Lost { is_shared: bool },
    /// The attempt was preempted. This is not the job's fault, so it does not count.
    Preempted,
    /// The attempt failed, but the worker may be to blame, so it does not count.
    WorkerSuspected,
}

/// The job queue of a master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Queue {
    pub(super) config: QueueConfig,
    pub(super) ids: JobIds,
    /// The number of the next job.
    pub(super) next_number: JobNumber,
    pub(super) table: JobTable,
    pub(super) classes: JobClasses,
    pub(super) keys: BTreeMap<Arc<str>, JobNumber>,
    pub(super) ready_queues: ReadyQueues,
    /// The deadline queue: DELAYED jobs by the end of their delay, and RUNNING jobs by their timeout.
    pub(super) deadlines: RingSet<(SignedTime, JobNumber)>,
    pub(super) retention: RetentionIndex,
    pub(super) disk: WriteTracker,
    pub(super) holds: HeldJobs,
    pub(crate) grace_policy: GracePolicy,
    pub(super) batches: super::batches::Batches,
    pub(super) starts: StartReservations,
    pub(super) replicas: super::replicas::ReplicaTables,
    pub(super) shares: super::shares::ShareSettings,
    pub(super) controls: super::shares::BatchControls,
    pub(super) completions: super::completions::CompletionBuffer,
    pub(super) runs: super::runs::RunBuffer,
    pub(super) past_attempts: super::timeline::PastAttempts,
    pub(super) events: super::scheduling::SchedulingEvents,
    pub(super) fetching: super::fetching::FetchingJobs,
    pub(super) traffic: super::transfer_reports::TransferReports,
    pub(super) speculation: super::speculation::SpeculativeAttempts,
    pub(super) stopping: super::preemption::StoppingWorkers,
    pub(super) successors: super::successors::Successors,
    pub(super) out: Outbox<QueueNotice>,
    /// The numbers of successful and failed (NOK or BURIED) jobs removed since startup.
    pub(super) removed_counts: (u64, u64),
    /// Whether events for successful jobs are suppressed, because nobody subscribes to them.
    pub(super) is_muted: bool,
}

impl Queue {
    /// Creates an empty queue. `boot` is the master's boot count. Job ids start with the first eight characters of the
    /// master's id.
    pub fn new(config: QueueConfig, master: &ServerId, boot: u32) -> Queue {
        Queue {
            config,
            ids: JobIds::new(master, boot),
            next_number: JobNumber::first(boot),
            table: JobTable::default(),
            classes: JobClasses::default(),
            keys: BTreeMap::new(),
            ready_queues: ReadyQueues::default(),
            deadlines: RingSet::default(),
            retention: RetentionIndex::default(),
            disk: WriteTracker::default(),
            holds: HeldJobs::default(),
            grace_policy: GracePolicy::Strict,
            batches: Default::default(),
            starts: StartReservations::default(),
            replicas: Default::default(),
            shares: Default::default(),
            controls: Default::default(),
            completions: Default::default(),
            runs: Default::default(),
            past_attempts: Default::default(),
            events: Default::default(),
            fetching: Default::default(),
            traffic: Default::default(),
            speculation: Default::default(),
            stopping: Default::default(),
            successors: Default::default(),
            out: Outbox::default(),
            removed_counts: (0, 0),
            is_muted: false,
        }
    }

    /// Suppresses events for successful jobs while nobody subscribes to them. Formatting their text costs more than all
    /// the queue's other work on a job.
    pub fn set_muted(&mut self, mute: bool) {
        self.is_muted = mute;
    }

    /// Finds a job by id or key.
    pub fn find(&self, job: &JobRef) -> Option<JobNumber> {
        match job {
            JobRef::Id(id) => self.number(id),
            JobRef::Key(key) => self.keys.get(key.as_str()).copied(),
        }
    }

    /// Looks up a job's number by its id. `None` if the job is not in the queue.
    pub fn number(&self, id: &JobId) -> Option<JobNumber> {
        self.ids.number_of(id).filter(|number| self.table.get(*number).is_some())
    }

    pub fn id(&self, number: JobNumber) -> JobId {
        self.ids.id(number)
    }

    /// Whether a job's state is durable, and can therefore be reported. True for unknown jobs.
    pub fn is_settled(&self, number: JobNumber) -> bool {
        !self.is_durable() || self.table.get(number).is_none_or(Job::is_settled)
    }

    /// Handles a worker's claim to be running this attempt, after a disconnection or a restart of this node. Returns
    /// whether the attempt may continue.
    pub fn claim(&mut self, attempt: &Attempt, worker: &ServerId, now: Time) -> bool {
        let Some(number) = self.number(&attempt.job_id) else { return false };
        if self.reinstate(number, attempt.attempt, worker, now) {
            return true;
        }
        let Some(job) = self.table.get(number) else { return false };
        match &job.state {
            JobState::Running(run) => run.worker == *worker && job.attempt == attempt.attempt,
            _ if self.may_lack_outputs(number, job, attempt.attempt) => {
                if !matches!(job.state, JobState::Ended(_)) && attempt.attempt < self.first_unused_attempt(number, job)
                {
                    let why = match self.may_predate_backup_restore(number, job, attempt.attempt) {
                        true => "the master was restored from a backup, which may be missing the job's files",
                        false => "the master's salvaged job log does not show this attempt as running",
                    };
                    self.out.log(LogLevel::Warn, format!("job {} starts again: {why}", attempt.job_id));
                    self.table.change(number, |job| job.failure_reason = Some(why.into()));
                }
                false
            }
            JobState::Queued | JobState::Delayed if job.may_resume(attempt.attempt) => {
                self.resume(number, attempt.attempt, worker, now);
                self.mark_for_replication(number);
                true
            }
            _ => false,
        }
    }

    /// Marks a waiting job as running again under attempt `nth`, which started earlier.
    pub(super) fn resume(&mut self, number: JobNumber, nth: u32, worker: &ServerId, now: Time) {
        self.remove_from_index(number);
        let due = self.table.change(number, |job| {
            job.start_record = StartRecord::Stored;
            job.past_wait = super::past_waits::PastWait::Resumed;
            let is_stored = job.is_unconfirmed;
            let due = job.start_attempt(nth, worker, SignedTime::at(now));
            if let Some((_, started)) =
                self.holds.restored_attempts.remove(&number).filter(|(attempt, _)| *attempt == nth)
                && let JobState::Running(run) = &mut job.state
            {
                run.started = started;
                // Avoid rewriting the stored state: its timestamp gives the attempt's age after the next restart.
                job.is_worker_stored = is_stored;
            }
            due
        });
        due.map(|due| self.deadlines.insert((due, number)));
        self.holds.schedule_check(now);
    }

    /// Checks a reported result, and returns its job if [`Queue::finish`] may be called with it. The first result for a
    /// job wins, even if it comes from an attempt that was abandoned.
    #[inline]
    pub fn admit_result(&mut self, attempt: &Attempt, worker: &ServerId, now: Time) -> Option<JobNumber> {
        let nth = attempt.attempt;
        let number = self.ids.number_of(&attempt.job_id)?;
        let job = self.table.get(number)?;
        if matches!(job.state, JobState::Accepting | JobState::Ended(_)) || !job.may_have_started(nth) {
            return None;
        }
        if !job.is_run_by(nth, worker) && self.may_lack_outputs(number, job, nth) {
            return None;
        }
        if job.is_unconfirmed && nth == job.attempt {
            self.resume(number, nth, worker, now);
        }
        Some(number)
    }

    /// Records the result of an attempt that [`Queue::admit_result`] has admitted.
    #[inline]
    pub fn finish(
        &mut self,
        number: JobNumber,
        attempt: &Attempt,
        worker: &ServerId,
        outcome: Outcome,
        now: Time,
    ) -> FinishResult {
        let nth = attempt.attempt;
        let Some(job) = self.table.get(number) else { return FinishResult::Late };
        // With `retry_on_exit`, retry a failed command unless this was its last attempt. The job then ends as NOK
        // instead of being buried, and keeps its output.
        let will_retry = job.options().is_some_and(|options| options.retry_on_exit) && nth < job.attempt_limit();
        let will_retry = will_retry && outcome.cause() != Cause::Interrupted;
        let (status, result, reason) = match outcome {
            Outcome::Ok(result) => (JobStatus::Ok, Some(result), None),
            Outcome::Failed { detail, result, retry: false, cause } if !will_retry => {
                // Only these causes are useful to clients. The others describe the attempt rather than the job.
                let is_kept = matches!(
                    cause,
                    Cause::SetupFailed
                        | Cause::Raised
                        | Cause::NoDirectory
                        | Cause::NoDataset
                        | Cause::NoEnvironment
                        | Cause::Interrupted
                ) && self.classes.is_command(job.class);
                let detail = match job.earlier_failure() {
                    Some(earlier) if cause == Cause::Interrupted => format!("{detail}. The earlier attempt: {earlier}"),
                    _ => detail,
                };
                (JobStatus::Nok, result, Some((if is_kept { cause } else { Cause::Other }, truncate_reason(detail))))
            }
            Outcome::Failed { detail, result, .. } => {
                let counts = match &job.state {
                    JobState::Running(_) => job.is_run_by(nth, worker),
                    // Accept a failure from an attempt that is newer than any known, because the record of its start
                    // may have been lost in a restart.
                    _ => nth > job.attempt,
                };
                if !counts {
                    return FinishResult::Late;
                }
                self.set_partial_output(number, result);
                self.fail(number, nth, AttemptFailure::Reported(worker), detail, now);
                return FinishResult::Recorded(number);
            }
        };
        let end = FinalState::new(status, Some(worker.clone()), result);
        let unwanted = (!job.is_run_by(nth, worker)).then_some("another attempt has finished the job");
        let latest_attempt = job.attempt.max(nth);
        if nth < latest_attempt {
            // An earlier attempt may have received different outputs from its dependencies than the latest one, so
            // forget the recorded version of the job's inputs.
            self.set_after_seen(number, None, now);
        }
        self.ids.cache(number, attempt.job_id.clone());
        self.end(number, end, latest_attempt, reason, unwanted, now);
        FinishResult::Recorded(number)
    }

    /// Handles an attempt that ended without a result. The job is requeued immediately, or buried if it has no attempts
    /// left. Does nothing unless the attempt is running.
    pub fn on_attempt_lost(&mut self, attempt: &Attempt, loss: AttemptLoss, reason: &str, now: Time) {
        if self.on_successor_lost(attempt, now) {
            return;
        }
        let Some(number) = self.number(&attempt.job_id) else { return };
        let runs = |job: &&Job| job.running().is_some_and(|(nth, _)| nth == attempt.attempt);
        let Some(job) = self.table.get(number).filter(runs) else { return };
        let failure = match loss {
            AttemptLoss::TimeUp { has_outlasted } => {
                return self.on_worker_expired(number, attempt, has_outlasted, now);
            }
            AttemptLoss::HandedBack if job.has_spent_free_attempts() => AttemptFailure::TimedOut,
            AttemptLoss::HandedBack | AttemptLoss::Preempted | AttemptLoss::Recalled | AttemptLoss::LenderLost => {
                AttemptFailure::Preempted
            }
            AttemptLoss::WorkerDiedShared | AttemptLoss::WorkerDiedAlone => {
                AttemptFailure::Lost { is_shared: loss == AttemptLoss::WorkerDiedShared }
            }
        };
        self.fail(number, attempt.attempt, failure, reason.to_owned(), now);
    }

    pub fn is_durable(&self) -> bool {
        self.config.durability != Durability::Memory
    }

    /// Accepts a new job once it is durable, so that it can be started.
    pub(super) fn accept(&mut self, number: JobNumber, now: Time) {
        let accepted = self.table.change(number, |job| job.state = waiting_state(job.since, now));
        if accepted.is_some() {
            self.add_to_index(number);
            self.out.notice(QueueNotice::Accepted(number));
        }
    }

    /// Adds a job to the index for its state.
    pub(super) fn add_to_index(&mut self, number: JobNumber) {
        if self.batches.has_dependents() {
            self.block_at_gate(number);
        }
        if let Some(job) = self.table.get(number) {
            if job.state != JobState::Queued || self.successors.worker_of(number).is_none() {
                index_job(&mut self.ready_queues, &mut self.deadlines, &mut self.retention, number, job);
            }
            if job.class.scope() != PlacementScope::Anywhere {
                self.events.push(SchedulingEvent::Restricted(job.class.workload()));
            }
        }
    }

    /// Removes a job from the index for its state. The caller must change its state.
    pub(super) fn remove_from_index(&mut self, number: JobNumber) {
        self.request_recall(number);
        let Some(job) = self.table.get(number) else { return };
        match &job.state {
            JobState::Queued => self.ready_queues.remove(job.class, job.priority, job.since, number),
            JobState::Delayed => {
                self.deadlines.remove(&(job.since, number));
                self.holds.remove(number);
                if self.batches_mut().unblock(number) {
                    self.table.change_untracked(number, |job| job.since = job.accepted);
                }
                if let Some((since, _)) = self.replicas.parked.remove(&number) {
                    self.table.change_untracked(number, |job| job.since = since);
                }
            }
            JobState::Running(run) => _ = self.deadlines.remove(&(run.due, number)),
            JobState::Ended(_) => self.retention.remove(job.retention_class(), job.since, number),
            JobState::Accepting => {}
        }
    }

    #[inline]
    pub(super) fn count_open_job(&mut self, class: JobClassId) {
        self.ready_queues.open(class, self.classes.service(class), self.classes.method(class));
        let unfinished = self.classes.unfinished_mut(class);
        *unfinished += 1;
        if *unfinished == 1 {
            self.events.push(SchedulingEvent::Reopened(class.workload()));
        }
    }

    #[inline]
    pub(super) fn count_closed_job(&mut self, class: JobClassId) {
        *self.classes.unfinished_mut(class) -= 1;
        self.ready_queues.close(class, self.classes.service(class));
    }

    /// Moves a job to a final state. `attempt` is the number of attempts started, and `why` is the reason if it did not
    /// succeed. If `unwanted` gives a reason, the worker is asked to stop the running attempt.
    pub(super) fn end(
        &mut self,
        number: JobNumber,
        mut end: FinalState,
        attempt: u32,
        why: Option<(Cause, Box<str>)>,
        unwanted: Option<&str>,
        now: Time,
    ) {
        self.end_speculation(number);
        let is_successor = self.successor_on(number).is_some();
        self.stop_successor(number, unwanted.unwrap_or("the job has ended"));
        let attempt = attempt.max(is_successor.into());
        self.remove_from_index(number);
        if let Some(reason) = unwanted
            && let Some((attempt, worker)) = self.table.get(number).and_then(Job::running)
        {
            let attempt = Attempt { job_id: self.id(number), attempt };
            let worker = worker.clone();
            self.out.notice(QueueNotice::Unwanted { attempt, worker, reason: reason.to_owned() });
            self.record_span(number, AttemptState::Cancelled, now);
        }

        let is_durable = self.is_durable();
        let change = |job: &mut Job| {
            if is_durable {
                end.shown = job.shown_status().unwrap_or(JobStatus::Queued);
            }
            let was_open = !matches!(job.state, JobState::Ended(_));
            job.end(end, attempt, why, SignedTime::at(now));
            (was_open, job.class, job.retention_class())
        };
        let Some((was_open, class, retention_class)) = self.table.change(number, change) else { return };
        if was_open {
            self.count_closed_job(class);
        }
        self.retention.insert(retention_class, SignedTime::at(now), number);
        self.save(number, now);
    }

    /// Handles the failure of attempt `nth` by retrying the job, immediately or after a backoff, or by burying it.
    pub fn fail(&mut self, number: JobNumber, nth: u32, failure: AttemptFailure<'_>, why: String, now: Time) {
        let state = match failure {
            AttemptFailure::Reported(_) | AttemptFailure::TimedOut | AttemptFailure::WorkerSuspected => {
                AttemptState::Failed
            }
            AttemptFailure::Lost { .. } => AttemptState::Lost,
            AttemptFailure::Preempted => AttemptState::Recalled,
        };
        self.record_span(number, state, now);
        let is_outage = matches!(failure, AttemptFailure::Lost { .. }) && self.attribute_loss_to_outage(number);
        self.end_speculation(number);
        let Some(job) = self.table.get(number) else { return };
        let is_preempted = matches!(failure, AttemptFailure::Preempted | AttemptFailure::WorkerSuspected);
        let is_trial = job.class.scope() == PlacementScope::AfterFailure;
        let limit = job.attempt_limit();
        // Losing a worker buries the job only if nothing else could have caused the loss.
        let is_uncounted =
            is_preempted || is_outage || nth >= limit && failure == AttemptFailure::Lost { is_shared: true };
        let last = nth >= limit && !is_uncounted;
        let worker: Option<ServerId> = match (&job.state, failure) {
            (JobState::Running(run), _) => Some(run.worker.clone()),
            (_, AttemptFailure::Reported(worker)) => Some(worker.clone()),
            _ => None,
        };
        let lost = matches!(failure, AttemptFailure::Lost { .. });
        let delay = if lost || is_preempted { Duration::ZERO } else { job.retry_delay(self.config.retry_pause, nth) };
        let next = match (last, is_uncounted) {
            (true, _) => "no attempts left".to_owned(),
            (_, true) => "requeued without counting the attempt".to_owned(),
            _ => format!("retrying in {} s", Seconds(delay)),
        };
        let text = format!(
            "attempt {nth} of {limit} for job {} ({}) failed on worker {}: {}; {next}",
            self.id(number),
            self.classes.task_name(job.class),
            worker.as_ref().map_or("unknown", ServerId::as_str),
            quote(&why, MAX_QUOTE),
        );
        self.out.log(LogLevel::Debug, text);
        if last {
            // When reporting the number of attempts, leave out the numbers that were skipped after this master was
            // restored from a backup.
            let skipped = self.first_unused_attempt(number, job).next_multiple_of(job.attempts);
            let counted = job.counted_attempts(nth).saturating_sub(skipped).max(1);
            let attempts = if counted == 1 { "1 attempt".to_owned() } else { format!("{counted} attempts") };
            // A single lost worker is not enough to blame the job.
            let blame = if lost && job.worker_losses > 0 {
                "its worker went down while running only this job, so the job may have killed it: "
            } else {
                ""
            };
            let reason = Some((Cause::Other, truncate_reason(format!("{attempts} failed; the last: {blame}{why}"))));
            let end = FinalState::new(JobStatus::Buried, worker, None);
            return self.end(number, end, nth, reason, None, now);
        }
        self.remove_from_index(number);
        self.table.change(number, |job| {
            let is_reported = matches!(failure, AttemptFailure::Reported(_) | AttemptFailure::WorkerSuspected);
            if !is_reported && job.may_have_run(nth) {
                job.mark_lost();
            }
            job.attempt = nth;
            job.reset_start_state();
            if is_uncounted {
                job.mark_uncounted(nth);
            }
            job.worker_losses = match failure {
                AttemptFailure::Lost { .. } => job.worker_losses.saturating_add(u8::from(!is_outage)),
                AttemptFailure::Reported(_) | AttemptFailure::WorkerSuspected => 0,
                AttemptFailure::TimedOut | AttemptFailure::Preempted => job.worker_losses,
            };
            job.failure_reason = Some(truncate_reason(why));
            job.resumable = lost;
            job.state = JobState::Queued;
            if !lost && !is_preempted {
                job.since = SignedTime::at(now).after(delay);
            }
            if !delay.is_zero() {
                job.state = JobState::Delayed;
            }
        });
        self.add_to_index(number);
        if is_trial {
            self.set_scope(number, PlacementScope::Anywhere);
        }
        self.save(number, now);
    }

    /// Removes a job in any state from memory, but not from disk. A running attempt is stopped with `reason`.
    pub(super) fn remove_job(&mut self, number: JobNumber, reason: &str) -> Option<Box<Job>> {
        self.report_removed(number);
        self.stop_successor(number, reason);
        let running = self.table.get(number).and_then(Job::running).map(|(nth, worker)| (nth, worker.clone()));
        if let Some((attempt, worker)) = running {
            let attempt = Attempt { job_id: self.id(number), attempt };
            self.out.notice(QueueNotice::Unwanted { attempt, worker, reason: reason.to_owned() });
        }
        self.end_speculation(number);
        self.remove_from_index(number);
        let job = self.drop_job(number)?;
        if !matches!(job.state, JobState::Ended(_)) {
            self.count_closed_job(job.class);
        }
        self.classes.release(job.class, &mut self.events);
        self.out.notice(QueueNotice::Settled(number));
        Some(job)
    }

    /// Removes a job from the table and the key index. It must be in no other index. The caller releases its job class.
    #[inline]
    pub(super) fn drop_job(&mut self, number: JobNumber) -> Option<Box<Job>> {
        self.batches_mut().notify_gates(number, true);
        let job = self.table.remove(number)?;
        self.batches.remove(number, &job);
        match job.shown_status() {
            Some(JobStatus::Ok) => self.removed_counts.0 += 1,
            Some(JobStatus::Nok | JobStatus::Buried) => self.removed_counts.1 += 1,
            _ => {}
        }
        if let Some(key) = &job.key
            && self.keys.get(key) == Some(&number)
        {
            self.keys.remove(key);
        }
        if job.is_replicated() {
            self.ids.remove_alias(number);
            self.replicas.changed.push(number);
        }
        for set in job.options().into_iter().flat_map(|options| options.files.iter().chain(&options.variables)) {
            self.out.notice(QueueNotice::FilesUnused(set.clone()));
        }
        Some(job)
    }
}

/// The state of an accepted job that becomes ready at `since`: DELAYED or QUEUED.
pub(super) fn waiting_state(since: SignedTime, now: Time) -> JobState {
    if since > SignedTime::at(now) { JobState::Delayed } else { JobState::Queued }
}

/// Adds a job to the index for its state.
#[inline]
pub(super) fn index_job(
    ready_queues: &mut ReadyQueues,
    deadlines: &mut RingSet<(SignedTime, JobNumber)>,
    retention: &mut RetentionIndex,
    number: JobNumber,
    job: &Job,
) {
    match &job.state {
        JobState::Queued => ready_queues.insert(job.class, job.priority, job.since, number),
        JobState::Delayed => _ = deadlines.insert((job.since, number)),
        JobState::Ended(_) => retention.insert(job.retention_class(), job.since, number),
        JobState::Accepting | JobState::Running(_) => {}
    }
}

pub(super) fn refusal(task: JobTask, code: ErrorCode, detail: impl Into<String>) -> ErrorAnswer {
    ErrorAnswer::new(task.as_str(), code, detail)
}

pub(super) fn store_failed_text(reason: &str) -> String {
    format!("cannot write to the disk: {}; nothing was accepted", quote(reason, MAX_QUOTE))
}

pub(super) fn wrong_state(task: JobTask, job: &Job, rule: &str) -> ErrorAnswer {
    let status = match job.status() {
        None => "is being accepted".to_owned(),
        // Clients match on these words.
        Some(JobStatus::Cancelled) => "is CANCELLED".to_owned(),
        Some(status) => status_words::phrase(status),
    };
    refusal(task, ErrorCode::WrongState, format!("the job {status}; {rule}"))
}

impl StateMachine for Queue {
    type Notice = QueueNotice;
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        let deadlines = self.deadlines.first().map(|(due, _)| due.time());
        let retention = self.retention.deadline(&self.config, self.table.retained_bytes());
        let disk = earlier(self.disk.deadline(), self.persist_running_due());
        earlier(earlier(deadlines, retention), disk)
    }

    fn tick(&mut self, now: Time) {
        for _ in 0..TICK_BATCH {
            let Some((due, number)) = self.deadlines.first().copied().filter(|(due, _)| *due <= SignedTime::at(now))
            else {
                break;
            };
            if self.replace_guest(number, now) {
                continue;
            }
            let Some(job) = self.table.get(number) else { break };
            let nth = job.attempt;
            let timeout = job.timeout();
            match &job.state {
                JobState::Running(_) if self.fetch_of(number).is_some_and(|fetch| fetch.is_borrowed) => {
                    self.revoke_attempt(number, now);
                }
                JobState::Running(run) => {
                    let reason = format!("no answer within {} s (--job-timeout)", Seconds(timeout));
                    let attempt = Attempt { job_id: self.id(number), attempt: nth };
                    let worker = run.worker.clone();
                    self.out.notice(QueueNotice::Unwanted { attempt, worker, reason: reason.clone() });
                    self.fail(number, nth, AttemptFailure::TimedOut, reason, now);
                }
                _ if self.holds.contains(number) => {
                    self.release(number, None, now);
                }
                _ => {
                    self.deadlines.remove(&(due, number));
                    self.table.change(number, |job| job.state = JobState::Queued);
                    self.add_to_index(number);
                }
            }
        }
        self.expire_finished(now);
        self.flush(now);
        self.persist_running(now);
        if self.disk.detect_slowdown(now)
            && let Some(detail) = self.disk.problem(now)
        {
            self.out.event(EventKind::StoreSlow, None, detail);
        }
    }

    fn compensate_for_suspend(&mut self, lost: Duration, _now: Time) {
        self.disk.compensate_for_suspend(lost);
    }

    fn check_invariants(&self) {
        self.check_tables();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}
