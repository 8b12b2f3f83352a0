//! The fields of a line by their exact keys. For what is no declared message: heartbeats, the worker cycle, the
//! dialects of the classroom, and to find out what a line is.
//!
//! A field of a wrong type does not fail the line. Unknown fields are ignored.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

use super::parts::{Part, Parts};
use super::scan;

/// The keys that have a meaning in requests, heartbeats or messages of workers, or that identify a line as an answer.
/// None of them may stand twice in a line. Sorted.
const KNOWN: [&str; 76] = [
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

/// The known keys whose values pass through unchanged, whatever they are.
const PASSED_ON: [&str; 7] = ["PARAMS", "RESULT", "USER", "user", "SERVICES", "JOBS", "EPOCH"];

/// Whether the word is a known key.
pub(crate) fn is_known(word: &str) -> bool {
    KNOWN.binary_search(&word).is_ok()
}

/// The fields of one line.
#[derive(Debug)]
pub(crate) struct Fields<'a> {
    /// The same fields, for declared messages.
    pub(crate) parts: Parts<'a>,
    /// The strings that had escapes, without them, each with the index of its field.
    unescaped: Vec<(usize, String)>,
    /// Index of the first known key that stands for the second time.
    duplicate: Option<usize>,
}

/// Why a line has no fields.
#[derive(Debug)]
pub(crate) enum NoFields {
    /// It is not JSON.
    Json(serde_json::Error),
    /// It is JSON, but not an object.
    NotAnObject,
}

impl<'a> Fields<'a> {
    /// Reads one line.
    pub(crate) fn read(text: &'a str) -> Result<Fields<'a>, NoFields> {
        if let Some(parts) = scan::object(text).filter(|parts| parts.iter().all(is_plain)) {
            let parts = Parts::of(parts);
            let duplicate = duplicate(&parts);
            return Ok(Fields { parts, unescaped: Vec::new(), duplicate });
        }
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let is_object = text.trim_ascii_start().starts_with('{');
        let checked = match is_object {
            true => deserializer.deserialize_map(Check),
            false => CheckValue.deserialize(&mut deserializer),
        };
        checked.and_then(|()| deserializer.end()).map_err(NoFields::Json)?;
        let parts = Parts::read(text).ok().filter(|_| is_object).ok_or(NoFields::NotAnObject)?;
        let strings =
            parts.all().iter().enumerate().filter(|(_, (_, json))| json.starts_with('"') && json.contains('\\'));
        let unescaped = strings.filter_map(|(at, (_, json))| Some((at, serde_json::from_str(json).ok()?))).collect();
        let duplicate = duplicate(&parts);
        Ok(Fields { parts, unescaped, duplicate })
    }

    /// Whether the line has the key, even with the value `null`.
    #[inline(always)]
    pub(crate) fn stands(&self, key: &str) -> bool {
        self.parts.find(key).is_some()
    }

    /// Whether the line has no other keys than these.
    pub(crate) fn has_only(&self, keys: &[&str]) -> bool {
        self.parts.all().iter().all(|(word, _)| keys.contains(&word.as_ref()))
    }

    /// Whether the line has keys that are not known.
    pub(crate) fn has_unknown(&self) -> bool {
        !self.parts.all().iter().all(|(word, _)| is_known(word))
    }

    /// Whether a key has letters in lower case.
    pub(crate) fn has_lower_case(&self) -> bool {
        self.parts.all().iter().any(|(word, _)| word.bytes().any(|byte| byte.is_ascii_lowercase()))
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

    /// The value as it was written, even if it is `null`.
    #[inline(always)]
    pub(crate) fn raw(&self, key: &str) -> Option<&'a str> {
        self.parts.find(key).map(|(_, json)| json)
    }

    /// The text of a string. `None` for other types.
    #[inline(always)]
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        let (at, json) = self.parts.find(key)?;
        match self.unescaped.iter().find(|(of, _)| *of == at) {
            Some((_, text)) => Some(text),
            None => json.strip_prefix('"')?.strip_suffix('"'),
        }
    }

    /// The value of a whole number from 0 to 2^64 - 1. `None` for other types.
    pub(crate) fn whole(&self, key: &str) -> Option<u64> {
        self.raw(key)?.parse().ok()
    }

