//! Messages from other threads to the event loop, and waking the loop.
//!
//! There is one queue, so that the messages of a thread arrive in their order: what a run prints comes before its
//! end. Sending never blocks, because the sender may be the loop itself (a run that ends while it is being started),
//! or a thread that the loop is about to wait for. The number of messages is bounded by their causes, and
//! measurements are dropped when many messages wait.
//!
//! Waking the loop costs a system call, so it is done only while the loop sleeps. Before it sleeps, the loop clears
//! the flag `awake` and then checks the queue again. A sender first queues its message and then sets the flag. So
//! either the loop sees the message, or the sender sees that it must wake the loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{fmt, io};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mio::{Registry, Token, Waker};
use mutirao_state_machine::Input;

use super::reactor::Reactor;
use crate::limits::NOTES;

/// A message to the event loop.
#[derive(Debug)]
pub(crate) enum Note {
    /// An input for the core: a measurement, or news of a store, a run, the services or a report.
    Input(Input),
    /// A step on another thread has ended.
    Continue(Continuation),
    /// The result of a name look-up.
    Resolved {
        /// The requested name.
        name: String,
        /// Its addresses, best first, or why there are none.
        found: Result<Vec<IpAddr>, String>,
    },
}

/// What the event loop does when a step has ended.
pub(crate) struct Continuation(pub(super) Box<dyn FnOnce(&mut Reactor) + Send>);

impl fmt::Debug for Continuation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Continuation")
    }
}

/// The receiving end, in the event loop.
pub(crate) struct Mailbox {
    notes: Receiver<Note>,
    /// The sending end, to be cloned for other threads.
    pub(crate) post: Post,
}

/// The sending end, in other threads. Also wakes the loop.
#[derive(Clone)]
pub(crate) struct Post {
    notes: Sender<Note>,
    bell: Arc<Bell>,
}

/// Asks the event loop to stop: the first time gracefully, the second time at once.
#[derive(Clone, Debug)]
pub(crate) struct Stopper(Arc<Bell>);

/// Wakes the event loop.
#[derive(Debug)]
struct Bell {
    waker: Waker,
    /// The loop will check the mailbox before it sleeps, because it is awake or was just woken.
    awake: AtomicBool,
    /// Requests to stop that the loop has not taken yet.
    stops: AtomicU32,
}

impl Mailbox {
    /// A mailbox that wakes the poll with an event of `token`.
    pub(crate) fn new(registry: &Registry, token: Token) -> io::Result<Mailbox> {
        let waker = Waker::new(registry, token)?;
        let bell = Arc::new(Bell { waker, awake: AtomicBool::new(false), stops: AtomicU32::new(0) });
        let (sender, notes) = unbounded();
        Ok(Mailbox { notes, post: Post { notes: sender, bell } })
    }

    /// The next message, if there is one.
    pub(crate) fn take(&self) -> Option<Note> {
        self.notes.try_recv().ok()
    }

    /// How often the loop was asked to stop since the last call.
    pub(crate) fn take_stops(&self) -> u32 {
        let stops = &self.post.bell.stops;
        if stops.load(Ordering::Acquire) == 0 { 0 } else { stops.swap(0, Ordering::AcqRel) }
    }

    /// Announces that the loop wants to sleep. `false`: it must not, because messages are waiting. `true`: the next
    /// message will wake it.
    pub(crate) fn may_sleep(&self) -> bool {
        self.post.bell.awake.swap(false, Ordering::AcqRel);
        if !self.notes.is_empty() {
            self.wakes_up();
            return false;
        }
        true
    }

    /// Announces that the loop is awake and will check the mailbox before it sleeps again.
    pub(crate) fn wakes_up(&self) {
        self.post.bell.awake.swap(true, Ordering::AcqRel);
    }
}

impl Post {
    /// Sends a message that must not be lost, and wakes the loop if it sleeps.
    pub(crate) fn send(&self, note: Note) {
        if self.notes.send(note).is_ok() && !self.bell.awake.swap(true, Ordering::AcqRel) {
            self.bell.wake();
        }
    }

    /// Has the event loop run `step` between two inputs of the core.
    pub(crate) fn run_on_loop(&self, step: impl FnOnce(&mut Reactor) + Send + 'static) {
        self.send(Note::Continue(Continuation(Box::new(step))));
    }

    /// Sends a message that a later one replaces. Drops it if many messages are waiting.
    pub(crate) fn offer(&self, note: Note) {
        if self.notes.len() < NOTES {
            self.send(note);
        }
    }

