//! Tracks outstanding requests to other nodes.
//!
//! [`RequestTracker`] opens the connections, matches answers to requests, and retries where that is allowed. Each
//! request ends in exactly one [`RequestOutcome`], unless it is cancelled or replaced. A [`RequestPolicy`] holds the
//! differences between the callers: gossip, shared values and job replication; loans; generation 2026/2; and the event
//! loop.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Message, RequestId};

use super::links::LinkOwner;
use super::{LinkId, Output};

/// What happens on a connection that a [`RequestTracker`] has opened.
#[derive(Debug)]
pub enum LinkEvent {
    Opened,
    /// It could not be opened or has ended, for this reason.
    Closed(String),
    /// It could not be opened, because nothing listens at the address.
    PortClosed(String),
    Message(Message),
}
use crate::contract::{Effect, Outbox, StateMachine};

/// The timeout for connecting, and for an answer on a shared connection.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const MAX_CONNECTIONS: usize = 256;

/// The maximum number of requests that wait on a shared connection.
const MAX_PENDING: usize = 64;

/// The connection and timeout settings for one caller's requests.
#[derive(Clone, Copy, Debug)]
pub struct RequestPolicy {
    /// The range from which link ids are allocated.
    pub owner: LinkOwner,
    /// If true, requests to the same address share a connection, which stays open until it is idle, and they are
    /// retried only when that connection is closed. If false, each request has its own connection and is retried after
    /// any failure.
    pub shares_connections: bool,
    /// How long to wait for an answer. `None` if the caller cancels slow requests itself.
    pub timeout: Option<Duration>,
}

impl RequestPolicy {
    /// The policy for gossip, shared values and job replication. They have their own connections, so that large values
    /// never delay heartbeats or votes.
    pub const SHARED: RequestPolicy =
        RequestPolicy { owner: LinkOwner::Requests, shares_connections: true, timeout: Some(REQUEST_TIMEOUT) };
}

/// A request to another node. `P` is the caller's tag for what the request is for.
#[derive(Debug)]
pub struct OutboundRequest<P> {
    pub message: Message,
    pub purpose: P,
    /// The number of retries left. Only idempotent requests may have any.
    pub retries: u32,
    /// If false, the request completes as soon as it is sent, and the outcome holds the request's own body in place of
    /// an answer.
    pub needs_answer: bool,
}

impl<P> OutboundRequest<P> {
    /// A request that is sent once and needs an answer.
    pub fn new(message: Message, purpose: P) -> OutboundRequest<P> {
        OutboundRequest { message, purpose, retries: 0, needs_answer: true }
    }
}

/// Why a request got no answer. The peer may still have executed it, unless the connection was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFailure {
    /// The connection was refused: nothing listens at the address.
    Refused,
    /// The other side accepted the connection, and closed it without an answer.
    Disconnected,
    /// Any other failure, such as a timeout or too many pending requests.
    Failed,
}

/// The result of a request. An error response from the peer counts as an answer.
#[derive(Debug)]
pub struct RequestOutcome<P> {
    pub request: OutboundRequest<P>,
    /// The answer, or the failure with a human-readable reason.
    pub answer: Result<Body, (RequestFailure, String)>,
}

/// The outstanding requests of one caller.
#[derive(Debug)]
pub struct RequestTracker<P> {
    policy: RequestPolicy,
    connections: BTreeMap<LinkId, RequestConnection<P>>,
    /// Requests on links that another component opened, each with its deadline, oldest first.
    on_other_links: Vec<(LinkId, OutboundRequest<P>, Option<Time>)>,
    /// The counter from which link ids and request ids are made.
    count: u64,
    out: Outbox<RequestOutcome<P>>,
}

#[derive(Debug)]
struct RequestConnection<P> {
    to: Address,
    is_open: bool,
    pending: Vec<OutboundRequest<P>>,
    due: Option<Time>,
}

impl<P> RequestTracker<P> {
    pub fn new(policy: RequestPolicy) -> RequestTracker<P> {
        RequestTracker {
            policy,
            connections: BTreeMap::new(),
            on_other_links: Vec::new(),
            count: 0,
            out: Outbox::default(),
        }
    }

    /// Whether the link is one of this tracker's live connections.
    pub fn owns_link(&self, link: LinkId) -> bool {
        self.connections.contains_key(&link)
    }

    /// Whether the connection limit has been reached.
    pub fn is_full(&self) -> bool {
        self.connections.len() >= MAX_CONNECTIONS
    }

    /// Whether any effects are pending.
    pub fn has_effects(&self) -> bool {
        !self.out.is_empty()
    }

