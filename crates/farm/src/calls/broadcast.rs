//! BROADCAST makes one call on many nodes, and answers when each has a result or an error, at the deadline at the
//! latest.
//!
//! Each node gets one *part*, which has a [`CallKey`] like any call and is never repeated. The part of a peer stands
//! for its workers, too. A broadcast continues if its client disconnects, so that it is not left half done.

use mutirao_sorted::{Order, SortedMap};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Broadcast, BroadcastAnswer, BroadcastResult, ErrorAnswer, ErrorCode, Json, MAX_LINE_BYTES, ServerId, quote,
};

use super::{CallKey, Calls, Notice, Place};

/// Maximum number of broadcasts at a time. They are searched linearly.
const MAX_BROADCASTS: usize = 256;

/// Bytes for the results in an answer. The rest of the line is for its `ID` and the other fields.
const ROOM: usize = MAX_LINE_BYTES - 2048;

/// Longest error of one node, in characters.
const MAX_ERROR: usize = 400;

const TOO_LARGE: &str = "the call succeeded, but its result does not fit into the answer";

/// A broadcast that waits for some of its parts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Gathering {
    /// `None` if the client has disconnected.
    reply: Option<Reply>,
    begun: Time,
    pub(super) deadline: Time,
    parts: SortedMap<CallKey, (ServerId, Place)>,
    answer: BroadcastAnswer,
    /// The sum of [`size`] over the results, at most [`ROOM`].
    bytes: usize,
}

impl Gathering {
    /// Records the outcome on one node. If the line is full, large results become errors. Then entries are only
    /// counted, successes first.
    fn add(&mut self, server_id: ServerId, outcome: Result<Json, &str>) {
        let error = outcome.as_ref().err().map(|error| quote(error, MAX_ERROR));
        let entry = BroadcastResult { server_id, result: outcome.ok(), error };
        self.bytes += size(&entry);
        self.answer.results.push(entry);
        while self.bytes > ROOM {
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

impl Calls {
    /// Starts a broadcast. `targets`: how each node is reached, or why it is not called.
    pub fn broadcast(
        &mut self,
        reply: Reply,
        request: &Broadcast,
        targets: Vec<(ServerId, Result<Place, &str>)>,
        now: Time,
    ) {
        if self.broadcasts.len() >= MAX_BROADCASTS {
            let detail = format!("{MAX_BROADCASTS} broadcasts are under way; nothing was called, try again later");
            return self.out.error(reply, ErrorAnswer::new("BROADCAST", ErrorCode::Busy, detail));
        }
        let answer = BroadcastAnswer { omitted: 0, reason: request.ignored.clone(), results: Vec::new() };
        let reply = Some(reply);
        let deadline = now + request.timeout;
        let mut gathering = Gathering { reply, begun: now, deadline, parts: SortedMap::new(), answer, bytes: 0 };
        // A peer must give up on its silent workers while this node still waits for its other results.
        let timeout = request.timeout - std::time::Duration::from_millis(request.timeout.as_millis() as u64 / 10);
        let passed = Broadcast { timeout, local: true, ..request.clone() };
        for (server_id, place) in targets {
            match place {
                Ok(at) => {
                    let call = self.new_key();
                    self.out.notice(match at {
                        Place::Peer(_) | Place::Distant(_) => {
                            Notice::Pass { call, at: at.clone(), request: passed.clone() }
                        }
                        _ => Notice::Try { call, at: at.clone(), request: request.call() },
                    });
                    gathering.parts.insert(call, (server_id, at));
                }
                Err(error) => gathering.add(server_id, Err(error)),
            }
        }
        self.broadcasts.push(gathering);
        self.answer_broadcasts();
    }

    /// Handles the results of a peer and its workers.
    pub fn gathered(&mut self, call: CallKey, answer: BroadcastAnswer) {
        let Some((_, gathering)) = self.take_part(call) else { return };
        gathering.answer.omitted = gathering.answer.omitted.saturating_add(answer.omitted);
        for BroadcastResult { server_id, result, error } in answer.results {
            gathering.add(server_id, error.as_deref().map_or_else(|| Ok(result.unwrap_or_else(Json::null)), Err));
        }
        self.answer_broadcasts();
    }

    /// Handles the outcome of a part. Other keys are ignored.
    pub(super) fn part_ended(&mut self, call: CallKey, outcome: Result<Json, &str>) {
        let Some((server_id, gathering)) = self.take_part(call) else { return };
        gathering.add(server_id, outcome);
        self.answer_broadcasts();
    }

    /// Forgets the clients on a closed link, and returns the parts that were sent on it.
    pub(super) fn unlink_broadcasts(&mut self, link: LinkId) -> Vec<CallKey> {
        let mut lost = Vec::new();
        for Gathering { reply, parts, .. } in &mut self.broadcasts {
            reply.take_if(|reply| reply.link == link);
            lost.extend(parts.iter().filter(|(_, (_, at))| *at == Place::Peer(link)).map(|(call, _)| *call));
        }
        lost
    }

    pub(super) fn expire_broadcasts(&mut self, now: Time) {
        for gathering in self.broadcasts.iter_mut().filter(|gathering| gathering.deadline <= now) {
            let error = format!("no answer within {} s; the call may have run", Seconds(now.since(gathering.begun)));
            for (call, (server_id, at)) in std::mem::take(&mut gathering.parts) {
                self.out.notice(Notice::Stop { call, at });
                gathering.add(server_id, Err(&error));
            }
        }
        self.answer_broadcasts();
    }

    fn take_part(&mut self, call: CallKey) -> Option<(ServerId, &mut Gathering)> {
        self.broadcasts.iter_mut().find_map(|gathering| Some((gathering.parts.remove(&call)?.0, gathering)))
    }

    fn answer_broadcasts(&mut self) {
        for Gathering { reply, mut answer, .. } in self.broadcasts.extract_if(.., |it| it.parts.is_empty()) {
            let Some(reply) = reply else { continue };
            answer.results.order_by(|one, other| one.server_id.cmp(&other.server_id));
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
            let begun = Time::ZERO;
            let deadline = Time::ZERO;
            let mut gathering = Gathering { reply: None, begun, deadline, parts: SortedMap::new(), answer, bytes: 0 };
            for n in 0..nodes {
                gathering.add(ServerId::new(format!("{n:\"<36}")).unwrap(), Ok(Json::string(&"x".repeat(length))));
            }
            gathering.add(ServerId::new("last").unwrap(), Err("broken"));
            let BroadcastAnswer { omitted, results, .. } = &gathering.answer;
            assert_eq!((results.len() as u32 + omitted, *omitted > 0), (nodes + 1, length == 1));
            assert!(results.iter().any(|entry| entry.error.as_deref() == Some("broken")));
            assert!(results.iter().any(|entry| entry.result.is_some()));

            let body = Body::BroadcastAnswer(Box::new(gathering.answer));
            let message = Message { id: RequestId::new("\u{1}".repeat(128)), body };
            let mut line = Vec::new();
            encode(&message, &mut line);
            assert!(line.len() <= MAX_LINE_BYTES && decode(line.trim_ascii_end()).unwrap() == message);
        }
    }
}
