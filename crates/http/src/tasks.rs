//! Routes that send a task of the line protocol: `/tasks/{task}`, `/jobs`, `/values`, `/watch` and `/events`.
//!
//! Only the path selects the task. The body is a single JSON object of fields, so protocol lines in a body are never
//! executed.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_auth::forbidden;
use mutirao_wire::time::parse_duration;
use mutirao_wire::{
    Auth, Body, ErrorCode, Json, MAX_QUOTE, Message, Permission, ServerId, Undecoded, decode, http_task, is_text_field,
    quote,
};
use serde_json::value::RawValue;

use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, RouteAction, ask_core, invalid};
use super::{PendingAction, Response, tokens};

/// The tasks that can be relayed to another master with the `at` query parameter. Each has a single answer and keeps no
/// per-connection state.
pub(super) const RELAYED: [&str; 16] = [
    "SUBMIT", "RESULT", "CANCEL", "BURY", "KICK", "JOBS", "RECORDS", "BATCHES", "QUEUES", "WHY", "WORKERS", "LOANS",
    "CONTROL", "TIMELINE", "RETRY", "REQUEUE",
];

/// How long a relayed request may wait for its job. It is limited because the other master does not notice if the
/// client disconnects.
pub const MAX_RELAYED_WAIT: Duration = Duration::from_secs(20);

pub(super) fn any(context: &mut RequestContext<'_>) -> HandlerResult {
    let name = context.argument(0);
    let unknown = || format!("there is no task `{}` here; /docs lists them", quote(&name, MAX_QUOTE));
    let task = http_task(&name).ok_or_else(|| Response::error(ErrorCode::UnknownTask, unknown()))?;
    // Report a missing token before any errors in the fields.
    let is_public = read(task, BTreeMap::new()).is_ok_and(|bare| bare.permission() == Permission::Public);
    if !is_public && context.caller.rights.user().is_none() {
        tokens::authorize(context.caller, context.head, None)?;
    }
    send(context, task, None)
}

pub(super) fn submit(context: &mut RequestContext<'_>) -> HandlerResult {
    send(context, "SUBMIT", None)
}

pub(super) fn jobs(context: &mut RequestContext<'_>) -> HandlerResult {
    send(context, "JOBS", Some(("LIST", Json::trusted("true"))))
}

pub(super) fn result(context: &mut RequestContext<'_>) -> HandlerResult {
    send(context, "RESULT", Some(("JOB_ID", Json::string(&context.argument(0)))))
}

pub(super) fn cancel(context: &mut RequestContext<'_>) -> HandlerResult {
    send(context, "CANCEL", Some(("JOB_ID", Json::string(&context.argument(0)))))
}

pub(super) fn events(_: &mut RequestContext<'_>) -> HandlerResult {
    ask_core(Body::Events, AnswerFormat::Line)
}

pub(super) fn keys(context: &mut RequestContext<'_>) -> HandlerResult {
    send(context, "KEYS", None)
}

pub(super) fn watch(context: &mut RequestContext<'_>) -> HandlerResult {
    send(context, "WATCH", None)
}

/// Whether every request of this task changes state. All other tasks, except `READ` and `BATCH`, are valid read-only
/// queries when sent without fields.
pub(super) fn is_never_safe(name: &str) -> bool {
    http_task(name).is_some_and(|task| !matches!(task, "READ" | "BATCH") && read(task, BTreeMap::new()).is_err())
}

fn is_safe(context: &RequestContext<'_>) -> bool {
    matches!(context.head.method, "GET" | "HEAD")
}

/// Sends `task` with the request's fields, plus the `fixed` field that the route sets, if any.
fn send(context: &RequestContext<'_>, task: &str, fixed: Option<(&str, Json)>) -> HandlerResult {
    let mut fields = fields(context, task)?;
    fields.extend(fixed.map(|(key, value)| (key.to_owned(), value)));
    let request = read(task, fields)?;
    let is_safe = is_safe(context);
    let is_handshake = matches!(&request, Body::Auth(auth) if !matches!(**auth, Auth::Revoke { .. }));
    let no_output = || invalid("OUTPUT", "true", "false, because job output cannot be streamed over HTTP");
    match (request.permission(), request) {
        (permission, _) if is_handshake || matches!(permission, Permission::Work | Permission::Node) => {
            Err(Response::refusal(403, "this message is only valid between nodes, and cannot be sent over HTTP"))
        }
        (Permission::Submit | Permission::Admin, _) if is_safe => {
            Err(Response::refusal(405, "this request changes the node's state, so it must be sent with POST")
                .with_header("Allow", "POST, OPTIONS"))
        }
        (_, Body::Login(_)) => {
            Err(Response::error(ErrorCode::BadField, "over HTTP, the token goes in the Authorization header"))
        }
        (_, Body::Usage(_)) if !is_safe => {
            let needed = if task == "SUBMIT" { "SERVICE" } else { "JOB_ID" };
            Err(Response::error(ErrorCode::MissingField, format!("`{needed}` is missing in the body")))
        }
        (_, request) if request.as_submit().is_some_and(|submit| submit.output.is_wanted()) => Err(no_output()),
        (_, Body::Result(query)) if query.output.is_wanted() => Err(no_output()),
        (_, request) => Ok(RouteAction::Wait(
            choose_destination(context, task, request)?,
            if is_safe { AnswerFormat::Page } else { AnswerFormat::Line },
        )),
    }
}

