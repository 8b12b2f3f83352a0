//! The fields of one JSON object by name, with their values still as text. Every declared message is read from it, and
//! so are the entries of the ledger.
//!
//! Unknown fields are ignored, and `null` counts as absent. Errors name the field and what was expected. A [`Manner`]
//! says which letter case keys may have, and how errors describe a wrong value.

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

/// Longest value that an error quotes, in characters.
pub(crate) const QUOTE_CHARS: usize = 80;

pub(crate) const EPOCH_FORM: &str = "a list of two whole numbers, [generation, counter], each at most 9007199254740991";
const _: () = assert!(MAX_TERM == 9_007_199_254_740_991, "the words of the error answers say so");

/// Why a message is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// `MISSING_FIELD`, `BAD_FIELD` or `BAD_JSON`.
    pub(crate) code: ErrorCode,
    /// One sentence that names the field and what was expected.
    pub(crate) detail: String,
}

impl Fault {
    /// The error for an absent field.
    pub(crate) fn missing(key: &str, expected: &str) -> Fault {
        Fault { code: ErrorCode::MissingField, detail: format!("`{key}` is missing; expected {expected}") }
    }

    /// The error for a field with an invalid value.
    pub(crate) fn bad(key: &str, why: impl fmt::Display) -> Fault {
        Fault { code: ErrorCode::BadField, detail: format!("`{key}`: {why}") }
    }
}

/// How the fields of an object are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    /// Keys may have any letter case. The exact one takes precedence. Errors quote a wrong value as it was written.
    Quoted,
    /// Like `Quoted`, but errors quote only strings and whole numbers, and name the type of other values.
    Typed,
    /// Like `Typed`, but keys must be exact.
    Exact,
    /// Keys must be exact, and a wrong value counts as absent.
    Lenient,
    /// Data that a node has written itself. Keys must be exact, and the last of several equal ones counts. Numbers have
    /// no upper limit. Errors never quote a value, because it may be secret.
    Stored,
}

/// The error for a field that occurs twice in its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Twice;

/// A key and its value, as written.
pub(crate) type Part<'a> = (Cow<'a, str>, &'a str);

/// The fields of one object, in the order of the text.
#[derive(Debug)]
pub(crate) struct Parts<'a> {
    parts: Vec<Part<'a>>,
    /// The [`bit`] of each key. Most look-ups are for a key that is absent, and end here.
    keys: u64,
    /// Whether a key may stand twice, in any letter case.
    may_repeat: bool,
    /// The index after the last field that was found. Fields are mostly read in their order.
    next: Cell<usize>,
    manner: Cell<Manner>,
}

/// In a longer object, repeated keys are only looked for when a field is read: comparing all keys would take too long.
const SHORT: usize = 64;

/// One of 64 bits for a key, the same in any letter case. Look-ups are inlined, so that this is a constant.
#[inline(always)]
fn bit(key: &str) -> u64 {
    let first = key.as_bytes().first();
    let last = key.as_bytes().last();
    let mix = |byte: Option<&u8>| usize::from(byte.map_or(0, |byte| byte | 0x20));
    1 << ((mix(first) * 7 + mix(last) * 31 + key.len()) % 64)
}

#[derive(Deserialize)]
struct Word<'a>(#[serde(borrow)] Cow<'a, str>);

/// The text of a JSON string. `None` for other values.
pub(crate) fn string(json: &str) -> Option<Cow<'_, str>> {
    let text = json.strip_prefix('"')?.strip_suffix('"')?;
    if scan::all_bytes(text, |byte| byte != b'\\') {
        return Some(Cow::Borrowed(text));
    }
    serde_json::from_str(json).ok().map(|Word(text)| text)
}

/// A type of whole numbers.
pub(crate) trait Figure: Sized {
    /// What it is, as errors word it.
    const WHAT: &'static str = "a whole number";
    /// The largest one.
    const MOST: u64 = u64::MAX;

    fn of(number: u64) -> Self;
    fn number(&self) -> u64;
}

