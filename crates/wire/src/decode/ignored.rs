//! Explains for the log why a received line was ignored. Few lines are, so this module simply parses them a second
//! time.

use super::{LineShape, cycle, envelope, gen2025, is_answer};
use crate::declaration::fields::LineFields;
use crate::json_mistake;
use crate::{Body, LoanAnswer, MAX_JSON_BYTES, Message, RequestId};

const _: () = assert!(MAX_JSON_BYTES == 60 * 1024, "the words of this file say so");

/// Explains why [`super::read`] ignores a line.
pub(crate) fn why_ignored(line: &[u8]) -> &'static str {
    let Some((text, fields)) = fields_of(line) else {
        return json_mistake(line).unwrap_or("the message is not a JSON object");
    };
    // Try the loan messages before checking for duplicate fields, because their readers report duplicates themselves.
    if let Some(kind) = envelope::kind(&fields) {
        let read = envelope::read(kind, text, &fields);
        return read.err().unwrap_or("the reply does not match any request from this node");
    }
    if let Some(kind) = gen2025::kind(&fields)
        && let Err(why) = gen2025::read(kind, text, &fields)
    {
        return why;
    }
    let absent = |keys: [&str; 2]| keys.iter().all(|key| fields.is_absent(key));
    let nameless = cycle::worker(&fields).is_none();
    if is_answer(&fields) {
        "the reply does not match any request from this node"
    } else if fields.duplicate().is_some() {
        "a field appears twice in the message"
    } else if cycle::is_status(&fields) {
        "the RESULT in this STATUS message exceeds the limit of 60 KiB"
    } else if cycle::is_alive(&fields) {
        match (nameless, absent(["WORKER_UUID", "worker_uuid"])) {
            (true, true) => "WORKER ALIVE without WORKER_UUID; expected the id of the worker",
            _ => "WORKER ALIVE whose WORKER_UUID is not a string of 1 to 128 bytes without control characters",
        }
    } else if !absent(["type", "TYPE"]) {
        "the message has an unknown `type`"
    } else {
        "the message belongs to an unknown worker protocol"
    }
}

/// Builds a refusal for an ignored line that is clearly a request for workers, because its sender is waiting for an
/// answer.
///
/// Also returns the line's shape, which the refusal must match.
pub(crate) fn refusal(line: &[u8]) -> Option<(Message, LineShape)> {
    let (text, fields) = fields_of(line)?;
    if fields.duplicate().is_some() {
        return None;
    }
    let (id, shape) = match (envelope::kind(&fields), gen2025::kind(&fields)) {
        (Some(envelope::EnvelopeKind::RequestHelp), _) => envelope::id_and_shape(text, &fields),
        (None, Some(gen2025::LoanLineKind::WorkerRequest)) => {
            (fields.text("ID").and_then(RequestId::new), gen2025::shape_of_request(text, &fields))
        }
        _ => return None,
    };
    let answer = LoanAnswer::Rejected { master: None, reason: "refused".to_owned() };
    Some((Message { id, body: Body::LoanAnswer(Box::new(answer)) }, shape))
}

/// For a line that could not be decoded while an answer was expected: returns what is wrong with it, if it is a
/// malformed answer or not a JSON object.
///
/// Returns `None` for any other line, in which case the answer may still arrive.
pub(crate) fn wrong_answer(line: &[u8]) -> Option<&'static str> {
    fields_of(line).is_none_or(|(_, fields)| is_answer(&fields)).then(|| why_ignored(line))
}

pub(crate) fn fields_of(line: &[u8]) -> Option<(&str, LineFields<'_>)> {
    let text = str::from_utf8(line).ok()?;
    Some((text, LineFields::read(text).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::{Undecoded, read};

    #[test]
    fn every_line_that_is_ignored_has_its_reason() {
        for (line, reason) in [
            (r#"{"WORKER":"ALIVE"}"#, "without WORKER_UUID"),
            (r#"{"worker":"alive"}"#, "without WORKER_UUID"),
            (r#"{"WORKER":"Alive","SERVER_UUID":"Master_B"}"#, "without WORKER_UUID"),
            (r#"{"WORKER":"ALIVE","WORKER_UUID":""}"#, "WORKER_UUID is not a string"),
            (r#"{"WORKER":"ALIVE","WORKER_UUID":["W"]}"#, "WORKER_UUID is not a string"),
            (r#"{"type":"request_kitchen","payload":{}}"#, "an unknown `type`"),
            (r#"{"type":"a","type":"b"}"#, "appears twice"),
            (r#"{"TASK":"REDIRECT","SERVER_REDIRECT":{"ip":"127.0.0.1","port":0}}"#, "SERVER_REDIRECT"),
            (r#"{"TASK":"LOAD","RESPONSE":"PERHAPS"}"#, "does not match any request"),
            (r#"{"WORKER":"SLEEPS"}"#, "unknown worker protocol"),
        ] {
            assert!(matches!(read(line.as_bytes()), Err(Undecoded::Ignored)), "{line}");
            assert!(why_ignored(line.as_bytes()).contains(reason), "{line}: {}", why_ignored(line.as_bytes()));
        }
    }
}
