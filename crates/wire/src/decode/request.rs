//! Reads lines that are not answers: task requests and worker reports. The error for an invalid task names the field
//! and what was expected.

use std::borrow::Cow;
use std::sync::Arc;

use super::guess::{ADVICE, is_task, text_of};
use super::{LineShape, Undecoded, cycle, envelope, gen2025, presence, refuse, server_id};
use crate::declaration::codecs::{OpaqueJson, ServiceField};
use crate::declaration::declare::{Codec, Declared, FieldValue};
use crate::declaration::fields::LineFields;
use crate::declaration::parts::{FieldError, JsonParts, ParseMode, string, truncated};
use crate::declaration::tasks::TaskDeclaration;
use crate::message::{TASKS, read_request};
use crate::{
    Body, ErrorCode, Heartbeat, JobOrder, JobTask, Json, Message, Proof, RequestId, ServerId, ServiceName, Token,
};

const TASK_FORM: &str = "the name of a task, such as \"HEARTBEAT\"";
const REQUEST_ID_FORM: &str = "a string of at most 128 bytes";

/// The parsed line, or its error. The error is `None` if no error may be sent in reply.
type ParseOutcome = Result<(Body, LineShape), Option<FieldError>>;

/// Reads a line that is not an answer. `worker` is the worker that last reported on this link.
///
/// The task name and keys may have any letter case. A line that is not in the standard case is parsed twice: ignoring
/// case, and with exact keys only. The first result is used unless only the second is valid. So a program's own key,
/// such as `priority`, cannot make a valid request fail by being mistaken for `PRIORITY`.
pub(super) fn read(
    text: &str,
    fields: &LineFields,
    worker: Option<&ServerId>,
) -> Result<(Message, LineShape), Undecoded> {
    let exact = ExactKeyReader { text, fields, worker }.read();
    let Some((name, task)) = task_in_other_case(fields) else { return exact };
    // An ignored line is not a request to this node, so do not retry it in another letter case.
    if matches!(exact, Err(Undecoded::Ignored)) {
        return exact;
    }
    let id = fields.parts.with_mode(ParseMode::Typed).maybe_text("ID", REQUEST_ID_FORM, RequestId::new);
    let body = read_declared(fields, task, task.mode).map_err(Some).and_then(|body| body.ok_or(None));
    let found = message(&name, id, body.map(|body| (body, LineShape::Plain)));
    if found.is_err() && exact.is_ok() { exact } else { found }
}

/// If a line's task or keys use a non-standard letter case, returns the task name as written and its declaration.
fn task_in_other_case<'f>(fields: &'f LineFields) -> Option<(Cow<'f, str>, &'static TaskDeclaration)> {
    if fields.duplicate().is_some() {
        return None;
    }
    let name = string(fields.parts.with_mode(ParseMode::Typed).value("TASK").ok()??)?;
    let task = TASKS.iter().find(|task| task.any_case && task.name.eq_ignore_ascii_case(&name))?;
    let is_exact = fields.text("TASK") == Some(task.name);
    (!is_exact || (task.mode == ParseMode::Typed && fields.has_lower_case())).then_some((name, task))
}

/// Reads a request that is defined in the `tasks!` table. `None` if no request of this task matches the line.
fn read_declared(fields: &LineFields, task: &TaskDeclaration, mode: ParseMode) -> Result<Option<Body>, FieldError> {
    let parts = fields.parts.with_mode(mode);
    // Users send a task without other fields to get its usage text.
    if fields.has_only(&["TASK", "task", "ID"]) {
        match JobTask::parse(task.name) {
            Some(task) => return Ok(Some(Body::Usage(task))),
            None if task.name == "CALL" => return Ok(Some(Body::Calls)),
            None => {}
        }
    }
    if task.name == "HELLO" {
        crate::Protocol::check_hello(parts)?;
    }
    if task.name == "HELLO"
        && let Some(proof) = Proof::read_request(parts)?
    {
        return Ok(Some(Body::Proof(Box::new(proof))));
    }
    if task.name == "HELLO"
        && let Some(token) = parts.value("TOKEN").ok().flatten().and_then(string)
    {
        return Ok(Some(Body::Login(Token::new(token))));
    }
    let mut request = read_request(task.name, parts)?;
    if let Some(Body::Submit(job)) = &mut request {
        job.options.fit_row(&job.submit.params);
    }
    Ok(request)
}

