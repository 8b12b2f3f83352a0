//! Parses the standard output of a program into answers and other lines.
//!
//! An answer is an object with `ID` and either `RESULT` or `ERROR`. The parser tolerates common deviations if they are
//! unambiguous: lower-case keys, an object that spans several lines, and other text or objects before it on the same
//! line. Text that looks like an answer but is invalid becomes [`Parsed::Unreadable`], so that its request fails
//! immediately with a quote. Everything else, such as debug output, is not an answer.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::Outcome;
use mutirao_wire::Json;
use serde_json::value::RawValue;

use super::calls::{self, Asked, Wanted};
use super::lines::{Line, leading_number};
use crate::output::head;

/// Longest quote from an invalid answer, in bytes.
const QUOTED: usize = 300;

/// A parsed piece of output.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Parsed {
    /// The answer to the request with this `ID`. `RESULT` is as the program wrote it.
    Answer(u64, Outcome),
    /// Looks like an answer but is invalid.
    Unreadable {
        /// The `ID`, if there is one and it is a number.
        id: Option<u64>,
        /// Error message: the problem, what was expected, and a quote.
        detail: String,
        /// The whole text.
        text: String,
    },
    /// The program asks for a call.
    Call(Asked),
    /// A line that is not an answer.
    Other(String),
}

/// Parser for the output of one process.
#[derive(Debug, Default)]
pub(super) struct AnswerParser {
    /// Lines of an incomplete object.
    begun: Vec<String>,
    /// Their size in bytes.
    bytes: usize,
    /// Number of open brackets.
    depth: i32,
}

impl AnswerParser {
    /// Whether there is an incomplete object.
    pub(super) fn has_begun(&self) -> bool {
        !self.begun.is_empty()
    }

    /// Processes the next complete line. An object over several lines may have at most `most` bytes.
    pub(super) fn parse_line(&mut self, line: Line, most: usize) -> Vec<Parsed> {
        let mut said = Vec::new();
        if let Some(encoding) = line.foreign {
            said.extend(self.give_up());
            let answer = unreadable(&line.text, || format!("it is in {encoding}; expected UTF-8"));
            said.push(answer.unwrap_or(Parsed::Other(line.text)));
            return said;
        }
        let text = line.text;
        let Outline { members, depth, is_open } = Outline::of(&text);
        let has_members = !members.is_empty();
        if self.has_begun() {
            // A complete answer at the start of a line does not belong to the incomplete object.
            let is_next = text.starts_with('{') && whole(&text).is_some_and(|(fields, _)| fields.contains_key("ID"));
            if !is_next && !is_open && self.bytes + text.len() < most {
                self.add(text, depth);
                if self.depth <= 0 {
                    read(&std::mem::take(self).begun.join("\n"), &mut said);
                }
                return said;
            }
            said.extend(self.give_up());
        }
        let begins = text.trim_start().starts_with('{') && depth > 0 && !is_open;
        if begins && (text.trim() == "{" || has_members) {
            self.add(text, depth);
        } else {
            read(&text, &mut said);
        }
        said
    }

    /// Gives up waiting for the rest of an incomplete object.
    pub(super) fn give_up(&mut self) -> Vec<Parsed> {
        let lines = std::mem::take(self).begun;
        match unreadable(&lines.join("\n"), || "its end is missing".to_owned()) {
            Some(answer) => vec![answer],
            None => lines.into_iter().map(Parsed::Other).collect(),
        }
    }

    fn add(&mut self, text: String, depth: i32) {
        self.bytes += text.len();
        self.depth += depth;
        self.begun.push(text);
    }
}

/// Parses the object at the start of a text. Returns its fields and its length in bytes.
fn whole(text: &str) -> Option<(SortedMap<String, &RawValue>, usize)> {
    let mut objects = serde_json::Deserializer::from_str(text).into_iter();
    let object = objects.next()?.ok()?;
    Some((object, objects.byte_offset()))
}

