//! Reads and writes stored JSON objects field by field. For data that is stored as text, such as ledger entries and
//! snapshots.
//!
//! Unknown fields are ignored and `null` counts as absent. Errors name the field and what was expected, but never the
//! value.

use std::collections::BTreeSet;
use std::time::Duration;

use super::codecs::InRange;
use super::declare::{Codec, Declared, OrDefault, PlainCodec, TaggedEnum};
use super::parts::{FieldError, JsonParts, ParseMode};
use crate::encode::ObjectWriter;
use crate::{InvalidInput, Json};

/// Appends a JSON object to `out`. `write` must add the fields and close the object.
pub fn push_object(out: &mut String, write: impl FnOnce(ObjectWriter<'_>)) {
    let mut json = Vec::new();
    write(ObjectWriter::begin(&mut json));
    out.push_str(str::from_utf8(&json).expect("JSON that is made of strings is UTF-8"));
}

/// A JSON object split into fields, with unparsed values. If a key is repeated, the last value wins.
#[derive(Debug)]
pub struct JsonReader<'a>(JsonParts<'a>);

impl<'a> JsonReader<'a> {
    /// Splits a JSON object into its fields, or explains why `text` is not an object.
    pub fn read(text: &'a str) -> Result<JsonReader<'a>, InvalidInput> {
        let parts = JsonParts::read(text).map_err(|error| error.detail)?;
        parts.with_mode(ParseMode::Stored);
        Ok(JsonReader(parts))
    }

    /// The keys, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.all().iter().map(|(key, _)| key.as_ref()).collect::<BTreeSet<_>>().into_iter()
    }

    /// Reads the whole object as `T`, a struct defined with `declare!`.
    pub(crate) fn all<T: Declared>(&self) -> Result<T, InvalidInput> {
        with_detail(T::read(&self.0))
    }

    /// Reads the fields of the variant with this tag.
    pub(crate) fn variant<C: TaggedEnum>(&self, word: &str) -> Result<C, InvalidInput> {
        with_detail(C::of(word, &self.0))?.ok_or_else(|| format!("expected {}", C::WORDS).into())
    }

    /// Reads a field with the codec `C`.
    pub(crate) fn field<T, C: Codec<T>>(&self, key: &str) -> Result<T, InvalidInput> {
        with_detail(C::read(&self.0, key))
    }

    /// The raw JSON text of a field, or `None` if it is absent or `null`.
    pub fn value(&self, key: &str) -> Option<&'a str> {
        self.0.value(key).ok().flatten()
    }

    /// The raw JSON text of a field. Fails if it is absent or `null`.
    pub fn required(&self, key: &str) -> Result<&'a str, InvalidInput> {
        self.value(key).ok_or_else(|| self.0.missing(key, "").detail.into())
    }

    /// Reads a field as opaque JSON, defaulting to `null`.
    pub fn json(&self, key: &str) -> Json {
        // This text is part of valid JSON, so it is valid itself.
        self.value(key).map_or_else(Json::null, Json::trusted)
    }

    /// Reads a required string.
    pub fn text(&self, key: &str) -> Result<String, InvalidInput> {
        self.field::<_, PlainCodec>(key)
    }

    /// Reads an optional string.
    pub fn maybe_text(&self, key: &str) -> Result<Option<String>, InvalidInput> {
        self.field::<_, PlainCodec>(key)
    }

    /// Reads a string and converts it with `parse`. `expected` describes the format for the error message.
    pub fn parsed<T>(
        &self,
        key: &str,
        expected: &str,
        parse: impl FnOnce(String) -> Option<T>,
    ) -> Result<T, InvalidInput> {
        parse(self.text(key)?).ok_or_else(|| self.0.mismatch(key, "", expected).detail.into())
    }

    /// Reads a required unsigned integer.
    pub fn number(&self, key: &str) -> Result<u64, InvalidInput> {
        self.field::<_, PlainCodec>(key)
    }

    /// Reads an unsigned integer, defaulting to 0.
    pub fn number_or_zero(&self, key: &str) -> Result<u64, InvalidInput> {
        self.field::<_, OrDefault>(key)
    }

    /// Reads a required integer of at least 1.
    pub fn positive(&self, key: &str) -> Result<u64, InvalidInput> {
        self.field::<_, InRange<1, { u64::MAX }>>(key)
    }

    /// Reads a duration in whole milliseconds.
    pub fn millis(&self, key: &str) -> Result<Duration, InvalidInput> {
        self.number(key).map(Duration::from_millis)
    }

    /// The items of a list, as text. Empty if the list is absent.
    pub fn list(&self, key: &str) -> Result<Vec<&'a str>, InvalidInput> {
        with_detail(self.0.maybe_list(key, usize::MAX)).map(Option::unwrap_or_default)
    }

    /// Reads a nested object with `read`. Errors are prefixed with `key`.
    pub fn object<T>(
        &self,
        key: &str,
        read: impl FnOnce(&JsonReader<'a>) -> Result<T, InvalidInput>,
    ) -> Result<T, InvalidInput> {
        JsonReader::read(self.required(key)?)
            .and_then(|object| read(&object))
            .map_err(|error| format!("`{key}`: {error}").into())
    }
}

