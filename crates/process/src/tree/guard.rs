//! The guard: starts the trees that its owner orders, one at a time, and sees each to its end.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use mutirao_os::now;
use mutirao_wire::time::Time;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait, waitpid};

use super::deadlines::{Deadlines, Step};
use super::draining::{Draining, LINGER};
use super::link::{Link, Order, Report, Start};
use super::members::{self, Members};
use super::meter::Meter;
use super::this_process::{TIED, myself, take_term};
use super::{Rules, children};
use crate::confine::Confined;

/// The time between two looks at processes whose end the system does not announce, and between two KILLs.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// How long a tree without a lease is waited for after KILL. One with a lease is waited for until it has ended, so that
/// the lease stays held.
const KILL_TAKES: Duration = Duration::from_millis(500);

/// Serves an owner until it is gone. `children` becomes readable when a child ends; it is `None` if the guard is a
/// thread.
pub(super) fn serve(socket: UnixStream, children: Option<UnixStream>) -> io::Result<()> {
    let mut guard = Guard { link: Link::new(socket), has_owner: true, children, alarm: Alarm::new()? };
    while guard.has_owner {
        match guard.link.take() {
            Some(Order::Start(start)) => guard.keep(*start),
            Some(_) => {}
            None => guard.has_owner = guard.link.receive(),
        }
    }
    Ok(())
}

struct Guard {
    link: Link,
    has_owner: bool,
    children: Option<UnixStream>,
    alarm: Alarm,
}

/// A tree that has not ended.
struct Kept {
    rules: Rules,
    members: Members,
    deadlines: Deadlines,
    /// The pipe on which its lease is extended.
    extensions: Option<File>,
    /// Becomes readable when the first process ends. Only a guard that is a thread needs it.
    first_ends: Option<OwnedFd>,
    /// The raw exit status of the first process.
    status: Option<i32>,
    stopped: bool,
    /// The inode of its standard input.
    input: u64,
    /// Whether its command line has a process substitution that reads.
    expects_reader: bool,
    /// Set when a job's first process exits, and kept until its remaining processes are stopped.
    draining: Option<Draining>,
    /// When the owner last passed TERM on.
    passed_term_at: Option<Time>,
    killed_at: Option<Time>,
    left_behind: Vec<String>,
    meter: Option<Meter>,
    confined: Option<Confined>,
    breach: Option<String>,
    /// The first process, while the owner has not been told of it.
    unreported: Option<Pid>,
}

impl Guard {
    fn report(&self, report: &Report) {
        // The owner may be gone, which the next read shows.
        let _: io::Result<()> = self.link.send(report, &[]);
    }

    /// Starts a tree, and returns when it has ended.
    fn keep(&mut self, start: Start) {
        take_term();
        let mut tree = match self.start(start) {
            Ok(tree) => tree,
            Err(error) => return self.report(&Report::Failed { code: error.raw_os_error(), text: error.to_string() }),
        };
        let mut survivors = Vec::new();
        loop {
            // The time is read first, so that no extension is missed that was written before it.
            let woken_at = now();
            self.obey(&mut tree, woken_at);
            tree.signal_if_due(woken_at);
            self.sleep(&mut tree);
            let had_first = tree.members.first.is_some();
            if tree.reap() {
                break;
            }
            self.report_start(&mut tree);
            tree.measure_if_due(now());
            if had_first && tree.members.first.is_none() {
                self.report(&Report::FirstEnded);
                tree.draining = Some(Draining::new(tree.input, tree.expects_reader, now()));
            }
            tree.stop_the_rest(now());
            // The worker must not read the outputs of a confined tree while that can turn them into links.
            let is_needed = (tree.rules.lease.is_some() && self.has_owner) || tree.confined.is_some();
            if !is_needed && tree.killed_at.is_some_and(|at| now() >= at + KILL_TAKES) {
                survivors = tree.members.running();
                // They would pass for members of the next tree.
                self.has_owner = false;
                // The owner then sees at once that this guard takes no further orders.
                let _: io::Result<()> = self.link.socket.shutdown(std::net::Shutdown::Read);
                break;
            }
        }
        let Kept { status, stopped, left_behind, killed_at, meter, confined, breach, .. } = tree;
        let (denied, doubts) = confined.map(Confined::finish).unwrap_or_default();
        let usage = meter.as_ref().and_then(Meter::usage);
        let excess = meter.as_ref().and_then(Meter::excess);
        self.report(&Report::Ended {
            status,
            stopped,
            killed: killed_at.is_some(),
            left_behind,
            survivors,
            usage,
            excess,
            oom_suspect: meter.as_ref().and_then(Meter::oom_suspect),
            busy_threads: meter.as_ref().map_or(0, Meter::busy_threads),
            breach,
            denied,
            doubts,
        });
    }

