//! Tracks a relayed program's pending requests: which ones need to be sent, and which answers are final.
//!
//! All open requests are resent on a new connection, so a SUBMIT must have a `KEY`.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use mutirao_wire::{ErrorCode, JobId, JobRef, MAX_LINE_BYTES, RequestId};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::connection::LIVENESS_INTERVAL;
use crate::engine::submitter::is_transient;

/// The id of a probe, a request whose answer shows that the master has read all earlier lines.
const PROBE_ID: &str = "mutirao.probe";

/// A probe is sent after this many bytes, and at most two are outstanding. The socket buffer therefore never fills, so
/// a write never blocks the reading of answers.
const PROBE_AFTER_BYTES: usize = 32 << 10;
const MAX_PROBES: usize = 2;

/// The delay before retrying a request that the master cannot serve yet.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The fields of a request that decide where it goes and when it is done.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct RelayHead {
    pub(super) task: String,
    id: String,
    pub(super) key: Option<String>,
    job_id: Option<String>,
    pub(super) files: Option<String>,
    wait_ms: Option<u64>,
    local: Option<bool>,
    after: Option<IgnoredAny>,
    after_any: Option<IgnoredAny>,
    /// Whether the master may have received the request.
    #[serde(skip)]
    pub(super) is_sent: bool,
}

/// The fields of an answer that tell whether it is final.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "UPPERCASE")]
struct RelayAnswer {
    id: String,
    event: Option<IgnoredAny>,
    status: Option<String>,
    error: Option<String>,
    detail: Option<String>,
    retry: bool,
}

/// The reason why a request line is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum BadRequest {
    #[error("invalid request: {0}")]
    Unreadable(#[from] serde_json::Error),
    #[error("a request has no `ID` of 1 to 128 bytes")]
    NoId,
    #[error("the `KEY` of a SUBMIT differs from its `ID`; expected the same")]
    KeyMismatch,
    #[error("a request has more than {MAX_LINE_BYTES} bytes")]
    TooLong,
}

impl RelayHead {
    pub(super) fn parse(line: &[u8]) -> Result<RelayHead, BadRequest> {
        match serde_json::from_slice::<RelayHead>(line)? {
            head if head.id.is_empty() || RequestId::new(head.id.clone()).is_none() => Err(BadRequest::NoId),
            head if head.task == "SUBMIT" && head.key.as_ref() != Some(&head.id) => Err(BadRequest::KeyMismatch),
            head if line.len() > MAX_LINE_BYTES
                && !matches!(&*head.task, "INHERIT" | "UPLOAD" | "COLLECT" | "MERGE") =>
            {
                Err(BadRequest::TooLong)
            }
            head => Ok(head),
        }
    }

    /// Whether the request is a SUBMIT that is answered only when its job has finished.
    fn awaits_job(&self) -> bool {
        self.task == "SUBMIT" && self.wait_ms.is_some()
    }

    /// Whether the request submits a job that rules out failover to another master. This is so if the job may run only
    /// on this master's own workers, has dependencies, or is not awaited and so will be queried later.
    pub(super) fn needs_same_master(&self) -> bool {
        self.task == "SUBMIT"
            && (self.local == Some(true) || self.wait_ms.is_none() || self.after.or(self.after_any).is_some())
    }

    /// The job that the request refers to, if a master may already have it.
    fn job(&self) -> Option<JobRef> {
        let may_exist = matches!(self.task.as_str(), "RESULT" | "CANCEL") || self.task == "SUBMIT" && self.is_sent;
        let job = self.job_id.as_ref().and_then(JobId::new).map(JobRef::Id).or(self.key.clone().map(JobRef::Key));
        if may_exist { job } else { None }
    }
}

struct RelayedRequest {
    /// The request's sequence number.
    number: u64,
    head: RelayHead,
    line: Vec<u8>,
}

