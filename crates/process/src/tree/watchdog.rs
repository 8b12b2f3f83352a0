//! The watchdog, which starts process trees at its owner's request, one at a time, and monitors each until it has
//! exited.
//!
//! The *owner* is the process that started the watchdog. A tree's *lease* is a deadline at which the tree is stopped,
//! unless the owner extends it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mutirao_os::fingerprints::find_program;
use mutirao_os::{now, set_umask, umask};
use mutirao_primitives::time::Time;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait, waitpid};

use super::background::{BackgroundWait, JobResources, LINGER};
use super::deadlines::{SignalDeadlines, StopSignal};
use super::members::{self, TreeMembers};
use super::meter::UsageMeter;
use super::protocol::{StartRequest, TreeEnd, WatchdogLink, WatchdogReport, WatchdogRequest, encode_line};
use super::watchdog_main::{EXEC_WRAPPER, self_command, take_term};
use super::{TreeOptions, children};
use crate::observer::Observer;
use crate::sandbox::ActiveSandbox;
use crate::view::mounts;

/// The interval for polling processes whose exit causes no notification, and for repeating KILL.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for processes to exit after KILL, if the tree has no lease. With a lease there is no timeout, so
/// that the lease is not released while a process still runs.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);

/// How many stops of an observed tree are handled before the owner's requests and the deadlines get their turn.
const STOPS_PER_TURN: usize = 256;

/// Serves the owner's requests until it disconnects. `children` becomes readable when a child exits; it is `None` if
/// the watchdog is a thread.
pub(super) fn serve(socket: UnixStream, children: Option<UnixStream>) -> io::Result<()> {
    let mut watchdog =
        TreeWatchdog { link: WatchdogLink::new(socket), has_owner: true, children, alarm: DeadlineTimer::new()? };
    while watchdog.has_owner {
        match watchdog.link.next_message() {
            Some(WatchdogRequest::Start(start)) => watchdog.run_tree(*start),
            Some(_) => {}
            None => watchdog.has_owner = watchdog.link.receive(),
        }
    }
    Ok(())
}

struct TreeWatchdog {
    link: WatchdogLink,
    has_owner: bool,
    children: Option<UnixStream>,
    alarm: DeadlineTimer,
}

/// The watchdog's state for a running process tree.
struct WatchedTree {
    options: TreeOptions,
    members: TreeMembers,
    deadlines: SignalDeadlines,
    /// The pipe on which lease extensions arrive.
    extensions: Option<File>,
    /// Becomes readable when the first process ends. Only a watchdog that is a thread needs it.
    first_pidfd: Option<OwnedFd>,
    /// The raw exit status of the first process.
    status: Option<i32>,
    stopped: bool,
    /// Set if the tree's background work is to be awaited, until that wait begins.
    resources: Option<JobResources>,
    /// Set while a job waits for its background work.
    background: Option<BackgroundWait>,
    /// When TERM was last forwarded to the tree.
    forwarded_term_at: Option<Time>,
    killed_at: Option<Time>,
    left_behind: Vec<String>,
    unfinished: Vec<String>,
    meter: Option<UsageMeter>,
    sandbox: Option<ActiveSandbox>,
    observer: Option<Observer>,
    /// Whether further stops may be waiting, whose SIGCHLD has already been received.
    has_backlog: bool,
    exceeded_limit: Option<String>,
    /// The id of the first process, until it has been reported to the owner.
    unreported: Option<Pid>,
}

impl TreeWatchdog {
    fn report(&self, report: &WatchdogReport) {
        // The owner may have exited; the next read detects that.
        let _: io::Result<()> = self.link.send(report, &[]);
    }

    /// Starts a process tree and monitors it until it has exited.
    fn run_tree(&mut self, start: StartRequest) {
        take_term();
        let report = match start.view.as_ref().map(mounts::enter) {
            Some(Err(error)) => {
                self.link.descriptors.clear();
                WatchdogReport::NoView(error.to_string())
            }
            _ => match self.start(start) {
                Ok(tree) => self.monitor(tree),
                Err(error) => WatchdogReport::Failed { code: error.raw_os_error(), text: error.to_string() },
            },
        };
        // Leave first, because the owner deletes the mount points next, which is slow while they are in use.
        self.has_owner &= mounts::leave().is_ok();
        self.report(&report);
    }

