//! A fast reader for the lines that busy nodes receive most: SUBMIT, CALL and the STATUS of an attempt at a master, and
//! JOB and the ACK of an attempt at a worker.
//!
//! It accepts only the fields that native nodes write there, in any order and none twice. Strings must have no escapes,
//! and whole numbers no signs. There are no blanks between fields.
//!
//! It leaves every other line to the general reader, above all invalid ones. So only one reader decides what is
//! invalid, and words the errors.
//!
//! This reader may reject any line. But what it accepts, it must read exactly as the general reader does. The tests
//! check that.

use std::sync::Arc;
use std::time::Duration;

use memchr::memchr2;

use crate::declaration::codecs::ms;
use crate::declaration::scan::{plain_bytes, value_length};
use crate::{
    Attempt, Body, Call, DEFAULT_CALL, DEFAULT_PRIORITY, JobId, JobOrder, Json, MAX_ATTEMPTS, MAX_CALL, MAX_DELAY,
    MAX_ID_BYTES, MAX_JSON_BYTES, MAX_PRIORITY, MAX_WAIT, Message, RequestId, ServerId, ServiceName, StatusAck, Submit,
    Watch, WorkerStatus,
};

/// Takes a SUBMIT, a CALL or the STATUS of an attempt from the front of `text`, and `end`, which must follow it. `None`
/// takes nothing, and leaves the line to the general reader.
///
/// `worker` makes the id of the worker in a STATUS, or rejects it.
#[inline(always)]
pub(crate) fn read(text: &mut &str, end: &str, worker: impl Fn(&str) -> Option<ServerId>) -> Option<Message> {
    let mut line = Rest(text);
    let (id, body, mut rest) = if line.take("{\"TASK\":\"SUBMIT\"") {
        submit(line).map(|(id, submit, rest)| (id, Body::Submit(submit), rest))?
    } else if line.take("{\"TASK\":\"CALL\"") {
        call(line).map(|(id, call, rest)| (id, Body::Call(call), rest))?
    } else {
        status(line, worker).map(|(id, status, rest)| (id, Body::WorkerStatus(status), rest))?
    };
    *text = rest.take(end).then_some(rest.0)?;
    Some(Message { id: id.and_then(RequestId::new), body })
}

/// Reads a whole line that is a JOB or the ACK of an attempt. `None` leaves it to the general reader.
pub(super) fn read_at_worker(text: &str) -> Option<Message> {
    let mut line = Rest(text);
    if line.take("{\"TASK\":\"JOB\"") {
        order(line).map(|order| Message::plain(Body::Job(Arc::new(order))))
    } else if line.take("{\"STATUS\":\"ACK\"") {
        ack(line).map(|ack| Message::plain(Body::StatusAck(Box::new(ack))))
    } else {
        None
    }
}

/// The `ID` of an object, its content, and what follows it. These are cheaper to move than a message.
type Found<'a, T> = Option<(Option<&'a str>, Box<T>, Rest<'a>)>;

/// Reads the rest of an object into one variable for each key. Leaves the function with `None` if another key comes, or
/// one for the second time, or if a value is invalid. Keys in the order given here are read in one round.
macro_rules! fields {
    ($line:ident: $($key:literal => $name:ident = $value:expr;)+) => {
        $( let mut $name = None; )+
        loop {
            let before = $line.0.len();
            $( if $line.take(concat!(",\"", $key, "\":")) {
                $name.is_none().then_some(())?;
                $name = Some($value?);
                if $line.take("}") {
                    break;
                }
            } )+
            ($line.0.len() < before).then_some(())?;
        }
    };
}

