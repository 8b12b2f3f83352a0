//! A generated worker: it asks for a task, works, reports, and follows orders to move.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use super::{Generation, Habit, Link, PATIENCE, Wire, address, located, party, text, uuid};

/// How long a task takes, and how long the worker pauses.
const MOMENT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Resting,
    Registering,
    Asking,
    Working,
    Reporting,
}

pub(super) struct Worker {
    pub(super) home: SocketAddr,
    pub(super) master: SocketAddr,
    /// When the phase ends.
    pub(super) due: Duration,
    /// When the next heartbeat of 2026/2 is sent.
    pub(super) beat: Duration,
    phase: Phase,
    link: Option<Link>,
    is_registered: bool,
    /// Connections in a row on which the master has said nothing.
    failures: u32,
    /// The message that brought the latest task.
    task: Value,
    /// Where it goes when its task is done.
    order: Option<SocketAddr>,
    loan: Value,
    epoch: u64,
    has_had_order: bool,
}

impl Worker {
    pub(super) fn new(home: SocketAddr) -> Worker {
        Worker {
            home,
            master: home,
            due: Duration::ZERO,
            beat: PATIENCE,
            phase: Phase::Resting,
            link: None,
            is_registered: false,
            failures: 0,
            task: Value::Null,
            order: None,
            loan: Value::Null,
            epoch: 0,
            has_had_order: false,
        }
    }

    /// Handles a message. Returns whether it knows its kind.
    pub(super) fn hear(&mut self, link: Link, line: &Value, wire: &mut Wire) -> bool {
        let payload = &line["payload"];
        let is_busy = matches!(self.phase, Phase::Working | Phase::Reporting);
        self.failures = 0;
        match wire.kind(line).as_str() {
            "QUERY" | "task_assignment" if self.phase != Phase::Working => {
                if self.task.is_null() && wire.has(Habit::DropsFirstTask) {
                    wire.close(link);
                } else {
                    self.enter(Phase::Working, wire.now + MOMENT);
                }
                self.task = line.clone();
            }
            "NO_TASK" | "no_task" if !is_busy => {
                if wire.has(Habit::StrayResult) {
                    wire.send(link, json!({ "TASK": "QUERY", "STATUS": "NOK", "ERROR": "unknown order" }));
                }
                self.end_cycle(MOMENT * 2, wire);
            }
            "ACK" | "task_ack" if self.phase == Phase::Reporting => self.end_cycle(Duration::ZERO, wire),
            "ACK" if self.phase == Phase::Registering => self.enter(Phase::Resting, wire.now),
            "registration_ack" if payload["accepted"] == true => {
                self.epoch = payload["assignment_epoch"].as_u64().unwrap_or_default();
                if self.master == self.home {
                    self.loan = Value::Null;
                }
                self.enter(Phase::Resting, wire.now);
            }
            "heartbeat" => {
                let answer = json!({ "sequence": payload["sequence"], "status": "alive" });
                let answer = wire.envelope("heartbeat_ack", answer, line, "worker");
                wire.send(link, answer);
            }
            "REDIRECT" | "RETURN" | "command_redirect" | "command_release" => {
                if !std::mem::replace(&mut self.has_had_order, true) && wire.has(Habit::LosesFirstOrder) {
                    return true;
                }
                if Some(link) != self.link {
                    wire.send(link, json!({ "STATUS": "ACK", "WORKER_UUID": uuid(wire.me, 0) }));
                } else if is_busy && wire.has(Habit::MissesOrders) {
                    return true;
                }
                self.order = self.destination(line, wire);
            }
            "QUERY" | "NO_TASK" | "ACK" | "registration_ack" | "heartbeat_ack" | "protocol_error" => {}
            _ => return false,
        }
        true
    }

    /// Where an order sends it. Without a usable address it stays where it is.
    fn destination(&mut self, order: &Value, wire: &Wire) -> Option<SocketAddr> {
        let payload = &order["payload"];
        match (wire.habits.generation, wire.kind(order).as_str()) {
            (_, "REDIRECT") => address(&order["SERVER_REDIRECT"], "ip", "port"),
            (_, "RETURN") => address(&order["SERVER_RETURN"], "ip", "port"),
            (Generation::Of2026_2, "command_release") => Some(self.home),
            (Generation::Of2026_2, _) => {
                self.loan = payload["loan"].clone();
                self.epoch += u64::from(!wire.has(Habit::KeepsEpoch) && self.order.is_none());
                address(&self.loan["target_master"], "host", "port")
            }
            (_, "command_release") => wire.address_in(payload, wire.home_key()),
            _ => wire.address_in(payload, "new_master"),
        }
    }

