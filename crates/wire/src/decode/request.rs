//! Reads lines that are not answers: tasks, and what workers say. An error for an invalid task names the field and what
//! was expected.

use std::borrow::Cow;
use std::sync::Arc;

use super::guess::{ADVICE, is_task, text_of};
use super::{Shape, Undecoded, cycle, envelope, older, presence, refuse, server_id};
use crate::declaration::codecs::{Opaque, Service};
use crate::declaration::declare::{Codec, Declared, Value};
use crate::declaration::fields::Fields;
use crate::declaration::parts::{Fault, Manner, Parts, beginning, string};
use crate::declaration::tasks::Task;
use crate::message::{TASKS, read_request};
use crate::{
    Body, ErrorCode, Heartbeat, JobOrder, JobTask, Json, Message, Proof, RequestId, ServerId, ServiceName, Token,
};

const TASK_FORM: &str = "the name of a task, such as \"HEARTBEAT\"";
const REQUEST_ID_FORM: &str = "a string of at most 128 bytes";

/// What a line says, or what is wrong with it. `None` if no error may answer it.
type Found = Result<(Body, Shape), Option<Fault>>;

/// Reads a line that is not an answer. `worker` is the worker that last reported on this link.
///
/// People and their programs may write the name of a task, and the keys beside it, in any letter case. Such a line is
/// read twice: with all its keys, and with the exact ones alone. Another key that a program adds for itself must not
/// make a valid task fail.
pub(super) fn read(text: &str, fields: &Fields, worker: Option<&ServerId>) -> Result<(Message, Shape), Undecoded> {
    let exact = Request { text, fields, worker }.read();
    let Some((name, task)) = in_any_case(fields) else { return exact };
    // The line belongs to a conversation in which this node takes no part.
    if matches!(exact, Err(Undecoded::Ignored)) {
        return exact;
    }
    let id = fields.parts.by(Manner::Typed).maybe("ID", REQUEST_ID_FORM, RequestId::new);
    let body = declared(fields, task, task.manner).map_err(Some).and_then(|body| body.ok_or(None));
    let found = message(&name, id, body.map(|body| (body, Shape::Plain)));
    if found.is_err() && exact.is_ok() { exact } else { found }
}

/// The task of a line whose task or keys are in another letter case than the official one, and its name as written.
fn in_any_case<'f>(fields: &'f Fields) -> Option<(Cow<'f, str>, &'static Task)> {
    if fields.duplicate().is_some() {
        return None;
    }
    let name = string(fields.parts.by(Manner::Typed).value("TASK").ok()??)?;
    let task = TASKS.iter().find(|task| task.any_case && task.name.eq_ignore_ascii_case(&name))?;
    let is_exact = fields.text("TASK") == Some(task.name);
    (!is_exact || (task.manner == Manner::Typed && fields.has_lower_case())).then_some((name, task))
}

/// Reads a task whose messages are declared. `None` if the task has none.
fn declared(fields: &Fields, task: &Task, manner: Manner) -> Result<Option<Body>, Fault> {
    let parts = fields.parts.by(manner);
    // People type a task without anything else to see what it does.
    if fields.has_only(&["TASK", "task", "ID"]) {
        match JobTask::parse(task.name) {
            Some(task) => return Ok(Some(Body::Usage(task))),
            None if task.name == "CALL" => return Ok(Some(Body::Calls)),
            None => {}
        }
    }
    if task.name == "HELLO"
        && let Some(proof) = Proof::asked(parts)?
    {
        return Ok(Some(Body::Proof(Box::new(proof))));
    }
    if task.name == "HELLO"
        && let Some(token) = parts.value("TOKEN").ok().flatten().and_then(string)
    {
        return Ok(Some(Body::Login(Token::new(token))));
    }
    Ok(match read_request(task.name, parts)? {
        // Options that all have their defaults are none.
        Some(Body::SubmitWith(with)) => Some(Body::submit(with.submit, with.options)),
        body => body,
    })
}

fn unknown_task(name: &str) -> Fault {
    let detail = format!("there is no task `{}` here; {ADVICE}, or see protocol.md", beginning(name));
    Fault { code: ErrorCode::UnknownTask, detail }
}

/// A message, or the error answer to send.
fn message(task: &str, id: Result<Option<RequestId>, Fault>, found: Found) -> Result<(Message, Shape), Undecoded> {
    match (found, id) {
        (Ok((body, shape)), Ok(id)) => Ok((Message { id, body }, shape)),
        (Err(None), _) => Err(Undecoded::Ignored),
        (Err(Some(fault)), id) => Err(refuse(beginning(task), id.ok().flatten(), fault.code, fault.detail)),
        (Ok(_), Err(fault)) => Err(refuse(beginning(task), None, fault.code, fault.detail)),
    }
}

/// A line that is read with its exact keys alone.
struct Request<'f, 'a> {
    /// The line itself.
    text: &'a str,
    fields: &'f Fields<'a>,
    worker: Option<&'f ServerId>,
}

impl Request<'_, '_> {
    fn read(self) -> Result<(Message, Shape), Undecoded> {
        let name = self.fields.text("TASK");
        let id = self.fields.text("ID").and_then(RequestId::new);
        let found = match (self.fields.duplicate(), name) {
            (Some(_), _) if self.is_envelope() && self.fields.is_absent("TASK") => Err(None),
            (Some(key), _) => {
                Err(Some(Fault { code: ErrorCode::BadJson, detail: format!("`{key}` stands twice in the line") }))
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
            Some(json) if id.is_none() && json != "null" => Err(self.exact().unlike("ID", json, REQUEST_ID_FORM)),
            _ => Ok(id),
        };
        message(name.unwrap_or_default(), id, found)
    }

    fn exact(&self) -> &Parts<'_> {
        self.fields.parts.by(Manner::Exact)
    }

