//! Conversations in envelopes. Every message of the checked program is validated, and its heartbeats are answered.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::catalogue::{envelope, number, own_master, pick, reply, text, validate};
use crate::check::{Outcome, Run, failed, not_reached, object, require, within};
use crate::socket::{Heard, Link, Server, TICK};

/// The keys that say for whom a worker works.
pub(super) const PLACE: &str = "assignment_epoch loan_id";

/// The time between the heartbeats of a worker that no case attends to.
const PULSE: Duration = Duration::from_secs(2);
const MAX_EARLY: usize = 256;

/// Answers as a master without tasks, loans or workers to spare.
pub(super) fn answer_plainly(link: &Link, got: &Value) {
    let payload = &got["payload"];
    let welcome = |epoch| ("registration_ack", json!({"accepted": true, "assignment_epoch": epoch, "reason": null}));
    let (kind, payload) = match text(&got["type"]) {
        "heartbeat" => ("heartbeat_ack", pick(payload, "sequence", json!({"status": "alive"}))),
        "register_worker" => welcome(number(&payload["assignment_epoch"]) + u64::from(payload["loan_id"].is_string())),
        "register_temporary_worker" => welcome(number(&payload["loan"]["assignment_epoch"])),
        "task_request" => ("no_task", json!({"retry_after_ms": 250})),
        "task_result" => {
            ("task_ack", pick(payload, "task_id attempt_id", json!({"accepted": true, "reason": "completed"})))
        }
        "request_help" => ("response_rejected", json!({"reason": "no_workers_available"})),
        "get_loan_status" => ("loan_status", pick(payload, "loan_id", json!({"loan_state": "unknown", "loan": null}))),
        "notify_worker_returned" => ("return_ack", pick(payload, "loan_id loan_state", json!({}))),
        _ => return,
    };
    link.send(&reply(got, kind, payload));
}

/// Listens, and answers everything but tasks at once.
pub(super) fn desk(run: &Run, at: Option<SocketAddr>) -> Outcome<Server> {
    run.listen(at, |link, got| {
        if got["type"] == "get_loan_status" {
            // A worker without a manifest asks this to learn who its master is.
            answer_plainly(link, &pick(got, "type request_id source payload", json!({"destination": own_master(0)})));
        } else if !is_about_tasks(got) && got["source"].is_object() {
            answer_plainly(link, got);
        }
        // A program that speaks several generations may try another one first.
        got["type"].is_null() && got["version"].is_null()
    })
}

fn is_about_tasks(got: &Value) -> bool {
    got["type"] == "task_request" || got["type"] == "task_result"
}

fn inspect(run: &Run, heard: Heard) -> Outcome<Value> {
    let got = object(heard)?;
    for finding in validate(&got) {
        run.note(finding);
    }
    Ok(got)
}

pub(super) type Call = (Link, Value);

/// Waits for a message at a listener.
pub(super) fn arrival(run: &Run, at: &Server, limit: Duration, is: impl Fn(&Value) -> bool) -> Outcome<Option<Call>> {
    within(limit, || {
        let Some((link, heard)) = at.next(TICK).filter(|it| it.1 != Heard::Closed) else { return Ok(None) };
        let got = inspect(run, heard)?;
        if !is(&got) && is_about_tasks(&got) {
            answer_plainly(&link, &got);
        }
        Ok(is(&got).then_some((link, got)))
    })
}

pub(super) fn is_refusal(got: &Value) -> bool {
    got["type"] == "protocol_error" || got["payload"]["accepted"] == false
}

/// Programs put the cause of a refusal into different fields.
pub(super) fn reason(got: &Value) -> String {
    ["error_code", "error_message", "reason"].map(|key| text(&got["payload"][key])).join(" ").trim().to_owned()
}

/// The payload of an answer that must be of this type, and no refusal.
pub(super) fn payload(got: &Value, kind: &str) -> Outcome<Value> {
    require(!reason(got).contains("unsupported_type"), not_reached("ct-unsupported").with(kind))?;
    let other = failed("ct-answer").with(format!("{kind} -> {} {}", got["type"], reason(got)));
    require(got["type"] == kind && !is_refusal(got), other).map(|()| got["payload"].clone())
}

/// Requires that `got` agrees with `expected` in these keys.
pub(super) fn same(got: &Value, expected: &Value, keys: &str) -> Outcome {
    let Some(key) = keys.split(' ').find(|key| got[key] != expected[key]) else { return Ok(()) };
    let finding = failed(if key == "assignment_epoch" { "ct-epoch" } else { "ct-mismatch" });
    Err(finding.with(format!("{key}: {} -> {}", expected[key], got[key])))
}

