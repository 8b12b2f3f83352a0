//! Splits a JSON object into its fields, and leaves the values as raw text. Ledger entries and all messages defined
//! with `declare!` are read from this form.
//!
//! Unknown fields are ignored, and `null` counts as absent. Errors name the field and what was expected. A
//! [`ParseMode`] says which letter case keys may have, and how errors describe a wrong value.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::scan;
use crate::{Epoch, ErrorCode, MAX_TERM, RaftId};

/// The maximum number of characters of a value that an error message quotes.
pub(crate) const QUOTE_CHARS: usize = 80;

pub(crate) const EPOCH_FORM: &str = "a list of two whole numbers, [generation, counter], each at most 9007199254740991";
const _: () = assert!(MAX_TERM == 9_007_199_254_740_991, "the words of the error answers say so");

/// Why a message is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FieldError {
    /// `MISSING_FIELD`, `BAD_FIELD` or `BAD_JSON`.
    pub(crate) code: ErrorCode,
    /// One sentence that names the field and what was expected.
    pub(crate) detail: String,
}

impl FieldError {
    /// The error for an absent field.
    pub(crate) fn missing(key: &str, expected: &str) -> FieldError {
        FieldError { code: ErrorCode::MissingField, detail: format!("`{key}` is missing; expected {expected}") }
    }

    /// The error for a field with an invalid value.
    pub(crate) fn bad(key: &str, why: impl fmt::Display) -> FieldError {
        FieldError { code: ErrorCode::BadField, detail: format!("`{key}`: {why}") }
    }
}

/// How the fields of an object are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ParseMode {
    /// Keys are case-insensitive, but an exact match takes precedence. Errors quote an invalid value verbatim.
    Quoted,
    /// Like `Quoted`, but errors quote only strings and whole numbers, and name the type of other values.
    Typed,
    /// Like `Typed`, but keys must be exact.
    Exact,
    /// Keys are case-sensitive, and an invalid value counts as absent.
    Lenient,
    /// For data that the node wrote itself. Keys are case-sensitive, and the last duplicate wins. Numbers have no upper
    /// limit. Errors never quote a value, because it may be secret.
    Stored,
}

/// The error for a field that occurs twice in its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DuplicateKey;

/// A key and the raw JSON text of its value.
pub(crate) type RawField<'a> = (Cow<'a, str>, &'a str);

/// The fields of a JSON object, in source order.
#[derive(Debug)]
pub(crate) struct JsonParts<'a> {
    parts: Vec<RawField<'a>>,
    /// A Bloom filter with the [`key_bit`] of each key. Most lookups are for absent keys and stop here.
    key_filter: u64,
    /// Whether a key may occur twice, ignoring case.
    may_repeat: bool,
    /// The index after the last field found. The next lookup tries it first, because fields are usually read in order.
    next: Cell<usize>,
    mode: Cell<ParseMode>,
}

/// Up to this many keys, an object is checked for duplicate keys when it is parsed. In a larger one, comparing all keys
/// would take too long, so a duplicate is only detected when its field is read.
const MAX_EAGER_CHECK_KEYS: usize = 64;

/// Hashes a key to one of 64 bits, ignoring case. Lookups are inlined, so for a literal key the result is a
/// compile-time constant.
#[inline(always)]
fn key_bit(key: &str) -> u64 {
    let first = key.as_bytes().first();
    let last = key.as_bytes().last();
    let mix = |byte: Option<&u8>| usize::from(byte.map_or(0, |byte| byte | 0x20));
    1 << ((mix(first) * 7 + mix(last) * 31 + key.len()) % 64)
}

#[derive(Deserialize)]
struct BorrowedStr<'a>(#[serde(borrow)] Cow<'a, str>);

/// The text of a JSON string. `None` for other values.
pub(crate) fn string(json: &str) -> Option<Cow<'_, str>> {
    let text = json.strip_prefix('"')?.strip_suffix('"')?;
    if scan::all_bytes(text, |byte| byte != b'\\') {
        return Some(Cow::Borrowed(text));
    }
    serde_json::from_str(json).ok().map(|BorrowedStr(text)| text)
}

