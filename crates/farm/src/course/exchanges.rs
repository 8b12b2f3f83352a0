//! Requests to other nodes. Each has a connection of its own, and is sent again on a new one if it gets no answer. Each ends
//! with one [`Notice::Outcome`].

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{ANSWER_WITHIN, Asker, Course, Notice, SENDS, trace};
use crate::loans::Token;
use mutirao_machine::{Effect, Input, LinkId, Output};
use mutirao_wire::course::{Envelope, Loan, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Message};

/// The numbers of these links lie between those of a worker and those of `requests`.
const FIRST_LINK: u64 = 1 << 55;

const MAX_RUNNING: usize = 256;

/// Why a request is sent.
#[derive(Debug)]
pub enum Purpose {
    /// `request_help` to the master at this address.
    Help(Token, Address),
    /// To confirm or to ask about a borrowed loan. The token is that of the request for help, if the loans may still wait for it.
    /// The number counts these requests in a row.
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

#[derive(Debug, Default)]
pub(super) struct Exchanges {
    running: BTreeMap<LinkId, Exchange>,
    links: u64,
}

#[derive(Debug)]
struct Exchange {
    to: Address,
    request: Envelope,
    purpose: Purpose,
    sends_left: u32,
    due: Time,
}

impl Course {
    pub fn ask(&mut self, to: Address, request: Envelope, purpose: Purpose, now: Time) {
        let sends_left = match request.payload {
            _ if self.exchanges.running.len() >= MAX_RUNNING => 0,
            // Without an answer to a confirmation, the protocol asks for the status instead.
            Payload::Confirm { .. } | Payload::Report(_) => 1,
            _ => SENDS,
        };
        self.dial(Exchange { to, request, purpose, sends_left, due: now }, "too many requests are under way", now);
    }

    /// The purposes of the requests that are under way.
    pub fn purposes(&mut self) -> impl Iterator<Item = &mut Purpose> {
        self.exchanges.running.values_mut().map(|exchange| &mut exchange.purpose)
    }

    /// Whether this link is or was that of a request.
    pub fn owns(link: LinkId) -> bool {
        link.is_outbound() && (LinkId::of_worker(FIRST_LINK)..LinkId::of_worker(FIRST_LINK * 2)).contains(&link)
    }

    /// Handles an input about such a link.
    pub fn exchange_input(&mut self, link: LinkId, input: Input, now: Time) {
        let Some(exchange) = self.exchanges.running.remove(&link) else { return };
        let answer = match input {
            Input::LinkRefused { reason, .. } | Input::LinkClosed { reason, .. } => {
                return self.dial(exchange, &reason, now);
            }
            Input::LinkOpened { .. } => {
                self.send(link, exchange.request.clone());
                matches!(exchange.purpose, Purpose::Report).then(|| exchange.request.payload.clone())
            }
            Input::Message { message: Message { body: Body::Course(answer), .. }, .. } => {
                self.out.push(trace("received", &answer));
                // The connection has only one request, so a wrong `request_id` does no harm.
                Some(answer.payload).filter(|it| !matches!(it, Payload::Heartbeat { .. }))
            }
            _ => None,
        };
        let Some(answer) = answer else { return drop(self.exchanges.running.insert(link, exchange)) };
        self.when_stored(Effect::Output(Output::Close { link }));
        self.out.notice(Notice::Outcome(Box::new(exchange.purpose), Ok(Box::new(answer))));
    }

    pub(super) fn repeat_overdue(&mut self, now: Time) {
        while let Some((&link, _)) = self.exchanges.running.iter().find(|(_, exchange)| exchange.due <= now) {
            self.when_stored(Effect::Output(Output::Close { link }));
            self.exchange_input(link, Input::LinkClosed { link, reason: "no answer within 5 s".to_owned() }, now);
        }
    }

    /// Makes the next attempt, or fails for the reason `why`.
    fn dial(&mut self, exchange: Exchange, why: &str, now: Time) {
        let Some(sends_left) = exchange.sends_left.checked_sub(1) else {
            return self.out.notice(Notice::Outcome(Box::new(exchange.purpose), Err(why.to_owned())));
        };
        self.exchanges.links += 1;
        let link = LinkId::of_worker(FIRST_LINK + self.exchanges.links);
        self.when_stored(Effect::Output(Output::Open { link, address: exchange.to.clone(), within: ANSWER_WITHIN }));
        self.exchanges.running.insert(link, Exchange { sends_left, due: now + ANSWER_WITHIN, ..exchange });
        self.check_later(now);
    }
}
