//! Parses the standard output of a program into answers and other lines.
//!
//! An answer is an object with `ID` and either `RESULT` or `ERROR`. The parser tolerates common deviations if they are
//! unambiguous: lower-case keys, an object that spans several lines, and other text or objects before it on the same
//! line. Text that looks like an answer but is invalid becomes [`ParsedOutput::Unreadable`], so that its request fails
//! immediately with a quote. Everything else, such as debug output, is not an answer.

use std::collections::BTreeMap;

use mutirao_state_machine::Outcome;
use mutirao_wire::Json;
use mutirao_wire::cause::Cause;
use serde_json::value::RawValue;

use super::calls::{self, CallLine, RequestedCall};
use super::lines::{ProgramLine, leading_number};
use crate::output::log_excerpt;

/// Longest quote from an invalid answer, in bytes.
const MAX_QUOTED_BYTES: usize = 300;

/// A parsed piece of output.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ParsedOutput {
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
    /// A request from the program to call another service.
    Call(CallLine),
    /// A line that is not an answer.
    Other(String),
}

/// Parser for the output of one process.
#[derive(Debug, Default)]
pub(super) struct AnswerParser {
    /// Lines of an incomplete object.
    partial: Vec<String>,
    /// The size of the incomplete object, in bytes.
    bytes: usize,
    /// Number of open brackets.
    depth: i32,
}

