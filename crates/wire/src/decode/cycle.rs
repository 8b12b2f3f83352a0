//! Decodes the worker cycle: the messages with which workers report to a master and receive work.
//!
//! The course's specification has upper-case (*official*) keys. One family of classroom programs writes the same keys
//! in lower case. Values may have either letter case.

use std::borrow::Cow;

use super::LineShape;
use crate::declaration::codecs::OpaqueJson;
use crate::declaration::declare::{Codec, Declared, PlainCodec};
use crate::declaration::fields::LineFields;
use crate::declaration::parts::{FieldError, JsonParts, ParseMode};
use crate::{
    Attempt, Body, JobId, Json, Listens, LoanId, MAX_JSON_BYTES, NativeWorker, ServerId, StatusAck, WorkerAlive,
    WorkerStatus, quote,
};

const LOAN_FORM: &str = "1 to 64 printable characters without blanks";

/// Whether a key belongs to the STATUS message itself, rather than to the job's result.
fn is_status_key(key: &str) -> bool {
    matches!(key, "STATUS" | "TASK" | "ID" | "WORKER" | "WORKER_UUID" | "SERVER_UUID" | "RESULT" | "DETAIL" | "RETRY")
        || matches!(key, "status" | "task" | "worker" | "worker_uuid" | "server_uuid" | "request_id" | "REQUEST_ID")
}

/// Returns the string under the key `upper` or else `lower`, with the line shape that the key implies.
fn text_in_either_case<'f>(fields: &'f LineFields, upper: &str, lower: &str) -> Option<(&'f str, LineShape)> {
    match fields.text(upper) {
        Some(text) => Some((text, LineShape::Upper)),
        None => fields.text(lower).map(|text| (text, LineShape::Lower)),
    }
}

/// Whether `found` equals one of `words`, ignoring case.
fn is_one_of(found: Option<(&str, LineShape)>, words: &[&str]) -> bool {
    found.is_some_and(|(text, _)| words.iter().any(|word| word.eq_ignore_ascii_case(text)))
}

fn task<'f>(fields: &'f LineFields) -> Option<(&'f str, LineShape)> {
    text_in_either_case(fields, "TASK", "task")
}

fn status<'f>(fields: &'f LineFields) -> Option<(&'f str, LineShape)> {
    text_in_either_case(fields, "STATUS", "status")
}

/// Whether the line is an answer: STATUS `ACK` or `PONG`, or TASK `NO_TASK` or `WORKER_RESPONSE`.
pub(super) fn is_answer(fields: &LineFields) -> bool {
    is_one_of(status(fields), &["ACK", "PONG"]) || is_one_of(task(fields), &["NO_TASK", WORKER_RESPONSE])
}

/// The `TASK` of the answer to a request for workers, in the draft specifications of generation 2025/2.
const WORKER_RESPONSE: &str = "WORKER_RESPONSE";

/// Whether `task` is `WORKER_RESPONSE`, in any letter case.
pub(super) fn is_worker_response(task: &str) -> bool {
    task.eq_ignore_ascii_case(WORKER_RESPONSE)
}

/// Reads an answer of the worker cycle, or an ELECTION_ACK, which has the same form in both directions.
pub(super) fn read_answer(fields: &LineFields) -> Option<(Body, LineShape)> {
    if is_one_of(text_in_either_case(fields, "TYPE", "type"), &["ELECTION_ACK"]) {
        return read_election(fields);
    }
    let task_name = task(fields);
    if is_one_of(task_name, &["NO_TASK"]) {
        return task_name.map(|(_, shape)| (Body::NoTask, shape));
    }
    let (_, shape) = status(fields)?;
    // The draft specifications of 2025/2 also use STATUS `ACK` in loan messages. Leave those out by their `TASK`.
    if task_name.is_some() && !is_one_of(task_name, &["QUERY", "REQUEST", "JOB", "KEEPALIVE", "ALIVE"]) {
        return None;
    }
    let worker = worker(fields);
    if is_one_of(status(fields), &["PONG"]) {
        return Some((Body::Pong { worker }, shape));
    }
    if !is_one_of(status(fields), &["ACK"]) {
        return None;
    }
    let attempt = attempt(fields);
    let shape = if attempt.is_some() { LineShape::Native } else { shape };
    Some((Body::StatusAck(Box::new(StatusAck { worker, attempt })), shape))
}

