//! Requests that the event loop itself sends to masters: for the dashboard, and for HTTP clients that name a master
//! with `at`.
//!
//! The requests use the heartbeat links, which are already authenticated. Each gets its answer once, or none if the
//! link ends or the request times out. The core sees neither requests to peers nor their answers.

use std::time::Duration;

use mutirao_auth::{Rights, forbidden};
use mutirao_http::{MAX_RELAYED_WAIT, Response};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{OutboundRequest, RequestFailure, RequestOutcome, RequestPolicy, RequestTracker};
use mutirao_state_machine::{Effect, LinkId, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, JobOptions, Message, RequestId, ServerId, Submit};

use super::peer_polls::PeerPolls;
use crate::access::hide_results;
use crate::event_loop::subjects::QueryRelay;

/// The pseudo-link for queries to this node's own core. No connection has this id.
pub(crate) const OWN_LINK: LinkId = LinkOwner::EventLoop.link(0);

/// The prefix of the `ID` of every query sent by the event loop.
const ID_PREFIX: &str = "ask-";

const ANSWER_TIMEOUT: Duration = MAX_RELAYED_WAIT.saturating_add(Duration::from_secs(5));

/// The maximum number of client requests relayed at a time. More could delay heartbeats on the same link.
const MAX_RELAYED: usize = 64;

/// The recipient of a query's answer.
pub(crate) enum QueryPurpose {
    /// The dashboard, which is polling this master.
    Dashboard(ServerId),
    /// The dashboard, which is querying this master for slowly changing data, such as its batches and queues.
    Survey(ServerId),
    /// The HTTP client on this link. Unless `shows_commands` is set, commands and their output are redacted, regardless
    /// of its permissions.
    Relay { client: LinkId, shows_commands: bool },
    /// The `GET /cluster/nodes` request with this number. The string identifies the master being queried.
    PeerPoll(u64, String),
}

pub(crate) struct MasterQueries {
    requests: RequestTracker<QueryPurpose>,
    pub(super) peer_polls: PeerPolls,
    /// The number of requests sent so far.
    count: u64,
}

impl Default for MasterQueries {
    fn default() -> MasterQueries {
        let policy =
            RequestPolicy { owner: LinkOwner::EventLoop, shares_connections: true, timeout: Some(ANSWER_TIMEOUT) };
        MasterQueries { requests: RequestTracker::new(policy), peer_polls: PeerPolls::default(), count: 0 }
    }
}

impl MasterQueries {
    /// Consumes `message` if it responds to a query, even an expired one. Returns `false` for other messages.
    pub(crate) fn take_answer(&mut self, link: LinkId, message: &Message, now: Time) -> bool {
        let number = message.id.as_ref().and_then(|id| id.as_str().strip_prefix(ID_PREFIX)?.parse::<u64>().ok());
        if number.is_some() {
            self.requests.on_answer(link, message.clone(), now);
        }
        number.is_some()
    }

    /// The next time at which a response must be delivered or a query times out.
    pub(crate) fn deadline(&self) -> Time {
        let late = self.requests.deadline().unwrap_or(Time::FAR).min(self.peer_polls.deadline());
        if self.requests.has_effects() { Time::ZERO } else { late }
    }

    /// Whether no request was made yet.
    pub(crate) fn is_unused(&self) -> bool {
        self.count == 0
    }

    /// Assigns an id to a query whose response is expected on `link`, and returns the message to send.
    pub(crate) fn expect(&mut self, link: LinkId, body: Body, purpose: QueryPurpose, now: Time) -> Message {
        self.count += 1;
        let message = Message { id: RequestId::new(format!("{ID_PREFIX}{}", self.count)), body };
        self.requests.expect(link, OutboundRequest::new(message.clone(), purpose), now);
        message
    }

    /// Fails a query because there is no link to its master.
    pub(crate) fn fail(&mut self, body: Body, purpose: QueryPurpose) {
        self.requests.fail(
            OutboundRequest::new(Message::plain(body), purpose),
            RequestFailure::Failed,
            "there is no connection to that node",
        );
    }