    /// Returns the final report once the tree has exited.
    fn monitor(&mut self, mut tree: WatchedTree) -> WatchdogReport {
        let mut survivors = Vec::new();
        loop {
            // Read the clock first, so that no lease extension written before this time is missed.
            let woken_at = now();
            self.handle_requests(&mut tree, woken_at);
            tree.signal_if_due(woken_at);
            self.sleep(&mut tree);
            let had_first = tree.members.first.is_some();
            if tree.reap() {
                break;
            }
            self.report_start(&mut tree);
            if let Some(paths) = tree.observer.as_mut().and_then(|observer| observer.notice(now())) {
                self.report(&WatchdogReport::Noticed(paths));
            }
            tree.measure_if_due(now());
            if had_first && tree.members.first.is_none() {
                self.report(&WatchdogReport::FirstEnded);
                tree.handle_leftovers(now());
            }
            tree.poll_background(now());
            // Always wait for a sandboxed tree, which could otherwise turn its outputs into symlinks while the worker
            // reads them.
            let must_wait = (tree.options.lease.is_some() && self.has_owner) || tree.sandbox.is_some();
            if !must_wait && tree.killed_at.is_some_and(|at| now() >= at + KILL_TIMEOUT) {
                survivors = tree.members.running();
                // Do not reuse this watchdog: the survivors would be mistaken for members of the next tree.
                self.has_owner = false;
                // Shut down the reading side, so that the owner sees immediately that this watchdog accepts no more
                // requests.
                let _: io::Result<()> = self.link.socket.shutdown(std::net::Shutdown::Read);
                break;
            }
        }
        let WatchedTree {
            status,
            stopped,
            left_behind,
            unfinished,
            killed_at,
            meter,
            sandbox: sandboxed,
            exceeded_limit,
            observer,
            ..
        } = tree;
        // This comes first, because the sandbox removes its mounts.
        let observed = observer.map(|mut observer| observer.take(None));
        let findings = sandboxed.map(ActiveSandbox::finish).unwrap_or_default();
        WatchdogReport::Ended(Box::new(TreeEnd {
            status,
            stopped,
            killed: killed_at.is_some(),
            left_behind,
            unfinished,
            survivors,
            usage: meter.as_ref().and_then(UsageMeter::usage),
            excess: meter.as_ref().and_then(UsageMeter::excess),
            oom_suspect: meter.as_ref().and_then(UsageMeter::oom_suspect),
            busy_threads: meter.as_ref().map_or(0, UsageMeter::busy_threads),
            breach: exceeded_limit,
            findings,
            observed,
        }))
    }

    fn report_start(&self, tree: &mut WatchedTree) {
        if let Some(first) = tree.unreported.take() {
            self.report(&WatchdogReport::Started(first.as_raw_nonzero().get()));
        }
    }

