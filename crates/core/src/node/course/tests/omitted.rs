//! Helps the tests that replay recorded runs of a third-party program. It synthesises what the recordings omit: most
//! jobs ("tasks" in the course protocol), some workers, and the answers to routine requests.
//!
//! The recorded lines reveal the state of a master's queue: task labels are sequential, and help requests and reports
//! include the queue length. Tasks are submitted and run over the protocol until the node's counts match.

use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_wire::Address;
use mutirao_wire::course::{Party, VERSION, derived_id};
use mutirao_wire::time::{Time, micros};
use serde_json::{Value, json};

use super::host::{HOLD, SentLine};
use super::recording::{RunEvent, kind};
use super::replay::{RunReplay, TIME_TOLERANCE};

#[derive(Default)]
pub(super) struct OmittedTraffic {
    /// How many tasks the master has accepted, and how many it has assigned.
    submitted: u64,
    started: u64,
    /// The `task_assignment` of each synthesised task that is still running.
    running: Vec<SentLine>,
    /// The number of synthesised workers.
    workers: u64,
    messages: u64,
}

fn task_number(envelope: &Value) -> Option<u64> {
    envelope["payload"]["task_label"].as_str()?.strip_prefix("task-")?.parse().ok()
}

impl OmittedTraffic {
    /// Updates the counts of submitted and assigned tasks from the task number in a message sent by the master.
    pub(super) fn count(&mut self, envelope: &Value) {
        let counter = if kind(envelope) == "task_assignment" { &mut self.started } else { &mut self.submitted };
        *counter = task_number(envelope).unwrap_or(0).max(*counter);
    }
}

