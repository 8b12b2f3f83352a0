//! Serves `GET /cluster/nodes` by polling all masters for their workers. Each client gets a response within
//! [`ANSWER_TIMEOUT`].

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_http::{NodeListing, NodeView};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_wire::Body;
use mutirao_wire::time::Time;

use crate::event_loop::subjects::QueryRelay;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of `GET /cluster/nodes` requests that may be polling the masters at once. More could delay
/// heartbeats on the same links.
const MAX_PEER_POLLS: usize = 64;

/// The peer polls that are waiting for responses.
#[derive(Default)]
pub(crate) struct PeerPolls {
    /// The pending polls by number, each with its client and deadline. The first entry expires first.
    open: BTreeMap<u64, (LinkId, Time, Box<NodeListing>)>,
    count: u64,
}

impl PeerPolls {
    pub(super) fn deadline(&self) -> Time {
        self.open.values().next().map_or(Time::FAR, |(_, due, _)| *due)
    }
}

impl QueryRelay<'_> {
    /// Registers a peer poll and returns its number. If too many are pending, sends the client an error instead.
    pub(crate) fn start_peer_poll(&mut self, client: LinkId, poll: Box<NodeListing>) -> Option<u64> {
        let polls = &mut self.queries.peer_polls;
        if polls.open.len() >= MAX_PEER_POLLS {
            self.http().respond_busy(client, "too many cluster-wide listings are in progress; try again later");
            return None;
        }
        polls.count += 1;
        polls.open.insert(polls.count, (client, self.scheduler.now + ANSWER_TIMEOUT, poll));
        Some(polls.count)
    }

    pub(crate) fn on_peer_poll_answer(&mut self, number: u64, master: &str, answer: Result<Body, String>) {
        let view = NodeView {
            node: self.core.view(),
            account_key: self.sockets.accept_gate.account_key(),
            authority: &self.access.authority,
            now: self.scheduler.now,
            wall: wall_clock(),
        };
        let Some((_, _, poll)) = self.queries.peer_polls.open.get_mut(&number) else { return };
        poll.on_answer(master, answer, view);
        if poll.is_complete() {
            self.finish_peer_poll(number);
        }
    }

    pub(crate) fn expire_peer_polls(&mut self) {
        while self.queries.peer_polls.deadline() <= self.scheduler.now
            && let Some(number) = self.queries.peer_polls.open.keys().next().copied()
        {
            self.finish_peer_poll(number);
        }
    }

    fn finish_peer_poll(&mut self, number: u64) {
        let Some((client, _, poll)) = self.queries.peer_polls.open.remove(&number) else { return };
        if let Some(slot) = self.sockets.connections.find(client) {
            self.http()
                .with_session(slot, |session, api, view, out| session.respond(api, view, poll.response(view), out));
        }
    }
}
