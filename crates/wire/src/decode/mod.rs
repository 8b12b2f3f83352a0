//! Decodes a line into a message. An invalid line either produces an error answer or is ignored.
//!
//! An *envelope* is a message with `type`, `request_id` and `payload`. The *worker cycle* is the exchange in which a
//! worker asks for work, gets it and reports the result.
//!
//! A line is classified by its keys. Declared messages are then read as described in
//! [`declare`](crate::declaration::declare).
//!
//! - `fast_path`: a fast reader for the lines that busy masters and workers receive most often.
//! - `request`: requests with a `TASK`. Invalid ones are answered with an error that names the field.
//! - `envelope`, `gen2025`: loan messages from third-party masters of 2026/1 and 2025/2. Native masters also use the
//!   2026/1 envelopes. No error is sent in reply.
//! - `lenient`: finds the fields of such messages.
//! - `cycle`: the messages between workers and masters, in either letter case. Most of these lines are not tasks, and
//!   those are never answered with an error.
//! - `ignored`: explains in the log why a line was ignored.
//! - `guess`: infers what the sender of an invalid line meant.

mod cycle;
mod envelope;
pub(super) mod fast_path;
mod gen2025;
pub(super) mod guess;
mod ignored;
mod lenient;
mod request;
#[cfg(test)]
mod tests;

pub(super) use ignored::{fields_of, refusal, why_ignored, wrong_answer};

use super::course::Envelope;
use super::dialect::gen2026_1::is_answer_type;
use super::message::read_answer;
use super::{
    Body, ErrorAnswer, ErrorCode, HeartbeatAnswer, JobTask, LoanForm, Message, Piggyback, Presence, Proof, RequestId,
    ServerId,
};
use crate::cause::{Cause, CauseCodes};
use crate::classroom::version1;
use crate::declaration::declare::Declared;
use crate::declaration::fields::{LineFields, LineParseError};
use crate::declaration::parts::{FieldError, JsonParts, ParseMode};
use crate::json_mistake;

/// How to handle a line that is not a valid message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undecoded {
    /// Send this error answer. Its body is [`Body::Error`].
    Refused(Box<Message>),
    /// Send nothing. The line is itself an answer, an envelope of an unknown `type`, or an invalid line of a worker.
    Ignored,
}

/// The syntactic form of a line, which reveals the sender's dialect. Only heartbeats, their answers, the worker cycle
/// and loans have more than one form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineShape {
    /// A heartbeat without an ID, or a message that has only one form.
    Plain,
    /// A heartbeat with `SERVER_ID` alone.
    Id,
    /// A heartbeat with `SERVER_UUID`, but without a complete [`Presence`].
    Uuid,
    /// A heartbeat with a complete [`Presence`], or a native message between a worker and its master, such as one with
    /// `SLOTS` or `JOB_ID`.
    Native,
    /// A message between a worker and its master, with upper-case keys as in the course's specification.
    Upper,
    /// A heartbeat, or a message between a worker and its master, with lower-case keys. Some third-party programs write
    /// everything in lower case.
    Lower,
    /// A loan message in this format.
    Loan(LoanForm),
    /// An envelope of 2026/1 in which only the keys inside `payload` are in upper case.
    UpperPayload,
}

/// Reads one line, given without its `\n`.
pub fn decode(line: &[u8]) -> Result<Message, Undecoded> {
    read(line).map(|(message, _)| message)
}

/// Like [`decode`], but also returns the shape of the line.
pub(super) fn read(line: &[u8]) -> Result<(Message, LineShape), Undecoded> {
    read_from(line, None)
}

/// Like [`read`], but reuses the allocation of `worker`, the id last seen on this link, if the line has the same id.
pub(super) fn read_from(line: &[u8], worker: Option<&ServerId>) -> Result<(Message, LineShape), Undecoded> {
    // The JSON parser does not check the encoding of values that it skips, so check the whole line first.
    let text = str::from_utf8(line).map_err(|error| {
        let cause = json_mistake(line).map(|cause| format!(": {cause}")).unwrap_or_default();
        refuse("", None, ErrorCode::BadJson, format!("the line is not UTF-8 at byte {}{cause}", error.valid_up_to()))
    })?;
    let mut rest = text;
    let id_of = |id: &str| worker.filter(|known| known.as_str() == id).cloned().or_else(|| ServerId::new(id));
    match fast_path::read(&mut rest, "", id_of).filter(|_| rest.is_empty()).or_else(|| fast_path::read_at_worker(text))
    {
        Some(message @ Message { body: Body::Submit(_) | Body::Call(_), .. }) => Ok((message, LineShape::Plain)),
        Some(message) => Ok((message, LineShape::Native)),
        None => read_slow_path(text, worker),
    }
}

