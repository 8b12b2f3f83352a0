//! The owner's side of a tree on Unix: starts a guard, gives it orders, and takes its place if it is lost.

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
use mutirao_wire::Stream;
use mutirao_wire::time::Time;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::SendFlags;
use rustix::process::{Pid, Signal};

use super::link::{Link, Order, Report, Start, line};
use super::members::Members;
use super::this_process::{myself, word_for};
use super::{End, Lease, Rules, Streams, children, guard, meter};
use crate::confine::Cell;

/// How long a dropped tree is waited for.
const DROP_TAKES: Duration = Duration::from_secs(1);

/// How much is read from the outputs of a tree that has ended, in bytes. Its two pipes cannot hold more, so the rest
/// comes from a process that has escaped.
const LAST_BYTES: usize = 2 << 20;

thread_local! {
    /// The guards without a tree, by [`Kind`], which this thread uses for its next ones. They end with the thread.
    static SPARES: RefCell<Vec<(Kind, Guard)>> = const { RefCell::new(Vec::new()) };
}

/// Which trees a guard keeps. It cannot get back the variables, the priority and the network that it gives up for them.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Free { yields: bool },
    Confined { is_guest: bool, has_network: bool, yields: bool },
}

/// A guard, as its owner sees it. Dropping it kills it.
struct Guard {
    link: Link,
    /// `None` if it is a thread.
    process: Option<Child>,
}

impl Guard {
    fn start(rules: Rules, cell: Option<&Cell>) -> io::Result<Guard> {
        let (ours, theirs) = children::open_privately(UnixStream::pair)?;
        let link = Link::new(ours);
        let Some(mut command) = myself(word_for(cell)) else {
            if cell.is_some() {
                return Err(io::Error::other("only a guard process can confine it"));
            }
            thread::Builder::new().name("guard".to_owned()).spawn(move || guard::serve(theirs, None))?;
            return Ok(Guard { link, process: None });
        };
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
        // In its own group, the guard gets neither Ctrl-C nor a KILL that is meant for the group of its owner. If it
        // gets none here, it begins a whole session. That is avoided where no terminal is to be left, because Linux may
        // share the CPU among sessions without regard to `nice`. A guard that yields lowers its whole session.
        if let Some(cell) = cell {
            cell.clear_variables(&mut command);
        } else if !rules.yields && (!rules.is_detached || File::open("/dev/tty").is_err()) {
            command.process_group(0);
        }
        let started = children::start_guard(&mut command);
        let process = started.map_err(|error| io::Error::other(format!("cannot start a guard process: {error}")))?;
        Ok(Guard { link, process: Some(process) })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // Both fail only if the process has been reaped.
            let _ = process.kill().and_then(|()| process.wait());
            children::forget(process.id());
        }
    }
}

/// What the two handles of a tree share.
pub(super) struct Shared {
    state: Mutex<State>,
    ended: Condvar,
}

pub(super) struct State {
    /// `None` after the end, when the guard may have another tree.
    pub(super) socket: Option<Arc<UnixStream>>,
    pub(super) members: Members,
    /// The bytes that it had when it was killed for the common budget.
    pub(super) evicted_at: Option<u64>,
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // The data is consistent even after a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives orders for a tree. They never wait, and have no effect after its end. Dropping it kills the tree.
pub struct Tree {
    shared: Arc<Shared>,
    /// The pipe on which the lease is extended.
    extensions: Option<PipeWriter>,
}

impl Tree {
    /// Has a guard start the program with the arguments, variables and directory of `command`. This does not wait for
    /// the start, so the [`Ending`] tells if the program cannot be started. Some thread must wait for that.
    pub fn spawn(command: &Command, streams: Streams, rules: Rules) -> io::Result<(Tree, Ending)> {
        Tree::spawn_in(None, command, streams, rules)
    }