/// A type that is encoded as an unsigned integer.
pub(crate) trait WireInteger: Sized {
    /// The description of the type in error messages.
    const DESCRIPTION: &'static str = "a whole number";
    /// The maximum value.
    const MOST: u64 = u64::MAX;

    fn of(number: u64) -> Self;
    fn number(&self) -> u64;
}

macro_rules! figures {
    ($($type:ty),+) => {$(
        impl WireInteger for $type {
            const MOST: u64 = <$type>::MAX as u64;

            fn of(number: u64) -> $type {
                <$type>::try_from(number).unwrap_or(<$type>::MAX)
            }

            #[inline(always)]
            fn number(&self) -> u64 {
                u64::from(*self)
            }
        }
    )+};
}

figures!(u8, u32, u64);

impl WireInteger for RaftId {
    fn of(number: u64) -> RaftId {
        RaftId(number)
    }

    fn number(&self) -> u64 {
        self.0
    }
}

/// Durations are encoded in milliseconds.
impl WireInteger for Duration {
    const DESCRIPTION: &'static str = "a whole number of milliseconds";

    fn of(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[inline(always)]
    fn number(&self) -> u64 {
        self.as_secs().saturating_mul(1000).saturating_add(u64::from(self.subsec_millis()))
    }
}

impl<'de> Deserialize<'de> for JsonParts<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<JsonParts<'de>, D::Error> {
        struct PartsVisitor;

        impl<'de> Visitor<'de> for PartsVisitor {
            type Value = JsonParts<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonParts<'de>, A::Error> {
                let mut parts = Vec::with_capacity(16);
                while let Some((BorrowedStr(key), value)) = map.next_entry::<BorrowedStr<'de>, &'de RawValue>()? {
                    parts.push((key, value.get()));
                }
                Ok(JsonParts::from_fields(parts))
            }
        }

        deserializer.deserialize_map(PartsVisitor)
    }
}

impl<'a> JsonParts<'a> {
    /// Splits a JSON object into its fields.
    pub(crate) fn read(text: &'a str) -> Result<JsonParts<'a>, FieldError> {
        // Nearly every object is simple enough for `scan`, which takes less than half the time of the parser.
        match scan::object(text) {
            Some(parts) => Ok(JsonParts::from_fields(parts)),
            None => serde_json::from_str(text)
                .map_err(|_| FieldError { code: ErrorCode::BadField, detail: "expected a JSON object".to_owned() }),
        }
    }

    pub(crate) fn from_fields(parts: Vec<RawField<'a>>) -> JsonParts<'a> {
        let mut key_filter = 0;
        let mut may_repeat = parts.len() > MAX_EAGER_CHECK_KEYS;
        for (at, (name, _)) in parts.iter().enumerate() {
            let is_same = |(other, _): &RawField<'_>| other.eq_ignore_ascii_case(name);
            may_repeat = may_repeat || key_filter & key_bit(name) != 0 && parts[..at].iter().any(is_same);
            key_filter |= key_bit(name);
        }
        JsonParts { parts, key_filter, may_repeat, next: Cell::new(0), mode: Cell::new(ParseMode::Quoted) }
    }

    /// Sets the parse mode for all later reads.
    pub(crate) fn with_mode(&self, mode: ParseMode) -> &JsonParts<'a> {
        self.mode.set(mode);
        self
    }

    pub(crate) fn has_mode(&self, mode: ParseMode) -> bool {
        self.mode.get() == mode
    }

    /// Whether keys are matched case-insensitively.
    pub(crate) fn is_any_case(&self) -> bool {
        self.has_mode(ParseMode::Quoted) || self.has_mode(ParseMode::Typed)
    }

    /// Whether a key may occur twice, ignoring case.
    pub(crate) fn may_repeat(&self) -> bool {
        self.may_repeat
    }

    /// The first field with exactly this key, with its index.
    #[inline(always)]
    pub(crate) fn find(&self, key: &str) -> Option<(usize, &'a str)> {
        if self.key_filter & key_bit(key) == 0 { None } else { self.search(key) }
    }

    fn search(&self, key: &str) -> Option<(usize, &'a str)> {
        let next = self.next.get();
        let is_next = !self.may_repeat && self.parts.get(next).is_some_and(|(name, _)| name == key);
        let at = if is_next { next } else { self.parts.iter().position(|(name, _)| name == key)? };
        self.next.set(at + 1);
        Some((at, self.parts[at].1))
    }

    /// All keys and raw values, in source order.
    pub(crate) fn all(&self) -> &[RawField<'a>] {
        &self.parts
    }

    /// The raw JSON text of a field, even if it is `null`. `None` if the field is absent.
    #[inline(always)]
    pub(crate) fn raw(&self, key: &str) -> Result<Option<&'a str>, FieldError> {
        if self.key_filter & key_bit(key) == 0 { Ok(None) } else { self.search_with_mode(key) }
    }

