//! The work that a worker holds: attempts that are running or not yet acknowledged, calls, and a third-party master's
//! single task.
//!
//! Here, a *task* is a piece of work from a third-party master.
//!
//! ```text
//!             accept                 finished                  on_ack
//!   (nothing) ────> Running(run id) ──────────> Done(STATUS) ───────────────> (nothing)
//!                       │ stopped, dropped           │ stopped, dropped           ^
//!                       └────────────────────────────┴────────────────────────────┘
//! ```
//!
//! A stopped execution is removed immediately. Run ids are never reused, so the executor's later report of its end is
//! simply ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::refusals::{NO_ROOM, SLOTS_BUSY, UNACKNOWLEDGED};
use mutirao_state_machine::unacked_output::UnackedOutput;
use mutirao_state_machine::{LinkId, Outcome, Run, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::LostAttempt;
use mutirao_wire::needs::ResourceGrant;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, GIVEN_UP, JobOrder, Json, MAX_ID_BYTES, MAX_JSON_BYTES, OutputTaken, ServerId, ServiceName,
    StatusAck, Watch, WorkerStatus, abridge,
};

use super::lending_policy::GuestKind;
use super::reservations::ResourceReservations;

/// Maximum number of calls that run at a time. Calls use no slot; each is a thread or a process of the executor.
pub(super) const MAX_CALLS: usize = 256;

/// Maximum size of the list of held attempts in an ALIVE, so that it fits in one line together with the services. This
/// is enough for a thousand native job ids.
const MAX_JOBS_BYTES: usize = 40 * 1024;

/// The size of a listed attempt without its job id: quotes, comma, slash and ten digits.
const ATTEMPT_OVERHEAD_BYTES: usize = 14;

/// The longest `DETAIL`, in characters. Even if every character is escaped, it fits on a line with the longest result.
const MAX_DETAIL: usize = 400;

/// The time limit for a third-party master's task, which never specifies one. It equals the default for jobs.
const TASK_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of abandoned attempts remembered after a change of master, so that they are not rerun if the old
/// master sends them again. This is as many as one worker can hold.
const MAX_RETIRED: usize = 1024;

/// Maximum number of former masters whose results are kept.
const MAX_FORMER_MASTERS: usize = 4;

/// How an attempt or a task has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RunReport {
    pub(super) status: WorkerStatus,
    cause: Cause,
}

impl RunReport {
    /// Builds the status message. The cause is omitted for third-party masters.
    pub(super) fn body(self) -> Body {
        let has_cause = !self.status.ok && self.status.attempt.is_some();
        Body::WorkerStatus(Box::new(WorkerStatus { cause: has_cause.then_some(self.cause), ..self.status }))
    }
}

/// The outcome of an attempt that is returned after it may have started. Its result tells it from a refusal.
pub(super) fn handed_back(cause: Cause, why: &str) -> Outcome {
    Outcome::Failed { detail: why.to_owned(), result: Json::new("{}"), retry: true, cause }
}

/// An attempt or a task that the worker holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum HeldAttempt {
    Running(RunId),
    /// The run has ended, but its result is not yet reported or acknowledged.
    Done(Box<RunReport>),
}

/// The result of accepting a job from the master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum AcceptResult {
    Start(Box<Run>),
    /// Send this status: the job is refused, or has already ended.
    Reply(Box<RunReport>),
    /// The job is already running.
    AlreadyRunning,
    /// The job is accepted, but is waiting for resources. [`WorkerJobs::next_start`] returns it once it can start.
    Reserved,
}

/// What to do after a run has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum RunEndAction {
    /// Send this status on the session link, if it is open. The result is kept until it is acknowledged.
    Job(Box<RunReport>),
    /// Send this status on this link.
    Call(LinkId, Box<RunReport>),
    /// Report the third-party master's task.
    Task,
    /// Do nothing: the run was stopped.
    Nothing,
}

