//! Finds out what the sender of an unusable line may have meant, and whether an error may answer it. Few lines are
//! unusable, so each is simply read again.

use super::ignored::{fields_of, why_ignored};
use super::{envelope, is_answer};
use crate::course::Payload;
use crate::declaration::fields::Fields;
use crate::declaration::parts::{Manner, beginning, string};
use crate::message::TASKS;
use crate::{Body, ErrorAnswer, ErrorCode, Json, Message, RequestId};

/// The tasks that people try first.
const FIRST_TASKS: [&str; 4] = ["HEARTBEAT", "LOAD", "REDIRECT", "ELECT"];

/// What to tell somebody who has named no task.
pub(super) const ADVICE: &str = "try the TASK HEARTBEAT, LOAD, REDIRECT or ELECT";

/// A line with more fields was not typed, and comparing all its keys would take too long.
const MAX_RESPELLED: usize = 64;

/// The text under `key` in any letter case. The exact key comes first.
pub(crate) fn text_of(fields: &Fields, key: &str) -> Option<String> {
    Some(string(fields.parts.by(Manner::Typed).value(key).ok()??)?.into_owned())
}

/// The line with its task and its keys in upper case, if it names one of the first tasks and is not written so yet.
pub(super) fn respelled(fields: &Fields) -> Option<String> {
    let task = text_of(fields, "TASK")?.to_ascii_uppercase();
    let is_upper = fields.text("TASK") == Some(&task) && !fields.has_lower_case();
    let is_typed = fields.duplicate().is_none() && fields.parts.all().len() <= MAX_RESPELLED;
    if is_upper || !is_typed || !FIRST_TASKS.contains(&task.as_str()) {
        return None;
    }
    let mut line = format!(r#"{{"TASK":"{task}""#);
    for (key, json) in fields.parts.all() {
        let upper = key.to_ascii_uppercase();
        if upper != "TASK" && (upper == *key || !fields.stands(&upper)) {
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
    let says = |key| text_of(&fields, key).is_some_and(|word| word.to_ascii_lowercase().contains("erro"));
    ["ERROR", "ERRO"].into_iter().any(has) || ["TASK", "TYPE", "STATUS"].into_iter().any(says)
}

/// The error for a line that [`super::read`] ignores, if a person may have typed it.
///
/// Answers get none. An envelope with a `payload` gets one only if it `is_first` on its connection, and not even then
/// if it is complete and of an unknown type: the course demands that those are ignored.
pub(crate) fn error_for_ignored(line: &[u8], is_first: bool) -> Option<Message> {
    let (_, fields) = fields_of(line)?;
    let has = |key| matches!(fields.parts.any_case(key), Ok(Some(_)));
    let kind = text_of(&fields, "TYPE").unwrap_or_default();
    let is_known = envelope::kind(&fields).is_some() || Payload::KINDS.contains(&kind.as_str());
    let is_notice = has("PAYLOAD") && !is_task(&kind) && (!is_first || has("REQUEST_ID") && !is_known);
    if is_answer(&fields) || has("RESPONSE") || is_notice {
        return None;
    }
    let task = beginning(fields.text("TASK").unwrap_or_default());
    let detail = if task.eq_ignore_ascii_case("REDIRECT") {
        "as a question, REDIRECT needs no other field; with `SERVER_REDIRECT` it is an order, which only a worker's own master can give"
    } else if is_task(&kind) {
        "the name of a task belongs under `TASK`"
    } else {
        why_ignored(line)
    };
    let error = ErrorAnswer::new(task, ErrorCode::MissingField, detail);
    Some(Message { id: fields.text("ID").and_then(RequestId::new), body: Body::Error(Box::new(error)) })
}

/// A valid line that is close to a refused one. `None` if the sender has already found a task beyond the first ones.
pub(crate) fn example(line: &[u8], error: &ErrorAnswer) -> Option<String> {
    let is_first_task = FIRST_TASKS.iter().any(|task| task.eq_ignore_ascii_case(&error.task));
    if !is_first_task && !error.task.is_empty() && error.code != ErrorCode::UnknownTask {
        return None;
    }
    let text = String::from_utf8_lossy(line).to_ascii_uppercase();
    if text.contains("\"WORKER\"") {
        // The line of a native worker needs more than any short example has.
        return (!text.contains("\"SLOTS\"")).then(|| r#"{"WORKER":"ALIVE","WORKER_UUID":"w-1"}"#.to_owned());
    }
    let mut words = text.split(|letter: char| !letter.is_ascii_alphabetic());
    let task = words.find_map(|word| FIRST_TASKS.into_iter().find(|task| word.starts_with(task)));
    Some(format!(r#"{{"TASK":"{}"}}"#, task.unwrap_or("HEARTBEAT")))
}
