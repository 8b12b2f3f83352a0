//! Handles BROADCAST requests, which make the same call on many nodes. The answer is sent once every node has returned
//! a result or an error, or at the deadline.
//!
//! The call to each node is a *part*, which has its own [`CallKey`] and is never retried. A peer's part also covers
//! that peer's workers. A broadcast continues if its client disconnects, so that it is not left half done.

use std::collections::BTreeMap;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Broadcast, BroadcastAnswer, BroadcastResult, ErrorAnswer, ErrorCode, Json, MAX_LINE_BYTES, ServerId, quote,
};

use super::{CallKey, CallNotice, CallRoute, CallRouter};

/// The maximum number of concurrent broadcasts. They are searched linearly.
const MAX_BROADCASTS: usize = 256;

/// The maximum size of the results in an answer. The rest of the message is reserved for the `ID` and other fields.
const MAX_RESULTS_BYTES: usize = MAX_LINE_BYTES - 2048;

/// The maximum length of one node's error message, in characters.
const MAX_ERROR_CHARS: usize = 400;

const TOO_LARGE: &str = "the call succeeded, but its result is too large for the combined answer of all nodes";

/// A broadcast that is still waiting for some nodes to answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingBroadcast {
    /// `None` if the client has disconnected.
    reply: Option<Reply>,
    started_at: Time,
    pub(super) deadline: Time,
    parts: BTreeMap<CallKey, (ServerId, CallRoute)>,
    answer: BroadcastAnswer,
    /// The sum of [`size`] over the results, at most [`MAX_RESULTS_BYTES`].
    bytes: usize,
}

impl PendingBroadcast {
    /// Records one node's outcome. While the answer exceeds `MAX_RESULTS_BYTES`, the largest result is replaced by an
    /// error. Once only small results remain, entries are dropped, successes first, and counted in `omitted`.
    fn add(&mut self, server_id: ServerId, outcome: Result<Json, &str>) {
        let error = outcome.as_ref().err().map(|error| quote(error, MAX_ERROR_CHARS));
        let entry = BroadcastResult { server_id, result: outcome.ok(), error };
        self.bytes += size(&entry);
        self.answer.results.push(entry);
        while self.bytes > MAX_RESULTS_BYTES {
            let largest = self.answer.results.iter().map(result_bytes).zip(0..).max();
            let (bytes, at) = largest.expect("only entries take room");
            let entry = self.answer.results.swap_remove(at);
            self.bytes -= size(&entry);
            match bytes > 2 * TOO_LARGE.len() {
                true => self.add(entry.server_id, Err(TOO_LARGE)),
                false => self.answer.omitted = self.answer.omitted.saturating_add(1),
            }
        }
    }
}

fn result_bytes(entry: &BroadcastResult) -> usize {
    entry.result.as_ref().map_or(0, |result| result.as_str().len())
}

/// An upper bound for the bytes of an entry on the wire.
fn size(entry: &BroadcastResult) -> usize {
    let text = |text: &str| Json::string(text).as_str().len();
    let keys = r#"{"SERVER_ID":,"RESULT":},"#.len();
    keys + text(entry.server_id.as_str()) + result_bytes(entry) + entry.error.as_deref().map_or(0, text)
}

impl CallRouter {
    /// Starts a broadcast. `targets` gives each node's route, or the reason why it is skipped.
    pub fn broadcast(
        &mut self,
        reply: Reply,
        request: &Broadcast,
        targets: Vec<(ServerId, Result<CallRoute, &str>)>,
        now: Time,
    ) {
        if self.broadcasts.len() >= MAX_BROADCASTS {
            let detail = format!("{MAX_BROADCASTS} broadcasts are in progress; nothing was called, try again later");
            return self.out.error(reply, ErrorAnswer::new("BROADCAST", ErrorCode::Busy, detail));
        }
        let answer = BroadcastAnswer { omitted: 0, reason: request.ignored.clone(), results: Vec::new() };
        let reply = Some(reply);
        let deadline = now + request.timeout;
        let mut pending =
            PendingBroadcast { reply, started_at: now, deadline, parts: BTreeMap::new(), answer, bytes: 0 };
        // Give peers a shorter timeout, so that they give up on unresponsive workers while this node is still waiting.
        let timeout = request.timeout - std::time::Duration::from_millis(request.timeout.as_millis() as u64 / 10);
        let forwarded = Broadcast { timeout, local: true, ..request.clone() };
        for (server_id, route) in targets {
            match route {
                Ok(at) => {
                    let call = self.new_key();
                    self.out.notice(match at {
                        CallRoute::Peer(_) | CallRoute::Distant(_) => {
                            CallNotice::Forward { call, route: at.clone(), request: forwarded.clone() }
                        }
                        _ => CallNotice::Dispatch { call, route: at.clone(), request: request.call() },
                    });
                    pending.parts.insert(call, (server_id, at));
                }
                Err(error) => pending.add(server_id, Err(error)),
            }
        }
        self.broadcasts.push(pending);
        self.answer_broadcasts();
    }

