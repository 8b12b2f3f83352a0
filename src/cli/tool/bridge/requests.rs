//! The requests of a program that have no final answer yet: which of them are to be sent, and which answers are final.
//!
//! All of them are sent again on a new connection, so a SUBMIT must have a `KEY`.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use mutirao_wire::{MAX_LINE_BYTES, RequestId};
use serde::Deserialize;
use serde_json::json;

/// A request whose answer shows that the master has read all lines before it.
const PROBE_ID: &str = "mutirao.probe";

/// A probe follows this many bytes, and at most two are open. So the socket always has room, and a write never keeps the
/// answers from being read.
const PROBE_EVERY: usize = 32 << 10;
const MAX_PROBES: usize = 2;

/// The pause before a request is repeated that the master cannot serve now.
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// The errors after which the same request may succeed. `UNAUTHORIZED` comes when a token expires.
const PASSING: [&str; 6] = ["QUEUE_FULL", "BUSY", "STOPPING", "STORE_SLOW", "STORE_FAILED", "UNAUTHORIZED"];

/// The fields of a request or an answer that the bridge looks at.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct Head {
    pub(super) task: String,
    id: String,
    key: Option<String>,
    wait_ms: Option<u64>,
    event: Option<String>,
    status: Option<String>,
    error: Option<String>,
    retry: bool,
}

impl Head {
    pub(super) fn of_request(line: &[u8]) -> Result<Head, String> {
        let head: Head = serde_json::from_slice(line).map_err(|error| format!("a request is wrong: {error}"))?;
        if head.id.is_empty() || RequestId::new(head.id.clone()).is_none() {
            return Err("a request has no `ID` of 1 to 128 bytes".to_owned());
        }
        if head.task == "SUBMIT" && head.key.as_ref() != Some(&head.id) {
            return Err("the `KEY` of a SUBMIT differs from its `ID`; expected the same".to_owned());
        }
        if line.len() > MAX_LINE_BYTES {
            return Err(format!("a request has more than {MAX_LINE_BYTES} bytes"));
        }
        Ok(head)
    }
}

struct Request {
    /// Its place among all requests.
    number: u64,
    line: Vec<u8>,
    /// Whether it is a SUBMIT that is answered when its job has ended.
    awaits_job: bool,
}

#[derive(Default)]
pub(super) struct Requests {
    open: HashMap<String, Request>,
    count: u64,
    unsent: VecDeque<String>,
    deferred: VecDeque<(Instant, String)>,
    unprobed_bytes: usize,
    open_probes: usize,
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// A CANCEL by `KEY` also withdraws the SUBMIT of that job, which then gets no answer.
    pub(super) fn add(&mut self, head: Head, line: Vec<u8>) {
        if let Some(key) = head.key.as_ref().filter(|_| head.task == "CANCEL") {
            self.open.remove(key);
        }
        self.count += 1;
        let awaits_job = head.task == "SUBMIT" && head.wait_ms.is_some();
        self.unsent.push_back(head.id.clone());
        self.open.insert(head.id, Request { number: self.count, line, awaits_job });
    }

    /// The newest job is cancelled first, so that no waiting one takes the slot of a cancelled one.
    pub(super) fn cancel_awaited(&mut self) {
        let awaited = Vec::from_iter(self.in_order().into_iter().rev().filter(|id| self.open[id].awaits_job));
        for (nth, key) in awaited.into_iter().enumerate() {
            let id = format!("mutirao.cancel.{nth}");
            let line = format!("{}\n", json!({"TASK": "CANCEL", "ID": id, "KEY": key})).into_bytes();
            self.add(Head { task: "CANCEL".to_owned(), id, key: Some(key), ..Head::default() }, line);
        }
    }

