//! Infers what the sender of an invalid line meant, and whether to answer with an error. Invalid lines are rare, so
//! this module simply parses them a second time.

use super::ignored::{fields_of, why_ignored};
use super::{envelope, is_answer};
use crate::course::Payload;
use crate::declaration::fields::LineFields;
use crate::declaration::parts::{ParseMode, string, truncated};
use crate::message::TASKS;
use crate::{Body, ErrorAnswer, ErrorCode, Json, Message, RequestId};

/// The tasks that someone typing requests by hand tries first. Error answers suggest them.
const BASIC_TASKS: [&str; 4] = ["HEARTBEAT", "LOAD", "REDIRECT", "ELECT"];

/// The hint for a line that names no task.
pub(super) const ADVICE: &str = "try the TASK HEARTBEAT, LOAD, REDIRECT or ELECT";

/// A line with more fields than this was not typed by hand, and comparing all its keys would take too long.
const MAX_HAND_TYPED_FIELDS: usize = 64;

/// Reads a string field case-insensitively, preferring an exact match.
pub(crate) fn text_of(fields: &LineFields, key: &str) -> Option<String> {
    Some(string(fields.parts.with_mode(ParseMode::Typed).value(key).ok()??)?.into_owned())
}

/// Converts the line's task and keys to upper case. `None` unless it names a basic task and is not already in upper
/// case.
pub(super) fn to_upper_case(fields: &LineFields) -> Option<String> {
    let task = text_of(fields, "TASK")?.to_ascii_uppercase();
    let is_upper = fields.text("TASK") == Some(&task) && !fields.has_lower_case();
    let is_hand_typed = fields.duplicate().is_none() && fields.parts.all().len() <= MAX_HAND_TYPED_FIELDS;
    if is_upper || !is_hand_typed || !BASIC_TASKS.contains(&task.as_str()) {
        return None;
    }
    let mut line = format!(r#"{{"TASK":"{task}""#);
    for (key, json) in fields.parts.all() {
        let upper = key.to_ascii_uppercase();
        if upper != "TASK" && (upper == *key || !fields.has_key(&upper)) {
            line += &format!(",{}:{json}", Json::string(&upper));
        }
    }
    Some(line + "}")
}

/// Whether this node has a task of this name, in any letter case.
pub(crate) fn is_task(name: &str) -> bool {
    TASKS.iter().any(|task| task.name.eq_ignore_ascii_case(name))
}

/// Whether the line is another program's error, in English or Portuguese: `{"erro":"..."}`, `{"STATUS":"ERROR"}`, or
/// plain text such as `Error: ...`.
pub fn is_error(line: &[u8]) -> bool {
    let Some(at) = line.windows(4).position(|word| word.eq_ignore_ascii_case(b"erro")) else { return false };
    let Some((_, fields)) = fields_of(line) else { return at == 0 };
    let has = |key| matches!(fields.parts.any_case(key), Ok(Some(json)) if !["false", "0", "\"\""].contains(&json));
    let mentions_error = |key| text_of(&fields, key).is_some_and(|word| word.to_ascii_lowercase().contains("erro"));
    ["ERROR", "ERRO"].into_iter().any(has) || ["TASK", "TYPE", "STATUS"].into_iter().any(mentions_error)
}

/// The error to send for a line that [`super::read`] ignores, if it looks hand-typed.
///
/// Answers never get an error. A line with a `payload` gets one only if it is the first of its connection (`is_first`),
/// or if its `type` is the name of a task. A first line with a `request_id` and an unknown `type` gets none, because
/// the course requires it to be ignored.
pub(crate) fn error_for_ignored(line: &[u8], is_first: bool) -> Option<Message> {
    let (_, fields) = fields_of(line)?;
    let has = |key| matches!(fields.parts.any_case(key), Ok(Some(_)));
    let kind = text_of(&fields, "TYPE").unwrap_or_default();
    let is_known = envelope::kind(&fields).is_some() || Payload::KINDS.contains(&kind.as_str());
    let is_notice = has("PAYLOAD") && !is_task(&kind) && (!is_first || has("REQUEST_ID") && !is_known);
    if is_answer(&fields) || has("RESPONSE") || is_notice {
        return None;
    }
    let task = truncated(fields.text("TASK").unwrap_or_default());
    let detail = if task.eq_ignore_ascii_case("REDIRECT") {
        "to ask which node to use, send REDIRECT without other fields; only a worker's own master may add \
         `SERVER_REDIRECT`, to move it"
    } else if is_task(&kind) {
        "put the name of the task in the `TASK` field"
    } else {
        why_ignored(line)
    };
    let error = ErrorAnswer::new(task, ErrorCode::MissingField, detail);
    Some(Message { id: fields.text("ID").and_then(RequestId::new), body: Body::Error(Box::new(error)) })
}

/// Suggests a valid request similar to the refused `line`. `None` if the line names a known task outside `BASIC_TASKS`,
/// or comes from a native worker.
pub(crate) fn example(line: &[u8], error: &ErrorAnswer) -> Option<String> {
    let is_basic_task = BASIC_TASKS.iter().any(|task| task.eq_ignore_ascii_case(&error.task));
    if !is_basic_task && !error.task.is_empty() && error.code != ErrorCode::UnknownTask {
        return None;
    }
    let text = String::from_utf8_lossy(line).to_ascii_uppercase();
    if text.contains("\"WORKER\"") {
        // A native worker's ALIVE has too many fields for a short example.
        return (!text.contains("\"SLOTS\"")).then(|| r#"{"WORKER":"ALIVE","WORKER_UUID":"w-1"}"#.to_owned());
    }
    let mut words = text.split(|letter: char| !letter.is_ascii_alphabetic());
    let task = words.find_map(|word| BASIC_TASKS.into_iter().find(|task| word.starts_with(task)));
    Some(format!(r#"{{"TASK":"{}"}}"#, task.unwrap_or("HEARTBEAT")))
}
