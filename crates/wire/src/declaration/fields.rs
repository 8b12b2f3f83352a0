//! Looks up a received line's fields by exact key, in order to classify the line and to read the messages that
//! `declare!` does not cover: heartbeats, a worker's requests for work and its results, and the classroom dialects.
//!
//! A field of the wrong type does not make the whole line invalid. Unknown fields are ignored.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

use super::parts::{JsonParts, RawField};
use super::scan;

/// The keys that have a meaning in requests, heartbeats or worker messages, or that mark a line as an answer, in sorted
/// order. None of them may occur twice in a line.
const KNOWN_KEYS: [&str; 76] = [
    "ADDRESS",
    "AFTER",
    "ATTEMPT",
    "ATTEMPTS",
    "BASE64",
    "CALL",
    "CPU",
    "DATA",
    "DELAY_MS",
    "DETAIL",
    "EPOCH",
    "ERROR",
    "EVENT",
    "FOLLOW",
    "FOUNDER",
    "GROUP",
    "GROUP_ID",
    "HOPS",
    "ID",
    "JOBS",
    "JOB_ID",
    "KEY",
    "LEADER",
    "LIST",
    "LOAN_ID",
    "MASTER_NAME",
    "MEMORY",
    "METHOD",
    "NAME",
    "OUTPUT",
    "PARAMS",
    "PENDING",
    "PRIORITY",
    "REASON",
    "REQUEST_ID",
    "RESPONSE",
    "RESULT",
    "RETRY",
    "ROLE",
    "RUNNING",
    "SATURATED",
    "SEES",
    "SELECTED_MASTER",
    "SERVER_ID",
    "SERVER_UUID",
    "SERVICE",
    "SERVICES",
    "SLOTS",
    "STATUS",
    "STREAM",
    "TASK",
    "TERM",
    "TIMEOUT_MS",
    "TYPE",
    "USER",
    "WAIT",
    "WAIT_MS",
    "WORKER",
    "WORKERS",
    "WORKER_HOST",
    "WORKER_PORT",
    "WORKER_UUID",
    "master_name",
    "port",
    "request_id",
    "response",
    "selected_master",
    "server_uuid",
    "status",
    "task",
    "type",
    "user",
    "worker",
    "worker_host",
    "worker_port",
    "worker_uuid",
];

/// The known keys whose values are passed through without validation.
const OPAQUE_KEYS: [&str; 7] = ["PARAMS", "RESULT", "USER", "user", "SERVICES", "JOBS", "EPOCH"];

pub(crate) fn is_known(name: &str) -> bool {
    KNOWN_KEYS.binary_search(&name).is_ok()
}

/// The fields of one line.
#[derive(Debug)]
pub(crate) struct LineFields<'a> {
    /// The raw fields, in the form from which messages defined with `declare!` are read.
    pub(crate) parts: JsonParts<'a>,
    /// The unescaped forms of the strings that contain escapes, each with the index of its field.
    unescaped: Vec<(usize, String)>,
    /// The index of the first repeated known key.
    duplicate: Option<usize>,
}

/// Why a line cannot be split into fields.
#[derive(Debug)]
pub(crate) enum LineParseError {
    /// The line is not JSON.
    Json(serde_json::Error),
    /// The line is JSON, but not an object.
    NotAnObject,
}

