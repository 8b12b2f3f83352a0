//! The guard process: runs the command, receives orders from `node elect`, and stops the process tree in time.
//!
//! Its standard input is a socket to `node elect`. The first message contains the command's standard input as a file
//! descriptor. The guard has its own process group, so that it does not get Ctrl-C from a terminal.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_command::exit;
use mutirao_net as net;
use mutirao_service::tree;
use mutirao_service::tree::{Placement, Stop, Tree};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

use super::alarm::Alarm;
use super::guard::{self, Action, Event, Guard, Order, Report};
use super::{Exit, program};

/// First argument that starts a guard.
pub(super) const WORD: &str = "__elect-guard";

/// How often to check for processes that cannot be stopped.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Argument for a command with its own process group.
pub(super) const OWN_GROUP: &str = "own";

/// Messages from the threads of a guard.
enum Note {
    Event(Event),
    /// The first process of the command has ended.
    Ended,
    /// A child of this process has ended.
    #[cfg(target_os = "linux")]
    Reap,
}

/// Arguments: `GROUP COMMAND ARG..`. GROUP is the process group for the command, or `own`.
pub(super) fn run(mut args: impl Iterator<Item = OsString>) -> u8 {
    let group = args.next().and_then(|group| group.into_string().ok());
    let group = group.and_then(|group| if group == OWN_GROUP { Some(None) } else { group.parse().ok().map(Some) });
    let place = group.map(|group| Placement { group, adopts: cfg!(target_os = "linux") });
    let (Some(place), command @ [_, ..]) = (place, &args.collect::<Vec<_>>()[..]) else {
        return exit::error(exit::USAGE, "this is an internal part of node elect, not a command");
    };
    match keep(place, command) {
        Ok(()) => exit::OK,
        Err(error) => exit::error(exit::FAILURE, format!("guard: {error}")),
    }
}

fn keep(place: Placement, command: &[OsString]) -> io::Result<()> {
    ignore_signals()?;
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let input = receive(&socket)?;
    let (notes, told) = unbounded();
    let orders = (socket.try_clone()?, notes.clone());
    thread::Builder::new().name("orders".to_owned()).spawn(move || read_orders(orders.0, &orders.1))?;
    let rings = notes.clone();
    let alarm = Alarm::new(move || drop(rings.send(Note::Event(Event::Wake))))?;
    let mut keeper = GuardProcess { socket, notes, place, input: Some(input), tree: None, told: String::new() };
    let mut guard = Guard::default();
    loop {
        let event = match told.recv() {
            Ok(Note::Event(event)) => event,
            #[cfg(target_os = "linux")]
            Ok(Note::Reap) => {
                tree::reap_orphans();
                continue;
            }
            Ok(Note::Ended) | Err(_) => {
                keeper.finish(guard.has_stopped(), &told);
                return Ok(());
            }
        };
        // Check at each renewal whether the command can still be stopped.
        let looks = matches!(event, Event::Order(Order::Good { .. })) && keeper.tree.is_some();
        for action in guard.handle(event, net::now()) {
            match (action, &keeper.tree) {
                (Action::Start, _) => {
                    if let Err(error) = keeper.start(command) {
                        keeper.report(&Report::Failed(error.to_string()));
                        return Ok(());
                    }
                }
                (Action::Leave, _) => {
                    keeper.report(&Report::Failed("the lease was about to expire".to_owned()));
                    return Ok(());
                }
                (Action::Pass(signal), Some(tree)) => tree.pass(signal),
                (Action::Ask, Some(tree)) => tree.signal(Stop::Gracefully),
                (Action::Kill, Some(tree)) => {
                    tree.signal(Stop::Kill);
                    keeper.report_unstoppable();
                }
                (Action::Pass(_) | Action::Ask | Action::Kill, None) => {}
            }
        }
        if looks {
            keeper.report_unstoppable();
        }
        alarm.set(guard.deadline());
    }
}

/// Resources of the guard.
struct GuardProcess {
    socket: UnixStream,
    notes: Sender<Note>,
    place: Placement,
    /// Standard input for the command.
    input: Option<OwnedFd>,
    tree: Option<Tree>,
    /// Processes that cannot be stopped and have been reported to `node elect`.
    told: String,
}

