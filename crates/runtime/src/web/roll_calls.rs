//! Asks all masters for their workers, for `GET /cluster/nodes`. Each client gets its response within
//! [`ANSWERS_WITHIN`].

use std::time::Duration;

use mutirao_http::{Response, RollCall, View};
use mutirao_os::wall_clock;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ErrorCode};

use crate::event_loop::subjects::Relay;

const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

/// Roll calls at a time. More could delay the heartbeats on the same links.
const MAX_ROLL_CALLS: usize = 64;

/// The roll calls that wait for answers.
#[derive(Default)]
pub(crate) struct RollCalls {
    /// Each with its client and its deadline, by number. So the first one is due first.
    open: SortedMap<u64, (LinkId, Time, Box<RollCall>)>,
    count: u64,
}

impl RollCalls {
    pub(super) fn deadline(&self) -> Time {
        self.open.values().next().map_or(Time::FAR, |(_, due, _)| *due)
    }
}

impl Relay<'_> {
    /// Returns the number of the new roll call, or refuses it.
    pub(crate) fn open_roll_call(&mut self, client: LinkId, call: Box<RollCall>) -> Option<u64> {
        let calls = &mut self.questions.roll_calls;
        if calls.open.len() >= MAX_ROLL_CALLS {
            let detail = "too many lists of all nodes are being made; try again later";
            self.http().respond(client, Response::error(ErrorCode::Busy, detail));
            return None;
        }
        calls.count += 1;
        calls.open.insert(calls.count, (client, self.scheduler.now + ANSWERS_WITHIN, call));
        Some(calls.count)
    }

    pub(crate) fn roll_call_answered(&mut self, number: u64, master: &str, answer: Result<Body, String>) {
        let view = View {
            node: self.core.view(),
            authority: &self.access.authority,
            passes: self.access.passes.as_ref(),
            now: self.scheduler.now,
            wall: wall_clock(),
        };
        let Some((_, _, call)) = self.questions.roll_calls.open.get_mut(&number) else { return };
        call.answered(master, answer, view);
        if call.is_complete() {
            self.end_roll_call(number);
        }
    }

    pub(crate) fn end_late_roll_calls(&mut self) {
        while self.questions.roll_calls.deadline() <= self.scheduler.now
            && let Some(number) = self.questions.roll_calls.open.keys().next().copied()
        {
            self.end_roll_call(number);
        }
    }

    fn end_roll_call(&mut self, number: u64) {
        let Some((client, _, call)) = self.questions.roll_calls.open.remove(&number) else { return };
        if let Some(slot) = self.sockets.connections.find(client) {
            self.http()
                .with_session(slot, |session, api, view, out| session.respond(api, view, call.response(view), out));
        }
    }
}
