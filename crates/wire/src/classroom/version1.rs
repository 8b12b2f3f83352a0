//! The dialect of 2026/2 whose `version` is "1.0", and the first exercise of 2026/2, which differs in its envelope.
//! Both have only registration and heartbeats. See docs/protocol/variants.md.
//!
//! The edge hands on each [`Line`] unread, because even the answer to a broken one needs the node's name and the time.

use std::time::Duration;

use serde_json::{Value, json};
use uuid::Uuid;

use crate::declaration::fields::Fields;
use crate::{Body, Iso8601, MAX_NAME_BYTES, MAX_QUOTE, Message, ServerId, quote};

/// A worker that is silent for this long is offline.
pub const OFFLINE_AFTER: Duration = Duration::from_secs(15);

/// One line of this dialect, valid or not.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Line(Box<str>);

/// What a line says.
#[derive(Debug)]
pub enum Said {
    Register {
        worker: ServerId,
        label: String,
    },
    Heartbeat {
        worker: ServerId,
        seq: u64,
    },
    Registered,
    HeartbeatAck {
        seq: u64,
    },
    /// An `error`, a rejection or an invalid answer, with its payload for people. It is never answered.
    Refused(String),
}

/// The `code` and `detail` of an `error`.
pub(crate) type Fault = (&'static str, String);

/// What is needed to write to the sender of a line.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Sender {
    pub label: String,
    pub request_id: Option<String>,
    /// `None` in the first exercise.
    group: Option<String>,
}

impl Line {
    /// Whether a line that no other dialect can read is meant to be of this one.
    pub(crate) fn is_meant(fields: &Fields) -> bool {
        let labels = ["group", "source", "destination"].into_iter().filter_map(|key| fields.text(key));
        let is_exercise = fields.stands("msg_id") && fields.stands("origin");
        fields.is_absent("TASK") && if fields.stands("version") { labels.count() >= 2 } else { is_exercise }
    }

    pub(crate) fn message(text: &str) -> Message {
        Message::plain(Body::Version1(Line(text.replace('\n', " ").into())))
    }

    /// The text, without a newline.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    #[doc(hidden)]
    pub fn read(&self) -> (Sender, Result<Said, Fault>) {
        match serde_json::from_str(&self.0) {
            Ok(line) => (Sender::of(&line), read(&line)),
            Err(_) => (Sender::of(&Value::Null), Err(("invalid_json", "the line is not JSON in UTF-8".to_owned()))),
        }
    }
}

fn is_exercise(line: &Value) -> bool {
    line.get("version").is_none() && line.get("origin").is_some()
}

/// Reads a request of the first exercise, in which `origin` names the worker.
fn read_exercise(kind: &str, line: &Value) -> Result<Said, Fault> {
    let worker = line["origin"]["uuid"].as_str().and_then(ServerId::new);
    let worker = worker.ok_or(("invalid_envelope", "`origin` must have a `uuid`".to_owned()))?;
    match kind {
        "register_worker" => Ok(Said::Register { worker, label: Sender::of(line).label }),
        "heartbeat" => Ok(Said::Heartbeat { worker, seq: line["payload"]["seq"].as_u64().unwrap_or_default() }),
        _ => Err(("unknown_type", "expected the type register_worker or heartbeat".to_owned())),
    }
}