impl GuardProcess {
    /// Starts the command. Must run on the main thread of this process, because the system kills the command when its
    /// parent thread ends.
    fn start(&mut self, command: &[OsString]) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        {
            let own = i32::try_from(std::process::id()).ok().and_then(rustix::process::Pid::from_raw);
            rustix::process::set_child_subreaper(own)?;
            let notes = self.notes.clone();
            let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGCHLD])?;
            let reap = move || signals.forever().all(|_| notes.send(Note::Reap).is_ok());
            thread::Builder::new().name("children".to_owned()).spawn(reap)?;
        }
        let mut first = program::myself()?;
        first.arg(program::TRAMPOLINE).arg(std::process::id().to_string()).args(command);
        first.stdin(self.input.take().map_or_else(Stdio::null, Stdio::from));
        let tree = Tree::spawn_at(&mut first, self.place)?;
        let notes = self.notes.clone();
        tree.when_ended(move || drop(notes.send(Note::Ended)))?;
        self.tree = Some(tree);
        Ok(())
    }

    /// Reports processes of the command that run as another user, if they have changed. Returns whether there are any.
    fn report_unstoppable(&mut self) -> bool {
        let unstoppable = self.tree.as_ref().map(Tree::unstoppable).unwrap_or_default();
        let text = unstoppable
            .iter()
            .map(|(id, name)| format!("{id} {name}").trim().to_owned())
            .collect::<Vec<_>>()
            .join(", ");
        if !text.is_empty() && text != self.told {
            self.report(&Report::Foreign(text.clone()));
            self.told = text;
        }
        !unstoppable.is_empty()
    }

    /// Called when the command has ended: stops its remaining processes. Waits for those that cannot be stopped, so
    /// that the lease stays held.
    fn finish(&mut self, stopped: bool, told: &Receiver<Note>) {
        self.tree.iter().for_each(|tree| tree.signal(Stop::Kill));
        while self.report_unstoppable() {
            let _ = told.recv_timeout(LOOK_AGAIN);
            #[cfg(target_os = "linux")]
            tree::reap_orphans();
        }
        let status = self.tree.take().and_then(Tree::end);
        self.report(&Report::Ended { exit: status.map_or(Exit::Signal(9), how), stopped });
    }

    fn report(&mut self, report: &Report) {
        // Errors are ignored, since `node elect` may be gone.
        let _: io::Result<()> = self.socket.write_all(&guard::line(report));
    }
}

/// How a process ended.
fn how(status: ExitStatus) -> Exit {
    match (status.code(), status.signal()) {
        (Some(code), _) => Exit::Code(u8::try_from(code & 0xff).unwrap_or(exit::FAILURE)),
        (None, Some(signal)) => Exit::Signal(signal),
        (None, None) => Exit::Code(exit::FAILURE),
    }
}

/// Ignores termination signals, because the guard must outlive the command. It installs a handler instead of ignoring
/// them, since the command would inherit ignored signals. Signals that were ignored before stay ignored.
fn ignore_signals() -> io::Result<()> {
    let nothing = Arc::<AtomicBool>::default();
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2] {
        if !net::is_ignored(signal) {
            signal_hook::flag::register(signal, Arc::clone(&nothing))?;
        }
    }
    Ok(())
}

/// Receives the file descriptor from the first message.
fn receive(socket: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut extra = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut extra, RecvFlags::CMSG_CLOEXEC)?;
    let received = extra.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    received.ok_or_else(|| io::Error::other("the standard input for the command was not received"))
}

/// Reads orders until `node elect` is gone.
fn read_orders(socket: UnixStream, notes: &Sender<Note>) {
    for line in BufReader::new(socket).lines().map_while(Result::ok) {
        match guard::parse(&line) {
            Some(order) if notes.send(Note::Event(Event::Order(order))).is_ok() => {}
            Some(_) => return,
            // An unknown order does not extend the time of the command.
            None => log::error!("guard: unknown order `{line}`"),
        }
    }
    let _ = notes.send(Note::Event(Event::Orphaned));
}
