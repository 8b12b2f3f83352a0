//! Requests about loans that this master sends to other masters and to foreign workers. A request uses the native link
//! to its receiver if there is one, otherwise a connection of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Node;
use mutirao_farm::loans::{Party, Token};
use mutirao_machine::{LinkId, LogLevel, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, LoanAnswer, Message, RequestId, ServerId, WorkerMove};

/// Time limit for opening a connection. Whoever waits for the answer has a timeout of its own.
const DIAL: Duration = Duration::from_secs(5);

/// The most connections for single requests at a time. Each loan to a foreign master needs one now and then.
const MAX_DIALLED: usize = 256;

/// Who waits for the answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum AnswerTo {
    /// Nobody. The connection is closed after the message.
    Nobody,
    /// The state machine for loans, which knows the request by this token.
    Loans(Token),
    /// The farm, which calls this worker.
    Worker(ServerId),
}

impl From<Option<Token>> for AnswerTo {
    fn from(token: Option<Token>) -> AnswerTo {
        token.map_or(AnswerTo::Nobody, AnswerTo::Loans)
    }
}

/// A request on a connection of its own.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct OutgoingRequest {
    answer_to: AnswerTo,
    /// Sent when the connection is open. `None` once it is sent.
    message: Option<Message>,
    /// The request ID, which the answer may repeat.
    id: Option<RequestId>,
}

/// All requests that wait for an answer or a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OutgoingRequests {
    /// Requests on connections of their own.
    dialled: BTreeMap<LinkId, OutgoingRequest>,
    /// Requests on native links, by request ID.
    shared: BTreeMap<(LinkId, RequestId), Token>,
    next: u64,
}

impl OutgoingRequests {
    /// Registers a message that needs a new connection. Returns the link to open, or `None` if there are too many.
    pub(super) fn dial(&mut self, answer_to: AnswerTo, message: Message) -> Option<LinkId> {
        if self.dialled.len() >= MAX_DIALLED {
            return None;
        }
        let link = LinkId::of_worker(self.next);
        self.next += 1;
        let id = message.id.clone();
        self.dialled.insert(link, OutgoingRequest { answer_to, message: Some(message), id });
        Some(link)
    }

    /// Registers a request that is sent on an existing native link.
    pub(super) fn share(&mut self, token: Token, link: LinkId, id: RequestId) {
        self.shared.insert((link, id), token);
    }

    /// Whether this link was opened for a single request.
    pub(super) fn is_dialled(&self, link: LinkId) -> bool {
        self.dialled.contains_key(&link)
    }

    /// The connection is open. Returns the message to send, and whether an answer is expected.
    pub(super) fn opened(&mut self, link: LinkId) -> Option<(Message, bool)> {
        let request = self.dialled.get_mut(&link)?;
        let message = request.message.take()?;
        let waits = request.answer_to != AnswerTo::Nobody;
        if !waits {
            self.dialled.remove(&link);
        }
        Some((message, waits))
    }

    /// The message that was not sent because its connection could not be opened.
    pub(super) fn unsaid(&self, link: LinkId) -> Option<&Message> {
        self.dialled.get(&link)?.message.as_ref()
    }

    /// A connection was closed or could not be opened. Returns who waited for an answer on it.
    pub(super) fn closed(&mut self, link: LinkId) -> Option<AnswerTo> {
        self.dialled.remove(&link).map(|request| request.answer_to).filter(|answer_to| *answer_to != AnswerTo::Nobody)
    }

    /// A native link was closed. Returns the requests that waited for answers on it.
    pub(super) fn lost(&mut self, link: LinkId) -> Vec<Token> {
        let first = RequestId::new("").expect("short");
        let on_link = self.shared.range((link, first)..).take_while(|((on, _), _)| *on == link);
        let gone: Vec<_> = on_link.map(|(key, _)| key.clone()).collect();
        gone.iter().filter_map(|key| self.shared.remove(key)).collect()
    }

    /// An answer has arrived. Returns who waits for it, and the connection that can be closed.
    pub(super) fn answered(&mut self, link: LinkId, id: Option<&RequestId>) -> Option<(AnswerTo, Option<LinkId>)> {
        if let Some(request) = self.dialled.get(&link) {
            // On a connection of its own, an answer without an ID counts. An answer with an ID must repeat the one of
            // the request.
            let echoes = id.is_none() || request.id.is_none() || id == request.id.as_ref();
            if !echoes || request.answer_to == AnswerTo::Nobody {
                return None;
            }
            let request = self.dialled.remove(&link)?;
            return Some((request.answer_to, Some(link)));
        }
        let token = self.shared.remove(&(link, id?.clone()))?;
        Some((AnswerTo::Loans(token), None))
    }

    /// The receiver sent something that is not an answer. Returns the request if it was about a loan.
    pub(super) fn failed(&mut self, link: LinkId) -> Option<Token> {
        let AnswerTo::Loans(token) = self.dialled.get(&link)?.answer_to else { return None };
        self.dialled.remove(&link);
        Some(token)
    }