impl<'a> LineFields<'a> {
    /// Reads one line.
    pub(crate) fn read(text: &'a str) -> Result<LineFields<'a>, LineParseError> {
        if let Some(parts) = scan::object(text).filter(|parts| parts.iter().all(needs_no_validation)) {
            let parts = JsonParts::from_fields(parts);
            let duplicate = duplicate(&parts);
            return Ok(LineFields { parts, unescaped: Vec::new(), duplicate });
        }
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let is_object = text.trim_ascii_start().starts_with('{');
        let checked = match is_object {
            true => deserializer.deserialize_map(KnownFieldValidator),
            false => ScalarValidator.deserialize(&mut deserializer),
        };
        checked.and_then(|()| deserializer.end()).map_err(LineParseError::Json)?;
        let parts = JsonParts::read(text).ok().filter(|_| is_object).ok_or(LineParseError::NotAnObject)?;
        let strings =
            parts.all().iter().enumerate().filter(|(_, (_, json))| json.starts_with('"') && json.contains('\\'));
        let unescaped = strings.filter_map(|(at, (_, json))| Some((at, serde_json::from_str(json).ok()?))).collect();
        let duplicate = duplicate(&parts);
        Ok(LineFields { parts, unescaped, duplicate })
    }

    /// Whether the line has the key, even with the value `null`.
    #[inline(always)]
    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.parts.find(key).is_some()
    }

    /// Whether all of the line's keys are in `keys`.
    pub(crate) fn has_only(&self, keys: &[&str]) -> bool {
        self.parts.all().iter().all(|(name, _)| keys.contains(&name.as_ref()))
    }

    /// Whether the line has a key that is not in `KNOWN_KEYS`.
    pub(crate) fn has_unknown(&self) -> bool {
        !self.parts.all().iter().all(|(name, _)| is_known(name))
    }

    /// Whether any key contains a lower-case letter.
    pub(crate) fn has_lower_case(&self) -> bool {
        self.parts.all().iter().any(|(name, _)| name.bytes().any(|byte| byte.is_ascii_lowercase()))
    }

    /// The first known key that occurs twice.
    pub(crate) fn duplicate(&self) -> Option<&str> {
        self.duplicate.map(|at| self.parts.all()[at].0.as_ref())
    }

    /// Whether the field is absent or `null`.
    #[inline(always)]
    pub(crate) fn is_absent(&self, key: &str) -> bool {
        self.raw(key).is_none_or(|json| json == "null")
    }

    /// The raw JSON text of a field, even if it is `null`.
    #[inline(always)]
    pub(crate) fn raw(&self, key: &str) -> Option<&'a str> {
        self.parts.find(key).map(|(_, json)| json)
    }

    /// The field as an unescaped string. `None` for other types.
    #[inline(always)]
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        let (at, json) = self.parts.find(key)?;
        match self.unescaped.iter().find(|(of, _)| *of == at) {
            Some((_, text)) => Some(text),
            None => json.strip_prefix('"')?.strip_suffix('"'),
        }
    }

    /// The field as a `u64`. `None` for other types.
    pub(crate) fn integer(&self, key: &str) -> Option<u64> {
        self.raw(key)?.parse().ok()
    }

    /// The field as a boolean. `None` for other types.
    pub(crate) fn flag(&self, key: &str) -> Option<bool> {
        self.raw(key)?.parse().ok()
    }
}

/// Whether a value can be accepted without the full JSON parser, which is needed to validate escapes and exponents.
fn needs_no_validation((key, json): &RawField<'_>) -> bool {
    let may_be_invalid = match json.as_bytes().first() {
        Some(b'"') => memchr::memchr(b'\\', json.as_bytes()).is_some(),
        Some(b'-' | b'0'..=b'9') => json.len() > 300 || json.contains(['e', 'E']),
        _ => false,
    };
    !may_be_invalid || OPAQUE_KEYS.contains(&key.as_ref())
}

fn duplicate(parts: &JsonParts<'_>) -> Option<usize> {
    let all = if parts.may_repeat() { parts.all() } else { &[] };
    let occurs_earlier = |at: usize| all[..at].iter().any(|(name, _)| *name == all[at].0);
    (1..all.len()).find(|at| is_known(&all[*at].0) && occurs_earlier(*at))
}

/// Validates the known fields of an object with the JSON parser. Opaque values and unknown fields are only skipped.
struct KnownFieldValidator;