macro_rules! figures {
    ($($type:ty),+) => {$(
        impl Figure for $type {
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

impl Figure for RaftId {
    fn of(number: u64) -> RaftId {
        RaftId(number)
    }

    fn number(&self) -> u64 {
        self.0
    }
}

/// In milliseconds.
impl Figure for Duration {
    const WHAT: &'static str = "a whole number of milliseconds";

    fn of(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[inline(always)]
    fn number(&self) -> u64 {
        self.as_secs().saturating_mul(1000).saturating_add(u64::from(self.subsec_millis()))
    }
}

impl<'de> Deserialize<'de> for Parts<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Parts<'de>, D::Error> {
        struct Fill;

        impl<'de> Visitor<'de> for Fill {
            type Value = Parts<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Parts<'de>, A::Error> {
                let mut parts = Vec::with_capacity(16);
                while let Some((Word(key), value)) = map.next_entry::<Word<'de>, &'de RawValue>()? {
                    parts.push((key, value.get()));
                }
                Ok(Parts::of(parts))
            }
        }

        deserializer.deserialize_map(Fill)
    }
}

impl<'a> Parts<'a> {
    /// Splits a JSON object into its fields.
    pub(crate) fn read(text: &'a str) -> Result<Parts<'a>, Fault> {
        // Nearly every object is simple enough for `scan`, which takes less than half the time of the parser.
        match scan::object(text) {
            Some(parts) => Ok(Parts::of(parts)),
            None => serde_json::from_str(text)
                .map_err(|_| Fault { code: ErrorCode::BadField, detail: "expected a JSON object".to_owned() }),
        }
    }

    /// An object with these fields.
    pub(crate) fn of(parts: Vec<Part<'a>>) -> Parts<'a> {
        let mut keys = 0;
        let mut may_repeat = parts.len() > SHORT;
        for (at, (word, _)) in parts.iter().enumerate() {
            let is_same = |(other, _): &Part<'_>| other.eq_ignore_ascii_case(word);
            may_repeat = may_repeat || keys & bit(word) != 0 && parts[..at].iter().any(is_same);
            keys |= bit(word);
        }
        Parts { parts, keys, may_repeat, next: Cell::new(0), manner: Cell::new(Manner::Quoted) }
    }

    /// The same fields, which are read in this manner from now on.
    pub(crate) fn by(&self, manner: Manner) -> &Parts<'a> {
        self.manner.set(manner);
        self
    }

    /// Whether the fields are read in this manner.
    pub(crate) fn is_by(&self, manner: Manner) -> bool {
        self.manner.get() == manner
    }

    /// Whether a key counts in any letter case.
    pub(crate) fn is_any_case(&self) -> bool {
        self.is_by(Manner::Quoted) || self.is_by(Manner::Typed)
    }

    /// Whether a key may stand twice, in any letter case.
    pub(crate) fn may_repeat(&self) -> bool {
        self.may_repeat
    }

    /// The first field with exactly this key, with its index.
    #[inline(always)]
    pub(crate) fn find(&self, key: &str) -> Option<(usize, &'a str)> {
        if self.keys & bit(key) == 0 { None } else { self.search(key) }
    }

    fn search(&self, key: &str) -> Option<(usize, &'a str)> {
        let next = self.next.get();
        let is_next = !self.may_repeat && self.parts.get(next).is_some_and(|(word, _)| word == key);
        let at = if is_next { next } else { self.parts.iter().position(|(word, _)| word == key)? };
        self.next.set(at + 1);
        Some((at, self.parts[at].1))
    }

    /// The keys and values, in the order of the text.
    pub(crate) fn all(&self) -> &[Part<'a>] {
        &self.parts
    }

    /// The text of a value, even if it is `null`. `None` if the field is absent.
    #[inline(always)]
    pub(crate) fn raw(&self, key: &str) -> Result<Option<&'a str>, Fault> {
        if self.keys & bit(key) == 0 { Ok(None) } else { self.search_by_manner(key) }
    }

    fn search_by_manner(&self, key: &str) -> Result<Option<&'a str>, Fault> {
        if !self.may_repeat
            && let Some((_, text)) = self.search(key)
        {
            return Ok(Some(text));
        }
        let mut found = self.parts.iter().rev().filter(|(word, _)| word == key);
        match (found.next(), found.next()) {
            (Some(_), Some(_)) if !self.is_by(Manner::Stored) => {
                Err(Fault { code: ErrorCode::BadJson, detail: format!("`{key}` stands twice in the line") })
            }
            (None, _) if self.is_any_case() => {
                let mut others = self.parts.iter().filter(|(word, _)| word.eq_ignore_ascii_case(key));
                Ok(others.next().map(|(_, text)| *text))
            }
            (found, _) => Ok(found.map(|(_, text)| *text)),
        }
    }

    /// The text of a value. `None` if it is absent or `null`.
    pub(crate) fn value(&self, key: &str) -> Result<Option<&'a str>, Fault> {
        Ok(self.raw(key)?.filter(|text| *text != "null"))
    }

    /// The text of the first value whose key matches in any letter case. `None` if it is absent or `null`. An error if
    /// the same spelling of the key occurs twice.
    pub(crate) fn any_case(&self, key: &str) -> Result<Option<&'a str>, Twice> {
        if self.keys & bit(key) == 0 {
            return Ok(None);
        }
        let mut found = self.parts.iter().filter(|(word, _)| word.eq_ignore_ascii_case(key));
        let Some((word, text)) = found.next() else { return Ok(None) };
        if found.any(|(other, _)| other == word) {
            return Err(Twice);
        }
        Ok(Some(*text).filter(|text| *text != "null"))
    }

    /// Whether at least one of these fields is there and not `null`.
    pub(crate) fn has_any(&self, keys: &[&str]) -> bool {
        // In `keys`, an empty one stands for flattened fields.
        self.parts.iter().any(|(word, text)| *text != "null" && !word.is_empty() && keys.contains(&word.as_ref()))
    }

    /// A value that `read` converts from JSON. `None` if it is absent.
    pub(crate) fn read_value<T>(
        &self,
        key: &str,
        expected: &str,
        read: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, Fault> {
        let Some(json) = self.value(key)? else { return Ok(None) };
        match read(json) {
            None if !self.is_by(Manner::Lenient) => Err(self.unlike(key, json, expected)),
            found => Ok(found),
        }
    }

    /// A string that `parse` converts. `None` if it is absent.
    pub(crate) fn maybe<T>(
        &self,
        key: &str,
        expected: &str,
        parse: impl FnOnce(Cow<'a, str>) -> Option<T>,
    ) -> Result<Option<T>, Fault> {
        self.read_value(key, expected, |json| string(json).and_then(parse))
    }

    /// A string that `parse` converts. Required.
    pub(crate) fn text<T>(
        &self,
        key: &str,
        expected: &str,
        parse: impl FnOnce(Cow<'a, str>) -> Option<T>,
    ) -> Result<T, Fault> {
        self.maybe(key, expected, parse)?.ok_or_else(|| self.missing(key, expected))
    }

    /// A whole number in `range`. `None` if it is absent.
    pub(crate) fn maybe_number<T: Figure>(&self, key: &str, range: RangeInclusive<u64>) -> Result<Option<T>, Fault> {
        let Some(json) = self.value(key)? else { return Ok(None) };
        match (json.parse(), self.manner.get()) {
            (Ok(number), _) if range.contains(&number) => Ok(Some(T::of(number))),
            (_, Manner::Lenient) => Ok(None),
            (Ok(number), Manner::Stored) if number >= *range.start() => Ok(Some(T::of(number))),
            (Ok(_), Manner::Stored) => Err(self.unlike(key, json, &format!("{} or more", range.start()))),
            (Err(_), Manner::Stored) => Err(self.unlike(key, json, T::WHAT)),
            _ => Err(self.unlike(key, json, &numbers::<T>(&range))),
        }
    }

    /// A whole number in `range`. Required.
    pub(crate) fn number<T: Figure>(&self, key: &str, range: RangeInclusive<u64>) -> Result<T, Fault> {
        let missing = || self.missing(key, &numbers::<T>(&range));
        self.maybe_number(key, range.clone())?.ok_or_else(missing)
    }

    /// `true` or `false`. False if it is absent.
    pub(crate) fn mark(&self, key: &str) -> Result<bool, Fault> {
        Ok(self.read_value(key, "true or false", |json| json.parse().ok())?.unwrap_or_default())
    }

    /// The items of a list, as text. At most `most` items are allowed. `None` if the list is absent.
    pub(crate) fn maybe_list(&self, key: &str, most: usize) -> Result<Option<Vec<&'a str>>, Fault> {
        let Some(json) = self.value(key)? else { return Ok(None) };
        let expected = || if most == usize::MAX { "a list".to_owned() } else { format!("a list of at most {most}") };
        let items: Vec<&'a RawValue> = serde_json::from_str(json).map_err(|_| self.unlike(key, json, &expected()))?;
        if items.len() > most {
            return Err(Fault::bad(key, format_args!("it has {} items; expected at most {most}", items.len())));
        }
        Ok(Some(items.into_iter().map(RawValue::get).collect()))
    }

    /// The objects of a list, each converted by `read`. At most `most` are allowed. `None` if the list is absent.
    pub(crate) fn maybe_objects<T>(
        &self,
        key: &str,
        most: usize,
        read: impl Fn(&Parts<'a>) -> Result<T, Fault>,
    ) -> Result<Option<Vec<T>>, Fault> {
        let item = |text: &'a str| Parts::read(text).and_then(|parts| read(parts.by(self.manner.get())));
        let Some(items) = self.maybe_list(key, most)? else { return Ok(None) };
        let read = items.into_iter().map(|text| item(text).map_err(|fault| Fault::bad(key, fault.detail)));
        read.collect::<Result<_, _>>().map(Some)
    }

    /// The error for an absent field.
    pub(crate) fn missing(&self, key: &str, expected: &str) -> Fault {
        match self.manner.get() {
            Manner::Stored => Fault { code: ErrorCode::MissingField, detail: format!("`{key}` is missing") },
            _ => Fault::missing(key, expected),
        }
    }

    /// The error for a field with an unexpected value.
    pub(crate) fn unlike(&self, key: &str, json: &str, expected: &str) -> Fault {
        let found = match self.manner.get() {
            Manner::Stored => return Fault::bad(key, format_args!("expected {expected}")),
            Manner::Quoted => quoted(json),
            Manner::Typed | Manner::Exact | Manner::Lenient => typed(json, expected),
        };
        Fault { code: ErrorCode::BadField, detail: format!("`{key}` is {found}; expected {expected}") }
    }

    /// The error for a value that is longer than `most` bytes of JSON.
    pub(crate) fn too_long(&self, key: &str, json: &str, most: usize) -> Fault {
        let verb = if self.is_by(Manner::Quoted) { ": it" } else { "" };
        let detail = format!("`{key}`{verb} has {} bytes; expected at most {most}", json.len());
        Fault { code: ErrorCode::BadField, detail }
    }
}

/// Reads an epoch from JSON. `None` if it is invalid or has a number above `most`.
pub(crate) fn epoch(json: &str, most: u64) -> Option<Epoch> {
    let (generation, counter) = serde_json::from_str::<(u64, u64)>(json).ok()?;
    (generation <= most && counter <= most).then_some(Epoch { generation, counter })
}

fn numbers<T: Figure>(range: &RangeInclusive<u64>) -> String {
    format!("{} from {} to {}", T::WHAT, range.start(), range.end())
}

/// The beginning of a text, short enough for an error.
pub(crate) fn beginning(text: &str) -> &str {
    let end = text.char_indices().nth(QUOTE_CHARS).map_or(text.len(), |(at, _)| at);
    &text[..end]
}

/// Quotes a value if it is short, and otherwise names its type.
fn quoted(json: &str) -> String {
    let is_short = beginning(json) == json;
    match json.as_bytes().first() {
        Some(b'[') if is_short => format!("an array, {json}"),
        Some(b'{') if is_short => format!("an object, {json}"),
        Some(b'[' | b'{') => type_of(json).to_owned(),
        Some(b'"') if !is_short => "a long string".to_owned(),
        _ => beginning(json).to_owned(),
    }
}

/// Quotes a string, and a number where a whole one was expected. Names the type of any other value.
fn typed(json: &str, expected: &str) -> String {
    match string(json) {
        Some(text) => format!("\"{}\"", beginning(&text)),
        None if expected.starts_with(u64::WHAT) && json.parse::<u64>().is_ok() => json.to_owned(),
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
        let parts = Parts::read(line).unwrap();
        let detail = |fault: Fault| fault.detail;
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
        assert_eq!(detail(parts.mark("C").unwrap_err()), "`C` is 7; expected true or false");
        assert_eq!(parts.mark("B"), Ok(false));
        assert_eq!(detail(parts.maybe_list("D", 1).unwrap_err()), "`D`: it has 2 items; expected at most 1");
        let nested = parts.maybe_objects("H", 3, |parts| parts.number::<u64>("I", 0..=1));
        assert_eq!(detail(nested.unwrap_err()), "`H`: `I` is -1; expected a whole number from 0 to 1");
        assert_eq!(parts.raw("a").unwrap(), Some("\"x\""), "in any letter case");
        assert!(parts.has_any(&["Z", "A"]) && !parts.has_any(&["Z", "B"]));
        for bad in ["5", "[1]", "null", "{", ""] {
            assert!(Parts::read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn keys_and_values_with_escapes_are_the_same() {
        let parts = Parts::read(r#"{"N\u0041ME":"a\tb"}"#).unwrap();
        assert_eq!(parts.text("NAME", "", |text| Some(text.into_owned())).unwrap(), "a\tb");
    }
}
