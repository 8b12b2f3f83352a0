//! The interface that all state machines of a node implement.
//!
//! A state machine receives inputs through its own methods, each with the current time, and queues [`Effect`]s in its
//! [`Outbox`]. The node executes them in order. State machines do not call each other: one emits a *notice*, and the
//! node passes it on to the others concerned.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_wire::facts::{EventDetail, Facts};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, EventKind, Message, ServerId};

use super::links::Reply;
use super::{LinkId, LogLevel, Output};

/// The interface through which a node drives a state machine.
pub trait StateMachine {
    /// The notifications that this state machine sends to the rest of the node.
    type Notice;

    /// Whether the state machine still gets ticks during shutdown, when the node has told its peers that it is leaving
    /// and is only waiting for disk writes.
    const RUNS_WHILE_STOPPING: bool = false;

    /// When to call [`StateMachine::tick`] next, or `None` if no timer is pending.
    fn deadline(&self) -> Option<Time>;

    /// Handles all expired timers. Calling it early is harmless.
    fn tick(&mut self, now: Time);

    /// Handles a suspension of this process that lasted `lost` and ended at `now`. That time must not count towards
    /// other nodes' timeouts.
    fn compensate_for_suspend(&mut self, _lost: Duration, _now: Time) {}

    /// The queue of pending effects. `None` if the state machine has no outbox.
    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>>;

    /// Pops the next pending effect.
    fn poll_effect(&mut self) -> Option<Effect<Self::Notice>> {
        self.outbox()?.0.pop_front()
    }

    /// Panics if an internal invariant is violated.
    fn check_invariants(&self) {}
}

/// Lets a state machine be optional, for those that only some nodes have.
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

    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        for machine in self.iter_mut() {
            machine.compensate_for_suspend(lost, now);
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

/// An action that the node must perform for a state machine whose notices are of type `N`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect<N> {
    /// Pass this to the event loop.
    Output(Output),
    /// Answer a request.
    Answer { reply: Reply, body: Body },
    /// Drop a request without an answer, so that later answers on its link can be sent.
    Unanswered { reply: Reply },
    /// Flush and close a link, and notify the other state machines.
    Close { link: LinkId },
    /// Publish an event. `detail` is one sentence.
    Event { kind: EventKind, server_id: Option<ServerId>, address: Option<Address>, detail: String, facts: Box<Facts> },
    /// Log a line that remote parties can trigger at will. Logging is rate-limited per `subject`, and lines over the
    /// limit are counted instead of logged.
    LogLimited { level: LogLevel, subject: String, text: String },
    /// Record a decision about a worker, peer or loan in the list that `WHY` shows. It replaces the previous decision
    /// with the same `about` if both decisions have `coalesces` set.
    Decision { about: String, text: String, coalesces: bool },
    /// Pass this notice on to the other state machines that it concerns.
    Notice(N),
}

/// The queue of a state machine's effects that the node has not executed yet. Each helper method queues the effect of
/// the same name.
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

    pub fn event(&mut self, kind: EventKind, server_id: Option<ServerId>, detail: impl Into<EventDetail>) {
        let EventDetail { text: detail, facts } = detail.into();
        self.push(Effect::Event { kind, server_id, address: None, detail, facts });
    }

    pub fn log(&mut self, level: LogLevel, text: String) {
        self.output(Output::Log { level, text });
    }

    pub fn log_limited(&mut self, level: LogLevel, subject: &str, text: String) {
        self.push(Effect::LogLimited { level, subject: subject.to_owned(), text });
    }

    pub fn decision(&mut self, about: &ServerId, text: String) {
        self.push(Effect::Decision { about: about.to_string(), text, coalesces: false });
    }
}

/// A one-shot timer as a state machine: it emits one notice when it expires.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Timer {
    /// The expiry time, or `None` if the timer is not set.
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
