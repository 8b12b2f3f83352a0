//! The state of a single execution: its stop requests, output and deadline.
//!
//! Output is reported with its position, and readers acknowledge it. An execution that is [`MAX_UNACKED`] bytes ahead
//! of its readers blocks, so that no output is lost and memory stays bounded. It resumes when it is told to stop, or
//! when nothing is acknowledged for [`READER_TIMEOUT`]. The remaining output is then dropped, which readers can tell
//! from the positions.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use mutirao_process::tree::ProcessTree;
use mutirao_state_machine::{Outcome, Run};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::human_duration;
use mutirao_wire::{AttemptProgress, Call, Json, MAX_JOB_TIME, MAX_OUTPUT_BYTES, Stream, Watch};
use serde_json::Value;

use super::cache::{CacheTicket, ResultCache};
use super::output::utf8_chunks;
use super::pool::ServicePool;
use super::run_table::RunTable;
use super::shell::SentJob;
use super::{CallCallback, Failure, JobFiles, Report, Workspace, enforce_result_limit};

/// The maximum number of unacknowledged output bytes before a run pauses. It equals the amount of output that a
/// connection buffers. Readers send an acknowledgement after each quarter of this amount.
const MAX_UNACKED: u64 = 256 * 1024;

/// The limit on unacknowledged bytes for threads that must not block because they also serve other runs.
const MAX_UNACKED_NONBLOCKING: u64 = 4 << 20;

/// Readers that acknowledge nothing for this long are considered gone. This leaves time for a user reading in a pager,
/// and is half the default timeout of an attempt.
pub const READER_TIMEOUT: Duration = Duration::from_secs(300);

/// Statistics of an executor.
#[derive(Debug)]
pub(super) struct ExecutorStats {
    pub(super) started_at: Instant,
    /// Number of started runs.
    pub(super) started: AtomicU64,
    /// The number of successful runs.
    pub(super) ok: AtomicU64,
    /// The number of failed runs.
    pub(super) failed: AtomicU64,
    /// The number of inner calls in flight.
    pub(super) open_calls: AtomicUsize,
    /// The cache, which has statistics of its own.
    pub(super) cache: Arc<ResultCache>,
}

impl ExecutorStats {
    /// Number of runs that have not ended.
    pub(super) fn running(&self) -> u64 {
        let ended = self.ok.load(Ordering::Relaxed) + self.failed.load(Ordering::Relaxed);
        self.started.load(Ordering::Relaxed).saturating_sub(ended)
    }
}

/// The reason for stopping a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunStopReason {
    /// The run has reached its time limit.
    TimedOut,
    /// A stop was requested.
    Stopped,
}

/// State of a run in the thread pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ThreadState {
    /// Waiting for a thread, finished, or executed by a program.
    #[default]
    NotOnThread,
    /// Executed by a thread.
    OnThread,
    /// Still running on a thread that the pool has abandoned.
    Abandoned,
}

/// A run that has not ended.
pub(super) struct ActiveRun {
    pub(super) run: Run,
    pub(super) workspace: Option<Arc<Workspace>>,
    /// The resources granted to the run, if its job has needs.
    pub(super) grant: Option<Arc<mutirao_wire::needs::ResourceGrant>>,
    created: Instant,
    /// The original deadline, before any extension for setup time or a raised limit.
    deadline: Instant,
    setup_time: Mutex<SetupTime>,
    raised: Mutex<RaisedLimits>,
    /// The service's time limit, if it is shorter than the run's own.
    service_limit: Option<Duration>,
    pub(super) counts: Arc<ExecutorStats>,
    /// Whether the run serves a call from another service.
    pub(super) is_inner: bool,
    /// The threads of Rust services.
    pool: ServicePool,
    /// The processes of the run's command, once they have started.
    tree: Mutex<Option<Weak<ProcessTree>>>,
    /// The indices of the GPUs that the run's processes have used without requesting one.
    used_gpus: Mutex<BTreeSet<u32>>,
    /// The process that [`crate::Service::send_ahead`] has given the job, until somebody reads its answer.
    sent: Mutex<Option<Box<SentJob>>>,
    /// The permission to store the run's result in the cache. Set only after a cache miss.
    ticket: OnceLock<Box<CacheTicket>>,
    pub(super) report: Arc<dyn Report>,
    state: Mutex<ActiveRunState>,
    changed: Condvar,
}

