//! The checker as a worker or client of the checked master. It sorts what arrives by kind, and so follows every
//! dialect.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::dialect::{NAME, ack, compare, field, kind};
use super::{MOMENT, Outcome, Run, differs, failed, not_reached, object, within};
use crate::socket::{Heard, Link, Server, TICK};

/// A queue that is longer than this is not emptied.
pub(super) const MAX_TASKS: usize = 2000;
/// The checker's workers listen above the ports that Linux gives to outgoing connections.
const FIRST_PORT: u16 = 61_000;

pub(super) struct Caller<'a> {
    run: &'a Run,
    pub(super) id: String,
    pub(super) link: Link,
    /// A worker's own port, for masters that dial it.
    pub(super) port: Option<Server>,
    pub(super) borrowed: bool,
    /// Messages that nobody has asked for yet.
    pub(super) inbox: Vec<Value>,
    /// Whether the master has called at `port`.
    pub(super) dialled: bool,
    used: bool,
}

impl<'a> Caller<'a> {
    pub(super) fn client(run: &'a Run) -> Outcome<Caller<'a>> {
        Ok(Caller::on(run, run.connect()?))
    }

    fn on(run: &'a Run, link: Link) -> Caller<'a> {
        Caller {
            run,
            id: NAME.into(),
            link,
            port: None,
            borrowed: false,
            inbox: Vec::new(),
            dialled: false,
            used: false,
        }
    }

    /// Many masters never forget a worker or its port, and would lend a former one. So each number has the same port in
    /// every check of a master, and the id follows from the port. Number 0 is always a new worker.
    pub(super) fn worker(run: &'a Run, number: u8) -> Outcome<Caller<'a>> {
        let listen = |port: u16| {
            run.listen(Some((run.ip.get(), port).into()), |link, order| {
                link.send(&ack(order));
                false
            })
        };
        let usual = FIRST_PORT + run.options.target.port() % 1000 * 4 + u16::from(number);
        let port = listen(if number == 0 { 0 } else { usual }).or_else(|_| listen(0))?;
        let id = format!("c4ec000{number}-0000-4000-8000-{:012}", port.address.port());
        Ok(Caller { id, port: Some(port), ..Caller::on(run, run.connect_to(run.options.for_workers())?) })
    }

    /// Whether a local worker gets a task or NO_TASK.
    pub(super) fn is_served(run: &Run) -> bool {
        let answer = Caller::worker(run, 1).and_then(|mut worker| {
            let answer = worker.poll()?;
            // The confirmation has cases of its own.
            let _ = (kind(&answer) == "task").then(|| worker.finish(&answer, "OK"));
            Ok(answer)
        });
        answer.is_ok_and(|answer| answer.is_object())
    }

    pub(super) fn reconnect(&mut self) -> Outcome {
        self.link.close();
        self.link = self.run.connect_to(self.link.channel.address)?;
        self.used = false;
        Ok(())
    }

    /// The next message of one of these kinds.
    pub(super) fn hear(&mut self, kinds: &[&str], limit: Duration) -> Outcome<Value> {
        let mut missing = failed("no-answer");
        let found = within(limit, || {
            if let Some((_, Heard::Object(order))) = self.port.as_ref().and_then(|port| port.next(Duration::ZERO)) {
                self.inbox.push(order);
                self.dialled = true;
            }
            if let Some(at) = self.inbox.iter().position(|message| kinds.contains(&kind(message))) {
                return Ok(Some(self.inbox.remove(at)));
            }
            let message = match self.link.receive(TICK) {
                Heard::Silence => return Ok(None),
                Heard::Closed if missing.key != "no-answer" => return Err(missing.clone()),
                heard => object(heard)?,
            };
            match kind(&message) {
                kind if kinds.contains(&kind) => return Ok(Some(message)),
                "keepalive" => self.link.send(&json!({"STATUS": "PONG", "WORKER_UUID": self.id})),
                "task" | "redirect" | "release" if self.inbox.len() < MAX_TASKS => self.inbox.push(message),
                "idle" | "ack" => {}
                _ => missing = failed("wrong-answer").with(message),
            }
            Ok(None)
        })?;
        found.inspect(|message| compare(self.run, message)).ok_or(missing)
    }

    /// Sends a message and waits for its answer. Tries a new connection if the master takes one message on each.
    pub(super) fn ask(&mut self, message: Value, kinds: &[&str]) -> Outcome<Value> {
        self.link.send(&self.run.style.get().write(message.clone()));
        let answer = self.run.patiently(kind(&message), |limit| self.hear(kinds, limit));
        match (std::mem::replace(&mut self.used, true), answer) {
            (true, Err(finding)) if finding.key == "closed" => {
                self.reconnect()?;
                self.ask(message, kinds).inspect(|_| self.run.note(differs("one-per-connection")))
            }
            (_, answer) => answer,
        }
    }

    /// `{key: word}` with this worker's id, port and owner.
    pub(super) fn signed(&self, key: &str, word: &str) -> Value {
        let at = self.port.as_ref().map_or(self.link.local(), |port| port.address);
        let mut message = json!({key: word, "WORKER_UUID": self.id, "WORKER_HOST": at.ip(), "WORKER_PORT": at.port()});
        if self.run.is_lenient() {
            message["port"] = at.port().into();
        }
        if self.borrowed || word == "HEARTBEAT" {
            message["SERVER_UUID"] = if self.borrowed { NAME } else { &self.id }.into();
        }
        message
    }

    /// Like `poll_once`, but a local worker that an earlier request for help has lent comes straight home.
    pub(super) fn poll(&mut self) -> Outcome<Value> {
        match self.poll_once()? {
            order if kind(&order) == "redirect" && !self.borrowed => self.reconnect().and_then(|()| self.poll_once()),
            answer => Ok(answer),
        }
    }

    /// Asks for work. Returns a task, an order, NO_TASK, or null if the master is silent.
    pub(super) fn poll_once(&mut self) -> Outcome<Value> {
        const KINDS: [&str; 5] = ["ack", "idle", "task", "redirect", "release"];
        if self.inbox.iter().any(|message| KINDS.contains(&kind(message))) {
            return self.hear(&KINDS, Duration::ZERO);
        }
        let mut answer = self.ask(self.signed("WORKER", "ALIVE"), &KINDS);
        if answer.as_ref().is_ok_and(|answer| kind(answer) == "ack") {
            answer = self.hear(&KINDS[1..], MOMENT).or_else(|_| {
                let answer = self.ask(self.signed("TASK", "REQUEST"), &KINDS[1..]);
                answer.inspect(|_| self.run.note(differs("other-message").with("TASK=REQUEST")))
            });
        }
        let is_empty = answer.as_ref().map_or(true, |answer| kind(answer) != "task");
        let since = self.run.empty_since.get().unwrap_or_else(Instant::now);
        self.run.empty_since.set(is_empty.then_some(since));
        match answer {
            Err(finding) if finding.key == "no-answer" => Ok(Value::Null),
            // Some masters hang up in place of NO_TASK.
            Err(finding) if finding.key == "closed" && self.run.served.get() => self.reconnect().map(|()| Value::Null),
            Err(finding) if self.run.is_lenient() && finding.key != "unreachable" => {
                Err(if self.run.served.get() { finding.blocks() } else { not_reached("no-workers") })
            }
            answer => answer.inspect(|_| self.run.served.set(true)),
        }
    }

    /// A task. Some masters answer NO_TASK to a worker that is new to them, and have one for it a moment later.
    pub(super) fn task(&mut self) -> Outcome<Value> {
        let mut answer = self.poll()?;
        if kind(&answer) == "idle" {
            answer = self.hear(&["task"], MOMENT).or_else(|_| self.poll())?;
        }
        match kind(&answer) {
            "task" => Ok(answer),
            "idle" => Err(not_reached("no-tasks")),
            "" => Err(not_reached(if self.run.served.get() { "no-task-answer" } else { "no-workers" })),
            _ => Err(not_reached("not-loaded")),
        }
    }

    pub(super) fn result(&self, task: &Value, status: &str) -> Value {
        let mut result = json!({"STATUS": status, "TASK": "QUERY", "WORKER_UUID": self.id});
        for key in ["TASK_ID", "USER"].into_iter().filter(|key| !field(task, key).is_null()) {
            result[key] = field(task, key).clone();
        }
        result
    }

    /// Reports a result, and waits for its confirmation.
    pub(super) fn finish(&mut self, task: &Value, status: &str) -> Outcome {
        self.run.overhear(task);
        self.run.empty_since.set(None);
        // A master that pushes sends the next task instead.
        match self.ask(self.result(task, status), if self.run.is_lenient() { &["ack", "task"] } else { &["ack"] }) {
            Ok(answer) if kind(&answer) == "ack" => return Ok(()),
            Ok(task) => self.inbox.push(task),
            Err(finding) if finding.key == "no-answer" || finding.key == "closed" && self.run.is_lenient() => {}
            Err(finding) => return Err(finding),
        }
        self.run.mistake_of_2026("no-ack")
    }

    /// Does tasks, and shows each to `enough`. Returns the one that is enough, or the first answer that is no task.
    pub(super) fn work(&mut self, mut enough: impl FnMut(&Value) -> bool) -> Outcome<Value> {
        let mut count = 0;
        let last = within(self.run.options.wait, || {
            let answer = self.poll()?;
            if kind(&answer) != "task" {
                return Ok(Some(answer));
            }
            self.finish(&answer, "OK").map_err(|cause| cause.blocks())?;
            count += 1;
            if count > MAX_TASKS { Err(not_reached("never-empty")) } else { Ok(enough(&answer).then_some(answer)) }
        });
        last?.ok_or(not_reached("never-empty"))
    }
}