fn read_election(fields: &LineFields) -> Option<(Body, LineShape)> {
    // Detect the letter case from the key that names the master, such as `SELECTED_MASTER`. The key `type` does not
    // show it, because it is lower-case even in the course's specification.
    let name = |upper: &str, lower: &str| {
        let (text, shape) = text_in_either_case(fields, upper, lower)?;
        Some((ServerId::new(text)?.as_str().to_owned(), shape))
    };
    if let Some((selected, shape)) = name("SELECTED_MASTER", "selected_master") {
        return Some((Body::ElectionAck { worker: worker(fields)?, selected }, shape));
    }
    if !is_one_of(status(fields), &["ACCEPTED"]) {
        return None;
    }
    let (master, shape) = name("MASTER_NAME", "master_name")?;
    Some((Body::ElectionAccepted { master }, shape))
}

/// Reads `WORKER_UUID`, which some programs send as a number.
pub(super) fn worker(fields: &LineFields) -> Option<ServerId> {
    id_text(fields, "WORKER_UUID", "worker_uuid").and_then(|text| ServerId::new(&*text))
}

pub(super) fn id_text<'f>(fields: &'f LineFields, upper: &str, lower: &str) -> Option<Cow<'f, str>> {
    let number = |key: &str| fields.integer(key).map(|number| Cow::Owned(number.to_string()));
    let text = text_in_either_case(fields, upper, lower).map(|(text, _)| Cow::Borrowed(text));
    text.or_else(|| number(upper)).or_else(|| number(lower))
}

fn attempt(fields: &LineFields) -> Option<Attempt> {
    let attempt = fields.integer("ATTEMPT").and_then(|number| u32::try_from(number).ok())?;
    Some(Attempt { job_id: JobId::new(fields.text("JOB_ID")?)?, attempt })
}

/// Whether the line is `WORKER` `ALIVE`.
pub(super) fn is_alive(fields: &LineFields) -> bool {
    is_one_of(text_in_either_case(fields, "WORKER", "worker"), &["ALIVE"])
}

/// Reads `WORKER` `ALIVE`. `None` if the worker's ID is missing, or if the line has `SLOTS` and one of its native
/// fields is invalid.
pub(super) fn read_alive(fields: &LineFields) -> Option<(Body, LineShape)> {
    let (_, shape) = text_in_either_case(fields, "WORKER", "worker")?;
    let worker = worker(fields)?;
    let owner = id_text(fields, "SERVER_UUID", "server_uuid");
    let owner = owner.and_then(|owner| ServerId::new(&*owner)).map(|owner| owner.as_str().to_owned());
    let listens = if fields.is_absent("SLOTS") { listen_address(fields) } else { None };
    let native = if fields.is_absent("SLOTS") { None } else { Some(Box::new(read_native_worker(fields, &worker)?)) };
    let shape = if native.is_some() { LineShape::Native } else { shape };
    Some((Body::WorkerAlive(Box::new(WorkerAlive { worker, owner, listens, native })), shape))
}

/// Reads the worker's id and listening address from a heartbeat. `None` unless both are present.
pub(super) fn listening_worker(fields: &LineFields) -> Option<Box<(ServerId, Listens)>> {
    Some(Box::new((worker(fields)?, listen_address(fields)?)))
}

/// Reads a worker's listening address. An invalid port counts as absent.
fn listen_address(fields: &LineFields) -> Option<Listens> {
    let port = |key: &str| {
        let number = fields.integer(key).or_else(|| fields.text(key)?.parse().ok())?;
        u16::try_from(number).ok().filter(|port| *port != 0)
    };
    let port = ["WORKER_PORT", "worker_port", "port"].into_iter().find_map(port)?;
    let host = text_in_either_case(fields, "WORKER_HOST", "worker_host").and_then(|(text, _)| text.parse().ok());
    Some(Listens { host, port })
}

/// The fields of a native worker. `None` if one of them is invalid.
fn read_native_worker(fields: &LineFields, worker: &ServerId) -> Option<NativeWorker> {
    let mut native = NativeWorker::read(fields.parts.with_mode(ParseMode::Exact)).ok()?;
    if native.name.is_empty() {
        worker.short().clone_into(&mut native.name);
    }
    Some(native)
}

/// Values of `STATUS` that describe a worker or a task that has not ended.
const NON_FINAL_STATUSES: [&str; 12] = [
    "ALIVE",
    "ASSIGNED",
    "BUSY",
    "HEARTBEAT",
    "IDLE",
    "NEW",
    "PENDING",
    "PROCESSING",
    "QUEUED",
    "READY",
    "RUNNING",
    "WORKING",
];

