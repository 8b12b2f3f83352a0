//! State of a single run: requests to stop, output and deadline.
//!
//! Output is reported with its position, and readers acknowledge it. A run that is [`AHEAD`] bytes in front of its
//! readers pauses, so that no output is lost and memory stays limited. The pause ends when the run shall stop, or when
//! nothing is acknowledged for [`READER_GONE`]. In this case the remaining output is dropped, which readers notice by
//! the positions.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use mutirao_process::tree::Tree;
use mutirao_state_machine::{Outcome, Run};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::spoken;
use mutirao_wire::{Call, Json, MAX_JOB_TIME, MAX_OUTPUT_BYTES, Progress, Stream, Watch};
use serde_json::Value;

use super::cache::{Cache, Ticket};
use super::output::pieces;
use super::pool::Pool;
use super::runs::Runs;
use super::{Answer, Failure, JobFiles, Report, Workspace, within_limits};

/// Maximum number of unacknowledged bytes before a run pauses. This equals the capacity of a link and four times the
/// acknowledgement interval.
const AHEAD: u64 = 256 * 1024;

/// The same limit for threads that must not pause because they also serve other runs. Also the most output that is
/// reported to a master of version 0.1, which sends no acknowledgements.
const FAR_AHEAD: u64 = 4 << 20;

/// Readers that acknowledge nothing for this long are considered gone. This leaves time for a person who reads page by
/// page, and is half of the default time limit of an attempt.
pub const READER_GONE: Duration = Duration::from_secs(300);

/// Statistics of an executor.
#[derive(Debug)]
pub(super) struct Counts {
    /// Start time.
    pub(super) since: Instant,
    /// Number of started runs.
    pub(super) begun: AtomicU64,
    /// Number of runs with a result.
    pub(super) ok: AtomicU64,
    /// Number of runs without a result.
    pub(super) failed: AtomicU64,
    /// Number of calls of other services that have no answer yet.
    pub(super) open_calls: AtomicUsize,
    /// The cache, which has statistics of its own.
    pub(super) cache: Arc<Cache>,
}

impl Counts {
    /// Number of runs that have not ended.
    pub(super) fn running(&self) -> u64 {
        let ended = self.ok.load(Ordering::Relaxed) + self.failed.load(Ordering::Relaxed);
        self.begun.load(Ordering::Relaxed).saturating_sub(ended)
    }
}

/// Why a run shall stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    /// Its time limit was reached.
    TimedOut,
    /// A stop was requested.
    Stopped,
}

/// State of a run in the thread pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ThreadState {
    /// Waiting for a thread, finished, or executed by a program.
    #[default]
    Elsewhere,
    /// Executed by a thread.
    OnThread,
    /// Still executed by a thread that has been given up.
    Abandoned,
}

/// A run that has not ended.
pub(super) struct Running {
    /// What to run.
    pub(super) run: Run,
    pub(super) workspace: Option<Arc<Workspace>>,
    /// What it has got, if its job has needs.
    pub(super) allotment: Option<Arc<mutirao_wire::needs::Allotment>>,
    /// Time at which the run must stop, unless it has a setup.
    deadline: Instant,
    setup_time: Mutex<SetupTime>,
    raised: Mutex<Raised>,
    /// The time limit of its service, if that ends before its own.
    service_limit: Option<Duration>,
    pub(super) counts: Arc<Counts>,
    /// Whether it serves the call of another service.
    pub(super) is_inner: bool,
    /// The threads of Rust services.
    pool: Pool,
    /// The processes of its command, once they are started.
    tree: Mutex<Option<Weak<Tree>>>,
    /// Set if the result is to be cached.
    ticket: OnceLock<Box<Ticket>>,
    pub(super) report: Arc<dyn Report>,
    state: Mutex<State>,
    changed: Condvar,
}

