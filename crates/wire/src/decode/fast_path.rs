//! A fast reader for the lines that busy nodes receive most: SUBMIT, CALL and the STATUS of an attempt at a master, and
//! JOB and the ACK of an attempt at a worker.
//!
//! The fast path accepts only the fields that native nodes write in these lines, in any order and without duplicates.
//! Strings must have no escapes, integers no signs, and there must be no blanks between fields.
//!
//! Every other line, in particular any invalid one, is left to the general reader, so that only one reader decides what
//! is invalid and words the errors.
//!
//! The fast path may reject any line, but must decode the lines it accepts exactly as the general reader does. The
//! tests check this.

use std::sync::Arc;
use std::time::Duration;

use memchr::memchr2;

use crate::declaration::codecs::ms;
use crate::declaration::declare::FieldValue;
use crate::declaration::scan::{plain_prefix_len, value_length};
use crate::{
    Attempt, Body, Call, DEFAULT_CALL, DEFAULT_PRIORITY, JobId, JobOptions, JobOrder, Json, MAX_ATTEMPTS, MAX_CALL,
    MAX_DELAY, MAX_ID_BYTES, MAX_JSON_BYTES, MAX_PRIORITY, MAX_WAIT, Message, RequestId, ServerId, ServiceName,
    StatusAck, Submission, Submit, Watch, WorkerStatus,
};

/// Consumes a SUBMIT, a CALL or an attempt's STATUS, followed by `end`, from the front of `text`. On `None`, nothing is
/// consumed and the caller falls back to the general reader.
///
/// `worker` converts the worker id of a STATUS, and may reject it.
#[inline(always)]
pub(crate) fn read(text: &mut &str, end: &str, worker: impl Fn(&str) -> Option<ServerId>) -> Option<Message> {
    let mut line = TextCursor(text);
    let (id, body, mut rest) = if line.eat("{\"TASK\":\"SUBMIT\"") {
        submit(line).map(|(id, submit, rest)| (id, Body::Submit(submit), rest))?
    } else if line.eat("{\"TASK\":\"CALL\"") {
        call(line).map(|(id, call, rest)| (id, Body::Call(call), rest))?
    } else {
        status(line, worker).map(|(id, status, rest)| (id, Body::WorkerStatus(status), rest))?
    };
    *text = rest.eat(end).then_some(rest.0)?;
    Some(Message { id: id.and_then(RequestId::new), body })
}

/// Reads a JOB or the ACK of an attempt. On `None`, the caller falls back to the general reader.
pub(super) fn read_at_worker(text: &str) -> Option<Message> {
    let mut line = TextCursor(text);
    if line.eat("{\"TASK\":\"JOB\"") {
        assignment(line).map(|order| Message::plain(Body::Job(Arc::new(order))))
    } else if line.eat("{\"STATUS\":\"ACK\"") {
        ack(line).map(|ack| Message::plain(Body::StatusAck(Box::new(ack))))
    } else {
        None
    }
}

/// A parsed object's `ID`, its content, and the remaining input. This is cheaper to move than a whole message.
type ParsedObject<'a, T> = Option<(Option<&'a str>, Box<T>, TextCursor<'a>)>;

/// Parses the rest of an object into one variable per key. Returns `None` from the enclosing function on an unknown or
/// duplicate key, or an invalid value. Keys that arrive in the listed order are parsed in a single pass.
macro_rules! fields {
    ($line:ident: $($key:literal => $name:ident = $value:expr;)+) => {
        $( let mut $name = None; )+
        loop {
            let before = $line.0.len();
            $( if $line.eat(concat!(",\"", $key, "\":")) {
                $name.is_none().then_some(())?;
                $name = Some($value?);
                if $line.eat("}") {
                    break;
                }
            } )+
            ($line.0.len() < before).then_some(())?;
        }
    };
}

