//! Reads the worker cycle: the lines by which workers report to a master and get work from it.
//!
//! Official keys are in upper case. One family of programs writes the same keys in lower case. Values may have either
//! letter case.

use std::borrow::Cow;

use super::Shape;
use crate::declaration::codecs::Opaque;
use crate::declaration::declare::{Codec, Declared, Plain};
use crate::declaration::fields::Fields;
use crate::declaration::parts::{Fault, Manner, Parts};
use crate::{
    Attempt, Body, JobId, Json, Listens, LoanId, MAX_JSON_BYTES, NativeWorker, ServerId, StatusAck, WorkerAlive,
    WorkerStatus, quote,
};

const LOAN_FORM: &str = "1 to 64 printable characters without blanks";

/// Whether a key of a STATUS is not part of the work's result.
fn is_of_status(key: &str) -> bool {
    matches!(key, "STATUS" | "TASK" | "ID" | "WORKER" | "WORKER_UUID" | "SERVER_UUID" | "RESULT" | "DETAIL" | "RETRY")
        || matches!(key, "status" | "task" | "worker" | "worker_uuid" | "server_uuid" | "request_id" | "REQUEST_ID")
}

/// The text under `upper` or else `lower`, and the shape that the letter case of its key shows.
fn either<'f>(fields: &'f Fields, upper: &str, lower: &str) -> Option<(&'f str, Shape)> {
    match fields.text(upper) {
        Some(text) => Some((text, Shape::Upper)),
        None => fields.text(lower).map(|text| (text, Shape::Lower)),
    }
}

/// Whether the text under either key is one of these words, in any letter case.
fn is_word(found: Option<(&str, Shape)>, words: &[&str]) -> bool {
    found.is_some_and(|(text, _)| words.iter().any(|word| word.eq_ignore_ascii_case(text)))
}

fn task<'f>(fields: &'f Fields) -> Option<(&'f str, Shape)> {
    either(fields, "TASK", "task")
}

fn status<'f>(fields: &'f Fields) -> Option<(&'f str, Shape)> {
    either(fields, "STATUS", "status")
}

/// Whether the line is an answer: STATUS `ACK` or `PONG`, or TASK `NO_TASK` or `WORKER_RESPONSE`.
pub(super) fn is_answer(fields: &Fields) -> bool {
    is_word(status(fields), &["ACK", "PONG"]) || is_word(task(fields), &["NO_TASK", WORKER_RESPONSE])
}

/// The task with which the drafts of 2025/2 answer a request for workers.
const WORKER_RESPONSE: &str = "WORKER_RESPONSE";

/// Whether `task` is `WORKER_RESPONSE`, in any letter case.
pub(super) fn is_worker_response(task: &str) -> bool {
    task.eq_ignore_ascii_case(WORKER_RESPONSE)
}

/// Reads an answer of the worker cycle, or an ELECTION_ACK, which has the same form in both directions.
pub(super) fn answer(fields: &Fields) -> Option<(Body, Shape)> {
    if is_word(either(fields, "TYPE", "type"), &["ELECTION_ACK"]) {
        return election(fields);
    }
    let asked = task(fields);
    if is_word(asked, &["NO_TASK"]) {
        return asked.map(|(_, shape)| (Body::NoTask, shape));
    }
    let (_, shape) = status(fields)?;
    // The drafts of 2025/2 also send a STATUS `ACK` with other tasks, which are about loans.
    if asked.is_some() && !is_word(asked, &["QUERY", "REQUEST", "JOB", "KEEPALIVE", "ALIVE"]) {
        return None;
    }
    let worker = worker(fields);
    if is_word(status(fields), &["PONG"]) {
        return Some((Body::Pong { worker }, shape));
    }
    if !is_word(status(fields), &["ACK"]) {
        return None;
    }
    let attempt = attempt(fields);
    let shape = if attempt.is_some() { Shape::Native } else { shape };
    Some((Body::StatusAck(Box::new(StatusAck { worker, attempt })), shape))
}

