//! Reads and checks a file of jobs, one job at a time and in a limited amount of memory. The usual form is one JSON
//! object on each line. Arrays and objects over several lines are also accepted if they are unambiguous.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read, Seek, Write};
use std::time::Duration;

use memchr::{memchr, memchr_iter};
use mutirao_client::engine::JobDraft;
use mutirao_client::engine::command::CommandOptions;
use mutirao_wire::option_table::{JOB_OPTIONS, JobOption, OptionKind};
use mutirao_wire::text::not_utf8;
use mutirao_wire::{After, InvalidInput, JobOptions, Json, MAX_JSON_BYTES, ServiceMethod, Submission, Submit, quote};
use ring::digest::{Context, SHA256};
use serde::de::{DeserializeOwned, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tempfile::SpooledTempFile;

use crate::fields::{describe_json_error, parse_checkpoint, parse_key, parse_memory, parse_name};

/// The maximum size of one job in a file, including whitespace. A line may be longer only if it contains an array.
const MAX_JOB_BYTES: usize = 1 << 20;

/// The bytes allowed between objects: commas left from an array, and the Ctrl-Z and byte order mark of concatenated
/// Windows files.
const BETWEEN: &[u8] = ",\x1a\u{feff}".as_bytes();

/// The position of a job in its file: the line where it begins, and its number among the jobs that begin there. Both
/// count from one. It is shown as `12`, or `12.2` for the second job of a line, and also serves as the `ID` of the
/// request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct JobPosition {
    /// The line, from 1.
    pub line: usize,
    /// The number among the jobs of that line, from 1.
    pub nth: usize,
}

impl fmt::Display for JobPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let JobPosition { line, nth } = self;
        if *nth == 1 { write!(f, "{line}") } else { write!(f, "{line}.{nth}") }
    }
}

/// Keeps a copy of what is read, so that the jobs that are sent are those that were checked, even from a pipe.
pub struct SpoolingReader<R> {
    source: R,
    copy: SpooledTempFile,
    digest: Context,
}

impl<R> SpoolingReader<R> {
    /// Wraps `source`. A long copy spills to a temporary file.
    pub fn new(source: R) -> SpoolingReader<R> {
        SpoolingReader { source, copy: SpooledTempFile::new(4 * MAX_JOB_BYTES), digest: Context::new(&SHA256) }
    }

    /// The copy, to be read from its beginning, and its SHA-256 digest.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be rewound.
    pub fn finish(mut self) -> io::Result<(SpooledTempFile, Vec<u8>)> {
        self.copy.rewind()?;
        Ok((self.copy, self.digest.finish().as_ref().to_vec()))
    }
}

impl<R: Read> Read for SpoolingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        self.digest.update(&buffer[..length]);
        let uncopied = |error| io::Error::other(format!("cannot copy the jobs to a temporary file (TMPDIR): {error}"));
        self.copy.write_all(&buffer[..length]).map_err(uncopied)?;
        Ok(length)
    }
}

/// The command-line settings that apply to all jobs of a file.
pub struct JobFileDefaults<'a> {
    /// The defaults for the fields that a job's line omits.
    pub defaults: &'a dyn Fn(&ServiceMethod) -> Submit,
    /// The default job options.
    pub options: &'a JobOptions,
    /// The options that are added to each command.
    pub command: CommandOptions<'a>,
}

/// The position of a job, and the job or what is wrong with it.
pub type CheckedJob = (JobPosition, Result<JobDraft, String>);

/// The fields of a job or an error, with the position.
type RawJob = (JobPosition, Result<OrderedFields, String>);

/// Splits a file into jobs: one object on each line, objects over several lines, or arrays of objects.
pub struct JobFileReader<R> {
    source: R,
    is_at_end: bool,
    /// The read buffer. It extends more than [`MAX_JOB_BYTES`] bytes past the current position, or to the end of the
    /// file.
    text: Vec<u8>,
    /// Current position, and its line from 1.
    at: usize,
    line: usize,
    last: JobPosition,
    /// The line on which the current array begins, and whether an item of it has been read.
    array: Option<(usize, bool)>,
    /// Whether the current line is too long, and its rest is still to be skipped.
    pub is_in_long_line: bool,
    /// Whether an error leaves no way to tell where the next job begins.
    is_unrecoverable: bool,
}

