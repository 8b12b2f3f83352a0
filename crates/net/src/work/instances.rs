//! Starts, checks and stops the processes of instances, as the core orders.

use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use mutirao_agree::fleet::{GRACE, Launch, Limits, ProcessNews, ProcessOrder};
use mutirao_core::CoreInput;
use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;

use crate::blocking::{Stream, http, is_timeout};
use crate::event_loop::background::Continuation;
use crate::event_loop::mailbox::Note;
use crate::event_loop::reactor::Reactor;

/// The time for the connection of a health check, and again for its answer.
const CHECK_WITHIN: Duration = Duration::from_secs(2);

/// A process under a guard. The guard ends it if this process ends, and dropping it kills it.
pub trait Guarded: Send {
    fn extend(&mut self, limits: Limits);
    fn stop(&mut self, kill_at: Time);
    /// Waits for the end, but at most for `time`.
    fn wait(&self, time: Duration);
}

/// Passes news of a process to the event loop, and blocks until that has taken them.
pub type Tell = Arc<dyn Fn(ProcessNews) + Send + Sync>;

/// Starts a process with this port. Unless it fails, it reports the output and the end from other threads.
pub type Launcher = fn(&Launch, u16, Tell) -> io::Result<Box<dyn Guarded>>;

/// The running processes, by their numbers.
pub(crate) type Processes = SortedMap<u64, Box<dyn Guarded>>;

/// Stops the instances that no other worker has taken over, and waits for their end. Unless `is_graceful`, they get
/// as little time as after the death of their worker.
pub(crate) fn stop_all(mut processes: Processes, is_graceful: bool) {
    let kill_at = crate::now() + if is_graceful { GRACE } else { Duration::from_secs(1) };
    processes.values_mut().for_each(|guarded| guarded.stop(kill_at));
    processes.values().for_each(|guarded| guarded.wait(kill_at.since(crate::now())));
}

impl Reactor {
    pub(crate) fn order_process(&mut self, process: u64, order: ProcessOrder) {
        match (order, self.processes.get_mut(&process)) {
            (ProcessOrder::Start(launch), _) => {
                let news = self.launch(process, &launch).map(ProcessNews::Started);
                let news = news.unwrap_or_else(|error| ProcessNews::Ended(format!("it cannot be started: {error}")));
                self.answer_core(CoreInput::Process(process, news));
            }
            (ProcessOrder::Extend(limits), Some(guarded)) => guarded.extend(limits),
            (ProcessOrder::Stop(kill_at), Some(guarded)) => guarded.stop(kill_at),
            (ProcessOrder::Check(address, path), Some(_)) => self.in_background(
                move || check(address, &path),
                move |reactor, result| {
                    reactor.tell_of_process(process, ProcessNews::Checked(result.map_err(|error| error.to_string())));
                },
            ),
            (_, None) => {}
        }
    }

    fn launch(&mut self, process: u64, launch: &Launch) -> io::Result<u16> {
        let launcher = self.launcher.ok_or(io::ErrorKind::Unsupported)?;
        let port = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?.local_addr()?.port();
        let post = self.mailbox.post.clone();
        let tell = move |news| {
            // Waiting keeps a process that prints without end from filling the mailbox.
            let (taken, wait) = bounded::<()>(0);
            post.send(Note::Continue(Continuation(Box::new(move |reactor| {
                reactor.tell_of_process(process, news);
                drop(taken);
            }))));
            let _ = wait.recv();
        };
        self.processes.insert(process, launcher(launch, port, Arc::new(tell))?);
        Ok(port)
    }

    fn tell_of_process(&mut self, process: u64, news: ProcessNews) {
        if matches!(news, ProcessNews::Ended(_)) {
            self.processes.remove(&process);
        }
        self.tell_core(CoreInput::Process(process, news));
    }
}

/// Requests a path. A status from 200 to 399 is a success.
fn check(address: SocketAddr, path: &str) -> io::Result<()> {
    let mut answer = http::get(Stream::connect(address, CHECK_WITHIN)?, path, address, "")?;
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
