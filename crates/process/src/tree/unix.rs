//! The owner's side of a process tree on Unix: starts a watchdog, sends it requests, and kills the tree itself if the
//! watchdog is lost.
//!
//! The *owner* is the process that starts the tree. A tree is *measured* if its resource usage is collected.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_os::now;
use mutirao_primitives::Stream;
use mutirao_primitives::observation::Observation;
use mutirao_primitives::time::Time;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::SendFlags;
use rustix::process::{Pid, Signal};

use super::members::TreeMembers;
use super::protocol::{StartRequest, WatchdogLink, WatchdogReport, WatchdogRequest, encode_line};
use super::watchdog_main::{mode_for, self_command};
use super::{KillSchedule, StdioHandles, TreeExit, TreeOptions, children, meter, watchdog};
use crate::observer::{ObserverFindings, ObserverSpec};
use crate::sandbox::SandboxSpec;
use crate::view::{View, ViewError};

/// How long `drop` waits for a tree to exit.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of bytes read from a tree's outputs after it has exited. Its two pipes cannot hold more, so any
/// further data comes from an escaped process.
const MAX_TRAILING_BYTES: usize = 2 << 20;

thread_local! {
    /// Idle watchdogs by [`WatchdogKind`], which this thread reuses for its next trees. They exit with the thread.
    static IDLE_WATCHDOGS: RefCell<Vec<(WatchdogKind, WatchdogHandle)>> = const { RefCell::new(Vec::new()) };
}

/// The kind of tree that a watchdog can be reused for. A watchdog cannot regain the environment variables, priority,
/// namespaces or network access that it gave up for an earlier tree.
#[derive(Clone, Copy, PartialEq)]
enum WatchdogKind {
    Unsandboxed { is_low_priority: bool, has_view: bool },
    Sandboxed { is_guest: bool, has_network: bool, is_low_priority: bool, is_observed: bool },
}

/// The owner's handle to a watchdog. Dropping it kills the watchdog.
struct WatchdogHandle {
    link: WatchdogLink,
    /// The watchdog process, or `None` if the watchdog is a thread.
    process: Option<Child>,
}

impl WatchdogHandle {
    fn start(options: TreeOptions, sandbox: Option<&SandboxSpec>, has_view: bool) -> io::Result<WatchdogHandle> {
        let (ours, theirs) = children::open_uninherited(UnixStream::pair)?;
        let link = WatchdogLink::new(ours);
        let Some(mut command) = self_command(mode_for(sandbox)) else {
            if sandbox.is_some() {
                return Err(io::Error::other(
                    "cannot sandbox the command: this program cannot start the copy of itself that enforces the \
                     sandbox. If it embeds mutirao as a library, call `use_guards` first in `main`",
                ));
            }
            if has_view {
                return Err(io::Error::other(ViewError("this program has not called `use_guards`".to_owned())));
            }
            thread::Builder::new().name("guard".to_owned()).spawn(move || watchdog::serve(theirs, None))?;
            return Ok(WatchdogHandle { link, process: None });
        };
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
        // The watchdog must leave its owner's process group, so that it gets neither Ctrl-C nor a KILL meant for that
        // group. Either it gets its own group here, or it starts a new session by itself. Prefer a group, because Linux
        // may share the CPU among sessions regardless of `nice`. A session is needed only for a sandbox, to detach from
        // a terminal, or for low priority, which is applied to the whole session.
        if let Some(sandbox) = sandbox {
            sandbox.clear_variables(&mut command);
        } else if !options.is_low_priority && (!options.is_detached || File::open("/dev/tty").is_err()) {
            command.process_group(0);
        }
        let started = children::start_watchdog(&mut command);
        let process = started.map_err(|error| {
            if crate::limits::is_exhaustion(&error) {
                return error;
            }
            io::Error::other(format!("cannot start the process that monitors the command: {error}"))
        })?;
        Ok(WatchdogHandle { link, process: Some(process) })
    }
}

impl Drop for WatchdogHandle {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // Both calls fail only if the process has already been reaped.
            let _ = process.kill().and_then(|()| process.wait());
            children::forget(process.id());
        }
    }
}

/// The state shared by a `ProcessTree` and its `TreeWaiter`.
pub(super) struct SharedTree {
    state: Mutex<TreeState>,
    ended: Condvar,
}