fn election(fields: &Fields) -> Option<(Body, Shape)> {
    // Only the keys of the names show the letter case: official envelopes have `type` in lower case, too.
    let name = |upper: &str, lower: &str| {
        let (text, shape) = either(fields, upper, lower)?;
        Some((ServerId::new(text)?.as_str().to_owned(), shape))
    };
    if let Some((selected, shape)) = name("SELECTED_MASTER", "selected_master") {
        return Some((Body::ElectionAck { worker: worker(fields)?, selected }, shape));
    }
    if !is_word(status(fields), &["ACCEPTED"]) {
        return None;
    }
    let (master, shape) = name("MASTER_NAME", "master_name")?;
    Some((Body::ElectionAccepted { master }, shape))
}

/// `WORKER_UUID`. Some programs write it as a number.
pub(super) fn worker(fields: &Fields) -> Option<ServerId> {
    id_text(fields, "WORKER_UUID", "worker_uuid").and_then(|text| ServerId::new(&*text))
}

pub(super) fn id_text<'f>(fields: &'f Fields, upper: &str, lower: &str) -> Option<Cow<'f, str>> {
    let number = |key: &str| fields.whole(key).map(|number| Cow::Owned(number.to_string()));
    let text = either(fields, upper, lower).map(|(text, _)| Cow::Borrowed(text));
    text.or_else(|| number(upper)).or_else(|| number(lower))
}

fn attempt(fields: &Fields) -> Option<Attempt> {
    let attempt = fields.whole("ATTEMPT").and_then(|number| u32::try_from(number).ok())?;
    Some(Attempt { job_id: JobId::new(fields.text("JOB_ID")?)?, attempt })
}

/// Whether the line is `WORKER` `ALIVE`.
pub(super) fn is_alive(fields: &Fields) -> bool {
    is_word(either(fields, "WORKER", "worker"), &["ALIVE"])
}

/// Reads `WORKER` `ALIVE`. `None` if the worker's ID is missing, or if the line has `SLOTS` and one of its native
/// fields is invalid.
pub(super) fn alive(fields: &Fields) -> Option<(Body, Shape)> {
    let (_, shape) = either(fields, "WORKER", "worker")?;
    let worker = worker(fields)?;
    let owner = id_text(fields, "SERVER_UUID", "server_uuid");
    let owner = owner.and_then(|owner| ServerId::new(&*owner)).map(|owner| owner.as_str().to_owned());
    let listens = if fields.is_absent("SLOTS") { listens(fields) } else { None };
    let native = if fields.is_absent("SLOTS") { None } else { Some(Box::new(native(fields, &worker)?)) };
    let shape = if native.is_some() { Shape::Native } else { shape };
    Some((Body::WorkerAlive(Box::new(WorkerAlive { worker, owner, listens, native })), shape))
}

/// The worker that sent a heartbeat, and where it listens. `None` unless the heartbeat says both.
pub(super) fn listening(fields: &Fields) -> Option<Box<(ServerId, Listens)>> {
    Some(Box::new((worker(fields)?, listens(fields)?)))
}

/// Where a worker listens. An invalid port counts as absent.
fn listens(fields: &Fields) -> Option<Listens> {
    let port = |key: &str| {
        let number = fields.whole(key).or_else(|| fields.text(key)?.parse().ok())?;
        u16::try_from(number).ok().filter(|port| *port != 0)
    };
    let port = ["WORKER_PORT", "worker_port", "port"].into_iter().find_map(port)?;
    let host = either(fields, "WORKER_HOST", "worker_host").and_then(|(text, _)| text.parse().ok());
    Some(Listens { host, port })
}

/// The fields of a native worker. `None` if one of them is invalid.
fn native(fields: &Fields, worker: &ServerId) -> Option<NativeWorker> {
    let mut native = NativeWorker::read(fields.parts.by(Manner::Exact)).ok()?;
    if native.name.is_empty() {
        worker.short().clone_into(&mut native.name);
    }
    Some(native)
}