    /// Like [`Tree::spawn`], and confined if there is a cell.
    pub fn spawn_in(
        cell: Option<&Cell>,
        command: &Command,
        streams: Streams,
        rules: Rules,
    ) -> io::Result<(Tree, Ending)> {
        let yields = rules.yields;
        let kind = cell.map_or(Kind::Free { yields }, |cell| Kind::Confined {
            is_guest: cell.is_guest,
            has_network: cell.has_network,
            yields,
        });
        let start = Start::of(command, rules, cell.cloned())?;
        let mark = start.mark.clone();
        let order = Order::Start(Box::new(start));
        let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let mut streams: Vec<OwnedFd> =
            streams.into_iter().map(|it| it.map_or_else(null, Ok)).collect::<Result<_, _>>()?;
        let mut extensions = None;
        if rules.lease.is_some() {
            let (reader, writer) = super::pipe()?;
            rustix::io::ioctl_fionbio(&reader, true)?;
            rustix::io::ioctl_fionbio(&writer, true)?;
            streams.push(reader.into());
            extensions = Some(writer);
        }
        let sent: Vec<BorrowedFd<'_>> = streams.iter().map(AsFd::as_fd).collect();
        let spare = SPARES.with_borrow_mut(|spares| Some(spares.extract_if(.., |spare| spare.0 == kind).last()?.1));
        let guard = match spare.filter(|spare| rules.is_detached && spare.link.send(&order, &sent).is_ok()) {
            Some(spare) => spare,
            None => Guard::start(rules, cell).and_then(|guard| guard.link.send(&order, &sent).map(|()| guard))?,
        };
        let id = guard.process.as_ref().map(|process| process.id().cast_signed());
        let is_nested = cell.is_some_and(|cell| cell.has_namespaces);
        let members = Members { guard: id, is_nested, first: None, group: None, mark };
        let state = Mutex::new(State { socket: Some(Arc::clone(&guard.link.socket)), members, evicted_at: None });
        let shared = Arc::new(Shared { state, ended: Condvar::new() });
        if rules.is_measured {
            super::budget::register(&shared);
        }
        // The ids that a guard in namespaces reports mean other processes here.
        let leads_group = rules.group.is_none() && !is_nested;
        let ending = Ending {
            shared: Arc::clone(&shared),
            guard: Some(guard),
            kind,
            leads_group,
            id: None,
            has_first: true,
            end: None,
            _outputs: if rules.is_measured { streams.split_off(1) } else { Vec::new() },
        };
        Ok((Tree { shared, extensions }, ending))
    }

    /// Sends TERM to every process, and KILL after `grace`. Without a grace time, only KILL is sent.
    pub fn stop(&self, grace: Duration) {
        self.stop_by(now() + grace);
    }

    /// Like [`Tree::stop`], with the time of KILL. The earliest of several times applies.
    pub fn stop_by(&self, kill_at: Time) {
        self.order(&Order::Stop(kill_at));
    }

    /// Extends the lease, unless it has run out.
    pub fn extend(&self, lease: Lease) {
        if let Some(mut pipe) = self.extensions.as_ref() {
            // This fails if the tree has ended. If the pipe is full, it holds a lease at whose end the guard empties
            // it.
            let _: io::Result<usize> = pipe.write(&line(&lease));
        }
    }

    /// Passes a signal on: TERM to every process, and any other to the first one. No KILL is planned.
    pub fn pass(&self, signal: i32) {
        self.order(&Order::Pass(signal));
    }

    /// Raises its memory limit, if it has one, to this many bytes.
    pub fn raise_memory(&self, bytes: u64) {
        self.order(&Order::RaiseMemory(bytes));
    }

    /// Gives up a guard that hangs. The thread that waits for the end then kills the tree and the guard.
    pub fn abandon_guard(&self) {
        if let Some(socket) = &self.shared.state().socket {
            // This fails if the guard is gone, which has the same effect.
            let _: io::Result<()> = socket.shutdown(Shutdown::Both);
        }
    }