/// A running call, and the link for its answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RunningCall {
    link: LinkId,
    /// `None` for a third-party master's task.
    attempt: Option<Attempt>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WorkerJobs {
    worker_id: ServerId,
    pub(super) slots: u32,
    /// The highest slot count that the worker has had. Running jobs continue when the count is lowered.
    pub(super) peak_slots: u32,
    held: BTreeMap<Attempt, HeldAttempt>,
    /// The running attempts by run.
    runs: BTreeMap<RunId, Attempt>,
    /// The runs that are still uploading their outputs, but have released their slots for the next job.
    delivering: BTreeSet<RunId>,
    /// The runs that are guests (other masters' jobs). A stopped guest keeps its entry until it has ended.
    pub(super) guests: BTreeMap<RunId, GuestKind>,
    calls: BTreeMap<RunId, RunningCall>,
    task: Option<HeldAttempt>,
    pub(super) reservations: ResourceReservations,
    /// The output of held attempts that has not been acknowledged yet.
    pub(super) unacked_output: UnackedOutput,
    /// The attempts that were abandoned when the worker changed masters, oldest first.
    retired: VecDeque<Attempt>,
    /// Unacknowledged results for former masters, newest first. They are delivered when the worker rejoins that master.
    stashed: VecDeque<(ServerId, Vec<RunReport>)>,
    pub(super) grace_policy: GracePolicy,
    /// When each held attempt was accepted. Outside a lab, it is tracked only if the attempt has had to wait.
    started_at: BTreeMap<Attempt, Time>,
    /// The number of bytes that the list of `held` attempts takes in an ALIVE message.
    listed_bytes: usize,
    pub(super) next_run: u64,
}

impl WorkerJobs {
    pub(super) fn new(worker_id: ServerId, slots: u32) -> WorkerJobs {
        WorkerJobs {
            worker_id,
            slots,
            peak_slots: slots,
            held: BTreeMap::new(),
            runs: BTreeMap::new(),
            delivering: BTreeSet::new(),
            guests: BTreeMap::new(),
            calls: BTreeMap::new(),
            task: None,
            reservations: ResourceReservations::default(),
            unacked_output: UnackedOutput::default(),
            retired: VecDeque::new(),
            stashed: VecDeque::new(),
            grace_policy: GracePolicy::Strict,
            started_at: BTreeMap::new(),
            listed_bytes: 0,
            next_run: 0,
        }
    }

    /// Accepts or refuses a job that arrived on `link`. `closed` is the reason if the worker accepts no new jobs.
    pub(super) fn accept(&mut self, order: JobOrder, link: LinkId, closed: Option<(Cause, &str)>) -> AcceptResult {
        let JobOrder { attempt, call, service, method, params, timeout, output, files, .. } = order;
        let (needs, chosen) = self.reservations.needs_of(&attempt);
        match self.held.get(&attempt).filter(|_| !call) {
            Some(HeldAttempt::Running(_)) => return AcceptResult::AlreadyRunning,
            Some(HeldAttempt::Done(status)) => return AcceptResult::Reply(status.clone()),
            None if call && self.call_of(&attempt, link).is_some() => return AcceptResult::AlreadyRunning,
            None => {}
        }
        let bytes = attempt.job_id.as_str().len() + ATTEMPT_OVERHEAD_BYTES;
        let gpus = self.reservations.admit(&needs, chosen, self.slots, self.slot_holders());
        let refusal = if !call && self.retired.contains(&attempt) {
            Some(GIVEN_UP.to_owned())
        } else if let Some((_, why)) = closed {
            Some(why.to_owned())
        } else if call {
            (self.calls.len() >= MAX_CALLS)
                .then(|| format!("this worker is already running {MAX_CALLS} calls, which is the limit"))
        } else if gpus.is_none() && self.slot_holders() >= self.slots as usize {
            Some(format!("all {}{SLOTS_BUSY}", self.slots))
        } else if gpus.is_none() {
            Some(NO_ROOM.to_owned())
        } else {
            let is_full = self.listed_bytes + bytes > MAX_JOBS_BYTES;
            let done = self.held.len() - self.runs.len();
            is_full.then(|| format!("{done}{UNACKNOWLEDGED}"))
        };
        if let Some(why) = refusal {
            let cause = closed.map_or(Cause::HandedBack, |(cause, _)| cause);
            return AcceptResult::Reply(self.refusal(Some(attempt), cause, &why));
        }
        let run = self.new_run();
        let attempt = if call {
            self.calls.insert(run, RunningCall { link, attempt: Some(attempt) });
            None
        } else {
            self.listed_bytes += bytes;
            self.held.insert(attempt.clone(), HeldAttempt::Running(run));
            self.runs.insert(run, attempt.clone());
            Some(attempt)
        };
        let run = Box::new(Run { run, service, method, params, timeout, attempt, output, files });
        if call {
            AcceptResult::Start(run)
        } else {
            self.reservations
                .add(needs, gpus.unwrap_or_default(), run)
                .map_or(AcceptResult::Reserved, AcceptResult::Start)
        }
    }

