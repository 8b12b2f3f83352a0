//! A link to the core for another thread of this process. It passes no socket and no check, so it works whatever the
//! node demands of its callers, and its holder must check the rights of those for whom it asks.

use std::io;

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_core::CoreView;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::{Input, LinkId};
use mutirao_wire::time::Time;
use mutirao_wire::{Event, EventKind, Message};

pub use super::controls::{Controls, LabRequest};
use super::mailbox::{Note, Post};
use super::reactor::Reactor;
pub use super::reload::Reload;
use crate::{Launch, RunError, Stop, Watcher};

pub(crate) const INSIDE_LINK: LinkId = LinkOwner::Thread.link(0);

/// Events are dropped while this many items wait for the other thread.
const MAX_WAITING: usize = 20_000;

/// What the node tells the other thread.
pub enum Heard {
    /// An answer. It is never dropped, so the other thread must limit its open requests.
    Answer(Message),
    /// Any event but the end of a job.
    Event(Event),
}

/// The end of the other thread.
pub struct Inside {
    post: Post,
    /// Disconnects when the node has ended.
    pub heard: Receiver<Heard>,
}

impl Inside {
    /// A handle for a further thread.
    pub fn controls(&self) -> Controls {
        Controls(self.post.clone())
    }

    /// Sends a request without waiting for its answer.
    pub fn send(&self, message: Message) {
        self.post.run_on_loop(|reactor| reactor.pass_input(Input::Message { link: INSIDE_LINK, message }));
    }

    /// Runs `read` on the node's thread and waits for its result. `None` if the node has ended.
    pub fn look<T: Send + 'static>(&self, read: fn(CoreView<'_>, Time) -> T) -> Option<T> {
        self.post.look(read)
    }
}

/// The end of the event loop. It never blocks.
#[derive(Default)]
pub(crate) struct InsideSender(Option<Sender<Heard>>);

impl InsideSender {
    pub(crate) fn answer(&self, mut message: Message) {
        message.body.take_extra();
        if let Some(sender) = &self.0 {
            let _ = sender.send(Heard::Answer(message));
        }
    }

    pub(crate) fn event(&self, event: &Event) {
        if let Some(sender) = self.0.as_ref().filter(|it| event.kind != EventKind::JobEnded && it.len() < MAX_WAITING) {
            let _ = sender.send(Heard::Event(event.clone()));
        }
    }
}

/// Like [`crate::run`], and gives `start` a link to the node. What `start` returns is dropped after the node has ended.
pub fn run_beside<T>(
    launch: Launch,
    watcher: &mut dyn Watcher,
    start: impl FnOnce(Inside) -> io::Result<T>,
) -> Result<Stop, RunError> {
    let here = launch.listener.local_addr();
    let mut reactor = Reactor::new(launch)?;
    reactor.poller.watch_signals()?;
    let (sender, heard) = unbounded();
    reactor.observers.inside = InsideSender(Some(sender));
    let post = reactor.scheduler.post.clone();
    post.send(Note::Input(Input::LinkOpened { link: INSIDE_LINK, local: here, remote: here }));
    let _beside = start(Inside { post, heard })?;
    reactor.run(watcher)
}