    fn start(&mut self, start: StartRequest) -> io::Result<WatchedTree> {
        let has_lease = start.options.lease.is_some();
        let extensions = self.link.descriptors.pop_if(|_| has_lease).map(File::from);
        let streams = <[OwnedFd; 3]>::try_from(std::mem::take(&mut self.link.descriptors));
        let [input, output, errors] = streams.map_err(|_| io::Error::from(Errno::MFILE))?;
        let mut options = start.options;
        if options.lease.is_some_and(|lease| now() >= lease.term_at) {
            return Err(io::Error::other(
                "the command was not started, because its lease (its time-limited permission to run) was about \
                 to expire",
            ));
        }
        let is_process = self.children.is_some();
        if let Some(limit) = start.open_files.filter(|_| is_process) {
            children::set_descriptor_limit(limit);
        }
        options.is_low_priority &= is_process;
        if options.is_low_priority {
            lower_priority();
        }
        let mut command = build_command(&start, is_process);
        let dir = start.dir.as_ref().map(Path::new);
        let resources = options.awaits_background.then(|| JobResources::new([&input, &output, &errors], dir));
        command.stdin(input).stdout(output).stderr(errors);
        let meter = options.is_measured.then(|| UsageMeter::new(options.memory, is_process));
        let job_umask = if is_process { options.umask } else { None };
        let spawn = move |mut command: Command| {
            with_umask(job_umask, || children::start(&mut command)).map(|child| Pid::from_child(&child))
        };
        let (first, sandboxed, observer) = match (start.sandbox, start.observer) {
            (Some(sandbox), spec) => {
                let observer = spec.map(|spec| Observer::for_sandbox(&command, spec, &sandbox)).transpose()?;
                let spawn = move || spawn(command);
                let (first, sandboxed) = ActiveSandbox::start(sandbox, start.pid_seed, observer.as_ref(), spawn)?;
                (first, Some(sandboxed), observer)
            }
            (None, Some(spec)) => {
                let (first, observer) = with_umask(job_umask, || Observer::start(command, spec))?;
                (first, None, Some(observer))
            }
            (None, None) => (spawn(command)?, None, None),
        };
        #[cfg(target_os = "linux")]
        if options.address_space.is_some() {
            let limit = rustix::process::Rlimit { current: options.address_space, maximum: options.address_space };
            // This fails if the process has exited or changed its user, or if its limit is already lower.
            let _ = rustix::process::prlimit(Some(first), rustix::process::Resource::As, limit);
        }
        #[cfg(target_os = "linux")]
        let first_pidfd = match is_process {
            true => None,
            false => rustix::process::pidfd_open(first, rustix::process::PidfdFlags::empty()).ok(),
        };
        #[cfg(not(target_os = "linux"))]
        let first_pidfd = None;
        let watchdog = (is_process && cfg!(target_os = "linux")).then(|| std::process::id().cast_signed());
        let group = options.group.is_none().then_some(first);
        let mut tree = WatchedTree {
            options,
            members: TreeMembers { watchdog, is_nested: false, first: Some(first), group, mark: start.mark },
            deadlines: SignalDeadlines::new(options.lease),
            extensions,
            first_pidfd,
            status: None,
            stopped: false,
            resources,
            background: None,
            forwarded_term_at: None,
            killed_at: None,
            left_behind: Vec::new(),
            unfinished: Vec::new(),
            meter,
            sandbox: sandboxed,
            observer,
            has_backlog: false,
            exceeded_limit: None,
            unreported: Some(first),
        };
        if !options.is_measured {
            self.report_start(&mut tree);
        }
        Ok(tree)
    }

    /// Handles the lease extensions and requests that have arrived.
    fn handle_requests(&mut self, tree: &mut WatchedTree, now: Time) {
        tree.read_extensions();
        while let Some(request) = self.link.next_message() {
            match request {
                WatchdogRequest::Stop(kill_at) => tree.deadlines.stop(now, kill_at),
                WatchdogRequest::Forward(signal) => tree.forward_signal(signal),
                WatchdogRequest::RaiseMemory(bytes) => tree.meter.iter_mut().for_each(|meter| meter.raise_limit(bytes)),
                WatchdogRequest::UpdateView(view) => {
                    let error = mounts::update(&view).err().map(|error| error.to_string()).unwrap_or_default();
                    // An owner that gets no answer takes that as a failure.
                    let _ = self.link.descriptors.pop().map(|pipe| writeln!(File::from(pipe), "{error}"));
                }
                WatchdogRequest::TakeObservation(next) => {
                    let findings = tree.observer.as_mut().map(|observer| encode_line(&observer.take(next)));
                    let _ =
                        self.link.descriptors.pop().zip(findings).map(|(pipe, line)| File::from(pipe).write_all(&line));
                }
                WatchdogRequest::Start(_) => {}
            }
        }
    }