fn submit(mut line: Rest<'_>) -> Found<'_, Submit> {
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
        params: Json::on_one_line(params.unwrap_or("null")),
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
    Some((id, Box::new(submit), line))
}

fn call(mut line: Rest<'_>) -> Found<'_, Call> {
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
        params: Json::on_one_line(params.unwrap_or("null")),
        timeout: timeout.map_or(DEFAULT_CALL, Duration::from_millis),
        hops: hops.unwrap_or_default(),
        ignored: None,
    };
    Some((id, Box::new(call), line))
}

fn status(mut line: Rest<'_>, id_of: impl Fn(&str) -> Option<ServerId>) -> Found<'_, WorkerStatus> {
    let ok = line.take("{\"STATUS\":\"OK\",\"TASK\":\"JOB\"");
    (ok || line.take("{\"STATUS\":\"NOK\",\"TASK\":\"JOB\"")).then_some(())?;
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
        result: result.map(Json::on_one_line),
        detail: detail.map(str::to_owned),
        retry: retry.unwrap_or(true),
    };
    Some((id, Box::new(status), line))
}

fn order(mut line: Rest<'_>) -> Option<JobOrder> {
    fields! { line:
        "JOB_ID" => job_id = line.text();
        "ATTEMPT" => attempt = line.number(0, u32::MAX.into());
        "CALL" => call = line.flag();
        "SERVICE" => service = line.text();
        "METHOD" => method = line.text();
        "PARAMS" => params = line.json();
        "TIMEOUT_MS" => timeout = line.number(0, ms(crate::MAX_JOB_TIME));
        "OUTPUT" => output = line.flag();
    }
    line.0.is_empty().then_some(())?;
    Some(JobOrder {
        attempt: Attempt { attempt: attempt?, job_id: JobId::new(job_id?)? },
        call: call.unwrap_or_default(),
        service: ServiceName::new(service?)?,
        method: ServiceName::new(method?)?,
        params: Json::on_one_line(params.unwrap_or("null")),
        timeout: Duration::from_millis(timeout?),
        output: Watch::of(output.unwrap_or_default(), false),
    })
}

fn ack(mut line: Rest<'_>) -> Option<StatusAck> {
    fields! { line:
        "WORKER_UUID" => worker = line.text();
        "JOB_ID" => job_id = line.text();
        "ATTEMPT" => attempt = line.number(0, u32::MAX.into());
    }
    line.0.is_empty().then_some(())?;
    let attempt = Attempt { attempt: attempt?, job_id: JobId::new(job_id?)? };
    Some(StatusAck { worker: worker.and_then(ServerId::new), attempt: Some(attempt) })
}

/// The text that is not read yet.
struct Rest<'a>(&'a str);

// All of this is inlined, so that the position stays in registers and words are compared as constants.
impl<'a> Rest<'a> {
    /// Takes `word` if it comes next.
    #[inline(always)]
    fn take(&mut self, word: &str) -> bool {
        let Some(rest) = self.0.strip_prefix(word) else { return false };
        self.0 = rest;
        true
    }

