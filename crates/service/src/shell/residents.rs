//! A pool of *resident* processes, such as Python interpreters, which stay alive between jobs to save their startup
//! time. Each serves one job at a time.
//!
//! A process reads one line of JSON per job, and writes *frames*: a type letter, a 64-bit little-endian length, and the
//! payload. `docs/protocol/setup.md` lists them. A process that exits, is stopped or writes anything else fails only
//! its own job.
//!
//! A job with a checkpoint has a process to itself, so that its [`Checkpoint`] sees a start and an exit as it does for
//! any command. So has a job with a GPU, because a process frees GPU memory only by exiting.

#[cfg(target_os = "linux")]
mod ahead;
mod idle;
mod inputs;
mod observed;

use std::io::{self, BufReader, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_os::locked;
use mutirao_process::cgroup::oom_kills;
use mutirao_process::tree::{self, ProcessTree, TreeExit, spawn_small_thread};
use mutirao_process::view::ViewError;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::{CommandSpec, ResidentRequest};
use mutirao_wire::files::OUTPUT_FILE;
use mutirao_wire::observation::Observation;
use mutirao_wire::setup::{ANSWER, ORIGIN_BYTES, RAISED};
use mutirao_wire::{Attempt, Stream, abridge};
use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;

use self::idle::{IDLE_TIMEOUT, IdlePolicy};
use self::inputs::MovedInputs;
use super::denial::{self, DenialScanner};
use super::outputs::MAX_KEPT_BYTES;
use super::overuse::{oom_failure, oom_reason};
use super::{
    OutputCollector, PreparedCommand, ProjectLayout, exceeded_limit, exit_failure, is_terminated, start_failure,
    tree_options,
};
use crate::checkpoint::Checkpoint;
use crate::output::OutputTail;
use crate::setup::SetupLease;
use crate::{Context, Failure};

/// The largest answer that is included in the result; a longer one is written to the file `output`. In Base64, this
/// size leaves space for the tails of both streams.
const MAX_INLINE_BYTES: u64 = 18 << 10;

/// The type letters of all valid frames.
const FRAME_TYPES: &str = "AOERFLNU";

/// How often idle processes are checked. A guest is suspended after being idle for this long.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a process may take to exit once its stdin is closed.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an unsandboxed process may take to exit when it is retired. Its exit handlers may still write the user's
/// files.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle processes of a worker.
#[derive(Clone, Default)]
pub(super) struct ResidentPool(Arc<Mutex<ResidentPoolState>>);

#[derive(Default)]
struct ResidentPoolState {
    /// The idle processes, with the most recently used last.
    idle: Vec<ResidentProcess>,
    /// Each job that is being served holds a clone.
    busy: Arc<()>,
    /// The peak number of busy processes, which approximates the number of slots.
    peak_busy: usize,
    is_watched: bool,
    /// The number of consecutive jobs with a sandbox violation.
    violation_streak: u64,
}

/// A job for a resident process.
pub(super) struct ResidentJob<'a> {
    pub(super) resident: &'a ResidentRequest,
    pub(super) spec: &'a CommandSpec,
    pub(super) layout: Option<&'a ProjectLayout<'a>>,
    pub(super) is_sandboxed: bool,
    pub(super) context: &'a Context,
}

struct ResidentProcess {
    /// Encodes everything that two jobs must have in common to share this process.
    key: String,
    setup_dir: PathBuf,
    /// Whether the process may hold memory or devices that were granted to its jobs.
    has_grant: bool,
    is_suspended: bool,
    /// Whether the sandbox has denied this guest something, which taints its later jobs too.
    has_violation: bool,
    /// The verdict of the guard, if a report that the process has asked for had one.
    interruption: Option<Failure>,
    idle_since: Instant,
    idle_policy: IdlePolicy,
    requests: Option<PipeWriter>,
    frames: BufReader<PipeReader>,
    /// The end of the process's real standard error, which may explain a crash.
    errors: Arc<Mutex<OutputTail>>,
    threads: Option<(JoinHandle<io::Result<TreeExit>>, JoinHandle<()>)>,
    /// The time from SIGTERM to SIGKILL.
    grace: Duration,
    /// The checkpoint of the only job of this process.
    checkpoint: Option<Arc<Checkpoint>>,
    /// The process tree. This field is declared before the directory fields, so that on drop the process is killed
    /// before its directories are deleted.
    tree: Arc<ProcessTree>,
    prepared: PreparedCommand,
    /// The project of the first job, which the process needs from its start.
    first_inputs: Option<MovedInputs>,
    /// The working directory of an unsandboxed process, or the directory in which a sandboxed one can read its job's
    /// inputs.
    scratch: TempDir,
}