fn unknown_task(name: &str) -> FieldError {
    let detail = format!("there is no task `{}` here; {ADVICE}, or see protocol.md", truncated(name));
    FieldError { code: ErrorCode::UnknownTask, detail }
}

/// Combines the parsed body and id into a message, or into the error answer to send.
fn message(
    task: &str,
    id: Result<Option<RequestId>, FieldError>,
    found: ParseOutcome,
) -> Result<(Message, LineShape), Undecoded> {
    match (found, id) {
        (Ok((body, shape)), Ok(id)) => Ok((Message { id, body }, shape)),
        (Err(None), _) => Err(Undecoded::Ignored),
        (Err(Some(error)), id) => Err(refuse(truncated(task), id.ok().flatten(), error.code, error.detail)),
        (Ok(_), Err(error)) => Err(refuse(truncated(task), None, error.code, error.detail)),
    }
}

/// Reads a line using only its exact, case-sensitive keys.
struct ExactKeyReader<'f, 'a> {
    /// The raw line.
    text: &'a str,
    fields: &'f LineFields<'a>,
    worker: Option<&'f ServerId>,
}

impl ExactKeyReader<'_, '_> {
    fn read(self) -> Result<(Message, LineShape), Undecoded> {
        let name = self.fields.text("TASK");
        let id = self.fields.text("ID").and_then(RequestId::new);
        let found = match (self.fields.duplicate(), name) {
            (Some(_), _) if self.is_envelope() && self.fields.is_absent("TASK") => Err(None),
            (Some(key), _) => {
                Err(Some(FieldError { code: ErrorCode::BadJson, detail: format!("`{key}` appears twice in the line") }))
            }
            // Answer every heartbeat, whatever other fields it has.
            (None, Some("HEARTBEAT")) => {
                let (heartbeat, shape) = self.heartbeat();
                return Ok((Message { id, body: Body::Heartbeat(heartbeat) }, shape));
            }
            (None, Some(name)) => self.task(name),
            (None, None) => match envelope::kind(self.fields) {
                Some(kind) => return envelope::read(kind, self.text, self.fields).map_err(|_| Undecoded::Ignored),
                None => self.without_task(),
            },
        };
        let id = match self.fields.raw("ID") {
            Some(json) if id.is_none() && json != "null" => Err(self.exact().mismatch("ID", json, REQUEST_ID_FORM)),
            _ => Ok(id),
        };
        message(name.unwrap_or_default(), id, found)
    }