/// Reads any line. [`read_from`] uses it for all lines that the fast path does not accept.
fn read_slow_path(text: &str, worker: Option<&ServerId>) -> Result<(Message, LineShape), Undecoded> {
    let fields = match LineFields::read(text) {
        Ok(fields) => fields,
        Err(LineParseError::Json(error)) => {
            return Err(refuse("", None, ErrorCode::BadJson, invalid_json_detail(text, &error)));
        }
        Err(LineParseError::NotAnObject) => {
            let detail = match text.starts_with('[') && text.contains('{') {
                true => "the line is an array; expected its objects one by one, each on a line of its own",
                false => "the line is JSON but not an object; expected {\"TASK\":...}",
            };
            return Err(refuse("", None, ErrorCode::NotAnObject, detail));
        }
    };
    if Envelope::matches_dialect(&fields) {
        return Ok((Envelope::decode(text.as_bytes()).into(), LineShape::Plain));
    }
    let mut found = read_fields(text, &fields, worker);
    // The classroom variants are tried last, so that they neither slow down other lines nor change their meaning.
    if let Err(_) | Ok((Message { body: Body::Heartbeat(_), .. }, LineShape::Plain)) = found {
        if let Some(line) = Piggyback::read(&fields) {
            return Ok((Message::plain(line.into()), LineShape::Plain));
        }
        if version1::Line::matches_dialect(&fields) {
            return Ok((version1::Line::message(text), LineShape::Plain));
        }
    }
    match &mut found {
        Err(_) if !is_answer(&fields) => {
            if let Some(line) = guess::to_upper_case(&fields) {
                return read_slow_path(&line, worker);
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
fn read_fields(text: &str, fields: &LineFields, worker: Option<&ServerId>) -> Result<(Message, LineShape), Undecoded> {
    if !is_answer(fields) {
        return request::read(text, fields, worker);
    }
    if let Some(kind) = envelope::kind(fields) {
        return envelope::read(kind, text, fields).map_err(|_| Undecoded::Ignored);
    }
    let found = if fields.duplicate().is_some() { None } else { read_answer_body(text, fields) };
    let (body, shape) = found.ok_or(Undecoded::Ignored)?;
    let id = fields.text("ID").and_then(RequestId::new);
    Ok((Message { id: id.or_else(|| acked_request_id(fields, &body)), body }, shape))
}

/// Explains why a line is not JSON: a recognised mistake, or else the parser's message.
fn invalid_json_detail(text: &str, error: &serde_json::Error) -> String {
    match json_mistake(text.as_bytes()) {
        Some(cause) if text.contains('\n') => format!("the message is not JSON at line {}: {cause}", error.line()),
        Some(cause) => format!("the line is not JSON at column {}: {cause}", error.column()),
        None if text.starts_with(char::is_alphabetic) => format!("the line is not JSON; {}", guess::ADVICE),
        None => format!("the line is not JSON: {error}"),
    }
}

/// Whether the line is itself an answer. No error is ever sent in reply to an answer.
fn is_answer(fields: &LineFields) -> bool {
    let answer_type = |key: &str| fields.text(key).is_some_and(is_answer_type);
    !fields.is_absent("RESPONSE")
        || !fields.is_absent("response")
        || cycle::is_answer(fields)
        || answer_type("type")
        || answer_type("TYPE")
        || (!fields.is_absent("EVENT") && matches!(fields.text("TASK"), Some("EVENTS" | "RESULT")))
}

/// The ID of the request that an `ACK` answers.
fn acked_request_id(fields: &LineFields, body: &Body) -> Option<RequestId> {
    let id = matches!(body, Body::StatusAck(_)).then(|| cycle::id_text(fields, "request_id", "REQUEST_ID"));
    id.flatten().and_then(RequestId::new)
}

/// Reads the body of an answer. `None` if it is invalid, or if this node never asks for such an answer.
fn read_answer_body(text: &str, fields: &LineFields) -> Option<(Body, LineShape)> {
    let task = fields.text("TASK");
    let Some(response) = fields.text("RESPONSE") else {
        return match task {
            Some(task) if cycle::is_worker_response(task) => {
                gen2025::read(gen2025::LoanLineKind::WorkerResponse, text, fields).ok()
            }
            _ if fields.has_key("RESPONSE") => None,
            // The only supported answers with a lower-case `response` key are the loan answers of 2025/2.
            _ if fields.has_key("response") => {
                gen2025::read(gen2025::kind_from_response(fields.text("response")?)?, text, fields).ok()
            }
            None if fields.text("task").is_some_and(cycle::is_worker_response) => {
                gen2025::read(gen2025::LoanLineKind::WorkerResponse, text, fields).ok()
            }
            Some("EVENTS" | "RESULT") if !fields.is_absent("EVENT") => Some((read_event(fields)?, LineShape::Plain)),
            _ => cycle::read_answer(fields),
        };
    };
    let parts = fields.parts.with_mode(ParseMode::Quoted);
    let body = match (task, response) {
        (_, "ERROR") => Body::Error(Box::new(error_answer(fields))),
        (Some("HEARTBEAT"), "ALIVE") => return heartbeat_answer(fields),
        // Only a native master answers a worker's ALIVE with `WORKER` / `OK`.
        (Some("WORKER"), "OK") => return Some((Body::WorkerWelcome(Declared::read(parts).ok()?), LineShape::Native)),
        (Some(task), "OK") => task_answer(task, parts).ok()?,
        (Some(_), "REDIRECT") => Body::Redirect(Declared::read(parts).ok()?),
        (_, response) => return gen2025::read(gen2025::kind_from_response(response)?, text, fields).ok(),
    };
    Some((body, LineShape::Plain))
}

/// Reads an `EVENTS` event or a job's output.
fn read_event(fields: &LineFields) -> Option<Body> {
    let parts = fields.parts.with_mode(ParseMode::Quoted);
    Some(match (fields.text("TASK")?, fields.text("EVENT")?) {
        ("EVENTS", _) => Body::Event(Declared::read(parts).ok()?),
        (_, "OUTPUT") => Body::JobOutput(Declared::read(parts).ok()?),
        (_, "PROGRESS") => Body::Progress(Declared::read(parts).ok()?),
        (_, "TAKEN") => Body::OutputTaken(Declared::read(parts).ok()?),
        _ => return None,
    })
}

/// Reads the answer to a task, in a line with `RESPONSE` `OK`.
fn task_answer(task: &str, parts: &JsonParts<'_>) -> Result<Body, FieldError> {
    // The result of a call may be null.
    if task == "CALL" && parts.raw("RESULT")?.is_some() {
        return Ok(Body::CallAnswer(Declared::read(parts)?));
    }
    match read_answer(task, parts)? {
        Some(Body::JobsAnswer(mut answer)) => {
            // `MORE` is meaningless without a list of jobs.
            answer.more &= answer.jobs.is_some();
            Ok(Body::JobsAnswer(answer))
        }
        Some(body) => Ok(body),
        None if task == "HELLO" => Ok(Body::Proof(Box::new(Proof::read_answer(parts)?))),
        None => match JobTask::parse(task) {
            Some(task) if parts.has_any(&["USAGE"]) && !parts.has_any(&["JOB_ID"]) => Ok(Body::UsageAnswer(task)),
            _ => Ok(Body::JobAnswer(Declared::read(parts)?)),
        },
    }
}

fn error_answer(fields: &LineFields) -> ErrorAnswer {
    let text = |key: &str| fields.text(key).unwrap_or_default();
    let code = ErrorCode::parse(text("ERROR"));
    let retry = fields.flag("RETRY").unwrap_or_else(|| code.retry());
    let cause = stated_cause(fields);
    ErrorAnswer { task: text("TASK").to_owned(), code, detail: text("DETAIL").to_owned(), retry, cause }
}

/// The most specific cause that the line states. Third-party programs may use the keys for something else, so invalid
/// codes count as absent.
fn stated_cause(fields: &LineFields) -> Option<Cause> {
    let codes = CauseCodes::read(&fields.parts).ok()?;
    codes.stated.map(|_| codes.cause())
}

fn heartbeat_answer(fields: &LineFields) -> Option<(Body, LineShape)> {
    let presence = presence(fields);
    let uuid = server_id(fields, "SERVER_UUID");
    let shape = match (&presence, &uuid) {
        (Some(_), _) => LineShape::Native,
        (None, Some(_)) => LineShape::Uuid,
        (None, None) => LineShape::Id,
    };
    let server_id = server_id(fields, "SERVER_ID").or(uuid)?;
    Some((Body::HeartbeatAnswer(HeartbeatAnswer { server_id, presence, details: None }), shape))
}

/// Reads a native node's self-description. `None` if a required field is missing or invalid. Other invalid fields count
/// as absent.
fn presence(fields: &LineFields) -> Option<Box<Presence>> {
    Declared::read(fields.parts.with_mode(ParseMode::Lenient)).ok()
}

fn server_id(fields: &LineFields, key: &str) -> Option<ServerId> {
    fields.text(key).and_then(ServerId::new)
}

fn refuse(task: &str, id: Option<RequestId>, code: ErrorCode, detail: impl Into<String>) -> Undecoded {
    let body = Body::Error(Box::new(ErrorAnswer::new(task, code, detail)));
    Undecoded::Refused(Box::new(Message { id, body }))
}
