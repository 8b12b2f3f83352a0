//! Process trees on Windows. Each tree is a job object, whose processes are killed when it is closed or its owner dies.
//! Windows has no TERM, so a stop kills them immediately, as does a lease that reaches its TERM deadline.

use std::ffi::{OsStr, OsString};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::windows::io::{AsHandle, AsRawHandle};
use std::os::windows::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_os::now;
use mutirao_primitives::Stream;
use mutirao_primitives::time::Time;
use process_wrap::std::resume_process;
use win32job::{ExtendedLimitInfo, Job};

use super::{BACKGROUND_WAIT, KillSchedule, StdioHandles, TreeExit, TreeOptions, cmd_directory, spawn_small_thread};

/// How often to check whether a command that prints nothing has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum interval between lease checks, because a sleep does not advance while the machine is suspended.
const CHECK_LEASE: Duration = Duration::from_millis(100);

const CREATE_SUSPENDED: u32 = 0x4;
const IDLE_PRIORITY_CLASS: u32 = 0x40;
/// A process with this flag does not get the Ctrl-C that is meant for its owner.
const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

struct TreeState {
    /// The job object, or `None` once it is closed.
    job: Option<Job>,
    /// When the lease expires.
    until: Time,
}

#[derive(Clone)]
struct SharedJob(Arc<Mutex<TreeState>>);

impl SharedJob {
    fn state(&self) -> MutexGuard<'_, TreeState> {
        // The data is consistent even after a panic.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills all processes by closing the job object. Returns false if it was already closed.
    fn close(&self) -> bool {
        self.state().job.take().is_some()
    }

    /// The ids of some of the running processes.
    fn running(&self) -> Vec<String> {
        let ids = self.state().job.as_ref().and_then(|job| job.query_process_id_list().ok()).unwrap_or_default();
        ids.iter().take(10).map(ToString::to_string).collect()
    }

    /// The time left on the lease. `None` if it has expired, or if the job object is closed.
    fn time_left(&self) -> Option<Duration> {
        let state = self.state();
        Some(state.until.since(now())).filter(|left| state.job.is_some() && !left.is_zero())
    }

    /// Closes the job object when the lease expires.
    fn watch_lease(self) {
        while let Some(left) = self.time_left() {
            thread::sleep(left.min(CHECK_LEASE));
        }
        self.close();
    }
}

impl Drop for SharedJob {
    fn drop(&mut self) {
        self.close();
    }
}

/// Controls a process and its descendants. Dropping it kills the tree.
pub struct ProcessTree(SharedJob);

impl ProcessTree {
    /// Starts the program with the arguments, variables and directory of `command`.
    pub fn spawn(
        command: &Command,
        streams: StdioHandles,
        options: TreeOptions,
    ) -> io::Result<(ProcessTree, TreeWaiter)> {
        let mut first = Command::new(program_of(command)?);
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => first.env(name, value),
                None => first.env_remove(name),
            };
        }
        if let Some(dir) = command.get_current_dir() {
            first.current_dir(cmd_directory::usable(command.get_program(), dir)?);
        }
        copy_arguments(command, &mut first);
        let [input, output, errors] = streams.map(|stream| stream.map_or_else(Stdio::null, Stdio::from));
        let job = Job::create_with_limit_info(ExtendedLimitInfo::new().limit_kill_on_job_close());
        let job = job.map_err(io::Error::other)?;
        // Keep the process suspended until it is in the job object, so that none of its children can escape.
        let priority = if options.is_low_priority { IDLE_PRIORITY_CLASS } else { 0 };
        first.creation_flags(
            CREATE_SUSPENDED | priority | if options.group.is_none() { CREATE_NEW_PROCESS_GROUP } else { 0 },
        );
        let mut child = first.stdin(input).stdout(output).stderr(errors).spawn()?;
        if let Err(error) = job.assign_process(child.as_raw_handle() as isize) {
            child.kill()?;
            return Err(io::Error::other(error));
        }
        let until = options.lease.map_or(Time::FAR, |lease| lease.term_at);
        let job = SharedJob(Arc::new(Mutex::new(TreeState { job: Some(job), until })));
        if job.time_left().is_some() {
            resume_process(child.as_handle())?;
        }
        if options.lease.is_some() {
            let watched = job.clone();
            spawn_small_thread("lease", move || watched.watch_lease())?;
        }
        Ok((ProcessTree(job.clone()), TreeWaiter { job, child, awaits_background: options.awaits_background }))
    }

    /// Kills every process immediately.
    pub fn stop(&self, _grace: Duration) {
        self.0.close();
    }

    /// Kills every process immediately.
    pub fn stop_by(&self, _kill_at: Time) {
        self.0.close();
    }

    /// Extends the lease, unless the tree has ended.
    pub fn extend(&self, lease: KillSchedule) {
        let mut state = self.0.state();
        state.until = state.until.max(lease.term_at);
    }

    /// Does nothing, because Windows has no signals.
    pub fn forward_signal(&self, _signal: i32) {}

    /// Does nothing, because memory is not limited on Windows.
    pub fn raise_memory(&self, _bytes: u64) {}

    /// Kills every process immediately.
    pub fn abandon_watchdog(&self) {
        self.0.close();
    }

    /// Always empty, because a job object kills the processes of all users.
    pub fn unstoppable(&self) -> Vec<String> {
        Vec::new()
    }

    /// Always empty, because only Linux-specific code needs the pids.
    pub fn members(&self) -> Vec<i32> {
        Vec::new()
    }

    /// Returns immediately, because Windows kills the processes without a grace period.
    pub fn wait(&self, _time: Duration) {}

    /// Does nothing on Windows.
    pub fn suspend(&self, _is_suspended: bool) {}

    /// Fails, because Windows has no observer.
    pub fn take_observation(
        &self,
        _next: Option<&crate::observer::ObserverSpec>,
    ) -> io::Result<crate::observer::ObserverFindings> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// `None`, because Windows has no observer.
    pub fn take_notice(&self) -> Option<mutirao_primitives::observation::Observation> {
        None
    }

    /// Always false on Windows, where only the [`TreeWaiter`] can detect the exit.
    pub fn has_ended(&self) -> bool {
        false
    }
}

