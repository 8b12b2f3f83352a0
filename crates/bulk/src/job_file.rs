//! Reads a file of jobs and checks all of it before anything is sent. The usual form is one JSON object on each line.
//! Arrays and objects over several lines are also accepted if they are unambiguous.

use std::fmt;
use std::time::Duration;

use memchr::{memchr, memchr_iter};
use mutirao_api::ask::line;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::Target;
use mutirao_wire::text::not_utf8;
use mutirao_wire::{
    Body, JobOptions, Json, MAX_ATTEMPTS, MAX_DELAY, MAX_JSON_BYTES, MAX_PRIORITY, Message, RequestId, ServiceName,
    Submit, quote,
};
use serde::de::{Deserialize, DeserializeOwned, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::fields::{json_fault, keeping_output, parse_batch, parse_key, parse_name};

/// Position of a job in its file: the line where it begins, and its number among the jobs that begin there, both from
/// 1. Shown as `12`, or `12.2` for the second job of a line. Also used as the `ID` of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The line, from 1.
    pub line: usize,
    /// The number among the jobs of that line, from 1.
    pub nth: usize,
}

impl Place {
    /// Parses the displayed form.
    pub fn parse(text: &str) -> Option<Place> {
        let (line, nth) = text.split_once('.').unwrap_or((text, "1"));
        Some(Place { line: line.parse().ok()?, nth: nth.parse().ok()? })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Place { line, nth } = self;
        if *nth == 1 { write!(f, "{line}") } else { write!(f, "{line}.{nth}") }
    }
}

/// The jobs of a file, encoded as the lines to send.
#[derive(Debug, Default)]
pub struct Jobs {
    bytes: Vec<u8>,
    /// End of each line in `bytes`.
    ends: Vec<usize>,
    places: Vec<Place>,
    /// First job of each service.
    firsts: SortedMap<usize, ServiceName>,
    services: SortedSet<ServiceName>,
    /// Keys that the file specifies.
    keys: SortedMap<Place, String>,
}

impl Jobs {
    /// Number of jobs.
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether there is no job to send.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The encoded line of a job.
    pub fn line(&self, job: usize) -> &[u8] {
        let start = job.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[job]]
    }

    /// Position of a job in the file.
    pub fn place(&self, job: usize) -> Place {
        self.places[job]
    }

    /// The job with this request id.
    pub fn find(&self, id: &RequestId) -> Option<usize> {
        self.places.binary_search(&Place::parse(id.as_str())?).ok()
    }

    /// The service of a job, if it is the first job of that service.
    pub fn first_of(&self, job: usize) -> Option<&ServiceName> {
        self.firsts.get(&job)
    }

    /// The key that the file specifies for a job, even if that job is not sent again.
    pub fn key(&self, place: Place) -> Option<&str> {
        self.keys.get(&place).map(String::as_str)
    }

    fn push(&mut self, place: Place, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.ends.push(self.bytes.len());
        self.places.push(place);
    }
}

/// Errors in a file, each with its line.
pub type Faults = Vec<(usize, String)>;

/// Reads all jobs: one object on each line, objects over several lines, or arrays of objects. `run` is the prefix for
/// keys of jobs that specify none. Jobs for which `is_done` is true are skipped.
pub fn read(
    text: &[u8],
    run: &str,
    is_done: &dyn Fn(&str) -> bool,
    defaults: &dyn Fn(&Target) -> Submit,
    options: &JobOptions,
) -> (Jobs, Faults) {
    let (mut jobs, mut bad) = (Jobs::default(), Vec::new());
    let mut reader = Reader { text, at: 0, line: 1, last: Place { line: 0, nth: 0 } };
    while let Some(next) = reader.next() {
        for (place, entries) in next {
            let added = entries.and_then(|entries| {
                let fields = Fields::new(entries)?;
                let mut submit = job(&fields, defaults)?;
                let options = keeping_output(&submit, job_options(&fields, options)?);
                let id = place.to_string();
                if let Some(key) = &submit.key {
                    jobs.keys.insert(place, key.clone());
                }
                if is_done(&id) {
                    return Ok(());
                }
                // The key makes it safe to send a job again after a lost connection or an interrupted run.
                submit.key.get_or_insert_with(|| format!("{run}-{id}"));
                if jobs.services.insert(submit.service.clone()) {
                    jobs.firsts.insert(jobs.len(), submit.service.clone());
                }
                let message = Message { id: RequestId::new(id), body: Body::submit(submit, options) };
                line(&message).map(|line| jobs.push(place, &line)).map_err(|error| error.to_string())
            });
            bad.extend(added.err().map(|what| (place.line, what)));
        }
    }
    (jobs, bad)
}