/// Tracks one job's request to a resident process, and that process's reply.
struct ResidentExchange {
    /// The process, until the job has been answered or stopped.
    serving: Arc<Mutex<Option<Weak<ProcessTree>>>>,
    /// The number of OOM kills before the job.
    kills: Option<u64>,
    started_at: Instant,
    /// How many bytes of the request line have been written.
    written: usize,
}

/// A job that was given to an idle process before any thread had it.
pub(crate) struct SentJob {
    process: ResidentProcess,
    exchange: ResidentExchange,
    #[cfg(target_os = "linux")]
    pool: ResidentPool,
    /// Whether the pipe has taken the whole request.
    #[cfg(target_os = "linux")]
    is_written: bool,
    busy: Arc<()>,
}

/// The state in which a job has left its process.
#[allow(clippy::large_enum_variant, reason = "it is only returned, and nearly always `Ready`")]
enum ProcessOutcome {
    Ready(ResidentProcess),
    OutOfMemory,
    Ended,
}

/// A resident process's reply to a job.
struct ResidentReply {
    /// The answer, or `None` if it is in the file `output`.
    answer: Option<Vec<u8>>,
    failure: Option<(Cause, String)>,
    /// Whether the process has asked not to be reused.
    is_last: bool,
    /// What the job has used, if it has a project, whose merge needs that.
    observation: Option<Observation>,
}

/// Encodes everything that two jobs must have in common to share a process. `setup` is the number of the setup's lease.
fn process_key(
    setup: u64,
    resident: &ResidentRequest,
    spec: &CommandSpec,
    has_view: bool,
    context: &Context,
) -> String {
    let setups = (setup, super::conda::installed(context).map(|installed| installed.number));
    let variables =
        (&spec.env, &spec.locale, &spec.default_locale, &spec.inherited, spec.variables_key(), spec.umask());
    let files = (resident.has_outputs, checkpoint_of(context).is_some(), &spec.project, has_view);
    let observer = (spec.observes(), spec.plain, spec.lost_attempt.is_some());
    format!("{:?}", (setups, &resident.key, files, observer, variables, &context.0.grant))
}

fn checkpoint_of(context: &Context) -> Option<&Arc<Checkpoint>> {
    context.0.workspace.as_ref()?.checkpoint.as_ref()
}

/// The line that gives a job to a process.
fn request_line(
    resident: &ResidentRequest,
    attempt: &Attempt,
    inputs: Option<&Path>,
    dir: Option<&Path>,
) -> io::Result<Vec<u8>> {
    #[derive(Serialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    struct RequestLine<'a> {
        attempt: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        dir: Option<&'a str>,
        files: Option<&'a str>,
        job_id: &'a str,
        request: &'a str,
    }
    let files = inputs.map(Path::to_string_lossy);
    let dir = dir.map(Path::to_string_lossy);
    let fields = RequestLine {
        attempt: attempt.attempt,
        dir: dir.as_deref(),
        files: files.as_deref(),
        job_id: attempt.job_id.as_str(),
        request: &resident.request,
    };
    let mut line = Vec::with_capacity(resident.request.len() + 256);
    serde_json::to_writer(&mut line, &fields)?;
    line.push(b'\n');
    Ok(line)
}

impl ResidentPoolState {
    /// The index of the most recently used idle process with this key that sees the GPUs which a new one would.
    fn find(&self, key: &str) -> Option<usize> {
        let held = crate::gpus::unrequested::held_cards();
        let sees_same = |it: &ResidentProcess| it.prepared.hidden_cards.as_ref().is_none_or(|hidden| *hidden == held);
        self.idle.iter().rposition(|it| it.key == key && sees_same(it) && !it.tree.has_ended())
    }

    /// Counts a job as being served until the result is dropped.
    fn count_busy(&mut self) -> Arc<()> {
        self.peak_busy = self.peak_busy.max(Arc::strong_count(&self.busy));
        Arc::clone(&self.busy)
    }

