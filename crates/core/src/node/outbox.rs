//! The outbox shared by all handlers: they answer, send, log and publish events through [`NodeOutbox`].
//!
//! A handler cannot call the node. Work that needs the whole node is queued as a [`FollowUp`], which the node carries
//! out after the handler returns and before the next effect of any state machine.

use std::collections::{BTreeMap, VecDeque};

use mutirao_loans::course::PendingCourseRequest;
use mutirao_queue::history::classify;
use mutirao_state_machine::links::{LinkTable, Reply};
use mutirao_state_machine::{Config, LinkId, LogLevel, Outbox, Output, StateMachine};
use mutirao_wire::facts::EventDetail;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, Event, EventKind, HistoryKind, JobId, LoanId, Message, RequestId,
    RequestSeq, ServerId,
};

use super::log_limiter::LogLimiter;
use super::loopback::LoopbackTranslator;
use super::why::DecisionLog;
use crate::events::EventStreams;

/// A node's open links and its queue of pending outputs.
#[derive(Debug, Default)]
pub(super) struct NodeOutbox {
    pub(super) outputs: VecDeque<Output>,
    pub(super) follow_ups: VecDeque<FollowUp>,
    pub(super) links: LinkTable,
    pub(super) loopback: LoopbackTranslator,
    pub(super) events: EventStreams,
    pub(super) log_limiter: LogLimiter,
    /// The latest decisions, for `WHY`.
    pub(super) decisions: DecisionLog,
    /// Heartbeats answered since the start.
    pub(super) heartbeats: u64,
    /// Requests in the course's 2026/2 protocol that are waiting for the farm or the queue to answer.
    suspended: BTreeMap<(LinkId, RequestId), PendingCourseRequest>,
}

/// Work that a handler defers to the node.
#[derive(Debug)]
pub(super) enum FollowUp {
    /// Add this event to the history.
    Record(Event),
    /// Close this link, and notify the state machines.
    Close(LinkId),
    /// Serve this request, which was translated from a classroom dialect.
    Serve(Reply, Body),
    /// Resume a suspended request with this answer, or with `None` if it will never get one.
    Resume(Box<PendingCourseRequest>, Option<Body>),
}

impl NodeOutbox {
    pub(super) fn new(config: &Config) -> NodeOutbox {
        NodeOutbox { loopback: LoopbackTranslator::new(config), ..NodeOutbox::default() }
    }

    /// Answers the current request when the handler has no [`Reply`] for it. Answers stay in request order on the link.
    pub(super) fn answer(&mut self, link: LinkId, id: Option<RequestId>, body: Body) {
        let reply = self.links.take_reply(link, id);
        self.reply(&reply, body);
    }

    #[inline]
    pub(super) fn reply(&mut self, reply: &Reply, mut body: Body) {
        let link = reply.link;
        let id = reply.id.clone();
        if let Some(seq) = reply.seq {
            self.translate(link, &mut body);
            self.outputs.push_back(Output::Answer { link, seq, message: Some(Message { id, body }) });
        } else if let Some(body) = self.resume(reply, Some(body)) {
            self.send(link, Message { id, body });
        }
    }

    /// Answers a request with an error.
    pub(super) fn reply_error(&mut self, reply: &Reply, error: ErrorAnswer) {
        self.reply(reply, Body::Error(Box::new(error)));
    }

    /// If the request just handled was not answered, releases its position in the link's response order.
    pub(super) fn release_request(&mut self) {
        if let Some((link, seq)) = self.links.take_unanswered() {
            self.outputs.push_back(Output::Answer { link, seq, message: None });
        }
    }

    /// Drops a request without an answer, so that later answers on the link can be sent.
    pub(super) fn skip_answer(&mut self, reply: &Reply) {
        if let Some(seq) = reply.seq {
            self.outputs.push_back(Output::Answer { link: reply.link, seq, message: None });
        } else {
            self.resume(reply, None);
        }
    }