/// Parses a line, or all lines of one object.
fn read(text: &str, said: &mut Vec<Parsed>) {
    let mut rest = text.trim();
    if !rest.starts_with('{') {
        // Other output without a newline may precede an answer on the same line.
        let at = rest.find("{\"").filter(|at| whole(&rest[*at..]).is_some_and(|(fields, _)| fields.contains_key("ID")));
        let Some(at) = at else { return said.push(Parsed::Other(text.to_owned())) };
        said.push(Parsed::Other(rest[..at].to_owned()));
        rest = &rest[at..];
    }
    while !rest.is_empty() {
        let Some((fields, length)) = whole(rest) else {
            return said
                .push(unreadable(rest, || why_not_json(rest)).unwrap_or_else(|| Parsed::Other(rest.to_owned())));
        };
        said.push(of_object(&fields, &rest[..length]));
        rest = rest[length..].trim_start();
    }
}

fn of_object(fields: &SortedMap<String, &RawValue>, text: &str) -> Parsed {
    let keys: Vec<&str> = fields.keys().map(String::as_str).collect();
    if calls::asks(&keys)
        && let Some(asked) = as_call(text, || calls::read(text))
    {
        return Parsed::Call(asked);
    }
    if !looks_like_answer(&keys) {
        return Parsed::Other(text.to_owned());
    }
    let field = |key: &str| {
        let other = || fields.iter().find(|(word, _)| word.eq_ignore_ascii_case(key)).map(|(_, value)| value);
        fields.get(key).or_else(other).map(|value| value.get())
    };
    let id = field("ID").map(|id| (id, id.trim_matches('"').parse().ok()));
    let unreadable = |why: &str| Parsed::Unreadable {
        id: id.and_then(|(_, id)| id),
        detail: quoted(why, text),
        text: text.to_owned(),
    };
    let id = match id {
        Some((_, Some(id))) => id,
        Some((id, None)) => return unreadable(&format!("its `ID` is {}; expected that of the request", head(id, 40))),
        None => return unreadable("it has no `ID`; expected that of the request"),
    };
    let json = |text: &str| if text.contains('\n') { Json::compact(text) } else { Json::trusted(text) };
    let outcome = match (field("ERROR").filter(|error| *error != "null"), field("RESULT")) {
        (None, None) => return unreadable("it has neither `RESULT` nor `ERROR`"),
        (None, Some(result)) => Outcome::Ok(json(result)),
        (Some(error), result) => Outcome::Failed {
            detail: serde_json::from_str(error).unwrap_or_else(|_| error.to_owned()),
            // Default false: a program that answers has understood the request, and would give the same answer again.
            retry: field("RETRY") == Some("true"),
            result: result.map(json),
        },
    };
    Parsed::Answer(id, outcome)
}

/// Whether an object with these keys looks like an answer. Programs also print requests, progress and structured logs,
/// which often contain `id` and `error`.
fn looks_like_answer(keys: &[&str]) -> bool {
    let has = |key: &str| keys.iter().any(|word| word.eq_ignore_ascii_case(key));
    let is_known = |word: &&str| ["ID", "RESULT", "ERROR", "RETRY"].iter().any(|key| key.eq_ignore_ascii_case(word));
    keys.contains(&"RESULT")
        || (keys.contains(&"ID") && keys.contains(&"ERROR"))
        || (has("ID") && has("RESULT"))
        || (!keys.is_empty() && keys.iter().all(is_known))
}

fn quoted(why: &str, text: &str) -> String {
    format!("its answer is invalid: {why}. It printed: {}", head(text, QUOTED))
}

/// The call that a text asks for, if it does. The text need not be valid JSON. `read` parses it.
pub(super) fn as_call(text: &str, read: impl FnOnce() -> Result<Wanted, String>) -> Option<Asked> {
    let members = Outline::of(text).members;
    let keys: Vec<&str> = members.iter().map(|(key, _)| *key).collect();
    let call_id = members.iter().find(|(key, _)| *key == "CALL_ID");
    let call_id = call_id.and_then(|(_, value)| leading_number(value.trim_start_matches(['"', '\''])));
    let invalid = |why| format!("the line that asks for a call is invalid: {why}. It is: {}", head(text, QUOTED));
    calls::asks(&keys).then(|| Asked { call_id: call_id.unwrap_or(0), call: read().map_err(invalid) })
}