    fn report_start(&self, tree: &mut Kept) {
        if let Some(first) = tree.unreported.take() {
            self.report(&Report::Started(first.as_raw_nonzero().get()));
        }
    }

    fn start(&mut self, start: Start) -> io::Result<Kept> {
        let has_lease = start.rules.lease.is_some();
        let extensions = self.link.descriptors.pop_if(|_| has_lease).map(File::from);
        let streams = <[OwnedFd; 3]>::try_from(std::mem::take(&mut self.link.descriptors));
        let [input, output, errors] = streams.map_err(|_| io::Error::from(Errno::MFILE))?;
        let mut rules = start.rules;
        if rules.lease.is_some_and(|lease| now() >= lease.term_at) {
            return Err(io::Error::other("the lease was about to expire"));
        }
        let is_process = self.children.is_some();
        if let Some(limit) = start.open_files.filter(|_| is_process) {
            children::set_descriptor_limit(limit);
        }
        rules.yields &= is_process;
        if rules.yields {
            lower_priority();
        }
        let mut command = command_of(&start, is_process);
        let expects_reader = command.get_args().any(|word| word.to_string_lossy().contains(">("));
        let input = File::from(input);
        let input_inode = input.metadata().map_or(0, |found| found.ino());
        command.stdin(input).stdout(output).stderr(errors);
        let meter = rules.is_measured.then(|| Meter::new(rules.memory, is_process));
        let mut spawn = move || children::start(&mut command).map(|child| Pid::from_child(&child));
        let (first, confined) = match start.cell {
            Some(cell) => Confined::start(cell, spawn).map(|(first, confined)| (first, Some(confined)))?,
            None => (spawn()?, None),
        };
        #[cfg(target_os = "linux")]
        if rules.address_space.is_some() {
            let limit = rustix::process::Rlimit { current: rules.address_space, maximum: rules.address_space };
            // This fails if the process has ended or has changed its user, or if its limit is lower already.
            let _ = rustix::process::prlimit(Some(first), rustix::process::Resource::As, limit);
        }
        #[cfg(target_os = "linux")]
        let first_ends = match is_process {
            true => None,
            false => rustix::process::pidfd_open(first, rustix::process::PidfdFlags::empty()).ok(),
        };
        #[cfg(not(target_os = "linux"))]
        let first_ends = None;
        let guard = (is_process && cfg!(target_os = "linux")).then(|| std::process::id().cast_signed());
        let group = rules.group.is_none().then_some(first);
        let mut tree = Kept {
            rules,
            members: Members { guard, is_nested: false, first: Some(first), group, mark: start.mark },
            deadlines: Deadlines::new(rules.lease),
            extensions,
            first_ends,
            status: None,
            stopped: false,
            input: input_inode,
            expects_reader,
            draining: None,
            passed_term_at: None,
            killed_at: None,
            left_behind: Vec::new(),
            meter,
            confined,
            breach: None,
            unreported: Some(first),
        };
        if !rules.is_measured {
            self.report_start(&mut tree);
        }
        Ok(tree)
    }

    /// Carries out the orders that have arrived.
    fn obey(&mut self, tree: &mut Kept, now: Time) {
        tree.read_extensions();
        while let Some(order) = self.link.take() {
            match order {
                Order::Stop(kill_at) => tree.deadlines.stop(now, kill_at),
                Order::Pass(signal) => tree.pass(signal),
                Order::RaiseMemory(bytes) => tree.meter.iter_mut().for_each(|meter| meter.raise(bytes)),
                Order::Start(_) => {}
            }
        }
    }

