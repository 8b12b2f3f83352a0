//! Requests to other nodes that wait for their answers.
//!
//! [`Requests`] opens the connections, matches answers with requests, and sends a request again if it may. Each request
//! ends in exactly one [`Outcome`], unless it is cancelled or replaced. A [`Policy`] has what differs between the
//! users: gossip, shared values and copies; loans; generation 2026/2; and the event loop.

use std::time::Duration;

use mutirao_sorted::{Order, SortedMap};
use mutirao_wire::sentences;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Message, RequestId};

use super::links::LinkOwner;
use super::{LinkId, Output};
use crate::contract::{Effect, Outbox, StateMachine};

/// The time limit for opening a connection, and for silence on a shared one.
pub const PATIENCE: Duration = Duration::from_secs(5);

const MAX_CONNECTIONS: usize = 256;

/// The most requests that wait on a shared connection.
const MAX_PENDING: usize = 64;

/// How the requests of one user travel.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Numbers the connections.
    pub owner: LinkOwner,
    /// Whether the requests to an address share a connection, which stays open until it is idle. They are then sent
    /// again only if it is closed. Otherwise each has a connection of its own, and is sent again after any failure.
    pub shares: bool,
    /// How long the other side may be silent. `None`: the user cancels what takes too long.
    pub patience: Option<Duration>,
}

impl Policy {
    /// For gossip, shared values and copies. With connections of their own, large values never delay heartbeats or
    /// votes.
    pub const SHARED: Policy = Policy { owner: LinkOwner::Requests, shares: true, patience: Some(PATIENCE) };
}

/// A request. `P` tells the user what it is for.
#[derive(Debug)]
pub struct Request<P> {
    pub message: Message,
    pub purpose: P,
    /// How often it may be sent again. Only for requests that are safe to repeat.
    pub repeats: u32,
    /// If not, it ends when it is sent, with its own body as the answer.
    pub needs_answer: bool,
}

impl<P> Request<P> {
    /// A request that is sent once and needs an answer.
    pub fn new(message: Message, purpose: P) -> Request<P> {
        Request { message, purpose, repeats: 0, needs_answer: true }
    }
}

/// Why a request has no answer. It may have been carried out, unless it was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// The machine says that nothing listens at the address.
    Refused,
    /// The other side accepted the connection, and closed it without an answer.
    HungUp,
    /// Anything else, such as silence or too many requests.
    Failed,
}

/// How a request has ended. An error of the other side is an answer too.
#[derive(Debug)]
pub struct Outcome<P> {
    pub request: Request<P>,
    /// A failure comes with its reason, for people.
    pub answer: Result<Body, (Unanswered, String)>,
}

/// The requests of one user.
#[derive(Debug)]
pub struct Requests<P> {
    policy: Policy,
    connections: SortedMap<LinkId, Connection<P>>,
    /// Requests on links that somebody else has opened, each with its deadline. The oldest comes first.
    on_other_links: Vec<(LinkId, Request<P>, Option<Time>)>,
    /// Counts links and requests.
    count: u64,
    out: Outbox<Outcome<P>>,
}

#[derive(Debug)]
struct Connection<P> {
    to: Address,
    is_open: bool,
    pending: Vec<Request<P>>,
    due: Option<Time>,
}

impl<P> Requests<P> {
    pub fn new(policy: Policy) -> Requests<P> {
        Requests { policy, connections: SortedMap::new(), on_other_links: Vec::new(), count: 0, out: Outbox::default() }
    }

    /// Whether this link is a connection for requests that has not ended.
    pub fn is_dialled(&self, link: LinkId) -> bool {
        self.connections.contains_key(&link)
    }

    /// Whether no further connection may be opened.
    pub fn is_full(&self) -> bool {
        self.connections.len() >= MAX_CONNECTIONS
    }

    /// Whether effects wait to be taken.
    pub fn has_effects(&self) -> bool {
        !self.out.is_empty()
    }