    fn in_order(&self) -> Vec<String> {
        let mut all = Vec::from_iter(self.open.iter().map(|(id, request)| (request.number, id)));
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id.clone()).collect()
    }

    /// Call it for a new connection.
    pub(super) fn repeat_all(&mut self) {
        self.unsent = self.in_order().into();
        self.deferred.clear();
        self.unprobed_bytes = 0;
        self.open_probes = 0;
    }

    /// `is_silent`: the master has said nothing for long, so it is to be asked.
    pub(super) fn tick(&mut self, now: Instant, is_silent: bool) {
        let due = self.deferred.partition_point(|(at, _)| *at <= now);
        self.unsent.extend(self.deferred.drain(..due).map(|(_, id)| id));
        if is_silent && self.open_probes == 0 {
            self.unprobed_bytes = PROBE_EVERY;
        }
    }

    /// The lines that are to be sent now.
    pub(super) fn due(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        while self.open_probes < MAX_PROBES {
            if self.unprobed_bytes >= PROBE_EVERY {
                bytes.extend(format!("{{\"TASK\":\"HELLO\",\"ID\":\"{PROBE_ID}\"}}\n").bytes());
                self.unprobed_bytes = 0;
                self.open_probes += 1;
                continue;
            }
            let Some(id) = self.unsent.pop_front() else { break };
            let line = self.open.get(&id).map_or(&[][..], |request| &request.line);
            bytes.extend_from_slice(line);
            self.unprobed_bytes += line.len();
        }
        bytes
    }

    /// Notes a line of the master. Returns whether the program gets it.
    pub(super) fn takes_answer(&mut self, line: &[u8], now: Instant) -> bool {
        let Ok(Head { task, id, event, status, error, retry, .. }) = serde_json::from_slice(line) else { return false };
        if id == PROBE_ID {
            self.open_probes = self.open_probes.saturating_sub(1);
        }
        let Some(request) = self.open.get(&id) else { return false };
        // A job cannot be cancelled until it is stored. It may start right then, so there is no pause.
        if task == "CANCEL" && error.as_deref() == Some("WRONG_STATE") && retry {
            self.unsent.push_back(id);
            return false;
        }
        let goes_on = request.awaits_job && matches!(status.as_deref(), Some("DELAYED" | "QUEUED" | "RUNNING"));
        if goes_on || error.is_some_and(|error| PASSING.contains(&error.as_str())) {
            self.deferred.push_back((now + REPEAT_AFTER, id));
            return false;
        }
        if event.is_none() {
            self.open.remove(&id);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn add(requests: &mut Requests, request: &Value) {
        let line = format!("{request}\n").into_bytes();
        requests.add(Head::of_request(&line).unwrap(), line);
    }

    fn submit(key: &str) -> Value {
        json!({"TASK": "SUBMIT", "ID": key, "KEY": key, "WAIT_MS": 9})
    }

    fn sent(requests: &mut Requests) -> Vec<String> {
        let bytes = requests.due();
        let lines = serde_json::Deserializer::from_slice(&bytes).into_iter::<Head>().map(Result::unwrap);
        lines.map(|head| format!("{} {}", head.task, head.key.unwrap_or_default())).collect()
    }

    #[test]
    fn a_request_is_repeated_until_its_answer_is_final() {
        let mut requests = Requests::default();
        let now = Instant::now();
        for key in ["a", "b", "c"] {
            add(&mut requests, &submit(key));
        }
        assert_eq!(sent(&mut requests).len(), 3);
        for (answer, is_passed_on) in [
            (json!({"ID": "a", "EVENT": "OUTPUT"}), true),
            (json!({"ID": "a", "STATUS": "RUNNING"}), false),
            (json!({"ID": "b", "STATUS": "NOK"}), true),
            (json!({"ID": "b", "STATUS": "NOK"}), false),
            (json!({"ID": "c", "ERROR": "QUEUE_FULL"}), false),
        ] {
            assert_eq!(requests.takes_answer(answer.to_string().as_bytes(), now), is_passed_on, "{answer}");
        }
        requests.tick(now, false);
        assert!(sent(&mut requests).is_empty());
        requests.tick(now + REPEAT_AFTER, false);
        assert_eq!(sent(&mut requests), ["SUBMIT a", "SUBMIT c"]);
        requests.repeat_all();
        assert_eq!(sent(&mut requests), ["SUBMIT a", "SUBMIT c"]);
    }

    #[test]
    fn a_cancelled_job_is_not_submitted_again() {
        let mut requests = Requests::default();
        for key in ["a", "b", "c"] {
            add(&mut requests, &submit(key));
        }
        add(&mut requests, &json!({"TASK": "CANCEL", "ID": "x", "KEY": "b"}));
        assert_eq!(sent(&mut requests), ["SUBMIT a", "SUBMIT c", "CANCEL b"]);
        let too_early = json!({"TASK": "CANCEL", "ID": "x", "ERROR": "WRONG_STATE", "RETRY": true});
        assert!(!requests.takes_answer(too_early.to_string().as_bytes(), Instant::now()));
        assert_eq!(sent(&mut requests), ["CANCEL b"]);
        requests.cancel_awaited();
        requests.repeat_all();
        assert_eq!(sent(&mut requests), ["CANCEL b", "CANCEL c", "CANCEL a"]);
    }

    #[test]
    fn no_more_is_sent_until_the_master_has_read_what_it_got() {
        let mut requests = Requests::default();
        for key in ["a", "b", "c"] {
            add(&mut requests, &json!({"TASK": "RESULT", "ID": key, "KEY": key, "MORE": "x".repeat(PROBE_EVERY)}));
        }
        assert_eq!(sent(&mut requests), ["RESULT a", "HELLO ", "RESULT b", "HELLO "]);
        assert!(!requests.takes_answer(json!({"ID": PROBE_ID}).to_string().as_bytes(), Instant::now()));
        assert_eq!(sent(&mut requests), ["RESULT c", "HELLO "]);
    }
}
