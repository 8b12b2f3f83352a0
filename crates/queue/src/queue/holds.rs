//! Avoids running a job twice, by holding it back while it may still be running on a worker: after its master has
//! restarted or, in a lab, while that worker is unresponsive (see `unreachable_attempts`).
//!
//! The job log records which attempts may have started (see `starts`). An attempt that has run for [`PERSIST_AFTER`] is
//! written again with its worker's id. After a restart, such jobs are held back, because they are probably still
//! running:
//!
//! ```text
//!   started ──> held: DELAYED ──┬── the worker reconnects and claims the attempt: RUNNING
//!                               ├── the worker reconnects without it, or the hold expires: QUEUED or BURIED
//!                               └── the worker reports a result: the attempt has finished
//! ```
//!
//! A held attempt counts towards the attempt limit only if a worker claims it, or if its worker is known and may have
//! crashed while running it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::WorkerProcessHistory;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{JobStatus, JobView, ServerId};

use super::LogLevel;
use super::disk::WriteKind;
use super::job::{ActiveAttempt, Job, JobState};
use super::lost_attempts::ReturnedWorkers;
use super::report::QueueReport;
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};
use super::table::JobTable;

/// How long an attempt runs before it is persisted with its worker. The actual delay may be up to twice as long.
pub(super) const PERSIST_AFTER: Duration = Duration::from_millis(250);

/// The maximum hold for an attempt whose worker is unknown. Workers reconnect within this time.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// How many attempts beyond its limit a job gets if its worker never reconnects after this master restarts. The worker
/// need not have crashed: it may have found another master.
const EXTRA_ATTEMPTS_IF_MISSING: u32 = 2;

/// The maximum number of running attempts persisted at a time, so that they do not delay other writes for long.
const PERSIST_BATCH: usize = 1000;

/// A job that is not rescheduled yet, because its last attempt may still be running.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct HeldJob {
    worker: Option<ServerId>,
    /// When the job originally started waiting for a worker.
    since: SignedTime,
}

/// The jobs that are held back for their workers, and the timer for persisting running attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct HeldJobs {
    /// How long a job is held back.
    duration: Duration,
    jobs: BTreeMap<JobNumber, HeldJob>,
    by_worker: BTreeMap<ServerId, BTreeSet<JobNumber>>,
    /// The workers for which more than one job was held.
    multi_job_workers: BTreeSet<ServerId>,
    /// The number and start time of each attempt that was running before the restart.
    pub(super) restored_attempts: BTreeMap<JobNumber, (u32, SignedTime)>,
    returned: ReturnedWorkers,
    /// When to next look for running attempts to persist. Only meaningful while attempts are running.
    next_check: Time,
}

impl HeldJobs {
    /// The held jobs that are known to have started on a worker.
    pub(super) fn on_workers(&self) -> impl Iterator<Item = JobNumber> {
        self.by_worker.values().flatten().copied()
    }

    fn insert(&mut self, number: JobNumber, hold: HeldJob) {
        if let Some(worker) = &hold.worker {
            if self.by_worker.contains_key(worker) {
                self.multi_job_workers.insert(worker.clone());
            } else {
                self.multi_job_workers.remove(worker);
            }
            self.by_worker.entry(worker.clone()).or_default().insert(number);
        }
        self.jobs.insert(number, hold);
    }

    /// Ends the hold on a job. If it was held, returns when it originally started waiting.
    pub(super) fn remove(&mut self, number: JobNumber) -> Option<SignedTime> {
        let HeldJob { worker, since } = self.jobs.remove(&number)?;
        if let Some(worker) = worker
            && let Some(jobs) = self.by_worker.get_mut(&worker)
        {
            jobs.remove(&number);
            if jobs.is_empty() {
                self.by_worker.remove(&worker);
            }
        }
        Some(since)
    }

    pub(super) fn contains(&self, number: JobNumber) -> bool {
        self.jobs.contains_key(&number)
    }

    /// Schedules the next check of running attempts. Called when an attempt starts.
    pub(super) fn schedule_check(&mut self, now: Time) {
        if self.next_check <= now {
            self.next_check = now + PERSIST_AFTER;
        }
    }