    /// The requests that are under way, each with its link.
    pub fn purposes(&mut self) -> impl Iterator<Item = (LinkId, &mut P)> {
        let dialled = self.connections.iter_mut();
        let dialled = dialled.flat_map(|(link, it)| it.pending.iter_mut().map(|request| (*link, &mut request.purpose)));
        dialled.chain(self.on_other_links.iter_mut().map(|(link, request, _)| (*link, &mut request.purpose)))
    }

    /// Numbers a request and sends it. It must be safe to repeat, because it may be sent twice.
    pub fn ask(&mut self, to: Address, body: Body, purpose: P, now: Time) {
        self.count += 1;
        let message = Message { id: RequestId::new(self.count.to_string()), body };
        self.send(to, Request { repeats: 1, ..Request::new(message, purpose) }, now);
    }

    /// Sends a request as soon as a connection to this address is open.
    pub fn send(&mut self, to: Address, request: Request<P>, now: Time) {
        let shared = self.connections.iter().find(|(_, it)| self.policy.shares && it.to == to).map(|(link, _)| *link);
        let link = shared.or_else(|| self.connect(to));
        let found = link.and_then(|link| Some((link, self.connections.get_mut(&link)?)));
        let Some((link, connection)) = found.filter(|(_, it)| it.pending.len() < MAX_PENDING) else {
            return self.fail(request, Unanswered::Failed, "too many requests are under way");
        };
        if connection.is_open {
            self.out.send(link, request.message.clone());
        }
        if connection.pending.is_empty() {
            connection.due = self.policy.patience.map(|patience| now + patience);
        }
        connection.pending.push(request);
    }

    /// Waits for the answer to a request that the caller sends on a link of somebody else. It is not sent again.
    /// It replaces an earlier request with the same id on that link.
    pub fn expect(&mut self, link: LinkId, request: Request<P>, now: Time) {
        self.on_other_links.retain(|(on, earlier, _)| *on != link || earlier.message.id != request.message.id);
        self.on_other_links.push((link, request, self.policy.patience.map(|patience| now + patience)));
    }

    /// Ends a request without an answer.
    pub fn fail(&mut self, request: Request<P>, why: Unanswered, reason: &str) {
        self.out.notice(Outcome { request, answer: Err((why, reason.to_owned())) });
    }

    fn connect(&mut self, to: Address) -> Option<LinkId> {
        if self.is_full() {
            let (&idle, _) = self.connections.iter().find(|(_, it)| it.pending.is_empty())?;
            self.close(idle);
        }
        let link = self.policy.owner.link(self.count);
        self.count += 1;
        self.out.output(Output::Open { link, address: to.clone(), within: PATIENCE });
        self.connections.insert(link, Connection { to, is_open: false, pending: Vec::new(), due: None });
        Some(link)
    }

