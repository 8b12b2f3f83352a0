//! Generation 2026/2 of the course's protocol, `sd_2026_2_v1`. docs/protocol/2026-2.md describes it.
//!
//! Each line is an [`Envelope`] with one [`Payload`]. Its conversations have steps that native ones lack, so the edge
//! does not translate them: they reach the core as [`Body::Course`].
//!
//! Reading is lenient: extra keys, any label and any version of UUID are accepted. Writing produces exactly the keys of
//! the course's catalogue. A line that cannot be read becomes [`Payload::Unreadable`].

mod manifest;
mod party;
mod payload;

pub use manifest::Manifest;
pub use party::{Master, Party, Role, derived_id};
pub use payload::{Assignment, Loan, LoanState, Payload, Range, SUM_RANGE, TaskResult};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use uuid::Uuid;

use super::{Body, Message, quote};
use crate::declaration::fields::Fields;

/// The value of `version`.
pub const VERSION: &str = "sd_2026_2_v1";

/// The longest `error_message` about a line, in characters.
const MAX_ERROR: usize = 200;

/// One message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// New for each message, except for one that is sent again.
    pub message_id: Uuid,
    /// New for each request. The answer repeats it. Nil in an unreadable line that has none.
    pub request_id: Uuid,
    /// Milliseconds since 1970. Nothing depends on it.
    pub timestamp_ms: u64,
    /// The sender.
    pub source: Party,
    /// The receiver, as the sender knows it.
    pub destination: Party,
    /// `type` and `payload`.
    pub payload: Payload,
    /// A hash of a received `payload` with all its keys, to tell a repeated request from a changed one. It is not sent.
    pub digest: Uuid,
}

impl Envelope {
    /// Whether a line with these fields is meant to be of this generation.
    pub(super) fn is_meant(fields: &Fields) -> bool {
        let has_source = || fields.raw("source").is_some_and(|it| it.starts_with('{') && it.contains("\"node_id\""));
        fields.is_absent("TASK") && (fields.text("version").is_some_and(|it| it.starts_with("sd_")) || has_source())
    }

    /// Reads a line.
    pub fn decode(line: &[u8]) -> Envelope {
        let parsed = serde_json::from_slice::<Map<String, Value>>(line);
        let object = parsed.as_ref().ok();
        let read = match &parsed {
            Ok(object) => Envelope::read(object),
            Err(error) => Err(invalid(format!("the line is no JSON object: {error}"))),
        };
        read.unwrap_or_else(|(code, detail)| {
            let kind = object.and_then(|it| it.get("type")?.as_str()).unwrap_or_default();
            // Errors of other generations count, too. Two programs must not answer each other's errors for ever.
            let is_error = kind.ends_with("error") || object.is_some_and(|it| it.contains_key("ERROR"));
            let party = |key| object.and_then(|it| field(it, key).ok()).unwrap_or_else(Party::unknown);
            Envelope {
                message_id: Uuid::nil(),
                request_id: object.and_then(|it| field(it, "request_id").ok()).unwrap_or_default(),
                timestamp_ms: 0,
                source: party("source"),
                destination: party("destination"),
                payload: Payload::Unreadable { code: code.to_owned(), detail: quote(&detail, MAX_ERROR), is_error },
                digest: Uuid::nil(),
            }
        })
    }

    fn read(object: &Map<String, Value>) -> Result<Envelope, Fault> {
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

    /// The line, without its newline. Equal envelopes give equal bytes. An unreadable one gives its `protocol_error`.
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

/// An `error_code` and what is wrong.
type Fault = (&'static str, String);

fn invalid(detail: String) -> Fault {
    ("invalid_message", detail)
}

fn field<T: DeserializeOwned>(object: &Map<String, Value>, key: &str) -> Result<T, Fault> {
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