/// The objects that begin at one position: one, or those of an array. Each is the fields of a job or an error.
type Next = Vec<(Place, Result<Entries, String>)>;

/// Splits a file into JSON objects.
struct Reader<'a> {
    text: &'a [u8],
    /// Current position, and its line from 1.
    at: usize,
    line: usize,
    last: Place,
}

impl Reader<'_> {
    fn next(&mut self) -> Option<Next> {
        // Commas may remain between objects that were copied from an array.
        while let Some(byte) = self.text.get(self.at).filter(|byte| byte.is_ascii_whitespace() || **byte == b',') {
            self.line += usize::from(*byte == b'\n');
            self.at += 1;
        }
        let rest = &self.text[self.at..];
        if rest.is_empty() {
            return None;
        }
        let end = memchr(b'\n', rest).unwrap_or(rest.len());
        if rest[0] == b'[' {
            return Some(self.array(rest));
        }
        let text = match str::from_utf8(&rest[..end]) {
            Ok(text) => text.trim_end(),
            Err(error) => return Some(self.skip(end, self.line, not_utf8(error))),
        };
        let error = match serde_json::from_str(text) {
            Ok(entries) => return Some(self.take(end, entries)),
            Err(error) => error,
        };
        if rest[0] != b'{' {
            let expected = "expected an object such as {\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":5}} for each job";
            return Some(self.skip(end, self.line, format!("`{}` is not a JSON object; {expected}", quote(text, 40))));
        }
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<Entries>();
        match values.next() {
            Some(Ok(entries)) if is_separator(&rest[values.byte_offset()..]) => {
                let end = values.byte_offset();
                Some(self.take(end, entries))
            }
            // The object spans several lines. Skip all of them, so that they are not reported as separate errors.
            Some(Err(fault)) if fault.line() > 1 && is_continued(&rest[end..]) => {
                let (what, begin) = (fault.to_string(), self.line);
                let what = what.split(" at line ").next().unwrap_or_default().to_owned();
                let (line, column) = (begin + fault.line() - 1, fault.column());
                let mut length = end;
                while is_continued(&rest[length..]) {
                    length += 1 + memchr(b'\n', &rest[length + 1..]).unwrap_or(rest.len() - length - 1);
                }
                let text = format!("not JSON: {what} at column {column}, in the object that begins on line {begin}");
                Some(self.skip(length, line, text))
            }
            _ => Some(self.skip(end, self.line, json_fault(text, &error))),
        }
    }

    /// Reads the objects of an array.
    fn array(&mut self, rest: &[u8]) -> Next {
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<Vec<&RawValue>>();
        match values.next() {
            Some(Ok(items)) => {
                let begin = self.at;
                let next = items.into_iter().map(|item| {
                    // Each item is a slice of the file, so its address gives its position.
                    let at = item.get().as_ptr() as usize - self.text.as_ptr() as usize;
                    self.advance(at - self.at);
                    let entries = serde_json::from_str(item.get()).map_err(|error| json_fault(item.get(), &error));
                    (self.place(), entries)
                });
                let next = next.collect();
                self.advance(begin + values.byte_offset() - self.at);
                next
            }
            _ if str::from_utf8(rest).is_err() => {
                // The parser would report invalid UTF-8 as an invalid escape.
                let good = str::from_utf8(rest).map_or_else(|error| error.valid_up_to(), str::len);
                let start = memchr::memrchr(b'\n', &rest[..good]).map_or(0, |end| end + 1);
                let end = memchr(b'\n', &rest[good..]).map_or(rest.len(), |end| good + end);
                let fault = str::from_utf8(&rest[start..end]).map_or_else(not_utf8, |_| String::new());
                let line = self.line + memchr_iter(b'\n', &rest[..good]).count();
                self.skip(rest.len(), line, fault)
            }
            fault => {
                let begin = self.line;
                let error = fault.and_then(Result::err);
                let line = begin + error.as_ref().map_or(1, serde_json::Error::line).max(1) - 1;
                let what = error.map(|error| error.to_string()).unwrap_or_default();
                let what = what.split(" at line ").next().unwrap_or_default();
                self.skip(rest.len(), line, format!("not JSON: {what}, in the array that begins on line {begin}"))
            }
        }
    }

    /// Accepts an object of this length.
    fn take(&mut self, length: usize, entries: Entries) -> Next {
        let place = self.place();
        self.advance(length);
        vec![(place, Ok(entries))]
    }

    /// Skips `length` bytes and reports an error on `line`.
    fn skip(&mut self, length: usize, line: usize, fault: String) -> Next {
        self.advance(length);
        vec![(Place { line, nth: 1 }, Err(fault))]
    }

    /// Position of the next object.
    fn place(&mut self) -> Place {
        let nth = if self.last.line == self.line { self.last.nth + 1 } else { 1 };
        self.last = Place { line: self.line, nth };
        self.last
    }

    fn advance(&mut self, length: usize) {
        self.line += memchr_iter(b'\n', &self.text[self.at..self.at + length]).count();
        self.at += length;
    }
}

