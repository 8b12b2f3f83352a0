//! Sends this master's loan requests to other masters and to third-party workers. A request uses the native link to its
//! receiver if there is one, and otherwise a dedicated connection.
//!
//! A *move command* tells a worker to go to another master.

use mutirao_loans::whole::{LoanParty, LoanRequestToken, WorkerLoans};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{OutboundRequest, RequestFailure, RequestOutcome, RequestPolicy};
use mutirao_state_machine::{Effect, LinkId, LogLevel, Output, StateMachine};
use mutirao_wire::log_text::LOAN_MESSAGE;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, LoanAnswer, Message, RequestId, ServerId, WorkerMove};

use super::subjects::Lending;

/// The policy for outgoing loan requests and move commands. It sets no timeout, because the loans state machine and the
/// farm apply their own.
pub(super) const POLICY: RequestPolicy =
    RequestPolicy { owner: LinkOwner::Worker, shares_connections: false, timeout: None };

/// The component that is waiting for the answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum AnswerRecipient {
    /// No answer is expected, and the connection is closed after the message.
    Nobody,
    /// The loans state machine, which identifies the request by this token.
    Loans(LoanRequestToken),
    /// The farm, which is sending this worker a move command.
    Worker(ServerId),
}

impl Lending<'_> {
    /// Handles a message on an outbound link if it answers one of this master's loan requests. Returns whether it did.
    pub(super) fn on_outgoing_answer(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) -> bool {
        let answers = matches!(
            body,
            Body::LoanAnswer(_) | Body::LoanDone(_) | Body::ReleaseAnswer(_) | Body::Error(_) | Body::StatusAck(_)
        );
        if !answers || self.loans.is_none() {
            return false;
        }
        // A dedicated connection carries only one request, so any loan answer on it belongs to that request. Ignore the
        // answer's ID, because some programs generate a new ID instead of echoing the request's.
        let ignores_id = matches!(body, Body::LoanAnswer(_)) && self.outgoing.owns_link(link);
        if let Some(remote) = self.outbox.links.get(link).map(|link| link.remote).filter(|_| ignores_id) {
            self.registry.record_activity(&Address::of(remote), "answers requests for workers");
        }
        let answer = Message { id: id.filter(|_| !ignores_id).cloned(), body: body.clone() };
        let was_awaited = self.outgoing.on_answer(link, answer, now);
        self.carry_out_outgoing(now);
        was_awaited
    }

    /// Carries out the request tracker's effects immediately. No other state machine uses its connections.
    fn carry_out_outgoing(&mut self, now: Time) {
        while let Some(effect) = self.outgoing.poll_effect() {
            match effect {
                Effect::Output(Output::Send { link, message }) => self.send_traced(link, message),
                Effect::Output(open) => self.outbox.outputs.push_back(open),
                Effect::Close { link } => {
                    self.outbox.links.closed(link);
                    self.outbox.outputs.push_back(Output::Close { link });
                }
                Effect::Notice(outcome) => self.deliver_outcome(outcome, now),
                _ => unreachable!("requests have no other effects"),
            }
        }
    }

    fn deliver_outcome(&mut self, RequestOutcome { request, answer }: RequestOutcome<AnswerRecipient>, now: Time) {
        if let (Body::Returned(returned), Err((_, reason))) = (&request.message.body, &answer) {
            let text = format!(
                "could not tell the lender that its worker {} is returning (notify_worker_returned): {reason}",
                returned.worker
            );
            self.outbox.log_limited(LogLevel::Warn, "notify_worker_returned that could not be sent", text, now);
        }
        let Some(loans) = &mut self.loans else { return };
        match request.purpose {
            AnswerRecipient::Nobody => {}
            AnswerRecipient::Worker(worker) => match answer {
                Ok(Body::StatusAck(_)) => self.farm.on_connect_result(&worker, Ok(()), now),
                Ok(_) => self.farm.on_connect_result(&worker, Err("unexpected answer"), now),
                // Some workers read the move command and disconnect without answering, but still obey it.
                Err((RequestFailure::Disconnected, _)) => {
                    loans.on_move_unconfirmed(&worker, now);
                    self.farm.on_connect_result(&worker, Ok(()), now);
                }
                Err((_, reason)) => self.farm.on_connect_result(&worker, Err(&reason), now),
            },
            AnswerRecipient::Loans(token) => match answer {
                Ok(Body::LoanAnswer(answer)) => loans.on_loan_answer(token, *answer, now),
                Ok(Body::LoanDone(done)) => loans.on_action_done(token, *done, now),
                Ok(Body::ReleaseAnswer(answer)) => loans.on_release_answer(token, *answer, now),
                Ok(Body::Error(error)) => {
                    loans.on_not_understood(token, &format!("it answered with {}", error.summary()), now);
                }
                Ok(_) => {
                    loans.on_failed(token, "the other master only acknowledged the request, without answering it", now)
                }
                Err((RequestFailure::Disconnected, reason)) => loans.on_not_understood(token, &reason, now),
                Err((_, reason)) => loans.on_failed(token, &reason, now),
            },
        }
    }

    /// Fails a loan request whose receiver has sent something other than an answer.
    pub(super) fn fail_outgoing(&mut self, link: LinkId, reason: &str, now: Time) {
        let Some((_, &mut AnswerRecipient::Loans(token))) = self.outgoing.purposes().find(|(on, _)| *on == link) else {
            return;
        };
        if let Some(loans) = self.loans.as_mut() {
            loans.on_failed(token, reason, now);
        }
        self.cancel_outgoing(&AnswerRecipient::Loans(token), now);
    }

    /// Logs a late or unsolicited loan answer received on a long-lived link.
    pub(super) fn log_late_answer(&mut self, link: LinkId, id: Option<&RequestId>, body: &Body, now: Time) {
        let kind = match body {
            Body::LoanAnswer(answer) => match **answer {
                LoanAnswer::Accepted { .. } => "response_accepted",
                LoanAnswer::Rejected { .. } => "response_rejected",
            },
            Body::LoanDone(done) if done.action == "RENEW" => "loans_renewed",
            _ => "loans_recalled",
        };
        let peer = self.registry.peer_of(link).map_or_else(|| "somebody".to_owned(), ToString::to_string);
        self.outbox.log_loan_message(false, kind, id, &peer, now);
        let text = format!("the {kind} message from {peer} is ignored: it came too late, or was not requested");
        self.outbox.log_limited(LogLevel::Info, &format!("late or unrequested {kind} messages from {peer}"), text, now);
    }

    /// Sends a pending request once its dedicated connection has opened.
    pub(super) fn on_outgoing_opened(&mut self, link: LinkId, now: Time) {
        self.outgoing.on_opened(link);
        self.carry_out_outgoing(now);
    }

    /// Fails the requests that are pending on a link that has closed or could not be opened.
    pub(super) fn on_outgoing_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        self.outgoing.on_closed(link, reason, now);
        self.carry_out_outgoing(now);
        if let Some(loans) = self.loans.as_mut() {
            loans.on_link_closed(link, now);
        }
    }

    /// Connects to a third-party worker to deliver a move command.
    pub(super) fn connect_to_worker(&mut self, worker: ServerId, address: Address, order: WorkerMove, now: Time) {
        let mut message = Message::plain(Body::Move(Box::new(order)));
        add_move_request_id(self.loans.as_deref_mut(), &mut message.id, &message.body);
        if let Err(why) = self.connect_and_send(AnswerRecipient::Worker(worker.clone()), address, message, now) {
            self.farm.on_connect_result(&worker, Err(why), now);
        }
    }

    /// Closes the connection to a third-party worker. If the move command was already sent, the worker may have obeyed
    /// it without answering.
    pub(super) fn disconnect_worker(&mut self, worker: ServerId, now: Time) {
        let recipient = AnswerRecipient::Worker(worker.clone());
        let link = self.outgoing.purposes().find(|(_, purpose)| **purpose == recipient).map(|(link, _)| link);
        let was_written = link.is_some_and(|link| self.outbox.links.get(link).is_some());
        self.cancel_outgoing(&recipient, now);
        if was_written
            && self.farm.on_move_unanswered(&worker, now)
            && let Some(loans) = &mut self.loans
        {
            loans.on_move_sent(&worker, now);
        }
    }

    /// Cancels a pending request whose answer is no longer needed.
    pub(super) fn cancel_outgoing(&mut self, recipient: &AnswerRecipient, now: Time) {
        self.outgoing.cancel(|purpose| purpose == recipient);
        self.carry_out_outgoing(now);
    }

    /// Sends a message to another master, over `link`, an existing native link or a new connection, in that order of
    /// preference. A failure is also reported to the loans state machine under `token`.
    pub(super) fn send_to_master(
        &mut self,
        token: Option<LoanRequestToken>,
        to: &LoanParty,
        link: Option<LinkId>,
        message: Message,
        now: Time,
    ) -> Result<(), &'static str> {
        let link = link.or_else(|| self.registry.native_link_to(&to.peer));
        if let Some(link) = link.filter(|link| self.outbox.links.get(*link).is_some()) {
            if let Some(token) = token.filter(|_| message.id.is_some()) {
                self.outgoing.expect(link, OutboundRequest::new(message.clone(), AnswerRecipient::Loans(token)), now);
            }
            self.send_traced(link, message);
            return Ok(());
        }
        let address =
            to.address.clone().or_else(|| self.directory().peer_status(&to.peer).map(|(.., address)| address));
        let purpose = token.map_or(AnswerRecipient::Nobody, AnswerRecipient::Loans);
        let sent = match address {
            None => Err("that master's address is unknown"),
            Some(address) if self.registry.is_refused(&address) => {
                Err("the address now belongs to a master of another cluster")
            }
            // Do not send a loan request until a connection confirms which master is at this address. The request does
            // not name its recipient, so a different master there could grant it.
            Some(address) if matches!(message.body, Body::LoanRequest(_)) && self.registry.is_unconfirmed(&address) => {
                Err("the connection to that master was lost")
            }
            Some(address) => self.connect_and_send(purpose, address, message, now),
        };
        if let (Err(why), Some(token), Some(loans)) = (sent, token, &mut self.loans) {
            loans.on_failed(token, why, now);
        }
        sent
    }

    fn connect_and_send(
        &mut self,
        purpose: AnswerRecipient,
        to: Address,
        message: Message,
        now: Time,
    ) -> Result<(), &'static str> {
        if self.outgoing.is_full() {
            return Err("too many connections for loans are open");
        }
        let needs_answer = purpose != AnswerRecipient::Nobody;
        self.outgoing.send(to, OutboundRequest { message, purpose, retries: 0, needs_answer }, now);
        self.carry_out_outgoing(now);
        Ok(())
    }

    /// Sends a message, and logs it if it is `notify_worker_returned`, which gets no answer and would otherwise not
    /// appear in the log.
    fn send_traced(&mut self, link: LinkId, mut message: Message) {
        if let Body::LoanRequest(request) = &mut message.body
            && request.address.as_ref().is_some_and(Address::is_loopback)
            && self.outbox.host_for_remote(link).is_some()
        {
            request.address = Some(self.directory().address_on(link));
        }
        if let Body::Returned(returned) = &message.body
            && let Some(to) = self.outbox.links.get(link).map(|link| link.remote)
        {
            let request_id = message.id.as_ref().map_or("none", RequestId::as_str);
            let worker = &returned.worker;
            let text =
                format!("{LOAN_MESSAGE}notify_worker_returned to {to}, request_id {request_id}: worker {worker}");
            self.outbox.log(LogLevel::Info, text);
        }
        self.outbox.send(link, message);
    }
}

/// Adds a request ID to a move command for a third-party worker. Strict programs ignore envelopes without one.
pub(super) fn add_move_request_id(loans: Option<&mut WorkerLoans>, id: &mut Option<RequestId>, body: &Body) {
    if matches!(body, Body::Move(order) if order.native.is_none()) && id.is_none() {
        *id = loans.map(WorkerLoans::new_request_id);
    }
}
