//! Reads and writes two minimal classroom dialects of generation 2026/2. One has `version` "1.0". The other is used in
//! the course's first exercise, and has different header fields. Both support only registration and heartbeats. See
//! docs/protocol/variants.md.
//!
//! The connection's codec passes each [`Line`] on unparsed. It cannot answer even a malformed line itself, because
//! every answer needs the node's name and the time.

use std::time::Duration;

use serde_json::{Value, json};
use uuid::Uuid;

use crate::declaration::fields::LineFields;
use crate::{Body, Iso8601, MAX_NAME_BYTES, MAX_QUOTE, Message, ServerId, quote};

/// A worker that is silent for this long is offline.
pub const OFFLINE_AFTER: Duration = Duration::from_secs(15);

/// One line of this dialect, valid or not.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Line(Box<str>);

/// The parsed content of a line.
#[derive(Debug)]
pub enum Version1Message {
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
    /// An `error`, a rejection or an invalid answer, with its payload as display text. It is never answered.
    Refused(String),
}

/// The `code` and `detail` of an `error`.
pub(crate) type Version1Error = (&'static str, String);

/// The addressing information needed to reply to the sender of a line.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Version1Peer {
    pub label: String,
    pub request_id: Option<String>,
    /// The sender's `group` field. `None` in the dialect of the course's first exercise, which has no such field.
    group: Option<String>,
}

impl Line {
    /// Whether a line that no other dialect can parse appears to be intended for this dialect.
    pub(crate) fn matches_dialect(fields: &LineFields) -> bool {
        let labels = ["group", "source", "destination"].into_iter().filter_map(|key| fields.text(key));
        let is_exercise = fields.has_key("msg_id") && fields.has_key("origin");
        fields.is_absent("TASK") && if fields.has_key("version") { labels.count() >= 2 } else { is_exercise }
    }

    pub(crate) fn message(text: &str) -> Message {
        Message::plain(Body::Version1(Line(text.replace('\n', " ").into())))
    }

    /// The text, without a newline.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn read(&self) -> (Version1Peer, Result<Version1Message, Version1Error>) {
        match serde_json::from_str(&self.0) {
            Ok(line) => (Version1Peer::from_line(&line), read(&line)),
            Err(_) => (
                Version1Peer::from_line(&Value::Null),
                Err(("invalid_json", "the line is not JSON in UTF-8".to_owned())),
            ),
        }
    }
}

fn is_exercise(line: &Value) -> bool {
    line.get("version").is_none() && line.get("origin").is_some()
}

/// Reads a request in the dialect of the course's first exercise, in which `origin` names the worker.
fn read_exercise(kind: &str, line: &Value) -> Result<Version1Message, Version1Error> {
    let worker = line["origin"]["uuid"].as_str().and_then(ServerId::new);
    let worker = worker.ok_or(("invalid_envelope", "`origin` must have a `uuid`".to_owned()))?;
    match kind {
        "register_worker" => Ok(Version1Message::Register { worker, label: Version1Peer::from_line(line).label }),
        "heartbeat" => {
            Ok(Version1Message::Heartbeat { worker, seq: line["payload"]["seq"].as_u64().unwrap_or_default() })
        }
        _ => Err(("unknown_type", "expected the type register_worker or heartbeat".to_owned())),
    }
}

fn read(line: &Value) -> Result<Version1Message, Version1Error> {
    let kind = line["type"].as_str().unwrap_or_default();
    let payload = &line["payload"];
    // Never reject an answer, so that two programs cannot exchange errors endlessly.
    match (kind, payload["status"].as_str(), payload["seq"].as_u64()) {
        ("registration_ack", Some("registered" | "reconnected" | "already_registered"), _) => {
            return Ok(Version1Message::Registered);
        }
        ("heartbeat_ack", _, Some(seq)) => return Ok(Version1Message::HeartbeatAck { seq }),
        ("error" | "registration_ack" | "heartbeat_ack", ..) => {
            let cause = payload.get("code").or(payload.get("reason")).unwrap_or(payload);
            return Ok(Version1Message::Refused(quote(&format!("{cause}: {}", payload["detail"]), MAX_QUOTE)));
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
            let label = sanitise_label(&payload["label"]).ok_or_else(|| invalid("label", "a string that is not empty"));
            Ok(Version1Message::Register { worker: worker?, label: label? })
        }
        "heartbeat" => {
            let seq = payload["seq"].as_u64().ok_or_else(|| invalid("seq", "a whole number"));
            Ok(Version1Message::Heartbeat { worker: worker?, seq: seq? })
        }
        _ => Err(("unknown_type", "expected the type register_worker or heartbeat".to_owned())),
    }
}

/// Converts a JSON string into a truncated name that is safe to display.
fn sanitise_label(value: &Value) -> Option<String> {
    let mut label = quote(value.as_str()?, MAX_NAME_BYTES);
    while label.len() > MAX_NAME_BYTES {
        label.pop();
    }
    Some(label).filter(|label| !label.is_empty())
}

impl Version1Peer {
    fn from_line(line: &Value) -> Version1Peer {
        let text = |value: &Value| sanitise_label(value).unwrap_or_else(|| "unknown".to_owned());
        let request_id = sanitise_label(&line["request_id"]);
        if is_exercise(line) {
            return Version1Peer { label: text(&line["origin"]["label"]), request_id, group: None };
        }
        Version1Peer { label: text(&line["source"]), request_id, group: Some(text(&line["group"])) }
    }

    /// Builds a message to this peer in the peer's envelope format, from the node with id `own` and name `source`. `id`
    /// is the message id, and also the request id if there is no `request_id` to echo.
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

/// The type and payload of a successful registration answer.
pub fn registration_ack(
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

/// The error that the codec sends before closing a connection. The codec knows neither the node names nor the time.
pub(crate) fn closing_error(code: &str, detail: &str) -> Message {
    let id = uuid::Builder::from_random_bytes([0; 16]).into_uuid();
    Version1Peer::from_line(&Value::Null).message("", "master", error(code, detail), id, 0)
}
