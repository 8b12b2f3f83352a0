//! What all handlers share: they answer, send, log and publish events through [`Comm`].
//!
//! A handler cannot call the node. What needs the whole node is left as a [`FollowUp`], which the node carries out
//! after the handler has returned and before the next effect of any machine.

use std::collections::VecDeque;

use mutirao_loans::course::Pending;
use mutirao_queue::history::classify;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::links::{Links, Reply};
use mutirao_state_machine::{Config, LinkId, LogLevel, Outbox, Output, StateMachine};
use mutirao_wire::cause::Extra;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, Event, EventKind, HistoryKind, LoanId, Message, RequestId, ServerId, Turn,
};

use super::flood::Floods;
use super::loopback::Loopback;
use super::why::Decisions;
use crate::events::Events;

/// The links and the outputs of a node.
#[derive(Debug, Default)]
pub(super) struct Comm {
    pub(super) outputs: VecDeque<Output>,
    pub(super) follow_ups: VecDeque<FollowUp>,
    pub(super) links: Links,
    pub(super) loopback: Loopback,
    pub(super) events: Events,
    pub(super) floods: Floods,
    /// The latest decisions, for `WHY`.
    pub(super) decisions: Decisions,
    /// Heartbeats answered since the start.
    pub(super) heartbeats: u64,
    /// Whether inputs and outputs carry causes. They do not if a program drives the published `Node` itself.
    pub(super) has_causes: bool,
    /// Requests of generation 2026/2 that wait for an answer of the farm or the queue.
    suspended: SortedMap<(LinkId, RequestId), Pending>,
}

/// What a handler leaves to the node.
#[derive(Debug)]
pub(super) enum FollowUp {
    /// Add this event to the history, with the loan that it names.
    Record(Event, Option<LoanId>),
    /// Tell the machines that this link ends, and close it.
    Close(LinkId),
    /// Serve this request. A dialect has translated one of its own to it.
    Serve(Reply, Body),
    /// A suspended request has this answer, or will never get one.
    Resume(Box<Pending>, Option<Body>),
}

impl Comm {
    pub(super) fn new(config: &Config) -> Comm {
        Comm { loopback: Loopback::new(config), ..Comm::default() }
    }

    /// Answers a request for which no [`Reply`] was taken. The answer keeps the order of requests on the link.
    pub(super) fn answer(&mut self, link: LinkId, id: Option<RequestId>, body: Body) {
        let reply = self.links.take(link, id);
        self.reply(&reply, body);
    }

    /// Answers a request.
    #[inline]
    pub(super) fn reply(&mut self, reply: &Reply, mut body: Body) {
        let link = reply.link;
        let id = reply.id.clone();
        if let Some(turn) = reply.turn {
            self.translate(link, &mut body);
            self.outputs.push_back(Output::Answer { link, turn, message: Some(Message { id, body }) });
        } else if let Some(body) = self.resume(reply, Some(body)) {
            self.send(link, Message { id, body });
        }
    }

    /// Answers a request with an error.
    pub(super) fn reply_error(&mut self, reply: &Reply, error: ErrorAnswer) {
        self.reply(reply, Body::Error(Box::new(error)));
    }

    /// Gives back the turn of the request that was just handled, if it has no answer.
    pub(super) fn give_back_turn(&mut self) {
        if let Some((link, turn)) = self.links.left() {
            self.outputs.push_back(Output::Answer { link, turn, message: None });
        }
    }

    /// Drops a request without an answer, so that later answers on the link can be sent.
    pub(super) fn unanswered(&mut self, reply: &Reply) {
        if let Some(turn) = reply.turn {
            self.outputs.push_back(Output::Answer { link: reply.link, turn, message: None });
        } else {
            self.resume(reply, None);
        }
    }

    /// Lets the answers to later requests of the same link overtake this one.
    #[inline]
    pub(super) fn postpone(&mut self, reply: &mut Reply) {
        if let Some(turn) = reply.turn.filter(|turn| *turn != Turn::ANY) {
            self.outputs.push_back(Output::Postpone { link: reply.link, turn });
            reply.turn = Some(Turn::ANY);
        }
    }

