//! The requests of a program that have no final answer yet: which of them are to be sent, and which answers are final.
//!
//! All of them are sent again on a new connection, so a SUBMIT must have a `KEY`.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use mutirao_wire::{ErrorCode, JobId, JobRef, MAX_LINE_BYTES, RequestId};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::connection::WATCH_EVERY;
use crate::engine::submitter::is_passing;

/// A request whose answer shows that the master has read all lines before it.
const PROBE_ID: &str = "mutirao.probe";

/// A probe follows this many bytes, and at most two are open. So the socket always has room, and a write never keeps the
/// answers from being read.
const PROBE_EVERY: usize = 32 << 10;
const MAX_PROBES: usize = 2;

/// The pause before a request is repeated that the master cannot serve now.
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// The fields of a request that decide where it goes and when it is done.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct Head {
    pub(super) task: String,
    id: String,
    pub(super) key: Option<String>,
    job_id: Option<String>,
    pub(super) files: Option<String>,
    wait_ms: Option<u64>,
    local: Option<bool>,
    after: Option<IgnoredAny>,
    after_any: Option<IgnoredAny>,
    /// Whether its master may have got it.
    #[serde(skip)]
    pub(super) is_sent: bool,
}

/// The fields of an answer that tell whether it is final.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "UPPERCASE")]
struct Answer {
    id: String,
    event: Option<IgnoredAny>,
    status: Option<String>,
    error: Option<String>,
    detail: Option<String>,
    retry: bool,
}

/// Why a line is not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum BadRequest {
    #[error("a request is wrong: {0}")]
    Unreadable(#[from] serde_json::Error),
    #[error("a request has no `ID` of 1 to 128 bytes")]
    NoId,
    #[error("the `KEY` of a SUBMIT differs from its `ID`; expected the same")]
    OtherKey,
    #[error("a request has more than {MAX_LINE_BYTES} bytes")]
    TooLong,
}

impl Head {
    pub(super) fn of_request(line: &[u8]) -> Result<Head, BadRequest> {
        match serde_json::from_slice::<Head>(line)? {
            head if head.id.is_empty() || RequestId::new(head.id.clone()).is_none() => Err(BadRequest::NoId),
            head if head.task == "SUBMIT" && head.key.as_ref() != Some(&head.id) => Err(BadRequest::OtherKey),
            head if line.len() > MAX_LINE_BYTES && !matches!(&*head.task, "INHERIT" | "UPLOAD" | "COLLECT") => {
                Err(BadRequest::TooLong)
            }
            head => Ok(head),
        }
    }

    /// Whether it is a SUBMIT that is answered when its job has ended.
    fn awaits_job(&self) -> bool {
        self.task == "SUBMIT" && self.wait_ms.is_some()
    }

    /// Whether it submits a job that is for this master's own workers, has predecessors, or will be asked for later.
    pub(super) fn needs_same_master(&self) -> bool {
        self.task == "SUBMIT"
            && (self.local == Some(true) || self.wait_ms.is_none() || self.after.or(self.after_any).is_some())
    }

    /// The job that it is about, if a master may have that.
    fn job(&self) -> Option<JobRef> {
        let may_exist = matches!(self.task.as_str(), "RESULT" | "CANCEL") || self.task == "SUBMIT" && self.is_sent;
        let job = self.job_id.as_ref().and_then(JobId::new).map(JobRef::Id).or(self.key.clone().map(JobRef::Key));
        if may_exist { job } else { None }
    }
}