    /// Handles the results of a peer and its workers.
    pub fn on_peer_results(&mut self, call: CallKey, answer: BroadcastAnswer) {
        let Some((_, pending)) = self.take_part(call) else { return };
        pending.answer.omitted = pending.answer.omitted.saturating_add(answer.omitted);
        for BroadcastResult { server_id, result, error } in answer.results {
            pending.add(server_id, error.as_deref().map_or_else(|| Ok(result.unwrap_or_else(Json::null)), Err));
        }
        self.answer_broadcasts();
    }

    /// Records one node's outcome in its broadcast. Does nothing if `call` is not part of a broadcast.
    pub(super) fn on_part_ended(&mut self, call: CallKey, outcome: Result<Json, &str>) {
        let Some((server_id, pending)) = self.take_part(call) else { return };
        pending.add(server_id, outcome);
        self.answer_broadcasts();
    }

    /// Detaches broadcasts from a client whose link has closed. Returns the keys of the calls that were forwarded over
    /// that link.
    pub(super) fn unlink_broadcasts(&mut self, link: LinkId) -> Vec<CallKey> {
        let mut lost = Vec::new();
        for PendingBroadcast { reply, parts, .. } in &mut self.broadcasts {
            reply.take_if(|reply| reply.link == link);
            lost.extend(parts.iter().filter(|(_, (_, at))| *at == CallRoute::Peer(link)).map(|(call, _)| *call));
        }
        lost
    }

    pub(super) fn expire_broadcasts(&mut self, now: Time) {
        for pending in self.broadcasts.iter_mut().filter(|pending| pending.deadline <= now) {
            let error = format!("no answer within {} s; the call may have run", Seconds(now.since(pending.started_at)));
            for (call, (server_id, route)) in std::mem::take(&mut pending.parts) {
                self.out.notice(CallNotice::Stop { call, route });
                pending.add(server_id, Err(&error));
            }
        }
        self.answer_broadcasts();
    }

    fn take_part(&mut self, call: CallKey) -> Option<(ServerId, &mut PendingBroadcast)> {
        self.broadcasts.iter_mut().find_map(|pending| Some((pending.parts.remove(&call)?.0, pending)))
    }

    fn answer_broadcasts(&mut self) {
        for PendingBroadcast { reply, mut answer, .. } in self.broadcasts.extract_if(.., |it| it.parts.is_empty()) {
            let Some(reply) = reply else { continue };
            answer.results.sort_by(|one, other| one.server_id.cmp(&other.server_id));
            self.out.answer(reply, Body::BroadcastAnswer(Box::new(answer)));
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Message, RequestId, decode, encode};

    use super::*;

    #[test]
    fn a_full_answer_fits_into_a_line_keeps_the_failures_and_counts_the_rest() {
        for (nodes, length) in [(3, 60_000), (100, 1000), (1500, 1)] {
            let answer = BroadcastAnswer { omitted: 0, reason: None, results: Vec::new() };
            let started_at = Time::ZERO;
            let deadline = Time::ZERO;
            let mut pending =
                PendingBroadcast { reply: None, started_at, deadline, parts: BTreeMap::new(), answer, bytes: 0 };
            for n in 0..nodes {
                pending.add(ServerId::new(format!("{n:\"<36}")).unwrap(), Ok(Json::string(&"x".repeat(length))));
            }
            pending.add(ServerId::new("last").unwrap(), Err("broken"));
            let BroadcastAnswer { omitted, results, .. } = &pending.answer;
            assert_eq!((results.len() as u32 + omitted, *omitted > 0), (nodes + 1, length == 1));
            assert!(results.iter().any(|entry| entry.error.as_deref() == Some("broken")));
            assert!(results.iter().any(|entry| entry.result.is_some()));

            let body = Body::BroadcastAnswer(Box::new(pending.answer));
            let message = Message { id: RequestId::new("\u{1}".repeat(128)), body };
            let mut line = Vec::new();
            encode(&message, &mut line);
            assert!(line.len() <= MAX_LINE_BYTES && decode(line.trim_ascii_end()).unwrap() == message);
        }
    }
}