    /// A handle that can only ask the loop to stop.
    pub(crate) fn stopper(&self) -> Stopper {
        Stopper(Arc::clone(&self.bell))
    }
}

impl Stopper {
    /// Asks the loop to stop. Does nothing if it has ended.
    pub(crate) fn stop(&self) {
        self.0.stops.fetch_add(1, Ordering::AcqRel);
        // Wake the loop in any case: before it sleeps it checks messages, but not this counter.
        self.0.wake();
    }
}

impl Bell {
    fn wake(&self) {
        if let Err(error) = self.waker.wake() {
            log::warn!(target: crate::LOG, "cannot wake the event loop: {error}");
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

    const PATIENCE: Duration = Duration::from_secs(20);

    fn mailbox() -> (Poll, Mailbox) {
        let poll = Poll::new().unwrap();
        let mailbox = Mailbox::new(poll.registry(), Token(3)).unwrap();
        (poll, mailbox)
    }

    fn sample(cpu: u64) -> LoadSample {
        LoadSample { cpu: Permille::new(cpu), memory: Permille::new(6) }
    }

    /// Tokens that show up within `patience`.
    fn woken(poll: &mut Poll, patience: Duration) -> Vec<Token> {
        let mut events = Events::with_capacity(4);
        poll.poll(&mut events, Some(patience)).unwrap();
        events.iter().map(|event| event.token()).collect()
    }

    #[test]
    fn a_note_from_another_thread_wakes_the_poll() {
        let (mut poll, mailbox) = mailbox();
        assert!(mailbox.may_sleep());
        let post = mailbox.post.clone();
        let thread = std::thread::spawn(move || post.send(Note::Input(Input::LoadSample(sample(5)))));
        assert_eq!(woken(&mut poll, PATIENCE), [Token(3)]);
        thread.join().unwrap();
        assert!(matches!(mailbox.take(), Some(Note::Input(Input::LoadSample(got))) if got == sample(5)));
        assert!(mailbox.take().is_none());
    }

    #[test]
    fn who_is_awake_is_not_woken_and_does_not_fall_asleep_over_notes() {
        let (mut poll, mailbox) = mailbox();
        mailbox.wakes_up();
        mailbox.post.send(Note::Input(Input::LoadSample(sample(1))));
        assert_eq!(woken(&mut poll, Duration::ZERO), []);
        assert!(!mailbox.may_sleep());
        assert!(mailbox.take().is_some() && mailbox.may_sleep());
        for _ in 0..3 {
            mailbox.post.send(Note::Input(Input::LoadSample(sample(1))));
        }
        assert_eq!(woken(&mut poll, PATIENCE), [Token(3)]);
    }

    #[test]
    fn no_note_is_slept_over_however_tellers_and_the_loop_meet() {
        const NOTES: u64 = 50_000;
        let (mut poll, mailbox) = mailbox();
        let tellers: Vec<_> = (0..2)
            .map(|_| {
                let post = mailbox.post.clone();
                std::thread::spawn(move || {
                    (0..NOTES).for_each(|_| post.send(Note::Input(Input::LoadSample(sample(1)))))
                })
            })
            .collect();
        let mut events = Events::with_capacity(4);
        let mut count = 0;
        let give_up = Instant::now() + PATIENCE;
        while count < 2 * NOTES {
            if mailbox.may_sleep() {
                // A missed message would make the loop sleep for a long time.
                let begun = Instant::now();
                poll.poll(&mut events, Some(PATIENCE)).unwrap();
                assert!(begun.elapsed() < PATIENCE, "slept over a note");
                mailbox.wakes_up();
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
    fn many_notes_leave_samples_out_and_keep_what_must_not_be_lost() {
        let (_poll, mailbox) = mailbox();
        for _ in 0..NOTES + 10 {
            mailbox.post.offer(Note::Input(Input::LoadSample(sample(1))));
        }
        for run in 0..1000 {
            mailbox.post.send(Note::Input(Input::Finished { run: RunId(run), outcome: Outcome::Ok(Json::null()) }));
        }
        assert_eq!(std::iter::from_fn(|| mailbox.take()).count(), NOTES + 1000);
    }

    #[test]
    fn stops_are_counted() {
        let (_poll, mailbox) = mailbox();
        let stopper = mailbox.post.stopper();
        stopper.stop();
        stopper.clone().stop();
        assert_eq!(mailbox.take_stops(), 2);
        assert_eq!(mailbox.take_stops(), 0);
    }
}
