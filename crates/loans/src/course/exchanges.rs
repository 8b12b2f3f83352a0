//! Requests to other nodes. Each has a connection of its own, and is sent again on a new one if it gets no answer. Each
//! ends with one [`Notice::Outcome`].

use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{Outcome, Policy, Request};
use mutirao_state_machine::{Effect, Input, Output, StateMachine};
use mutirao_wire::course::{Envelope, Loan, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Message};
use uuid::Uuid;

use super::{ANSWER_WITHIN, Asker, Course, Notice, SENDS, trace};
use crate::whole::Token;

pub(super) const POLICY: Policy = Policy { owner: LinkOwner::Course, shares: false, patience: Some(ANSWER_WITHIN) };

/// Why a request is sent.
#[derive(Debug)]
pub enum Purpose {
    /// `request_help` to the master at this address.
    Help(Token, Address),
    /// To confirm or to ask about a borrowed loan. The token is that of the request for help, if the loans may still
    /// wait for it. The number counts these requests in a row.
    Loan(Uuid, Option<Token>, u32),
    /// To ask about the loan of a guest that waits for the answer to its registration.
    Admit(Box<Asker>, Box<Loan>),
    /// `notify_worker_returned`.
    Notify(Uuid),
    /// `performance_report`. It gets no answer, so its outcome is the report itself.
    Report,
    /// Nothing depends on the answer.
    Tell,
}

impl Course {
    pub fn ask(&mut self, to: Address, request: Envelope, purpose: Purpose, now: Time) {
        // Without an answer to a confirmation, the protocol asks for the status instead.
        let is_sent_once = matches!(request.payload, Payload::Confirm { .. } | Payload::Report(_));
        let repeats = if is_sent_once { 0 } else { SENDS - 1 };
        let needs_answer = !matches!(purpose, Purpose::Report);
        self.requests.send(to, Request { message: request.into(), purpose, repeats, needs_answer }, now);
        self.carry_out_requests(now);
    }

    /// The purposes of the requests that are under way.
    pub fn purposes(&mut self) -> impl Iterator<Item = &mut Purpose> {
        self.requests.purposes().map(|(_, purpose)| purpose)
    }

    /// Handles an input about a link of [`LinkOwner::Course`].
    pub fn exchange_input(&mut self, input: Input, now: Time) {
        match input {
            Input::LinkOpened { link, .. } => self.requests.opened(link),
            Input::LinkRefused { link, reason } | Input::LinkClosed { link, reason } => {
                self.requests.ended(link, &reason, now);
            }
            Input::Message { link, message: Message { body: Body::Course(answer), .. } }
                if self.requests.is_dialled(link) =>
            {
                self.out.push(trace("received", &answer));
                // The connection has only one request, so a wrong `request_id` does no harm.
                if !matches!(answer.payload, Payload::Heartbeat { .. }) {
                    self.requests.answered(link, Message::plain(Body::Course(answer)), now);
                }
            }
            _ => {}
        }
        self.carry_out_requests(now);
    }

    /// Takes over the effects of the requests. What other nodes can see waits until the book is stored.
    pub(super) fn carry_out_requests(&mut self, now: Time) {
        while let Some(effect) = self.requests.poll_effect() {
            match effect {
                Effect::Output(Output::Send { link, message: Message { body: Body::Course(request), .. } }) => {
                    self.send(link, *request);
                }
                Effect::Output(open) => {
                    self.when_stored(Effect::Output(open));
                    self.check_later(now);
                }
                Effect::Close { link } => self.when_stored(Effect::Output(Output::Close { link })),
                Effect::Notice(Outcome { request, answer }) => {
                    let answer = match answer {
                        Ok(Body::Course(answer)) => Ok(Box::new(answer.payload)),
                        Ok(_) => unreachable!("only envelopes are taken as answers"),
                        Err((_, reason)) => Err(reason),
                    };
                    self.out.notice(Notice::Outcome(Box::new(request.purpose), answer));
                }
                _ => unreachable!("requests have no other effects"),
            }
        }
    }
}