impl RunReplay<'_> {
    /// The time by which the queue must be in the state that triggers this recorded line.
    pub(super) fn preparation_time(&self, line: &RunEvent) -> Time {
        let earlier = |span| Time::from_micros(line.at().as_micros() - micros(span));
        let is_request = |it: &&RunEvent| it.conn == line.conn && it.json["request_id"] == line.json["request_id"];
        match kind(&line.json) {
            "request_help" | "command_release" => earlier(HOLD),
            "performance_report" => earlier(Duration::from_millis(50)),
            _ => self.host.run.records.iter().find(is_request).unwrap().at(),
        }
    }

    /// Puts the queue into the state that made the recorded master send this line.
    pub(super) fn prepare(&mut self, line: &RunEvent) {
        for it in &self.host.sent {
            self.omitted.count(&it.json);
        }
        let OmittedTraffic { submitted, started, workers, .. } = self.omitted;
        let payload = &line.json["payload"];
        let number = task_number(&line.json).unwrap_or(1);
        let tasks = |state: &str| payload[format!("tasks_{state}")].as_u64().unwrap();
        match kind(&line.json) {
            "task_submit_ack" => self.submit_until(number - 1),
            "task_assignment" if number <= started && self.host.node.queue.pending() == 0 => {
                self.differences.insert("a task is queued again later".to_owned());
                while self.host.node.queue.pending() == 0 && self.host.step(line.at() + TIME_TOLERANCE) {}
            }
            "task_assignment" => self.catch_up(number, number - 1, 0),
            "request_help" => {
                let given = self.host.run.lines_of(self.participant).filter(|it| kind(&it.json) == "task_assignment");
                let started = workers + given.filter(|it| it.at() < line.at()).count() as u64;
                self.submit_until(started + tasks("pending"));
                if self.omitted.started < workers {
                    self.catch_up(0, workers, workers);
                }
            }
            "response_rejected" if payload["reason"] == "high_load" => self.submit_until(started + 4),
            "command_release" => self.catch_up(0, submitted - 3, 0),
            "performance_report" => {
                let started = tasks("completed") + tasks("failed") + tasks("running");
                self.catch_up(started + tasks("pending"), started, tasks("running"));
            }
            _ => {}
        }
    }

    fn submit_until(&mut self, total: u64) {
        for number in self.omitted.submitted + 1..=total {
            let kept = self.host.run.lines_of(self.participant).map(|it| &it.json);
            let kept = kept.filter(|it| kind(it) == "task_assignment").find(|it| task_number(it) == Some(number));
            let any = json!({"task_id": format!("omitted-{number}"), "task_kind": "sum_range", "parameters": {"start": 1, "end": 1000}});
            let link = self.host.accept();
            self.ask(link, &json!(Party::unknown()), "task_submit", kept.map_or(&any, |it| &it["payload"]));
            self.host.close(link);
        }
    }

    /// Submits and starts tasks until these totals are reached. The last `running` tasks are left unfinished.
    fn catch_up(&mut self, submitted: u64, started: u64, running: u64) {
        self.submit_until(submitted);
        self.finish_omitted();
        for left in (0..started.saturating_sub(self.omitted.started)).rev() {
            let idle = self.host.node.course.sessions.iter().find(|(_, it)| it.attempt.is_none());
            let (&link, worker) = idle.expect("an idle worker");
            let party = json!(worker.party);
            let request = json!({"assignment_epoch": worker.epoch, "loan_id": worker.loan_id});
            let task = self.ask(link, &party, "task_request", &request);
            self.omitted.running.push(task);
            if left >= running {
                self.finish_omitted();
            }
        }
    }

    fn finish_omitted(&mut self) {
        for SentLine { link, json, .. } in std::mem::take(&mut self.omitted.running) {
            let mut result = json["payload"].clone();
            result["status"] = json!("ok");
            result["result"] = json!({"sum": 500_500});
            self.ask(link, &json["destination"], "task_result", &result);
        }
    }

    /// Registers a worker that has just started, such as `workerA2`, if it belongs to this master and its lines were
    /// left out.
    pub(super) fn register_omitted(&mut self, name: &str) {
        let number =
            self.participant.strip_prefix("master").and_then(|it| name.strip_prefix("worker")?.strip_prefix(it));
        let Some(number) = number.filter(|_| self.host.run.lines_of(name).next().is_none()) else { return };
        let bind = Address::of(self.host.node.own.config.bind);
        let home = self.host.node.dialects().own_master(&bind);
        let worker = Party::labelled(derived_id(name), &format!("{}_worker_0{number}", home.party));
        let link = self.host.accept();
        self.ask(link, &json!(worker), "register_worker", &json!({"home_master": home, "assignment_epoch": 0}));
        self.omitted.workers += 1;
    }

    /// Answers the node's routine requests that the recording omits, and completes synthesised tasks before they time
    /// out.
    pub(super) fn answer_routine(&mut self) {
        if self.omitted.running.first().is_some_and(|it| it.at + Duration::from_secs(20) < self.host.now) {
            self.finish_omitted();
        }
        let mut index = 0;
        while let Some(SentLine { json, at, .. }) = self.host.sent.get(index) {
            let payload = &json["payload"];
            let is_old = *at + TIME_TOLERANCE <= self.host.now;
            let (answer, payload) = match kind(json) {
                "get_loan_status" if !self.ids.values().any(|id| payload["loan_id"] == **id) => {
                    ("loan_status", json!({"loan_id": payload["loan_id"], "loan_state": "unknown", "loan": null}))
                }
                "heartbeat" if is_old => ("heartbeat_ack", json!({"sequence": payload["sequence"], "status": "alive"})),
                "task_request" if is_old => ("no_task", json!({"retry_after_ms": 0})),
                "request_help" if self.help_left == 0 => {
                    self.record_extra_help_request(*at);
                    ("response_rejected", json!({"reason": "min_home_workers"}))
                }
                _ => {
                    index += 1;
                    continue;
                }
            };
            let SentLine { link, json, .. } = self.host.sent.remove(index);
            self.send(link, &json["destination"], answer, json.get("request_id"), &payload);
        }
    }

    /// Sends a request, asserts that it succeeds, and returns the answer.
    fn ask(&mut self, link: LinkId, source: &Value, request: &str, payload: &Value) -> SentLine {
        let id = self.send(link, source, request, None, payload);
        let index = self.host.sent.iter().position(|it| it.json["request_id"] == id).expect("an answer");
        let answer = self.host.sent.remove(index);
        assert!(
            answer.json["payload"]["accepted"] == true || kind(&answer.json) == "task_assignment",
            "{}",
            answer.json
        );
        self.omitted.count(&answer.json);
        answer
    }

    fn send(&mut self, link: LinkId, source: &Value, kind: &str, request_id: Option<&Value>, payload: &Value) -> Value {
        self.omitted.messages += 1;
        let id = json!(derived_id(&self.omitted.messages.to_string()));
        let line = json!({"version": VERSION, "type": kind, "message_id": id, "request_id": request_id.unwrap_or(&id),
            "timestamp_ms": 0, "source": source, "destination": self.host.node.dialects().own_party(), "payload": payload});
        self.host.receive(link, &format!("{line}\n"));
        id
    }
}
