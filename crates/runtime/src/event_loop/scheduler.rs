//! Gives event loop handlers the current time, timers and background threads.
//!
//! A *step* is a closure that may block, and so runs on a background thread.

use std::cell::Cell;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, bounded, select_biased, unbounded};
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
    /// The steps for which no thread was idle. They wait here if no further thread can be spawned.
    backlog: (Sender<BackgroundStep>, Receiver<BackgroundStep>),
    /// Whether the first thread has started. It stays, so that the backlog is served even at the limit on threads.
    has_thread: Cell<bool>,
}

impl LoopScheduler {
    pub(super) fn new(mailbox: MailboxSender) -> LoopScheduler {
        let mut clock = LoopClock::default();
        LoopScheduler {
            now: clock.now(),
            clock,
            timers: Timers::default(),
            mailbox,
            worked: false,
            idle: bounded(0),
            backlog: unbounded(),
            has_thread: Cell::new(false),
        }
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

    /// Runs `step` on an idle background thread, or else on a new one, or else on the next that is free. Fails if there
    /// is no thread and none can be spawned.
    pub(super) fn spawn(&self, step: BackgroundStep) -> io::Result<()> {
        let Err(unsent) = self.idle.0.try_send(step) else { return Ok(()) };
        self.backlog.0.send(unsent.into_inner()).expect("the scheduler holds a receiver");
        let steps = self.idle.1.clone();
        let backlog = self.backlog.1.clone();
        let is_first = !self.has_thread.get();
        let timeout = if is_first { Duration::MAX } else { IDLE_TIMEOUT };
        let next = move || {
            select_biased! {
                recv(backlog) -> step => step.ok(),
                recv(steps) -> step => step.ok(),
                default(timeout) => None,
            }
        };
        let work = move || std::iter::from_fn(next).for_each(|step: BackgroundStep| step());
        match thread::Builder::new().name("background".into()).spawn(work) {
            Err(error) if is_first => {
                drop(self.backlog.1.try_recv());
                return Err(error);
            }
            _ => self.has_thread.set(true),
        }
        Ok(())
    }
}