    /// Takes a string without escapes.
    #[inline(always)]
    fn text(&mut self) -> Option<&'a str> {
        let rest = self.0.strip_prefix('"')?;
        let (text, rest) = rest.split_at_checked(plain_bytes(rest.as_bytes()))?;
        self.0 = rest.strip_prefix('"')?;
        Some(text)
    }

    /// Takes any value of at most [`MAX_JSON_BYTES`] without line breaks, as written.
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

    /// Takes a whole number from `least` to `most`, which must be far below the largest `u64`.
    #[inline(always)]
    fn number<T: TryFrom<u64>>(&mut self, least: u64, most: u64) -> Option<T> {
        let mut number = 0;
        let mut count = 0;
        while let Some(digit @ b'0'..=b'9') = self.0.as_bytes().get(count) {
            number = 10 * number + u64::from(digit - b'0');
            count += 1;
            (number <= most).then_some(())?;
        }
        if count == 0 || number < least || (count > 1 && self.0.starts_with('0')) {
            return None;
        }
        self.0 = self.0.get(count..)?;
        number.try_into().ok()
    }

    /// Takes `true` or `false`.
    #[inline(always)]
    fn flag(&mut self) -> Option<bool> {
        if self.take("true") { Some(true) } else { self.take("false").then_some(false) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{read_from, read_generally};
    use super::*;
    use crate::encode;

    /// Checks that the general reader reads a line in the same way, if this reader accepts it. Returns whether this
    /// reader does.
    fn agrees(line: &[u8]) -> Result<bool, String> {
        let Ok(line) = str::from_utf8(line) else { return Ok(false) };
        if read(&mut { line }, "", |id| ServerId::new(id)).or_else(|| read_at_worker(line)).is_none() {
            // Only the general reader sees this line, so there is nothing to compare. It must still not panic.
            let _ = read_from(line.as_bytes(), ServerId::new("w").as_ref());
            return Ok(read(&mut format!("{line}\n").as_str(), "\n", |id| ServerId::new(id)).is_some());
        }
        for worker in [None, ServerId::new("w"), ServerId::new("another")] {
            let found = read_from(line.as_bytes(), worker.as_ref());
            let general = read_generally(line, worker.as_ref());
            if general != found {
                return Err(format!("{line:?}: {found:?}, and the general reader {general:?}"));
            }
        }
        let at_master = read(&mut format!("{line}\n").as_str(), "\n", |id| ServerId::new(id));
        Ok(at_master.or_else(|| read_at_worker(line)).is_some())
    }

    #[test]
    fn what_clients_and_native_workers_say_is_read_here() {
        for line in [
            r#"{"TASK":"SUBMIT","ID":"7","SERVICE":"bench","WAIT_MS":60000,"PARAMS":"0123456789abcdef"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a"}"#,
            r#"{"TASK":"CALL","ID":"7","SERVICE":"a","METHOD":"b","PARAMS":{"n":1},"TIMEOUT_MS":5,"HOPS":1}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","METHOD":"b","PARAMS":{"n":[1,-2.5e+3,{"a\"b":"\u00e9\\"}, true ,null]},"KEY":"é"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a","PARAMS":"\n","OUTPUT":true}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"3fa9c1d2-7-42","ATTEMPT":1,"RESULT":"x"}"#,
            r#"{"STATUS":"NOK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"3fa9c1d2-7-42","ATTEMPT":0,"RETRY":false,"DETAIL":"é"}"#,
        ] {
            assert_eq!(agrees(line.as_bytes()), Ok(true), "{line}");
        }
    }

    #[test]
    fn what_this_node_writes_itself_is_read_here() {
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
        };
        let bodies = [
            Body::Submit(Box::new(whole)),
            Body::Submit(Box::new(Submit::new(name("a"), name("run"), Json::null()))),
            Body::WorkerStatus(Box::new(WorkerStatus { ok: true, retry: true, detail: None, ..status.clone() })),
            Body::WorkerStatus(Box::new(status)),
        ];
        for body in bodies {
            let message = Message { id: RequestId::new("7"), body };
            let mut line = Vec::new();
            encode(&message, &mut line);
            let line = line.trim_ascii_end();
            assert_eq!(agrees(line), Ok(true), "{}", String::from_utf8_lossy(line));
            assert_eq!(read_from(line, ServerId::new("w").as_ref()).unwrap().0, message);
        }
    }

    #[test]
    fn what_a_master_writes_to_its_worker_is_read_here() {
        let attempt = Attempt { job_id: JobId::new("3fa9c1d2-7-42").unwrap(), attempt: 1 };
        let order = JobOrder {
            attempt: attempt.clone(),
            call: false,
            service: ServiceName::new("a").unwrap(),
            method: ServiceName::run(),
            params: Json::null(),
            timeout: crate::MAX_JOB_TIME,
            output: Watch::No,
        };
        for body in [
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
            assert_eq!(agrees(line.as_bytes()), Ok(true), "{line}");
        }
    }

    #[test]
    fn what_is_wrong_or_rare_is_left_to_the_general_reader() {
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
            assert_eq!(agrees(line.as_bytes()), Ok(false), "{line}");
        }
    }

    #[test]
    fn every_beginning_and_every_one_byte_change_is_read_as_the_general_reader_reads_it() {
        for line in [
            r#"{"TASK":"SUBMIT","ID":"7","SERVICE":"a","PARAMS":[1,"\u12aF"],"KEY":"é","WAIT_MS":10,"OUTPUT":true}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"1-2","ATTEMPT":10,"RESULT":"\\","RETRY":false}"#,
            r#"{"TASK":"JOB","JOB_ID":"1","ATTEMPT":1,"SERVICE":"a","METHOD":"b","PARAMS":1,"TIMEOUT_MS":5}"#,
            r#"{"STATUS":"ACK","WORKER_UUID":"w","JOB_ID":"1","ATTEMPT":1}"#,
        ] {
            let line = line.as_bytes();
            assert_eq!(agrees(line), Ok(true));
            for at in 0..line.len() {
                agrees(&line[..at]).unwrap();
                agrees(&[&line[..at], &line[at + 1..]].concat()).unwrap();
                for byte in 0..=255_u8 {
                    agrees(&[&line[..at], &[byte], &line[at..]].concat()).unwrap();
                    agrees(&[&line[..at], &[byte], &line[at + 1..]].concat()).unwrap();
                }
            }
        }
    }

    // Lists with `|` between their items.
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
            assert_eq!(agrees(format!("{begin},{required}}}").as_bytes()), Ok(true));
            for key in KEYS.split('|').map(|key| format!("\"{key}\"")) {
                // A line with a key twice would be left to the general reader, whatever the value is.
                let others = required.split(',').filter(|field| !field.starts_with(&key));
                let others: String = others.map(|field| format!(",{field}")).collect();
                for value in [TEXTS, NUMBERS, OTHERS].iter().flat_map(|values| values.split('|')) {
                    agrees(format!("{begin}{others},{key}:{value}}}").as_bytes()).unwrap();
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
        fn what_is_read_here_is_read_as_the_general_reader_reads_it(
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
            let agreed = agrees(&line);
            prop_assert!(agreed.is_ok(), "{agreed:?}");
            if let Some((at, byte, how)) = change {
                let at = at.index(line.len());
                match how {
                    0 => line[at] = byte,
                    1 => line.insert(at, byte),
                    _ => drop(line.remove(at)),
                }
                let agreed = agrees(&line);
                prop_assert!(agreed.is_ok(), "{agreed:?}");
            }
        }
    }
}