    /// The number of attempts that occupy slots.
    fn slot_holders(&self) -> usize {
        self.runs.len() - self.delivering.len()
    }

    /// Frees the resources of a run that only has outputs left to deliver, and returns its attempt. Returns `None` if
    /// they were already freed, or if as many runs are delivering outputs as the worker has slots.
    pub(super) fn release_slots(&mut self, run: RunId) -> Option<Attempt> {
        let attempt = self.runs.get(&run)?;
        if self.delivering.len() >= self.slots as usize || !self.delivering.insert(run) {
            return None;
        }
        self.reservations.release(run);
        Some(attempt.clone())
    }

    /// The next waiting run whose resources are free now.
    #[inline]
    pub(super) fn next_start(&mut self) -> Option<Box<Run>> {
        self.reservations.next_start(self.slots, self.slot_holders())
    }

    /// Allocates resources to the app instance with this fencing token. `None` until running jobs have freed enough of
    /// them.
    pub(super) fn grant_instance(&mut self, fence: u64) -> Option<Arc<ResourceGrant>> {
        self.reservations.grant_instance(fence, self.slots, self.slot_holders())
    }

    /// Finds the run of a call received on this link.
    fn call_of(&self, attempt: &Attempt, link: LinkId) -> Option<RunId> {
        let call = self.calls.iter().find(|(_, call)| call.link == link && call.attempt.as_ref() == Some(attempt));
        call.map(|(run, _)| *run)
    }

    /// Accepts a third-party master's task as a run of the `query` service, replacing any earlier task.
    pub(super) fn accept_task(&mut self, user: &Json) -> Run {
        let run = self.new_run();
        self.task = Some(HeldAttempt::Running(run));
        query(run, user)
    }

    /// Accepts a third-party master's task received outside the session link. Its status is sent on `link`. Returns
    /// `None` if too many calls are running.
    pub(super) fn accept_task_on(&mut self, link: LinkId, user: &Json) -> Option<Run> {
        if self.calls.len() >= MAX_CALLS {
            return None;
        }
        let run = self.new_run();
        self.calls.insert(run, RunningCall { link, attempt: None });
        Some(query(run, user))
    }

    /// Handles the end of a run.
    pub(super) fn finished(&mut self, run: RunId, outcome: Outcome) -> RunEndAction {
        self.delivering.remove(&run);
        self.reservations.end(run);
        self.guests.remove(&run);
        if let Some(attempt) = self.runs.remove(&run) {
            let status = Box::new(self.status(Some(attempt.clone()), outcome));
            self.held.insert(attempt, HeldAttempt::Done(status.clone()));
            return RunEndAction::Job(status);
        }
        if let Some(RunningCall { link, attempt }) = self.calls.remove(&run) {
            return RunEndAction::Call(link, Box::new(self.status(attempt, outcome)));
        }
        if self.task == Some(HeldAttempt::Running(run)) {
            self.task = Some(HeldAttempt::Done(Box::new(self.status(None, outcome))));
            return RunEndAction::Task;
        }
        RunEndAction::Nothing
    }

    pub(super) fn is_job(&self, run: RunId) -> bool {
        self.runs.contains_key(&run)
    }

    /// The attempt of this run, if it belongs to a job or a call.
    pub(super) fn attempt_of(&self, run: RunId) -> Option<&Attempt> {
        self.runs.get(&run).or_else(|| self.calls.get(&run).and_then(|call| call.attempt.as_ref()))
    }

    /// Discards an acknowledged result. An attempt that is still running is kept.
    pub(super) fn on_ack(&mut self, ack: &StatusAck) {
        let Some(attempt) = &ack.attempt else { return };
        if let Some(HeldAttempt::Done(_)) = self.held.get(attempt) {
            self.forget(attempt);
        }
    }