    /// Iterates over the link and purpose of each outstanding request.
    pub fn purposes(&mut self) -> impl Iterator<Item = (LinkId, &mut P)> {
        let own = self.connections.iter_mut();
        let own = own.flat_map(|(link, it)| it.pending.iter_mut().map(|request| (*link, &mut request.purpose)));
        own.chain(self.on_other_links.iter_mut().map(|(link, request, _)| (*link, &mut request.purpose)))
    }

    /// Assigns an id to a request and sends it. It must be idempotent, because it may be sent twice.
    pub fn send_idempotent(&mut self, to: Address, body: Body, purpose: P, now: Time) {
        self.count += 1;
        let message = Message { id: RequestId::new(self.count.to_string()), body };
        self.send(to, OutboundRequest { retries: 1, ..OutboundRequest::new(message, purpose) }, now);
    }

    /// Sends a request as soon as a connection to this address is open.
    pub fn send(&mut self, to: Address, request: OutboundRequest<P>, now: Time) {
        let shared = self
            .connections
            .iter()
            .find(|(_, it)| self.policy.shares_connections && it.to == to)
            .map(|(link, _)| *link);
        let link = shared.or_else(|| self.connect(to));
        let found = link.and_then(|link| Some((link, self.connections.get_mut(&link)?)));
        let Some((link, connection)) = found.filter(|(_, it)| it.pending.len() < MAX_PENDING) else {
            return self.fail(
                request,
                RequestFailure::Failed,
                "this node is already waiting for too many answers from other nodes",
            );
        };
        if connection.is_open {
            self.out.send(link, request.message.clone());
        }
        if connection.pending.is_empty() {
            connection.due = self.policy.timeout.map(|timeout| now + timeout);
        }
        connection.pending.push(request);
    }

    /// Tracks a request that the caller sends on another component's link. It is not retried, and replaces any earlier
    /// request with the same id on that link.
    pub fn expect(&mut self, link: LinkId, request: OutboundRequest<P>, now: Time) {
        self.on_other_links.retain(|(on, earlier, _)| *on != link || earlier.message.id != request.message.id);
        self.on_other_links.push((link, request, self.policy.timeout.map(|timeout| now + timeout)));
    }

    /// Completes a request with a failure.
    pub fn fail(&mut self, request: OutboundRequest<P>, failure: RequestFailure, reason: &str) {
        self.out.notice(RequestOutcome { request, answer: Err((failure, reason.to_owned())) });
    }

    fn connect(&mut self, to: Address) -> Option<LinkId> {
        if self.is_full() {
            let (&idle, _) = self.connections.iter().find(|(_, it)| it.pending.is_empty())?;
            self.close(idle);
        }
        let link = self.policy.owner.link(self.count);
        self.count += 1;
        self.out.output(Output::Open { link, address: to.clone(), within: REQUEST_TIMEOUT });
        self.connections.insert(link, RequestConnection { to, is_open: false, pending: Vec::new(), due: None });
        Some(link)
    }

    /// Handles an event on a connection that this tracker has opened.
    pub fn on_link(&mut self, link: LinkId, event: LinkEvent, now: Time) {
        match event {
            LinkEvent::Opened => self.on_opened(link),
            LinkEvent::PortClosed(reason) => self.on_port_closed(link, &reason, now),
            LinkEvent::Closed(reason) => self.on_closed(link, &reason, now),
            LinkEvent::Message(message) => _ = self.on_answer(link, message, now),
        }
    }

    /// Sends the pending requests once their connection has opened.
    pub fn on_opened(&mut self, link: LinkId) {
        let Some(connection) = self.connections.get_mut(&link) else { return };
        connection.is_open = true;
        for request in &connection.pending {
            self.out.send(link, request.message.clone());
        }
        for request in connection.pending.extract_if(.., |request| !request.needs_answer).collect::<Vec<_>>() {
            let body = request.message.body.clone();
            self.finish(link, request, body);
        }
    }

    /// Handles an answer, and returns whether it matched a pending request. On a dedicated connection, the answer may
    /// omit the id.
    pub fn on_answer(&mut self, link: LinkId, Message { id, body }: Message, now: Time) -> bool {
        let request = if let Some(connection) = self.connections.get_mut(&link) {
            let needs_no_id = |asked: &Message| !self.policy.shares_connections && (id.is_none() || asked.id.is_none());
            let at = connection.pending.iter().position(|it| it.message.id == id || needs_no_id(&it.message));
            let Some(at) = at else { return false };
            connection.due = self.policy.timeout.map(|timeout| now + timeout);
            connection.pending.remove(at)
        } else {
            let at = self.on_other_links.iter().position(|(on, it, _)| *on == link && it.message.id == id);
            let Some(at) = at else { return false };
            self.on_other_links.remove(at).1
        };
        self.finish(link, request, body);
        true
    }

