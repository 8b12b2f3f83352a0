//! What all state machines of a node have in common.
//!
//! A machine takes inputs by methods of its own, each with the current time, and leaves [`Effect`]s in its [`Outbox`].
//! The node carries them out in order. Machines do not know each other: what concerns another one is a *notice*, and
//! the node decides what follows from it.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, EventKind, Message, ServerId};

use super::links::Reply;
use super::{LinkId, LogLevel, Output};

/// A state machine, as the node drives it.
pub trait StateMachine {
    /// What the machine tells the rest of the node.
    type Notice;

    /// Whether it still gets ticks after the node has said goodbye and only waits for the disk.
    const RUNS_WHILE_STOPPING: bool = false;

    /// When [`StateMachine::tick`] is due. `None`: nothing is due without another input.
    fn deadline(&self) -> Option<Time>;

    /// Does everything that is due. Earlier ticks do no harm.
    fn tick(&mut self, now: Time);

    /// This process did not run for `lost`, until `now`. That time must not count as silence of others.
    fn excuse(&mut self, _lost: Duration, _now: Time) {}

    /// Where the machine leaves its effects. `None`: it has none.
    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>>;

    /// The next effect to carry out.
    fn poll_effect(&mut self) -> Option<Effect<Self::Notice>> {
        self.outbox()?.0.pop_front()
    }

    /// Panics if the state contradicts itself.
    fn check_invariants(&self) {}
}

/// A machine that only some nodes have.
impl<M: StateMachine> StateMachine for Option<Box<M>> {
    type Notice = M::Notice;
    const RUNS_WHILE_STOPPING: bool = M::RUNS_WHILE_STOPPING;

    fn deadline(&self) -> Option<Time> {
        self.as_ref()?.deadline()
    }

    fn tick(&mut self, now: Time) {
        for machine in self.iter_mut() {
            machine.tick(now);
        }
    }

    fn excuse(&mut self, lost: Duration, now: Time) {
        for machine in self.iter_mut() {
            machine.excuse(lost, now);
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<M::Notice>> {
        self.as_mut()?.outbox()
    }

    fn check_invariants(&self) {
        for machine in self.iter() {
            machine.check_invariants();
        }
    }
}

/// Something that the node must do for a machine whose notices are `N`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect<N> {
    /// Pass this to the event loop.
    Output(Output),
    /// Answer a request.
    Answer { reply: Reply, body: Body },
    /// Drop a request without an answer, so that later answers on its link can be sent.
    Unanswered { reply: Reply },
    /// Close a link after everything sent on it is written, and tell the other machines.
    Close { link: LinkId },
    /// Publish an event. `detail` is one sentence.
    Event { kind: EventKind, server_id: Option<ServerId>, address: Option<Address>, detail: String },
    /// Log a line that others can cause as often as they like. Lines above a limit are only counted, by `subject`.
    LogLimited { level: LogLevel, subject: String, text: String },
    /// Record a decision about a worker, peer or loan in the list that `WHY` shows. One that `folds` replaces the last
    /// one about the same id if that folds, too.
    Decision { about: String, text: String, folds: bool },
    /// Decide what follows from this for other machines.
    Notice(N),
}

/// The effects of a machine that the node has not taken yet. Each method adds the effect of its name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Outbox<N>(VecDeque<Effect<N>>);

impl<N> Default for Outbox<N> {
    fn default() -> Outbox<N> {
        Outbox(VecDeque::new())
    }
}

impl<N> Outbox<N> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn push(&mut self, effect: Effect<N>) {
        self.0.push_back(effect);
    }

    pub fn notice(&mut self, notice: N) {
        self.push(Effect::Notice(notice));
    }

    pub fn output(&mut self, output: Output) {
        self.push(Effect::Output(output));
    }

    pub fn send(&mut self, link: LinkId, message: Message) {
        self.output(Output::Send { link, message });
    }

    pub fn answer(&mut self, reply: Reply, body: Body) {
        self.push(Effect::Answer { reply, body });
    }

    pub fn error(&mut self, reply: Reply, error: ErrorAnswer) {
        self.answer(reply, Body::Error(Box::new(error)));
    }

    pub fn event(&mut self, kind: EventKind, server_id: Option<ServerId>, detail: String) {
        self.push(Effect::Event { kind, server_id, address: None, detail });
    }

    pub fn log(&mut self, level: LogLevel, text: String) {
        self.output(Output::Log { level, text });
    }

    pub fn log_limited(&mut self, level: LogLevel, subject: &str, text: String) {
        self.push(Effect::LogLimited { level, subject: subject.to_owned(), text });
    }

    pub fn decision(&mut self, about: &ServerId, text: String) {
        self.push(Effect::Decision { about: about.to_string(), text, folds: false });
    }
}

/// The simplest machine: gives one notice when its time has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Timer {
    /// `None`: it is not set.
    pub due: Option<Time>,
    out: Outbox<()>,
}

impl StateMachine for Timer {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        self.due
    }

    fn tick(&mut self, now: Time) {
        if self.due.take_if(|due| *due <= now).is_some() {
            self.out.notice(());
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}