    /// Discards acknowledged output. Returns the attempt's run, if it is still running.
    pub(super) fn on_output_ack(&mut self, taken: &OutputTaken) -> Option<RunId> {
        self.unacked_output.acknowledge(taken);
        match self.held.get(&taken.attempt) {
            Some(HeldAttempt::Running(run)) => Some(*run),
            _ => None,
        }
    }

    /// Removes the matching call on this link, or else the matching attempt. Returns the run to stop, if any.
    #[must_use]
    pub(super) fn stop(&mut self, attempt: &Attempt, link: LinkId) -> Option<RunId> {
        let Some(run) = self.call_of(attempt, link) else { return self.drop_attempt(attempt) };
        self.calls.remove(&run);
        Some(run)
    }

    /// Removes an attempt. Returns the run to stop, if it is still running.
    #[must_use]
    pub(super) fn drop_attempt(&mut self, attempt: &Attempt) -> Option<RunId> {
        let HeldAttempt::Running(run) = self.forget(attempt)? else { return None };
        self.runs.remove(&run);
        if !self.delivering.remove(&run) {
            self.reservations.stop(run);
        }
        if !self.reservations.is_stopping(run) {
            self.reservations.end(run);
            self.guests.remove(&run);
        }
        Some(run)
    }

    /// An attempt's run id, if it is still running.
    pub(super) fn run_of(&self, attempt: &Attempt) -> Option<RunId> {
        if let HeldAttempt::Running(run) = self.held.get(attempt)? { Some(*run) } else { None }
    }

    /// Marks a running attempt as ended with a retryable failure, so that its master requeues the job. The status is
    /// kept until it is acknowledged, like any result. The caller must stop the run.
    pub(super) fn hand_back(&mut self, run: RunId, cause: Cause, why: &str) -> Option<Box<RunReport>> {
        let attempt = self.runs.get(&run)?.clone();
        self.drop_attempt(&attempt)?;
        let status = Box::new(self.status(Some(attempt.clone()), handed_back(cause, why)));
        self.listed_bytes += attempt.job_id.as_str().len() + ATTEMPT_OVERHEAD_BYTES;
        self.held.insert(attempt, HeldAttempt::Done(status.clone()));
        Some(status)
    }

    /// Drops all work except calls, because the worker has changed masters. Returns the runs to stop.
    #[must_use]
    pub(super) fn abandon(&mut self) -> Vec<RunId> {
        let attempts: Vec<Attempt> = self.held.keys().cloned().collect();
        let mut runs: Vec<RunId> = attempts.iter().filter_map(|attempt| self.drop_attempt(attempt)).collect();
        self.retired.extend(attempts);
        self.retired.drain(..self.retired.len().saturating_sub(MAX_RETIRED));
        if let Some(HeldAttempt::Running(run)) = self.task.take() {
            runs.push(run);
        }
        runs
    }

    /// Stashes the unacknowledged results for this master, before its jobs are abandoned.
    pub(super) fn stash_results(&mut self, master: &ServerId) {
        let results = self.results();
        if !results.is_empty() {
            self.stashed.push_front((master.clone(), results));
            self.stashed.truncate(MAX_FORMER_MASTERS);
        }
    }

    /// Restores the stashed results for this master, if any. The worker must hold no other attempts.
    pub(super) fn unstash_results(&mut self, master: &ServerId) {
        let index = self.stashed.iter().position(|(owner, _)| owner == master);
        let Some((_, results)) = index.and_then(|index| self.stashed.remove(index)) else { return };
        for report in results {
            let Some(attempt) = report.status.attempt.clone() else { continue };
            self.retired.retain(|retired| *retired != attempt);
            self.listed_bytes += attempt.job_id.as_str().len() + ATTEMPT_OVERHEAD_BYTES;
            self.held.insert(attempt, HeldAttempt::Done(Box::new(report)));
        }
    }

    /// The attempts whose results are stashed for former masters: as many as fit into an ALIVE message after the held
    /// attempts.
    pub(super) fn stashed_attempts(&self) -> impl Iterator<Item = Attempt> {
        let mut listed_bytes = self.listed_bytes;
        let attempts =
            self.stashed.iter().flat_map(|(_, results)| results).filter_map(|report| report.status.attempt.clone());
        attempts.take_while(move |attempt| {
            listed_bytes += attempt.job_id.as_str().len() + ATTEMPT_OVERHEAD_BYTES;
            listed_bytes <= MAX_JOBS_BYTES
        })
    }

