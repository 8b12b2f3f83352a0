//! Starts, checks and stops the processes of instances, as the core orders.

use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_core::{CoreInput, CoreView};
use mutirao_group::apps::{GRACE, Launch, Limits, ProcessNews, ProcessOrder};
use mutirao_sorted::SortedMap;
use mutirao_transport::blocking::{Stream, http, is_timeout};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;

use super::listeners::ask_owner;
use crate::event_loop::mailbox::Post;
use crate::event_loop::scheduler::Scheduler;

/// The time for the connection of a health check, and again for its answer.
const CHECK_WITHIN: Duration = Duration::from_secs(2);

/// How long the download of inputs is tried again before the instance counts as failed.
pub(crate) const FETCH_WITHIN: Duration = Duration::from_secs(20);

/// How much longer a master is waited for that has a part of them.
const MASTER_FETCHES: Duration = Duration::from_secs(600);

/// A process under a guard. The guard ends it if this process ends, and dropping it kills it.
pub trait Guarded: Send {
    fn extend(&mut self, limits: Limits);
    fn stop(&mut self, kill_at: Time);
    /// Waits for the end, but at most for `time`.
    fn wait(&self, time: Duration);
    /// The ids of its processes.
    fn members(&self) -> Vec<i32>;
}

/// Passes news of a process to the event loop, and blocks until that has taken them.
pub type Tell = Arc<dyn Fn(ProcessNews) + Send + Sync>;

/// Starts a process with this port, in the directory of its inputs if it has any. Unless
/// it fails, it reports the output and the end from other threads.
pub type Launcher = fn(&Launch, u16, Option<&Path>, Tell) -> io::Result<Box<dyn Guarded>>;

/// The processes of a worker, by their numbers.
#[derive(Default)]
pub(crate) struct Processes {
    launcher: Option<Launcher>,
    running: SortedMap<u64, Running>,
    waiting: SortedMap<u64, Waiting>,
}

struct Running {
    guarded: Box<dyn Guarded>,
    /// The time between TERM and KILL.
    grace: Duration,
    has_fixed_port: bool,
}

/// A process that starts when its inputs have arrived.
struct Waiting {
    launch: Box<Launch>,
    /// When a failed download is not tried again.
    until: Time,
    /// Dropped to stop the download.
    _wanted: Sender<()>,
}

/// What becomes of a waiting process when a download of its inputs has ended.
pub(crate) enum Fetched {
    /// Its start is tried again, with the same time limit.
    Retry(Box<Launch>, Time),
    Failed(ProcessNews),
    /// It was stopped meanwhile.
    Unwanted,
}

impl Processes {
    pub(super) fn new(launcher: Option<Launcher>) -> Processes {
        Processes { launcher, ..Processes::default() }
    }

    /// Carries out an order for a process that has been started. Returns what the core must learn at once.
    pub(crate) fn order(&mut self, process: u64, order: ProcessOrder, scheduler: &Scheduler) -> Option<ProcessNews> {
        match (order, self.running.get_mut(&process)) {
            (ProcessOrder::Extend(limits), Some(it)) => it.guarded.extend(limits),
            (ProcessOrder::Stop(kill_at), Some(it)) => it.guarded.stop(kill_at),
            (ProcessOrder::Check(address, path), Some(it)) => {
                let members = it.has_fixed_port.then(|| it.guarded.members());
                let ask = move || if path.is_empty() { Ok(()) } else { check(address, &path) };
                let check = move || match members {
                    Some(members) => ask_owner(address, &members, ask),
                    None => ask(),
                };
                scheduler.in_background(check, move |reactor, result| {
                    reactor.pass_process_news(process, ProcessNews::Checked(result.map_err(|error| error.to_string())));
                });
            }
            (ProcessOrder::Extend(limits), None) => {
                self.waiting.entry(process).and_modify(|it| it.launch.limits = limits);
            }
            (ProcessOrder::Stop(_), None) => {
                let waiting = self.waiting.remove(&process);
                return waiting
                    .map(|_| ProcessNews::Ended(Cause::Other, "it was still waiting for its input files".to_owned()));
            }
            (ProcessOrder::Check(..), None) | (ProcessOrder::Start(_), _) => {}
        }
        None
    }

    /// Starts a process, in the directory of its inputs if it has any.
    pub(crate) fn start(
        &mut self,
        process: u64,
        launch: &Launch,
        files: Option<&Path>,
        node: CoreView<'_>,
        post: &Post,
    ) -> ProcessNews {
        let started = self.launch(process, launch, files, post.clone());
        started.map_or_else(|error| not_started(node, &error.to_string()), ProcessNews::Started)
    }

