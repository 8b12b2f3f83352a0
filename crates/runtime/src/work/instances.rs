//! Starts, checks and stops the processes of instances, as the core orders.

use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use mutirao_core::CoreInput;
use mutirao_group::apps::{GRACE, Launch, Limits, ProcessNews, ProcessOrder};
use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;

use super::listeners::ask_owner;
use crate::blocking::{Stream, http, is_timeout};
use crate::event_loop::background::Continuation;
use crate::event_loop::mailbox::Note;
use crate::event_loop::reactor::Reactor;

/// The time for the connection of a health check, and again for its answer.
const CHECK_WITHIN: Duration = Duration::from_secs(2);

/// How long the download of inputs is tried again before the instance counts as failed.
const FETCH_WITHIN: Duration = Duration::from_secs(20);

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

/// Stops the instances that no other worker has taken over, and waits for their end. Unless `is_graceful`, they get
/// as little time as after the death of their worker.
pub(crate) fn stop_all(Processes { mut running, .. }: Processes, is_graceful: bool) {
    let began = mutirao_os::now();
    let kill_at = |grace| began + if is_graceful { grace } else { Duration::from_secs(1) };
    running.values_mut().for_each(|it| it.guarded.stop(kill_at(it.grace)));
    running.values().for_each(|it| it.guarded.wait(kill_at(it.grace).since(mutirao_os::now())));
}

impl Reactor {
    pub(crate) fn order_process(&mut self, process: u64, order: ProcessOrder) {
        let news = match (order, self.processes.running.get_mut(&process)) {
            (ProcessOrder::Start(launch), _) => self.start_process(process, launch, self.now + FETCH_WITHIN),
            (ProcessOrder::Extend(limits), Some(it)) => return it.guarded.extend(limits),
            (ProcessOrder::Stop(kill_at), Some(it)) => return it.guarded.stop(kill_at),
            (ProcessOrder::Check(address, path), Some(it)) => {
                let members = it.has_fixed_port.then(|| it.guarded.members());
                let ask = move || if path.is_empty() { Ok(()) } else { check(address, &path) };
                let check = move || match members {
                    Some(members) => ask_owner(address, &members, ask),
                    None => ask(),
                };
                return self.in_background(check, move |reactor, result| {
                    reactor.pass_process_news(process, ProcessNews::Checked(result.map_err(|error| error.to_string())));
                });
            }
            (ProcessOrder::Extend(limits), None) => {
                self.processes.waiting.entry(process).and_modify(|it| it.launch.limits = limits);
                None
            }
            (ProcessOrder::Stop(_), None) => {
                let waiting = self.processes.waiting.remove(&process);
                waiting.map(|_| ProcessNews::Ended("it was still waiting for its input files".to_owned()))
            }
            (_, None) => None,
        };
        news.into_iter().for_each(|news| self.pass_result(CoreInput::Process(process, news)));
    }

    /// Returns `None` if the process has to wait for its inputs, which are asked for `until` then.
    fn start_process(&mut self, process: u64, launch: Box<Launch>, until: Time) -> Option<ProcessNews> {
        let files = launch.spec.input.as_ref().and_then(|_| self.directory_of(launch.fence));
        if launch.spec.input.is_none() || files.is_some() {
            let started = self.launch(process, &launch, files.as_deref());
            return Some(started.map_or_else(|error| self.not_started(&error.to_string()), ProcessNews::Started));
        }
        let (wanted, stop) = bounded(0);
        self.fetch_for_instance(&launch, stop, move |reactor, result| {
            let Some(Waiting { launch, until, .. }) = reactor.processes.waiting.remove(&process) else { return };
            let news = match result {
                Err(error) if error.kind() == ErrorKind::ResourceBusy && reactor.now < until + MASTER_FETCHES => {
                    reactor.start_process(process, launch, until)
                }
                Err(error) if until <= reactor.now => {
                    Some(reactor.not_started(&format!("the input files have not arrived: {error}")))
                }
                _ => reactor.start_process(process, launch, until),
            };
            news.into_iter().for_each(|news| reactor.pass_process_news(process, news));
        });
        self.processes.waiting.insert(process, Waiting { launch, until, _wanted: wanted });
        None
    }

    fn not_started(&self, why: &str) -> ProcessNews {
        ProcessNews::Ended(format!("it cannot be started on {}: {why}", self.node.view().identity().name))
    }

    fn launch(&mut self, process: u64, launch: &Launch, files: Option<&Path>) -> io::Result<u16> {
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
        let post = self.mailbox.post.clone();
        let tell = move |news| {
            // Waiting keeps a process that prints without end from filling the mailbox.
            let (taken, wait) = bounded::<()>(0);
            post.send(Note::Continue(Continuation(Box::new(move |reactor| {
                reactor.pass_process_news(process, news);
                drop(taken);
            }))));
            let _ = wait.recv();
        };
        let guarded = launcher(launch, port, files, Arc::new(tell))?;
        let grace = launch.spec.stop_within.unwrap_or(GRACE);
        self.processes.running.insert(process, Running { guarded, grace, has_fixed_port: fixed.is_some() });
        Ok(port)
    }

    fn pass_process_news(&mut self, process: u64, news: ProcessNews) {
        if matches!(news, ProcessNews::Ended(_)) {
            self.processes.running.remove(&process);
        }
        self.pass_core_input(CoreInput::Process(process, news));
    }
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