    /// Removes the calls received on a closed link. Returns the runs to stop.
    #[must_use]
    pub(super) fn on_link_closed(&mut self, link: LinkId) -> Vec<RunId> {
        let runs: Vec<RunId> = self.calls.iter().filter(|(_, call)| call.link == link).map(|(run, _)| *run).collect();
        self.calls.retain(|_, call| call.link != link);
        runs
    }

    /// All held attempts, for ALIVE.
    pub(super) fn attempts(&self) -> Vec<Attempt> {
        self.held.keys().cloned().collect()
    }

    /// All results that are not acknowledged.
    pub(super) fn results(&self) -> Vec<RunReport> {
        let done =
            |held: &HeldAttempt| if let HeldAttempt::Done(status) = held { Some((**status).clone()) } else { None };
        self.held.values().filter_map(done).collect()
    }

    pub(super) fn task(&self) -> Option<&HeldAttempt> {
        self.task.as_ref()
    }

    /// Discards the third-party master's task if it has finished.
    pub(super) fn task_reported(&mut self) {
        if let Some(HeldAttempt::Done(_)) = self.task {
            self.task = None;
        }
    }

    /// Builds a retryable failure status for refused or abandoned work. `attempt` is `None` for a third-party task.
    pub(super) fn refusal(&self, attempt: Option<Attempt>, cause: Cause, why: &str) -> Box<RunReport> {
        Box::new(self.status(attempt, Outcome::Failed { detail: why.to_owned(), result: None, retry: true, cause }))
    }

    /// How many attempts, calls and tasks are running.
    pub(super) fn running(&self) -> usize {
        self.runs.len() + self.calls.len() + usize::from(matches!(self.task, Some(HeldAttempt::Running(_))))
    }