    /// A request is obsolete. Returns the connection to close.
    pub(super) fn drop(&mut self, token: Token) -> Option<LinkId> {
        self.shared.retain(|_, waits| *waits != token);
        self.hang_up(&AnswerTo::Loans(token))
    }

    /// Like `drop`, for whoever waits for an answer on a connection of its own.
    pub(super) fn hang_up(&mut self, who: &AnswerTo) -> Option<LinkId> {
        let link = self.dialled.iter().find(|(_, request)| request.answer_to == *who).map(|(link, _)| *link)?;
        self.dialled.remove(&link);
        Some(link)
    }
}

impl Node {
    /// Whether a message on a link that this master opened answers one of its requests. If so, it is handled here.
    pub(super) fn outgoing_answered(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) -> bool {
        let answers = matches!(
            body,
            Body::LoanAnswer(_) | Body::LoanDone(_) | Body::ReleaseAnswer(_) | Body::Error(_) | Body::StatusAck(_)
        );
        let Some(loans) = self.loans.as_mut().filter(|_| answers) else { return false };
        // On a connection of its own it can only be this answer. Some programs give each message a new ID.
        let marked_anew = matches!(body, Body::LoanAnswer(_)) && self.outgoing.is_dialled(link);
        let id = id.filter(|_| !marked_anew);
        let Some((waits, done_with)) = self.outgoing.answered(link, id) else { return false };
        match (waits, body.clone()) {
            (AnswerTo::Nobody, _) => {}
            (AnswerTo::Worker(worker), Body::StatusAck(_)) => self.farm.called(&worker, Ok(()), now),
            (AnswerTo::Worker(worker), _) => self.farm.called(&worker, Err("unexpected answer"), now),
            (AnswerTo::Loans(token), Body::LoanAnswer(answer)) => loans.answered(token, *answer, now),
            (AnswerTo::Loans(token), Body::LoanDone(done)) => loans.done_by(token, *done, now),
            (AnswerTo::Loans(token), Body::ReleaseAnswer(answer)) => loans.release_answered(token, *answer, now),
            (AnswerTo::Loans(token), Body::Error(error)) => {
                loans.not_understood(token, &format!("{}: {}", error.code.as_str(), error.detail), now);
            }
            (AnswerTo::Loans(token), _) => loans.failed(token, "the answer is a bare ACK", now),
        }
        if let Some(link) = done_with {
            self.hang_up(link);
        }
        true
    }

    /// The receiver of a request about loans sent something that is not an answer.
    pub(super) fn outgoing_failed(&mut self, link: LinkId, reason: &str, now: Time) {
        let Some(loans) = &mut self.loans else { return };
        let Some(token) = self.outgoing.failed(link) else { return };
        loans.failed(token, reason, now);
        self.hang_up(link);
    }

    /// Logs an answer on a long-lived link that nobody waits for any more.
    pub(super) fn late_answer(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) {
        let kind = match body {
            Body::LoanAnswer(answer) => match **answer {
                LoanAnswer::Accepted { .. } => "response_accepted",
                LoanAnswer::Rejected { .. } => "response_rejected",
            },
            Body::LoanDone(done) if done.action == "RENEW" => "loans_renewed",
            _ => "loans_recalled",
        };
        let peer = self.registry.peer_of(link).map_or_else(|| "somebody".to_owned(), ToString::to_string);
        self.trace(false, kind, id, &peer, now);
        let text = format!("{kind} of {peer} is ignored: it came too late, or was not requested");
        self.log_limited(LogLevel::Info, &format!("{kind} of {peer} that nobody waits for"), text, now);
    }

    /// The connection for a single request is open: sends the request.
    pub(super) fn outgoing_opened(&mut self, link: LinkId) {
        let Some((message, waits)) = self.outgoing.opened(link) else { return };
        self.trace_sent(link, &message);
        self.send(link, message);
        if !waits {
            self.hang_up(link);
        }
    }