/// Whether another object may begin here.
fn is_separator(rest: &[u8]) -> bool {
    let blank = rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r')).count();
    matches!(rest.get(blank), None | Some(b'\n' | b',' | b'{' | b'['))
}

/// Whether the next line continues the current object: it is indented or starts with a closing bracket.
fn is_continued(rest: &[u8]) -> bool {
    matches!(rest, [b'\n', b' ' | b'\t' | b'}' | b']' | b'\r', ..])
}

/// The fields of a line in their order, with unparsed values.
struct Entries(Vec<(String, Box<RawValue>)>);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Entries, D::Error> {
        struct Read;
        impl<'de> Visitor<'de> for Read {
            type Value = Entries;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object such as {\"SERVICE\":\"sleep\",\"PARAMS\":{}}")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entries, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Entries(entries))
            }
        }
        deserializer.deserialize_map(Read)
    }
}

/// Builds the job of an object.
fn job(fields: &Fields, defaults: &dyn Fn(&Target) -> Submit) -> Result<Submit, String> {
    if fields.text("TASK")?.is_some_and(|task| task != "SUBMIT") {
        return Err("unexpected `TASK`; expected \"SUBMIT\", or no `TASK`".to_owned());
    }
    let service = fields.text("SERVICE")?.ok_or("`SERVICE` is missing; expected the name of a service")?;
    let target = match fields.text("METHOD")? {
        // Accept `sleep.run`, as on the command line.
        None => service.parse::<Target>().map_err(|error| format!("`SERVICE`: {error}"))?,
        Some(method) => {
            let name = |text: &str, field: &str| {
                ServiceName::new(text)
                    .ok_or_else(|| format!("`{field}` is \"{text}\"; expected 1 to 64 letters, digits, _ and -"))
            };
            Target { service: name(&service, "SERVICE")?, method: name(&method, "METHOD")? }
        }
    };
    let mut submit = defaults(&target);
    if let Some(params) = fields.0.get("PARAMS") {
        let length = params.get().len();
        if length > MAX_JSON_BYTES {
            return Err(format!("`PARAMS` is {length} bytes; expected at most {MAX_JSON_BYTES}"));
        }
        submit.params = Json::new(params.get()).ok_or("`PARAMS` is not JSON")?;
    }
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    submit.priority = fields.number("PRIORITY", 0, MAX_PRIORITY.into())?.unwrap_or(submit.priority);
    submit.delay = fields.number("DELAY_MS", 0, millis(MAX_DELAY))?.map_or(submit.delay, Duration::from_millis);
    let timeout = fields.number("TIMEOUT_MS", 1, millis(mutirao_wire::MAX_JOB_TIME))?;
    submit.timeout = timeout.map(Duration::from_millis).or(submit.timeout);
    submit.attempts = fields.number("ATTEMPTS", 1, MAX_ATTEMPTS.into())?.or(submit.attempts);
    if let Some(key) = fields.text("KEY")? {
        submit.key = Some(parse_key(&key).map_err(|expected| format!("`KEY`: {expected}"))?);
    }
    Ok(submit)
}

/// The options of the job of an object.
fn job_options(fields: &Fields, defaults: &JobOptions) -> Result<JobOptions, String> {
    let name = |field: &str, parse: fn(&str) -> Result<ServiceName, &'static str>| {
        fields.text(field)?.map(|text| parse(&text).map_err(|expected| format!("`{field}`: {expected}"))).transpose()
    };
    let mut options = defaults.clone();
    options.batch = name("BATCH", parse_batch)?.or(options.batch);
    options.queue = name("QUEUE", parse_name)?.or(options.queue);
    options.retry_on_exit = fields.read("RETRY_ON_EXIT", "true or false")?.unwrap_or(options.retry_on_exit);
    options.copies = fields.number("COPIES", 1, 2)?.or(options.copies);
    options.local = fields.read("LOCAL", "true or false")?.unwrap_or(options.local);
    Ok(options)
}

/// The fields that a job may have. Unknown ones are refused, because a misspelt `PARAMS` would start the wrong work.
const FIELDS: [&str; 14] = [
    "SERVICE",
    "METHOD",
    "PARAMS",
    "PRIORITY",
    "DELAY_MS",
    "TIMEOUT_MS",
    "ATTEMPTS",
    "BATCH",
    "QUEUE",
    "RETRY_ON_EXIT",
    "COPIES",
    "LOCAL",
    "KEY",
    "TASK",
];

