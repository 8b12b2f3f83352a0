//! The in-memory representation of a job, and its conversions to stored records and client views.

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::{JobEnd, StoredState};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::may_be_resident;
use mutirao_wire::files::ATTACHED_FIELD;
use mutirao_wire::time::{Backoff, Time, micros, span_text};
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{
    After, JobId, JobOptions, JobStatus, JobView, Json, MAX_QUOTE, ServerId, ServiceName, StoredOptions, abridge,
};

use super::job_classes::JobClassId;
use super::past_waits::PastWait;
use super::replicas::AttemptParity;
use super::retention::RetentionClass;
use super::retry_history::RetryHistory;
use super::signed_time::SignedTime;
use super::starts::StartRecord;

/// How long the master waits beyond a job's timeout. The worker enforces the timeout itself, and its report takes time
/// to arrive.
pub(super) const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// The timeout margin for a job with input files. It is longer because workers do not report short transfers, and a
/// saturated link delays the first report of a long one.
const MARGIN_WITH_FILES: Duration = Duration::from_secs(10);

/// The longest delay before a failed attempt is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The longest reason that is kept, in bytes: enough for one sentence and the tail of stderr.
const MAX_REASON_BYTES: usize = 4096;

/// The approximate memory use of a job in bytes, including its index entries but not its strings.
const JOB_BYTES: u64 = 200;

/// Parameters longer than this many bytes are dropped once the job can never run again.
const MAX_KEPT_PARAMS: usize = 4096;
/// The sentinel for a job whose final attempt has no known duration.
const UNKNOWN_DURATION: [u8; 5] = [u8::MAX; 5];

/// The sixth line of [`JobEnd::worker`] if the job finished on another master.
const ENDED_ELSEWHERE: &str = "elsewhere";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum JobState {
    /// The job is being written to disk.
    Accepting,
    /// The job is delayed until [`Job::since`].
    Delayed,
    Queued,
    Running(ActiveAttempt),
    /// The job finished at [`Job::since`]. [`Job::failure_reason`] has the reason if it did not succeed.
    Ended(FinalState),
}

/// A running attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ActiveAttempt {
    pub(super) worker: ServerId,
    /// When the attempt was started or reclaimed.
    pub(super) started: SignedTime,
    /// When the attempt times out.
    pub(super) due: SignedTime,
}

/// Whether the assignment of the running attempt has been sent to its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum AssignmentState {
    /// The assignment is sent once the start of the attempt is durable.
    AwaitsDisk,
    /// The assignment is sent once the worker is running nothing else.
    AwaitsWorker,
    AwaitsDiskAndWorker,
    /// The assignment was sent before the start was durable, as it is for third-party workers.
    SentEarly,
    /// The assignment has been sent, or no attempt is running.
    Sent,
}

impl AssignmentState {
    /// Whether the attempt's start is not durable yet.
    pub(super) fn is_unstored(self) -> bool {
        matches!(self, AssignmentState::AwaitsDisk | AssignmentState::AwaitsDiskAndWorker | AssignmentState::SentEarly)
    }
}

/// How a job ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FinalState {
    pub(super) status: JobStatus,
    /// The status that clients see. It remains the previous status until the final state is durable.
    pub(super) shown: JobStatus,
    /// The job finished on another master, and has not been added to this master's job counts yet.
    pub(super) is_from_replica: bool,
    /// The worker that ran the final attempt.
    pub(super) worker: Option<ServerId>,
    pub(super) result: Option<Json>,
    /// How long the last attempt took, or [`UNKNOWN_DURATION`]. Five bytes hold 34 years; more would make every job
    /// larger.
    took_ms: [u8; 5],
}

impl FinalState {
    pub(super) fn new(status: JobStatus, worker: Option<ServerId>, result: Option<Json>) -> FinalState {
        FinalState { status, shown: status, is_from_replica: false, worker, result, took_ms: UNKNOWN_DURATION }
    }

    fn set_duration(&mut self, ms: u64) {
        let [low @ .., 0, 0, 0] = ms.to_le_bytes() else { return };
        self.took_ms = low;
    }
}