    /// Waits until a request arrives, a child exits or a signal is due.
    fn sleep(&mut self, tree: &mut WatchedTree) {
        let wakes_on_first = self.children.is_some() || tree.first_pidfd.is_some();
        let wakes_on_exit = if tree.members.first.is_some() { wakes_on_first } else { tree.members.watchdog.is_some() };
        let next_sample = tree.meter.as_ref().map_or(Time::FAR, |meter| meter.next_sample);
        let next_notice = tree.observer.as_ref().map_or(Time::FAR, Observer::next_notice);
        let mut until =
            if tree.has_backlog { Time::ZERO } else { tree.deadlines.next().min(next_sample).min(next_notice) };
        if !wakes_on_exit || tree.killed_at.is_some() || tree.background.is_some() {
            until = until.min(now() + POLL_INTERVAL);
        }
        let timeout = self.alarm.set(until).and_then(|timeout| timeout.try_into().ok());
        let owner = self.has_owner.then(|| self.link.socket.as_fd());
        let children = self.children.as_ref().map(AsFd::as_fd).or(tree.first_pidfd.as_ref().map(AsFd::as_fd));
        let stops = tree.observer.as_ref().and_then(Observer::child_signals);
        let sources = [owner, children, self.alarm.timer.as_ref().map(AsFd::as_fd), stops].into_iter().flatten();
        let mut sources: Vec<PollFd<'_>> = sources.map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)).collect();
        // An interrupted wait only causes an extra iteration.
        let _ = poll(&mut sources, timeout.as_ref());
        let ready = |source: &&PollFd<'_>| !source.revents().is_empty();
        let has_request = self.has_owner && ready(&&sources[0]);
        let is_ready =
            |fd: &BorrowedFd<'_>| sources.iter().filter(ready).any(|it| it.as_fd().as_raw_fd() == fd.as_raw_fd());
        for wakeups in [self.children.as_ref().map(AsFd::as_fd), stops].into_iter().flatten().filter(is_ready) {
            // Drain the wake-up bytes.
            let _: rustix::io::Result<usize> = rustix::io::read(wakeups, &mut [0; 256]);
        }
        if has_request && !self.link.receive() {
            self.has_owner = false;
            tree.deadlines.stop(now(), now() + tree.options.grace_without_owner);
        }
    }
}

/// Runs `start` with this umask, if there is one.
fn with_umask<T>(mask: Option<u16>, start: impl FnOnce() -> T) -> T {
    let own = mask.map(set_umask);
    let started = start();
    own.map(set_umask);
    started
}

/// Gives this watchdog and its future children the lowest priority that the system allows. This includes the scheduling
/// weight of their session, because Linux may share the CPU among sessions first. Linux allows only ten changes of
/// session weights a second, so this function is called repeatedly.
fn lower_priority() {
    const SESSION: &str = "/proc/self/autogroup";
    let _ = rustix::process::setpriority_process(None, 19);
    if std::fs::read_to_string(SESSION).is_ok_and(|weight| !weight.ends_with(" 19\n")) {
        let _: io::Result<()> = std::fs::write(SESSION, "19");
    }
}