#[derive(Default)]
pub(super) struct RelayedRequests {
    pending: HashMap<String, RelayedRequest>,
    count: u64,
    unsent: VecDeque<String>,
    deferred: VecDeque<(Instant, String)>,
    unprobed_bytes: usize,
    open_probes: usize,
    /// When the master began refusing requests with retryable errors, and its reason. Any other answer to a `SUBMIT`
    /// clears this. The reason becomes `None` once it has been reported to the program.
    refusal: Option<(Instant, Option<String>)>,
}

impl RelayedRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn has(&self, id: &str) -> bool {
        self.pending.contains_key(id)
    }

    /// The pending requests about jobs that may already exist, as (request id, job). After a failover, another master
    /// with a replica of the job can answer them.
    pub(super) fn job_requests(&self) -> Vec<(String, JobRef)> {
        self.in_order().into_iter().filter_map(|id| self.pending[&id].head.job().map(|job| (id, job))).collect()
    }

    /// Removes a request, so that another master can get it.
    pub(super) fn take(&mut self, id: &str) -> Option<(RelayHead, Vec<u8>)> {
        self.pending.remove(id).map(|request| (request.head, request.line))
    }

    /// Removes and returns all requests, except those that submit or cancel a job that this master may have.
    pub(super) fn take_movable(&mut self) -> Vec<(RelayHead, Vec<u8>)> {
        let stays = |head: &RelayHead| head.task == "CANCEL" || head.task == "SUBMIT" && head.is_sent;
        let mut ids = self.in_order();
        ids.retain(|id| !stays(&self.pending[id].head));
        ids.iter().filter_map(|id| self.take(id)).collect()
    }

    /// Queues a request. A CANCEL by `KEY` also drops that job's SUBMIT, which then gets no answer.
    pub(super) fn add(&mut self, head: RelayHead, line: Vec<u8>) {
        if head.task == "CANCEL"
            && let Some(key) = &head.key
        {
            self.pending.remove(key);
        }
        self.count += 1;
        self.unsent.push_back(head.id.clone());
        self.pending.insert(head.id.clone(), RelayedRequest { number: self.count, head, line });
    }

    /// Cancels all awaited jobs, newest first, so that no waiting job takes the slot of a cancelled one.
    pub(super) fn cancel_awaited(&mut self) {
        let awaited = Vec::from_iter(self.in_order().into_iter().rev().filter(|id| self.pending[id].head.awaits_job()));
        for key in awaited {
            let id = format!("mutirao.cancel.{}", crate::engine::new_key());
            let line = format!("{}\n", json!({"TASK": "CANCEL", "ID": id, "KEY": key})).into_bytes();
            self.add(RelayHead { task: "CANCEL".to_owned(), id, key: Some(key), ..RelayHead::default() }, line);
        }
    }

    /// Resubmits each awaited job without waiting for it to finish, so that the answer only confirms that the master
    /// has it.
    pub(super) fn stop_awaiting(&mut self) {
        let awaited = Vec::from_iter(self.in_order().into_iter().filter(|id| self.pending[id].head.awaits_job()));
        for key in awaited {
            let Some((head, line)) = self.take(&key) else { continue };
            let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&line) else { continue };
            let id = crate::engine::new_key();
            fields.retain(|name, _| !matches!(name.as_str(), "WAIT_MS" | "OUTPUT" | "BASE64"));
            fields.insert("ID".to_owned(), json!(id));
            self.add(RelayHead { id, wait_ms: None, ..head }, format!("{}\n", Value::Object(fields)).into_bytes());
        }
    }

    fn in_order(&self) -> Vec<String> {
        let mut all = Vec::from_iter(self.pending.iter().map(|(id, request)| (request.number, id)));
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id.clone()).collect()
    }

    /// Queues all open requests again, for a new connection.
    pub(super) fn resend_all(&mut self) {
        self.unsent = self.in_order().into();
        self.deferred.clear();
        self.unprobed_bytes = 0;
        self.open_probes = 0;
    }

    /// Requeues deferred requests, and schedules a probe if the master `is_silent`. If the master has been refusing
    /// jobs for a while, returns the reason once.
    pub(super) fn tick(&mut self, now: Instant, is_silent: bool) -> Option<String> {
        let due = self.deferred.partition_point(|(at, _)| *at <= now);
        self.unsent.extend(self.deferred.drain(..due).map(|(_, id)| id));
        if is_silent && self.open_probes == 0 {
            self.unprobed_bytes = PROBE_AFTER_BYTES;
        }
        let (since, reason) = self.refusal.as_mut()?;
        if now >= *since + LIVENESS_INTERVAL && due > 0 { reason.take() } else { None }
    }

    /// Returns the lines to send now, and marks them as sent.
    pub(super) fn take_due(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        while self.open_probes < MAX_PROBES {
            if self.unprobed_bytes >= PROBE_AFTER_BYTES {
                bytes.extend(format!("{{\"TASK\":\"HELLO\",\"ID\":\"{PROBE_ID}\"}}\n").bytes());
                self.unprobed_bytes = 0;
                self.open_probes += 1;
                continue;
            }
            let Some(id) = self.unsent.pop_front() else { break };
            let Some(RelayedRequest { head, line, .. }) = self.pending.get_mut(&id) else { continue };
            head.is_sent = true;
            bytes.extend_from_slice(line);
            self.unprobed_bytes += line.len();
        }
        bytes
    }

    /// Handles a line from the master. Returns whether to forward it to the program.
    pub(super) fn on_answer(&mut self, line: &[u8], now: Instant) -> bool {
        let Ok(RelayAnswer { id, event, status, error, detail, retry }) = serde_json::from_slice(line) else {
            return false;
        };
        if id == PROBE_ID {
            self.open_probes = self.open_probes.saturating_sub(1);
        }
        let Some(request) = self.pending.get(&id) else { return false };
        let error = error.as_deref().map(ErrorCode::parse);
        // `WrongState` means that the master has not stored the job yet, and so cannot cancel it. Retry without a
        // delay, because the job may start as soon as it is stored.
        if request.head.task == "CANCEL" && error == Some(ErrorCode::WrongState) && retry {
            self.unsent.push_back(id);
            return false;
        }
        let is_unfinished =
            request.head.awaits_job() && matches!(status.as_deref(), Some("DELAYED" | "QUEUED" | "RUNNING"));
        // Retry `UNAUTHORIZED` too, because it occurs when a token expires.
        let is_deferred = error.is_some_and(|code| is_transient(&code) || code == ErrorCode::Unauthorized);
        if is_deferred {
            self.refusal.get_or_insert((now, detail));
        } else if request.head.task == "SUBMIT" {
            self.refusal = None;
        }
        if is_unfinished || is_deferred {
            self.deferred.push_back((now + RETRY_DELAY, id));
            return false;
        }
        if event.is_none() {
            self.pending.remove(&id);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(requests: &mut RelayedRequests, request: &Value) {
        let line = format!("{request}\n").into_bytes();
        requests.add(RelayHead::parse(&line).unwrap(), line);
    }

    fn submit(key: &str) -> Value {
        json!({"TASK": "SUBMIT", "ID": key, "KEY": key, "WAIT_MS": 9})
    }

    fn sent(requests: &mut RelayedRequests) -> Vec<String> {
        let bytes = requests.take_due();
        let lines = serde_json::Deserializer::from_slice(&bytes).into_iter::<RelayHead>().map(Result::unwrap);
        lines.map(|head| format!("{} {}", head.task, head.key.unwrap_or_default())).collect()
    }

    #[test]
    fn a_request_is_repeated_until_its_answer_is_final() {
        let mut requests = RelayedRequests::default();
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
            assert_eq!(requests.on_answer(answer.to_string().as_bytes(), now), is_passed_on, "{answer}");
        }
        requests.tick(now, false);
        assert!(sent(&mut requests).is_empty());
        requests.tick(now + RETRY_DELAY, false);
        assert_eq!(sent(&mut requests), ["SUBMIT a", "SUBMIT c"]);
        requests.resend_all();
        assert_eq!(sent(&mut requests), ["SUBMIT a", "SUBMIT c"]);
    }

    #[test]
    fn a_cancelled_job_is_not_submitted_again() {
        let mut requests = RelayedRequests::default();
        for key in ["a", "b", "c"] {
            add(&mut requests, &submit(key));
        }
        add(&mut requests, &json!({"TASK": "CANCEL", "ID": "x", "KEY": "b"}));
        assert_eq!(sent(&mut requests), ["SUBMIT a", "SUBMIT c", "CANCEL b"]);
        let too_early = json!({"TASK": "CANCEL", "ID": "x", "ERROR": "WRONG_STATE", "RETRY": true});
        assert!(!requests.on_answer(too_early.to_string().as_bytes(), Instant::now()));
        assert_eq!(sent(&mut requests), ["CANCEL b"]);
        requests.cancel_awaited();
        requests.resend_all();
        assert_eq!(sent(&mut requests), ["CANCEL b", "CANCEL c", "CANCEL a"]);
    }

    #[test]
    fn only_an_unsent_job_may_go_to_a_master_without_its_replica() {
        let mut requests = RelayedRequests::default();
        add(&mut requests, &submit("sent"));
        requests.take_due();
        add(&mut requests, &submit("new"));
        requests.resend_all();
        assert_eq!(requests.job_requests(), [("sent".to_owned(), JobRef::Key("sent".to_owned()))]);
        assert_eq!(Vec::from_iter(requests.take_movable().into_iter().map(|(head, _)| head.id)), ["new"]);
        assert_eq!(sent(&mut requests), ["SUBMIT sent"]);
    }

    #[test]
    fn local_dependent_and_unawaited_jobs_pin_a_program_to_its_master() {
        let stays = |(field, value): (&str, Value)| {
            let mut job = submit("a");
            job[field] = value;
            RelayHead::parse(job.to_string().as_bytes()).unwrap().needs_same_master()
        };
        let fields =
            [("LOCAL", json!(true)), ("AFTER", json!(["b"])), ("WAIT_MS", Value::Null), ("LOCAL", json!(false))];
        assert_eq!(fields.map(stays), [true, true, true, false]);
    }

    #[test]
    fn a_persistent_refusal_is_reported_once() {
        let mut requests = RelayedRequests::default();
        add(&mut requests, &submit("a"));
        let start = Instant::now();
        let refusal = json!({"ID": "a", "ERROR": "STORE_FAILED", "DETAIL": "no second master"}).to_string();
        let reported = [start, start + LIVENESS_INTERVAL, start + 2 * LIVENESS_INTERVAL].map(|now| {
            assert!(!requests.on_answer(refusal.as_bytes(), now));
            requests.tick(now + RETRY_DELAY, false)
        });
        assert_eq!(reported, [None, Some("no second master".to_owned()), None]);
    }

    #[test]
    fn sending_pauses_until_the_master_answers_a_probe() {
        let mut requests = RelayedRequests::default();
        for key in ["a", "b", "c"] {
            add(
                &mut requests,
                &json!({"TASK": "RESULT", "ID": key, "KEY": key, "MORE": "x".repeat(PROBE_AFTER_BYTES)}),
            );
        }
        assert_eq!(sent(&mut requests), ["RESULT a", "HELLO ", "RESULT b", "HELLO "]);
        assert!(!requests.on_answer(json!({"ID": PROBE_ID}).to_string().as_bytes(), Instant::now()));
        assert_eq!(sent(&mut requests), ["RESULT c", "HELLO "]);
    }
}