/// Fields that few jobs need, boxed separately to keep jobs small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct JobExtras {
    pub(super) stored: StoredOptions,
    /// Whether the job's command has a setup or an environment. Derived from its parameters, and not persisted.
    has_setup: bool,
    /// For a finished job, why its second-to-last attempt failed.
    earlier_failure: Option<Box<str>>,
    /// The first attempt whose worker was suspected of its failure, with that worker and the error. Not persisted.
    pub(super) suspicion: Option<Box<(u32, String)>>,
    /// For a finished job, the cause code of its reason.
    cause: Cause,
    /// For a finished job, whether another master finished it, and therefore accounts for its usage.
    pub(super) has_ended_elsewhere: bool,
    /// For an unfinished job, an attempt number and that attempt's output so far, in the form of a result. Not
    /// persisted.
    pub(super) progress: Option<(u32, Json)>,
    pub(super) retry_history: Option<Box<RetryHistory>>,
    /// The job was retried with changed options, and the change is not durable yet. Until it is, the job's spec must be
    /// written along with its state.
    pub(super) is_revision_unstored: bool,
    /// The file set that the job had before it was retried with new inputs. It is kept until that change is durable,
    /// because a crash would undo the change.
    pub(super) replaced_files: Option<Box<ServiceName>>,
}

impl JobExtras {
    pub(super) fn new(stored: StoredOptions) -> Box<JobExtras> {
        Box::new(JobExtras { stored, ..JobExtras::default() })
    }
}

/// A job. There may be a million in memory, so its size matters: rarely used fields are boxed together, and names are
/// interned.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Job {
    pub(super) class: JobClassId,
    /// The job's parameters. `None` if they exceeded [`MAX_KEPT_PARAMS`] and were dropped when the job succeeded.
    pub(super) params: Option<Json>,
    pub(super) extras: Option<Box<JobExtras>>,
    /// Why the job had to wait before it started.
    pub(super) past_wait: PastWait,
    pub(super) key: Option<Arc<str>>,
    pub(super) accepted: SignedTime,
    /// Depends on the state. DELAYED: when the delay ends. QUEUED and RUNNING: when the job started waiting. Finished:
    /// when it finished.
    pub(super) since: SignedTime,
    /// The timeout of an attempt, in microseconds.
    pub(super) timeout: u64,
    pub(super) state: JobState,
    /// Why the last attempt failed, or why a finished job did not succeed.
    pub(super) failure_reason: Option<Box<str>>,
    /// The number of attempts started so far.
    pub(super) attempt: u32,
    /// The number of attempts that the job may use before it is buried, called a round. A manual retry after that
    /// grants another round.
    pub(super) attempts: u32,
    /// The number of attempts that do not count towards the limit, for example because they were preempted. Saturates
    /// at 255.
    pub(super) uncounted: u8,
    /// The number of this job's writes that are in flight.
    pub(super) writes: u32,
    pub(super) priority: u8,
    /// The combined length of the service and method names, in bytes.
    name_bytes: u8,
    /// A write of the job's state is postponed until the disk recovers.
    pub(super) postponed: bool,
    /// The job's state has not been replicated to the other master yet.
    pub(super) awaits_replication: bool,
    /// The job's completion must still be reported, once it is durable.
    pub(super) is_unreported: bool,
    /// The job was restored after a restart, so some of its attempts may be unknown.
    pub(super) restored: bool,
    /// The last attempt was lost without a result, so its worker may reconnect and resume it.
    pub(super) resumable: bool,
    /// The running attempt has been persisted together with its worker's id.
    pub(super) is_worker_stored: bool,
    pub(super) start_record: StartRecord,
    pub(super) assignment: AssignmentState,
    /// The last attempt predates a restart. It does not count unless a worker confirms that it started.
    pub(super) is_unconfirmed: bool,
    /// The other master that holds this job has started the next attempt.
    pub(super) started_remotely: bool,
    pub(super) parity: AttemptParity,
    /// The number of consecutive workers that died while running this job.
    pub(super) worker_losses: u8,
}

/// The data for a new job.
pub(super) struct NewJob {
    pub(super) class: JobClassId,
    /// The combined length of the service and method names, in bytes: see [`name_bytes_of`].
    pub(super) name_bytes: u8,
    pub(super) params: Json,
    pub(super) key: Option<Arc<str>>,
    pub(super) priority: u8,
    pub(super) timeout: Duration,
    pub(super) attempts: u32,
    pub(super) accepted: SignedTime,
    pub(super) since: SignedTime,
    pub(super) state: JobState,
}