/// The increases applied to a run's limits, and the caps on them.
#[derive(Default)]
struct RaisedLimits {
    extra_time: Duration,
    /// By how much the time limit was shortened.
    cut_time: Duration,
    /// The most extra time that the service's time limit allows, if it has one.
    max_extra_time: Option<Duration>,
    /// The raised memory limit in bytes.
    memory: Option<u64>,
    /// The most memory that the worker allows a sandboxed command, in bytes.
    max_memory: Option<u64>,
    /// The processes whose memory limit may be raised. Unset for a long-lived process that also serves later jobs,
    /// because they would inherit the raised limit.
    tree: Weak<ProcessTree>,
}

/// How long a run has worked on its setups, or waited for them.
#[derive(Default)]
struct SetupTime {
    finished: Duration,
    current_since: Option<Instant>,
}

#[derive(Default)]
struct ActiveRunState {
    cause: Cause,
    stop: Option<RunStopReason>,
    /// When the run will be killed, if it has been asked to stop.
    kill_at: Option<Instant>,
    thread: ThreadState,
    /// Whether a stop handler was registered. Whoever registered it is then responsible for reporting the run's
    /// outcome.
    has_stop_handler: bool,
    ended: bool,
    /// Number of reported bytes, and how many of them were acknowledged.
    reported: u64,
    acked: u64,
    /// Whether further output is dropped.
    drops_output: bool,
    /// Whether output must never pause the thread, because it also serves other runs.
    is_nonblocking: bool,
    /// Number of threads that wait for readers or for a call.
    waiting: usize,
    /// Whether the run has made inner calls that are not cancelled yet.
    has_calls: bool,
    /// Called once when the run is told to stop.
    on_stop: Option<Box<dyn FnOnce() + Send>>,
}

impl ActiveRunState {
    /// Whether output must pause for the readers.
    fn must_wait(&self) -> bool {
        !self.ended && !self.drops_output && self.stop.is_none() && self.reported - self.acked >= MAX_UNACKED
    }
}

impl ActiveRun {
    /// Creates a run whose timeout starts now. `max` is its service's time limit.
    pub(super) fn new(
        run: Run,
        workspace: Option<Arc<Workspace>>,
        max: Option<Duration>,
        runs: &RunTable,
    ) -> ActiveRun {
        let timeout = run.timeout;
        let service_limit = max.filter(|max| *max < timeout);
        let created = Instant::now();
        let deadline = created + service_limit.unwrap_or(timeout);
        ActiveRun {
            grant: runs.take_grant(run.run),
            run,
            workspace,
            created,
            deadline,
            setup_time: Mutex::default(),
            raised: Mutex::new(RaisedLimits {
                max_extra_time: max.map(|max| max.saturating_sub(timeout)),
                ..RaisedLimits::default()
            }),
            service_limit,
            counts: Arc::clone(&runs.counts),
            is_inner: false,
            pool: runs.pool.clone(),
            tree: Mutex::default(),
            used_gpus: Mutex::default(),
            sent: Mutex::default(),
            ticket: OnceLock::new(),
            report: Arc::clone(&runs.report),
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// The time at which the run must stop. Time spent in a setup postpones it.
    pub(super) fn deadline(&self) -> Instant {
        let time = self.setup_time();
        let took = time.finished + time.current_since.map_or(Duration::ZERO, |started_at| started_at.elapsed());
        let raised = self.raised();
        self.deadline.checked_sub(raised.cut_time).unwrap_or(self.counts.started_at)
            + raised.extra_time
            + took.min(mutirao_conventions::time_limits::max_setup_time(self.run.timeout))
    }

    fn raised(&self) -> MutexGuard<'_, RaisedLimits> {
        self.raised.lock().expect("no holder of this lock panics")
    }

    /// Changes the time limit, and raises the memory limit of a command that has started, as far as this worker allows.
    pub(super) fn raise_limits(&self, timeout: Duration, memory: Option<u64>) {
        if self.stop_reason().is_some() {
            return;
        }
        let mut raised = self.raised();
        let wanted = timeout.min(MAX_JOB_TIME).saturating_sub(self.run.timeout);
        raised.extra_time = wanted.min(raised.max_extra_time.unwrap_or(wanted));
        raised.cut_time = self.service_limit.unwrap_or(self.run.timeout).saturating_sub(timeout);
        if let Some((bytes, tree)) = memory.zip(raised.tree.upgrade()) {
            let bytes = bytes.min(raised.max_memory.unwrap_or(bytes));
            raised.memory = Some(bytes);
            tree.raise_memory(bytes);
        }
    }

    /// Keeps [`ActiveRun::raise_limits`] from granting more than this many bytes.
    pub(super) fn cap_memory(&self, bytes: u64) {
        self.raised().max_memory = Some(bytes);
    }

    /// Lets [`ActiveRun::raise_limits`] change the memory limit of these processes.
    pub(super) fn allow_raise(&self, tree: &Arc<ProcessTree>) {
        self.raised().tree = Arc::downgrade(tree);
    }

    /// The memory that is currently reserved for the job, in bytes.
    pub(super) fn reserved_memory(&self) -> Option<u64> {
        self.grant.as_ref()?.needs.memory().max(self.raised().memory)
    }

    /// The current memory limit in bytes, if the job has one.
    pub(super) fn memory_limit(&self) -> Option<u64> {
        let command = self.workspace.as_ref().and_then(|workspace| workspace.command.as_ref());
        if command.is_some_and(|(_, spec)| spec.may_exceed_memory) { None } else { self.reserved_memory() }
    }

    /// Runs `work`, and charges its duration to the run's setup time instead of its time limit.
    pub(super) fn charge_to_setup<T>(&self, work: impl FnOnce() -> T) -> T {
        let started_at = *self.setup_time().current_since.insert(Instant::now());
        let result = work();
        let mut time = self.setup_time();
        *time = SetupTime { finished: time.finished + started_at.elapsed(), current_since: None };
        result
    }

    fn setup_time(&self) -> MutexGuard<'_, SetupTime> {
        self.setup_time.lock().expect("no holder of this lock panics")
    }