/// The fields of a job by name. In the file, names may have any letter case.
struct Fields(SortedMap<String, Box<RawValue>>);

impl Fields {
    fn new(Entries(entries): Entries) -> Result<Fields, String> {
        let mut fields = SortedMap::new();
        for (key, value) in entries {
            let name = key.to_ascii_uppercase();
            if !FIELDS.contains(&name.as_str()) {
                let expected = FIELDS[..11].join(", ");
                return Err(format!("`{key}` is not a field of a job; expected {expected} and KEY"));
            }
            if fields.insert(name, value).is_some() {
                return Err(format!("`{key}` occurs twice in the job"));
            }
        }
        // `null` means that the field is not set. For PARAMS this is the same, since its default is `null`.
        fields.retain(|_, value| value.get() != "null");
        Ok(Fields(fields))
    }

    fn read<T: DeserializeOwned>(&self, name: &str, expected: &str) -> Result<Option<T>, String> {
        let Some(value) = self.0.get(name) else { return Ok(None) };
        let wrong = |_| format!("`{name}` is {}; expected {expected}", quote(value.get(), 40));
        serde_json::from_str(value.get()).map(Some).map_err(wrong)
    }

    fn text(&self, name: &str) -> Result<Option<String>, String> {
        self.read(name, "a string")
    }

    /// A whole number from `least` to `most`, which `T` can hold.
    fn number<T: TryFrom<u64>>(&self, name: &str, least: u64, most: u64) -> Result<Option<T>, String> {
        let Some(number) = self.read::<u64>(name, "a whole number")? else { return Ok(None) };
        let fitting = Some(number).filter(|number| (least..=most).contains(number)).and_then(|it| T::try_from(it).ok());
        fitting.map(Some).ok_or_else(|| format!("`{name}` is {number}; expected {least} to {most}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(target: &Target) -> Submit {
        Submit {
            service: target.service.clone(),
            method: target.method.clone(),
            priority: 7,
            attempts: Some(2),
            ..mutirao_api::scripted::submit(None)
        }
    }

    fn job(text: &str) -> Result<Submit, String> {
        let entries = serde_json::from_str(text).map_err(|error| json_fault(text, &error))?;
        super::job(&Fields::new(entries)?, &defaults)
    }

    fn good(text: &str) -> Submit {
        job(text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    /// Returns the positions and services of the jobs in a file, and its errors.
    fn found(text: &[u8]) -> (Vec<String>, Faults) {
        let (jobs, bad) = read(text, "run", &|_| false, &defaults, &JobOptions::default());
        let shown = (0..jobs.len()).map(|job| {
            let line: serde_json::Value = serde_json::from_slice(jobs.line(job)).unwrap();
            assert_eq!(jobs.find(&RequestId::new(line["ID"].as_str().unwrap()).unwrap()), Some(job));
            assert_eq!(line["KEY"], format!("run-{}", jobs.place(job)));
            format!("{} {}", jobs.place(job), line["SERVICE"].as_str().unwrap())
        });
        (shown.collect(), bad)
    }

    #[test]
    fn a_line_says_what_differs_from_the_options() {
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
    fn what_is_wrong_with_a_line_is_said() {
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
    fn a_fault_in_what_goes_over_several_lines_is_one_fault_with_its_line() {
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
    fn jobs_of_an_interrupted_run_are_left_out_and_the_others_keep_their_keys() {
        let text = b"{\"SERVICE\":\"a\"}\n{\"SERVICE\":\"a\"}\n{\"SERVICE\":\"a\",\"KEY\":\"own\"}";
        let (jobs, _) = read(text, "run", &|place| place == "1", &defaults, &JobOptions::default());
        let key = |job| serde_json::from_slice::<serde_json::Value>(jobs.line(job)).unwrap()["KEY"].clone();
        assert_eq!((jobs.len(), key(0), key(1)), (2, "run-2".into(), "own".into()));
        assert_eq!((jobs.key(jobs.place(0)), jobs.key(jobs.place(1))), (None, Some("own")));
        assert_eq!((jobs.first_of(0).map(ServiceName::as_str), jobs.first_of(1)), (Some("a"), None));
    }

    #[test]
    fn the_lines_that_are_sent_are_kept_apart() {
        let mut jobs = Jobs::default();
        for (line, text) in [(1, "one\n"), (4, ""), (5, "five\n")] {
            jobs.push(Place { line, nth: 1 }, text.as_bytes());
        }
        assert_eq!((jobs.line(0), jobs.line(1), jobs.line(2)), (&b"one\n"[..], &b""[..], &b"five\n"[..]));
    }
}
