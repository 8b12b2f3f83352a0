//! The time of the current turn, and the two ways to continue in a later one: a timer, or a step on another thread.

use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_wire::time::Time;

use super::clock::Clock;
use super::mailbox::Post;
use super::reactor::Reactor;
use super::timers::Timers;

/// How long a thread waits for another step. Each job with files has two, and may be shorter than starting threads.
const IDLE_FOR: Duration = Duration::from_secs(1);

type Step = Box<dyn FnOnce() + Send>;

pub(crate) struct Scheduler {
    /// The time of the current turn.
    pub(crate) now: Time,
    pub(crate) clock: Clock,
    pub(crate) timers: Timers,
    /// To be cloned for other threads.
    pub(crate) post: Post,
    /// Whether this turn did any work. A loop that turns without work is slowed down.
    pub(crate) worked: bool,
    /// It has no buffer, so it takes a step only if a thread is waiting.
    idle: (Sender<Step>, Receiver<Step>),
}

impl Scheduler {
    pub(super) fn new(post: Post) -> Scheduler {
        let mut clock = Clock::default();
        Scheduler { now: clock.now(), clock, timers: Timers::default(), post, worked: false, idle: bounded(0) }
    }

    /// Runs `step` on a thread of its own, and `then` with its result in a later turn. If no thread can be started,
    /// that is the result. Callers limit how many steps run at once.
    pub(crate) fn in_background<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        then: impl FnOnce(&mut Reactor, io::Result<T>) + Clone + Send + 'static,
    ) {
        let post = self.post.clone();
        let report = move |result| post.run_on_loop(|reactor| then(reactor, result));
        let report_failure = report.clone();
        let Err(unsent) = self.idle.0.try_send(Box::new(move || report(step()))) else { return };
        let steps = self.idle.1.clone();
        let work = move || {
            unsent.into_inner()();
            while let Ok(step) = steps.recv_timeout(IDLE_FOR) {
                step();
            }
        };
        if let Err(error) = thread::Builder::new().name("background".into()).spawn(work) {
            report_failure(Err(error));
        }
    }
}