    /// Whether nothing is running and every result is acknowledged.
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.calls.is_empty() && self.task.is_none()
    }

    /// Records an attempt's start time, unless it was refused.
    pub(super) fn record_start(&mut self, attempt: Attempt, now: Time) {
        if self.held.contains_key(&attempt) {
            self.started_at.entry(attempt).or_insert(now);
        }
    }

    /// Adds the time for which a run has waited for resources to the age of its job's lost attempt, if it has one.
    pub(super) fn add_wait(&self, run: &mut Run, now: Time) {
        if let Some(accepted) = run.attempt.as_ref().and_then(|attempt| self.started_at.get(attempt))
            && let Some(params) = LostAttempt::after_wait(&run.params, now.since(*accepted))
        {
            run.params = params;
        }
    }

    /// Whether any held attempt is still within its grace period, counted from the loss of the master at `lost_at`. If
    /// so, the worker should keep waiting for that master.
    pub(super) fn should_wait_for_master(&self, lost_at: Time, now: Time) -> bool {
        self.started_at.iter().any(|(attempt, started_at)| {
            let wait = match self.held.get(attempt) {
                Some(HeldAttempt::Running(_)) => self.grace_policy.stop_after(lost_at.since(*started_at)),
                _ => self.grace_policy.rerun_after(lost_at.since(*started_at)),
            };
            now < lost_at + wait
        })
    }

    pub(super) fn holds_attempts(&self) -> bool {
        !self.held.is_empty()
    }

    /// Panics if the internal tables are inconsistent.
    pub(super) fn check_invariants(&self) {
        assert!(self.delivering.iter().all(|run| self.runs.contains_key(run)));
        let with_gpus = self.reservations.admitted().filter(|(_, _, gpus)| !gpus.is_empty()).count();
        assert!(
            self.slot_holders() <= self.peak_slots as usize + with_gpus,
            "more attempts are running than there are slots"
        );
        assert!(self.calls.len() <= MAX_CALLS);
        let running = self.held.values().filter(|held| matches!(held, HeldAttempt::Running(_))).count();
        assert_eq!(running, self.runs.len());
        for (run, attempt) in &self.runs {
            assert_eq!(self.held.get(attempt), Some(&HeldAttempt::Running(*run)));
        }
        let task = if let Some(HeldAttempt::Running(run)) = &self.task { Some(run) } else { None };
        let mut live = self.runs.keys().chain(self.calls.keys()).chain(task);
        assert!(live.all(|run| run.0 < self.next_run * 2 && run.0 % 2 == 0), "runs of a worker are even");
        let listed_bytes: usize =
            self.held.keys().map(|attempt| attempt.job_id.as_str().len() + ATTEMPT_OVERHEAD_BYTES).sum();
        assert_eq!(listed_bytes, self.listed_bytes);
        assert!(self.unacked_output.attempts().all(|attempt| self.held.contains_key(attempt)));
        assert!(self.retired.len() <= MAX_RETIRED);
        assert!(self.held.keys().all(|attempt| !self.retired.contains(attempt)));
        assert!(listed_bytes <= MAX_JOBS_BYTES + MAX_ID_BYTES);
    }

    fn forget(&mut self, attempt: &Attempt) -> Option<HeldAttempt> {
        let held = self.held.remove(attempt)?;
        self.unacked_output.forget(attempt);
        self.started_at.remove(attempt);
        self.listed_bytes -= attempt.job_id.as_str().len() + ATTEMPT_OVERHEAD_BYTES;
        Some(held)
    }

    fn new_run(&mut self) -> RunId {
        let run = RunId(self.next_run * 2);
        self.next_run += 1;
        run
    }

    /// The status for an outcome. A result that is too long becomes a failure without a retry, because a retry would
    /// fail, too.
    fn status(&self, attempt: Option<Attempt>, outcome: Outcome) -> RunReport {
        let cause = outcome.cause();
        let too_long = |json: &Json| json.as_str().len() > MAX_JSON_BYTES;
        let (ok, result, detail, retry) = match outcome {
            Outcome::Ok(result) if too_long(&result) => {
                let bytes = result.as_str().len();
                (
                    false,
                    None,
                    Some(format!(
                        "the result has {bytes} bytes; expected at most {MAX_JSON_BYTES}, so write large \
                            results to a file"
                    )),
                    false,
                )
            }
            Outcome::Ok(result) => (true, Some(result), None, false),
            Outcome::Failed { detail, result, retry, .. } => {
                let detail = if detail.chars().count() > MAX_DETAIL { abridge(&detail, MAX_DETAIL) } else { detail };
                (false, result.filter(|json| !too_long(json)), Some(detail), retry)
            }
        };
        RunReport {
            status: WorkerStatus {
                worker: Some(self.worker_id.clone()),
                attempt,
                ok,
                result,
                detail,
                retry,
                cause: None,
            },
            cause,
        }
    }
}

