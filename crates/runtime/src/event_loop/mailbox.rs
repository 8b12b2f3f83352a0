//! The mailbox through which other threads send messages to the event loop and wake it.
//!
//! A single queue preserves the order of each thread's messages, so a job's output arrives before its completion.
//! Sending never blocks, because the sender may be the loop itself (if a run finishes while being started) or a thread
//! that the loop is about to wait for. The number of messages is bounded by the work that produces them, and load
//! samples are dropped when the queue is long.
//!
//! Waking the loop costs a system call, so it is done only while the loop sleeps. Before it sleeps, the loop clears
//! the flag `awake` and then checks the queue again. A sender first queues its message and then sets the flag. So
//! either the loop sees the message, or the sender sees that it must wake the loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{fmt, io};

use crossbeam_channel::{Receiver, RecvError, Sender, bounded, unbounded};
use mio::{Registry, Token, Waker};
use mutirao_core::Input;

use super::reactor::Reactor;
use crate::limits::MAILBOX_SOFT_LIMIT;

/// A message to the event loop.
#[derive(Debug)]
pub(crate) enum LoopMessage {
    /// An input for the core: a measurement, or an update from a store, a run, the services or the reporter.
    Input(Input),
    /// A closure to run on the loop, typically after background work has finished.
    Continue(Continuation),
    /// The result of a DNS lookup.
    Resolved {
        /// The requested name.
        name: String,
        /// The addresses found, best first, or why there are none.
        found: Result<Vec<IpAddr>, String>,
    },
}

/// A closure that the event loop runs when a step on another thread has finished.
pub(crate) struct Continuation(pub(super) Box<dyn FnOnce(&mut Reactor) + Send>);

impl fmt::Debug for Continuation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Continuation")
    }
}

/// The receiving end, in the event loop.
pub(crate) struct LoopMailbox {
    messages: Receiver<LoopMessage>,
    /// The sending end, to be cloned for other threads.
    pub(crate) sender: MailboxSender,
}

/// The sending end, in other threads. Also wakes the loop.
#[derive(Clone)]
pub(crate) struct MailboxSender {
    messages: Sender<LoopMessage>,
    loop_waker: Arc<LoopWaker>,
}

/// A handle for stopping the event loop. The first request is graceful, and the second is immediate.
#[derive(Clone, Debug)]
pub(crate) struct Stopper(Arc<LoopWaker>);

/// Wakes the event loop.
#[derive(Debug)]
struct LoopWaker {
    waker: Waker,
    /// The loop will check the mailbox before it sleeps, because it is awake or was just woken.
    awake: AtomicBool,
    /// The number of stop requests that the loop has not handled yet.
    stops: AtomicU32,
}

impl LoopMailbox {
    /// Creates a mailbox that wakes the poller with `token`.
    pub(crate) fn new(registry: &Registry, token: Token) -> io::Result<LoopMailbox> {
        let waker = Waker::new(registry, token)?;
        let loop_waker = Arc::new(LoopWaker { waker, awake: AtomicBool::new(false), stops: AtomicU32::new(0) });
        let (sender, messages) = unbounded();
        Ok(LoopMailbox { messages, sender: MailboxSender { messages: sender, loop_waker } })
    }

    /// The next message, if there is one.
    pub(crate) fn take(&self) -> Option<LoopMessage> {
        self.messages.try_recv().ok()
    }

    /// Returns the number of stop requests since the last call.
    pub(crate) fn take_stops(&self) -> u32 {
        let stops = &self.sender.loop_waker.stops;
        if stops.load(Ordering::Acquire) == 0 { 0 } else { stops.swap(0, Ordering::AcqRel) }
    }

    /// Prepares the loop to sleep. Returns `false` if messages are pending. Otherwise, the next message will wake it.
    pub(crate) fn may_sleep(&self) -> bool {
        self.sender.loop_waker.awake.swap(false, Ordering::AcqRel);
        if !self.messages.is_empty() {
            self.mark_awake();
            return false;
        }
        true
    }

    /// Announces that the loop is awake and will check the mailbox before it sleeps again.
    pub(crate) fn mark_awake(&self) {
        self.sender.loop_waker.awake.swap(true, Ordering::AcqRel);
    }
}

impl MailboxSender {
    /// Sends a message that must not be lost, and wakes the loop if it sleeps.
    pub(crate) fn send(&self, message: LoopMessage) {
        if self.messages.send(message).is_ok() && !self.loop_waker.awake.swap(true, Ordering::AcqRel) {
            self.loop_waker.wake();
        }
    }

    /// Schedules `step` to run on the event loop, between inputs to the core.
    pub(crate) fn run_on_loop(&self, step: impl FnOnce(&mut Reactor) + Send + 'static) {
        self.send(LoopMessage::Continue(Continuation(Box::new(step))));
    }

    /// Runs `step` on the event loop and waits for its result. Fails if the node has stopped.
    pub(crate) fn query<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Reactor) -> T + Send + 'static,
    ) -> Result<T, RecvError> {
        let (sender, result) = bounded(1);
        // The caller is blocked on the receiver, so sending cannot fail.
        self.run_on_loop(move |reactor| _ = sender.send(step(reactor)));
        result.recv()
    }

    /// Passes `input` to the core, on the event loop.
    pub(crate) fn notify_core(&self, input: Input) {
        self.run_on_loop(|reactor| reactor.pass_input(input));
    }

    /// Sends a message that a later one will supersede, or drops it if the queue is long.
    pub(crate) fn send_lossy(&self, message: LoopMessage) {
        if self.messages.len() < MAILBOX_SOFT_LIMIT {
            self.send(message);
        }
    }

    /// A handle that can only ask the loop to stop.
    pub(crate) fn stopper(&self) -> Stopper {
        Stopper(Arc::clone(&self.loop_waker))
    }
}