    /// Checks that the command may still start. Fails if the job has moved to another worker during its setup.
    pub(super) fn check_start(&self) -> Result<(), Failure> {
        let permit = self.workspace.as_ref().and_then(|workspace| workspace.start_check.get());
        permit.map_or(Ok(()), |permit| (*permit.0)()).map_err(|(failure, cause)| {
            self.set_cause(cause);
            failure
        })
    }

    pub(super) fn files(&self) -> Option<&JobFiles> {
        self.workspace.as_ref()?.files()
    }

    fn state(&self) -> MutexGuard<'_, ActiveRunState> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// Asks the run to stop, and kills it at `kill_at`. If called several times, the first reason and the earliest
    /// `kill_at` apply.
    pub(super) fn stop(&self, why: RunStopReason, kill_at: Instant) {
        let mut state = self.state();
        state.stop.get_or_insert(why);
        state.kill_at = Some(state.kill_at.map_or(kill_at, |at| at.min(kill_at)));
        let on_stop = state.on_stop.take();
        self.cancel_calls(&mut state);
        drop(state);
        self.changed.notify_all();
        if let Some(on_stop) = on_stop {
            on_stop();
        }
    }

    /// Calls `handler` when the run is told to stop, or immediately if that has already happened.
    pub(super) fn on_stop(&self, handler: impl FnOnce() + Send + 'static) {
        let mut state = self.state();
        state.has_stop_handler = true;
        match state.stop {
            Some(_) => {
                drop(state);
                handler();
            }
            None => state.on_stop = Some(Box::new(handler)),
        }
    }

    /// The time at which the run is killed, if it has been told to stop.
    pub(super) fn kill_at(&self) -> Option<Instant> {
        self.state().kill_at
    }

    /// The time until the run is killed, or zero if no kill is scheduled.
    pub(super) fn time_until_kill(&self) -> Duration {
        self.kill_at().map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Records the process tree that is now executing the run.
    pub(super) fn set_tree(self: &Arc<ActiveRun>, tree: &Arc<ProcessTree>) {
        *self.tree.lock().expect("no holder of this lock panics") = Some(Arc::downgrade(tree));
        crate::gpus::unrequested::watch(self);
    }

    pub(super) fn used_gpus(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.used_gpus.lock().expect("no holder of this lock panics")
    }

    pub(super) fn tree(&self) -> Option<Weak<ProcessTree>> {
        self.tree.lock().expect("no holder of this lock panics").clone()
    }

    pub(super) fn sent(&self) -> MutexGuard<'_, Option<Box<SentJob>>> {
        self.sent.lock().expect("no holder of this lock panics")
    }

    /// The reason why the run must stop, or `None` if it may continue.
    pub(super) fn stop_reason(&self) -> Option<RunStopReason> {
        let requested = self.state().stop;
        requested.or_else(|| (Instant::now() >= self.deadline()).then_some(RunStopReason::TimedOut))
    }