/// One connection between a node that the checker plays and the checked program.
pub(super) struct Talk<'a> {
    pub(super) run: &'a Run,
    pub(super) link: Link,
    pub(super) me: Value,
    pub(super) other: Value,
    /// Has the keys of [`PLACE`].
    pub(super) place: Value,
    /// The listener that reads the link, if the program opened it.
    pub(super) desk: Option<&'a Server>,
    /// What came while something else was awaited.
    early: RefCell<Vec<Value>>,
    beats: Cell<u64>,
}

impl<'a> Talk<'a> {
    pub(super) fn new(run: &'a Run, link: Link, me: &Value, other: &Value) -> Talk<'a> {
        let place = json!({"assignment_epoch": 0, "loan_id": null});
        let (early, beats) = Default::default();
        Talk { run, link, me: me.clone(), other: other.clone(), place, desk: None, early, beats }
    }

    pub(super) fn message(&self, kind: &str, payload: Value) -> Value {
        envelope(kind, &self.me, &self.other, payload)
    }

    pub(super) fn heartbeat(&self) -> Value {
        self.beats.set(self.beats.get() + 1);
        self.message("heartbeat", pick(&self.place, "assignment_epoch", json!({"sequence": self.beats.get()})))
    }

    pub(super) fn wait(&self, limit: Duration, is: impl Fn(&Value) -> bool) -> Outcome<Option<Value>> {
        let mut early = self.early.borrow_mut();
        if let Some(at) = early.iter().position(&is) {
            return Ok(Some(early.remove(at)));
        }
        within(limit, || {
            let heard =
                self.desk.map_or_else(|| Some((self.link.clone(), self.link.receive(TICK))), |it| it.next(TICK));
            let heard = heard.filter(|it| it.0.channel == self.link.channel && it.1 != Heard::Silence);
            let Some(got) = heard.map(|it| inspect(self.run, it.1)).transpose()? else { return Ok(None) };
            if if self.desk.is_some() { is_about_tasks(&got) && !is(&got) } else { got["type"] == "heartbeat" } {
                answer_plainly(&self.link, &got);
            }
            if !is(&got) && !is_about_tasks(&got) && early.len() < MAX_EARLY {
                early.push(got.clone());
            }
            Ok(Some(got).filter(&is))
        })
    }

    /// Keeps this worker alive while `work` runs. Later waits see the orders and heartbeats that came meanwhile.
    pub(super) fn unattended<T>(&self, work: impl FnOnce() -> T) -> T {
        let Talk { link, me, other, place, .. } = self;
        let is_over = AtomicBool::new(false);
        let mut sequence = self.beats.get();
        let mut heard = Vec::new();
        let result = thread::scope(|scope| {
            scope.spawn(|| {
                let mut due = Instant::now();
                while !is_over.load(SeqCst) {
                    if due <= Instant::now() {
                        due = Instant::now() + PULSE;
                        sequence += 1;
                        let payload = pick(place, "assignment_epoch", json!({"sequence": sequence}));
                        link.send(&envelope("heartbeat", me, other, payload));
                    }
                    match link.receive(TICK) {
                        Heard::Closed => return,
                        Heard::Object(got) if got["type"] != "heartbeat_ack" && heard.len() < MAX_EARLY => {
                            if got["type"] == "heartbeat" {
                                answer_plainly(link, &got);
                            }
                            heard.push(got);
                        }
                        _ => {}
                    }
                }
            });
            let result = work();
            is_over.store(true, SeqCst);
            result
        });
        self.beats.set(sequence);
        self.early.borrow_mut().extend(heard);
        result
    }

    /// A message that the program sends by itself, within `--within`.
    pub(super) fn hear(&self, kind: &str) -> Outcome<Value> {
        self.wait(self.run.patience(), |got| got["type"] == kind)?.ok_or(failed("ct-not-sent").with(kind))
    }

    pub(super) fn answer(&self, request: &Value) -> Outcome<Value> {
        let is_it = |got: &Value| got["request_id"] == request["request_id"] && got["type"] != "command_redirect";
        self.wait(self.run.options.timeout, is_it)?.ok_or(failed("ct-no-answer").with(&request["type"]))
    }

    pub(super) fn exchange(&self, request: &Value) -> Outcome<Value> {
        self.link.send(request);
        self.answer(request)
    }

    pub(super) fn ask(&self, kind: &str, payload: Value) -> Outcome<Value> {
        self.exchange(&self.message(kind, payload))
    }

    pub(super) fn beat(&self) -> Outcome {
        let beat = self.heartbeat();
        same(&payload(&self.exchange(&beat)?, "heartbeat_ack")?, &beat["payload"], "sequence")
    }
}