fn read(line: &Value) -> Result<Said, Fault> {
    let kind = line["type"].as_str().unwrap_or_default();
    let payload = &line["payload"];
    // Answers are not checked, so that two programs never trade errors.
    match (kind, payload["status"].as_str(), payload["seq"].as_u64()) {
        ("registration_ack", Some("registered" | "reconnected" | "already_registered"), _) => {
            return Ok(Said::Registered);
        }
        ("heartbeat_ack", _, Some(seq)) => return Ok(Said::HeartbeatAck { seq }),
        ("error" | "registration_ack" | "heartbeat_ack", ..) => {
            let cause = payload.get("code").or(payload.get("reason")).unwrap_or(payload);
            return Ok(Said::Refused(quote(&format!("{cause}: {}", payload["detail"]), MAX_QUOTE)));
        }
        _ if is_exercise(line) => return read_exercise(kind, line),
        _ => {}
    }
    let keys = ["version", "type", "request_id", "group", "source", "destination", "timestamp"];
    let wrong = keys.into_iter().find(|key| !line[key].is_string()).or((!payload.is_object()).then_some("payload"));
    if let Some(key) = wrong {
        return Err(("invalid_envelope", format!("`{key}` is missing or has the wrong type")));
    }
    if !line["version"].as_str().is_some_and(|version| version.starts_with("1.")) {
        return Err(("unsupported_version", "expected the version 1.x".to_owned()));
    }
    let invalid = |key: &str, form: &str| ("invalid_payload", format!("`{key}` must be {form}"));
    let worker = payload["worker_id"].as_str().and_then(ServerId::new).ok_or_else(|| invalid("worker_id", "a UUID"));
    match kind {
        "register_worker" => {
            let label = label(&payload["label"]).ok_or_else(|| invalid("label", "a string that is not empty"));
            Ok(Said::Register { worker: worker?, label: label? })
        }
        "heartbeat" => {
            let seq = payload["seq"].as_u64().ok_or_else(|| invalid("seq", "a whole number"));
            Ok(Said::Heartbeat { worker: worker?, seq: seq? })
        }
        _ => Err(("unknown_type", "expected the type register_worker or heartbeat".to_owned())),
    }
}

/// A string, shortened to a name that is safe to show.
fn label(value: &Value) -> Option<String> {
    let mut label = quote(value.as_str()?, MAX_NAME_BYTES);
    while label.len() > MAX_NAME_BYTES {
        label.pop();
    }
    Some(label).filter(|label| !label.is_empty())
}

impl Sender {
    fn of(line: &Value) -> Sender {
        let text = |value: &Value| label(value).unwrap_or_else(|| "unknown".to_owned());
        let request_id = label(&line["request_id"]);
        if is_exercise(line) {
            return Sender { label: text(&line["origin"]["label"]), request_id, group: None };
        }
        Sender { label: text(&line["source"]), request_id, group: Some(text(&line["group"])) }
    }

    /// A message to this sender, in its envelope, from the node with the id `own` and the name `source`. `id` names
    /// the message, and also the request if there is no `request_id` to repeat.
    pub fn message(&self, own: &str, source: &str, (kind, payload): (&str, Value), id: Uuid, unix_ms: u64) -> Message {
        let timestamp = format!("{:.3}", Iso8601(Duration::from_millis(unix_ms))).replace('Z', "+00:00");
        let request_id = self.request_id.clone().unwrap_or_else(|| id.to_string());
        if self.group.is_none() {
            let line = json!({"type": kind, "msg_id": id, "request_id": request_id,
                "origin": {"uuid": own, "label": source}, "timestamp": timestamp, "payload": payload});
            return Line::message(&line.to_string());
        }
        let line = json!({"version": "1.0", "type": kind, "request_id": request_id, "group": self.group,
            "source": source, "destination": self.label, "timestamp": timestamp, "payload": payload});
        Line::message(&line.to_string())
    }
}

/// The type and payload of an error.
pub fn error(code: &str, detail: &str) -> (&'static str, Value) {
    ("error", json!({"code": code, "detail": detail}))
}

/// The type and payload that accept a worker.
pub fn accepted(
    status: &str,
    worker: &ServerId,
    label: &str,
    master: &ServerId,
    reconnections: u64,
) -> (&'static str, Value) {
    let payload = json!({"status": status, "worker_id": worker.as_str(), "label": label, "master_id": master.as_str(),
        "heartbeat_timeout": OFFLINE_AFTER.as_secs_f64(), "reconnections": reconnections});
    ("registration_ack", payload)
}

/// The error with which the edge ends a connection. The edge knows neither names nor the time.
pub(crate) fn last_error(code: &str, detail: &str) -> Message {
    let id = uuid::Builder::from_random_bytes([0; 16]).into_uuid();
    Sender::of(&Value::Null).message("", "master", error(code, detail), id, 0)
}