impl AnswerParser {
    /// Whether there is an incomplete object.
    pub(super) fn has_partial(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Processes the next complete line. An object over several lines may have at most `max` bytes.
    pub(super) fn parse_line(&mut self, line: ProgramLine, max: usize) -> Vec<ParsedOutput> {
        let mut parsed = Vec::new();
        // An object in UTF-16 can be valid UTF-8, with a NUL after each character.
        if !line.is_utf8 || line.text.contains("{\0") {
            parsed.extend(self.flush());
            let text = line.text.trim_start_matches(char::REPLACEMENT_CHARACTER).replace('\0', "");
            let answer = unreadable(&text, || "it is not UTF-8, but perhaps Latin-1 or UTF-16".to_owned());
            parsed.push(answer.unwrap_or(ParsedOutput::Other(text)));
            return parsed;
        }
        let text = line.text;
        let ObjectOutline { members, depth, has_open_string } = ObjectOutline::of(&text);
        let has_members = !members.is_empty();
        if self.has_partial() {
            // A complete answer at the start of a line does not belong to the incomplete object.
            let is_next =
                text.starts_with('{') && leading_object(&text).is_some_and(|(fields, _)| fields.contains_key("ID"));
            if !is_next && !has_open_string && self.bytes + text.len() < max {
                self.add(text, depth);
                if self.depth <= 0 {
                    parse_text(&std::mem::take(self).partial.join("\n"), &mut parsed);
                }
                return parsed;
            }
            parsed.extend(self.flush());
        }
        let begins = text.trim_start().starts_with('{') && depth > 0 && !has_open_string;
        if begins && (text.trim() == "{" || has_members) {
            self.add(text, depth);
        } else {
            parse_text(&text, &mut parsed);
        }
        parsed
    }

    /// Gives up waiting for the rest of an incomplete object.
    pub(super) fn flush(&mut self) -> Vec<ParsedOutput> {
        let lines = std::mem::take(self).partial;
        match unreadable(&lines.join("\n"), || "the JSON is incomplete".to_owned()) {
            Some(answer) => vec![answer],
            None => lines.into_iter().map(ParsedOutput::Other).collect(),
        }
    }

    fn add(&mut self, text: String, depth: i32) {
        self.bytes += text.len();
        self.depth += depth;
        self.partial.push(text);
    }
}

/// Parses the object at the start of a text. Returns its fields and its length in bytes.
fn leading_object(text: &str) -> Option<(BTreeMap<String, &RawValue>, usize)> {
    let mut objects = serde_json::Deserializer::from_str(text).into_iter();
    let object = objects.next()?.ok()?;
    Some((object, objects.byte_offset()))
}

/// Parses a line, or all lines of one object.
fn parse_text(text: &str, parsed: &mut Vec<ParsedOutput>) {
    let mut rest = text.trim();
    if !rest.starts_with('{') {
        // Other output without a newline may precede an answer on the same line.
        let at = rest
            .find("{\"")
            .filter(|at| leading_object(&rest[*at..]).is_some_and(|(fields, _)| fields.contains_key("ID")));
        let Some(at) = at else { return parsed.push(ParsedOutput::Other(text.to_owned())) };
        parsed.push(ParsedOutput::Other(rest[..at].to_owned()));
        rest = &rest[at..];
    }
    while !rest.is_empty() {
        let Some((fields, length)) = leading_object(rest) else {
            return parsed.push(
                unreadable(rest, || explain_json_error(rest)).unwrap_or_else(|| ParsedOutput::Other(rest.to_owned())),
            );
        };
        parsed.push(classify_object(&fields, &rest[..length]));
        rest = rest[length..].trim_start();
    }
}

fn classify_object(fields: &BTreeMap<String, &RawValue>, text: &str) -> ParsedOutput {
    let keys: Vec<&str> = fields.keys().map(String::as_str).collect();
    if calls::is_call(&keys)
        && let Some(request) = as_call(text, || calls::read(text))
    {
        return ParsedOutput::Call(request);
    }
    if !looks_like_answer(&keys) {
        return ParsedOutput::Other(text.to_owned());
    }
    let field = |key: &str| {
        let other = || fields.iter().find(|(word, _)| word.eq_ignore_ascii_case(key)).map(|(_, value)| value);
        fields.get(key).or_else(other).map(|value| value.get())
    };
    let id = field("ID").map(|id| (id, id.trim_matches('"').parse().ok()));
    let unreadable = |why: &str| ParsedOutput::Unreadable {
        id: id.and_then(|(_, id)| id),
        detail: invalid_answer_message(why, text),
        text: text.to_owned(),
    };
    let id = match id {
        Some((_, Some(id))) => id,
        Some((id, None)) => {
            return unreadable(&format!("its `ID` is {}; expected the request's `ID`", log_excerpt(id, 40)));
        }
        None => return unreadable("it has no `ID`; expected the request's `ID`"),
    };
    let json = |text: &str| if text.contains('\n') { Json::compact(text) } else { Json::trusted(text) };
    let outcome = match (field("ERROR").filter(|error| *error != "null"), field("RESULT")) {
        (None, None) => return unreadable("it has neither `RESULT` nor `ERROR`"),
        (None, Some(result)) => Outcome::Ok(json(result)),
        (Some(error), result) => Outcome::Failed {
            detail: serde_json::from_str(error).unwrap_or_else(|_| error.to_owned()),
            // `RETRY` defaults to false: a program that answers has understood the request, and would give the same
            // answer again.
            retry: field("RETRY") == Some("true"),
            result: result.map(json),
            cause: Cause::Other,
        },
    };
    ParsedOutput::Answer(id, outcome)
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

fn invalid_answer_message(why: &str, text: &str) -> String {
    format!("its answer is invalid: {why}. It printed: {}", log_excerpt(text, MAX_QUOTED_BYTES))
}

/// Recognises a call request, even if the text is not valid JSON. `read` parses it.
pub(super) fn as_call(text: &str, read: impl FnOnce() -> Result<RequestedCall, String>) -> Option<CallLine> {
    let members = ObjectOutline::of(text).members;
    let keys: Vec<&str> = members.iter().map(|(key, _)| *key).collect();
    let call_id = members.iter().find(|(key, _)| *key == "CALL_ID");
    let call_id = call_id.and_then(|(_, value)| leading_number(value.trim_start_matches(['"', '\''])));
    let invalid = |why| {
        format!("the program's call request is invalid: {why}. It printed: {}", log_excerpt(text, MAX_QUOTED_BYTES))
    };
    calls::is_call(&keys).then(|| CallLine { call_id: call_id.unwrap_or(0), call: read().map_err(invalid) })
}

/// Builds the error for unparsable text that looks like an answer or a call request.
fn unreadable(text: &str, why: impl Fn() -> String) -> Option<ParsedOutput> {
    if let Some(request) = as_call(text, || Err(why())) {
        return Some(ParsedOutput::Call(request));
    }
    let members = ObjectOutline::of(text).members;
    let keys: Vec<&str> = members.iter().map(|(key, _)| *key).collect();
    let id = members.iter().find(|(key, _)| key.eq_ignore_ascii_case("ID"));
    let id = id.and_then(|(_, value)| leading_number(value.trim_start_matches(['"', '\''])));
    looks_like_answer(&keys).then(|| ParsedOutput::Unreadable {
        id,
        detail: invalid_answer_message(&why(), text),
        text: text.to_owned(),
    })
}

/// Explains why an object is not valid JSON, with special messages for common mistakes.
fn explain_json_error(text: &str) -> String {
    let Err(error) = serde_json::from_str::<&RawValue>(text) else { return "it is not a JSON object".to_owned() };
    let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    // The parser reports the position of the first invalid byte, or the one after it.
    let at_error = line.get(error.column().saturating_sub(2)..).unwrap_or_default().trim_start_matches([':', ' ', '-']);
    let is_number = ["NaN", "nan", "Inf", "inf", "aN", "nf"].iter().any(|word| at_error.starts_with(word));
    if is_number {
        return "JSON does not support NaN and Infinity; expected a number or null".to_owned();
    }
    if text[1..].trim_start().starts_with('\'') {
        return "JSON does not allow single quotes; in Python, use json.dumps(...)".to_owned();
    }
    format!("it is not JSON: {error}")
}

/// Structure of an object that may not be valid JSON, such as Python's `{'ID': '7'}` or JavaScript's `{ ID: '7' }`.
struct ObjectOutline<'a> {
    /// Keys, each with the text after it.
    members: Vec<(&'a str, &'a str)>,
    /// Number of brackets that were opened but not closed.
    depth: i32,
    /// Whether a string is not terminated.
    has_open_string: bool,
}

impl<'a> ObjectOutline<'a> {
    fn of(text: &'a str) -> ObjectOutline<'a> {
        let bytes = text.as_bytes();
        let mut outline = ObjectOutline { members: Vec::new(), depth: 0, has_open_string: false };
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
                    outline.has_open_string |= at >= bytes.len();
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

    fn parse_line(answers: &mut AnswerParser, text: &str) -> Vec<ParsedOutput> {
        answers.parse_line(ProgramLine { text: text.to_owned(), is_truncated: false, is_utf8: true }, 10_000)
    }

    /// Parses these lines, which must not leave an incomplete object.
    fn parse_all(lines: &str) -> Vec<ParsedOutput> {
        let mut answers = AnswerParser::default();
        let parsed = lines.split('\n').flat_map(|line| parse_line(&mut answers, line)).collect();
        assert!(!answers.has_partial(), "{lines}");
        parsed
    }

    fn ok(id: u64, result: &str) -> ParsedOutput {
        ParsedOutput::Answer(id, Outcome::Ok(Json::new(result).unwrap()))
    }

    fn other(line: &str) -> ParsedOutput {
        ParsedOutput::Other(line.to_owned())
    }

    #[test]
    fn results_are_kept_as_they_were_written() {
        for result in
            ["null", "265252859812191058636308480000000", "0.30000000000000004", "1.50", "{\"b\": 1, \"a\": [2]}"]
        {
            assert_eq!(parse_all(&format!("{{\"ID\": \"7\", \"RESULT\": {result}}}")), [ok(7, result)]);
        }
        assert_eq!(parse_all("{\"ID\":7,\"RESULT\":[1],\"ERROR\":null}"), [ok(7, "[1]")]);
    }

    #[test]
    fn an_error_can_be_any_json_value() {
        let fault = |detail: &str, retry, result: Option<&str>| {
            let result = result.and_then(Json::new);
            [ParsedOutput::Answer(1, Outcome::Failed { detail: detail.into(), retry, result, cause: Cause::Other })]
        };
        assert_eq!(parse_all("{\"ID\":\"1\",\"ERROR\":\"no\"}"), fault("no", false, None));
        assert_eq!(
            parse_all("{\"ID\":\"1\",\"ERROR\":{\"a\":1.0},\"RETRY\":true,\"RESULT\":2}"),
            fault("{\"a\":1.0}", true, Some("2"))
        );
    }

    #[test]
    fn unambiguous_deviations_are_accepted() {
        for lines in [
            "{\"id\":\"7\",\"result\":[1,2]}",
            "{\"jsonrpc\":\"2.0\",\"id\":7,\"result\":[1,2]}",
            "{\n  \"ID\": \"7\",\n  \"RESULT\": [\n    1,\n    2\n  ]\n}",
            "{\n\"ID\": \"7\",\n\"RESULT\": [\n1,\n2\n]\n}",
            "{\"ID\": \"7\",\n \"RESULT\": [1,2]}",
        ] {
            assert_eq!(parse_all(lines), [ok(7, "[1,2]")], "{lines}");
        }
        let two = "{\"ID\":\"1\",\"RESULT\":1} {\"ID\":\"2\",\"RESULT\":2}";
        assert_eq!(parse_all(two), [ok(1, "1"), ok(2, "2")]);
        assert_eq!(parse_all(&format!("working... {two}")), [other("working... "), ok(1, "1"), ok(2, "2")]);
        assert_eq!(parse_all("{\"ID\":\"1\",\"RESULT\":1} done"), [ok(1, "1"), other("done")]);
    }

    #[test]
    fn a_malformed_answer_is_quoted_with_the_reason() {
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
            let parsed = parse_all(lines);
            let [ParsedOutput::Unreadable { id: found, detail, .. }] = parsed.as_slice() else {
                panic!("{lines}: {parsed:?}")
            };
            let begin: String = lines.chars().take(5).collect();
            assert!(detail.contains(why) && detail.contains(&log_excerpt(&begin, 9)), "{lines}: {detail}");
            assert_eq!(*found, id, "{lines}");
        }
    }

    #[test]
    fn a_line_that_asks_for_a_call_is_recognised_even_if_it_is_invalid() {
        let wanted =
            RequestedCall { request: 7, method: "a.b".into(), params: Json::new("[1]").unwrap(), timeout: None };
        let line = r#"{"ID":"7","CALL":"a.b","PARAMS":[1],"CALL_ID":3}"#;
        assert_eq!(parse_all(line), [ParsedOutput::Call(CallLine { call_id: 3, call: Ok(wanted) })]);
        for (line, why) in [
            (r#"{"ID":"7","CALL":"a.b","CALL_ID":3,"PARAMS":NaN}"#, "JSON does not support NaN"),
            ("{'ID': '7', 'CALL': 'a.b', 'CALL_ID': 3}", "json.dumps"),
            (r#"{"CALL":"a.b","CALL_ID":3}"#, "missing field `ID`"),
            (r#"{"ID":"7","CALL":5,"CALL_ID":3}"#, "expected a string"),
        ] {
            let parsed = parse_all(line);
            let [ParsedOutput::Call(CallLine { call_id: 3, call: Err(detail) })] = parsed.as_slice() else {
                panic!("{parsed:?}")
            };
            assert!(detail.contains(why), "{line}: {detail}");
        }
        assert_eq!(parse_all(r#"{"ID":"7","CALL":"a.b","RESULT":1}"#), [ok(7, "1")]);
        for line in [r#"{"id":"7","call":"a.b"}"#, r#"{"CALL":"a.b"}"#] {
            assert_eq!(parse_all(line), [other(line)]);
        }
    }

    #[test]
    fn an_answer_in_another_encoding_fails_its_request() {
        let parse = |bytes: &[u8]| {
            let mut answers = AnswerParser::default();
            let mut parsed = Vec::new();
            crate::program::lines::read_lines(bytes, 99, |line| {
                parsed.extend(answers.parse_line(line, 99));
                true
            });
            parsed
        };
        let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        let latin = b"{\"ID\":\"7\",\"RESULT\":\"S\xe3o\"}".to_vec();
        for bytes in [latin, utf16(r#"{"ID":"7","RESULT":1}"#), utf16("\u{feff}{\"ID\":\"7\",\"RESULT\":1}")] {
            let parsed = parse(&bytes);
            let [ParsedOutput::Unreadable { id: Some(7), detail, .. }] = &parsed[..] else { panic!("{parsed:?}") };
            assert!(detail.contains("it is not UTF-8") && detail.contains("RESULT"), "{detail}");
        }
        assert_eq!(parse(b"S\xe3o"), [other("S\u{fffd}o")]);
    }

    #[test]
    fn other_output_is_not_mistaken_for_an_answer() {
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
            let mut parsed = parse_line(&mut answers, line);
            // A complete answer is recognised immediately after any incomplete object.
            parsed.extend(parse_line(&mut answers, "{\"ID\":\"7\",\"RESULT\":1}"));
            let expected: Vec<ParsedOutput> = [other(line), ok(7, "1")].into_iter().collect();
            assert_eq!(parsed, expected, "{line}");
        }
    }

    #[test]
    fn unterminated_and_oversized_objects_are_abandoned() {
        let mut answers = AnswerParser::default();
        assert_eq!(parse_line(&mut answers, "{\"ID\":\"7\",\"RESULT\":{\"a\":1}"), []);
        assert!(answers.has_partial());
        let parsed = answers.flush();
        let [ParsedOutput::Unreadable { id: Some(7), detail, .. }] = parsed.as_slice() else { panic!("{parsed:?}") };
        assert!(detail.contains("the JSON is incomplete") && !answers.has_partial(), "{detail}");
        assert_eq!(parse_line(&mut answers, "{"), []);
        let long = format!("\"x\": \"{}\",", "y".repeat(6000));
        assert_eq!(parse_line(&mut answers, &long), []);
        assert_eq!(parse_line(&mut answers, &long), [other("{"), other(&long), other(&long)]);
    }
}