    /// A link was closed or could not be opened: tells whoever waits for an answer on it.
    pub(super) fn outgoing_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        let unsaid = self.outgoing.unsaid(link).map(|message| message.body.clone());
        if let Some(Body::Returned(returned)) = unsaid {
            let text = format!("notify_worker_returned for {} could not be sent: {reason}", returned.worker);
            self.log_limited(LogLevel::Warn, "notify_worker_returned that could not be sent", text, now);
        }
        let Some(loans) = &mut self.loans else { return };
        let said = self.outgoing.unsaid(link).is_none();
        match self.outgoing.closed(link) {
            Some(AnswerTo::Loans(token)) if said => loans.not_understood(token, reason, now),
            Some(AnswerTo::Loans(token)) => loans.failed(token, reason, now),
            // Some workers read the order, close the connection and go, without an answer.
            Some(AnswerTo::Worker(worker)) if said => {
                loans.may_not_have_read(&worker, now);
                self.farm.called(&worker, Ok(()), now);
            }
            Some(AnswerTo::Worker(worker)) => self.farm.called(&worker, Err(reason), now),
            Some(AnswerTo::Nobody) | None => {}
        }
        for token in self.outgoing.lost(link) {
            loans.failed(token, reason, now);
        }
        loans.link_closed(link, now);
    }

    /// Calls a foreign worker to tell it where to go.
    pub(super) fn call_worker(&mut self, worker: ServerId, address: Address, order: WorkerMove, now: Time) {
        let mut message = Message::plain(Body::Move(Box::new(order)));
        self.mark_order(&mut message.id, &message.body);
        if let Err(why) = self.dial(AnswerTo::Worker(worker.clone()), address, message) {
            self.farm.called(&worker, Err(why), now);
        }
    }

    /// Closes the connection on which a worker was called, because nobody waits for its answer any more.
    pub(super) fn hang_up_worker(&mut self, worker: ServerId) {
        if let Some(link) = self.outgoing.hang_up(&AnswerTo::Worker(worker)) {
            self.hang_up(link);
        }
    }

    /// Sends a message to another master, over `link` or the native link if there is one, otherwise over a new
    /// connection. If that is impossible, the loans learn it by the token.
    pub(super) fn send_to_master(
        &mut self,
        token: Option<Token>,
        to: &Party,
        link: Option<LinkId>,
        message: Message,
        now: Time,
    ) -> Result<(), &'static str> {
        let link = link.or_else(|| self.registry.native_link_to(&to.peer));
        if let Some(link) = link.filter(|link| self.links.get(*link).is_some()) {
            if let (Some(token), Some(id)) = (token, &message.id) {
                self.outgoing.share(token, link, id.clone());
            }
            self.trace_sent(link, &message);
            self.send(link, message);
            return Ok(());
        }
        let address =
            to.address.clone().or_else(|| self.directory().standing_of(&to.peer).map(|(.., address)| address));
        let sent =
            address.ok_or("its address is unknown").and_then(|address| self.dial(token.into(), address, message));
        if let (Err(why), Some(token), Some(loans)) = (sent, token, &mut self.loans) {
            loans.failed(token, why, now);
        }
        sent
    }

    fn dial(&mut self, answer_to: AnswerTo, address: Address, message: Message) -> Result<(), &'static str> {
        let link = self.outgoing.dial(answer_to, message).ok_or("too many connections for loans are open")?;
        self.outputs.push_back(Output::Open { link, address, within: DIAL });
        Ok(())
    }

    /// Closes the connection of a single request, which no state machine knows.
    pub(super) fn hang_up(&mut self, link: LinkId) {
        self.links.closed(link);
        self.outputs.push_back(Output::Close { link });
    }

    /// Logs `notify_worker_returned` when it is sent. It gets no answer, so this is the only trace of it.
    fn trace_sent(&mut self, link: LinkId, message: &Message) {
        if let Body::Returned(returned) = &message.body
            && let Some(to) = self.links.get(link).map(|link| link.remote)
        {
            let mark = message.id.as_ref().map_or("none", RequestId::as_str);
            let worker = &returned.worker;
            let text = format!("loan message notify_worker_returned to {to}, request_id {mark}: worker {worker}");
            self.log(LogLevel::Info, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mutirao_wire::Body;

    fn id(text: &str) -> RequestId {
        RequestId::new(text).unwrap()
    }

    fn message(text: &str) -> Message {
        Message { id: Some(id(text)), body: Body::Load }
    }

    #[test]
    fn an_answer_is_known_by_its_connection_and_on_a_shared_one_by_its_mark() {
        let mut outgoing = OutgoingRequests::default();
        let link = outgoing.dial(AnswerTo::Loans(Token(1)), message("a")).unwrap();
        assert_eq!(outgoing.opened(link), Some((message("a"), true)));
        assert_eq!(outgoing.opened(link), None, "once");
        assert_eq!(outgoing.answered(link, Some(&id("b"))), None, "another's");
        assert_eq!(
            outgoing.answered(link, None),
            Some((AnswerTo::Loans(Token(1)), Some(link))),
            "a foreign master omits the request ID"
        );
        assert_eq!(outgoing.answered(link, None), None);
        let native = LinkId(1);
        outgoing.share(Token(2), native, id("c"));
        outgoing.share(Token(3), native, id("d"));
        assert_eq!(outgoing.answered(native, None), None);
        assert_eq!(outgoing.answered(native, Some(&id("c"))), Some((AnswerTo::Loans(Token(2)), None)));
        assert_eq!(outgoing.lost(native), [Token(3)]);
    }

    #[test]
    fn what_nobody_waits_for_is_said_and_forgotten() {
        let mut outgoing = OutgoingRequests::default();
        let link = outgoing.dial(AnswerTo::Nobody, message("a")).unwrap();
        assert_eq!(outgoing.opened(link), Some((message("a"), false)));
        assert!(!outgoing.is_dialled(link));
        let link = outgoing.dial(AnswerTo::Loans(Token(7)), message("b")).unwrap();
        assert_eq!(outgoing.drop(Token(7)), Some(link));
        assert_eq!(outgoing.closed(link), None);
        let many = (0..=MAX_DIALLED).filter_map(|_| outgoing.dial(AnswerTo::Loans(Token(9)), message("c"))).count();
        assert_eq!(many, MAX_DIALLED, "bounded");
    }
}
