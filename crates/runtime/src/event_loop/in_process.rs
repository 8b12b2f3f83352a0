//! A link to the core for another thread of this process. It bypasses sockets and access checks, so it works whatever
//! the node requires of its callers. Its holder must check the rights of those on whose behalf it sends requests.

use std::io;

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_core::{CoreView, Input};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_wire::time::Time;
use mutirao_wire::{Event, EventKind, Message};

pub use super::controls::{LabRequest, NodeControls};
use super::mailbox::{LoopMessage, MailboxSender};
use super::reactor::Reactor;
pub use super::reload::WorkerReload;
use crate::{NodeLaunch, RunError, Stop, Watcher};

pub(crate) const IN_PROCESS_LINK: LinkId = LinkOwner::Thread.link(0);

/// The queue length at which further events for the other thread are dropped.
const MAX_WAITING: usize = 20_000;

/// A message from the node to the other thread.
pub enum InProcessMessage {
    /// An answer. Answers are never dropped, so the receiving thread must limit its outstanding requests.
    Answer(Message),
    /// Any event except `JobEnded`.
    Event(Event),
}

/// The other thread's end of the link.
pub struct InProcessLink {
    mailbox: MailboxSender,
    /// Messages from the node. The channel disconnects when the node stops.
    pub incoming: Receiver<InProcessMessage>,
}

impl InProcessLink {
    /// Returns a control handle that can be passed to another thread.
    pub fn controls(&self) -> NodeControls {
        NodeControls(self.mailbox.clone())
    }

    /// Sends a request without waiting for its answer.
    pub fn send(&self, message: Message) {
        self.mailbox.run_on_loop(|reactor| reactor.pass_input(Input::Message { link: IN_PROCESS_LINK, message }));
    }

    /// Runs `read` on the node's thread and waits for its result. `None` if the node has ended.
    pub fn inspect<T: Send + 'static>(&self, read: fn(CoreView<'_>, Time) -> T) -> Option<T> {
        self.mailbox.inspect(read)
    }
}

/// The event loop's end of the link. It never blocks.
#[derive(Default)]
pub(crate) struct InProcessSender(Option<Sender<InProcessMessage>>);

impl InProcessSender {
    pub(crate) fn answer(&self, message: Message) {
        if let Some(sender) = &self.0 {
            let _ = sender.send(InProcessMessage::Answer(message));
        }
    }

    pub(crate) fn event(&self, event: &Event) {
        if let Some(sender) = self.0.as_ref().filter(|it| event.kind != EventKind::JobEnded && it.len() < MAX_WAITING) {
            let _ = sender.send(InProcessMessage::Event(event.clone()));
        }
    }
}

/// Like [`crate::run`], but passes `start` a link to the node. The value that `start` returns is dropped after the node
/// stops.
pub fn run_with_link<T>(
    launch: NodeLaunch,
    watcher: &mut dyn Watcher,
    start: impl FnOnce(InProcessLink) -> io::Result<T>,
) -> Result<Stop, RunError> {
    let local_addr = launch.listener.local_addr();
    let mut reactor = Reactor::new(launch)?;
    reactor.poller.watch_signals()?;
    let (sender, incoming) = unbounded();
    reactor.observers.in_process = InProcessSender(Some(sender));
    let mailbox = reactor.scheduler.mailbox.clone();
    mailbox.send(LoopMessage::Input(Input::LinkOpened {
        link: IN_PROCESS_LINK,
        local: local_addr,
        remote: local_addr,
    }));
    let _guard = start(InProcessLink { mailbox, incoming })?;
    reactor.run(watcher)
}