struct Request {
    /// Its place among all requests.
    number: u64,
    head: Head,
    line: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Requests {
    open: HashMap<String, Request>,
    count: u64,
    unsent: VecDeque<String>,
    deferred: VecDeque<(Instant, String)>,
    unprobed_bytes: usize,
    open_probes: usize,
    /// Since when the master refuses jobs and ends none, and its reason until the program has been told of it.
    trouble: Option<(Instant, Option<String>)>,
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn has(&self, id: &str) -> bool {
        self.open.contains_key(id)
    }

    /// The ids of the requests that a master with a copy of their job could answer, each with that job.
    pub(super) fn about_jobs(&self) -> Vec<(String, JobRef)> {
        self.in_order().into_iter().filter_map(|id| self.open[&id].head.job().map(|job| (id, job))).collect()
    }

    /// Removes a request, so that another master can get it.
    pub(super) fn take(&mut self, id: &str) -> Option<(Head, Vec<u8>)> {
        self.open.remove(id).map(|request| (request.head, request.line))
    }

    /// Removes all requests, except for those that make or cancel a job which this master may have.
    pub(super) fn take_movable(&mut self) -> Vec<(Head, Vec<u8>)> {
        let stays = |head: &Head| head.task == "CANCEL" || head.task == "SUBMIT" && head.is_sent;
        let mut ids = self.in_order();
        ids.retain(|id| !stays(&self.open[id].head));
        ids.iter().filter_map(|id| self.take(id)).collect()
    }

    /// A CANCEL by `KEY` also withdraws the SUBMIT of that job, which then gets no answer.
    pub(super) fn add(&mut self, head: Head, line: Vec<u8>) {
        if head.task == "CANCEL"
            && let Some(key) = &head.key
        {
            self.open.remove(key);
        }
        self.count += 1;
        self.unsent.push_back(head.id.clone());
        self.open.insert(head.id.clone(), Request { number: self.count, head, line });
    }

    /// The newest job is cancelled first, so that no waiting one takes the slot of a cancelled one.
    pub(super) fn cancel_awaited(&mut self) {
        let awaited = Vec::from_iter(self.in_order().into_iter().rev().filter(|id| self.open[id].head.awaits_job()));
        for key in awaited {
            let id = format!("mutirao.cancel.{}", crate::engine::new_key());
            let line = format!("{}\n", json!({"TASK": "CANCEL", "ID": id, "KEY": key})).into_bytes();
            self.add(Head { task: "CANCEL".to_owned(), id, key: Some(key), ..Head::default() }, line);
        }
    }

    /// Submits each awaited job again without waiting for its end. The answer then says that the master has it.
    pub(super) fn stop_awaiting(&mut self) {
        let awaited = Vec::from_iter(self.in_order().into_iter().filter(|id| self.open[id].head.awaits_job()));
        for key in awaited {
            let Some((head, line)) = self.take(&key) else { continue };
            let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&line) else { continue };
            let id = crate::engine::new_key();
            fields.retain(|name, _| !matches!(name.as_str(), "WAIT_MS" | "OUTPUT" | "BASE64"));
            fields.insert("ID".to_owned(), json!(id));
            self.add(Head { id, wait_ms: None, ..head }, format!("{}\n", Value::Object(fields)).into_bytes());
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

    /// `is_silent`: the master has said nothing for long, so it is to be asked. Returns once why the master has
    /// been refusing jobs for a while.
    pub(super) fn tick(&mut self, now: Instant, is_silent: bool) -> Option<String> {
        let due = self.deferred.partition_point(|(at, _)| *at <= now);
        self.unsent.extend(self.deferred.drain(..due).map(|(_, id)| id));
        if is_silent && self.open_probes == 0 {
            self.unprobed_bytes = PROBE_EVERY;
        }
        let (since, reason) = self.trouble.as_mut()?;
        if now >= *since + WATCH_EVERY && due > 0 { reason.take() } else { None }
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
            let Some(Request { head, line, .. }) = self.open.get_mut(&id) else { continue };
            head.is_sent = true;
            bytes.extend_from_slice(line);
            self.unprobed_bytes += line.len();
        }
        bytes
    }

    /// Notes a line of the master. Returns whether the program gets it.
    pub(super) fn takes_answer(&mut self, line: &[u8], now: Instant) -> bool {
        let Ok(Answer { id, event, status, error, detail, retry }) = serde_json::from_slice(line) else { return false };
        if id == PROBE_ID {
            self.open_probes = self.open_probes.saturating_sub(1);
        }
        let Some(request) = self.open.get(&id) else { return false };
        let error = error.as_deref().map(ErrorCode::parse);
        // A job cannot be cancelled until it is stored. It may start right then, so there is no pause.
        if request.head.task == "CANCEL" && error == Some(ErrorCode::WrongState) && retry {
            self.unsent.push_back(id);
            return false;
        }
        let goes_on = request.head.awaits_job() && matches!(status.as_deref(), Some("DELAYED" | "QUEUED" | "RUNNING"));
        // `UNAUTHORIZED` comes when a token expires.
        let is_put_off = error.is_some_and(|code| is_passing(&code) || code == ErrorCode::Unauthorized);
        if is_put_off {
            self.trouble.get_or_insert((now, detail));
        } else if request.head.task == "SUBMIT" {
            self.trouble = None;
        }
        if goes_on || is_put_off {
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
    fn only_a_job_that_was_never_sent_may_go_to_a_master_without_its_copy() {
        let mut requests = Requests::default();
        add(&mut requests, &submit("sent"));
        requests.due();
        add(&mut requests, &submit("new"));
        requests.repeat_all();
        assert_eq!(requests.about_jobs(), [("sent".to_owned(), JobRef::Key("sent".to_owned()))]);
        assert_eq!(Vec::from_iter(requests.take_movable().into_iter().map(|(head, _)| head.id)), ["new"]);
        assert_eq!(sent(&mut requests), ["SUBMIT sent"]);
    }

    #[test]
    fn local_jobs_successors_and_jobs_that_are_not_awaited_keep_a_program_at_its_master() {
        let stays = |(field, value): (&str, Value)| {
            let mut job = submit("a");
            job[field] = value;
            Head::of_request(job.to_string().as_bytes()).unwrap().needs_same_master()
        };
        let fields =
            [("LOCAL", json!(true)), ("AFTER", json!(["b"])), ("WAIT_MS", Value::Null), ("LOCAL", json!(false))];
        assert_eq!(fields.map(stays), [true, true, true, false]);
    }

    #[test]
    fn a_lasting_refusal_is_told_once() {
        let mut requests = Requests::default();
        add(&mut requests, &submit("a"));
        let start = Instant::now();
        let refusal = json!({"ID": "a", "ERROR": "STORE_FAILED", "DETAIL": "no second master"}).to_string();
        let told = [start, start + WATCH_EVERY, start + 2 * WATCH_EVERY].map(|now| {
            assert!(!requests.takes_answer(refusal.as_bytes(), now));
            requests.tick(now + REPEAT_AFTER, false)
        });
        assert_eq!(told, [None, Some("no second master".to_owned()), None]);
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
