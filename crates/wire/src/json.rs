//! An opaque JSON value, which a node stores and forwards as text without parsing it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;

/// The text of one JSON value, such as `{"n":1}`. It is always valid JSON on one line.
// An `Arc` makes it cheap to share this immutable text between messages and jobs.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Json(Arc<str>);

impl Json {
    /// Validates JSON text, replacing line breaks with spaces. Returns `None` unless it is exactly one JSON value.
    pub fn new(text: impl Into<Arc<str>>) -> Option<Json> {
        let text: Arc<str> = text.into();
        serde_json::from_str::<serde::de::IgnoredAny>(&text).ok()?;
        Some(Json::trusted(text))
    }

    /// Wraps text that is already known to be one valid JSON value.
    #[doc(hidden)]
    pub fn trusted(text: impl Into<Arc<str>>) -> Json {
        let text: Arc<str> = text.into();
        // JSON allows no raw line breaks inside strings, so any line break is between tokens and can safely become a
        // space.
        if memchr::memchr2(b'\n', b'\r', text.as_bytes()).is_some() {
            return Json(text.replace(['\n', '\r'], " ").into());
        }
        Json(text)
    }

    /// Like [`Json::trusted`], for text that is known to have no line breaks.
    pub(super) fn from_single_line(text: &str) -> Json {
        Json(text.into())
    }

    /// Like [`Json::trusted`], but removes whitespace between tokens.
    #[doc(hidden)]
    pub fn compact(text: &str) -> Json {
        let mut in_string = false;
        let mut is_escaped = false;
        let is_kept = |c: &char| {
            let ends = *c == '"' && !is_escaped;
            is_escaped = in_string && *c == '\\' && !is_escaped;
            in_string ^= ends;
            in_string || !c.is_ascii_whitespace()
        };
        Json(text.chars().filter(is_kept).collect::<String>().into())
    }

    /// `text` as a JSON string.
    pub fn string(text: &str) -> Json {
        Json(serde_json::to_string(text).expect("a string becomes JSON").into())
    }

    /// Serialises a JSON value.
    pub fn of(value: &serde_json::Value) -> Json {
        Json(value.to_string().into())
    }

    /// Parses the text.
    pub fn value(&self) -> serde_json::Value {
        serde_json::from_str(&self.0).unwrap_or_default()
    }

    /// The value of `key` in this JSON object, even if that value is `null`. `None` if the key is absent or this is not
    /// an object. If the key occurs twice, the last value is returned.
    pub fn member(&self, key: &str) -> Option<Json> {
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(&self.0).ok()?;
        members.get(key).map(|value| Json::trusted(value.get()))
    }

    /// `null`, which means that there is no value.
    pub fn null() -> Json {
        Json("null".into())
    }

    /// The JSON text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_whole_value_is_json() {
        for good in ["1", "\"x\"", "null", "[1, 2]", " {\"a\" : {}} "] {
            assert!(Json::new(good).is_some(), "{good}");
        }
        for bad in ["", "x", "1 2", "{", "{\"a\":}", "'x'"] {
            assert!(Json::new(bad).is_none(), "{bad}");
        }
        assert_eq!(Json::string("a\n\"b\"").as_str(), r#""a\n\"b\"""#);
    }

    #[test]
    fn compact_text_keeps_every_digit_and_every_blank_within_strings() {
        let text = r#"{ "a \" b" : [ 1.50 , 123456789012345678901 ] , "\\" : " " }"#;
        assert_eq!(Json::compact(text).as_str(), r#"{"a \" b":[1.50,123456789012345678901],"\\":" "}"#);
    }

    #[test]
    fn a_member_keeps_its_numeric_precision() {
        let json = Json::new(r#"{"A":123456789012345678901,"B":null,"A":0.30000000000000004}"#).unwrap();
        assert_eq!(json.member("A"), Json::new("0.30000000000000004"));
        assert_eq!((json.member("B"), json.member("C")), (Some(Json::null()), None));
        assert_eq!(Json::string("A").member("A"), None);
    }

    #[test]
    fn json_text_stays_on_one_line() {
        assert_eq!(Json::new("{\r\n\"a\":\n1}").unwrap().as_str(), "{  \"a\": 1}");
    }
}