/// Describes a text that cannot be parsed, if it looks like an answer or asks for a call.
fn unreadable(text: &str, why: impl Fn() -> String) -> Option<Parsed> {
    if let Some(asked) = as_call(text, || Err(why())) {
        return Some(Parsed::Call(asked));
    }
    let members = Outline::of(text).members;
    let keys: Vec<&str> = members.iter().map(|(key, _)| *key).collect();
    let id = members.iter().find(|(key, _)| key.eq_ignore_ascii_case("ID"));
    let id = id.and_then(|(_, value)| leading_number(value.trim_start_matches(['"', '\''])));
    looks_like_answer(&keys).then(|| Parsed::Unreadable { id, detail: quoted(&why(), text), text: text.to_owned() })
}

/// Explains why an object is not valid JSON, with special messages for common mistakes.
fn why_not_json(text: &str) -> String {
    let Err(error) = serde_json::from_str::<&RawValue>(text) else { return "it is no object".to_owned() };
    let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    // The parser reports the position of the first invalid byte, or the one after it.
    let place = line.get(error.column().saturating_sub(2)..).unwrap_or_default().trim_start_matches([':', ' ', '-']);
    let is_number = ["NaN", "nan", "Inf", "inf", "aN", "nf"].iter().any(|word| place.starts_with(word));
    if is_number {
        return "JSON does not support NaN and Infinity; expected a number or null".to_owned();
    }
    if text[1..].trim_start().starts_with('\'') {
        return "JSON does not allow single quotes; in Python, use json.dumps(...)".to_owned();
    }
    format!("it is not JSON: {error}")
}

/// Structure of an object that may not be valid JSON, such as Python's `{'ID': '7'}` or JavaScript's `{ ID: '7' }`.
struct Outline<'a> {
    /// Keys, each with the text after it.
    members: Vec<(&'a str, &'a str)>,
    /// Number of brackets that were opened but not closed.
    depth: i32,
    /// Whether a string is not terminated.
    is_open: bool,
}

