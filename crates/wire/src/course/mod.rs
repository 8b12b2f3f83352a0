//! Reads and writes generation 2026/2 of the course's protocol, `sd_2026_2_v1`. docs/protocol/2026-2.md describes it.
//!
//! Each line is an [`Envelope`] with one [`Payload`]. This protocol's exchanges have steps that the native protocol
//! lacks, so its messages are not translated into native ones: they reach the core as [`Body::Course`].
//!
//! Reading is lenient: extra keys, any label and any version of UUID are accepted. Writing produces exactly the keys in
//! the course's specification. A line that cannot be read becomes [`Payload::Unreadable`].

mod identity;
mod payload;

pub use identity::{Master, Party, Role, derived_id};
pub use payload::{Assignment, Loan, LoanState, Payload, Range, SUM_RANGE, TaskResult};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use uuid::Uuid;

use super::{Body, Message, quote};
use crate::declaration::fields::LineFields;

/// The value of `version`.
pub const VERSION: &str = "sd_2026_2_v1";

/// The maximum length of the `error_message` for an invalid line, in characters.
const MAX_ERROR_CHARS: usize = 200;

/// One message of the course protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The message id. It is unique, except that a retransmission reuses it.
    pub message_id: Uuid,
    /// The request id, which the answer echoes. Nil for an unreadable line that has none.
    pub request_id: Uuid,
    /// The timestamp, in milliseconds since 1970. Informational only.
    pub timestamp_ms: u64,
    /// The sender.
    pub source: Party,
    /// The receiver, as the sender knows it.
    pub destination: Party,
    /// `type` and `payload`.
    pub payload: Payload,
    /// A hash of the complete received `payload`, which distinguishes a retransmission from a changed request. Never
    /// sent.
    pub digest: Uuid,
}

impl Envelope {
    /// Whether a line with these fields appears to be intended for generation 2026/2.
    pub(super) fn matches_dialect(fields: &LineFields) -> bool {
        let has_source = || fields.raw("source").is_some_and(|it| it.starts_with('{') && it.contains("\"node_id\""));
        fields.is_absent("TASK") && (fields.text("version").is_some_and(|it| it.starts_with("sd_")) || has_source())
    }

    /// Reads a line.
    pub fn decode(line: &[u8]) -> Envelope {
        let parsed = serde_json::from_slice::<Map<String, Value>>(line);
        let object = parsed.as_ref().ok();
        let read = match &parsed {
            Ok(object) => Envelope::read(object),
            Err(error) => Err(invalid(format!("the line is not a JSON object: {error}"))),
        };
        read.unwrap_or_else(|(code, detail)| {
            let kind = object.and_then(|it| it.get("type")?.as_str()).unwrap_or_default();
            // Recognise the errors of other generations too, so that two programs cannot exchange errors endlessly.
            let is_error = kind.ends_with("error") || object.is_some_and(|it| it.contains_key("ERROR"));
            let party = |key| object.and_then(|it| field(it, key).ok()).unwrap_or_else(Party::unknown);
            Envelope {
                message_id: Uuid::nil(),
                request_id: object.and_then(|it| field(it, "request_id").ok()).unwrap_or_default(),
                timestamp_ms: 0,
                source: party("source"),
                destination: party("destination"),
                payload: Payload::Unreadable {
                    code: code.to_owned(),
                    detail: quote(&detail, MAX_ERROR_CHARS),
                    is_error,
                },
                digest: Uuid::nil(),
            }
        })
    }

