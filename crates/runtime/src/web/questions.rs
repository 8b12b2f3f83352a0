//! Requests that the event loop itself sends to masters: for the dashboard, and for HTTP clients that name a master with `at`.
//!
//! They use the links of the heartbeats, which are authenticated already. Each gets its answer once, or none if the link
//! ends or the time is over. The core sees neither requests to peers nor their answers.

use std::time::Duration;

use mutirao_auth::{Rights, forbidden};
use mutirao_core::CoreInput;
use mutirao_http::{MAX_RELAYED_WAIT, Response};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{Outcome, Policy, Request, Requests, Unanswered};
use mutirao_state_machine::{Effect, Input, LinkId, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorAnswer, ErrorCode, JobOptions, Message, RequestId, ServerId, Submit, literal};

use super::roll_calls::RollCalls;
use crate::access::hide_results;
use crate::event_loop::reactor::Reactor;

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
    /// The HTTP client on this link. Without `shows_commands`, it gets no commands or their output, whatever its rights.
    Relay { client: LinkId, shows_commands: bool },
    /// The roll call with this number, which asks the master with this key.
    RollCall(u64, String),
}

pub(crate) struct Questions {
    pub(crate) requests: Requests<Purpose>,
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
            self.requests.answered(link, message.clone(), now);
        }
        number.is_some()
    }

    /// When [`Reactor::deliver_answers`] has something to do.
    pub(crate) fn deadline(&self) -> Time {
        let late = self.requests.deadline().unwrap_or(Time::FAR).min(self.roll_calls.deadline());
        if self.requests.has_effects() { Time::ZERO } else { late }
    }
}

impl Reactor {
    /// The link to a master that can be asked, which may be this node.
    pub(crate) fn link_to(&self, master: &ServerId) -> Option<LinkId> {
        if *master == self.node.view().identity().server_id { Some(OWN_LINK) } else { self.node.view().link_to(master) }
    }

    /// Sends a request. Without a link it ends without an answer.
    pub(crate) fn ask(&mut self, link: Option<LinkId>, body: Body, purpose: Purpose) {
        let Some(link) = link else {
            let request = Request::new(Message::plain(body), purpose);
            return self.questions.requests.fail(request, Unanswered::Failed, "there is no link");
        };
        let message = self.expect_answer(link, body, purpose);
        if link == OWN_LINK { self.pass_input(Input::Message { link, message }) } else { self.send(link, &message) }
    }

    /// Has the core ask a master to which there is no link. The request must be safe to repeat.
    pub(super) fn ask_distant(&mut self, master: Address, body: Body, purpose: Purpose) {
        let message = self.expect_answer(OWN_LINK, body, purpose);
        self.pass_core_input(CoreInput::AskDistant(Box::new((master, message))));
    }

    /// Numbers a request whose answer comes on this link.
    fn expect_answer(&mut self, link: LinkId, body: Body, purpose: Purpose) -> Message {
        if self.questions.count == 0 {
            let here = self.node.view().config().bind;
            self.pass_input(Input::LinkOpened { link: OWN_LINK, local: here, remote: here });
        }
        self.questions.count += 1;
        let message = Message { id: RequestId::new(format!("{MARK}{}", self.questions.count)), body };
        self.questions.requests.expect(link, Request::new(message.clone(), purpose), self.now);
        message
    }

    /// Passes on the answers that have come, and gives up those that are late.
    pub(crate) fn deliver_answers(&mut self) {
        let now = self.now;
        if self.questions.deadline() > now {
            return;
        }
        self.worked = true;
        self.questions.requests.tick(now);
        // An answer may lead to the next request. If that ends at once, it waits for the next turn of the loop.
        for effect in std::iter::from_fn(|| self.questions.requests.poll_effect()).collect::<Vec<_>>() {
            let Effect::Notice(Outcome { request, answer }) = effect else { continue };
            match request.purpose {
                Purpose::Dashboard(master) => self.dashboard_answered(master, answer.ok()),
                Purpose::Survey(master) => self.dashboard_surveyed(master, answer.ok()),
                Purpose::RollCall(number, master) => {
                    self.roll_call_answered(number, &master, answer.map_err(|(_, reason)| reason));
                }
                Purpose::Relay { client, shows_commands } => {
                    let mut answer = answer.ok();
                    if let Some(page) = &mut answer {
                        if !shows_commands {
                            hide_results(page, &Rights::Open);
                        }
                        self.hide_results_from(client, page);
                    }
                    if let Some(slot) = self.connections.find(client) {
                        self.write_http(slot, answer.map(Message::plain).as_ref());
                    }
                }
            }
        }
        self.end_late_roll_calls();
    }

    /// Passes the request of an HTTP client on to another master. The client has the permission of the request.
    pub(crate) fn relay(&mut self, slot: usize, client: LinkId, master: &ServerId, request: Body) {
        match self.relay_link(slot, master, &request) {
            Ok(link) => {
                // A master that serves only its own machine must not be read by everybody through an open one.
                let shows_commands = matches!(request, Body::Records(_)) && !self.node.view().would_expose(link);
                self.ask(Some(link), request, Purpose::Relay { client, shows_commands });
            }
            Err(error) => self.respond(client, Response::from(error)),
        }
    }

    fn relay_link(&mut self, slot: usize, master: &ServerId, request: &Body) -> Result<LinkId, ErrorAnswer> {
        let unknown =
            || ErrorAnswer::new("", ErrorCode::NotFound, format!("this node is not connected to a master `{master}`"));
        let link = self.node.view().link_to(master).ok_or_else(unknown)?;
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
            other => matches!(other, Body::Result(_) | Body::Kick(_) | Body::Cancel(_) | Body::Bury(_)),
        };
        if may_touch_commands && (!self.rights(slot).has_all_methods() || self.node.view().would_expose(link)) {
            return Err(forbidden("only an admin may do this through another node; ask that master directly"));
        }
        let relayed = self.questions.requests.purposes().filter(|(_, it)| matches!(it, Purpose::Relay { .. }));
        if relayed.count() >= MAX_RELAYED {
            return Err(ErrorAnswer::new("", ErrorCode::Busy, "too many requests to other masters are waiting"));
        }
        Ok(link)
    }
}