impl<R: Read> JobFileReader<R> {
    /// Reads text in UTF-8.
    pub fn new(source: R) -> JobFileReader<R> {
        JobFileReader {
            source,
            is_at_end: false,
            text: Vec::new(),
            at: 0,
            line: 1,
            last: JobPosition { line: 0, nth: 0 },
            array: None,
            is_in_long_line: false,
            is_unrecoverable: false,
        }
    }

    /// The next job; `None` at the end.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn next_job(&mut self, settings: &JobFileDefaults<'_>) -> io::Result<Option<CheckedJob>> {
        let Some((position, entries)) = self.next_object()? else { return Ok(None) };
        let checked = entries.and_then(|entries| {
            let Submission { mut submit, mut options } = job(&JobFields::new(entries)?, settings)?;
            let mut command = settings.command;
            if options.checkpoint != settings.options.checkpoint {
                // The job sets its own checkpoint, which replaces those from the command line.
                command.checkpoints = &[];
            }
            command.apply(&mut submit, &mut options)?;
            Ok(JobDraft::new(submit, options))
        });
        Ok(Some((position, checked)))
    }

    fn next_object(&mut self) -> io::Result<Option<RawJob>> {
        if std::mem::take(&mut self.is_in_long_line) {
            self.skip_while(|byte| byte != b'\n')?;
        }
        while !self.is_unrecoverable {
            let Some((begin, has_item)) = self.array else {
                match self.skip_while(|byte| byte.is_ascii_whitespace() || BETWEEN.contains(&byte))? {
                    None => break,
                    Some(b'[') => self.array = Some((self.line, false)),
                    Some(_) => return Ok(Some(self.object())),
                }
                self.advance(1);
                continue;
            };
            match self.skip_while(|byte| byte.is_ascii_whitespace())? {
                Some(b']') => self.array = None,
                Some(b',') if has_item => {
                    self.advance(1);
                    self.skip_while(|byte| byte.is_ascii_whitespace())?;
                    return Ok(Some(self.item(begin)));
                }
                _ if has_item => return Ok(Some(self.fail_array(begin, 0, "not JSON: expected `,` or `]`"))),
                _ => return Ok(Some(self.item(begin))),
            }
            self.advance(1);
        }
        Ok(None)
    }

    /// Skips bytes while `is_skipped` holds, and returns the next byte.
    fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) -> io::Result<Option<u8>> {
        loop {
            if self.text.len() - self.at <= MAX_JOB_BYTES && !self.is_at_end {
                self.text.drain(..std::mem::take(&mut self.at));
                let wanted = 2 * MAX_JOB_BYTES - self.text.len();
                self.is_at_end = self.source.by_ref().take(wanted as u64).read_to_end(&mut self.text)? < wanted;
            }
            match self.text[self.at..].iter().take_while(|byte| is_skipped(**byte)).count() {
                0 => return Ok(self.text.get(self.at).copied()),
                length => self.advance(length),
            }
        }
    }

    /// The unread text, limited to one byte more than the maximum size of a job.
    fn rest(&self) -> &[u8] {
        &self.text[self.at..self.text.len().min(self.at + MAX_JOB_BYTES + 1)]
    }

    /// Reads an object outside of an array.
    fn object(&mut self) -> RawJob {
        let rest = self.rest();
        let end = memchr(b'\n', rest).unwrap_or(rest.len());
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<OrderedFields>();
        let fault = match values.next() {
            Some(Ok(entries)) if is_separator(&rest[values.byte_offset()..]) => {
                let end = values.byte_offset();
                return self.take(end, Ok(entries));
            }
            other => other.and_then(Result::err),
        };
        if end > MAX_JOB_BYTES {
            self.is_in_long_line = true;
            return self.skip(
                0,
                self.line,
                format!("the line is too long; expected at most {MAX_JOB_BYTES} bytes for a job"),
            );
        }
        let text = match str::from_utf8(&rest[..end]) {
            Ok(text) => text.trim_end(),
            Err(error) => return self.skip(end, self.line, not_utf8(error)),
        };
        let error = match serde_json::from_str(text) {
            Ok(entries) => return self.take(end, Ok(entries)),
            Err(error) => error,
        };
        if rest[0] != b'{' {
            let expected = "expected an object such as {\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":5}} for each job";
            return self.skip(end, self.line, format!("`{}` is not a JSON object; {expected}", quote(text, 40)));
        }
        // If the object spans several lines, skip all of them, so that they are not reported as separate errors.
        let Some(fault) = fault.filter(|fault| fault.line() > 1 && is_continued(&rest[end..])) else {
            return self.skip(end, self.line, describe_json_error(text, &error));
        };
        let mut length = end;
        while is_continued(&rest[length..]) {
            length += 1 + memchr(b'\n', &rest[length + 1..]).unwrap_or(rest.len() - length - 1);
        }
        let what = describe(&fault, rest);
        let text = format!("{what} at column {}, in the object that begins on line {}", fault.column(), self.line);
        // If the object is too long to find its end, stop reading: what follows may be part of it, and must not become
        // a job.
        self.is_unrecoverable = length > MAX_JOB_BYTES;
        self.skip(length, self.line + fault.line() - 1, text)
    }

    /// Reads an item of the array that begins on this line.
    fn item(&mut self, begin: usize) -> RawJob {
        self.array = Some((begin, true));
        let rest = self.rest();
        let fault = match <&RawValue>::deserialize(&mut serde_json::Deserializer::from_slice(rest)) {
            Ok(item) => {
                let entries = serde_json::from_str(item.get()).map_err(|error| describe_json_error(item.get(), &error));
                return self.take(item.get().len(), entries);
            }
            Err(fault) => fault,
        };
        let lines = fault.line().saturating_sub(1);
        let start = memchr::memrchr(b'\n', &self.text[..self.at]).map_or(0, |end| end + 1);
        // The parser would report invalid UTF-8 as an invalid escape.
        let mut texts = self.text[start..].split(|byte| *byte == b'\n').take(lines + 1).map(str::from_utf8).enumerate();
        match texts.find_map(|(lines, text)| Some((lines, text.err().filter(|it| it.error_len().is_some())?))) {
            Some((lines, error)) => self.fail_array(begin, lines, &not_utf8(error)),
            None => self.fail_array(begin, lines, &describe(&fault, rest)),
        }
    }

    /// Reports an error in an array, `lines` lines below the current one. The rest of the file is not read.
    fn fail_array(&mut self, begin: usize, lines: usize, what: &str) -> RawJob {
        self.is_unrecoverable = true;
        self.skip(0, self.line + lines, format!("{what}, in the array that begins on line {begin}"))
    }

    /// Consumes a parsed object of `length` bytes, and returns its `entries` with the job's position.
    fn take(&mut self, length: usize, entries: Result<OrderedFields, String>) -> RawJob {
        let position = self.next_position();
        self.advance(length);
        (position, entries)
    }

    /// Skips `length` bytes and reports an error on `line`.
    fn skip(&mut self, length: usize, line: usize, fault: String) -> RawJob {
        self.advance(length);
        (JobPosition { line, nth: 1 }, Err(fault))
    }

    /// Position of the next object.
    fn next_position(&mut self) -> JobPosition {
        let nth = if self.last.line == self.line { self.last.nth + 1 } else { 1 };
        self.last = JobPosition { line: self.line, nth };
        self.last
    }

    fn advance(&mut self, length: usize) {
        self.line += memchr_iter(b'\n', &self.text[self.at..self.at + length]).count();
        self.at += length;
    }
}

