//! Starts, health-checks and stops the processes of app instances on behalf of the core.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_core::{CoreView, Input};
use mutirao_group::apps::GRACE;
use mutirao_state_machine::processes::{KillDeadlines, ProcessCommand, ProcessEvent, ProcessLaunch};
use mutirao_transport::blocking::{BlockingStream, http, is_timeout};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;

use super::listeners::check_if_owned;
use crate::event_loop::mailbox::MailboxSender;
use crate::event_loop::scheduler::LoopScheduler;

/// The timeout of a health check, applied separately to connecting and to the response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to retry downloading inputs before the instance counts as failed.
pub(crate) const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// How much longer than `FETCH_TIMEOUT` to keep retrying if the master itself does not have all the inputs yet.
const MASTER_FETCH_TIMEOUT: Duration = Duration::from_secs(600);

/// A process under a watchdog, which ends it if this process exits. Dropping the handle kills the process.
pub trait WatchedProcess: Send {
    fn extend(&mut self, limits: KillDeadlines);
    fn stop(&mut self, kill_at: Time);
    /// Waits up to `time` for the process to exit.
    fn wait(&self, time: Duration);
    /// The process ids of its process tree.
    fn members(&self) -> Vec<i32>;
}

/// Passes a process event to the event loop, and blocks until the loop has handled it.
pub type ProcessEventFn = Arc<dyn Fn(ProcessEvent) + Send + Sync>;

/// Starts a process on the given port, in its input directory if it has one. On success, the process's output and exit
/// are reported from other threads.
pub type Launcher = fn(&ProcessLaunch, u16, Option<&Path>, ProcessEventFn) -> io::Result<Box<dyn WatchedProcess>>;

/// A worker's app instance processes, by process number.
#[derive(Default)]
pub(crate) struct InstanceProcesses {
    launcher: Option<Launcher>,
    running: BTreeMap<u64, RunningInstance>,
    waiting: BTreeMap<u64, WaitingInstance>,
}

struct RunningInstance {
    handle: Box<dyn WatchedProcess>,
    /// The time between TERM and KILL.
    grace: Duration,
    has_fixed_port: bool,
}

/// A process that starts when its inputs have arrived.
struct WaitingInstance {
    launch: Box<ProcessLaunch>,
    /// The deadline after which a failed download is not retried.
    until: Time,
    /// Dropped to stop the download.
    _cancel_on_drop: Sender<()>,
}

/// What happens to a waiting process when a download of its inputs has ended.
pub(crate) enum InputFetchOutcome {
    /// Try to start the process again, with the same deadline.
    Retry(Box<ProcessLaunch>, Time),
    Failed(ProcessEvent),
    /// The process was stopped meanwhile.
    Cancelled,
}

impl InstanceProcesses {
    pub(super) fn new(launcher: Option<Launcher>) -> InstanceProcesses {
        InstanceProcesses { launcher, ..InstanceProcesses::default() }
    }

    /// Executes a command for a running or waiting process. Returns an event if the core must be notified immediately.
    pub(crate) fn execute(
        &mut self,
        process: u64,
        command: ProcessCommand,
        scheduler: &LoopScheduler,
    ) -> Option<ProcessEvent> {
        match (command, self.running.get_mut(&process)) {
            (ProcessCommand::Extend(limits), Some(it)) => it.handle.extend(limits),
            (ProcessCommand::Stop(kill_at), Some(it)) => it.handle.stop(kill_at),
            (ProcessCommand::Check(address, path), Some(it)) => {
                let members = it.has_fixed_port.then(|| it.handle.members());
                let probe = move || if path.is_empty() { Ok(()) } else { check_http(address, &path) };
                let check = move || match members {
                    Some(members) => check_if_owned(address, &members, probe),
                    None => probe(),
                };
                scheduler.in_background(check, move |reactor, result| {
                    reactor
                        .pass_process_event(process, ProcessEvent::Checked(result.map_err(|error| error.to_string())));
                });
            }
            (ProcessCommand::Extend(limits), None) => {
                self.waiting.entry(process).and_modify(|it| it.launch.limits = limits);
            }
            (ProcessCommand::Stop(_), None) => {
                let waiting = self.waiting.remove(&process);
                return waiting.map(|_| {
                    ProcessEvent::Ended(
                        Cause::Other,
                        "the instance was stopped while it was still waiting for its input files".to_owned(),
                    )
                });
            }
            (ProcessCommand::Check(..), None) | (ProcessCommand::Start(_), _) => {}
        }
        None
    }

    /// Starts a process, in the directory of its inputs if it has any.
    pub(crate) fn start(
        &mut self,
        process: u64,
        launch: &ProcessLaunch,
        files: Option<&Path>,
        node: CoreView<'_>,
        mailbox: &MailboxSender,
    ) -> ProcessEvent {
        let started = self.launch(process, launch, files, mailbox.clone());
        started.map_or_else(|error| start_failure(node, &error.to_string()), ProcessEvent::Started)
    }