    /// The connection is open.
    pub fn opened(&mut self, link: LinkId) {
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

    /// Takes an answer. Returns whether a request waited for it. On a connection with only one request, the answer
    /// need not repeat the id.
    pub fn answered(&mut self, link: LinkId, Message { id, body }: Message, now: Time) -> bool {
        let request = if let Some(connection) = self.connections.get_mut(&link) {
            let needs_no_id = |asked: &Message| !self.policy.shares && (id.is_none() || asked.id.is_none());
            let at = connection.pending.iter().position(|it| it.message.id == id || needs_no_id(&it.message));
            let Some(at) = at else { return false };
            connection.due = self.policy.patience.map(|patience| now + patience);
            connection.pending.remove(at)
        } else {
            let at = self.on_other_links.iter().position(|(on, it, _)| *on == link && it.message.id == id);
            let Some(at) = at else { return false };
            self.on_other_links.remove(at).1
        };
        self.finish(link, request, body);
        true
    }

    fn finish(&mut self, link: LinkId, request: Request<P>, answer: Body) {
        if !self.policy.shares && self.is_dialled(link) {
            self.close(link);
        }
        self.out.notice(Outcome { request, answer: Ok(answer) });
    }

    /// Forgets the first request with such a purpose, and closes its connection. Not for shared connections.
    pub fn cancel(&mut self, is_it: impl Fn(&P) -> bool) {
        self.on_other_links.retain(|(_, request, _)| !is_it(&request.purpose));
        let found = self.purposes().find(|(_, purpose)| is_it(purpose));
        if let Some((link, _)) = found {
            self.close(link);
        }
    }

    /// Any link has ended, or could not be opened. The event loop words a refusal alike on all systems.
    pub fn ended(&mut self, link: LinkId, reason: &str, now: Time) {
        let mut lost: Vec<_> = self.on_other_links.extract_if(.., |(on, ..)| *on == link).map(|it| it.1).collect();
        lost.order_by(|one, other| one.message.id.cmp(&other.message.id));
        for request in lost {
            self.fail(request, Unanswered::Failed, reason);
        }
        let Some(connection) = self.connections.remove(&link) else { return };
        let why = match connection.is_open {
            true => Unanswered::HungUp,
            false if sentences::is_connection_refused(reason) => Unanswered::Refused,
            false => Unanswered::Failed,
        };
        self.repeat_or_fail(connection, why, reason, now);
    }

    fn close(&mut self, link: LinkId) -> Option<Connection<P>> {
        self.out.push(Effect::Close { link });
        self.connections.remove(&link)
    }

    fn repeat_or_fail(&mut self, mut connection: Connection<P>, why: Unanswered, reason: &str, now: Time) {
        let may_repeat = !self.policy.shares || why == Unanswered::HungUp;
        let again: Vec<_> = connection.pending.extract_if(.., |request| may_repeat && request.repeats > 0).collect();
        for request in connection.pending {
            self.fail(request, why, reason);
        }
        for request in again {
            self.send(connection.to.clone(), Request { repeats: request.repeats - 1, ..request }, now);
        }
    }
}

impl<P> StateMachine for Requests<P> {
    type Notice = Outcome<P>;

    fn deadline(&self) -> Option<Time> {
        let oldest = self.on_other_links.first().and_then(|(.., due)| *due);
        self.connections.values().filter_map(|connection| connection.due).chain(oldest).min()
    }

    fn tick(&mut self, now: Time) {
        let Some(patience) = self.policy.patience else { return };
        let reason = || format!("no answer within {} s", patience.as_secs());
        let is_late = |due: Option<Time>| due.is_some_and(|due| due <= now);
        while let Some((&link, _)) = self.connections.iter().find(|(_, connection)| is_late(connection.due))
            && let Some(connection) = self.close(link)
        {
            self.repeat_or_fail(connection, Unanswered::Failed, &reason(), now);
        }
        while self.on_other_links.first().is_some_and(|(.., due)| is_late(*due)) {
            let (_, request, _) = self.on_other_links.remove(0);
            self.fail(request, Unanswered::Failed, &reason());
        }
    }