impl Job {
    /// Creates a job that has not been attempted yet.
    #[inline]
    pub(super) fn new(new_job: NewJob) -> Box<Job> {
        let NewJob { class, name_bytes, params, key, priority, timeout, attempts, accepted, since, state } = new_job;
        Box::new(Job {
            class,
            name_bytes,
            params: Some(params),
            extras: None,
            past_wait: if since > accepted { PastWait::Delay } else { PastWait::Unknown },
            key,
            accepted,
            since,
            timeout: micros(timeout),
            state,
            failure_reason: None,
            attempt: 0,
            attempts: attempts.max(1),
            uncounted: 0,
            writes: 0,
            priority,
            postponed: false,
            awaits_replication: false,
            is_unreported: false,
            restored: false,
            resumable: false,
            is_worker_stored: false,
            start_record: StartRecord::Missing,
            assignment: AssignmentState::Sent,
            is_unconfirmed: false,
            started_remotely: false,
            parity: AttemptParity::All,
            worker_losses: 0,
        })
    }

    /// The job's status, or `None` if it is not accepted yet.
    pub(super) fn status(&self) -> Option<JobStatus> {
        match &self.state {
            JobState::Accepting => None,
            JobState::Delayed => Some(JobStatus::Delayed),
            JobState::Queued => Some(JobStatus::Queued),
            JobState::Running(_) => Some(JobStatus::Running),
            JobState::Ended(end) => Some(end.status),
        }
    }

    /// Whether the job's state is durable: all its writes have completed, and it has been replicated if necessary.
    pub(super) fn is_settled(&self) -> bool {
        self.writes == 0 && !self.postponed && !self.awaits_replication
    }

    /// The status that clients see, or `None` if the job is not accepted yet.
    #[inline]
    pub(super) fn shown_status(&self) -> Option<JobStatus> {
        match &self.state {
            JobState::Running(_) if self.is_unsent() => Some(JobStatus::Queued),
            JobState::Ended(end) => Some(end.shown),
            _ => self.status(),
        }
    }

    /// Whether the job holds a slot, but its assignment has not been sent to the worker yet.
    pub fn is_unsent(&self) -> bool {
        !matches!(self.assignment, AssignmentState::Sent | AssignmentState::SentEarly)
    }

    /// The job's size in bytes: [`JOB_BYTES`] plus the length of its strings.
    #[inline]
    pub(super) fn cost(&self) -> u64 {
        let text = |text: &Option<Box<str>>| text.as_ref().map_or(0, |text| text.len());
        let state = match &self.state {
            JobState::Ended(end) => {
                let result = end.result.as_ref().map_or(0, |result| result.as_str().len());
                result + end.worker.as_ref().map_or(0, |worker| worker.as_str().len())
            }
            _ => 0,
        };
        let progress = |extras: &JobExtras| extras.progress.as_ref().map_or(0, |(_, result)| result.as_str().len());
        let extras = self.extras.as_ref().map_or(0, |extras| {
            let suspicion = extras.suspicion.as_ref().map_or(0, |it| it.1.len());
            size_of::<JobExtras>() + text(&extras.earlier_failure) + suspicion + progress(extras)
        });
        let row = self.options().and_then(|options| options.row.as_ref()).map_or(0, |row| row.as_str().len());
        let key = self.key.as_ref().map_or(0, |key| key.len());
        let params = self.params.as_ref().map_or("null", Json::as_str).len();
        let after = self.after().map_or(0, After::size);
        cost_of(self.name_bytes, params, key) + (text(&self.failure_reason) + state + extras + row + after) as u64
    }

    pub fn params(&self) -> Json {
        self.params.clone().unwrap_or_else(Json::null)
    }

    #[inline]
    pub fn options(&self) -> Option<&JobOptions> {
        self.extras.as_ref().map(|extras| &extras.stored.options)
    }

    pub(super) fn owner(&self) -> Option<&str> {
        self.options()?.owner.as_deref()
    }

    /// The retention class of the job once it has finished.
    pub(super) fn retention_class(&self) -> RetentionClass {
        let is_fetched = self.extras.as_ref().is_some_and(|extras| extras.stored.is_fetched);
        match self.status() {
            Some(JobStatus::Buried) => RetentionClass::Buried,
            _ if self.displaced_from().is_some() => RetentionClass::Displaced,
            _ if self.batch().is_some() && is_fetched => RetentionClass::FetchedBatch,
            _ if self.batch().is_some() => RetentionClass::Batch,
            _ if is_fetched => RetentionClass::Fetched,
            _ => RetentionClass::Ended,
        }
    }