    fn has_room(&self) -> bool {
        self.idle.len() < 2 * self.peak_busy + 2
    }

    /// Adds an idle process, and returns a process that the caller should end, if any. If the pool is full, it returns
    /// the previously idle process that is closest to its idle timeout.
    fn add_idle(&mut self, process: ResidentProcess) -> Option<ResidentProcess> {
        // A violation taints all later jobs of a process, so replace the process. That is futile if every job causes a
        // violation, so do it only after 1, 2, 4, ... such jobs in a row.
        self.violation_streak = if process.has_violation { self.violation_streak + 1 } else { 0 };
        if self.violation_streak.is_power_of_two() {
            return Some(process);
        }
        let others = self.idle.len();
        let has_room = self.has_room();
        self.idle.push(process);
        if has_room {
            return None;
        }
        let first = (0..others).min_by_key(|&at| self.idle[at].time_left())?;
        Some(self.idle.remove(first))
    }
}

impl ResidentPool {
    /// Runs a job in an idle process with a matching key, or in a new process. A [`SentJob`] continues in its process.
    /// `start` gets the path at which a new process will see its jobs' project.
    pub(super) fn serve(
        &self,
        job: &ResidentJob<'_>,
        lease: &SetupLease,
        start: impl FnOnce(Option<&Path>) -> Result<PreparedCommand, Failure>,
    ) -> Result<Value, Failure> {
        let ResidentJob { resident, spec, layout, context, .. } = *job;
        let key = process_key(lease.number, resident, spec, layout.is_some_and(|it| it.has_own_path), context);
        let sent = context.0.sent().take();
        let kills = sent.as_ref().map_or_else(oom_kills, |sent| sent.exchange.kills);
        let (reused, busy) = match sent {
            Some(sent) => (Some((sent.process, sent.exchange)), sent.busy),
            None => {
                let mut pool = locked(&self.0);
                let idle = pool.find(&key).map(|at| pool.idle.remove(at));
                let busy = pool.count_busy();
                drop(pool);
                (idle.map(|process| process.begin(kills, context)), busy)
            }
        };
        let finish = |(process, exchange)| ResidentProcess::serve(process, exchange, job);
        let serve_in_new_process = || match ResidentProcess::start(key, start, lease, job) {
            Ok(mut process) => {
                process.idle_policy = IdlePolicy::of(resident, process.prepared.sandbox_dirs.is_some());
                finish(process.begin(kills, context))
            }
            Err(failure) => (Err(failure), ProcessOutcome::Ended),
        };
        let (outcome, process_outcome) = match reused.map(finish) {
            // Retry in a new process, because earlier jobs may have leaked memory in the old one.
            Some((_, ProcessOutcome::OutOfMemory)) if resident.may_repeat && !context.is_stopped() => {
                serve_in_new_process()
            }
            Some(served) => served,
            None => serve_in_new_process(),
        };
        if !matches!(process_outcome, ProcessOutcome::Ready(_)) && oom_kills() != kills {
            // Idle processes may hold the memory that the next attempt needs.
            self.evict_where(|_| true);
        }
        drop(busy);
        let mut pool = locked(&self.0);
        let _displaced =
            if let ProcessOutcome::Ready(process) = process_outcome { pool.add_idle(process) } else { None };
        self.watch(&mut pool);
        drop(pool);
        outcome
    }

    /// Starts the thread that ends idle processes, unless it is running.
    fn watch(&self, pool: &mut ResidentPoolState) {
        if !pool.is_watched {
            let watched = Arc::downgrade(&self.0);
            pool.is_watched =
                thread::Builder::new().name("residents".into()).spawn(move || reap_idle(&watched)).is_ok();
        }
    }

    /// Stops the idle processes that use a setup directory, before it is prepared again.
    pub(super) fn evict_users_of(&self, setup_dir: &Path) {
        self.evict_where(|process| process.setup_dir == setup_dir);
    }

    /// Ends the idle processes that may still hold memory or devices granted to a new command.
    pub(super) fn free_resources_for(&self, context: &Context) {
        if has_grant(context) {
            self.evict_where(|process| process.has_grant);
        }
    }