    /// Sends a message that is not an answer.
    #[inline]
    pub(super) fn send(&mut self, link: LinkId, mut message: Message) {
        self.translate(link, &mut message.body);
        self.outputs.push_back(Output::Send { link, message });
    }

    pub(super) fn event(
        &mut self,
        kind: EventKind,
        server_id: Option<ServerId>,
        address: Option<Address>,
        detail: String,
    ) {
        let event = self.events.number(kind, server_id, address, detail);
        self.publish(event, None);
    }

    /// Publishes an event about a job or a loan.
    pub(super) fn event_about(&mut self, about: Extra, kind: EventKind, worker: Option<ServerId>, detail: String) {
        let event = self.events.number(kind, worker, None, detail);
        self.publish(event, Some(about));
    }

    fn publish(&mut self, event: Event, about: Option<Extra>) {
        // The history gets the ends of jobs from the queue.
        if classify(event.kind).0 != HistoryKind::Job {
            let loan = if let Some(Extra::Loan(loan)) = &about { Some(loan.clone()) } else { None };
            self.follow_ups.push_back(FollowUp::Record(event.clone(), loan));
        }
        for link in self.events.streams() {
            let body = Body::Event(Box::new(event.clone()));
            let body = if let Some(about) = &about { body.with(about.clone()) } else { body };
            self.outputs.push_back(Output::Send { link, message: Message::plain(body) });
        }
        self.outputs.push_back(Output::Event(event));
    }

    pub(super) fn log(&mut self, level: LogLevel, text: String) {
        self.outputs.push_back(Output::Log { level, text });
    }

    /// Closes a link after everything sent on it is written.
    pub(super) fn close(&mut self, link: LinkId) {
        self.follow_ups.push_back(FollowUp::Close(link));
    }

    /// Forgets a link that has ended, with its event stream and its suspended requests.
    pub(super) fn link_gone(&mut self, link: LinkId) {
        self.links.closed(link);
        self.events.unsubscribe(link);
        self.suspended.retain(|(on, _), _| *on != link);
    }

    /// Has the node serve a request as if it had arrived in this form.
    pub(super) fn pass_on(&mut self, reply: Reply, request: Body) {
        self.follow_ups.push_back(FollowUp::Serve(reply, request));
    }

    /// A reply whose answer comes back as [`FollowUp::Resume`] instead of going to the link. `id` must be new.
    pub(super) fn suspend(&mut self, link: LinkId, id: RequestId, pending: Pending) -> Reply {
        self.suspended.insert((link, id.clone()), pending);
        Reply { link, id: Some(id), turn: None }
    }

    /// Takes the answer to a reply of [`Comm::suspend`]. Returns any other answer.
    fn resume(&mut self, reply: &Reply, body: Option<Body>) -> Option<Body> {
        let Some(pending) = reply.id.clone().and_then(|id| self.suspended.remove(&(reply.link, id))) else {
            return body;
        };
        self.follow_ups.push_back(FollowUp::Resume(Box::new(pending), body.map(|body| body.bare().clone())));
        None
    }

    pub(super) fn subscribe(&mut self, link: LinkId, id: Option<RequestId>) {
        let known = self.links.get(link).is_some();
        let body = if known && self.events.subscribe(link) {
            Body::EventsAnswer { seq: self.events.seq() }
        } else {
            let detail = "too many event streams are open; try again later";
            Body::Error(Box::new(ErrorAnswer::new("EVENTS", ErrorCode::Busy, detail)))
        };
        self.answer(link, id, body);
    }
}

/// Only the limits of log lines need time.
impl StateMachine for Comm {
    type Notice = ();
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        self.floods.deadline()
    }

    fn tick(&mut self, now: Time) {
        self.floods.tick(now);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        self.floods.outbox()
    }

    fn check_invariants(&self) {
        assert!(self.events.streams().all(|link| self.links.get(link).is_some()), "event streams belong to open links");
        assert!(self.follow_ups.is_empty(), "follow-ups are carried out at once");
    }
}

/// The error for requests to a node that is stopping.
pub(super) fn stopping(task: &str) -> ErrorAnswer {
    ErrorAnswer::new(task, ErrorCode::Stopping, "this node stops; ask another")
}