    /// The duration of the job's final attempt.
    pub(super) fn took_ms(&self) -> Option<u64> {
        match &self.state {
            JobState::Ended(end) if end.took_ms != UNKNOWN_DURATION => {
                Some(end.took_ms.iter().rfold(0, |ms, byte| ms << 8 | u64::from(*byte)))
            }
            _ => None,
        }
    }

    /// The start time and duration of the running or final attempt.
    pub(super) fn last_run(&self, now: SignedTime) -> Option<(SignedTime, Duration)> {
        if let JobState::Running(run) = &self.state {
            return (!self.is_unsent()).then(|| (run.started, now.since(run.started)));
        }
        let took = Duration::from_millis(self.took_ms()?);
        Some((self.since.before(took), took))
    }

    /// The resource usage of the job's final attempt.
    pub(super) fn usage(&self) -> Option<ResourceUsage> {
        let JobState::Ended(end) = &self.state else { return None };
        ResourceUsage::from_result(end.result.as_ref()?)
    }

    /// Why the attempt before the running or final one failed.
    pub(super) fn earlier_failure(&self) -> Option<&str> {
        if self.running().is_some() {
            self.failure_reason.as_deref()
        } else {
            self.extras.as_ref()?.earlier_failure.as_deref()
        }
    }

    /// The timeout of an attempt.
    pub fn timeout(&self) -> Duration {
        Duration::from_micros(self.timeout)
    }

    /// The highest attempt number allowed before the job is buried: the next multiple of `attempts`, plus the uncounted
    /// attempts. It depends only on persisted counts, so it survives a restart.
    pub(super) fn attempt_limit(&self) -> u32 {
        let started = match self.state {
            // Exclude the running attempt, which is part of the current round of attempts.
            JobState::Running(_) => self.attempt.saturating_sub(1),
            _ => self.attempt,
        };
        let uncounted = u32::from(self.uncounted);
        let rounds = started.saturating_sub(uncounted) / self.attempts;
        rounds.saturating_add(1).saturating_mul(self.attempts).saturating_add(uncounted)
    }

    /// How many of the first `nth` attempts count towards the attempt limit.
    pub(super) fn counted_attempts(&self, nth: u32) -> u32 {
        nth.saturating_sub(self.uncounted.into())
    }

    /// Exempts attempt `nth` from the attempt limit.
    pub(super) fn mark_uncounted(&mut self, nth: u32) {
        self.attempt = nth;
        self.uncounted = self.uncounted.saturating_add(1);
        self.reset_start_state();
    }

    /// Skips whole rounds of attempts, until at least `nth` attempt numbers are used. The job then has a full round of
    /// attempts left.
    pub(super) fn begin_round_after(&mut self, nth: u32) {
        self.attempt = nth.next_multiple_of(self.attempts).saturating_add(self.uncounted.into());
        self.reset_start_state();
    }

    /// Resets the fields that track how the job's last attempt was started, once that attempt is no longer current.
    pub(super) fn reset_start_state(&mut self) {
        self.start_record = StartRecord::Missing;
        self.assignment = AssignmentState::Sent;
        self.is_unconfirmed = false;
        self.started_remotely = false;
    }

    /// Whether the start of the running attempt is durable, both locally and on a master that could take the job over.
    pub(super) fn is_start_stored(&self) -> bool {
        self.start_record == StartRecord::Stored && self.is_settled()
    }

    /// Whether the running attempt must have its worker to itself. There are two reasons:
    ///
    /// - To find out whether the job crashes workers. This takes two lost workers, or one if the job is on its last
    ///   attempt, because exclusive use leaves many slots idle.
    /// - To give the job all the worker's memory after an OOM kill.
    #[inline]
    pub fn is_exclusive(&self) -> bool {
        self.worker_losses > 1
            || self.worker_losses == 1 && self.attempt >= self.attempt_limit()
            || self.oom_retry().is_some_and(|retry| retry.is_exclusive)
    }

    /// The running attempt, if any, and its worker.
    pub fn running(&self) -> Option<(u32, &ServerId)> {
        match &self.state {
            JobState::Running(run) => Some((self.attempt, &run.worker)),
            _ => None,
        }
    }

    /// Whether attempt `nth` is running on this worker.
    #[inline]
    pub fn is_run_by(&self, nth: u32, worker: &ServerId) -> bool {
        matches!(&self.state, JobState::Running(run) if run.worker == *worker) && self.attempt == nth
    }

