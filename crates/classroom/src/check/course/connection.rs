//! The checker's connections to a program of protocol generation 2026/2, whose messages are called *envelopes*. Every
//! message from the checked program is validated, and its heartbeats are answered.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::catalogue::{checker_master, copy_keys, envelope, number, reply, text, validate};
use crate::check::{CaseOutcome, CheckRun, expect_object, failed, not_reached, poll_until, require};
use crate::socket::{JsonLink, JsonListener, POLL_INTERVAL, ReceivedLine};

/// The payload keys that identify a worker's current assignment.
pub(super) const ASSIGNMENT_KEYS: &str = "assignment_epoch loan_id";

/// The heartbeat interval of a fake worker that is kept alive in the background.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_BUFFERED: usize = 256;

/// Sends the answer of an idle master that has no tasks, no loans and no workers to lend.
pub(super) fn answer_by_default(link: &JsonLink, got: &Value) {
    let payload = &got["payload"];
    let welcome = |epoch| ("registration_ack", json!({"accepted": true, "assignment_epoch": epoch, "reason": null}));
    let (kind, payload) = match text(&got["type"]) {
        "heartbeat" => ("heartbeat_ack", copy_keys(payload, "sequence", json!({"status": "alive"}))),
        "register_worker" => welcome(number(&payload["assignment_epoch"]) + u64::from(payload["loan_id"].is_string())),
        "register_temporary_worker" => welcome(number(&payload["loan"]["assignment_epoch"])),
        "task_request" => ("no_task", json!({"retry_after_ms": 250})),
        "task_result" => {
            ("task_ack", copy_keys(payload, "task_id attempt_id", json!({"accepted": true, "reason": "completed"})))
        }
        "request_help" => ("response_rejected", json!({"reason": "no_workers_available"})),
        "get_loan_status" => {
            ("loan_status", copy_keys(payload, "loan_id", json!({"loan_state": "unknown", "loan": null})))
        }
        "notify_worker_returned" => ("return_ack", copy_keys(payload, "loan_id loan_state", json!({}))),
        _ => return,
    };
    link.send(&reply(got, kind, payload));
}

/// Listens as a fake master, which automatically answers everything except task messages.
pub(super) fn listen_as_master(run: &CheckRun, at: Option<SocketAddr>) -> CaseOutcome<JsonListener> {
    run.listen(at, |link, got| {
        if got["type"] == "get_loan_status" {
            // A worker without a manifest sends this request to discover its master's identity.
            answer_by_default(
                link,
                &copy_keys(got, "type request_id source payload", json!({"destination": checker_master(0)})),
            );
        } else if !is_about_tasks(got) && got["source"].is_object() {
            answer_by_default(link, got);
        }
        // Ignore messages of older generations, which a program that supports several may try first.
        got["type"].is_null() && got["version"].is_null()
    })
}

fn is_about_tasks(got: &Value) -> bool {
    got["type"] == "task_request" || got["type"] == "task_result"
}

/// Records each way in which a message of the checked program violates the protocol.
pub(super) fn note_invalid(run: &CheckRun, message: &Value) {
    validate(message).into_iter().for_each(|finding| run.note(finding));
}

fn validate_received(run: &CheckRun, received: ReceivedLine) -> CaseOutcome<Value> {
    let got = expect_object(received)?;
    note_invalid(run, &got);
    Ok(got)
}

pub(super) type IncomingMessage = (JsonLink, Value);

/// Waits for a message at a listener.
pub(super) fn await_message(
    run: &CheckRun,
    at: &JsonListener,
    limit: Duration,
    is_wanted: impl Fn(&Value) -> bool,
) -> CaseOutcome<Option<IncomingMessage>> {
    poll_until(limit, || {
        let Some((link, received)) = at.next(POLL_INTERVAL).filter(|it| it.1 != ReceivedLine::Closed) else {
            return Ok(None);
        };
        let got = validate_received(run, received)?;
        if !is_wanted(&got) && is_about_tasks(&got) {
            answer_by_default(&link, &got);
        }
        Ok(is_wanted(&got).then_some((link, got)))
    })
}

pub(super) fn is_refusal(got: &Value) -> bool {
    got["type"] == "protocol_error" || got["payload"]["accepted"] == false
}

/// The reason for a refusal. Programs put it into different fields.
pub(super) fn reason(got: &Value) -> String {
    ["error_code", "error_message", "reason"].map(|key| text(&got["payload"][key])).join(" ").trim().to_owned()
}

/// Returns the payload of an answer, which must have this type and must not be a refusal.
pub(super) fn payload(got: &Value, kind: &str) -> CaseOutcome<Value> {
    require(!reason(got).contains("unsupported_type"), not_reached("ct-unsupported").with(kind))?;
    let other = failed("ct-answer").with(format!("{kind} -> {} {}", got["type"], reason(got)));
    require(got["type"] == kind && !is_refusal(got), other).map(|()| got["payload"].clone())
}

/// Fails unless `got` and `expected` have equal values for the space-separated `keys`.
pub(super) fn require_equal(got: &Value, expected: &Value, keys: &str) -> CaseOutcome {
    let Some(key) = keys.split(' ').find(|key| got[key] != expected[key]) else { return Ok(()) };
    let finding = failed(if key == "assignment_epoch" { "ct-epoch" } else { "ct-mismatch" });
    Err(finding.with(format!("{key}: {} -> {}", expected[key], got[key])))
}

