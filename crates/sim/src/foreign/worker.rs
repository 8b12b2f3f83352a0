//! A simulated worker of another author. It asks for one task at a time, on a permanent connection or on a new one
//! for each message.
//!
//! ```text
//!   ALIVE ──> NO_TASK: again in a second or two
//!     ^  └──> QUERY: works ──> STATUS, on the current connection ──> ACK ──┐
//!     └───────────────────────── no ACK after several attempts: gives up ──┘
//! ```
//!
//! It may ignore orders to move to another master or to return. At a borrower it registers, or only names its owner.
//! If it repeatedly cannot reach the borrower, it returns home.

use std::time::Duration;

use serde_json::{Value, json};

use super::behaviour::Heard;
use crate::client::{Asked, Client, Next, Request};
use crate::context::Context;
use crate::host::address;
use crate::network::Host;

/// How long it waits for an answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// The highest number of attempts to deliver a STATUS.
const TIMES: u32 = 3;

/// The number of failed connections to a borrower after which it returns home.
const CALLS: u32 = 3;

/// A foreign worker.
pub(crate) struct ForeignWorker {
    name: String,
    home: Host,
    server: Host,
    /// Whether it follows orders to move.
    obeys: bool,
    /// How it names its owner at other masters.
    owner: String,
    /// Whether it has registered with the current master. `None` if it never registers.
    registers: Option<bool>,
    /// The number of consecutive failed connections.
    failed: u32,
    /// Whether it uses a new connection for each message.
    one_shot: bool,
    /// The result that it works on or reports, and how many more times it reports that.
    result: Option<(Value, u32)>,
}

impl ForeignWorker {
    pub(crate) fn new(host: Host, home: Host, context: &mut Context) -> ForeignWorker {
        let dice = &mut context.dice;
        let id = if home < context.plan.masters { format!("master-{home}") } else { format!("stranger-{home}") };
        let at = address(home);
        let names = [id, at.to_string(), at.ip().to_string()];
        let lends = context.plan.loans.is_some();
        ForeignWorker {
            name: format!("FOREIGN_{host}"),
            home,
            server: home,
            obeys: context.calm.is_some() || (lends && dice.chance(80)),
            owner: names[if lends { dice.pick(3) } else { 0 }].clone(),
            registers: (lends && dice.chance(60)).then_some(false),
            failed: 0,
            one_shot: dice.chance(50),
            result: None,
        }
    }

    /// How it asks for work. At other masters it names its owner, and some workers register first.
    fn alive(&mut self) -> Value {
        let mut alive = json!({ "WORKER": "ALIVE", "WORKER_UUID": &self.name });
        if self.server == self.home {
            return alive;
        }
        if self.registers.as_mut().is_some_and(|done| !std::mem::replace(done, true)) {
            let payload = json!({ "worker_id": &self.name, "original_master_address": address(self.home).to_string() });
            return json!({ "type": "register_temporary_worker", "request_id": "r", "payload": payload });
        }
        alive["SERVER_UUID"] = json!(&self.owner);
        alive
    }

    /// Moves to another master.
    fn go(&mut self, to: Host) {
        self.server = to;
        self.failed = 0;
        self.registers = self.registers.map(|_| false);
    }

    /// Works on a task for a random time, and prepares the report.
    fn work(&mut self, key: &str, context: &mut Context) -> Next {
        let made = context.oracles.jobs.result(key);
        let plan = &context.plan.jobs;
        let status = if context.dice.chance(plan.failing) { "NOK" } else { "OK" };
        let line = json!({
            "STATUS": status, "TASK": "QUERY", "WORKER_UUID": &self.name, "SERIAL": made.serial, "KEY_OF": &made.key,
        });
        self.result = Some((line, TIMES));
        let until = context.now + context.dice.duration(Duration::ZERO, plan.run_most);
        context.oracles.jobs.made(made, true);
        Next::Ask(until)
    }
}

impl Client for ForeignWorker {
    type About = ();

    fn server(&mut self, _: Option<Host>, _: &mut Context) -> Host {
        self.server
    }

    fn ask(&mut self, _: &mut Context) -> Option<Request<()>> {
        let line = match &mut self.result {
            Some((line, times @ 1..)) => {
                *times -= 1;
                line.clone()
            }
            _ => {
                self.result = None;
                self.alive()
            }
        };
        Some(Request { line, patience: PATIENCE, about: () })
    }

    fn heard(&mut self, line: &Value, asked: Option<&Asked<()>>, context: &mut Context) -> Result<Next, String> {
        self.failed = 0;
        let next = match Heard::of(line) {
            Heard::Move { to, home } if self.result.is_none() && self.obeys => {
                let Some(to) = to.filter(|_| !home).or(home.then_some(self.home)) else { return Ok(Next::Wait) };
                self.go(to);
                return Ok(Next::AskAnew(context.now));
            }
            Heard::Query { user } if self.result.is_none() => self.work(&user, context),
            Heard::NoTask if asked.is_some() && self.result.is_none() => Next::Ask(context.soon(500, 2000)),
            Heard::Ack if asked.is_some() => {
                self.result = None;
                Next::Ask(context.now)
            }
            _ => Next::Wait,
        };
        Ok(match next {
            Next::Ask(due) if self.one_shot => Next::AskAnew(due),
            next => next,
        })
    }

    fn failed(&mut self, _: Option<Asked<()>>) {
        self.failed += 1;
        if self.server != self.home && self.failed >= CALLS && self.result.is_none() {
            self.go(self.home);
        }
    }

    /// It follows all orders from now on.
    fn calm(&mut self, _: &mut Context) {
        self.obeys = true;
    }

    fn missing(&self) -> Option<String> {
        None
    }
}