/// Formats a JSON parse error without its position.
fn describe(fault: &serde_json::Error, text: &[u8]) -> String {
    if fault.is_eof() && text.len() > MAX_JOB_BYTES {
        return format!("a job is longer than {MAX_JOB_BYTES} bytes");
    }
    format!("not JSON: {}", fault.to_string().split(" at line ").next().unwrap_or_default())
}

/// Whether `rest` is a valid continuation after an object: the end of the line or file, a comma, or another object or
/// array.
fn is_separator(rest: &[u8]) -> bool {
    let blank = rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r')).count();
    matches!(rest.get(blank), None | Some(b'\n' | b',' | b'{' | b'[' | 0x1a))
}

/// Whether the next line continues the current object: it is indented or starts with a closing bracket.
fn is_continued(rest: &[u8]) -> bool {
    matches!(rest, [b'\n', b' ' | b'\t' | b'}' | b']' | b'\r', ..])
}

/// The fields of a line in their order, with unparsed values.
pub(crate) struct OrderedFields(pub(crate) Vec<(String, Box<RawValue>)>);

impl<'de> Deserialize<'de> for OrderedFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<OrderedFields, D::Error> {
        struct InOrder;
        impl<'de> Visitor<'de> for InOrder {
            type Value = OrderedFields;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object such as {\"SERVICE\":\"sleep\",\"PARAMS\":{}}")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OrderedFields, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(OrderedFields(entries))
            }
        }
        deserializer.deserialize_map(InOrder)
    }
}