    /// Waits for `time`, but returns early if the run must stop. Returns whether the full time has passed.
    pub(super) fn wait(&self, time: Duration) -> bool {
        let started_at = Instant::now();
        // The deadline may move during the wait.
        loop {
            let rest = time.saturating_sub(started_at.elapsed());
            let left = self.deadline().saturating_duration_since(Instant::now());
            let state = self.changed.wait_timeout_while(self.state(), rest.min(left), |state| state.stop.is_none());
            let is_stopped = state.expect("no holder of this lock panics").0.stop.is_some();
            if is_stopped || rest <= left || left.is_zero() {
                return !is_stopped && rest <= left;
            }
        }
    }

    /// Passes an inner call to the node, unless the run has ended or is stopping.
    pub(super) fn call(&self, call: Call, answer: CallCallback) {
        let mut state = self.state();
        if state.ended || state.stop.is_some() {
            let why = state.stop.unwrap_or(RunStopReason::Stopped);
            drop(state);
            return answer(Err(self.stop_failure(why)));
        }
        state.has_calls = true;
        drop(state);
        self.report.call(self.run.run, call, answer);
        // If the run was stopped in the meantime, its calls may have been cancelled before this one was made, so cancel
        // again.
        let state = self.state();
        if state.ended || state.stop.is_some() {
            self.report.cancel_calls(self.run.run);
        }
    }

    fn cancel_calls(&self, state: &mut ActiveRunState) {
        if std::mem::take(&mut state.has_calls) {
            self.report.cancel_calls(self.run.run);
        }
    }

    /// Whether the run's thread may block while waiting for a call to another service. It must not if it also serves
    /// other runs.
    pub(super) fn may_wait(&self) -> bool {
        !self.state().is_nonblocking
    }

    /// Blocks until `is_done` returns true, or until the run is stopped or ends. `is_done` is checked again after each
    /// [`ActiveRun::wake`]. Meanwhile the pool may use an extra thread, because the call being waited for may need one.
    pub(super) fn wait_until(&self, is_done: impl Fn() -> bool) {
        self.pool.while_blocked(|| {
            let mut state = self.state();
            state.waiting += 1;
            let waits = |state: &mut ActiveRunState| !is_done() && state.stop.is_none() && !state.ended;
            self.changed.wait_while(state, waits).expect("no holder of this lock panics").waiting -= 1;
        });
    }

    /// Lets [`ActiveRun::wait_until`] check its condition.
    pub(super) fn wake(&self) {
        // Taking the lock ensures that no waiter is between checking its condition and going to sleep.
        let _state = self.state();
        self.changed.notify_all();
    }

    /// Marks the run as executed by a thread that must not pause, because it also serves other runs.
    pub(super) fn set_nonblocking(&self) {
        self.state().is_nonblocking = true;
    }

    /// Acknowledges output up to this byte.
    pub(super) fn acknowledge(&self, through: u64) {
        let mut state = self.state();
        state.acked = state.acked.max(through.min(state.reported));
        drop(state);
        self.changed.notify_all();
    }

    /// Reports a provisional result, which is used if the job ends without a final one.
    pub(super) fn report_progress(&self, result: &Value) {
        if let Some(attempt) = self.run.attempt.clone() {
            self.report.progress(AttemptProgress { attempt, result: Json::of(result) });
        }
    }

    /// Reports output, with backpressure from its readers unless the run is [non-blocking](ActiveRun::set_nonblocking).
    pub(super) fn write(&self, stream: Stream, bytes: &[u8]) {
        if self.run.output.is_wanted() {
            utf8_chunks(bytes, MAX_OUTPUT_BYTES).for_each(|chunk| self.report_chunk(stream, chunk));
        }
    }

    fn report_chunk(&self, stream: Stream, chunk: &[u8]) {
        // Report under the lock, so that positions stay in order and nothing follows the end of the run.
        let mut state = self.state();
        // A master that asks for text sends no acknowledgements.
        let waits = !state.is_nonblocking && self.run.output == Watch::Bytes;
        let mut why = "the clients that follow the output are too far behind";
        while waits && state.must_wait() {
            let acked = state.acked;
            state.waiting += 1;
            let waited = self
                .changed
                .wait_timeout_while(state, READER_TIMEOUT, |state| state.must_wait() && state.acked == acked);
            let (changed, time) = waited.expect("no holder of this lock panics");
            state = changed;
            state.waiting -= 1;
            if time.timed_out() {
                why = "the clients that follow the output read nothing for 5 min";
                break;
            }
        }
        if state.ended || state.drops_output {
            return;
        }
        if state.reported - state.acked >= if waits { MAX_UNACKED } else { MAX_UNACKED_NONBLOCKING } {
            state.drops_output = true;
            // Wake other threads that wait for the readers.
            self.changed.notify_all();
            // Send the notice without a byte offset, because it is not part of the run's output.
            let note = format!("\n[the rest of its output is not shown: {why}]\n");
            return self.report.printed(self.run.run, Stream::Err, note.into_bytes(), None);
        }
        self.report.printed(self.run.run, stream, chunk.to_vec(), Some(state.reported));
        state.reported += chunk.len() as u64;
    }