/// Resolves a path such as `./train` against the command's directory. Windows would use this process's directory.
fn program_of(command: &Command) -> io::Result<PathBuf> {
    let program = Path::new(command.get_program());
    match command.get_current_dir() {
        Some(dir) if program.components().count() > 1 => std::path::absolute(dir.join(program)),
        _ => Ok(program.to_owned()),
    }
}

/// Copies the arguments of `from` to `to`. The line in `cmd ... /C LINE` is passed verbatim, because `cmd.exe` does not
/// understand backslash-escaped quotes. It only strips the outer pair.
fn copy_arguments(from: &Command, to: &mut Command) {
    let program = Path::new(from.get_program()).file_name().unwrap_or_default();
    let is_cmd = ["cmd", "cmd.exe"].iter().any(|name| program.eq_ignore_ascii_case(name));
    let arguments: Vec<&OsStr> = from.get_args().collect();
    match &arguments[..] {
        [options @ .., last, line] if is_cmd && last.eq_ignore_ascii_case("/C") => {
            to.args(options).arg(last).raw_arg(OsString::from_iter([OsStr::new("\""), line, OsStr::new("\"")]))
        }
        _ => to.args(arguments),
    };
}

/// Waits for a process tree to exit. Dropping it kills the tree.
pub struct TreeWaiter {
    job: SharedJob,
    child: Child,
    awaits_background: bool,
}

impl TreeWaiter {
    /// The id of the first process.
    pub fn started(&mut self) -> Option<u32> {
        Some(self.child.id())
    }

    /// Waits for the first process to exit.
    pub fn wait_for_first(&mut self) {
        // Any error is seen again in `wait`.
        let _ = self.child.wait();
    }

    /// Waits for the first process to exit, and then kills the others.
    pub fn wait(mut self) -> io::Result<TreeExit> {
        let status = self.child.wait().ok();
        Ok(TreeExit { status, stopped: !self.job.close(), ..TreeExit::default() })
    }

    /// Like [`TreeWaiter::wait`], but meanwhile writes `input`, and passes what arrives on the two `outputs` to `take`.
    pub fn communicate(
        mut self,
        input: Option<(PipeWriter, &[u8])>,
        outputs: [PipeReader; 2],
        mut take: impl FnMut(Option<(Stream, &[u8])>) -> Option<Instant>,
    ) -> io::Result<TreeExit> {
        if let Some((mut pipe, bytes)) = input {
            let bytes = bytes.to_vec();
            // A write error only means that the command did not read all input.
            spawn_small_thread("command-in", move || drop(pipe.write_all(&bytes)))?;
        }
        let (sender, chunks) = bounded(1);
        for (stream, mut pipe) in [Stream::Out, Stream::Err].into_iter().zip(outputs) {
            let sender = sender.clone();
            spawn_small_thread("command-out", move || {
                let mut bytes = [0; 8 * 1024];
                while let Ok(count @ 1..) = pipe.read(&mut bytes)
                    && sender.send((stream, bytes[..count].to_vec())).is_ok()
                {}
            })?;
        }
        drop(sender);
        let mut exited_at = None;
        let mut unfinished = Vec::new();
        // The pipes close when the last process that holds one has exited or is killed.
        loop {
            if self.child.try_wait()?.is_some() {
                if !self.awaits_background {
                    break;
                }
                if exited_at.get_or_insert_with(Instant::now).elapsed() >= BACKGROUND_WAIT {
                    unfinished = self.job.running();
                    break;
                }
            }
            match chunks.recv_timeout(POLL_INTERVAL) {
                Ok((stream, bytes)) => take(Some((stream, bytes.as_slice()))),
                Err(RecvTimeoutError::Timeout) => take(None),
                Err(RecvTimeoutError::Disconnected) => break,
            };
        }
        let end = self.wait().map(|end| TreeExit { left_behind: unfinished.clone(), unfinished, ..end });
        while let Ok((stream, bytes)) = chunks.recv_timeout(Duration::from_secs(1)) {
            take(Some((stream, bytes.as_slice())));
        }
        end
    }
}