/// How far the limits of a run were raised, and how far they may be.
#[derive(Default)]
struct Raised {
    extra_time: Duration,
    /// What the time limit of its service leaves, if that has one.
    max_extra_time: Option<Duration>,
    /// In bytes, like the next field.
    memory: Option<u64>,
    /// What the worker allows a confined command.
    max_memory: Option<u64>,
    /// Processes that serve only this run. A resident process would pass a raised limit on to later jobs.
    tree: Weak<Tree>,
}

/// How long a run has worked on its setups, or waited for them.
#[derive(Default)]
struct SetupTime {
    of_ended: Duration,
    current_since: Option<Instant>,
}

#[derive(Default)]
struct State {
    stop: Option<Why>,
    /// Time of the forced end.
    kill_at: Option<Instant>,
    place: ThreadState,
    /// Whether `on_stop` is set. Its owner then reports the end of the run.
    kept: bool,
    ended: bool,
    /// Number of reported bytes, and how many of them were acknowledged.
    shown: u64,
    taken: u64,
    /// Whether further output is dropped.
    mute: bool,
    /// Whether readers were told that bytes are replaced.
    replaces: bool,
    /// Whether output must never pause the thread, because it also serves other runs.
    hurries: bool,
    /// Number of threads that wait for readers or for a call.
    waiting: usize,
    /// Whether it has asked for calls that are not withdrawn.
    has_calls: bool,
    /// Called once when the run shall stop.
    on_stop: Option<Box<dyn FnOnce() + Send>>,
}

impl State {
    /// Whether output must pause for the readers.
    fn is_to_wait(&self) -> bool {
        !self.ended && !self.mute && self.stop.is_none() && self.shown - self.taken >= AHEAD
    }
}

impl Running {
    /// Creates a run whose time starts immediately. `most` is the time limit of its service.
    pub(super) fn new(run: Run, workspace: Option<Arc<Workspace>>, most: Option<Duration>, runs: &Runs) -> Running {
        let spent = workspace.as_ref().and_then(|workspace| workspace.time_spent.get().copied());
        let left = run.timeout.saturating_sub(spent.unwrap_or_default());
        let service_limit = most.filter(|most| *most < left);
        let counts = Arc::clone(&runs.counts);
        let report = Arc::clone(&runs.report);
        let deadline = Instant::now() + service_limit.unwrap_or(left);
        Running {
            allotment: runs.take_allotment(run.run),
            run,
            workspace,
            deadline,
            setup_time: Mutex::default(),
            raised: Mutex::new(Raised {
                max_extra_time: most.map(|most| most.saturating_sub(left)),
                ..Raised::default()
            }),
            service_limit,
            counts,
            is_inner: false,
            pool: runs.pool.clone(),
            tree: Mutex::default(),
            ticket: OnceLock::new(),
            report,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Time at which the run must stop. It moves on during a setup.
    pub(super) fn deadline(&self) -> Instant {
        let time = self.setup_time();
        let took = time.of_ended + time.current_since.map_or(Duration::ZERO, |begun| begun.elapsed());
        self.deadline + self.raised().extra_time + took.min(mutirao_wire::setup::time_limit(self.run.timeout))
    }

    fn raised(&self) -> MutexGuard<'_, Raised> {
        self.raised.lock().expect("no holder of this lock panics")
    }

    /// Raises the time limit, and the memory limit of a command that has started, as far as this worker allows.
    pub(super) fn raise(&self, timeout: Duration, memory: Option<u64>) {
        if self.why().is_some() {
            return;
        }
        let mut raised = self.raised();
        let wanted = timeout.min(MAX_JOB_TIME).saturating_sub(self.run.timeout);
        raised.extra_time = raised.extra_time.max(wanted.min(raised.max_extra_time.unwrap_or(wanted)));
        if let Some((bytes, tree)) = memory.zip(raised.tree.upgrade()) {
            let bytes = bytes.min(raised.max_memory.unwrap_or(bytes));
            raised.memory = Some(bytes);
            tree.raise_memory(bytes);
        }
    }

    /// Keeps [`Running::raise`] from granting more than this many bytes.
    pub(super) fn cap_memory(&self, bytes: u64) {
        self.raised().max_memory = Some(bytes);
    }

    /// Lets [`Running::raise`] change the memory limit of these processes.
    pub(super) fn allow_raise(&self, tree: &Arc<Tree>) {
        self.raised().tree = Arc::downgrade(tree);
    }

    /// The current memory limit in bytes, if the job has one.
    pub(super) fn memory_limit(&self) -> Option<u64> {
        self.allotment.as_ref()?.needs.memory().max(self.raised().memory)
    }

    /// Does `work` in the time that the setups of a run have together.
    pub(super) fn in_time_of_setup<T>(&self, work: impl FnOnce() -> T) -> T {
        let begun = *self.setup_time().current_since.insert(Instant::now());
        let result = work();
        let mut time = self.setup_time();
        *time = SetupTime { of_ended: time.of_ended + begun.elapsed(), current_since: None };
        result
    }

    fn setup_time(&self) -> MutexGuard<'_, SetupTime> {
        self.setup_time.lock().expect("no holder of this lock panics")
    }