    fn finish(&mut self, link: LinkId, request: OutboundRequest<P>, answer: Body) {
        if !self.policy.shares_connections && self.owns_link(link) {
            self.close(link);
        }
        self.out.notice(RequestOutcome { request, answer: Ok(answer) });
    }

    /// Cancels the first request whose purpose matches, and closes its connection. Must not be used with shared
    /// connections.
    pub fn cancel(&mut self, matches: impl Fn(&P) -> bool) {
        self.on_other_links.retain(|(_, request, _)| !matches(&request.purpose));
        let found = self.purposes().find(|(_, purpose)| matches(purpose));
        if let Some((link, _)) = found {
            self.close(link);
        }
    }

    /// Handles a link that could not be opened because nothing listens at its address.
    pub fn on_port_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        if let Some(connection) = self.connections.remove(&link) {
            self.retry_or_fail(connection, RequestFailure::Refused, reason, now);
        }
    }

    /// Handles the closing of any link, or any other failure to open it.
    pub fn on_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        let mut lost: Vec<_> = self.on_other_links.extract_if(.., |(on, ..)| *on == link).map(|it| it.1).collect();
        lost.sort_by(|one, other| one.message.id.cmp(&other.message.id));
        for request in lost {
            self.fail(request, RequestFailure::Failed, reason);
        }
        let Some(connection) = self.connections.remove(&link) else { return };
        let failure = if connection.is_open { RequestFailure::Disconnected } else { RequestFailure::Failed };
        self.retry_or_fail(connection, failure, reason, now);
    }

    fn close(&mut self, link: LinkId) -> Option<RequestConnection<P>> {
        self.out.push(Effect::Close { link });
        self.connections.remove(&link)
    }

    fn retry_or_fail(
        &mut self,
        mut connection: RequestConnection<P>,
        failure: RequestFailure,
        reason: &str,
        now: Time,
    ) {
        let may_retry = !self.policy.shares_connections || failure == RequestFailure::Disconnected;
        let to_retry: Vec<_> = connection.pending.extract_if(.., |request| may_retry && request.retries > 0).collect();
        for request in connection.pending {
            self.fail(request, failure, reason);
        }
        for request in to_retry {
            self.send(connection.to.clone(), OutboundRequest { retries: request.retries - 1, ..request }, now);
        }
    }
}

impl<P> StateMachine for RequestTracker<P> {
    type Notice = RequestOutcome<P>;

    fn deadline(&self) -> Option<Time> {
        let oldest = self.on_other_links.first().and_then(|(.., due)| *due);
        self.connections.values().filter_map(|connection| connection.due).chain(oldest).min()
    }

    fn tick(&mut self, now: Time) {
        let Some(timeout) = self.policy.timeout else { return };
        let reason = || format!("no answer within {} s", timeout.as_secs());
        let is_late = |due: Option<Time>| due.is_some_and(|due| due <= now);
        while let Some((&link, _)) = self.connections.iter().find(|(_, connection)| is_late(connection.due))
            && let Some(connection) = self.close(link)
        {
            self.retry_or_fail(connection, RequestFailure::Failed, &reason(), now);
        }
        while self.on_other_links.first().is_some_and(|(.., due)| is_late(*due)) {
            let (_, request, _) = self.on_other_links.remove(0);
            self.fail(request, RequestFailure::Failed, &reason());
        }
    }