fn build_command(start: &StartRequest, is_process: bool) -> Command {
    // A command under a lease must die even if both its owner and its watchdog are killed. So start it through a
    // wrapper that asks the kernel to kill it when the watchdog dies.
    let wrapper = if is_process && start.options.lease.is_some() { self_command(EXEC_WRAPPER) } else { None };
    let mut words = start.argv.iter();
    let mut command = match (wrapper, start.options.umask) {
        (Some(mut wrapper), _) => {
            wrapper.arg(std::process::id().to_string());
            wrapper
        }
        // A thread cannot change the umask without changing it for the whole program.
        (None, Some(mask)) if !is_process && mask != umask() => {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", &format!(r#"umask {mask:o}; exec "$@""#), "sh"]);
            shell
        }
        (None, _) => {
            let name = words.next().map(AsRef::as_ref).unwrap_or_default();
            let mut program = Command::new(find_shell(start, name).as_deref().map_or(name, Path::as_os_str));
            program.arg0(name);
            program
        }
    };
    command.args(words).process_group(start.options.group.unwrap_or(0));
    for (name, value) in &start.variables {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    if let Some(dir) = &start.dir {
        command.current_dir(dir.as_ref());
    }
    members::mark(&mut command, &start.mark);
    command
}

/// The path of `name`, if that is a shell and the command has its own `PATH`. To search that `PATH`, the standard library
/// would fork, which takes much longer than `posix_spawn`. Other programs need its fallback for scripts without `#!`.
fn find_shell(start: &StartRequest, name: &OsStr) -> Option<PathBuf> {
    // The search must reveal nothing that the sandbox hides.
    if start.sandbox.is_some() || name != "bash" && name != "sh" {
        return None;
    }
    let (_, path) = start.variables.iter().find(|(variable, _)| variable.as_ref() == "PATH")?;
    find_program(name.to_str()?, path.as_ref()?.as_ref())
}

impl WatchedTree {
    fn read_extensions(&mut self) {
        let Some(pipe) = &mut self.extensions else { return };
        let mut lines = Vec::new();
        // The read ends with an error once the pipe is empty, which never happens in the middle of a line.
        let _: io::Result<usize> = pipe.read_to_end(&mut lines);
        let last = lines.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        if let Some(lease) = last.and_then(|line| serde_json::from_slice(line).ok()) {
            self.deadlines.extend(lease);
        }
    }

    /// Samples resource usage, and kills a tree that exceeds a limit. It gets no grace period, in which it could use
    /// even more.
    fn measure_if_due(&mut self, now: Time) {
        let Some(meter) = self.meter.as_mut().filter(|meter| now >= meter.next_sample) else { return };
        let Some(ids) = meter.sample(&self.members) else { return };
        if self.options.is_low_priority {
            lower_priority();
        }
        if let Some(sandboxed) = self.sandbox.as_mut().filter(|_| self.exceeded_limit.is_none()) {
            self.exceeded_limit = sandboxed.exceeded_limit(&ids);
        }
        if meter.excess().is_some() || self.exceeded_limit.is_some() {
            self.deadlines.stop(now, now);
        }
    }

    /// Reaps the processes that have exited. Returns true if none is left.
    fn reap(&mut self) -> bool {
        let mut stops = 0;
        loop {
            self.has_backlog = stops == STOPS_PER_TURN;
            if self.has_backlog {
                return false;
            }
            let ended = match (self.members.watchdog, self.members.first) {
                (Some(_), _) => wait(WaitOptions::NOHANG),
                (None, Some(first)) => waitpid(Some(first), WaitOptions::NOHANG),
                (None, None) => return self.members.running().is_empty(),
            };
            if let (Ok(Some((thread, status))), Some(observer)) = (&ended, &mut self.observer)
                && observer.on_status(*thread, status.as_raw())
            {
                if observer.has_refused() {
                    self.deadlines.stop(now(), now());
                }
                stops += 1;
                continue;
            }
            if let (Ok(Some(_)), Some(meter)) = (&ended, &mut self.meter) {
                meter.oom.on_reap();
            }
            match ended {
                Ok(Some((pid, status))) if Some(pid) == self.members.first => self.on_first_exit(Some(status.as_raw())),
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return false,
                Err(_) if self.members.watchdog.is_some() => return true,
                // Another part of the program has already reaped the process.
                Err(_) => self.on_first_exit(None),
            }
        }
    }

    fn on_first_exit(&mut self, status: Option<i32>) {
        // If the watchdog itself got TERM, the system is shutting down. Report the command as killed by TERM, because
        // it may exit with any code, even 0, without having finished its work.
        let was_terminated = self.options.is_measured && take_term();
        self.status = if was_terminated { Some(Signal::TERM.as_raw()) } else { status };
        self.first_pidfd = None;
        if was_terminated {
            // The other processes have received TERM too, and may be saving a checkpoint.
            self.forwarded_term_at = Some(now());
        }
        if let Some(first) = self.members.first.take() {
            children::forget(first.as_raw_nonzero().get().unsigned_abs());
        }
    }

    /// Begins to wait for the processes that have outlived the first one, or schedules their stop.
    fn handle_leftovers(&mut self, now: Time) {
        // Whatever has killed the command was meant for all its work.
        let was_killed = [Signal::TERM, Signal::KILL].iter().any(|signal| self.status == Some(signal.as_raw()));
        match self.resources.take() {
            Some(job) if !was_killed => self.background = Some(BackgroundWait::new(job, now)),
            _ => self.stop_leftovers(now + LINGER, now),
        }
    }

    /// Ends the wait for a job's background work when it is over, or when the tree has been signalled.
    fn poll_background(&mut self, now: Time) {
        let Some(wait) = &mut self.background else { return };
        if self.deadlines.last_sent.is_none() && self.forwarded_term_at.is_none() {
            let Some(unfinished) = wait.poll(&self.members, now) else { return };
            self.unfinished = unfinished;
        }
        self.background = None;
        self.stop_leftovers(now, now);
    }

    /// Schedules a stop for the processes that outlived the first one, unless they are already being stopped.
    fn stop_leftovers(&mut self, term_at: Time, now: Time) {
        if self.deadlines.last_sent.is_some() {
            return;
        }
        // Do not repeat a TERM that was forwarded recently, because many programs abort their graceful shutdown on a
        // second one.
        if self.forwarded_term_at.is_some_and(|at| now < at + self.options.grace) {
            self.deadlines.last_sent = Some(StopSignal::Term);
        }
        self.deadlines.stop(term_at, term_at + self.options.grace);
    }

    fn forward_signal(&mut self, signal: i32) {
        match (Signal::from_named_raw(signal), self.members.first) {
            (Some(Signal::TERM), _) => {
                self.forwarded_term_at = Some(now());
                self.members.signal(&[Signal::TERM]);
            }
            // This fails if the process has changed its user.
            (Some(signal), Some(first)) => _ = kill_process(first, signal),
            _ => {}
        }
    }

    fn signal_if_due(&mut self, now: Time) {
        let is_first_signal = self.deadlines.last_sent.is_none();
        let step = self.deadlines.take_due(now);
        if step.is_some() && is_first_signal {
            // A job that is stopped while it waits for its background work has not finished writing its files.
            self.stopped = self.members.first.is_some() || self.background.is_some();
            if !self.stopped {
                self.left_behind = self.members.running();
            }
        }
        if step == Some(StopSignal::Term) {
            // Also send CONT, because a suspended process could not use its grace period.
            self.members.signal(&[Signal::TERM, Signal::CONT]);
        } else if self.deadlines.last_sent == Some(StopSignal::Kill) {
            // Repeat KILL to catch processes that were forked while it was being sent.
            self.killed_at.get_or_insert(now);
            if let Some(sandboxed) = &self.sandbox {
                sandboxed.kill(&self.members.ids());
            }
            self.members.signal(&[Signal::KILL]);
        }
    }
}

/// A timer that fires on time even if the machine was suspended in between.
struct DeadlineTimer {
    /// A `timerfd` that becomes readable at the deadline. Linux only.
    timer: Option<OwnedFd>,
    /// The deadline to which it is set. An observed tree wakes the watchdog thousands of times without changing that.
    #[cfg(target_os = "linux")]
    set_to: Option<Time>,
}

impl DeadlineTimer {
    #[cfg(target_os = "linux")]
    fn new() -> io::Result<DeadlineTimer> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
        Ok(DeadlineTimer {
            timer: Some(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?),
            set_to: None,
        })
    }

    #[cfg(not(target_os = "linux"))]
    fn new() -> io::Result<DeadlineTimer> {
        Ok(DeadlineTimer { timer: None })
    }

    /// Sets the deadline. Returns the timeout to poll with if no timer is available.
    fn set(&mut self, at: Time) -> Option<Duration> {
        #[cfg(target_os = "linux")]
        if let Some(timer) = &self.timer
            && let Ok(it_value) = Duration::from_micros(at.as_micros().max(1)).try_into()
        {
            use rustix::time::{Itimerspec, TimerfdTimerFlags, timerfd_settime};
            let once = Itimerspec { it_interval: Default::default(), it_value };
            if self.set_to == Some(at) || timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &once).is_ok() {
                self.set_to = Some(at);
                return None;
            }
        }
        // Cap the timeout, because it may not advance while the machine is suspended.
        (at != Time::FAR).then(|| at.since(now()).min(POLL_INTERVAL * 10))
    }
}