    fn search_with_mode(&self, key: &str) -> Result<Option<&'a str>, FieldError> {
        if !self.may_repeat
            && let Some((_, text)) = self.search(key)
        {
            return Ok(Some(text));
        }
        let mut found = self.parts.iter().rev().filter(|(name, _)| name == key);
        match (found.next(), found.next()) {
            (Some(_), Some(_)) if !self.has_mode(ParseMode::Stored) => {
                Err(FieldError { code: ErrorCode::BadJson, detail: format!("`{key}` appears twice in the line") })
            }
            (None, _) if self.is_any_case() => {
                let mut others = self.parts.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key));
                Ok(others.next().map(|(_, text)| *text))
            }
            (found, _) => Ok(found.map(|(_, text)| *text)),
        }
    }

    /// The raw JSON text of a field. `None` if it is absent or `null`.
    pub(crate) fn value(&self, key: &str) -> Result<Option<&'a str>, FieldError> {
        Ok(self.raw(key)?.filter(|text| *text != "null"))
    }

    /// Like `value`, but returns the first case-insensitive match. Fails if that exact key occurs twice.
    pub(crate) fn any_case(&self, key: &str) -> Result<Option<&'a str>, DuplicateKey> {
        if self.key_filter & key_bit(key) == 0 {
            return Ok(None);
        }
        let mut found = self.parts.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key));
        let Some((name, text)) = found.next() else { return Ok(None) };
        if found.any(|(other, _)| other == name) {
            return Err(DuplicateKey);
        }
        Ok(Some(*text).filter(|text| *text != "null"))
    }

    /// Whether any of these fields is present and not `null`.
    pub(crate) fn has_any(&self, keys: &[&str]) -> bool {
        // A flattened struct appears in `keys` as an empty string, which must not match a field with an empty name.
        self.parts.iter().any(|(name, text)| *text != "null" && !name.is_empty() && keys.contains(&name.as_ref()))
    }

    /// Reads an optional field, converting its JSON with `read`.
    pub(crate) fn read_value<T>(
        &self,
        key: &str,
        expected: &str,
        read: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, FieldError> {
        let Some(json) = self.value(key)? else { return Ok(None) };
        match read(json) {
            None if !self.has_mode(ParseMode::Lenient) => Err(self.mismatch(key, json, expected)),
            found => Ok(found),
        }
    }

    /// Reads an optional string, converting it with `parse`.
    pub(crate) fn maybe_text<T>(
        &self,
        key: &str,
        expected: &str,
        parse: impl FnOnce(Cow<'a, str>) -> Option<T>,
    ) -> Result<Option<T>, FieldError> {
        self.read_value(key, expected, |json| string(json).and_then(parse))
    }

    /// Reads a required string, converting it with `parse`.
    pub(crate) fn text<T>(
        &self,
        key: &str,
        expected: &str,
        parse: impl FnOnce(Cow<'a, str>) -> Option<T>,
    ) -> Result<T, FieldError> {
        self.maybe_text(key, expected, parse)?.ok_or_else(|| self.missing(key, expected))
    }

    /// Reads an optional integer in `range`.
    pub(crate) fn maybe_number<T: WireInteger>(
        &self,
        key: &str,
        range: RangeInclusive<u64>,
    ) -> Result<Option<T>, FieldError> {
        let Some(json) = self.value(key)? else { return Ok(None) };
        match (json.parse(), self.mode.get()) {
            (Ok(number), _) if range.contains(&number) => Ok(Some(T::of(number))),
            (_, ParseMode::Lenient) => Ok(None),
            (Ok(number), ParseMode::Stored) if number >= *range.start() => Ok(Some(T::of(number))),
            (Ok(_), ParseMode::Stored) => Err(self.mismatch(key, json, &format!("{} or more", range.start()))),
            (Err(_), ParseMode::Stored) => Err(self.mismatch(key, json, T::DESCRIPTION)),
            _ => Err(self.mismatch(key, json, &describe_range::<T>(&range))),
        }
    }

    /// Reads a required integer in `range`.
    pub(crate) fn number<T: WireInteger>(&self, key: &str, range: RangeInclusive<u64>) -> Result<T, FieldError> {
        let missing = || self.missing(key, &describe_range::<T>(&range));
        self.maybe_number(key, range.clone())?.ok_or_else(missing)
    }

    /// Reads a boolean, defaulting to false.
    pub(crate) fn flag_or_false(&self, key: &str) -> Result<bool, FieldError> {
        Ok(self.read_value(key, "true or false", |json| json.parse().ok())?.unwrap_or_default())
    }

    /// The items of a list, as text. At most `max` items are allowed. `None` if the list is absent.
    pub(crate) fn maybe_list(&self, key: &str, max: usize) -> Result<Option<Vec<&'a str>>, FieldError> {
        let Some(json) = self.value(key)? else { return Ok(None) };
        let expected = || if max == usize::MAX { "a list".to_owned() } else { format!("a list of at most {max}") };
        let items: Vec<&'a RawValue> = serde_json::from_str(json).map_err(|_| self.mismatch(key, json, &expected()))?;
        if items.len() > max {
            return Err(FieldError::bad(
                key,
                format_args!("the list has {} items; expected at most {max}", items.len()),
            ));
        }
        Ok(Some(items.into_iter().map(RawValue::get).collect()))
    }

    /// The objects of a list, each converted by `read`. At most `max` are allowed. `None` if the list is absent.
    pub(crate) fn maybe_objects<T>(
        &self,
        key: &str,
        max: usize,
        read: impl Fn(&JsonParts<'a>) -> Result<T, FieldError>,
    ) -> Result<Option<Vec<T>>, FieldError> {
        let item = |text: &'a str| JsonParts::read(text).and_then(|parts| read(parts.with_mode(self.mode.get())));
        let Some(items) = self.maybe_list(key, max)? else { return Ok(None) };
        let read = items.into_iter().map(|text| item(text).map_err(|error| FieldError::bad(key, error.detail)));
        read.collect::<Result<_, _>>().map(Some)
    }

    /// The error for an absent field.
    pub(crate) fn missing(&self, key: &str, expected: &str) -> FieldError {
        match self.mode.get() {
            ParseMode::Stored => FieldError { code: ErrorCode::MissingField, detail: format!("`{key}` is missing") },
            _ => FieldError::missing(key, expected),
        }
    }

    /// The error for a field with an unexpected value.
    pub(crate) fn mismatch(&self, key: &str, json: &str, expected: &str) -> FieldError {
        let found = match self.mode.get() {
            ParseMode::Stored => return FieldError::bad(key, format_args!("expected {expected}")),
            ParseMode::Quoted => describe_by_quoting(json),
            ParseMode::Typed | ParseMode::Exact | ParseMode::Lenient => describe_by_type(json, expected),
        };
        FieldError { code: ErrorCode::BadField, detail: format!("`{key}` is {found}; expected {expected}") }
    }

    /// The error for a value that is longer than `max` bytes of JSON.
    pub(crate) fn too_long(&self, key: &str, json: &str, max: usize) -> FieldError {
        let verb = if self.has_mode(ParseMode::Quoted) { ": it" } else { "" };
        let detail = format!("`{key}`{verb} has {} bytes; expected at most {max}", json.len());
        FieldError { code: ErrorCode::BadField, detail }
    }
}

/// Reads an epoch from JSON. `None` if it is invalid or has a number above `max`.
pub(crate) fn epoch(json: &str, max: u64) -> Option<Epoch> {
    let (generation, counter) = serde_json::from_str::<(u64, u64)>(json).ok()?;
    (generation <= max && counter <= max).then_some(Epoch { generation, counter })
}

fn describe_range<T: WireInteger>(range: &RangeInclusive<u64>) -> String {
    format!("{} from {} to {}", T::DESCRIPTION, range.start(), range.end())
}

/// Truncates `text` for quoting in an error message.
pub(crate) fn truncated(text: &str) -> &str {
    let end = text.char_indices().nth(QUOTE_CHARS).map_or(text.len(), |(at, _)| at);
    &text[..end]
}

/// Quotes a value if it is short, and otherwise names its type.
fn describe_by_quoting(json: &str) -> String {
    let is_short = truncated(json) == json;
    match json.as_bytes().first() {
        Some(b'[') if is_short => format!("an array, {json}"),
        Some(b'{') if is_short => format!("an object, {json}"),
        Some(b'[' | b'{') => type_of(json).to_owned(),
        Some(b'"') if !is_short => "a long string".to_owned(),
        _ => truncated(json).to_owned(),
    }
}

/// Describes a value by its type, but quotes strings, and integers where an integer was expected.
fn describe_by_type(json: &str, expected: &str) -> String {
    match string(json) {
        Some(text) => format!("\"{}\"", truncated(&text)),
        None if expected.starts_with(u64::DESCRIPTION) && json.parse::<u64>().is_ok() => json.to_owned(),
        None => type_of(json).to_owned(),
    }
}

fn type_of(json: &str) -> &'static str {
    match json.as_bytes().first() {
        Some(b'"') => "a string",
        Some(b'[') => "an array",
        Some(b'{') => "an object",
        Some(b't' | b'f') => "true or false",
        Some(b'n') => "null",
        _ => "a number",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_field_what_it_is_and_what_was_expected() {
        let line = r#"{"A":"x","B":null,"C":7,"D":[1,2],"E":{},"F":1.5,"G":"y","G":"z","H":[{"I":-1}]}"#;
        let parts = JsonParts::read(line).unwrap();
        let detail = |error: FieldError| error.detail;
        let text = |key| parts.text(key, "a word", |text| Some(text.into_owned()));
        assert_eq!(text("A").unwrap(), "x");
        assert_eq!(detail(text("B").unwrap_err()), "`B` is missing; expected a word");
        assert_eq!(detail(text("C").unwrap_err()), "`C` is 7; expected a word");
        assert_eq!(detail(text("D").unwrap_err()), "`D` is an array, [1,2]; expected a word");
        assert_eq!(text("G").unwrap_err().code, ErrorCode::BadJson);
        assert_eq!(
            detail(parts.number::<u64>("A", 0..=9).unwrap_err()),
            "`A` is \"x\"; expected a whole number from 0 to 9"
        );
        assert_eq!(
            detail(parts.number::<u64>("C", 0..=6).unwrap_err()),
            "`C` is 7; expected a whole number from 0 to 6"
        );
        assert_eq!(
            detail(parts.number::<u64>("F", 0..=6).unwrap_err()),
            "`F` is 1.5; expected a whole number from 0 to 6"
        );
        assert_eq!(detail(parts.flag_or_false("C").unwrap_err()), "`C` is 7; expected true or false");
        assert_eq!(parts.flag_or_false("B"), Ok(false));
        assert_eq!(detail(parts.maybe_list("D", 1).unwrap_err()), "`D`: the list has 2 items; expected at most 1");
        let nested = parts.maybe_objects("H", 3, |parts| parts.number::<u64>("I", 0..=1));
        assert_eq!(detail(nested.unwrap_err()), "`H`: `I` is -1; expected a whole number from 0 to 1");
        assert_eq!(parts.raw("a").unwrap(), Some("\"x\""), "in any letter case");
        assert!(parts.has_any(&["Z", "A"]) && !parts.has_any(&["Z", "B"]));
        for bad in ["5", "[1]", "null", "{", ""] {
            assert!(JsonParts::read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn keys_and_values_with_escapes_are_the_same() {
        let parts = JsonParts::read(r#"{"N\u0041ME":"a\tb"}"#).unwrap();
        assert_eq!(parts.text("NAME", "", |text| Some(text.into_owned())).unwrap(), "a\tb");
    }
}