    /// The id and name of processes that cannot be stopped, because they have changed their user.
    pub fn unstoppable(&self) -> Vec<String> {
        let state = self.shared.state();
        if state.socket.is_some() { state.members.unstoppable() } else { Vec::new() }
    }

    /// The ids of its processes. Needs Linux.
    pub fn members(&self) -> Vec<i32> {
        let state = self.shared.state();
        if state.socket.is_some() { state.members.ids() } else { Vec::new() }
    }

    /// Suspends its processes, or lets them go on. A stop lets them go on too. Needs Linux.
    pub fn suspend(&self, is_suspended: bool) {
        let state = self.shared.state();
        if state.socket.is_some() {
            state.members.signal(&[if is_suspended { Signal::STOP } else { Signal::CONT }]);
        }
    }

    /// Whether every process has ended.
    pub fn has_ended(&self) -> bool {
        self.shared.state().socket.is_none()
    }

    /// Waits until every process has ended, but at most for `time`.
    pub fn wait(&self, time: Duration) {
        drop(self.shared.ended.wait_timeout_while(self.shared.state(), time, |state| state.socket.is_some()));
    }

    fn order(&self, order: &Order) {
        if let Some(socket) = &self.shared.state().socket {
            // This fails if the guard hangs or is gone. Its lease, or the thread that waits, then ends the tree.
            let _ = rustix::net::send(socket, &line(order), SendFlags::DONTWAIT);
        }
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        if self.shared.state().socket.is_some() {
            self.stop(Duration::ZERO);
            self.wait(DROP_TAKES);
            self.abandon_guard();
        }
    }
}

/// Waits for the end of a tree. Dropping it kills the tree.
pub struct Ending {
    shared: Arc<Shared>,
    /// `None` if the guard is lost.
    guard: Option<Guard>,
    kind: Kind,
    leads_group: bool,
    id: Option<u32>,
    /// Whether the first process has not ended.
    has_first: bool,
    end: Option<io::Result<End>>,
    /// The outputs of a measured tree stay open here. Its end then wakes the owner once, and not for each of them too.
    _outputs: Vec<OwnedFd>,
}

impl Ending {
    /// Waits for the start, and returns the id of the first process. `None`: [`Ending::wait`] tells why there is none.
    pub fn started(&mut self) -> Option<u32> {
        while self.id.is_none() && self.end.is_none() {
            self.listen();
        }
        self.id
    }

    /// Waits until the first process has ended. Others may still be using their grace time.
    pub fn wait_for_first(&mut self) {
        while self.has_first && self.end.is_none() {
            self.listen();
        }
    }

    /// Waits until every process has ended. Fails if the program could not be started.
    pub fn wait(mut self) -> io::Result<End> {
        loop {
            if let Some(end) = self.end.take() {
                return end;
            }
            self.listen();
        }
    }