    /// Delays a job restored after a restart, so that its worker can reconnect and claim the last attempt before the
    /// job is run again. The hold expires no sooner than `wait`, unless holds are disabled. `worker` is the id of that
    /// worker, or empty if unknown.
    pub(super) fn hold(&mut self, number: JobNumber, job: &mut Job, worker: &str, wait: Duration, now: SignedTime) {
        let attempt = job.attempt;
        job.mark_uncounted(attempt);
        job.is_unconfirmed = true;
        // Decide whether this master started the attempt. An attempt that the job's replication partner started is
        // stored without a worker. Attempt 1 may be stored without one too, but it is always started by the master that
        // accepted the job.
        let is_own = !worker.is_empty() || attempt == 1 && !job.is_replica();
        job.resumable = is_own || !job.has_replicated_files();
        if !self.duration.is_zero() {
            let worker = ServerId::new(worker);
            let time = if worker.is_some() { self.duration } else { self.duration.min(RECONNECT_GRACE) };
            self.insert(number, HeldJob { worker, since: job.since });
            job.since = now.after(time.max(wait));
        }
        job.state = if job.since > now { JobState::Delayed } else { JobState::Queued };
    }

    /// Panics if the indexes of held jobs are inconsistent.
    pub(super) fn check_invariants(&self, table: &JobTable) {
        let HeldJobs { jobs, by_worker, .. } = self;
        let known = jobs.values().filter(|hold| hold.worker.is_some());
        assert_eq!(known.count(), by_worker.values().map(BTreeSet::len).sum::<usize>());
        for (number, hold) in jobs {
            let is_listed = |worker| by_worker.get(worker).is_some_and(|jobs| jobs.contains(number));
            assert!(hold.worker.as_ref().is_none_or(is_listed), "{number:?}");
            assert!(table.get(*number).is_some_and(|job| job.state == JobState::Delayed), "{number:?}");
        }
    }
}

impl Queue {
    /// Sets how long jobs that were running before a restart are held back. Must be called before the first
    /// [`Queue::restore`]. Without this call, no jobs are held back.
    pub fn set_hold_duration(&mut self, time: Duration) {
        self.holds.duration = time;
    }

    /// Holds back a running job. Its persisted state still shows the attempt as started.
    pub(super) fn hold_running(&mut self, number: JobNumber, worker: &ServerId, until: SignedTime) {
        self.report_stopped(number);
        self.remove_from_index(number);
        self.table.change(number, |job| {
            self.holds.insert(number, HeldJob { worker: Some(worker.clone()), since: job.since });
            job.mark_uncounted(job.attempt);
            job.is_unconfirmed = true;
            job.resumable = true;
            job.since = until;
            job.state = JobState::Delayed;
        });
        self.add_to_index(number);
    }

    /// The worker for which a job is held back, because it may still be running the job. Replication reports such a job
    /// as running. Always `None` outside a lab.
    pub(super) fn awaited_worker(&self, number: JobNumber) -> Option<&ServerId> {
        if self.grace_policy == GracePolicy::Strict { None } else { self.holds.jobs.get(&number)?.worker.as_ref() }
    }

    /// Releases the jobs still held for a worker, once it has reconnected and claimed its running attempts.
    /// The worker did not claim these jobs, so it is not running them. Returns whether there were any.
    pub fn on_worker_returned(&mut self, worker: &ServerId, process: WorkerProcessHistory, now: Time) -> bool {
        if !self.holds.jobs.is_empty() {
            self.holds.returned.add(process);
        }
        let Some(numbers) = self.holds.by_worker.get(worker).cloned() else { return false };
        for number in numbers {
            self.release(number, Some(process), now);
        }
        true
    }