    /// Waits until an order arrives, a child ends or a signal is due.
    fn sleep(&mut self, tree: &mut Kept) {
        let hears_first = self.children.is_some() || tree.first_ends.is_some();
        let hears_end = if tree.members.first.is_some() { hears_first } else { tree.members.guard.is_some() };
        let next_look = tree.meter.as_ref().map_or(Time::FAR, |meter| meter.next_look);
        let mut until = tree.deadlines.next().min(next_look);
        if !hears_end || tree.killed_at.is_some() || tree.draining.is_some() {
            until = until.min(now() + LOOK_AGAIN);
        }
        let timeout = self.alarm.set(until).and_then(|timeout| timeout.try_into().ok());
        let owner = self.has_owner.then(|| self.link.socket.as_fd());
        let children = self.children.as_ref().map(AsFd::as_fd).or(tree.first_ends.as_ref().map(AsFd::as_fd));
        let sources = [owner, children, self.alarm.timer.as_ref().map(AsFd::as_fd)].into_iter().flatten();
        let mut sources: Vec<PollFd<'_>> = sources.map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)).collect();
        // An interrupted wait only causes an extra turn.
        let _ = poll(&mut sources, timeout.as_ref());
        if self.has_owner && !sources[0].revents().is_empty() && !self.link.receive() {
            self.has_owner = false;
            tree.deadlines.stop(now(), now() + tree.rules.grace_without_owner);
        }
        if let Some(children) = &mut self.children {
            // The bytes say nothing, and there may be none.
            let _: io::Result<usize> = children.read(&mut [0; 256]);
        }
    }
}

/// Gives this guard and its later children the lowest priority, as far as the system allows. Linux may share the CPU
/// among sessions first, and lets only ten of them change each second, so this is repeated.
fn lower_priority() {
    const SESSION: &str = "/proc/self/autogroup";
    let _ = rustix::process::setpriority_process(None, 19);
    if std::fs::read_to_string(SESSION).is_ok_and(|weight| !weight.ends_with(" 19\n")) {
        let _: io::Result<()> = std::fs::write(SESSION, "19");
    }
}