/// Whether the line reports a result, with `STATUS` `OK` or `NOK`. From a third-party worker, any other status that is
/// not in `NON_FINAL_STATUSES` is a result too, and counts as `NOK`.
pub(super) fn is_status(fields: &LineFields) -> bool {
    let reported = status(fields).filter(|(word, _)| !word.is_empty());
    let is_about_query = || match task(fields) {
        None => worker(fields).is_some() && text_in_either_case(fields, "TYPE", "type").is_none(),
        task => {
            is_one_of(task, &["QUERY"])
                && (worker(fields).is_some() || text_in_either_case(fields, "USER", "user").is_none())
        }
    };
    is_one_of(reported, &["OK", "NOK"])
        || (reported.is_some()
            && !is_one_of(reported, &NON_FINAL_STATUSES)
            && is_about_query()
            && !is_alive(fields)
            && !is_native(fields))
}

/// Whether a result comes from a native worker.
fn is_native(fields: &LineFields) -> bool {
    !fields.is_absent("JOB_ID") && fields.text("JOB_ID") != Some("")
}

/// Reads a result. `None` if the ID or the attempt of a native worker is invalid, or if the result is longer than
/// [`MAX_JSON_BYTES`].
///
/// `last_worker` is the worker that last reported on this link. If the line has the same ID, that allocation is reused.
pub(super) fn worker_status(fields: &LineFields, last_worker: Option<&ServerId>) -> Option<(Body, LineShape)> {
    let (word, shape) = status(fields)?;
    let worker = match last_worker {
        Some(last_worker) if fields.text("WORKER_UUID") == Some(last_worker.as_str()) => Some(last_worker.clone()),
        _ => worker(fields),
    };
    let is_anonymous = worker.is_none() && fields.is_absent("WORKER_UUID") && fields.is_absent("worker_uuid");
    let attempt = attempt(fields);
    if is_native(fields) && (attempt.is_none() || (worker.is_none() && !is_anonymous)) {
        return None;
    }
    let is_known = word.eq_ignore_ascii_case("OK") || word.eq_ignore_ascii_case("NOK");
    let unknown = || format!("the worker answered `{}`, which is neither OK nor NOK", quote(word, 40));
    let result = match fields.raw("RESULT") {
        Some(result) if result.len() > MAX_JSON_BYTES => return None,
        Some(result) => Some(Json::trusted(result)),
        None if attempt.is_some() => None,
        None => extra_fields(fields),
    };
    let ok = word.eq_ignore_ascii_case("OK");
    let status = WorkerStatus {
        worker,
        ok,
        cause: if ok || attempt.is_none() { None } else { super::stated_cause(fields) },
        result,
        detail: if is_known { fields.text("DETAIL").map(str::to_owned) } else { Some(unknown()) },
        retry: fields.flag("RETRY").unwrap_or(true),
        attempt,
    };
    let shape = if status.attempt.is_some() { LineShape::Native } else { shape };
    Some((Body::WorkerStatus(Box::new(status)), shape))
}

/// The error to send for an invalid line from a native worker, which is recognised by `SLOTS` or `JOB_ID`.
///
/// `None` if the line is valid, or if it comes from a third-party worker, which may not expect an error.
pub(super) fn native_error(fields: &LineFields) -> Option<FieldError> {
    let native = match is_status(fields) {
        true => is_native(fields),
        false => is_alive(fields) && !fields.is_absent("SLOTS"),
    };
    let check = |line: &JsonParts| {
        // A STATUS needs no `WORKER_UUID`, because the link also identifies the worker.
        if worker(fields).is_none() && (is_alive(fields) || line.value("WORKER_UUID")?.is_some()) {
            <PlainCodec as Codec<ServerId>>::read(line, "WORKER_UUID")?;
        }
        if !is_status(fields) {
            line.maybe_text("LOAN_ID", LOAN_FORM, LoanId::new)?;
            return NativeWorker::read(line).map(drop);
        }
        <PlainCodec as Codec<JobId>>::read(line, "JOB_ID")?;
        line.maybe_number::<u32>("ATTEMPT", 0..=u64::from(u32::MAX))?.ok_or_else(|| {
            FieldError::bad("ATTEMPT", "required with `JOB_ID`; expected the number that came with the job")
        })?;
        <OpaqueJson as Codec<Option<Json>>>::read(line, "RESULT").map(drop)
    };
    if native { check(fields.parts.with_mode(ParseMode::Quoted)).err() } else { None }
}

/// The JSON members that a third-party worker adds to the known fields of a STATUS, as an object. `None` if there are
/// none, or if they are too long.
fn extra_fields(fields: &LineFields) -> Option<Json> {
    let others = fields.parts.all().iter().filter(|(key, _)| !is_status_key(key));
    let members: Vec<String> = others.map(|(key, json)| format!("{}:{json}", Json::string(key))).collect();
    let object = format!("{{{}}}", members.join(","));
    (!members.is_empty() && object.len() <= MAX_JSON_BYTES).then(|| Json::trusted(object))
}