    fn excuse(&mut self, lost: Duration, _: Time) {
        self.connections.values_mut().flat_map(|it| &mut it.due).for_each(|due| *due = *due + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Outcome<P>>> {
        Some(&mut self.out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SINGLE: Policy = Policy { owner: LinkOwner::Worker, shares: false, patience: None };

    #[derive(Debug, Default, PartialEq)]
    struct Seen {
        opened: Vec<LinkId>,
        sent: Vec<Message>,
        closed: Vec<LinkId>,
        outcomes: Vec<(u8, Result<Body, Unanswered>)>,
    }

    fn take(requests: &mut Requests<u8>) -> Seen {
        let mut seen = Seen::default();
        while let Some(effect) = requests.poll_effect() {
            match effect {
                Effect::Output(Output::Open { link, .. }) => seen.opened.push(link),
                Effect::Output(Output::Send { message, .. }) => seen.sent.push(message),
                Effect::Close { link } => seen.closed.push(link),
                Effect::Notice(it) => seen.outcomes.push((it.request.purpose, it.answer.map_err(|(why, _)| why))),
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

    fn asked(policy: Policy, count: u8) -> (Requests<u8>, LinkId) {
        let mut requests = Requests::new(policy);
        (0..count).for_each(|nth| requests.ask(address(), Body::Hello, nth, Time::ZERO));
        let [link] = take(&mut requests).opened[..] else { panic!("requests to one address share a connection") };
        (requests, link)
    }

    #[test]
    fn answers_are_matched_by_id_and_silence_ends_the_rest() {
        let (mut requests, link) = asked(Policy::SHARED, 2);
        requests.opened(link);
        let id = take(&mut requests).sent[1].id.clone();
        requests.answered(link, Message { id, body: Body::Load }, Time::ZERO);
        requests.tick(Time::ZERO + PATIENCE);
        assert_eq!(take(&mut requests).outcomes, [(1, Ok(Body::Load)), (0, Err(Unanswered::Failed))]);
        assert_eq!(requests.deadline(), None);
    }

    #[test]
    fn a_request_is_repeated_once_when_its_connection_ends() {
        let (mut requests, link) = asked(Policy::SHARED, 1);
        requests.opened(link);
        requests.ended(link, "closed", Time::ZERO);
        let Seen { opened: again, outcomes, .. } = take(&mut requests);
        assert_eq!(outcomes, []);
        requests.opened(again[0]);
        requests.ended(again[0], "closed", Time::ZERO);
        let Seen { opened, outcomes, .. } = take(&mut requests);
        assert_eq!((opened, outcomes), (vec![], vec![(0, Err(Unanswered::HungUp))]));
    }

    #[test]
    fn only_a_closed_port_counts_as_a_refusal() {
        for (reason, why) in [("a:1: connection refused", Unanswered::Refused), ("a:1: timed out", Unanswered::Failed)]
        {
            let (mut requests, link) = asked(Policy::SHARED, 1);
            requests.ended(link, reason, Time::ZERO);
            assert_eq!(take(&mut requests).outcomes, [(0, Err(why))]);
        }
    }

    #[test]
    fn an_answer_is_known_by_its_own_connection_and_on_another_link_by_its_id() {
        let (mut requests, link) = asked(SINGLE, 1);
        let without_id = || Message::plain(Body::Load);
        requests.opened(link);
        assert!(!requests.answered(link, message("b"), Time::ZERO), "it answers another request");
        assert!(requests.answered(link, without_id(), Time::ZERO), "a foreign master omits the id");
        assert!(!requests.answered(link, without_id(), Time::ZERO));
        let native = LinkId(1);
        requests.expect(native, Request::new(message("c"), 9), Time::ZERO);
        requests.expect(native, Request::new(message("c"), 1), Time::ZERO);
        requests.expect(native, Request::new(message("d"), 2), Time::ZERO);
        assert!(!requests.answered(native, without_id(), Time::ZERO));
        assert!(requests.answered(native, message("c"), Time::ZERO));
        requests.ended(native, "closed", Time::ZERO);
        let Seen { closed, outcomes, .. } = take(&mut requests);
        assert_eq!(closed, [link]);
        assert_eq!(outcomes, [(0, Ok(Body::Load)), (1, Ok(Body::Load)), (2, Err(Unanswered::Failed))]);
    }

    #[test]
    fn what_nobody_waits_for_is_sent_and_forgotten() {
        let (mut requests, link) = asked(SINGLE, 1);
        requests.cancel(|purpose| *purpose == 0);
        requests.ended(link, "closed", Time::ZERO);
        assert_eq!(take(&mut requests), Seen { closed: vec![link], ..Seen::default() });
        requests.send(address(), Request { needs_answer: false, ..Request::new(message("a"), 1) }, Time::ZERO);
        let link = take(&mut requests).opened[0];
        requests.opened(link);
        let Seen { sent, closed, .. } = take(&mut requests);
        assert_eq!((sent, closed), (vec![message("a")], vec![link]));
        (0..=MAX_CONNECTIONS).for_each(|_| requests.ask(address(), Body::Hello, 2, Time::ZERO));
        assert_eq!(take(&mut requests).opened.len(), MAX_CONNECTIONS);
    }
}
