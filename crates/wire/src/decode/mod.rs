//! Turns a line into a message, into the error answer to send, or into nothing.
//!
//! The keys of a line tell what it is. Declared messages are then read as [`declare`](crate::declaration::declare)
//! describes.
//!
//! - `jobs`: a fast reader for the lines that busy masters and workers receive most.
//! - `request`: tasks. Invalid ones are answered by an error that names the field.
//! - `envelope`, `older`: messages about loans from foreign masters of 2026/1 and 2025/2. Native masters use the
//!   envelopes of 2026/1, too. No error is sent in reply.
//! - `loose`: finds the fields of such messages.
//! - `cycle`: what workers and masters say to each other, in either letter case. Most of these lines are no tasks, and
//!   no error answers those.
//! - `ignored`: explains in the log why a line was ignored.
//! - `guess`: what the sender of an unusable line may have meant.

mod cycle;
mod envelope;
pub(super) mod guess;
mod ignored;
pub(super) mod jobs;
mod loose;
mod older;
mod request;
#[cfg(test)]
mod tests;

pub(super) use ignored::{fields_of, refusal, why_ignored, wrong_answer};

use super::course::Envelope;
use super::dialect::gen2026_1::is_answer_type;
use super::message::read_answer;
use super::{
    Body, ErrorAnswer, ErrorCode, HeartbeatAnswer, JobTask, Message, Piggyback, Presence, Proof, RequestId, ServerId,
};
use crate::classroom::version1;
use crate::declaration::declare::Declared;
use crate::declaration::fields::{Fields, NoFields};
use crate::declaration::parts::{Fault, Manner, Parts};
use crate::json_mistake;

/// What to do with a line that is no message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undecoded {
    /// Send this error answer. Its body is [`Body::Error`].
    Refused(Box<Message>),
    /// Send nothing. The line is itself an answer, an envelope of an unknown `type`, or an invalid line of a worker.
    Ignored,
}

/// The form of a line, which shows what its sender speaks. Only heartbeats, their answers, the worker cycle and loans
/// have different forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// A heartbeat without an ID, or a message that has only one form.
    Plain,
    /// A heartbeat with `SERVER_ID` alone.
    Id,
    /// A heartbeat with `SERVER_UUID`, but without a complete [`Presence`].
    Uuid,
    /// A heartbeat with a complete [`Presence`], or a native line of the worker cycle, such as one with `SLOTS` or
    /// `JOB_ID`.
    Native,
    /// A line of the worker cycle with the official upper-case keys.
    Upper,
    /// A heartbeat or a line of the worker cycle with lower-case keys. One family of programs writes everything so.
    Lower,
    /// An envelope of 2026/1: `type`, `request_id`, `payload`.
    Envelope,
    /// An envelope of 2026/1 with upper-case keys.
    UpperEnvelope,
    /// An envelope of 2026/1 in which only the keys inside `payload` are in upper case.
    UpperPayload,
    /// A line about loans in the form of 2025/2.
    Older,
    /// A line about loans in the form of the drafts of 2025/2.
    Draft,
    /// Like `Older`, with lower-case keys.
    LowerOlder,
    /// Like `Draft`, with lower-case keys.
    LowerDraft,
}

/// Reads one line, given without its `\n`.
pub fn decode(line: &[u8]) -> Result<Message, Undecoded> {
    read(line).map(|(message, _)| message)
}

/// Like [`decode`], but also returns the shape of the line.
pub(super) fn read(line: &[u8]) -> Result<(Message, Shape), Undecoded> {
    read_from(line, None)
}

/// Like [`read`], for a line of a link on which `worker` has reported before. If the same worker reports again, its ID
/// is reused instead of copied.
pub(super) fn read_from(line: &[u8], worker: Option<&ServerId>) -> Result<(Message, Shape), Undecoded> {
    // The JSON parser does not check the encoding of values that it skips, so check the whole line first.
    let text = str::from_utf8(line).map_err(|error| {
        let cause = json_mistake(line).map(|cause| format!(": {cause}")).unwrap_or_default();
        refuse("", None, ErrorCode::BadJson, format!("the line is not UTF-8 at byte {}{cause}", error.valid_up_to()))
    })?;
    let mut rest = text;
    let id_of = |id: &str| worker.filter(|known| known.as_str() == id).cloned().or_else(|| ServerId::new(id));
    match jobs::read(&mut rest, "", id_of).filter(|_| rest.is_empty()).or_else(|| jobs::read_at_worker(text)) {
        Some(message @ Message { body: Body::Submit(_) | Body::Call(_), .. }) => Ok((message, Shape::Plain)),
        Some(message) => Ok((message, Shape::Native)),
        None => read_generally(text, worker),
    }
}