fn command_of(start: &Start, is_process: bool) -> Command {
    // What runs under a lease must end even if both its owner and its guard are killed.
    let tied = if is_process && start.rules.lease.is_some() { myself(TIED) } else { None };
    let mut words = start.words.iter();
    let mut command = match tied {
        Some(mut tied) => {
            tied.arg(std::process::id().to_string());
            tied
        }
        None => Command::new(words.next().map(AsRef::as_ref).unwrap_or_default()),
    };
    command.args(words).process_group(start.rules.group.unwrap_or(0));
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

impl Kept {
    fn read_extensions(&mut self) {
        let Some(pipe) = &mut self.extensions else { return };
        let mut lines = Vec::new();
        // This ends with an error when the pipe is empty, which is never in the middle of a line.
        let _: io::Result<usize> = pipe.read_to_end(&mut lines);
        let last = lines.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        if let Some(lease) = last.and_then(|line| serde_json::from_slice(line).ok()) {
            self.deadlines.extend(lease);
        }
    }

    /// Looks at the memory, and kills a tree that has too much. With a grace time, it could take still more.
    fn measure_if_due(&mut self, now: Time) {
        let Some(meter) = self.meter.as_mut().filter(|meter| now >= meter.next_look) else { return };
        let Some(ids) = meter.look(&self.members) else { return };
        if self.rules.yields {
            lower_priority();
        }
        if let Some(confined) = self.confined.as_mut().filter(|_| self.breach.is_none()) {
            self.breach = confined.breach(&ids);
        }
        if meter.excess().is_some() || self.breach.is_some() {
            self.deadlines.stop(now, now);
        }
    }

    /// Collects the processes that have ended. Returns whether none is left.
    fn reap(&mut self) -> bool {
        loop {
            let ended = match (self.members.guard, self.members.first) {
                (Some(_), _) => wait(WaitOptions::NOHANG),
                (None, Some(first)) => waitpid(Some(first), WaitOptions::NOHANG),
                (None, None) => return self.members.running().is_empty(),
            };
            if let (Ok(Some(_)), Some(meter)) = (&ended, &mut self.meter) {
                meter.oom.reaped();
            }
            match ended {
                Ok(Some((pid, status))) if Some(pid) == self.members.first => self.first_ended(Some(status.as_raw())),
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return false,
                Err(_) if self.members.guard.is_some() => return true,
                // Another part of the program has taken the status.
                Err(_) => self.first_ended(None),
            }
        }
    }

    fn first_ended(&mut self, status: Option<i32>) {
        // A command may answer a shutdown with any exit code, even with 0, although its work is not done.
        let is_cut_short = self.rules.is_measured && take_term();
        self.status = if is_cut_short { Some(Signal::TERM.as_raw()) } else { status };
        self.first_ends = None;
        if is_cut_short {
            // The other processes have got it too, and may be saving a checkpoint.
            self.passed_term_at = Some(now());
        }
        if let Some(first) = self.members.first.take() {
            children::forget(first.as_raw_nonzero().get().unsigned_abs());
        }
    }

    /// Plans the stop of the processes that have outlived the first one, unless they drain a pipe or are being
    /// stopped already.
    fn stop_the_rest(&mut self, now: Time) {
        let Some(mut draining) = self.draining.take() else { return };
        if self.deadlines.taken.is_some() {
            return;
        }
        let is_job_done = self.rules.is_measured && self.passed_term_at.is_none();
        if is_job_done && draining.goes_on(&self.members, now) {
            self.draining = Some(draining);
            return;
        }
        // Many programs give up their orderly end when they get a second TERM.
        if self.passed_term_at.is_some_and(|at| now < at + self.rules.grace) {
            self.deadlines.taken = Some(Step::Term);
        }
        let term_at = now.max(draining.began + LINGER);
        self.deadlines.stop(term_at, term_at + self.rules.grace);
    }

    fn pass(&mut self, signal: i32) {
        match (Signal::from_named_raw(signal), self.members.first) {
            (Some(Signal::TERM), _) => {
                self.passed_term_at = Some(now());
                self.members.signal(&[Signal::TERM]);
            }
            // This fails if the process has changed its user.
            (Some(signal), Some(first)) => _ = kill_process(first, signal),
            _ => {}
        }
    }

    fn signal_if_due(&mut self, now: Time) {
        let is_first_signal = self.deadlines.taken.is_none();
        let step = self.deadlines.take(now);
        if step.is_some() && is_first_signal {
            // A job that is stopped while it drains a pipe has not finished its files.
            self.stopped = self.members.first.is_some() || self.draining.is_some();
            if !self.stopped {
                self.left_behind = self.members.running();
            }
        }
        if step == Some(Step::Term) {
            // A suspended process could not use its grace time.
            self.members.signal(&[Signal::TERM, Signal::CONT]);
        } else if self.deadlines.taken == Some(Step::Kill) {
            // KILL is repeated, for the processes that were started while it was sent.
            self.killed_at.get_or_insert(now);
            if let Some(confined) = &self.confined {
                confined.kill(&self.members.ids());
            }
            self.members.signal(&[Signal::KILL]);
        }
    }
}

/// Ends a wait on time, even if the machine was suspended in between.
struct Alarm {
    /// Becomes readable at the time. Only Linux has it.
    timer: Option<OwnedFd>,
}

impl Alarm {
    #[cfg(target_os = "linux")]
    fn new() -> io::Result<Alarm> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
        Ok(Alarm { timer: Some(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?) })
    }

    #[cfg(not(target_os = "linux"))]
    fn new() -> io::Result<Alarm> {
        Ok(Alarm { timer: None })
    }

    /// Sets the time. Returns the timeout that a wait needs besides the timer.
    fn set(&self, at: Time) -> Option<Duration> {
        #[cfg(target_os = "linux")]
        if let Some(timer) = &self.timer
            && let Ok(it_value) = Duration::from_micros(at.as_micros().max(1)).try_into()
        {
            use rustix::time::{Itimerspec, TimerfdTimerFlags, timerfd_settime};
            let once = Itimerspec { it_interval: Default::default(), it_value };
            if timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &once).is_ok() {
                return None;
            }
        }
        // A timeout may stand still while the machine is suspended.
        (at != Time::FAR).then(|| at.since(now()).min(LOOK_AGAIN * 10))
    }
}