    fn exact(&self) -> &JsonParts<'_> {
        self.fields.parts.with_mode(ParseMode::Exact)
    }

    fn task(&self, name: &str) -> ParseOutcome {
        // A REDIRECT with other fields is not a query, but a third-party master's command to a worker.
        if name == "REDIRECT" && self.fields.has_unknown() {
            return self.gen2025(gen2025::LoanLineKind::Redirect);
        }
        if let Some(task) = TASKS.iter().find(|task| task.name == name) {
            let mode = if task.mode == ParseMode::Typed { ParseMode::Exact } else { task.mode };
            if let Some(body) = read_declared(self.fields, task, mode)? {
                return Ok((body, LineShape::Plain));
            }
        }
        self.cycle(name, LineShape::Upper)
    }

    /// Reads a message between a worker and its master, or a third-party master's loan message. Any other task is
    /// reported as unknown.
    fn cycle(&self, task: &str, shape: LineShape) -> ParseOutcome {
        if let Some(found) = self.worker_line() {
            return found;
        }
        let is = |word: &str| word.eq_ignore_ascii_case(task);
        Ok(match task {
            "JOB" => {
                // If a user typed JOB instead of SUBMIT, report the missing `SERVICE` first.
                <ServiceField as Codec<ServiceName>>::read(self.exact(), "SERVICE")?;
                (Body::Job(Arc::new(JobOrder::read(self.exact())?)), LineShape::Native)
            }
            "NEEDS" => (Body::JobNeeds(Declared::read(self.exact())?), LineShape::Native),
            "STOP" => (Body::JobStop(Declared::read(self.exact())?), LineShape::Native),
            _ if is("QUERY") => (Body::Query { user: self.user()? }, shape),
            _ if is("REQUEST") => (Body::TaskRequest { worker: cycle::worker(self.fields) }, shape),
            _ if is("KEEPALIVE") => (Body::KeepAlive, shape),
            unknown => {
                if let Some(kind) = gen2025::kind_from_task(unknown) {
                    return self.gen2025(kind);
                }
                return Err(Some(unknown_task(unknown)));
            }
        })
    }

    /// Reads STATUS and ALIVE. If the line is invalid, a native worker gets an error, and a third-party one nothing.
    /// `None` if it is another line.
    fn worker_line(&self) -> Option<ParseOutcome> {
        let found = if cycle::is_status(self.fields) {
            cycle::worker_status(self.fields, self.worker)
        } else if cycle::is_alive(self.fields) {
            cycle::read_alive(self.fields)
        } else {
            return None;
        };
        Some(found.ok_or_else(|| cycle::native_error(self.fields)))
    }

    /// Reads a line without a valid TASK: a line of a worker, a task in lower case, or an envelope. Anything else gets
    /// an error about `TASK`.
    fn without_task(&self) -> ParseOutcome {
        if let Some(found) = self.worker_line() {
            return found;
        }
        match self.fields.text("task") {
            Some("heartbeat") => {
                let sender = server_id(self.fields, "server_uuid");
                let listens = cycle::listening_worker(self.fields);
                return Ok((Body::Heartbeat(Heartbeat { sender, presence: None, listens }), LineShape::Lower));
            }
            Some(task @ ("query" | "request" | "keepalive")) => return self.cycle(task, LineShape::Lower),
            Some(task) if self.fields.is_absent("TASK") => {
                if let Some(kind) = gen2025::kind_from_lower_task(task, self.fields) {
                    return self.gen2025(kind);
                }
            }
            _ => {}
        }
        if self.is_envelope() {
            return Err(None);
        }
        if let Some(name) = text_of(self.fields, "TASK")
            && !is_task(&name)
        {
            return Err(Some(unknown_task(&name)));
        }
        let wrong = match self.fields.raw("TASK").filter(|json| *json != "null") {
            None => FieldError::missing("TASK", TASK_FORM),
            Some(json) => self.exact().mismatch("TASK", json, TASK_FORM),
        };
        Err(Some(wrong))
    }

    /// Whether the line has a key that marks a worker's message or a `type` envelope. If such a line cannot be read, it
    /// is ignored instead of getting an error about `TASK`.
    fn is_envelope(&self) -> bool {
        ["type", "TYPE", "WORKER", "worker", "STATUS"].iter().any(|key| !self.fields.is_absent(key))
    }

    fn heartbeat(&self) -> (Heartbeat, LineShape) {
        let presence = presence(self.fields);
        let uuid = server_id(self.fields, "SERVER_UUID");
        let bare_id = if presence.is_none() { server_id(self.fields, "SERVER_ID") } else { None };
        let shape = match (&presence, &uuid, &bare_id) {
            (Some(_), _, _) => LineShape::Native,
            (None, Some(_), _) => LineShape::Uuid,
            (None, None, Some(_)) => LineShape::Id,
            // The sender's id is empty or invalid, but its key shows that the sender expects `SERVER_UUID` in the
            // answer.
            (None, None, None) if self.fields.has_key("SERVER_UUID") || self.fields.has_key("WORKER_UUID") => {
                LineShape::Uuid
            }
            (None, None, None) => LineShape::Plain,
        };
        let listens = if presence.is_none() { cycle::listening_worker(self.fields) } else { None };
        (Heartbeat { sender: uuid.or(bare_id), presence, listens }, shape)
    }

    /// Reads a line of a third-party master.
    fn gen2025(&self, kind: gen2025::LoanLineKind) -> ParseOutcome {
        gen2025::read(kind, self.text, self.fields).map_err(|_| None)
    }

    /// Reads `USER` (or `user`), which may be any JSON value.
    fn user(&self) -> Result<Json, FieldError> {
        for key in ["USER", "user"] {
            if let Some(user) = <OpaqueJson as Codec<Option<Json>>>::read(self.exact(), key)? {
                return Ok(user);
            }
        }
        Err(FieldError::missing("USER", Json::FORM))
    }
}