/// Reads any line. [`read_from`] uses it for all lines that the fast reader in `jobs` does not accept.
fn read_generally(text: &str, worker: Option<&ServerId>) -> Result<(Message, Shape), Undecoded> {
    let fields = match Fields::read(text) {
        Ok(fields) => fields,
        Err(NoFields::Json(error)) => return Err(refuse("", None, ErrorCode::BadJson, no_json(text, &error))),
        Err(NoFields::NotAnObject) => {
            let detail = match text.starts_with('[') && text.contains('{') {
                true => "the line is an array; expected its objects one by one, each on a line of its own",
                false => "the line is JSON but not an object; expected {\"TASK\":...}",
            };
            return Err(refuse("", None, ErrorCode::NotAnObject, detail));
        }
    };
    if Envelope::is_meant(&fields) {
        return Ok((Envelope::decode(text.as_bytes()).into(), Shape::Plain));
    }
    let mut found = read_fields(text, &fields, worker);
    // The variants come last, so that they cost other lines no time and cannot change their meaning.
    if let Err(_) | Ok((Message { body: Body::Heartbeat(_), .. }, Shape::Plain)) = found {
        if let Some(line) = Piggyback::read(&fields) {
            return Ok((Message::plain(line.into()), Shape::Plain));
        }
        if version1::Line::is_meant(&fields) {
            return Ok((version1::Line::message(text), Shape::Plain));
        }
    }
    match &mut found {
        Err(_) if !is_answer(&fields) => {
            if let Some(line) = guess::respelled(&fields) {
                return read_generally(&line, worker);
            }
        }
        Ok((Message { id: id @ None, body: Body::Heartbeat(_) | Body::ElectQuestion }, _)) => {
            *id = guess::text_of(&fields, "ID").as_deref().and_then(RequestId::new);
        }
        _ => {}
    }
    found
}

#[inline]
fn read_fields(text: &str, fields: &Fields, worker: Option<&ServerId>) -> Result<(Message, Shape), Undecoded> {
    if !is_answer(fields) {
        return request::read(text, fields, worker);
    }
    if let Some(kind) = envelope::kind(fields) {
        return envelope::read(kind, text, fields).map_err(|_| Undecoded::Ignored);
    }
    let found = if fields.duplicate().is_some() { None } else { answer(text, fields) };
    let (body, shape) = found.ok_or(Undecoded::Ignored)?;
    let id = fields.text("ID").and_then(RequestId::new);
    Ok((Message { id: id.or_else(|| mark(fields, &body)), body }, shape))
}

/// What is wrong with a line that is not JSON: the known cause, or else the parser's message.
fn no_json(text: &str, error: &serde_json::Error) -> String {
    match json_mistake(text.as_bytes()) {
        Some(cause) if text.contains('\n') => format!("this is not JSON at line {} of it: {cause}", error.line()),
        Some(cause) => format!("the line is not JSON at column {}: {cause}", error.column()),
        None if text.starts_with(char::is_alphabetic) => format!("the line is not JSON; {}", guess::ADVICE),
        None => format!("the line is not JSON: {error}"),
    }
}

/// Whether the line is itself an answer. No error is ever sent in reply to an answer.
fn is_answer(fields: &Fields) -> bool {
    let answer_type = |key: &str| fields.text(key).is_some_and(is_answer_type);
    !fields.is_absent("RESPONSE")
        || !fields.is_absent("response")
        || cycle::is_answer(fields)
        || answer_type("type")
        || answer_type("TYPE")
        || (!fields.is_absent("EVENT") && matches!(fields.text("TASK"), Some("EVENTS" | "RESULT")))
}

/// The ID of the request that an `ACK` answers.
fn mark(fields: &Fields, body: &Body) -> Option<RequestId> {
    let mark = matches!(body, Body::StatusAck(_)).then(|| cycle::id_text(fields, "request_id", "REQUEST_ID"));
    mark.flatten().and_then(RequestId::new)
}

