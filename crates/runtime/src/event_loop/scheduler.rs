//! Gives event loop handlers the current time, timers and background threads.
//!
//! A *step* is a closure that may block, and so runs on a background thread.

use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_wire::time::Time;

use super::clock::LoopClock;
use super::mailbox::MailboxSender;
use super::reactor::Reactor;
use super::timers::Timers;

/// How long an idle background thread waits for more work before it exits. Threads are reused because each job with
/// files needs two background tasks, and starting threads could take longer than the job.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

type BackgroundStep = Box<dyn FnOnce() + Send>;

pub(crate) struct LoopScheduler {
    /// The cached time of the current loop iteration.
    pub(crate) now: Time,
    pub(crate) clock: LoopClock,
    pub(crate) timers: Timers,
    /// The sender for the loop's mailbox, to be cloned for other threads.
    pub(crate) mailbox: MailboxSender,
    /// Whether this loop iteration did any work. A loop that spins without working is throttled.
    pub(crate) worked: bool,
    /// Hands steps to idle threads. The channel has no buffer, so it accepts a step only if a thread is waiting.
    idle: (Sender<BackgroundStep>, Receiver<BackgroundStep>),
}

impl LoopScheduler {
    pub(super) fn new(mailbox: MailboxSender) -> LoopScheduler {
        let mut clock = LoopClock::default();
        LoopScheduler { now: clock.now(), clock, timers: Timers::default(), mailbox, worked: false, idle: bounded(0) }
    }

    /// Runs `step` on a background thread, and later `then` on the event loop with its result, or with an error if no
    /// thread can be spawned. Callers must limit their own concurrency.
    pub(crate) fn in_background<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
        then: impl FnOnce(&mut Reactor, io::Result<T>) + Clone + Send + 'static,
    ) {
        let mailbox = self.mailbox.clone();
        let report = move |result| mailbox.run_on_loop(|reactor| then(reactor, result));
        let report_failure = report.clone();
        if let Err(error) = self.spawn(Box::new(move || report(step()))) {
            report_failure(Err(error));
        }
    }

    /// Runs `step` on an idle background thread, or else on a new one. Fails if that cannot be spawned.
    pub(super) fn spawn(&self, step: BackgroundStep) -> io::Result<()> {
        let Err(unsent) = self.idle.0.try_send(step) else { return Ok(()) };
        let steps = self.idle.1.clone();
        let work = move || {
            unsent.into_inner()();
            while let Ok(step) = steps.recv_timeout(IDLE_TIMEOUT) {
                step();
            }
        };
        thread::Builder::new().name("background".into()).spawn(work).map(drop)
    }
}