    /// Fails all queries pending on a link that has closed.
    pub(crate) fn on_link_closed(&mut self, link: LinkId, now: Time) {
        self.requests.on_closed(link, "the connection was closed", now);
    }

    /// Takes the completed queries, each with its response or failure reason.
    pub(crate) fn take_completed(&mut self, now: Time) -> Vec<(QueryPurpose, Result<Body, String>)> {
        self.requests.tick(now);
        let mut ended = Vec::new();
        while let Some(effect) = self.requests.poll_effect() {
            if let Effect::Notice(RequestOutcome { request, answer }) = effect {
                ended.push((request.purpose, answer.map_err(|(_, reason)| reason)));
            }
        }
        ended
    }
}

impl QueryRelay<'_> {
    /// Relays another master's response to an HTTP client, redacting what the client may not see.
    pub(crate) fn on_answer(&mut self, client: LinkId, shows_commands: bool, mut answer: Option<Body>) {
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

    /// Checks whether an HTTP client's request may be forwarded to another master, and returns the link to that master.
    /// If not, sends the client an error. The caller must have checked the client's permission for the request itself.
    pub(crate) fn admit(
        &mut self,
        slot: usize,
        client: LinkId,
        master: &ServerId,
        request: &Body,
    ) -> Option<(LinkId, QueryPurpose)> {
        let link = match self.relay_link(slot, master, request) {
            Ok(link) => link,
            Err(error) => {
                self.http().respond(client, Response::from(error));
                return None;
            }
        };
        // A master that anybody can reach must not expose the commands of a master that only serves its own machine.
        let shows_commands = matches!(request, Body::Records(_)) && !self.core.view().would_expose(link);
        Some((link, QueryPurpose::Relay { client, shows_commands }))
    }

    fn relay_link(&mut self, slot: usize, master: &ServerId, request: &Body) -> Result<LinkId, ErrorAnswer> {
        let unknown =
            || ErrorAnswer::new("", ErrorCode::NotFound, format!("this node is not connected to a master `{master}`"));
        let link = self.core.view().link_to(master).ok_or_else(unknown)?;
        // The other master trusts this node, so the client's right to run or see shell commands must be checked here.
        // This node cannot tell whether a remote job is a command, so assume that any might be.
        let rights = self.access.rights(&mut self.sockets.connections, slot);
        let is_filtered_here = matches!(request, Body::Jobs(_) | Body::Records(_) | Body::History(_));
        let is_public = matches!(request, Body::Load | Body::Stats | Body::Workers { .. } | Body::Loans { .. });
        if rights == Rights::OtherAccount && !(is_filtered_here || is_public || request.as_submit().is_some()) {
            return Err(mutirao_auth::other_account_error());
        }
        let may_be_command = |submit: &Submit| submit.key.is_some() || submit.service.as_str() == "shell";
        let may_touch_commands = match request {
            Body::Submit(submission) => {
                let asked = JobOptions { owner: None, ..submission.options.clone() };
                asked != JobOptions::default() || may_be_command(&submission.submit)
            }
            other => {
                matches!(
                    other,
                    Body::Result(_)
                        | Body::Kick(_)
                        | Body::Retry(_)
                        | Body::Cancel(_)
                        | Body::Bury(_)
                        | Body::Requeue(_)
                )
            }
        };
        if may_touch_commands && (!rights.has_all_methods() || self.core.view().would_expose(link)) {
            return Err(forbidden(
                "this request may involve a command, so only an admin may have it forwarded to another master; \
                 ask that master directly",
            ));
        }
        let relayed = self.queries.requests.purposes().filter(|(_, it)| matches!(it, QueryPurpose::Relay { .. }));
        if relayed.count() >= MAX_RELAYED {
            return Err(ErrorAnswer::new(
                "",
                ErrorCode::Busy,
                "too many requests to other masters are waiting; try again later",
            ));
        }
        Ok(link)
    }
}