    /// Like [`Ending::wait`], but meanwhile writes `input`, and passes what arrives on the two `outputs` to `take`.
    /// That returns the time at which it wants to be called without output. The guard is kept for the next tree.
    pub fn follow(
        mut self,
        mut input: Option<(PipeWriter, &[u8])>,
        outputs: [PipeReader; 2],
        mut take: impl FnMut(Option<(Stream, &[u8])>) -> Option<Instant>,
    ) -> io::Result<End> {
        if let Some((pipe, _)) = &input {
            rustix::io::ioctl_fionbio(pipe, true)?;
        }
        let mut outputs = Vec::from_iter([Stream::Out, Stream::Err].into_iter().zip(outputs));
        let mut bytes = [0; 8 * 1024];
        let mut wake_at: Option<Instant> = None;
        let mut last_bytes = 0;
        while self.end.is_none() || (!outputs.is_empty() && last_bytes < LAST_BYTES) {
            let has_ended = self.end.is_some();
            let guard = self.guard.as_ref().filter(|_| !has_ended);
            let mut sources = Vec::from_iter(outputs.iter().map(|(_, pipe)| PollFd::new(pipe, PollFlags::IN)));
            sources.extend(guard.map(|guard| PollFd::new(&guard.link.socket, PollFlags::IN)));
            sources.extend(input.as_ref().map(|(pipe, _)| PollFd::new(pipe, PollFlags::OUT)));
            let left = wake_at.map(|at| at.saturating_duration_since(Instant::now()));
            let timeout = if has_ended { Some(Duration::ZERO) } else { left };
            match poll(&mut sources, timeout.and_then(|timeout| timeout.try_into().ok()).as_ref()) {
                Ok(0) if has_ended => break,
                Ok(0) => wake_at = take(None),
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
                last_bytes += if has_ended { count } else { 0 };
                wake_at = take(Some((*stream, &bytes[..count])));
                true
            });
            if !has_ended && ready.next() == Some(true) {
                self.listen();
            }
            input = input.filter(|_| self.end.is_none()).and_then(write_some);
        }
        let usage = self.end.as_ref().and_then(|end| end.as_ref().ok()?.usage);
        let spare = self.guard.take().filter(|_| usage.is_none_or(meter::leaves_guard_usable));
        SPARES.with_borrow_mut(|spares| spares.extend(spare.map(|guard| (self.kind, guard))));
        self.wait()
    }

    /// Waits for the next reports of the guard.
    fn listen(&mut self) {
        let Some(guard) = self.guard.as_mut().and_then(|guard| guard.link.receive().then_some(guard)) else {
            return self.kill_with_guard();
        };
        for report in Vec::from_iter(std::iter::from_fn(|| guard.link.take())) {
            match report {
                Report::Started(id) => {
                    self.id = Some(id.unsigned_abs());
                    self.shared.state().members.group = Pid::from_raw(id).filter(|_| self.leads_group);
                }
                Report::FirstEnded => self.has_first = false,
                Report::Failed { code: Some(code), .. } => self.conclude(Err(io::Error::from_raw_os_error(code))),
                Report::Failed { text, .. } => self.conclude(Err(io::Error::new(io::ErrorKind::InvalidInput, text))),
                Report::Ended {
                    status,
                    stopped,
                    killed,
                    left_behind,
                    survivors,
                    usage,
                    excess,
                    oom_suspect,
                    busy_threads,
                    breach,
                    denied,
                    doubts,
                } => {
                    if !survivors.is_empty() {
                        log::warn!("these processes cannot be stopped and go on: {}", survivors.join(", "));
                    }
                    let status = status.map(ExitStatus::from_raw);
                    let evicted_at = self.shared.state().evicted_at;
                    self.conclude(Ok(End {
                        status,
                        stopped,
                        killed,
                        left_behind,
                        usage,
                        excess,
                        oom_suspect: evicted_at.or(oom_suspect),
                        is_over_budget: evicted_at.is_some(),
                        busy_threads,
                        breach,
                        denied,
                        doubts,
                    }));
                }
            }
        }
    }

    /// Kills the tree without the help of its guard, and the guard too.
    fn kill_with_guard(&mut self) {
        let mut members = self.shared.state().members.clone();
        let kill = |members: &Members| {
            for _ in 0..200 {
                members.signal(&[Signal::KILL]);
                if members.running().is_empty() {
                    break;
                }
                thread::sleep(Duration::from_millis(2));
            }
        };
        kill(&members);
        self.guard = None;
        // The children of a dead guard have been adopted by another process.
        members.guard = None;
        kill(&members);
        self.conclude(Ok(End { killed: true, ..End::default() }));
    }

    fn conclude(&mut self, end: io::Result<End>) {
        self.end = Some(end);
        self.shared.state().socket = None;
        self.shared.ended.notify_all();
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        if self.shared.state().socket.is_some() {
            self.kill_with_guard();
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