/// Values of `STATUS` that describe a worker or a task that has not ended.
const NO_RESULT: [&str; 12] = [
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

/// Whether the line reports a result: `STATUS` `OK` or `NOK`, or another word of a foreign worker, which counts as
/// `NOK`.
pub(super) fn is_status(fields: &Fields) -> bool {
    let said = status(fields).filter(|(word, _)| !word.is_empty());
    let is_about_query = || match task(fields) {
        None => worker(fields).is_some() && either(fields, "TYPE", "type").is_none(),
        task => is_word(task, &["QUERY"]) && (worker(fields).is_some() || either(fields, "USER", "user").is_none()),
    };
    is_word(said, &["OK", "NOK"])
        || (said.is_some() && !is_word(said, &NO_RESULT) && is_about_query() && !is_alive(fields) && !is_native(fields))
}

/// Whether a result comes from a native worker.
fn is_native(fields: &Fields) -> bool {
    !fields.is_absent("JOB_ID") && fields.text("JOB_ID") != Some("")
}

/// Reads a result. `None` if the ID or the attempt of a native worker is invalid, or if the result is longer than
/// [`MAX_JSON_BYTES`].
///
/// `before` is the worker that last reported on this link. Its ID is reused instead of copied.
pub(super) fn worker_status(fields: &Fields, before: Option<&ServerId>) -> Option<(Body, Shape)> {
    let (word, shape) = status(fields)?;
    let worker = match before {
        Some(before) if fields.text("WORKER_UUID") == Some(before.as_str()) => Some(before.clone()),
        _ => worker(fields),
    };
    let silent = worker.is_none() && fields.is_absent("WORKER_UUID") && fields.is_absent("worker_uuid");
    let attempt = attempt(fields);
    if is_native(fields) && (attempt.is_none() || (worker.is_none() && !silent)) {
        return None;
    }
    let is_known = word.eq_ignore_ascii_case("OK") || word.eq_ignore_ascii_case("NOK");
    let unknown = || format!("the worker answered `{}`, which is neither OK nor NOK", quote(word, 40));
    let result = match fields.raw("RESULT") {
        Some(result) if result.len() > MAX_JSON_BYTES => return None,
        Some(result) => Some(Json::trusted(result)),
        None if attempt.is_some() => None,
        None => beside(fields),
    };
    let status = WorkerStatus {
        worker,
        ok: word.eq_ignore_ascii_case("OK"),
        result,
        detail: if is_known { fields.text("DETAIL").map(str::to_owned) } else { Some(unknown()) },
        retry: fields.flag("RETRY").unwrap_or(true),
        attempt,
    };
    let shape = if status.attempt.is_some() { Shape::Native } else { shape };
    Some((Body::WorkerStatus(Box::new(status)), shape))
}

/// What is wrong with the line of a native worker, so that the worker can be told. `SLOTS` or `JOB_ID` show that it is
/// native.
///
/// `None` if the line is valid, or if the worker is foreign and may not expect an error.
pub(super) fn native_fault(fields: &Fields) -> Option<Fault> {
    let native = match is_status(fields) {
        true => is_native(fields),
        false => is_alive(fields) && !fields.is_absent("SLOTS"),
    };
    let check = |line: &Parts| {
        // A STATUS needs no `WORKER_UUID`, since the link also tells which worker speaks.
        if worker(fields).is_none() && (is_alive(fields) || line.value("WORKER_UUID")?.is_some()) {
            <Plain as Codec<ServerId>>::read(line, "WORKER_UUID")?;
        }
        if !is_status(fields) {
            line.maybe("LOAN_ID", LOAN_FORM, LoanId::new)?;
            return NativeWorker::read(line).map(drop);
        }
        <Plain as Codec<JobId>>::read(line, "JOB_ID")?;
        line.maybe_number::<u32>("ATTEMPT", 0..=u64::from(u32::MAX))?.ok_or_else(|| {
            Fault::bad("ATTEMPT", "it is missing beside `JOB_ID`; expected the number that came with the job")
        })?;
        <Opaque as Codec<Option<Json>>>::read(line, "RESULT").map(drop)
    };
    if native { check(fields.parts.by(Manner::Quoted)).err() } else { None }
}

/// The members that a foreign worker adds to the known fields of a STATUS, as an object. `None` if there are none, or
/// if they are too long.
fn beside(fields: &Fields) -> Option<Json> {
    let others = fields.parts.all().iter().filter(|(key, _)| !is_of_status(key));
    let members: Vec<String> = others.map(|(key, json)| format!("{}:{json}", Json::string(key))).collect();
    let object = format!("{{{}}}", members.join(","));
    (!members.is_empty() && object.len() <= MAX_JSON_BYTES).then(|| Json::trusted(object))
}