pub(super) struct TreeState {
    /// The socket to the watchdog. `None` once the tree has ended, because the watchdog may then run another tree.
    pub(super) socket: Option<Arc<UnixStream>>,
    pub(super) members: TreeMembers,
    /// The tree's memory use in bytes, if it was killed to enforce the memory budget.
    pub(super) evicted_bytes: Option<u64>,
    /// The observer's latest notice, until it is taken.
    noticed: Option<Observation>,
}

impl SharedTree {
    pub(super) fn state(&self) -> MutexGuard<'_, TreeState> {
        // The data is consistent even after a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Controls a process and its descendants. Requests never block, and are ignored once the tree has ended. Dropping this
/// kills the tree.
pub struct ProcessTree {
    shared: Arc<SharedTree>,
    /// The pipe on which the lease is extended.
    extensions: Option<PipeWriter>,
}

impl ProcessTree {
    /// Asks a watchdog to start `command` with its arguments, variables and directory. This does not wait, so start
    /// errors are reported by the [`TreeWaiter`], on which some thread must wait.
    pub fn spawn(
        command: &Command,
        streams: StdioHandles,
        options: TreeOptions,
    ) -> io::Result<(ProcessTree, TreeWaiter)> {
        ProcessTree::spawn_with(None, None, None, command, streams, options)
    }

    /// Like [`ProcessTree::spawn`], but inside `sandbox` if one is given. A tree without a sandbox may have a `view`.
    /// Outside a sandbox, with an `observer` that is [unavailable](crate::observer::unavailable_reason), the tree does not start.
    pub fn spawn_with(
        sandbox: Option<&SandboxSpec>,
        view: Option<&View>,
        observer: Option<&ObserverSpec>,
        command: &Command,
        streams: StdioHandles,
        options: TreeOptions,
    ) -> io::Result<(ProcessTree, TreeWaiter)> {
        debug_assert!(sandbox.is_none() || view.is_none());
        let is_low_priority = options.is_low_priority;
        let has_view = view.is_some();
        let kind = sandbox.map_or(WatchdogKind::Unsandboxed { is_low_priority, has_view }, |sandbox| {
            WatchdogKind::Sandboxed {
                is_guest: sandbox.is_guest,
                has_network: sandbox.has_network,
                is_low_priority,
                is_observed: observer.is_some(),
            }
        });
        let start = StartRequest::of(
            command,
            options,
            sandbox.cloned(),
            view.map(|view| view.spec().clone()),
            observer.cloned(),
        )?;
        let mark = start.mark.clone();
        let request = WatchdogRequest::Start(Box::new(start));
        let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let mut streams: Vec<OwnedFd> =
            streams.into_iter().map(|it| it.map_or_else(null, Ok)).collect::<Result<_, _>>()?;
        let mut extensions = None;
        if options.lease.is_some() {
            let (reader, writer) = super::pipe()?;
            rustix::io::ioctl_fionbio(&reader, true)?;
            rustix::io::ioctl_fionbio(&writer, true)?;
            streams.push(reader.into());
            extensions = Some(writer);
        }
        let sent: Vec<BorrowedFd<'_>> = streams.iter().map(AsFd::as_fd).collect();
        let spare =
            IDLE_WATCHDOGS.with_borrow_mut(|spares| Some(spares.extract_if(.., |spare| spare.0 == kind).last()?.1));
        let watchdog = match spare.filter(|spare| options.is_detached && spare.link.send(&request, &sent).is_ok()) {
            Some(spare) => spare,
            None => WatchdogHandle::start(options, sandbox, has_view)
                .and_then(|watchdog| watchdog.link.send(&request, &sent).map(|()| watchdog))?,
        };
        let id = watchdog.process.as_ref().map(|process| process.id().cast_signed());
        let is_nested = sandbox.is_some_and(|sandbox| sandbox.has_namespaces);
        let members = TreeMembers { watchdog: id, is_nested, first: None, group: None, mark };
        let state = Mutex::new(TreeState {
            socket: Some(Arc::clone(&watchdog.link.socket)),
            members,
            evicted_bytes: None,
            noticed: None,
        });
        let shared = Arc::new(SharedTree { state, ended: Condvar::new() });
        if options.is_measured {
            super::budget::register(&shared);
        }
        // The first process's pid is also its process group id, unless it joins another group. In a pid namespace, the
        // reported pid is unusable, because it means a different process outside.
        let leads_group = options.group.is_none() && !is_nested;
        let waiter = TreeWaiter {
            shared: Arc::clone(&shared),
            watchdog: Some(watchdog),
            kind,
            leads_group,
            id: None,
            has_first: true,
            end: None,
            _outputs: if options.is_measured { streams.split_off(1) } else { Vec::new() },
        };
        Ok((ProcessTree { shared, extensions }, waiter))
    }