fn submit(mut line: TextCursor<'_>) -> ParsedObject<'_, Submission> {
    fields! { line:
        "ID" => id = line.text().filter(|id| id.len() <= MAX_ID_BYTES);
        "SERVICE" => service = line.text();
        "METHOD" => method = line.text();
        "PARAMS" => params = line.json();
        "PRIORITY" => priority = line.number(0, MAX_PRIORITY.into());
        "DELAY_MS" => delay = line.number(0, ms(MAX_DELAY));
        "TIMEOUT_MS" => timeout = line.number(1, ms(crate::MAX_JOB_TIME));
        "ATTEMPTS" => attempts = line.number(1, MAX_ATTEMPTS.into());
        "KEY" => key = line.text().filter(|key| ServerId::new(*key).is_some());
        "WAIT_MS" => wait = line.number(0, ms(MAX_WAIT));
        "OUTPUT" => output = line.flag();
        "FOLLOW" => follow = line.flag();
        "HOPS" => hops = line.number(0, u32::MAX.into());
    }
    let submit = Submit {
        service: ServiceName::new(service?)?,
        method: match method {
            None | Some("run") => ServiceName::run(),
            Some(method) => ServiceName::new(method)?,
        },
        params: Json::from_single_line(params.unwrap_or("null")),
        priority: priority.unwrap_or(DEFAULT_PRIORITY),
        delay: delay.map_or(Duration::ZERO, Duration::from_millis),
        timeout: timeout.map(Duration::from_millis),
        attempts,
        key: key.map(str::to_owned),
        wait: wait.map(Duration::from_millis),
        output: Watch::of(output.unwrap_or_default(), false),
        follow: follow.unwrap_or_default(),
        hops: hops.unwrap_or_default(),
        ignored: None,
    };
    Some((id, Box::new(Submission { submit, options: JobOptions::default() }), line))
}

fn call(mut line: TextCursor<'_>) -> ParsedObject<'_, Call> {
    fields! { line:
        "ID" => id = line.text().filter(|id| id.len() <= MAX_ID_BYTES);
        "SERVICE" => service = line.text();
        "METHOD" => method = line.text();
        "PARAMS" => params = line.json();
        "TIMEOUT_MS" => timeout = line.number(1, ms(MAX_CALL));
        "HOPS" => hops = line.number(0, u32::MAX.into());
    }
    let call = Call {
        service: ServiceName::new(service?)?,
        method: ServiceName::new(method.unwrap_or("run"))?,
        params: Json::from_single_line(params.unwrap_or("null")),
        timeout: timeout.map_or(DEFAULT_CALL, Duration::from_millis),
        hops: hops.unwrap_or_default(),
        ignored: None,
    };
    Some((id, Box::new(call), line))
}

fn status(mut line: TextCursor<'_>, id_of: impl Fn(&str) -> Option<ServerId>) -> ParsedObject<'_, WorkerStatus> {
    let ok = line.eat("{\"STATUS\":\"OK\",\"TASK\":\"JOB\"");
    (ok || line.eat("{\"STATUS\":\"NOK\",\"TASK\":\"JOB\"")).then_some(())?;
    fields! { line:
        "ID" => id = line.text().filter(|id| id.len() <= MAX_ID_BYTES);
        "WORKER_UUID" => worker = line.text();
        "JOB_ID" => job_id = line.text();
        "ATTEMPT" => attempt = line.number(0, u32::MAX.into());
        "RETRY" => retry = line.flag();
        "RESULT" => result = line.json();
        "DETAIL" => detail = line.text();
    }
    let status = WorkerStatus {
        attempt: Some(Attempt { attempt: attempt?, job_id: JobId::new(job_id?)? }),
        worker: Some(id_of(worker?)?),
        ok,
        result: result.map(Json::from_single_line),
        detail: detail.map(str::to_owned),
        retry: retry.unwrap_or(true),
        cause: None,
    };
    Some((id, Box::new(status), line))
}

fn assignment(mut line: TextCursor<'_>) -> Option<JobOrder> {
    fields! { line:
        "JOB_ID" => job_id = line.text();
        "ATTEMPT" => attempt = line.number(0, u32::MAX.into());
        "CALL" => call = line.flag();
        "SERVICE" => service = line.text();
        "METHOD" => method = line.text();
        "PARAMS" => params = line.json();
        "TIMEOUT_MS" => timeout = line.number(0, ms(crate::MAX_JOB_TIME));
        "OUTPUT" => output = line.flag();
        "FILES" => files = line.json().and_then(FieldValue::read_json);
    }
    line.0.is_empty().then_some(())?;
    Some(JobOrder {
        attempt: Attempt { attempt: attempt?, job_id: JobId::new(job_id?)? },
        call: call.unwrap_or_default(),
        service: ServiceName::new(service?)?,
        method: ServiceName::new(method?)?,
        params: Json::from_single_line(params.unwrap_or("null")),
        timeout: Duration::from_millis(timeout?),
        output: Watch::of(output.unwrap_or_default(), false),
        files,
    })
}

fn ack(mut line: TextCursor<'_>) -> Option<StatusAck> {
    fields! { line:
        "WORKER_UUID" => worker = line.text();
        "JOB_ID" => job_id = line.text();
        "ATTEMPT" => attempt = line.number(0, u32::MAX.into());
    }
    line.0.is_empty().then_some(())?;
    let attempt = Attempt { attempt: attempt?, job_id: JobId::new(job_id?)? };
    Some(StatusAck { worker: worker.and_then(ServerId::new), attempt: Some(attempt) })
}

/// The unread remainder of a line.
struct TextCursor<'a>(&'a str);

// All these methods are inlined, so that the position stays in registers and keys are compared as constants.
impl<'a> TextCursor<'a> {
    /// Consumes `word` if it comes next.
    #[inline(always)]
    fn eat(&mut self, word: &str) -> bool {
        let Some(rest) = self.0.strip_prefix(word) else { return false };
        self.0 = rest;
        true
    }

    /// Parses a string without escapes.
    #[inline(always)]
    fn text(&mut self) -> Option<&'a str> {
        let rest = self.0.strip_prefix('"')?;
        let (text, rest) = rest.split_at_checked(plain_prefix_len(rest.as_bytes()))?;
        self.0 = rest.strip_prefix('"')?;
        Some(text)
    }

    /// Consumes any JSON value of at most [`MAX_JSON_BYTES`] without line breaks, and returns its raw text.
    #[inline(always)]
    fn json(&mut self) -> Option<&'a str> {
        let before = self.0;
        let length = match self.text() {
            Some(text) => text.len() + 2,
            None => value_length(before).filter(|end| memchr2(b'\n', b'\r', &before.as_bytes()[..*end]).is_none())?,
        };
        let (value, rest) = before.split_at_checked(length)?;
        self.0 = rest;
        (value.len() <= MAX_JSON_BYTES).then_some(value)
    }

    /// Parses an integer in `min..=max`. To avoid overflow, `max` must be far below `u64::MAX`.
    #[inline(always)]
    fn number<T: TryFrom<u64>>(&mut self, min: u64, max: u64) -> Option<T> {
        let mut number = 0;
        let mut count = 0;
        while let Some(digit @ b'0'..=b'9') = self.0.as_bytes().get(count) {
            number = 10 * number + u64::from(digit - b'0');
            count += 1;
            (number <= max).then_some(())?;
        }
        if count == 0 || number < min || (count > 1 && self.0.starts_with('0')) {
            return None;
        }
        self.0 = self.0.get(count..)?;
        number.try_into().ok()
    }

    /// Parses `true` or `false`.
    #[inline(always)]
    fn flag(&mut self) -> Option<bool> {
        if self.eat("true") { Some(true) } else { self.eat("false").then_some(false) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{read_from, read_slow_path};
    use super::*;
    use crate::encode;

    /// Returns whether the fast path accepts `line`. Fails if it decodes the line differently from the general reader.
    fn agrees_with_general_reader(line: &[u8]) -> Result<bool, String> {
        let Ok(line) = str::from_utf8(line) else { return Ok(false) };
        if read(&mut { line }, "", |id| ServerId::new(id)).or_else(|| read_at_worker(line)).is_none() {
            // Only the general reader sees this line, so there is nothing to compare. It must still not panic.
            let _ = read_from(line.as_bytes(), ServerId::new("w").as_ref());
            return Ok(read(&mut format!("{line}\n").as_str(), "\n", |id| ServerId::new(id)).is_some());
        }
        for worker in [None, ServerId::new("w"), ServerId::new("another")] {
            let found = read_from(line.as_bytes(), worker.as_ref());
            let general = read_slow_path(line, worker.as_ref());
            if general != found {
                return Err(format!("{line:?}: {found:?}, and the general reader {general:?}"));
            }
        }
        let at_master = read(&mut format!("{line}\n").as_str(), "\n", |id| ServerId::new(id));
        Ok(at_master.or_else(|| read_at_worker(line)).is_some())
    }

    #[test]
    fn lines_of_clients_and_native_workers_take_the_fast_path() {
        for line in [
            r#"{"TASK":"SUBMIT","ID":"7","SERVICE":"bench","WAIT_MS":60000,"PARAMS":"0123456789abcdef"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a"}"#,
            r#"{"TASK":"CALL","ID":"7","SERVICE":"a","METHOD":"b","PARAMS":{"n":1},"TIMEOUT_MS":5,"HOPS":1}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","METHOD":"b","PARAMS":{"n":[1,-2.5e+3,{"a\"b":"\u00e9\\"}, true ,null]},"KEY":"é"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","PARAMS":"\n","OUTPUT":true}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"3fa9c1d2-7-42","ATTEMPT":1,"RESULT":"x"}"#,
            r#"{"STATUS":"NOK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"3fa9c1d2-7-42","ATTEMPT":0,"RETRY":false,"DETAIL":"é"}"#,
        ] {
            assert_eq!(agrees_with_general_reader(line.as_bytes()), Ok(true), "{line}");
        }
    }

    #[test]
    fn lines_that_this_node_writes_take_the_fast_path() {
        let name = |text: &str| ServiceName::new(text).unwrap();
        let whole = Submit {
            priority: 9,
            delay: MAX_DELAY,
            timeout: Some(MAX_WAIT),
            attempts: Some(MAX_ATTEMPTS),
            key: Some("k".to_owned()),
            wait: Some(MAX_WAIT),
            output: Watch::Text,
            follow: true,
            hops: 3,
            ..Submit::new(name("a"), name("b"), Json::new("[1,{}]").unwrap())
        };
        let attempt = Attempt { job_id: JobId::new("3fa9c1d2-7-42").unwrap(), attempt: u32::MAX };
        let status = WorkerStatus {
            worker: ServerId::new("w"),
            ok: false,
            result: Json::new("null"),
            detail: Some("it \u{e9}".to_owned()),
            retry: false,
            attempt: Some(attempt),
            cause: None,
        };
        let bodies = [
            Body::from(whole),
            Body::from(Submit::new(name("a"), name("run"), Json::null())),
            Body::WorkerStatus(Box::new(WorkerStatus { ok: true, retry: true, detail: None, ..status.clone() })),
            Body::WorkerStatus(Box::new(status)),
        ];
        for body in bodies {
            let message = Message { id: RequestId::new("7"), body };
            let mut line = Vec::new();
            encode(&message, &mut line);
            let line = line.trim_ascii_end();
            assert_eq!(agrees_with_general_reader(line), Ok(true), "{}", String::from_utf8_lossy(line));
            assert_eq!(read_from(line, ServerId::new("w").as_ref()).unwrap().0, message);
        }
    }

    #[test]
    fn lines_from_master_to_worker_take_the_fast_path() {
        let attempt = Attempt { job_id: JobId::new("3fa9c1d2-7-42").unwrap(), attempt: 1 };
        let order = JobOrder {
            attempt: attempt.clone(),
            call: false,
            service: ServiceName::new("a").unwrap(),
            method: ServiceName::run(),
            params: Json::null(),
            timeout: crate::MAX_JOB_TIME,
            output: Watch::No,
            files: None,
        };
        let files = crate::files::FileInstructions::new(order.service.clone(), "f".into(), 1, "p".into());
        for body in [
            Body::Job(Arc::new(JobOrder { files: Some(Arc::new(files)), ..order.clone() })),
            Body::Job(Arc::new(JobOrder { call: true, output: Watch::Text, ..order.clone() })),
            Body::Job(Arc::new(order)),
            Body::StatusAck(Box::new(StatusAck { worker: None, attempt: Some(attempt.clone()) })),
            Body::StatusAck(Box::new(StatusAck { worker: ServerId::new("w"), attempt: Some(attempt) })),
        ] {
            let message = Message::plain(body);
            let mut line = Vec::new();
            encode(&message, &mut line);
            let line = str::from_utf8(line.trim_ascii_end()).unwrap();
            assert_eq!(read_at_worker(line), Some(message), "{line}");
            assert_eq!(agrees_with_general_reader(line.as_bytes()), Ok(true), "{line}");
        }
    }

    #[test]
    fn invalid_or_rare_lines_are_left_to_the_general_reader() {
        for line in [
            r#"{"TASK":"SUBMIT"}"#,
            r#"{"TASK":"SUBMIT","ID":"7"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a.b"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","SERVICE":"a"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","x":1}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","RESPONSE":"OK"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","PRIORITY":10}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","ATTEMPTS":0}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","TIMEOUT_MS":0}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","WAIT_MS":86400001}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","WAIT_MS":01}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","WAIT_MS":1.5}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","WAIT_MS":null}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","WAIT_MS":1111111111111111111}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a"}}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a"} "#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","#,
            r#"{"STATUS":"OK","TASK":"JOB","JOB_ID":"1","ATTEMPT":1}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","ATTEMPT":1}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"1"}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"","JOB_ID":"1","ATTEMPT":1}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"1 2","ATTEMPT":1}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"1","ATTEMPT":4294967296}"#,
            r#"{"STATUS":"OK","TASK":"QUERY","WORKER_UUID":"w","JOB_ID":"1","ATTEMPT":1}"#,
        ] {
            assert_eq!(agrees_with_general_reader(line.as_bytes()), Ok(false), "{line}");
        }
    }

    #[test]
    fn every_prefix_and_one_byte_mutation_agrees_with_the_general_reader() {
        for line in [
            r#"{"TASK":"SUBMIT","ID":"7","SERVICE":"a","PARAMS":[1,"\u12aF"],"KEY":"é","WAIT_MS":10,"OUTPUT":true}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"1-2","ATTEMPT":10,"RESULT":"\\","RETRY":false}"#,
            r#"{"TASK":"JOB","JOB_ID":"1","ATTEMPT":1,"SERVICE":"a","METHOD":"b","PARAMS":1,"TIMEOUT_MS":5}"#,
            r#"{"STATUS":"ACK","WORKER_UUID":"w","JOB_ID":"1","ATTEMPT":1}"#,
        ] {
            let line = line.as_bytes();
            assert_eq!(agrees_with_general_reader(line), Ok(true));
            for at in 0..line.len() {
                agrees_with_general_reader(&line[..at]).unwrap();
                agrees_with_general_reader(&[&line[..at], &line[at + 1..]].concat()).unwrap();
                for byte in 0..=255_u8 {
                    agrees_with_general_reader(&[&line[..at], &[byte], &line[at..]].concat()).unwrap();
                    agrees_with_general_reader(&[&line[..at], &[byte], &line[at + 1..]].concat()).unwrap();
                }
            }
        }
    }

    // The following constants are lists separated by `|`.
    const KEYS: &str = "ID|SERVICE|METHOD|PARAMS|WAIT_MS|PRIORITY|KEY|TIMEOUT_MS|ATTEMPTS|DELAY_MS|OUTPUT|FOLLOW|HOPS|\
                        WORKER_UUID|JOB_ID|ATTEMPT|RESULT|RETRY|DETAIL|CALL|BASE64|TASK|STATUS|RESPONSE|WAIT|x";
    const TEXTS: &str = r#""w"|"a"|"a-b"|"a.b"|""|"é"|"\u200b"|"\n"|"1 2""#;
    const NUMBERS: &str =
        "0|1|4|9|10|100|101|01|-1|1.0|1e3|86400000|86400001|2592000000|4294967295|4294967296|31536000000|31536000001";
    const OTHERS: &str = r#"true|false|null|[]|{"a":[1, {}]}|[1|"x|tru"#;

    #[test]
    fn every_field_with_every_value_is_read_as_the_general_reader_reads_it() {
        for (begin, required) in [
            (r#"{"TASK":"SUBMIT""#, r#""SERVICE":"a""#),
            (r#"{"TASK":"CALL""#, r#""SERVICE":"a""#),
            (r#"{"STATUS":"OK","TASK":"JOB""#, r#""WORKER_UUID":"w","JOB_ID":"1","ATTEMPT":1"#),
            (r#"{"STATUS":"ACK""#, r#""JOB_ID":"1","ATTEMPT":1"#),
            (r#"{"TASK":"JOB""#, r#""JOB_ID":"1","ATTEMPT":1,"SERVICE":"a","METHOD":"b","TIMEOUT_MS":5"#),
        ] {
            assert_eq!(agrees_with_general_reader(format!("{begin},{required}}}").as_bytes()), Ok(true));
            for key in KEYS.split('|').map(|key| format!("\"{key}\"")) {
                // Avoid a duplicate key, which would bypass the fast path regardless of the value.
                let others = required.split(',').filter(|field| !field.starts_with(&key));
                let others: String = others.map(|field| format!(",{field}")).collect();
                for value in [TEXTS, NUMBERS, OTHERS].iter().flat_map(|values| values.split('|')) {
                    agrees_with_general_reader(format!("{begin}{others},{key}:{value}}}").as_bytes()).unwrap();
                }
            }
        }
    }

    fn member() -> impl Strategy<Value = String> {
        let some = |texts: &'static str| proptest::sample::select(texts.split('|').collect::<Vec<_>>());
        let keys = some(KEYS);
        let values = prop_oneof![4 => some(TEXTS), 3 => some(NUMBERS), 2 => some(OTHERS)];
        let blanks = || proptest::sample::select(vec!["", "", "", "", " "]);
        (blanks(), keys, blanks(), values).prop_map(|(one, key, two, value)| format!("{one}\"{key}\":{two}{value}"))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]
        #[test]
        fn the_fast_path_agrees_with_the_general_reader(
            begin in proptest::sample::select(vec![
                r#"{"TASK":"SUBMIT","#,
                r#"{"TASK":"CALL","#,
                r#"{"TASK":"CALL","SERVICE":"a","#,
                r#"{"TASK":"SUBMIT","SERVICE":"a","#,
                r#"{"STATUS":"OK","TASK":"JOB","#,
                r#"{"STATUS":"ACK","JOB_ID":"1-2","#,
                r#"{"TASK":"JOB","JOB_ID":"1-2","ATTEMPT":1,"SERVICE":"a","METHOD":"b","TIMEOUT_MS":5,"#,
                r#"{"STATUS":"NOK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"1-2","ATTEMPT":3,"#,
            ]),
            members in proptest::collection::vec(member(), 1..5),
            change in proptest::option::of((any::<prop::sample::Index>(), any::<u8>(), 0..3_u8)),
        ) {
            let mut line = format!("{begin}{}}}", members.join(",")).into_bytes();
            let agreed = agrees_with_general_reader(&line);
            prop_assert!(agreed.is_ok(), "{agreed:?}");
            if let Some((at, byte, how)) = change {
                let at = at.index(line.len());
                match how {
                    0 => line[at] = byte,
                    1 => line.insert(at, byte),
                    _ => drop(line.remove(at)),
                }
                let agreed = agrees_with_general_reader(&line);
                prop_assert!(agreed.is_ok(), "{agreed:?}");
            }
        }
    }
}
