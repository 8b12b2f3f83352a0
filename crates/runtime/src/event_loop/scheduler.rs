//! The time of the current turn, and the two ways to continue in a later one: a timer, or a step on another thread.

use std::{io, thread};

use mutirao_wire::time::Time;

use super::clock::Clock;
use super::mailbox::Post;
use super::reactor::Reactor;
use super::timers::Timers;

pub(crate) struct Scheduler {
    /// The time of the current turn.
    pub(crate) now: Time,
    pub(crate) clock: Clock,
    pub(crate) timers: Timers,
    /// To be cloned for other threads.
    pub(crate) post: Post,
    /// Whether this turn did any work. A loop that turns without work is slowed down.
    pub(crate) worked: bool,
}

impl Scheduler {
    pub(super) fn new(post: Post) -> Scheduler {
        let mut clock = Clock::default();
        Scheduler { now: clock.now(), clock, timers: Timers::default(), post, worked: false }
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
        if let Err(error) = thread::Builder::new().name("background".into()).spawn(move || report(step())) {
            report_failure(Err(error));
        }
    }
}
