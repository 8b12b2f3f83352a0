//! Requests to masters at any address, for gossip and shared values.
//!
//! A connection is opened on demand, shared by the requests to its address, and closed when it is idle. So large values
//! never delay heartbeats or votes. Each request ends in exactly one [`Outcome`]. Requests must be safe to repeat: if
//! the connection ends, they are sent once more.

use std::collections::BTreeMap;
use std::time::Duration;

use super::machine::{Effect, Machine, Outbox};
use super::{LinkId, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Message, RequestId};

/// A connection ends after this long without an answer, whether requests wait or not.
pub const PATIENCE: Duration = Duration::from_secs(5);

const MAX_CONNECTIONS: usize = 256;
const MAX_PENDING: usize = 64;

/// The number of the first link. Those of loans and workers count from 0 and never get here.
const FIRST_LINK: u64 = 1 << 56;

/// Why a request has no answer. It may have been carried out, unless it was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// The machine says that nothing listens at the address.
    Refused,
    /// Anything else: silence, a broken connection, or too many requests.
    Failed,
}

/// How a request has ended. An error of the other side is an answer too.
#[derive(Debug)]
pub struct Outcome<P> {
    pub to: Address,
    pub purpose: P,
    pub answer: Result<Body, Unanswered>,
}

/// `P` tells the owner what a request was for.
#[derive(Debug)]
pub struct Requests<P> {
    connections: BTreeMap<LinkId, Connection<P>>,
    /// Counts links and requests.
    count: u64,
    out: Outbox<Outcome<P>>,
}

#[derive(Debug)]
struct Connection<P> {
    to: Address,
    is_open: bool,
    pending: Vec<Pending<P>>,
    due: Time,
}

#[derive(Debug)]
struct Pending<P> {
    message: Message,
    purpose: P,
    is_repeated: bool,
}

impl<P> Requests<P> {
    pub fn new() -> Requests<P> {
        Requests { connections: BTreeMap::new(), count: 0, out: Outbox::default() }
    }

    /// Whether this machine has opened the link.
    pub fn owns(&self, link: LinkId) -> bool {
        link.is_outbound() && link >= LinkId::of_worker(FIRST_LINK)
    }

    pub fn ask(&mut self, to: Address, body: Body, purpose: P, now: Time) {
        self.count += 1;
        let message = Message { id: RequestId::new(self.count.to_string()), body };
        self.send(to, Pending { message, purpose, is_repeated: false }, now);
    }

    fn send(&mut self, to: Address, request: Pending<P>, now: Time) {
        if self.connections.values().all(|it| it.to != to) {
            self.connect(&to, now);
        }
        let found = self.connections.iter_mut().find(|(_, it)| it.to == to && it.pending.len() < MAX_PENDING);
        let Some((link, connection)) = found else {
            return self.out.notice(Outcome { to, purpose: request.purpose, answer: Err(Unanswered::Failed) });
        };
        if connection.is_open {
            self.out.send(*link, request.message.clone());
        }
        if connection.pending.is_empty() {
            connection.due = now + PATIENCE;
        }
        connection.pending.push(request);
    }

    fn connect(&mut self, to: &Address, now: Time) {
        if self.connections.len() >= MAX_CONNECTIONS {
            let Some((&idle, _)) = self.connections.iter().find(|(_, it)| it.pending.is_empty()) else { return };
            self.close(idle);
        }
        self.count += 1;
        let link = LinkId::of_worker(FIRST_LINK + self.count);
        self.connections
            .insert(link, Connection { to: to.clone(), is_open: false, pending: Vec::new(), due: now + PATIENCE });
        self.out.output(Output::Open { link, address: to.clone(), within: PATIENCE });
    }

    pub fn opened(&mut self, link: LinkId) {
        if let Some(connection) = self.connections.get_mut(&link) {
            connection.is_open = true;
            connection.pending.iter().for_each(|request| self.out.send(link, request.message.clone()));
        }
    }

    pub fn message(&mut self, link: LinkId, Message { id, body }: Message, now: Time) {
        let Some(connection) = self.connections.get_mut(&link) else { return };
        if let Some(at) = connection.pending.iter().position(|request| request.message.id == id) {
            connection.due = now + PATIENCE;
            let purpose = connection.pending.remove(at).purpose;
            self.out.notice(Outcome { to: connection.to.clone(), purpose, answer: Ok(body) });
        }
    }