    /// Ends all idle processes, on another thread if one can be started.
    pub(super) fn evict_all(&self) {
        let idle = std::mem::take(&mut locked(&self.0).idle);
        if !idle.is_empty() {
            let _: io::Result<_> = thread::Builder::new().spawn(move || drop(idle));
        }
    }

    fn evict_where(&self, should_end: impl Fn(&ResidentProcess) -> bool) {
        // Drop the processes after releasing the lock, because that is slow.
        let _ended = Vec::from_iter(locked(&self.0).idle.extract_if(.., |process| should_end(process)));
    }
}

fn create_scratch(context: &Context) -> io::Result<TempDir> {
    let parent = context.0.workspace.as_ref().and_then(|it| it.root.parent()).ok_or(ErrorKind::NotFound)?;
    mutirao_os::create_scratch_dir(parent)?;
    tempfile::Builder::new().prefix("resident-").tempdir_in(crate::real_dir(parent)?)
}

fn has_grant(context: &Context) -> bool {
    context.0.grant.as_ref().is_some_and(|it| it.needs.memory().is_some() || !it.units.is_empty())
}

fn has_gpu(context: &Context) -> bool {
    context.0.grant.as_deref().and_then(crate::resources::gpus).is_some()
}

/// Periodically stops processes whose idle timeout has expired. Returns when no idle process is left.
fn reap_idle(pool: &Weak<Mutex<ResidentPoolState>>) {
    loop {
        thread::sleep(POLL_INTERVAL);
        let Some(residents) = pool.upgrade().map(ResidentPool) else { return };
        residents.evict_where(|process| process.time_left().is_zero() || process.tree.has_ended());
        let mut pool = locked(&residents.0);
        for process in pool.idle.iter_mut().filter(|it| !it.is_suspended && it.idle_since.elapsed() >= POLL_INTERVAL) {
            // A guest's threads must not keep computing while the machine owner sees no job.
            if process.prepared.sandbox().is_some_and(|sandbox| sandbox.is_guest) {
                process.tree.suspend(true);
                process.is_suspended = true;
            }
        }
        if pool.idle.is_empty() {
            pool.is_watched = false;
            return;
        }
    }
}

impl ResidentProcess {
    /// The time left until the process's idle timeout.
    fn time_left(&self) -> Duration {
        self.idle_policy.left_after(self.idle_since.elapsed())
    }

    fn start(
        key: String,
        prepare: impl FnOnce(Option<&Path>) -> Result<PreparedCommand, Failure>,
        lease: &SetupLease,
        job: &ResidentJob<'_>,
    ) -> Result<ResidentProcess, Failure> {
        let failure = |program: &str, error| start_failure(program, &error, job.is_sandboxed, job.context);
        let named = job.spec.texts().next().unwrap_or_default();
        let scratch = create_scratch(job.context).map_err(|error| failure(named, error))?;
        let root = job.layout.and_then(|_| job.visible_dir(scratch.path()));
        let mut prepared = prepare(root.as_deref())?;
        job.observe(&mut prepared, scratch.path());
        job.guard(&mut prepared)?;
        let program = prepared.command.get_program().to_string_lossy().into_owned();
        ResidentProcess::spawn(key, prepared, scratch, lease, job).map_err(|error| failure(&program, error))
    }