/// Routes a request to this node's core, or to the master given by the `at` parameter.
fn choose_destination(context: &RequestContext<'_>, task: &str, request: Body) -> Result<PendingAction, Response> {
    let at = context.parse_parameter("at", "the id of a master", |id| ServerId::new(id))?;
    let Some(master) = at.filter(|id| *id != context.view.node.identity().server_id) else {
        return Ok(PendingAction::Core(request));
    };
    if context.caller.rights.user().is_some() {
        // Refuse to relay: the other master would treat the request as coming from this node, and so would not apply
        // the user's restrictions.
        return Err(forbidden(
            "a token with the role `user` cannot use the `at` parameter; send the request directly to the \
             master that `at` names",
        )
        .into());
    }
    let wait = match &request {
        Body::Submit(submission) => submission.submit.wait,
        Body::Result(query) => query.wait,
        _ => None,
    };
    // The other master answers an expiry query with this node's rights, and so includes the names of its callers. Relay
    // that query only for a caller with read permission.
    let asks_expiry = matches!(&request, Body::Expiry(it) if it.expiry) && context.caller.rights.has(Permission::Read);
    if !(RELAYED.contains(&task) || asks_expiry) || wait > Some(MAX_RELAYED_WAIT) {
        let detail = format!("`at` works only with {}, and with waits of at most 20 s", RELAYED.join(", "));
        return Err(Response::error(ErrorCode::BadField, detail));
    }
    Ok(PendingAction::Peer(master, request))
}

/// Merges the fields of the body and the query, with upper-cased keys. The query takes precedence.
fn fields(context: &RequestContext<'_>, task: &str) -> Result<BTreeMap<String, Json>, Response> {
    let mut fields = BTreeMap::new();
    for (key, value) in context.object::<BTreeMap<String, &RawValue>>()? {
        if fields.insert(key.to_ascii_uppercase(), Json::trusted(value.get())).is_some() {
            let detail = format!("`{}` appears twice in the body", quote(&key, MAX_QUOTE));
            return Err(Response::error(ErrorCode::BadJson, detail));
        }
    }
    for (key, value) in context.parameters().filter(|(key, _)| key != "wait" && key != "at") {
        let typed = Json::new(&*value).filter(|_| !is_text_field(task, &key) && (value != "null" || !is_safe(context)));
        fields.insert(key.to_ascii_uppercase(), typed.unwrap_or_else(|| Json::string(&value)));
    }
    if let Some(wait) = context.parse_parameter("wait", "a duration such as 5s or 500ms", parse_duration)? {
        fields.insert("WAIT_MS".to_owned(), Json::trusted(wait.as_millis().to_string()));
    }
    Ok(fields)
}

/// Reads the fields as the line protocol does, so that both have the same rules and errors.
fn read(task: &str, mut fields: BTreeMap<String, Json>) -> Result<Body, Response> {
    let name = Json::string(task);
    if let Some(other) = fields.remove("TASK").filter(|other| !other.as_str().eq_ignore_ascii_case(name.as_str())) {
        return Err(invalid("TASK", other.as_str(), &format!("{name}, as in the path")));
    }
    let rest: String = fields.iter().map(|(key, value)| format!(",{}:{value}", Json::string(key))).collect();
    let no_request = || Response::error(ErrorCode::BadField, format!("invalid fields for a {task} request"));
    match decode(format!("{{\"TASK\":{name}{rest}}}").as_bytes()) {
        Ok(Message { body, .. }) if !fields.contains_key("RESPONSE") => Ok(body),
        Err(Undecoded::Refused(answer)) => match answer.body {
            Body::Error(error) => Err((*error).into()),
            _ => Err(no_request()),
        },
        _ => Err(no_request()),
    }
}