    /// Releases a held job, so that any worker can run it. `process` is `None` if the job's worker has not reconnected.
    /// Otherwise, it tells whether the worker is still the same process or was restarted.
    pub(super) fn release(&mut self, number: JobNumber, process: Option<WorkerProcessHistory>, now: Time) {
        let Some(HeldJob { worker, since }) = self.holds.jobs.get(&number).cloned() else { return };
        if self.awaited_worker(number).is_some() {
            self.mark_for_replication(number);
        }
        let is_lab = self.grace_policy == GracePolicy::Growing;
        let why = match (&worker, process) {
            (Some(worker), Some(WorkerProcessHistory::New)) if is_lab => format!("worker {worker} was restarted"),
            (Some(worker), None) if is_lab => format!("worker {worker} did not reconnect in time"),
            (Some(worker), Some(WorkerProcessHistory::New)) => {
                format!("worker {worker} and this master were both restarted")
            }
            (Some(worker), Some(_)) => format!("worker {worker} reconnected without the job"),
            (Some(worker), None) => format!("worker {worker} did not reconnect in time after a restart of this master"),
            (None, _) => "no worker reconnected with the job".to_owned(),
        };
        let are_all_back = self.holds.returned == ReturnedWorkers::Intact && self.holds.by_worker.is_empty();
        self.remove_from_index(number);
        self.table.change(number, |job| {
            if worker.is_some() || !are_all_back {
                job.mark_lost();
            }
            // Clamp to the current time, because the wall clock may have been set back.
            job.state = JobState::Queued;
            job.since = since.min(SignedTime::at(now));
        });
        self.add_to_index(number);
        let text = format!("job {} no longer waits for its previous worker: {why}", self.id(number));
        self.out.log(LogLevel::Debug, text);
        let Some(worker) = worker.filter(|_| process != Some(WorkerProcessHistory::Same)) else { return };
        let Some(job) = self.table.get(number) else { return };
        let nth = job.attempt;
        // Up to attempt number `tolerated`, the job is retried even if it has reached its attempt limit, because a
        // power cut may have caused the loss. Later losses can bury it, which stops a job that keeps crashing its
        // machine. `nth` includes uncounted attempts, because the job log does not record why they were not counted.
        let tolerated = if process == Some(WorkerProcessHistory::New) {
            1
        } else {
            job.attempts.saturating_add(EXTRA_ATTEMPTS_IF_MISSING)
        };
        let is_shared = nth <= tolerated || self.holds.multi_job_workers.contains(&worker);
        if self.holds.restored_attempts.contains_key(&number) {
            self.report_gap(number, &worker, now);
        }
        self.resume(number, nth, &worker, now);
        self.fail(number, nth, AttemptFailure::Lost { is_shared }, why, now);
    }

    /// Persists the attempts that have been running for a while, together with their workers.
    pub(super) fn persist_running(&mut self, now: Time) {
        if self.persist_running_due().is_none_or(|due| due > now) {
            return;
        }
        self.holds.next_check = now + PERSIST_AFTER;
        self.expire_reservations(now);
        if self.disk.failure().is_some() {
            return;
        }
        let old = |job: &Job, run: &ActiveAttempt| {
            !job.is_worker_stored
                && !job.assignment.is_unstored()
                && SignedTime::at(now).since(run.started) >= PERSIST_AFTER
        };
        let running = self.table.iter_after(None, Some(JobStatus::Running));
        let due = running.filter(|(_, job)| matches!(&job.state, JobState::Running(run) if old(job, run)));
        let due: Vec<JobNumber> = due.map(|(number, _)| number).take(PERSIST_BATCH).collect();
        for number in due {
            self.table.change_untracked(number, |job| job.is_worker_stored = true);
            self.send_unawaited(number, WriteKind::Hint, now);
            if self.grace_policy == GracePolicy::Growing {
                // Tell the master that holds the job's replica. It needs the attempt's age to decide how long to wait
                // before it runs the job itself.
                self.mark_for_replication(number);
            }
        }
    }

    /// When [`Queue::persist_running`] is due.
    pub(super) fn persist_running_due(&self) -> Option<Time> {
        let runs = self.table.total(JobStatus::Running).jobs > 0 || self.starts.has_reservations();
        (runs && self.is_durable()).then_some(self.holds.next_check)
    }
}

impl QueueReport<'_> {
    /// The number of jobs that are held back.
    pub fn held_count(&self) -> u64 {
        self.holds.jobs.len() as u64
    }

    /// Explains the state of a job that is held back.
    pub(super) fn explain_hold(&self, number: JobNumber, view: &mut JobView, now: Time) {
        let Some(hold) = self.holds.jobs.get(&number) else { return };
        let Some(job) = self.table.get(number) else { return };
        let remaining = Seconds(job.since.since(SignedTime::at(now)));
        let location = match &hold.worker {
            Some(worker) => format!("worker {worker}, which has"),
            None => "a worker that has".to_owned(),
        };
        let when = if self.grace_policy == GracePolicy::Growing { "yet" } else { "since the restart" };
        view.reason = Some(format!(
            "waits: its attempt {} may still run on {location} not reconnected {when}; held for at most {remaining} \
             s more",
            job.attempt,
        ));
    }
}
