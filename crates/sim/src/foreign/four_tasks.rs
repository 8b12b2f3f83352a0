//! A student's program that knows at most the four tasks, and takes no part in elections.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use crate::actor::{Actor, take_line};
use crate::context::{Check, Context};
use crate::dice::Dice;
use crate::host::address;
use crate::network::{Arrival, Conn, Host};

/// How it answers heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeartbeatForm {
    Silent,
    /// It compares the whole message with `{"TASK":"HEARTBEAT"}`.
    PlainOnly,
    IdOnly,
    /// The five fields of a native master.
    Native,
    /// It also names itself as the founder, and never founds a group.
    ClaimsFounding,
    /// It also claims to lead a group, and admits nobody.
    ClaimsGroup,
    /// It returns the request with its own id.
    Mirror,
}

/// What it does with a line that it does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnUnknown {
    Error,
    Ignore,
    HangUp,
}

/// How such a program behaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FourTaskBehaviour {
    form: HeartbeatForm,
    on_unknown: OnUnknown,
    /// Whether it closes the connection after each answer.
    is_one_shot: bool,
    /// The time that each answer takes.
    delay: Duration,
    /// Whether its id is smaller than those of all masters.
    has_smallest_id: bool,
}

impl FourTaskBehaviour {
    /// `timeout` is that of the masters.
    pub(crate) fn draw(timeout: Duration, dice: &mut Dice) -> FourTaskBehaviour {
        use HeartbeatForm::*;
        FourTaskBehaviour {
            form: dice.one_of(&[Silent, PlainOnly, IdOnly, Native, ClaimsFounding, ClaimsGroup, Mirror]),
            on_unknown: dice.one_of(&[OnUnknown::Error, OnUnknown::Ignore, OnUnknown::HangUp]),
            is_one_shot: dice.chance(30),
            delay: dice.one_of(&[Duration::ZERO, Duration::ZERO, timeout / 4, timeout * 3 / 4]),
            has_smallest_id: dice.chance(70),
        }
    }

    /// Whether its heartbeats have the five fields of a master.
    pub(super) fn describes_itself(&self) -> bool {
        !matches!(self.form, HeartbeatForm::Silent | HeartbeatForm::PlainOnly | HeartbeatForm::IdOnly)
    }
}

/// A running program.
pub(crate) struct FourTaskPeer {
    host: Host,
    behaviour: FourTaskBehaviour,
    /// Open connections, with received bytes that are not a complete line yet.
    reads: SortedMap<Conn, Vec<u8>>,
    /// What it will do on each connection, in order. `None`: hang up.
    replies: Vec<(Time, Conn, Option<Value>)>,
}

impl FourTaskPeer {
    pub(crate) fn new(host: Host, behaviour: FourTaskBehaviour) -> FourTaskPeer {
        FourTaskPeer { host, behaviour, reads: SortedMap::new(), replies: Vec::new() }
    }

    /// `None` if it does not know the request.
    fn answer(&self, request: &Value) -> Option<Value> {
        let id = format!("{}-student-{}", if self.behaviour.has_smallest_id { "0" } else { "z" }, self.host);
        let form = self.behaviour.form;
        if request["TASK"] == "LOAD" {
            return Some(json!({ "TASK": "LOAD", "RESPONSE": "OK", "CPU": 5 }));
        }
        if request["TASK"] != "HEARTBEAT" {
            return None;
        }
        let mut answer = match form {
            HeartbeatForm::Silent => return None,
            HeartbeatForm::PlainOnly if *request != json!({ "TASK": "HEARTBEAT" }) => return None,
            HeartbeatForm::PlainOnly | HeartbeatForm::IdOnly => json!({}),
            HeartbeatForm::Mirror => request.clone(),
            _ => {
                json!({ "NAME": id, "ADDRESS": address(self.host).to_string(), "ROLE": "master", "GROUP": request["GROUP"] })
            }
        };
        let claims = match form {
            HeartbeatForm::ClaimsFounding => json!({ "FOUNDER": id, "SEES": 1 }),
            HeartbeatForm::ClaimsGroup => json!({ "GROUP_ID": "00000000-0000", "TERM": 9, "LEADER": id, "SEES": 3 }),
            _ => json!({}),
        };
        let common = json!({ "TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": id });
        for (key, value) in [claims, common].iter().filter_map(Value::as_object).flatten() {
            answer[key] = value.clone();
        }
        Some(answer)
    }

    fn heard(&mut self, conn: Conn, request: &Value, now: Time) {
        let due = now + self.behaviour.delay;
        let answer = match (self.answer(request), self.behaviour.on_unknown) {
            (Some(answer), _) => answer,
            (None, OnUnknown::Ignore) => return,
            (None, OnUnknown::HangUp) => return self.replies.push((due, conn, None)),
            (None, OnUnknown::Error) => {
                json!({ "TASK": request["TASK"], "RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK" })
            }
        };
        self.replies.push((due, conn, Some(answer)));
        if self.behaviour.is_one_shot {
            self.replies.push((due, conn, None));
        }
    }

    fn hang_up(&mut self, conn: Conn, context: &mut Context) {
        if self.reads.remove(&conn).is_some() {
            context.close(self.host, conn);
        }
    }
}

impl Actor for FourTaskPeer {
    fn deadline(&self) -> Option<Time> {
        self.replies.first().map(|(due, ..)| *due)
    }

    fn tick(&mut self, context: &mut Context) -> Check {
        let now = context.now;
        for (_, conn, reply) in self.replies.extract_if(.., |(due, ..)| *due <= now).collect::<Vec<_>>() {
            match reply {
                Some(line) if self.reads.contains_key(&conn) => {
                    context.send(self.host, conn, format!("{line}\n").into_bytes())?
                }
                _ => self.hang_up(conn, context),
            }
        }
        Ok(())
    }

    fn arrival(&mut self, arrival: Arrival, context: &mut Context) -> Check {
        match arrival {
            Arrival::Accepted { conn, .. } => _ = self.reads.insert(conn, Vec::new()),
            Arrival::Closed { conn } => self.hang_up(conn, context),
            Arrival::Bytes { conn, bytes } => {
                if let Some(read) = self.reads.get_mut(&conn) {
                    read.extend(&bytes);
                }
                while let Some(request) = self.reads.get_mut(&conn).and_then(take_line) {
                    self.heard(conn, &request, context.now);
                }
            }
            Arrival::Connected { .. } | Arrival::Refused { .. } | Arrival::Datagram { .. } => {}
        }
        Ok(())
    }

    fn calm(&mut self, _: &mut Context) {}
}