impl<'a> Outline<'a> {
    fn of(text: &'a str) -> Outline<'a> {
        let bytes = text.as_bytes();
        let mut outline = Outline { members: Vec::new(), depth: 0, is_open: false };
        // Last word or string, which may be a key.
        let mut word = "";
        let mut at = 0;
        while let Some(byte) = bytes.get(at) {
            let start = at;
            at += 1;
            match byte {
                b'"' | b'\'' => {
                    while bytes.get(at).is_some_and(|next| next != byte) {
                        at += if bytes[at] == b'\\' { 2 } else { 1 };
                    }
                    outline.is_open |= at >= bytes.len();
                    word = text.get(start + 1..at).unwrap_or_default();
                    at += 1;
                }
                b'{' | b'[' => outline.depth += 1,
                b'}' | b']' => outline.depth -= 1,
                b':' | b'=' if outline.depth == 1 && !word.is_empty() => {
                    let value = text.get(at..).unwrap_or_default();
                    outline.members.push((std::mem::take(&mut word), value.trim_start_matches(['>', ' '])));
                }
                b' ' | b'\t' => {}
                byte if byte.is_ascii_alphanumeric() || *byte == b'_' => {
                    while bytes.get(at).is_some_and(|next| next.is_ascii_alphanumeric() || *next == b'_') {
                        at += 1;
                    }
                    word = text.get(start..at).unwrap_or_default();
                }
                _ => word = "",
            }
        }
        outline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(answers: &mut AnswerParser, text: &str) -> Vec<Parsed> {
        answers.parse_line(Line { text: text.to_owned(), is_cut: false, foreign: None }, 10_000)
    }

    /// Parses these lines, which must not leave an incomplete object.
    fn said(lines: &str) -> Vec<Parsed> {
        let mut answers = AnswerParser::default();
        let said = lines.split('\n').flat_map(|line| parse_line(&mut answers, line)).collect();
        assert!(!answers.has_begun(), "{lines}");
        said
    }

    fn ok(id: u64, result: &str) -> Parsed {
        Parsed::Answer(id, Outcome::Ok(Json::new(result).unwrap()))
    }

    fn other(line: &str) -> Parsed {
        Parsed::Other(line.to_owned())
    }

    #[test]
    fn results_are_kept_as_they_were_written() {
        for result in
            ["null", "265252859812191058636308480000000", "0.30000000000000004", "1.50", "{\"b\": 1, \"a\": [2]}"]
        {
            assert_eq!(said(&format!("{{\"ID\": \"7\", \"RESULT\": {result}}}")), [ok(7, result)]);
        }
        assert_eq!(said("{\"ID\":7,\"RESULT\":[1],\"ERROR\":null}"), [ok(7, "[1]")]);
    }

    #[test]
    fn errors_are_texts_or_anything_else() {
        let fault = |detail: &str, retry, result: Option<&str>| {
            let result = result.and_then(Json::new);
            [Parsed::Answer(1, Outcome::Failed { detail: detail.into(), retry, result })]
        };
        assert_eq!(said("{\"ID\":\"1\",\"ERROR\":\"no\"}"), fault("no", false, None));
        assert_eq!(
            said("{\"ID\":\"1\",\"ERROR\":{\"a\":1.0},\"RETRY\":true,\"RESULT\":2}"),
            fault("{\"a\":1.0}", true, Some("2"))
        );
    }

    #[test]
    fn what_is_unambiguous_is_read() {
        for lines in [
            "{\"id\":\"7\",\"result\":[1,2]}",
            "{\"jsonrpc\":\"2.0\",\"id\":7,\"result\":[1,2]}",
            "{\n  \"ID\": \"7\",\n  \"RESULT\": [\n    1,\n    2\n  ]\n}",
            "{\n\"ID\": \"7\",\n\"RESULT\": [\n1,\n2\n]\n}",
            "{\"ID\": \"7\",\n \"RESULT\": [1,2]}",
        ] {
            assert_eq!(said(lines), [ok(7, "[1,2]")], "{lines}");
        }
        let two = "{\"ID\":\"1\",\"RESULT\":1} {\"ID\":\"2\",\"RESULT\":2}";
        assert_eq!(said(two), [ok(1, "1"), ok(2, "2")]);
        assert_eq!(said(&format!("working... {two}")), [other("working... "), ok(1, "1"), ok(2, "2")]);
        assert_eq!(said("{\"ID\":\"1\",\"RESULT\":1} done"), [ok(1, "1"), other("done")]);
    }

    #[test]
    fn what_is_meant_as_an_answer_and_cannot_be_read_is_quoted_with_the_reason() {
        for (lines, id, why) in [
            (r#"{"ID": "7", "RESULT": {"mean": NaN}}"#, Some(7), "JSON does not support NaN"),
            (r#"{"ID": "7", "RESULT": -Infinity}"#, Some(7), "JSON does not support NaN and Infinity"),
            ("{'ID': '7', 'RESULT': {'a': True}}", Some(7), "json.dumps"),
            ("{ ID: '7', RESULT: [ 1, 2 ] }", Some(7), "not JSON: key must be a string"),
            ("{\n  ID: '7',\n  RESULT: [ 1, 2 ]\n}", Some(7), "not JSON: key must be a string"),
            (r#"{"ID"=>"7", "RESULT"=>5}"#, Some(7), "not JSON"),
            (r#"{"ID":"7","RESULT":"say "hi" to all"}"#, Some(7), "not JSON"),
            (r#"{"RESULT":5}"#, None, "it has no `ID`"),
            (r#"{"error":"no such word"}"#, None, "it has no `ID`"),
            (r#"{"ID":null,"RESULT":5}"#, None, "`ID` is null"),
            (r#"{"ID":"seven","RESULT":5}"#, None, "`ID` is \"seven\""),
            (r#"{"ID":"7"}"#, Some(7), "neither `RESULT` nor `ERROR`"),
            (r#"{"ID":"7","ERROR":null}"#, Some(7), "neither `RESULT` nor `ERROR`"),
        ] {
            let said = said(lines);
            let [Parsed::Unreadable { id: found, detail, .. }] = said.as_slice() else { panic!("{lines}: {said:?}") };
            let begin: String = lines.chars().take(5).collect();
            assert!(detail.contains(why) && detail.contains(&head(&begin, 9)), "{lines}: {detail}");
            assert_eq!(*found, id, "{lines}");
        }
    }

    #[test]
    fn a_line_that_asks_for_a_call_is_recognised_even_if_it_is_invalid() {
        let wanted = Wanted { request: 7, method: "a.b".into(), params: Json::new("[1]").unwrap(), timeout: None };
        let line = r#"{"ID":"7","CALL":"a.b","PARAMS":[1],"CALL_ID":3}"#;
        assert_eq!(said(line), [Parsed::Call(Asked { call_id: 3, call: Ok(wanted) })]);
        for (line, why) in [
            (r#"{"ID":"7","CALL":"a.b","CALL_ID":3,"PARAMS":NaN}"#, "JSON does not support NaN"),
            ("{'ID': '7', 'CALL': 'a.b', 'CALL_ID': 3}", "json.dumps"),
            (r#"{"CALL":"a.b","CALL_ID":3}"#, "missing field `ID`"),
            (r#"{"ID":"7","CALL":5,"CALL_ID":3}"#, "expected a string"),
        ] {
            let said = said(line);
            let [Parsed::Call(Asked { call_id: 3, call: Err(detail) })] = said.as_slice() else { panic!("{said:?}") };
            assert!(detail.contains(why), "{line}: {detail}");
        }
        assert_eq!(said(r#"{"ID":"7","CALL":"a.b","RESULT":1}"#), [ok(7, "1")]);
        for line in [r#"{"id":"7","call":"a.b"}"#, r#"{"CALL":"a.b"}"#] {
            assert_eq!(said(line), [other(line)]);
        }
    }

    #[test]
    fn other_encodings_are_named() {
        let mut answers = AnswerParser::default();
        let mut line = |text: &str| {
            answers.parse_line(Line { text: text.to_owned(), is_cut: false, foreign: Some("Latin-1") }, 99)
        };
        let said = line(r#"{"ID":"7","RESULT":"São"}"#);
        let [Parsed::Unreadable { id: Some(7), detail, .. }] = said.as_slice() else { panic!("{said:?}") };
        assert!(detail.contains("it is in Latin-1; expected UTF-8") && detail.contains("São"), "{detail}");
        assert_eq!(line("São"), [other("São")]);
    }

    #[test]
    fn what_a_program_prints_beside_its_answers_is_no_answer() {
        for line in [
            "",
            "hello",
            "7",
            "[1]",
            "{",
            "{ it's loading",
            "{ loading",
            "{}",
            r#"{"ID":"7","METHOD":"run","PARAMS":{"RESULT":1},"TIMEOUT_MS":5}"#,
            "{'ID': '7', 'METHOD': 'run', 'PARAMS': {'RESULT': 1}, 'TIMEOUT_MS': 5}",
            r#"{"ID":"7","PROGRESS":50}"#,
            r#"{"level":"error","id":"7","error":"connection lost, trying again"}"#,
            r#"{"level":"error","error":"connection lost"}"#,
            "set {1, 2} of \"x\"",
        ] {
            let mut answers = AnswerParser::default();
            let mut said = parse_line(&mut answers, line);
            // A complete answer is recognised immediately after any incomplete object.
            said.extend(parse_line(&mut answers, "{\"ID\":\"7\",\"RESULT\":1}"));
            let expected: Vec<Parsed> = [other(line), ok(7, "1")].into_iter().collect();
            assert_eq!(said, expected, "{line}");
        }
    }

    #[test]
    fn an_object_that_does_not_end_is_given_up_and_one_that_is_too_long_too() {
        let mut answers = AnswerParser::default();
        assert_eq!(parse_line(&mut answers, "{\"ID\":\"7\",\"RESULT\":{\"a\":1}"), []);
        assert!(answers.has_begun());
        let said = answers.give_up();
        let [Parsed::Unreadable { id: Some(7), detail, .. }] = said.as_slice() else { panic!("{said:?}") };
        assert!(detail.contains("its end is missing") && !answers.has_begun(), "{detail}");
        assert_eq!(parse_line(&mut answers, "{"), []);
        let long = format!("\"x\": \"{}\",", "y".repeat(6000));
        assert_eq!(parse_line(&mut answers, &long), []);
        assert_eq!(parse_line(&mut answers, &long), [other("{"), other(&long), other(&long)]);
    }
}