    /// Does what is due, and what follows from a lost connection or an order.
    pub(super) fn act(&mut self, wire: &mut Wire) {
        let is_waiting = matches!(self.phase, Phase::Registering | Phase::Asking | Phase::Reporting);
        let is_lost = self.link.is_some_and(|link| !wire.links.contains_key(&link));
        if is_lost || (is_waiting && self.due <= wire.now) {
            self.hang_up(wire);
            self.failures += 1;
            if self.failures > 3 && self.master != self.home && !wire.has(Habit::StaysWithDeadBorrower) {
                self.order = Some(self.home);
            }
            if self.phase != Phase::Working {
                self.enter(Phase::Resting, wire.now + if wire.has(Habit::NoPause) { MOMENT / 10 } else { MOMENT });
            }
        }
        if let Some(to) = self.order.take_if(|_| !matches!(self.phase, Phase::Working | Phase::Reporting)) {
            self.hang_up(wire);
            self.master = to;
            self.is_registered = false;
            self.enter(Phase::Resting, wire.now);
        }
        if self.due <= wire.now {
            if self.phase == Phase::Working { self.report(wire) } else { self.ask(wire) }
        }
        if self.beat <= wire.now {
            self.beat = wire.now + PATIENCE * 2;
            if self.link.is_some() && wire.habits.generation == Generation::Of2026_2 {
                let epoch = Some(self.epoch).filter(|_| !wire.has(Habit::NullEpoch));
                self.tell("heartbeat", json!({ "sequence": wire.now.as_secs(), "assignment_epoch": epoch }), wire);
            }
        }
    }

    fn enter(&mut self, phase: Phase, until: Duration) {
        self.phase = phase;
        self.due = until;
    }

    fn hang_up(&mut self, wire: &mut Wire) {
        if let Some(link) = self.link.take() {
            wire.close(link);
        }
        self.is_registered &= wire.habits.generation != Generation::Of2026_2;
    }

    fn end_cycle(&mut self, pause: Duration, wire: &mut Wire) {
        let waits = wire.has(Habit::AsksOnce);
        self.enter(Phase::Resting, if waits { Duration::MAX } else { wire.now + pause });
        if wire.has(Habit::ConnectionPerCycle) && !waits {
            self.hang_up(wire);
        }
    }

    fn send(&mut self, line: Value, wire: &mut Wire) {
        let link = *self.link.get_or_insert_with(|| wire.dial(self.master));
        wire.send(link, line);
    }

    fn tell(&mut self, kind: &str, payload: Value, wire: &mut Wire) {
        let line = wire.envelope(kind, payload, &json!({ "source": party(self.master, "master") }), "worker");
        self.send(line, wire);
    }

    fn ask(&mut self, wire: &mut Wire) {
        let id = uuid(wire.me, 0);
        let is_guest = self.master != self.home && !wire.has(Habit::NamesNoOwner);
        let must_register = !std::mem::replace(&mut self.is_registered, !wire.has(Habit::RegistersEachCycle));
        self.enter(if must_register { Phase::Registering } else { Phase::Asking }, wire.now + PATIENCE);
        let mut terms = json!({ "assignment_epoch": self.epoch, "loan_id": self.loan["loan_id"] });
        match (wire.habits.generation, must_register, is_guest) {
            (Generation::Of2026_2, false, _) => return self.tell("task_request", terms, wire),
            (Generation::Of2026_2, true, true) => {
                return self.tell("register_temporary_worker", json!({ "loan": self.loan }), wire);
            }
            (Generation::Of2026_2, true, false) => {
                terms["home_master"] = located(party(self.home, "master"), self.home);
                return self.tell("register_worker", terms, wire);
            }
            (Generation::Of2026_1, true, true) => {
                let payload = wire.with_address(json!({ wire.worker_key(): id }), "original_master", Some(self.home));
                self.tell("register_temporary_worker", payload, wire);
                if !wire.has(Habit::RegistersAndAsks) {
                    return;
                }
            }
            _ => {}
        }
        self.phase = Phase::Asking;
        let mut line = json!({ "WORKER": "ALIVE", "WORKER_UUID": id });
        if is_guest {
            line["SERVER_UUID"] = json!(uuid(self.home, 0));
        } else if wire.has(Habit::NullOwner) || wire.has(Habit::EmptyOwner) {
            line["SERVER_UUID"] = json!(wire.has(Habit::EmptyOwner).then_some(""));
        }
        if wire.has(Habit::DialsWorkers) {
            line["WORKER_HOST"] = json!(wire.announced().ip().to_string());
            line["WORKER_PORT"] = json!(wire.me.port());
        }
        self.send(line, wire);
    }

    fn report(&mut self, wire: &mut Wire) {
        self.enter(Phase::Reporting, wire.now + PATIENCE);
        if text(&self.task["type"]).is_empty() {
            let status = if wire.has(Habit::StatusError) { "ERROR" } else { "OK" };
            return self.send(json!({ "STATUS": status, "TASK": "QUERY", "WORKER_UUID": uuid(wire.me, 0) }), wire);
        }
        let task = &self.task["payload"];
        let bound = |key: &str| task["parameters"][key].as_u64().unwrap_or_default();
        let sum: u64 = (bound("start")..=bound("end")).sum();
        let mut result = json!({ "status": "ok", "result": { "sum": sum }, "error_code": null });
        for key in ["task_id", "task_label", "attempt_id", "assignment_epoch", "loan_id"] {
            result[key] = task[key].clone();
        }
        let line = wire.envelope("task_result", result, &self.task, "worker");
        self.send(line, wire);
    }
}