    fn spawn(
        key: String,
        mut prepared: PreparedCommand,
        scratch: TempDir,
        lease: &SetupLease,
        job: &ResidentJob<'_>,
    ) -> io::Result<ResidentProcess> {
        let context = job.context;
        let first_inputs = if job.layout.is_some() { job.move_inputs(scratch.path())? } else { None };
        prepared.sandbox_dirs.iter_mut().for_each(|sandbox_dirs| sandbox_dirs.spec.allow_read(scratch.path()));
        let work_dir = prepared.sandbox().map_or(scratch.path(), |sandbox| &sandbox.home).to_owned();
        prepared.command.env("RESIDENT_DIR", work_dir).env_remove("JOB_ID").env_remove("ATTEMPT");
        prepared.command.env("RESIDENT_FRAMES", FRAME_TYPES);
        prepared.command.envs(job.layout.map(|_| ("RESIDENT_KIT", inputs::kit_in(scratch.path()))));
        let is_guest = context.0.workspace.as_ref().is_some_and(|workspace| workspace.is_guest);
        prepared.command.env("RESIDENT_GUEST", if is_guest { "1" } else { "0" });
        let checkpoint = checkpoint_of(context).cloned();
        if let Some(checkpoint) = &checkpoint {
            checkpoint.record_directory(&[inputs::KIT]);
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            let deadline = now + context.deadline().saturating_duration_since(Instant::now());
            prepared.command.env("RESIDENT_DEADLINE_MS", deadline.as_millis().to_string());
        }
        prepared.violations.extend(lease.violations());
        let (their_requests, requests) = tree::pipe()?;
        let (frames, their_frames) = tree::pipe()?;
        let (mut error_pipe, their_errors) = tree::pipe()?;
        let streams = [Some(their_requests.into()), Some(their_frames.into()), Some(their_errors.into())];
        let options = tree_options(prepared.sandbox(), context);
        let (tree, waiter) = prepared.spawn(streams, options)?;
        let errors = Arc::new(Mutex::new(OutputTail::new(MAX_KEPT_BYTES)));
        let tail = Arc::clone(&errors);
        let collect = move || {
            let mut piece = [0; 4096];
            while let Ok(count @ 1..) = error_pipe.read(&mut piece) {
                locked(&tail).push(&piece[..count]);
            }
        };
        let waiting = spawn_small_thread("resident", move || waiter.wait())?;
        let collecting = spawn_small_thread("resident", collect)?;
        let tree = Arc::new(tree);
        if let Some(checkpoint) = &checkpoint {
            checkpoint.on_started(&tree, prepared.sandbox());
            context.0.allow_raise(&tree);
        }
        Ok(ResidentProcess {
            key,
            setup_dir: lease.dir(),
            has_grant: has_grant(context),
            is_suspended: false,
            has_violation: false,
            interruption: None,
            idle_since: Instant::now(),
            idle_policy: IdlePolicy::For(IDLE_TIMEOUT),
            requests: Some(requests),
            frames: BufReader::with_capacity(64 << 10, frames),
            errors,
            threads: Some((waiting, collecting)),
            grace: options.grace,
            checkpoint,
            tree,
            prepared,
            first_inputs,
            scratch,
        })
    }

    /// Assigns this process to a job, so that stopping the job stops it. `kills` is the number of OOM kills so far.
    fn begin(mut self, kills: Option<u64>, context: &Context) -> (ResidentProcess, ResidentExchange) {
        if std::mem::take(&mut self.is_suspended) {
            self.tree.suspend(false);
        }
        // A stop request that arrives after the answer must not affect the process's next job.
        let serving = Arc::new(Mutex::new(Some(Arc::downgrade(&self.tree))));
        let to_stop = Arc::clone(&serving);
        let running = Arc::downgrade(&context.0);
        context.0.set_tree(&self.tree);
        let to_protect = self.checkpoint.clone();
        let grace = self.grace;
        context.0.on_stop(move || {
            if let Some(tree) = locked(&to_stop).take().and_then(|tree| tree.upgrade()) {
                let limit = running.upgrade().map_or(Duration::ZERO, |running| running.time_until_kill());
                match to_protect {
                    Some(checkpoint) => checkpoint.begin_stop(tree, grace, limit),
                    None => tree.stop(limit),
                }
            }
        });
        (self, ResidentExchange { serving, kills, started_at: Instant::now(), written: 0 })
    }