    /// Sends TERM to every process, and KILL after `grace`. If the grace period is zero, only KILL is sent.
    pub fn stop(&self, grace: Duration) {
        self.stop_by(now() + grace);
    }

    /// Like [`ProcessTree::stop`], but takes the deadline for KILL. If called several times, the earliest deadline
    /// applies.
    pub fn stop_by(&self, kill_at: Time) {
        self.send_request(&WatchdogRequest::Stop(kill_at));
    }

    /// Extends the lease, unless it has expired.
    pub fn extend(&self, lease: KillSchedule) {
        if let Some(mut pipe) = self.extensions.as_ref() {
            // This fails if the tree has ended or the pipe is full. The watchdog empties a full pipe when its current
            // lease expires.
            let _: io::Result<usize> = pipe.write(&encode_line(&lease));
        }
    }

    /// Forwards a signal: TERM to every process, and any other to the first one. No KILL is scheduled.
    pub fn forward_signal(&self, signal: i32) {
        self.send_request(&WatchdogRequest::Forward(signal));
    }

    /// Raises the tree's memory limit, if it has one, to this many bytes.
    pub fn raise_memory(&self, bytes: u64) {
        self.send_request(&WatchdogRequest::RaiseMemory(bytes));
    }

    /// Makes the tree's view show its new source. Unlike other requests, this waits, and the tree must have started.
    pub fn update_view(&self, view: &View) -> io::Result<()> {
        let answer = self.ask(&WatchdogRequest::UpdateView(Box::new(view.spec().clone())))?;
        match answer.strip_suffix('\n') {
            Some("") => Ok(()),
            Some(error) => Err(io::Error::other(ViewError(error.to_owned()))),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Ends the observer's report on a tree that has started, and begins a new one, for the `next` spec if there is one.
    /// This waits for the watchdog.
    pub fn take_observation(&self, next: Option<&ObserverSpec>) -> io::Result<ObserverFindings> {
        Ok(serde_json::from_str(&self.ask(&WatchdogRequest::TakeObservation(next.cloned()))?)?)
    }

    /// The outside paths that an observed tree has missed or created so far, if there are new ones.
    pub fn take_notice(&self) -> Option<Observation> {
        self.shared.state().noticed.take()
    }

    /// Sends a request with a pipe, and returns what the watchdog writes to that.
    fn ask(&self, request: &WatchdogRequest) -> io::Result<String> {
        let socket = self.shared.state().socket.clone().ok_or(io::ErrorKind::BrokenPipe)?;
        let (answers, writer) = super::pipe()?;
        WatchdogLink::new(socket).send(request, &[writer.as_fd()])?;
        drop(writer);
        io::read_to_string(answers)
    }

    /// Abandons a hung watchdog. The waiting thread then kills both the tree and the watchdog.
    pub fn abandon_watchdog(&self) {
        if let Some(socket) = &self.shared.state().socket {
            // This fails if the watchdog is gone, which has the same effect.
            let _: io::Result<()> = socket.shutdown(Shutdown::Both);
        }
    }

    /// The pids and names of processes that cannot be stopped because they have changed their user.
    pub fn unstoppable(&self) -> Vec<String> {
        let state = self.shared.state();
        if state.socket.is_some() { state.members.unstoppable() } else { Vec::new() }
    }

    /// The ids of the tree's processes. Needs Linux.
    pub fn members(&self) -> Vec<i32> {
        let state = self.shared.state();
        if state.socket.is_some() { state.members.ids() } else { Vec::new() }
    }

    /// Suspends or resumes the tree's processes. Stopping the tree also resumes them. Needs Linux.
    pub fn suspend(&self, is_suspended: bool) {
        let state = self.shared.state();
        if state.socket.is_some() {
            state.members.signal(&[if is_suspended { Signal::STOP } else { Signal::CONT }]);
        }
    }

    /// Whether every process has exited.
    pub fn has_ended(&self) -> bool {
        self.shared.state().socket.is_none()
    }

    /// Waits up to `time` for every process to exit.
    pub fn wait(&self, time: Duration) {
        drop(self.shared.ended.wait_timeout_while(self.shared.state(), time, |state| state.socket.is_some()));
    }

    fn send_request(&self, request: &WatchdogRequest) {
        if let Some(socket) = &self.shared.state().socket {
            // This fails if the watchdog hangs or is gone. The tree is then stopped when its lease expires, or by the
            // thread that waits for it.
            let _ = rustix::net::send(socket, &encode_line(request), SendFlags::DONTWAIT);
        }
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        if self.shared.state().socket.is_some() {
            self.stop(Duration::ZERO);
            self.wait(DROP_TIMEOUT);
            self.abandon_watchdog();
        }
    }
}

/// Waits for a process tree to exit. Dropping it kills the tree.
pub struct TreeWaiter {
    shared: Arc<SharedTree>,
    /// `None` if the watchdog is lost.
    watchdog: Option<WatchdogHandle>,
    kind: WatchdogKind,
    leads_group: bool,
    id: Option<u32>,
    /// Whether the first process is still running.
    has_first: bool,
    end: Option<io::Result<TreeExit>>,
    /// Extra write ends of a measured tree's output pipes. They keep the pipes from reaching EOF, so that the tree's
    /// exit wakes this process only once, and not also for each pipe.
    _outputs: Vec<OwnedFd>,
}

impl TreeWaiter {
    /// Waits for the tree to start, and returns the pid of its first process. If this returns `None`,
    /// [`TreeWaiter::wait`] gives the reason.
    pub fn started(&mut self) -> Option<u32> {
        while self.id.is_none() && self.end.is_none() {
            self.receive_reports();
        }
        self.id
    }

    /// Waits for the first process to exit. Others may still be in their grace period.
    pub fn wait_for_first(&mut self) {
        while self.has_first && self.end.is_none() {
            self.receive_reports();
        }
    }

    /// Waits for every process to exit. Fails if the program could not be started.
    pub fn wait(mut self) -> io::Result<TreeExit> {
        loop {
            if let Some(end) = self.end.take() {
                return end;
            }
            self.receive_reports();
        }
    }

    /// Like [`TreeWaiter::wait`], but meanwhile writes `input`, and passes data from both `outputs` to `on_output`.
    /// That callback may return a time, at which it is called with `None` if no data has arrived, as it is at the
    /// start. The watchdog is kept for the next tree.
    pub fn communicate(
        mut self,
        mut input: Option<(PipeWriter, &[u8])>,
        outputs: [PipeReader; 2],
        mut on_output: impl FnMut(Option<(Stream, &[u8])>) -> Option<Instant>,
    ) -> io::Result<TreeExit> {
        if let Some((pipe, _)) = &input {
            rustix::io::ioctl_fionbio(pipe, true)?;
        }
        let mut outputs = Vec::from_iter([Stream::Out, Stream::Err].into_iter().zip(outputs));
        let mut bytes = [0; 8 * 1024];
        let mut wake_at = on_output(None);
        let mut trailing_bytes = 0;
        while self.end.is_none() || (!outputs.is_empty() && trailing_bytes < MAX_TRAILING_BYTES) {
            let has_ended = self.end.is_some();
            let watchdog = self.watchdog.as_ref().filter(|_| !has_ended);
            let mut sources = Vec::from_iter(outputs.iter().map(|(_, pipe)| PollFd::new(pipe, PollFlags::IN)));
            sources.extend(watchdog.map(|watchdog| PollFd::new(&watchdog.link.socket, PollFlags::IN)));
            sources.extend(input.as_ref().map(|(pipe, _)| PollFd::new(pipe, PollFlags::OUT)));
            let left = wake_at.map(|at| at.saturating_duration_since(Instant::now()));
            let timeout = if has_ended { Some(Duration::ZERO) } else { left };
            match poll(&mut sources, timeout.and_then(|timeout| timeout.try_into().ok()).as_ref()) {
                Ok(0) if has_ended => break,
                Ok(0) => wake_at = on_output(None),
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let ready: Vec<bool> = sources.iter().map(|source| !source.revents().is_empty()).collect();
            let mut ready = ready.into_iter();
            outputs.retain_mut(|(stream, pipe)| {
                if ready.next() != Some(true) {
                    return true;
                }
                let Ok(count @ 1..) = pipe.read(&mut bytes) else { return false };
                trailing_bytes += if has_ended { count } else { 0 };
                wake_at = on_output(Some((*stream, &bytes[..count])));
                true
            });
            if !has_ended && ready.next() == Some(true) {
                self.receive_reports();
                if self.shared.state().noticed.is_some() {
                    wake_at = on_output(None);
                }
            }
            input = input.filter(|_| self.end.is_none()).and_then(write_some);
        }
        let usage = self.end.as_ref().and_then(|end| end.as_ref().ok()?.usage);
        let spare = self.watchdog.take().filter(|_| usage.is_none_or(meter::leaves_watchdog_usable));
        IDLE_WATCHDOGS.with_borrow_mut(|spares| spares.extend(spare.map(|watchdog| (self.kind, watchdog))));
        self.wait()
    }

    /// Waits for the next reports of the watchdog.
    fn receive_reports(&mut self) {
        let Some(watchdog) = self.watchdog.as_mut().and_then(|watchdog| watchdog.link.receive().then_some(watchdog))
        else {
            return self.kill_with_watchdog();
        };
        for report in Vec::from_iter(std::iter::from_fn(|| watchdog.link.next_message())) {
            match report {
                WatchdogReport::Started(id) => {
                    self.id = Some(id.unsigned_abs());
                    self.shared.state().members.group = Pid::from_raw(id).filter(|_| self.leads_group);
                }
                WatchdogReport::NoView(why) => self.finish(Err(io::Error::other(ViewError(why)))),
                WatchdogReport::Noticed(paths) => self.shared.state().noticed = Some(paths),
                WatchdogReport::FirstEnded => self.has_first = false,
                WatchdogReport::Failed { code: Some(code), .. } => self.finish(Err(io::Error::from_raw_os_error(code))),
                WatchdogReport::Failed { text, .. } => {
                    self.finish(Err(io::Error::new(io::ErrorKind::InvalidInput, text)))
                }
                WatchdogReport::Ended(end) => {
                    if !end.survivors.is_empty() {
                        log::warn!(
                            "these processes cannot be stopped and are still running: {}",
                            end.survivors.join(", ")
                        );
                    }
                    let evicted_bytes = self.shared.state().evicted_bytes;
                    self.finish(Ok(TreeExit {
                        status: end.status.map(ExitStatus::from_raw),
                        stopped: end.stopped,
                        killed: end.killed,
                        left_behind: end.left_behind,
                        unfinished: end.unfinished,
                        usage: end.usage,
                        excess_memory: end.excess,
                        oom_suspect: evicted_bytes.or(end.oom_suspect),
                        is_over_budget: evicted_bytes.is_some(),
                        busy_threads: end.busy_threads,
                        exceeded_limit: end.breach,
                        denied: end.findings.denied,
                        violations: end.findings.violations,
                        observed: end.observed,
                    }));
                }
            }
        }
    }

    /// Kills the tree without the help of its watchdog, and the watchdog too.
    fn kill_with_watchdog(&mut self) {
        let mut members = self.shared.state().members.clone();
        let kill = |members: &TreeMembers| {
            for _ in 0..200 {
                members.signal(&[Signal::KILL]);
                if members.running().is_empty() {
                    break;
                }
                thread::sleep(Duration::from_millis(2));
            }
        };
        kill(&members);
        self.watchdog = None;
        // The children of a dead watchdog have been adopted by another process.
        members.watchdog = None;
        kill(&members);
        self.finish(Ok(TreeExit { killed: true, ..TreeExit::default() }));
    }

    fn finish(&mut self, end: io::Result<TreeExit>) {
        self.end = Some(end);
        self.shared.state().socket = None;
        self.shared.ended.notify_all();
    }
}

impl Drop for TreeWaiter {
    fn drop(&mut self) {
        if self.shared.state().socket.is_some() {
            self.kill_with_watchdog();
        }
    }
}

/// Writes what fits into the pipe. Returns the rest, or `None` if all is written or the command does not read it.
fn write_some((mut pipe, bytes): (PipeWriter, &[u8])) -> Option<(PipeWriter, &[u8])> {
    match pipe.write(bytes) {
        Ok(count) => (count < bytes.len()).then(|| (pipe, &bytes[count..])),
        Err(error) => (error.kind() == io::ErrorKind::WouldBlock).then_some((pipe, bytes)),
    }
}