    /// Records a cache miss, and keeps the ticket for storing the result.
    pub(super) fn on_cache_miss(&self, ticket: Box<CacheTicket>) {
        self.counts.cache.count_miss();
        let _ = self.ticket.set(ticket);
    }

    /// Caches the result after a cache miss. A stopped run's result is not cached, because it may be incomplete.
    pub(super) fn fill_cache(&self, outcome: &Outcome) {
        if let Some(ticket) = self.ticket.get().filter(|_| self.stop_reason().is_none())
            && let Outcome::Ok(result) = enforce_result_limit(outcome.clone())
        {
            self.counts.cache.store(ticket, &result);
        }
    }

    /// Marks the run as finished, which stops further output and cancels its inner calls.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.ended = true;
        self.cancel_calls(&mut state);
        // Notifying is a system call even if nobody waits.
        if state.waiting > 0 {
            self.changed.notify_all();
        }
    }

    /// Assigns the run to the calling thread. Returns false if it has ended or is stopping, unless a process has the
    /// job already.
    pub(super) fn claim_thread(&self) -> bool {
        let is_sent = self.sent().is_some();
        let mut state = self.state();
        let can_claim = is_sent || !state.ended && state.stop.is_none();
        if can_claim {
            state.thread = ThreadState::OnThread;
        }
        can_claim
    }

    /// Detaches the run from its thread. Returns false if the thread had been abandoned.
    pub(super) fn release_thread(&self) -> bool {
        let before = std::mem::replace(&mut self.state().thread, ThreadState::NotOnThread);
        before == ThreadState::OnThread
    }

    /// Abandons the thread that is executing the run. Returns false if there is none.
    pub(super) fn abandon(&self) -> bool {
        let mut state = self.state();
        let is_on_thread = state.thread == ThreadState::OnThread;
        if is_on_thread {
            state.thread = ThreadState::Abandoned;
        }
        is_on_thread
    }

    /// Whether a thread or program is executing the run, and so will notice a stop request and report the outcome.
    pub(super) fn is_executing(&self) -> bool {
        let state = self.state();
        state.has_stop_handler || state.thread != ThreadState::NotOnThread
    }

    /// Records the cause of the failure with which this run is about to end. The last call wins.
    pub(super) fn set_cause(&self, cause: Cause) {
        self.state().cause = cause;
    }

    pub(super) fn cause(&self) -> Cause {
        self.state().cause
    }

    /// The time since the worker began to fetch the run's files, or else to run it.
    pub(super) fn since_arrival(&self) -> Duration {
        self.workspace.as_ref().map_or(self.created, |workspace| workspace.created).elapsed()
    }

    /// The failure of a stopped run.
    pub(super) fn stop_failure(&self, why: RunStopReason) -> Failure {
        Failure::broken(match why {
            RunStopReason::TimedOut => {
                let RaisedLimits { extra_time, cut_time, .. } = *self.raised();
                let limit = self.service_limit.unwrap_or(self.run.timeout + extra_time).saturating_sub(cut_time);
                let limit = human_duration(limit);
                let is_job_limit = (self.service_limit.is_none() || !cut_time.is_zero()) && self.run.attempt.is_some();
                let option = if is_job_limit { " (--job-timeout)" } else { "" };
                format!("no result within {limit}{option}; stopped")
            }
            RunStopReason::Stopped => "stopped before it had a result".to_owned(),
        })
    }

    /// The failure of a run that gives up because it was stopped or is out of time.
    pub(super) fn interruption(&self) -> Failure {
        self.stop_failure(self.stop_reason().unwrap_or(RunStopReason::Stopped))
    }

    /// If the run was stopped, replaces the message of a retryable failure with the stop reason. Captured output is
    /// kept.
    pub(super) fn with_stop_reason(&self, outcome: Outcome) -> Outcome {
        match (outcome, self.stop_reason()) {
            (Outcome::Failed { retry: true, result, .. }, Some(why)) => {
                Outcome::Failed { detail: self.stop_failure(why).detail, result, retry: true, cause: Cause::Other }
            }
            (outcome, _) => outcome,
        }
    }
}