    fn read(object: &Map<String, Value>) -> Result<Envelope, CourseError> {
        let version: String = field(object, "version")?;
        if version != VERSION {
            return Err(("unsupported_version", format!("expected the version {VERSION}, not `{version}`")));
        }
        let kind: String = field(object, "type")?;
        let payload: Map<String, Value> = field(object, "payload")?;
        if !Payload::KINDS.contains(&kind.as_str()) {
            return Err(("unsupported_type", format!("unknown type `{kind}`")));
        }
        let tagged = Value::from_iter([(kind, payload)]);
        Ok(Envelope {
            message_id: field(object, "message_id")?,
            request_id: field(object, "request_id")?,
            timestamp_ms: field::<f64>(object, "timestamp_ms")? as u64,
            source: field(object, "source")?,
            destination: field(object, "destination")?,
            payload: serde_path_to_error::deserialize(&tagged).map_err(|error| invalid(error.to_string()))?,
            digest: derived_id(&tagged.to_string()),
        })
    }

    /// Serialises the envelope deterministically, without a newline. An unreadable envelope is serialised as its
    /// `protocol_error`.
    pub fn line(&self) -> String {
        if let Payload::Unreadable { code, detail, .. } = &self.payload {
            return Envelope { payload: Payload::error(code, detail), ..self.clone() }.line();
        }
        let Envelope { message_id, request_id, timestamp_ms, source, destination, payload, .. } = self;
        let text = |party| serde_json::to_string(party).expect("all keys are strings");
        format!(
            r#"{{"version":"{VERSION}","type":"{}","message_id":"{message_id}","request_id":"{request_id}","timestamp_ms":{timestamp_ms},"source":{},"destination":{},"payload":{}}}"#,
            payload.kind(),
            text(source),
            text(destination),
            payload.json(),
        )
    }
}

impl From<Envelope> for Message {
    fn from(envelope: Envelope) -> Message {
        Message::plain(Body::Course(Box::new(envelope)))
    }
}

/// An `error_code` and its message.
type CourseError = (&'static str, String);

fn invalid(detail: String) -> CourseError {
    ("invalid_message", detail)
}

fn field<T: DeserializeOwned>(object: &Map<String, Value>, key: &str) -> Result<T, CourseError> {
    let value = object.get(key).ok_or_else(|| invalid(format!("`{key}` is missing")))?;
    T::deserialize(value)
        .or_else(|_| serde_path_to_error::deserialize(value))
        .map_err(|error| invalid(format!("`{key}`: {error}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn heartbeat(change: impl FnOnce(&mut Value)) -> Envelope {
        let id = derived_id("id");
        let party = Party::unknown();
        let mut line = json!({"version": VERSION, "type": "heartbeat", "message_id": id, "request_id": id, "timestamp_ms": 5,
            "source": party, "destination": party, "payload": {"sequence": 1, "assignment_epoch": 0}});
        change(&mut line);
        Envelope::decode(line.to_string().as_bytes())
    }

    #[test]
    fn extra_keys_and_a_null_epoch_are_read_but_never_written() {
        let odd = heartbeat(|line| {
            line["source"]["peers"] = json!([]);
            line["payload"] = json!({"sequence": 1, "assignment_epoch": null, "extra": 1});
        });
        let plain = heartbeat(|_| {});
        assert_eq!(Envelope::decode(odd.line().as_bytes()), plain);
        assert_ne!(odd.digest, plain.digest);
    }

    #[test]
    fn an_unreadable_line_keeps_its_request_id_and_names_the_key() {
        for (key, value, expected, named) in [
            ("version", json!("sd_2026_2_v2"), "unsupported_version", "sd_2026_2_v2"),
            ("type", json!("make_coffee"), "unsupported_type", "make_coffee"),
            ("message_id", json!("m-1"), "invalid_message", "message_id"),
            ("payload", json!({"sequence": "one"}), "invalid_message", "heartbeat.sequence"),
        ] {
            let envelope = heartbeat(|line| line[key] = value);
            let Payload::Unreadable { code, detail, is_error: false } = &envelope.payload else {
                panic!("{envelope:?}")
            };
            assert!(code == expected && detail.contains(named), "{code}: {detail}");
            assert_eq!(envelope.request_id, derived_id("id"));
        }
    }
}