/// A connection between one of the checker's fake nodes and the program under test.
pub(super) struct EnvelopeConn<'a> {
    pub(super) run: &'a CheckRun,
    pub(super) link: JsonLink,
    pub(super) me: Value,
    pub(super) peer: Value,
    /// The worker's epoch and loan, as an object with the keys in [`ASSIGNMENT_KEYS`].
    pub(super) assignment: Value,
    /// The listener that reads the link, if the program opened it.
    pub(super) listener: Option<&'a JsonListener>,
    /// Messages that arrived while waiting for another one.
    buffered: RefCell<Vec<Value>>,
    sequence: Cell<u64>,
}

impl<'a> EnvelopeConn<'a> {
    pub(super) fn new(run: &'a CheckRun, link: JsonLink, me: &Value, other: &Value) -> EnvelopeConn<'a> {
        let assignment = json!({"assignment_epoch": 0, "loan_id": null});
        let (buffered, sequence) = Default::default();
        EnvelopeConn { run, link, me: me.clone(), peer: other.clone(), assignment, listener: None, buffered, sequence }
    }

    pub(super) fn message(&self, kind: &str, payload: Value) -> Value {
        envelope(kind, &self.me, &self.peer, payload)
    }

    pub(super) fn heartbeat(&self) -> Value {
        self.sequence.set(self.sequence.get() + 1);
        self.message(
            "heartbeat",
            copy_keys(&self.assignment, "assignment_epoch", json!({"sequence": self.sequence.get()})),
        )
    }

    pub(super) fn wait(&self, limit: Duration, is_wanted: impl Fn(&Value) -> bool) -> CaseOutcome<Option<Value>> {
        let mut buffered = self.buffered.borrow_mut();
        if let Some(at) = buffered.iter().position(&is_wanted) {
            return Ok(Some(buffered.remove(at)));
        }
        poll_until(limit, || {
            let received = self.listener.map_or_else(
                || Some((self.link.clone(), self.link.receive(POLL_INTERVAL))),
                |it| it.next(POLL_INTERVAL),
            );
            let received = received.filter(|it| it.0.channel == self.link.channel && it.1 != ReceivedLine::Silence);
            let Some(got) = received.map(|it| validate_received(self.run, it.1)).transpose()? else { return Ok(None) };
            if if self.listener.is_some() {
                is_about_tasks(&got) && !is_wanted(&got)
            } else {
                got["type"] == "heartbeat"
            } {
                answer_by_default(&self.link, &got);
            }
            if !is_wanted(&got) && !is_about_tasks(&got) && buffered.len() < MAX_BUFFERED {
                buffered.push(got.clone());
            }
            Ok(Some(got).filter(&is_wanted))
        })
    }

    /// Keeps this worker alive while `work` runs. Commands and heartbeats that arrive meanwhile are buffered for later
    /// waits.
    pub(super) fn keep_alive_during<T>(&self, work: impl FnOnce() -> T) -> T {
        let EnvelopeConn { link, me, peer, assignment, .. } = self;
        let is_done = AtomicBool::new(false);
        let mut sequence = self.sequence.get();
        let mut received = Vec::new();
        let result = thread::scope(|scope| {
            scope.spawn(|| {
                let mut due = Instant::now();
                while !is_done.load(SeqCst) {
                    if due <= Instant::now() {
                        due = Instant::now() + KEEPALIVE_INTERVAL;
                        sequence += 1;
                        let payload = copy_keys(assignment, "assignment_epoch", json!({"sequence": sequence}));
                        link.send(&envelope("heartbeat", me, peer, payload));
                    }
                    match link.receive(POLL_INTERVAL) {
                        ReceivedLine::Closed => return,
                        ReceivedLine::Object(got)
                            if got["type"] != "heartbeat_ack" && received.len() < MAX_BUFFERED =>
                        {
                            if got["type"] == "heartbeat" {
                                answer_by_default(link, &got);
                            }
                            received.push(got);
                        }
                        _ => {}
                    }
                }
            });
            let result = work();
            is_done.store(true, SeqCst);
            result
        });
        self.sequence.set(sequence);
        self.buffered.borrow_mut().extend(received);
        result
    }

    /// Waits up to `--within` for a message that the program should send on its own initiative.
    pub(super) fn receive(&self, kind: &str) -> CaseOutcome<Value> {
        self.wait(self.run.wait_limit(), |got| got["type"] == kind)?.ok_or(failed("ct-not-sent").with(kind))
    }

    pub(super) fn answer(&self, request: &Value) -> CaseOutcome<Value> {
        let is_wanted = |got: &Value| got["request_id"] == request["request_id"] && got["type"] != "command_redirect";
        self.wait(self.run.options.timeout, is_wanted)?.ok_or(failed("ct-no-answer").with(&request["type"]))
    }

    pub(super) fn exchange(&self, request: &Value) -> CaseOutcome<Value> {
        self.link.send(request);
        self.answer(request)
    }

    pub(super) fn ask(&self, kind: &str, payload: Value) -> CaseOutcome<Value> {
        self.exchange(&self.message(kind, payload))
    }

    pub(super) fn check_heartbeat(&self) -> CaseOutcome {
        let beat = self.heartbeat();
        require_equal(&payload(&self.exchange(&beat)?, "heartbeat_ack")?, &beat["payload"], "sequence")
    }
}
