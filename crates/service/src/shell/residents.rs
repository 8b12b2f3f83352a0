//! Keeps the processes of resident commands between their jobs. Each serves one job at a time.
//!
//! A process reads a line of JSON for each job. It writes *frames*: a letter, a length of 8 bytes with the lowest first,
//! and so many bytes. `docs/protocol/setup.md` lists them. A process that ends, is stopped or writes anything else fails
//! only its own job.

use std::fs;
use std::io::{self, BufReader, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_process::cgroup::oom_kills;
use mutirao_process::tree::{self, End, Tree, small_thread};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::{CommandSpec, Resident};
use mutirao_wire::files::OUTPUT_FILE;
use mutirao_wire::setup::{ANSWER, ORIGIN_BYTES, RAISED};
use mutirao_wire::{Stream, abridge};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::denial::Search;
use super::outputs::KEPT;
use super::overuse::{oom_failure, oom_reason};
use super::{Outputs, Start, cannot_start, failure_of, limit_passed, rules_for};
use crate::output::Tail;
use crate::setup::Lease;
use crate::{Context, Failure};

/// A longer answer becomes the file `output`. In Base64 this leaves room for the ends of both streams.
const MAX_INLINE: u64 = 18 << 10;

/// A process without a job is ended after this time, unless its first job names another.
const IDLE_FOR: Duration = Duration::from_secs(60);

/// A confined process must not hold the memory of its host for longer than this without a job.
const MAX_CONFINED_IDLE: Duration = Duration::from_secs(600);

/// The letters of all frames.
const FRAMES: &str = "AOERFLN";

/// How often idle processes are looked at. A guest that was idle for this long is suspended.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long a process may take to end by itself, once its input is closed.
const ENDS_WITHIN: Duration = Duration::from_millis(500);

/// The same for an unconfined process that is retired. Its exit handlers may still write the user's files.
const RETIRES_WITHIN: Duration = Duration::from_secs(10);

/// The idle processes of a worker.
#[derive(Default)]
pub(super) struct Residents(Arc<Mutex<Pool>>);

#[derive(Default)]
struct Pool {
    /// The one that was used last is at the end.
    idle: Vec<Process>,
    busy: usize,
    /// The most that were busy at a time, which is about the number of slots.
    most_busy: usize,
    is_watched: bool,
    /// How many jobs in a row were in doubt.
    doubted: u64,
}

struct Process {
    /// Stands for all that two jobs must have in common to share it.
    key: String,
    setup_dir: PathBuf,
    /// Whether it may hold memory or devices that were set aside for its jobs.
    has_allotment: bool,
    is_suspended: bool,
    /// Whether the sandbox has denied a guest something, which puts its later jobs in doubt too.
    is_in_doubt: bool,
    idle_since: Instant,
    patience: Patience,
    requests: Option<PipeWriter>,
    frames: BufReader<PipeReader>,
    /// What it has written to its real standard error, such as the reason for a crash.
    errors: Arc<Mutex<Tail>>,
    threads: Option<(JoinHandle<io::Result<End>>, JoinHandle<()>)>,
    /// The directories below are deleted only after this has ended the process.
    tree: Arc<Tree>,
    start: Start,
    /// Without confinement: a directory to work in. With it: where it can read the inputs of its job.
    scratch: TempDir,
}

/// How long a process waits for another job.
enum Patience {
    For(Duration),
    WhileExists(PathBuf),
}

impl Patience {
    fn of(resident: &Resident, is_confined: bool) -> Patience {
        let time = resident.idle_ms.map_or(IDLE_FOR, Duration::from_millis);
        match &resident.while_exists {
            _ if is_confined => Patience::For(time.min(MAX_CONFINED_IDLE)),
            Some(path) if Path::new(path).exists() => Patience::WhileExists(path.into()),
            _ => Patience::For(time),
        }
    }

    fn left_after(&self, idle: Duration) -> Duration {
        match self {
            Patience::For(time) => time.saturating_sub(idle),
            Patience::WhileExists(path) if path.exists() => Duration::MAX,
            Patience::WhileExists(_) => Duration::ZERO,
        }
    }
}

/// What has become of a process during a job.
#[allow(clippy::large_enum_variant, reason = "it is only returned, and nearly always `Ready`")]
enum Fate {
    Ready(Process),
    OutOfMemory,
    Ended,
}

/// How a process has ended its job.
struct Reply {
    /// `None` if it is in the file `output`.
    answer: Option<Vec<u8>>,
    failure: Option<(Cause, String)>,
    /// Whether the process wants no further job.
    is_last: bool,
}

fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Pool {
    /// Adds an idle process, and returns one that has to end. If there are too many, that is the other one that would
    /// have ended first.
    fn keep(&mut self, process: Process) -> Option<Process> {
        // A new process clears a doubt, unless every job causes it again. So that is tried less and less often.
        self.doubted = if process.is_in_doubt { self.doubted + 1 } else { 0 };
        if self.doubted.is_power_of_two() {
            return Some(process);
        }
        let others = self.idle.len();
        self.idle.push(process);
        if others < 2 * self.most_busy + 2 {
            return None;
        }
        let first = (0..others).min_by_key(|&at| self.idle[at].time_left())?;
        Some(self.idle.remove(first))
    }
}

impl Residents {
    /// Gives a job to an idle process with its key, or to a new one.
    pub(super) fn serve(
        &self,
        resident: &Resident,
        spec: &CommandSpec,
        lease: &Lease,
        context: &Context,
        start: impl FnOnce() -> Result<Start, Failure>,
    ) -> Result<Value, Failure> {
        let setups = (lease.number, super::conda::installed(context).map(|installed| installed.number));
        let variables = (&spec.env, &spec.locale, &spec.default_locale, &spec.inherited);
        let key = format!("{:?}", (setups, &resident.key, resident.has_outputs, variables, &context.0.allotment));
        let mut pool = locked(&self.0);
        let found = pool.idle.iter().rposition(|it| it.key == key && !it.tree.has_ended());
        let idle = found.map(|at| pool.idle.remove(at));
        pool.busy += 1;
        pool.most_busy = pool.most_busy.max(pool.busy);
        drop(pool);
        let caller_dir = spec.caller_dir.as_deref();
        let kills = oom_kills();
        let serve_afresh = || match start().and_then(|start| Process::start(key, start, lease, context)) {
            Ok(mut process) => {
                process.patience = Patience::of(resident, process.start.stay.is_some());
                process.serve(resident, caller_dir, kills, context)
            }
            Err(failure) => (Err(failure), Fate::Ended),
        };
        let (outcome, fate) = match idle.map(|process| process.serve(resident, caller_dir, kills, context)) {
            // Earlier jobs may have leaked that memory.
            Some((_, Fate::OutOfMemory)) if resident.may_repeat && !context.is_stopped() => serve_afresh(),
            Some(served) => served,
            None => serve_afresh(),
        };
        if !matches!(fate, Fate::Ready(_)) && oom_kills() != kills {
            // Idle processes may hold the memory that the next attempt needs.
            self.end_where(|_| true);
        }
        let mut pool = locked(&self.0);
        pool.busy -= 1;
        let _displaced = if let Fate::Ready(process) = fate { pool.keep(process) } else { None };
        if !pool.is_watched {
            let watched = Arc::downgrade(&self.0);
            pool.is_watched = thread::Builder::new().name("residents".into()).spawn(move || watch(&watched)).is_ok();
        }
        drop(pool);
        outcome
    }

    /// Ends the idle processes that use a directory, before that is prepared anew.
    pub(super) fn end_those_in(&self, setup_dir: &Path) {
        self.end_where(|process| process.setup_dir == setup_dir);
    }

    /// Ends the idle processes that may hold what a new command has got.
    pub(super) fn make_room_for(&self, context: &Context) {
        if has_allotment(context) {
            self.end_where(|process| process.has_allotment);
        }
    }

    fn end_where(&self, is_over: impl Fn(&Process) -> bool) {
        // They are dropped after the lock, because that takes time.
        let _ended = Vec::from_iter(locked(&self.0).idle.extract_if(.., |process| is_over(process)));
    }
}

fn has_allotment(context: &Context) -> bool {
    context.0.allotment.as_ref().is_some_and(|it| it.needs.memory().is_some() || !it.units.is_empty())
}

/// Ends the processes that have been idle for long, until none is left.
fn watch(pool: &Weak<Mutex<Pool>>) {
    loop {
        thread::sleep(LOOK_EVERY);
        let Some(residents) = pool.upgrade().map(Residents) else { return };
        residents.end_where(|process| process.time_left().is_zero() || process.tree.has_ended());
        let mut pool = locked(&residents.0);
        for process in pool.idle.iter_mut().filter(|it| !it.is_suspended && it.idle_since.elapsed() >= LOOK_EVERY) {
            // Its threads must not go on computing where the owner sees no job.
            if process.start.cell().is_some_and(|cell| cell.is_guest) {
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

impl Process {
    /// How much longer it waits for a job.
    fn time_left(&self) -> Duration {
        self.patience.left_after(self.idle_since.elapsed())
    }

    fn start(key: String, start: Start, lease: &Lease, context: &Context) -> Result<Process, Failure> {
        let program = start.command.get_program().to_string_lossy().into_owned();
        let is_confined = start.stay.is_some();
        Process::spawn(key, start, lease, context).map_err(|error| cannot_start(&program, &error, is_confined))
    }

    fn spawn(key: String, mut start: Start, lease: &Lease, context: &Context) -> io::Result<Process> {
        let place = context.0.workspace.as_ref().and_then(|it| it.root.parent()).ok_or(ErrorKind::NotFound)?;
        mutirao_os::create_scratch_dir(place)?;
        let scratch = tempfile::Builder::new().prefix("resident-").tempdir_in(crate::real_dir(place)?)?;
        start.stay.iter_mut().for_each(|stay| stay.cell.let_read(scratch.path()));
        let work_dir = start.cell().map_or(scratch.path(), |cell| &cell.home).to_owned();
        start.command.env("RESIDENT_DIR", work_dir).env_remove("JOB_ID").env_remove("ATTEMPT");
        start.command.env("RESIDENT_FRAMES", FRAMES);
        let is_guest = context.0.workspace.as_ref().is_some_and(|workspace| workspace.is_guest);
        start.command.env("RESIDENT_GUEST", if is_guest { "1" } else { "0" });
        start.doubts.extend(lease.doubts());
        let (their_requests, requests) = tree::pipe()?;
        let (frames, their_frames) = tree::pipe()?;
        let (mut error_pipe, their_errors) = tree::pipe()?;
        let streams = [Some(their_requests.into()), Some(their_frames.into()), Some(their_errors.into())];
        let rules = rules_for(start.cell(), context);
        #[cfg(unix)]
        let (tree, ending) = Tree::spawn_in(start.cell(), &start.command, streams, rules)?;
        #[cfg(windows)]
        let (tree, ending) = Tree::spawn(&start.command, streams, rules)?;
        let errors = Arc::new(Mutex::new(Tail::new(KEPT)));
        let tail = Arc::clone(&errors);
        let collect = move || {
            let mut piece = [0; 4096];
            while let Ok(count @ 1..) = error_pipe.read(&mut piece) {
                locked(&tail).push(&piece[..count]);
            }
        };
        let waiting = small_thread("resident", move || ending.wait())?;
        let collecting = small_thread("resident", collect)?;
        Ok(Process {
            key,
            setup_dir: lease.dir(),
            has_allotment: has_allotment(context),
            is_suspended: false,
            is_in_doubt: false,
            idle_since: Instant::now(),
            patience: Patience::For(IDLE_FOR),
            requests: Some(requests),
            frames: BufReader::with_capacity(64 << 10, frames),
            errors,
            threads: Some((waiting, collecting)),
            tree: Arc::new(tree),
            start,
            scratch,
        })
    }

    /// Returns the outcome of a job, and the process if it can serve another one. `kills` is the number of OOM
    /// kills before the job.
    fn serve(
        mut self,
        resident: &Resident,
        caller_dir: Option<&str>,
        kills: Option<u64>,
        context: &Context,
    ) -> (Result<Value, Failure>, Fate) {
        if std::mem::take(&mut self.is_suspended) {
            self.tree.suspend(false);
        }
        // A stop that comes after the answer must not hit the next job.
        let serving = Arc::new(Mutex::new(Some(Arc::downgrade(&self.tree))));
        let to_stop = Arc::clone(&serving);
        let running = Arc::downgrade(&context.0);
        context.0.follow(&self.tree);
        context.0.on_stop(move || {
            if let Some(tree) = locked(&to_stop).take().and_then(|tree| tree.upgrade()) {
                tree.stop(running.upgrade().map_or(Duration::ZERO, |running| running.time_until_kill()));
            }
        });
        let mut outputs = Outputs::new(context);
        outputs.warn(&std::mem::take(&mut self.start.warnings));
        if let Some(cell) = self.start.cell()
            && let Some(dir) = caller_dir
        {
            cell.may_try(dir.as_ref());
        }
        outputs.refusals = Search::in_errors(self.start.cell());
        let inputs = context.files().filter(|_| resident.has_inputs).map(|files| &*files.dir);
        let is_confined = self.start.stay.is_some();
        // Windows cannot move a directory with an open file.
        let is_moved = if resident.has_outputs { !is_confined && cfg!(unix) } else { is_confined };
        let reply = self.showing(inputs, is_moved, |process, inputs| process.exchange(resident, inputs, &mut outputs));
        let was_stopped = locked(&serving).take().is_none();
        match reply {
            Ok(mut reply) => {
                self.idle_since = Instant::now();
                let denied = self.start.cell().and_then(|cell| cell.denied_path());
                let cell = self.start.cell();
                let doubts = [self.start.doubts.clone(), cell.map(|cell| cell.doubts()).unwrap_or_default()].concat();
                self.is_in_doubt = !doubts.is_empty() && cell.is_some_and(|cell| cell.reruns_in_doubt());
                if self.is_in_doubt
                    && let Some((cause @ Cause::Raised, _)) = &mut reply.failure
                {
                    // The sandbox may have caused the exception, so it is not final.
                    *cause = Cause::Other;
                }
                match outputs.judge(cell, denied.as_deref(), &doubts) {
                    // What the process has loaded without that file would spoil its next jobs too.
                    Some(why) => (self.reject(reply, why, denied, outputs), Fate::Ended),
                    None if is_confined && resident.has_outputs => (self.dismiss(reply, outputs), Fate::Ended),
                    // Only its end shows whether the victim was one of its children.
                    None if oom_kills() != kills => (self.dismiss(reply, outputs), Fate::Ended),
                    None if was_stopped || reply.is_last => (conclude(reply, outputs), Fate::Ended),
                    None => (conclude(reply, outputs), Fate::Ready(self)),
                }
            }
            Err(error) => self.explain(&error, outputs),
        }
    }

    /// Ends a process before its reply is accepted. A confined one must not be able to change the outputs while the
    /// worker reads them.
    fn dismiss(mut self, reply: Reply, mut outputs: Outputs<'_>) -> Result<Value, Failure> {
        self.requests = None;
        self.tree.wait(ENDS_WITHIN);
        let end = self.stop().map_err(|error| Failure::broken(format!("cannot end the process: {error}")))?;
        if let Some(why) = limit_passed(&end, self.start.cell(), outputs.context) {
            return Err(Failure::refused(why));
        }
        let Some(why) = oom_reason(&end, self.start.cell()) else { return conclude(reply, outputs) };
        outputs.finish(&[]);
        let result = outputs.result(None, &end);
        outputs.keep_what_is_left_out(&result);
        Err(oom_failure(why, outputs.context).with(result))
    }

    /// Kills the process, and waits for its end.
    fn stop(&mut self) -> io::Result<End> {
        self.tree.stop(Duration::ZERO);
        let end = self.threads.take().and_then(|(waiting, collecting)| collecting.join().and(waiting.join()).ok());
        end.unwrap_or_else(|| Ok(End::default()))
    }

    /// The outcome of a job that was denied something. An exception stays, but that of a guest is not final.
    fn reject(
        mut self,
        mut reply: Reply,
        why: String,
        denied: Option<String>,
        mut outputs: Outputs<'_>,
    ) -> Result<Value, Failure> {
        // The job fails however the process ends.
        let _: io::Result<End> = self.stop();
        let Some((cause, _)) = &mut reply.failure else {
            outputs.finish(&[]);
            let denied = Value::from(denied.map(|path| abridge(&path, 200)));
            outputs.reserved = denied.to_string().len();
            let mut result = outputs.result(None, &End::default());
            outputs.keep_what_is_left_out(&result);
            result["DENIED"] = denied;
            return Err(Failure::refused(why).with(result));
        };
        if self.start.cell().is_some_and(|cell| cell.is_guest) {
            *cause = Cause::Other;
        }
        conclude(reply, outputs)
    }

    /// Lets the process read the `inputs` of its job during `work`. The rights of a confined process cannot grow, so
    /// the directory is moved to where it can read already. That leaves the files as they are. A process that
    /// works in that directory may remember its path, which then holds for the next job too.
    fn showing<T>(
        &mut self,
        inputs: Option<&Path>,
        is_moved: bool,
        work: impl FnOnce(&mut Process, Option<&Path>) -> io::Result<T>,
    ) -> io::Result<T> {
        let (Some(inputs), true) = (inputs, is_moved) else { return work(self, inputs) };
        let shown = self.scratch.path().join("files");
        fs::rename(inputs, &shown)?;
        let outcome = work(self, Some(&shown));
        fs::rename(&shown, inputs).and(outcome)
    }

    fn exchange(&mut self, resident: &Resident, inputs: Option<&Path>, outputs: &mut Outputs<'_>) -> io::Result<Reply> {
        let context = outputs.context;
        let attempt = context.attempt().ok_or(ErrorKind::InvalidInput)?;
        let request = json!({
            "REQUEST": resident.request,
            "JOB_ID": attempt.job_id.as_str(),
            "ATTEMPT": attempt.attempt,
            "FILES": inputs.map(Path::to_string_lossy),
        });
        self.requests.as_mut().ok_or(ErrorKind::BrokenPipe)?.write_all(format!("{request}\n").as_bytes())?;
        let mut failure = None;
        let mut is_last = false;
        loop {
            let mut head = [0; 9];
            self.frames.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let length = u64::from_le_bytes(length);
            if kind == b'A' && length > MAX_INLINE {
                self.save_answer(length, context)?;
                return Ok(Reply { answer: None, failure, is_last });
            }
            if length > MAX_INLINE || !FRAMES.as_bytes().contains(&kind) {
                return Err(io::Error::new(ErrorKind::InvalidData, "it has written something that is no frame"));
            }
            let mut bytes = vec![0; length as usize];
            self.frames.read_exact(&mut bytes)?;
            let text = || abridge(&String::from_utf8_lossy(&bytes), 300);
            match kind {
                b'O' => _ = outputs.take(Some((Stream::Out, &bytes))),
                b'E' => _ = outputs.take(Some((Stream::Err, &bytes))),
                b'L' => is_last = true,
                b'R' => failure = Some((Cause::Raised, format!("{RAISED}{}", text()))),
                b'N' => failure = Some((Cause::NoDataset, format!("the worker does not see {}", text()))),
                b'F' => failure = Some((Cause::Other, format!("failed with {}", text()))),
                _ => {
                    return Ok(Reply { answer: Some(bytes), failure, is_last });
                }
            }
        }
    }

    fn save_answer(&mut self, length: u64, context: &Context) -> io::Result<()> {
        let workspace = context.0.workspace.as_ref().ok_or(ErrorKind::InvalidInput)?;
        if length > workspace.max_bytes {
            let detail =
                format!("its answer has more than {} bytes, the master's --max-file-bytes", workspace.max_bytes);
            return Err(io::Error::other(detail));
        }
        if self.start.cell().is_some_and(|cell| length > cell.disk) {
            return Err(io::Error::other("its answer is larger than the worker's --guest-limit allows"));
        }
        let copied = io::copy(&mut (&mut self.frames).take(length), &mut workspace.create_beside(OUTPUT_FILE)?)?;
        if copied == length { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// Ends a process that has not answered, and returns the failure of its job.
    fn explain(mut self, error: &io::Error, mut outputs: Outputs<'_>) -> (Result<Value, Failure>, Fate) {
        let context = outputs.context;
        let has_ended = matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe);
        self.tree.wait(if has_ended { ENDS_WITHIN } else { Duration::ZERO });
        let end = match self.stop() {
            Ok(end) => end,
            Err(error) => {
                let program = self.start.command.get_program().to_string_lossy();
                return (Err(cannot_start(&program, &error, self.start.stay.is_some())), Fate::Ended);
            }
        };
        outputs.push(Stream::Err, &locked(&self.errors).end(KEPT).0);
        outputs.finish(&[]);
        let status = end.status.filter(|status| !end.stopped && !status.success());
        let oom = oom_reason(&end, self.start.cell());
        // The usage includes earlier jobs, but after an OOM kill the master needs the peak.
        let usage = if oom.is_some() { end.usage } else { None };
        let result = outputs.result(status, &End { usage, ..End::default() });
        outputs.keep_what_is_left_out(&result);
        let failure = match (limit_passed(&end, self.start.cell(), context), context.0.why(), oom, status) {
            (Some(why), ..) => Failure::refused(why),
            (None, Some(why), ..) => context.0.stopped(why),
            (None, None, Some(why), _) => oom_failure(why, context),
            _ if !has_ended => Failure::refused(format!("the process was stopped: {error}")),
            (.., Some(status)) => failure_of(status, context),
            (.., None) => Failure::refused("the process has ended without an answer"),
        };

        (Err(failure.with(result)), if end.excess.is_some() { Fate::OutOfMemory } else { Fate::Ended })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.requests = None;
        let patience = if self.start.stay.is_some() { ENDS_WITHIN } else { RETIRES_WITHIN };
        self.tree.wait(if self.is_suspended { Duration::ZERO } else { patience });
    }
}

fn conclude(Reply { answer, failure, .. }: Reply, mut outputs: Outputs<'_>) -> Result<Value, Failure> {
    outputs.finish(&[]);
    let answer = answer.map(|bytes| BASE64_STANDARD.encode(bytes));
    outputs.reserved = ORIGIN_BYTES + answer.as_ref().map_or(0, String::len);
    let mut result = outputs.result(None, &End::default());
    outputs.keep_what_is_left_out(&result);
    result[ANSWER] = answer.into();
    result["EXIT"] = u8::from(failure.is_some()).into();
    let Some((cause, detail)) = failure else { return Ok(result) };
    outputs.context.0.fails(cause);
    Err(Failure::refused(detail).with(result))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unconfined_process_waits_for_as_long_as_its_job_asks() {
        let hour = Duration::from_secs(3600);
        let dir = TempDir::new().unwrap();
        let while_exists = Some(dir.path().display().to_string());
        let resident = Resident { idle_ms: Some(3_600_000), while_exists, ..Resident::default() };
        assert!(Patience::of(&resident, true).left_after(MAX_CONFINED_IDLE).is_zero());
        let patience = Patience::of(&resident, false);
        assert!(!patience.left_after(2 * hour).is_zero());
        drop(dir);
        assert!(patience.left_after(Duration::ZERO).is_zero());
        assert_eq!(Patience::of(&resident, false).left_after(Duration::ZERO), hour);
    }
}