    /// Whether attempt `nth` may have started.
    pub(super) fn may_have_started(&self, nth: u32) -> bool {
        nth >= self.first_attempt().max(1) && (nth <= self.attempt || self.restored && nth <= self.attempt_limit())
    }

    /// Whether attempt `nth`, which a worker claims to run, may continue. Only valid if no other attempt is running.
    pub(super) fn may_resume(&self, nth: u32) -> bool {
        let known = nth == self.attempt && self.resumable;
        let forgotten = nth > self.attempt && self.restored && nth <= self.attempt_limit();
        nth >= self.first_attempt().max(1) && (known || forgotten)
    }

    /// Starts attempt `nth` on `worker`, and returns its deadline.
    #[inline]
    pub(super) fn start_attempt(&mut self, nth: u32, worker: &ServerId, now: SignedTime) -> SignedTime {
        if std::mem::take(&mut self.is_unconfirmed) && nth == self.attempt {
            self.uncounted = self.uncounted.saturating_sub(1);
        }
        self.attempt = nth;
        self.resumable = false;
        self.is_worker_stored = false;
        self.state = JobState::Running(ActiveAttempt { worker: worker.clone(), started: now, due: now });
        self.restart_timer(now, Duration::ZERO)
    }

    /// Restarts the running attempt's timer, with `extra` added to its time limit. Returns the new deadline.
    #[inline]
    pub(super) fn restart_timer(&mut self, now: SignedTime, extra: Duration) -> SignedTime {
        let due = now.after(self.time_allowed() + extra);
        if let JobState::Running(run) = &mut self.state {
            run.started = now;
            run.due = due;
        }
        due
    }

    /// The total time allowed for an attempt, excluding file transfers that its worker reports.
    #[inline]
    pub(super) fn time_allowed(&self) -> Duration {
        let has_directory = self.options().is_some_and(|options| {
            let set = options.files.as_ref();
            set.is_some_and(|set| options.after.is_some() || !mutirao_wire::files::is_optional(set.as_str()))
        });
        let margin = if has_directory { MARGIN_WITH_FILES } else { TIMEOUT_MARGIN };
        self.timeout() + margin + self.time_to_stop() + self.time_for_setup() + self.preemptions().start_delay
    }

    /// Records whether the job has a setup. One without options has no files, and therefore cannot run a setup.
    pub(super) fn set_has_setup(&mut self, has_setup: bool) {
        if let Some(extras) = &mut self.extras {
            extras.has_setup = has_setup;
        }
    }

    /// The time that the worker allows for the job's setup, if it has one.
    #[inline]
    fn time_for_setup(&self) -> Duration {
        let has_setup = self.extras.as_ref().is_some_and(|extras| extras.has_setup);
        if has_setup { mutirao_conventions::time_limits::max_setup_time(self.timeout()) } else { Duration::ZERO }
    }

    /// The retry delay after attempt `nth` failed. It doubles with each attempt, and starts again from `first` when a
    /// manual retry grants a new set of attempts.
    pub(super) fn retry_delay(&self, first: Duration, nth: u32) -> Duration {
        let doublings = self.counted_attempts(nth).saturating_sub(1) % self.attempts;
        Backoff::new(first, MAX_RETRY_DELAY).delay(doublings.min(20))
    }

    /// Moves the job to a final state. `attempt` is the number of attempts started, and `why` is the reason if it did
    /// not succeed.
    #[inline]
    pub(super) fn end(&mut self, mut end: FinalState, attempt: u32, why: Option<(Cause, Box<str>)>, now: SignedTime) {
        let (cause, why) = why.unzip();
        let cause = cause.unwrap_or_default();
        if cause != self.end_cause() {
            self.extras.get_or_insert_default().cause = cause;
        }
        self.set_ended_elsewhere(false);
        if end.status == JobStatus::Ok {
            // A command with files keeps its parameters, which are needed to restore or reproduce it.
            let has_files = || end.result.as_ref().is_some_and(|result| result.member(ATTACHED_FIELD).is_some());
            self.params
                .take_if(|params| params.as_str().len() > MAX_KEPT_PARAMS && (may_be_resident(params) || !has_files()));
        }
        let progress = self.extras.as_mut().and_then(|extras| extras.progress.take()).map(|(_, result)| result);
        let retry_history = self.extras.as_mut().and_then(|extras| extras.retry_history.take());
        if progress.is_some() || retry_history.is_some() {
            self.extras.take_if(|extras| **extras == JobExtras::default());
        }
        if matches!(end.status, JobStatus::Cancelled | JobStatus::Buried) {
            end.result = end.result.or(progress);
        }
        if let JobState::Running(run) = &self.state {
            if end.worker.as_ref().is_none_or(|finisher| *finisher == run.worker) {
                end.set_duration(micros(now.since(run.started)) / 1000);
            }
            if let Some(why) = &self.failure_reason {
                self.extras.get_or_insert_default().earlier_failure = Some(abridge(why, 2 * MAX_QUOTE).into());
            }
        }
        self.failure_reason = why;
        self.attempt = attempt;
        self.since = now;
        self.is_unreported = true;
        self.resumable = false;
        self.reset_start_state();
        self.state = JobState::Ended(end);
    }