    fn compensate_for_suspend(&mut self, lost: Duration, _: Time) {
        self.connections.values_mut().flat_map(|it| &mut it.due).for_each(|due| *due = *due + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<RequestOutcome<P>>> {
        Some(&mut self.out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SINGLE: RequestPolicy = RequestPolicy { owner: LinkOwner::Worker, shares_connections: false, timeout: None };

    #[derive(Debug, Default, PartialEq)]
    struct RecordedEffects {
        opened: Vec<LinkId>,
        sent: Vec<Message>,
        closed: Vec<LinkId>,
        outcomes: Vec<(u8, Result<Body, RequestFailure>)>,
    }

    fn take(requests: &mut RequestTracker<u8>) -> RecordedEffects {
        let mut seen = RecordedEffects::default();
        while let Some(effect) = requests.poll_effect() {
            match effect {
                Effect::Output(Output::Open { link, .. }) => seen.opened.push(link),
                Effect::Output(Output::Send { message, .. }) => seen.sent.push(message),
                Effect::Close { link } => seen.closed.push(link),
                Effect::Notice(it) => {
                    seen.outcomes.push((it.request.purpose, it.answer.map_err(|(failure, _)| failure)))
                }
                _ => {}
            }
        }
        seen
    }

    fn address() -> Address {
        "127.0.0.1:1".parse().unwrap()
    }

    fn message(id: &str) -> Message {
        Message { id: RequestId::new(id), body: Body::Load }
    }

    fn tracker_with_requests(policy: RequestPolicy, count: u8) -> (RequestTracker<u8>, LinkId) {
        let mut requests = RequestTracker::new(policy);
        (0..count).for_each(|nth| requests.send_idempotent(address(), Body::Hello, nth, Time::ZERO));
        let [link] = take(&mut requests).opened[..] else { panic!("requests to one address share a connection") };
        (requests, link)
    }

    #[test]
    fn answers_are_matched_by_id_and_the_rest_time_out() {
        let (mut requests, link) = tracker_with_requests(RequestPolicy::SHARED, 2);
        requests.on_opened(link);
        let id = take(&mut requests).sent[1].id.clone();
        requests.on_answer(link, Message { id, body: Body::Load }, Time::ZERO);
        requests.tick(Time::ZERO + REQUEST_TIMEOUT);
        assert_eq!(take(&mut requests).outcomes, [(1, Ok(Body::Load)), (0, Err(RequestFailure::Failed))]);
        assert_eq!(requests.deadline(), None);
    }

    #[test]
    fn a_request_is_repeated_once_when_its_connection_ends() {
        let (mut requests, link) = tracker_with_requests(RequestPolicy::SHARED, 1);
        requests.on_opened(link);
        requests.on_closed(link, "closed", Time::ZERO);
        let RecordedEffects { opened: reopened, outcomes, .. } = take(&mut requests);
        assert_eq!(outcomes, []);
        requests.on_opened(reopened[0]);
        requests.on_closed(reopened[0], "closed", Time::ZERO);
        let RecordedEffects { opened, outcomes, .. } = take(&mut requests);
        assert_eq!((opened, outcomes), (vec![], vec![(0, Err(RequestFailure::Disconnected))]));
    }

    #[test]
    fn only_a_closed_port_counts_as_a_refusal() {
        let reason = || "a:1: connection refused".to_owned();
        for (event, failure) in [
            (LinkEvent::PortClosed(reason()), RequestFailure::Refused),
            (LinkEvent::Closed(reason()), RequestFailure::Failed),
        ] {
            let (mut requests, link) = tracker_with_requests(RequestPolicy::SHARED, 1);
            requests.on_link(link, event, Time::ZERO);
            assert_eq!(take(&mut requests).outcomes, [(0, Err(failure))]);
        }
    }

    #[test]
    fn answers_match_by_dedicated_connection_or_else_by_id() {
        let (mut requests, link) = tracker_with_requests(SINGLE, 1);
        let without_id = || Message::plain(Body::Load);
        requests.on_opened(link);
        assert!(!requests.on_answer(link, message("b"), Time::ZERO), "it answers another request");
        assert!(requests.on_answer(link, without_id(), Time::ZERO), "a foreign master omits the id");
        assert!(!requests.on_answer(link, without_id(), Time::ZERO));
        let native = LinkId(1);
        requests.expect(native, OutboundRequest::new(message("c"), 9), Time::ZERO);
        requests.expect(native, OutboundRequest::new(message("c"), 1), Time::ZERO);
        requests.expect(native, OutboundRequest::new(message("d"), 2), Time::ZERO);
        assert!(!requests.on_answer(native, without_id(), Time::ZERO));
        assert!(requests.on_answer(native, message("c"), Time::ZERO));
        requests.on_closed(native, "closed", Time::ZERO);
        let RecordedEffects { closed, outcomes, .. } = take(&mut requests);
        assert_eq!(closed, [link]);
        assert_eq!(outcomes, [(0, Ok(Body::Load)), (1, Ok(Body::Load)), (2, Err(RequestFailure::Failed))]);
    }

    #[test]
    fn a_request_that_needs_no_answer_completes_when_sent() {
        let (mut requests, link) = tracker_with_requests(SINGLE, 1);
        requests.cancel(|purpose| *purpose == 0);
        requests.on_closed(link, "closed", Time::ZERO);
        assert_eq!(take(&mut requests), RecordedEffects { closed: vec![link], ..RecordedEffects::default() });
        requests.send(
            address(),
            OutboundRequest { needs_answer: false, ..OutboundRequest::new(message("a"), 1) },
            Time::ZERO,
        );
        let link = take(&mut requests).opened[0];
        requests.on_opened(link);
        let RecordedEffects { sent, closed, .. } = take(&mut requests);
        assert_eq!((sent, closed), (vec![message("a")], vec![link]));
        (0..=MAX_CONNECTIONS).for_each(|_| requests.send_idempotent(address(), Body::Hello, 2, Time::ZERO));
        assert_eq!(take(&mut requests).opened.len(), MAX_CONNECTIONS);
    }
}