    /// The connection could not be made. The event loop words a refusal alike on all systems.
    pub fn refused(&mut self, link: LinkId, reason: &str) {
        let is_refusal = reason.contains("connection refused");
        self.fail(link, if is_refusal { Unanswered::Refused } else { Unanswered::Failed });
    }

    pub fn closed(&mut self, link: LinkId, now: Time) {
        let Some(connection) = self.connections.get_mut(&link) else { return };
        let again: Vec<_> = connection.pending.extract_if(.., |request| !request.is_repeated).collect();
        let to = connection.to.clone();
        self.fail(link, Unanswered::Failed);
        again.into_iter().for_each(|request| self.send(to.clone(), Pending { is_repeated: true, ..request }, now));
    }

    fn close(&mut self, link: LinkId) {
        self.out.push(Effect::Close { link });
        self.fail(link, Unanswered::Failed);
    }

    fn fail(&mut self, link: LinkId, why: Unanswered) {
        let Some(Connection { to, pending, .. }) = self.connections.remove(&link) else { return };
        for request in pending {
            self.out.notice(Outcome { to: to.clone(), purpose: request.purpose, answer: Err(why) });
        }
    }
}

impl<P> Machine for Requests<P> {
    type Notice = Outcome<P>;

    fn deadline(&self) -> Option<Time> {
        self.connections.values().map(|connection| connection.due).min()
    }

    fn tick(&mut self, now: Time) {
        while let Some((&link, _)) = self.connections.iter().find(|(_, connection)| connection.due <= now) {
            self.close(link);
        }
    }

    fn excuse(&mut self, lost: Duration, _: Time) {
        self.connections.values_mut().for_each(|connection| connection.due = connection.due + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Outcome<P>>> {
        Some(&mut self.out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The links that were opened, the messages that were sent, and the outcomes.
    type Seen = (Vec<LinkId>, Vec<Message>, Vec<(u8, Result<Body, Unanswered>)>);

    fn take(requests: &mut Requests<u8>) -> Seen {
        let mut seen = Seen::default();
        while let Some(effect) = requests.poll_effect() {
            match effect {
                Effect::Output(Output::Open { link, .. }) => seen.0.push(link),
                Effect::Output(Output::Send { message, .. }) => seen.1.push(message),
                Effect::Notice(outcome) => seen.2.push((outcome.purpose, outcome.answer)),
                _ => {}
            }
        }
        seen
    }

    fn asked(count: u8) -> (Requests<u8>, LinkId) {
        let mut requests = Requests::new();
        (0..count).for_each(|nth| requests.ask("127.0.0.1:1".parse().unwrap(), Body::Hello, nth, Time::ZERO));
        let [link] = take(&mut requests).0[..] else { panic!("requests to one address share a connection") };
        (requests, link)
    }

    #[test]
    fn answers_are_matched_by_id_and_silence_ends_the_rest() {
        let (mut requests, link) = asked(2);
        requests.opened(link);
        let id = take(&mut requests).1[1].id.clone();
        requests.message(link, Message { id, body: Body::Load }, Time::ZERO);
        requests.tick(Time::ZERO + PATIENCE);
        assert_eq!(take(&mut requests).2, [(1, Ok(Body::Load)), (0, Err(Unanswered::Failed))]);
        assert_eq!(requests.deadline(), None);
    }

    #[test]
    fn a_request_is_repeated_once_when_its_connection_ends() {
        let (mut requests, link) = asked(1);
        requests.closed(link, Time::ZERO);
        let (again, _, outcomes) = take(&mut requests);
        assert_eq!(outcomes, []);
        requests.closed(again[0], Time::ZERO);
        assert_eq!(take(&mut requests), (vec![], vec![], vec![(0, Err(Unanswered::Failed))]));
    }

    #[test]
    fn only_a_closed_port_counts_as_a_refusal() {
        for (reason, why) in [("a:1: connection refused", Unanswered::Refused), ("a:1: timed out", Unanswered::Failed)]
        {
            let (mut requests, link) = asked(1);
            requests.refused(link, reason);
            assert_eq!(take(&mut requests).2, [(0, Err(why))]);
        }
    }
}