    /// Allows later requests on the same link to be answered before this one.
    #[inline]
    pub(super) fn postpone(&mut self, reply: &mut Reply) {
        if let Some(seq) = reply.seq.filter(|seq| *seq != RequestSeq::ANY) {
            self.outputs.push_back(Output::Postpone { link: reply.link, seq });
            reply.seq = Some(RequestSeq::ANY);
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
        detail: impl Into<EventDetail>,
    ) {
        let event = self.events.new_event(kind, server_id, address, detail.into());
        self.publish(event);
    }

    /// Publishes an event about a job.
    pub(super) fn job_event(&mut self, job: JobId, kind: EventKind, detail: String) {
        let event = self.events.new_event(kind, None, None, detail.into());
        self.publish(Event { job_id: Some(job), ..event });
    }

    /// Publishes an event about a loan.
    pub(super) fn loan_event(&mut self, loan: LoanId, kind: EventKind, worker: Option<ServerId>, detail: EventDetail) {
        let event = self.events.new_event(kind, worker, None, detail);
        self.publish(Event { loan_id: Some(loan), ..event });
    }

    fn publish(&mut self, event: Event) {
        // The history gets finished jobs directly from the queue.
        if classify(event.kind).0 != HistoryKind::Job {
            self.follow_ups.push_back(FollowUp::Record(event.clone()));
        }
        for link in self.events.streams() {
            let message = Message::plain(Body::Event(Box::new(event.clone())));
            self.outputs.push_back(Output::Send { link, message });
        }
        self.outputs.push_back(Output::Event(Box::new(event)));
    }

    pub(super) fn log(&mut self, level: LogLevel, text: String) {
        self.outputs.push_back(Output::Log { level, text });
    }

    /// Closes a link once its queued messages have been written.
    pub(super) fn close(&mut self, link: LinkId) {
        self.follow_ups.push_back(FollowUp::Close(link));
    }

    /// Removes a closed link, its event subscription and its suspended requests.
    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        self.links.closed(link);
        self.events.unsubscribe(link);
        self.suspended.retain(|(on, _), _| *on != link);
    }

    /// Queues a translated request for the node to handle as if it had arrived in that form.
    pub(super) fn redispatch(&mut self, reply: Reply, request: Body) {
        self.follow_ups.push_back(FollowUp::Serve(reply, request));
    }

    /// Creates a reply handle whose answer comes back as [`FollowUp::Resume`] instead of going to the link. `id` must
    /// be unique.
    pub(super) fn suspend(&mut self, link: LinkId, id: RequestId, pending: PendingCourseRequest) -> Reply {
        self.suspended.insert((link, id.clone()), pending);
        Reply { link, id: Some(id), seq: None }
    }

    /// Intercepts the answer to a reply handle from [`NodeOutbox::suspend`]. Returns any other answer unchanged.
    fn resume(&mut self, reply: &Reply, body: Option<Body>) -> Option<Body> {
        let Some(pending) = reply.id.clone().and_then(|id| self.suspended.remove(&(reply.link, id))) else {
            return body;
        };
        self.follow_ups.push_back(FollowUp::Resume(Box::new(pending), body));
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

/// The outbox is a state machine only because its log rate limiter needs timers.
impl StateMachine for NodeOutbox {
    type Notice = ();
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        self.log_limiter.deadline()
    }

    fn tick(&mut self, now: Time) {
        self.log_limiter.tick(now);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        self.log_limiter.outbox()
    }

    fn check_invariants(&self) {
        assert!(self.events.streams().all(|link| self.links.get(link).is_some()), "event streams belong to open links");
        assert!(self.follow_ups.is_empty(), "follow-ups are carried out at once");
    }
}

/// The error for requests to a node that is stopping.
pub(super) fn stopping_error(task: &str) -> ErrorAnswer {
    ErrorAnswer::new(task, ErrorCode::Stopping, "this node is shutting down; use another node")
}