    fn task(&self, name: &str) -> Found {
        // A REDIRECT with other fields is no question, but the order of a foreign master to a worker.
        if name == "REDIRECT" && self.fields.has_unknown() {
            return self.older(older::Kind::Redirect);
        }
        if let Some(task) = TASKS.iter().find(|task| task.name == name) {
            let manner = if task.manner == Manner::Typed { Manner::Exact } else { task.manner };
            if let Some(body) = declared(self.fields, task, manner)? {
                return Ok((body, Shape::Plain));
            }
        }
        self.cycle(name, Shape::Upper)
    }

    /// Reads a task of the worker cycle or of a foreign master. Any other task is unknown.
    fn cycle(&self, task: &str, shape: Shape) -> Found {
        if let Some(found) = self.of_worker() {
            return found;
        }
        let is = |word: &str| word.eq_ignore_ascii_case(task);
        Ok(match task {
            "JOB" => {
                // A JOB that somebody typed instead of a SUBMIT lacks `SERVICE` first of all.
                <Service as Codec<ServiceName>>::read(self.exact(), "SERVICE")?;
                (Body::Job(Arc::new(JobOrder::read(self.exact())?)), Shape::Native)
            }
            "NEEDS" => (Body::JobNeeds(Declared::read(self.exact())?), Shape::Native),
            "STOP" => (Body::JobStop(Declared::read(self.exact())?), Shape::Native),
            _ if is("QUERY") => (Body::Query { user: self.user()? }, shape),
            _ if is("REQUEST") => (Body::TaskRequest { worker: cycle::worker(self.fields) }, shape),
            _ if is("KEEPALIVE") => (Body::KeepAlive, shape),
            unknown => {
                if let Some(kind) = older::of_task(unknown) {
                    return self.older(kind);
                }
                return Err(Some(unknown_task(unknown)));
            }
        })
    }

    /// Reads STATUS and ALIVE. If the line is invalid, a native worker gets an error, and a foreign one nothing. `None`
    /// if it is another line.
    fn of_worker(&self) -> Option<Found> {
        let found = if cycle::is_status(self.fields) {
            cycle::worker_status(self.fields, self.worker)
        } else if cycle::is_alive(self.fields) {
            cycle::alive(self.fields)
        } else {
            return None;
        };
        Some(found.ok_or_else(|| cycle::native_fault(self.fields)))
    }

    /// Reads a line without a valid TASK: a line of a worker, a task in lower case, or an envelope. Anything else gets
    /// an error about `TASK`.
    fn without_task(&self) -> Found {
        if let Some(found) = self.of_worker() {
            return found;
        }
        match self.fields.text("task") {
            Some("heartbeat") => {
                let sender = server_id(self.fields, "server_uuid");
                let listens = cycle::listening(self.fields);
                return Ok((Body::Heartbeat(Heartbeat { sender, presence: None, listens }), Shape::Lower));
            }
            Some(task @ ("query" | "request" | "keepalive")) => return self.cycle(task, Shape::Lower),
            Some(task) if self.fields.is_absent("TASK") => {
                if let Some(kind) = older::of_lower_task(task, self.fields) {
                    return self.older(kind);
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
            None => Fault::missing("TASK", TASK_FORM),
            Some(json) => self.exact().unlike("TASK", json, TASK_FORM),
        };
        Err(Some(wrong))
    }

    /// Whether the line belongs to a conversation in which this node takes no part: between workers and masters, or in
    /// `type` envelopes.
    fn is_envelope(&self) -> bool {
        ["type", "TYPE", "WORKER", "worker", "STATUS"].iter().any(|key| !self.fields.is_absent(key))
    }

    fn heartbeat(&self) -> (Heartbeat, Shape) {
        let presence = presence(self.fields);
        let uuid = server_id(self.fields, "SERVER_UUID");
        let lone = if presence.is_none() { server_id(self.fields, "SERVER_ID") } else { None };
        let shape = match (&presence, &uuid, &lone) {
            (Some(_), _, _) => Shape::Native,
            (None, Some(_), _) => Shape::Uuid,
            (None, None, Some(_)) => Shape::Id,
            // A sender that has no usable id yet still reads the answer under the key of its generation.
            (None, None, None) if self.fields.stands("SERVER_UUID") || self.fields.stands("WORKER_UUID") => Shape::Uuid,
            (None, None, None) => Shape::Plain,
        };
        let listens = if presence.is_none() { cycle::listening(self.fields) } else { None };
        (Heartbeat { sender: uuid.or(lone), presence, listens }, shape)
    }

    /// Reads a line of a foreign master.
    fn older(&self, kind: older::Kind) -> Found {
        older::read(kind, self.text, self.fields).map_err(|_| None)
    }

    /// `USER`, or else `user`: any JSON value.
    fn user(&self) -> Result<Json, Fault> {
        for key in ["USER", "user"] {
            if let Some(user) = <Opaque as Codec<Option<Json>>>::read(self.exact(), key)? {
                return Ok(user);
            }
        }
        Err(Fault::missing("USER", Json::FORM))
    }
}