/// Builds a job from the fields of a JSON object.
fn job(fields: &JobFields, settings: &JobFileDefaults<'_>) -> Result<Submission, String> {
    if fields.text("TASK")?.is_some_and(|task| task != "SUBMIT") {
        return Err("unexpected `TASK`; expected \"SUBMIT\", or no `TASK`".to_owned());
    }
    let service = fields.text("SERVICE")?.ok_or("`SERVICE` is missing; expected the name of a service")?;
    let target = match fields.text("METHOD")? {
        // Accept `sleep.run`, as on the command line.
        None => service.parse::<ServiceMethod>().map_err(|error| format!("`SERVICE`: {error}"))?,
        Some(method) => {
            let name = |text, key| parse_name(text).map_err(|expected| format!("`{key}` is \"{text}\"; {expected}"));
            ServiceMethod { service: name(&service, "SERVICE")?, method: name(&method, "METHOD")? }
        }
    };
    let mut submit = (settings.defaults)(&target);
    if let Some(params) = fields.0.get("PARAMS") {
        let length = params.get().len();
        if length > MAX_JSON_BYTES {
            return Err(format!("`PARAMS` is {length} bytes; expected at most {MAX_JSON_BYTES}"));
        }
        submit.params = Json::new(params.get()).ok_or("`PARAMS` is not JSON")?;
    }
    if let Some(key) = fields.text("KEY")? {
        submit.key = Some(parse_key(&key).map_err(|expected| format!("`KEY`: {expected}"))?);
    }
    with_options(fields, Submission { submit, options: settings.options.clone() })
}

/// Overrides a job's options with those among the fields of a JSON object.
fn with_options(fields: &JobFields, mut job: Submission) -> Result<Submission, String> {
    for &JobOption { key, kind, .. } in JOB_OPTIONS {
        let Some(value) = fields.0.get(key) else { continue };
        let invalid = |why: InvalidInput| format!("`{key}`: {why}");
        let text = || read::<String>(key, value, "a string");
        let number = |min: u64, max: u64| match read(key, value, "a whole number")? {
            number if (min..=max).contains(&number) => Ok::<u64, String>(number),
            number => Err(format!("`{key}` is {number}; expected {min} to {max}")),
        };
        let millis = |min: u64, max: Duration| number(min, max.as_millis() as u64).map(Duration::from_millis);
        match kind {
            OptionKind::Switch(set) => set(&mut job, read(key, value, "true or false")?),
            OptionKind::Count(min, max, set) => set(&mut job, number(min.into(), max.into())? as u32),
            OptionKind::Time(min, max, _, set) => set(&mut job, millis(min, max)?),
            OptionKind::Size(set) => set(&mut job, parse_memory(value.get().trim_matches('"')).map_err(invalid)?),
            OptionKind::Name(set) => set(&mut job, parse_name(&text()?).map_err(invalid)?),
            OptionKind::Batch(set) => set(&mut job, parse_name(&text()?).map_err(invalid)?),
            OptionKind::Paths(set) => set(&mut job, parse_checkpoint(&text()?).map_err(invalid)?),
            OptionKind::List(example, set) => {
                set(&mut job, read(key, value, &format!("a list such as [\"{example}\"]"))?).map_err(invalid)?;
            }
            OptionKind::Dependency => {}
        }
    }
    let names = |field: &str| {
        let Some(value) = fields.0.get(field) else { return Ok(Vec::new()) };
        After::read_names(value.get())
            .ok_or_else(|| format!("`{field}` is {}; expected {}", quote(value.get(), 40), After::FORM))
    };
    if fields.0.contains_key("AFTER") || fields.0.contains_key("AFTER_ANY") {
        let take = job.options.after.take().map(|after| after.take).unwrap_or_default();
        job.options.after = After::with_any(names("AFTER")?, names("AFTER_ANY")?);
        job.options.after.iter_mut().for_each(|after| after.take.clone_from(&take));
    }
    Ok(job)
}