    /// Runs the job to its end. Returns its outcome, and the process if it can serve another job.
    fn serve(
        mut self,
        ResidentExchange { serving, kills, started_at, written }: ResidentExchange,
        job: &ResidentJob<'_>,
    ) -> (Result<Value, Failure>, ProcessOutcome) {
        let ResidentJob { resident, spec, layout, is_sandboxed, context } = *job;
        let mut outputs = OutputCollector::since(started_at, context);
        outputs.warn(&std::mem::take(&mut self.prepared.warnings));
        outputs.differences.hidden_gpus.clone_from(&self.prepared.differences.hidden_gpus);
        if let Some(sandbox) = self.prepared.sandbox()
            && let Some(dir) = &spec.caller_dir
        {
            sandbox.ignore_denial_of(dir.as_ref());
        }
        outputs.denial_scanner = DenialScanner::for_stderr(self.prepared.sandbox());
        outputs.watch_denials(self.prepared.sandbox(), &self.prepared.violations);
        let has_checkpoint = self.checkpoint.is_some();
        let reply = self.with_inputs(job, |process, inputs| {
            let dir = layout.zip(inputs).map(|(layout, root)| layout.start_in(root));
            let line =
                request_line(resident, context.attempt().ok_or(ErrorKind::InvalidInput)?, inputs, dir.as_deref())?;
            process.requests.as_mut().ok_or(ErrorKind::BrokenPipe)?.write_all(&line[written..])?;
            process.read_reply(job, &mut outputs)
        });
        let was_stopped = locked(&serving).take().is_none();
        match reply {
            // A handler of SIGTERM may have cut the work short, so this answer is no result.
            Ok(_) if was_stopped => self.fail_unanswered(&ErrorKind::UnexpectedEof.into(), outputs),
            Ok(mut reply) => {
                self.idle_since = Instant::now();
                if layout.is_none() {
                    reply.observation = None;
                }
                let denied = self.prepared.sandbox().and_then(|sandbox| sandbox.denied_path());
                let sandbox = self.prepared.sandbox();
                let violations =
                    [self.prepared.violations.clone(), sandbox.map(|sandbox| sandbox.violations()).unwrap_or_default()]
                        .concat();
                self.has_violation =
                    !violations.is_empty() && sandbox.is_some_and(|sandbox| sandbox.reruns_on_violation());
                if (self.has_violation || has_gpu(context))
                    && let Some((cause @ Cause::Raised, _)) = &mut reply.failure
                {
                    // The sandbox or the GPU may have caused the exception, so do not report it as `Raised`, which
                    // would rule out a rerun.
                    *cause = Cause::Other;
                }
                match outputs.apply_violations(sandbox, denied.as_deref(), &violations) {
                    // End the process: whatever it loaded without the denied file would affect its next jobs too.
                    Some(why) => (self.reject(reply, why, denied, outputs), ProcessOutcome::Ended),
                    None if has_checkpoint || self.is_guarded() || is_sandboxed && resident.has_outputs => {
                        (self.stop_and_finish(reply, outputs), ProcessOutcome::Ended)
                    }
                    // There was an OOM kill during the job. End the process, because only its exit report shows whether
                    // the victim was one of its children.
                    None if oom_kills() != kills => (self.stop_and_finish(reply, outputs), ProcessOutcome::Ended),
                    None if reply.is_last || !job.leaves_process_usable() || has_gpu(context) => {
                        (result_of_reply(reply, outputs), ProcessOutcome::Ended)
                    }
                    None => (result_of_reply(reply, outputs), ProcessOutcome::Ready(self)),
                }
            }
            Err(error) => match ViewError::of(&error) {
                Some(why) => (Err(super::project::view_failure(why, context)), ProcessOutcome::Ended),
                None => self.fail_unanswered(&error, outputs),
            },
        }
    }

    /// Ends the process, and only then turns its reply into the job's result. A sandboxed process must not be able to
    /// change the outputs while the worker reads them.
    fn stop_and_finish(mut self, reply: ResidentReply, mut outputs: OutputCollector<'_>) -> Result<Value, Failure> {
        self.requests = None;
        self.tree.wait(if self.checkpoint.is_some() || self.is_guarded() { RETIRE_TIMEOUT } else { EXIT_TIMEOUT });
        let end =
            self.stop(&outputs).map_err(|error| Failure::broken(format!("cannot stop the job's process: {error}")))?;
        if self.prepared.sandbox().is_some() {
            outputs.context.0.workspace.iter().for_each(|workspace| self.prepared.collect_outside(workspace));
        }
        if let Some(failure) = self.guard_failure(&end, outputs.context) {
            return Err(failure);
        }
        if let Some(why) = exceeded_limit(&end, self.prepared.sandbox(), outputs.context) {
            return Err(Failure::refused(why));
        }
        if let Some(status) = end.status.filter(|status| is_terminated(*status)) {
            // Something else, such as a batch system, has sent SIGTERM, whose handler may have cut the work short.
            return Err(exit_failure(status, outputs.context));
        }
        let Some(why) = oom_reason(&end, self.prepared.sandbox()) else { return result_of_reply(reply, outputs) };
        outputs.finish(&[]);
        let result = outputs.result(None, &end);
        outputs.spill_truncated(&result);
        Err(oom_failure(why, outputs.context).with(result))
    }