impl Stopper {
    /// Asks the loop to stop. Does nothing if it has ended.
    pub(crate) fn stop(&self) {
        self.0.stops.fetch_add(1, Ordering::AcqRel);
        // Always wake the loop: before sleeping, it checks for messages but does not check this counter.
        self.0.wake();
    }
}

impl LoopWaker {
    fn wake(&self) {
        if let Err(error) = self.waker.wake() {
            log::warn!(target: crate::LOG, "this node may respond late, because it cannot wake its \
                 main thread: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use mio::{Events, Poll};
    use mutirao_state_machine::{LoadSample, Outcome, RunId};
    use mutirao_wire::{Json, Permille};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);

    fn mailbox() -> (Poll, LoopMailbox) {
        let poll = Poll::new().unwrap();
        let mailbox = LoopMailbox::new(poll.registry(), Token(3)).unwrap();
        (poll, mailbox)
    }

    fn sample(cpu: u64) -> LoadSample {
        LoadSample { cpu: Permille::new(cpu), memory: Permille::new(6) }
    }

    /// The poll tokens that become ready within `timeout`.
    fn woken(poll: &mut Poll, timeout: Duration) -> Vec<Token> {
        let mut events = Events::with_capacity(4);
        poll.poll(&mut events, Some(timeout)).unwrap();
        events.iter().map(|event| event.token()).collect()
    }

    #[test]
    fn a_message_from_another_thread_wakes_the_poll() {
        let (mut poll, mailbox) = mailbox();
        assert!(mailbox.may_sleep());
        let sender = mailbox.sender.clone();
        let thread = std::thread::spawn(move || sender.send(LoopMessage::Input(Input::LoadSample(sample(5)))));
        assert_eq!(woken(&mut poll, DEADLINE), [Token(3)]);
        thread.join().unwrap();
        assert!(matches!(mailbox.take(), Some(LoopMessage::Input(Input::LoadSample(got))) if got == sample(5)));
        assert!(mailbox.take().is_none());
    }

    #[test]
    fn an_awake_loop_is_not_woken_and_does_not_sleep_with_pending_messages() {
        let (mut poll, mailbox) = mailbox();
        mailbox.mark_awake();
        mailbox.sender.send(LoopMessage::Input(Input::LoadSample(sample(1))));
        assert_eq!(woken(&mut poll, Duration::ZERO), []);
        assert!(!mailbox.may_sleep());
        assert!(mailbox.take().is_some() && mailbox.may_sleep());
        for _ in 0..3 {
            mailbox.sender.send(LoopMessage::Input(Input::LoadSample(sample(1))));
        }
        assert_eq!(woken(&mut poll, DEADLINE), [Token(3)]);
    }

    #[test]
    fn no_wakeup_is_lost_however_senders_and_the_loop_interleave() {
        const NOTES: u64 = 50_000;
        let (mut poll, mailbox) = mailbox();
        let tellers: Vec<_> = (0..2)
            .map(|_| {
                let sender = mailbox.sender.clone();
                std::thread::spawn(move || {
                    (0..NOTES).for_each(|_| sender.send(LoopMessage::Input(Input::LoadSample(sample(1)))))
                })
            })
            .collect();
        let mut events = Events::with_capacity(4);
        let mut count = 0;
        let give_up = Instant::now() + DEADLINE;
        while count < 2 * NOTES {
            if mailbox.may_sleep() {
                // A missed message would make the loop sleep for a long time.
                let begun = Instant::now();
                poll.poll(&mut events, Some(DEADLINE)).unwrap();
                assert!(begun.elapsed() < DEADLINE, "slept over a note");
                mailbox.mark_awake();
            }
            while mailbox.take().is_some() {
                count += 1;
            }
            assert!(Instant::now() < give_up, "only {count} came");
        }
        for teller in tellers {
            teller.join().unwrap();
        }
    }

    #[test]
    fn a_full_mailbox_drops_samples_but_keeps_other_messages() {
        let (_poll, mailbox) = mailbox();
        for _ in 0..MAILBOX_SOFT_LIMIT + 10 {
            mailbox.sender.send_lossy(LoopMessage::Input(Input::LoadSample(sample(1))));
        }
        for run in 0..1000 {
            mailbox
                .sender
                .send(LoopMessage::Input(Input::Finished { run: RunId(run), outcome: Outcome::Ok(Json::null()) }));
        }
        assert_eq!(std::iter::from_fn(|| mailbox.take()).count(), MAILBOX_SOFT_LIMIT + 1000);
    }

    #[test]
    fn stops_are_counted() {
        let (_poll, mailbox) = mailbox();
        let stopper = mailbox.sender.stopper();
        stopper.stop();
        stopper.clone().stop();
        assert_eq!(mailbox.take_stops(), 2);
        assert_eq!(mailbox.take_stops(), 0);
    }
}