    /// Lets a process wait for its inputs, at most `until` then. The channel is closed when they are no longer wanted.
    pub(crate) fn await_inputs(&mut self, process: u64, launch: Box<Launch>, until: Time) -> Receiver<()> {
        let (wanted, stop) = bounded(0);
        self.waiting.insert(process, Waiting { launch, until, _wanted: wanted });
        stop
    }

    /// Ends the wait of a process with the result of a download.
    pub(crate) fn fetched(&mut self, process: u64, result: io::Result<()>, node: CoreView<'_>, now: Time) -> Fetched {
        let Some(Waiting { launch, until, .. }) = self.waiting.remove(&process) else { return Fetched::Unwanted };
        match result {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && now < until + MASTER_FETCHES => {
                Fetched::Retry(launch, until)
            }
            Err(error) if until <= now => {
                Fetched::Failed(not_started(node, &format!("the input files have not arrived: {error}")))
            }
            _ => Fetched::Retry(launch, until),
        }
    }

    fn launch(&mut self, process: u64, launch: &Launch, files: Option<&Path>, post: Post) -> io::Result<u16> {
        let launcher = self.launcher.ok_or(ErrorKind::Unsupported)?;
        let fixed = launch.spec.port.and_then(|port| u16::try_from(port).ok());
        // Other errors are left to the program, which may have the right to a low port.
        let is_taken =
            |port: &u16| TcpListener::bind((launch.host, *port)).is_err_and(|it| it.kind() == ErrorKind::AddrInUse);
        if let Some(port) = fixed.filter(is_taken) {
            return Err(io::Error::other(format!(
                "port {port} is in use by another program; end that, or change --port"
            )));
        }
        let free = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?.local_addr().map(|address| address.port());
        let port = fixed.or(launch.former_port.filter(|port| !is_taken(port))).map_or_else(free, Ok)?;
        let tell = move |news| {
            // Waiting keeps a process that prints without end from filling the mailbox.
            let (taken, wait) = bounded::<()>(0);
            post.run_on_loop(move |reactor| {
                reactor.pass_process_news(process, news);
                drop(taken);
            });
            let _ = wait.recv();
        };
        let guarded = launcher(launch, port, files, Arc::new(tell))?;
        let grace = launch.spec.stop_within.unwrap_or(GRACE);
        self.running.insert(process, Running { guarded, grace, has_fixed_port: fixed.is_some() });
        Ok(port)
    }

    /// Notes the news of a process, and returns the input that reports it.
    pub(crate) fn note(&mut self, process: u64, news: ProcessNews) -> CoreInput {
        if matches!(news, ProcessNews::Ended(..)) {
            self.running.remove(&process);
        }
        CoreInput::Process(process, news)
    }

    /// Stops the instances that no other worker has taken over, and waits for their end. Unless `is_graceful`, they get
    /// as little time as after the death of their worker.
    pub(super) fn stop_all(mut self, is_graceful: bool) {
        let began = mutirao_os::now();
        let kill_at = |grace| began + if is_graceful { grace } else { Duration::from_secs(1) };
        self.running.values_mut().for_each(|it| it.guarded.stop(kill_at(it.grace)));
        self.running.values().for_each(|it| it.guarded.wait(kill_at(it.grace).since(mutirao_os::now())));
    }
}

fn not_started(node: CoreView<'_>, why: &str) -> ProcessNews {
    ProcessNews::Ended(Cause::CannotStart, format!("it cannot be started on {}: {why}", node.identity().name))
}

/// Requests a path. A status from 200 to 399 is a success.
fn check(address: SocketAddr, path: &str) -> io::Result<()> {
    let stream = Stream::connect(address, CHECK_WITHIN).map_err(|error| match error.kind() {
        ErrorKind::ConnectionRefused => io::Error::other(format!("nothing listens at {address} (see --port)")),
        _ => error,
    });
    let mut answer = http::get(stream?, path, address, "")?;
    let status = match http::read_status(&mut answer) {
        Err(error) if is_timeout(&error) => return Err(io::Error::other("no answer in time")),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        status => status.ok().and_then(Result::ok),
    };
    // Servers log an error if the client hangs up before the response is written.
    answer.get_mut().until = Some(Instant::now() + CHECK_WITHIN / 20);
    let _ = io::copy(&mut answer.take(64 << 10), &mut io::sink());
    match status {
        Some(200..400) => Ok(()),
        Some(status) => Err(io::Error::other(format!("status {status}"))),
        None => Err(io::Error::other("the answer is not HTTP")),
    }
}