    /// The failure of a job that the guard has stopped, or has lost sight of.
    fn guard_failure(&mut self, end: &TreeExit, context: &Context) -> Option<Failure> {
        self.interruption.take().or_else(|| self.prepared.guard_failure(end.observed.as_ref()?, context))
    }

    /// Kills the process and waits for it to exit.
    fn stop(&mut self, outputs: &OutputCollector<'_>) -> io::Result<TreeExit> {
        self.tree.stop(Duration::ZERO);
        let end = self.threads.take().and_then(|(waiting, collecting)| collecting.join().and(waiting.join()).ok());
        let end = end.transpose()?.unwrap_or_default();
        if let Some(checkpoint) = &self.checkpoint {
            let denial = denial::explain(end.denied.as_deref(), &end.violations, outputs.is_strict());
            checkpoint.on_ended(&end, denial.is_some());
        }
        Ok(end)
    }

    /// Ends the process after a sandbox denial, and returns the job's failure. If the job raised an exception, that is
    /// reported, but for a guest its cause becomes `Other`, so that the job can be rerun.
    fn reject(
        mut self,
        mut reply: ResidentReply,
        why: String,
        denied: Option<String>,
        mut outputs: OutputCollector<'_>,
    ) -> Result<Value, Failure> {
        // The job fails regardless of how the process exits.
        let _: io::Result<TreeExit> = self.stop(&outputs);
        let Some((cause, _)) = &mut reply.failure else {
            outputs.finish(&[]);
            let denied = Value::from(denied.map(|path| abridge(&path, 200)));
            outputs.reserved = denied.to_string().len();
            let mut result = outputs.result(None, &TreeExit::default());
            outputs.spill_truncated(&result);
            result["DENIED"] = denied;
            return Err(Failure::refused(why).with(result));
        };
        if self.prepared.sandbox().is_some_and(|sandbox| sandbox.is_guest) {
            *cause = Cause::Other;
        }
        result_of_reply(reply, outputs)
    }