fn query(run: RunId, user: &Json) -> Run {
    Run {
        run,
        service: ServiceName::new("query").expect("a name of letters"),
        method: ServiceName::run(),
        params: Json::trusted(format!("{{\"USER\":{user}}}")),
        timeout: TASK_TIMEOUT,
        attempt: None,
        output: Watch::No,
        files: None,
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;
    use proptest::prelude::*;

    use super::*;

    const LINK: LinkId = LinkId(3);

    fn attempt(job: u32, attempt: u32) -> Attempt {
        Attempt { job_id: JobId::new(format!("3fa9c1d2-1-{job}")).unwrap(), attempt }
    }

    fn order(attempt: Attempt, call: bool) -> JobOrder {
        let service = ServiceName::new("sleep").unwrap();
        let method = ServiceName::run();
        let params = Json::null();
        let timeout = Duration::from_secs(1);
        JobOrder { attempt, call, service, method, params, timeout, output: Watch::No, files: None }
    }

    fn jobs(slots: u32) -> WorkerJobs {
        WorkerJobs::new(ServerId::new("W").unwrap(), slots)
    }

    fn run_of(taken: AcceptResult) -> RunId {
        let AcceptResult::Start(run) = taken else { panic!("{taken:?}") };
        run.run
    }

    #[test]
    fn an_attempt_that_is_held_is_not_started_again() {
        let mut jobs = jobs(2);
        let run = run_of(jobs.accept(order(attempt(1, 1), false), LINK, None));
        assert_eq!(jobs.accept(order(attempt(1, 1), false), LINK, None), AcceptResult::AlreadyRunning);
        let RunEndAction::Job(report) = jobs.finished(run, Outcome::Ok(Json::null())) else { panic!() };
        assert!(report.status.ok);
        assert_eq!(jobs.accept(order(attempt(1, 1), false), LINK, None), AcceptResult::Reply(report));
        jobs.on_ack(&StatusAck { worker: None, attempt: Some(attempt(1, 1)) });
        assert!(jobs.is_idle());
        jobs.check_invariants();
    }

    #[test]
    fn jobs_beyond_the_slots_are_refused_and_calls_use_no_slot() {
        let mut jobs = jobs(1);
        run_of(jobs.accept(order(attempt(1, 1), false), LINK, None));
        let AcceptResult::Reply(report) = jobs.accept(order(attempt(2, 1), false), LINK, None) else { panic!() };
        assert!(!report.status.ok && report.status.retry && report.status.attempt == Some(attempt(2, 1)), "{report:?}");
        for n in 0..MAX_CALLS as u32 {
            run_of(jobs.accept(order(attempt(n, 1), true), LINK, None));
        }
        assert!(
            matches!(jobs.accept(order(attempt(9999, 1), true), LINK, None), AcceptResult::Reply(report) if report.status.retry)
        );
        assert_eq!(jobs.on_link_closed(LinkId(7)), []);
        assert_eq!(jobs.on_link_closed(LINK).len(), MAX_CALLS);
        assert_eq!(jobs.running(), 1, "the attempt outlives the link");
        jobs.check_invariants();
    }

    #[test]
    fn a_stopped_run_keeps_its_gpu_until_it_has_ended_and_too_much_is_refused() {
        let named = |text| mutirao_wire::Needs::default().with_named([text]).unwrap();
        let mut jobs = jobs(4);
        jobs.reservations.resources.get_or_insert_default().named.add("gpu=2").unwrap();
        jobs.reservations.update_gpus();
        let take = |jobs: &mut WorkerJobs, job| {
            let plain = mutirao_wire::needs::AttemptNeeds::plain(attempt(job, 1));
            let needs = mutirao_wire::needs::AttemptNeeds { needs: named("gpu"), ..plain };
            jobs.reservations.announced = Some(Box::new(needs));
            jobs.accept(order(attempt(job, 1), false), LINK, None)
        };
        let next_gpu = |jobs: &mut WorkerJobs| {
            let run = jobs.next_start()?.run;
            Some(jobs.reservations.grant(run)?.units[0].1.clone())
        };
        for job in 0..2 {
            assert_eq!(take(&mut jobs, job), AcceptResult::Reserved);
            assert_eq!(next_gpu(&mut jobs), Some(vec![job]));
        }
        assert!(matches!(take(&mut jobs, 2), AcceptResult::Reply(report) if report.cause.is_refusal()));
        let stopped = jobs.stop(&attempt(1, 1), LINK).unwrap();
        assert_eq!(take(&mut jobs, 3), AcceptResult::Reserved);
        assert_eq!(next_gpu(&mut jobs), None);
        jobs.finished(stopped, Outcome::Ok(Json::null()));
        assert_eq!(next_gpu(&mut jobs), Some(vec![1]));
        jobs.check_invariants();
    }

    #[test]
    fn a_slot_can_run_one_job_while_another_delivers_outputs() {
        let mut jobs = jobs(1);
        let first = run_of(jobs.accept(order(attempt(1, 1), false), LINK, None));
        assert_eq!([jobs.release_slots(first), jobs.release_slots(first)], [Some(attempt(1, 1)), None]);
        let second = run_of(jobs.accept(order(attempt(2, 1), false), LINK, None));
        assert_eq!(jobs.release_slots(second), None);
        assert!(matches!(jobs.finished(first, Outcome::Ok(Json::null())), RunEndAction::Job(_)));
        assert!(matches!(jobs.accept(order(attempt(3, 1), false), LINK, None), AcceptResult::Reply(_)));
        assert_eq!(jobs.release_slots(second), Some(attempt(2, 1)));
        assert_eq!(jobs.stop(&attempt(2, 1), LINK), Some(second));
        jobs.check_invariants();
    }

    #[test]
    fn an_ack_for_a_running_attempt_is_ignored() {
        let mut jobs = jobs(1);
        run_of(jobs.accept(order(attempt(1, 1), false), LINK, None));
        jobs.on_ack(&StatusAck { worker: None, attempt: Some(attempt(1, 1)) });
        jobs.on_ack(&StatusAck::default());
        assert_eq!(jobs.attempts(), [attempt(1, 1)]);
    }

    #[test]
    fn unacknowledged_results_are_bounded() {
        let mut jobs = jobs(2);
        let mut taken = 0;
        for n in 0..100_000 {
            match jobs.accept(order(attempt(n, 1), false), LINK, None) {
                AcceptResult::Start(run) => jobs.finished(run.run, Outcome::Ok(Json::null())),
                AcceptResult::Reply(report) if report.status.retry => break,
                other => panic!("{other:?}"),
            };
            taken += 1;
        }
        assert!((1000..3000).contains(&taken), "{taken}");
        jobs.check_invariants();
    }

    #[test]
    fn an_oversized_result_fails_without_a_retry() {
        let mut jobs = jobs(1);
        let run = run_of(jobs.accept(order(attempt(1, 1), false), LINK, None));
        let long = Json::string(&"x".repeat(MAX_JSON_BYTES));
        let RunEndAction::Job(report) = jobs.finished(run, Outcome::Ok(long)) else { panic!() };
        assert!(!report.status.ok && !report.status.retry && report.status.result.is_none());
        assert!(report.status.detail.unwrap().contains("61442 bytes"));
    }

    #[derive(Clone, Debug)]
    enum WorkerJobsOp {
        Take(u32, bool),
        Finish(usize),
        Ack(u32),
        Stop(u32),
        LinkClosed,
        Abandon,
    }

    fn op() -> impl Strategy<Value = WorkerJobsOp> {
        prop_oneof![
            4 => (0..6u32, any::<bool>()).prop_map(|(n, call)| WorkerJobsOp::Take(n, call)),
            4 => (0..8usize).prop_map(WorkerJobsOp::Finish),
            2 => (0..6u32).prop_map(WorkerJobsOp::Ack),
            2 => (0..6u32).prop_map(WorkerJobsOp::Stop),
            1 => Just(WorkerJobsOp::LinkClosed),
            1 => Just(WorkerJobsOp::Abandon),
        ]
    }

    proptest! {
        #[test]
        fn every_run_that_is_started_ends_once_and_the_tables_agree(ops in prop::collection::vec(op(), 0..200)) {
            let mut jobs = jobs(3);
            let mut live: Vec<(RunId, bool)> = Vec::new();
            for op in ops {
                let stopped = match op {
                    WorkerJobsOp::Take(n, call) => {
                        if let AcceptResult::Start(run) = jobs.accept(order(attempt(n, 1), call), LINK, None) {
                            live.push((run.run, false));
                        }
                        Vec::new()
                    }
                    WorkerJobsOp::Finish(nth) if nth < live.len() => {
                        let (run, stopped) = live.remove(nth);
                        let ended = jobs.finished(run, Outcome::Ok(Json::null()));
                        prop_assert_eq!(ended == RunEndAction::Nothing, stopped, "only what was stopped is swallowed");
                        prop_assert_eq!(jobs.finished(run, Outcome::Ok(Json::null())), RunEndAction::Nothing);
                        Vec::new()
                    }
                    WorkerJobsOp::Finish(_) => Vec::new(),
                    WorkerJobsOp::Ack(n) => {
                        jobs.on_ack(&StatusAck { worker: None, attempt: Some(attempt(n, 1)) });
                        Vec::new()
                    }
                    WorkerJobsOp::Stop(n) => jobs.stop(&attempt(n, 1), LINK).into_iter().collect(),
                    WorkerJobsOp::LinkClosed => jobs.on_link_closed(LINK),
                    WorkerJobsOp::Abandon => jobs.abandon(),
                };
                for run in stopped {
                    let entry = live.iter_mut().find(|(one, _)| *one == run);
                    prop_assert_eq!(entry.map(|entry| std::mem::replace(&mut entry.1, true)), Some(false));
                }
                prop_assert_eq!(jobs.running(), live.iter().filter(|(_, stopped)| !stopped).count());
                jobs.check_invariants();
            }
        }
    }
}