impl<'de> Visitor<'de> for KnownFieldValidator {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match is_known(&key) && !OPAQUE_KEYS.contains(&key.as_str()) {
                true => map.next_value_seed(ScalarValidator)?,
                false => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}

/// Validates a string or number, but not the contents of an array or object.
struct ScalarValidator;

impl<'de> DeserializeSeed<'de> for ScalarValidator {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(IgnoredAny).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<LineFields<'_>, LineParseError> {
        LineFields::read(text)
    }

    #[test]
    fn strings_are_read_without_their_escapes() {
        let fields = read(r#"{"TASK":"LOAD","ID":"a\tb","T\u0059PE":"x"}"#).unwrap();
        assert_eq!((fields.text("TASK"), fields.text("ID")), (Some("LOAD"), Some("a\tb")));
        assert_eq!(fields.text("TYPE"), Some("x"), "an escaped key is the same key");
    }

    #[test]
    fn values_keep_their_types_and_null_is_absent() {
        let line = r#"{"ID":5,"NAME":-5,"ADDRESS":1.5,"ROLE":true,"GROUP":[[1],{}],"CPU":{"a":[]},"AFTER":null}"#;
        let fields = read(line).unwrap();
        assert_eq!((fields.integer("ID"), fields.integer("NAME"), fields.integer("ADDRESS")), (Some(5), None, None));
        assert_eq!(
            (fields.flag("ROLE"), fields.raw("GROUP"), fields.text("CPU")),
            (Some(true), Some("[[1],{}]"), None)
        );
        assert!(fields.is_absent("AFTER") && fields.has_key("AFTER") && fields.is_absent("TASK"));
    }

    #[test]
    fn a_duplicate_known_key_is_reported_even_if_null() {
        let duplicate = |line: &str| read(line).unwrap().duplicate().map(str::to_owned);
        assert_eq!(duplicate(r#"{"ID":null,"ID":"x"}"#).as_deref(), Some("ID"));
        assert_eq!(duplicate(r#"{"TASK":"A","TASK":"A","ID":1,"ID":2}"#).as_deref(), Some("TASK"));
        assert_eq!(duplicate(r#"{"x":1,"x":2}"#), None, "what is not known is ignored");
        let many = (0..40).map(|nth| format!("\"x{nth}\":0,")).collect::<String>();
        assert_eq!(duplicate(&format!(r#"{{{many}"x1":1,"ID":1,"ID":2}}"#)).as_deref(), Some("ID"));
    }

    #[test]
    fn non_objects_are_distinguished_from_invalid_json() {
        for line in ["5", "-5", "1.5", "\"x\"", "null", "true", "[]", "[[[{}]]]"] {
            assert!(matches!(read(line), Err(LineParseError::NotAnObject)), "{line}");
        }
        for line in ["", "{", "[1,", "nul", "{} {}", "5 5", "{\"a\" 1}", "{'a':1}", "{\"a\":01}", "{\"a\":1,}"] {
            assert!(matches!(read(line), Err(LineParseError::Json(_))), "{line}");
        }
    }

    #[test]
    fn only_known_fields_must_have_valid_characters_and_numbers() {
        for value in [r#""\ud800""#, "1e999"] {
            assert!(read(&format!(r#"{{"ID":{value}}}"#)).is_err(), "{value}");
            assert!(read(&format!(r#"{{"x":{value},"PARAMS":{value},"ID":[{value}]}}"#)).is_ok(), "{value}");
        }
    }

    #[test]
    fn deep_nesting_costs_no_stack() {
        let deep = format!("{{\"x\":{0}1{1},\"ID\":{0}1{1}}}", "[".repeat(30_000), "]".repeat(30_000));
        assert!(read(&deep).unwrap().raw("ID").is_some_and(|json| json.len() == 60_001));
        assert!(read(&"[".repeat(60_000)).is_err());
    }

    #[test]
    fn every_known_key_is_found() {
        assert!(KNOWN_KEYS.is_sorted() && OPAQUE_KEYS.iter().all(|key| is_known(key)));
        assert!(!is_known("TASKS") && !is_known("") && !is_known("Task"));
    }
}