    /// Reads frames up to the answer.
    fn read_reply(&mut self, job: &ResidentJob<'_>, outputs: &mut OutputCollector<'_>) -> io::Result<ResidentReply> {
        let context = outputs.context;
        let mut failure = None;
        let mut is_last = false;
        let mut observation = None;
        loop {
            #[cfg(target_os = "linux")]
            if self.frames.buffer().is_empty() {
                outputs.watch_until_readable(self.frames.get_ref());
            }
            let mut head = [0; 9];
            self.frames.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let length = u64::from_le_bytes(length);
            if kind == b'A' && length > MAX_INLINE_BYTES {
                self.save_answer(length, context)?;
                return Ok(ResidentReply { answer: None, failure, is_last, observation });
            }
            if length > MAX_INLINE_BYTES || !FRAME_TYPES.as_bytes().contains(&kind) {
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    "the job's process sent the worker an invalid response",
                ));
            }
            let mut bytes = vec![0; length as usize];
            self.frames.read_exact(&mut bytes)?;
            let text = || abridge(&String::from_utf8_lossy(&bytes), 300);
            match kind {
                b'O' => _ = outputs.on_output(Some((Stream::Out, &bytes))),
                b'E' => _ = outputs.on_output(Some((Stream::Err, &bytes))),
                b'U' => observation = self.send_uses(job)?,
                b'L' => is_last = true,
                b'R' => failure = Some((Cause::Raised, format!("{RAISED}{}", text()))),
                b'N' => failure = Some((Cause::NoDataset, format!("the worker does not see {}", text()))),
                b'F' => failure = Some((Cause::Other, format!("failed with {}", text()))),
                _ => {
                    return Ok(ResidentReply { answer: Some(bytes), failure, is_last, observation });
                }
            }
        }
    }

    fn save_answer(&mut self, length: u64, context: &Context) -> io::Result<()> {
        let workspace = context.0.workspace.as_ref().ok_or(ErrorKind::InvalidInput)?;
        if length > workspace.max_bytes {
            let detail =
                format!("the result has more than {} bytes, the master's --max-file-bytes", workspace.max_bytes);
            return Err(io::Error::other(detail));
        }
        if self.prepared.sandbox().is_some_and(|sandbox| length > sandbox.disk) {
            return Err(io::Error::other("the result is larger than the worker's --guest-limit allows"));
        }
        let copied = io::copy(&mut (&mut self.frames).take(length), &mut workspace.create_spill_file(OUTPUT_FILE)?)?;
        if copied == length { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// Ends a process that has not answered, and returns the failure of its job.
    fn fail_unanswered(
        mut self,
        error: &io::Error,
        mut outputs: OutputCollector<'_>,
    ) -> (Result<Value, Failure>, ProcessOutcome) {
        let context = outputs.context;
        let has_ended = matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe);
        if has_ended {
            // Child processes may still be handling SIGTERM.
            self.requests = None;
            self.tree.wait(self.grace.max(context.0.time_until_kill()).max(EXIT_TIMEOUT));
        }
        let end = match self.stop(&outputs) {
            Ok(end) => end,
            Err(error) => {
                let program = self.prepared.command.get_program().to_string_lossy();
                return (
                    Err(start_failure(&program, &error, self.prepared.sandbox_dirs.is_some(), context)),
                    ProcessOutcome::Ended,
                );
            }
        };
        outputs.push(Stream::Err, &locked(&self.errors).last_bytes(MAX_KEPT_BYTES).0);
        let violations = [&self.prepared.violations[..], &end.violations].concat();
        outputs.apply_violations(self.prepared.sandbox(), end.denied.as_deref(), &violations);
        outputs.finish(&[]);
        let status = end.status.filter(|status| !end.stopped && !status.success());
        let oom = oom_reason(&end, self.prepared.sandbox());
        // Normally omit the resource usage, because it includes earlier jobs. After an OOM kill, report it anyway,
        // since the master needs the peak memory.
        let usage = if oom.is_some() { end.usage } else { None };
        let result = outputs.result(status, &TreeExit { usage, ..TreeExit::default() });
        outputs.spill_truncated(&result);
        if context.is_stopped() {
            // The master ignores the outcome of an attempt that it has abandoned.
            context.0.report_progress(&result);
        }
        if let Some(failure) = self.guard_failure(&end, context) {
            return (Err(failure.with(result)), ProcessOutcome::Ended);
        }
        let failure =
            match (exceeded_limit(&end, self.prepared.sandbox(), context), context.0.stop_reason(), oom, status) {
                (Some(why), ..) => Failure::refused(why),
                (None, Some(why), ..) => context.0.stop_failure(why),
                (None, None, Some(why), _) => oom_failure(why, context),
                _ if !has_ended => Failure::refused(format!("the process was stopped: {error}")),
                (.., Some(status)) => exit_failure(status, context),
                (.., None) => Failure::refused("the job's process exited without a result"),
            };

        (
            Err(failure.with(result)),
            if end.excess_memory.is_some() { ProcessOutcome::OutOfMemory } else { ProcessOutcome::Ended },
        )
    }
}

impl Drop for ResidentProcess {
    fn drop(&mut self) {
        self.requests = None;
        let timeout = if self.prepared.sandbox_dirs.is_some() { EXIT_TIMEOUT } else { RETIRE_TIMEOUT };
        self.tree.wait(if self.is_suspended { Duration::ZERO } else { timeout });
    }
}

fn result_of_reply(
    ResidentReply { answer, failure, observation, .. }: ResidentReply,
    mut outputs: OutputCollector<'_>,
) -> Result<Value, Failure> {
    outputs.finish(&[]);
    let answer = answer.map(|bytes| BASE64_STANDARD.encode(bytes));
    outputs.reserved = ORIGIN_BYTES + crate::observation::RESERVED_BYTES + answer.as_ref().map_or(0, String::len);
    let mut result = outputs.result(None, &TreeExit::default());
    outputs.spill_truncated(&result);
    result[ANSWER] = answer.into();
    result["EXIT"] = u8::from(failure.is_some()).into();
    let mut outcome = match failure {
        None => Ok(result),
        Some((cause, detail)) => {
            outputs.context.0.set_cause(cause);
            Err(Failure::refused(detail).with(result))
        }
    };
    if let Some(observation) = observation {
        super::observed::report(observation, None, &mut outcome, outputs.context);
    }
    outcome
}