    /// Registers a process as waiting for its inputs, with the deadline `until`. The returned channel closes when they
    /// are no longer needed.
    pub(crate) fn await_inputs(&mut self, process: u64, launch: Box<ProcessLaunch>, until: Time) -> Receiver<()> {
        let (wanted, stop) = bounded(0);
        self.waiting.insert(process, WaitingInstance { launch, until, _cancel_on_drop: wanted });
        stop
    }

    /// Handles the result of a waiting process's input download.
    pub(crate) fn on_inputs_fetched(
        &mut self,
        process: u64,
        result: io::Result<()>,
        node: CoreView<'_>,
        now: Time,
    ) -> InputFetchOutcome {
        let Some(WaitingInstance { launch, until, .. }) = self.waiting.remove(&process) else {
            return InputFetchOutcome::Cancelled;
        };
        match result {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && now < until + MASTER_FETCH_TIMEOUT => {
                InputFetchOutcome::Retry(launch, until)
            }
            Err(error) if until <= now => {
                InputFetchOutcome::Failed(start_failure(node, &format!("the input files have not arrived: {error}")))
            }
            _ => InputFetchOutcome::Retry(launch, until),
        }
    }

    fn launch(
        &mut self,
        process: u64,
        launch: &ProcessLaunch,
        files: Option<&Path>,
        mailbox: MailboxSender,
    ) -> io::Result<u16> {
        let launcher = self.launcher.ok_or(ErrorKind::Unsupported)?;
        let fixed = launch.spec.port.and_then(|port| u16::try_from(port).ok());
        // Ignore other bind errors, because the program may be allowed to use a privileged port.
        let is_taken =
            |port: &u16| TcpListener::bind((launch.host, *port)).is_err_and(|it| it.kind() == ErrorKind::AddrInUse);
        if let Some(port) = fixed.filter(is_taken) {
            return Err(io::Error::other(format!(
                "port {port} is in use by another program; stop that program, or change --port"
            )));
        }
        let free = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?.local_addr().map(|address| address.port());
        let port = fixed.or(launch.former_port.filter(|port| !is_taken(port))).map_or_else(free, Ok)?;
        let notify = move |event| {
            // Block until the event is handled, so that a process with endless output cannot flood the mailbox.
            let (taken, wait) = bounded::<()>(0);
            mailbox.run_on_loop(move |reactor| {
                reactor.pass_process_event(process, event);
                drop(taken);
            });
            let _ = wait.recv();
        };
        let handle = launcher(launch, port, files, Arc::new(notify))?;
        let grace = launch.spec.stop_within.unwrap_or(GRACE);
        self.running.insert(process, RunningInstance { handle, grace, has_fixed_port: fixed.is_some() });
        Ok(port)
    }

    /// Records a process event, and returns the input that reports it.
    pub(crate) fn on_event(&mut self, process: u64, event: ProcessEvent) -> Input {
        if matches!(event, ProcessEvent::Ended(..)) {
            self.running.remove(&process);
        }
        Input::Process(process, event)
    }

    /// Stops the instances that no other worker has taken over, and waits for them to exit. Unless `is_graceful`, they
    /// get the same short grace period as after a worker crash.
    pub(super) fn stop_all(mut self, is_graceful: bool) {
        let began = mutirao_os::now();
        let kill_at = |grace| began + if is_graceful { grace } else { Duration::from_secs(1) };
        self.running.values_mut().for_each(|it| it.handle.stop(kill_at(it.grace)));
        self.running.values().for_each(|it| it.handle.wait(kill_at(it.grace).since(mutirao_os::now())));
    }
}

fn start_failure(node: CoreView<'_>, why: &str) -> ProcessEvent {
    ProcessEvent::Ended(Cause::CannotStart, format!("it cannot be started on {}: {why}", node.identity().name))
}

/// Performs an HTTP health check on `path`. Statuses 200 to 399 count as healthy.
fn check_http(address: SocketAddr, path: &str) -> io::Result<()> {
    let stream = BlockingStream::connect(address, CHECK_TIMEOUT).map_err(|error| match error.kind() {
        ErrorKind::ConnectionRefused => io::Error::other(format!("nothing listens at {address} (see --port)")),
        _ => error,
    });
    let mut answer = http::get(stream?, path, address, "")?;
    let status = match http::read_status(&mut answer) {
        Err(error) if is_timeout(&error) => return Err(io::Error::other("no answer in time")),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        status => status.ok().and_then(Result::ok),
    };
    // Briefly read the rest of the response, because servers log an error if the client disconnects before it is
    // written.
    answer.get_mut().deadline = Some(Instant::now() + CHECK_TIMEOUT / 20);
    let _ = io::copy(&mut answer.take(64 << 10), &mut io::sink());
    match status {
        Some(200..400) => Ok(()),
        Some(status) => Err(io::Error::other(format!("status {status}"))),
        None => Err(io::Error::other("the answer is not HTTP")),
    }
}