fn read<T: DeserializeOwned>(key: &str, value: &RawValue, expected: &str) -> Result<T, String> {
    serde_json::from_str(value.get()).map_err(|_| format!("`{key}` is {}; expected {expected}", quote(value.get(), 40)))
}

/// The fields of a job by name. In the file, names may have any letter case.
struct JobFields(BTreeMap<String, Box<RawValue>>);

impl JobFields {
    fn new(OrderedFields(entries): OrderedFields) -> Result<JobFields, String> {
        let mut fields = BTreeMap::new();
        for (key, value) in entries {
            let name = key.to_ascii_uppercase();
            // Unknown fields are refused, because a misspelt `PARAMS` would start the wrong work.
            let listed = || ["SERVICE", "METHOD", "PARAMS"].into_iter().chain(JOB_OPTIONS.iter().map(|it| it.key));
            if listed().chain(["KEY", "TASK"]).all(|known| known != name) {
                let expected = Vec::from_iter(listed()).join(", ");
                return Err(format!("`{key}` is not a field of a job; expected {expected} and KEY"));
            }
            if fields.insert(name, value).is_some() {
                return Err(format!("`{key}` occurs twice in the job"));
            }
        }
        // Treat `null` as an absent field. This also works for PARAMS, whose default is `null`.
        fields.retain(|_, value| value.get() != "null");
        Ok(JobFields(fields))
    }