    /// The value of `true` or `false`. `None` for other types.
    pub(crate) fn flag(&self, key: &str) -> Option<bool> {
        self.raw(key)?.parse().ok()
    }
}

/// Whether the parser need not look at a value. Only it knows which escapes and exponents are valid.
fn is_plain((key, json): &Part<'_>) -> bool {
    let may_hide = match json.as_bytes().first() {
        Some(b'"') => memchr::memchr(b'\\', json.as_bytes()).is_some(),
        Some(b'-' | b'0'..=b'9') => json.len() > 300 || json.contains(['e', 'E']),
        _ => false,
    };
    !may_hide || PASSED_ON.contains(&key.as_ref())
}

fn duplicate(parts: &Parts<'_>) -> Option<usize> {
    let all = if parts.may_repeat() { parts.all() } else { &[] };
    let stands_before = |at: usize| all[..at].iter().any(|(word, _)| *word == all[at].0);
    (1..all.len()).find(|at| is_known(&all[*at].0) && stands_before(*at))
}

/// Has the parser look at an object that may have something invalid in a known field. Values that pass through, and
/// those of unknown fields, are only skipped.
struct Check;

impl<'de> Visitor<'de> for Check {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match is_known(&key) && !PASSED_ON.contains(&key.as_str()) {
                true => map.next_value_seed(CheckValue)?,
                false => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}

/// Checks a string or a number, but not what is within an array or an object.
struct CheckValue;

impl<'de> DeserializeSeed<'de> for CheckValue {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(IgnoredAny).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Fields<'_>, NoFields> {
        Fields::read(text)
    }

    #[test]
    fn strings_are_read_without_their_escapes() {
        let fields = read(r#"{"TASK":"LOAD","ID":"a\tb","T\u0059PE":"x"}"#).unwrap();
        assert_eq!((fields.text("TASK"), fields.text("ID")), (Some("LOAD"), Some("a\tb")));
        assert_eq!(fields.text("TYPE"), Some("x"), "an escaped key is the same key");
    }

    #[test]
    fn every_type_is_kept_as_what_it_is_and_null_is_absent() {
        let line = r#"{"ID":5,"NAME":-5,"ADDRESS":1.5,"ROLE":true,"GROUP":[[1],{}],"CPU":{"a":[]},"AFTER":null}"#;
        let fields = read(line).unwrap();
        assert_eq!((fields.whole("ID"), fields.whole("NAME"), fields.whole("ADDRESS")), (Some(5), None, None));
        assert_eq!(
            (fields.flag("ROLE"), fields.raw("GROUP"), fields.text("CPU")),
            (Some(true), Some("[[1],{}]"), None)
        );
        assert!(fields.is_absent("AFTER") && fields.stands("AFTER") && fields.is_absent("TASK"));
    }

    #[test]
    fn a_known_key_that_stands_twice_is_named_even_as_null() {
        let duplicate = |line: &str| read(line).unwrap().duplicate().map(str::to_owned);
        assert_eq!(duplicate(r#"{"ID":null,"ID":"x"}"#).as_deref(), Some("ID"));
        assert_eq!(duplicate(r#"{"TASK":"A","TASK":"A","ID":1,"ID":2}"#).as_deref(), Some("TASK"));
        assert_eq!(duplicate(r#"{"x":1,"x":2}"#), None, "what is not known is ignored");
        let many = (0..40).map(|nth| format!("\"x{nth}\":0,")).collect::<String>();
        assert_eq!(duplicate(&format!(r#"{{{many}"x1":1,"ID":1,"ID":2}}"#)).as_deref(), Some("ID"));
    }

    #[test]
    fn values_that_are_no_objects_are_told_apart_from_what_is_no_json() {
        for line in ["5", "-5", "1.5", "\"x\"", "null", "true", "[]", "[[[{}]]]"] {
            assert!(matches!(read(line), Err(NoFields::NotAnObject)), "{line}");
        }
        for line in ["", "{", "[1,", "nul", "{} {}", "5 5", "{\"a\" 1}", "{'a':1}", "{\"a\":01}", "{\"a\":1,}"] {
            assert!(matches!(read(line), Err(NoFields::Json(_))), "{line}");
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
        assert!(KNOWN.is_sorted() && PASSED_ON.iter().all(|key| is_known(key)));
        assert!(!is_known("TASKS") && !is_known("") && !is_known("Task"));
    }
}
