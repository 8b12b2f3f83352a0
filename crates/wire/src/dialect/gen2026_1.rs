//! Heartbeats and answer types of generation 2026/1 of the classroom protocol. That generation keeps the heartbeats of
//! 2025/2, and adds envelopes with a lower-case `type` key.

/// Heartbeats are the same in both generations.
pub(super) use super::gen2025_2::heartbeat;
use crate::encode::ObjectWriter;
use crate::{RequestId, ServerId};

/// Appends the answer to a lower-case heartbeat. One family of programs writes everything in lower case.
pub(super) fn lower_heartbeat_answer(server_id: &ServerId, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).text("server_uuid", server_id.as_str()).text("task", "heartbeat");
    line.text("response", "alive").id(id).end();
}

/// The values of `type` that mark an answer, in 2026/1 and in related programs. No error is ever sent in reply to them.
const ANSWER_TYPES: [&str; 7] = [
    "response_accepted",
    "response_rejected",
    "ack",
    "heartbeat_ack",
    "registration_ack",
    "protocol_error",
    "election_ack",
];

/// Whether `word` is the `type` of an answer, in any letter case. One family of programs writes everything in upper
/// case.
pub(crate) fn is_answer_type(word: &str) -> bool {
    ANSWER_TYPES.iter().any(|answer| answer.eq_ignore_ascii_case(word))
}