    fn text(&self, key: &str) -> Result<Option<String>, String> {
        self.0.get(key).map(|value| read(key, value, "a string")).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(target: &ServiceMethod) -> Submit {
        Submit {
            service: target.service.clone(),
            method: target.method.clone(),
            priority: 7,
            attempts: Some(2),
            ..mutirao_testing::scripted::submit(None)
        }
    }

    fn job(text: &str) -> Result<Submit, String> {
        let entries = serde_json::from_str(text).map_err(|error| describe_json_error(text, &error))?;
        let options = &JobOptions::default();
        let settings = JobFileDefaults { defaults: &defaults, options, command: CommandOptions::default() };
        Ok(super::job(&JobFields::new(entries)?, &settings)?.submit)
    }

    fn good(text: &str) -> Submit {
        job(text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    /// Returns the positions and services of the jobs in a file, and its errors.
    fn found(text: &[u8]) -> (Vec<String>, Vec<(usize, String)>) {
        let settings = JobFileDefaults {
            defaults: &defaults,
            options: &JobOptions::default(),
            command: CommandOptions::default(),
        };
        let mut reader = JobFileReader::new(text);
        let mut jobs = Vec::new();
        let mut bad = Vec::new();
        while let Some((position, checked)) = reader.next_job(&settings).unwrap() {
            assert!(reader.text.len() <= 2 * MAX_JOB_BYTES);
            match checked {
                Ok(draft) => jobs.push(format!("{position} {}", draft.submit.service)),
                Err(what) => bad.push((position.line, what)),
            }
        }
        (jobs, bad)
    }

    #[test]
    fn a_line_overrides_the_default_options() {
        let submit = good(r#"{"SERVICE":"a"}"#);
        assert_eq!((submit.service.as_str(), submit.method.as_str(), submit.params.as_str()), ("a", "run", "null"));
        assert_eq!((submit.priority, submit.attempts, submit.key), (7, Some(2), None));
        let submit = good(
            r#"{"task":"SUBMIT","service":"a","METHOD":"b","params":{"z":1.50,"a":123456789012345678901},"priority":0,
               "delay_ms":5,"TIMEOUT_MS":6,"attempts":9,"key":"k"}"#,
        );
        assert_eq!(submit.params.as_str(), r#"{"z":1.50,"a":123456789012345678901}"#, "as it stands there");
        assert_eq!((submit.priority, submit.attempts, submit.key.as_deref()), (0, Some(9), Some("k")));
        assert_eq!((submit.delay.as_millis(), submit.timeout.unwrap().as_millis()), (5, 6));
        assert_eq!(good(r#"{"SERVICE":"sleep.long"}"#).method.as_str(), "long");
        assert_eq!(good(r#"{"SERVICE":"a","METHOD":null,"PARAMS":null}"#).params.as_str(), "null");
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_reason() {
        for (text, what) in [
            ("{\"SERVICE\":x}", "expected value at column 12"),
            ("5", "an object such as"),
            ("{}", "`SERVICE` is missing"),
            (r#"{"SERVICE":5}"#, "`SERVICE` is 5; expected a string"),
            (r#"{"SERVICE":"a b"}"#, "`SERVICE`: `a b` is not a valid name"),
            (r#"{"SERVICE":"a.b","METHOD":"c"}"#, "`SERVICE` is \"a.b\""),
            (r#"{"SERVICE":"a","PRAMS":1}"#, "`PRAMS` is not a field"),
            (r#"{"SERVICE":"a","service":"b"}"#, "`service` occurs twice"),
            (r#"{"SERVICE":"a","PRIORITY":10}"#, "`PRIORITY` is 10; expected 0 to 9"),
            (r#"{"SERVICE":"a","PRIORITY":1.5}"#, "expected a whole number"),
            (r#"{"SERVICE":"a","ATTEMPTS":0}"#, "expected 1 to 100"),
            (r#"{"SERVICE":"a","TIMEOUT_MS":0}"#, "`TIMEOUT_MS` is 0"),
            (r#"{"SERVICE":"a","DELAY_MS":-1}"#, "whole number"),
            (r#"{"SERVICE":"a","KEY":""}"#, "`KEY`: expected 1 to 128 bytes"),
            (r#"{"SERVICE":"a","TASK":"CALL"}"#, "expected \"SUBMIT\""),
        ] {
            let error = job(text).unwrap_err();
            assert!(error.contains(what), "{text}: {error}");
        }
        let long = format!(r#"{{"SERVICE":"a","PARAMS":"{}"}}"#, "x".repeat(MAX_JSON_BYTES));
        assert!(job(&long).unwrap_err().contains("`PARAMS` is 61442 bytes"));
    }

    #[test]
    fn a_file_is_read_whole_and_bad_lines_keep_their_numbers() {
        let text = b"{\"SERVICE\":\"a\"}\r\n\n{\"SERVICE\":\nnonsense\n\xff\xfe\n{\"SERVICE\":\"b\"}";
        let (jobs, bad) = found(text);
        assert_eq!(jobs, ["1 a", "6 b"]);
        assert_eq!(bad.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [3, 4, 5]);
        assert!(bad[1].1.contains("`nonsense` is not a JSON object; expected an object such as"), "{bad:?}");
        assert!(bad[2].1.contains("not UTF-8"), "{bad:?}");
    }

    #[test]
    fn files_from_other_systems_may_be_joined() {
        let text = "{\"SERVICE\":\"a\"}\r{\"SERVICE\":\"b\"}\r\n\x1a\u{feff}{\"SERVICE\":\"c\"}\x1a";
        assert_eq!(found(text.as_bytes()), (vec!["1 a".to_owned(), "1.2 b".to_owned(), "2 c".to_owned()], vec![]));
    }

    #[test]
    fn arrays_objects_over_several_lines_and_several_in_a_line_are_read() {
        let pretty =
            b"[\r\n  {\r\n    \"SERVICE\": \"a\"\r\n  },\r\n  {\"SERVICE\": \"b\"}, {\"SERVICE\": \"c\"}\r\n]\r\n";
        assert_eq!(found(pretty), (vec!["2 a".to_owned(), "5 b".to_owned(), "5.2 c".to_owned()], vec![]));
        let objects = b"{\n  \"SERVICE\": \"a\"\n}\n{\n  \"SERVICE\": \"b\"\n}";
        assert_eq!(found(objects).0, ["1 a", "4 b"]);
        assert_eq!(found(b"{\"SERVICE\":\"a\"}{\"SERVICE\":\"b\"},\n{\"SERVICE\":\"c\"},").0, ["1 a", "1.2 b", "2 c"]);
        assert_eq!(found(b"[]"), (vec![], vec![]));
    }

    #[test]
    fn an_error_in_a_multiline_value_is_reported_once_with_its_line() {
        let (jobs, bad) = found(b"{\n  \"SERVICE\": \"a\",\n  \"PARAMS\": x\n}\n{\"SERVICE\":\"b\"}");
        assert_eq!((jobs, bad.len(), bad[0].0), (vec!["5 b".to_owned()], 1, 3));
        assert!(bad[0].1.contains("in the object that begins on line 1"), "{bad:?}");
        let (_, bad) = found(b"\n[\n  {\"SERVICE\": \"a\"},\n  {\"SERVICE\" \"b\"}\n]");
        assert!(bad.len() == 1 && bad[0].0 == 4 && bad[0].1.contains("in the array that begins on line 2"), "{bad:?}");
        let (_, bad) = found(b"[\n  {\"SERVICE\": \"S\xe3o\"}\n]");
        assert!(bad.len() == 1 && bad[0].0 == 2 && bad[0].1.contains("not UTF-8 at byte 17"), "{bad:?}");
        let (jobs, bad) = found(b"[{\"SERVICE\": \"a\"},\n 5]");
        assert!(jobs.len() == 1 && bad.len() == 1 && bad[0].0 == 2, "{bad:?}");
        // A truncated line does not affect the next one.
        assert_eq!(found(b"{\"SERVICE\":\"a\n{\"SERVICE\":\"b\"}").0, ["2 b"]);
        assert!(found(b"{\"SERVICE\":\"a\"} x").0.is_empty(), "a bad line is left out as a whole");
    }

    #[test]
    fn long_files_and_arrays_are_read_in_parts() {
        let job = format!("{{\"SERVICE\":\"a\",\"KEY\":\"own\",\"PARAMS\":\"{}\"}}", "é".repeat(5000));
        let jobs = vec![job; 500];
        for (text, last) in [(jobs.join("\n"), "500 a"), (format!("[{}]", jobs.join(", ")), "1.500 a")] {
            let (jobs, bad) = found(text.as_bytes());
            assert_eq!((jobs.len(), jobs[499].as_str(), bad), (500, last, vec![]));
        }
    }

    #[test]
    fn an_oversized_job_is_a_single_error() {
        let long = format!("{{\"SERVICE\":\"a\",\"PARAMS\":\"{}\"}}", "x".repeat(3 * MAX_JOB_BYTES));
        let (jobs, bad) = found(format!("{long}\n{{\"SERVICE\":\"b\"}}").as_bytes());
        assert!(jobs == ["2 b"] && bad.len() == 1 && bad[0].1.contains("too long"), "{bad:?}");
        let (_, bad) = found(format!("[{long}]").as_bytes());
        assert!(bad.len() == 1 && bad[0].1.contains("a job is longer than"), "{bad:?}");
        assert_eq!(found(b"[{\"SERVICE\":\"a\"},").1.len(), 1, "an array that is cut short is an error");
    }
}
