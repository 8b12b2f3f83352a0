//! Requests about loans that this master sends to other masters and to foreign workers. A request uses the native link
//! to its receiver if there is one, otherwise a connection of its own.

use mutirao_loans::whole::{Loans, Party, Token};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{Outcome, Policy, Request, Unanswered};
use mutirao_state_machine::{Effect, LinkId, LogLevel, Output, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, LoanAnswer, Message, RequestId, ServerId, WorkerMove};

use super::subjects::Lending;

/// The loans and the farm have timeouts of their own.
pub(super) const POLICY: Policy = Policy { owner: LinkOwner::Worker, shares: false, patience: None };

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

impl Lending<'_> {
    /// Whether a message on a link that this master opened answers one of its requests. If so, it is handled here.
    pub(super) fn outgoing_answered(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) -> bool {
        let answers = matches!(
            body,
            Body::LoanAnswer(_) | Body::LoanDone(_) | Body::ReleaseAnswer(_) | Body::Error(_) | Body::StatusAck(_)
        );
        if !answers || self.loans.is_none() {
            return false;
        }
        // On a connection of its own it can only be this answer. Some programs give each message a new ID.
        let marked_anew = matches!(body, Body::LoanAnswer(_)) && self.outgoing.is_dialled(link);
        if let Some(remote) = self.comm.links.get(link).map(|link| link.remote).filter(|_| marked_anew) {
            self.registry.saw(&Address::of(remote), "answers requests for workers");
        }
        let answer = Message { id: id.filter(|_| !marked_anew).cloned(), body: body.clone() };
        let was_awaited = self.outgoing.answered(link, answer, now);
        self.carry_out_outgoing(now);
        was_awaited
    }

    /// Carries out the effects of the requests at once, because no other machine knows their connections.
    fn carry_out_outgoing(&mut self, now: Time) {
        while let Some(effect) = self.outgoing.poll_effect() {
            match effect {
                Effect::Output(Output::Send { link, message }) => self.send_traced(link, message),
                Effect::Output(open) => self.comm.outputs.push_back(open),
                Effect::Close { link } => {
                    self.comm.links.closed(link);
                    self.comm.outputs.push_back(Output::Close { link });
                }
                Effect::Notice(outcome) => self.tell_outcome(outcome, now),
                _ => unreachable!("requests have no other effects"),
            }
        }
    }

    fn tell_outcome(&mut self, Outcome { request, answer }: Outcome<AnswerTo>, now: Time) {
        if let (Body::Returned(returned), Err((_, reason))) = (&request.message.body, &answer) {
            let text = format!("notify_worker_returned for {} could not be sent: {reason}", returned.worker);
            self.comm.log_limited(LogLevel::Warn, "notify_worker_returned that could not be sent", text, now);
        }
        let Some(loans) = &mut self.loans else { return };
        match request.purpose {
            AnswerTo::Nobody => {}
            AnswerTo::Worker(worker) => match answer {
                Ok(Body::StatusAck(_)) => self.farm.called(&worker, Ok(()), now),
                Ok(_) => self.farm.called(&worker, Err("unexpected answer"), now),
                // Some workers read the order, close the connection and go, without an answer.
                Err((Unanswered::HungUp, _)) => {
                    loans.may_not_have_read(&worker, now);
                    self.farm.called(&worker, Ok(()), now);
                }
                Err((_, reason)) => self.farm.called(&worker, Err(&reason), now),
            },
            AnswerTo::Loans(token) => match answer {
                Ok(Body::LoanAnswer(answer)) => loans.answered(token, *answer, now),
                Ok(Body::LoanDone(done)) => loans.done_by(token, *done, now),
                Ok(Body::ReleaseAnswer(answer)) => loans.release_answered(token, *answer, now),
                Ok(Body::Error(error)) => {
                    loans.not_understood(token, &format!("{}: {}", error.code.as_str(), error.detail), now);
                }
                Ok(_) => loans.failed(token, "the answer is a bare ACK", now),
                Err((Unanswered::HungUp, reason)) => loans.not_understood(token, &reason, now),
                Err((_, reason)) => loans.failed(token, &reason, now),
            },
        }
    }

    /// The receiver of a request about loans sent something that is not an answer.
    pub(super) fn outgoing_failed(&mut self, link: LinkId, reason: &str, now: Time) {
        let Some((_, &mut AnswerTo::Loans(token))) = self.outgoing.purposes().find(|(on, _)| *on == link) else {
            return;
        };
        if let Some(loans) = self.loans.as_mut() {
            loans.failed(token, reason, now);
        }
        self.cancel_outgoing(&AnswerTo::Loans(token), now);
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
        self.comm.trace(false, kind, id, &peer, now);
        let text = format!("{kind} of {peer} is ignored: it came too late, or was not requested");
        self.comm.log_limited(LogLevel::Info, &format!("{kind} of {peer} that nobody waits for"), text, now);
    }

    /// The connection for a single request is open: sends the request.
    pub(super) fn outgoing_opened(&mut self, link: LinkId, now: Time) {
        self.outgoing.opened(link);
        self.carry_out_outgoing(now);
    }

    /// A link was closed or could not be opened: tells whoever waits for an answer on it.
    pub(super) fn outgoing_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        self.outgoing.ended(link, reason, now);
        self.carry_out_outgoing(now);
        if let Some(loans) = self.loans.as_mut() {
            loans.link_closed(link, now);
        }
    }

    /// Calls a foreign worker to tell it where to go.
    pub(super) fn call_worker(&mut self, worker: ServerId, address: Address, order: WorkerMove, now: Time) {
        let mut message = Message::plain(Body::Move(Box::new(order)));
        mark_order(self.loans.as_deref_mut(), &mut message.id, &message.body);
        if let Err(why) = self.dial(AnswerTo::Worker(worker.clone()), address, message, now) {
            self.farm.called(&worker, Err(why), now);
        }
    }

    /// Ends the call to a foreign worker. If the order was written, the worker may have followed it without an answer.
    pub(super) fn hang_up_on(&mut self, worker: ServerId, now: Time) {
        let call = AnswerTo::Worker(worker.clone());
        let link = self.outgoing.purposes().find(|(_, purpose)| **purpose == call).map(|(link, _)| link);
        let was_written = link.is_some_and(|link| self.comm.links.get(link).is_some());
        self.cancel_outgoing(&call, now);
        if was_written
            && self.farm.order_unanswered(&worker, now)
            && let Some(loans) = &mut self.loans
        {
            loans.told(&worker, now);
        }
    }

    /// Forgets a request whose answer nobody needs any more.
    pub(super) fn cancel_outgoing(&mut self, who: &AnswerTo, now: Time) {
        self.outgoing.cancel(|purpose| purpose == who);
        self.carry_out_outgoing(now);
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
        if let Some(link) = link.filter(|link| self.comm.links.get(*link).is_some()) {
            if let Some(token) = token.filter(|_| message.id.is_some()) {
                self.outgoing.expect(link, Request::new(message.clone(), AnswerTo::Loans(token)), now);
            }
            self.send_traced(link, message);
            return Ok(());
        }
        let address =
            to.address.clone().or_else(|| self.directory().standing_of(&to.peer).map(|(.., address)| address));
        let purpose = token.map_or(AnswerTo::Nobody, AnswerTo::Loans);
        let sent = match address {
            None => Err("its address is unknown"),
            Some(address) if self.registry.is_refused(&address) => Err("a master of another cluster has its address"),
            // A request for workers does not name its receiver, so any master would grant it.
            Some(address) if matches!(message.body, Body::LoanRequest(_)) && self.registry.is_unconfirmed(&address) => {
                Err("the connection to it is lost")
            }
            Some(address) => self.dial(purpose, address, message, now),
        };
        if let (Err(why), Some(token), Some(loans)) = (sent, token, &mut self.loans) {
            loans.failed(token, why, now);
        }
        sent
    }

    fn dial(&mut self, purpose: AnswerTo, to: Address, message: Message, now: Time) -> Result<(), &'static str> {
        if self.outgoing.is_full() {
            return Err("too many connections for loans are open");
        }
        let needs_answer = purpose != AnswerTo::Nobody;
        self.outgoing.send(to, Request { message, purpose, repeats: 0, needs_answer }, now);
        self.carry_out_outgoing(now);
        Ok(())
    }

    /// Sends a message, and logs it if it is `notify_worker_returned`. That gets no answer, so it leaves no other
    /// trace.
    fn send_traced(&mut self, link: LinkId, mut message: Message) {
        if let Body::LoanRequest(request) = &mut message.body
            && request.address.as_ref().is_some_and(Address::is_loopback)
            && self.comm.host_for_remote(link).is_some()
        {
            request.address = Some(self.directory().address_on(link));
        }
        if let Body::Returned(returned) = &message.body
            && let Some(to) = self.comm.links.get(link).map(|link| link.remote)
        {
            let mark = message.id.as_ref().map_or("none", RequestId::as_str);
            let worker = &returned.worker;
            let text = format!("loan message notify_worker_returned to {to}, request_id {mark}: worker {worker}");
            self.comm.log(LogLevel::Info, text);
        }
        self.comm.send(link, message);
    }
}

/// Adds a request ID to an order for a foreign worker. Strict programs ignore envelopes without one.
pub(super) fn mark_order(loans: Option<&mut Loans>, id: &mut Option<RequestId>, body: &Body) {
    if matches!(body, Body::Move(order) if order.native.is_none()) && id.is_none() {
        *id = loans.map(Loans::mark);
    }
}