fn with_detail<T>(read: Result<T, FieldError>) -> Result<T, InvalidInput> {
    read.map_err(|error| error.detail.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_round_trip() {
        let mut out = String::new();
        push_object(&mut out, |object| {
            let object = object.text("NAME", "a \"b\"\n").number("N", u64::MAX);
            let object = object.millis("TTL_MS", Duration::from_millis(1500));
            let object = object.json("VALUE", &Json::new("[1.50]").unwrap());
            object.each("LIST", ["1", "2"], |item, out| out.extend_from_slice(item.as_bytes())).close();
        });
        assert_eq!(out, r#"{"NAME":"a \"b\"\n","N":18446744073709551615,"TTL_MS":1500,"VALUE":[1.50],"LIST":[1,2]}"#);
        let read = JsonReader::read(&out).unwrap();
        assert_eq!(read.text("NAME").unwrap(), "a \"b\"\n");
        assert_eq!(read.number("N"), Ok(u64::MAX));
        assert_eq!(read.millis("TTL_MS"), Ok(Duration::from_millis(1500)));
        assert_eq!(read.json("VALUE").as_str(), "[1.50]");
        assert_eq!(read.list("LIST").unwrap(), ["1", "2"]);
        assert_eq!(read.keys().count(), 5);
    }

    #[test]
    fn the_last_duplicate_key_wins_and_keys_may_have_escapes() {
        let read = JsonReader::read(r#"{"B":1,"A":2,"B":3,"A":4,"C":5,"B":6,"\u0044":7}"#).unwrap();
        assert_eq!(read.keys().collect::<Vec<_>>(), ["A", "B", "C", "D"]);
        let numbers: Vec<_> = ["A", "B", "C", "D"].iter().map(|key| read.number(key)).collect();
        assert_eq!(numbers, [Ok(4), Ok(6), Ok(5), Ok(7)]);
        assert_eq!(JsonReader::read("{}").unwrap().keys().count(), 0);
    }

    #[test]
    fn errors_name_the_field_and_what_was_expected() {
        let read = JsonReader::read(r#"{"A":"x","B":null,"C":1,"D":0,"E":{"F":-1}}"#).unwrap();
        assert_eq!(read.number("A").unwrap_err().to_string(), "`A`: expected a whole number");
        assert_eq!(read.text("B").unwrap_err().to_string(), "`B` is missing");
        assert_eq!(read.text("Z").unwrap_err().to_string(), "`Z` is missing");
        assert_eq!(read.text("C").unwrap_err().to_string(), "`C`: expected a string");
        assert_eq!(read.list("C").unwrap_err().to_string(), "`C`: expected a list");
        assert_eq!(read.positive("D").unwrap_err().to_string(), "`D`: expected 1 or more");
        assert_eq!(read.object("E", |e| e.number("F")).unwrap_err().to_string(), "`E`: `F`: expected a whole number");
        assert_eq!(read.maybe_text("B"), Ok(None));
        assert!(JsonReader::read("[1]").unwrap_err().to_string().starts_with("expected a JSON object"));
    }
}