    /// Applies a final state read from disk or received from another master. Clients see the status `shown` until that
    /// state is durable.
    pub(super) fn restore_end(&mut self, stored: JobEnd, shown: JobStatus, at: SignedTime) {
        let JobEnd { status, attempt, worker, result, reason } = stored;
        let mut lines = worker.as_deref().unwrap_or_default().lines();
        let mut end = FinalState::new(status, lines.next().and_then(ServerId::new), result);
        end.shown = shown;
        if let Some(ms) = lines.next().and_then(|ms| ms.parse().ok()) {
            end.set_duration(ms);
        }
        self.past_wait =
            lines.next().and_then(|code| PastWait::ALL.get(code.parse::<usize>().ok()?).copied()).unwrap_or_default();
        if let Some(earlier) = lines.next().filter(|line| !line.is_empty()) {
            self.extras.get_or_insert_default().earlier_failure = Some(earlier.into());
        }
        self.state = JobState::Queued;
        let stated = lines.next().map(|code| Cause::parse(code).unwrap_or_default());
        let why = reason.map(|reason| (stated.unwrap_or_else(|| implied_cause(status, &reason)), reason));
        self.end(end, attempt, why, at);
        self.set_ended_elsewhere(lines.next_back() == Some(ENDED_ELSEWHERE));
    }