    /// Call it before the command begins. Fails if the job has gone to another worker during its setup.
    pub(super) fn ask_to_start(&self) -> Result<(), Failure> {
        let permit = self.workspace.as_ref().and_then(|workspace| workspace.permit.get());
        permit.map_or(Ok(()), |permit| (*permit.0)())
    }

    pub(super) fn files(&self) -> Option<&JobFiles> {
        self.workspace.as_ref()?.files()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// Asks the run to stop, and forces it at `kill_at`. Of several requests, the first reason and the earliest
    /// `kill_at` apply.
    pub(super) fn stop(&self, why: Why, kill_at: Instant) {
        let mut state = self.state();
        state.stop.get_or_insert(why);
        state.kill_at = Some(state.kill_at.map_or(kill_at, |at| at.min(kill_at)));
        let on_stop = state.on_stop.take();
        self.withdraw_calls(&mut state);
        drop(state);
        self.changed.notify_all();
        if let Some(on_stop) = on_stop {
            on_stop();
        }
    }

    /// Calls `tell` when the run shall stop, or immediately if it already shall.
    pub(super) fn on_stop(&self, tell: impl FnOnce() + Send + 'static) {
        let mut state = self.state();
        state.kept = true;
        match state.stop {
            Some(_) => {
                drop(state);
                tell();
            }
            None => state.on_stop = Some(Box::new(tell)),
        }
    }

    /// Time of the forced end, if the run shall stop.
    pub(super) fn kill_at(&self) -> Option<Instant> {
        self.state().kill_at
    }

    /// The time until the forced end. Zero if none is planned.
    pub(super) fn time_until_kill(&self) -> Duration {
        self.kill_at().map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Notes the processes that work for the run from now on.
    pub(super) fn follow(&self, tree: &Arc<Tree>) {
        *self.tree.lock().expect("no holder of this lock panics") = Some(Arc::downgrade(tree));
    }

    pub(super) fn tree(&self) -> Option<Weak<Tree>> {
        self.tree.lock().expect("no holder of this lock panics").clone()
    }

    /// Why the run shall stop; `None` if it may continue.
    pub(super) fn why(&self) -> Option<Why> {
        let told = self.state().stop;
        told.or_else(|| (Instant::now() >= self.deadline()).then_some(Why::TimedOut))
    }

    /// Waits for `time`, but returns early when the run shall stop. Returns whether all of `time` has passed.
    pub(super) fn wait(&self, time: Duration) -> bool {
        let begun = Instant::now();
        // The deadline may move during the wait.
        loop {
            let rest = time.saturating_sub(begun.elapsed());
            let left = self.deadline().saturating_duration_since(Instant::now());
            let state = self.changed.wait_timeout_while(self.state(), rest.min(left), |state| state.stop.is_none());
            let is_told = state.expect("no holder of this lock panics").0.stop.is_some();
            if is_told || rest <= left || left.is_zero() {
                return !is_told && rest <= left;
            }
        }
    }

    /// Passes a call to the node, unless the run is over.
    pub(super) fn call(&self, call: Call, answer: Answer) {
        let mut state = self.state();
        if state.ended || state.stop.is_some() {
            let why = state.stop.unwrap_or(Why::Stopped);
            drop(state);
            return answer(Err(self.stopped(why)));
        }
        state.has_calls = true;
        drop(state);
        self.report.call(self.run.run, call, answer);
        // If the run was stopped meanwhile, its withdrawal may have come before this call.
        let state = self.state();
        if state.ended || state.stop.is_some() {
            self.report.withdraw_calls(self.run.run);
        }
    }

    fn withdraw_calls(&self, state: &mut State) {
        if std::mem::take(&mut state.has_calls) {
            self.report.withdraw_calls(self.run.run);
        }
    }

    /// Whether the thread of the run may wait for a call.
    pub(super) fn may_wait(&self) -> bool {
        !self.state().hurries
    }

    /// Waits until `is_done` after a [`Running::wake`], or until the run is over. Meanwhile the pool has one more
    /// thread, because what is waited for may need one.
    pub(super) fn wait_until(&self, is_done: impl Fn() -> bool) {
        self.pool.while_blocked(|| {
            let mut state = self.state();
            state.waiting += 1;
            let waits = |state: &mut State| !is_done() && state.stop.is_none() && !state.ended;
            self.changed.wait_while(state, waits).expect("no holder of this lock panics").waiting -= 1;
        });
    }

    /// Lets [`Running::wait_until`] check its condition.
    pub(super) fn wake(&self) {
        // With the lock, no thread is between its check and its sleep.
        let _state = self.state();
        self.changed.notify_all();
    }

    /// Marks the run as executed by a thread that must not pause, because it also serves other runs.
    pub(super) fn never_waits(&self) {
        self.state().hurries = true;
    }

    /// Acknowledges output up to this byte.
    pub(super) fn taken(&self, through: u64) {
        let mut state = self.state();
        state.taken = state.taken.max(through.min(state.shown));
        drop(state);
        self.changed.notify_all();
    }

    /// Reports the result that a job has if it ends without another one.
    pub(super) fn progress(&self, result: &Value) {
        if let Some(attempt) = self.run.attempt.clone() {
            self.report.progress(Progress { attempt, result: Json::of(result) });
        }
    }

    /// Reports output at the speed of its readers, unless the run [never waits](Running::never_waits).
    pub(super) fn write(&self, stream: Stream, bytes: &[u8]) {
        match self.run.output {
            Watch::No => {}
            Watch::Text => self.show_text(stream, String::from_utf8_lossy(bytes)),
            Watch::Bytes => pieces(bytes, MAX_OUTPUT_BYTES).for_each(|piece| self.show_piece(stream, piece)),
        }
    }

    fn show_piece(&self, stream: Stream, piece: &[u8]) {
        // Report under the lock, so that positions stay in order and nothing follows the end of the run.
        let mut state = self.state();
        let waits = !state.hurries;
        let mut why = "its readers are too far behind";
        while waits && state.is_to_wait() {
            let taken = state.taken;
            state.waiting += 1;
            let waited =
                self.changed.wait_timeout_while(state, READER_GONE, |state| state.is_to_wait() && state.taken == taken);
            let (changed, time) = waited.expect("no holder of this lock panics");
            state = changed;
            state.waiting -= 1;
            if time.timed_out() {
                why = "its readers took nothing for 5 min";
                break;
            }
        }
        if state.ended || state.mute {
            return;
        }
        if state.shown - state.taken >= if waits { AHEAD } else { FAR_AHEAD } {
            state.mute = true;
            // Wake other threads that wait for the readers.
            self.changed.notify_all();
            // The note has no position, because it is not part of the output.
            let note = format!("\n[the rest of its output is not shown: {why}]\n");
            return self.report.printed(self.run.run, Stream::Err, note.into_bytes(), None);
        }
        self.report.printed(self.run.run, stream, piece.to_vec(), Some(state.shown));
        state.shown += piece.len() as u64;
    }

    /// Reports output to a master of version 0.1, which accepts only text and sends no acknowledgements.
    fn show_text(&self, stream: Stream, text: std::borrow::Cow<'_, str>) {
        let mut state = self.state();
        if state.ended || state.shown >= FAR_AHEAD {
            return;
        }
        let print = |stream, text: &str| {
            for piece in pieces(text.as_bytes(), MAX_OUTPUT_BYTES) {
                self.report.printed(self.run.run, stream, piece.to_vec(), None);
            }
        };
        print(stream, &text);
        state.shown += text.len() as u64;
        if matches!(text, std::borrow::Cow::Owned(_)) && !std::mem::replace(&mut state.replaces, true) {
            print(Stream::Err, "\n[bytes that are not UTF-8 are replaced, because the master runs version 0.1]\n");
        }
        if state.shown >= FAR_AHEAD {
            let note = format!("\n[more than {} MiB were printed; the rest is not shown]\n", FAR_AHEAD >> 20);
            print(Stream::Err, &note);
        }
    }

    /// Notes that the cache has no result for this call and waits for one.
    pub(super) fn missed_cache(&self, ticket: Box<Ticket>) {
        self.counts.cache.missed();
        let _ = self.ticket.set(ticket);
    }

    /// Caches the result, if the cache waits for it. That of a stopped run is left out, because it may be incomplete.
    pub(super) fn fill_cache(&self, outcome: &Outcome) {
        if let Some(ticket) = self.ticket.get().filter(|_| self.why().is_none())
            && let Outcome::Ok(result) = within_limits(outcome.clone())
        {
            self.counts.cache.store(ticket, &result);
        }
    }

    /// Stops all further output.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.ended = true;
        self.withdraw_calls(&mut state);
        // Notifying is a system call even if nobody waits.
        if state.waiting > 0 {
            self.changed.notify_all();
        }
    }

    /// Assigns the run to a thread. Returns false if it has ended or shall stop.
    pub(super) fn take(&self) -> bool {
        let mut state = self.state();
        let takes = !state.ended && state.stop.is_none();
        if takes {
            state.place = ThreadState::OnThread;
        }
        takes
    }

    /// Releases the thread. Returns false if the thread had been given up.
    pub(super) fn leave(&self) -> bool {
        let before = std::mem::replace(&mut self.state().place, ThreadState::Elsewhere);
        before == ThreadState::OnThread
    }

    /// Gives up the thread that executes the run. Returns whether there is one.
    pub(super) fn abandon(&self) -> bool {
        let mut state = self.state();
        let is_on_thread = state.place == ThreadState::OnThread;
        if is_on_thread {
            state.place = ThreadState::Abandoned;
        }
        is_on_thread
    }

    /// Whether somebody executes the run, notices the request to stop, and reports the end.
    pub(super) fn is_kept(&self) -> bool {
        let state = self.state();
        state.kept || state.place != ThreadState::Elsewhere
    }

    /// Reports the cause of the failure with which this run is about to end.
    pub(super) fn fails(&self, cause: Cause) {
        self.report.fails(self.run.run, cause);
    }

    /// The failure of a stopped run.
    pub(super) fn stopped(&self, why: Why) -> Failure {
        Failure::broken(match why {
            Why::TimedOut => {
                let limit = spoken(self.service_limit.unwrap_or(self.run.timeout + self.raised().extra_time));
                let is_of_job = self.service_limit.is_none() && self.run.attempt.is_some();
                let option = if is_of_job { " (--job-timeout)" } else { "" };
                format!("no result within {limit}{option}; stopped")
            }
            Why::Stopped => "stopped before it had a result".to_owned(),
        })
    }

    /// Corrects the outcome of a run: if it failed because it was stopped, this becomes the reason. What it has
    /// printed is kept.
    pub(super) fn judged(&self, outcome: Outcome) -> Outcome {
        match (outcome, self.why()) {
            (Outcome::Failed { retry: true, result, .. }, Some(why)) => {
                Outcome::Failed { detail: self.stopped(why).detail, result, retry: true }
            }
            (outcome, _) => outcome,
        }
    }
}
