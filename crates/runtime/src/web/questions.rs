//! Requests that the event loop itself sends to masters: for the dashboard, and for HTTP clients that name a master
//! with `at`.
//!
//! They use the links of the heartbeats, which are authenticated already. Each gets its answer once, or none if the
//! link ends or the time is over. The core sees neither requests to peers nor their answers.

use std::time::Duration;

use mutirao_auth::{Rights, forbidden};
use mutirao_http::{MAX_RELAYED_WAIT, Response};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{Outcome, Policy, Request, Requests, Unanswered};
use mutirao_state_machine::{Effect, LinkId, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, JobOptions, Message, RequestId, ServerId, Submit, literal};

use super::roll_calls::RollCalls;
use crate::access::hide_results;
use crate::event_loop::subjects::Relay;

/// The link on which this node asks its own core. No connection has this id.
pub(crate) const OWN_LINK: LinkId = LinkOwner::EventLoop.link(0);

/// The beginning of the `ID` of these requests.
const MARK: &str = "ask-";

const ANSWER_WITHIN: Duration = MAX_RELAYED_WAIT.saturating_add(Duration::from_secs(5));

/// Requests of clients that may be passed on at a time. More could delay the heartbeats on the same link.
const MAX_RELAYED: usize = 64;

/// Who gets the answer.
pub(crate) enum Purpose {
    /// The dashboard, which asks this master.
    Dashboard(ServerId),
    /// The same, for its survey of this master.
    Survey(ServerId),
    /// The HTTP client on this link. Without `shows_commands`, it gets no commands or their output, whatever its
    /// rights.
    Relay { client: LinkId, shows_commands: bool },
    /// The roll call with this number, which asks the master with this key.
    RollCall(u64, String),
}

pub(crate) struct Questions {
    requests: Requests<Purpose>,
    pub(super) roll_calls: RollCalls,
    /// How many were sent.
    count: u64,
}

impl Default for Questions {
    fn default() -> Questions {
        let policy = Policy { owner: LinkOwner::EventLoop, shares: true, patience: Some(ANSWER_WITHIN) };
        Questions { requests: Requests::new(policy), roll_calls: RollCalls::default(), count: 0 }
    }
}

impl Questions {
    /// Takes the answer to one of these requests, even a late one. Returns `false` for other messages.
    pub(crate) fn take_answer(&mut self, link: LinkId, message: &Message, now: Time) -> bool {
        let number = message.id.as_ref().and_then(|id| id.as_str().strip_prefix(MARK)?.parse::<u64>().ok());
        if number.is_some() {
            self.requests.answered(link, Message { id: message.id.clone(), body: message.body.bare().clone() }, now);
        }
        number.is_some()
    }

    /// When an answer is to be delivered, or a request to be given up.
    pub(crate) fn deadline(&self) -> Time {
        let late = self.requests.deadline().unwrap_or(Time::FAR).min(self.roll_calls.deadline());
        if self.requests.has_effects() { Time::ZERO } else { late }
    }

    /// Whether no request was made yet.
    pub(crate) fn is_unused(&self) -> bool {
        self.count == 0
    }

    /// Numbers a request whose answer comes on this link, and returns the message to send.
    pub(crate) fn expect(&mut self, link: LinkId, body: Body, purpose: Purpose, now: Time) -> Message {
        self.count += 1;
        let message = Message { id: RequestId::new(format!("{MARK}{}", self.count)), body };
        self.requests.expect(link, Request::new(message.clone(), purpose), now);
        message
    }

    /// Ends a request for which there is no link.
    pub(crate) fn fail(&mut self, body: Body, purpose: Purpose) {
        self.requests.fail(Request::new(Message::plain(body), purpose), Unanswered::Failed, "there is no link");
    }

    /// Ends the requests that wait on this link.
    pub(crate) fn link_ended(&mut self, link: LinkId, now: Time) {
        self.requests.ended(link, "the link has ended", now);
    }

    /// Takes the requests that have ended, each with its answer or the reason why it has none.
    pub(crate) fn take_ended(&mut self, now: Time) -> Vec<(Purpose, Result<Body, String>)> {
        self.requests.tick(now);
        let mut ended = Vec::new();
        while let Some(effect) = self.requests.poll_effect() {
            if let Effect::Notice(Outcome { request, answer }) = effect {
                ended.push((request.purpose, answer.map_err(|(_, reason)| reason)));
            }
        }
        ended
    }
}

impl Relay<'_> {
    /// Gives an HTTP client the answer of another master, without what the client must not see.
    pub(crate) fn answered(&mut self, client: LinkId, shows_commands: bool, mut answer: Option<Body>) {
        if let Some(page) = &mut answer {
            if !shows_commands {
                hide_results(page, &Rights::Open);
            }
            self.access.hide_results_from(&mut self.sockets.connections, client, page, self.core.view());
        }
        if let Some(slot) = self.sockets.connections.find(client) {
            self.http().write(slot, answer.map(Message::plain).as_ref());
        }
    }

    /// Checks whether the request of an HTTP client may go on to another master, and returns the link for it. The
    /// client has the permission of the request. A refused client gets its response here.
    pub(crate) fn admit(
        &mut self,
        slot: usize,
        client: LinkId,
        master: &ServerId,
        request: &Body,
    ) -> Option<(LinkId, Purpose)> {
        let link = match self.relay_link(slot, master, request.bare()) {
            Ok(link) => link,
            Err(error) => {
                self.http().respond(client, Response::from(error));
                return None;
            }
        };
        // A master that serves only its own machine must not be read by everybody through an open one.
        let shows_commands = matches!(request, Body::Records(_)) && !self.core.view().would_expose(link);
        Some((link, Purpose::Relay { client, shows_commands }))
    }

    fn relay_link(&mut self, slot: usize, master: &ServerId, request: &Body) -> Result<LinkId, ErrorAnswer> {
        let unknown =
            || ErrorAnswer::new("", ErrorCode::NotFound, format!("this node is not connected to a master `{master}`"));
        let link = self.core.view().link_to(master).ok_or_else(unknown)?;
        if let Some(option) = request.newer_option() {
            let detail = format!(
                "a job with {option} is not passed on, because an older master would ignore that; submit it to that master directly"
            );
            return Err(ErrorAnswer::new("", ErrorCode::BadField, detail));
        }
        // The other master trusts this node, which cannot see whether a job there is a command.
        let may_be_command = |submit: &Submit| submit.key.is_some() || submit.service.as_str() == "shell";
        let may_touch_commands = match request {
            Body::SubmitWith(with) => {
                let asked = literal!(JobOptions { owner: None, ..with.options.clone() });
                asked != JobOptions::default() || may_be_command(&with.submit)
            }
            Body::Submit(submit) => may_be_command(submit),
            other => {
                matches!(other, Body::Result(_) | Body::Kick(_) | Body::Retry(_) | Body::Cancel(_) | Body::Bury(_))
            }
        };
        if may_touch_commands
            && (!self.access.rights(&mut self.sockets.connections, slot).has_all_methods()
                || self.core.view().would_expose(link))
        {
            return Err(forbidden("only an admin may do this through another node; ask that master directly"));
        }
        let relayed = self.questions.requests.purposes().filter(|(_, it)| matches!(it, Purpose::Relay { .. }));
        if relayed.count() >= MAX_RELAYED {
            return Err(ErrorAnswer::new("", ErrorCode::Busy, "too many requests to other masters are waiting"));
        }
        Ok(link)
    }
}