    /// Whether another master finished the job. Only a replicated job can be marked so, and it always has extras.
    #[inline]
    pub(super) fn has_ended_elsewhere(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.has_ended_elsewhere)
    }

    #[inline]
    pub(super) fn set_ended_elsewhere(&mut self, has_ended_elsewhere: bool) {
        if let Some(extras) = &mut self.extras {
            extras.has_ended_elsewhere = has_ended_elsewhere;
        }
    }

    /// The cause code with which the job last finished.
    pub(super) fn end_cause(&self) -> Cause {
        self.extras.as_ref().map_or(Cause::Other, |extras| extras.cause)
    }

    /// Encodes the final attempt's worker, duration and other details as the lines of [`JobEnd::worker`].
    /// `is_marked` adds [`ENDED_ELSEWHERE`], which is meaningful only in this master's own log.
    pub(super) fn encode_last_run(&self, end: &FinalState, is_marked: bool) -> Option<Box<str>> {
        let worker = end.worker.as_ref().map(ServerId::as_str);
        let cause = self.end_cause();
        let code = match is_marked && (worker.is_some() || self.took_ms().is_some()) {
            true => format!("\n{}\n{ENDED_ELSEWHERE}", cause.as_str()),
            false if self.failure_reason.is_none() => String::new(),
            false => format!("\n{}", cause.as_str()),
        };
        let earlier = self.earlier_failure().unwrap_or_default();
        match (self.took_ms(), worker.unwrap_or_default()) {
            (Some(took), worker) => Some(format!("{worker}\n{took}\n{}\n{earlier}{code}", self.past_wait as u8).into()),
            (None, _) if code.is_empty() => worker.map(Box::from),
            (None, worker) => Some(format!("{worker}\n\n\n{code}").into()),
        }
    }

    /// The state to write to the disk.
    pub(super) fn stored_state(&self) -> StoredState {
        match &self.state {
            JobState::Ended(end) => StoredState::Ended(Box::new(JobEnd {
                status: end.status,
                attempt: self.attempt,
                worker: self.encode_last_run(end, self.has_ended_elsewhere()),
                result: end.result.clone(),
                reason: self.failure_reason.clone(),
            })),
            JobState::Running(run) => {
                let worker = if self.is_worker_stored { run.worker.as_str() } else { "" };
                StoredState::Begun { attempt: self.attempt, spared: self.uncounted, worker: worker.into() }
            }
            _ if self.start_record != StartRecord::Missing || self.started_remotely => StoredState::Begun {
                attempt: self.attempt.saturating_add(1),
                spared: self.uncounted,
                worker: "".into(),
            },
            _ => StoredState::Open { attempt: self.attempt, spared: self.uncounted },
        }
    }

    /// A view of the job's actual state, even if clients may not see that yet. `None` if it is not accepted yet.
    /// Passing `names` (service and method) includes them and the job's age.
    #[inline]
    pub(super) fn view(
        &self,
        job_id: JobId,
        now: Time,
        names: Option<(&ServiceName, &ServiceName)>,
    ) -> Option<JobView> {
        let status = self.status()?;
        let (worker, result, reason) = match &self.state {
            JobState::Running(run) => (Some(run.worker.clone()), None, Some(self.reason(now))),
            JobState::Ended(end) => {
                let result = end.result.as_ref().map(ResourceUsage::strip_from);
                (end.worker.clone(), result, self.failure_reason.as_deref().map(str::to_owned))
            }
            _ => (None, None, Some(self.reason(now))),
        };
        Some(JobView {
            job_id,
            status,
            service: names.map(|(service, _)| service.clone()),
            method: names.map(|(_, method)| method.clone()),
            attempt: self.attempt,
            age: names.map(|_| SignedTime::at(now).since(self.accepted)),
            worker,
            result,
            reason,
        })
    }

    /// Describes what an unfinished job is doing or waiting for.
    fn reason(&self, now: Time) -> String {
        let now = SignedTime::at(now);
        match &self.state {
            JobState::Running(run) if self.is_unsent() && self.assignment.is_unstored() => {
                format!("waits until its start is stored on disk, and then goes to worker {}", run.worker)
            }
            JobState::Running(run) if self.is_exclusive() => format!(
                "will run alone on worker {} once the other jobs there finish, because {}",
                run.worker,
                if self.oom_retry().is_some() { "memory ran out" } else { "a worker went down while running the job" }
            ),
            JobState::Running(run) => format!("on worker {} for {}", run.worker, span_text(now.since(run.started))),
            JobState::Delayed if self.attempt == 0 => {
                format!(
                    "starts in {} at the earliest, because it was submitted with a delay",
                    span_text(self.since.since(now))
                )
            }
            JobState::Delayed => {
                let next = self.attempt + 1;
                let limit = self.attempt_limit();
                let mut text = format!("attempt {next} of {limit} in {}", span_text(self.since.since(now)));
                if let Some(last) = &self.failure_reason {
                    text.push_str(": ");
                    text.push_str(last);
                }
                text
            }
            _ => "waits for a worker".to_owned(),
        }
    }
}

/// The combined length of a service name and a method name, which are at most 64 bytes each.
pub(super) fn name_bytes_of(service: &ServiceName, method: &ServiceName) -> u8 {
    const { assert!(2 * mutirao_wire::MAX_NAME_BYTES <= u8::MAX as usize) };
    (service.as_str().len() + method.as_str().len()) as u8
}

/// The size in bytes charged for a new job, given the lengths of its strings.
pub(super) fn cost_of(names: u8, params: usize, key: usize) -> u64 {
    JOB_BYTES + (usize::from(names) + params + key) as u64
}

pub(super) fn truncate_reason(mut reason: String) -> Box<str> {
    if reason.len() > MAX_REASON_BYTES {
        let end = (0..=MAX_REASON_BYTES).rev().find(|at| reason.is_char_boundary(*at)).unwrap_or(0);
        reason.truncate(end);
        reason.push('…');
    }
    reason.into()
}

/// The cause of a stored end without a code. Releases up to 0.7.0 left the code out if these words implied it.
fn implied_cause(status: JobStatus, reason: &str) -> Cause {
    match status {
        JobStatus::Nok if reason.starts_with("the setup has failed: ") => Cause::SetupFailed,
        JobStatus::Nok if reason.starts_with("raised ") => Cause::Raised,
        JobStatus::Nok if reason.starts_with("PARAMS `dir` is \"") => Cause::NoDirectory,
        JobStatus::Buried if reason.starts_with("somebody buried it") => Cause::BuriedOnRequest,
        _ => Cause::Other,
    }
}

#[cfg(test)]
mod tests;