/// Reads the body of an answer. `None` if it is invalid, or if this node never asks for such an answer.
fn answer(text: &str, fields: &Fields) -> Option<(Body, Shape)> {
    let task = fields.text("TASK");
    let Some(response) = fields.text("RESPONSE") else {
        return match task {
            Some(task) if cycle::is_worker_response(task) => {
                older::read(older::Kind::WorkerResponse, text, fields).ok()
            }
            _ if fields.stands("RESPONSE") => None,
            // In lower case, this node knows only the answers about loans of 2025/2.
            _ if fields.stands("response") => {
                older::read(older::of_response(fields.text("response")?)?, text, fields).ok()
            }
            None if fields.text("task").is_some_and(cycle::is_worker_response) => {
                older::read(older::Kind::WorkerResponse, text, fields).ok()
            }
            Some("EVENTS" | "RESULT") if !fields.is_absent("EVENT") => Some((event(fields)?, Shape::Plain)),
            _ => cycle::answer(fields),
        };
    };
    let parts = fields.parts.by(Manner::Quoted);
    let body = match (task, response) {
        (_, "ERROR") => Body::Error(Box::new(error_answer(fields))),
        (Some("HEARTBEAT"), "ALIVE") => return heartbeat_answer(fields),
        // Only a native master sends a welcome.
        (Some("WORKER"), "OK") => return Some((Body::WorkerWelcome(Declared::read(parts).ok()?), Shape::Native)),
        (Some(task), "OK") => task_answer(task, parts).ok()?,
        (Some(_), "REDIRECT") => Body::Redirect(Declared::read(parts).ok()?),
        (_, response) => return older::read(older::of_response(response)?, text, fields).ok(),
    };
    Some((body, Shape::Plain))
}

/// Reads an event of `EVENTS`, or what a job prints.
fn event(fields: &Fields) -> Option<Body> {
    let parts = fields.parts.by(Manner::Quoted);
    Some(match (fields.text("TASK")?, fields.text("EVENT")?) {
        ("EVENTS", _) => Body::Event(Declared::read(parts).ok()?),
        (_, "OUTPUT") => Body::JobOutput(Declared::read(parts).ok()?),
        (_, "PROGRESS") => Body::Progress(Declared::read(parts).ok()?),
        (_, "TAKEN") => Body::OutputTaken(Declared::read(parts).ok()?),
        _ => return None,
    })
}

/// Reads the answer to a task, in a line with `RESPONSE` `OK`.
fn task_answer(task: &str, parts: &Parts<'_>) -> Result<Body, Fault> {
    // The result of a call may be null.
    if task == "CALL" && parts.raw("RESULT")?.is_some() {
        return Ok(Body::CallAnswer(Declared::read(parts)?));
    }
    match read_answer(task, parts)? {
        Some(Body::JobsAnswer(mut answer)) => {
            // Without a page there is no next one.
            answer.more &= answer.jobs.is_some();
            Ok(Body::JobsAnswer(answer))
        }
        Some(body) => Ok(body),
        None if task == "HELLO" => Ok(Body::Proof(Box::new(Proof::answered(parts)?))),
        None => match JobTask::parse(task) {
            Some(task) if parts.has_any(&["USAGE"]) && !parts.has_any(&["JOB_ID"]) => Ok(Body::UsageAnswer(task)),
            _ => Ok(Body::JobAnswer(Declared::read(parts)?)),
        },
    }
}

fn error_answer(fields: &Fields) -> ErrorAnswer {
    let text = |key: &str| fields.text(key).unwrap_or_default();
    let code = ErrorCode::parse(text("ERROR"));
    let retry = fields.flag("RETRY").unwrap_or_else(|| code.retry());
    ErrorAnswer { task: text("TASK").to_owned(), code, detail: text("DETAIL").to_owned(), retry }
}

fn heartbeat_answer(fields: &Fields) -> Option<(Body, Shape)> {
    let presence = presence(fields);
    let uuid = server_id(fields, "SERVER_UUID");
    let shape = match (&presence, &uuid) {
        (Some(_), _) => Shape::Native,
        (None, Some(_)) => Shape::Uuid,
        (None, None) => Shape::Id,
    };
    let server_id = server_id(fields, "SERVER_ID").or(uuid)?;
    Some((Body::HeartbeatAnswer(HeartbeatAnswer { server_id, presence }), shape))
}

/// Describes a native node. `None` if a required field is missing or invalid. Other invalid fields count as absent.
fn presence(fields: &Fields) -> Option<Box<Presence>> {
    Declared::read(fields.parts.by(Manner::Lenient)).ok()
}

fn server_id(fields: &Fields, key: &str) -> Option<ServerId> {
    fields.text(key).and_then(ServerId::new)
}

fn refuse(task: &str, id: Option<RequestId>, code: ErrorCode, detail: impl Into<String>) -> Undecoded {
    let body = Body::Error(Box::new(ErrorAnswer::new(task, code, detail)));
    Undecoded::Refused(Box::new(Message { id, body }))
}
