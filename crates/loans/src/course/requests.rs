//! Outgoing requests of the course protocol. Each uses its own connection, is retried on a new one if it gets no
//! response, and produces exactly one [`CourseNotice::Outcome`].

use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{LinkEvent, OutboundRequest, RequestOutcome, RequestPolicy};
use mutirao_state_machine::{Effect, LinkId, Output, StateMachine};
use mutirao_wire::course::{Envelope, Loan, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Message};
use uuid::Uuid;

use super::{CourseNotice, CourseProtocol, CourseRequester, MAX_SENDS, REQUEST_TIMEOUT, trace};
use crate::whole::LoanRequestToken;

pub(super) const POLICY: RequestPolicy =
    RequestPolicy { owner: LinkOwner::Course, shares_connections: false, timeout: Some(REQUEST_TIMEOUT) };

/// Why a request is sent.
#[derive(Debug)]
pub enum CourseRequestPurpose {
    /// `request_help` to the master at this address.
    Help(LoanRequestToken, Address),
    /// Confirms or queries the loan of a worker that this master borrows. The fields are the loan id, the token of the
    /// original `request_help` if the loan state machine may still be waiting for it, and the number of consecutive
    /// requests about this loan.
    Loan(Uuid, Option<LoanRequestToken>, u32),
    /// Queries the loan of a borrowed worker that is waiting for the answer to its registration.
    Admit(Box<CourseRequester>, Box<Loan>),
    /// `notify_worker_returned`.
    Notify(Uuid),
    /// `performance_report`. It gets no answer, so its outcome is the report itself.
    Report,
    /// A request whose response is ignored.
    FireAndForget,
}

impl CourseProtocol {
    pub fn send_request(&mut self, to: Address, request: Envelope, purpose: CourseRequestPurpose, now: Time) {
        // An unanswered confirmation is not retried: the protocol queries the loan's status instead.
        let is_sent_once = matches!(request.payload, Payload::Confirm { .. } | Payload::Report(_));
        let retries = if is_sent_once { 0 } else { MAX_SENDS - 1 };
        let needs_answer = !matches!(purpose, CourseRequestPurpose::Report);
        self.requests.send(to, OutboundRequest { message: request.into(), purpose, retries, needs_answer }, now);
        self.forward_request_effects(now);
    }

    /// The purposes of the requests in flight.
    pub fn purposes(&mut self) -> impl Iterator<Item = &mut CourseRequestPurpose> {
        self.requests.purposes().map(|(_, purpose)| purpose)
    }

    /// Handles an event on a link of [`LinkOwner::Course`].
    pub fn on_request_link(&mut self, link: LinkId, event: LinkEvent, now: Time) {
        match event {
            LinkEvent::Message(Message { body: Body::Course(answer), .. }) if self.requests.owns_link(link) => {
                self.out.push(trace("received", &answer));
                // Take any message except a heartbeat as the answer, without checking its `request_id`, because each
                // connection carries only one request.
                if !matches!(answer.payload, Payload::Heartbeat { .. }) {
                    self.requests.on_answer(link, Message::plain(Body::Course(answer)), now);
                }
            }
            LinkEvent::Message(_) => {}
            event => self.requests.on_link(link, event, now),
        }
        self.forward_request_effects(now);
    }

    /// Forwards the effects of the pending requests. Those visible to other nodes are held back until the state is
    /// persisted.
    pub(super) fn forward_request_effects(&mut self, now: Time) {
        while let Some(effect) = self.requests.poll_effect() {
            match effect {
                Effect::Output(Output::Send { link, message: Message { body: Body::Course(request), .. } }) => {
                    self.send(link, *request);
                }
                Effect::Output(open) => {
                    self.emit_after_persist(Effect::Output(open));
                    self.schedule_check(now);
                }
                Effect::Close { link } => self.emit_after_persist(Effect::Output(Output::Close { link })),
                Effect::Notice(RequestOutcome { request, answer }) => {
                    let answer = match answer {
                        Ok(Body::Course(answer)) => Ok(Box::new(answer.payload)),
                        Ok(_) => unreachable!("only envelopes are taken as answers"),
                        Err((_, reason)) => Err(reason),
                    };
                    self.out.notice(CourseNotice::Outcome(Box::new(request.purpose), answer));
                }
                _ => unreachable!("requests have no other effects"),
            }
        }
    }
}
